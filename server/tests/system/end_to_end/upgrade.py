#!/usr/bin/env python3
"""Upgrades a loaded cluster one node at a time, rolls it back, and then upgrades it for good.

The steps are those of docs/server/upgrading.md. They run on one replicated group with TLS between the
nodes, and on a sharded cluster behind its proxies. While both versions run, each leads, each rebuilds
a lost disk from the other, and slots move. No acknowledged write may be lost or applied twice.
Once the cluster version is raised, the old program must neither start, join, repair nor restore.

    upgrade.py --binary OLD --next NEW

`.ci/run upgrade` builds a program with the next cluster version and peer protocol, and runs this.
"""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

from harness import (SILENCE_MAX_S, CannotRun, Client, NotYet, arguments, check_all, free_port, main, value_of,
                     wait_for)
from harness.clients import SessionClient, Writer
from harness.nodes import Cluster

# Each writer must have this many more writes acknowledged after every step.
WRITES_PER_STEP = 64

TOO_OLD = "needs cluster version"


def run(*command):
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)


def assert_succeeds(*command):
    done = run(*command)
    assert done.returncode == 0, done


def assert_refused(reason, *command):
    done = run(*command)
    assert done.returncode in (2, 3) and reason in done.stderr, done


def contents(directory):
    no_data = ("RESERVE", "cluster-map.lock")
    files = (path for path in Path(directory).rglob("*") if path.is_file() and path.name not in no_data)
    return {path: hash(path.read_bytes()) for path in files}


