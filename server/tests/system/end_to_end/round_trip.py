#!/usr/bin/env python3
"""Moves keys of all types from Redis or Valkey into a sharded cluster under writes, and back again.

  in      import --follow; the import compares every key
  file    export to an RDB file; the server that loads it must have the source's DEBUG DIGEST
  aof     the same for an import of that server's append-only files into one node, and redis-cli --rdb
  back    export --follow under writes and a slot move; the export compares every key

The sources are --source, or else the programs in STRANDLINE_TEST_REDIS_8 and STRANDLINE_TEST_VALKEY,
or else redis-server. The full run is --keys 1000000.
"""

import json
import os
import random
import shutil
import signal
import subprocess
import time

import harness
from backup import Load, Run, address
from harness import Client, ServerError, free_port, wait_for
from harness.clients import Router
from redis_import import contents, populate, write

LIBRARY = "#!lua name=%s\nredis.register_function('%s', function() return 1 end)"
EXPIRE_FIELDS = """
for n = tonumber(ARGV[1]), tonumber(ARGV[2]) - 1 do
    if n % 14 == 4 then redis.call('HPEXPIREAT', 'key:' .. n, string.format('%d', 4102444800000 + n), 'FIELDS', 1, 'f2') end
end"""


class Redis:
    """A Redis or Valkey that loads the files in its directory."""

    def __init__(self, run, program, name):
        self.port, self.directory = free_port(), run.path(name)
        os.makedirs(self.directory, exist_ok=True)
        self.url = f"redis://127.0.0.1:{self.port}"
        self.process = subprocess.Popen(
            [program, "--port", str(self.port), "--bind", "127.0.0.1", "--dir", self.directory, "--save", "",
             "--enable-debug-command", "yes", "--repl-diskless-sync-delay", "0", "--logfile", "log"])
        run.others.append(self.process)
        wait_for(name, lambda: self.process.poll() is not None or self.connect().ask("PING") == "PONG", 600)
        assert self.process.poll() is None, open(os.path.join(self.directory, "log")).read()
        self.ask = self.connect().ask

    def connect(self):
        # DEBUG DIGEST of a million keys takes more than a minute on a busy machine.
        return Client(("127.0.0.1", self.port), timeout=900)

    def state(self):
        libraries = self.ask("FUNCTION", "LIST", "WITHCODE")
        times = [self.ask("HPEXPIRETIME", key, "FIELDS", 2, 7, "f2") for key in ("key:4", "large:hash")]
        return self.ask("DEBUG", "DIGEST"), sorted(libraries), [time for time in times if isinstance(time, list)]

    def stop(self):
        self.process.kill()
        self.process.wait()


def follow(run, arguments, load, disturb=lambda process: None, settle=lambda: None):
    """Runs an import or export with --follow while `load` writes, and switches over."""
    process = run.spawn(*arguments, "--follow", "--temp-dir", run.directory)
    run.others.append(process)
    await_following(process)
    load.advance(10)
    disturb(process)
    load.advance(10)
    load.stop()
    settle()
    process.send_signal(signal.SIGINT)
    output, errors = process.communicate()
    assert process.returncode == 0, output + errors
    report = json.loads(output)
    assert report["comparison"]["different"] == 0 and report["changes"] > 0, report
    return report


def await_following(process):
    lines = []
    for line in process.stderr:
        lines.append(line)
        if line.startswith("following"):
            return
    raise AssertionError("".join(lines))


def write_to_cluster(router, choices, keys, n, has_field_expiry):
    key = f"key:{choices.randrange(keys)}"
    with_fields = [
        ("HEXPIRE", "large:hash", 100000, "FIELDS", 1, n), ("HSETEX", "timed", "EX", 100000, "FIELDS", 1, n % 9, n),
        # These can expire on their way.
        ("HSETEX", "brief:whole", "PX", 15, "FIELDS", 1, n, n), ("HSET", "brief:part", "stays", n),
        ("HSETEX", "brief:part", "PX", 15, "FIELDS", 1, n, n),
    ]
    for command in [
        *(with_fields if has_field_expiry else []),
        ("INCR", "counter"), ("RPUSH", "queue", n, n), ("LPOP", "queue"), ("SET", f"brief:{n}", n, "PX", 30),
        ("XADD", "events", "MAXLEN", 50, "*", "n", n), ("XREADGROUP", "GROUP", "g", "c", "STREAMS", "events", ">"),
        ("HSET", "large:hash", 8, n), ("LSET", "large:list", 5, n), ("SETBIT", "large:string", n, n % 2),
        ("XACK", "large:stream", "g", f"{n}-0"), ("ZADD", "large:zset", n, 5),
        choices.choice([("DEL", key), ("EXPIRE", key, 100000), ("PERSIST", key), ("SET", key, n)]),
    ]:
        router.ask(*command)
    time.sleep(0.01)


def delete_unstable(server, writes):
    """Deletes the keys and fields of `write` that are about to expire, and the HyperLogLog in which only Redis caches a count."""
    server.ask("DEL", "key:counted", *(f"saved:{n}" for n in range(50)), *(f"brief:{n}" for n in range(writes + 1)))
    server.ask("HDEL", "fields", *(f"brief:{n}" for n in range(writes + 1)))


