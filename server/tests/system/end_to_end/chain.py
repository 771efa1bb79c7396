#!/usr/bin/env python3
"""Tests a chain of five real processes under load, or compares it with a star on slow links.

The test checks that the leader sends at most 1.2 times the payload, and that under `commit all` a
write is acknowledged only once the tail has it or has left the in-sync set. It then kills the
nodes at `--kill` positions and cuts the links into `--cut` positions, one at a time, changes the
mode twice, and reads back every acknowledged write. The leader has position 0.

    chain.py --kill 0,1,2,3,4 --cut 1,2,3,4     every position and every link
    chain.py --mbit 100                         throughput of chain and star; needs root, ip and tc
"""

import os
import select
import shutil
import signal
import subprocess
import sys
import time

from harness import PATIENT_FLAGS, CannotRun, Server, arguments, check_all, free_port, main, skip, value_of, wait_for
from harness.clients import Writer
from harness.links import Links
from harness.nodes import Nodes

NODES = (1, 2, 3, 4, 5)
VALUE_LEN = 1000
SENT_RATIO_MAX = 1.2
SPEEDUP_MIN = 3.0
WAIT_MAX_S = 60


class Group(Nodes):
    """A cluster whose chain is watched."""

    def wait(self, what, condition):
        """Returns the first true result of `condition`."""
        failure = lambda text: AssertionError(f"{text}; last seen {self.layout()}: {self.tails()}")
        return wait_for(what, condition, WAIT_MAX_S, failure=failure)

    def layout(self):
        """Returns the leader, its hops as pairs of nodes, and the in-sync set."""
        running = [(node, self.info(node, 2)) for node in self.nodes if self.servers[node].is_running()]
        leaders = [(int(fields["term"]), node, fields) for node, fields in running if is_leader(fields)]
        if not leaders:
            return None, [], []
        _, leader, fields = max(leaders)
        lines = (dict(part.split("=") for part in text.split(",")) for name, text in fields.items()
                 if name.startswith("hop"))
        return leader, [(int(hop["from"]), int(hop["to"])) for hop in lines], ids(fields["in_sync"])

    def chain(self, length, avoiding=()):
        """Waits until `length` nodes form one chain and are in sync. Returns them in order."""

        def find():
            leader, hops, in_sync = self.layout()
            order = [leader]
            for upstream, node in hops:
                if upstream == order[-1] and {upstream, node} != set(avoiding):
                    order.append(node)
            return len(order) == length and sorted(order) == in_sync and order

        return self.wait(f"a chain of {length}", find)

    def steady_chain(self):
        """Returns the chain unless it is still changing, as it does after a link has healed."""
        order = self.chain(5)
        time.sleep(1)
        return order == self.chain(5) and order

    def set_mode(self, binary, *flags):
        command = [binary, "cluster", "set", *flags, "--node", "{}:{}".format(*self.servers[1].address)]
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
        assert done.returncode == 0, f"cluster set {flags}: {done.stdout} {done.stderr}"


def is_leader(fields):
    """A node that has no replica yet also calls itself a master, but has no term."""
    return fields["role"] == "master" and "term" in fields


def ids(text):
    return sorted(int(word) for word in text.split(",") if word)


def count(writers):
    return sum(len(writer.acknowledged) for writer in writers)


def start_writers(group, prefix, nodes, **options):
    writers = [Writer(f"{prefix}{at}", group, node, **options) for at, node in enumerate(nodes)]
    for writer in writers:
        writer.start()
    return writers


def stop_writers(writers):
    for writer in writers:
        writer.stopped = True
    for writer in writers:
        writer.join()


def wait_for_writes(group, writers):
    """Returns the milliseconds until a write that is sent from now on has been acknowledged."""
    began = time.monotonic()

    def first():
        return min((done for it in writers for done, _, sent in it.times[-1000:] if sent > began), default=None)

    return round((group.wait("an acknowledged write", first) - began) * 1000)


