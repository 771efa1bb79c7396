#!/usr/bin/env python3
"""Lives the life of a deployment as docs/server/scaling.md tells it, and checks that nothing is lost.

Each machine has its own network namespace and directory. There is no plain port and no user
`default`, and the settings are those of the guide, apart from the trial of a prefix and the ten
minutes before a dead node's replicas are rebuilt. Clients write throughout. Every command and setting
that the operator types must appear in the guide, apart from its numbers.

While the cluster grows from one node to six, BullMQ, Celery, Sidekiq and a store of sessions stay
connected to the first machine, and any error fails the test. `.ci/steps/applications` installs the job
queues; one that is missing is skipped.

The summary has the errors that clients got in the other steps, which stop or lose nodes. Such a step
fails if it does not end, or if writes do not resume after it.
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
import ssl
import subprocess
import sys
import threading
import time

from harness import Client, Server, ServerError, arguments, check_all, main, namespaces, value_of, wait_for

ROOT = pathlib.Path(__file__).resolve().parents[4]
sys.path.insert(0, str(ROOT / "server/tests/system/applications"))

from run import is_installed  # noqa: E402
from steady import Application  # noqa: E402

GUIDE = ROOT / "docs/server/scaling.md"
WAIT_MAX_S = 90
PORT, FORWARD_PORT = 6379, 6380
PASSWORD = "tide"
# The port that each job queue uses.
QUEUES = {"bullmq": PORT, "celery": FORWARD_PORT, "sidekiq": PORT}
# The sessions that exist before the growth.
SESSIONS = 10_000
# The part of all keys that one of six nodes may hold.
SHARE_MAX = 0.6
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
forward-port {FORWARD_PORT}
backup-to {BACKUPS}"""

# A later step replaces this secret.
SECRET = "cluster-secret-file secret-1"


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

    def __init__(self, site, name, database=None, batch=5):
        super().__init__(daemon=True, name=name)
        self.site, self.database, self.batch = site, database, batch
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
            names = [f"{self.name}:{self.sent + number}" for number in range(self.batch)]
            self.sent += len(names)
            client.send(map(self.request, names))
            for name in names:
                if isinstance(reply := client.reply(), ServerError):
                    self.site.errors[reply.text.split()[0]] += 1
                else:
                    self.acknowledged.append(name)
            self.after_batch(client, names)

    def after_batch(self, client, names):
        pass

    def stop(self):
        self.is_stopping.set()
        self.join()


class SessionStore(Writer):
    """Keeps one connection to the first machine, and also reads and renews what it has written."""

    def __init__(self, site, name, port):
        self.client = site.serving[0].connect(port=port)
        super().__init__(site, name)

    def run(self):
        try:
            self.write(self.client)
        except OSError as error:
            self.site.errors[repr(error)] += 1
        self.client.close()

    def after_batch(self, client, names):
        old = self.site.random.choice(self.acknowledged or names)
        replies = client.ask_all([("MGET", old, *names), ("EXPIRE", old, 86400)])
        if replies != [[value_of(name) for name in (old, *names)], 1]:
            self.site.errors[f"wrong replies for {old}: {replies!r:.200}"] += 1


class Site:
    """The operator's own machine, the servers and the application."""

    def __init__(self, binary, directory, seed):
        self.binary, self.directory = os.path.abspath(binary), pathlib.Path(directory)
        self.random = random.Random(seed)
        self.machines, self.writers, self.queues = [], [], []
        # The nodes of the current cluster, and the port that the writers use.
        self.serving, self.client_port = [], PORT
        self.errors = collections.Counter()
        # The settings that all nodes of the current cluster have, beyond those of a single server.
        self.settings = ""
        self.summary = {}

        hosts = " ".join(f"10.0.0.{node}" for node in range(1, 7))
        self.run(f"strandline cluster certificates --dir certificates --host 127.0.0.1 {hosts}")
        self.new_secret("secret-1")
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
        # All machines share the processors of this one, which no node can measure.
        variables = [f"STRANDLINE_REQUIREPASS={PASSWORD}", "STRANDLINE_WRITE_TIMEOUT_MS=10000"]
        return ["env", f"--chdir={directory}", *variables, program, *words[1:]]

    def run(self, command, machine=None):
        print(f"{time.strftime('%T')} {machine.host if machine else ''}$ {command}", file=sys.stderr)
        words = machine.shell(command) if machine else self.shell(command, self.directory)
        result = subprocess.run(words, capture_output=True, text=True, timeout=WAIT_MAX_S)
        assert result.returncode == 0, f"{command}: {result.stdout}{result.stderr}"
        return result.stdout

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
        shares = [group["slots"] for one in status["prefixes"] if one["prefix"] == "sess:" for group in one["groups"]]
        return self.has_all_copies(status) and len(shares) == len(self.serving) and max(shares) <= 1.2 * min(shares)

    def shares(self):
        """Returns the part of all keys that each node holds, or None if a node or a leader has not reported."""
        status = self.serving[0].status()
        has_leaders = all(group["keys"] is not None for group in status["groups"])
        if has_leaders and all(node["report"] for node in status["nodes"]):
            total = sum(group["keys"] for group in status["groups"])
            held = [sum(one["keys"] for one in node["report"]["replicas"]) for node in status["nodes"]]
            return [round(keys / total, 3) for keys in held]

    def wait_until_well(self, machine):
        machine.run("strandline cluster status --wait $ADMIN")

        def is_well():
            status = machine.status()
            return status["summary"].startswith("All is well") and self.has_all_copies(status)

        wait_for(f"machine {machine.node} to report that all is well", is_well)

    def wait_for_writes(self):
        writers = [(one, len(one.acknowledged) + 20) for one in self.writers if one.is_alive()]
        queues = [(one, one.completed() + 2) for one in self.queues]
        for writer, wanted in writers:
            wait_for(f"writes of {writer.name}", lambda: len(writer.acknowledged) >= wanted or not writer.is_alive())
        for queue, wanted in queues:
            wait_for(f"jobs of {queue.name}", lambda: queue.completed() >= wanted)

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
    site.writers += [Writer(site, "sess:a"), Writer(site, "user", batch=1)]

    names = [f"sess:{number}" for number in range(SESSIONS)]
    with contextlib.closing(site.serving[0].connect()) as client:
        assert set(client.ask_all([("SET", name, value_of(name)) for name in names])) == {"OK"}
    site.writers[0].acknowledged.extend(names)


