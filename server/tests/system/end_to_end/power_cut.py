#!/usr/bin/env python3
"""Cuts the power under real stores on real file systems, and verifies every acknowledged write.

Each store has its own disk, which loses, tears and reorders the writes that were not flushed. It
loses power under load, and sometimes again during recovery. There are two kinds of load:

- `strandline fuzz disk` with a witness runs on each file system, and with three replicas on the first.
- One server and a cluster run on the first. The nodes lose power at once or one after the other.

The controls must lose writes, or the test could not see a loss: a disk that ignores flushes, one with
a volatile cache of 5 ms, ext4 with `barrier=0`, and a server at level `memory`. `--cache-cuts N`
only checks that `fuzz disk` catches that cache about as often as a plain loop of synced writes, in N
cuts each.

It needs root, FUSE, loop devices and the mkfs of each file system.

    power_cut.py --rounds 20 --writes-per-round 5000 --seconds-per-round 20
"""

import collections
import contextlib
import json
import math
import os
import random
import shutil
import subprocess
import sys
import threading
import time

from harness import BAD, CANNOT, GOOD, PATIENT_FLAGS, WAIT_MAX_S, CannotRun, Server, arguments, main, skip, wait_for
from harness.disks import MKFS, Disk, make_mounts_private, run
from harness.nodes import Cluster, Nodes
from harness.writers import Writer, check, settle_unknown

REPLICAS = ("--replicas", "3")
CONNECTIONS = 3
PIPELINE = 16
# A small budget makes memtables small, so that cuts also hit flushes and compactions.
FLAGS = (*PATIENT_FLAGS, "--maxmemory", "16mb")
# Level `memory` loses nothing in a cut right after its periodic sync.
CONTROL_ROUNDS_MAX = 20
# Replicas that have lost flushed writes may form no majority. `--verify` then waits for over 120 s,
# and reports a hang without counts. Another cut is quicker, since a verdict takes a few seconds.
CONTROL_VERIFY_S = 20


def start(parsed, *words):
    command = [parsed.binary, "fuzz", *words, "--json"]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def finish(process):
    """Returns the exit code, and the verdict or the error."""
    try:
        output, errors = process.communicate(timeout=WAIT_MAX_S)
    finally:
        process.kill()
    return process.returncode, json.loads(output) if output else errors


def fuzz_round(parsed, disk, witness, rng, sabotage=None, flags=()):
    """Cuts the power under `fuzz disk`, and verifies the store. Returns like `finish`."""
    words = ("disk", "--dir", f"{disk.path}/data", "--witness", witness)
    # All disks have the same path, and a control may have left no verdict.
    flags = (*flags, "--mib", "128", "--seed", str(rng.getrandbits(32)), *(["--replace"] if sabotage else []))

    def power_on():
        disk.power_on(rng.getrandbits(32), 0 if sabotage else rng.choice((0, 0.5, 1)))

    power_on()
    os.makedirs(f"{disk.path}/data", exist_ok=True)
    fuzzer = start(parsed, *words, *flags)
    try:
        line = fuzzer.stderr.readline()
        assert "cut the power" in line, (line, finish(fuzzer))
        if sabotage:
            sabotage(disk)
        time.sleep(rng.uniform(0.3, 1 if sabotage and not parsed.cache_cuts else parsed.seconds_per_round))
    finally:
        disk.cut_power()
        outcome = finish(fuzzer)
    assert outcome[0] == CANNOT, f"the fuzzer must not blame the store for a dead disk: {outcome}"
    disk.unmount()

    if not sabotage and rng.random() < 0.25:
        power_on()
        recovery = start(parsed, *words, "--verify")
        time.sleep(rng.uniform(0, 0.15))
        disk.cut_power()
        outcome = finish(recovery)
        assert outcome[0] != BAD, outcome
        disk.unmount()

    power_on()
    verification = start(parsed, *words, "--verify")
    if sabotage and REPLICAS[0] in flags:
        try:
            verification.wait(CONTROL_VERIFY_S)
        except subprocess.TimeoutExpired:
            # Unlike a kill, this waits for the nodes, so that the disk can be unmounted.
            verification.terminate()
    return finish(verification)


def plain_round(parsed, disk, rng):
    """Cuts the power under one thread that syncs small writes. Returns whether one is lost."""
    disk.power_on()
    path, record, synced = f"{disk.path}/log", b"x" * 4096, 0
    with contextlib.suppress(OSError), open(path, "wb", buffering=0) as log:
        run("sync", "--file-system", path)
        disk.use_small_cache()
        threading.Timer(rng.uniform(0.3, parsed.seconds_per_round), disk.cut_power).start()
        while True:
            log.write(record)
            os.fdatasync(log.fileno())
            synced += len(record)
    disk.unmount()

    disk.power_on()
    return os.path.getsize(path) < synced


@contextlib.contextmanager
def new_disk(directory, file_system):
    disk = Disk(f"{directory}/fuzz/disk", file_system)
    try:
        yield disk
    finally:
        disk.unmount()
    shutil.rmtree(f"{directory}/fuzz")


