"""The client threads that load a cluster during a scenario and record the replies."""

import threading
import time

from harness import ServerError, value_of

PIPELINE = 16
# Error prefixes that mean that the command had no effect and can be retried.
RETRIED = ("CLUSTERDOWN", "READONLY", "LOADING", "TRYAGAIN", "MASTERDOWN", "NOREPLICAS", "THROTTLED", "MISCONF")


class Writer(threading.Thread):
    """Writes unique keys in pipelined batches.

    A `pinned` writer never leaves its node. The others move to the next node after a failure. If
    `waits` is set, a write counts as acknowledged only when WAIT reports that many replicas.
    """

    def __init__(self, name, cluster, node, pinned=False, waits=0, value_len=100):
        super().__init__(daemon=True)
        self.name, self.cluster, self.node = name, cluster, node
        self.pinned, self.waits, self.value_len = pinned, waits, value_len
        self.number = 0
        self.acknowledged = []
        self.unknown = self.refused = 0
        self.stopped = False
        self.times = []  # (time acknowledged, number of writes, time sent) for each batch

    def run(self):
        while not self.stopped:
            try:
                client = self.cluster.client(self.node, timeout=3)
                while not self.stopped:
                    if not self.batch(client):
                        break
            except OSError:
                time.sleep(0.005)
            if not self.pinned:
                nodes = self.cluster.nodes
                at = nodes.index(self.node) if self.node in nodes else 0
                self.node = nodes[(at + 1) % len(nodes)]

    def batch(self, client):
        keys = [f"{self.name}:{self.number + index}" for index in range(PIPELINE)]
        self.number += PIPELINE
        commands = [("SET", key, value_of(key, self.value_len)) for key in keys]
        if self.waits:
            commands.append(("WAIT", self.waits, 1000))
        sent = time.monotonic()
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
        if self.waits:
            reply = client.reply()
            if not isinstance(reply, int) or reply < self.waits:
                done = []
        self.acknowledged += done
        if done:
            self.times.append((time.monotonic(), len(done), sent))
        if refused:
            time.sleep(0.005)
        return not refused or self.pinned


class RegisterClient(threading.Thread):
    """Reads and writes a few registers through one node and records the history for the
    linearizability checker. Each value is written once.
    """

    def __init__(self, name, cluster, node, registers=4):
        super().__init__(daemon=True)
        self.name, self.cluster, self.node = name, cluster, node
        self.registers = registers
        self.history = []  # (key, kind, value, called, answered)
        self.stopped = False

    def run(self):
        number = 0
        while not self.stopped:
            try:
                client = self.cluster.client(self.node, timeout=3)
                while not self.stopped:
                    number += 1
                    self.operate(client, number)
                    time.sleep(0.003)
            except OSError:
                time.sleep(0.02)

    def operate(self, client, number):
        key = f"register:{(number // 2) % self.registers}"
        called = time.monotonic()
        if number % 2:
            value = f"{self.name}:{number}"
            index = len(self.history)
            # The outcome is unknown until the reply arrives.
            self.history.append((key, "write", value, called, None))
            reply = client.ask("SET", key, value)
            answered = time.monotonic()
            if reply == "OK":
                self.history[index] = (key, "write", value, called, answered)
            elif not (isinstance(reply, ServerError) and reply.text.startswith("UNKNOWN")):
                # A rejected write had no effect, so reading its value is a violation.
                del self.history[index]
        else:
            reply = client.ask("GET", key)
            if not isinstance(reply, ServerError):
                value = reply.decode() if reply is not None else None
                self.history.append((key, "read", value, called, time.monotonic()))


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


def longest_gap_ms(times, began, ended):
    """Returns the longest interval between `began` and `ended` without an acknowledged write."""
    inside = sorted(t for t, _, _ in times if began <= t <= ended)
    points = [began, *inside, ended]
    return round(1000 * max(b - a for a, b in zip(points, points[1:])))
