#!/usr/bin/env python3
"""Grows a sharded cluster from three nodes to four and shrinks it again, while clients write.

The cluster clients of redis-py and ioredis, and a plain client on the proxy, write every data type.
At the end they read back all that was acknowledged. The cluster balances itself. About a quarter of
the --keys that are written beforehand must move when it grows, and no node may then lead more than
1.2 times as many keys as another.
"""

import binascii
import contextlib
import json
import os
import sys
import time

from redis_cluster import WAIT_MAX_S, Steps, address, ask, groups, harness, start_clients, wait_for_masters

BATCH_LEN = 500


def owners(server, keys):
    """Returns the port of the node that serves each key."""
    ports = [None] * 16384
    for first, last, (_, port, *_), *_ in ask(server, "CLUSTER", "SLOTS"):
        ports[first:last + 1] = [port] * (last - first + 1)
    return [ports[binascii.crc_hqx(key.encode(), 0) % 16384] for key in keys]


def placement(server, keys):
    """Returns the group that holds each key. Unlike its owner, that does not change in an election."""
    ids = [None] * 16384
    for group in groups(server):
        for first, last in group["slots"]:
            ids[first:last + 1] = [group["id"]] * (last - first + 1)
    return [ids[binascii.crc_hqx(key.encode(), 0) % 16384] for key in keys]


def key_counts(servers):
    """Returns each node's number of keys, or nothing while an election leaves a node without a group."""
    counts = [ask(server, "DBSIZE") for server in servers]
    return all(isinstance(count, int) and count > 0 for count in counts) and counts


def for_each_key(servers, keys, command):
    """Sends `command(key)` to the owner of each key until the reply is not an error."""
    replies = {}

    def is_complete():
        rest = [key for key in keys if key not in replies]
        ports = owners(servers[0], rest)
        for server in servers:
            own = [key for key, port in zip(rest, ports) if port == server.port]
            with contextlib.closing(server.connect()) as client:
                for at in range(0, len(own), BATCH_LEN):
                    batch = own[at:at + BATCH_LEN]
                    answers = zip(batch, client.ask_all([command(key) for key in batch]))
                    replies.update(pair for pair in answers if not isinstance(pair[1], harness.ServerError))
        return len(replies) == len(keys)

    harness.wait_for("every key is served", is_complete)
    return replies


def exercise(parsed, servers, forward_port, stack):
    steps, three, keys = Steps(), servers[:3], [f"old:{number}" for number in range(parsed.keys)]
    harness.wait_for_slots(three)
    wait_for_masters(three, 3)
    for_each_key(three, keys, lambda key: ("SET", key, key))
    before = placement(servers[0], keys)
    clients = start_clients(stack, servers[0], forward_port)

    started = time.monotonic()
    servers[3].start()
    harness.wait_until_joined(lambda *words: ask(servers[0], *words), 4)
    steps.seconds["join"] = round(time.monotonic() - started, 1)
    wait_for_masters(servers, 4)
    moved = sum(one != other for one, other in zip(before, placement(servers[0], keys))) / len(keys)
    counts = harness.wait_for("every node leads a group", lambda: key_counts(servers))
    steps.run("remove", parsed.binary, "cluster", "remove", 4, "--node", address(servers[0]))
    wait_for_masters(three, 3)

    results = {name: json.loads(process.communicate("", WAIT_MAX_S)[0]) for name, process in clients.items()}
    values = for_each_key(three, keys, lambda key: ("GET", key))
    lost = sum(values[key] != key.encode() for key in keys) + sum(one["lost"] for one in results.values())
    spread = max(counts) / max(min(counts), 1)
    has_written = all(result["acknowledged"] > 0 for result in results.values())
    return {"good": lost == 0 and has_written and 0.2 <= moved <= 0.3 and spread <= 1.2, "lost": lost,
            "share_moved": round(moved, 3), "keys_on_four_nodes": counts, "max_over_min": round(spread, 3),
            "seconds": steps.seconds, **results}


def run(parsed, directory):
    ports = [harness.free_port() for _ in range(4)]
    forward_port = harness.free_port()
    join = ",".join(f"127.0.0.1:{port}" for port in ports[:3])
    with contextlib.ExitStack() as stack:
        servers = []
        for number, port in enumerate(ports, 1):
            flags = ["--cluster-enabled", "yes", "--join", join, "--stall-max-ms", "0",
                     "--election-ms", str(parsed.election_ms), "--write-timeout-ms", str(6 * parsed.election_ms)]
            flags += ["--forward-port", str(forward_port)] if number == 1 else []
            servers.append(harness.Server(parsed.binary, os.path.join(directory, str(number)), port, flags))
            stack.callback(servers[-1].kill9)
        for server in servers[:3]:
            server.start()
        try:
            return exercise(parsed, servers, forward_port, stack)
        except AssertionError as error:
            print(error, *(server.tail() for server in servers), sep="\n\n", file=sys.stderr)
            return {"good": False}


if __name__ == "__main__":
    harness.main(run, harness.arguments(__doc__, keys=20_000, election_ms=1000))
