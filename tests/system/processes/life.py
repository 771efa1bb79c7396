#!/usr/bin/env python3
"""Lives the life of a deployment as docs/guides/scaling.md tells it, and checks that nothing is lost.

Each machine has its own network namespace and directory. There is no plain port and no user
`default`, and the timeouts have their default values, apart from the ten minutes before a dead node's
replicas are rebuilt. Clients write throughout, except during the switch to the sharded cluster.
Every command and setting that the operator types must appear in the guide, apart from its numbers.

The summary has the errors that clients got in each step. They do not fail the test, because a slow
machine causes timeouts. A step fails if it does not end, or if writes do not resume after it.
"""

import collections
import contextlib
import datetime
import json
import os
import pathlib
import random
import re
import shlex
import shutil
import signal
import ssl
import subprocess
import sys
import threading
import time

from harness import Client, Server, ServerError, arguments, check_all, main, namespaces, value_of, wait_for

GUIDE = pathlib.Path(__file__).resolve().parents[3] / "docs/guides/scaling.md"
WAIT_MAX_S = 90
PORT, FORWARD_PORT = 6379, 6380
PASSWORD = "tide"
ADMIN = "--tls --cacert authority.pem --user admin"
# The guide's name for the directory that all machines share.
BACKUPS = "/mnt/backups"

EVERY_MACHINE = f"""\
dir data
bind *
port 0
tls-port {PORT}
tls-cert-file node.pem
tls-key-file node.key
tls-ca-cert-file authority.pem
tls-auth-clients no
user default off
user admin on >PASSWORD ~* &* +@all"""

EVERY_NODE = f"""\
cluster-tls-cert node.pem
cluster-tls-key node.key
cluster-tls-ca authority.pem
forward-port {FORWARD_PORT}"""

SHARDED = f"cluster-enabled yes\nbackup-to {BACKUPS}"


def join_line(machines):
    return "join " + ",".join(f"{machine.host}:{PORT}" for machine in machines)


def as_in_guide(text):
    """Returns `text`, after checking that the guide shows each of its lines."""
    shape = lambda words: re.sub(r"\d+", "0", re.sub(r"(\s|\\)+", " ", words))
    guide = shape(GUIDE.read_text())
    for line in text.splitlines():
        assert shape(line) in guide, f"{GUIDE.name} does not show: {line}"
    return text


class Machine(Server):
    """A machine with its files and its server."""

    def __init__(self, site, node):
        super().__init__(site.binary, site.directory / f"machine-{node}", PORT, host=f"10.0.0.{node}")
        self.site, self.node = site, node
        self.interface = namespaces.Interface(f"machine{node}", self.host)

        self.directory.mkdir()
        for name in ("authority.pem", "node.pem", "node.key"):
            shutil.copy(site.directory / "certificates" / name, self.directory)
        for secret in site.directory.glob("secret-*"):
            shutil.copy(secret, self.directory)
        self.configure(EVERY_MACHINE)

    def read_log(self):
        # The server shares the file's position, so reading must not move it.
        return pathlib.Path(f"/proc/self/fd/{self.log.fileno()}").read_bytes()

    def configure(self, lines):
        with open(self.directory / "strandline.conf", "a") as file:
            print(self.site.fill_in(as_in_guide(lines)), file=file)

    def shell(self, command):
        """Returns the arguments that run a command of the guide on this machine."""
        return [*self.interface.prefix, *self.site.shell(command, self.directory)]

    def command(self):
        return self.shell("strandline serve strandline.conf")

    def run(self, command):
        return self.site.run(command, self)

    def move_to(self, host):
        self.host = host
        self.interface.set_host(host)

    def connect(self, timeout=WAIT_MAX_S, port=PORT, database=None):
        client = Client((self.host, port), timeout, self.site.tls)
        reply = client.ask("AUTH", f"admin@{database}" if database else "admin", PASSWORD)
        if reply != "OK":
            client.close()
            raise ConnectionError(f"AUTH: {reply}")
        return client

    def status(self):
        with contextlib.closing(self.connect()) as client:
            return json.loads(client.ask("STATUS"))


