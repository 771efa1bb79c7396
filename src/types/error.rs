//! The error type of the embedded store.

use std::any::Any;
use std::path::PathBuf;
use std::sync::Arc;

use strandline_engine::Error as EngineError;
use strandline_wal::Error as WalError;

use crate::Position;

/// The result of an operation on the store.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error of the store.
///
/// A write that fails has changed nothing, except after [`Storage`](Error::Storage),
/// [`Unknown`](Error::Unknown) and [`UnreadableReply`](Error::UnreadableReply).
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Another write changed data that the transaction had read, or that the ingestion was to
    /// delete. Run it again.
    #[error("the transaction or ingestion conflicts with a concurrent write; run it again")]
    Conflict,
    /// The closure of [`transact`](crate::Db::transact) has written to its store without its
    /// transaction or has begun another one, or a command has used its store without its
    /// transaction.
    #[error(
        "this call cannot be made inside a transaction or a command; use the outer transaction, as \
         in `tx.put`, or make the call before or after it"
    )]
    NestedTransaction,
    /// A plain read in the closure of [`transact`](crate::Db::transact) has met a key that the
    /// transaction has written. The store cannot tell whether the reader may see that write.
    #[error(
        "a transaction on this thread has written this key and not committed it; read it through \
         that transaction, as in `tx.get` or `tx.range`, or read a snapshot for the committed value"
    )]
    UncommittedRead,
    /// An iterator or a cursor includes writes of a transaction that have been undone.
    #[error(
        "this read includes writes that its transaction has rolled back; start it again, or finish \
         it before the rollback"
    )]
    RolledBack,
    /// A transaction has read a key with a time to live, and then put it without one. See
    /// [`Transaction::put`](crate::Transaction::put).
    #[error(
        "this put would remove the time to live of a key that the transaction has read in keyspace \
         {keyspace:?}; call `tx.put_keeping_ttl` to keep it, or `tx.put_without_ttl` to remove it"
    )]
    WouldRemoveTtl {
        /// The name of the keyspace.
        keyspace: String,
    },
    /// A command of a `Machine` has failed, and has changed nothing.
    #[error(transparent)]
    Command(#[from] CommandError),
    /// A command has taken effect, but the leader runs a version of the machine with other replies.
    #[error("the command has taken effect, but this version cannot decode its reply: {0}")]
    UnreadableReply(String),
    /// A key, value, batch, name, option or other argument is invalid or exceeds its limit.
    #[error("{0}")]
    InvalidArgument(String),
    /// A keyspace was created with other types, its key type has changed, or a stored key or value
    /// cannot be decoded.
    #[error("keyspace {keyspace:?} holds data of another type: {reason}")]
    WrongType {
        /// The name of the keyspace.
        keyspace: String,
        /// The mismatch.
        reason: String,
    },
    /// A write could erase a stored field that this version of the value's type lacks. See
    /// [changing a value type](crate::ValueType#changing-a-value-type).
    #[error(
        "the write could erase the field `{field}` of a value in keyspace {keyspace:?}, which this \
         version of its type lacks; upgrade the program, or remove the field on purpose by \
         declaring it with its type and `#[serde(default, skip_serializing)]`"
    )]
    UnknownField {
        /// The name of the keyspace in which the field is stored.
        keyspace: String,
        /// The name of the field.
        field: String,
    },
    /// The keyspace of this handle was dropped.
    #[error("keyspace {name:?} was dropped; if another has replaced it, open the keyspace again")]
    KeyspaceDropped {
        /// The name of the keyspace.
        name: String,
    },
    /// Another keyspace has taken the name of this handle, as after
    /// [`swap_keyspaces`](crate::Db::swap_keyspaces).
    #[error(
        "keyspace {name:?} was swapped or replaced after this handle was opened; open the keyspace \
         again"
    )]
    KeyspaceReplaced {
        /// The name under which the handle was opened.
        name: String,
    },
    /// The commits that a change feed needs are no longer in the WAL, or a restore or a forced
    /// recovery may have undone the commit at its position.
    #[error(
        "the changes after position {position} were trimmed from the log or undone by a restore, \
         and the log now starts after {oldest}; start again from a snapshot, and consider raising \
         `retain_commits`"
    )]
    ChangesTrimmed {
        /// The position after which the feed was to continue.
        position: Position,
        /// The oldest position after which a feed can start.
        oldest: Position,
    },
    /// [`erase_deleted`](crate::Db::erase_deleted) had to leave a file that may hold a deleted
    /// value. Call it again once the holder has let go.
    #[error("deleted values may still be on disk, because {0}")]
    NotErased(Holder),

    /// The directory holds no store, and the [options](crate::Options::create) forbid creating one.
    #[error("there is no store in {}", path.display())]
    NotFound {
        /// The directory.
        path: PathBuf,
    },
    /// A manual compaction was [cancelled](crate::Db::cancel_manual_compactions). Reads return the
    /// same as before, although it may have deleted keys that had expired.
    #[error("the compaction was cancelled; call it again to finish its work")]
    Cancelled,
    /// The store was closed through another handle.
    #[error("the store is closed")]
    Closed,
    /// The handle was inherited through `fork`. Only the process that opened a store can use it.
    #[error("the store was opened by the parent process and cannot be used after a fork")]
    Forked,
    /// The store was opened [read-only](crate::Options::read_only).
    #[error("the store was opened read-only")]
    ReadOnly,
    /// A replicated store cannot serve the request at present, usually because no majority of its
    /// nodes answers, or a reader cannot keep up with its writer. The request has had no effect.
    #[error("the request was not executed: {0}")]
    Unavailable(String),
    /// A replicated store could not find out in time whether the write was committed. It takes
    /// effect at most once, and never after a later write through this `Db`. A local store returns
    /// this only if a thread has panicked while it committed this write along with its own.
    #[error("the write may or may not take effect; once a later write succeeds, read to find out")]
    Unknown,
    /// This node no longer belongs to the replicated store. Use another node. While the store stays
    /// open, the node compares its replica with the group, and its requests fail with
    /// [`Diverged`](Error::Diverged) instead if the group lacks one of its committed writes.
    #[error(
        "this node was removed from the store; before it is added again, close the store and \
         move {} away. Keep those files unless this node has logged that the group has all their \
         committed writes. A node that has left all stores needs a new id and an empty directory",
        dir.display()
    )]
    Removed {
        /// The directory of this node's obsolete replica.
        dir: PathBuf,
    },
    /// This node has committed writes that the other nodes of its replicated store lack, because one
    /// of them was rolled back. It keeps its copy and serves nothing, also after it is opened again,
    /// until an operator has chosen one of the two histories. The message says where they part.
    #[error(transparent)]
    Diverged(StorageError),
    /// The directory is open for writing in another process, or elsewhere in this one.
    #[error(transparent)]
    Locked(StorageError),
    /// The disk is full. Reads and deletions continue, and other writes resume when space is freed.
    #[error(transparent)]
    DiskFull(StorageError),
    /// A file is corrupt or unreadable. The message names it and says how to repair the store.
    #[error(transparent)]
    Corruption(StorageError),
    /// The files were written by another program, version, node or cluster, or a peer has different
    /// settings. It is also the error for a directory that holds backups, or only the remnants of a
    /// store.
    #[error(transparent)]
    Incompatible(StorageError),
    /// The disk or the operating system failed. A write that returns this error may or may not take
    /// effect. The store resumes by itself once the disk works again. After a later write has
    /// succeeded, or after reopening, read to find out.
    #[error(transparent)]
    Storage(StorageError),
    /// A backup or a restore has failed because of its target or the backups in it, or was given
    /// up. The store itself is not affected.
    #[cfg(feature = "backup")]
    #[error(transparent)]
    Backup(Arc<strandline_backup::Error>),
}

