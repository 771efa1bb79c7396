"""Namespaces in which container engines can run without changing the machine, and ways to run commands."""

import os
import re
import subprocess
import sys
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[4]
TIMEOUT_S = 300
CGROUPS = Path("/sys/fs/cgroup")


def sh(script, stdin=None):
    """Runs a script that must succeed, and returns its output."""
    command = ["bash", "-eo", "pipefail", "-c", script]
    result = subprocess.run(command, input=stdin or "", capture_output=True, text=True, timeout=3 * TIMEOUT_S)
    assert result.returncode == 0, f"`{script}` failed:\n{result.stdout}{result.stderr}"
    return result.stdout.strip()


def retry(script, expected=""):
    """Repeats a script until it succeeds with `expected` in its output."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        try:
            output = sh(script)
            assert expected in output, f"`{script}` printed {output!r}, without {expected!r}"
            return output
        except AssertionError:
            if time.monotonic() > deadline:
                raise
        time.sleep(1)


def start(command):
    """Starts a server in the background, with a log in the working directory."""
    with open(f"{command.split()[0]}.log", "a") as log:
        return subprocess.Popen(["bash", "-c", f"exec {command}"], stdout=log, stderr=log)


def guide(page, heading):
    """Returns the code blocks between a heading of a guide and the next one."""
    section = (ROOT / "docs/server" / page).read_text().split(f"# {heading}\n")[1].split("\n##")[0]
    return re.findall(r"^```\w+\n(.*?)^```", section, re.M | re.S)


def own_cgroups():
    """Yields the mount options, the mount point and this process's path for each hierarchy of cgroup v1."""
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers:
            yield controllers, CGROUPS / controllers.removeprefix("name="), path.lstrip("/")


def run_isolated(arguments, has_network):
    """Runs Python in new namespaces, whose processes and mounts end with it. It must call `enter`."""
    groups = [mount / path / f"strandline-{os.getpid()}" for _, mount, path in own_cgroups()]

    def join_groups():
        for group in groups:
            group.mkdir()
            for name in ("cpuset.cpus", "cpuset.mems"):
                if (group / name).exists():
                    (group / name).write_text((group.parent / name).read_text())
            # The group holds a dozen servers. By default, a busy machine would schedule them as one thread.
            if (group / "cpu.shares").exists():
                (group / "cpu.shares").write_text(str(12 * 1024))
            (group / "cgroup.procs").write_text("0")

    namespaces = ["--mount", "--uts", "--ipc", "--pid"] + ["--cgroup"] * bool(groups) + ["--net"] * (not has_network)
    # The shell stays as PID 1, and reaps the processes that the engines leave behind.
    init = ["--fork", "--kill-child", "--mount-proc", "bash", "-c", '"$@"; exit', "-"]
    try:
        return subprocess.call(["unshare", *namespaces, *init, sys.executable, "-u", *arguments], preexec_fn=join_groups)
    finally:
        for group in groups:
            for directory, _, _ in os.walk(group, topdown=False):
                os.rmdir(directory)


def enter():
    """Replaces the directories in which the engines keep their state."""
    sh("mkdir -p var/{lib,log,tmp,cache} && ln -sfn /run var/run && mount --bind var /var")
    sh("mount -t tmpfs run /run && mount -t tmpfs shm /dev/shm")

    # The cgroups of the containers go below our own, so its limits still apply to them.
    hierarchies = list(own_cgroups())
    if hierarchies:
        sh(f"umount -R {CGROUPS} && mount -t tmpfs cgroups {CGROUPS}")
    for options, mount, _ in hierarchies:
        sh(f"mkdir {mount} && mount -t cgroup -o {options} cgroup {mount}")
    sh("mount --make-rshared /")
