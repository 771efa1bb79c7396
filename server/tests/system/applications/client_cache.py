#!/usr/bin/env python3
"""Checks that redis-py's client-side cache keeps no stale value after a slot move or a leader kill.

Three nodes hold the data, and a fourth has none. A cluster client, and plain clients on the forward
ports of a data node and of the fourth node, cache one key of each shard. After every event another
client changes the keys, and each cache must come to return the new values. The keys never expire
and the caches never evict, so only an invalidation can bring that about.
"""

import contextlib
import os
import sys

from redis_cluster import ask, harness, has_three_copies, wait_for_info, wait_for_masters

try:
    import redis
    from redis.cache import CacheConfig
except ImportError:
    harness.skip("redis-py 5.1 or later is not installed")

# These belong to the first, second and third node.
KEYS = ["b", "c", "a"]
SLOTS = [(0, 5460), (5461, 10922), (10923, 16383)]


def attempt(action):
    """Returns the result of `action`, or None if a node is down or has no leader yet."""
    with contextlib.suppress(redis.RedisError, redis.exceptions.RedisClusterException):
        return action()
    return None


def hits(servers):
    return sum(int(ask(server, "INFO", "stats").split("keyspace_hits:")[1].split()[0]) for server in servers)


def change_and_check(event, writer, readers, servers):
    """Changes every key, and waits until every reader has the new values in its cache."""
    value = event.encode()
    for key in KEYS:
        harness.wait_for(f"{key} is written after {event}", lambda: attempt(lambda: writer.set(key, value)))

    for name, reader in readers.items():
        def is_current():
            return all(attempt(lambda: reader.get(key)) == value for key in KEYS)

        def is_cached():
            before = hits(servers)
            return is_current() and hits(servers) == before

        harness.wait_for(f"{name} has no stale value after {event}", is_current)
        harness.wait_for(f"{name} reads from its cache after {event}", is_cached)
    print(f"{event}: ok", flush=True)


def exercise(servers, forward_ports):
    for server, (first, last) in zip(servers, SLOTS):
        ask(server, "CLUSTER", "ADDSLOTSRANGE", first, last)
    for server in servers[1:]:
        ask(server, "CLUSTER", "MEET", "127.0.0.1", servers[0].port)
    wait_for_masters(servers, 3)
    wait_for_info(servers, "cluster_state:ok")
    harness.wait_for("every slot has three copies", lambda: has_three_copies(servers[0]))

    def connect(kind, port):
        return kind(host="127.0.0.1", port=port, protocol=3, cache_config=CacheConfig())

    writer = redis.Redis(host="127.0.0.1", port=forward_ports[3])
    readers = {
        "the cluster client": connect(redis.RedisCluster, servers[0].port),
        "the proxy of a data node": connect(redis.Redis, forward_ports[0]),
        "the proxy of the fourth node": connect(redis.Redis, forward_ports[3]),
    }
    change_and_check("the start", writer, readers, servers)
    change_and_check("a write", writer, readers, servers)

    slot, target = ask(servers[0], "CLUSTER", "KEYSLOT", "b"), ask(servers[1], "CLUSTER", "MYID")
    harness.wait_for("the slot has moved", lambda: ask(servers[0], "CLUSTER", "SETSLOT", slot, "NODE", target) == "OK")
    change_and_check("a slot move", writer, readers, servers)

    servers[1].kill9()
    change_and_check("a leader kill", writer, readers, [servers[0], *servers[2:]])
    return {"good": True}


def run(parsed, directory):
    with contextlib.ExitStack() as stack:
        servers, forward_ports = [], [harness.free_port() for _ in range(4)]
        for number, forward_port in enumerate(forward_ports):
            flags = ["--cluster-enabled", "yes", "--stall-max-ms", "0",
                     "--forward-port", str(forward_port), "--election-ms", "1000", "--write-timeout-ms", "6000"]
            servers.append(harness.Server(parsed.binary, os.path.join(directory, str(number)), flags=flags))
            stack.callback(servers[-1].kill9)
            servers[-1].start()
        try:
            return exercise(servers, forward_ports)
        except AssertionError as error:
            print(error, *(server.tail() for server in servers), sep="\n\n", file=sys.stderr)
            return {"good": False}


if __name__ == "__main__":
    harness.main(run, harness.arguments(__doc__))