def round_trip(run, program):
    parsed, source = run.parsed, Redis(run, program, "source")
    populate(source, parsed)
    source.ask("XGROUP", "CREATE", "events", "g", "$", "MKSTREAM")
    assert source.ask("FUNCTION", "LOAD", LIBRARY % ("early", "one")) == b"early"
    has_field_expiry = source.ask("HPEXPIREAT", "large:hash", 4102444800000, "FIELDS", 1, 7) == [1]
    if has_field_expiry:
        for start in range(0, parsed.keys, 50000):
            assert source.ask("EVAL", EXPIRE_FIELDS, 0, start, min(start + 50000, parsed.keys)) is None
    flags = ["--valkey"] if b"valkey_version" in source.ask("INFO", "server") else []
    nodes = run.cluster(parsed.nodes, "--cluster-enabled", "yes")
    harness.wait_for_slots(nodes)
    node, seconds, choices = ["--node", address(nodes[0])], {}, random.Random(parsed.seed)

    def timed(name, step):
        started = time.monotonic()
        result = step()
        seconds[name] = round(time.monotonic() - started, 1)
        return result

    def settle():
        delete_unstable(source, len(load.times))
        source.ask("FUNCTION", "LOAD", LIBRARY % ("late", "two"))

    writer = source.connect()
    load = Load(lambda n: write(writer, choices, parsed.keys, n))
    imported = timed("in", lambda: follow(run, ["import", source.url, *node], load, settle=settle))
    expected = source.state()
    source.stop()

    os.makedirs(run.path("file"))
    timed("file", lambda: run.cli("export", run.path("file/dump.rdb"), *node, *flags))
    loaded = Redis(run, program, "file")
    assert loaded.state() == expected, (loaded.state(), expected)

    # The base file gets most keys, and the incremental file the rest.
    loaded.ask("CONFIG", "SET", "appendonly", "yes", "appendfsync", "always")
    is_done = lambda info: b"aof_rewrite_in_progress:0" in info and b"aof_rewrite_scheduled:0" in info
    wait_for("the rewrite", lambda: is_done(loaded.ask("INFO", "persistence")), 600)
    for n in range(1, 20):
        write(loaded.connect(), choices, parsed.keys, n)
    delete_unstable(loaded, 20)
    expected, single = loaded.state(), run.serve("single")
    timed("aof", lambda: run.cli("import", run.path("file/appendonlydir"), "--node", address(single)))
    loaded.stop()
    os.makedirs(run.path("aof"))
    if shutil.which("redis-cli") and not flags:
        subprocess.run(["redis-cli", "-p", str(single.port), "--rdb", run.path("aof/dump.rdb")], check=True,
                       capture_output=True)
    else:
        run.cli("export", run.path("aof/dump.rdb"), "--node", address(single), *flags)
    run.destroy(single)
    loaded = Redis(run, program, "aof")
    assert loaded.state() == expected, (loaded.state(), expected)
    loaded.stop()

    def move_a_slot(process):
        clients = [one.connect() for one in nodes]
        owners = [not isinstance(client.ask("GET", "counter"), ServerError) for client in clients]
        slot, name = clients[0].ask("CLUSTER", "KEYSLOT", "counter"), clients[owners.index(False)].ask("CLUSTER", "MYID")
        assert clients[0].ask("CLUSTER", "SETSLOT", slot, "NODE", name) == "OK"
        await_following(process)
        wait_for("a load", lambda: clients[0].ask("FUNCTION", "LOAD", "REPLACE", LIBRARY % ("last", "three")) == b"last")

    target, router = Redis(run, program, "target"), Router.strict(nodes[0])
    load = Load(lambda n: write_to_cluster(router, choices, parsed.keys, n, has_field_expiry))
    exported = timed("back", lambda: follow(run, ["export", target.url, *node], load, move_a_slot))
    for key in target.ask("KEYS", "[^kb]*") + [f"key:{choices.randrange(parsed.keys)}" for _ in range(300)]:
        assert contents(target, key) == contents(router, key), key
    for key in ["large:hash", "timed"] if has_field_expiry else []:
        query = "HPEXPIRETIME", key, "FIELDS", 20, *range(20)
        assert target.ask(*query) == router.ask(*query), key
    assert len(target.ask("FUNCTION", "LIST")) == 3
    return {"imported": imported, "exported": exported, "seconds": seconds}


def work(parsed, directory):
    named = [os.environ.get(name) for name in ("STRANDLINE_TEST_REDIS_8", "STRANDLINE_TEST_VALKEY")]
    programs = [parsed.source] if parsed.source else [name for name in named if name] or ["redis-server"]
    results = {}
    for number, program in enumerate(programs):
        if not shutil.which(program):
            harness.skip(f"{program} is not installed")
        run = Run(parsed, os.path.join(directory, str(number)))
        run.others = []
        try:
            results[os.path.basename(program)] = round_trip(run, program)
        finally:
            for process in run.others:
                process.kill()
                process.wait()
            run.destroy(*run.servers)
    return {"good": True, **results}


if __name__ == "__main__":
    harness.main(work, harness.arguments(__doc__, keys=2000, elements=2000, nodes=3, source=""))
