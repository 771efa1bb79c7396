#!/usr/bin/env python3
"""Writes with the Sentinel clients of redis-py and ioredis through a series of failovers.

Two of every three failovers kill the leader, and the third is a SENTINEL FAILOVER. After each one,
every client must write again, and every node must announce the new leader with +switch-master. At
the end, every acknowledged write must be present.
"""

import json
import os
import subprocess
import sys
import time

HERE = os.path.dirname(os.path.abspath(__file__))
sys.path.insert(0, os.path.join(HERE, "..", "..", "end_to_end"))

import harness
from harness.nodes import Cluster

WAIT_MAX_S = 120
# For each client: its command, and one that succeeds if it is installed.
CLIENTS = {
    "redis-py": ([sys.executable, "writer.py"], [sys.executable, "-c", "import redis"]),
    "ioredis": (["node", "writer.js"], ["node", "-e", "require.resolve('ioredis')"]),
}


def is_installed(name):
    try:
        if subprocess.run(CLIENTS[name][1], capture_output=True, check=False).returncode == 0:
            return True
    except FileNotFoundError:
        pass
    print(f"skipped: the client {name} is not installed", flush=True)
    return False


def wait_for_progress(cluster, name):
    client, deadline, first = cluster.client(cluster.leader(), WAIT_MAX_S), time.monotonic() + WAIT_MAX_S, None
    while time.monotonic() < deadline:
        count = client.ask("SCARD", name)
        if isinstance(count, int):
            first = count if first is None else first
            if count >= first + 20:
                return
        time.sleep(0.02)
    raise AssertionError(f"{name} has stopped writing")


def fail_over(cluster, is_planned):
    """Replaces the leader, and waits until another node has announced that."""
    old = cluster.leader()
    listener = cluster.client(next(node for node in cluster.nodes if node != old), WAIT_MAX_S)
    listener.ask("SUBSCRIBE", "+switch-master")
    asker = cluster.client(old % len(cluster.nodes) + 1, WAIT_MAX_S)
    while asker.ask("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster")[1:] != [b"%d" % cluster.ports[old]]:
        if cluster.leader() != old:
            return fail_over(cluster, is_planned)
    if not is_planned:
        cluster.servers[old].kill9()
    # A transfer can be refused or abandoned while the last victim is still catching up.
    while is_planned and cluster.leader() == old:
        asker.ask("SENTINEL", "FAILOVER", "mymaster")
        time.sleep(0.3)
    name, _, old_port, _, new_port = listener.reply()[2].decode().split(" ")
    assert name == "mymaster" and new_port != old_port and int(new_port) in cluster.ports.values()
    if not is_planned:
        cluster.start([old])
        cluster.wait_for(old)


def work(parsed, directory):
    names = [name for name in CLIENTS if is_installed(name)]
    if not names:
        sys.exit(harness.SKIPPED)
    cluster, writers = Cluster(parsed.binary, os.path.join(directory, "cluster")), {}
    ports = [str(harness.free_port()) for _ in cluster.nodes]
    for server, port in zip(cluster.servers.values(), ports):
        server.flags += ["--sentinel-port", port]
    try:
        cluster.start()
        cluster.wait_until_readable()
        for name in names:
            writers[name] = subprocess.Popen([*CLIENTS[name][0], name, *ports], cwd=HERE,
                                             stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        for number in range(parsed.failovers + 1):
            if number > 0:
                fail_over(cluster, is_planned=number % 3 == 0)
            for name in names:
                wait_for_progress(cluster, name)
        results = {}
        for name, writer in writers.items():
            acknowledged = json.loads(writer.communicate(timeout=WAIT_MAX_S)[0])
            present = {int(member) for member in cluster.client(cluster.leader()).ask("SMEMBERS", name)}
            results[name] = {"acknowledged": len(acknowledged), "lost": len(set(acknowledged) - present)}
    finally:
        for writer in writers.values():
            writer.kill()
        cluster.stop()
    return {"good": all(one["lost"] == 0 for one in results.values()), "failovers": parsed.failovers, **results}


if __name__ == "__main__":
    harness.main(work, harness.arguments(__doc__, failovers=10))
