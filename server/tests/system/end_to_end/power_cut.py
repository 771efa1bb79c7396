#!/usr/bin/env python3
"""Cuts the power under real servers on real file systems, and verifies every acknowledged write.

Each node has its own disk, which loses, tears and reorders the writes that were not flushed. In each
round all nodes lose power under load, at once or one after the other, and sometimes again while they
recover. Two controls must lose writes, or the test could not see a loss: level `memory`, and a disk
that ignores flushes.

It needs root, FUSE, loop devices and the mkfs of each file system.

    power_cut.py --rounds 20 --writes-per-round 5000
"""

import collections
import contextlib
import os
import random
import shutil
import sys
import threading
import time

from harness import PATIENT_FLAGS, CannotRun, Server, arguments, main, skip, wait_for
from harness.disks import MKFS, Disk, make_mounts_private, run
from harness.nodes import Cluster, Nodes
from harness.writers import Writer, check, settle_unknown

CONNECTIONS = 3
PIPELINE = 16
# A small budget makes memtables small, so that cuts also hit flushes and compactions.
FLAGS = (*PATIENT_FLAGS, "--maxmemory", "16mb")
# Level `memory` loses nothing in a cut right after its periodic sync.
CONTROL_ROUNDS_MAX = 20


class Machines:
    """One server or a cluster, with a disk for each node."""

    def __init__(self, binary, directory, count, rng, flags, ignores_flush):
        if count == 1:
            self.nodes = Nodes({1: Server(binary, f"{directory}/node-1", flags=flags)})
        else:
            self.nodes = Cluster(binary, directory, flags=flags, count=count)
        self.random, self.ignores_flush = rng, ignores_flush
        self.disks = {}

    def format(self, file_system):
        for server in self.nodes.servers.values():
            self.disks[server] = Disk(server.directory, file_system)
            server.directory += "/data"

    def mount(self):
        for disk in self.disks.values():
            early_share = 0 if self.ignores_flush else self.random.choice((0, 0.5, 1))
            disk.power_on(self.random.getrandbits(32), early_share, self.ignores_flush)

    def cut_power(self, gap_s=0.0):
        for server, disk in self.random.sample(list(self.disks.items()), len(self.disks)):
            disk.cut_power()
            server.kill9()
            time.sleep(gap_s)
        for disk in self.disks.values():
            disk.unmount()

    def cut_during_recovery(self):
        self.mount()
        for server, disk in self.disks.items():
            timer = threading.Timer(self.random.uniform(0, 0.15), disk.cut_power)
            timer.start()
            with contextlib.suppress(CannotRun):
                server.start()
            timer.join()
        self.cut_power()

    def boot(self):
        """Returns the leader."""
        self.mount()
        self.nodes.start()
        return self.nodes.servers[self.nodes.leader()]


def one_round(machines, known, writes, totals):
    rng, servers = machines.random, list(machines.disks)
    writers = [
        Writer(index, keys, servers[index % len(servers)], rng.random(), PIPELINE)
        for index, keys in enumerate(known)
    ]
    for writer in writers:
        writer.start()
    wait_for("writes are acknowledged", lambda: sum(writer.acknowledged for writer in writers) >= writes)

    # With a gap, the nodes that still have power can elect a leader and acknowledge more writes.
    machines.cut_power(rng.choice((0, 0.2)) if len(servers) > 1 else 0)
    for writer in writers:
        writer.join()
        if writer.failure:
            raise writer.failure
    totals.update(cuts=1, acknowledged=sum(writer.acknowledged for writer in writers))

    if rng.random() < 0.25:
        machines.cut_during_recovery()
        totals.update(cuts_in_recovery=1)

    with contextlib.closing(machines.boot().connect()) as client:
        for writer in writers:
            totals.update(lost_or_wrong=sum(settle_unknown(client, writer.known, writer.unknown)))
            totals.update(lost_or_wrong=sum(check(client, writer.known.items())))


def scenario(parsed, directory, file_system, count, rounds, flags=(), ignores_flush=False):
    """Cuts the power `rounds` times, or until a write is lost. Returns the totals."""
    rng = random.Random(f"{parsed.seed} {file_system} {count}")
    directory += "/machines"
    machines = Machines(parsed.binary, directory, count, rng, [*FLAGS, *flags], ignores_flush)
    known = [{} for _ in range(CONNECTIONS)]
    totals = collections.Counter(lost_or_wrong=0)

    try:
        machines.format(file_system)
        machines.boot()
        while totals["cuts"] < rounds and not totals["lost_or_wrong"]:
            one_round(machines, known, rng.randint(1, 2 * parsed.writes_per_round), totals)
    finally:
        machines.cut_power()
    shutil.rmtree(directory)
    return dict(totals)


def is_supported(directory, file_system):
    """Tries a disk without a server. Says why if this machine cannot provide it."""
    try:
        disk = Disk(f"{directory}/probe", file_system)
        try:
            disk.power_on()
        finally:
            disk.unmount()
    except (CannotRun, OSError) as reason:
        print(f"skipped: power_cut.py: {file_system}: {reason}", file=sys.stderr)
        return False
    return True


def run_all(parsed, directory):
    file_systems = [name for name in parsed.file_systems.split(",") if is_supported(directory, name)]
    if not file_systems:
        skip("no file system can be mounted on a loop device over FUSE")

    results = {}
    for file_system in file_systems:
        for count in map(int, parsed.nodes.split(",")):
            name = f"{file_system}, {count} node{'s' * (count > 1)}"
            results[name] = scenario(parsed, directory, file_system, count, parsed.rounds)
            print(name, results[name], file=sys.stderr)

    controls = {}
    for name, options in (
        ("level memory", {"flags": ("--durability", "memory")}),
        ("ignored flushes", {"ignores_flush": True}),
    ):
        # The lost keys of a control are expected, so they are not listed.
        with open(os.devnull, "w") as nothing, contextlib.redirect_stderr(nothing):
            controls[name] = scenario(parsed, directory, file_systems[0], 1, CONTROL_ROUNDS_MAX, **options)

    is_safe = not any(totals["lost_or_wrong"] for totals in results.values())
    sees_losses = all(totals["lost_or_wrong"] for totals in controls.values())
    return {"results": results, "controls": controls, "good": is_safe and sees_losses}


def work(parsed, directory):
    try:
        make_mounts_private()
        # The images are in memory, so that the speed of this machine's disk does not matter.
        run("mount", "-t", "tmpfs", "images", directory)
    except (CannotRun, OSError) as reason:
        skip(f"it needs root: {reason}")

    try:
        return run_all(parsed, directory)
    finally:
        run("umount", "--lazy", directory)


if __name__ == "__main__":
    main(work, arguments(__doc__, rounds=20, writes_per_round=5000, file_systems=",".join(MKFS), nodes="1,3"))
