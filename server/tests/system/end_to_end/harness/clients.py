"""The client threads that load a cluster during a scenario and record the replies."""

import threading
import time

from harness import Client, NotYet, ServerError, value_of, wait_for

PIPELINE = 16
# Error prefixes that mean that the command had no effect and can be retried.
RETRIED = ("CLUSTERDOWN", "READONLY", "LOADING", "TRYAGAIN", "MASTERDOWN", "NOREPLICAS", "THROTTLED", "MISCONF")


class Router:
    """Follows redirections, and repeats commands after errors.

    `connect(port)` opens a client, and `first_port()` names the node to ask first. A strict router
    fails for a broken connection, and for any error but TRYAGAIN and CLUSTERDOWN. Any other may
    execute a command twice.
    """

    def __init__(self, connect, first_port, is_strict=False):
        self.connect, self.first_port, self.is_strict, self.clients = connect, first_port, is_strict, {}

    @classmethod
    def strict(cls, server):
        """Returns a strict router that starts at `server`, on loopback and without a login."""
        return cls(lambda port: Client(("127.0.0.1", port)), lambda: server.port, is_strict=True)

    def ask(self, *command):
        return self.ask_all([command])[0]

    def ask_all(self, commands):
        replies, ignoring = {}, () if self.is_strict else (AssertionError, OSError)
        wait_for("replies without errors", lambda: self.attempt(commands, replies), ignoring=ignoring)
        return [replies[at] for at in range(len(commands))]

    def attempt(self, commands, replies):
        batches, error = {self.first_port(): [at for at in range(len(commands)) if at not in replies]}, None
        for _ in range(2):
            redirected = {}
            for port, batch in batches.items():
                for at, reply in zip(batch, self.send(port, [commands[at] for at in batch])):
                    if not isinstance(reply, ServerError):
                        replies[at] = reply
                    elif (error := reply.text).startswith("MOVED"):
                        redirected.setdefault(int(error.rpartition(":")[2]), []).append(at)
                    else:
                        assert not self.is_strict or error.startswith(("TRYAGAIN", "CLUSTERDOWN")), error
            batches = redirected
        if len(replies) < len(commands):
            raise NotYet(error)
        return True

    def send(self, port, batch):
        # A connection that fails is not put back.
        client = self.clients.pop(port, None) or self.connect(port)
        replies = client.ask_all(batch)
        self.clients[port] = client
        return replies


class Writer(threading.Thread):
    """Writes unique keys in pipelined batches.

    It moves to the next node after a failure, and sleeps for `pause_s` after each batch.
    """

    def __init__(self, name, cluster, node, pipeline=PIPELINE, pause_s=0, timeout=3):
        super().__init__(daemon=True)
        self.name, self.cluster, self.node = name, cluster, node
        self.pipeline, self.pause_s, self.timeout = pipeline, pause_s, timeout
        self.number = 0
        self.acknowledged = []
        self.unknown = self.refused = 0
        self.stopped = False

    def run(self):
        while not self.stopped:
            try:
                client = self.cluster.client(self.node, self.timeout)
                while not self.stopped and self.batch(client):
                    time.sleep(self.pause_s)
            except OSError:
                time.sleep(0.005)
            nodes = self.cluster.nodes
            at = nodes.index(self.node) if self.node in nodes else 0
            self.node = nodes[(at + 1) % len(nodes)]

    def batch(self, client):
        keys = [f"{self.name}:{self.number + index}" for index in range(self.pipeline)]
        self.number += self.pipeline
        commands = [("SET", key, value_of(key)) for key in keys]
        client.send(commands)
        refused = False
        done = []
        for key in keys:
            reply = client.reply()
            if reply == "OK":
                done.append(key)
            elif isinstance(reply, ServerError) and reply.text.startswith("UNKNOWN"):
                self.unknown += 1
            else:
                self.refused += 1
                refused = True
        self.acknowledged += done
        if refused:
            time.sleep(0.005)
        return not refused


class SessionClient(threading.Thread):
    """Increments its own counter with numbered session requests. It resends a request with an
    unknown outcome under the same number, so the reply must always equal that number.
    """

    def __init__(self, name, cluster, first):
        super().__init__(daemon=True)
        self.name, self.cluster, self.at = name, cluster, first
        self.number = self.retries = 0
        self.wrong = []
        self.stopped = False
        self.connection = None

    def run(self):
        session = self.ask_until_answered("OPEN")
        while not self.stopped:
            self.number += 1
            reply = self.ask_until_answered("DO", str(session), str(self.number), "INCR", f"counter:{self.name}")
            if reply != self.number:
                self.wrong.append(f"{self.name}: request {self.number} was answered {reply!r}")

    def ask_until_answered(self, *words):
        while True:
            try:
                if self.connection is None:
                    self.connection = self.cluster.client(self.cluster.nodes[self.at], timeout=3)
                reply = self.connection.ask("STRANDLINE", "SESSION", *words)
                if not isinstance(reply, ServerError) or not reply.text.startswith(("UNKNOWN",) + RETRIED):
                    return reply
            except OSError:
                self.connection = None
                self.at = (self.at + 1) % len(self.cluster.nodes)
            self.retries += 1
            time.sleep(0.01)
