#!/usr/bin/env python3
"""Runs every operator command on every topology, in plain and with TLS and users.

Each deployment takes the steps of the table `STEPS` in order, while a client writes to all of its
databases. Every acknowledged write is read back after each step. A secure deployment has no plain
port and no user `default`, and its nodes use TLS among themselves.

    operations.py                               all deployments
    operations.py --only sharded-tls,met-plain
"""

import concurrent.futures
import contextlib
import json
import os
import shutil
import ssl
import subprocess
import sys
import threading
import time
import traceback
from typing import NamedTuple

import harness
from harness import Client, Server, ServerError, arguments, free_port, main, value_of
from harness.clients import Router

WAIT_MAX_S = 90
USERS = "user default off\nuser admin on >tide ~* &* +@all\n"


class Topology(NamedTuple):
    # "alone", "listed" in `join`, or "met" by CLUSTER MEET.
    formation: str
    is_sharded: bool = False
    witness: int = 0
    # The named databases, with the options of DATABASE CREATE.
    named: dict = {}


TOPOLOGIES = {
    "sharded": Topology("listed", is_sharded=True, named={"orders": []}),
    "named": Topology("listed", named={"orders": ["NODES", 1, 2, 3], "carts": ["SHARDED"]}),
    "met": Topology("met", is_sharded=True),
    "ordinary": Topology("listed"),
    "witness": Topology("listed", witness=3),
    "standalone": Topology("alone"),
}


def wait_for(what, condition):
    """Here a failed assertion counts as false too."""
    return harness.wait_for(what, condition, WAIT_MAX_S, ignoring=(AssertionError, OSError))


