"""Adds numbers to a set through redis-py's Sentinel client until standard input closes, and then
prints those that were acknowledged.

Usage: writer.py KEY SENTINEL_PORT...
"""

import json
import select
import sys

import redis

key, *ports = sys.argv[1:]
sentinel = redis.Sentinel([("127.0.0.1", int(port)) for port in ports], min_other_sentinels=2)
master, acknowledged, number = sentinel.master_for("mymaster"), [], 0
while not select.select([sys.stdin], [], [], 0.002)[0]:
    number += 1
    try:
        master.sadd(key, number)
        acknowledged.append(number)
    except redis.RedisError:
        pass
assert sentinel.discover_slaves("mymaster"), "no replica is listed"
print(json.dumps(acknowledged))
