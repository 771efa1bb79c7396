"""The peer links of a cluster, which can be measured, and cut one pair of nodes at a time.

All nodes dial the same advertised address of a peer, so each node has one relay in front of it.
The relay learns from the handshake which node is dialing.
Datagrams are not passed on, so a cut link is silent on both protocols.
"""

import collections
import contextlib
import select
import socket
import threading

HELLO_LEN = 72
DIALER = slice(24, 32)
CHUNK = 1 << 16


class Links:
    """Forwards `advertised[node]` to `ports[node]`, and counts `bytes_sent[node]` by each sender."""

    def __init__(self, ports):
        self.ports, self.advertised = ports, {}
        self.bytes_sent = collections.Counter()
        self.is_cut = set()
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

    def heal(self):
        """Restores all links. Connections that have lost data are closed, so that both sides reconnect."""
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
            self.copy({accepted: dialer, onward: node}, pair)

        with self.lock:
            if pair not in self.is_cut:
                self.connections.pop(ends, None)
                close(*ends)

    def copy(self, senders, pair):
        """Copies in both directions until one side closes."""
        one, other = senders
        for end in senders:
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

        while True:
            for end in select.select([one, other], [], [], 1)[0]:
                if not (chunk := end.recv(CHUNK)):
                    return
                if pair not in self.is_cut:
                    (other if end is one else one).sendall(chunk)
                with self.lock:
                    self.bytes_sent[senders[end]] += len(chunk)


def spawn(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()


def close(*ends):
    for end in ends:
        with contextlib.suppress(OSError):
            end.shutdown(socket.SHUT_RDWR)
        end.close()
