"""Tests of `strandline.aio`."""

import asyncio
import contextlib
import contextvars
import functools
import os
import pickle
import threading
import warnings
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

from support import PATIENCE_S, Case, lone_node

import strandline
from strandline import aio


class LoopWithoutReaders(asyncio.SelectorEventLoop):
    """Like the default loop of Windows, it cannot watch a socket."""

    def add_reader(self, *arguments: Any) -> None:
        raise NotImplementedError


def with_store(test: Callable[[Any, aio.Db], Coroutine[Any, Any, None]]) -> Callable[["Local"], None]:
    @functools.wraps(test, assigned=["__name__"])
    def run(self: "Local") -> None:
        async def main() -> None:
            async with aio.open(self.directory(), **self.options()) as db:
                await test(self, db)

        asyncio.run(asyncio.wait_for(main(), PATIENCE_S))

    del run.__wrapped__
    return run


async def increment(tx: aio.Transaction[str, int]) -> int:
    tx["count"] = count = await tx.get("count", 0) + 1
    return count


async def put_from_outside(db: aio.Db, key: bytes) -> None:
    """Writes in a task that no transaction has started."""
    await contextvars.Context().run(lambda: asyncio.create_task(db.put(key, os.urandom(8))))


class Local(Case):
    def options(self) -> dict[str, Any]:
        return {}

    @with_store
    async def test_reads_and_writes(self, db: aio.Db) -> None:
        words = await db.keyspace("words", keys=str, values=int)
        await words.update({"ebb": 1, "flood": 2, "flow": 3, "neap": 4})
        snapshot = (await db.snapshot()).on(words)
        await words.put("tide", 5)
        await words.discard("ebb")

        self.assertEqual([await words.get("tide"), await words.get("ebb", 0)], [5, 0])
        self.assertEqual([await words.contains("ebb"), await words.contains("tide")], [False, True])
        self.assertEqual(await snapshot.multi_get(["ebb", "tide"]), [1, None])
        self.assertEqual([pair async for pair in words.prefix("flo", reverse=True)], [("flow", 3), ("flood", 2)])
        self.assertEqual([key async for key in snapshot.keys("f", "g")], ["flood", "flow"])
        await words.delete_prefix("flo")
        await words.delete_range("t")
        self.assertEqual([[value async for value in words.values()], await snapshot.count()], [[4], 4])
        self.assertEqual(dict(words.blocking), {"neap": 4})

    @with_store
    async def test_a_thousand_tasks_share_syncs_and_start_no_threads(self, db: aio.Db) -> None:
        threads = set(threading.enumerate())
        syncs = db.blocking.statistics()["syncs"]
        await asyncio.gather(*(db.put(b"%d" % key, b"") for key in range(1000)))
        self.assertLess(db.blocking.statistics()["syncs"] - syncs, 1000)
        self.assertEqual(await db.count(), 1000)
        self.assertLessEqual(set(threading.enumerate()), threads)

    @with_store
    async def test_a_block_commits_unless_it_raises(self, db: aio.Db) -> None:
        other = await db.keyspace("other", keys=int)
        for begin in (db.batch, db.transaction):
            with self.assertRaises(KeyError):
                async with begin() as unit:
                    unit[b"lost"] = b""
                    raise KeyError
            async with begin() as unit:
                unit[b"key"] = unit.on(other)[1] = begin.__name__.encode()
            self.assertEqual([await db.count(), await other.get(1)], [1, begin.__name__.encode()])
            self.assertLessEqual((await db.snapshot()).position(), db.position())
            self.assertGreater(unit.position(), 0)

    @with_store
    async def test_a_transaction_covers_the_calls_of_its_task(self, db: aio.Db) -> None:
        with self.assertRaises(strandline.ConflictError):
            async with db.transaction() as tx:
                tx[b"own"] = b"1"
                self.assertEqual(await asyncio.gather(db.get(b"own"), db.get(b"read")), [b"1", None])
                self.assertRaises(strandline.NestedTransactionError, db.put, b"key", b"")
                self.assertRaises(strandline.NestedTransactionError, db.transact, increment)
                await put_from_outside(db, b"read")
        self.assertEqual([key async for key in db], [b"read"])

    @with_store
    async def test_a_helper_in_a_task_of_its_own_loses_no_increment(self, db: aio.Db) -> None:
        counters = await db.keyspace("counters", keys=str, values=int)

        async def load() -> int:
            return await counters.get("count", 0)

        async def in_task(tx: aio.Transaction[str, int]) -> None:
            tx["count"] = await asyncio.create_task(load()) + 1

        async def in_thread(tx: aio.Transaction[str, int]) -> None:
            tx["count"] = await asyncio.to_thread(counters.blocking.get, "count", 0) + 1

        await asyncio.gather(*map(counters.transact, 5 * [in_task, in_thread]))
        self.assertEqual(await load(), 10)

    @with_store
    async def test_a_generator_covers_its_own_tasks_but_not_its_consumer(self, db: aio.Db) -> None:
        async def look() -> bool:
            return await db.contains(b"own")

        async def steps() -> AsyncIterator[bool]:
            async with db.transaction() as tx:
                tx[b"own"] = b""
                yield await look()
                with self.assertRaisesRegex(strandline.NestedTransactionError, "tx.get"):
                    await asyncio.create_task(look())
                yield await look()

        async for is_covered_inside in steps():
            self.assertEqual([is_covered_inside, await look()], [True, False])
            await db.put(b"beside", b"")
        self.assertTrue(await look())

    @with_store
    async def test_a_read_that_is_awaited_after_a_rollback_fails(self, db: aio.Db) -> None:
        with self.assertRaises(KeyError):
            async with db.transaction() as tx:
                tx[b"own"] = b""
                reads = [tx.get(b"own"), db.multi_get([b"own"]), anext(tx.keys())]
                raise KeyError
        for read in reads:
            with self.assertRaisesRegex(strandline.ClosedError, "rolled back"):
                await read

    @with_store
    async def test_a_snapshot_may_be_stale(self, db: aio.Db) -> None:
        await db.put(b"key", b"value")
        self.assertEqual(await (await db.snapshot(max_age=0)).get(b"key"), b"value")

    @with_store
    async def test_a_mix_of_blocking_and_async_calls_is_explained(self, db: aio.Db) -> None:
        self.assertRaisesRegex(TypeError, "attribute `blocking`", db.blocking.snapshot().on, db)
        self.assertRaisesRegex(TypeError, "attribute `blocking`", pickle.dumps, db)
        with self.assertRaisesRegex(TypeError, "async def"):
            await db.transact(lambda tx: None)

    @with_store
    async def test_tasks_and_threads_lose_no_increment(self, db: aio.Db) -> None:
        counters = await db.keyspace("counters", keys=str, values=int)

        def blocking_increment(tx: strandline.Transaction[str, int]) -> int:
            tx["count"] = count = tx.get("count", 0) + 1
            return count

        tasks = [counters.transact(increment) for _ in range(100)]
        threads = [asyncio.to_thread(counters.blocking.transact, blocking_increment) for _ in range(20)]
        self.assertEqual(sorted(await asyncio.gather(*tasks, *threads)), list(range(1, 121)))

    @with_store
    async def test_a_retry_that_raises_or_is_cancelled_writes_nothing(self, db: aio.Db) -> None:
        async def body(tx: aio.Transaction) -> None:
            await tx.get(b"read")
            tx[b"lost"] = b""
            attempts.append(tx)
            if len(attempts) == 1:
                await put_from_outside(db, b"read")
            else:
                await end()

        async def fail() -> None:
            raise KeyError

        async def cancel() -> None:
            task.cancel()
            await asyncio.sleep(PATIENCE_S)

        for end, error in [(fail, KeyError), (cancel, asyncio.CancelledError)]:
            attempts: list[object] = []
            task = asyncio.create_task(db.transact(body))
            with self.assertRaises(error):
                await task
            await db.transact(lambda tx: tx.get(b"read"))
            self.assertEqual([key async for key in db], [b"read"])

    @with_store
    async def test_a_cancelled_write_never_overtakes_a_later_one(self, db: aio.Db) -> None:
        for turn in range(20):
            early = [asyncio.create_task(db.put(b"%d" % key, b"early")) for key in range(20)]
            for _ in range(turn % 4):
                await asyncio.sleep(0)
            for task in early:
                task.cancel()
            await db.update({b"%d" % key: b"late" for key in range(20)})
            await asyncio.gather(*early, return_exceptions=True)
            self.assertEqual({value async for value in db.values()}, {b"late"})

    @with_store
    async def test_a_cancelled_retry_has_its_outcome_before_the_task_goes_on(self, db: aio.Db) -> None:
        async def body(tx: aio.Transaction) -> None:
            await tx.get(b"read")
            if not attempts:
                attempts.append(tx)
                tx[b"other"] = b""
                await put_from_outside(db, b"read")
                return
            # The first attempt has not written this key, so no lock holds up the later write.
            tx[b"key"] = b"early"
            task.cancel()
            asyncio.get_running_loop().call_soon(task.cancel)

        async def cancelled() -> None:
            await db.transact(body)
            await asyncio.sleep(PATIENCE_S)

        for _ in range(20):
            attempts: list[object] = []
            task = asyncio.create_task(cancelled())
            with self.assertRaises(asyncio.CancelledError):
                await task
            self.assertEqual(await db.get(b"key"), b"early")
            await db.put(b"key", b"late")
            self.assertEqual(await db.get(b"key"), b"late")

    @with_store
    async def test_a_cancelled_wait_loses_no_commit(self, db: aio.Db) -> None:
        async def write() -> None:
            for key in range(50):
                await db.put(b"%02d" % key, b"")

        feed = await db.changes(db.position())
        writer = asyncio.create_task(write())
        keys: list[bytes] = []
        while len(keys) < 50:
            waiting = asyncio.ensure_future(anext(feed))
            await asyncio.wait([waiting], timeout=0.0005)
            waiting.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                keys += [change.key for change in (await waiting).changes]
        await writer
        self.assertEqual(keys, [b"%02d" % key for key in range(50)])

    @with_store
    async def test_a_long_scan_lets_other_tasks_run(self, db: aio.Db) -> None:
        await db.update({b"%05d" % key: b"" for key in range(5000)})
        seen: list[bytes] = []
        progress: list[int] = []
        async for key in db:
            if not seen:
                asyncio.get_running_loop().call_soon(lambda: progress.append(len(seen)))
            seen.append(key)
        self.assertEqual(seen, [b"%05d" % key for key in range(5000)])
        self.assertLess(progress[0], 5000)

    @with_store
    async def test_closing_ends_the_calls_that_wait(self, db: aio.Db) -> None:
        async for leadership in db.leadership():
            if leadership.is_leader:
                break
        waiting = asyncio.ensure_future(anext(await db.changes(db.position())))
        await asyncio.sleep(0)
        await db.close()
        with self.assertRaises(strandline.ClosedError):
            await waiting

    @with_store
    async def test_a_forgotten_await_warns(self, db: aio.Db) -> None:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            db.put(b"key", b"")
        self.assertIn("never awaited", str(caught[0].message))

    def test_several_loops_of_either_kind_share_a_store(self) -> None:
        db = aio.Db(self.open(**self.options()))

        async def write(name: bytes) -> None:
            for turn in range(3):
                await asyncio.gather(*(db.put(b"%s %d %d" % (name, turn, key), b"") for key in range(10)))

        for kind in (asyncio.new_event_loop, LoopWithoutReaders):
            with contextlib.closing(kind()) as loop:
                loop.run_until_complete(asyncio.wait_for(write(kind.__name__.encode()), PATIENCE_S))
        self.assertEqual(len(db.blocking), 60)


class Replicated(Local):
    def options(self) -> dict[str, Any]:
        return {"replicated": lone_node()}


class Unsynced(Local):
    def options(self) -> dict[str, Any]:
        return {"sync": False}


class Opening(Case):
    def test_a_store_opens_after_its_opening_was_cancelled(self) -> None:
        async def open_store() -> aio.Db:
            return await aio.open(path)

        async def main() -> None:
            for _ in range(2):
                cancelled = asyncio.create_task(open_store())
                await asyncio.sleep(0)
                cancelled.cancel()
                await asyncio.wait([cancelled])
            async with aio.open(path) as db:
                await db.put(b"key", b"")

        path = self.directory()
        asyncio.run(main())
