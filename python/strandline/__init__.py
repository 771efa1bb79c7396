"""An embedded, ordered key-value store that does not lose acknowledged writes.

    with strandline.open("data") as db:
        db[b"tide"] = b"high"  # Returns when the write is on disk.

Keys and values are bytes. A `bytearray` or `memoryview` can be passed too.
All objects can be shared between threads, whose writes share fsyncs.
"""

from __future__ import annotations

import inspect
import os
import weakref
from collections.abc import Callable, ItemsView, Iterator, Mapping, MutableMapping, ValuesView
from os import PathLike
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, NamedTuple, NoReturn, TypeVar

from . import _blocks, _native
from .errors import (
    BackupError,
    ChangesTrimmedError,
    ClosedError,
    ConflictError,
    CorruptionError,
    DiskFullError,
    Error,
    ForkedError,
    IncompatibleError,
    LockedError,
    NestedTransactionError,
    NotErasedError,
    ReadOnlyError,
    StorageError,
    UnavailableError,
    UncommittedWarning,
    UnknownOutcomeError,
)

__all__ = [
    "open", "restore", "Batch", "Change", "Commit", "Cursor", "Db", "Feed", "Keyspace", "KeyspaceOptions", "Node",
    "Recovery", "Snapshot", "Transaction",
    "BackupError", "ChangesTrimmedError", "ClosedError", "ConflictError", "CorruptionError", "DiskFullError", "Error",
    "ForkedError", "IncompatibleError", "LockedError", "NestedTransactionError", "NotErasedError", "ReadOnlyError",
    "StorageError", "UnavailableError", "UncommittedWarning", "UnknownOutcomeError",
]  # fmt: skip

_T = TypeVar("_T")
_Self = TypeVar("_Self", bound="_Handle")
_Unit = TypeVar("_Unit", bound="_Atomic")


class _Handle:
    """One keyspace, as seen through a store, snapshot, batch or transaction."""

    def __init__(self, source: Any, keyspace: _native.Keyspace) -> None:
        self._source = source
        self._keyspace = keyspace

    def __reduce__(self) -> tuple[Any, ...]:
        raise TypeError(f"cannot pickle a {type(self).__name__}: it exists only in this process; pass its keyspace")

    def __copy__(self: _Self) -> _Self:
        raise TypeError(
            f"cannot copy a {type(self).__name__}: the copy would write to the original; "
            "use dict(), snapshot() or checkpoint() of the store"
        )

    def __deepcopy__(self: _Self, memo: object) -> _Self:
        return self.__copy__()

    def _on(self: _Self, keyspace: Keyspace) -> _Self:
        if not isinstance(keyspace, Keyspace):
            raise TypeError(f"expected a Keyspace, not {type(keyspace).__name__}")
        return self._with(keyspace._keyspace)

    def _with(self: _Self, keyspace: _native.Keyspace) -> _Self:
        other = object.__new__(type(self))
        vars(other).update(vars(self), _keyspace=keyspace)
        return other


class _Items(ItemsView[bytes, bytes]):
    _mapping: _Reads

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        return self._mapping.range()


class _Values(ValuesView[bytes]):
    _mapping: _Reads

    def __iter__(self) -> Iterator[bytes]:
        return (value for _, value in self._mapping.range())


class Cursor:
    """A position among the keys. Each move returns the pair at which it arrives, or `None` beyond the ends."""

    def __init__(self, cursor: _native.Cursor) -> None:
        self._cursor = cursor

    def seek(self, key: bytes) -> tuple[bytes, bytes] | None:
        """Moves to the first pair whose key is `key` or higher."""
        return self._cursor.seek(False, key)

    def seek_for_prev(self, key: bytes) -> tuple[bytes, bytes] | None:
        """Moves to the last pair whose key is `key` or lower."""
        return self._cursor.seek(True, key)

    def seek_to_first(self) -> tuple[bytes, bytes] | None:
        return self._cursor.seek(False, None)

    def seek_to_last(self) -> tuple[bytes, bytes] | None:
        return self._cursor.seek(True, None)

    def next(self) -> tuple[bytes, bytes] | None:
        return self._cursor.step(False)

    def prev(self) -> tuple[bytes, bytes] | None:
        return self._cursor.step(True)