def measure_traffic(group, links):
    """Returns the writers, and the leader's bytes on the wire for each byte of keys and values."""
    leader = group.chain(5)[0]
    before = links.bytes_sent[leader]
    writers = start_writers(group, "traffic", [leader] * 4, pinned=True, value_len=VALUE_LEN)
    group.wait("5,000 writes", lambda: count(writers) >= 5000)
    stop_writers(writers)
    payload = sum(len(key) + VALUE_LEN for writer in writers for key in writer.acknowledged)
    return writers, (links.bytes_sent[leader] - before) / payload


def check_tail(group):
    def knows_neighbours(order, at):
        fields = group.info(order[at])
        found = ids(fields.get("upstream", "")), ids(fields.get("downstream", ""))
        return found == (order[:at][-1:], order[at + 1 :][:1])

    def agreed_chain():
        # The order is read again in each attempt, because a stall can re-link the chain.
        order = group.chain(5)
        return all(knows_neighbours(order, at) for at in range(len(order))) and order

    leader, *_, tail = group.wait("every node to know its neighbours", agreed_chain)

    # The first write waits until the tail continues, and the second until it has been removed.
    client, process = group.client(leader, WAIT_MAX_S), group.servers[tail].process
    for patience_s in (0.15, WAIT_MAX_S):
        os.killpg(process.pid, signal.SIGSTOP)
        os.waitid(os.P_PID, process.pid, os.WSTOPPED)
        client.send([("SET", "tail", "stopped")])
        is_answered = select.select([client.socket], [], [], patience_s)[0]
        in_sync = ids(group.info(leader)["in_sync"])
        os.killpg(process.pid, signal.SIGCONT)
        assert not is_answered or tail not in in_sync, f"acknowledged without node {tail}, which is in sync"
        assert client.reply() == "OK"


def test(parsed, directory):
    ports = {node: free_port() for node in NODES}
    links = Links({node: free_port() for node in NODES})
    nodes = ",".join(f"127.0.0.1:{ports[node]}@{links.advertised[node]}" for node in NODES)

    def server(node):
        flags = ["--join", nodes, "--peer-listen", f"127.0.0.1:{links.ports[node]}"]
        flags += ["--route", "chain", "--commit", "all", "--election-ms", str(parsed.election_ms)]
        # Removing a stopped tail can take four election timeouts, which exceeds the default write timeout.
        flags += PATIENT_FLAGS
        return Server(parsed.binary, os.path.join(directory, f"node-{node}"), ports[node], flags)

    group = Group({node: server(node) for node in NODES})
    try:
        group.start()
        measured, ratio = measure_traffic(group, links)
        check_tail(group)

        writers, paused_ms = start_writers(group, "faults", (1, 3, 5)), {}
        for position in ids(parsed.kill):
            victim = group.servers[group.chain(5)[position]]
            victim.kill9()
            paused_ms[f"kill {position}"] = wait_for_writes(group, writers)
            group.chain(4)
            victim.start()
        for position in ids(parsed.cut):
            link = group.wait("a steady chain", group.steady_chain)[position - 1 : position + 1]
            links.cut(*link)
            paused_ms[f"cut {position}"] = wait_for_writes(group, writers)
            # A node that the leader cannot reach drops out. Any other finds a new place.
            group.chain(4 if position == 1 else 5, avoiding=link)
            links.heal()
        group.chain(5)
        group.set_mode(parsed.binary, "--route", "star", "--commit", "majority")
        group.wait("a star", lambda: len({upstream for upstream, _ in group.layout()[1]}) == 1)
        wait_for_writes(group, writers)
        group.set_mode(parsed.binary, "--route", "chain", "--commit", "all")
        tail = group.chain(5)[-1]
        wait_for_writes(group, writers)
        stop_writers(writers)

        pairs = [(key, value_of(key, it.value_len)) for it in measured + writers for key in it.acknowledged]
        right, lost, wrong, examples = check_all(group.client(tail, WAIT_MAX_S), pairs)
    finally:
        group.stop()
    good = right == len(pairs) and ratio <= SENT_RATIO_MAX
    return {"good": good, "acknowledged": len(pairs), "lost": lost, "wrong": wrong, "examples": examples,
            "leader_bytes_per_payload_byte": round(ratio, 3), "writes_paused_ms": paused_ms}


