#!/usr/bin/env python3
"""Checks a sorted set that is larger than memory, and measures collections that are used as queues.

The sorted set gets --members members under `maxmemory 256mb`. The script checks ranks, ranges and
pops, the server's anonymous memory, and that DEL removes the key.

Each queue then runs --rounds rounds of one push and one pop. The result is the server's processor
time per round in the last tenth of the run, divided by that in the first tenth. It stays near 1
unless deleted elements slow later commands down. The ratios are reported, not checked.
"""

import os
import random

from harness import Server, ServerError, arguments, main

MEMORY_MAX = 256 << 20
MEMBERS_PER_COMMAND = 2000
ROUNDS_PER_TRANSACTION = 200
# The elements that each queue holds. They are too many to be packed into one row.
BACKLOG = 500

# For each queue, the commands that add element n and that remove the oldest one.
QUEUES = {
    "list": lambda n: [("RPUSH", "list", f"job:{n}"), ("LPOP", "list")],
    "sorted_set": lambda n: [("ZADD", "zset", n, f"job:{n}"), ("ZPOPMIN", "zset")],
    "stream": lambda n: [("XADD", "stream", "*", "job", n), ("XTRIM", "stream", "MAXLEN", BACKLOG)],
    "leaderboard": lambda n: [
        ("ZADD", "board", n + random.randrange(BACKLOG), f"player:{random.randrange(4 * BACKLOG)}"),
        ("ZREMRANGEBYRANK", "board", 0, -BACKLOG - 1),
    ],
}


def ask(client, *command):
    reply = client.ask(*command)
    assert not isinstance(reply, ServerError), f"{command[0]}: {reply}"
    return reply


def anonymous_bytes(server):
    with open(f"/proc/{server.process.pid}/status") as status:
        return next(int(line.split()[1]) << 10 for line in status if line.startswith("RssAnon"))


def processor_ticks(server):
    with open(f"/proc/{server.process.pid}/stat") as stat:
        return sum(map(int, stat.read().rpartition(")")[2].split()[11:13]))


def large_sorted_set(server, client, count):
    peak = 0
    for start in range(0, count, MEMBERS_PER_COMMAND):
        numbers = range(start, min(start + MEMBERS_PER_COMMAND, count))
        ask(client, "ZADD", "large", *(word for n in numbers for word in (n, f"member:{n}")))
        peak = max(peak, anonymous_bytes(server))
    assert ask(client, "ZCARD", "large") == count
    for n in random.sample(range(count), 200):
        assert ask(client, "ZRANK", "large", f"member:{n}") == n
        assert ask(client, "ZRANGE", "large", n, n) == [b"member:%d" % n]
        assert ask(client, "ZCOUNT", "large", n, "+inf") == count - n
    assert ask(client, "ZPOPMAX", "large")[0] == b"member:%d" % (count - 1)
    peak = max(peak, anonymous_bytes(server))
    assert (ask(client, "DEL", "large"), ask(client, "EXISTS", "large")) == (1, 0)
    return peak


def slowdown(server, client, commands, rounds):
    client.ask_all([commands(n)[0] for n in range(BACKLOG)])
    tenth, ticks = rounds // 10, [processor_ticks(server)]
    for first in range(BACKLOG, BACKLOG + rounds, tenth):
        for start in range(first, first + tenth, ROUNDS_PER_TRANSACTION):
            batch = [one for n in range(start, start + ROUNDS_PER_TRANSACTION) for one in commands(n)]
            replies = client.ask_all([("MULTI",), *batch, ("EXEC",)])[-1]
            assert isinstance(replies, list) and not any(isinstance(one, ServerError) for one in replies), replies
        ticks.append(processor_ticks(server))
    return round((ticks[-1] - ticks[-2]) / max(ticks[1] - ticks[0], 1), 2)


def work(parsed, directory):
    flags = ["--maxmemory", str(MEMORY_MAX), "--write-timeout-ms", "60000"]
    server = Server(parsed.binary, os.path.join(directory, "data"), flags=flags)
    server.start()
    try:
        client = server.connect()
        ratios = {name: slowdown(server, client, commands, parsed.rounds) for name, commands in QUEUES.items()}
        peak = large_sorted_set(server, client, parsed.members)
    finally:
        server.kill9()
    return {"good": peak <= MEMORY_MAX, "members": parsed.members, "peak_mib": peak >> 20, "slowdown": ratios}


if __name__ == "__main__":
    main(work, arguments(__doc__, members=10_000_000, rounds=1_000_000))