class Site:
    """Three nodes under load. Clients reach a sharded cluster through its proxies."""

    def __init__(self, binary, directory, is_sharded):
        self.is_sharded = is_sharded
        flags = ["--cluster-enabled", "yes"] if is_sharded else []
        self.cluster = Cluster(binary, directory, tls=not is_sharded, flags=flags)
        self.nodes, self.ports = self.cluster.nodes, dict(self.cluster.ports)

        if is_sharded:
            for node in self.nodes:
                self.ports[node] = free_port()
                self.cluster.servers[node].flags += ["--forward-port", str(self.ports[node])]

        self.writers = [Writer(f"writer-{node}", self, node, pipeline=4, pause_s=0.01) for node in self.nodes]
        self.counters = [] if is_sharded else [SessionClient("counter", self.cluster, 0)]

    def client(self, node, timeout=5):
        return Client(("127.0.0.1", self.ports[node]), timeout)

    def command(self, node, *words):
        """Runs `strandline cluster` against a node, with the program of the next node."""
        binary = self.cluster.servers[node % len(self.nodes) + 1].binary
        address = f"127.0.0.1:{self.cluster.ports[node]}"
        done = subprocess.run([binary, "cluster", *words, "--node", address], capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise NotYet(f"cluster {' '.join(words)}: {done.stdout}{done.stderr}")
        return done.stdout

    def status(self, node):
        return json.loads(self.command(node, "status", "--json"))

    def settle(self):
        """Waits until every node says that all is well, and all writers have made progress."""

        def is_well(node):
            status = self.status(node)
            members = [member for group in status["groups"] for member in group["members"]]
            if not status["summary"].startswith("All is well") or any(it["state"] != "online" for it in members):
                raise NotYet(status["summary"])
            return True

        for node in self.nodes:
            wait_for(f"node {node} says that all is well", lambda: is_well(node))

        for writer in self.writers:
            wanted = len(writer.acknowledged) + WRITES_PER_STEP
            wait_for(f"{writer.name} makes progress", lambda: len(writer.acknowledged) >= wanted)

    def replace(self, node, binary):
        server = self.cluster.servers[node]
        server.stop()
        server.binary = binary
        server.start()
        self.settle()

    def lose_disk(self, node):
        server = self.cluster.servers[node]
        server.kill9()
        shutil.rmtree(server.directory)
        server.start()
        self.settle()

    def mix(self, odd):
        """Makes node `odd`, whose program differs from the others', exchange data with them."""
        self.lose_disk(odd)

        if self.is_sharded:
            # Each node leads one group, so the slots pass through both programs.
            for group in self.status(odd)["groups"]:
                wait_for("slots move", lambda: self.command(odd, "move", "0-999", "--to", str(group["id"])))
        else:
            for node in self.nodes:
                self.cluster.lead(node)
                self.settle()

    def roll(self, binary):
        for node in self.nodes:
            self.replace(node, binary)
            print(f"node {node} runs {binary}", file=sys.stderr)
            if node == self.nodes[0]:
                self.mix(node)

    def versions(self):
        return {self.status(node)["cluster_version"]["active"] for node in self.nodes}

    def upgrade_for_good(self, old, new):
        *others, last = self.nodes
        server = self.cluster.servers[last]
        target = ["--node", f"127.0.0.1:{self.cluster.ports[others[0]]}"]
        upgrade = [new, "cluster", "upgrade", *target]
        early, late = (os.path.join(self.cluster.directory, name) for name in ("early", "late"))
        [before] = self.versions()

        for node in others:
            self.replace(node, new)
        assert_refused(f"node {last} supports only version {before}", *upgrade)

        self.replace(last, new)
        server.stop()
        wait_for("the node is down", lambda: not self.status(others[0])["nodes"][-1]["is_up"])
        assert_refused(f"node {last} does not answer", *upgrade)
        server.start()
        self.settle()

        assert self.versions() == {before}
        assert_succeeds(new, "backup", "create", "--to", early, *target)
        assert_succeeds(old, "restore", early, f"{early}-restored")

        assert_succeeds(*upgrade)
        wait_for("all nodes have the new version", lambda: min(self.versions()) > before)
        assert_succeeds(new, "backup", "create", "--to", late, *target)
        assert_refused(TOO_OLD, old, "restore", late, f"{late}-restored")
        assert not contents(f"{late}-restored")
        assert_succeeds(new, "restore", late, f"{late}-restored")

    def try_old_program(self, node, old, new):
        server = self.cluster.servers[node]
        server.stop()
        server.binary = old
        before = contents(server.directory)
        assert_refused(TOO_OLD, *server.command())
        assert_refused(TOO_OLD, old, "repair", server.directory)
        assert contents(server.directory) == before, "the old program has changed the directory"

        shutil.rmtree(server.directory)
        server.start()
        wait_for("the cluster refuses the old program", lambda: TOO_OLD in server.tail())
        self.replace(node, new)

    def stop_clients(self):
        for thread in self.writers + self.counters:
            thread.stopped = True

    def check(self):
        self.stop_clients()
        for thread in self.writers + self.counters:
            thread.join()

        keys = [key for writer in self.writers for key in writer.acknowledged]
        lost, wrong, examples = 0, 0, [text for counter in self.counters for text in counter.wrong]
        for node in self.nodes:
            found = check_all(self.client(node, SILENCE_MAX_S), ((key, value_of(key)) for key in keys))
            lost, wrong, examples = lost + found[1], wrong + found[2], examples + found[3]

        return {"acknowledged": len(keys), "lost": lost, "wrong": wrong, "examples": examples[:5],
                "unknown": sum(writer.unknown for writer in self.writers),
                "increments": sum(counter.number for counter in self.counters)}


def upgrade_and_roll_back(parsed, directory, is_sharded):
    site = Site(parsed.binary, directory, is_sharded)
    try:
        site.cluster.start()
        for thread in site.writers + site.counters:
            thread.start()
        site.settle()

        site.roll(parsed.next)
        site.roll(parsed.binary)
        site.upgrade_for_good(parsed.binary, parsed.next)
        site.try_old_program(site.nodes[-1], parsed.binary, parsed.next)
        return site.check()
    finally:
        site.stop_clients()
        site.cluster.stop()


def work(parsed, directory):
    if not os.access(parsed.next, os.X_OK):
        raise CannotRun("--next must name the newer program")

    results = {name: upgrade_and_roll_back(parsed, os.path.join(directory, name), name == "sharded")
               for name in ("replicated", "sharded")}
    return {"good": not any(result["examples"] for result in results.values()), **results}


if __name__ == "__main__":
    main(work, arguments(__doc__, next=""))
