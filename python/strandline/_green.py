"""Lets the other greenlets of gevent or eventlet run while a call waits.

They share one thread, so a call that blocked it could wait for ever, as for a commit that another greenlet is to make.
A waiting call has a number, which a notifier reports through a socket when the call can continue, as in `_loop.py`.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import sys
import time
from typing import Any

from . import _native

# The notifier writes one byte for each group of calls, so this many are never unread.
_READ_SIZE = 4096

# How often the receiver looks whether it is still needed, in seconds.
_IDLE_INTERVAL = 0.1

# The modules in which each library has its sockets and its semaphores.
_MODULES = {"gevent": ("gevent.socket", "gevent.lock"), "eventlet": ("eventlet.green.socket", "eventlet.semaphore")}


class Waiting:
    """The calls that wait in the greenlets of one hub."""

    def __init__(self, library: str) -> None:
        sockets, locks = map(importlib.import_module, _MODULES[library])
        self._semaphore = locks.Semaphore
        self._spawn = sys.modules[library].spawn
        self._socket, other = sockets.socketpair()
        self._socket.settimeout(_IDLE_INTERVAL)
        other.setblocking(False)
        self.notifier = _native.Notifier(other)
        self.process = os.getpid()
        self._calls: dict[int, Any] = {}
        self._has_receiver = False

    def pause(self, number: int, timeout: float | None) -> None:
        """Returns once the call with this number should be polled again, or after `timeout` seconds."""
        woken = self._calls[number] = self._semaphore(0)
        try:
            if not self._has_receiver:
                self._spawn(self._receive)
                self._has_receiver = True
            woken.acquire(timeout=timeout)
        finally:
            del self._calls[number]

    def _receive(self) -> None:
        try:
            # Greenlets survive a `fork`, but the bytes are meant for the parent.
            while self._calls and self.process == os.getpid():
                with contextlib.suppress(TimeoutError):
                    self._socket.recv(_READ_SIZE)
                for number in self.notifier.take() if self.process == os.getpid() else ():
                    if number in self._calls:
                        self._calls[number].release()
        finally:
            self._has_receiver = False
            for woken in list(self._calls.values()):
                woken.release()


def _hub() -> tuple[str, Any] | None:
    """Returns the library that schedules the caller and its hub, unless the caller cannot yield to one."""
    if sys.is_finalizing() or "greenlet" not in sys.modules:
        return None
    current = sys.modules["greenlet"].getcurrent()

    if gevent := sys.modules.get("gevent"):
        monkey = sys.modules.get("gevent.monkey")
        if isinstance(current, gevent.Greenlet) or (monkey and monkey.is_anything_patched()):
            hub = gevent.get_hub()
            return None if current is hub else ("gevent", hub)

    eventlet = sys.modules.get("eventlet")
    if eventlet and (isinstance(current, eventlet.greenthread.GreenThread) or eventlet.patcher.already_patched):
        hub = eventlet.hubs.get_hub()
        return None if current is hub.greenlet else ("eventlet", hub)
    return None


def waiting() -> Waiting | None:
    """Returns the way in which the caller must wait, or `None` if it may block its thread."""
    if (found := _hub()) is None:
        return None
    library, hub = found
    known: Waiting | None = getattr(hub, "_strandline_waiting", None)
    if known is None or known.process != os.getpid():
        known = hub._strandline_waiting = Waiting(library)
    return known


def is_green_thread() -> bool:
    """Returns whether a thread that `threading` has started is really a greenlet."""
    return "greenlet" in sys.modules and sys.modules["greenlet"].getcurrent().parent is not None


def doze(seconds: float) -> None:
    """Sleeps in a background greenlet, for which `gevent.wait` does not wait."""
    library, _ = _hub() or ("", None)
    if library == "gevent":
        sys.modules[library].sleep(seconds, ref=False)
    else:
        sys.modules.get(library, time).sleep(seconds)
