"""Tests of what the block or function of a transaction covers, and of handles that are misused."""

import asyncio
import contextlib
import contextvars
import copy
import gc
import socket
import subprocess
import sys
import tempfile
import unittest
import warnings
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import strandline
from strandline import aio


def on_other_thread(call: Callable[..., object], *arguments: object) -> None:
    with ThreadPoolExecutor(1) as other:
        other.submit(call, *arguments).result()


class Local(unittest.TestCase):
    def options(self) -> dict[str, Any]:
        return {}

    def directory(self) -> str:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        return directory.name

    def setUp(self) -> None:
        self.db = strandline.open(self.directory(), **self.options())
        self.addCleanup(self.db.close)
        self.orders = self.db.keyspace("orders")

    def test_a_read_of_the_store_is_a_read_of_the_transaction(self) -> None:
        seen = []

        def look(tx: strandline.Transaction) -> None:
            seen.append(read(self.orders))
            if len(seen) == 1:
                on_other_thread(self.orders.put, b"1", b"")
            tx[b"has looked"] = b""

        reads: list[Callable[[strandline.Keyspace], object]] = [
            lambda orders: orders.get(b"1") is not None,
            lambda orders: b"1" in orders,
            lambda orders: orders.cursor().seek_to_first() is not None,
            lambda orders: len(list(orders.range())),
            len,
            bool,
            lambda orders: b"1" in orders.snapshot(),
            lambda orders: bool(orders.snapshot(max_age=60)),
            lambda orders: contextvars.copy_context().run(len, orders),
        ]
        for read in reads:
            self.orders.clear()
            seen.clear()
            self.db.transact(look)
            self.assertEqual(seen, [False, True])

            seen.clear()
            with self.assertRaises(strandline.ConflictError), self.db.transaction() as tx:
                look(tx)

    def test_a_write_to_the_store_is_refused(self) -> None:
        db = self.db
        db[b"kept"] = b""
        earlier = [db.batch(), db.transaction()]

        def write(_: object) -> None:
            calls: list[Callable[[], object]] = [
                lambda: db.put(b"key", b""),
                lambda: self.orders.update({b"key": b""}),
                lambda: db.pop(b"kept"),
                lambda: db.discard(b"kept"),
                lambda: db.drop_keyspace(self.orders),
                lambda: db.rename_keyspace("orders", "other"),
                db.clear,
                db.transaction,
            ]
            for call in calls:
                self.assertRaisesRegex(strandline.NestedTransactionError, "tx.put", call)

        db.transact(write)
        with db.transaction() as tx:
            write(tx)
            for unit in earlier:
                with self.assertRaises(strandline.NestedTransactionError), unit:
                    unit[b"key"] = b""

        db[b"later"] = b""
        self.assertEqual((list(db), list(self.orders)), ([b"kept", b"later"], []))

    def test_a_block_covers_only_its_own_store_and_the_tasks_that_it_starts(self) -> None:
        async def look(turn: asyncio.Event) -> bool:
            await turn.wait()
            return b"own" in self.db

        async def write(turn: asyncio.Event, key: bytes) -> None:
            await turn.wait()
            self.db[key] = b""

        async def main() -> None:
            during, after = asyncio.Event(), asyncio.Event()
            unrelated = asyncio.gather(look(during), write(during, b"unrelated"))
            with self.db.transaction() as tx, strandline.open(self.directory()) as other:
                tx[b"own"] = other[b"key"] = b""
                during.set()
                self.assertEqual(await unrelated, [False, None])

                self.assertIn(b"own", self.db)
                self.assertFalse(await asyncio.to_thread(lambda: b"own" in self.db.snapshot()))
                for call in (look(during), write(during, b"no"), asyncio.to_thread(self.db.get, b"own")):
                    with self.assertRaises(strandline.NestedTransactionError):
                        await asyncio.create_task(call)
                outliving = asyncio.create_task(write(after, b"outliving"))
            after.set()
            await outliving

        asyncio.run(main())
        self.assertEqual(list(self.db), [b"outliving", b"own", b"unrelated"])

    def test_a_destructor_that_the_collector_runs_is_not_part_of_the_transaction(self) -> None:
        db = self.db

        class Garbage:
            def __del__(self) -> None:
                db[b"seen"] = db.get(b"seen", b"") + db.get(b"own", b".")
                with db.transaction() as inner:
                    inner[b"inner"] = b"1"
                    inner[b"covered"] = db[b"inner"]

        def collect(tx: strandline.Transaction) -> None:
            tx[b"own"] = b"uncommitted"
            cycle: list[object] = [Garbage()]
            cycle.append(cycle)
            del cycle
            gc.collect()
            self.assertEqual(db[b"own"], b"uncommitted")
            del tx[b"own"]
            tx[b"seen too"] = b""

        with db.transaction() as tx:
            collect(tx)
        db.transact(collect)
        on_other_thread(db.transact, collect)
        self.assertEqual([db[b"seen"], db[b"covered"]], [b"...", b"1"])

    def test_a_generator_that_has_yielded_does_not_cover_its_consumer(self) -> None:
        db = self.db

        def steps() -> Iterator[bool]:
            with db.transaction() as tx:
                tx[b"own"] = b""
                yield b"own" in db
                yield b"own" in db

        def stacked() -> Iterator[bool]:
            with contextlib.ExitStack() as stack:
                stack.enter_context(db.transaction())[b"own"] = b""
                yield b"own" in db

        def managed() -> Iterator[bool]:
            with manager():
                yield b"own" in db

        @contextlib.contextmanager
        def manager() -> Iterator[None]:
            with db.transaction() as tx:
                tx[b"own"] = b""
                yield

        for generator in (steps, stacked, managed):
            for is_covered_inside in generator():
                self.assertEqual([is_covered_inside, b"own" in db], [True, False])
                self.orders[b"beside"] = b""
            del db[b"own"]

        with manager():
            self.assertIn(b"own", db)
            self.assertRaises(strandline.NestedTransactionError, db.put, b"key", b"")

    def test_a_generator_is_covered_in_any_context_that_resumes_it(self) -> None:
        db = self.db

        def write() -> None:
            self.assertIn(b"own", db)
            self.assertRaises(strandline.NestedTransactionError, db.put, b"key", b"")

        def steps() -> Iterator[None]:
            with db.transaction() as tx:
                tx[b"own"] = b""
                yield
                write()
                raise KeyError

        running = steps()
        on_other_thread(next, running)
        self.assertRaises(KeyError, on_other_thread, next, running)

        manager = contextlib.contextmanager(steps)()
        contextvars.Context().run(manager.__enter__)
        self.assertRaises(KeyError, contextvars.Context().run, manager.__exit__, None, None, None)
        self.assertEqual(list(db), [])

    def test_an_iterator_fails_once_its_writes_are_rolled_back(self) -> None:
        with self.assertRaises(KeyError), self.db.transaction() as tx:
            tx[b"key"] = b""
            steps = [iter(tx).__next__, self.db.range().__next__, tx.cursor().next]
            raise KeyError
        for step in steps:
            self.assertRaisesRegex(strandline.ClosedError, "rolled back", step)

        with self.db.transaction() as tx:
            tx[b"key"] = b""
            committed = iter(tx)
        self.assertEqual(list(committed), [b"key"])

    def test_a_transaction_says_what_becomes_of_a_time_to_live_that_it_has_read(self) -> None:
        visits = self.db.keyspace("visits", keys=str, values=int, expiring=True)
        visits.put("ada", 0, ttl=3600)
        expiry = visits.expires_at("ada")
        with visits.transaction() as tx:
            with self.assertRaisesRegex(strandline.TtlError, "put_keeping_ttl.*put_without_ttl"):
                tx["ada"] += 1
            tx.put_keeping_ttl("ada", tx["ada"] + 1)
        self.assertEqual((visits["ada"], visits.expires_at("ada")), (1, expiry))

        visits.transact(lambda tx: tx.put_without_ttl("ada", tx["ada"] + 1))
        self.assertEqual((visits["ada"], visits.expires_at("ada")), (2, None))

        visits.put("ada", 0, ttl=3600)
        self.assertRaises(strandline.TtlError, visits.transact, lambda tx: tx.put("ada", tx.pop("ada")))
        visits.transact(lambda tx: tx.put("ada", len(tx)))
        self.assertEqual((visits["ada"], visits.expires_at("ada")), (1, None))

    def test_a_batch_cannot_be_cleared(self) -> None:
        for batch in (self.db.batch(), self.db.ingest(), aio.Db(self.db).batch()):
            self.assertRaisesRegex(AttributeError, "delete_range", getattr, batch, "clear")

    def test_only_the_outermost_block_commits(self) -> None:
        def write(unit: strandline.Batch | strandline.Transaction) -> None:
            with unit.on(self.orders) as part:
                part[b"1"] = b""
            unit[b"key"] = b""

        for begin in (self.db.batch, self.db.transaction):
            with self.assertRaises(KeyError), begin() as unit:
                write(unit)
                raise KeyError
            with self.assertRaisesRegex(strandline.ClosedError, "inner block"), begin() as unit:
                unit[b"key"] = b""
                with self.assertRaises(KeyError), unit.on(self.orders) as part:
                    part[b"half"] = b""
                    raise KeyError
        self.assertEqual((list(self.db), list(self.orders)), ([], []))

        self.db.transact(write)
        with self.db.batch().on(self.orders) as part:
            part[b"2"] = b""
        self.assertEqual((list(self.db), list(self.orders)), ([b"key"], [b"1", b"2"]))

    def test_transact_refuses_a_function_that_would_not_run(self) -> None:
        async def coroutine(tx: strandline.Transaction) -> None:
            tx[b"key"] = b""

        async def async_generator(tx: strandline.Transaction) -> AsyncIterator[None]:
            yield

        def generator(tx: strandline.Transaction) -> Iterator[None]:
            yield

        for body in (coroutine, lambda tx: coroutine(tx), async_generator, generator):
            self.assertRaises(TypeError, self.db.transact, body)
        self.assertEqual(list(self.db.transact(lambda tx: iter(tx))), [])

    def test_only_a_handle_that_cannot_write_is_copied(self) -> None:
        path = self.directory()
        strandline.open(path).close()
        for duplicate in (copy.copy, copy.deepcopy):
            for handle in (self.db, self.orders, self.db.batch(), self.db.transaction()):
                self.assertRaisesRegex(TypeError, "cannot copy", duplicate, handle)
            with strandline.open(path, read_only=True) as reader:
                self.assertEqual([dict(duplicate(reader)), dict(duplicate(reader.snapshot()))], [{}, {}])

    def test_writes_without_a_block_warn(self) -> None:
        for begin in (self.db.batch, self.db.ingest, self.db.transaction):
            with self.assertWarns(ResourceWarning):
                begin().on(self.orders)[b"key"] = b""

            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always")
                begin()
                with begin() as unit:
                    unit[b"key"] = b""
                del unit
            self.assertEqual(caught, [])


class Replicated(Local):
    def options(self) -> dict[str, Any]:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            address = f"127.0.0.1:{listener.getsockname()[1]}"
        return {"replicated": strandline.Node(address, address, init=True)}


class Program(unittest.TestCase):
    def test_a_forgotten_batch_is_reported_with_default_options(self) -> None:
        with tempfile.TemporaryDirectory() as path:
            program = f"import strandline\nbatch = strandline.open({path!r}).batch()\nbatch[b'key'] = b''"
            run = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
        self.assertIn("never committed", run.stderr)
