#!/usr/bin/env python3
"""Kills a node of a sharded cluster for good, and waits until every slot has three copies again.

Four nodes hold three copies of each slot while a client writes. The node that runs the planner is
killed and its directory is deleted. Nobody intervenes until the other three hold all the data and
lead equal shares of it. The dead node is then removed and a new one is added. Finally a second node
is killed, and every acknowledged write must still be there.

    rebuild.py                 5,000 keys at the start
    rebuild.py --keys 500000
"""

import binascii
import json
import os
import shutil
import subprocess
import sys
import threading
import time

from harness import CannotRun, Client, Server, ServerError, arguments, free_port, main, value_of

SLOTS = 16384
WAIT_MAX_S = 180
REBUILD_AFTER_MS = 2000


def wait_for(what, condition):
    deadline = time.monotonic() + WAIT_MAX_S
    while not (found := condition()):
        if time.monotonic() > deadline:
            raise CannotRun(f"timed out waiting for {what}")
        time.sleep(0.1)
    return found


class Cluster:
    """Five nodes; the last is not a member yet."""

    def __init__(self, binary, directory):
        self.binary = binary
        ports = {node: free_port() for node in range(1, 6)}
        self.entries = {node: f"{node}=127.0.0.1:{port}@{free_port()}" for node, port in ports.items()}
        founders = ",".join(self.entries[node] for node in range(1, 5))
        self.servers = {}
        for node, port in ports.items():
            flags = ["--node-id", str(node), "--cluster-enabled", "yes", "--election-ms", "600"]
            flags += ["--rebuild-after-ms", str(REBUILD_AFTER_MS)]
            flags += ["--cluster", founders] if node < 5 else ["--cluster", self.entries[node], "--join"]
            self.servers[node] = Server(binary, os.path.join(directory, f"node-{node}"), port, flags)

    def groups(self):
        """The groups as node 4 sees them, or nothing while slots are moving."""
        client = self.servers[4].connect()
        status = json.loads(client.ask("STATUS"))
        client.close()
        return [] if status["moves"] else status["groups"]

    def has_three_copies(self, nodes):
        def is_whole(group):
            members = group["members"]
            copies = [one for one in members if (one["role"], one["state"]) == ("voter", "online")]
            return len(copies) == len(members) == 3 and all(one["node"] in nodes for one in members)

        groups = self.groups()
        return groups and all(is_whole(group) for group in groups)

    def is_balanced(self, nodes):
        shares = [sum(last - first + 1 for first, last in group["slots"]) for group in self.groups()]
        return len(shares) == len(nodes) and max(shares) <= 1.2 * min(shares) and self.has_three_copies(nodes)

    def admin(self, *words):
        command = [self.binary, "cluster", *words, "--node", "%s:%d" % self.servers[4].address]
        print("$ strandline cluster", *words, file=sys.stderr, flush=True)
        return subprocess.run([*command, "--seconds", str(WAIT_MAX_S)], stdout=sys.stderr).returncode == 0


class Router:
    """Sends idempotent commands to the nodes that lead their keys, and repeats them after errors."""

    def __init__(self, cluster):
        self.fallback = cluster.servers[4].address
        self.leaders = {}
        self.clients = {}

    def ask_all(self, commands):
        replies = {}
        wait_for("a reply to every command", lambda: self.attempt(commands, replies))
        return [replies[command] for command in commands]

    def attempt(self, commands, replies):
        batches = {}
        for command in (command for command in commands if command not in replies):
            slot = binascii.crc_hqx(command[1].encode(), 0) % SLOTS
            batches.setdefault(self.leaders.get(slot, self.fallback), []).append(command)
        for address, batch in batches.items():
            try:
                client = self.clients.get(address) or Client(address, 10)
                self.clients[address] = client
                answered = zip(batch, client.ask_all(batch))
                replies.update(pair for pair in answered if not isinstance(pair[1], ServerError))
            except OSError:
                self.clients.pop(address, None)
        if len(replies) < len(commands):
            client = Client(self.fallback)
            for first, last, (host, port, *_), *_ in client.ask("CLUSTER", "SLOTS"):
                self.leaders.update(dict.fromkeys(range(first, last + 1), (host.decode(), port)))
            client.close()
        return len(replies) == len(commands)


class Writer(threading.Thread):
    """Writes numbered keys. All below `count` have been acknowledged."""

    def __init__(self, cluster):
        super().__init__(daemon=True)
        self.router = Router(cluster)
        self.count = 0
        self.is_stopping = threading.Event()

    def write(self, count):
        keys = [f"key:{number}" for number in range(self.count, self.count + count)]
        self.router.ask_all([("SET", key, value_of(key)) for key in keys])
        self.count += count

    def run(self):
        while not self.is_stopping.wait(0.05):
            self.write(10)


def count_lost(cluster, count):
    router, lost = Router(cluster), 0
    for first in range(0, count, 500):
        keys = [f"key:{number}" for number in range(first, min(first + 500, count))]
        found = router.ask_all([("GET", key) for key in keys])
        lost += sum(value != value_of(key) for key, value in zip(keys, found))
    return lost


def scenario(cluster, keys):
    for server in cluster.servers.values():
        server.start()
    wait_for("the cluster to form", lambda: cluster.is_balanced({1, 2, 3, 4}))
    writer = Writer(cluster)
    while writer.count < keys:
        writer.write(500)
    writer.start()

    cluster.servers[1].kill9()
    shutil.rmtree(cluster.servers[1].directory)
    killed = time.monotonic()
    wait_for("three copies", lambda: cluster.has_three_copies({2, 3, 4}))
    summary = {"rebuild_after_ms": REBUILD_AFTER_MS, "three_copies_after_s": round(time.monotonic() - killed, 1)}
    wait_for("balance", lambda: cluster.is_balanced({2, 3, 4}))
    summary["balanced_after_s"] = round(time.monotonic() - killed, 1)

    is_replaced = cluster.admin("remove", "1") and cluster.admin("add", cluster.entries[5])
    if is_replaced:
        wait_for("balance with the new node", lambda: cluster.is_balanced({2, 3, 4, 5}))
    cluster.servers[2].kill9()
    has_written_throughout = writer.is_alive()
    writer.is_stopping.set()
    writer.join()
    lost = count_lost(cluster, writer.count)
    is_good = is_replaced and has_written_throughout and lost == 0
    return {**summary, "acknowledged": writer.count, "lost": lost, "good": is_good}


def work(parsed, directory):
    cluster, summary = Cluster(parsed.binary, directory), {}
    try:
        summary = scenario(cluster, parsed.keys)
        return summary
    finally:
        for node, server in cluster.servers.items():
            server.kill9()
            if server.log and not summary.get("good"):
                print(f"--- node {node}\n{server.read_log()[-6000:].decode(errors='replace')}", file=sys.stderr)


if __name__ == "__main__":
    main(work, arguments(__doc__, keys=5000))
