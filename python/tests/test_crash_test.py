"""Tests of `strandline.testing`."""

import os
import pickle
import sys
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import strandline
from strandline.testing import FAULTS, crash_test


class CrashTest(unittest.TestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.path = directory.name
        self.runs = 0

    def tearDown(self):
        self.assertEqual(os.listdir(self.path), [])

    def put_twice(self, disk, state):
        self.runs += 1
        with strandline.open(self.path) as db:
            db[b"user"] = b"x"
            db[b"index"] = b"x"

    def has_both_or_none(self, disk, state):
        with strandline.open(self.path) as db:
            self.assertIn(len(db), (0, 2), "half an update")

    def test_a_batch_survives_every_fault(self):
        def workload(disk, saved):
            with strandline.open(self.path) as db:
                db.update({b"user": b"x", b"index": b"x"})
                saved.append(b"user")

        def check(disk, saved):
            seen.add(disk.fault())
            if saved:
                with strandline.open(self.path) as db:
                    self.assertEqual(len(db), 2)

        seen = set()
        crash_test(workload, check, faults=FAULTS, state=list)
        self.assertEqual(seen, set(FAULTS))

    def test_a_failure_is_replayed_in_a_single_run(self):
        with self.assertRaisesRegex(AssertionError, "half an update") as first:
            crash_test(self.put_twice, self.has_both_or_none, faults=["kill"])
        self.assertIsInstance(first.exception.__cause__, AssertionError)

        case = str(first.exception).split("STRANDLINE_REPLAY=")[1].split()[0]
        self.runs = 0
        with mock.patch.dict(os.environ, STRANDLINE_REPLAY=case), self.assertRaises(AssertionError) as second:
            crash_test(self.put_twice, self.has_both_or_none, faults=["kill"])
        self.assertEqual((str(second.exception), self.runs), (str(first.exception), 1))

    @unittest.skipUnless(sys.platform == "linux", "only Linux passes the disk on to new threads")
    def test_new_threads_use_the_simulated_disk(self):
        def workload(disk, state):
            with ThreadPoolExecutor(1) as threads:
                threads.submit(self.put_twice, disk, state).result()

        with self.assertRaisesRegex(AssertionError, "half an update"):
            crash_test(workload, self.has_both_or_none, faults=["kill"])

    def test_the_clock_advances(self):
        def workload(disk, state):
            leases = strandline.open(self.path).keyspace("leases", expiring=True)
            leases.put(b"job", b"worker", ttl=60)
            self.assertIn(b"job", leases)
            disk.advance_clock(61)
            self.assertEqual((b"job" in leases, int(disk.now())), (False, 61))
            self.assertRaisesRegex(TypeError, "crash test", pickle.dumps, leases)

        crash_test(workload, self.has_both_or_none, faults=["bit_rot"])

    def test_mistakes_are_reported(self):
        self.assertRaisesRegex(AssertionError, "seen no I/O", crash_test, lambda *_: None, self.has_both_or_none)
        with self.assertRaisesRegex(AssertionError, "never opened"):
            crash_test(self.put_twice, lambda *_: None, faults=["kill"])
        self.assertRaises(ValueError, crash_test, self.put_twice, self.has_both_or_none, faults=["flood"])

    def test_ctrl_c_after_a_crash_ends_the_test(self):
        def workload(disk, state):
            try:
                self.put_twice(disk, state)
            finally:
                raise KeyboardInterrupt

        self.assertRaises(KeyboardInterrupt, crash_test, workload, self.has_both_or_none)
        self.assertEqual(self.runs, 1)
