#!/usr/bin/env python3
"""Fills and empties the disks of one server, of three nodes and of three sharded nodes.

Each node has a small file system of its own. A round writes until a write is refused, checks that
reads work and that the node reports why, removes data, and waits until writes resume. The rounds
differ in who fills the disk, in how the data is removed, and in when all processes are killed.
Every acknowledged write that was not removed must be there at the end of each round.

`tests/api/full_disk.rs` does the same with the library.
"""

import concurrent.futures
import contextlib
import os
import subprocess
import sys
import time

from harness import PATIENT_FLAGS, Server, ServerError, arguments, main, skip, value_of, wait_for, wait_for_slots
from harness.nodes import Cluster

VALUE_LEN = 16 << 10
PIPELINE = 16
# The batches that must be accepted after a round, and before another program fills the disk.
RESUMED_BATCHES = 8
PRELOADED_BATCHES = 80
# After these errors a command was not executed, or can be repeated without harm.
RETRIED = ("TRYAGAIN", "CLUSTERDOWN", "THROTTLED", "READONLY", "UNKNOWN")
# The reason that a leader logs when it transfers leadership.
HANDOVER = b"its disk is full"


@contextlib.contextmanager
def mounted(path, parsed):
    os.makedirs(path)
    size, image = f"{parsed.megabytes}m", path + ".image"
    steps = {
        "tmpfs": [["mount", "-t", "tmpfs", "-o", f"size={size},mode=700", "tmpfs", path]],
        "ext4": [["truncate", "-s", size, image], ["mkfs.ext4", "-q", "-m0", "-b4096", image],
                 ["mount", "-o", "loop", image, path], ["rmdir", path + "/lost+found"]],
    }
    for command in steps[parsed.file_system]:
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            skip(f"mount is not allowed: {done.stderr.strip()}")
    try:
        yield
    finally:
        subprocess.run(["umount", "-l", path], check=False)


def is_error(reply, codes):
    return isinstance(reply, ServerError) and reply.text.startswith(codes)


class Run:
    """The servers of one setup, and the writes that they have acknowledged."""

    def __init__(self, servers, is_sharded):
        self.servers, self.is_sharded = servers, is_sharded
        self.batches = []  # the acknowledged keys of each batch, which share a slot
        self.number = self.acknowledged = 0
        self.clients = {}

    def restart(self):
        for client in self.clients.values():
            client.close()
        for server in self.servers:
            server.kill9()
        for server in self.servers:
            server.start()
        if self.is_sharded:
            wait_for_slots(self.servers)
        self.clients = {server.port: server.connect() for server in self.servers}

    def leader(self):
        """Returns the leader of an unsharded cluster, or None during an election."""
        leads = lambda server: b"role:master" in self.clients[server.port].ask("INFO", "replication")
        return next(filter(leads, self.servers), None)

    def ask_all(self, commands, port=None):
        """Sends commands for one slot. Follows redirections and outlasts elections."""
        port, replies = port or self.servers[0].port, [None] * len(commands)
        left = list(range(len(commands)))

        def attempt():
            nonlocal port, left
            # The disks fill at different times. A follower that the others leave behind refuses reads.
            if not self.is_sharded:
                port = (self.leader() or self.servers[0]).port
            for at, reply in zip(left, self.clients[port].ask_all([commands[at] for at in left])):
                replies[at] = reply
                if is_error(reply, "MOVED"):
                    port = int(reply.text.rpartition(":")[2])
            left = [at for at in left if is_error(replies[at], (*RETRIED, "MOVED"))]
            return not left

        attempt() or attempt() or wait_for(f"{commands[0][0]} is answered: {replies[left[0]]}", attempt)
        return replies

    def write(self, count):
        """Writes batches until one is refused, and returns whether none was."""
        for _ in range(count):
            self.number += 1
            keys = [f"{{{self.number}}}:{index}" for index in range(PIPELINE)]
            replies = self.ask_all([("SET", key, value_of(key, VALUE_LEN)) for key in keys])
            accepted = [key for key, reply in zip(keys, replies) if reply == "OK"]
            self.batches += [accepted] if accepted else []
            self.acknowledged += len(accepted)

            refusals = [reply for reply in replies if reply != "OK"]
            assert all(is_error(reply, "MISCONF the disk is full") for reply in refusals), refusals
            if refusals:
                return False
        return True

    def reports_full(self, server):
        return b"aof_last_write_status:err" in self.clients[server.port].ask("INFO", "persistence")

    def fill(self):
        """Writes until the refusals last. Early ones end when flushes and trims have freed space."""

        def is_full():
            assert not self.write(2000), "nothing was refused"
            time.sleep(0.3)
            return not self.write(1) and any(map(self.reports_full, self.servers))

        wait_for("the disk stays full", is_full)
        self.check()

    def take_free_space(self, servers):
        """Fills the volumes to the last byte, as another program would."""
        for server in servers:
            with open(os.path.join(server.directory, "filler"), "ab", buffering=0) as file:
                for size in (1 << 20, 4096, 1):
                    with contextlib.suppress(OSError):
                        while file.write(b"x" * size):
                            pass

    def remove(self, command, batches):
        """Removes keys with `command`, each behind a write that may be refused."""
        for keys in batches:
            pairs = [(("SET", key, "x"), (command[0], key, *command[1:])) for key in keys]
            replies = self.ask_all([one for pair in pairs for one in pair])
            assert not any(isinstance(reply, ServerError) for reply in replies[1::2]), replies
        self.batches = [keys for keys in self.batches if keys not in batches]

    def flush_all(self):
        def flush_every_node():
            # A full node may get its slots back only after the nodes that lead them have flushed.
            replies = [client.ask("FLUSHALL") for client in self.clients.values()]
            assert all(reply == "OK" or is_error(reply, RETRIED) for reply in replies), replies
            return all(reply == "OK" for reply in replies)

        if self.is_sharded:
            wait_for("every node accepts FLUSHALL", flush_every_node)
        else:
            assert (reply := self.ask_all([("FLUSHALL",)])) == ["OK"], reply
        self.batches = []

    def check(self):
        for keys in self.batches:
            for key, found in zip(keys, self.ask_all([("GET", key) for key in keys])):
                assert found == value_of(key, VALUE_LEN), f"{key} was acknowledged, and is now {found!r:.60}"

    def resume(self):
        """Waits until every node has space without a client's help, and writes again."""
        wait_for("no node reports a full disk", lambda: not any(map(self.reports_full, self.servers)))
        wait_for("writes resume", lambda: self.write(RESUMED_BATCHES))
        self.check()
        for server in self.servers:
            assert server.is_running(), server.tail()
            with contextlib.suppress(FileNotFoundError):
                os.remove(os.path.join(server.directory, "filler"))