class Writer(threading.Thread):
    """Writes numbered keys, or pushes numbered jobs, and never repeats a request."""

    def __init__(self, site, name, database=None):
        super().__init__(daemon=True, name=name)
        self.site, self.database = site, database
        self.acknowledged = []
        self.sent = 0
        self.is_stopping = threading.Event()
        self.start()

    def request(self, name):
        return ("RPUSH", "waiting", name) if self.database else ("SET", name, value_of(name))

    def run(self):
        while not self.is_stopping.wait(0.02):
            # Like a load balancer, it chooses any machine that is in service.
            machine = self.site.random.choice(self.site.serving)
            with contextlib.suppress(OSError):
                with contextlib.closing(machine.connect(2, self.site.client_port, self.database)) as client:
                    self.write(client)

    def write(self, client):
        while not self.is_stopping.wait(0.02):
            names = [f"{self.name}:{self.sent + number}" for number in range(5)]
            self.sent += len(names)
            client.send(map(self.request, names))
            for name in names:
                if isinstance(reply := client.reply(), ServerError):
                    self.site.errors[reply.text.split()[0]] += 1
                else:
                    self.acknowledged.append(name)

    def stop(self):
        self.is_stopping.set()
        self.join()


class Site:
    """The operator's own machine, the servers and the application."""

    def __init__(self, binary, directory, seed):
        self.binary, self.directory = os.path.abspath(binary), pathlib.Path(directory)
        self.random = random.Random(seed)
        self.machines, self.writers, self.importer = [], [], None
        # The nodes of the current cluster, and the port that the application uses.
        self.serving, self.client_port = [], PORT
        self.errors = collections.Counter()
        # The settings that all nodes of the current cluster have, beyond those of a single server.
        self.settings = ""

        hosts = " ".join(f"10.0.0.{node}" for node in range(1, 7))
        self.run(f"strandline cluster certificates --dir certificates --host 127.0.0.1 {hosts}")
        self.serving = [self.new_machine(1)]
        # The certificate does not name the machines that are added or moved later.
        self.tls = ssl.create_default_context(cafile=self.directory / "certificates/authority.pem")
        self.tls.check_hostname = False

    def new_machine(self, node):
        self.machines.append(Machine(self, node))
        return self.machines[-1]

    def new_secret(self, name):
        self.run(f"sh -c 'umask 077; head -c 32 /dev/urandom | base64 > {name}'")

    def fill_in(self, text):
        return text.replace("PASSWORD", PASSWORD).replace(BACKUPS, str(self.directory / "backups"))

    def shell(self, command, directory):
        words = shlex.split(self.fill_in(as_in_guide(command)).replace("$ADMIN", as_in_guide(ADMIN)))
        program = self.binary if words[0] == "strandline" else words[0]
        return ["env", f"--chdir={directory}", f"STRANDLINE_REQUIREPASS={PASSWORD}", program, *words[1:]]

    def run(self, command, machine=None):
        print(f"{time.strftime('%T')} {machine.host if machine else ''}$ {command}", file=sys.stderr)
        words = machine.shell(command) if machine else self.shell(command, self.directory)
        result = subprocess.run(words, capture_output=True, text=True, timeout=WAIT_MAX_S)
        assert result.returncode == 0, f"{command}: {result.stdout}{result.stderr}"

    def start_nodes(self, machines):
        for machine in machines:
            machine.configure(self.settings)
            machine.start()

    def join(self, node):
        machine = self.new_machine(node)
        self.start_nodes([machine])
        wait_for(f"the id of machine {node}", lambda: machine.status()["node_id"])
        self.serving = [*self.serving, machine]

    def restart_each(self, settings):
        for machine in self.serving:
            machine.configure(settings)
            machine.stop()
            machine.start()
            self.wait_until_well(machine)

    def has_all_copies(self, status):
        addresses = {f"{machine.host}:{PORT}" for machine in self.serving}
        nodes = {node["id"] for node in status["nodes"] if node["address"] in addresses}

        def is_whole(group):
            is_copy = lambda one: (one["role"], one["state"]) == ("voter", "online") and one["node"] in nodes
            return len(group["members"]) == min(3, len(nodes)) and all(map(is_copy, group["members"]))

        is_at_rest = status["groups"] and not status["moves"]
        return len(nodes) == len(addresses) and is_at_rest and all(map(is_whole, status["groups"]))

    def is_balanced(self):
        status = self.serving[0].status()
        slots = [group["slots"] for group in status["groups"] if group["slots"] is not None]
        shares = [sum(last - first + 1 for first, last in ranges) for ranges in slots]
        return self.has_all_copies(status) and len(shares) == len(self.serving) and max(shares) <= 1.2 * min(shares)

    def wait_until_well(self, machine):
        machine.run("strandline cluster status --wait $ADMIN")

        def is_well():
            status = machine.status()
            return status["summary"].startswith("All is well") and self.has_all_copies(status)

        wait_for(f"machine {machine.node} to report that all is well", is_well)

    def wait_for_writes(self):
        for writer in (writer for writer in self.writers if not writer.is_stopping.is_set()):
            wanted = len(writer.acknowledged) + 20
            wait_for(f"writes of {writer.name}", lambda: len(writer.acknowledged) >= wanted)

    def acknowledged(self):
        """Returns the keys and the jobs that have been acknowledged so far."""
        of = lambda database: [name for one in self.writers if one.database == database for name in one.acknowledged[:]]
        return of(None), of("jobs")

    def check(self, keys, jobs):
        with contextlib.closing(self.serving[-1].connect(port=self.client_port)) as client:
            _, lost, wrong, examples = check_all(client, ((key, value_of(key)) for key in keys))
        assert (lost, wrong) == (0, 0), f"of {len(keys)} keys, {lost} are lost and {wrong} wrong: {examples}"

        if jobs:
            with contextlib.closing(self.serving[-1].connect(port=self.client_port, database="jobs")) as client:
                found = [job.decode() for job in client.ask("LRANGE", "waiting", 0, -1)]
            assert len(set(found)) == len(found), "a job is duplicated"
            assert set(jobs) <= set(found), f"jobs are lost: {sorted(set(jobs) - set(found))[:5]}"


