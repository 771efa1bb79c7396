"""Tells whether a generator has yielded within the `with` block of a transaction.

A generator shares the context of its consumer, so the block would otherwise cover the consumer's calls too. That is
wanted only if the generator is a context manager, as under `contextlib.contextmanager`.
"""

from __future__ import annotations

import inspect
import sys
import threading
from collections.abc import Callable
from types import FrameType

# The functions that enter a block on behalf of their caller.
_ENTERING = frozenset({"__enter__", "__aenter__", "enter_context", "enter_async_context"})
_GENERATORS = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR


def watch() -> Callable[[], bool] | None:
    """If the caller's block is in a generator, returns a function that says whether that has yielded."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        code = frame.f_code
        if code.co_name not in _ENTERING:
            if not code.co_flags & _GENERATORS:
                return None
            if frame.f_back is None or frame.f_back.f_code.co_name not in _ENTERING:
                return _watch(frame)
        frame = frame.f_back
    return None


def _watch(generator: FrameType) -> Callable[[], bool]:
    # The frame of a generator has a caller only while it runs.
    if not generator.f_code.co_flags & inspect.CO_ASYNC_GENERATOR:
        return lambda: generator.f_back is None

    # An async generator also stops while it awaits a task that it has started. But its consumer's task then waits too.
    consumer = _current_task()
    return lambda: generator.f_back is None and _current_task() is consumer


def _current_task() -> object:
    try:
        return sys.modules["asyncio"].current_task()
    except (KeyError, RuntimeError):
        return threading.current_thread()
