//! Why a link was not made, or ended.
//!
//! The text goes to the log, once for each peer and kind until it is repaired, so it says what to do.

use std::io;

use strandline_replication::group::NodeId;

/// Why a link was not made, or ended.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The system, or the network.
    #[error("cannot {operation}: {source}")]
    Io {
        /// What was being done.
        operation: &'static str,
        /// Why it failed.
        source: io::Error,
    },
    /// The other end took too long.
    #[error("timed out trying to {operation}")]
    Timeout {
        /// For what it was waited.
        operation: &'static str,
    },
    /// The other end closed the connection.
    #[error("the connection was closed while trying to {operation}")]
    Closed {
        /// For what it was waited.
        operation: &'static str,
    },
    /// Nothing was heard for too long.
    #[error("the peer has been silent for too long")]
    Idle,
    /// What is at the other end does not speak this protocol.
    #[error("{}", wrong_magic(*found))]
    Magic {
        /// What it sent instead.
        found: [u8; 4],
    },
    /// The other end is of another version.
    #[error(
        "the peer uses protocol version {found} and this node uses {}; run the same release on \
         both",
        super::VERSION
    )]
    Version {
        /// Its version.
        found: u16,
    },
    /// The other end is of another cluster.
    #[error(
        "the peer belongs to cluster {found} and this node to cluster {expected}; check the \
         list of nodes and the cluster id on both"
    )]
    Cluster {
        /// Its group.
        found: u64,
        /// Ours.
        expected: u64,
    },
    /// At the address of one node there is another.
    #[error(
        "node {found} answers at the address of node {expected}; check the list of nodes and \
         the node ids"
    )]
    Node {
        /// Which is there.
        found: NodeId,
        /// Which should be.
        expected: NodeId,
    },
    /// The caller is not in the list of nodes, and was once or should be.
    #[error(
        "node {found} is unknown to its peer: it was removed from the cluster, or the nodes \
         have different lists"
    )]
    UnknownPeer {
        /// Which it says it is.
        found: NodeId,
    },
    /// One end has a secret, the other has none.
    #[error("only {} has a cluster secret; give both the same one", if *is_ours { "this node" } else { "the peer" })]
    Protection {
        /// Whether it is this end that has one.
        is_ours: bool,
    },
    /// The ends have different secrets.
    #[error("the peer has a different cluster secret; give both nodes the same one")]
    Secret,
    /// The certificate is not of the node that the other end says it is.
    #[error(
        "the peer claims to be node {claimed}, but its certificate names a different node; \
         each node needs a certificate for node-ID.strandline"
    )]
    Certificate {
        /// Which it says it is.
        claimed: NodeId,
    },
    /// A hello that makes no sense.
    #[error("invalid handshake: {reason}")]
    Hello {
        /// What is wrong with it.
        reason: &'static str,
    },
    /// A frame that no node sends.
    #[error("frame {number} is invalid: {reason}")]
    Frame {
        /// How many came before it.
        number: u64,
        /// What is wrong with it.
        reason: &'static str,
    },
    /// A frame that is not what the other end sent at this place: changed, repeated, or one before it
    /// is missing.
    #[error(
        "frame {number} has a wrong tag: something between the nodes changes, repeats or \
         drops bytes"
    )]
    Altered {
        /// How many came before it.
        number: u64,
    },
}

/// The result of a step on a link.
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    /// Whether it happens when a node stops or the network fails, and repairs itself.
    pub fn is_ordinary(&self) -> bool {
        matches!(
            self,
            Error::Io { .. } | Error::Timeout { .. } | Error::Closed { .. } | Error::Idle
        )
    }
}

fn wrong_magic(found: [u8; 4]) -> String {
    match found {
        // A TLS handshake record starts with these bytes.
        [22, 3, ..] => "the peer uses TLS and this node does not; give it its TLS files".into(),
        _ => format!(
            "the peer is not a Strandline node: it sent \"{}\"; check the peer port",
            found.escape_ascii()
        ),
    }
}
