#!/usr/bin/env python3
"""Runs the command lines of the files in this directory without Docker, Kubernetes or systemd.

Usage: deploy/check.py PATH/TO/strandline

Each container is imitated by its own network, mount and PID namespace, with the environment of the
Dockerfile, the arguments of the Compose file or StatefulSet, and a read-only secret. The host names
resolve only after all nodes have started. Needs PyYAML, unshare, nsenter, ip, curl and user namespaces.
"""
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
PASSWORD = "tide"
TIMEOUT_S = 120

# Waits for its network interface, sets up the mounts, and becomes the server with PID 1.
CONTAINER = """
set -e
read -r _
ip link set lo up; ip link set eth0 up; ip address add "$ADDRESS/24" dev eth0
mount -t tmpfs secrets /run; mkdir /run/secrets
echo 0123456789abcdef > /run/secrets/cluster-secret; mount -o remount,ro,bind /run
exec "$@"
"""


def sh(command):
    subprocess.run(command, shell=True, check=True)


def wait_for(description, condition):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"timed out waiting for {description}")
        time.sleep(0.2)


def ask(host, command, port=6379):
    """Returns the first line of the reply, or None if the node is unreachable."""
    try:
        with socket.create_connection((host, port), timeout=10) as connection:
            connection.sendall(f"AUTH {PASSWORD}\r\n{command}\r\n".encode())
            replies = connection.makefile()
            replies.readline()
            return replies.readline().strip()
    except OSError:
        return None


def compose_nodes(yaml):
    """Yields the host name, arguments, environment and health check of each node."""
    for name, service in yaml.safe_load((HERE / "compose.yaml").read_text())["services"].items():
        environment = {**service["environment"], "STRANDLINE_REQUIREPASS": PASSWORD, "STRANDLINE_CLUSTER_NAME": "check"}
        yield name, ["serve"], environment, service["healthcheck"]["test"][1:]


def kubernetes_nodes(yaml):
    """Yields the same as compose_nodes."""
    documents = yaml.safe_load_all((HERE / "kubernetes.yaml").read_text())
    spec = next(one for one in documents if one["kind"] == "StatefulSet")["spec"]
    container = spec["template"]["spec"]["containers"][0]
    pod_name, namespace, password = (variable["name"] for variable in container["env"])
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    requests = [container[f"{kind}Probe"]["httpGet"] for kind in ("startup", "liveness", "readiness")]
    urls = [f"http://127.0.0.1:{ports[request['port']]}{request['path']}" for request in requests]
    probe = ["curl", "--fail", "--fail-early", *urls]
    for pod in (f"strandline-{ordinal}" for ordinal in range(spec["replicas"])):
        arguments = [argument.replace(f"$({pod_name})", pod) for argument in container["args"]]
        arguments = [argument.replace(f"$({namespace})", "default") for argument in arguments]
        yield f"{pod}.{spec['serviceName']}", arguments, {pod_name: pod, password: PASSWORD}, probe


def check_cluster(binary, title, nodes, subnet, port, work):
    image = dict(re.findall(r"^ENV (\w+)=(.*)", (HERE / "Dockerfile").read_text(), re.MULTILINE))
    sh(f"ip link add bridge{subnet} type bridge && ip link set bridge{subnet} up")
    sh(f"ip address add 10.{subnet}.0.254/24 dev bridge{subnet}")
    running = []
    for number, (host, arguments, environment, probe) in enumerate(nodes, 1):
        address, volume = f"10.{subnet}.0.{number}", f"{work}/{host}"
        environment = {**image, **environment, "ADDRESS": address, "PATH": os.environ["PATH"]}
        environment = {name: value.replace("/data", volume) for name, value in environment.items()}
        arguments = [argument.replace("/data", volume) for argument in arguments]
        command = ["unshare", "-nmpf", "--kill-child", "sh", "-c", CONTAINER, "-", binary, *arguments]
        process = subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        own = os.readlink("/proc/self/ns/net")
        wait_for("a namespace", lambda: os.readlink(f"/proc/{process.pid}/ns/net") != own)
        link = f"veth{subnet}-{number}"
        sh(f"ip link add {link} type veth peer name eth0 netns {process.pid}")
        sh(f"ip link set {link} master bridge{subnet} up")
        process.stdin.write(b"\n")
        process.stdin.flush()
        assert b"ready" in process.stdout.readline(), f"{host} did not start"
        running.append((host, address, process, environment, probe))

    with open(f"{work}/hosts", "a") as hosts:
        hosts.writelines(f"{address} {host}\n" for host, address, *_ in running)
    for host, address, process, environment, probe in running:
        command = ["nsenter", "-t", str(process.pid), "-n", *probe]
        is_healthy = lambda: subprocess.run(command, env=environment, capture_output=True).returncode == 0
        wait_for(f"the health check of {host}", is_healthy)
        wait_for(f"a write on {host}", lambda: ask(address, "SET key value", port) == "+OK")
    for host, _, process, *_ in running:
        server = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text()
        os.kill(int(server), signal.SIGTERM)
        assert process.wait(TIMEOUT_S) == 0, f"{host} did not stop cleanly"
    print(f"{title}: three nodes became healthy, accepted writes and stopped on SIGTERM")


def check_unit(binary, work):
    unit = (HERE / "strandline.service").read_text()
    command = re.search(r"^ExecStart=\S+ (.*)", unit, re.MULTILINE)[1]
    command = command.replace("/etc/strandline", work).replace("/var/lib", work)
    Path(work, "strandline.toml").touch()
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"{work}/notify")
        manager.settimeout(TIMEOUT_S)
        server = subprocess.Popen([binary, *shlex.split(command)], env={"NOTIFY_SOCKET": f"{work}/notify"})
        assert manager.recv(64) == b"READY=1"
        server.send_signal(signal.SIGHUP)
        assert ask("127.0.0.1", "PING") == "+PONG"
        server.terminate()
        assert server.wait(TIMEOUT_S) == 0
    print("strandline.service: the server reported readiness, survived a reload and stopped")


def main():
    try:
        import yaml
    except ImportError:
        return print("skipped: PyYAML is not installed")
    if os.getpid() != 1:
        # As PID 1 of a namespace, this script takes all servers with it when it exits.
        isolate = ["unshare", "-rnmpf", "--mount-proc", "--kill-child"]
        if subprocess.run([*isolate, "ip", "link", "add", "type", "veth"]).returncode != 0:
            return print("skipped: this machine cannot create network namespaces")
        os.execvp("unshare", [*isolate, sys.executable, *sys.argv])
    binary = os.path.abspath(sys.argv[1])
    with tempfile.TemporaryDirectory() as work:
        Path(work, "hosts").write_text("127.0.0.1 localhost\n")
        sh(f"ip link set lo up && mount --bind {work}/hosts /etc/hosts")
        check_cluster(binary, "compose.yaml", compose_nodes(yaml), 1, 6379, work)
        # The Service leads to the forward ports.
        check_cluster(binary, "kubernetes.yaml", kubernetes_nodes(yaml), 2, 6380, work)
        check_unit(binary, work)


if __name__ == "__main__":
    main()
