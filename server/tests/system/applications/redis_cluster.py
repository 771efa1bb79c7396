#!/usr/bin/env python3
"""Runs Redis Cluster's own tools and clients against a sharded cluster.

`redis-cli --cluster` creates a cluster from three empty nodes, checks it, adds a fourth node, moves
slots to it and back, and removes it. `redis-benchmark --cluster` runs, and a leader is killed and
restarted. Meanwhile the cluster clients of redis-py and ioredis write every data type, and at the
end they read back all that was acknowledged.

--slots is the number of slots that `reshard` moves. With --even 1, `rebalance` then gives the
fourth node a quarter of all slots, one by one, which takes many minutes.
"""

import contextlib
import json
import os
import shutil
import subprocess
import sys
import time

HERE = os.path.dirname(os.path.abspath(__file__))
sys.path.insert(0, os.path.join(HERE, "..", "end_to_end"))

import harness
from harness import WAIT_MAX_S, wait_for

STEP_MAX_S = 3600
# For each client: its command, and a command that succeeds if it is installed.
CLIENTS = {
    "redis-py": ([sys.executable, "redis_cluster_client.py"], [sys.executable, "-c", "import redis.cluster"]),
    "ioredis": (["node", "redis_cluster_client.js"], ["node", "-e", "require.resolve('ioredis')"]),
}


def address(server):
    return f"127.0.0.1:{server.port}"


def ask(server, *command):
    with contextlib.closing(server.connect()) as client:
        reply = client.ask(*command)
    return reply.decode() if isinstance(reply, bytes) else reply


def wait_for_info(servers, line):
    """Waits until CLUSTER INFO has this line on all of `servers`."""
    wait_for(line, lambda: all(line in str(ask(server, "CLUSTER", "INFO")).split() for server in servers))


def groups(server):
    return json.loads(ask(server, "STATUS"))["groups"]


def has_three_copies(server):
    """Returns whether every group has three voters. A new group refuses writes until then."""
    counts = [sum((one["role"], one["state"]) == ("voter", "online") for one in group["members"])
              for group in groups(server)]
    return set(counts) == {3}


def slot_counts(server):
    """Returns the number of slots of each node that has any, by port, as `server` sees them."""
    counts, ranges = {}, ask(server, "CLUSTER", "SLOTS")
    if isinstance(ranges, harness.ServerError):
        # The node has not received the cluster map yet.
        return counts
    for first, last, (_, port, *_), *_ in ranges:
        counts[port] = counts.get(port, 0) + last - first + 1
    return counts


def wait_for_masters(servers, count):
    """Waits until all nodes agree on `count` masters with slots."""
    def agree():
        views = [slot_counts(server) for server in servers]
        return len(views[0]) == count and all(view == views[0] for view in views)

    wait_for(f"{count} nodes have slots", agree)


class Steps:
    """Runs the tools, and records how long each took."""

    def __init__(self):
        self.seconds = {}

    def run(self, name, *command, expect=""):
        started = time.monotonic()
        done = subprocess.run([str(word) for word in command], capture_output=True, text=True,
                              timeout=STEP_MAX_S, check=False)
        output = done.stdout + done.stderr
        assert done.returncode == 0 and expect in output and "[ERR]" not in output, f"{name}:\n{output[-3000:]}"
        self.seconds[name] = round(self.seconds.get(name, 0) + time.monotonic() - started, 1)
        print(f"{name}: ok", flush=True)

    def cluster(self, name, *arguments, expect=""):
        self.run(name, "redis-cli", "--cluster", name, *arguments, "--cluster-yes", expect=expect)


def start_clients(stack, server, forward_port=None):
    """Starts the cluster clients, and a plain one if there is a `forward_port`."""
    wanted = {name: ([*command, str(server.port)], probe) for name, (command, probe) in CLIENTS.items()}
    if forward_port:
        command, probe = CLIENTS["redis-py"]
        wanted["proxy"] = ([*command, str(forward_port), "plain"], probe)
    clients = {}
    for name, (command, probe) in wanted.items():
        if not shutil.which(probe[0]) or subprocess.run(probe, cwd=HERE, capture_output=True, check=False).returncode:
            print(f"skipped: {name} is not installed", flush=True)
            continue
        process = subprocess.Popen(command, cwd=HERE, stdin=subprocess.PIPE,
                                   stdout=subprocess.PIPE, text=True)
        stack.callback(process.kill)
        assert process.stdout.readline() == "writing\n", f"{name} could not connect"
        clients[name] = process
    return clients


def grow_and_shrink(parsed, steps, servers):
    first, new = address(servers[0]), ask(servers[3], "CLUSTER", "MYID")
    steps.cluster("add-node", address(servers[3]), first, expect="New node added correctly")
    wait_for_info(servers, "cluster_known_nodes:4")
    wait_for_masters(servers, 3)
    steps.cluster("reshard", first, "--cluster-from", "all", "--cluster-to", new, "--cluster-slots", parsed.slots)
    wait_for_masters(servers, 4)
    if parsed.even:
        steps.cluster("rebalance", first)
        wait_for_masters(servers, 4)
    keys = [ask(server, "DBSIZE") for server in servers]
    steps.cluster("check", first, expect="All 16384 slots covered")
    steps.cluster("rebalance", first, "--cluster-weight", f"{new}=0", "--cluster-threshold", "0.001")
    wait_for_masters(servers, 3)
    steps.cluster("del-node", first, new)
    wait_for_info(servers[3:], "cluster_known_nodes:1")
    return keys


def exercise(parsed, servers, stack):
    steps, three = Steps(), servers[:3]
    steps.cluster("create", *map(address, three), expect="All 16384 slots covered")
    wait_for_info(three, "cluster_copies_placed:3")
    wait_for("every slot has three copies", lambda: has_three_copies(servers[0]))
    wait_for_masters(three, 3)
    steps.run("benchmark", "redis-benchmark", "--cluster", "-p", servers[0].port, "-n", 300, "-c", 6, "-r", 1000,
              "-t", "set,get,incr,lpush,sadd,hset,zadd,mset", "-q", expect="MSET")
    clients = start_clients(stack, servers[0])
    keys = grow_and_shrink(parsed, steps, servers)

    servers[1].kill9()
    wait_for_masters([servers[0], servers[2]], 2)
    servers[1].start()
    wait_for_masters(three, 3)
    steps.cluster("check", address(servers[0]), expect="All 16384 slots covered")

    results = {name: json.loads(process.communicate("", WAIT_MAX_S)[0]) for name, process in clients.items()}
    is_good = all(result["acknowledged"] > 0 and result["lost"] == 0 for result in results.values())
    return {"good": is_good, "seconds": steps.seconds, "keys_on_four_nodes": keys, **results}


def run(parsed, directory):
    for program in ("redis-cli", "redis-benchmark"):
        if not shutil.which(program):
            harness.skip(f"{program} is not installed")
    with contextlib.ExitStack() as stack:
        servers = []
        for number in range(4):
            flags = ["--cluster-enabled", "yes", "--stall-max-ms", "0",
                     "--election-ms", str(parsed.election_ms), "--write-timeout-ms", str(6 * parsed.election_ms)]
            servers.append(harness.Server(parsed.binary, os.path.join(directory, str(number)), flags=flags))
            stack.callback(servers[-1].kill9)
            servers[-1].start()
        try:
            return exercise(parsed, servers, stack)
        except AssertionError as error:
            print(error, *(server.tail() for server in servers), sep="\n\n", file=sys.stderr)
            return {"good": False}


if __name__ == "__main__":
    harness.main(run, harness.arguments(__doc__, slots=12, even=0, election_ms=1000))
