//! Errors of a replica.

use std::path::PathBuf;

/// The result of an operation on a replica.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error of a replica. Only [`Error::Message`] leaves an open replica running.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The storage engine failed.
    #[error("{0}")]
    Engine(#[from] strandline_engine::Error),
    /// The log or the disk failed.
    #[error("{0}")]
    Wal(#[from] strandline_wal::Error),
    /// An option has an invalid value.
    #[error("invalid replica option: {reason}")]
    InvalidOption {
        /// The option and the rule that it breaks.
        reason: String,
    },
    /// A message is malformed or breaks the protocol. It had no effect.
    #[error("invalid message at offset {offset}: {reason}")]
    Message {
        /// The byte offset at which decoding failed, or 0 if the fault is not in the encoding.
        offset: usize,
        /// A description of the fault.
        reason: String,
    },
    /// A file of the replica is corrupt.
    #[error("{} is corrupt: {reason}", path.display())]
    Corruption {
        /// The corrupt file.
        path: PathBuf,
        /// A description of the corruption.
        reason: String,
    },
    /// A file is older than the other files of its node, and cannot be repaired safely.
    #[error("{} is outdated: {reason}", path.display())]
    Outdated {
        /// The outdated file or directory.
        path: PathBuf,
        /// The evidence, and what to do.
        reason: String,
    },
    /// The directory belongs to another replica or group, has lost its identity, or has an
    /// unsupported format.
    #[error("not this replica's directory: {reason}")]
    Identity {
        /// The expected identity and what was found instead.
        reason: String,
    },
    /// A peer's log conflicts with this replica's in a way that Raft rules out, usually because a
    /// node's directory was rolled back. The replica has stopped and has changed nothing.
    #[error("{0}")]
    Diverged(crate::Conflict),
    /// The cluster has been upgraded beyond this program.
    #[error(transparent)]
    Version(#[from] crate::version::UnsupportedVersion),
    /// An earlier error has stopped the replica. Its applied state can still be read.
    #[error("the replica has stopped: {reason}")]
    Stopped {
        /// The error that stopped it.
        reason: String,
    },
}

impl Error {
    /// Whether the disk was full, so that the operation may succeed later.
    pub fn is_full(&self) -> bool {
        match self {
            Error::Engine(error) => error.is_full(),
            Error::Wal(error) => error.is_full(),
            _ => false,
        }
    }

    /// An [`Error::Message`] that has no meaningful offset.
    pub(crate) fn invalid_message(reason: impl Into<String>) -> Self {
        Error::Message { offset: 0, reason: reason.into() }
    }
}
