"""Starts, partitions and queries the processes of a cluster."""

import contextlib
import os
import signal
import subprocess
import time

from harness import CannotRun, Client, NotYet, Server, free_port, server_text, wait_for
from harness.proxy import Proxy

NODES = (1, 2, 3)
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

    def wait_until_caught_up(self):
        """Waits until every node has the leader's whole log. Returns false on timeout."""

        def is_caught_up():
            fields = self.info(self.leader())
            return fields[server_text.MIN_MATCH_INDEX] == fields[server_text.LAST]

        with contextlib.suppress(NotYet):
            return wait_for("all nodes have the log", is_caught_up, RESUME_MAX_S, ignoring=(), failure=NotYet)
        return False

    def expect(self, what, condition):
        """Waits for a condition without which the test cannot run."""
        return wait_for(what, condition, RESUME_MAX_S, failure=lambda text: CannotRun(f"{text}: {self.tails()}"))


class Cluster(Nodes):
    """`count` nodes on loopback, with a proxy on each directed link.

    If `is_plain` is set there are no proxies.
    """

    def __init__(self, binary, directory, witness=0, tls=False, is_plain=False, flags=(), settings=None, count=3):
        self.binary, self.directory, self.settings = binary, directory, settings
        os.makedirs(directory)
        self.witness, self.is_plain, self.more_flags = witness, is_plain, list(flags)
        # Two more nodes can join later.
        self.ports = {node: free_port() for node in range(1, count + 3)}
        self.peer_ports = {node: free_port() for node in self.ports}
        self.proxies = {}
        self.certificates = None
        if tls:
            self.certificates = os.path.join(directory, "certificates")
            ids = ",".join(map(str, self.ports))
            command = [binary, "cluster", "certificates", "--dir", self.certificates, "--nodes", ids]
            made = subprocess.run(command, capture_output=True, text=True, check=False)
            if made.returncode != 0:
                raise CannotRun(f"cluster certificates: {made.stderr.strip()}")

        founders = range(1, count + 1)
        listed = lambda node: ",".join(self.entry(other, node) for other in founders)
        super().__init__({node: self.server(node, ["--cluster", listed(node)]) for node in founders})

    @property
    def data(self):
        return tuple(node for node in self.nodes if node != self.witness)

    def entry(self, other, seen_from=None):
        peer_port = self.peer_ports[other]
        if seen_from is not None and other != seen_from and not self.is_plain:
            proxy = Proxy(("127.0.0.1", peer_port))
            self.proxies[seen_from, other] = proxy
            peer_port = proxy.port
        role = "+witness" if other == self.witness else ""
        return f"{other}=127.0.0.1:{self.ports[other]}@{peer_port}{role}"

    def server(self, node, flags):
        flags = ["--node-id", str(node), *flags, *self.more_flags]
        if self.certificates:
            for flag, name in (("cert", f"node-{node}.pem"), ("key", f"node-{node}.key"), ("ca", "authority.pem")):
                flags += [f"--cluster-tls-{flag}", os.path.join(self.certificates, name)]
        where = os.path.join(self.directory, f"node-{node}")
        return Server(self.binary, where, self.ports[node], flags, settings=self.settings)

    def wait_until_readable(self):
        for node in self.data:
            self.wait_for(node)

    def isolate(self, node):
        for pair, proxy in self.proxies.items():
            if node in pair:
                proxy.cut()

    def slow(self, delay_s=0.0, bytes_per_s=0, to=None):
        """Slows all links, or only those to the nodes in `to`."""
        for (_, target), proxy in self.proxies.items():
            if to is None or target in to:
                proxy.slow(delay_s, bytes_per_s)

    def heal(self):
        for proxy in self.proxies.values():
            if proxy.is_cut or proxy.delay_s or proxy.bytes_per_s:
                proxy.heal()

    def leaders(self):
        """Returns the nodes that led in each term, according to their logs."""
        led = {}
        for node, server in self.servers.items():
            for log in server.logs:
                log.seek(0)
                for term in server_text.ELECTED.findall(log.read()):
                    led.setdefault(int(term), set()).add(node)
        return led
