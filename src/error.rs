//! The error type of the embedded store.

use strandline_engine::Error as EngineError;
use strandline_wal::Error as WalError;

use crate::Position;

/// The result of an operation on the store.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error of the store.
///
/// A write that fails has changed nothing, except after [`Storage`](Error::Storage).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Another write changed data that the transaction had read. Run the transaction again.
    #[error("the transaction conflicts with a concurrent write; run it again")]
    Conflict,
    /// A key, value, batch, name, option or other argument is invalid or exceeds its limit.
    #[error("{0}")]
    InvalidArgument(String),
    /// The keyspace of this handle was dropped.
    #[error("keyspace {name:?} was dropped")]
    KeyspaceDropped {
        /// The name of the keyspace.
        name: String,
    },
    /// The commits that a change feed needs are no longer in the WAL.
    #[error(
        "the changes after position {position} were trimmed from the log, which now starts after \
         {oldest}; start again from a snapshot, and consider raising `retain_commits`"
    )]
    ChangesTrimmed {
        /// The position after which the feed was to continue.
        position: Position,
        /// The oldest position after which a feed can start.
        oldest: Position,
    },
    /// The store was closed through another handle.
    #[error("the store is closed")]
    Closed,
    /// The directory is open in another process, or elsewhere in this one.
    #[error(transparent)]
    Locked(StorageError),
    /// The disk is full. Reads and deletions continue, and other writes resume when space is freed.
    #[error(transparent)]
    DiskFull(StorageError),
    /// A file is corrupt or unreadable. The message names it and says how to repair the store.
    #[error(transparent)]
    Corruption(StorageError),
    /// The files were written by another program or an incompatible version.
    #[error(transparent)]
    Incompatible(StorageError),
    /// The disk or the operating system failed. A write that returns this error may or may not take
    /// effect. Reopen the store and read to find out.
    #[error(transparent)]
    Storage(StorageError),
}

/// The details of a failure of the files or the disk: the path, the operation and the remedy.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct StorageError(Box<EngineError>);

#[doc(hidden)]
impl From<EngineError> for Error {
    fn from(error: EngineError) -> Self {
        let variant = match &error {
            EngineError::Closed | EngineError::Wal(WalError::Closed) => return Error::Closed,
            EngineError::KeyLength { .. }
            | EngineError::ValueLength { .. }
            | EngineError::BatchLength { .. } => return Error::InvalidArgument(error.to_string()),
            EngineError::InvalidOption { reason }
            | EngineError::Wal(WalError::InvalidOption { reason }) => {
                return Error::InvalidArgument(reason.clone());
            }
            EngineError::Wal(WalError::Locked { .. }) => Error::Locked,
            EngineError::Wal(WalError::Corruption { .. }) => Error::Corruption,
            EngineError::Wal(error) if error.is_unreadable() => Error::Corruption,
            error if error.is_full() => Error::DiskFull,
            EngineError::Wal(
                WalError::FormatVersion { .. }
                | WalError::Unknown { .. }
                | WalError::Foreign { .. }
                | WalError::RemovedFeature { .. },
            ) => Error::Incompatible,
            // An entry with a valid checksum that cannot be applied came from another program.
            EngineError::Malformed { what: "entry" | "keyspace entry", .. } => Error::Incompatible,
            EngineError::Malformed { .. } => Error::Corruption,
            _ => Error::Storage,
        };
        variant(StorageError(Box::new(error)))
    }
}

#[doc(hidden)]
impl From<WalError> for Error {
    fn from(error: WalError) -> Self {
        EngineError::Wal(error).into()
    }
}
