#!/usr/bin/env python3
"""Builds the image, and follows the guides with Compose, Kubernetes and TLS clients.

Usage: server/tests/system/containers/run.py PATH/TO/strandline WORK [image] [compose] [kubernetes] [tls]

It needs root and the programs that .ci/steps/containers installs. The directory WORK receives the image, and
a directory with the logs of each check. No registry is used: the given program replaces the build stage of
the Dockerfile, and debootstrap makes the base. CLEAN_ROOT can name an earlier result of debootstrap.
"""

import os
import shutil
import sys
from pathlib import Path

import kubernetes
import sandbox
import tls
from sandbox import ROOT, guide, retry, sh, start

# These defaults of Podman need systemd, or the right to raise limits.
PODMAN = """
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
log_driver = "k8s-file"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
[network]
network_backend = "netavark"
network_config_dir = "/run/networks"
"""


def build_image():
    base = os.environ.get("CLEAN_ROOT")
    if not base:
        base = "base"
        sh("debootstrap --variant=minbase bookworm base")
    sh(f"tar -cC {base} --exclude='*.deb' . | podman import - docker.io/library/debian:bookworm-slim")
    sh(f"""podman build --pull=never --network=host --layers=false --build-context build=../bin \
        -f {ROOT}/server/deploy/Dockerfile --ignorefile {ROOT}/server/deploy/Dockerfile.dockerignore -t strandline {ROOT}""")

    # Kubernetes needs an image whose process holds the namespaces of a pod.
    pause = 'FROM strandline\nENTRYPOINT ["sleep", "infinity"]\nCMD []'
    sh("podman build --pull=never -t pause -f - ../bin", pause)
    names = "docker.io/library/strandline registry.example.com/strandline:0.2.0"
    sh(f"podman tag strandline {names}; rm -f ../images.tar; podman save -m -o ../images.tar {names} pause")
    print("image: built from server/deploy/Dockerfile")


def check_compose():
    sh("podman load -i ../images.tar")
    start("podman system service --time=0 unix:///run/docker.sock")
    os.environ["DOCKER_HOST"] = "unix:///run/docker.sock"
    retry("test -S /run/docker.sock")
    # Podman leaves the schedule of health checks to systemd.
    start("sh -c 'while sleep 2; do podman ps -q | xargs -rn1 podman healthcheck run; done'")
    [script] = guide("deploying.md", "Run with Docker Compose")
    assert sh(script.replace("docker compose", "docker-compose")).endswith("OK")

    password = Path("server/deploy/secrets/password").read_text().strip()
    os.environ.update(PASSWORD=password, REDISCLI_AUTH=password, COMPOSE_FILE="server/deploy/compose.yaml")
    inside = "podman exec strandline-node1-1"
    status = sh(f"{inside} cat /proc/1/status")
    for line in ("Name:\tstrandline", "Uid:\t10001", "CapBnd:\t" + "0" * 16, "NoNewPrivs:\t1", "Seccomp:\t2"):
        assert line in status, status
    sh(f"{inside} grep -E '^[^ ]+ / [^ ]+ ro,' /proc/1/mounts")

    # One of the nodes is the leader when it is killed.
    for node in (1, 2, 3):
        sh(f"docker-compose kill node{node}")
        retry(f"redis-cli -p {7001 + node % 3} set without-{node} value", "OK")
        sh("docker-compose up --detach --wait")

    sh("docker-compose stop")
    assert sh("podman ps --all --format '{{.ExitCode}}'").split() == ["0"] * 3
    sh("docker-compose down && docker-compose up --detach --wait")
    assert sh("redis-cli -p 7001 exists greeting without-{1,2,3}") == "4"
    print("compose: three containers survived the loss of each, stopped cleanly and kept their data")


CHECKS = {"image": build_image, "compose": check_compose, "kubernetes": kubernetes.check, "tls": tls.check}


def run_inside(directory, name):
    os.chdir(directory)
    sandbox.enter()
    if name != "image":
        sh("ip link set lo up")
    shutil.copytree(ROOT / "server/deploy", "server/deploy", ignore=shutil.ignore_patterns("secrets"))
    Path("containers.conf").write_text(PODMAN)
    Path("storage.conf").write_text('[storage]\ndriver="overlay"\nrunroot="/run/storage"\ngraphroot="/var/lib/storage"')
    os.environ.update(CONTAINERS_CONF=f"{directory}/containers.conf", CONTAINERS_STORAGE_CONF=f"{directory}/storage.conf")
    CHECKS[name]()


def main(binary, work, *names):
    work = Path(work).resolve()
    (work / "bin").mkdir(parents=True, exist_ok=True)
    shutil.copy(binary, work / "bin/strandline")
    os.environ["PATH"] = f"{work}/bin:{os.environ['PATH']}"
    for name in names or CHECKS:
        assert name in CHECKS, __doc__
        shutil.rmtree(work / name, ignore_errors=True)
        (work / name).mkdir()
        if sandbox.run_isolated([__file__, "--inside", work / name, name], has_network=name == "image"):
            sys.exit(f"the check `{name}` failed; its logs are in {work / name}")
        shutil.rmtree(work / name)


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    if sys.argv[1] == "--inside":
        run_inside(*sys.argv[2:])
    else:
        main(*sys.argv[1:])
