#!/usr/bin/env python3
"""Checks the bounds of SECURITY.md whose tests need too much time or data for a debug build.

`--checks` takes a comma-separated list of the functions in CHECKS.
"""

import contextlib
import ctypes
import os
import random
import subprocess
import sys
from pathlib import Path

from harness import PATIENT_FLAGS, Server, ServerError, arguments, main, wait_for
from harness.nodes import Cluster

MIB = 1 << 20
PTRACE_DETACH, PTRACE_SEIZE, PTRACE_INTERRUPT = 17, 0x4206, 0x4207
# This makes `waitpid` accept a thread.
WAIT_ALL = 0x40000000


@contextlib.contextmanager
def running(parsed, directory, *flags):
    server = Server(parsed.binary, directory, flags=[*PATIENT_FLAGS, *flags])
    try:
        server.start()
        yield server
    finally:
        server.kill9()


def anonymous_mib(server):
    lines = Path(f"/proc/{server.process.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("RssAnon")) >> 10


def stalled_readers(parsed, directory):
    """The threads of streamed replies do not keep the memory of the blocks that they have read."""
    generator = random.Random(parsed.seed)
    with running(parsed, directory, "--maxmemory", "128mb") as server:
        client = server.connect()
        for _ in range(100):
            client.ask("RPUSH", "list", *(generator.randbytes(900) for _ in range(1000)))
        # After a restart, the list is read through the block cache.
        server.stop()
        server.start()

        readers, peak = [], 0
        for _ in range(20):
            readers.append(server.connect())
            readers[-1].send([("LRANGE", "list", 0, -1)])
            assert readers[-1].socket.recv(1) == b"*"
            peak = max(peak, anonymous_mib(server))
        assert peak < 160, f"{peak} MiB under maxmemory 128mb"
        return {"peak_mib": peak}


def large_import(parsed, directory):
    """An import compares the contents of a key that exceeds the limit of DUMP."""
    with running(parsed, f"{directory}/from") as source, running(parsed, f"{directory}/to") as destination:
        source.connect().ask("SETRANGE", "large", 256 * MIB, "x")
        assert isinstance(source.connect().ask("DUMP", "large"), ServerError)

        command = [parsed.binary, "import", f"redis://127.0.0.1:{source.port}", "--temp-dir", directory]
        command += ["--node", f"127.0.0.1:{destination.port}"]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == 0 and "all are equal" in done.stdout, done
        assert destination.connect().ask("GETRANGE", "large", -2, -1) == b"\0x"
        return {}


def processor_seconds(server):
    """Returns the time that each thread has spent in user mode, by its id."""
    seconds = {}
    for task in Path(f"/proc/{server.process.pid}/task").iterdir():
        with contextlib.suppress(OSError):
            fields = (task / "stat").read_text().rsplit(")", 1)[1].split()
            seconds[int(task.name)] = int(fields[11]) / os.sysconf("SC_CLK_TCK")
    return seconds


def await_busy_thread(server):
    """Returns the id of the first thread that runs for another half second."""
    before = processor_seconds(server)

    def find():
        now = processor_seconds(server)
        return next((thread for thread in now if now[thread] >= before.get(thread, 0) + 0.5), None)

    return wait_for("a busy thread", find)


def frozen_executor(parsed, directory):
    """A leader hands over if its executor ignores the stop, as in a read from a hung disk."""
    libc = ctypes.CDLL(None)
    libc.ptrace.argtypes = [ctypes.c_long] * 4
    cluster = Cluster(parsed.binary, directory)
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(cluster.stop)
        cluster.start()
        leader = cluster.leader()
        sender = cluster.client(leader)
        sender.send([("EVAL", "redis.call('set', 'undone', 1) while true do string.rep('a', 1e6) end", 0)])
        thread = await_busy_thread(cluster.servers[leader])
        if libc.ptrace(PTRACE_SEIZE, thread, 0, 0) != 0:
            return {"skipped": "ptrace is forbidden"}

        with contextlib.ExitStack() as frozen:
            frozen.callback(libc.ptrace, PTRACE_DETACH, thread, 0, 0)
            libc.ptrace(PTRACE_INTERRUPT, thread, 0, 0)
            os.waitpid(thread, WAIT_ALL)

            others = [node for node in cluster.nodes if node != leader]
            wait_for("a new leader", lambda: any(cluster.info(node)["role"] == "master" for node in others))
            successor = cluster.leader(others)
            wait_for("a write", lambda: cluster.client(successor).ask("SET", "after", 1) == "OK")
            assert b"because its executor is stuck" in cluster.servers[leader].read_log(), cluster.tails()

        wait_for("the old leader serves again", lambda: cluster.client(leader).ask("SET", "later", 1) == "OK")
        assert cluster.client(leader).ask("EXISTS", "undone") == 0
        return {}


CHECKS = {check.__name__: check for check in (stalled_readers, large_import, frozen_executor)}


def work(parsed, directory):
    results = {}
    for name in parsed.checks.split(","):
        results[name] = CHECKS[name](parsed, f"{directory}/{name}")
        print(f"{name}: {results[name]}", file=sys.stderr)
    return {"good": True, **results}


if __name__ == "__main__":
    main(work, arguments(__doc__, checks=",".join(CHECKS)))
