"""Times the calls of the Python package beside rocksdict, as `compare api` does for Rust.

README.md in this folder explains the rows and the settings. Each row checks the results of its call.
"""

import argparse
import asyncio
import itertools
import json
import os
import random
import socket
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, replace
from typing import Any, TypeVar

import rocksdict  # type: ignore[import-not-found, unused-ignore]
import strandline
import strandline.aio

T = TypeVar("T")
Pair = tuple[bytes, bytes]

CACHE_SIZE = 256 << 20
# The values of a row with large values add up to this many bytes.
LARGE_VALUES_SIZE = 64 << 20
# A row that waits for a sync in each call makes this many.
SYNCED_CALLS = 2000
COUNTERS = 1000


@dataclass(frozen=True)
class Setup:
    """The settings of a row."""

    pairs: int
    key_len: int
    value_len: int
    threads: int = 1
    is_synced: bool = False
    is_replicated: bool = False

    def key(self, number: int) -> bytes:
        return number.to_bytes(8, "big").ljust(self.key_len, b".")

    def data(self) -> list[Pair]:
        """Returns the pairs in no order. Their values compress to about half."""
        source = random.Random(1)
        pool = b"".join(2 * source.randbytes(16) for _ in range((self.value_len + (1 << 20)) // 32 + 1))
        numbers = source.sample(range(self.pairs), self.pairs)
        starts = (source.randrange(1 << 20) for _ in numbers)
        return [(self.key(n), pool[at : at + self.value_len]) for n, at in zip(numbers, starts, strict=True)]


class Strandline:
    name = "strandline"

    def __init__(self, path: str, setup: Setup) -> None:
        node = None
        if setup.is_replicated:
            with socket.create_server(("127.0.0.1", 0)) as listener:
                address = f"127.0.0.1:{listener.getsockname()[1]}"
            node = strandline.Node(address, address, init=True)

        # Half of the budget is for memtables, which rocksdict does not count as cache either.
        self.db = strandline.open(path, sync=setup.is_synced, memory_budget=2 * CACHE_SIZE, replicated=node)
        self.delete = self.db.discard
        self.multi_get = self.db.multi_get
        self.range = self.db.range
        self.compact = self.db.compact_range
        self.close = self.db.close

    def backward(self) -> Iterator[Pair]:
        return self.db.range(reverse=True)

    def write_batch(self, pairs: Iterable[Pair]) -> None:
        with self.db.batch() as batch:
            for key, value in pairs:
                batch[key] = value

    def increment(self, key: bytes) -> None:
        self.db.transact(lambda tx: tx.put(key, b"%d" % (int(tx.get(key, b"0")) + 1)))

    def records(self) -> Any:
        return self.db.keyspace("records", keys=int, values=strandline.PICKLE)


class Rocksdict:
    name = "rocksdict"

    def __init__(self, path: str, setup: Setup) -> None:
        if setup.is_replicated:
            raise NotImplementedError
        self.path = path
        self.setup = setup
        self.lock = threading.Lock()
        self.open(is_raw=True)

    def open(self, *, is_raw: bool) -> None:
        tables = rocksdict.BlockBasedOptions()
        tables.set_block_cache(rocksdict.Cache(CACHE_SIZE))
        tables.set_bloom_filter(10, False)
        options = rocksdict.Options(raw_mode=is_raw)
        options.set_block_based_table_factory(tables)
        options.set_compression_type(rocksdict.DBCompressionType.lz4())
        writes = rocksdict.WriteOptions()
        writes.sync = self.setup.is_synced

        self.db = rocksdict.Rdict(os.path.join(self.path, "raw" if is_raw else "pickled"), options)
        self.db.set_write_options(writes)
        self.delete = self.db.delete
        self.multi_get = self.db.get

    def range(self, start: bytes, end: bytes) -> Iterator[Pair]:
        return itertools.takewhile(lambda pair: pair[0] < end, self.db.items(from_key=start))

    def backward(self) -> Any:
        return self.db.items(backwards=True)

    def write_batch(self, pairs: Iterable[Pair]) -> None:
        batch = rocksdict.WriteBatch(raw_mode=True)
        for key, value in pairs:
            batch[key] = value
        self.db.write(batch)

    def increment(self, key: bytes) -> None:
        """It has no transactions, so its users take a lock."""
        with self.lock:
            self.db[key] = b"%d" % (int(self.db.get(key, b"0")) + 1)

    def records(self) -> Any:
        self.close()
        self.open(is_raw=False)
        return self.db

    def compact(self) -> None:
        self.db.compact_range(None, None)

    def close(self) -> None:
        self.db.close()


Store = Strandline | Rocksdict
Measure = Callable[[Store, Setup], float]


def check(is_right: bool) -> None:
    if not is_right:
        raise RuntimeError("a store has given a wrong result")


def rate(setup: Setup, items: Sequence[T], work: Callable[[Sequence[T]], object], total: int | None = None) -> float:
    """Returns items per second. Each thread does `work` on its share, and the results must add up to `total`."""
    shares = [items[first :: setup.threads] for first in range(setup.threads)]
    os.sync()
    with ThreadPoolExecutor(setup.threads) as pool:
        start = time.perf_counter()
        results: list[Any] = list(pool.map(work, shares))
        seconds = time.perf_counter() - start
    check(total is None or sum(results) == total)
    return len(items) / seconds


def parts(items: Sequence[T], length: int) -> list[Sequence[T]]:
    return [items[start : start + length] for start in range(0, len(items), length)]


def load(store: Store, setup: Setup) -> list[Pair]:
    """Fills the store, compacts it and warms its cache. Returns its pairs."""
    pairs = setup.data()
    for part in parts(pairs, max(1, min(1000, (4 << 20) // setup.value_len))):
        store.write_batch(part)
    store.compact()
    check(all(store.db[key] == value for key, value in pairs))
    return pairs


def put(store: Store, setup: Setup) -> float:
    def work(share: Sequence[Pair], db: Any = store.db) -> None:
        for key, value in share:
            db[key] = value

    pairs = setup.data()
    result = rate(setup, pairs, work)
    check(list(store.db.items()) == sorted(pairs))
    return result


def batch(length: int) -> Measure:
    def measure(store: Store, setup: Setup) -> float:
        pairs = setup.data()
        batches = parts(pairs, length)
        result = rate(setup, batches, lambda share: list(map(store.write_batch, share)))
        check(list(store.db.items()) == sorted(pairs))
        return result * len(pairs) / len(batches)

    return measure


def delete(store: Store, setup: Setup) -> float:
    keys = [key for key, _ in load(store, setup)]
    result = rate(setup, keys[::2], lambda share: list(map(store.delete, share)))
    check(list(store.db.keys()) == sorted(keys[1::2]))
    return result


def transaction(store: Store, setup: Setup) -> float:
    keys = [setup.key(number % COUNTERS) for number in range(setup.pairs // 4)]
    result = rate(setup, keys, lambda share: list(map(store.increment, share)))
    check(sum(map(int, store.db.values())) == len(keys))
    return result


def get(store: Store, setup: Setup) -> float:
    keys = [key for key, _ in load(store, setup)]
    db = store.db
    return rate(setup, keys, lambda share: sum(len(db[key]) for key in share), len(keys) * setup.value_len)


def get_missing(store: Store, setup: Setup) -> float:
    keys = [key + b"?" for key, _ in load(store, setup)]
    db = store.db
    return rate(setup, keys, lambda share: sum(db.get(key) is None for key in share), len(keys))


def contains(store: Store, setup: Setup) -> float:
    keys = [key for key, _ in load(store, setup)]
    db = store.db
    return rate(setup, keys, lambda share: sum(key in db for key in share), len(keys))


def multi_get(store: Store, setup: Setup) -> float:
    def work(share: Sequence[Sequence[bytes]]) -> int:
        return sum(len(value or b"") for keys in share for value in store.multi_get(keys))

    lists = parts([key for key, _ in load(store, setup)], 10)
    return rate(setup, lists, work, setup.pairs * setup.value_len) * setup.pairs / len(lists)


def scan(begin: Callable[[Store], Iterable[object]]) -> Measure:
    def measure(store: Store, setup: Setup) -> float:
        def work(share: Sequence[int]) -> int:
            return sum(1 for _ in share for _ in begin(store))

        load(store, setup)
        scans = range(3)
        return setup.pairs * rate(setup, scans, work, len(scans) * setup.pairs)

    return measure


def range_of(length: int) -> Measure:
    def measure(store: Store, setup: Setup) -> float:
        def work(share: Sequence[tuple[bytes, bytes]]) -> int:
            return sum(1 for start, end in share for _ in store.range(start, end))

        load(store, setup)
        firsts = random.Random(2).choices(range(setup.pairs - length), k=setup.pairs // length)
        return rate(setup, [(setup.key(n), setup.key(n + length)) for n in firsts], work, length * len(firsts))

    return measure


def records(*, is_read: bool) -> Measure:
    def measure(store: Store, setup: Setup) -> float:
        def work(share: Sequence[int]) -> None:
            for number in share:
                db[number] = {"number": number, "owner": "The owner of this account"}

        db = store.records()
        numbers = random.Random(3).sample(range(setup.pairs), setup.pairs)
        puts = rate(setup, numbers, work)
        gets = rate(setup, numbers, lambda share: sum(db[n]["number"] == n for n in share), len(numbers))
        return gets if is_read else puts

    return measure


def awaited(tasks: int, *, is_read: bool = False) -> Measure:
    """rocksdict has no async calls, so each of its calls blocks the event loop."""

    def measure(store: Store, setup: Setup) -> float:
        if not isinstance(store, Strandline):
            return get(store, setup) if is_read else put(store, setup)
        db = strandline.aio.Db(store.db)

        async def task(share: Sequence[Pair]) -> None:
            for key, value in share:
                if is_read:
                    check(await db.get(key) is not None)
                else:
                    await db.put(key, value)

        async def work(pairs: Sequence[Pair]) -> None:
            await asyncio.gather(*(task(pairs[first::tasks]) for first in range(tasks)))

        pairs = load(store, setup) if is_read else setup.data()
        result = rate(setup, pairs, lambda share: asyncio.run(work(share)))
        check(list(store.db.items()) == sorted(pairs))
        return result

    return measure


def rows(plain: Setup) -> dict[str, tuple[Measure, Setup]]:
    def large(length: int) -> Setup:
        return replace(plain, value_len=length, pairs=min(plain.pairs, LARGE_VALUES_SIZE // length))

    threads = replace(plain, threads=4)
    synced = replace(plain, is_synced=True, pairs=min(plain.pairs, SYNCED_CALLS))
    replicated = replace(synced, is_replicated=True)
    return {
        "put": (put, plain),
        "put/4-threads": (put, threads),
        "put/synced": (put, synced),
        "put/synced/4-threads": (put, replace(synced, threads=4)),
        "put/4-KiB": (put, large(4 << 10)),
        "put/1-MiB": (put, large(1 << 20)),
        "put/typed": (records(is_read=False), plain),
        "batch-of-10": (batch(10), plain),
        "batch-of-1000": (batch(1000), plain),
        "delete": (delete, plain),
        "transaction": (transaction, plain),
        "transaction/4-threads": (transaction, threads),
        "get": (get, plain),
        "get/4-threads": (get, threads),
        "get/4-KiB": (get, large(4 << 10)),
        "get/1-MiB": (get, large(1 << 20)),
        "get/typed": (records(is_read=True), plain),
        "get-of-a-missing-key": (get_missing, plain),
        "contains": (contains, plain),
        "multi-get-of-10": (multi_get, plain),
        "scan": (scan(lambda store: store.db.items()), plain),
        "scan-backward": (scan(lambda store: store.backward()), plain),
        "scan-of-keys": (scan(lambda store: store.db.keys()), plain),
        "range-of-10": (range_of(10), plain),
        "range-of-128": (range_of(128), plain),
        "put/async": (awaited(1), plain),
        "put/async/synced": (awaited(1), synced),
        "put/async/synced/100-tasks": (awaited(100), synced),
        "get/async": (awaited(1, is_read=True), plain),
        "put/one-replica": (put, replicated),
        "get/one-replica": (get, replicated),
    }


def compare(name: str, measure: Measure, setup: Setup, rounds: int, parent: str) -> dict[str, Any]:
    """Runs interleaved rounds, and returns the fields that `compare api --json` has for a call."""
    rates: dict[str, list[float]] = {}
    kinds: list[type[Store]] = [Strandline, Rocksdict]
    for _ in range(rounds):
        kinds.reverse()
        for kind in kinds:
            try:
                with tempfile.TemporaryDirectory(dir=parent) as path, closing(kind(path, setup)) as store:
                    rates.setdefault(kind.name, []).append(measure(store, setup))
            except NotImplementedError:
                continue

    medians = {store: statistics.median(own) for store, own in rates.items()}
    result: dict[str, Any] = {"call": name, "interface": "python", "per_s": medians}
    if Rocksdict.name in rates:
        ratios = [ours / theirs for ours, theirs in zip(rates[Strandline.name], rates[Rocksdict.name], strict=True)]
        result |= {"ratio_median": statistics.median(ratios), "ratio_min": min(ratios), "ratio_max": max(ratios)}
    return result


def line(result: dict[str, Any]) -> str:
    text = f"{result['call']:30}{result['per_s'][Strandline.name]:12,.0f}/s"
    if "ratio_median" not in result:
        return text
    ratios = "{ratio_median:8.2f}  {ratio_min:.2f}-{ratio_max:.2f}".format(**result)
    return f"{text}{result['per_s'][Rocksdict.name]:12,.0f}/s{ratios}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--workload", default="", metavar="PART,...", help="only the calls whose names contain a part")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--pairs", type=int, default=100_000)
    parser.add_argument("--key-bytes", type=int, default=16)
    parser.add_argument("--value-bytes", type=int, default=100)
    parser.add_argument("--dir", default="target/compare", help="a directory on the disk to measure")
    parser.add_argument("--json", action="store_true", help="print one JSON object for each call")
    arguments = parser.parse_args()
    if arguments.rounds < 1 or arguments.pairs < 1000 or arguments.key_bytes < 8 or arguments.value_bytes < 1:
        parser.error("the least is 1 round, 1,000 pairs, keys of 8 bytes and values of 1")

    every = rows(Setup(arguments.pairs, arguments.key_bytes, arguments.value_bytes))
    chosen = {name: row for name, row in every.items() if any(part in name for part in arguments.workload.split(","))}
    if not chosen:
        parser.error("no call matches --workload")

    os.makedirs(arguments.dir, exist_ok=True)
    if not arguments.json:
        print(f"{'call':30}{Strandline.name:>14}{Rocksdict.name:>14}{'ratio':>8}  min-max")
    for name, (measure, setup) in chosen.items():
        result = compare(name, measure, setup, arguments.rounds, arguments.dir)
        print(json.dumps(result) if arguments.json else line(result), flush=True)


if __name__ == "__main__":
    main()