impl Error {
    /// Returns whether the call has had no effect and may succeed if it is repeated later.
    ///
    /// This is false for [`Unknown`](Error::Unknown), after which a repeated write could take
    /// effect twice.
    ///
    /// ```
    /// use strandline::Error;
    ///
    /// assert!(Error::Conflict.is_retryable());
    /// assert!(!Error::Unknown.is_retryable());
    /// ```
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Error::Conflict
                | Error::Unavailable(_)
                | Error::Locked(_)
                | Error::DiskFull(_)
                | Error::Command(CommandError::NoMachine)
        )
    }
}

/// The reason why [`erase_deleted`](crate::Db::erase_deleted) could not remove a file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Holder {
    /// A snapshot, iterator, cursor or transaction reads tables that the call has replaced.
    #[error(
        "an open snapshot, iterator, cursor or transaction reads them; drop it, and call again \
         while no long reader starts"
    )]
    Snapshot,
    /// The WAL has such a value in a segment that an open change feed has yet to read, or that
    /// [`retain_commits`](crate::Options::retain_commits) keeps. A stored reply of a command and a
    /// fragment of a large commit count as such a value.
    #[error(
        "the change feed needs the commits after position {erased_through}; read or drop the open \
         feeds, and call again when later commits have replaced those that `retain_commits` keeps"
    )]
    ChangeFeed {
        /// The values that were deleted up to this position are erased nevertheless.
        erased_through: Position,
    },
    /// A backup, a checkpoint or a snapshot for another replica is being made, or an archiver has
    /// yet to copy the WAL.
    #[error(
        "an archiver has yet to copy them, or a backup, a checkpoint or a snapshot for another \
         replica is being made; call the archiver's `archive_log` or `backup` or drop it, or wait \
         for the copy, and call again"
    )]
    Backup,
    /// This node is a witness, and its log may be the second copy of writes that a data node lacks.
    #[error(
        "this witness keeps its log until every data node has confirmed that it has those writes; \
         call again when all data nodes are running and have caught up"
    )]
    Replica,
    /// An ingestion or a copy of a keyspace is unfinished, possibly on a node that is down.
    #[error(
        "an ingestion or a copy of a keyspace is unfinished; call again when it has ended, or when \
         its node has been restarted or removed"
    )]
    Ingestion,
    /// The store does not use this file or directory, but cannot remove it.
    #[error(
        "of {}; if it has been set aside or is not the store's own, remove it yourself; otherwise \
         wait for ingestions and snapshot transfers to end, or reopen the store",
        .0.display()
    )]
    File(PathBuf),
}

