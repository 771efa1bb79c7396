"""The peer links of a cluster, which can be measured, slowed down, and cut one pair of nodes at a time.

All nodes dial the same advertised address of a peer, so each node has one relay in front of it.
The relay learns from the handshake which node is dialing.
Datagrams are not passed on, so a cut link is silent on both protocols.
"""

import collections
import contextlib
import select
import socket
import threading
import time

HELLO_LEN = 72
DIALER = slice(24, 32)
CHUNK = 1 << 16
# The longest queueing delay in a slow link. Further data waits in the sender's socket.
WAITS_MAX_S = 0.02


class Links:
    """Forwards `advertised[node]` to `ports[node]`, and counts `bytes_sent[node]` by each sender."""

    def __init__(self, ports):
        self.ports, self.advertised = ports, {}
        self.bytes_sent = collections.Counter()
        self.is_cut = set()
        # The delay in seconds and the bytes per second of the connections to each node.
        self.limits = dict.fromkeys(ports, (0.0, 0))
        self.connections = {}
        self.lock = threading.Lock()

        for node in ports:
            listener = socket.create_server(("127.0.0.1", 0))
            # Keep the receive buffer small, because it adds to the data in flight.
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, CHUNK)
            self.advertised[node] = listener.getsockname()[1]
            spawn(self.accept, listener, node)

    def cut(self, one, other):
        """Drops all data between two nodes and keeps their connections open, like a pulled cable."""
        self.is_cut.add(frozenset((one, other)))

    def slow(self, delay_s=0.0, bytes_per_s=0, to=None):
        """Slows all connections, or only those to the nodes in `to`. Data keeps its order."""
        for node in to or self.ports:
            self.limits[node] = (delay_s, bytes_per_s)

    def heal(self):
        """Restores all links. Connections that have lost data are closed, so that both sides reconnect."""
        self.slow()
        with self.lock:
            for ends in [ends for ends, pair in self.connections.items() if pair in self.is_cut]:
                del self.connections[ends]
                close(*ends)
            self.is_cut = set()

    def accept(self, listener, node):
        while True:
            spawn(self.serve, listener.accept()[0], node)

    def dialer(self, accepted):
        """Returns the id of the node that has connected. In a handshake, a node without an id sends 0."""
        return int.from_bytes(accepted.recv(HELLO_LEN, socket.MSG_PEEK | socket.MSG_WAITALL)[DIALER], "little")

    def serve(self, accepted, node):
        try:
            dialer = self.dialer(accepted)
            onward = socket.create_connection(("127.0.0.1", self.ports[node]))
        except OSError:
            accepted.close()
            return

        ends, pair = (accepted, onward), frozenset((dialer, node))
        with self.lock:
            self.connections[ends] = pair
        # A socket that `heal` has closed causes the ValueError.
        with contextlib.suppress(OSError, ValueError):
            self.copy({accepted: dialer, onward: node}, pair, node)

        with self.lock:
            if pair not in self.is_cut:
                self.connections.pop(ends, None)
                close(*ends)

    def copy(self, senders, pair, node):
        """Copies in both directions until one side closes and its data has been delivered."""
        ends, closed = tuple(senders), None
        for end in ends:
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # For each direction, the queued chunks with their delivery times, and the time when it is idle.
        waiting = {end: collections.deque() for end in ends}
        free_at = dict.fromkeys(ends, 0.0)

        while closed is None or waiting[closed]:
            now = time.monotonic()
            due = min((queue[0][0] for queue in waiting.values() if queue), default=now + 1)
            ready = [end for end in ends if end is not closed and free_at[end] - now < WAITS_MAX_S]
            readable, _, _ = select.select(ready, [], [], min(max(0.0, due - now), 1))

            now, (delay_s, bytes_per_s) = time.monotonic(), self.limits[node]
            for end in readable:
                if not (chunk := end.recv(CHUNK)):
                    closed = end
                elif pair not in self.is_cut:
                    free_at[end] = max(now, free_at[end]) + (len(chunk) / bytes_per_s if bytes_per_s else 0)
                    waiting[end].append((free_at[end] + delay_s, chunk))
                with self.lock:
                    self.bytes_sent[senders[end]] += len(chunk)

            # When the link is restored, queued data is delivered at once.
            is_slow = delay_s or bytes_per_s
            for end, other in (ends, ends[::-1]):
                while waiting[end] and (waiting[end][0][0] <= now or not is_slow):
                    other.sendall(waiting[end].popleft()[1])
                free_at[end] = free_at[end] if is_slow else now


def spawn(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()


def close(*ends):
    for end in ends:
        with contextlib.suppress(OSError):
            end.shutdown(socket.SHUT_RDWR)
        end.close()
