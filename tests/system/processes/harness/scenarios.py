"""The fault scenarios of cluster.py.

A scenario is a generator that receives the `Run`. It injects its fault, yields while the fault
lasts, and repairs it when resumed. Optional function attributes configure the cluster:
`settings`, `flags`, `waits`, `prepare` and `clean`.
"""

import os
import shutil
import signal
import subprocess
import time

from harness.nodes import NODES
from harness.clients import SessionClient
from harness import CannotRun, ServerError, check_all, server_text, value_of


class Skipped(Exception):
    """The scenario cannot run on this machine."""


def others(node):
    return [other for other in NODES if other != node]


def sessions(run):
    """Leaders are killed repeatedly while clients retry numbered requests. Each request must be
    executed once, and every retry must get the original reply.
    """
    clients = [SessionClient(f"n{index}", run.cluster, index % len(run.cluster.data)) for index in range(6)]
    for client in clients:
        client.start()
    for _ in range(3):
        time.sleep(0.5)
        killed = run.cluster.leader()
        run.cluster.servers[killed].kill9()
        time.sleep(1.0)
        run.cluster.servers[killed].start()
    yield
    for client in clients:
        client.stopped = True
    for client in clients:
        client.join(timeout=30)
        if client.is_alive():
            run.problems.append(f"{client.name} has no answer after 30 s")
    connection = run.cluster.client(run.cluster.leader(), timeout=30)
    for client in clients:
        found = int(connection.ask("GET", f"counter:{client.name}") or 0)
        # A client with a request in flight may be one ahead.
        expected = (client.number, client.number - 1) if client.is_alive() else (client.number,)
        assert found in expected, f"{client.name} counted {found}, and sent {client.number}"
        assert not client.wrong, client.wrong[:3]
    run.stats["requests"] = sum(client.number for client in clients)
    run.stats["sent_again"] = sum(client.retries for client in clients)


def leader_cut_off(run):
    """The leader and its clients are partitioned from the other nodes."""
    run.minority = run.leader
    run.cluster.isolate(run.leader)
    run.cut_at = time.monotonic()
    yield
    run.healed_at = time.monotonic()
    run.cluster.links.heal()


def leader_cut_off_wait_1(run):
    """Like leader_cut_off, with WAIT 1 after the writes."""
    yield from leader_cut_off(run)


leader_cut_off_wait_1.waits = 1


def leader_killed_follower_lags(run):
    """The leader dies while a slow link keeps one follower far behind. The other follower must
    take over.
    """
    run.cluster.links.slow(bytes_per_s=64 << 10, to=others(run.leader)[:1])
    time.sleep(1.5)
    run.stats["lag_bytes"] = max(
        int(part.split("lag_bytes=")[1].split(",")[0])
        for name, part in run.cluster.info(run.leader).items() if name.startswith("slave"))
    run.began = time.monotonic()
    run.cluster.servers[run.leader].kill9()
    run.cluster.links.slow()
    yield
    run.cluster.servers[run.leader].start()


def slow_links(run):
    """Every link gets 50 ms of delay and a limit of 5 MB/s."""
    run.cluster.links.slow(delay_s=0.05, bytes_per_s=5 << 20)
    yield
    run.cluster.links.heal()


def large_value(key):
    """Derives 15 MiB from a key, in pieces. A single call would hold Python's interpreter lock,
    and thereby stall the relays, for longer than an election timeout.
    """
    return b"".join(value_of(f"{key}:{piece}", 64 << 10) for piece in range(240))


def large_values(run):
    """Each value occupies a 10 MB/s link for 1.5 seconds. This must not cause an election."""
    run.cluster.links.slow(bytes_per_s=10 << 20)
    terms = set(run.cluster.leaders())
    client = run.cluster.client(run.leader, timeout=60)
    done = []
    for number in range(6):
        key = f"large:{number}"
        reply = client.ask("SET", key, large_value(key))
        if reply == "OK":
            done.append(key)
        else:
            run.problems.append(f"{key}: {reply}")
    run.stats["large_values"] = len(done)
    run.stats["elections"] = len(set(run.cluster.leaders()) - terms)
    if run.stats["elections"] or len(done) < 6:
        run.problems.append(f"{len(done)} of 6 large values, {run.stats['elections']} elections")
    run.cluster.links.slow()
    yield
    _, lost, wrong, examples = check_all(client, [(key, large_value(key)) for key in done], chunk=1)
    if lost or wrong:
        run.problems.append(f"large values: {lost} lost, {wrong} wrong: {examples}")


large_values.settings = {"write_timeout_ms": "20000"}


def far_apart(run):
    """The leader is killed in a cluster with a 200 ms round trip and a longer `election-ms`."""
    run.fault_s = 5.0
    run.cluster.servers[run.leader].kill9()
    yield
    run.cluster.servers[run.leader].start()


