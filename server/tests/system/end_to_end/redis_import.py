#!/usr/bin/env python3
"""Imports keys of all types from a redis-server that is taking writes, and from its RDB file.

The contents are compared twice: by the import itself, and here with ordinary read commands.
--source names another program, such as valkey-server. If that has hash field expiry, the later
commands are used too. With --nodes 3, the destination is sharded.
"""

import contextlib
import json
import os
import random
import re
import shutil
import signal
import subprocess
import time

import harness
from backup import Load, Run, address
from harness import Client, ServerError, free_port, wait_for
from harness.clients import Router

# Keys of each type in their compact encodings, and every hundredth in its general encoding.
POPULATE = """
for n = tonumber(ARGV[1]), tonumber(ARGV[2]) - 1 do
    local key, kind, count = 'key:' .. n, n % 7, (n % 100 == 0) and 600 or 3
    for i = 1, (kind < 2) and 1 or count do
        if kind == 0 then redis.call('SET', key, string.rep('v' .. n, 1 + n % 20))
        elseif kind == 1 then redis.call('SET', key, n)
        elseif kind == 2 then redis.call('RPUSH', key, i, 'e' .. i)
        elseif kind == 3 then redis.call('SADD', key, (n % 2 == 0) and i or 'm' .. i)
        elseif kind == 4 then redis.call('HSET', key, 'f' .. i, i * n)
        elseif kind == 5 then redis.call('ZADD', key, i / 7, 'm' .. i)
        else redis.call('XADD', key, i .. '-1', 'f', i) end
    end
    if kind == 6 and n % 2 == 0 then
        redis.call('XGROUP', 'CREATE', key, 'g', '0')
        redis.call('XREADGROUP', 'GROUP', 'g', 'c', 'COUNT', 2, 'STREAMS', key, '>')
    end
    if n % 5 == 0 then redis.call('PEXPIREAT', key, 4102444800000 + n) end
end"""


def has(client, command):
    return client.ask("COMMAND", "INFO", command) != [None]


def populate(source, parsed):
    for start in range(0, parsed.keys, 5000):
        reply = source.ask("EVAL", POPULATE, 0, start, min(start + 5000, parsed.keys))
        assert reply is None, reply
    commands = [("PFADD", "hll", *range(500)), ("SETBIT", "bits", 9999, 1), ("GEOADD", "geo", "13.3", "38.1", "p"),
                ("ZADD", "large:zset", "inf", "top", "-inf", "bottom", "1e-300", "tiny"),
                ("XGROUP", "CREATE", "empty", "g", "$", "MKSTREAM"), ("SET", "large:string", os.urandom(2 << 20))]
    for start in range(0, parsed.elements, 1000):
        part = range(start, start + 1000)
        commands += [("RPUSH", "large:list", *part), ("SADD", "large:set", *part),
                     ("HSET", "large:hash", *(x for n in part for x in (n, f"{n:050}"))),
                     ("ZADD", "large:zset", *(x for n in part for x in (str(n / 3), n)))]
    commands += [("XADD", "large:stream", f"{n}-0", "f", n) for n in range(1, 1500)]
    commands += [("XGROUP", "CREATE", "large:stream", "g", "0"), ("XDEL", "large:stream", "1499-0"),
                 ("XREADGROUP", "GROUP", "g", "c", "COUNT", 5, "STREAMS", "large:stream", ">"),
                 # These entries stay pending.
                 ("XDEL", "large:stream", "3-0"), ("XTRIM", "large:stream", "MINID", "2-0"),
                 ("PEXPIREAT", "large:list", 4102444800000)]
    if has(source, "HSETEX"):
        commands += [("HPEXPIREAT", "large:hash", 4102444800000 + n, "FIELDS", 1, n) for n in range(0, 1000, 3)]
        commands += [("HSETEX", "timed", "PXAT", 4102444800000, "FIELDS", 1, "a", 1), ("HSET", "timed", "b", 2)]
    if parsed.nodes == 1:
        commands += [("SELECT", 3), ("SET", "other", "database"), ("SELECT", 0)]
    for command in commands:
        assert not isinstance(source.ask(*command), ServerError), command[:2]