def one_server(site):
    site.serving[0].start()
    site.writers += [Writer(site, name) for name in ("a", "b")]


def three_nodes(site):
    first, *new = machines = [*site.serving, site.new_machine(2), site.new_machine(3)]
    site.settings = f"{join_line(machines)}\n{EVERY_NODE}"
    site.start_nodes(new)
    first.stop()
    site.start_nodes([first])

    site.serving, site.client_port = machines, FORWARD_PORT
    site.wait_until_well(first)


def shards(site):
    # This cluster also has a secret, which a later step replaces.
    site.new_secret("secret-1")
    machines = [site.new_machine(node) for node in (4, 5, 6)]
    site.settings = f"{join_line(machines)}\n{EVERY_NODE}\n{SHARDED}\ncluster-secret-file secret-1"
    site.start_nodes(machines)
    machines[0].run("strandline cluster status --wait $ADMIN")

    log = site.directory / "import.log"
    command = machines[0].shell("strandline import rediss://admin:PASSWORD@10.0.0.1:6379 --follow $ADMIN")
    with open(log, "w") as file:
        site.importer = subprocess.Popen(command, stdout=file, stderr=file)
    wait_for("the import", lambda: "following" in log.read_text() or site.importer.poll() is not None)
    site.wait_for_writes()

    for writer in site.writers:
        writer.stop()
    site.importer.send_signal(signal.SIGINT)
    assert site.importer.wait(WAIT_MAX_S) == 0 and "all are equal" in log.read_text(), log.read_text()
    for machine in site.serving:
        machine.kill9()
    site.serving = machines
    site.writers += [Writer(site, name) for name in ("c", "d")]


def job_queue(site):
    with contextlib.closing(site.serving[0].connect()) as client:
        assert client.ask(*as_in_guide("database create jobs").split()) == "OK"
    site.writers.append(Writer(site, "job", "jobs"))


def fourth_node(site):
    site.join(7)
    wait_for("equal shares", site.is_balanced)


def dead_node(site):
    # Only this wait is shorter than by default, which is ten minutes.
    site.serving[0].run("strandline cluster set --rebuild-after-ms 3000 $ADMIN")
    # The node with the lowest id also runs the planner.
    dead, *site.serving = site.serving
    dead.interface.unplug()
    dead.kill9()
    shutil.rmtree(dead.directory)
    wait_for("three copies and equal shares without an operator", site.is_balanced)
    site.serving[0].run("strandline cluster set --rebuild-after-ms 600000 $ADMIN")