def killed_while_full(run):
    run.fill()
    run.restart()
    run.check()
    run.remove(["DEL"], run.batches[::2])


def expired(run):
    run.fill()
    run.remove(["PEXPIRE", 1], run.batches)


def filled_by_another_program(run):
    wait_for("data is loaded", lambda: run.write(PRELOADED_BATCHES))
    assert run.ask_all([("RPUSH", "queue", "job")]) == [1]
    run.take_free_space(run.servers)
    run.fill()
    run.take_free_space(run.servers)
    run.restart()
    assert run.ask_all([("LPOP", "queue")]) == [b"job"]
    run.remove(["UNLINK"], run.batches)


def flushed(run):
    run.fill()
    run.flush_all()


def killed_while_reclaiming(run):
    flushed(run)
    run.restart()


def one_node_full(run):
    wait_for("data is loaded", lambda: run.write(PRELOADED_BATCHES))
    run.take_free_space(run.servers[-1:])
    wait_for("the other nodes continue", lambda: run.write(PRELOADED_BATCHES // 2))
    run.check()
    run.flush_all()


def leader_full(run):
    wait_for("data is loaded", lambda: run.write(PRELOADED_BATCHES))
    leader = wait_for("a node leads", run.leader)
    handovers = leader.read_log().count(HANDOVER)
    run.take_free_space([leader])
    wait_for("another node leads", lambda: run.write(RESUMED_BATCHES) and run.leader() not in (None, leader))
    assert leader.read_log().count(HANDOVER) > handovers, "the leader has not given its full disk as the reason"
    run.check()
    run.flush_all()


def run_setup(name, parsed, directory):
    """Returns the number of acknowledged writes, and what went wrong."""
    rounds = [killed_while_full, expired, filled_by_another_program, flushed, killed_while_reclaiming]
    if name == "server":
        servers = [Server(parsed.binary, directory, flags=PATIENT_FLAGS[:2])]
    else:
        flags = [*PATIENT_FLAGS, *(["--cluster-enabled", "yes"] if name == "sharded" else [])]
        servers = list(Cluster(parsed.binary, directory, flags=flags).servers.values())
        rounds += [one_node_full, leader_full] if name == "cluster" else [one_node_full]

    run, step = Run(servers, name == "sharded"), "start"
    with contextlib.ExitStack() as stack:
        for server in servers:
            stack.enter_context(mounted(server.directory, parsed))
            stack.callback(server.kill9)
        try:
            run.restart()
            for one in rounds:
                step, started = one.__name__, time.monotonic()
                one(run)
                run.resume()
                print(f"{name}: {step}: {time.monotonic() - started:.1f} s", file=sys.stderr)
        except (AssertionError, OSError) as error:
            for server in servers:
                print(f"{name}: {server.tail()}", file=sys.stderr)
            return run.acknowledged, [f"{name}: {step}: {error!r:.500}"]
    return run.acknowledged, []


def work(parsed, directory):
    # The setups run side by side, because they spend most of their time waiting.
    with concurrent.futures.ThreadPoolExecutor() as pool:
        run = lambda name: run_setup(name, parsed, os.path.join(directory, name))
        results = list(pool.map(run, parsed.setups.split(",")))

    problems = [problem for _, problems in results for problem in problems]
    return {"acknowledged": sum(count for count, _ in results), "problems": problems, "good": not problems}


if __name__ == "__main__":
    main(work, arguments(__doc__, megabytes=64, file_system="tmpfs", setups="server,cluster,sharded"))
