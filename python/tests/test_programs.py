"""Tests of what Python programs do as a matter of course: fork, exit and read error messages."""

import datetime
import os
import pathlib
import shutil
import sys
import traceback
import unittest
import warnings
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from support import Case, free_addresses, lone_node, run_program

import strandline


class Mappings(Case):
    def test_views_can_be_reversed_and_many_keys_read_at_once(self) -> None:
        db = self.open()
        self.assertEqual([db.first(), db.last(), bool(db.items())], [None, None, False])
        db.update({b"a": b"1", b"b": b"2"})
        with db.transaction() as tx:
            for source in (db, db.snapshot(), tx):
                views = (source.keys(), source.values(), source.items())
                self.assertEqual([list(reversed(view)) for view in views], [list(view)[::-1] for view in views])
                self.assertEqual(source.multi_get(iter([b"b", b"c", bytearray(b"a")]), b""), [b"2", b"", b"1"])
                self.assertEqual([source.last(), source.count(b"b"), b"2" in source.values()], [(b"b", b"2"), 1, True])

    def test_data_that_is_not_in_memory_is_read(self) -> None:
        path = self.directory()
        pairs = {b"%05d" % key: os.urandom(200) for key in range(5000)}
        with strandline.open(path) as db:
            db.update(pairs)
            db.compact_range()

        def evicted() -> strandline.Db:
            for table in pathlib.Path(path).rglob("*.table") if hasattr(os, "posix_fadvise") else []:
                with table.open("rb") as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            return self.open(path, read_only=True)

        self.assertEqual([evicted()[b"02500"], b"00100" in evicted()], [pairs[b"02500"], True])
        self.assertEqual(evicted().multi_get(pairs), list(pairs.values()))
        self.assertEqual(list(reversed(evicted().items())), list(pairs.items())[::-1])

    def test_a_feed_continues_at_a_snapshot_or_a_commit(self) -> None:
        db = self.open()
        moons = db.keyspace("moons")
        snapshot = db.snapshot()
        with moons.batch(sync=False) as batch:
            self.assertRaises(ValueError, batch.position)
            batch[b"io"] = b"hot"
        db.rename_keyspace("moons", "satellites")

        feed = db.changes(snapshot.position())
        self.assertEqual(next(feed).position, batch.position())
        self.assertEqual([dict(feed.keyspace("moons")), moons.name], [{b"io": b"hot"}, "satellites"])
        self.assertEqual({name: len(old) for name, old in snapshot.keyspaces().items()}, {"default": 0, "moons": 0})

    def test_only_the_pairs_that_an_iterator_has_yielded_count_as_read(self) -> None:
        db = self.open()
        db.update({b"a": b"", b"b": b""})
        with db.transaction() as tx, ThreadPoolExecutor(1) as other:
            tx[b"first"] = next(iter(tx))
            other.submit(db.put, b"b", b"changed").result()
        self.assertEqual(db[b"first"], b"a")

    def test_threads_lose_no_increment_in_any_kind_of_store(self) -> None:
        def increment(tx: strandline.Transaction) -> strandline.Transaction:
            count = int(tx.get(b"count", b"0"))
            os.stat(".")  # This lets another thread run.
            tx[b"count"] = b"%d" % (count + 1)
            return tx

        for db in (self.open(sync=False), self.open(replicated=lone_node()), strandline.temporary()):
            with ThreadPoolExecutor(8) as threads:
                positions = {tx.position() for tx in threads.map(db.transact, 100 * [increment])}
            self.assertEqual([db[b"count"], len(positions)], [b"100", 100])

    def test_an_error_of_a_codec_passes_neither_for_a_missing_key_nor_for_the_end(self) -> None:
        db = self.open()
        for decode in (lambda _: {}["field"], lambda _: next(iter(()))):
            keyspace = db.keyspace("own", values=strandline.Codec("Own", bytes, decode))
            keyspace[b"key"] = b"old"
            self.assertRaisesRegex(ValueError, "codec", keyspace.setdefault, b"key", b"new")
            self.assertRaisesRegex(ValueError, "codec", keyspace.pop, b"key", None)
            self.assertRaisesRegex(ValueError, "codec", list, keyspace.values())
        self.assertEqual(dict(db.existing_keyspace("own")), {b"key": b"old"})

    def test_setdefault_stores_none_unless_the_values_are_bytes(self) -> None:
        db = self.open()
        notes = db.keyspace("notes", keys=tuple[str, int], values=strandline.JSON)
        self.assertEqual([db.setdefault(b"key"), notes.setdefault(("a", 1)), notes["a", 1]], [b"", None, None])
        self.assertEqual(notes.decode_key(notes.encode_key(("a", 1))), ("a", 1))

    def test_a_destructor_may_use_the_store_during_any_call(self) -> None:
        db = self.open(sync=False)

        class Noisy:
            def __del__(self) -> None:
                db[b"gone"] = db.get(b"gone", b"") + b"."

        def decode(stored: bytes) -> bytes:
            Noisy()
            return stored

        keyspace = db.keyspace("own", values=strandline.Codec("Own", bytes, decode))
        keyspace[b"key"] = b"value"
        self.assertEqual([*keyspace.values(), keyspace[b"key"], keyspace.cursor().next()[1]], 3 * [b"value"])
        self.assertEqual(db[b"gone"], b"...")


