//! The errors of backups and restores.

use std::path::PathBuf;

use strandline_engine::Index;

/// The result of an operation on backups.
pub type Result<T> = std::result::Result<T, Error>;

/// Why an operation on backups failed. No error damages the store or an existing backup.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The URL or another argument is invalid.
    #[error("{0}")]
    InvalidInput(String),
    /// The directory or the object store cannot be reached, or refused the operation.
    #[error(
        "cannot {operation} {url}: {reason}; check that the backup target is reachable, has space \
         and allows access"
    )]
    Target {
        /// The operation, such as `write`.
        operation: &'static str,
        /// The object or directory.
        url: String,
        /// The error of the system or of the object store.
        reason: String,
    },
    /// An object does not match its checksum or cannot be decoded.
    #[error(
        "{url} is corrupt: {reason}; restore an earlier point, or delete the object and take a new \
         backup"
    )]
    Corrupt {
        /// The object.
        url: String,
        /// The mismatch.
        reason: String,
    },
    /// The backups are encrypted with another key, or only one of them and the target has a key.
    #[error(
        "cannot use {url}: {reason}; use the key file with which these backups were taken, \
         unchanged even in its white space and on every node, and use an empty target to change \
         the key"
    )]
    WrongKey {
        /// A manifest.
        url: String,
        /// The difference.
        reason: String,
    },
    /// An object that a backup needs does not exist.
    #[error("{url} is missing; restore an earlier point, or take a new backup")]
    Missing {
        /// The object.
        url: String,
    },
    /// The archive lacks log entries that it should have.
    #[error(
        "the log archive in {url} lacks the entries after index {last}; restore that index or an \
         earlier one, or take a new backup"
    )]
    MissingLog {
        /// The archive.
        url: String,
        /// The last index that can be reached.
        last: Index,
    },
    /// No backup covers the requested point.
    #[error("{0}")]
    NoBackup(String),
    /// The backup was written by another program or in another format.
    #[error("{0}")]
    Incompatible(String),
    /// The restored data differs from the data that was backed up.
    #[error(
        "the state restored from backup {backup} has the digest {found:016x}, but {expected:016x} \
         was backed up; restore it with the version of the program that wrote it"
    )]
    DigestMismatch {
        /// The name of the backup.
        backup: String,
        /// The digest in the manifest.
        expected: u64,
        /// The digest of the restored state.
        found: u64,
    },
    /// The store's log no longer continues the archive. The next backup starts a new timeline.
    #[error("the log no longer continues the archive after index {0}; take a new backup")]
    Gap(Index),
    /// The backup was given up, because it would have filled the store's disk.
    #[error(
        "the data disk has no room to keep replaced tables until they are uploaded; check the \
         speed of the backup target, or enlarge the disk"
    )]
    TooSlow,
    /// The store cannot confirm that its state is current.
    #[error("the store cannot be backed up at present: {0}")]
    Unavailable(String),
    /// Another process holds a lease on the archive.
    #[error("{url} is in use by a {holder}; try again when it ends, or after {until} if it died")]
    Busy {
        /// The archive.
        url: String,
        /// The operation that holds the lease.
        holder: String,
        /// The time at which the lease expires unless it is renewed.
        until: String,
    },
    /// The archive belongs to a copy of this directory, or to the one from which it was copied.
    #[error("{url} holds the backups of another copy of this store; {remedy}")]
    OtherHistory {
        /// The store's directory in the target.
        url: String,
        /// The advice for the operator.
        remedy: String,
    },
    /// The target has lost all backups of this store, as it does if its volume is not mounted.
    #[error(
        "the backups that this store has made in {url} are gone; mount their volume, or create the \
         empty file {marker} to begin there afresh"
    )]
    Vanished {
        /// The store's directory in the target.
        url: String,
        /// The file that allows new backups.
        marker: String,
    },
    /// The destination of a restore holds other files.
    #[error("{} is not empty, it contains {found}; restore into a new directory", dir.display())]
    NotEmpty {
        /// The destination.
        dir: PathBuf,
        /// One of its entries.
        found: String,
    },
    /// The destination of a restore is too small.
    #[error("the disk of {} is full; free some space and run the restore again", dir.display())]
    DiskFull {
        /// The destination.
        dir: PathBuf,
    },
    /// [`Progress::cancel`](crate::Progress::cancel) was called.
    #[error("the operation was cancelled")]
    Cancelled,
    /// The store that is being backed up or restored failed.
    #[error(transparent)]
    Store(#[from] strandline_engine::Error),
}

impl Error {
    pub(crate) fn no_thread(error: std::io::Error) -> Error {
        Error::Unavailable(format!("cannot start a thread: {error}"))
    }

    /// Returns whether the error reports damage to the backups, as opposed to a failure to run.
    pub fn is_damage(&self) -> bool {
        matches!(
            self,
            Error::Corrupt { .. }
                | Error::Missing { .. }
                | Error::MissingLog { .. }
                | Error::DigestMismatch { .. }
        )
    }
}

impl From<strandline_wal::Error> for Error {
    fn from(error: strandline_wal::Error) -> Self {
        Error::Store(error.into())
    }
}

/// Turns a corrupt or missing object into `None`.
pub(crate) fn unless_damaged<T>(read: Result<T>) -> Result<Option<T>> {
    match read {
        Err(error) if error.is_damage() => Ok(None),
        read => read.map(Some),
    }
}
