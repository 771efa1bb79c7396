#!/usr/bin/env python3
"""Adds a node to a loaded cluster and kills it twice during the snapshot transfer.

Three nodes are filled with more data than their logs retain, so a fourth node needs a snapshot.
It is killed after one third and two thirds of the transfer, and must resume instead of starting
over. At the end it must have the same state as the others, including every write acknowledged in
the meantime. The script also measures write latency before and during the transfer.

    join.py              0.2 GiB of data
    join.py --gib 10     needs five times that much disk space and several minutes
"""

import json
import os
import sys
import time

from harness import SILENCE_MAX_S, arguments, check_all, main, server_text, value_of
from harness.clients import Writer
from harness.nodes import Cluster

VALUE_LEN = 16 << 10
PIPELINE = 64
BEFORE_S = 8.0
JOIN_MAX_S = 1800.0
# The progress that a kill may lose. The receiver records its progress every 4 MiB.
SLACK = 16 << 20


def four_nodes(binary, directory, retention, rate):
    """Returns a cluster of three nodes, with a fourth server that is not a member yet."""
    flags = ["--retention-bytes-max", str(retention), "--snapshot-rate", str(rate)]
    nodes = Cluster(binary, os.path.join(directory, "cluster"), flags=flags)
    nodes.servers[4] = nodes.server(4)
    return nodes


def fill(client, gib, block):
    """Writes `gib` GiB of values."""
    count = int(gib * (1 << 30) / VALUE_LEN)
    for first in range(0, count, PIPELINE):
        commands = []
        for number in range(first, min(first + PIPELINE, count)):
            at = number * 4093 % VALUE_LEN
            value = b"%016d" % number + block[at : at + VALUE_LEN - 16]
            commands.append(("SET", f"data:{number}", value))
        pending = commands
        while pending:
            replies = client.ask_all(pending)
            pending = [command for command, reply in zip(pending, replies) if reply != "OK"]
            if pending:
                time.sleep(0.01)
    return count


def percentile(times, share):
    times = sorted(times)
    return round(times[min(int(len(times) * share), len(times) - 1)] * 1000, 2) if times else None


def latencies(probe, start, end):
    times = [done - sent for done, _, sent in probe.times if start <= sent < end]
    return {"writes": len(times), "p50_ms": percentile(times, 0.5), "p99_ms": percentile(times, 0.99),
            "p999_ms": percentile(times, 0.999), "max_ms": percentile(times, 1)}


def size_of(directory):
    total = 0
    try:
        for entry in os.scandir(directory):
            if entry.name.endswith((".table", ".part")):
                total += entry.stat().st_size
    except OSError:
        pass
    return total


def is_voter(client, node):
    members = json.loads(client.ask("STATUS"))["groups"][0]["members"]
    return any((one["node"], one["role"], one["state"]) == (node, "voter", "online") for one in members)


def work(parsed, directory):
    block = os.urandom(2 * VALUE_LEN)
    retention = min(int(parsed.gib * (1 << 30) / 3), 1 << 30)
    rate = int(parsed.rate_mib * (1 << 20))
    nodes = four_nodes(parsed.binary, directory, retention, rate)
    threads = []
    try:
        nodes.start()
        leader = nodes.leader()
        began = time.monotonic()
        fill(nodes.client(leader, SILENCE_MAX_S), parsed.gib, block)
        filled = time.monotonic() - began
        print(f"filled in {filled:.0f} s", file=sys.stderr)
        state = server_text.state_dir(nodes.servers[leader].directory)
        last, deadline = -1, time.monotonic() + 600
        while size_of(state) != last and time.monotonic() < deadline:
            last = size_of(state)
            time.sleep(2)
        # The first writer measures the latency. The second writes about a thousand keys a second.
        common = {"pinned": True, "timeout": SILENCE_MAX_S}
        threads = [Writer("probe", nodes, leader, pipeline=1, pause_s=0.002, **common),
                   Writer("load", nodes, leader, pause_s=0.016, **common)]
        for thread in threads:
            thread.start()
        time.sleep(BEFORE_S)
        new = nodes.servers[4]
        new.start()
        joining = time.monotonic()
        incoming = server_text.incoming_dir(new.directory)
        total, kills = size_of(state), []
        asker, has_joined = nodes.client(leader, SILENCE_MAX_S), False
        while not has_joined and time.monotonic() - joining < JOIN_MAX_S:
            here = size_of(incoming)
            if len(kills) < 2 and here > total * (len(kills) + 1) / 3:
                new.kill9()
                before = size_of(incoming)
                new.start()
                # Give the node time to discard unusable files when the leader offers the snapshot
                # again.
                time.sleep(1.5)
                kills.append({"had": before, "kept": size_of(incoming)})
                print(f"killed with {before} bytes, resumes with {kills[-1]['kept']}", file=sys.stderr)
            time.sleep(0.05)
            # STATUS asks every node, which would disturb the measurement during the transfer.
            has_joined = size_of(server_text.state_dir(new.directory)) > 0 and is_voter(asker, 4)
        joined = time.monotonic()
        time.sleep(1)
        for thread in threads:
            thread.stopped = True
        for thread in threads:
            thread.join(timeout=60)
        keys = [key for thread in threads for key in thread.acknowledged]
        _, lost, wrong, examples = check_all(nodes.client(4, SILENCE_MAX_S), ((key, value_of(key)) for key in keys))
        digests = {nodes.client(node, 600).ask("DEBUG", "DIGEST") for node in (1, 4)}
        resumed = all(kill["kept"] >= kill["had"] - SLACK for kill in kills)
        return {
            "good": has_joined and len(kills) == 2 and resumed and lost == wrong == 0
                    and len(digests) == 1,
            "gib": parsed.gib, "state_bytes": total, "fill_s": round(filled, 1),
            "join_s": round(joined - joining, 1), "kills": kills, "resumed": resumed,
            "joined": has_joined,
            "acknowledged": len(keys), "lost": lost, "wrong": wrong, "examples": examples,
            "digests_equal": len(digests) == 1,
            "before": latencies(threads[0], joining - BEFORE_S + 1, joining),
            "meanwhile": latencies(threads[0], joining, joined),
        }
    finally:
        for thread in threads:
            thread.stopped = True
        nodes.stop()


if __name__ == "__main__":
    main(work, arguments(__doc__, gib=0.2, rate_mib=50.0))
