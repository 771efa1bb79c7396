#!/usr/bin/env python3
"""Slows down the block devices of a cluster, and checks that its writes only get slower.

Each of three nodes has the default settings and its own ext4, on a device that stalls repeatedly.
A stall lasts 450 ms, and a sync usually waits for one to four of them. The journal of the file
system is slow too, so an unsynced write, a creation or a rename can also block. A test that delays
only the sync calls does not show that.

Each scenario starts a new cluster, with writers on all nodes:

    scenario    slow devices          the term may rise
    all         those of all nodes    no
    followers   both followers'       no
    leader      the leader's          yes, because a faster node may take over

No write may fail, and each must be applied exactly once. The test also fails unless the kernel's
statistics show that the devices were slow. It requires no rate or latency of the servers.

It needs root, loop devices and mkfs.ext4. A run with `--stall-ms 20` shows whether a failure
happens without slow devices too, for example because the machine is overloaded.

    slow_disks.py --scenarios all,leader --seconds 60
"""

import collections
import contextlib
import json
import sys
import threading
import time

from harness import CannotRun, NotYet, ServerError, arguments, main, skip, wait_for
from harness.disks import make_mounts_private, run
from harness.nodes import Cluster
from harness.stalls import new_ext4, stalling, write_totals

NODES = (1, 2, 3)
LEADER = 1
DISK_SIZE = 1 << 30
OUTER_SIZE = 4 << 30
WRITERS_PER_NODE = 2
WRITE_PAUSE_S = 0.05
LOG_LINES_SHOWN = 50

Scenario = collections.namedtuple("Scenario", "slow_nodes may_elect")
SCENARIOS = {
    "all": Scenario(NODES, may_elect=False),
    "followers": Scenario((2, 3), may_elect=False),
    "leader": Scenario((LEADER,), may_elect=True),
}


class Writer(threading.Thread):
    """Increments a counter of its own through one node, and never repeats a command."""

    def __init__(self, server, key):
        super().__init__(daemon=True)
        self.client, self.key = server.connect(), key
        self.acknowledged, self.slowest_s, self.failures = 0, 0, []
        self.stopped = threading.Event()

    def run(self):
        with contextlib.closing(self.client):
            while not self.stopped.wait(WRITE_PAUSE_S):
                started = time.monotonic()
                try:
                    reply = self.client.ask("INCR", self.key)
                except OSError as error:
                    self.failures.append(repr(error))
                    return
                self.slowest_s = max(self.slowest_s, time.monotonic() - started)

                if isinstance(reply, ServerError):
                    self.failures.append(reply.text)
                else:
                    self.acknowledged += 1

    def is_explained(self, value):
        """Returns true if the counter can have this value. A failed write may have taken effect."""
        return self.acknowledged <= value <= self.acknowledged + len(self.failures)


def wait_for_replies(writers):
    """Waits until each writer has got the reply to a command that it sent after this call."""
    replies = lambda writer: writer.acknowledged + len(writer.failures)
    for writer, before in [(writer, replies(writer)) for writer in writers]:
        wait_for(f"replies for {writer.key}", lambda: replies(writer) >= before + 2 or not writer.is_alive())


@contextlib.contextmanager
def writing(cluster):
    writers = [
        Writer(server, f"counter:{node}:{number}")
        for node, server in cluster.servers.items()
        for number in range(WRITERS_PER_NODE)
    ]
    for writer in writers:
        writer.start()
    try:
        wait_for_replies(writers)
        yield writers
        wait_for_replies(writers)
    finally:
        for writer in writers:
            writer.stopped.set()
    for writer in writers:
        writer.join()


def slow_down(parsed, outer, servers):
    """Stalls the devices in `outer`. Returns the mean time of a write on each server's device."""
    before = {node: write_totals(server.directory) for node, server in servers.items()}
    with stalling(outer, parsed.stall_ms / 1000):
        time.sleep(parsed.seconds)

    means_ms = {}
    for node, (count_before, ms_before) in before.items():
        count, ms = write_totals(servers[node].directory)
        means_ms[node] = (ms - ms_before) // max(1, count - count_before)
    return means_ms


def is_well(cluster):
    with contextlib.closing(cluster.client(cluster.leader())) as client:
        status = client.ask("STATUS")
    if isinstance(status, ServerError):
        raise NotYet(status)
    if not (summary := json.loads(status)["summary"]).startswith("All is well"):
        raise NotYet(summary)
    return True


