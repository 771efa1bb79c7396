#!/usr/bin/env python3
"""Checks that a failed durable write is reported and never acknowledged.

The server runs under strace, which fails the k-th sync call of each thread with EIO, either once
or from then on. Writes are sent one at a time. Every acknowledged write must be present after
kill -9 and a restart without strace. If the disk keeps failing, the server must either reject
writes while serving reads, or exit with a message.

`--each N` fails each of the first N calls in turn. `--sync-methods` takes a comma-separated list
of io_uring, pwritev2, direct-fdatasync, buffered-fdatasync, fsync and auto. The special value
`no-io_uring` lets the server choose on a kernel that rejects io_uring_setup.
"""

import glob
import random
import shutil
import subprocess
import sys
import tempfile
import time

from harness import CannotRun, Server, ServerError, arguments, check_all, main, server_text, skip, value_of

CALLS = "pwritev2,fdatasync,fsync,io_uring_enter"
WITHOUT_RING = "no-io_uring"
# Enough writes for some thread to reach its k-th call.
WRITES_MAX = 4000
# The WAL can recover from one failure by writing elsewhere, but not from this many in a row.
INJECTED_MAX = 8
# The time limit for checking that strace can inject errors.
STRACE_MAX_S = 10
# The time to wait for preallocation, which may itself be hit by the injected error.
PREALLOCATION_MAX_S = 3


def inject_works():
    probe = ["strace", "-f", "-qq", "-o", "/dev/null", "-e", "inject=fsync:error=EIO:when=1", "true"]
    try:
        return subprocess.run(probe, capture_output=True, timeout=STRACE_MAX_S, check=False).returncode == 0
    except (OSError, subprocess.TimeoutExpired):
        return False


def injections(trace):
    """Returns the number of errors that strace has injected."""
    with open(trace, encoding="utf-8", errors="replace") as lines:
        return sum("EIO" in line and "(INJECTED)" in line for line in lines)


def await_preallocation(directory):
    """Waits for a preallocated segment. Without one, the WAL cannot retry a failed write
    elsewhere.
    """
    deadline = time.monotonic() + PREALLOCATION_MAX_S
    while len(glob.glob(f"{directory}/**/*.segment", recursive=True)) < 3 and time.monotonic() < deadline:
        time.sleep(0.02)


def flags_of(sync_method):
    return [server_text.SYNC_METHOD_FLAG, "auto" if sync_method == WITHOUT_RING else sync_method]


def sync_methods(parsed):
    """Returns the requested sync methods that work on this machine."""
    working = []
    for sync_method in parsed.sync_methods.split(","):
        with tempfile.TemporaryDirectory(dir=parsed.dir) as directory:
            server = Server(parsed.binary, directory, flags=flags_of(sync_method))
            try:
                server.start()
                working.append(sync_method)
            except CannotRun as reason:
                print(f"skipped: sync method {sync_method} does not work here: {reason}", file=sys.stderr)
            finally:
                server.kill9()
    return working


def one_run(parsed, directory, when, is_lasting, sync_method):
    """Returns (acknowledged, refused, lost, wrong, problem)."""
    error = f"inject={CALLS}:error=EIO:when={when}{'+' if is_lasting else ''}"
    trace = directory + ".strace"
    prefix = ["strace", "-f", "-qq", "-o", trace, "-e", f"trace={CALLS},io_uring_setup", "-e", error]
    if sync_method == WITHOUT_RING:
        prefix += ["-e", "inject=io_uring_setup:error=EPERM"]
    server = Server(parsed.binary, directory, flags=flags_of(sync_method), prefix=prefix)
    acknowledged, refused, first_error = [], 0, None
    problem, injected = None, 0
    try:
        try:
            server.start(ready_max=30)
        except CannotRun as reason:
            # The error hit during startup, where exiting with a message is correct.
            if not server.tail():
                problem = f"the server exited without a message ({reason})"
            return 0, 0, 0, 0, problem
        if not is_lasting:
            await_preallocation(directory)
        client = server.connect(timeout=20)
        try:
            for number in range(WRITES_MAX if is_lasting else WRITES_MAX // 4):
                key = f"k{number}"
                reply = client.ask("SET", key, value_of(key))
                if reply == "OK":
                    acknowledged.append(key)
                else:
                    refused += 1
                    first_error = first_error or repr(reply)
                    if refused >= 20:
                        break
            if refused and acknowledged:
                reply = client.ask("GET", acknowledged[0])
                if isinstance(reply, ServerError) or reply != value_of(acknowledged[0]):
                    problem = f"a read after the failure: {reply!r}"
        except OSError as error:
            # The server may exit if it logs a reason.
            time.sleep(0.5)
            if server.is_running():
                problem = f"the connection was dropped, the server runs: {error}"
            elif not server.tail():
                problem = "the server exited without a message"
        injected = injections(trace)
        if is_lasting and not refused and not problem and injected > INJECTED_MAX:
            problem = f"{injected} durable writes failed, and none was refused"
    finally:
        server.kill9()
    print(f"{sync_method}, when={when}{'+' if is_lasting else ''}: {injected} calls failed, {len(acknowledged)} "
          f"acknowledged, {refused} refused {first_error or ''}", file=sys.stderr)
    restarted = Server(parsed.binary, directory)
    try:
        restarted.start()
        client = restarted.connect()
        _, lost, wrong, examples = check_all(client, [(key, value_of(key)) for key in acknowledged])
        for example in examples:
            print(f"BAD {example}", file=sys.stderr)
        if client.ask("SET", "afterwards", "x") != "OK":
            problem = problem or "a write after the restart was refused"
    finally:
        restarted.kill9()
    return len(acknowledged), refused, lost, wrong, problem


def work(parsed, directory):
    rng = random.Random(parsed.seed)
    totals = [0, 0, 0, 0]
    problems = []
    runs = 0
    working = sync_methods(parsed)
    # The first calls belong to startup and later ones to writes. After the `--each` calls, choose
    # at random.
    whens = list(range(1, parsed.each + 1))
    whens += [rng.randrange(1, 20) if number == 0 else rng.randrange(20, 120) for number in range(parsed.runs)]
    cases = [(sync_method, number, when) for sync_method in working for number, when in enumerate(whens)]
    for sync_method, number, when in cases:
        is_lasting = number % 2 == 1
        *counts, problem = one_run(parsed, f"{directory}/{sync_method}-{number}", when, is_lasting, sync_method)
        totals = [total + count for total, count in zip(totals, counts)]
        runs += 1
        if problem:
            problems.append(f"{sync_method}, when={when}: {problem}")
            print(f"BAD {problems[-1]}", file=sys.stderr)
    acknowledged, refused, lost, wrong = totals
    good = not lost and not wrong and not problems and acknowledged > 0
    return {"runs": runs, "sync_methods": working, "acknowledged": acknowledged, "refused": refused, "lost": lost,
            "wrong": wrong, "problems": problems, "good": good}


if __name__ == "__main__":
    if shutil.which("strace") is None:
        skip("strace is not installed")
    if not inject_works():
        skip("strace may not trace here (ptrace is forbidden?)")
    main(work, arguments(__doc__, runs=4, each=0, sync_methods="auto"))
