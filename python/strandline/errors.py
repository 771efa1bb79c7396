"""The exceptions of a store. A wrong type raises `TypeError`, and an invalid value `ValueError`."""

import sys
import warnings


class Error(Exception):
    """The base class. A write that fails has had no effect, unless its class says otherwise."""


class ConflictError(Error):
    """Another write changed what the transaction had read, or the ingestion was to delete. Run it again."""


class NestedTransactionError(Error):
    """The block or function of a transaction has written to its store directly, or has begun another transaction.

    A task that the block has started counts as a part of it, until the block ends. It also gets this error if it
    reads a key that the transaction has written, other than through the transaction.
    """


class TtlError(Error, ValueError):
    """A transaction has put a key without a `ttl` after reading it with one. Use `put_keeping_ttl` or
    `put_without_ttl`."""


class ClosedError(Error, ValueError):
    """The store is closed, the keyspace was dropped or swapped, the node was removed, or the batch or transaction has
    ended. An iterator also raises it once the writes that it includes have been rolled back."""


class ForkedError(Error):
    """The store was opened by the parent process, so this one can at most read it."""


class ReadOnlyError(Error):
    """The store was opened read-only."""


class LockedError(Error):
    """The directory is already open for writing."""


class DiskFullError(Error):
    """The disk is full. Writes resume when space is freed."""


class CorruptionError(Error):
    """A file is corrupt or unreadable. The program `store-admin` verifies and repairs a closed store."""


class IncompatibleError(Error):
    """The directory or a peer belongs to another program, version, node or cluster."""


class UnavailableError(Error):
    """A replicated store cannot serve the call at present, usually because no majority of its nodes answers."""


class UnknownOutcomeError(Error):
    """A replicated write may or may not take effect. Once a later write succeeds, read to find out."""


class ChangesTrimmedError(Error):
    """The commits that a feed needs are gone. Start again from a snapshot, and raise `retain_commits`."""


class NotErasedError(Error):
    """`erase_deleted` had to leave a file that may hold a deleted value. The message names its holder."""


class CompactionCancelledError(Error):
    """`compact_range` or `erase_deleted` was cancelled. Call it again to finish its work."""


class BackupError(Error):
    """A backup or a restore has failed because of its target or its arguments.

    If another class describes the cause, such as `ValueError` or `DiskFullError`, the exception has that one too. A
    fault of the store itself, such as `CorruptionError`, is not a `BackupError`.
    """


class BackupGapError(BackupError):
    """The store's log no longer continues the archived one. Take a backup, after which `archive_log` works again."""


class _BackupValueError(BackupError, ValueError):
    pass


class _BackupUnavailableError(BackupError, UnavailableError):
    pass


class _BackupDiskFullError(BackupError, DiskFullError):
    pass


class _BackupIncompatibleError(BackupError, IncompatibleError):
    pass


class StorageError(Error):
    """The disk or the operating system failed, or refused a call. A write may or may not take effect."""


class UncommittedWarning(ResourceWarning):
    """A batch or transaction was written outside of a `with` statement, so its writes were never committed."""


# Python hides a `ResourceWarning` by default, but this one means that writes are lost.
if not sys.warnoptions:
    warnings.filterwarnings("default", category=UncommittedWarning)
