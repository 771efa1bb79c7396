"""Machines on one switch, made of network namespaces. It needs no privileges.

The test itself runs in a namespace that holds the switch, and has the address 10.0.255.254.
"""

import os
import subprocess
import sys

from . import skip

UNSHARE = ["unshare", "--user", "--map-root-user", "--net"]
# Set in the process that runs inside the namespaces.
MARK = "INSIDE_TEST_NETWORK"
SWITCH = "ip link add name switch type bridge && ip address add 10.0.255.254/16 dev switch && ip link set switch up"


def enter():
    """Executes the script again in a network of its own, or skips it if the system has none."""
    if os.environ.get(MARK):
        subprocess.run(f"ip link set lo up && {SWITCH}", shell=True, check=True)
        return

    os.environ["PATH"] += ":/usr/sbin:/sbin"
    trial = f"{SWITCH} && ip link add name a type veth peer name b && nsenter --net=/proc/self/ns/net true"
    if subprocess.run(" ".join(UNSHARE) + f" sh -c '{trial}'", shell=True, capture_output=True).returncode:
        skip("it needs user and network namespaces, bridge and veth devices, unshare, nsenter and ip")
    os.execvpe(UNSHARE[0], [*UNSHARE, sys.executable, *sys.argv], os.environ | {MARK: "1"})


class Interface:
    """The network of one machine. A command that starts with `prefix` runs on that machine."""

    def __init__(self, name, host):
        # The namespace lasts until this process exits and thereby closes the pipe.
        command = ["unshare", "--net", "sh", "-c", "echo; exec cat"]
        self.holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.holder.stdout.readline()
        self.prefix = ["nsenter", f"--net=/proc/{self.holder.pid}/ns/net"]

        cable = f"ip link add name {name} type veth peer name eth0 netns {self.holder.pid}"
        subprocess.run(f"{cable} && ip link set {name} master switch up", shell=True, check=True)
        self._run("ip link set lo up && ip link set eth0 up")
        self.set_host(host)

    def set_host(self, host):
        self._run(f"ip address flush dev eth0 && ip address add {host}/16 dev eth0")

    def unplug(self):
        """Makes the machine silent. Its peers get neither an answer nor a reset."""
        self._run("ip link set eth0 down")

    def _run(self, script):
        subprocess.run([*self.prefix, "sh", "-c", script], check=True)
