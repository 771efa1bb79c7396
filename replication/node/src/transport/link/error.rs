//! The errors of a peer connection. They are logged, so each message says what to do.

use std::io;

use strandline_replication::group::NodeId;

use crate::transport::TlsStage;

/// The advice for nodes that disagree about TLS.
const TLS_ROUNDS: &str = "give both the same TLS settings; to turn TLS on in a running cluster, \
    restart all nodes with cluster-tls-stage accept, then dial, then complete, and reverse that \
    to turn it off";

/// Why a connection could not be established, or has ended.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A system call failed.
    #[error("cannot {operation}: {source}")]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// The system's error.
        source: io::Error,
    },
    /// The peer did not answer in time.
    #[error("timed out trying to {operation}")]
    Timeout {
        /// The operation that timed out.
        operation: &'static str,
    },
    /// The peer closed the connection.
    #[error("the connection was closed while trying to {operation}")]
    Closed {
        /// The operation that was interrupted.
        operation: &'static str,
    },
    /// No keepalive arrived for too long.
    #[error("the peer has been silent for too long")]
    Idle,
    /// The peer does not speak this protocol.
    #[error(
        "the peer is not a Strandline node: it sent \"{}\"; check the peer port",
        found.escape_ascii()
    )]
    Magic {
        /// Its first bytes.
        found: [u8; 4],
    },
    /// The peer speaks another version of the protocol.
    #[error(
        "the peer uses protocol version {found} and this node uses {}; restart {} with the newer \
         release",
        super::VERSION,
        if *found < super::VERSION { "the peer" } else { "this node" }
    )]
    Version {
        /// Its version.
        found: u16,
    },
    /// The peer belongs to another cluster.
    #[error(
        "the peer belongs to cluster {found} and this node to cluster {expected}; stop the \
         one that is obsolete, and move its directory away, but keep it"
    )]
    Cluster {
        /// Its cluster id.
        found: u64,
        /// This node's cluster id.
        expected: u64,
    },
    /// The nodes have different cluster names, or only one has a name.
    #[error(
        "the peer has a different cluster-name than this node, which has {}; give all nodes of a \
         cluster the same one, or correct the address if it leads to another cluster",
        if own.is_empty() { "none".to_owned() } else { format!("{own:?}") }
    )]
    ClusterName {
        /// The name that this node has.
        own: String,
    },
    /// A different node answers at a node's address.
    #[error("node {found} answers at the last known address of node {expected}")]
    Node {
        /// The node that answered.
        found: NodeId,
        /// The node that was dialed.
        expected: NodeId,
    },
    /// The acceptor's list of nodes does not allow the dialer.
    #[error("node {found} is unknown to its peer: it was removed from the cluster")]
    UnknownPeer {
        /// The dialer's id.
        found: NodeId,
    },
    /// Only one of the two nodes has a secret.
    #[error("only {} has a cluster secret; give both the same one", if *is_ours { "this node" } else { "the peer" })]
    Protection {
        /// Whether that is this node.
        is_ours: bool,
    },
    /// The nodes have different secrets.
    #[error("the peer has a different cluster secret; give both nodes the same one")]
    Secret,
    /// Neither node has a credential, and they do not share a user's key.
    #[error(
        "the peer runs as another user, or sees another /tmp; run both nodes as one user, or give \
         both the same cluster secret"
    )]
    OtherUser,
    /// This node has no credential, and cannot read or create its user's key.
    #[error(
        "cannot use the key that the nodes of this user share: {0}; correct that, or give all \
         nodes the same cluster secret"
    )]
    UserKey(#[source] io::Error),
    /// The dialer's certificate was not issued for a node.
    #[error(
        "the caller's certificate lacks the name node.strandline, which every node's must have"
    )]
    Certificate,
    /// One node uses or requires TLS, and the other is not ready for that.
    #[error("this node has {}, and the peer has {}; {TLS_ROUNDS}", tls_in(*own), tls_in(*peer))]
    TlsStage {
        /// This node's stage, if it has certificates.
        own: Option<TlsStage>,
        /// The peer's stage, if it has certificates.
        peer: Option<TlsStage>,
    },
    /// The dialer uses TLS, and this node has no certificates.
    #[error("the peer uses TLS and this node does not; {TLS_ROUNDS}")]
    UnexpectedTls,
    /// One end has rejected the other's TLS handshake.
    #[error("TLS has failed: {0}; check the certificates and the authorities of both nodes")]
    Tls(#[source] io::Error),
    /// The peer is on another machine, and this node has no credential.
    #[error("nodes on different machines must authenticate; give all a cluster secret or TLS")]
    Unauthenticated,
    /// The response to a call cannot be decoded.
    #[error("{0}")]
    Call(String),
    /// A handshake message is invalid.
    #[error("invalid handshake: {reason}")]
    Hello {
        /// The reason why it is invalid.
        reason: &'static str,
    },
    /// A frame's header is invalid.
    #[error("frame {number} is invalid: {reason}")]
    Frame {
        /// The frame's number on this connection.
        number: u64,
        /// The reason why it is invalid.
        reason: &'static str,
    },
    /// A record cannot be decrypted: it was changed or repeated, or an earlier one is missing.
    #[error(
        "record {number} has a wrong tag: something between the nodes changes, repeats or \
         drops bytes"
    )]
    Altered {
        /// The record's number on this connection.
        number: u64,
    },
}

/// The result of an operation on a connection.
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    /// The operation that opens a TCP connection.
    pub(crate) const CONNECT: &str = "connect";

    /// Whether no TCP connection was made, although this node has tried.
    pub(crate) fn is_unreachable(&self) -> bool {
        matches!(
            self,
            Error::Io { operation: Error::CONNECT, .. }
                | Error::Timeout { operation: Error::CONNECT }
        )
    }

    /// Whether an acceptor has rejected a dialer that has no secret or no valid certificate.
    pub(crate) fn lacks_credential(&self) -> bool {
        match self {
            Error::Protection { is_ours: true } | Error::Certificate => true,
            #[cfg(feature = "tls")]
            Error::Tls(source) => crate::transport::tls::rejects_certificate(source),
            _ => false,
        }
    }

    /// Whether the other end has answered a TLS handshake with something that is not TLS.
    pub(super) fn is_plain_answer(&self) -> bool {
        #[cfg(feature = "tls")]
        if let Error::Tls(source) = self {
            let plain = rustls::InvalidMessage::InvalidContentType.into();
            return crate::transport::tls::cause(source) == Some(&plain);
        }
        false
    }

    /// Whether the error is expected when a node stops or the network fails, as opposed to a
    /// misconfiguration.
    pub fn is_ordinary(&self) -> bool {
        matches!(
            self,
            Error::Io { .. } | Error::Timeout { .. } | Error::Closed { .. } | Error::Idle
        )
    }
}

fn tls_in(stage: Option<TlsStage>) -> String {
    stage.map_or("no TLS".into(), |stage| format!("TLS in stage {stage}"))
}
