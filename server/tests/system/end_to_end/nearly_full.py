#!/usr/bin/env python3
"""Grows a cluster whose disks are 80 % full, while a client keeps overwriting its values.

Each node has a small file system of its own. The status must name the next step. After a spread and
with twice the nodes, the old disks must have room, and no write may have failed. A gather that no
longer fits must be refused, and must wait without filling a disk if it is started anyway.
"""

import collections
import contextlib
import json
import os
import random
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from full_disk import mounted
from harness import PATIENT_FLAGS, arguments, main, wait_for
from harness.nodes import Cluster

BATCH = 16
FULL_PERCENT = 80
RELIEVED_PERCENT = 65


def used_percent(server):
    disk = os.statvfs(server.directory)
    return 100 - 100 * disk.f_bavail // disk.f_blocks


class Run:
    def __init__(self, parsed, cluster):
        self.parsed, self.cluster = parsed, cluster
        self.client = cluster.client(cluster.leader(), timeout=60)
        self.count, self.failures, self.fullest = 0, [], 0
        self.overwrites = collections.Counter()
        self.stopped = threading.Event()

    def value_of(self, number):
        """Returns the latest value of a key, which cannot be compressed."""
        return random.Random(f"{number}/{self.overwrites[number]}").randbytes(self.parsed.value_len)

    def admin(self, *words):
        node = "%s:%d" % self.cluster.servers[1].address
        command = [self.parsed.binary, "cluster", *words, "--node", node]
        return subprocess.run(command, capture_output=True, text=True, check=False, timeout=200)

    def status(self):
        return json.loads(self.client.ask("STATUS"))

    def fill(self, percent):
        """Adds keys until the tables of a node take so much of its disk that it has `percent` in use."""

        def is_full():
            for _ in range(max(1, (256 << 10) // (BATCH * self.parsed.value_len))):
                numbers = range(self.count, self.count + BATCH)
                replies = self.client.ask_all([("SET", f"sess:{at}", self.value_of(at)) for at in numbers])
                assert replies == ["OK"] * BATCH, replies
                self.count += BATCH
            return max(map(used_percent, self.cluster.servers.values())) >= percent

        while not is_full():
            pass

    def keep_writing(self):
        client = self.cluster.client(1, timeout=60)
        while not self.stopped.wait(0.02):
            number = random.randrange(self.count)
            self.overwrites[number] += 1
            replies = client.ask_all([("SET", f"sess:{number}", self.value_of(number)), ("INCR", "writes")])
            self.failures += [reply for reply in replies if reply != "OK" and not isinstance(reply, int)]
            self.fullest = max(self.fullest, *map(used_percent, list(self.cluster.servers.values())))

    def spread(self):
        done = self.admin("spread", "sess:", "--trial", "0")
        assert done.returncode == 0, done.stdout + done.stderr

    def note(self, step):
        percents = [used_percent(server) for server in self.cluster.servers.values()]
        print(f"{time.strftime('%T')} {step}: {percents} % in use, at most {self.fullest} %", file=sys.stderr)
        assert not self.failures, self.failures[:3]


def work(parsed, directory):
    flags = [*PATIENT_FLAGS, "--cluster-copies", str(parsed.nodes)]
    cluster = Cluster(parsed.binary, os.path.join(directory, "cluster"), flags=flags, count=parsed.nodes)
    old = list(cluster.servers.values())

    with contextlib.ExitStack() as stack:

        def start(server):
            stack.enter_context(mounted(server.directory, parsed))
            stack.callback(server.kill9)
            server.start()

        for server in old:
            start(server)
        if parsed.nodes == 1:
            node = "%s:%d" % old[0].address
            subprocess.run([parsed.binary, "cluster", "init", "--node", node], check=True, capture_output=True)

        run = Run(parsed, cluster)
        run.fill(FULL_PERCENT)
        run.note("filled")
        step = "add nodes and run `strandline cluster spread sess:`"
        wait_for("the next step", lambda: run.fill(FULL_PERCENT) or step in run.status()["summary"])

        writer = stack.enter_context(ThreadPoolExecutor()).submit(run.keep_writing)
        stack.callback(run.stopped.set)
        run.spread()
        run.note("spread")

        for node in range(parsed.nodes + 1, 2 * parsed.nodes + 1):
            start(server := cluster.server(node))
            cluster.servers[node] = server
            wait_for("the node has joined", lambda: len(run.status()["nodes"]) == node)
        run.spread()
        run.note("grown")
        wait_for("the old disks have room", lambda: max(map(used_percent, old)) < RELIEVED_PERCENT)
        run.note("relieved")

        run.fill(RELIEVED_PERCENT + 5)
        refused = run.admin("gather", "sess:")
        assert refused.returncode != 0 and "more disk space" in refused.stderr, refused

        assert run.client.ask("DATABASE", "GATHER", "default", "sess:") == "OK"
        waits = lambda: [wait for node in run.status()["nodes"] for wait in node["report"].get("room_waits", [])]
        wait_for("the gather waits", lambda: any(wait["waited_s"] > 1 for wait in waits()))
        run.note("gather waits")

        run.stopped.set()
        writer.result()
        assert not run.failures, run.failures[:3]
        assert int(run.client.ask("GET", "writes")) == run.overwrites.total()
        for first in range(0, run.count, BATCH):
            numbers = range(first, first + BATCH)
            found = run.client.ask_all([("GET", f"sess:{at}") for at in numbers])
            assert found == [run.value_of(at) for at in numbers], f"a key from {first} on is wrong"

    return {"keys": run.count, "overwrites": run.overwrites.total(), "fullest_percent": run.fullest, "good": True}


if __name__ == "__main__":
    main(work, arguments(__doc__, megabytes=128, file_system="tmpfs", nodes=1, value_len=4096))
