"""An embedded, ordered key-value store that does not lose acknowledged writes.

    with strandline.open("data") as db:
        db[b"tide"] = b"high"  # Returns when the write is on disk.

        depths = db.keyspace("depths", keys=str, values=float)
        depths["Brest"] = 6.1

Keys and values are bytes, unless a keyspace has other types. A `bytearray` or `memoryview` can be passed for bytes.
All objects can be shared between threads, whose writes share fsyncs. `strandline.aio` has the calls for `asyncio`.
"""

import sys

from ._backups import Archiver, Backup, Backups, BackupSchedule, Pruned, Verified, restore
from ._cluster import Node, Recovery, Status
from ._db import Db, KeyspaceOptions, metrics, open, temporary
from ._feeds import Change, Commit, Feed, Leadership, LeadershipFeed
from ._health import Health, LostRange, Problem, Salvaged, salvage
from ._mappings import Batch, Cursor, Keyspace, Snapshot, Transaction
from ._types import JSON, MSGPACK, PICKLE, ByteVec, Codec, RustType
from .errors import (
    BackupError,
    BackupGapError,
    ChangesTrimmedError,
    ClosedError,
    CompactionCancelledError,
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
    TtlError,
    UnavailableError,
    UncommittedWarning,
    UnknownOutcomeError,
)

# A free-threaded Python has just turned its GIL on for the native part, unless it was told not to.
if not getattr(sys, "_is_gil_enabled", lambda: True)():
    raise ImportError("strandline needs the global interpreter lock; start Python without PYTHON_GIL=0 or -X gil=0")

__all__ = [
    "JSON",
    "MSGPACK",
    "PICKLE",
    "Archiver",
    "Backup",
    "BackupError",
    "BackupGapError",
    "BackupSchedule",
    "Backups",
    "Batch",
    "ByteVec",
    "Change",
    "ChangesTrimmedError",
    "ClosedError",
    "Codec",
    "Commit",
    "CompactionCancelledError",
    "ConflictError",
    "CorruptionError",
    "Cursor",
    "Db",
    "DiskFullError",
    "Error",
    "Feed",
    "ForkedError",
    "Health",
    "IncompatibleError",
    "Keyspace",
    "KeyspaceOptions",
    "Leadership",
    "LeadershipFeed",
    "LockedError",
    "LostRange",
    "NestedTransactionError",
    "Node",
    "NotErasedError",
    "Problem",
    "Pruned",
    "ReadOnlyError",
    "Recovery",
    "RustType",
    "Salvaged",
    "Snapshot",
    "Status",
    "StorageError",
    "Transaction",
    "TtlError",
    "UnavailableError",
    "UncommittedWarning",
    "UnknownOutcomeError",
    "Verified",
    "metrics",
    "open",
    "restore",
    "salvage",
    "temporary",
]
