"""Opening a store, and its calls that concern no single keyspace."""

from __future__ import annotations

import errno
import os
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from . import _log, _native
from ._backups import Archiver, Backup, Backups, BackupSchedule
from ._cluster import ClusterCalls, Node
from ._health import Health, Problem
from ._mappings import Keyspace, check_keyspace
from ._types import Codec, K, Path, RustType, Seconds, V, explain_types, native_types
from .errors import Error

if TYPE_CHECKING:
    from typing_extensions import Self

    from . import aio


class KeyspaceOptions(NamedTuple):
    """`compression` is none, lz4 or zstd, and `cache_priority` is low, normal or high.

    With `prefix_filter`, a scan of a prefix of at least that many bytes skips the tables that lack it.
    """

    compression: str | None = None
    cache_priority: str | None = None
    prefix_filter: int | None = None


def _typed(handle: _native.Handle[K, V], keys: object, values: object) -> Keyspace[K, V]:
    keyspace = Keyspace(handle)
    keyspace._types = (keys, values)
    return keyspace


def _open_keyspace(
    db: Db, name: str, keys: object, values: object, *, expires: bool, creates: bool
) -> _native.Handle[Any, Any] | None:
    try:
        return db._open_keyspace(name, native_types(keys, values), expires, creates)
    except ValueError as error:
        error.args = (explain_types(str(error)),)
        raise


class Db(Keyspace[bytes, bytes], ClusterCalls):
    """A store, which also acts as its keyspace `default`, of bytes. See `open`."""

    _is_store = True

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        self.close()

    def keyspace(
        self,
        name: str,
        *,
        keys: type[K] | RustType[K] | None = None,
        values: type[V] | Codec[V] | RustType[V] | None = None,
        expiring: bool = False,
    ) -> Keyspace[K, V]:
        """Returns the keyspace with this name, and creates it if necessary.

        `keys` is `bytes`, `str`, `int`, `float`, `bool`, or a tuple type of them such as `tuple[str, int]`. They sort
        as in Python, and an `int` has 64 bits. `values` is one of the first five, `JSON`, `MSGPACK`, `PICKLE` or a
        `Codec`. Both default to `bytes`. The keyspace records them, and raises `ValueError` for others.

        Only a keyspace that was created with `expiring=True` accepts a `ttl`.
        """
        handle = _open_keyspace(self, name, keys, values, expires=expiring, creates=True)
        assert handle is not None
        return _typed(handle, keys, values)

    def existing_keyspace(
        self,
        name: str,
        *,
        keys: type[K] | RustType[K] | None = None,
        values: type[V] | Codec[V] | RustType[V] | None = None,
    ) -> Keyspace[K, V] | None:
        """Returns the keyspace with this name, if there is one.

        Without `keys` and `values`, a keyspace of any types appears with its encoded bytes, and writes are unchecked.
        """
        if keys is None and values is None:
            handle = self._raw_keyspace(name)
        else:
            handle = _open_keyspace(self, name, keys, values, expires=False, creates=False)
        return None if handle is None else _typed(handle, keys, values)

    def keyspace_names(self) -> list[str]:
        return self._store().keyspace_names()

    def rename_keyspace(self, old: str, new: str) -> None:
        """Renames a keyspace atomically. Its handles stay with it."""
        self._check_writable()
        self._store().rename_keyspace(old, new)

    def copy_keyspace(self, source: str, new: str) -> None:
        """Creates a copy of a keyspace, which appears whole or not at all."""
        self._check_writable()
        self._store().copy_keyspace(source, new)

    def swap_keyspaces(self, a: str, b: str) -> None:
        """Exchanges the names of two keyspaces atomically. Each keeps its pairs and its types.

        Open the names again afterwards. Earlier handles raise `ClosedError`, but `drop_keyspace` still takes them.
        """
        self._check_writable()
        self._store().swap_keyspaces(a, b)

    def drop_keyspace(self, keyspace: Keyspace[Any, Any]) -> None:
        check_keyspace(keyspace)
        self._drop_keyspace(keyspace)

    def store(self, name: str) -> Db:
        """Opens another replicated store on this node, with the same options, and creates it if necessary.

        It has its own log and leader. Every node must open it. Closing this store closes that one too.
        """
        return of_store(self._store().sibling(name))

    def position(self) -> int:
        """Returns the position of the last commit that this node has applied."""
        return self._store().position()

    def timeline(self) -> int:
        """Returns a number that changes with a restore, and when a forced recovery makes saved positions invalid."""
        return self._store().timeline()

    def erase_deleted(self) -> None:
        """Removes from this node's files every value that was deleted, overwritten or expired before the call.

        It rewrites all tables. It raises `NotErasedError` if a snapshot, an iterator, a backup or the change feed
        still needs such a value. Deleted keys, backups and checkpoints remain.
        """
        self._store().erase_deleted()

    def cancel_manual_compactions(self) -> None:
        """Makes the running calls of `compact_range` and `erase_deleted` raise `CompactionCancelledError`."""
        self._store().cancel_manual_compactions()

    def reset_time(self) -> None:
        """Returns the store's time to that of the clock, after a clock that was ahead has been corrected."""
        self._store().reset_time()

    def checkpoint(self, path: Path) -> int:
        """Writes a consistent copy of the store to an empty directory, and returns its position."""
        return self._store().checkpoint(path)

    def backup(self, target: Path, *, key: bytes | None = None) -> Backup:
        """Adds an incremental backup to `target`, which is a directory or `s3://BUCKET/PREFIX`. See `restore`.

        A `key` encrypts it. Pass the contents of a key file, which has at least 32 random characters.
        """
        with self.archiver(target, key=key) as archiver:
            return archiver.backup()

    def archiver(self, target: Path, *, key: bytes | None = None) -> Archiver:
        """Returns an object that takes backups, and archives the commits between them."""
        return Archiver(self._store(), Backups(target, key=key))

    def health(self) -> Health:
        """Says whether all is well on this node. It never waits, so it suits a health endpoint.

        In a child of `fork`, it reports only on the child's own read-only view, after catching up.
        """
        is_ok, problems = _native.health(self._store())
        return Health(is_ok, [Problem(*fields) for fields in problems])

    def statistics(self) -> dict[str, Any]:
        """Returns sizes in bytes, and counts and times of the work done since the store was opened.

        The entry "durability_warning" is None, unless the store is on a mount that is known to drop
        syncs, such as tmpfs. It then says why a power cut can lose acknowledged writes.

        `recovered_position` is present only if a local store had not been closed. `has_suspect_tail` is then 1 if
        its log ended with an interrupted or corrupt write. `clock_set_back_ms` is the largest step back of the clock.
        """
        return _native.statistics(self._store())

    def corruption(self) -> list[Error]:
        """Returns an error for each corrupt or missing file that the store has found so far. It does no I/O."""
        return _native.corruption(self._store())

    def close(self) -> None:
        """Syncs all writes and unlocks the directory. Closing twice is harmless.

        A snapshot, iterator, cursor or feed keeps files of the store open until it is deleted.
        After Ctrl-C, the store goes on closing in the background. Call this again to wait for the outcome.
        """
        self._store().close()