def cluster_of_one(site):
    (first,) = site.serving
    site.settings = f"{join_line(site.serving)}\n{EVERY_NODE}\n{SECRET}"
    first.stop()
    site.start_nodes([first])
    first.run("strandline cluster init $ADMIN")

    site.client_port = FORWARD_PORT
    site.wait_until_well(first)


def applications(site):
    site.writers += [SessionStore(site, f"sess:{port}", port) for port in (PORT, FORWARD_PORT)]
    for name in filter(is_installed, QUEUES):
        url = f"rediss://admin:{PASSWORD}@{site.serving[0].host}:{QUEUES[name]}/0"
        site.queues.append(Application(name, url, str(site.directory / "certificates/authority.pem")))


def three_nodes(site):
    site.settings += "\njoin 10.0.0.1:6379,10.0.0.2:6379,10.0.0.3:6379"
    site.join(2)
    site.join(3)
    site.wait_until_well(site.serving[0])


def six_nodes(site):
    for node in (4, 5, 6):
        site.join(node)
    assert "sess:" in site.serving[0].run("strandline cluster spread $ADMIN")
    site.serving[0].run("strandline cluster spread sess: --trial 1 $ADMIN")

    site.summary["shares"] = shares = wait_for("the reports of all nodes", site.shares)
    assert len(shares) == 6 and max(shares) < SHARE_MAX, f"the nodes hold {shares} of the keys"


def queues_apart_and_back(site):
    site.serving[0].run("strandline cluster spread bull: --until : --trial 1 $ADMIN")
    site.wait_for_writes()
    site.serving[0].run("strandline cluster gather bull: $ADMIN")


def end_of_growth(site):
    for client in [*site.queues, *(one for one in site.writers if isinstance(one, SessionStore))]:
        client.stop()
    site.summary["jobs"] = {queue.name: queue.jobs for queue in site.queues}
    site.queues = []


def named_database(site):
    with contextlib.closing(site.serving[0].connect()) as client:
        assert client.ask(*as_in_guide("database create jobs").split()) == "OK"
    site.writers.append(Writer(site, "job", "jobs"))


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


def removals(site):
    site.serving[0].run("strandline cluster remove 1 $ADMIN")

    *site.serving, last = site.serving
    site.serving[0].run(f"strandline cluster remove {last.node} $ADMIN")
    last.kill9()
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
    site.settings = f"{join_line(machines)}\n{EVERY_NODE}\n{SECRET}"
    site.start_nodes(machines)
    site.serving = machines

    # The writes after the point of the restore are gone on purpose.
    for writer in site.writers:
        kept = set(jobs if writer.database else keys)
        writer.acknowledged = [name for name in writer.acknowledged if name in kept]
    site.writers += [Writer(site, "sess:b"), Writer(site, "later-job", "jobs")]
    site.wait_until_well(machines[0])


def gather(site):
    site.serving[0].run("strandline cluster gather sess: $ADMIN")
    site.wait_until_well(site.serving[0])

    with contextlib.closing(site.serving[-1].connect()) as client:
        assert client.ask("MSET", "sess:last", 1, "user:last", 1) == "OK"


# No client may get an error in these steps.
GROWTH = [applications, three_nodes, six_nodes, queues_apart_and_back, end_of_growth]
STEPS = [one_server, cluster_of_one, *GROWTH, named_database, dead_node, removals]
STEPS += [one_new_address, all_new_addresses, flush_and_restore, rolling_restarts_for_a_new_secret, gather]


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
            assert step not in GROWTH or not errors, f"clients got errors during the growth: {errors}"
        return {"steps": steps, **site.summary, "acknowledged": sum(map(len, site.acknowledged())), "good": True}
    except BaseException:
        for machine in site.serving:
            with contextlib.suppress(OSError, ValueError, TypeError):
                print(f"--- machine {machine.node}: {machine.status()['summary']}", file=sys.stderr)
            if machine.log:
                print(f"--- machine {machine.node}\n{machine.read_log()[-4000:].decode(errors='replace')}", file=sys.stderr)
        raise
    finally:
        for queue in site.queues:
            queue.kill()
        for machine in site.machines:
            machine.kill9()


if __name__ == "__main__":
    options = arguments(__doc__)
    namespaces.enter()
    main(work, options)