class Deployment:
    """The nodes of one topology, and the ways in which an operator reaches them."""

    def __init__(self, binary, directory, topology, is_secure):
        self.binary, self.directory, self.topology, self.is_secure = binary, directory, topology, is_secure
        self.databases = ["default", *topology.named]
        self.ports = {node: free_port() for node in range(1, 6)}
        self.servers, self.members, self.dead = {}, set(), set()
        self.access, self.tls = [], None
        self.writer = Writer(self)
        os.makedirs(directory)

    def path(self, name):
        return os.path.join(self.directory, name)

    def address(self, node):
        return f"127.0.0.1:{self.ports[node]}"

    @property
    def running(self):
        return sorted(self.members - self.dead)

    @property
    def data_nodes(self):
        return [node for node in self.running if node != self.topology.witness]

    def secure(self):
        self.offline("cluster", "certificates", "--dir", self.path("tls"))
        self.offline("cluster", "certificates", "--dir", self.path("tls"), "--name", "operator")
        with open(self.path("users"), "w") as file:
            file.write(USERS)
        authority, certificate, key = map(self.path, ("tls/authority.pem", "tls/operator.pem", "tls/operator.key"))
        self.access = ["--tls", "--cacert", authority, "--cert", certificate, "--key", key]
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.tls.check_hostname = False
        self.tls.load_verify_locations(authority)
        self.tls.load_cert_chain(certificate, key)

    def start(self, node, *flags, directory=None):
        port, flags = self.ports[node], [str(flag) for flag in flags]
        flags += ["--cluster-enabled", "yes"] if self.topology.is_sharded else []
        flags += ["--witness", "yes"] if node == self.topology.witness else []
        if self.is_secure:
            files = [self.path(f"tls/{it}") for it in ("node.pem", "node.key", "authority.pem")]
            flags += ["--tls-port", str(port), "--aclfile", self.path("users")]
            names = ["--tls-cert-file", "--tls-key-file", "--tls-ca-cert-file"]
            if self.topology.formation != "alone":
                names += ["--cluster-tls-cert", "--cluster-tls-key", "--cluster-tls-ca"]
            flags += [word for pair in zip(names, 2 * files) for word in pair]

        server = self.servers[node] = Server(self.binary, directory or self.path(f"node-{node}"), port, flags)
        server.port = 0 if self.is_secure else port
        server.start()

    def start_joining(self, node, directory=None):
        """Every node gets the same list, whatever has become of the first three."""
        self.start(node, "--join", ",".join(map(self.address, (1, 2, 3))), directory=directory)

    def kill(self, node):
        self.dead.add(node)
        self.servers[node].kill9()

    def connect(self, port, database="default"):
        client = Client(("127.0.0.1", port))
        try:
            if self.is_secure:
                client.socket = self.tls.wrap_socket(client.socket)
                assert (reply := client.ask("AUTH", "admin", "tide")) == "OK", reply
            if database != "default":
                assert (reply := client.ask("SELECT", database)) == "OK", reply
        except BaseException:
            client.close()
            raise
        return client

    def router(self, database):
        return Router(lambda port: self.connect(port, database), lambda: self.ports[self.data_nodes[-1]])

    def ask(self, node, *words):
        with contextlib.closing(self.connect(self.ports[node])) as client:
            reply = client.ask(*words)
        assert not isinstance(reply, ServerError), f"{words} on node {node}: {reply}"
        return reply

    def offline(self, *words, codes=(0,)):
        """Runs a subcommand once, and returns its output."""
        command = [self.binary, *map(str, words)]
        env = os.environ | ({"STRANDLINE_REQUIREPASS": "tide"} if self.is_secure else {})
        done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=WAIT_MAX_S + 10, check=False)
        assert done.returncode in codes, f"{' '.join(command[1:])}: exit {done.returncode}: {done.stdout}{done.stderr}"
        return done.stdout + (done.stderr if done.returncode else "")

    def run(self, *words, through=None, database="default", codes=(0,)):
        """Runs a subcommand that connects to a node."""
        user = "admin" if self.is_secure else "default"
        login = ["--user", user if database == "default" else f"{user}@{database}"]
        login = login if self.is_secure or database != "default" else []
        node = self.address(through or self.running[-1])
        return self.offline(*words, "--node", node, *self.access, *login, codes=codes)

    def change(self, *words, through=None):
        return self.run("cluster", *words, "--seconds", WAIT_MAX_S, through=through)

    def status(self):
        return json.loads(self.ask(self.data_nodes[0], "STATUS"))

    def settle(self, condition=lambda status: True):
        """Waits until all groups have leaders and only voters, and returns the status."""

        def settled():
            status = self.status()
            up = [node["id"] for node in status["nodes"] if node["is_up"] and node["report"]]
            assert status["has_leader"] and not status["moves"] and up == self.running, status["summary"]
            for group in status["groups"]:
                members = [one for one in group["members"] if one["node"] not in self.dead]
                assert all(one["role"] != "learner" and one["state"] == "online" for one in members), group
            assert condition(status), [status["summary"], status["groups"]]
            return status

        return wait_for("the cluster to settle", settled)


class Writer(threading.Thread):
    """Writes numbered keys to every database. All below `count` have been acknowledged."""

    def __init__(self, site):
        super().__init__(daemon=True)
        self.site, self.count, self.is_stopping = site, 0, threading.Event()
        self.has_finished = False

    def run(self):
        routers = {database: self.site.router(database) for database in self.site.databases}
        while not self.is_stopping.wait(0.3):
            keys = [f"key:{self.count + number}" for number in range(2)]
            for database, router in routers.items():
                router.ask_all([("SET", key, value_of(database + key)) for key in keys])
            self.count += len(keys)
        self.has_finished = True

    def check(self):
        """Waits for one more write, and reads all of them back."""
        before = self.count
        wait_for("a write", lambda: self.count > before or self.has_finished)
        keys = [f"key:{number}" for number in range(self.count)]
        for database in self.site.databases:
            found = self.site.router(database).ask_all([("GET", key) for key in keys])
            lost = [key for key, value in zip(keys, found) if value != value_of(database + key)]
            assert not lost, f"database {database} has lost {len(lost)} keys, such as {lost[:3]}"


