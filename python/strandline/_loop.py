"""Awaits the calls of the native part in `asyncio`, without a thread for each.

A call is polled on the thread of the event loop. If it has to wait, it gets a number, which the loop's *notifier*
reports when the call can continue. The notifier writes to a socket that the loop watches.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import socket
import threading
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from . import _native

_T = TypeVar("_T")

# The notifier writes one byte for each group of calls, so this many are never unread.
_READ_SIZE = 4096


class _Waiting:
    """The calls of one event loop that wait. It does not keep an idle loop alive."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._socket, other = socket.socketpair()
        self._socket.setblocking(False)
        other.setblocking(False)
        self._notifier = _native.Notifier(other)
        self._numbers = itertools.count()
        self._futures: dict[int, asyncio.Future[None]] = {}
        self._receiver: asyncio.Task[None] | None = None
        try:
            loop.add_reader(self._socket.fileno(), self._read)
            self._needs_receiver = False
        except NotImplementedError:
            # The default loop of Windows can only receive from a socket, which takes a task.
            self._needs_receiver = True

    def __del__(self) -> None:
        with contextlib.suppress(AttributeError):
            self._socket.close()

    def _read(self) -> None:
        with contextlib.suppress(BlockingIOError):
            self._socket.recv(_READ_SIZE)
        self._wake()

    def _wake(self) -> None:
        for number in self._notifier.take():
            future = self._futures.pop(number, None)
            if future is not None and not future.done():
                future.set_result(None)

    async def _receive(self, loop: asyncio.AbstractEventLoop) -> None:
        # An earlier task may have been cancelled after it had received the byte.
        self._wake()
        while self._futures:
            await loop.sock_recv(self._socket, _READ_SIZE)
            self._wake()

    async def wait(self, loop: asyncio.AbstractEventLoop, call: _native.Call[_T]) -> _T:
        number = next(self._numbers)
        try:
            while (result := call.poll_or_notify(self._notifier, number)) is call:
                future = self._futures[number] = loop.create_future()
                if self._needs_receiver and (self._receiver is None or self._receiver.done()):
                    self._receiver = loop.create_task(self._receive(loop))
                await future
            return result
        finally:
            self._futures.pop(number, None)
            call.close()


_loops: WeakKeyDictionary[asyncio.AbstractEventLoop, _Waiting] = WeakKeyDictionary()


def _start_waiting(loop: asyncio.AbstractEventLoop) -> _Waiting:
    # A closed loop can stay in memory for long, and must not keep two sockets meanwhile.
    for reference in _loops.keyrefs():
        if (other := reference()) is not None and other.is_closed():
            _loops.pop(other, None)
    waiting = _loops[loop] = _Waiting(loop)
    return waiting


async def store_call(call: _native.Call[_T]) -> _T:
    """Returns the result of `call`. It yields to the loop only if the call has to wait."""
    result: Any = call.poll()
    if result is call:
        loop = asyncio.get_running_loop()
        result = await (_loops.get(loop) or _start_waiting(loop)).wait(loop, call)
    return result  # type: ignore[no-any-return]


async def store_scan(call: _native.Call[_native.AsyncRows[_T]]) -> AsyncIterator[_T]:
    """Yields the rows of a scan. One that finds all in memory lets other tasks run after about a thousand."""
    rows = await store_call(call)
    wait = rows.wait
    for row in rows:
        if row is not rows:
            yield row
            continue
        await asyncio.sleep(0)
        for found in await store_call(wait()):
            yield found


def in_daemon_thread(work: Callable[[], _T]) -> Future[_T]:
    """Starts `work`, which cannot be cancelled. Unlike with `asyncio.to_thread`, a program can end without waiting."""
    future: Future[_T] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:  # noqa: BLE001
            future.set_exception(error)

    threading.Thread(target=run, name="strandline-open", daemon=True).start()
    return future
