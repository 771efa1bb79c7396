"""The peer links of a cluster, which can be measured and cut one pair of nodes at a time.

All nodes dial the same advertised address of a peer, so each node has one proxy in front of it.
The proxy learns from the handshake which node is dialing. Datagrams are not passed on, so a cut
link is silent on both protocols.
"""

import collections
import socket
import threading

HELLO_LEN = 72
DIALER = slice(24, 32)


class Links:
    """Forwards `advertised[node]` to `ports[node]`, and counts `bytes_sent[node]` by each dialer."""

    def __init__(self, ports):
        self.ports, self.advertised = ports, {}
        self.bytes_sent = collections.Counter()
        self.is_cut = set()
        self.connections = []
        self.lock = threading.Lock()
        for node in ports:
            listener = socket.create_server(("127.0.0.1", 0))
            self.advertised[node] = listener.getsockname()[1]
            spawn(self.accept, listener, node)

    def cut(self, one, other):
        """Drops all data between two nodes and keeps their connections open, like a pulled cable."""
        self.is_cut.add(frozenset((one, other)))

    def heal(self):
        """Closes the connections that have lost data, so that both sides reconnect."""
        with self.lock:
            for pair, ends in self.connections:
                if pair in self.is_cut:
                    close(*ends)
            self.connections = [it for it in self.connections if it[0] not in self.is_cut]
            self.is_cut = set()

    def accept(self, listener, node):
        while True:
            spawn(self.serve, listener.accept()[0], node)

    def serve(self, accepted, node):
        try:
            dialer = int.from_bytes(accepted.recv(HELLO_LEN, socket.MSG_PEEK | socket.MSG_WAITALL)[DIALER], "little")
            onward = socket.create_connection(("127.0.0.1", self.ports[node]))
        except OSError:
            accepted.close()
            return
        pair = frozenset((dialer, node))
        with self.lock:
            self.connections.append((pair, (accepted, onward)))
        spawn(self.copy, onward, accepted, pair, node)
        self.copy(accepted, onward, pair, dialer)

    def copy(self, source, sink, pair, sender):
        try:
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while chunk := source.recv(1 << 18):
                with self.lock:
                    self.bytes_sent[sender] += len(chunk)
                if pair not in self.is_cut:
                    sink.sendall(chunk)
        except OSError:
            pass
        if pair not in self.is_cut:
            close(source, sink)


def spawn(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()


def close(*ends):
    for end in ends:
        try:
            end.shutdown(socket.SHUT_RDWR)
        except OSError:
            pass
        end.close()