def form(site):
    if site.is_secure:
        site.secure()

    if site.topology.formation == "alone":
        site.start(1)
    elif site.topology.formation == "listed":
        for node in (1, 2, 3):
            site.start_joining(node)
    else:
        for node, slots in {1: (0, 5460), 2: (5461, 10922), 3: (10923, 16383)}.items():
            site.start(node)
            site.ask(node, "CLUSTER", "ADDSLOTSRANGE", *slots)
        # Node ids follow the order of joining, and the node that is met founds.
        for node, other in ((2, 1), (1, 3)):
            site.ask(node, "CLUSTER", "MEET", "127.0.0.1", site.ports[other])

    site.members = set(site.servers)
    if site.topology.formation != "alone":
        site.settle()
    for name, options in site.topology.named.items():
        site.ask(1, "DATABASE", "CREATE", name, *options)
    site.writer.start()


def status(site):
    """Every node gives the same verdict, as text and as JSON."""

    def is_true(node):
        text = site.run("cluster", "status", through=node)
        summary = json.loads(site.run("cluster", "status", "--json", through=node))["summary"]
        if site.dead:
            assert "down" in text and "All is well" not in text + summary, text + summary
        else:
            assert summary.startswith("All is well") and "All is well" in text and "down" not in text, text + summary
        assert all(site.address(member) in text for member in site.members), text
        return True

    for node in site.running:
        wait_for(f"the status through node {node}", lambda: is_true(node))


def refuse_cluster_commands(site):
    for words in (["init"], ["remove", 1], ["transfer"], ["move", 0, "--to", 1], ["recover"],
                  ["set", "--route", "chain"]):
        output = site.run("cluster", *words, codes=(2,))
        assert "standalone" in output, f"{words}: {output}"


def transfer(site):
    """A node gives up every group that it leads, those of named databases too."""

    def leaders():
        return {group["id"]: group["leader_id"] for group in site.settle()["groups"]}

    def hands_over(has_target):
        # The last group belongs to a named database if there is one.
        groups = site.settle()["groups"]
        old = groups[-1]["leader_id"]
        led = [group for group in groups if group["leader_id"] == old]
        has_all = lambda node: all(any(one["node"] == node for one in group["members"]) for group in led)
        successors = [node for node in site.data_nodes if node != old and has_all(node)] if has_target else []
        to = ["--to", site.address(successors[0])] if successors else []
        # With only one group, any node can be asked.
        through = old if len(groups) > 1 else next(node for node in reversed(site.running) if node != old)
        site.run("cluster", "transfer", *to, through=through)
        now = leaders()
        assert all(now[group["id"]] in (successors[:1] or set(site.running) - {old}) for group in led), now
        return True

    # An election can interfere, but a command that skips a group does so every time.
    for has_target in (False, True):
        wait_for("a transfer", lambda: hands_over(has_target))


def set_mode(site):
    # A change to `commit all` needs every node.
    for route, commit in (("chain", "majority" if site.dead else "all"), ("star", "majority")):
        site.run("cluster", "set", "--route", route, "--commit", commit)
        site.settle(lambda status: all((it["route"], it["commit"]) == (route, commit) for it in status["groups"]))


def move(site):
    groups = [group for group in site.settle()["groups"] if group["slots"]]
    (slot, _), to = groups[0]["slots"][0], groups[-1]
    # A new leader of the source cancels the move, which the exit code 1 reports.
    wait_for("the move", lambda: "moved" in site.run("cluster", "move", slot, "--to", to["id"], codes=(0, 1)))
    site.ask(site.data_nodes[0], "DATABASE", "BALANCE", to["database"], "ON")


def back_up(site):
    target = site.path("backups")
    site.run("backup", "create", "--to", target)
    for words in (["list"], ["verify"], ["prune", "--keep", 1], ["drill", "--temp-dir", site.directory]):
        site.offline("backup", words[0], target, *words[1:])