def highest_term(cluster):
    return max(int(cluster.info(node, timeout=60)["term"]) for node in NODES)


def wrong_counters(cluster, writers):
    """Reads each counter through each node, and describes those that the replies do not explain."""
    wrong = []
    for node, server in cluster.servers.items():
        with contextlib.closing(server.connect()) as client:
            for writer in writers:
                value = client.ask("GET", writer.key)
                if isinstance(value, ServerError) or not writer.is_explained(int(value or 0)):
                    wrong.append(f"{writer.key} is {value} on node {node} after {writer.acknowledged} increments")
    return wrong


def check_scenario(parsed, scenario, cluster, outer):
    """Returns the measurements of one scenario, and its problems."""
    cluster.expect("a healthy cluster", lambda: is_well(cluster))
    cluster.lead(LEADER)
    cluster.wait_until_readable()

    with writing(cluster) as writers:
        first_term = highest_term(cluster)
        if cluster.leader() != LEADER:
            raise CannotRun(f"node {LEADER} lost the leadership before any device was slow")
        device_write_ms = slow_down(parsed, outer, cluster.servers)
    cluster.wait_until_readable()
    new_terms = highest_term(cluster) - first_term

    problems = wrong_counters(cluster, writers)
    for writer in writers:
        failures = collections.Counter(writer.failures)
        problems += [f"{count} writes of {writer.key} failed: {text}" for text, count in failures.items()]
    # A server reopens a replica that has panicked, so the clients may not notice.
    for node, server in cluster.servers.items():
        if b"panicked at" in server.read_log():
            problems.append(f"a thread of node {node} panicked")
    if new_terms and not scenario.may_elect:
        problems.append(f"the term rose from {first_term} by {new_terms}")
    # These are lower limits, which a busy machine does not break.
    if min(device_write_ms[node] for node in scenario.slow_nodes) < parsed.stall_ms / 4:
        problems.append("a device was not slow, so the run proves nothing")
    if max(writer.slowest_s for writer in writers) < parsed.stall_ms / 1000 / 2:
        problems.append("no write waited for a slow device, so the run proves nothing")

    return {
        "device_write_ms": device_write_ms,
        "acknowledged": sum(writer.acknowledged for writer in writers),
        "slowest_write_ms": round(1000 * max(writer.slowest_s for writer in writers)),
        "new_terms": new_terms,
        "problems": problems,
    }


def run_scenario(parsed, directory, name):
    scenario, directory = SCENARIOS[name], f"{directory}/{name}"
    cluster, outer = Cluster(parsed.binary, directory), f"{directory}/outer"

    with contextlib.ExitStack() as stack:
        # One outer file system for all slow devices makes them equally slow.
        stack.enter_context(new_ext4(f"{outer}.image", OUTER_SIZE, outer))
        for node, server in cluster.servers.items():
            image = f"{outer if node in scenario.slow_nodes else directory}/node-{node}.image"
            stack.enter_context(new_ext4(image, DISK_SIZE, server.directory))
            server.directory += "/data"
        stack.callback(cluster.stop)

        result = None
        try:
            cluster.start()
            result = check_scenario(parsed, scenario, cluster, outer)
        finally:
            if not result or result["problems"]:
                show_logs(cluster)
    print(name, result, file=sys.stderr)
    return result


def show_logs(cluster):
    for node, server in cluster.servers.items():
        lines = server.read_log().decode(errors="replace").splitlines() if server.log else []
        # The frames of a backtrace are indented, and would displace the message of the panic.
        for line in [line for line in lines if not line.startswith(" ")][-LOG_LINES_SHOWN:]:
            print(f"node {node}: {line}", file=sys.stderr)


def work(parsed, directory):
    with contextlib.ExitStack() as stack:
        try:
            make_mounts_private()
            # The images are in memory, so that the speed of this machine's disk does not matter.
            run("mount", "-t", "tmpfs", "images", directory)
            stack.callback(run, "umount", "--lazy", directory)
            trial = f"{directory}/trial"
            with new_ext4(f"{trial}.image", DISK_SIZE, trial), stalling(trial, 0):
                write_totals(trial)
        except (CannotRun, OSError) as reason:
            skip(f"it needs root, loop devices and ext4: {reason}")

        results = {name: run_scenario(parsed, directory, name) for name in parsed.scenarios.split(",")}
    return {"results": results, "good": not any(result["problems"] for result in results.values())}


if __name__ == "__main__":
    main(work, arguments(__doc__, scenarios=",".join(SCENARIOS), seconds=30, stall_ms=450))