def run(*words):
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise CannotRun(f"{' '.join(words)}: {done.stderr.strip()}")


def throughput(parsed, directory, spaces, route):
    """Returns the megabits of values that a new cluster acknowledges per second."""
    secret = os.path.join(directory, "secret")
    with open(os.open(secret, os.O_WRONLY | os.O_CREAT, 0o600), "w", encoding="ascii") as file:
        file.write(os.urandom(32).hex())
    nodes = ",".join(f"10.0.0.{node}:7000@7100" for node in NODES)

    def server(node):
        flags = ["--join", nodes, "--cluster-secret-file", secret, "--insecure", "yes"]
        flags += ["--route", route, "--commit", parsed.commit, "--election-ms", str(parsed.election_ms)]
        where, prefix = os.path.join(directory, f"{route}-{node}"), ["ip", "netns", "exec", spaces[node]]
        return Server(parsed.binary, where, 7000, flags, prefix, host=f"10.0.0.{node}")

    group = Group({node: server(node) for node in NODES})
    try:
        group.start()
        leader = group.wait("a leader", lambda: group.layout()[0])
        group.wait("all followers", lambda: group.client(leader).ask_all([("SET", "k", 1), ("WAIT", 4, 1000)])[1] == 4)
        writers = start_writers(group, route, [leader] * 8, pinned=True, value_len=4096)
        time.sleep(1)
        before, began = count(writers), time.monotonic()
        time.sleep(parsed.seconds)
        rate = (count(writers) - before) * 4096 * 8 / 1e6 / (time.monotonic() - began)
        stop_writers(writers)
        return round(rate, 1)
    finally:
        group.stop()


def benchmark(parsed, directory):
    """Gives each node a namespace whose one link to a bridge sends at most `--mbit`."""
    spaces = {node: f"strandline-{os.getpid()}-{node}" for node in NODES}
    try:
        run("ip", "link", "add", "hub", "type", "bridge")
        run("ip", "address", "add", "10.0.0.100/24", "dev", "hub")
        run("ip", "link", "set", "hub", "up")
        for node, space in spaces.items():
            run("ip", "netns", "add", space)
            run("ip", "link", "add", f"port{node}", "type", "veth", "peer", "name", "eth0", "netns", space)
            run("ip", "link", "set", f"port{node}", "master", "hub", "up")
            run("ip", "-n", space, "address", "add", f"10.0.0.{node}/24", "dev", "eth0")
            run("ip", "-n", space, "link", "set", "eth0", "up")
            limit = ["rate", f"{parsed.mbit}mbit", "burst", "64kb", "latency", "20ms"]
            run("tc", "-n", space, "qdisc", "add", "dev", "eth0", "root", "tbf", *limit)
        star, chain = (throughput(parsed, directory, spaces, route) for route in ("star", "chain"))
    finally:
        for space in spaces.values():
            subprocess.run(["ip", "netns", "delete", space], capture_output=True, check=False)
    return {"good": chain >= SPEEDUP_MIN * star > 0, "link_mbit_per_s": parsed.mbit, "commit": parsed.commit,
            "star_mbit_per_s": star, "chain_mbit_per_s": chain, "ratio": round(chain / max(star, 0.1), 2)}


def enter_namespace():
    """Restarts this script in an empty network namespace, so that it cannot disturb the host."""
    if os.environ.get("CHAIN_IN_NAMESPACE"):
        return
    if not all(shutil.which(program) for program in ("ip", "tc", "unshare")):
        skip("ip, tc or unshare is not installed")
    if subprocess.run(["unshare", "--net", "true"], capture_output=True, check=False).returncode != 0:
        skip("creating a network namespace needs privileges")
    os.execvpe("unshare", ["unshare", "--net", sys.executable, *sys.argv], os.environ | {"CHAIN_IN_NAMESPACE": "1"})


if __name__ == "__main__":
    options = arguments(__doc__, kill="0,2", cut="2", election_ms=300, mbit=0, commit="majority", seconds=8.0)
    if options.mbit:
        enter_namespace()
    main(benchmark if options.mbit else test, options)
