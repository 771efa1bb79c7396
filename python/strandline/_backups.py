"""Takes, lists, verifies, prunes and restores backups."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from datetime import datetime, timezone
from typing import TYPE_CHECKING

from . import _native
from ._types import Path, Seconds

if TYPE_CHECKING:
    from typing_extensions import Self


@dataclass(frozen=True)
class Backup:
    """One backup. Times are in seconds since the Unix epoch."""

    name: str
    store: int
    """The id of the store. It is 1, unless a node has several."""
    time: float
    position: int
    """The position of its last commit, which `restore` accepts as `at`, and at which a change feed can continue."""
    table_bytes: int
    """The size of its tables, including those that it shares with other backups."""
    archived_position: int
    """The archived log restores any position from `position` up to this one."""
    archived_time: float


@dataclass(frozen=True)
class Verified:
    """The numbers of backups and objects that were checked. They can be restored if there are no `problems`."""

    backups: int
    objects: int
    problems: list[str]


@dataclass(frozen=True)
class Pruned:
    """The names of the backups that were deleted, the number that remain, and the number of deleted objects."""

    expired: list[str]
    kept: int
    objects: int


@dataclass(frozen=True)
class BackupSchedule:
    """Makes a store keep its own backups in `target`. Pass it to `open`, in a cluster on every node.

    The store takes a backup `every` so many seconds, and archives new commits about every 5 seconds and when it closes.
    Any moment of the last `keep` intervals can be restored. A `key` encrypts the backups. If the target fails, the
    store keeps working, reports that in its `health`, and catches up later.
    """

    target: Path
    every: Seconds = 24 * 3600
    keep: int = 7
    key: bytes | None = field(default=None, repr=False)


class Backups:
    """The backups in `target`, which is a directory or `s3://BUCKET/PREFIX`. Encrypted ones need their `key`.

    S3 is configured by the usual environment variables, such as `AWS_ACCESS_KEY_ID` and `AWS_ENDPOINT_URL`.
    """

    def __init__(self, target: Path, *, key: bytes | None = None) -> None:
        self._native = _native.Backups(os.fspath(target), key)

    def stores(self) -> list[str]:
        """Returns a target for each store or cluster that has backups here. The other calls need exactly one."""
        return self._native.stores()

    def list(self) -> _BackupList:
        """Returns the readable backups, oldest first. `verify` reports the others."""
        return sorted((Backup(**fields) for fields in self._native.list()), key=lambda backup: backup.time)

    def verify(self) -> Verified:
        """Reads every object and checks its checksum, and checks that no backup lacks an object."""
        return Verified(*self._native.verify())

    def prune(self, keep: int, *, every: Seconds = 0, dry_run: bool = False) -> Pruned:
        """Deletes all but the newest `keep` backups, and what restores any moment of `keep` times `every` seconds."""
        return Pruned(*self._native.prune(keep, every, dry_run))


_BackupList = list[Backup]


class Archiver:
    """Backs one store up to one target. It keeps the store's log until it has archived it, so close it in the end."""

    def __init__(self, store: _native.Store, backups: Backups) -> None:
        self._native = _native.Archiver(store, backups._native)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        self.close()

    def backup(self) -> Backup:
        """Takes an incremental backup with every write that has been acknowledged."""
        return Backup(**self._native.backup())

    def archive_log(self) -> None:
        """Uploads the commits since the last call or backup, so that each of them can be restored.

        After a restart, it continues the log of the previous archiver. If the store no longer has those commits, or
        has no backup yet, it raises `BackupGapError`.
        """
        self._native.archive_log()

    def close(self) -> None:
        self._native.close()


def _point(at: object) -> str:
    if at is None:
        return "latest"
    if isinstance(at, Backup):
        return at.name
    if isinstance(at, datetime):
        return at.astimezone(timezone.utc).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
    if isinstance(at, (int, str)) and not isinstance(at, bool):
        return str(at)
    if isinstance(at, float):
        raise TypeError("`at` cannot be a float, which could be a position or a time; pass datetime.fromtimestamp(at)")
    raise TypeError(f"`at` must be a position, a datetime, or a backup or its name, not {type(at).__name__}")


def restore(
    target: Path,
    path: Path,
    *,
    replicated: bool = False,
    key: bytes | None = None,
    at: int | datetime | Backup | str | None = None,
) -> list[str]:
    """Restores the backups in `target` into the empty directory `path`. Encrypted ones need their `key`.

    `at` is a position, a time, or a backup or its name. Without it, the result is the latest archived state.
    Pass `replicated=True` for the backup of a replicated store, and open it as the only node of a new cluster, with
    `Node(..., init=True)`. Returns the names of that cluster's stores that had no backup, and so were not restored.
    """
    return Backups(target, key=key)._native.restore(path, replicated, _point(at))
