"""Keyspaces, snapshots, batches and transactions.

Their reads and writes of keys are inherited from the native classes. Overriding one here would double its cost.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, ItemsView, Iterator, KeysView, Mapping, MutableMapping, ValuesView
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import TYPE_CHECKING, Any, Generic, NoReturn, TypeVar

from . import _native, _pickling
from ._feeds import Feed
from ._types import K, Seconds, V

if TYPE_CHECKING:
    from typing_extensions import Self

    from ._native import _Bound

_T = TypeVar("_T")
_K = TypeVar("_K")
_V = TypeVar("_V")


class ProcessLocal:
    """Refuses to be pickled or copied."""

    __slots__ = ()

    def __reduce__(self) -> tuple[Any, ...]:
        raise TypeError(f"cannot pickle a {type(self).__name__}: it exists only in this process; pass its keyspace")

    def __copy__(self) -> Self:
        raise TypeError(
            f"cannot copy a {type(self).__name__}: the copy would write to the original; "
            "use dict(), snapshot() or checkpoint() of the store"
        )

    def __deepcopy__(self, memo: object) -> Self:
        return self.__copy__()


def check_keyspace(keyspace: object) -> None:
    if isinstance(keyspace, Keyspace):
        return
    if isinstance(getattr(keyspace, "blocking", None), Keyspace):
        raise TypeError("expected a blocking Keyspace, not one of strandline.aio; pass its attribute `blocking`")
    raise TypeError(f"expected a Keyspace, not {type(keyspace).__name__}")


class _Keys(KeysView[K]):
    _mapping: _Reads[K, Any]

    def __iter__(self) -> Iterator[K]:
        return iter(self._mapping)

    def __reversed__(self) -> Iterator[K]:
        return reversed(self._mapping)

    def __bool__(self) -> bool:
        return bool(self._mapping)


class _Items(ItemsView[K, V]):
    _mapping: _Reads[K, V]

    def __iter__(self) -> Iterator[tuple[K, V]]:
        return self._mapping.range()

    def __reversed__(self) -> Iterator[tuple[K, V]]:
        return self._mapping.range(reverse=True)

    def __bool__(self) -> bool:
        return bool(self._mapping)


class _Values(ValuesView[V]):
    _mapping: _Reads[Any, V]

    def __iter__(self) -> Iterator[V]:
        return self._mapping._values(False)

    def __reversed__(self) -> Iterator[V]:
        return self._mapping._values(True)

    def __bool__(self) -> bool:
        return bool(self._mapping)

    def __contains__(self, value: object) -> bool:
        return any(found == value for found in self)


class Cursor(Generic[K, V]):
    """A position among the keys. Each move returns the pair at which it arrives, or `None` beyond the ends."""

    def __init__(self, cursor: _native.Cursor) -> None:
        self._cursor = cursor

    def seek(self, key: K) -> tuple[K, V] | None:
        """Moves to the first pair whose key is `key` or higher."""
        return self._cursor.seek(key, False)

    def seek_for_prev(self, key: K) -> tuple[K, V] | None:
        """Moves to the last pair whose key is `key` or lower."""
        return self._cursor.seek(key, True)

    def seek_to_first(self) -> tuple[K, V] | None:
        return self._cursor.rewind(False)

    def seek_to_last(self) -> tuple[K, V] | None:
        return self._cursor.rewind(True)

    def next(self) -> tuple[K, V] | None:
        return self._cursor.step(False)

    def prev(self) -> tuple[K, V] | None:
        return self._cursor.step(True)


class _Reads(_native.Reader[K, V], ProcessLocal, Mapping[K, V]):
    __slots__ = ()

    def keys(self) -> _Keys[K]:
        return _Keys(self)

    def items(self) -> _Items[K, V]:
        return _Items(self)

    def values(self) -> _Values[V]:
        return _Values(self)

    def first(self) -> tuple[K, V] | None:
        """Returns the pair with the lowest key, if there is one."""
        return next(self.range(), None)

    def last(self) -> tuple[K, V] | None:
        """Returns the pair with the highest key, if there is one."""
        return next(self.range(reverse=True), None)

    def cursor(self, start: _Bound[K] = None, end: _Bound[K] = None) -> Cursor[K, V]:
        """Returns a cursor over the pairs from `start` up to but excluding `end`, as of this moment."""
        return Cursor(self._cursor(start, end))


class Snapshot(_Reads[K, V]):
    """A keyspace at one point in time."""

    def __copy__(self) -> Self:
        return type(self)(self)

    def on(self, keyspace: Keyspace[_K, _V]) -> Snapshot[_K, _V]:
        """Returns another keyspace at the same point in time."""
        check_keyspace(keyspace)
        return Snapshot(self._on(keyspace))

    def position(self) -> int:
        """Returns the position of the last commit that it includes. A change feed can continue there."""
        return self._position()

    def keyspaces(self) -> dict[str, Snapshot]:
        """Returns all keyspaces at this point in time, as bytes, under the names that they had then."""
        return {name: Snapshot(handle) for name, handle in self._keyspaces()}


class _Atomic(_native.Handle[K, V], ProcessLocal):
    """Commits at the end of its outermost `with` block, unless one of its blocks raises an exception."""

    __slots__ = ()

    if TYPE_CHECKING:

        def __enter__(self) -> Self: ...
        def __exit__(self, kind: object, error: object, traceback: object) -> None: ...

    else:
        __enter__ = _native.Handle._enter
        __exit__ = _native.Handle._exit

    def position(self) -> int:
        """After the `with` block, or after `transact`, returns the position of its commit."""
        return self._position()


class WithoutClear:
    """Explains why a batch has no `clear`, which forgets its writes in other stores, but would empty a mapping."""

    __slots__ = ()

    @property
    def clear(self) -> NoReturn:
        raise AttributeError(
            "a batch has no `clear`: to drop its writes, raise an exception in its block; "
            "to delete all keys of the keyspace, call `delete_range()`"
        )


class Batch(_native.Batch[K, V], _Atomic[K, V], WithoutClear):
    """Writes that take effect atomically, at the end of a `with` block."""

    __slots__ = ()

    def on(self, keyspace: Keyspace[_K, _V]) -> Batch[_K, _V]:
        """Returns the part of this batch that concerns another keyspace."""
        check_keyspace(keyspace)
        return Batch(self._on(keyspace))


class TransactionCalls(_native.Handle[K, V]):
    """The calls that blocking and async transactions have in common."""

    __slots__ = ()

    def put_keeping_ttl(self, key: K, value: V) -> None:
        """Sets `key` to `value`, and keeps the time at which it expires. This reads the key."""
        self._replace(key, value, True)

    def put_without_ttl(self, key: K, value: V) -> None:
        """Sets `key` to `value`, and removes any time to live, even if the transaction has read the key."""
        self._replace(key, value, False)

    def set_savepoint(self) -> None:
        """Marks the writes so far, in all keyspaces. Savepoints form a stack."""
        self._set_savepoint()

    def rollback_to_savepoint(self) -> None:
        """Undoes the writes since the latest savepoint, and removes that savepoint."""
        self._end_savepoint(False)

    def pop_savepoint(self) -> None:
        """Removes the latest savepoint, and keeps the writes since then."""
        self._end_savepoint(True)

    def now(self) -> float:
        """Returns the store's time when the transaction began, by which keys expire, as `time.time` would."""
        return self._now()