def later_commands(source, n):
    """Returns writes that Redis 7.0 lacks. Redis and Valkey each refuse some of them."""
    return [
        ("HSETEX", "fields", "PX", 30, "FIELDS", 1, f"brief:{n}", n), ("HSETEX", "fields", "FNX", "FIELDS", 1, n % 9, n),
        ("HEXPIRE", "fields", 100000 + n % 7, "GT" if n % 2 else "LT", "FIELDS", 2, n % 9, n % 5),
        ("HINCRBYFLOAT", "fields", n % 4, "0.5"), ("HGETEX", "fields", "EX", 200000, "FIELDS", 1, n % 11),
        ("HSETEX", "fields", "PX", 200, "FIELDS", 1, "saved", n), ("HPERSIST", "fields", "FIELDS", 1, "saved"),
        ("HGETDEL", "fields", "FIELDS", 1, n % 13), ("SET", "a:0", n, "IFEQ", n - 1), ("DELIFEQ", "a:1", n),
        ("MSETEX", 2, "c:1", n, "d:1", n, "EX", 100000), ("DELEX", "a:2", "IFEQ", n),
        ("RESTORE", "restored", 0, source.ask("DUMP", "timed"), "REPLACE"),
        ("XADD", "jobs", f"{n + 1}-1", "n", n), ("XGROUP", "CREATE", "jobs", "g", 0),
        ("XREADGROUP", "GROUP", "g", "c", "STREAMS", "jobs", ">"), ("XDELEX", "jobs", "DELREF", "IDS", 1, f"{n // 3}-1"),
        ("XACKDEL", "jobs", "g", "ACKED", "IDS", 1, f"{n // 2}-1"),
    ]


def write(source, choices, keys, n):
    key = f"key:{choices.randrange(keys)}"
    source.ask_all([
        ("INCR", "counter"), ("RPUSH", "queue", n, n), ("LPOP", "queue"), ("SADD", "pool", n, -n), ("SPOP", "pool"),
        ("XADD", "events", "MAXLEN", 50, "*", "n", n), ("XREADGROUP", "GROUP", "g", "c", "STREAMS", "events", ">"),
        ("MSET", f"a:{n % 50}", n, f"b:{n % 50}", n), ("SET", f"brief:{n}", n, "PX", 30),
        # This key would expire in a destination that lags, before the PERSIST arrives.
        ("SET", f"saved:{n % 50}", n, "PX", 200), ("PERSIST", f"saved:{(n - 1) % 50}"),
        # Only Redis caches the count inside the value.
        ("PFADD", "key:counted", n), ("PFCOUNT", "key:counted"),
        ("MULTI",), ("HINCRBYFLOAT", "totals", "sum", "0.1"), ("ZINCRBY", "ranks", 1, n % 9), ("EXEC",),
        choices.choice([("DEL", key, f"a:{n % 49}"), ("EXPIRE", key, 100000), ("PERSIST", key), ("SET", key, n)]),
    ])
    if has(source, "HSETEX"):
        source.ask_all(later_commands(source, n))
    time.sleep(0.01)


def contents(client, key):
    kind = client.ask("TYPE", key)
    read = {"none": lambda: None, "string": lambda: client.ask("GET", key),
            "list": lambda: client.ask("LRANGE", key, 0, -1), "set": lambda: sorted(client.ask("SMEMBERS", key)),
            "hash": lambda: dict(zip(*[iter(client.ask("HGETALL", key))] * 2)),
            "zset": lambda: [(m, float(s)) for m, s in zip(*[iter(client.ask("ZRANGE", key, 0, -1, "WITHSCORES"))] * 2)],
            "stream": lambda: client.ask("XRANGE", key, "-", "+")}
    return kind, read[kind]()