class _Reads(_Handle, Mapping[bytes, bytes]):
    def __getitem__(self, key: bytes) -> bytes:
        # The test spares the most frequent read a call.
        source = _blocks.reader(self._source) if _blocks.entered.get() else self._source
        value: bytes | None = source.get(self._keyspace, key)
        if value is None:
            raise KeyError(key)
        return value

    def __contains__(self, key: object) -> bool:
        return bool(_blocks.reader(self._source).contains(self._keyspace, key))

    def __iter__(self) -> Iterator[bytes]:
        return (key for key, _ in self.sizes())

    def __reversed__(self) -> Iterator[bytes]:
        return (key for key, _ in self.sizes(reverse=True))

    def __len__(self) -> int:
        """Counts the keys, which reads all of them."""
        return int(_blocks.reader(self._source).scan(self._keyspace, (None, None)).sizes().count())

    def __bool__(self) -> bool:
        return next(self.sizes(), None) is not None

    def items(self) -> ItemsView[bytes, bytes]:
        return _Items(self)

    def values(self) -> ValuesView[bytes]:
        return _Values(self)

    def range(
        self, start: bytes | None = None, end: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterates over the pairs from `start` up to but excluding `end`, as of this moment."""
        pairs = _blocks.reader(self._source).scan(self._keyspace, (start, end))
        return iter(lambda: pairs.step(reverse), None)

    def sizes(
        self, start: bytes | None = None, end: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, int]]:
        """Like `range`, but yields the length of each value. Large values are not read."""
        sizes = _blocks.reader(self._source).scan(self._keyspace, (start, end)).sizes()
        return iter(lambda: sizes.step(reverse), None)

    def cursor(self, start: bytes | None = None, end: bytes | None = None) -> Cursor:
        """Returns a cursor over the pairs from `start` up to but excluding `end`, as of this moment."""
        return Cursor(_blocks.reader(self._source).cursor(self._keyspace, (start, end)))

    def prefix(self, prefix: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Iterates over the pairs whose keys start with `prefix`."""
        stem = bytes.rstrip(b"" + prefix, b"\xff")
        return self.range(prefix, stem[:-1] + bytes([stem[-1] + 1]) if stem else None, reverse=reverse)


class _Writes(_Handle):
    def _writer(self) -> Any:
        if _blocks.entered.get():
            _blocks.check_outside(self._source)
        return self._source

    def __setitem__(self, key: bytes, value: bytes) -> None:
        self._writer().put(self._keyspace, key, value, None)

    def put(self, key: bytes, value: bytes, *, ttl: float | None = None) -> None:
        """Sets `key` to `value`. In an expiring keyspace, the key disappears after `ttl` seconds."""
        self._writer().put(self._keyspace, key, value, ttl)

    def discard(self, key: bytes) -> None:
        """Deletes `key` without reading whether it exists."""
        self._writer().delete(self._keyspace, key)

    def delete_range(self, start: bytes | None = None, end: bytes | None = None) -> None:
        """Deletes the keys from `start` up to but excluding `end`, without reading them."""
        self._writer().delete_range(self._keyspace, (start, end))

    def clear(self) -> None:
        self.delete_range()


class _Atomic(_Writes):
    """Commits at the end of its outermost `with` block, unless one of its blocks raises an exception."""

    def __init__(self, store: _native.Store, source: Any, keyspace: _native.Keyspace) -> None:
        super().__init__(source, keyspace)
        self._unit = _blocks.Unit(store, source, is_transaction=isinstance(self, Transaction))

    def _writer(self) -> Any:
        self._unit.note_write()
        return self._source

    def __enter__(self: _Unit) -> _Unit:
        self._unit.enter()
        return self

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        if not self._unit.leave(kind is None):
            return

        commits = False
        try:
            if kind is None:
                self._unit.check_committable()
                commits = True
        finally:
            self._source.end(commits)

    def on(self: _Unit, keyspace: Keyspace) -> _Unit:
        """Returns the part of this batch or transaction that concerns another keyspace."""
        return self._on(keyspace)


class Snapshot(_Reads):
    """A keyspace at one point in time."""

    def on(self, keyspace: Keyspace) -> Snapshot:
        """Returns another keyspace at the same point in time."""
        return self._on(keyspace)

    def __copy__(self) -> Snapshot:
        return self._with(self._keyspace)


class Batch(_Atomic):
    """Writes that take effect atomically, at the end of a `with` block."""

    def __delitem__(self, key: bytes) -> None:
        self.discard(key)


class Transaction(_Atomic, _Reads, MutableMapping[bytes, bytes]):
    """A serializable transaction. The end of its `with` block may raise `ConflictError`.

    Within the block, a read of the store is a read of the transaction, and a write to the store raises
    `NestedTransactionError`. That holds only for the block's own thread and `asyncio` task.
    """

    def __delitem__(self, key: bytes) -> None:
        self[key]
        self.discard(key)

    def set_savepoint(self) -> None:
        """Marks the writes so far, in all keyspaces. Savepoints form a stack."""
        self._source.set_savepoint()

    def rollback_to_savepoint(self) -> None:
        """Undoes the writes since the latest savepoint, and removes that savepoint."""
        self._source.end_savepoint(False)

    def pop_savepoint(self) -> None:
        """Removes the latest savepoint, and keeps the writes since then."""
        self._source.end_savepoint(True)


class Change(NamedTuple):
    """`kind` is put, delete, delete_range, create_keyspace, drop_keyspace, rename_keyspace,
    swap_keyspaces or ingest.

    For rename_keyspace and swap_keyspaces, `key` is the new or the other name in UTF-8.
    For delete_range, `key` is the inclusive start and `value` the exclusive end, if there is one.
    An ingest has the same bounds. Any key between them may have changed, so read them again.
    `expires_at` is in seconds since the Unix epoch.
    """

    kind: str
    keyspace: str
    key: bytes | None
    value: bytes | None
    expires_at: float | None


class Commit(NamedTuple):
    """The changes of one atomic write. Pass its `position` to `changes` to resume after it."""

    position: int
    changes: list[Change]


class Feed(Iterator[Commit]):
    """The durable commits of a store, in order. Iterating waits for new ones.

    It raises `UnavailableError` if a replica has had no leader for its request timeout. Iterate again to keep waiting.
    """

    def __init__(self, feed: _native.Feed) -> None:
        self._feed = feed

    def __reduce__(self) -> NoReturn:
        raise TypeError("cannot pickle a Feed: it exists only in this process; pass its keyspace and a position")

    def __next__(self) -> Commit:
        commit = self.poll(None)
        assert commit is not None
        return commit

    def poll(self, timeout: float | None = 0) -> Commit | None:
        """Returns the next commit, or `None` if there is none within `timeout` seconds."""
        found = self._feed.next(timeout)
        return found and Commit(found[0], [Change(*fields) for fields in found[1]])


class KeyspaceOptions(NamedTuple):
    """`compression` is none, lz4 or zstd, and `cache_priority` is low, normal or high.

    With `prefix_filter`, a scan of a prefix of at least that many bytes skips the tables that lack it.
    """

    compression: str | None = None
    cache_priority: str | None = None
    prefix_filter: int | None = None


class Recovery(NamedTuple):
    """Whether a cluster needs a recovery, the nodes that do not answer, and the stores that have no copy left."""

    is_needed: bool
    silent_nodes: list[int]
    stores_without_copy: list[int]


class _Store(_native.Store):
    """Remembers where it was opened, so that its handles can be pickled."""

    path: str
    is_read_only: bool
    is_replica: bool
    is_stale: bool
    is_simulated: bool


# The stores that are open for writing, by process and path.
_writers: weakref.WeakValueDictionary[tuple[int, str], _Store] = weakref.WeakValueDictionary()


class _Unopened:
    """Stands in for a store that could not be opened, and raises that error at each use."""

    def __init__(self, error: Exception) -> None:
        self._error = error

    def __getattr__(self, name: str) -> NoReturn:
        raise self._error


def _unpickle(path: str, is_stale: bool, name: str | None) -> Keyspace:
    try:
        store = _writers.get((os.getpid(), path))
        db = open(path, read_only=True, stale=is_stale) if store is None else Db(store, store.default_keyspace())
        found = db if name is None else db.existing_keyspace(name)
        if found is None:
            raise ValueError(f"keyspace {name!r} was dropped or renamed after its handle was pickled")
        return found
    except (Error, OSError, ValueError) as error:
        # A worker of a `Pool` dies if it cannot unpickle its task, and the caller then waits for ever.
        unopened: Any = _Unopened(error)
        return (Db if name is None else Keyspace)(unopened, unopened)


def _check_has_run(body: Callable[..., object], result: object) -> None:
    """Raises if calling `body` has only created a coroutine or a generator."""
    if not isinstance(result, (CoroutineType, AsyncGeneratorType, GeneratorType)):
        return
    # An ordinary function may return a generator over what it has read.
    if isinstance(result, GeneratorType) and not inspect.isgeneratorfunction(body):
        return

    if isinstance(result, CoroutineType):
        result.close()
    raise TypeError(
        "transact cannot run an async or generator function; pass an ordinary one, or use `with db.transaction()`"
    )


class Keyspace(_Writes, _Reads, MutableMapping[bytes, bytes]):
    """An ordered mapping from bytes to bytes. Each method is atomic.

    The handle can be pickled. In another process, it becomes a read-only view as of its unpickling. Pickling
    raises `TypeError` if that cannot work: for a replicated store, or one that is closed, removed or simulated.
    """

    _source: _Store

    def __reduce__(self) -> tuple[Any, ...]:
        store = self._source
        if store.is_replica:
            raise TypeError("cannot pickle a replicated store; open its directory in the worker with stale=True")
        if store.is_simulated:
            raise TypeError("cannot pickle a store of a crash test: its disk exists only in this process")
        if not os.path.isdir(store.path):
            raise TypeError(f"cannot pickle a store whose directory {store.path} was removed")
        try:
            store.contains(self._keyspace, b"")
        except ForkedError:
            pass  # The worker opens the directory itself.
        except ClosedError as error:
            raise TypeError(f"cannot pickle this handle: {error}") from error

        name = None if isinstance(self, Db) else self._keyspace.name()
        return _unpickle, (store.path, store.is_stale, name)

    def __copy__(self) -> Keyspace:
        return self._with(self._keyspace) if self._source.is_read_only else super().__copy__()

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
        """Writes all pairs in one batch, which holds up to 128 MiB."""
        with self.batch() as batch:
            MutableMapping.update(batch, other, **named)  # type: ignore[call-overload]

    def estimate_size(self, start: bytes | None = None, end: bytes | None = None) -> int:
        """Estimates the bytes that the keys from `start` up to but excluding `end` occupy, from a sample."""
        return self._source.estimate_size(self._keyspace, (start, end))

    def estimate_count(self, start: bytes | None = None, end: bytes | None = None) -> int:
        """Estimates the number of keys from `start` up to but excluding `end`. Unlike `len`, it reads a sample."""
        return self._source.estimate_count(self._keyspace, (start, end))

    def batch(self) -> Batch:
        """Starts a batch, for use in a `with` statement."""
        return Batch(self._source, self._writer().batch(), self._keyspace)

    def ingest(self) -> Batch:
        """Starts a batch without a limit on its size, which is fastest if its keys ascend.

        It must delete the ranges of a keyspace before it writes keys there. Its end raises `ConflictError` if
        another write has changed those ranges since. A change feed reports a large one as one range for each keyspace.
        """
        return Batch(self._source, self._writer().ingest(), self._keyspace)

    def snapshot(self) -> Snapshot:
        """Returns a view with every write that has been acknowledged."""
        return Snapshot(self._source.snapshot(), self._keyspace)

    def transaction(self) -> Transaction:
        """Starts a transaction, for use in a `with` statement. `transact` handles conflicts for you."""
        return Transaction(self._source, self._writer().transaction(), self._keyspace)

    def transact(self, body: Callable[[Transaction], _T]) -> _T:
        """Calls `body` with a transaction and commits it. After a conflict, it calls `body` again.

        `body` is covered like the block of a `Transaction`. It cannot be an `async def` or a generator function.
        """

        def attempt(native: _native.Transaction) -> _T:
            tx = Transaction(self._source, native, self._keyspace)
            tx._unit.enter()
            try:
                result = body(tx)
            finally:
                tx._unit.leave(True)
            _check_has_run(body, result)
            tx._unit.check_committable()
            return result

        result: _T = self._writer().transact(attempt)
        return result

    def changes(self, after: int) -> Feed:
        """Follows the commits after the position `after`. A `Db` reports those of all keyspaces."""
        return Feed(self._source.changes(None if isinstance(self, Db) else self._keyspace, after))

    def catch_up(self) -> int:
        """Lets a read-only store see what its writer has acknowledged by now, and returns the position."""
        return self._source.catch_up()

    def sync(self) -> None:
        """Waits until all earlier writes are on disk. Only a store with `sync=False` needs this."""
        self._source.sync()


class Db(Keyspace):
    """A store, which also acts as its keyspace `default`. See `open`."""

    def __enter__(self) -> Db:
        return self

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        self.close()

    def keyspace(self, name: str, *, expiring: bool = False) -> Keyspace:
        """Returns the keyspace with this name, and creates it if necessary.

        Only a keyspace that was created with `expiring=True` accepts a `ttl`.
        """
        return Keyspace(self._source, self._source.keyspace(name, expiring))

    def position(self) -> int:
        """Returns the position of the last commit that this node has applied."""
        return self._source.position()

    def timeline(self) -> int:
        """Returns a number that changes with a restore, and when a forced recovery makes saved positions invalid."""
        return self._source.timeline()

    def existing_keyspace(self, name: str) -> Keyspace | None:
        """Returns the keyspace with this name, if there is one.

        A keyspace that a Rust program has given types appears with its encoded keys and values.
        """
        found = self._source.raw_keyspace(name)
        return None if found is None else Keyspace(self._source, found)

    def rename_keyspace(self, old: str, new: str) -> None:
        """Renames a keyspace atomically. Its handles stay with it."""
        self._writer().rename_keyspace(old, new)

    def copy_keyspace(self, source: str, new: str) -> None:
        """Creates a copy of a keyspace, which appears whole or not at all."""
        self._writer().copy_keyspace(source, new)

    def swap_keyspaces(self, a: str, b: str) -> None:
        """Exchanges the names of two keyspaces atomically. Each keeps its pairs.

        Open the names again afterwards. Earlier handles raise `ClosedError`, but `drop_keyspace` still takes them.
        """
        self._writer().swap_keyspaces(a, b)

    def keyspace_names(self) -> list[str]:
        return self._source.keyspace_names()

    def drop_keyspace(self, keyspace: Keyspace) -> None:
        self._writer().drop_keyspace(self._on(keyspace)._keyspace)

    def erase_deleted(self) -> None:
        """Removes from this node's files every value that was deleted, overwritten or expired before the call.

        It rewrites all tables. It raises `NotErasedError` if a snapshot, an iterator, a backup or the change feed
        still needs such a value. Deleted keys, backups and checkpoints remain.
        """
        self._source.erase_deleted()

    def checkpoint(self, path: str | PathLike[str]) -> None:
        """Writes a consistent copy of the store to an empty directory."""
        self._source.checkpoint(path)

    def backup(self, target: str | PathLike[str], *, key: bytes | None = None) -> None:
        """Adds an incremental backup to the directory `target`. See `restore`.

        A `key` encrypts it. Pass the contents of a key file, which has at least 32 random characters.
        """
        self._source.backup(os.fspath(target), key)

    def statistics(self) -> dict[str, Any]:
        """Returns sizes in bytes, and counts of the work done since the store was opened.

        The entry "durability_warning" is None, unless the store is on a mount that is known to drop
        syncs, such as tmpfs. It then says why a power cut can lose acknowledged writes.

        `recovered_position` is present only if a local store had not been closed. `has_suspect_tail` is then 1 if
        its log ended with an interrupted or corrupt write. `clock_set_back_ms` is the largest step back of the clock.
        """
        numbers, warning = self._source.statistics()
        return {**numbers, "durability_warning": warning}

    def leader(self) -> int | None:
        """Returns the id of a replicated store's leader, if one is known."""
        return self._source.leader()

    def preferred_leader(self) -> int | None:
        """Returns the id of the node that should lead while it is healthy, if one was chosen."""
        return self._source.preferred_leader()

    def set_preferred_leader(self, id: int | None) -> None:
        """Makes the node `id` lead whenever it is healthy, or with `None` lets any node lead.

        The cluster stores the choice, so it survives restarts. The call does not wait for the leader to change.
        """
        self._source.set_preferred_leader(id)

    def snapshot_failure(self) -> str | None:
        """Returns why this node cannot copy the leader's data and what to do, if that is so. It keeps trying."""
        return self._source.snapshot_failure()

    def remove_node(self, id: int) -> None:
        self._source.remove_node(id)

    def plan_recovery(self) -> Recovery:
        """Returns what `recover` would do, and changes nothing."""
        return Recovery(*self._source.recover(None))

    def recover(self, lost: list[int]) -> Recovery:
        """Continues without the nodes `lost`, which must stay stopped. Acknowledged writes can be lost."""
        return Recovery(*self._source.recover(list(lost)))

    def close(self) -> None:
        """Syncs all writes and unlocks the directory. Closing twice is harmless.

        A snapshot, iterator, cursor or feed keeps files of the store open until it is deleted.
        """
        if _writers.get(key := (os.getpid(), self._source.path)) is self._source:
            _writers.pop(key, None)
        self._source.close()


class Node:
    """One node of a replicated store. `address` is its `HOST:PORT`, and `join` lists the nodes as `HOST:PORT,...`.

    The first `open` waits until the node has joined their cluster, or until all of them run and have founded one.
    With `init=True` the node founds a cluster alone, unless a listed node belongs to one.

    Nodes that other machines can reach need the same `secret_file`, or `tls`: the files of the node's
    certificate, its key and the authority. A node talks only to peers with the same `cluster_name`.
    To turn TLS on in a running cluster, restart all nodes with `tls_stage` "accept", then "dial", then "complete".
    `request_timeout` is in seconds.
    """

    def __init__(
        self,
        address: str,
        join: str,
        *,
        cluster_name: str = "",
        secret_file: str | PathLike[str] | None = None,
        tls: tuple[str | PathLike[str], str | PathLike[str], str | PathLike[str]] | None = None,
        tls_stage: str = "complete",
        init: bool = False,
        request_timeout: float = 10.0,
    ) -> None:
        self._node = _native.Node(address, join, cluster_name, secret_file, init, request_timeout)
        if tls is not None:
            self._node = self._node.with_tls(*tls, tls_stage)
        elif tls_stage != "complete":
            raise ValueError("tls_stage needs tls")


def open(
    path: str | PathLike[str],
    *,
    sync: bool = True,
    read_only: bool = False,
    create: bool = True,
    stale: bool = False,
    memory_budget: int | None = None,
    compaction_rate: int | None = None,
    retain_commits: int = 0,
    replicated: Node | None = None,
    keyspaces: Mapping[str, KeyspaceOptions] | None = None,
) -> Db:
    """Opens the store in the directory `path`, creating it if necessary.

    With `sync=False`, writes return at once, and survive the death of the process. A power cut
    may lose those of the last second.
    `memory_budget` limits caches and buffers to about that many bytes.
    `compaction_rate` limits compaction to that many bytes per second, at least 1,024. The limit gives
    way before writes would stall or the disk would fill up.
    `read_only=True` also works while another process writes. `stale=True` reads a node's directory in
    the same way, without its cluster. A feed can fall `retain_commits` commits behind.
    `keyspaces` has options by name. A name that ends in `*` stands for all that start like it.
    """
    if replicated is not None and not isinstance(replicated, Node):
        raise TypeError(f"expected a Node, not {type(replicated).__name__}")

    flags = (sync, read_only, create, stale)
    limits = (memory_budget, compaction_rate or 0)
    tunings = [(name, *options) for name, options in (keyspaces or {}).items()]
    store = _Store(path, flags, limits, retain_commits, replicated._node if replicated else None, tunings)
    store.path = os.path.realpath(path)
    store.is_read_only = read_only or stale
    store.is_replica = replicated is not None
    store.is_stale = stale
    store.is_simulated = _native.is_in_crash_test()
    if not (store.is_read_only or store.is_simulated):
        _writers[os.getpid(), store.path] = store
    return Db(store, store.default_keyspace())


def restore(
    target: str | PathLike[str], path: str | PathLike[str], *, replicated: bool = False, key: bytes | None = None
) -> list[str]:
    """Restores the latest backup in `target` into the empty directory `path`. An encrypted one needs its `key`.

    Pass `replicated=True` for the backup of a replicated store, and open it as the only node of a new cluster.
    Returns the names of that cluster's stores that had no backup, and so were not restored.
    """
    return _native.restore(os.fspath(target), path, replicated, key)