def replacement(site):
    site.join(8)
    site.serving[0].run("strandline cluster remove 1 $ADMIN")
    wait_for("equal shares", site.is_balanced)
    site.wait_until_well(site.serving[0])


def rolling_restarts_for_a_new_secret(site):
    site.new_secret("secret-2")
    for machine in site.serving:
        shutil.copy(site.directory / "secret-2", machine.directory)
    site.restart_each("cluster-other-secret-file secret-2")
    site.restart_each("cluster-secret-file secret-2\ncluster-other-secret-file secret-1")
    site.restart_each('cluster-other-secret-file ""')
    for directory in [site.directory, *(machine.directory for machine in site.serving)]:
        os.remove(directory / "secret-1")


def one_new_address(site):
    machine = site.serving[-1]
    machine.stop()
    machine.move_to(f"10.0.1.{machine.node}")
    machine.start()
    site.wait_until_well(machine)


def all_new_addresses(site):
    for machine in site.serving:
        machine.kill9()
        machine.move_to(f"10.0.2.{machine.node}")
    for machine in site.serving:
        machine.configure(join_line(site.serving))
        machine.start()
    site.wait_until_well(site.serving[0])


def flush_and_restore(site):
    keys, jobs = site.acknowledged()
    with contextlib.closing(site.serving[1].connect(port=FORWARD_PORT)) as client:
        assert client.ask("FLUSHALL") == "OK"
        assert client.ask("GET", keys[0]) is None
    site.wait_for_writes()
    for writer in site.writers:
        writer.stop()

    logs = b"".join(machine.read_log() for machine in site.serving).decode()
    first = min(re.findall(r'^(\S+)Z +INFO audit command="flushall" user="admin"', logs, re.I | re.M))
    before = datetime.datetime.fromisoformat(first) - datetime.timedelta(milliseconds=1)

    def is_archived():
        with contextlib.closing(site.serving[0].connect()) as client:
            archived_s = re.search(rb"backup_archived_time:(\d+)", client.ask("INFO", "persistence"))[1]
        return int(archived_s) > before.replace(tzinfo=datetime.timezone.utc).timestamp()

    wait_for("the log to be archived", is_archived)
    for machine in site.serving:
        machine.kill9()

    machines = [site.new_machine(node) for node in (9, 10, 11)]
    machines[0].run(f"strandline restore {BACKUPS} data --at {before.isoformat(timespec='milliseconds')}Z")
    site.settings = f"{join_line(machines)}\n{EVERY_NODE}\n{SHARDED}"
    site.start_nodes(machines)
    site.serving = machines

    # The writes after the point of the restore are gone on purpose.
    for writer in site.writers:
        kept = set(jobs if writer.database else keys)
        writer.acknowledged = [name for name in writer.acknowledged if name in kept]
    site.writers += [Writer(site, "e"), Writer(site, "later-job", "jobs")]
    site.wait_until_well(machines[0])


STEPS = [one_server, three_nodes, shards, job_queue, fourth_node, dead_node, replacement]
STEPS += [rolling_restarts_for_a_new_secret, one_new_address, all_new_addresses, flush_and_restore]


def work(parsed, directory):
    site, steps = Site(parsed.binary, directory, parsed.seed), {}
    try:
        for step in STEPS:
            began = time.monotonic()
            step(site)
            site.wait_for_writes()
            site.check(*site.acknowledged())

            errors, site.errors = site.errors, collections.Counter()
            steps[step.__name__] = {"seconds": round(time.monotonic() - began, 1), **errors}
            print(time.strftime("%T"), "==", step.__name__, steps[step.__name__], file=sys.stderr)
        return {"steps": steps, "acknowledged": sum(map(len, site.acknowledged())), "good": True}
    except BaseException:
        for machine in site.serving:
            with contextlib.suppress(OSError, ValueError, TypeError):
                print(f"--- machine {machine.node}: {machine.status()['summary']}", file=sys.stderr)
            if machine.log:
                print(f"--- machine {machine.node}\n{machine.read_log()[-4000:].decode(errors='replace')}", file=sys.stderr)
        raise
    finally:
        if site.importer:
            site.importer.kill()
        for machine in site.machines:
            machine.kill9()


if __name__ == "__main__":
    options = arguments(__doc__)
    namespaces.enter()
    main(work, options)
