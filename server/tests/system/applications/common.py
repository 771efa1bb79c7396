"""Helpers for the Python application scripts."""

import contextlib
import os
import subprocess
import sys
import time

URL = os.environ["REDIS_URL"]
WAIT_MAX_S = 120


def wait_until(description, condition):
    deadline = time.monotonic() + WAIT_MAX_S
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {description}"
        time.sleep(0.05)


def expect(found, expected):
    assert found == expected, f"expected {expected!r}, found {found!r}"


@contextlib.contextmanager
def worker(module, *arguments):
    """Starts a worker through its own command line, and kills it if it outlives the block."""
    here = os.path.dirname(os.path.abspath(__file__))
    process = subprocess.Popen([sys.executable, "-m", module, *arguments], cwd=here)
    try:
        yield process
    finally:
        process.kill()
        process.wait()
