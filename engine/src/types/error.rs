//! The errors of the engine.

use std::any::Any;
use std::fmt::Debug;
use std::sync::Arc;

use strandline_wal::Error as Corruption;

use crate::{BATCH_LEN_MAX, Index, KEY_LEN_MAX, VALUE_LEN_MAX};

/// The result of an engine operation.
pub type Result<T> = std::result::Result<T, Error>;

/// An error of the engine.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The WAL or the disk failed, or a file is corrupt.
    #[error("{0}")]
    Wal(#[from] strandline_wal::Error),
    /// A key is longer than [`KEY_LEN_MAX`].
    #[error("key has {len} bytes, but the limit is {KEY_LEN_MAX}")]
    KeyLength {
        /// The length of the key, in bytes.
        len: usize,
    },
    /// A value is longer than [`VALUE_LEN_MAX`].
    #[error("value has {len} bytes, but the limit is {VALUE_LEN_MAX}")]
    ValueLength {
        /// The length of the value, in bytes.
        len: usize,
    },
    /// A batch is longer than [`BATCH_LEN_MAX`].
    #[error("batch has {len} bytes, but the limit is {BATCH_LEN_MAX}")]
    BatchLength {
        /// The encoded length of the batch, in bytes.
        len: usize,
    },
    /// A batch, an entry or another structure could not be decoded.
    #[error("malformed {what} at byte {offset}: {reason}")]
    Malformed {
        /// The kind of structure.
        what: &'static str,
        /// The offset of the problem within it, in bytes.
        offset: usize,
        /// A description of the problem.
        reason: String,
    },
    /// The keyspace does not exist.
    #[error("unknown keyspace {keyspace}")]
    UnknownKeyspace {
        /// Its number or name.
        keyspace: String,
    },
    /// A setting or an argument is invalid.
    #[error("invalid option: {reason}")]
    InvalidOption {
        /// The setting and its valid range.
        reason: String,
    },
    /// Background work is failing and the backlog is at its limit. The write changed nothing and
    /// may succeed later.
    #[error(
        "write rejected because tables cannot be written: {reason}; writes resume once that is \
         repaired"
    )]
    Stalled {
        /// The error of the background work.
        reason: String,
    },
    /// Only the reserve of disk space is left, and the write would add data. It changed nothing.
    #[error(
        "the disk of {} is full: the write was refused; delete data or free other space, and \
         writes resume",
        dir.display()
    )]
    DiskFull {
        /// The directory of the store's groups.
        dir: std::path::PathBuf,
    },
    /// A read-only store has found a large ingestion whose tables the writing process has not
    /// finished.
    #[error(
        "the writer has yet to finish applying a large ingestion; try again, and open the store \
         for writing if it has no writer"
    )]
    IngestionPending,
    /// The store belongs to a replica, so writes must be proposed to the replica.
    #[error("this store belongs to a replica; propose writes to the replica instead")]
    Replicated,
    /// An entry could not be applied. The store rejects writes but still serves reads.
    #[error("the store has stopped taking writes because an entry could not be applied: {reason}")]
    Stopped {
        /// The error that stopped the store.
        reason: String,
    },
    /// The state machine panicked. The entry's writes were discarded and no later entry is applied.
    /// The store rejects writes, and reads return the state before that entry.
    #[error(
        "the store has stopped taking writes because the state machine panicked while applying \
         entry {index}: {message}; reopen it with a corrected program, or restore it from a \
         replica or backup"
    )]
    ApplyPanicked {
        /// The index of the entry.
        index: Index,
        /// The panic message.
        message: String,
    },
    /// A write to the manifest failed, so flushes and compactions can no longer complete. Reads
    /// continue, and so do writes until the memtables are full.
    #[error(
        "database is read-only: manifest write failed ({reason}); no acknowledged write is lost, \
         so check the disk; the store must be resumed or reopened"
    )]
    ReadOnly {
        /// The error of the failed write.
        reason: String,
    },
    /// The directory belongs to another program or kind of server, or has lost its store.
    #[error("cannot use this directory: {reason}")]
    WrongDirectory {
        /// A description of its contents, and the remedy.
        reason: String,
    },
    /// A table may have zstd blocks, and this program was built without the feature `zstd`.
    #[error(
        "{} was written by a build with zstd, in a format that allows zstd blocks even if it has \
         none; the file is not corrupt, so build this program with Strandline's cargo feature \
         `zstd`",
        path.display()
    )]
    NeedsZstd {
        /// The table.
        path: std::path::PathBuf,
    },
    /// A restore into the directory is running or was interrupted.
    #[error(
        "{} holds an unfinished restore or checkpoint; wait for it to finish, or run the restore \
         again, or remove the checkpoint or the salvaged copy",
        dir.display()
    )]
    IncompleteRestore {
        /// The store directory.
        dir: std::path::PathBuf,
    },
    /// A read [without waiting](crate::View::without_waiting) needs data from the disk.
    #[error("the data is not in memory")]
    NotInMemory(Miss),
    /// A manual compaction was [cancelled](crate::Engine::cancel_manual_compactions).
    #[error("the compaction was cancelled")]
    Cancelled,
    /// The store was closed.
    #[error("the store is closed")]
    Closed,
}

impl Error {
    /// Returns whether the disk was full. The write changed nothing and may succeed later.
    pub fn is_full(&self) -> bool {
        matches!(self, Error::DiskFull { .. })
            || matches!(self, Error::Wal(error) if error.is_full())
    }

    /// Returns the file that this error reports as corrupt, missing or unreadable.
    pub fn damaged_file(&self) -> Option<&std::path::Path> {
        match self {
            Error::Wal(Corruption::Corruption { path, .. } | Corruption::Foreign { path, .. }) => {
                Some(path)
            }
            Error::Wal(error @ Corruption::Io { path, .. }) if error.is_unreadable() => Some(path),
            _ => None,
        }
    }

    /// Describes a structure that is invalid as a whole.
    pub(crate) fn malformed(what: &'static str, reason: impl Into<String>) -> Error {
        Error::Malformed { what, offset: 0, reason: reason.into() }
    }
}

/// Returns `Ok` with the error if it indicates a corrupt, foreign or unreadable file, and passes
/// other errors on. `Corruption` is an alias of the WAL's whole error type.
pub(crate) fn as_corruption(error: Error) -> Result<Corruption> {
    match error {
        Error::Wal(error @ (Corruption::Corruption { .. } | Corruption::Foreign { .. })) => {
            Ok(error)
        }
        Error::Wal(error) if error.is_unreadable() => Ok(error),
        other => Err(other),
    }
}

/// The data that a read [without waiting](crate::View::without_waiting) did not find in memory.
///
/// After [`load`](Miss::load), the same read gets further, but it may need more data. A small cache
/// may also evict the data first, so give up after a few attempts and use a read that waits.
#[derive(Clone)]
pub struct Miss(pub(crate) Arc<dyn Opaque>);

/// Data of a higher layer that an error carries.
pub(crate) trait Opaque: Any + Debug + Send + Sync {}

impl<T: Any + Debug + Send + Sync> Opaque for T {}

impl Debug for Miss {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(out)
    }
}
