"""Passes what the store logs to `logging`, under the logger `strandline` and its children."""

from __future__ import annotations

import atexit
import contextlib
import logging
import os
import threading

from . import _green, _native

_logger = logging.getLogger("strandline")
_logger.addHandler(logging.NullHandler())

# The process in which the thread has been started.
_process: int | None = None

# Python kills a daemon thread wherever it is when the program ends, which must not be inside a handler. The thread
# therefore holds this lock while it handles records, and the end of the program takes it for good.
_turn = threading.Lock()

# The longest that the end of the program waits for a handler, in seconds.
_EXIT_TIMEOUT = 5

# How often a greenlet looks for records, in seconds.
_GREEN_INTERVAL = 0.1


def _handle_records() -> None:
    records, dropped = _native.log_records()
    for level, module, message, time in records:
        logger = logging.getLogger(module.replace("strandline_", "strandline.", 1).replace("::", "."))
        if logger.isEnabledFor(level):
            record = logger.makeRecord(logger.name, level, module, 0, message, (), None)
            record.created = time
            record.msecs = int(time % 1 * 1000)
            logger.handle(record)
    if dropped:
        _logger.warning("%d records were dropped, because the handlers could not keep up", dropped)


def _forward() -> None:
    # Under gevent or eventlet the thread is a greenlet, as the locks of the handlers require, and must not block.
    is_green = _green.is_green_thread()
    while True:
        if is_green:
            _green.doze(_GREEN_INTERVAL)
        elif not _native.wait_for_log():
            return
        # A filter or handler that raises must not end the log.
        with _turn, contextlib.suppress(Exception):
            _handle_records()


def start() -> None:
    """Makes sure that this process has the thread that waits for records."""
    global _process, _turn
    if _process != os.getpid():
        _process = os.getpid()
        _turn = threading.Lock()
        # An interpreter that is exiting refuses new threads.
        with contextlib.suppress(RuntimeError):
            threading.Thread(target=_forward, name="strandline-log", daemon=True).start()


@atexit.register
def _finish() -> None:
    if _process == os.getpid() and _turn.acquire(timeout=_EXIT_TIMEOUT):
        _handle_records()
