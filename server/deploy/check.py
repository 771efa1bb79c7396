#!/usr/bin/env python3
"""Runs the command lines of the files in this directory without Docker, Kubernetes or systemd.

Usage: server/deploy/check.py PATH/TO/strandline

Each container is imitated by its own network, mount and PID namespace, with the environment of the
Dockerfile, the arguments of the Compose file or the rendered chart, and read-only secrets. The host names
resolve only after the nodes have started. Needs PyYAML, helm, unshare, nsenter, ip, curl and user namespaces.
The checks in server/tests/system/containers/ run real containers.
"""
import itertools
import os
import re
import shlex
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

try:
    import yaml
except ImportError:
    yaml = None

HERE = Path(__file__).resolve().parent
PASSWORD = "tide"
SECRET = "0123456789abcdef" * 2
TIMEOUT_S = 120

# Waits for its network interface, sets up the mounts, and becomes the server with PID 1.
CONTAINER = """
set -e
read -r _
ip link set lo up; ip link set eth0 up; ip address add "$ADDRESS/24" dev eth0
mount -t tmpfs secrets /run; cp -R "$ROOT/run/secrets" /run; mount -o remount,ro,bind /run
exec "$@"
"""

# Values that the chart must refuse, and a part of each error.
MISTAKES = {
    "replicas=2": "at least 3",
    "tls.enabled=true": "enabled",
    "settings.cluster-tls-stage=dial": "needs tls.secret",
    "settings.dir=/tmp": "the chart decides",
    "backup.to=/backups": "backup.claim",
    "metrics.podMonitor=true": "metrics.secret",
}


def sh(command):
    subprocess.run(command, shell=True, check=True, stdout=subprocess.DEVNULL)


def wait_for(description, condition):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"timed out waiting for {description}")
        time.sleep(0.2)


def ask(host, command, port=6379, tls=None):
    """Returns the first line of the reply, or None if the node is unreachable."""
    try:
        with socket.create_connection((host, port), timeout=10) as plain:
            with tls.wrap_socket(plain, server_hostname=host) if tls else plain as connection:
                connection.sendall(f"AUTH {PASSWORD}\r\n{command}\r\n".encode())
                replies = connection.makefile()
                replies.readline()
                return replies.readline().strip()
    except ssl.SSLCertVerificationError:
        raise
    except OSError:
        return None


