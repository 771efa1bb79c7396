"""Tests of Ctrl-C during long calls, and of what becomes of those calls."""

import _thread
import functools
import operator
import os
import pathlib
import re
import signal
import sys
import time
import unittest
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from support import PATIENCE_S, Case, free_addresses, lone_node

import strandline

THREAD_IO = pathlib.Path("/proc/thread-self/io")
# Wine shows that file too, but its count includes the system calls that Wine makes for itself.
COUNTS_WRITES = sys.platform == "linux" and THREAD_IO.exists()


def after_ctrl_c(call: Callable[[], object]) -> None:
    """Makes a native call while Ctrl-C is pending. No bytecode runs in between, which would handle it first."""
    list(map(operator.methodcaller("__call__"), [_thread.interrupt_main, call]))


def writes_on_this_thread(call: Callable[[], object]) -> bool:
    def count() -> list[str]:
        return re.findall(r"syscw: \d+", THREAD_IO.read_text())

    before = count()
    call()
    return count() != before


class CtrlC(Case):
    def test_a_paced_compaction_is_cancelled(self) -> None:
        # Wine cannot remove a hard link to an open table, so these are cleaned up after the store.
        checkpoints = [self.directory() for _ in range(2)]
        db = self.open(compaction_rate=1024)
        for checkpoint in checkpoints:
            db.update({b"%d" % key: os.urandom(100) for key in range(10_000)})
            db.checkpoint(checkpoint)
        for call in (db.erase_deleted, db.compact_range):
            with self.interrupted():
                call()

        with ThreadPoolExecutor(1) as other:
            compaction = other.submit(db.compact_range)
            self.wait_until(lambda: db.cancel_manual_compactions() or compaction.done())
        self.assertIsInstance(compaction.exception(), strandline.CompactionCancelledError)

    def test_a_node_stops_waiting_for_its_cluster_and_lets_go_of_its_directory(self) -> None:
        path = self.directory()
        own, absent = free_addresses(2)
        with self.interrupted():
            strandline.open(path, replicated=strandline.Node(own, f"{own},{absent}"))
        with self.assertRaises(strandline.UnavailableError):
            strandline.open(path, replicated=strandline.Node(own, f"{own},{absent}", join_timeout=0.1))

    def test_an_interrupted_retry_has_its_outcome_before_a_later_write(self) -> None:
        db = self.open(replicated=lone_node())

        def press_ctrl_c() -> None:
            time.sleep(0.005)
            _thread.interrupt_main()

        def body(tx: strandline.Transaction) -> None:
            if tx.get(b"read") is None:
                tx[b"other"] = b""
                other.submit(db.put, b"read", b"").result()
                return
            # This takes so long to commit that Ctrl-C comes meanwhile.
            tx[b"key"] = bytes(8 << 20)
            _thread.start_new_thread(press_ctrl_c, ())

        with ThreadPoolExecutor(1) as other, self.interrupted(after_s=PATIENCE_S):
            db.transact(body)
            self.wait_until(lambda: False)
        db[b"key"] = b"later"
        db[b"last"] = b""
        self.assertEqual(db[b"key"], b"later")

    def test_a_feed_stops_waiting(self) -> None:
        db = self.open()
        leaders = db.leadership()
        self.assertTrue(next(leaders).is_leader)
        for feed in (db.changes(db.position()), leaders):
            with self.interrupted():
                next(feed)


class LocalStore(Case):
    @unittest.skipUnless(os.name == "posix", "only Unix waits for the writes of a killed process")
    def test_opening_stops_waiting_and_lets_go_of_the_directory(self) -> None:
        import fcntl

        path = self.directory()
        strandline.open(path).close()
        with next(pathlib.Path(path).rglob("*.segment")).open("rb") as segment:
            # This is how a killed process looks whose writes have not reached the disk yet.
            fcntl.flock(segment, fcntl.LOCK_SH)
            for _ in range(2):
                with self.interrupted():
                    strandline.open(path)
        self.open(path)[b"key"] = b""

    def test_an_interrupted_closing_is_finished_by_the_next_call(self) -> None:
        path = self.directory()
        for closes_again in (True, False):
            db = self.open(path, sync=False)
            db[b"%d" % closes_again] = bytes(8 << 20)
            with self.interrupted(after_s=PATIENCE_S):
                after_ctrl_c(db._store().close)
            self.assertRaises(strandline.ClosedError, db.get, b"key")
            if closes_again:
                db.close()
        self.assertEqual(list(self.open(path)), [b"0", b"1"])

    def test_a_handler_that_closes_too_waits_until_the_store_is_closed(self) -> None:
        path = self.directory()
        db = self.open(path, sync=False)
        db[b"key"] = bytes(8 << 20)
        keys = []

        def close_and_reopen(*_: object) -> None:
            db.close()
            keys.extend(self.open(path))

        self.addCleanup(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, close_and_reopen))
        after_ctrl_c(db._store().close)
        self.assertEqual(keys, [b"key"])

    def test_an_interrupted_write_is_whole_and_never_follows_a_later_one(self) -> None:
        db = self.open()
        for begin in (db.batch, db.transaction, db.ingest):
            db.clear()
            unit = begin().__enter__()
            for key in range(2000, 0, -1):
                unit[b"%04d" % key] = os.urandom(4000)
            with self.interrupted(after_s=PATIENCE_S):
                after_ctrl_c(functools.partial(unit.__exit__, None, None, None))

            db[b"0001"] = b"later"
            count = len(db)
            db.compact_range()
            self.assertIn(count, (1, 2000))
            self.assertEqual([len(db), db[b"0001"]], [count, b"later"])

    @unittest.skipUnless(COUNTS_WRITES, "this system does not count the writes of a thread")
    def test_the_main_thread_waits_for_the_disk_itself_only_in_a_quick_loop(self) -> None:
        db = self.open()
        calls: list[Callable[[], object]] = [
            lambda: db.put(b"key", b"old"),
            lambda: db.update({b"other": b""}),
            lambda: db.compare_and_swap(b"key", b"old", b"new"),
            lambda: db.pop(b"key"),
            lambda: db.keyspace("new"),
            lambda: db.rename_keyspace("new", "renamed"),
            lambda: self.open().close(),
            db.close,
        ]
        for call in calls:
            time.sleep(0.06)
            self.assertFalse(writes_on_this_thread(call))

        # The writes of the journal are counted whichever way the disk is synced.
        unsynced = self.open(sync=False)
        put = functools.partial(unsynced.put, b"key", bytes(100_000))
        self.wait_until(lambda: writes_on_this_thread(put))
