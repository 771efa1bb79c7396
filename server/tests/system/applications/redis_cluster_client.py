"""Writes every data type with redis-py's cluster client until standard input ends. It then reads back
the acknowledged writes, and prints their counts as JSON. See redis_cluster.py.

With the second argument `plain`, it uses the ordinary client, as an application behind the proxy does.
"""

import json
import select
import sys

import redis

PAUSE_S = 0.02

IS_PLAIN = sys.argv[2:] == ["plain"]
PREFIX = "plain" if IS_PLAIN else "python"

client = (redis.Redis if IS_PLAIN else redis.RedisCluster)(host="127.0.0.1", port=int(sys.argv[1]), decode_responses=True)
# For each type: how to write a value to a new key, and how to read it.
TYPES = [
    (client.set, client.get),
    (lambda key, value: client.hset(key, "field", value), lambda key: client.hget(key, "field")),
    (client.rpush, lambda key: client.lindex(key, 0)),
    (client.sadd, client.srandmember),
    (lambda key, value: client.zadd(key, {value: 1}), lambda key: next(iter(client.zrange(key, 0, 0)), None)),
    (lambda key, value: client.xadd(key, {"field": value}),
     lambda key: next((fields["field"] for _, fields in client.xrange(key)), None)),
    (lambda key, value: client.eval("return redis.call('set', KEYS[1], ARGV[1])", 1, key, value), client.get),
]

acknowledged, errors = [], {}
print("writing", flush=True)
for number in range(sys.maxsize):
    if select.select([sys.stdin], [], [], PAUSE_S)[0]:
        break
    try:
        TYPES[number % len(TYPES)][0](f"{PREFIX}:{number}", str(number))
        acknowledged.append(number)
    except (redis.RedisError, redis.exceptions.RedisClusterException) as error:
        word = str(error).split(" ")[0]
        errors[word] = errors.get(word, 0) + 1

# This finds the masters again, which a scan of all keys needs.
if not IS_PLAIN:
    client.nodes_manager.initialize()
listed = set(client.scan_iter(f"{PREFIX}:*", count=1000))
lost = [number for number in acknowledged
        if f"{PREFIX}:{number}" not in listed or TYPES[number % len(TYPES)][1](f"{PREFIX}:{number}") != str(number)]
print(json.dumps({"acknowledged": len(acknowledged), "lost": len(lost), "errors": errors}))
