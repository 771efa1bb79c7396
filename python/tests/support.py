"""Helpers that several files of tests share."""

import _thread
import contextlib
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import unittest
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import strandline

# The longest that a test waits for something that must happen.
PATIENCE_S = 120


def free_addresses(count: int) -> list[str]:
    with contextlib.ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]


def lone_node() -> strandline.Node:
    [address] = free_addresses(1)
    return strandline.Node(address, address, init=True, request_timeout=PATIENCE_S)


def run_program(code: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", code, *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False)


class Case(unittest.TestCase):
    def directory(self) -> str:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        return directory.name

    def open(self, path: str | None = None, **options: Any) -> strandline.Db:
        db = strandline.open(path or self.directory(), **options)
        self.addCleanup(db.close)
        return db

    def cluster(self, witnesses: int = 0, **options: Any) -> list[strandline.Db]:
        """Opens three nodes, of which the last ones are witnesses. Each founder waits for the others."""
        addresses = free_addresses(3)

        def open_node(index: int) -> strandline.Db:
            is_witness = index >= 3 - witnesses
            node = strandline.Node(addresses[index], ",".join(addresses), witness=is_witness, request_timeout=60)
            return self.open(replicated=node, **options)

        with ThreadPoolExecutor(3) as pool:
            return list(pool.map(open_node, range(3)))

    def wait_until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + PATIENCE_S
        while not condition():
            self.assertLess(time.monotonic(), deadline, "the condition never came true")
            time.sleep(0.01)

    @contextlib.contextmanager
    def interrupted(self, after_s: float = 0.2) -> Iterator[None]:
        """Presses Ctrl-C during a call that would otherwise not end for a long time."""
        earlier = signal.signal(signal.SIGINT, signal.default_int_handler)
        timer = threading.Timer(after_s, _thread.interrupt_main)
        try:
            with self.assertRaises(KeyboardInterrupt):
                timer.start()
                yield
        finally:
            timer.cancel()
            signal.signal(signal.SIGINT, earlier)