class Transaction(_native.Writer[K, V], _Reads[K, V], _Atomic[K, V], TransactionCalls[K, V], MutableMapping[K, V]):
    """A serializable transaction. The end of its `with` block may raise `ConflictError`.

    Within the block, reads of the store and of new snapshots count for the transaction, and a write to the store raises
    `NestedTransactionError`. That also holds for the tasks and `to_thread` calls that the block starts, until it ends.
    They can read the keys that the transaction has written only through the transaction.
    """

    __slots__ = ()

    def on(self, keyspace: Keyspace[_K, _V]) -> Transaction[_K, _V]:
        """Returns the part of this transaction that concerns another keyspace."""
        check_keyspace(keyspace)
        return Transaction(self._on(keyspace))


def _check_has_run(body: Callable[..., object], result: object) -> None:
    """Raises if calling `body` has only created a coroutine or a generator."""
    if not isinstance(result, (CoroutineType, AsyncGeneratorType, GeneratorType)):
        return
    # An ordinary function may return a generator over what it has read.
    if isinstance(result, GeneratorType) and not inspect.isgeneratorfunction(body):
        return

    if isinstance(result, CoroutineType):
        result.close()
    raise TypeError("transact cannot run an async or generator function; pass an ordinary one, or use strandline.aio")


class Keyspace(_native.Writer[K, V], _Reads[K, V], MutableMapping[K, V]):
    """An ordered mapping. Each method is atomic. `len` reads all keys.

    The handle can be pickled. In another process, it becomes a read-only view as of its unpickling. Pickling
    raises `TypeError` if that cannot work: for a replicated store, or one that is closed, removed or simulated.
    """

    # The arguments `keys` and `values` with which the keyspace was opened.
    _types: tuple[Any, Any] = (None, None)
    _is_store = False

    def __reduce__(self) -> tuple[Any, ...]:
        return _pickling.reduce(self, self._is_store, self._types)

    def __copy__(self) -> Self:
        if not self._store().is_read_only():
            return super().__copy__()
        other = type(self)(self)
        vars(other).update(vars(self))
        return other

    @property
    def name(self) -> str:
        """The name that the keyspace has now. A handle stays with its keyspace if that is renamed."""
        return self._name()

    def popitem(self) -> tuple[K, V]:
        """Removes and returns the pair with the lowest key."""
        return self.transact(lambda tx: tx.popitem())

    if not TYPE_CHECKING:

        def pop(self, key: K, *default: Any) -> Any:
            return self.transact(lambda tx: tx.pop(key, *default))

        def setdefault(self, key: K, default: Any = None) -> Any:
            """Without a `default`, it stores `None` as a `dict` does, or `b""` if the values are bytes."""
            if default is None and self._types[1] in (None, bytes):
                default = b""
            return self.transact(lambda tx: tx.setdefault(key, default))

        def update(self, other: Any = (), /, **named: Any) -> None:
            """Writes all pairs in one batch, which holds up to 128 MiB."""
            with self.batch() as batch:
                MutableMapping.update(batch, other.items() if isinstance(other, Mapping) else other, **named)

    def compare_and_swap(self, key: K, expected: V | None, new: V | None) -> bool:
        """Sets `key` to `new` if its value equals `expected`, and returns whether it did.

        `None` stands for a key that does not exist. A key with a time to live keeps its expiry time.
        """
        return self._compare_and_swap(key, expected, new)

    def estimate_size(self, start: _Bound[K] = None, end: _Bound[K] = None) -> int:
        """Estimates the bytes that the keys from `start` up to but excluding `end` occupy, from a sample."""
        return self._estimate(start, end, False)

    def estimate_count(self, start: _Bound[K] = None, end: _Bound[K] = None) -> int:
        """Estimates the number of keys from `start` up to but excluding `end`. Unlike `len`, it reads a sample."""
        return self._estimate(start, end, True)

    def compact_range(self, start: _Bound[K] = None, end: _Bound[K] = None) -> None:
        """Frees the space of deleted and overwritten values in this range now. The store also does that by itself."""
        self._compact(start, end)

    def batch(self, *, sync: bool | None = None) -> Batch[K, V]:
        """Starts a batch, for use in a `with` statement. `sync` overrides that of `open`."""
        return Batch(self._batch(sync))

    def ingest(self) -> Batch[K, V]:
        """Starts a batch without a limit on its size, which is fastest if its keys ascend.

        It must delete the ranges of a keyspace before it writes keys there. Its end raises `ConflictError` if
        another write has changed those ranges since. A change feed reports a large one as one range for each keyspace.
        """
        return Batch(self._ingest())

    def snapshot(self, *, max_age: Seconds | None = None) -> Snapshot[K, V]:
        """Returns a view with every write that has been acknowledged.

        With `max_age`, it may lack those of that many seconds. A replicated store then rarely needs a round trip.
        """
        return Snapshot(self._snapshot() if max_age is None else self._stale_snapshot(max_age))

    def transaction(self, *, sync: bool | None = None) -> Transaction[K, V]:
        """Starts a transaction, for use in a `with` statement. `transact` handles conflicts for you."""
        return Transaction(self._transaction(sync))

    def transact(self, body: Callable[[Transaction[K, V]], _T]) -> _T:
        """Calls `body` with a transaction and commits it. After a conflict, it calls `body` again.

        `body` is covered like the block of a `Transaction`. It cannot be an `async def` or a generator function.
        """
        return self._transact(body, Transaction, _check_has_run)

    def changes(self, after: int) -> Feed:
        """Follows the commits after the position `after`. A `Db` reports those of all keyspaces."""
        return Feed(self._changes(after, self._is_store), Keyspace)

    def catch_up(self) -> int:
        """Lets a read-only store see what its writer has acknowledged by now, and returns the position."""
        return self._store().catch_up()

    def sync(self) -> None:
        """Waits until all earlier writes are on disk. Only writes with `sync=False` need this."""
        self._store().sync()
