"""Finds the generators that the `with` block of a transaction lies in. `src/handles/blocks.rs` says why."""

from __future__ import annotations

import inspect
import sys
from types import FrameType

# The functions that enter a block on behalf of their caller.
_ENTERING = frozenset({"__enter__", "__aenter__", "enter_context", "enter_async_context"})


def generators() -> tuple[list[FrameType], bool, bool]:
    """Returns the generators of the block that the caller enters, from the innermost one outwards.

    Also returns whether the last one has a consumer, which it lacks as a context manager, and whether that one is async.
    """
    found = []
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        code = frame.f_code
        if code.co_name not in _ENTERING:
            if not code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR):
                break
            found.append(frame)
            if frame.f_back is None or frame.f_back.f_code.co_name not in _ENTERING:
                return found, True, bool(code.co_flags & inspect.CO_ASYNC_GENERATOR)
        frame = frame.f_back
    return found, False, False