def fuzz_scenario(parsed, directory, file_system, witness, flags=()):
    """Cuts the power under `fuzz disk` in each round. Returns the totals."""
    rng = random.Random(f"{parsed.seed} {file_system}")
    totals = collections.Counter(lost_or_wrong=0)
    with new_disk(directory, file_system) as disk:
        while totals["cuts"] < parsed.rounds:
            code, verdict = fuzz_round(parsed, disk, witness, rng, flags=flags)
            disk.unmount()
            # The cut can fall between two children, or into a stall of this machine.
            if code == CANNOT and "no writes were being synced" in verdict:
                totals.update(idle_cuts=1)
                assert totals["idle_cuts"] <= CONTROL_ROUNDS_MAX, f"{file_system}: {verdict}"
                continue
            assert code == GOOD, f"{file_system}: {verdict}"
            totals.update(cuts=1, acknowledged=verdict["acknowledged"])

    # An empty disk in the same place has lost nothing.
    with new_disk(directory, file_system) as disk:
        disk.power_on()
        outcome = finish(start(parsed, "disk", "--dir", f"{disk.path}/data", "--witness", witness, "--verify"))
        assert outcome[0] == CANNOT and "another file system" in outcome[1], outcome
    return dict(totals)


def fuzz_control(parsed, directory, witness, sabotage, flags=()):
    """Repeats a power cut until `fuzz disk` finds a loss, and returns that verdict."""
    rng = random.Random(f"{parsed.seed} {sabotage.__name__}")
    for _ in range(CONTROL_ROUNDS_MAX):
        # A file system that has lost flushed writes may be too damaged for a verdict.
        with new_disk(directory, "ext4") as disk, contextlib.suppress(CannotRun):
            code, verdict = fuzz_round(parsed, disk, witness, rng, sabotage, flags)
            # A lost replica is a loss too, but has no count of writes.
            if code == BAD and verdict["failure"]["kind"] == "lost write":
                return {"lost_or_wrong": max(verdict["lost"], 1), **verdict}
    return {"lost_or_wrong": 0}


def compare_loads(parsed, directory, witness):
    """Counts the cuts in which each load catches a volatile cache of 5 ms."""
    rng = random.Random(parsed.seed)
    caught = collections.Counter(cuts=parsed.cache_cuts)
    for _ in range(parsed.cache_cuts):
        with new_disk(directory, "ext4") as disk:
            caught["fuzz disk"] += fuzz_round(parsed, disk, witness, rng, Disk.use_small_cache)[0] == BAD
        with new_disk(directory, "ext4") as disk:
            caught["plain loop"] += plain_round(parsed, disk, rng)
    is_good = catches_as_often(caught["fuzz disk"], caught["plain loop"], caught["cuts"])
    return {"results": dict(caught), "good": is_good}


def catches_as_often(fuzzer, plain, cuts):
    """Allows 4 standard deviations of the difference of two equal loads, and 2 cuts for small samples.

    If the plain loop catches 29 of 30 cuts, `fuzz disk` must catch 13.
    """
    rate = (fuzzer + plain) / (2 * cuts)
    return plain - fuzzer <= 4 * math.sqrt(2 * cuts * rate * (1 - rate)) + 2


class Machines:
    """One server or a cluster, with a disk for each node."""

    def __init__(self, binary, directory, count, rng, flags):
        if count == 1:
            self.nodes = Nodes({1: Server(binary, f"{directory}/node-1", flags=flags)})
        else:
            self.nodes = Cluster(binary, directory, flags=flags, count=count)
        self.random = rng
        self.disks = {}

    def format(self, file_system):
        for server in self.nodes.servers.values():
            self.disks[server] = Disk(server.directory, file_system)
            server.directory += "/data"

    def mount(self):
        for disk in self.disks.values():
            disk.power_on(self.random.getrandbits(32), self.random.choice((0, 0.5, 1)))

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


def scenario(parsed, directory, file_system, count, rounds, flags=()):
    """Cuts the power under servers `rounds` times, or until a write is lost. Returns the totals."""
    rng = random.Random(f"{parsed.seed} {file_system} {count}")
    directory += "/machines"
    machines = Machines(parsed.binary, directory, count, rng, [*FLAGS, *flags])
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

    results, controls = {}, {}
    witness = start(parsed, "witness", "--listen", "127.0.0.1:0")
    try:
        address = json.loads(witness.stdout.readline())["address"]
        threading.Thread(target=witness.stdout.read, daemon=True).start()
        if parsed.cache_cuts:
            return compare_loads(parsed, directory, address)
        for file_system in file_systems:
            name = f"{file_system}, fuzz disk"
            results[name] = fuzz_scenario(parsed, directory, file_system, address)
            print(name, results[name], file=sys.stderr)

        name = f"{file_systems[0]}, fuzz disk with replicas"
        results[name] = fuzz_scenario(parsed, directory, file_systems[0], address, REPLICAS)
        print(name, results[name], file=sys.stderr)

        if "ext4" in file_systems:
            controls["replicas"] = fuzz_control(parsed, directory, address, Disk.ignore_flushes, REPLICAS)
            controls["ignored flushes"] = fuzz_control(parsed, directory, address, Disk.ignore_flushes)
            controls["cache of 5 ms"] = fuzz_control(parsed, directory, address, Disk.use_small_cache)
            controls["barrier=0"] = fuzz_control(parsed, directory, address, Disk.turn_barriers_off)
    finally:
        witness.kill()

    for count in map(int, parsed.nodes.split(",")):
        name = f"{file_systems[0]}, {count} node{'s' * (count > 1)}"
        results[name] = scenario(parsed, directory, file_systems[0], count, parsed.rounds)
        print(name, results[name], file=sys.stderr)

    # The lost keys of a control are expected, so they are not listed.
    with open(os.devnull, "w") as nothing, contextlib.redirect_stderr(nothing):
        flags = ("--durability", "memory")
        controls["level memory"] = scenario(parsed, directory, file_systems[0], 1, CONTROL_ROUNDS_MAX, flags)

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
    sizes = {"rounds": 20, "writes_per_round": 5000, "seconds_per_round": 20, "cache_cuts": 0}
    main(work, arguments(__doc__, **sizes, file_systems=",".join(MKFS), nodes="1,3"))
