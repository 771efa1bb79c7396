"""Tests of the Python package. Run `python -m unittest discover python/tests` after installing it."""

import _thread
import multiprocessing
import operator
import os
import pathlib
import pickle
import shelve
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import unittest
from collections.abc import MutableMapping
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor

import strandline

try:
    from test import mapping_tests
except ImportError:
    mapping_tests = None
    print("skipped: this Python lacks its test package, which has the tests of the mapping protocol")


class Case(unittest.TestCase):
    def directory(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        return directory.name

    def open(self, path=None, **options):
        db = strandline.open(path or self.directory(), **options)
        self.addCleanup(db.close)
        return db


if mapping_tests:

    class MappingProtocol(Case, mapping_tests.BasicTestMappingProtocol):
        """CPython's own tests. `shelve` turns their keys and values into bytes, as it does for `dbm`."""

        def type2test(self):
            return shelve.Shelf(self.open())

        def _reference(self):
            return {"key1": "value1", "key2": 2, "key3": (1, 2, 3)}

        def _empty_mapping(self):
            shelf = self.type2test()
            self.addCleanup(shelf.close)
            return shelf

    class ByteMappingProtocol(Case, mapping_tests.BasicTestMappingProtocol):
        """The same tests without `shelve`, as far as they take their keys from `_reference`."""

        def type2test(self):
            return self.open()

        def _reference(self):
            return {b"": b"empty", b"key": b"value", b"\xff": b""}

        test_update = test_items = test_get = None


class Store(Case):
    def test_ranges_and_keyspaces(self):
        db = self.open()
        self.assertIsInstance(db, MutableMapping)
        moons = db.keyspace("moons")
        moons.update({b"a": b"1", b"b": b"2", b"b\xff": b"3", b"c": b"4"})
        self.assertEqual([key for key, _ in moons.range(b"b", b"c", reverse=True)], [b"b\xff", b"b"])
        self.assertEqual(list(moons.prefix(b"b\xff")), [(b"b\xff", b"3")])

        snapshot = db.snapshot().on(moons)
        moons.delete_range(b"b")
        self.assertEqual((list(moons), len(snapshot), len(db)), ([b"a"], 4, 0))

    def test_a_cursor_seeks_and_turns(self):
        db = self.open()
        db.update({b"a": b"1", b"c": b"2", b"e": b"3"})
        with db.transaction() as tx:
            for source in db, db.snapshot(), tx:
                cursor = source.cursor(end=b"e")
                self.assertEqual([cursor.seek(b"b"), cursor.next()], [(b"c", b"2"), None])
                self.assertEqual([cursor.seek_to_last(), cursor.prev()], [(b"c", b"2"), (b"a", b"1")])
                self.assertEqual(cursor.seek_for_prev(b"b"), cursor.seek_to_first())

    def test_a_keyspace_is_measured(self):
        db = self.open()
        db.update({b"a": bytes(1000), b"b": b""})
        self.assertEqual([db.estimate_count(), db.estimate_count(b"b"), db.estimate_size() // 1000], [2, 1, 1])

    def test_a_keyspace_has_its_own_options(self):
        # Wine cannot remove a hard link to an open table, so this is cleaned up after the store.
        checkpoint = self.directory()
        db = self.open(keyspaces={"raw": strandline.KeyspaceOptions("none", "low", 2)})
        raw = db.keyspace("raw")
        raw[b"key"] = db[b"key"] = bytes(900)
        db.checkpoint(checkpoint)
        self.assertGreater(raw.estimate_size(), 2 * db.estimate_size())
        self.assertRaises(ValueError, self.open, keyspaces={"raw": strandline.KeyspaceOptions("gzip")})

    def test_a_deleted_value_is_erased_unless_the_feed_needs_it(self):
        for retained in [0, 10]:
            path = self.directory()
            db = self.open(path, retain_commits=retained)
            db[b"key"] = secret = os.urandom(32)
            del db[b"key"]
            if retained:
                self.assertRaisesRegex(strandline.NotErasedError, "change feed", db.erase_deleted)
            else:
                db.erase_deleted()

            db.close()
            files = [file for file in pathlib.Path(path).rglob("*") if file.is_file()]
            self.assertEqual(any(secret in file.read_bytes() for file in files), retained > 0)

    def test_a_block_commits_unless_it_raises(self):
        db = self.open()
        other = db.keyspace("other")
        for begin in (db.batch, db.transaction):
            with self.assertRaises(ZeroDivisionError), begin() as unit:
                unit[b"lost"] = b""
                1 / 0
            with begin() as unit:
                unit[b"key"] = unit.on(other)[b"key"] = begin.__name__.encode()
            self.assertEqual([dict(db), dict(other)], 2 * [{b"key": begin.__name__.encode()}])
            self.assertRaises(strandline.ClosedError, unit.discard, b"key")

        with self.assertRaises(strandline.ConflictError), db.transaction() as tx:
            tx[b"copy"] = tx[b"key"]
            with ThreadPoolExecutor(1) as other:
                other.submit(db.put, b"key", b"changed").result()

    def test_a_rollback_undoes_the_writes_since_a_savepoint(self):
        db = self.open()
        with db.transaction() as tx:
            tx.set_savepoint()
            tx[b"kept"] = b""
            tx.pop_savepoint()
            tx.set_savepoint()
            tx[b"undone"] = b""
            tx.rollback_to_savepoint()
            self.assertRaises(ValueError, tx.rollback_to_savepoint)
        self.assertEqual(list(db), [b"kept"])

    def test_threads_lose_no_increment(self):
        db = self.open()

        def increment(tx):
            tx[b"count"] = b"%d" % (int(tx.get(b"count", b"0")) + 1)
            return tx

        with ThreadPoolExecutor(16) as threads:
            ended = list(threads.map(lambda _: db.transact(increment), range(400)))
        self.assertEqual(db[b"count"], b"400")
        self.assertRaises(strandline.ClosedError, ended[0].get, b"count")

    def test_threads_share_syncs(self):
        db = self.open()
        with ThreadPoolExecutor(16) as threads:
            list(threads.map(lambda key: db.__setitem__(b"%d" % key, b""), range(2000)))
        self.assertLess(db.statistics()["syncs"], 2000)
        self.assertIn("durability_warning", db.statistics())

    def test_the_rate_of_compaction_can_be_limited(self):
        db = self.open(compaction_rate=1 << 20)
        db[b"key"] = b"value"
        self.assertEqual(db[b"key"], b"value")
        self.assertRaisesRegex(Exception, "at least 1024", self.open, compaction_rate=20)

    def test_bad_input_raises(self):
        path = self.directory()
        db = self.open(path)
        for key, value in [("text", b""), (b"key", "text"), (1, b""), (b"key", None), (b"key", [1])]:
            self.assertRaises(TypeError, db.__setitem__, key, value)
        self.assertRaises(TypeError, db.batch().on, "name")
        self.assertRaises(ValueError, db.__setitem__, bytes(100_000), b"")
        self.assertRaises(strandline.LockedError, strandline.open, path)

        db[b"key"] = b"value"
        pairs = iter(db)
        db.close()
        self.assertRaises(strandline.ClosedError, db.get, b"key")
        self.assertRaises(strandline.ClosedError, next, pairs)
        self.assertRaises(strandline.ReadOnlyError, self.open(path, read_only=True).clear)

    def test_closing_releases_the_files_although_handles_remain(self):
        path = os.path.realpath(self.directory())
        for read_only in (False, True):
            with strandline.open(path, read_only=read_only) as db:
                if not read_only:
                    with db.keyspace("moons").batch() as batch:
                        batch[b"io"] = b"hot"
                    db.erase_deleted()
                moons = db.existing_keyspace("moons")
                self.assertEqual(moons[b"io"], b"hot")
            self.assertRaises(strandline.ClosedError, moons.get, b"io")
            db.close()

            # Linux removes open files too, but it lists them.
            if sys.platform == "linux":
                files = map(os.path.realpath, pathlib.Path("/proc/self/fd").iterdir())
                self.assertEqual([file for file in files if file.startswith(path)], [])
        shutil.rmtree(path)

    def test_keys_are_listed_and_memoryviews_are_accepted(self):
        db = self.open()
        db[memoryview(b"key")] = memoryview(b"a-b-c")[::2]
        for source in (db, db.snapshot(), db.transaction()):
            self.assertEqual(list(source.sizes(b"k")), [(b"key", 3)])
            self.assertEqual((b"key" in source, b"other" in source, source[b"key"]), (True, False, b"abc"))
        self.assertRaises(strandline.NestedTransactionError, db.transact, lambda _: db.pop(b"key"))

    def test_the_feed_reports_that_a_key_has_expired(self):
        db = self.open()
        sessions = db.keyspace("sessions", expiring=True)
        feed = sessions.changes(db.position())
        self.assertIsNone(feed.poll())
        self.assertRaises(ValueError, db.put, b"key", b"", ttl=1)

        with sessions.batch() as batch:
            batch.put(b"kept", b"", ttl=3600)
            batch.put(b"gone", b"", ttl=0)
        self.assertEqual(list(sessions), [b"kept"])
        self.assertGreater(next(feed).changes[0].expires_at, time.time())
        self.assertEqual(feed.poll(60).changes, [("delete", "sessions", b"gone", None, None)])

    def test_an_ingestion_replaces_a_keyspace_at_its_end_unless_it_raises(self):
        db = self.open()
        db[b"old"] = b""
        with self.assertRaises(KeyError), db.ingest() as ingestion:
            ingestion[b"lost"] = bytes(2 << 20)
            raise KeyError

        feed = db.changes(db.position())
        with db.ingest() as ingestion:
            ingestion.delete_range()
            for key in (b"b", b"a", b"c"):
                ingestion[key] = bytes(1 << 20)
            del ingestion[b"c"]
            self.assertEqual(list(db), [b"old"])
        self.assertEqual(list(db), [b"a", b"b"])
        self.assertEqual(next(feed).changes[0].kind, "ingest")
        self.assertRaises(strandline.ClosedError, ingestion.put, b"late", b"")

    def test_a_backup_is_restored(self):
        db, target, path = self.open(), self.directory(), self.directory()
        self.assertRaises(strandline.BackupError, strandline.restore, target, self.directory())
        self.assertRaises(FileNotFoundError, strandline.open, path, create=False)
        db[b"key"] = b"value"
        db.backup(target)
        strandline.restore(target, path)
        self.assertEqual(dict(self.open(path, create=False)), {b"key": b"value"})

    def test_the_timeline_survives_reopening_and_changes_with_a_restore(self):
        path, target, restored = self.directory(), self.directory(), self.directory()
        with strandline.open(path) as db:
            timeline = db.timeline()
            db[b"key"] = b"value"
            db.backup(target)
        self.assertEqual(self.open(path).timeline(), timeline)

        strandline.restore(target, restored)
        self.assertNotEqual(self.open(restored).timeline(), timeline)

    def test_an_encrypted_backup_needs_its_key(self):
        db, target, path, key = self.open(), self.directory(), self.directory(), b"k" * 32
        db[b"key"] = b"value"
        db.backup(target, key=key)
        self.assertRaisesRegex(strandline.BackupError, "no key", strandline.restore, target, self.directory())
        strandline.restore(target, path, key=key)
        self.assertEqual(dict(self.open(path, create=False)), {b"key": b"value"})

    def test_a_pickled_handle_reads_in_a_worker_process(self):
        moons = self.open().keyspace("moons")
        pickle.loads(pickle.dumps(moons))[b"io"] = b"hot"
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as workers:
            self.assertEqual(workers.submit(operator.getitem, moons, b"io").result(), b"hot")
            self.assertRaises(strandline.ReadOnlyError, workers.submit(operator.setitem, moons, b"io", b"").result)

    def test_a_handle_fails_after_a_swap_but_follows_a_renaming(self):
        db = self.open()
        moons = db.keyspace("moons")
        moons[b"io"] = b"hot"
        self.assertIsNone(db.existing_keyspace("copy"))
        db.copy_keyspace("moons", "copy")
        db.existing_keyspace("copy")[b"io"] = b"cold"
        db.swap_keyspaces("moons", "copy")
        self.assertEqual(db.keyspace("moons")[b"io"], b"cold")

        self.assertRaisesRegex(strandline.ClosedError, "open the keyspace again", moons.get, b"io")
        self.assertRaisesRegex(strandline.ClosedError, "open the keyspace again", moons.put, b"io", b"")

        moons = db.keyspace("copy")
        pickled = pickle.dumps(moons)
        db.rename_keyspace("copy", "old")
        self.assertEqual(pickle.loads(pickle.dumps(moons))[b"io"], b"hot")
        self.assertRaises(ValueError, pickle.loads(pickled).get, b"io")
        self.assertEqual(sorted(db.keyspace_names()), ["default", "moons", "old"])

    def test_a_handle_that_a_worker_cannot_use_fails_when_it_is_pickled(self):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            address = f"127.0.0.1:{listener.getsockname()[1]}"
        node_path, removed_path = self.directory(), os.path.join(self.directory(), "removed")
        replicated = self.open(node_path, replicated=strandline.Node(address, address, init=True))
        replicated[b"key"] = b"value"
        db, closed, removed = self.open(), self.open(), strandline.open(removed_path)
        dropped = db.keyspace("dropped")
        db.drop_keyspace(dropped)
        closed.close()
        # Windows does not let the directory of an open store be removed.
        if sys.platform == "win32":
            removed.close()
        # The open store creates and renames WAL segments while they are being removed.
        while os.path.exists(removed_path):
            shutil.rmtree(removed_path, ignore_errors=True)

        handles = [replicated, replicated.keyspace("other"), closed, removed, dropped]
        handles += [db.snapshot(), db.batch(), db.transaction(), db.changes(db.position())]
        with multiprocessing.get_context("spawn").Pool(1) as pool:
            for handle in handles:
                self.assertRaisesRegex(TypeError, "cannot pickle", pool.map_async(len, [handle]).get, 60)

            replicated.close()
            self.assertEqual(pool.map_async(len, [self.open(node_path, stale=True)]).get(60), [1])

    def test_a_store_that_is_gone_at_unpickling_fails_when_it_is_used(self):
        path = os.path.join(self.directory(), "store")
        with strandline.open(path) as db:
            pickled = pickle.dumps([db, db.keyspace("moons")])
        shutil.rmtree(path)
        for handle in pickle.loads(pickled):
            self.assertRaises(FileNotFoundError, handle.get, b"key")

    @unittest.skipUnless(hasattr(os, "fork"), "this system cannot fork")
    def test_a_forked_child_cannot_use_the_store(self):
        db = self.open()
        child = os.fork()
        if child == 0:
            try:
                db[b"child"] = b""
            except strandline.ForkedError:
                os._exit(0)
            finally:
                os._exit(1)
        self.assertEqual(os.waitpid(child, 0)[1], 0)
        db[b"parent"] = b""
        self.assertEqual(list(db), [b"parent"])

    def test_a_killed_program_loses_no_acknowledged_write(self):
        path = self.directory()
        program = f"""
import itertools, strandline
db = strandline.open({path!r})
for number in itertools.count():
    db[b"%d" % number] = b"value"
    print(number, flush=True)
"""
        with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE) as writer:
            acknowledged = [writer.stdout.readline().strip() for _ in range(200)]
            writer.kill()
            acknowledged += writer.stdout.read().split()
        self.assertLessEqual(set(acknowledged), set(self.open(path)))

    def test_a_replicated_store_survives_its_leader(self):
        listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
        addresses = [f"127.0.0.1:{one.getsockname()[1]}" for one in listeners]
        for listener in listeners:
            listener.close()

        # The first open of each founder waits for the others.
        def open_node(address):
            return self.open(replicated=strandline.Node(address, ",".join(addresses), request_timeout=60))

        with ThreadPoolExecutor(3) as pool:
            nodes = dict(enumerate(pool.map(open_node, addresses), 1))

        nodes[1][b"before"] = b""
        while (leader := nodes[1].leader()) is None:
            pass
        self.assertIsNone(nodes[1].snapshot_failure())
        self.assertRaises(ValueError, nodes[1].set_preferred_leader, 9)
        for preferred in (leader, None):
            nodes[1].set_preferred_leader(preferred)
            self.assertEqual(nodes[1].preferred_leader(), preferred)

        nodes.pop(leader).close()
        first, second = nodes.values()
        first[b"later"] = b""
        self.assertEqual(list(second), [b"before", b"later"])

        # Without a majority, a call would raise `UnavailableError` after a minute.
        first.close()
        self.addCleanup(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, signal.default_int_handler))
        for call in (lambda: second.put(b"later", b""), lambda: second.transact(len)):
            with self.assertRaises(KeyboardInterrupt):
                threading.Timer(0.2, _thread.interrupt_main).start()
                call()

        lost = second.plan_recovery().silent_nodes
        self.assertEqual(len(lost), 2)
        second.recover(lost)
        self.assertEqual(list(second), [b"before", b"later"])