def export_and_import(site):
    for database in site.databases:
        file, through = site.path(f"{database}.rdb"), site.data_nodes[-1]
        site.run("export", file, through=through, database=database)
        site.run("import", file, "--merge", through=through, database=database)


def add(site):
    node = max(site.servers) + 1
    site.start_joining(node)
    harness.wait_until_joined(lambda *words: site.ask(site.data_nodes[0], *words), node)
    site.members.add(node)
    site.settle()


def remove_running(site):
    """The clients of the removed node may be refused, but learn the outcome of each write."""
    node, errors, is_removed = 1, [], threading.Event()

    def write(database):
        with contextlib.closing(site.connect(site.ports[node], database)) as client:
            while not is_removed.is_set():
                if isinstance(reply := client.ask("INCR", "counter"), ServerError):
                    errors.append(reply.text)
                    time.sleep(0.02)

    # With this timeout, UNKNOWN cannot be the result of a slow disk.
    site.ask(node, "CONFIG", "SET", "write-timeout-ms", 10_000)
    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        clients = [pool.submit(write, database) for database in site.databases[:2] * 2]
        try:
            site.change("remove", node, through=node)
        finally:
            is_removed.set()
        site.members.remove(node)
        site.servers[node].stop()
    for client in clients:
        with contextlib.suppress(OSError):
            client.result()
    assert not [text for text in errors if text.startswith("UNKNOWN")], set(errors)
    site.settle()


def replace_disk(site):
    server = site.servers[4]
    server.kill9()
    shutil.rmtree(server.directory)
    server.start()
    # The data is read through this node after the step.
    site.settle(lambda status: status["summary"].startswith("All is well"))


def kill(site):
    site.kill(2)
    site.settle()


def heal(site):
    """After a rolling restart, and with a short `rebuild-after-ms`, the dead node's copies are rebuilt."""
    for node in site.running:
        site.servers[node].stop()
        site.servers[node].start()
        site.settle()
    site.run("cluster", "set", "--rebuild-after-ms", 1000)

    # The operator has chosen the nodes of the other databases that are not sharded.
    free = [name for name, options in site.topology.named.items() if "NODES" not in options]

    def is_healed(status):
        groups = [it for it in status["groups"] if it["slots"] is not None or it["database"] in free]
        shares = [sum(last - first + 1 for first, last in it["slots"]) for it in groups if it["slots"] is not None]
        is_even = not shares or len(shares) == len(site.running) and max(shares) <= 1.2 * min(shares)
        return is_even and all(sorted(one["node"] for one in it["members"]) == site.running for it in groups)

    site.settle(is_healed)


def remove_dead(site):
    site.change("remove", 2)
    site.members.remove(2)
    site.dead.clear()
    site.settle(lambda status: len(status["nodes"]) == 3 and all(len(it["members"]) == 3 for it in status["groups"]))


def take_last_backup(site):
    site.writer.is_stopping.set()
    site.writer.join()
    site.run("backup", "create", "--to", site.path("last"))


def lose_majority(site):
    """The last node refuses the requests that wait for a leader when it stops, and is then recovered."""
    site.settle(lambda status: all(it["min_match_index"] == it["committed"] for it in status["groups"]))
    site.ask(5, "CONFIG", "SET", "write-timeout-ms", 3_600_000)
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(contextlib.closing(site.connect(site.ports[5]))) for _ in range(3)]
        site.kill(3)
        site.kill(4)
        wait_for("no leaders", lambda: not any(group["leader_id"] for group in site.status()["groups"]))
        for client, command in zip(clients, (["GET", "a"], ["SET", "a", 1], ["EVAL", "return 1", 1, "a"])):
            client.send([command])
        site.run("cluster", "status", codes=(1,))
        site.servers[5].stop()
        replies = [client.reply() for client in clients]
        assert all(repr(reply).startswith(("-CLUSTERDOWN", "-MOVED")) for reply in replies), replies
    site.servers[5].start()

    wait_for("the plan", lambda: "--lost 3,4" in site.run("cluster", "recover", codes=(1,)))
    site.run("cluster", "recover", "--lost", "3,4", "--accept-data-loss")
    for node in (3, 4):
        site.change("remove", node)
    site.members, site.dead = {5}, set()


