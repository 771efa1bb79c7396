"""An embedded, ordered key-value store that does not lose acknowledged writes.

    with strandline.open("data") as db:
        db[b"tide"] = b"high"  # Returns when the write is on disk.

Keys and values are bytes. All objects can be shared between threads, whose writes share fsyncs.
"""

from __future__ import annotations

from collections.abc import Callable, ItemsView, Iterator, Mapping, MutableMapping, ValuesView
from os import PathLike
from typing import Any, TypeVar

from . import _native
from .errors import (
    ClosedError,
    ConflictError,
    CorruptionError,
    DiskFullError,
    Error,
    ForkedError,
    IncompatibleError,
    LockedError,
    NestedTransactionError,
    ReadOnlyError,
    StorageError,
    UnavailableError,
    UnknownOutcomeError,
)

__all__ = [
    "open", "Batch", "Db", "Keyspace", "Node", "Snapshot", "Transaction",
    "ClosedError", "ConflictError", "CorruptionError", "DiskFullError", "Error", "ForkedError", "IncompatibleError",
    "LockedError", "NestedTransactionError", "ReadOnlyError", "StorageError", "UnavailableError", "UnknownOutcomeError",
]  # fmt: skip

_T = TypeVar("_T")
_Self = TypeVar("_Self", bound="_Handle")
_Unit = TypeVar("_Unit", bound="_Atomic")


class _Handle:
    """One keyspace, as seen through a store, snapshot, batch or transaction."""

    def __init__(self, source: Any, keyspace: _native.Keyspace) -> None:
        self._source = source
        self._keyspace = keyspace

    def _on(self: _Self, keyspace: Keyspace) -> _Self:
        if not isinstance(keyspace, Keyspace):
            raise TypeError(f"expected a Keyspace, not {type(keyspace).__name__}")
        return type(self)(self._source, keyspace._keyspace)


class _Items(ItemsView[bytes, bytes]):
    _mapping: _Reads

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        return self._mapping.range()


class _Values(ValuesView[bytes]):
    _mapping: _Reads

    def __iter__(self) -> Iterator[bytes]:
        return (value for _, value in self._mapping.range())