@unittest.skipUnless(hasattr(os, "fork"), "this system cannot fork")
class Fork(Case):
    def in_child(self, check: Callable[[], object]) -> None:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", DeprecationWarning)
            child = os.fork()
        if child == 0:
            try:
                check()
                os._exit(0)
            finally:
                traceback.print_exc()
                os._exit(1)
        self.assertEqual(os.waitpid(child, 0)[1], 0)

    def test_a_child_reads_the_handles_of_its_parent(self) -> None:
        path = self.directory()
        db = self.open(path)
        moons = db.keyspace("moons", keys=str, values=int)
        moons["io"] = 1
        reader = self.open(path, read_only=True).keyspace("moons", keys=str, values=int)
        db.rename_keyspace("moons", "satellites")
        db.keyspace("moons", keys=str, values=int)["io"] = 2
        snapshot, keys = db.snapshot(), iter(moons)

        def check() -> None:
            for keyspace in (moons, reader, db.keyspace("satellites", keys=str, values=int)):
                self.assertEqual([keyspace["io"], dict(keyspace.snapshot()), list(keyspace)], [1, {"io": 1}, ["io"]])
            self.assertTrue(db.health().is_ok)
            self.assertIn("orders", strandline.metrics({"orders": db}))
            for call in (moons.clear, db.batch, lambda: snapshot.get(b"key"), lambda: db.keyspace("new")):
                self.assertRaisesRegex(strandline.ForkedError, "open the store after the fork", call)

        def check_and_close() -> None:
            check()
            self.assertRaises(strandline.ForkedError, next, keys)
            self.in_child(check)
            db.close()
            self.assertRaises(strandline.ClosedError, moons.get, "io")

        self.in_child(check_and_close)
        moons["europa"] = 2
        self.assertEqual(len(moons), 2)

    def test_a_child_of_the_writer_sees_each_acknowledged_write(self) -> None:
        db = self.open(sync=False)
        requests, replies = os.pipe(), os.pipe()
        for descriptor in (*requests, *replies):
            self.addCleanup(os.close, descriptor)

        def write_on_request() -> None:
            while (value := os.read(requests[0], 1)) != b".":
                db[b"key"] = value
                os.write(replies[1], value)

        def check() -> None:
            for value in (b"1", b"2", b"3"):
                os.write(requests[1], value)
                self.assertEqual(os.read(replies[0], 1), db[b"key"])

        with ThreadPoolExecutor(1) as writer:
            writer.submit(write_on_request)
            try:
                self.in_child(check)
            finally:
                os.write(requests[1], b".")

    def test_a_child_has_a_memory_budget_of_its_own(self) -> None:
        db = self.open(memory_budget=16 << 20)
        db.update({b"%05d" % key: os.urandom(100) for key in range(20_000)})
        db.compact_range()
        self.assertTrue(all(db.get(b"%05d" % key) for key in range(0, 20_000, 10)))
        cached = db.statistics()["cache_bytes"]
        self.in_child(lambda: self.assertLess(db.statistics()["cache_bytes"], cached // 2))

    @unittest.skipUnless(sys.platform == "linux", "it reads /proc")
    def test_a_child_holds_no_file_or_socket_of_a_cluster(self) -> None:
        def held() -> set[str]:
            links = (pathlib.Path("/proc/self/fd", name) for name in os.listdir("/proc/self/fd"))
            return {os.readlink(link) for link in links if link.exists()}

        before = held()
        for db in self.cluster():
            db[b"key"] = b""
            db.compact_range()
            self.assertIn(b"key", db)

        # The runtimes wake themselves through pairs of local sockets, which hold nothing.
        local = {f"socket:[{line.split()[6]}]" for line in pathlib.Path("/proc/net/unix").read_text().splitlines()}
        harmless = before | local | {os.devnull}
        self.in_child(lambda: self.assertEqual([one for one in held() - harmless if "anon_inode" not in one], []))

    def test_a_child_reads_neither_a_replica_nor_another_store_in_the_same_place(self) -> None:
        replica = self.open(replicated=lone_node())
        self.in_child(lambda: self.assertRaisesRegex(strandline.ForkedError, "stale=True", replica.get, b"key"))

        path = os.path.join(self.directory(), "store")
        with strandline.open(path) as db:
            db[b"key"] = b"old"
        reader = self.open(path, read_only=True)
        shutil.rmtree(path)
        self.open(path)[b"key"] = b"new"
        self.in_child(lambda: self.assertRaises(strandline.IncompatibleError, reader.get, b"key"))


AT_EXIT = """
import atexit, sys, strandline

def last_words(db, key, strandline=strandline):
    db.keyspace("left", keys=str, values=strandline.JSON)[key] = db.pop(b"busy", b"").decode()
    try:
        db.transact(lambda tx: db.put(b"nested", b""))
    except strandline.NestedTransactionError:
        with db.transaction() as tx:
            tx[b"busy"] = b"%d" % len(db.keyspace_names())

class Owner:
    def __del__(self, last_words=last_words):
        last_words(self.db, "del")
        self.db.close()

owner = Owner()
node = strandline.Node(sys.argv[3], sys.argv[3], init=True) if sys.argv[3] else None
owner.db = strandline.open(sys.argv[1], sync=sys.argv[2] == "sync", replicated=node)
atexit.register(last_words, owner.db, "atexit")
"""


class Exit(Case):
    def test_a_store_works_in_atexit_and_in_a_destructor_at_the_end(self) -> None:
        for durability, address in [("sync", ""), ("", ""), ("sync", free_addresses(1)[0])]:
            with self.subTest(durability=durability, address=address):
                path = self.directory()
                done = run_program(AT_EXIT, path, durability, address)
                self.assertEqual((done.returncode, done.stderr), (0, ""))
                left = self.open(path, stale=bool(address)).keyspace("left", keys=str, values=strandline.JSON)
                self.assertEqual(dict(left), {"atexit": "", "del": "2"})


class Errors(Case):
    def test_a_remedy_is_one_of_python(self) -> None:
        path = self.directory()
        db = self.open(path)
        db.keyspace("plain")

        def overfill() -> None:
            with db.batch() as batch:
                for key in range(5):
                    batch[b"%d" % key] = bytes(30 << 20)

        cases: list[tuple[Callable[[], Any], type[Exception], str]] = [
            (lambda: db.put(b"key", b"", ttl=1), ValueError, "expiring=True"),
            (lambda: db.keyspace("plain", expiring=True), ValueError, "expiring=True"),
            (overfill, ValueError, r"db\.ingest\(\)"),
            (lambda: self.open(replicated=lone_node(), read_only=True), ValueError, "stale=True"),
            (lambda: strandline.open(pathlib.Path(path, ".")), strandline.LockedError, "this process"),
        ]
        for call, error, remedy in cases:
            with self.assertRaisesRegex(error, remedy) as raised:
                call()
            self.assertNotIn("::", str(raised.exception))

    def test_a_forgotten_argument_of_a_cluster_is_named(self) -> None:
        node, local, of_node, of_local = (self.directory() for _ in range(4))
        for path, target, options in [(node, of_node, {"replicated": lone_node()}), (local, of_local, {})]:
            with strandline.open(path, **options) as db:
                db[b"key"] = b""
                db.backup(target)
        [own] = free_addresses(1)
        founder = strandline.Node(own, [own], join_timeout=datetime.timedelta(milliseconds=100))

        cases: list[tuple[Callable[[], Any], str]] = [
            (lambda: strandline.open(node), r"replicated=Node\(.*stale=True"),
            (lambda: strandline.open(local, stale=True), "leave out `stale=True`"),
            (lambda: strandline.salvage(local, self.directory(), stale=True), "leave out `stale=True`"),
            (lambda: strandline.restore(of_node, self.directory()), "pass `replicated=True`"),
            (lambda: strandline.restore(of_local, self.directory(), replicated=True), "leave out `replicated=True`"),
        ]
        for call, remedy in cases:
            self.assertRaisesRegex(strandline.IncompatibleError, remedy, call)
        self.assertRaisesRegex(strandline.UnavailableError, "pass `init=True`", self.open, replicated=founder)

    def test_a_bad_argument_is_described_in_the_terms_of_python(self) -> None:
        db = self.open()
        db.keyspace("users", keys=tuple[str, tuple[int]], values=strandline.JSON)
        cases: list[tuple[Callable[[], Any], type[Exception], str]] = [
            (lambda: self.open(memory_budget=1e9), TypeError, "`memory_budget`.*float"),
            (lambda: self.open(retain_commits=-1), ValueError, "`retain_commits`"),
            (lambda: strandline.Node("", "", secret="text"), TypeError, "`secret`.*str"),
            (lambda: strandline.open(__file__), NotADirectoryError, "this is a file"),
            (lambda: db.put(b"key", b"", ttl=-1), ValueError, "seconds must be"),
            (lambda: db.changes(-1), ValueError, "negative"),
            (lambda: strandline.metrics(db), TypeError, "by their names"),
            (lambda: db.keyspace("users"), ValueError, r"keys=tuple\[str, tuple\[int]], values=strandline.JSON"),
        ]
        for call, error, text in cases:
            self.assertRaisesRegex(error, text, call)

    @unittest.skipIf(sys.platform == "win32", "Windows cannot change a file that is open")
    def test_the_error_of_a_backup_says_whether_the_store_is_at_fault(self) -> None:
        path, target = self.directory(), self.directory()
        db = self.open(path, scrub_rate=0)
        db.update({b"%05d" % key: os.urandom(100) for key in range(5000)})
        db.compact_range()
        db.backup(target)
        with self.assertRaises(ValueError) as not_empty:
            strandline.restore(target, path)
        self.assertIsInstance(not_empty.exception, strandline.BackupError)
        db.close()

        with max(pathlib.Path(path).rglob("*.table"), key=os.path.getsize).open("r+b") as table:
            table.seek(100_000)
            table.write(b"broken")
        db = self.open(path, scrub_rate=0)
        self.assertRaises(strandline.CorruptionError, db.backup, self.directory())
        self.assertRaises(strandline.CorruptionError, list, db.values())
        self.assertEqual({type(error) for error in db.corruption()}, {strandline.CorruptionError})