def of_store(store: _native.Store) -> Db:
    return Db(_native.Handle._default(store))


def open(
    path: Path,
    *,
    sync: bool = True,
    read_only: bool = False,
    create: bool = True,
    stale: bool = False,
    memory_budget: int | None = None,
    memtable_size: int | None = None,
    compaction_rate: int | None = None,
    scrub_rate: int | None = None,
    sync_interval: Seconds | None = None,
    retain_commits: int = 0,
    replicated: Node | None = None,
    keyspaces: Mapping[str, KeyspaceOptions] | None = None,
    backups: BackupSchedule | None = None,
) -> Db:
    """Opens the store in the directory `path`, creating it if necessary.

    With `sync=False`, writes return at once, and survive the death of the process. A power cut
    may lose those of the last `sync_interval`, which is one second.
    `memory_budget` limits caches and buffers to about that many bytes, and `memtable_size` the recent writes.
    `compaction_rate` limits compaction to that many bytes per second, at least 1,024. The limit gives
    way before writes would stall or the disk would fill up. Files are verified at `scrub_rate`, or with 0 not at all.
    `read_only=True` also works while another process writes. `stale=True` reads a node's directory in
    the same way, without its cluster. A feed can fall `retain_commits` commits behind.
    `keyspaces` has options by name. A name that ends in `*` stands for all that start like it.
    """
    if replicated is not None and not isinstance(replicated, Node):
        raise TypeError(f"expected a Node, not {type(replicated).__name__}")
    if backups is not None and not isinstance(backups, BackupSchedule):
        raise TypeError(f"expected a BackupSchedule, not {type(backups).__name__}")

    path = os.fsdecode(path)
    if os.path.isfile(path):
        raise NotADirectoryError(errno.ENOTDIR, "a store is a directory, but this is a file", path)

    settings = dict(locals())
    settings["keyspaces"] = [(name, *options) for name, options in (keyspaces or {}).items()]
    settings["backups"] = backups and (os.fspath(backups.target), backups.key, backups.every, backups.keep)
    _log.start()
    return of_store(_native.Store(path, os.path.realpath(path), settings, replicated._node if replicated else None))


def temporary() -> Db:
    """Creates an empty store that exists only in memory, for tests."""
    return of_store(_native.Store.temporary())


def metrics(stores: Mapping[str, Db | aio.Db]) -> str:
    """Returns the health and the statistics of open stores as a page for Prometheus, labelled with their names here."""
    if isinstance(stores, _native.Handle):
        raise TypeError('expected stores by their names, as in metrics({"orders": db})')
    return _native.metrics([(name, db._store()) for name, db in stores.items()])
