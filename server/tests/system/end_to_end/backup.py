#!/usr/bin/env python3
"""Backs up real servers under load, destroys them, and checks what is restored.

  cluster   three nodes and an S3 server (moto), encrypted: incremental size, random points, a new cluster
  faults    kill -9 of backup, prune and restore; flipped bytes; an unreachable bucket
  sharded   a sharded cluster whose slots move during the backup
  layout    users and databases that change after the last backup

The S3 server is skipped in favour of a directory if moto_server is not installed.
"""

import datetime
import glob
import json
import os
import random
import shutil
import subprocess
import sys
import threading
import time
import urllib.request

import harness
from harness import Server, free_port, value_of, wait_for
from harness.clients import Router
from harness.nodes import Cluster

SLOW = ["--election-ms", "1500"]


class Run:
    """The processes of one scenario."""

    def __init__(self, parsed, directory):
        self.parsed, self.directory, self.servers = parsed, directory, []
        self.random = random.Random(parsed.seed)
        os.makedirs(directory)

    def path(self, name):
        return os.path.join(self.directory, name)

    def serve(self, name, *flags, port=None):
        server = Server(self.parsed.binary, self.path(name), port, [*flags, *harness.PATIENT_FLAGS])
        self.servers.append(server)
        server.start()
        return server

    def cluster(self, count, *flags):
        flags = [*SLOW, *flags, *harness.PATIENT_FLAGS]
        nodes = Cluster(self.parsed.binary, self.path("cluster"), flags=flags, count=count)
        servers = list(nodes.servers.values())
        self.servers += servers
        nodes.start()
        if count == 1:
            self.cli("cluster", "init", "--node", address(servers[0]))
        for server in servers:
            wait_for("a leader", lambda: isinstance(server.connect().ask("DBSIZE"), int))
        return servers

    def found(self, name, *flags):
        """Founds a cluster of an empty node and the restored directory `name`."""
        ports = [free_port(), free_port()]
        common = ["--join", ",".join(f"127.0.0.1:{port}" for port in ports), *SLOW, *flags]
        founder = self.serve(name, *common, port=ports[0])
        joiner = self.serve("joiner", *common, port=ports[1])
        harness.wait_until_joined(founder.connect().ask, 2)
        return founder, joiner

    def spawn(self, *arguments):
        command = [self.parsed.binary, *arguments, "--json"]
        return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)

    def cli(self, *arguments, code=0):
        """Returns the JSON output, or the error message if an error is expected."""
        process = self.spawn(*arguments)
        output, errors = process.communicate()
        assert process.returncode == code, f"{arguments}: exit {process.returncode}: {output} {errors}"
        return json.loads(output) if code == 0 else output + errors

    def destroy(self, *servers):
        for server in servers:
            server.kill9()
            shutil.rmtree(server.directory, ignore_errors=True)


def address(server):
    return f"127.0.0.1:{server.port}"


def digest(server):
    client = server.connect()
    wait_for("a current state", lambda: isinstance(client.ask("DBSIZE"), int))
    return client.ask("DEBUG", "DIGEST")[-16:]


def fill(server, numbers, version=0):
    client, numbers = server.connect(), list(numbers)
    for start in range(0, len(numbers), 200):
        pairs = [(f"key:{n}", value_of(f"{n}:{version}", 1000)) for n in numbers[start:start + 200]]
        assert client.ask("MSET", *(part for pair in pairs for part in pair)) == "OK"


class Load(threading.Thread):
    """Runs `step(n)` for n = 1, 2, ... and records when each started and ended."""

    def __init__(self, step):
        super().__init__(daemon=True)
        self.step, self.times, self.is_stopped, self.error = step, [], False, None
        self.start()

    def run(self):
        try:
            while not self.is_stopped:
                started = time.time()
                self.step(len(self.times) + 1)
                self.times.append((started, time.time()))
        except Exception as error:
            self.error = error

    def advance(self, steps):
        target = len(self.times) + steps
        wait_for("writes", lambda: len(self.times) >= target or self.error)

    def stop(self):
        self.is_stopped = True
        self.join()
        assert self.error is None, self.error


def start_s3(run):
    """Returns the URL of a new bucket, or of a directory if there is no S3 server."""
    if not shutil.which("moto_server"):
        print("skipped: moto_server is not installed, so a directory is used", file=sys.stderr)
        return run.path("backups")
    endpoint = f"http://127.0.0.1:{free_port()}"
    server = Server(None, run.path("s3"))
    server.process = subprocess.Popen(["moto_server", "-p", endpoint.rpartition(":")[2]],
                                      stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, start_new_session=True)
    run.servers.append(server)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    wait_for("the S3 server", lambda: opener.open(urllib.request.Request(f"{endpoint}/bucket", method="PUT")))
    use_endpoint(endpoint)
    return "s3://bucket/prefix"


def use_endpoint(endpoint):
    os.environ.update(AWS_ENDPOINT_URL=endpoint, AWS_ACCESS_KEY_ID="test", AWS_SECRET_ACCESS_KEY="test",
                      AWS_REGION="us-east-1", NO_PROXY="127.0.0.1")