class Container:
    """Runs `command`. `files` maps paths to contents, and `volumes` maps mount points to directories."""

    numbers = itertools.count(1)

    def __init__(self, work, host, command, environment, files, volumes):
        number = next(self.numbers)
        self.host = host
        self.address = f"10.1.0.{number}"
        root = f"{work}/container-{number}"
        for path, content in files.items():
            Path(root + path).parent.mkdir(parents=True, exist_ok=True)
            Path(root + path).write_text(content)

        # An ordinary user cannot create mount points in /, so the paths are replaced instead.
        def relocate(text):
            return re.sub(r"(?:^|(?<==))/\w+", lambda path: volumes.get(path[0], path[0]), text)

        image = dict(re.findall(r"^ENV (\w+)=(.*)", (HERE / "Dockerfile").read_text(), re.MULTILINE))
        self.environment = {name: relocate(value) for name, value in {**image, **environment}.items()}
        self.environment.update(ADDRESS=self.address, ROOT=root, PATH=os.environ["PATH"])
        command = ["unshare", "-nmpf", "--kill-child", "sh", "-c", CONTAINER, "-", *map(relocate, command)]
        self.process = subprocess.Popen(command, env=self.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

        own = os.readlink("/proc/self/ns/net")
        wait_for("a namespace", lambda: os.readlink(f"/proc/{self.process.pid}/ns/net") != own)
        sh(f"ip link add veth{number} type veth peer name eth0 netns {self.process.pid}")
        sh(f"ip link set veth{number} master bridge0 up")
        self.process.stdin.write(b"\n")
        self.process.stdin.flush()

    def retry(self, *command):
        """Runs a command in the container until it succeeds."""
        enter = ["nsenter", "-t", str(self.process.pid), "-n", "-m", *command]
        succeeds = lambda: subprocess.run(enter, env=self.environment, stdout=subprocess.DEVNULL).returncode == 0
        wait_for(f"`{shlex.join(command)}` on {self.host}", succeeds)

    def finish(self):
        output, _ = self.process.communicate(timeout=TIMEOUT_S)
        assert self.process.returncode == 0, f"{self.host} exited with {self.process.returncode}: {output}"

    def stop(self):
        server = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text()
        os.kill(int(server), signal.SIGTERM)
        self.finish()


def publish_names(work, nodes):
    for node in nodes:
        assert b"ready" in node.process.stdout.readline(), f"{node.host} did not start"
    with open(f"{work}/hosts", "a") as hosts:
        hosts.writelines(f"{node.address} {node.host}\n" for node in nodes)


def check_compose(work):
    services = yaml.safe_load((HERE / "compose.yaml").read_text())["services"]
    nodes = []
    for name, service in services.items():
        environment = {**service["environment"], "STRANDLINE_REQUIREPASS": PASSWORD, "STRANDLINE_CLUSTER_NAME": "check"}
        files = {f"/run/secrets/{secret}": SECRET for secret in service["secrets"]}
        nodes.append(Container(work, name, ["strandline", "serve"], environment, files, {"/data": f"{work}/{name}"}))

    publish_names(work, nodes)
    for node in nodes:
        node.retry(*services[node.host]["healthcheck"]["test"][1:])
        wait_for(f"a write on {node.host}", lambda: ask(node.host, "SET key value") == "+OK")
    for node in nodes:
        node.stop()
    return "compose.yaml: three nodes became healthy, accepted writes and stopped on SIGTERM"


def render(name, values):
    return subprocess.run(
        ["helm", "template", name, HERE / "chart", "--namespace=check", f"--set={values}"], capture_output=True, text=True
    )


class Release:
    """Does for the rendered chart what the controllers and the kubelet would do."""

    def __init__(self, work, name, secrets, tls=None, has_zones=False):
        self.work = work
        self.name = name
        self.secrets = {name: {"password": PASSWORD, "cluster-secret": SECRET, "backup-key": SECRET}, **secrets}
        self.tls = tls
        self.has_zones = has_zones
        self.nodes = []
        self.template = None
        self.port = None

    def apply(self, values, restart=False):
        """Starts the missing pods, runs the Jobs, and waits until all pods pass their probes.

        With `restart`, it first replaces the running pods one at a time.
        """
        rendered = render(self.name, values)
        assert rendered.returncode == 0, rendered.stderr
        documents = list(filter(None, yaml.safe_load_all(rendered.stdout)))
        of_kind = lambda kind: {one["metadata"]["name"]: one["spec"] for one in documents if one["kind"] == kind}
        [(name, spec)] = of_kind("StatefulSet").items()
        assert restart or self.template in (None, spec["template"]), "the change would restart the pods"
        self.template = spec["template"]

        if restart:
            self.restart_each()

        pods = [f"{name}-{ordinal}" for ordinal in range(len(self.nodes), spec["replicas"])]
        started = [self.start(f"{pod}.{spec['serviceName']}.check.svc", self.template["spec"]) for pod in pods]
        publish_names(self.work, started)
        self.nodes += started
        for job_name, job in of_kind("Job").items():
            self.start(job_name, job["template"]["spec"]).finish()

        [container] = self.template["spec"]["containers"]
        ports = {port["name"]: port["containerPort"] for port in container["ports"]}
        self.port = ports[of_kind("Service")[name]["ports"][0]["targetPort"]]
        for node in self.nodes:
            self.await_probes(node)

    def restart_each(self):
        for ordinal, old in reversed(list(enumerate(self.nodes))):
            old.stop()
            hosts = Path(self.work, "hosts")
            hosts.write_text(hosts.read_text().replace(f"{old.address} {old.host}\n", ""))

            new = self.start(old.host, self.template["spec"])
            self.nodes[ordinal] = new
            publish_names(self.work, [new])
            self.await_probes(new)

    def await_probes(self, node):
        [container] = self.template["spec"]["containers"]
        ports = {port["name"]: port["containerPort"] for port in container["ports"]}
        for kind in ("startup", "liveness", "readiness"):
            # The kubelet connects from outside the pod, and does not check its certificate.
            request = container[f"{kind}Probe"]["httpGet"]
            url = f"{request['scheme']}://{node.address}:{ports[request['port']]}{request['path']}"
            wait_for(url, lambda: fetch(url, "--insecure"))

    def start(self, host, spec):
        pod = host.partition(".")[0]
        [container] = spec["containers"]
        zone = f"zone-of-{pod}" if self.has_zones else ""
        fields = {"metadata.name": pod, "metadata.labels['topology.kubernetes.io/zone']": zone}
        environment = {}
        expand = lambda text: re.sub(r"\$\((\w+)\)", lambda name: environment[name[1]], text)
        for variable in container["env"]:
            if "value" in variable:
                value = expand(variable["value"])
            elif reference := variable["valueFrom"].get("secretKeyRef"):
                value = self.secrets[reference["name"]][reference["key"]]
            else:
                value = fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
            environment[variable["name"]] = value

        sources = {"data": {"persistentVolumeClaim": {"claimName": f"data-{pod}"}}}
        sources.update((volume["name"], volume) for volume in spec["volumes"])
        files, volumes = {}, {}
        for mount in container["volumeMounts"]:
            source, path = sources[mount["name"]], mount["mountPath"]
            if "secret" in source:
                secret = self.secrets[source["secret"]["secretName"]]
                files.update((f"{path}/{key}", content) for key, content in secret.items())
            else:
                volumes[path] = f"{self.work}/{source['persistentVolumeClaim']['claimName']}"
                os.makedirs(volumes[path], exist_ok=True)

        command = container.get("command", ["strandline"]) + container.get("args", [])
        return Container(self.work, host, map(expand, command), environment, files, volumes)

    def expect(self, command, reply):
        """Sends a command to each endpoint of the Service."""
        for node in self.nodes:
            wait_for(f"`{command}` on {node.host}", lambda: ask(node.host, command, self.port, self.tls) == reply)

    def stop(self):
        for node in reversed(self.nodes):
            node.stop()


def fetch(url, *flags):
    """Returns the body, which is empty after a failure."""
    return subprocess.run(["curl", "--fail", "--noproxy", "*", "--max-time", "10", *flags, url], capture_output=True).stdout


def tls_secret(directory, hosts=""):
    sh(f"strandline cluster certificates --dir {directory} --host 127.0.0.1 {hosts}")
    files = {"tls.crt": "node.pem", "tls.key": "node.key", "ca.crt": "authority.pem"}
    return {key: Path(directory, name).read_text() for key, name in files.items()}


def check_chart_defaults(work):
    version = subprocess.check_output(["strandline", "--version"], text=True).split()[1]
    assert yaml.safe_load((HERE / "chart/Chart.yaml").read_text())["appVersion"] == version, "update Chart.yaml"
    for values, error in MISTAKES.items():
        assert error in render("mistake", values).stderr, f"the chart accepts {values}"

    release = Release(work, "strandline", {"tls": tls_secret(f"{work}/peer-tls")}, has_zones=True)
    release.apply("")
    release.expect("SET key value", "+OK")
    release.nodes[0].retry("sh", "-c", "strandline cluster status | grep 'zone zone-of-strandline-2'")
    for stage in ("accept", "dial", "complete"):
        release.apply(f"tls.secret=tls,tls.peersOnly=true,settings.cluster-tls-stage={stage}", restart=True)
        release.expect(f"SET key {stage}", "+OK")
    release.stop()
    return "chart: three nodes became healthy, accepted writes, turned on TLS one by one and stopped on SIGTERM"


def check_chart_growth(work):
    hosts = " ".join(f"'*.{name}-strandline-peers.check.svc'" for name in ("grown", "restored"))
    secrets = {
        "tls": tls_secret(f"{work}/tls", hosts),
        "metrics": {"username": "prometheus", "password": "ebb"},
    }
    authority = f"{work}/tls/authority.pem"
    tls = ssl.create_default_context(cafile=authority)
    tls.verify_flags |= ssl.VERIFY_X509_STRICT  # The default since Python 3.13.
    values = "tls.secret=tls,metrics.secret=metrics,metrics.podMonitor=true"
    values += ",backup.to=/backups,backup.claim=backups,backup.encrypted=true"

    grown = Release(work, "grown", secrets, tls)
    grown.apply(f"{values},replicas=1")
    grown.expect("SET first value", "+OK")
    grown.apply(f"{values},replicas=4")
    grown.expect("SET second value", "+OK")
    grown.expect("EXISTS first second", ":2")

    last = grown.nodes[-1]
    assert ask(last.host, "PING", grown.port) != "+PONG", "the Service works without TLS"
    scrape = (f"https://{last.host}:9121/metrics", "--cacert", authority, "--user", "prometheus:ebb")
    wait_for("the metrics of four nodes", lambda: fetch(*scrape).count(b"\nstrandline_node_up{") == 4)
    last.retry("strandline", "backup", "create", "--tls", "--cacert=/run/secrets/tls/ca.crt")
    grown.stop()

    restored = Release(work, "restored", secrets, tls)
    restored.apply(f"{values},restore.from=/backups")
    restored.apply(f"{values},replicas=1")
    restored.expect("EXISTS first second", ":2")
    restored.stop()
    return "chart: one node with TLS grew to four, and its encrypted backup was restored"


def check_unit(work):
    unit = (HERE / "strandline.service").read_text()
    command = re.search(r"^ExecStart=\S+ (.*)", unit, re.MULTILINE)[1]
    command = command.replace("/etc/strandline", work).replace("/var/lib", work)
    Path(work, "strandline.toml").touch()
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"{work}/notify")
        manager.settimeout(TIMEOUT_S)
        server = subprocess.Popen([shutil.which("strandline"), *shlex.split(command)], env={"NOTIFY_SOCKET": f"{work}/notify"})
        assert manager.recv(64) == b"READY=1"
        server.send_signal(signal.SIGHUP)
        assert ask("127.0.0.1", "PING") == "+PONG"
        server.terminate()
        assert server.wait(TIMEOUT_S) == 0
    return "strandline.service: the server reported readiness, survived a reload and stopped"


