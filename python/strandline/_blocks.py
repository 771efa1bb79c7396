"""Tracks the `with` blocks of batches and transactions, and the functions that `transact` runs.

The block of a transaction covers what its own thread and `asyncio` task do to the store: a plain read goes through the
transaction, and a plain write is refused.
"""

from __future__ import annotations

import sys
import threading
import warnings
from contextvars import ContextVar
from typing import Any

from .errors import ClosedError, NestedTransactionError, UncommittedWarning

# The transactions whose blocks were entered in this context. A new task or thread can inherit a copy, and a block can
# end in another context, so each is asked whether it applies. Any library of tasks keeps its contexts apart.
entered: ContextVar[tuple[Unit, ...]] = ContextVar("strandline_transactions", default=())


def _current_task() -> object:
    asyncio = sys.modules.get("asyncio")
    try:
        return asyncio and asyncio.current_task()
    except RuntimeError:
        return None


def reader(source: Any) -> Any:
    """Returns the native transaction whose block covers this use of a store, or else `source` itself."""
    for unit in entered.get():
        if unit.store is source and unit.is_current():
            return unit.native
    return source


def check_outside(source: Any) -> None:
    """Raises if `source` is a store, and the block of one of its transactions covers the caller."""
    if entered.get() and reader(source) is not source:
        raise NestedTransactionError(
            "this call cannot be made inside a transaction of the same store; use that transaction, as in `tx.put` or "
            "`tx[key] = value`, or make the call before or after it"
        )


class Unit:
    """The state that all parts of one batch or transaction share."""

    def __init__(self, store: Any, native: Any, *, is_transaction: bool) -> None:
        self.store = store
        self.native = native
        self._has_writes = False
        self._has_ended = False
        self._is_transaction = is_transaction
        self._lock = threading.Lock()
        self._depth = 0
        self._has_failed = False
        self._thread: int | None = None
        self._task: object = None

    def __del__(self) -> None:
        if self._has_writes and not self._has_ended:
            kind = "transaction" if self._is_transaction else "batch"
            message = f"the writes of a {kind} were never committed; use it in a `with` statement"
            warnings.warn(message, UncommittedWarning, stacklevel=2)

    def note_write(self) -> None:
        self._has_writes = True

    def is_current(self) -> bool:
        # A block that was entered outside of any task also covers an event loop that it runs.
        return self._thread == threading.get_ident() and (self._task is None or self._task is _current_task())

    def enter(self) -> None:
        with self._lock:
            if self._depth == 0 and self._is_transaction:
                check_outside(self.store)
                self._thread = threading.get_ident()
                self._task = _current_task()
                entered.set((*entered.get(), self))
            self._depth += 1

    def leave(self, has_succeeded: bool) -> bool:
        """Returns whether the outermost block has ended."""
        with self._lock:
            self._has_failed |= not has_succeeded
            self._depth -= 1
            if self._depth > 0:
                return False

        self._has_ended = True
        if self._is_transaction:
            self._thread = self._task = None
            entered.set(tuple(unit for unit in entered.get() if unit._thread is not None))
        return True

    def check_committable(self) -> None:
        """Raises unless the writes may be committed, now that the outermost block has succeeded."""
        if self._has_failed:
            raise ClosedError("an inner block of this batch or transaction has raised, so nothing was written")
        check_outside(self.store)
