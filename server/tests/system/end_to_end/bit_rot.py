#!/usr/bin/env python3
"""Flips bits in every kind of file under running servers, before and after the data was read.

  single   One server then compacts, takes a backup and restarts. Each read, also from the restored
           backup, must give the right value or an error. A truncated table must not kill it.
  cluster  The same faults hit the nodes of a cluster in turn. Each node must serve all values again
           without an operator.
"""

import glob
import os
import random
import subprocess

from harness import CannotRun, Server, ServerError, arguments, main, value_of, wait_for
from harness.nodes import Cluster

KEYS = 20000
REPAIRED_MAX_S = 60
# The budget is small, so that the data is in tables and does not fit in the caches.
SETTINGS = {"maxmemory": "16mb", "scrub_rate": "1gb"}

# The kinds of file, as patterns below the directory of the first group.
KINDS = ["state/*.table", "log/*.segment", "state/MANIFEST-*", "state/CURRENT"]


def value(number):
    """Every tenth value is large enough for a value file."""
    return value_of(str(number), 3000 if number % 10 == 0 else 500)


def write(client, numbers):
    """Writes the values, and returns whether all of them were acknowledged."""
    numbers = list(numbers)
    for start in range(0, len(numbers), 200):
        replies = client.ask_all([("SET", f"key:{number}", value(number)) for number in numbers[start:start + 200]])
        if any(isinstance(reply, ServerError) for reply in replies):
            return False
    return True


def read(server, problems):
    """Reads every key. Records wrong answers in `problems`, and returns the number of errors."""
    client, errors = server.connect(), 0
    for start in range(0, KEYS, 500):
        numbers = range(start, start + 500)
        for number, reply in zip(numbers, client.ask_all([("GET", f"key:{number}") for number in numbers])):
            if isinstance(reply, ServerError):
                errors += 1
            elif reply != value(number):
                problems.append(f"{server.directory}: key:{number} has a wrong value")
    client.close()
    return errors


def damage(server, kind, chance, truncate=False):
    """Flips a bit in the used part of each file of this kind, or cuts each file in half."""
    paths = glob.glob(os.path.join(server.directory, "groups", "1", kind))
    if not paths:
        raise CannotRun(f"there is no file like {kind}")
    for path in paths:
        try:
            with open(path, "r+b") as file:
                used = file.read(1 << 20).rstrip(b"\0")
                if truncate:
                    file.truncate(os.path.getsize(path) // 2)
                elif used:
                    offset = chance.randrange(len(used))
                    os.pwrite(file.fileno(), bytes([used[offset] ^ 1 << chance.randrange(8)]), offset)
        except FileNotFoundError:
            pass  # A compaction has just removed it.


def succeeds(binary, *words):
    return subprocess.run([binary, *words], capture_output=True, check=False).returncode == 0


def read_if_it_starts(server, problems):
    """Returns the number of failed reads. A server may also refuse to start."""
    try:
        server.start()
    except CannotRun:
        return KEYS
    try:
        return read(server, problems)
    finally:
        server.kill9()


def single(binary, directory, chance, problems):
    """Returns the number of failed reads."""
    errors = 0
    faults = [(kind, False) for kind in KINDS] + [(KINDS[0], False), (KINDS[0], True)]
    for number, (kind, truncate) in enumerate(faults):
        home = os.path.join(directory, f"single-{number}")
        os.makedirs(home)
        server = Server(binary, os.path.join(home, "data"), settings=SETTINGS)
        server.start()
        try:
            if not write(server.connect(), range(KEYS)) or (number % 2 == 0 and read(server, problems)):
                raise CannotRun("an intact server returns errors")

            damage(server, kind, chance, truncate)
            errors += read(server, problems)

            # Writing the same values again makes compaction read the damaged tables.
            write(server.connect(), chance.sample(range(KEYS), KEYS // 2))
            errors += read(server, problems)

            backups, restored = os.path.join(home, "backups"), os.path.join(home, "restored")
            if succeeds(binary, "backup", "create", "--node", f"{server.host}:{server.port}", "--to", backups):
                is_restored = succeeds(binary, "restore", backups, restored)
                if not is_restored or read_if_it_starts(Server(binary, restored), problems):
                    problems.append(f"a backup succeeded after damage to {kind}, but is not complete")
            server.stop()
        finally:
            server.kill9()
        errors += read_if_it_starts(server, problems)
    return errors


def await_repair(server, problems):
    wait_for(f"{server.directory} is repaired", lambda: not read(server, problems), REPAIRED_MAX_S, ignoring=(),
             failure=lambda text: CannotRun(f"{text}: {server.tail()}"))


def cluster_repairs_itself(binary, directory, chance, problems):
    cluster = Cluster(binary, os.path.join(directory, "cluster"), settings=SETTINGS)
    cluster.start()
    try:
        if not write(cluster.client(cluster.leader(), 30), range(KEYS)):
            raise CannotRun("an intact cluster returns errors")

        for number, kind in enumerate([*KINDS, "hard-state"]):
            cluster.wait_until_caught_up()
            leader = cluster.leader()
            node = leader if number % 2 == 0 else leader % 3 + 1
            server = cluster.servers[node]
            await_repair(server, problems)

            damage(server, kind, chance)
            await_repair(server, problems)
            server.stop()
            server.start()
            await_repair(server, problems)

        for server in cluster.servers.values():
            await_repair(server, problems)
    finally:
        cluster.stop()


def work(parsed, directory):
    chance, problems = random.Random(parsed.seed), []
    errors = single(parsed.binary, directory, chance, problems)
    cluster_repairs_itself(parsed.binary, directory, chance, problems)
    return {"good": errors > 0 and not problems, "failed_reads": errors, "problems": problems[:10]}


if __name__ == "__main__":
    main(work, arguments(__doc__))
