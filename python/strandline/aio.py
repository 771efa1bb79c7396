"""The store for `asyncio`.

    async with strandline.aio.open("data") as db:
        await db.put(b"tide", b"high")  # Concurrent tasks share fsyncs.
        print(await db.get(b"tide"))

The calls mean the same as those of `strandline`, and use no thread of their own. One that need not wait, such as a get
from memory, does not yield to the event loop. Any of them can be cancelled. A cancelled write takes effect once or not
at all, and never after a later write.

The attribute `blocking` has the same store or keyspace with all other calls. Pass those that take long, such as
`db.blocking.backup`, to `asyncio.to_thread`.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Iterable, Mapping
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, Generic, NoReturn, ParamSpec, TypeAlias, TypeVar, overload

from . import _db, _mappings, _native
from ._feeds import Commit, Leadership, to_commit
from ._health import Health
from ._loop import in_daemon_thread, store_call, store_scan
from ._types import Codec, K, RustType, Seconds, V
from .errors import ConflictError

if TYPE_CHECKING:
    from typing_extensions import Self

    from ._native import _Bound, _Prefix

__all__ = ["Batch", "Db", "Feed", "Keyspace", "Snapshot", "Transaction", "open"]

_T = TypeVar("_T")
_K = TypeVar("_K")
_V = TypeVar("_V")
_P = ParamSpec("_P")
_Async: TypeAlias = Coroutine[Any, Any, _T]


def _check_keyspace(keyspace: object) -> None:
    if not isinstance(keyspace, Keyspace):
        _mappings.check_keyspace(keyspace)


async def _outlast(retries: _native.Retries) -> None:
    """Waits until the last attempt has an outcome, even if the task is cancelled again."""
    with contextlib.suppress(Exception):
        while True:
            with contextlib.suppress(asyncio.CancelledError):
                await store_call(retries.next())
                return


def _run(body: Callable[[Transaction[K, V]], Awaitable[_T]], tx: Transaction[K, V]) -> Awaitable[_T]:
    running = body(tx)
    if not inspect.isawaitable(running):
        raise TypeError("transact of strandline.aio needs an `async def`; pass other functions to `blocking.transact`")
    return running


# The methods are ordinary functions that return coroutines. A call thus checks its arguments at once, and belongs to
# the transaction in which it is made, wherever it is awaited.
class _Reads(_native.Calls[K, V], _mappings.ProcessLocal):
    __slots__ = ()

    @overload
    def get(self, key: K) -> _Async[V | None]: ...
    @overload
    def get(self, key: K, default: _T) -> _Async[V | _T]: ...
    def get(self, key: K, default: Any = None) -> _Async[Any]:
        """Returns the value of `key`, or `default` if the key does not exist."""
        return store_call(self._get(key, default))

    def contains(self, key: K) -> _Async[bool]:
        return store_call(self._contains(key))

    @overload
    def multi_get(self, keys: Iterable[K]) -> _Async[list[V | None]]: ...
    @overload
    def multi_get(self, keys: Iterable[K], default: _T) -> _Async[list[V | _T]]: ...
    def multi_get(self, keys: Iterable[K], default: Any = None) -> _Async[list[Any]]:
        """Returns the value of each of `keys` as of one moment, with `default` for a missing one."""
        return store_call(self._multi_get(keys, default))

    def count(self, start: _Bound[K] = None, end: _Bound[K] = None) -> _Async[int]:
        """Counts the keys from `start` up to but excluding `end`, which reads all of them."""
        return store_call(self._count(start, end))

    def range(
        self, start: _Bound[K] = None, end: _Bound[K] = None, *, reverse: bool = False
    ) -> AsyncIterator[tuple[K, V]]:
        """Iterates over the pairs from `start` up to but excluding `end`, as of its first step."""
        return store_scan(self._range(start, end, reverse, "pairs"))

    def prefix(self, prefix: _Prefix[K], *, reverse: bool = False) -> AsyncIterator[tuple[K, V]]:
        """Iterates over the pairs whose keys start with `prefix`."""
        return store_scan(self._prefix(prefix, reverse))

    def __aiter__(self) -> AsyncIterator[K]:
        return self.keys()

    def items(self) -> AsyncIterator[tuple[K, V]]:
        return self.range()

    def keys(self, start: _Bound[K] = None, end: _Bound[K] = None, *, reverse: bool = False) -> AsyncIterator[K]:
        """Like `range`, but yields only the keys. Large values are not read."""
        return store_scan(self._range(start, end, reverse, "keys"))

    def values(self, start: _Bound[K] = None, end: _Bound[K] = None, *, reverse: bool = False) -> AsyncIterator[V]:
        """Like `range`, but yields only the values."""
        return store_scan(self._range(start, end, reverse, "values"))

    def sizes(
        self, start: _Bound[K] = None, end: _Bound[K] = None, *, reverse: bool = False
    ) -> AsyncIterator[tuple[K, int]]:
        """Like `keys`, but also yields the length of each stored value."""
        return store_scan(self._range(start, end, reverse, "sizes"))


class Snapshot(_Reads[K, V]):
    """A keyspace at one point in time."""

    def on(self, keyspace: Keyspace[_K, _V]) -> Snapshot[_K, _V]:
        """Returns another keyspace at the same point in time."""
        _check_keyspace(keyspace)
        return Snapshot(self._on(keyspace))

    def position(self) -> int:
        """Returns the position of the last commit that it includes. A change feed can continue there."""
        return self._position()


class _Atomic(_native.Calls[K, V], _mappings.ProcessLocal):
    """Collects writes, which need no `await`, and commits them at the end of its outermost `async with` block."""

    def __init__(self, handle: _native.Handle[K, V]) -> None:
        self._writes = _native.Batch(handle)

    async def __aenter__(self) -> Self:
        self._enter()
        return self

    async def __aexit__(self, kind: object, error: object, traceback: object) -> None:
        if (commit := self._leave(kind is None)) is not None:
            await store_call(commit)

    def __setitem__(self, key: K, value: V) -> None:
        self._writes[key] = value

    def put(self, key: K, value: V, *, ttl: Seconds | None = None) -> None:
        """Sets `key` to `value`. In an expiring keyspace, the key disappears after `ttl` seconds."""
        self._writes.put(key, value, ttl=ttl)

    def discard(self, key: K) -> None:
        self._writes.discard(key)

    def delete_range(self, start: _Bound[K] = None, end: _Bound[K] = None) -> None:
        self._writes.delete_range(start, end)

    def delete_prefix(self, prefix: _Prefix[K]) -> None:
        self._writes.delete_prefix(prefix)

    def position(self) -> int:
        """After the `async with` block, or after `transact`, returns the position of its commit."""
        return self._position()


class Batch(_Atomic[K, V], _mappings.WithoutClear):
    """Writes that take effect atomically, at the end of an `async with` block."""

    def __delitem__(self, key: K) -> None:
        self.discard(key)

    def on(self, keyspace: Keyspace[_K, _V]) -> Batch[_K, _V]:
        """Returns the part of this batch that concerns another keyspace."""
        _check_keyspace(keyspace)
        return Batch(self._on(keyspace))


class Transaction(_Atomic[K, V], _Reads[K, V], _mappings.TransactionCalls[K, V]):
    """A serializable transaction. Its reads are awaited. The end of its block may raise `ConflictError`.

    Within the block, reads of the store and of new snapshots count for the transaction, and a write to the store raises
    `NestedTransactionError`. That also holds for the tasks and `to_thread` calls that the block starts, until it ends.
    They can read the keys that the transaction has written only through the transaction.
    """

    def clear(self) -> None:
        """Deletes all keys of the keyspace, without reading them."""
        self.delete_range()

    def on(self, keyspace: Keyspace[_K, _V]) -> Transaction[_K, _V]:
        """Returns the part of this transaction that concerns another keyspace."""
        _check_keyspace(keyspace)
        return Transaction(self._on(keyspace))


class _Beginning(Generic[K, V]):
    """Begins a transaction when its `async with` block is entered."""

    def __init__(self, call: _native.Call[_native.Handle[K, V]]) -> None:
        self._call = call

    async def __aenter__(self) -> Transaction[K, V]:
        self._tx = Transaction(await store_call(self._call))
        return await self._tx.__aenter__()

    def __aexit__(self, kind: object, error: object, traceback: object) -> _Async[None]:
        return self._tx.__aexit__(kind, error, traceback)


class Feed(AsyncIterator[Commit]):
    """The durable commits of a store, in order. Cancelling a wait for one loses none."""

    def __init__(self, feed: _native.Feed) -> None:
        self._feed = feed

    async def __anext__(self) -> Commit:
        return to_commit(await store_call(self._feed.next_async()))

    def position(self) -> int:
        """Returns the position after which the feed continues."""
        return self._feed.position()


class _Leaders(AsyncIterator[Leadership]):
    def __init__(self, feed: _native.LeadershipFeed) -> None:
        self._feed = feed

    async def __anext__(self) -> Leadership:
        return Leadership(*await store_call(self._feed.next_async()))


class Keyspace(_Reads[K, V]):
    """An ordered map. `Keyspace(keyspace)` turns a blocking keyspace into one."""

    def __init__(self, blocking: _mappings.Keyspace[K, V]) -> None:
        _mappings.check_keyspace(blocking)
        self.blocking = blocking

    def __reduce__(self) -> NoReturn:
        raise TypeError(f"cannot pickle a {type(self).__name__} of strandline.aio; pass its attribute `blocking`")

    def put(self, key: K, value: V, *, ttl: Seconds | None = None) -> _Async[None]:
        """Sets `key` to `value`. In an expiring keyspace, the key disappears after `ttl` seconds."""
        return store_call(self._put(key, value, ttl))

    def discard(self, key: K) -> _Async[None]:
        """Deletes `key` without reading whether it exists."""
        return store_call(self._discard(key))

    def delete_range(self, start: _Bound[K] = None, end: _Bound[K] = None) -> _Async[None]:
        """Deletes the keys from `start` up to but excluding `end`, without reading them."""
        return store_call(self._delete_range(start, end))

    def delete_prefix(self, prefix: _Prefix[K]) -> _Async[None]:
        """Deletes the keys that start with `prefix`, without reading them."""
        return store_call(self._delete_prefix(prefix))

    def clear(self) -> _Async[None]:
        return self.delete_range()

    def update(self, pairs: Mapping[K, V] | Iterable[tuple[K, V]], /) -> _Async[None]:
        """Writes all pairs in one batch, which holds up to 128 MiB."""

        async def update(batch: Batch[K, V]) -> None:
            async with batch:
                for key, value in pairs.items() if isinstance(pairs, Mapping) else pairs:
                    batch[key] = value

        return update(self.batch())

    def batch(self, *, sync: bool | None = None) -> Batch[K, V]:
        """Starts a batch, for use in an `async with` statement. `sync` overrides that of `open`."""
        return Batch(self._batch(sync))

    async def snapshot(self, *, max_age: Seconds | None = None) -> Snapshot[K, V]:
        """Returns a view with every write that has been acknowledged, or with `max_age` all but the latest ones."""
        if max_age is not None:
            return Snapshot(await asyncio.to_thread(self._stale_snapshot, max_age))
        return Snapshot(await store_call(self._begin_snapshot()))

    def transaction(self, *, sync: bool | None = None) -> _Beginning[K, V]:
        """Starts a transaction, for use in an `async with` statement. `transact` handles conflicts for you."""
        return _Beginning(self._begin_transaction(sync))

    def transact(self, body: Callable[[Transaction[K, V]], Awaitable[_T]]) -> _Async[_T]:
        """Awaits `body` with a transaction and commits it. After a conflict, it calls `body` again.

        Other writes to the keys of a repeated `body` wait for it, so it finishes however busy those keys are. It
        should therefore await only its transaction.
        """

        async def transact(beginning: _Beginning[K, V]) -> _T:
            has_returned = False
            try:
                async with beginning as tx:
                    result = await _run(body, tx)
                    has_returned = True
            except ConflictError:
                if not has_returned:
                    raise
            else:
                return result
            return await self._retry(body)

        return transact(self.transaction())

    async def _retry(self, body: Callable[[Transaction[K, V]], Awaitable[_T]]) -> _T:
        retries = await store_call(self._begin_retries())
        failure: Exception | None = None
        is_committing = False
        try:
            # An attempt may have read writes that never commit, so its outcome counts only once no other follows.
            while (handle := await store_call(retries.next())) is not None:
                is_committing = False
                try:
                    async with Transaction(handle) as tx:
                        result = await _run(body, tx)
                    failure, is_committing = None, True
                except Exception as error:  # noqa: BLE001
                    failure = error
        except asyncio.CancelledError:
            # Another thread commits the attempt, and could otherwise do so after this task's next write.
            if is_committing:
                await _outlast(retries)
            raise
        finally:
            retries.close()
        if failure is not None:
            raise failure
        return result

    async def changes(self, after: int) -> Feed:
        """Follows the commits after the position `after`. A `Db` reports those of all keyspaces."""
        return Feed((await asyncio.to_thread(self.blocking.changes, after))._feed)

    async def sync(self) -> None:
        """Waits until all earlier writes are on disk. Only writes with `sync=False` need this."""
        await asyncio.to_thread(self.blocking.sync)


class Db(Keyspace[bytes, bytes]):
    """A store, which also acts as its keyspace `default`. See `open`. `Db(db)` turns a blocking store into one."""

    blocking: _db.Db

    def __init__(self, blocking: _db.Db) -> None:
        super().__init__(blocking)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, error: object, traceback: object) -> None:
        await self.close()

    async def keyspace(
        self,
        name: str,
        *,
        keys: type[K] | RustType[K] | None = None,
        values: type[V] | Codec[V] | RustType[V] | None = None,
        expiring: bool = False,
    ) -> Keyspace[K, V]:
        """Returns the keyspace with this name, and creates it if necessary. See `strandline.Db.keyspace`."""

        def open_keyspace() -> _mappings.Keyspace[K, V]:
            return self.blocking.keyspace(name, keys=keys, values=values, expiring=expiring)

        return Keyspace(await asyncio.to_thread(open_keyspace))

    def position(self) -> int:
        """Returns the position of the last commit that this node has applied."""
        return self.blocking.position()

    def health(self) -> Health:
        """Says whether all is well on this node. It never waits."""
        return self.blocking.health()

    def leadership(self) -> AsyncIterator[Leadership]:
        """Follows the store's leaders: first the present one, and then each change."""
        return _Leaders(_native.LeadershipFeed(self._store()))

    async def close(self) -> None:
        """Syncs all writes and unlocks the directory. If this is cancelled, the store still closes."""
        await asyncio.shield(asyncio.to_thread(self.blocking.close))