far_apart.prepare = lambda cluster: cluster.links.slow(delay_s=0.1)
far_apart.settings = {"election_ms": "1500"}


def majority_killed(run):
    """The remaining node must reject both reads and writes."""
    left = others(run.leader)[0]
    for node in others(left):
        run.cluster.servers[node].kill9()
    time.sleep(0.5)
    client = run.cluster.client(left, timeout=10)
    for command in (("GET", "nothing"), ("SET", "minority", "1")):
        reply = client.ask(*command)
        if not isinstance(reply, ServerError):
            raise AssertionError(f"a minority answered {command[0]} with {reply!r}")
    for node in others(left):
        run.cluster.servers[node].start()
    yield


def directory_removed(run):
    """The leader's directory disappears while it runs. It must stop serving, and another node
    must take over. After a restart with an empty directory it recovers from its peers.
    """
    server = run.cluster.servers[run.leader]
    # Rename first, because the server may create files while the tree is being deleted.
    os.rename(server.directory, server.directory + ".removed")
    shutil.rmtree(server.directory + ".removed")
    yield
    run.cluster.leader(others(run.leader))
    client = run.cluster.client(run.leader, timeout=10)
    for command in (("GET", "nothing"), ("SET", "removed", "1")):
        reply = client.ask(*command)
        if not isinstance(reply, ServerError):
            raise AssertionError(f"a node without a directory answered {command[0]} with {reply!r}")
    server.kill9()
    server.start()