def compare(source, server, run):
    destination = Router.strict(server)
    keys = [key for pattern in ("[^kb]*", "bits") for key in source.ask("KEYS", pattern)]
    keys += [f"key:{run.random.randrange(run.parsed.keys)}" for _ in range(300)]
    for key in keys:
        assert contents(source, key) == contents(destination, key), key
        if has(source, "HSETEX") and source.ask("TYPE", key) == "hash":
            fields = source.ask("HKEYS", key)
            query = "HPEXPIRETIME", key, "FIELDS", len(fields), *fields
            assert source.ask(*query) == destination.ask(*query), key
        remaining = source.ask("TTL", key), destination.ask("TTL", key)
        assert remaining[0] == remaining[1] or min(remaining) > 0 and abs(remaining[0] - remaining[1]) < 60, key


def scenario(run, redis_port):
    parsed, sharded = run.parsed, ["--cluster-enabled", "yes"]
    source = wait_for("the source", lambda: Client(("127.0.0.1", redis_port)))
    populate(source, parsed)
    source.ask("XGROUP", "CREATE", "events", "g", "$", "MKSTREAM")
    server = run.serve("node") if parsed.nodes == 1 else run.cluster(parsed.nodes, *sharded)[0]

    writer, choices = Client(("127.0.0.1", redis_port)), random.Random(parsed.seed)
    load, started = Load(lambda n: write(writer, choices, parsed.keys, n)), time.monotonic()
    load.advance(5)
    process = run.spawn("import", f"redis://127.0.0.1:{redis_port}", "--node", address(server), "--follow",
                        "--temp-dir", run.directory)
    try:
        line = next((line for line in process.stderr if not line.startswith("the idle times")), "")
        assert line.startswith("following"), line
        copied = time.monotonic()
        load.advance(20)
        assert source.ask("CLIENT", "KILL", "TYPE", "slave") == 1
        load.advance(20)
        load.stop()
        source.ask("DEL", *(f"saved:{n}" for n in range(50) if source.ask("PTTL", f"saved:{n}") > 0), "none")
        process.send_signal(signal.SIGINT)
        output, errors = process.communicate()
    finally:
        process.kill()
    assert process.returncode == 0, output + errors
    followed, switched = json.loads(output), time.monotonic()
    assert followed["comparison"]["different"] == 0 and followed["changes"] > 0
    compare(source, server, run)

    source.ask("SAVE")
    dump, broken = run.path("dump.rdb"), run.path("broken.rdb")
    assert "already has keys" in run.cli("import", dump, "--node", address(server), code=3)
    server = run.serve("from-file")
    with open(dump, "rb") as whole, open(broken, "wb") as part:
        part.write(whole.read(os.path.getsize(dump) // 2))
    assert "truncated" in run.cli("import", broken, "--node", address(server), code=3)
    assert server.connect().ask("DBSIZE") == 0
    loaded = run.cli("import", dump, "--node", address(server))
    compare(source, server, run)
    return {"good": True, "follow": followed, "file": loaded, "copy_s": round(copied - started, 1),
            "switch_s": round(switched - copied, 1)}


def merge_primary(run):
    """Merges one primary of a Redis Cluster, which must not touch the expiry times in other slots."""
    port, time_ms, postponed_ms = free_port(), 4102444800000, 7654300000000000001
    # Without PEXPIRETIME the source counts as older than Redis 7.0, and is asked for the time of each key.
    command = [run.parsed.source, "--port", str(port), "--bind", "127.0.0.1", "--dir", run.directory, "--save", "",
               "--dbfilename", "primary.rdb", "--cluster-enabled", "yes", "--cluster-port", str(free_port()),
               "--cluster-require-full-coverage", "no", "--repl-diskless-sync-delay", "0",
               "--rename-command", "PEXPIRETIME", ""]
    redis = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    try:
        # The keys with the tag {b} are in slot 3300, and the key a is in slot 15495.
        source = wait_for("the primary", lambda: Client(("127.0.0.1", port)))
        assert source.ask("CLUSTER", "ADDSLOTSRANGE", 0, 8191) == "OK"
        wait_for("the slots", lambda: source.ask("SET", "{b}new", 1, "PXAT", time_ms) == "OK")
        server = run.serve("merged")
        destination = server.connect()
        for key in ("a", "{b}old"):
            assert destination.ask("SET", key, 1, "PXAT", postponed_ms) == "OK"

        arguments = "import", f"redis://127.0.0.1:{port}", "--node", address(server), "--follow", "--merge"
        for is_refused in (True, False):
            process = run.spawn(*arguments, "--temp-dir", run.directory)
            try:
                line = process.stderr.readline()
                assert ("has the key '{b}old'" if is_refused else "following") in line, line
                if not is_refused:
                    process.send_signal(signal.SIGINT)
                output = process.communicate()
            finally:
                process.kill()
            assert process.returncode == (3 if is_refused else 0), output
            destination.ask("DEL", "{b}old")

        assert destination.ask("PEXPIRETIME", "a") == postponed_ms
        assert abs(destination.ask("PEXPIRETIME", "{b}new") - time_ms) < 60_000
    finally:
        redis.kill()
        redis.wait()


def calls(client, *names):
    stats = client.ask("INFO", "commandstats").decode()
    return sum(int(count) for name in names for count in re.findall(rf"cmdstat_{name}:calls=(\d+)", stats))


def resume_and_switch(run, port):
    """Kills an import, resumes it, and makes it lose its stream. Its switch must then read only a few keys."""
    source, server = wait_for("the source", lambda: Client(("127.0.0.1", port))), run.serve("resumed")
    destination, time_ms = server.connect(), 4102444800000
    source.ask_all([("SET", f"key:{n}", n, "PXAT", time_ms) for n in range(600)])

    def start():
        process = run.spawn("import", f"redis://127.0.0.1:{port}", "--node", address(server), "--follow",
                            "--temp-dir", run.directory)
        processes.callback(process.kill)
        return following(process)

    def following(process):
        assert any(line.startswith("following") for line in process.stderr)
        return process

    with contextlib.ExitStack() as processes:
        start().kill()
        source.ask_all([("DEL", "key:0"), ("SET", "key:1", "new")])
        process = start()

        # Another replication id makes the source refuse to continue the stream.
        source.ask_all([("MULTI",), ("CLIENT", "KILL", "TYPE", "slave"), ("REPLICAOF", "127.0.0.1", 1),
                        ("REPLICAOF", "NO", "ONE"), ("REPLICAOF", "127.0.0.1", 1), ("REPLICAOF", "NO", "ONE"),
                        ("DEL", "key:2"), ("EXEC",)])
        following(process)

        # The time of this key is restored ahead of the switch, and is postponed again when it comes near.
        soon_ms = int(time.time() * 1000) + 123_000
        source.ask_all([("PEXPIREAT", "key:3", soon_ms), ("RENAME", "key:4", "renamed"), ("INCR", "counter")])
        wait_for("the changes", lambda: destination.ask("EXISTS", "counter") and time.time() > soon_ms / 1000 - 120)
        wait_for("a postponed time", lambda: destination.ask("PEXPIRETIME", "key:3") > time_ms)

        reads = calls(destination, "scan", "dump", "pexpiretime")
        process.send_signal(signal.SIGINT)
        output, errors = process.communicate()
    assert process.returncode == 0 and json.loads(output)["kept"] == 598, output + errors
    assert calls(destination, "scan", "dump", "pexpiretime") - reads < 50
    assert sorted(destination.ask("KEYS", "*")) == sorted(source.ask("KEYS", "*"))
    assert [destination.ask("PEXPIRETIME", key) for key in ("key:3", "renamed", "key:5")] == [soon_ms, time_ms, time_ms]
    source.ask("FLUSHALL")


def work(parsed, directory):
    if not shutil.which(parsed.source):
        harness.skip(f"{parsed.source} is not installed")
    run, port = Run(parsed, os.path.join(directory, "run")), free_port()
    command = [parsed.source, "--port", str(port), "--bind", "127.0.0.1", "--dir", run.directory, "--save", "",
               "--repl-diskless-sync", parsed.diskless, "--repl-diskless-sync-delay", "0"]
    redis = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    try:
        merge_primary(run)
        resume_and_switch(run, port)
        return scenario(run, port)
    finally:
        redis.kill()
        redis.wait()
        run.destroy(*run.servers)


if __name__ == "__main__":
    harness.main(work, harness.arguments(__doc__, keys=3000, elements=3000, nodes=1, source="redis-server",
                                         diskless="yes"))
