"""Compares the package with `sqlite3` in WAL mode with full syncs, at equal durability.

    pip install ./python && python python/benchmark.py [--dir DIRECTORY] [--seconds 3] [--rounds 3]

The directory must be on the disk to be measured, and not on tmpfs, where a sync costs nothing.
"""

import argparse
import os
import random
import sqlite3
import statistics
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

# The sources beside this script lack the native module, and would hide the installed package.
sys.path = [path for path in sys.path if path != os.path.dirname(os.path.realpath(__file__))]

import strandline  # noqa: E402

THREADS = 16
KEYS = 100_000
VALUE_LEN = 100


class Strandline:
    def __init__(self, directory):
        self.db = strandline.open(directory)

    def load(self, pairs):
        self.db.update(pairs)

    def connect(self):
        """Returns functions that put and get, for one thread."""
        return self.db.__setitem__, self.db.__getitem__

    def close(self):
        self.db.close()


class Sqlite:
    PUT = "INSERT OR REPLACE INTO pairs VALUES (?, ?)"
    GET = "SELECT value FROM pairs WHERE key = ?"

    def __init__(self, directory):
        self.path, self.connections = f"{directory}/pairs.sqlite", []
        self.open().execute("CREATE TABLE pairs (key BLOB PRIMARY KEY, value BLOB) WITHOUT ROWID")

    def open(self):
        connection = sqlite3.connect(self.path, timeout=600, isolation_level=None, check_same_thread=False)
        for pragma in ("journal_mode = WAL", "synchronous = FULL", "cache_size = -262144"):
            connection.execute(f"PRAGMA {pragma}")
        self.connections.append(connection)
        return connection

    def load(self, pairs):
        connection = self.open()
        connection.execute("BEGIN")
        connection.executemany(self.PUT, pairs)
        connection.execute("COMMIT")

    def connect(self):
        execute = self.open().cursor().execute
        return lambda *pair: execute(self.PUT, pair), lambda key: execute(self.GET, (key,)).fetchone()[0]

    def close(self):
        for connection in self.connections:
            connection.close()


def durable_puts(store, pairs, seconds):
    """Returns the puts per second of all threads together."""
    puts = [store.connect()[0] for _ in range(THREADS)]
    began = time.perf_counter()

    def work(thread):
        count, choose = 0, random.Random(thread).choice
        while time.perf_counter() - began < seconds:
            puts[thread](*choose(pairs))
            count += 1
        return count

    with ThreadPoolExecutor(THREADS) as threads:
        return sum(threads.map(work, range(THREADS))) / (time.perf_counter() - began)


def reads(store, pairs, seconds):
    """Returns the verified reads per second of one thread."""
    get, count, began = store.connect()[1], 0, time.perf_counter()
    while time.perf_counter() - began < seconds:
        for key, value in pairs:
            if get(key) != value:
                raise SystemExit(f"wrong value for {key!r}")
        count += len(pairs)
    return count / (time.perf_counter() - began)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--dir", default=".", help="where to create the temporary stores")
    parser.add_argument("--seconds", type=float, default=3, help="the length of each measurement")
    parser.add_argument("--rounds", type=int, default=3, help="the median of this many rounds is reported")
    options = parser.parse_args()

    generator = random.Random(1)
    pairs = [(generator.randbytes(16), generator.randbytes(VALUE_LEN)) for _ in range(KEYS)]
    workloads = {f"durable puts, {THREADS} threads": durable_puts, "random reads, 1 thread": reads}
    rates = {(name, kind): [] for name in workloads for kind in (Strandline, Sqlite)}

    # The stores alternate, so that a change in the machine's speed affects both.
    for kind in options.rounds * [Strandline, Sqlite]:
        with tempfile.TemporaryDirectory(dir=options.dir) as directory, closing(kind(directory)) as store:
            store.load(sorted(pairs))
            for name, workload in workloads.items():
                rates[name, kind].append(workload(store, pairs, options.seconds))

    print("| workload | Strandline, per second | sqlite3, per second | ratio |\n|---|--:|--:|--:|")
    for name in workloads:
        ours, theirs = (statistics.median(rates[name, kind]) for kind in (Strandline, Sqlite))
        print(f"| {name} | {ours:,.0f} | {theirs:,.0f} | {ours / theirs:.1f} |")


if __name__ == "__main__":
    main()