def cluster(run):
    url, keys = start_s3(run), run.parsed.keys
    key = ["--backup-key-file", run.path("key")]
    with open(os.open(key[1], os.O_WRONLY | os.O_CREAT, 0o600), "w") as file:
        file.write(os.urandom(32).hex())
    nodes = run.cluster(3, "--backup-to", url, "--backup-keep", "100", *key)
    create = lambda: run.cli("backup", "create", "--node", address(nodes[1]))
    client = nodes[2].connect()
    wait_for("the first scheduled backup", lambda: client.ask("LASTSAVE") > 0)
    fill(nodes[0], range(keys))
    data_bytes = create()["groups"][0]["table_bytes"]
    fill(nodes[0], run.random.sample(range(keys), keys // 100), version=1)
    incremental = create()
    assert incremental["uploaded_bytes"] < data_bytes / 10, (incremental, data_bytes)

    # Step n appends n to a list, so a restored list shows exactly which steps it includes.
    def step(n):
        assert client.ask("RPUSH", "steps", n) == n

    load = Load(step)
    for _ in range(2):
        load.advance(60)
        create()
    load.advance(60)
    load.stop()
    expected = digest(nodes[0])
    values = lambda server: server.connect().ask("MGET", *(f"key:{n}" for n in range(keys)))
    expected_values = values(nodes[0])
    # The last steps reach the target only through the log archive.
    stopped = time.time()
    archived = lambda: int(client.ask("INFO", "persistence").split(b"backup_archived_time:")[1].split()[0])
    wait_for("the log archive", lambda: archived() > stopped)
    run.destroy(*nodes)

    assert "no key was given" in run.cli("backup", "verify", url, code=3)
    run.cli("backup", "verify", url, *key)
    latest = run.cli("restore", url, run.path("latest"), *key)["groups"][0]
    first_index = incremental["groups"][0]["index"]
    for number in range(run.parsed.points):
        if number % 2:
            at = run.random.randint(first_index, latest["index"])
            # Besides the steps, the log has only a few entries of housekeeping.
            most, least = at - first_index, len(load.times) - (latest["index"] - at)
        else:
            moment = round(run.random.uniform(load.times[0][0], load.times[-1][1]), 3)
            at = datetime.datetime.fromtimestamp(moment, datetime.timezone.utc).isoformat()[:-6] + "Z"
            least = sum(ended < moment for _, ended in load.times)
            most = sum(started <= moment + 0.001 for started, _ in load.times)
        restored = run.cli("restore", url, run.path("point"), "--at", str(at), *key)["groups"][0]
        server = run.serve("point")
        steps = [int(n) for n in server.connect().ask("LRANGE", "steps", 0, -1)]
        assert steps == list(range(1, len(steps) + 1)) and least <= len(steps) <= most, (at, least, most, steps)
        assert number % 2 == 0 or restored["index"] == at
        assert server.connect().ask("DBSIZE") == keys + bool(steps)
        assert values(server) == expected_values, at
        run.destroy(server)

    founder, joiner = run.found("latest")
    assert digest(founder) == digest(joiner) == expected
    assert joiner.connect().ask("SET", "new", "cluster") == "OK"
    founder.kill9()
    founder.start()
    wait_for("the restarted founder", lambda: founder.connect().ask("GET", "new") == b"cluster")
    return {"target": url.partition(":")[0], "data_bytes": data_bytes, "points": run.parsed.points,
            "incremental_bytes": incremental["uploaded_bytes"], "writes_under_backup": len(load.times)}


def faults(run):
    url, keys = run.path("backups"), run.parsed.keys // 4
    server = run.serve("node")
    create = ["backup", "create", "--node", address(server), "--to", url]
    listed = lambda: run.cli("backup", "list", url)["archives"][0]["backups"]

    def kill_during(arguments, victim=None):
        process = run.spawn(*arguments)
        time.sleep(run.random.uniform(0.005, 0.3))
        victim.kill9() if victim else process.kill()
        process.communicate()
        # The lease of a killed process would block the next one for three minutes.
        for lease in glob.glob(f"{url}/*/*/leases/*"):
            os.remove(lease)

    for version in range(run.parsed.kills):
        fill(server, range(keys), version)
        run.cli(*create)
        fill(server, range(keys), -version - 1)
        kill_during(create, server)
        server.start()
        kill_during(["backup", "prune", url, "--keep", "2", "--every", "0", "--yes"])
        kill_during(["restore", url, run.path("partial")])
        if os.path.exists(run.path("partial/RESTORING")):
            assert "unfinished restore" in refusal(run, "partial")
            run.cli("restore", url, run.path("partial"))
        shutil.rmtree(run.path("partial"), ignore_errors=True)
        for backup in listed():
            drilled = run.cli("backup", "drill", url, "--at", backup["name"], "--temp-dir", run.directory)
            assert drilled["groups"][0]["digest"] == backup["digest"]

    run.cli("backup", "prune", url, "--keep", "1", "--every", "0", "--yes")
    objects = [path for path in glob.glob(f"{url}/*/*/*/*") if not path.endswith(".tmp")]
    for path in objects:
        with open(path, "r+b", buffering=0) as file:
            offset = run.random.randrange(os.path.getsize(path))
            byte = os.pread(file.fileno(), 1, offset)
            os.pwrite(file.fileno(), bytes([byte[0] ^ 0x10]), offset)
            assert os.path.basename(path) in run.cli("backup", "verify", url, code=1)
            os.pwrite(file.fileno(), byte, offset)
    assert "is not empty" in run.cli("restore", url, server.directory, code=3)

    use_endpoint(f"http://127.0.0.1:{free_port()}")
    server = run.serve("cut-off", "--backup-to", "s3://bucket")
    client = server.connect()
    assert "reachable" in run.cli("backup", "create", "--node", address(server), code=3)
    assert client.ask("SET", "still", "writable") == "OK"
    wait_for("an event", lambda: b"backup-failed" in server.read_log())
    assert b"rdb_last_bgsave_status:err" in client.ask("INFO", "persistence")
    assert client.ask("CONFIG", "SET", "backup-to", run.path("other")) == "OK"
    assert client.ask("BGSAVE") == "Background saving started"
    wait_for("a backup", lambda: client.ask("LASTSAVE") > 0)
    return {"kills": 3 * run.parsed.kills, "flipped_objects": len(objects)}


def refusal(run, name, *flags):
    try:
        run.serve(name, *flags)
    except harness.CannotRun as error:
        return str(error)
    raise AssertionError(f"{name} was opened")


def sharded(run):
    url, flags = run.path("backups"), ["--cluster-enabled", "yes"]
    nodes = run.cluster(3, *flags)
    harness.wait_for_slots(nodes)
    router, clients = Router.strict(nodes[0]), [node.connect() for node in nodes]
    load = Load(lambda n: router.ask("SET", f"{{tag{n % 8}}}{n}", n))
    slots = [clients[0].ask("CLUSTER", "KEYSLOT", f"tag{n}") for n in range(8)]
    names = [client.ask("CLUSTER", "MYID") for client in clients]
    moves = Load(lambda n: clients[0].ask("CLUSTER", "SETSLOT", slots[n % 8], "NODE", names[n % 3]))
    load.advance(100)
    moves.advance(4)
    acknowledged = len(load.times)
    created = run.cli("backup", "create", "--node", address(nodes[2]), "--to", url)
    moves.stop()
    load.stop()
    run.destroy(*nodes)

    restored = run.cli("restore", url, run.path("restored"))["groups"]
    assert len(restored) == len(created["groups"]) == 3
    assert "must found a cluster" in refusal(run, "restored")
    founder, _ = run.found("restored", *flags)
    router = Router.strict(founder)
    for n in range(1, acknowledged + 1):
        assert router.ask("GET", f"{{tag{n % 8}}}{n}") == b"%d" % n, n
    assert all(router.ask("SET", f"new:{n}", n) == "OK" for n in range(50))
    assert b"cluster_slots_assigned:16384" in founder.connect().ask("CLUSTER", "INFO")
    return {"acknowledged": acknowledged, "moves": len(moves.times)}


def layout(run):
    url, flags = run.path("backups"), ["--cluster-enabled", "yes"]
    node, = run.cluster(1, *flags, "--backup-to", url)
    harness.wait_for_slots([node])
    client = node.connect()
    assert client.ask("ACL", "SETUSER", "former", "on", ">secret") == "OK"
    assert client.ask("DATABASE", "CREATE", "scratch") == "OK"
    wait_for("the first scheduled backup", lambda: client.ask("LASTSAVE") > 0)
    wait_for("a backup of both groups", lambda: len(glob.glob(f"{url}/*/*/backups/*.json")) >= 2)
    assert client.ask("DATABASE", "DROP", "scratch") == "OK"
    assert client.ask("ACL", "DELUSER", "former") == 1
    assert client.ask("ACL", "SETUSER", "current", "on", ">secret") == "OK"
    # A clean shutdown archives the log once more.
    node.stop()
    run.destroy(node)

    assert len(run.cli("restore", url, run.path("restored"))["groups"]) == 1
    founder, _ = run.found("restored", *flags)
    users = lambda: sorted(founder.connect().ask("ACL", "USERS"))
    wait_for("the users at the end of the archive", lambda: users() == [b"current", b"default"])
    return {}


def work(parsed, directory):
    summary = {}
    for scenario in (cluster, faults, sharded, layout):
        if scenario.__name__ not in parsed.only.split(","):
            continue
        run, started = Run(parsed, os.path.join(directory, scenario.__name__)), time.monotonic()
        try:
            summary[scenario.__name__] = scenario(run) | {"seconds": round(time.monotonic() - started, 1)}
        except BaseException:
            for server in run.servers[-4:]:
                print(f"{server.directory}: {server.tail()}", file=sys.stderr)
            raise
        finally:
            run.destroy(*run.servers)
    return {"good": True, **summary}


if __name__ == "__main__":
    harness.main(work, harness.arguments(__doc__, only="cluster,faults,sharded,layout", keys=8000, points=10, kills=2))