class _Reads(_Handle, Mapping[bytes, bytes]):
    def __getitem__(self, key: bytes) -> bytes:
        value: bytes | None = self._source.get(self._keyspace, key)
        if value is None:
            raise KeyError(key)
        return value

    def __iter__(self) -> Iterator[bytes]:
        return (key for key, _ in self.range())

    def __reversed__(self) -> Iterator[bytes]:
        return (key for key, _ in self.range(reverse=True))

    def __len__(self) -> int:
        """Counts the keys, which reads all of them."""
        return int(self._source.scan(self._keyspace, (None, None)).count())

    def __bool__(self) -> bool:
        return next(self.range(), None) is not None

    def items(self) -> ItemsView[bytes, bytes]:
        return _Items(self)

    def values(self) -> ValuesView[bytes]:
        return _Values(self)

    def range(
        self, start: bytes | None = None, end: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterates over the pairs from `start` up to but excluding `end`, as of this moment."""
        pairs = self._source.scan(self._keyspace, (start, end))
        return iter(lambda: pairs.step(reverse), None)

    def prefix(self, prefix: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Iterates over the pairs whose keys start with `prefix`."""
        stem = bytes.rstrip(b"" + prefix, b"\xff")
        return self.range(prefix, stem[:-1] + bytes([stem[-1] + 1]) if stem else None, reverse=reverse)


class _Writes(_Handle):
    def __setitem__(self, key: bytes, value: bytes) -> None:
        self._source.put(self._keyspace, key, value)

    def discard(self, key: bytes) -> None:
        """Deletes `key` without reading whether it exists."""
        self._source.delete(self._keyspace, key)

    def delete_range(self, start: bytes | None = None, end: bytes | None = None) -> None:
        """Deletes the keys from `start` up to but excluding `end`, without reading them."""
        self._source.delete_range(self._keyspace, (start, end))

    def clear(self) -> None:
        self.delete_range()


class _Atomic(_Writes):
    """Commits at the end of a `with` block, unless the block raises an exception."""

    def __enter__(self: _Unit) -> _Unit:
        return self

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        self._source.end(kind is None)

    def on(self: _Unit, keyspace: Keyspace) -> _Unit:
        """Returns the part of this batch or transaction that concerns another keyspace."""
        return self._on(keyspace)


class Snapshot(_Reads):
    """A keyspace at one point in time."""

    def on(self, keyspace: Keyspace) -> Snapshot:
        """Returns another keyspace at the same point in time."""
        return self._on(keyspace)


class Batch(_Atomic):
    """Writes that take effect atomically, at the end of a `with` block."""

    def __delitem__(self, key: bytes) -> None:
        self.discard(key)


class Transaction(_Atomic, _Reads, MutableMapping[bytes, bytes]):
    """A serializable transaction. The end of its `with` block may raise `ConflictError`."""

    def __delitem__(self, key: bytes) -> None:
        self[key]
        self.discard(key)


class Keyspace(_Writes, _Reads, MutableMapping[bytes, bytes]):
    """An ordered mapping from bytes to bytes. Each method is atomic."""

    _source: _native.Store

    def __delitem__(self, key: bytes) -> None:
        self.transact(lambda tx: tx.__delitem__(key))

    def pop(self, key: bytes, *default: Any) -> Any:  # type: ignore[override]
        return self.transact(lambda tx: tx.pop(key, *default))

    def popitem(self) -> tuple[bytes, bytes]:
        """Removes and returns the pair with the lowest key."""
        return self.transact(lambda tx: tx.popitem())

    def setdefault(self, key: bytes, default: bytes = b"") -> bytes:
        return self.transact(lambda tx: tx.setdefault(key, default))

    def update(self, other: Any = (), /, **named: bytes) -> None:
        """Writes all pairs in one batch, which holds up to 48 MiB."""
        with self.batch() as batch:
            MutableMapping.update(batch, other, **named)  # type: ignore[call-overload]

    def batch(self) -> Batch:
        """Starts a batch, for use in a `with` statement."""
        return Batch(self._source.batch(), self._keyspace)

    def snapshot(self) -> Snapshot:
        """Returns a view with every write that has been acknowledged."""
        return Snapshot(self._source.snapshot(), self._keyspace)

    def transaction(self) -> Transaction:
        """Starts a transaction, for use in a `with` statement. `transact` handles conflicts for you."""
        return Transaction(self._source.transaction(), self._keyspace)

    def transact(self, body: Callable[[Transaction], _T]) -> _T:
        """Calls `body` with a transaction and commits it. After a conflict, it calls `body` again."""
        return self._source.transact(lambda tx: body(Transaction(tx, self._keyspace)))

    def sync(self) -> None:
        """Waits until all earlier writes are on disk. Only a store with `sync=False` needs this."""
        self._source.sync()


class Db(Keyspace):
    """A store, which also acts as its keyspace `default`. See `open`."""

    def __enter__(self) -> Db:
        return self

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        self.close()

    def keyspace(self, name: str) -> Keyspace:
        """Returns the keyspace with this name, and creates it if necessary."""
        return Keyspace(self._source, self._source.keyspace(name))

    def keyspace_names(self) -> list[str]:
        return self._source.keyspace_names()

    def drop_keyspace(self, keyspace: Keyspace) -> None:
        self._source.drop_keyspace(self._on(keyspace)._keyspace)

    def checkpoint(self, path: str | PathLike[str]) -> None:
        """Writes a consistent copy of the store to an empty directory."""
        self._source.checkpoint(path)

    def statistics(self) -> dict[str, int]:
        """Returns sizes in bytes, and counts of the work done since the store was opened."""
        return self._source.statistics()

    def leader(self) -> int | None:
        """Returns the id of a replicated store's leader, if one is known."""
        return self._source.leader()

    def remove_node(self, id: int) -> None:
        self._source.remove_node(id)

    def close(self) -> None:
        """Syncs all writes and unlocks the directory. Closing twice is harmless."""
        self._source.close()


class Node:
    """One node of a replicated store. `address` is its `HOST:PORT`, and `join` lists the nodes as `HOST:PORT,...`.

    The first `open` waits until the node has joined their cluster, or until all of them run and have founded one.
    With `init=True` the node founds a cluster alone, unless a listed node belongs to one.

    Nodes that other machines can reach need the same `secret_file`. `request_timeout` is in seconds.
    """

    def __init__(
        self,
        address: str,
        join: str,
        *,
        secret_file: str | PathLike[str] | None = None,
        init: bool = False,
        request_timeout: float = 10.0,
    ) -> None:
        self._node = _native.Node(address, join, secret_file, init, request_timeout)


def open(
    path: str | PathLike[str],
    *,
    sync: bool = True,
    read_only: bool = False,
    memory_budget: int | None = None,
    replicated: Node | None = None,
) -> Db:
    """Opens the store in the directory `path`, creating it if necessary.

    With `sync=False`, writes return at once, and survive the death of the process. A power cut
    may lose those of the last second.
    `memory_budget` limits caches and buffers to about that many bytes.
    """
    if replicated is not None and not isinstance(replicated, Node):
        raise TypeError(f"expected a Node, not {type(replicated).__name__}")
    store = _native.Store(path, sync, read_only, memory_budget, replicated._node if replicated else None)
    return Db(store, store.default_keyspace())
