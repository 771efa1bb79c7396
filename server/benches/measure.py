#!/usr/bin/env python3
"""Measures the server with real clients, and prints the results as one JSON object.

  proxy     redis-benchmark through the proxy, against Twemproxy in front of the same leader
  handover  the longest write to a slot during each of its moves
  move      the p99 latency of writes during a slot move, relative to none
  backup    the same during full backups, to the same disk or to --backup-dir

--only takes a comma-separated list of these. Peers that are not on the PATH are left out. A ratio is
the median over --rounds interleaved rounds, followed by the lowest and the highest.
"""

import concurrent.futures
import contextlib
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time

HERE = os.path.dirname(os.path.abspath(__file__))
sys.path.insert(0, os.path.join(HERE, "..", "tests", "system", "end_to_end"))

import harness
from backup import Load, Router, Run, address, fill, wait_for

# The number of requests in one run, by the depth of the pipeline.
REQUESTS = {1: 30_000, 16: 120_000}
# The writes per second whose latency is measured.
WRITE_RATE = 2000
CONNECTIONS = 64


def spread(values):
    return [round(value, 2) for value in (statistics.median(values), min(values), max(values))]


def compare(run, ports, measure):
    """Compares the first of `ports` with the best of the others."""
    rounds = [[measure(port) for port in ports.values()] for _ in range(run.parsed.rounds)]
    medians = {name: round(statistics.median(column)) for name, column in zip(ports, zip(*rounds))}
    return medians | {"ratio": spread([own / max(peers) for own, *peers in rounds])}


def start_peer(run, port, *command):
    process = subprocess.Popen([str(word) for word in command], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    run.peers.callback(process.kill)
    wait_for(lambda: harness.Client(("127.0.0.1", port)).ask("GET", "key") is None, command[0])
    return port


def start_proxy(node):
    """Restarts a node with a forward port, and returns that port."""
    port = harness.free_port()
    node.kill9()
    node.flags += ["--forward-port", str(port)]
    node.start()
    return port


def benchmark(run, ports, names):
    def requests_per_second(port, depth, name):
        command = f"redis-benchmark -p {port} -c 64 -d 256 -r 200000 -n {REQUESTS[depth]} -P {depth} --csv"
        output = subprocess.check_output([*command.split(), "-t", name], text=True, stderr=subprocess.DEVNULL)
        return float(output.splitlines()[-1].split('","')[1])

    return {f"{name}/{depth}": compare(run, ports, lambda port: requests_per_second(port, depth, name))
            for depth in REQUESTS for name in names}


def proxy(run):
    if not shutil.which("nutcracker"):
        return "skipped: nutcracker is not installed"
    nodes = run.cluster(3)
    ports = {"strandline": start_proxy(nodes[0]), "nutcracker": harness.free_port()}
    is_leader = lambda node: node.connect().ask("ROLE")[0] == b"master"
    leader = wait_for(lambda: next(filter(is_leader, nodes), None), "a leader")
    with open(run.path("nutcracker.yml"), "w") as file:
        file.write(f"pool:\n  listen: 127.0.0.1:{ports['nutcracker']}\n  redis: true\n  servers:\n   - {address(leader)}:1\n")
    start_peer(run, ports["nutcracker"], "nutcracker", "-c", file.name, "-o", run.path("nutcracker.log"),
               "-a", "127.0.0.1", "-s", harness.free_port())
    return benchmark(run, ports, ["set", "get"])


def slot_mover(nodes):
    """Returns a function that moves the slot of the tag `{moving}` to node n modulo 3."""
    harness.wait_for_slots(nodes)
    client, names = nodes[0].connect(), [node.connect().ask("CLUSTER", "MYID") for node in nodes]
    slot = client.ask("CLUSTER", "KEYSLOT", "moving")
    return lambda n: client.ask("CLUSTER", "SETSLOT", slot, "NODE", names[n % 3])


def handover(run):
    nodes = run.cluster(3, "--cluster-enabled", "yes")
    move_slot, router = slot_mover(nodes), Router(nodes[0])
    writes, moves = Load(lambda n: router.ask("SET", "{moving}", n)), Load(move_slot)
    moves.advance(101)
    moves.stop()
    writes.stop()
    longest = sorted(1000 * max(end - start for start, end in writes.times if start < last and end > first)
                     for first, last in moves.times[1:101])
    return {"median_ms": round(longest[49], 1), "p99_ms": round(longest[98], 1)}


def paced_latencies(port, first_due, count):
    """Writes on one of the connections. A latency counts from the time at which its write was due."""
    client, latencies = harness.Client(("127.0.0.1", port)), []
    for number in range(count):
        due = first_due + number * CONNECTIONS / WRITE_RATE
        time.sleep(max(0, due - time.monotonic()))
        assert (reply := client.ask("SET", f"key:{due}", "x" * 256)) == "OK", reply
        latencies.append(time.monotonic() - due)
    return latencies


def disturbance(run, port, action):
    """Compares the p99 latency of writes while `action` is repeated with that while it is not."""
    def p99_ms():
        start, count = time.monotonic() + 0.1, 4 * WRITE_RATE // CONNECTIONS
        with concurrent.futures.ThreadPoolExecutor(CONNECTIONS) as pool:
            parts = pool.map(lambda turn: paced_latencies(port, start + turn / WRITE_RATE, count), range(CONNECTIONS))
        return 1000 * statistics.quantiles(sum(parts, []), n=100)[98]

    rounds = []
    for _ in range(run.parsed.rounds):
        quiet, load = p99_ms(), Load(action)
        rounds.append((quiet, p99_ms()))
        load.stop()
        time.sleep(2)
    quiet, busy = zip(*rounds)
    return {"quiet_ms": spread(quiet), "busy_ms": spread(busy), "ratio": spread([b / q for q, b in rounds])}


def move(run):
    nodes = run.cluster(3, "--cluster-enabled", "yes")
    port = start_proxy(nodes[0])
    move_slot, client = slot_mover(nodes), harness.Client(("127.0.0.1", port))
    for first in range(0, 20_000, 200):
        client.ask_all([("SET", f"{{moving}}{n}", harness.value_of(str(n), 1000)) for n in range(first, first + 200)])
    return disturbance(run, port, move_slot)


def backup(run):
    server = run.serve("node")
    fill(server, range(200_000))
    target = tempfile.mkdtemp(dir=run.parsed.backup_dir or run.directory)
    run.peers.callback(shutil.rmtree, target, ignore_errors=True)

    def take_full_backup(_):
        shutil.rmtree(target, ignore_errors=True)
        run.cli("backup", "create", "--node", address(server), "--to", target)

    return disturbance(run, server.port, take_full_backup)


def work(parsed, directory):
    results = {}
    for scenario in (proxy, handover, move, backup):
        if scenario.__name__ in parsed.only.split(","):
            run = Run(parsed, os.path.join(directory, scenario.__name__))
            with contextlib.ExitStack() as run.peers:
                run.peers.callback(lambda: run.destroy(*run.servers))
                results[scenario.__name__] = scenario(run)
    return {"good": True, **results}


if __name__ == "__main__":
    harness.main(work, harness.arguments(__doc__, only="proxy,handover,move,backup", rounds=5, backup_dir=""))