def restore(site):
    """Checks the directories of the stopped nodes, and starts again from the last backup."""
    for node in site.running:
        site.servers[node].stop()
        for command in ("verify", "repair"):
            site.offline(command, site.servers[node].directory)

    directory = site.path("restored")
    site.offline("restore", site.path("last"), directory)
    site.servers, site.members = {}, {1}
    if is_cluster(site.topology):
        site.start_joining(1, directory)
        site.run("cluster", "init")
    else:
        site.start(1, directory=directory)


def grow_restored(site):
    shutil.rmtree(site.path("node-2"))
    add(site)
    sharded = lambda status: {it["leader_id"] for it in status["groups"] if it["slots"]}
    site.settle(lambda status: sharded(status) in (set(), {1, 2}))


def always(topology):
    return True


def is_cluster(topology):
    return topology.formation != "alone"


def has_slots(topology):
    return topology.is_sharded or ["SHARDED"] in topology.named.values()


def has_planner(topology):
    return topology.is_sharded or bool(topology.named)


# The steps, and the topologies that take each.
STEPS = [
    (form, always),
    (status, always),
    (refuse_cluster_commands, lambda topology: not is_cluster(topology)),
    (set_mode, is_cluster),
    (back_up, always),
    (export_and_import, always),
    (add, is_cluster),
    (move, has_slots),
    (remove_running, is_cluster),
    (replace_disk, is_cluster),
    # Node 2 is dead from here until it is removed.
    (kill, is_cluster),
    (status, is_cluster),
    (set_mode, is_cluster),
    (back_up, is_cluster),
    (export_and_import, is_cluster),
    (add, is_cluster),
    (move, has_slots),
    (heal, has_planner),
    (transfer, is_cluster),
    (remove_dead, is_cluster),
    (transfer, is_cluster),
    (status, is_cluster),
    (take_last_backup, always),
    (lose_majority, is_cluster),
    (restore, always),
    (grow_restored, is_cluster),
]


def operate(name, site):
    """Takes the steps. Returns whether all have succeeded."""
    seconds = []
    try:
        for step in (step for step, applies in STEPS if applies(site.topology)):
            began = time.monotonic()
            step(site)
            site.writer.check()
            seconds.append(f"{step.__name__} {time.monotonic() - began:.1f}")
        print(f"{name} passed; seconds: {', '.join(seconds)}", file=sys.stderr)
        return True
    except Exception:
        logs = "".join(f"--- node {node}\n{server.tail()}\n" for node, server in site.servers.items())
        print(f"{name} FAILED in {step.__name__} after {', '.join(seconds)}\n{traceback.format_exc()}{logs}", file=sys.stderr)
        return False
    finally:
        site.writer.is_stopping.set()
        for server in site.servers.values():
            server.kill9()


def work(parsed, directory):
    sites = {
        f"{name}-{kind}": (topology, kind == "tls") for name, topology in TOPOLOGIES.items() for kind in ("plain", "tls")
    }
    names = parsed.only.split(",") if parsed.only else list(sites)
    sites = {name: Deployment(parsed.binary, os.path.join(directory, name), *sites[name]) for name in names}
    pool = concurrent.futures.ThreadPoolExecutor(parsed.jobs)
    try:
        results = dict(zip(sites, pool.map(operate, sites, sites.values())))
    except SystemExit:
        # After a signal, the threads would keep starting servers, and Python would wait for them.
        for server in [server for site in sites.values() for server in site.servers.values() if server.is_running()]:
            server.process.kill()
        os._exit(3)
    failed = [name for name, has_passed in results.items() if not has_passed]
    return {"deployments": len(results), "failed": failed, "good": not failed}


if __name__ == "__main__":
    main(work, arguments(__doc__, only="", jobs=6))