def main():
    if not yaml:
        return print("skipped: PyYAML is not installed")
    if os.getpid() != 1:
        # As PID 1 of a namespace, this script takes all servers with it when it exits.
        isolate = ["unshare", "-rnmpf", "--mount-proc", "--kill-child"]
        if subprocess.run([*isolate, "ip", "link", "add", "type", "veth"]).returncode != 0:
            return print("skipped: this machine cannot create network namespaces")
        os.execvp("unshare", [*isolate, sys.executable, *sys.argv])

    checks = [check_compose, check_unit]
    if shutil.which("helm"):
        checks += [check_chart_defaults, check_chart_growth]
    else:
        print("skipped: the chart needs helm", flush=True)

    with tempfile.TemporaryDirectory() as work, ThreadPoolExecutor() as pool:
        os.mkdir(f"{work}/bin")
        os.symlink(os.path.abspath(sys.argv[1]), f"{work}/bin/strandline")
        os.environ["PATH"] = f"{work}/bin:{os.environ['PATH']}"
        Path(work, "hosts").write_text("127.0.0.1 localhost\n")
        sh(f"ip link set lo up && mount --bind {work}/hosts /etc/hosts")
        # Without an address of its own, a bridge changes it when containers come and go.
        sh("ip link add bridge0 address 02:00:00:00:00:01 type bridge && ip link set bridge0 up")
        sh("ip address add 10.1.0.254/24 dev bridge0")
        # The checks mostly wait for timers, so they run together.
        for result in pool.map(lambda check: check(work), checks):
            print(result, flush=True)


if __name__ == "__main__":
    main()