def table_corrupt(run):
    """A follower restarts with a flipped bit in a table. It must never serve the corrupt data,
    and must replace its state with a snapshot from the leader.
    """
    cluster, leader = run.cluster, run.leader
    client = cluster.client(leader, 30)
    # Write enough that every node has tables and has trimmed the start of its log.
    for number in range(160):
        client.ask("SET", f"large:{number}", os.urandom(1 << 20))
    node = others(leader)[0]
    server = cluster.servers[node]
    state = server_text.state_dir(server.directory)
    deadline = time.monotonic() + 30
    while not (tables := sorted(name for name in os.listdir(state) if name.endswith(".table"))):
        if time.monotonic() > deadline:
            raise CannotRun("there is no table to corrupt")
        time.sleep(0.1)
    server.kill9()
    with open(os.path.join(state, tables[0]), "r+b") as file:
        file.seek(os.path.getsize(file.name) // 2)
        byte = file.read(1)[0]
        file.seek(-1, os.SEEK_CUR)
        file.write(bytes([byte ^ 0x10]))
    server.start()
    yield
    deadline = time.monotonic() + 60
    replaced, corruption = server_text.STATES_REPLACED, server_text.STATE_CORRUPTION
    while (fields := cluster.info(node))[replaced] == "0" or fields[corruption] != "none":
        if time.monotonic() > deadline:
            run.problems.append(f"the state of node {node} is not replaced: {fields[corruption]}")
            break
        time.sleep(0.1)
    run.stats["states_replaced"] = int(fields[replaced])
    cluster.wait_until_caught_up()


table_corrupt.settings = {"retention_bytes_max": "16mb", "scrub_rate": "1gb"}


def follower_away(run):
    """While one follower is down, the commit index advances but min_match_index does not. The
    follower catches up when it returns.
    """
    cluster, leader = run.cluster, run.leader
    away = others(leader)[0]
    cluster.servers[away].kill9()
    time.sleep(0.3)

    def indexes():
        fields = cluster.info(cluster.leader())
        return int(fields[server_text.COMMITTED]), int(fields[server_text.MIN_MATCH_INDEX])

    committed, min_match = indexes()
    yield
    later_committed, later_min_match = indexes()
    run.stats["committed_moved_by"] = later_committed - committed
    if later_committed <= committed or later_min_match != min_match or min_match >= later_committed:
        run.problems.append(f"indexes {committed}, {min_match} became {later_committed}, {later_min_match}")
    client = cluster.client(cluster.leader())
    replies = client.ask_all([("SET", "waited", "1"), ("WAIT", 1, 1000), ("WAIT", 2, 200)])
    if replies != ["OK", 1, 1]:
        run.problems.append(f"WAIT 1 and WAIT 2 with one away: {replies}")
    cluster.servers[away].start()
    run.after = caught_up


def caught_up(run):
    """Checks that min_match_index catches up and that WAIT for all replicas succeeds."""
    if not run.cluster.wait_until_caught_up():
        run.problems.append("min_match_index does not reach the last entry")
    client = run.cluster.client(run.cluster.leader())
    replies = client.ask_all([("SET", "waited", "2"), ("WAIT", 2, 5000)])
    if replies != ["OK", 2]:
        run.problems.append(f"WAIT 2 with all back: {replies}")


class Traced:
    """Attaches strace to a running server to inject delays or errors."""

    def __init__(self, server, *expressions):
        # strace is outside the server's process group and must be stopped separately.
        command = ["strace", "-f", "-qq", "-o", "/dev/null", "-p", str(server.process.pid)]
        for expression in expressions:
            command += ["-e", expression]
        try:
            self.process = subprocess.Popen(command, stderr=subprocess.PIPE)
        except OSError as error:
            raise Skipped(f"strace: {error}") from None
        time.sleep(0.3)
        if self.process.poll() is not None:
            raise Skipped(f"strace may not trace here: {self.process.stderr.read().decode().strip()}")

    def end(self):
        self.process.send_signal(signal.SIGINT)
        self.process.wait()


def disk_stalls(run):
    """Each durable write of the leader takes three seconds. It must transfer leadership."""
    traced = Traced(run.cluster.servers[run.leader], "trace=pwritev2,fdatasync",
                    "inject=pwritev2,fdatasync:delay_enter=3000000")
    run.fault_s = 4.0
    yield
    run.stats["handed_over"] = run.cluster.leader(others(run.leader)) != run.leader
    if not run.stats["handed_over"]:
        run.problems.append("the leader whose disk stalls still leads")
    traced.end()


disk_stalls.flags = [server_text.SYNC_METHOD_FLAG, "pwritev2"]


def disk_fails(run):
    """Every durable write of the leader fails. Another node must take over."""
    traced = Traced(run.cluster.servers[run.leader], "trace=pwritev2,fdatasync,fsync",
                    "inject=pwritev2,fdatasync,fsync:error=EIO")
    yield
    traced.end()
    run.cluster.servers[run.leader].kill9()
    run.cluster.servers[run.leader].start()


disk_fails.flags = [server_text.SYNC_METHOD_FLAG, "pwritev2"]


def disk_full(run):
    """The leader's disk fills up. It must transfer leadership, and catch up once there is space."""
    run.leader = 1
    run.cluster.lead(1)
    run.began = time.monotonic()
    filler = os.path.join(run.cluster.servers[1].directory, "filler")
    with open(filler, "wb") as file:
        try:
            while True:
                file.write(b"x" * (1 << 20))
                file.flush()
        except OSError:
            pass
    # The WAL notices the full disk only after using up its preallocated segments.
    client = run.cluster.client(2, timeout=30)
    done, deadline = [], time.monotonic() + 60
    while server_text.DISK_FULL not in run.cluster.servers[1].read_log() and time.monotonic() < deadline:
        batch = [f"large:{len(done)}:{index}" for index in range(16)]
        replies = client.ask_all([("SET", key, value_of(key, 32 << 10)) for key in batch])
        done += [key for key, reply in zip(batch, replies) if reply == "OK"]
    run.fault_s = 1.0
    yield
    _, lost, wrong, examples = check_all(client, [(key, value_of(key, 32 << 10)) for key in done], chunk=16)
    if lost or wrong:
        run.problems.append(f"large values: {lost} lost, {wrong} wrong: {examples}")
    run.stats["large_values"] = len(done)
    run.stats["handed_over"] = server_text.DISK_FULL in run.cluster.servers[1].read_log()
    if not run.stats["handed_over"]:
        run.problems.append("the leader whose disk is full still leads")
    os.remove(filler)


def small_disk(cluster):
    """Mounts a small tmpfs for node 1."""
    path = cluster.servers[1].directory
    os.makedirs(path)
    command = ["mount", "-t", "tmpfs", "-o", "size=512m,mode=700", "tmpfs", path]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise Skipped(f"mount is not allowed: {done.stderr.strip()}")


disk_full.prepare = small_disk
disk_full.clean = lambda cluster: subprocess.run(
    ["umount", "-l", cluster.servers[1].directory], check=False, capture_output=True)


def memory_runs_out(run):
    """Free memory is below the configured minimum. The leader must transfer leadership."""
    yield
    logs = [server.read_log() for server in run.cluster.servers.values()]
    run.stats["handed_over"] = sum(log.count(server_text.LOW_MEMORY) for log in logs)
    if not run.stats["handed_over"]:
        run.problems.append("no leader handed over for lack of memory")


def require_huge_free_memory(cluster):
    path = os.path.join(cluster.directory, "settings.toml")
    with open(path, "w", encoding="utf-8") as file:
        file.write('memory-left-min = "1000gb"\n')
    for server in cluster.servers.values():
        server.flags += ["--config", path]


memory_runs_out.prepare = require_huge_free_memory


# All scenarios, by name.
SCENARIOS = {
    fault.__name__: fault
    for fault in (leader_cut_off, leader_cut_off_wait_1, sessions, leader_killed_follower_lags,
                  majority_killed, slow_links, large_values, far_apart, directory_removed, table_corrupt,
                  follower_away, disk_stalls, disk_fails, disk_full, memory_runs_out)
}
