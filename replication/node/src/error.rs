//! The errors of a node and its group.

use std::io;
use std::path::{Path, PathBuf};

use strandline_replication::cluster::ChangeError;
use strandline_replication::group::{NodeId, Refusal, nodes};

use crate::secret;

/// The result of an operation on a node or group.
pub type Result<T> = std::result::Result<T, Error>;

/// Why an operation failed.
///
/// A write that fails has had no effect, unless the error is [`Unknown`](Error::Unknown).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The write may have been applied, or may still be.
    #[error("the outcome of the write is unknown: it may have been applied; read to find out")]
    Unknown,
    /// The group refused the request. A transient refusal was retried until the request timeout.
    #[error("the request was not executed: {0}")]
    Refused(#[from] Refusal),
    /// A change of the cluster map did not succeed.
    #[error(transparent)]
    Map(#[from] ChangeError),
    /// The list of nodes is malformed.
    #[error("invalid list of nodes: {0}")]
    PeerList(#[from] nodes::Error),
    /// The cluster secret cannot be loaded.
    #[error(transparent)]
    Secret(#[from] secret::Error),
    /// The nodes are reachable from other machines, but there is neither a secret nor TLS.
    #[error(
        "the nodes can be reached from other machines, so they must authenticate each other; give \
         all of them the same cluster secret, or TLS certificates in the stage `complete`"
    )]
    Unauthenticated,
    /// No leader was found, and this peer has a different secret.
    #[error("node {peer} has a different cluster secret; give all nodes the same secret file")]
    WrongSecret {
        /// The peer.
        peer: NodeId,
    },
    /// No leader was found, and this peer belongs to another cluster or has another version.
    #[error("cannot connect to node {peer}: {reason}")]
    WrongPeer {
        /// The peer.
        peer: NodeId,
        /// The difference, and how to correct it.
        reason: String,
    },
    /// The directory belongs to another node, cluster or program.
    #[error("{} is not this node's directory: {reason}", dir.display())]
    WrongDirectory {
        /// The directory.
        dir: PathBuf,
        /// A description of the existing contents.
        reason: String,
    },
    /// The node belongs to no cluster yet. The text says for whom or for what it is waiting.
    #[error("this node has no cluster yet: {0}")]
    Waiting(String),
    /// The node was stopped while it waited, or could not save or open its place in the cluster.
    #[error("this node could not join its cluster: {0}")]
    NotJoined(String),
    /// The node has evidence that its directory must not be used, and has stopped serving.
    #[error("this node is fenced: {0}")]
    Fenced(String),
    /// The node has committed entries that its group lacks, so it is fenced and keeps them. The text
    /// describes the [`Conflict`](strandline_replication::Conflict).
    #[error("this node is fenced: {0}")]
    Diverged(String),
    /// The address for peers cannot be bound.
    #[error(
        "cannot listen on {address} for peers: {source}; stop the program that uses the port, or \
         choose another peer port"
    )]
    Listen {
        /// The address.
        address: String,
        /// The system's error.
        source: io::Error,
    },
    /// An option or argument is invalid.
    #[error("{0}")]
    InvalidInput(String),
    /// The storage engine or the log failed.
    #[error(transparent)]
    Storage(#[from] strandline_engine::Error),
    /// The replica cannot be opened.
    #[error(transparent)]
    Replica(#[from] strandline_replication::Error),
    /// The system refused a thread or a socket.
    #[error("cannot start the node: {0}")]
    System(#[source] io::Error),
    /// A thread panicked.
    #[error("thread {0} panicked; this is a bug in the state machine or in Strandline")]
    Panicked(String),
}

impl Error {
    /// Converts the failure to open a replica or the cluster map in the node's directory `dir`.
    pub(crate) fn of_opening(dir: &Path, error: strandline_replication::Error) -> Error {
        match error {
            strandline_replication::Error::Identity { reason } => {
                Error::WrongDirectory { dir: dir.to_owned(), reason }
            }
            error => error.into(),
        }
    }
}
