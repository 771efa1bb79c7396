"""Crash testing for code that uses a store.

Within `crash_test`, `strandline.open` uses a simulated disk in memory, whatever the path. That holds for the thread
of the test, and on Linux for the threads that it starts. Scheduled backups go to that disk too. Other processes, other
backup targets and the program's own files stay on the real disk.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from types import SimpleNamespace
from typing import Any

from . import _native
from ._native import Disk

__all__ = ["FAULTS", "Disk", "crash_test"]

FAULTS = ("power_cut", "kill", "io_error", "full_disk", "bit_rot")


def crash_test(
    workload: Callable[[Disk, Any], object],
    check: Callable[[Disk, Any], object],
    *,
    faults: Iterable[str] = ("power_cut",),
    state: Callable[[], Any] = SimpleNamespace,
) -> int:
    """Runs `workload` once for each of its I/O operations and each of `faults`, with that fault at that operation.

    Each run starts with an empty disk and a new `state()`, in which the workload notes what the store has acknowledged.
    After a fault it may raise an exception. `check` then reopens the store and compares it with the state, once for
    each outcome of the fault. After bit rot it may raise `CorruptionError`. Returns the number of checks.

    Raises `AssertionError` if a check fails, if the workload fails without a fault or fails an assertion without a
    crash, if it does no simulated I/O, or if no check opens the store. The message has the command that replays the
    earliest failure.
    """
    current: Any = None
    raised: BaseException | None = None

    def call(function: Callable[[Disk, Any], object], disk: Disk) -> tuple[bool, str] | None:
        nonlocal current, raised

        # A crash excuses any exception of the workload, so Ctrl-C must fail the next call too.
        if raised is None or isinstance(raised, Exception):
            raised = None
            try:
                if disk.fault() is None:
                    current = state()
                if inspect.iscoroutine(returned := function(disk, current)):
                    returned.close()
                    raise TypeError("a crash test cannot await a function; wrap it in asyncio.run")
                return None
            except BaseException as error:
                raised = error

        is_fatal = isinstance(raised, AssertionError) or not isinstance(raised, Exception)
        return is_fatal, f"{type(raised).__name__}: {raised}"

    try:
        return _native.crash_test(list(faults), lambda disk: call(workload, disk), lambda disk: call(check, disk))
    except AssertionError as failure:
        if raised is None or isinstance(raised, Exception):
            raise failure from raised
        raise raised from None
