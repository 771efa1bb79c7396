"""A TCP proxy between two nodes that can be cut or slowed down.

While it is cut, it drops all data and keeps connections open, like a pulled cable. Healing
closes the connections, so both sides reconnect. A slowed proxy delays data and limits its rate,
but keeps its order.
"""

import collections
import select
import socket
import threading
import time

CHUNK = 1 << 16
# The longest queueing delay in a slow link. Further data waits in the sender's socket.
WAITS_MAX_S = 0.02


class Proxy(threading.Thread):
    """Forwards every connection on `port` to `target`."""

    def __init__(self, target):
        super().__init__(daemon=True)
        self.target = target
        self.listener = socket.socket()
        self.listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        # Keep the receive buffer small, because it adds to the data in flight.
        self.listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, CHUNK)
        self.listener.bind(("127.0.0.1", 0))
        self.listener.listen(16)
        self.port = self.listener.getsockname()[1]
        self.is_cut = False
        self.delay_s = 0.0
        self.bytes_per_s = 0
        self.pairs = set()
        self.lock = threading.Lock()
        self.start()

    def run(self):
        while True:
            try:
                accepted, _ = self.listener.accept()
            except OSError:
                return
            threading.Thread(target=self.serve, args=(accepted,), daemon=True).start()

    def serve(self, accepted):
        if self.is_cut:
            # Keep the connection open without ever answering.
            with self.lock:
                self.pairs.add((accepted, accepted))
            return
        try:
            onward = socket.create_connection(self.target, timeout=1)
        except OSError:
            accepted.close()
            return
        for end in (accepted, onward):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        pair = (accepted, onward)
        with self.lock:
            self.pairs.add(pair)
        # For each direction, the queued chunks and their delivery times.
        waiting = {accepted: collections.deque(), onward: collections.deque()}
        free_at = {accepted: 0.0, onward: 0.0}
        try:
            while True:
                now = time.monotonic()
                if not self.delay_s and not self.bytes_per_s:
                    # When the link is restored, deliver queued data at once.
                    for end, queue in waiting.items():
                        waiting[end] = collections.deque((now, chunk) for _, chunk in queue)
                        free_at[end] = now
                due = [queue[0][0] for queue in waiting.values() if queue]
                timeout = max(0.0, min(due) - now) if due else 1
                ready = [end for end in pair if free_at[end] - now < WAITS_MAX_S]
                readable, _, _ = select.select(ready, [], [], min(timeout, 1))
                now = time.monotonic()
                for end in readable:
                    chunk = end.recv(CHUNK)
                    if not chunk:
                        return
                    if self.is_cut:
                        continue
                    begins = max(now, free_at[end])
                    free_at[end] = begins + (len(chunk) / self.bytes_per_s if self.bytes_per_s else 0)
                    waiting[end].append((free_at[end] + self.delay_s, chunk))
                for end, other in (pair, pair[::-1]):
                    while waiting[end] and waiting[end][0][0] <= now:
                        other.sendall(waiting[end].popleft()[1])
        except (OSError, ValueError):
            pass
        finally:
            self.close(pair)

    def close(self, pair):
        with self.lock:
            self.pairs.discard(pair)
        for end in pair:
            end.close()

    def cut(self):
        self.is_cut = True

    def slow(self, delay_s=0.0, bytes_per_s=0):
        self.delay_s, self.bytes_per_s = delay_s, bytes_per_s

    def heal(self):
        self.is_cut = False
        self.slow()
        with self.lock:
            pairs = list(self.pairs)
        for pair in pairs:
            for end in pair:
                try:
                    end.shutdown(socket.SHUT_RDWR)
                except OSError:
                    pass
            self.close(pair)
