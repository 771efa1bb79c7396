#!/usr/bin/env python3
"""Keeps the state of Ray's head node in three nodes, and kills the leader while Ray writes.

A driver creates named actors and entries of Ray's key-value store. Through a forward port, with or
without shards, the head must not notice the failover. Through the Sentinel port it is connected to
the leader, and Ray does not reconnect, so it must be restarted as KubeRay would do. In each case a
restarted head must have everything that was acknowledged, and reach the actors, which have kept running.

--only takes a comma-separated list of forward, shards and sentinel.
"""

import contextlib
import importlib.util
import itertools
import os
import secrets
import subprocess
import sys
import tempfile

HERE = os.path.dirname(os.path.abspath(__file__))
sys.path.insert(0, os.path.join(HERE, "..", "end_to_end"))

import harness
from harness.nodes import Cluster
from run import process_group

WAYS = ("forward", "shards", "sentinel")
RUN_MAX_S = 600
# The number of actors that are created before the failover, and again after it.
ACTORS = 2
# What the driver prints for each acknowledgement.
ACTOR, ENTRY = "created an actor", "stored an entry"
NODE_FLAGS = ("--block", "--node-ip-address=127.0.0.1", "--object-store-memory=80000000", "--num-cpus=0",
              "--min-worker-port=0", "--max-worker-port=0", "--disable-usage-stats")
ENVIRONMENT = {
    "RAY_AUTH_MODE": "token",
    "RAY_AUTH_TOKEN": secrets.token_hex(),
    "RAY_external_storage_namespace": "test",
    "RAY_gcs_rpc_server_reconnect_timeout_s": str(RUN_MAX_S),
}


def drive(address, record=None):
    """Creates actors and entries for ever, or checks those that the output in the file `record` names."""
    import ray
    from ray.experimental import internal_kv

    @ray.remote(num_cpus=0, resources={"worker": 1}, lifetime="detached")
    class Counter:
        value = 0

        def next(self):
            self.value += 1
            return self.value

    ray.init(address=address, namespace="test", log_to_driver=False, _node_ip_address="127.0.0.1")
    if record:
        for number in range(count_of(ENTRY, record)):
            assert internal_kv._internal_kv_get(f"key-{number}") == b"%d" % number, f"entry {number} is lost"
        for number in range(count_of(ACTOR, record)):
            assert ray.get(ray.get_actor(f"actor-{number}").next.remote()) == 2, f"actor {number} has restarted"
        return

    entries = itertools.count()
    for number in itertools.count():
        call = Counter.options(name=f"actor-{number}").remote().next.remote()
        for entry in entries:
            internal_kv._internal_kv_put(f"key-{entry}", b"%d" % entry)
            print(ENTRY, flush=True)
            if ray.wait([call], timeout=0.002)[0]:
                break
        assert ray.get(call) == 1
        print(ACTOR, flush=True)


def count_of(line, record):
    with open(record, encoding="utf-8") as file:
        return file.read().count(line)


def await_more_actors(driver, record):
    def has_advanced():
        assert driver.poll() is None, "the driver has ended"
        return count_of(ACTOR, record) >= wanted

    wanted = count_of(ACTOR, record) + ACTORS
    harness.wait_for("Ray creates more actors", has_advanced)


def leader_of_ray(cluster, is_sharded):
    """Returns the node that leads the group with Ray's actors."""
    if not is_sharded:
        return cluster.leader()
    client = cluster.client(1)
    slot = client.ask("CLUSTER", "KEYSLOT", "RAYtest@ACTOR")
    port = next(leader[1] for first, last, leader, *_ in client.ask("CLUSTER", "SLOTS") if first <= slot <= last)
    return next(node for node in cluster.nodes if cluster.ports[node] == port)


def survive(cluster, way, ports, log):
    address = f"127.0.0.1:{harness.free_port()}"
    driver_command = [sys.executable, __file__, "drive", address]
    victim = leader_of_ray(cluster, way == "shards")
    port = next(port for node, port in ports.items() if node != victim)
    environment = os.environ | ENVIRONMENT | {"RAY_REDIS_ADDRESS": f"127.0.0.1:{port}"}

    def run(command, **options):
        return process_group(command, RUN_MAX_S, **{"env": environment, "stdout": log, "stderr": log} | options)

    @contextlib.contextmanager
    def ray_node(*flags):
        def has_started():
            assert process.poll() is None, "Ray has ended"
            with open(log.name, "rb") as file:
                return b"Ray runtime started" in file.read()[start:]

        start = os.path.getsize(log.name)
        with run([sys.executable, "-u", "-m", "ray.scripts.scripts", "start", *NODE_FLAGS, *flags]) as process:
            harness.wait_for("Ray starts", has_started)
            yield

    # The paths of Ray's sockets must be short.
    with tempfile.TemporaryDirectory(prefix="ray-", ignore_cleanup_errors=True) as files, \
            contextlib.ExitStack() as worker:
        head = "--head", f"--port={address.split(':')[1]}", "--include-dashboard=false", f"--temp-dir={files}"
        with ray_node(*head):
            worker.enter_context(ray_node(f"--address={address}", '--resources={"worker": 1000}'))
            with open(os.path.join(files, "record"), "wb") as record, run(driver_command, stdout=record) as driver:
                await_more_actors(driver, record.name)
                # Starting Ray can keep a small machine busy enough for an election.
                if way != "shards":
                    cluster.lead(victim)
                cluster.servers[victim].kill9()
                if way != "sentinel":
                    await_more_actors(driver, record.name)

        # Ray would otherwise take the worker on the same machine for a head that is still running.
        os.remove(os.path.join(files, "ray_current_cluster"))
        with ray_node(*head), run([*driver_command, record.name]) as driver:
            assert driver.wait() == 0, "the restarted head lacks some of its state"
        return {"actors": count_of(ACTOR, record.name), "entries": count_of(ENTRY, record.name)}


def try_way(binary, way, directory):
    cluster = Cluster(binary, directory, flags=["--cluster-enabled", "yes"] if way == "shards" else [])
    ports = {node: harness.free_port() for node in cluster.nodes}
    for node, server in cluster.servers.items():
        server.flags += ["--sentinel-port" if way == "sentinel" else "--forward-port", str(ports[node])]

    with open(os.path.join(directory, "ray.log"), "a+b") as log:
        try:
            cluster.start()
            subprocess.run([binary, "cluster", "status", "--wait", "--node", f"127.0.0.1:{cluster.ports[1]}"],
                           stdout=log, stderr=log, check=True)
            return survive(cluster, way, ports, log)
        except AssertionError:
            log.seek(0)
            print(log.read().decode(errors="replace")[-6000:], cluster.tails(), sep="\n", flush=True)
            raise
        finally:
            cluster.stop()


def work(parsed, directory):
    if not importlib.util.find_spec("ray"):
        harness.skip("Ray is not installed")
    ways = parsed.only.split(",")
    if unknown := set(ways) - set(WAYS):
        raise harness.CannotRun(f"unknown ways {sorted(unknown)}; there are {list(WAYS)}")
    return {"good": True, **{way: try_way(parsed.binary, way, os.path.join(directory, way)) for way in ways}}


if __name__ == "__main__":
    if sys.argv[1:2] == ["drive"]:
        drive(*sys.argv[2:])
    else:
        harness.main(work, harness.arguments(__doc__, only=",".join(WAYS)))