# By process and directory, the end of an opening that was cancelled, but that still holds the lock.
_cancelled: dict[tuple[int, str], Future[None]] = {}


class _Opening:
    """A store that is yet to be opened, by `await` or by `async with`."""

    def __init__(self, path: Any, open_store: Callable[[], _db.Db]) -> None:
        self._path = path
        self._open_store = open_store

    def __await__(self) -> Generator[Any, None, Db]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Db:
        place = (os.getpid(), os.path.realpath(self._path))
        while (earlier := _cancelled.get(place)) is not None and not earlier.done():
            await asyncio.wrap_future(earlier)
        _cancelled.pop(place, None)

        def close() -> None:
            with contextlib.suppress(Exception):
                opened.result().close()

        opened = in_daemon_thread(self._open_store)
        try:
            self._db = Db(await asyncio.wrap_future(opened))
        except asyncio.CancelledError:
            _cancelled[place] = in_daemon_thread(close)
            raise
        return self._db

    async def __aexit__(self, kind: object, error: object, traceback: object) -> None:
        await self._db.close()


def _with_arguments_of(open_store: Callable[_P, _db.Db]) -> Callable[_P, _Opening]:
    def open(*arguments: _P.args, **options: _P.kwargs) -> _Opening:
        """Opens a store, with the arguments of `strandline.open`. Await the result, or use it in `async with`."""
        path = arguments[0] if arguments else options.get("path", "")
        return _Opening(path, lambda: open_store(*arguments, **options))

    return open


open = _with_arguments_of(_db.open)
