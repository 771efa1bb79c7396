"""Passes a keyspace to another process, which opens its directory read-only."""

from __future__ import annotations

import os
from collections.abc import Callable, MutableMapping
from typing import Any, NoReturn

from . import _native
from .errors import ClosedError, Error


def reduce(handle: _native.Reader[Any, Any], is_store: bool, types: tuple[Any, Any]) -> tuple[Any, ...]:
    """Implements `__reduce__`. It refuses a handle that another process could not open."""
    store = handle._store()
    path = store.path()
    if store.is_replica():
        raise TypeError("cannot pickle a replicated store; open its directory in the worker with stale=True")
    if path is None:
        raise TypeError("cannot pickle a temporary store or one of a crash test: it exists only in this process")
    if not os.path.isdir(path):
        raise TypeError(f"cannot pickle a store whose directory {path} was removed")
    try:
        handle.multi_get([])
    except ClosedError as error:
        raise TypeError(f"cannot pickle this handle: {error}") from error
    return _unpickle, (path, store.is_stale(), None if is_store else handle._name(), types)


class _Unopened(MutableMapping[Any, Any]):
    """Stands in for a keyspace that could not be opened, and raises that error at each use."""

    def __init__(self, error: Exception) -> None:
        self._error = error

    def _fail(self, *arguments: object, **named: object) -> NoReturn:
        raise self._error

    def __getattr__(self, name: str) -> Callable[..., NoReturn]:
        if name.startswith("_"):
            raise AttributeError(name)
        return self._fail

    __getitem__ = __setitem__ = __delitem__ = __iter__ = __reversed__ = __len__ = __enter__ = __exit__ = _fail


def _unpickle(path: str, is_stale: bool, name: str | None, types: tuple[Any, Any]) -> MutableMapping[Any, Any]:
    from . import _db  # That module needs this one.

    try:
        store = _native.Store.writer_at(path)
        db = _db.open(path, read_only=True, stale=is_stale) if store is None else _db.of_store(store)
        found = db if name is None else db.existing_keyspace(name, keys=types[0], values=types[1])
        if found is None:
            raise ValueError(f"keyspace {name!r} was dropped or renamed after its handle was pickled")
        return found
    except (Error, OSError, ValueError) as error:
        # A worker of a `Pool` dies if it cannot unpickle its task, and the caller then waits for ever.
        return _Unopened(error)
