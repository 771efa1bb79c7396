"""Tests of programs under gevent and eventlet. Each is skipped without its library."""

import importlib.util
import unittest

from support import Case, free_addresses, run_program

# Each defines `spawn`, which returns a function that waits for the result.
GEVENT = """
import gevent
from gevent import sleep
spawn = lambda *call: gevent.spawn(*call).get
"""
PATCHED_GEVENT = "from gevent import monkey; monkey.patch_all()" + GEVENT
EVENTLET = """
import eventlet
eventlet.monkey_patch()
from eventlet import sleep
spawn = lambda *call: eventlet.spawn(*call).wait
"""

INCREMENTS = """
def increment(tx):
    count = tx["count"] = counts.get("count", 0) + 1
    sleep(0.001)
    return count

def work():
    seen = counts.get("count", 0)
    counts["beside"] = 0
    return seen < counts.transact(increment)

for is_synced in (True, False):
    with strandline.open(sys.argv[1], sync=is_synced) as db:
        counts = db.keyspace("counts", keys=str, values=int)
        assert all(wait() for wait in [spawn(work) for _ in range(10)])
        assert counts.pop("count") == 10
"""

ROLLBACK = """
def pay(tx):
    tx[b"balance"] = b"0"
    assert spawn(db.get, b"balance")() == b"100"
    spawn(db.put, b"beside", b"")()
    raise KeyError

def decline(db):
    with contextlib.suppress(KeyError):
        db.transact(pay)

with strandline.open(sys.argv[1]) as db:
    db[b"balance"] = b"100"
    spawn(decline, db)()
    assert dict(db) == {b"balance": b"100", b"beside": b""}
"""

FEED = """
with strandline.open(sys.argv[1]) as db:
    feed = db.changes(db.position())
    assert spawn(feed.poll, 0.01)() is None
    following = spawn(next, feed)
    sleep(0.01)
    db[b"key"] = b""
    assert following().position == db.position()
"""

CLUSTER = """
import logging
records = []
logging.getLogger("strandline").setLevel(logging.INFO)
logging.getLogger("strandline").handlers[0].handle = records.append

def open_node(address):
    node = strandline.Node(address, ",".join(sys.argv[2:]), request_timeout=60)
    return strandline.open(f"{sys.argv[1]}/{sys.argv.index(address)}", replicated=node)

nodes = [wait() for wait in [spawn(open_node, address) for address in sys.argv[2:]]]
nodes[0][b"key"] = b"value"
assert [db[b"key"] for db in nodes] == 3 * [b"value"]
while not records:
    sleep(0.01)
for wait in [spawn(db.close) for db in nodes]:
    wait()
"""


@unittest.skipUnless(importlib.util.find_spec("gevent"), "it needs gevent")
class Gevent(Case):
    prelude = GEVENT

    def check(self, program: str, *arguments: str) -> None:
        done = run_program(f"{self.prelude}import contextlib, sys, strandline{program}", self.directory(), *arguments)
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertNotIn("Traceback", done.stderr)

    def test_transactions_that_yield_lose_no_increment(self) -> None:
        self.check(INCREMENTS)

    def test_another_greenlet_is_not_part_of_a_transaction(self) -> None:
        self.check(ROLLBACK)

    def test_a_feed_waits_for_the_commit_of_another_greenlet(self) -> None:
        self.check(FEED)

    def test_the_nodes_of_a_cluster_open_log_and_close_in_greenlets(self) -> None:
        self.check(CLUSTER, *free_addresses(3))


class PatchedGevent(Gevent):
    prelude = PATCHED_GEVENT


@unittest.skipUnless(importlib.util.find_spec("eventlet"), "it needs eventlet")
class Eventlet(Gevent):
    prelude = EVENTLET