/// The reason why a command of a `Machine` has had no effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CommandError {
    /// `apply` has passed on an [`Error`] with this message, or has returned an error that the
    /// caller's version of the machine cannot decode.
    #[error("the command failed: {0}")]
    Failed(String),
    /// `apply` has panicked with this message. The machine continues with the next command.
    #[error("the command panicked: {0}")]
    Panicked(String),
    /// The machine cannot decode the command on any node that could lead.
    #[error("the leader does not know this command: {0}; upgrade all nodes before you use it")]
    Unrecognized(String),
    /// The command, its reply or its writes exceed their limit.
    #[error("the command is too large: {0}")]
    TooLarge(String),
    /// No node that could lead has had a machine for half of the request timeout.
    #[error("the leader has no machine; call `Db::register` on every node, and keep the handle")]
    NoMachine,
    /// Two leaders have died or stalled while the command was on its way or running. It may be the
    /// cause, so it was not sent to a third. Another command that ran at the same time can be the
    /// cause too, or a fault of the nodes.
    #[error(
        "the command was not executed, because two leaders have died or stalled during it; make sure \
         that it is not the cause before you send it again"
    )]
    Abandoned,
}

pub(crate) fn panic_message(payload: &(dyn Any + Send)) -> &str {
    let formatted = payload.downcast_ref::<String>().map(String::as_str);
    formatted.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("a panic")
}

/// The details of a failure of the files or the disk: the path, the operation and the remedy.
#[derive(Clone, Debug, thiserror::Error)]
#[error(transparent)]
pub struct StorageError(Arc<dyn std::error::Error + Send + Sync>);

impl StorageError {
    pub(crate) fn new(error: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self(Arc::new(error))
    }
}

#[doc(hidden)]
impl From<EngineError> for Error {
    fn from(error: EngineError) -> Self {
        let variant = match &error {
            EngineError::Closed | EngineError::Wal(WalError::Closed) => return Error::Closed,
            EngineError::Cancelled => return Error::Cancelled,
            EngineError::IngestionPending => return Error::Unavailable(error.to_string()),
            EngineError::KeyLength { .. } => return Error::InvalidArgument(error.to_string()),
            EngineError::ValueLength { .. } => {
                return Error::InvalidArgument(format!(
                    "{error}; split the value into parts under consecutive keys, and read them \
                     from one snapshot"
                ));
            }
            EngineError::BatchLength { .. } => {
                return Error::InvalidArgument(format!(
                    "{error}; commit several smaller ones, or use `Db::ingest`"
                ));
            }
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
                | WalError::Foreign { .. },
            ) => Error::Incompatible,
            EngineError::NeedsZstd { .. } | EngineError::WrongDirectory { .. } => {
                Error::Incompatible
            }
            // An entry with a valid checksum that cannot be applied came from another program.
            EngineError::Malformed { what: "entry" | "keyspace entry", .. } => Error::Incompatible,
            EngineError::Malformed { .. } => Error::Corruption,
            _ => Error::Storage,
        };

        variant(StorageError::new(error))
    }
}

#[doc(hidden)]
impl From<WalError> for Error {
    fn from(error: WalError) -> Self {
        EngineError::Wal(error).into()
    }
}
