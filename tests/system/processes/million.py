#!/usr/bin/env python3
"""Checks that a million keys written by redis-benchmark survive kill -9.

redis-benchmark chooses random keys and exits once all requests are answered, so the data at that
point is exactly the acknowledged data. The script records it with SCAN and GET, kills and
restarts the server, and compares every key. Random keys can collide, so redis-benchmark is rerun
until there are enough.
"""

import shutil
import subprocess
import time

from harness import CannotRun, Server, ServerError, arguments, check_all, main, skip

# The largest key range that redis-benchmark supports, which makes collisions rare.
RANGE = 2**31 - 1


def write(server, count):
    command = ["redis-benchmark", "-p", str(server.port), "-n", str(count), "-r", str(RANGE)]
    command += ["-c", "64", "-P", "16", "-q", "SET", "key:__rand_int__", "value:__rand_int__"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=1800, check=False)
    text = done.stdout + done.stderr
    if done.returncode != 0 or "rror" in text:
        raise CannotRun(f"redis-benchmark: {text.strip()[-500:]}")


def read_all(client):
    """Returns every key and its current value."""
    pairs = {}
    cursor = b"0"
    while True:
        reply = client.ask("SCAN", cursor, "COUNT", "1000")
        if isinstance(reply, ServerError):
            raise CannotRun(f"SCAN: {reply}")
        cursor, keys = reply
        fresh = [key for key in keys if key not in pairs]
        pairs.update(zip(fresh, client.ask_all([("GET", key) for key in fresh])))
        if cursor == b"0":
            return pairs


def work(parsed, directory):
    server = Server(parsed.binary, directory + "/data")
    server.start()
    try:
        started = time.monotonic()
        while True:
            client = server.connect()
            there = client.ask("DBSIZE")
            client.close()
            if there >= parsed.keys:
                break
            # Write at least 64 keys, so that the last few do not take many runs.
            write(server, max(parsed.keys - there, 64))
        wrote_s = time.monotonic() - started
        client = server.connect()
        pairs = read_all(client)
        client.close()
        if len(pairs) < parsed.keys:
            raise CannotRun(f"SCAN gave {len(pairs)} of {there} keys")
        server.kill9()
        restart_s = server.start()
        client = server.connect()
        right, lost, wrong, examples = check_all(client, pairs.items())
        count = client.ask("DBSIZE")
    finally:
        server.kill9()
    for example in examples:
        print(f"BAD {example}")
    good = lost == 0 and wrong == 0 and right == len(pairs) and count == len(pairs)
    return {
        "acknowledged": len(pairs), "right": right, "lost": lost, "wrong": wrong,
        "dbsize": count, "wrote_s": round(wrote_s, 1),
        "restart_ms": round(restart_s * 1000), "good": good,
    }


if __name__ == "__main__":
    if shutil.which("redis-benchmark") is None:
        skip("redis-benchmark is not installed")
    main(work, arguments(__doc__, keys=1_000_000))
