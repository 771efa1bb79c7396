"""Starts and queries the processes of a cluster."""

import contextlib
import os
import signal
import subprocess
import time

from harness import PEER_PORT_OFFSET, CannotRun, Client, Server, free_port, wait_for

RESUME_MAX_S = 30.0


class Nodes:
    """The servers of one cluster by node id. `nodes` lists the members."""

    def __init__(self, servers):
        self.servers, self.nodes = servers, list(servers)

    def start(self, nodes=None):
        for node in nodes or self.nodes:
            self.servers[node].start()

    def stop(self):
        for server in self.servers.values():
            if server.is_running():
                os.killpg(server.process.pid, signal.SIGCONT)
            server.kill9()

    def client(self, node, timeout=5):
        return Client(self.servers[node].address, timeout=timeout)

    def info(self, node, timeout=5):
        """The fields of INFO replication."""
        text = self.client(node, timeout).ask("INFO", "replication").decode()
        return dict(line.split(":", 1) for line in text.splitlines() if ":" in line)

    def tails(self):
        """Returns the ends of all logs."""
        return " | ".join(server.tail()[-300:] for server in self.servers.values())

    def leader(self, among=None):
        """Waits for a node that reports the leader role and can serve a read."""

        def find():
            for node in among or self.nodes:
                with contextlib.suppress(OSError):
                    if self.info(node, 1).get("role") == "master" and self.client(node, 1).ask("GET", "nothing") is None:
                        return node
            return None

        return self.expect("a leader", find)

    def lead(self, node):
        """Transfers leadership to this node."""

        def leads():
            if (leader := self.leader()) == node:
                return True
            self.client(leader).ask("FAILOVER", "TO", *self.servers[node].address)
            time.sleep(0.2)
            return False

        self.expect(f"node {node} takes the lead", leads)

    def wait_for(self, node):
        self.expect(f"node {node} answers reads", lambda: self.client(node, 2).ask("GET", "nothing") is None)

    def expect(self, what, condition):
        """Waits for a condition without which the test cannot run."""
        return wait_for(what, condition, RESUME_MAX_S, failure=lambda text: CannotRun(f"{text}: {self.tails()}"))


class Cluster(Nodes):
    """`count` nodes on loopback, whose ids follow the order of the `join` list."""

    def __init__(self, binary, directory, tls=False, flags=(), settings=None, count=3):
        self.binary, self.directory, self.settings = binary, directory, settings
        os.makedirs(directory)
        self.more_flags = list(flags)
        self.ports = {node: free_port() for node in range(1, count + 1)}
        self.join = ",".join(f"127.0.0.1:{port}@{port + PEER_PORT_OFFSET}" for port in self.ports.values())

        if tls:
            where = os.path.join(directory, "certificates")
            command = [binary, "cluster", "certificates", "--dir", where]
            made = subprocess.run(command, capture_output=True, text=True, check=False)
            if made.returncode != 0:
                raise CannotRun(f"cluster certificates: {made.stderr.strip()}")
            for flag, name in (("cert", "node.pem"), ("key", "node.key"), ("ca", "authority.pem")):
                self.more_flags += [f"--cluster-tls-{flag}", os.path.join(where, name)]

        super().__init__({node: self.server(node) for node in self.ports})

    def server(self, node):
        """Returns the server of a founder, or of a node that joins when it is started."""
        port = self.ports.get(node) or free_port()
        flags = ["--join", self.join, *self.more_flags]
        return Server(self.binary, os.path.join(self.directory, f"node-{node}"), port, flags, settings=self.settings)

    def wait_until_readable(self):
        for node in self.nodes:
            self.wait_for(node)
