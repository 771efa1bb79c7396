//! Encodes and checks the messages of the handshake. See `docs/format/peer-protocol.md`.
//!
//! ```text
//!   dialer                                   acceptor
//!     | hello: from, to, nonce ---------------> |
//!     | <------------ hello: from, status, nonce|
//!     | first message of Noise ---------------> |
//!     | <------ answer: status, second message  |
//! ```
//!
//! The hellos are not encrypted, so that nodes with different releases or settings can log why they
//! do not connect. Both are the prologue of the [Noise handshake](crate::transport::noise), which
//! therefore fails if one was changed, and cannot be replayed because of their nonces.
//!
//! This module does no I/O. `Link::dial` and `Link::accept` exchange the messages at the start of
//! every peer connection. The *acceptor* here is the end that has accepted the connection.

use std::sync::{Arc, Mutex};

use sha2::{Digest, Sha256};
use strandline_replication::cluster::NodeEntry;
use strandline_replication::group::{ClusterId, NodeId, NodeList};

use super::error::{Error, Result};
use crate::secret::Secret;
use crate::sync::lock;
use crate::transport::NO_NODE;
use crate::transport::noise::MESSAGE_LEN;
use crate::transport::{Security, Stripe, TlsStage};

/// The newest version of the handshake, the frames and the group messages.
pub(crate) const VERSION: u16 = 18;
/// The number of versions before [`VERSION`] that this release also speaks. Two nodes connect if they
/// share a version, which lets a cluster run two releases during a rolling upgrade.
const OLDER_VERSIONS: u8 = 0;
/// The length of a hello.
pub(crate) const HELLO_LEN: usize = NONCE + NONCE_LEN;
/// The length of the acceptor's answer: a status, and its message of the Noise handshake.
pub(crate) const ANSWER_LEN: usize = 1 + MESSAGE_LEN;
/// The length of a nonce, which makes a collision practically impossible.
pub(crate) const NONCE_LEN: usize = 32;
/// The length of the digest of a cluster's name. It detects mistakes, and the credential stops
/// attackers, so it can be short.
const NAME_LEN: usize = 4;

/// The cluster in the hellos of a [call](crate::transport::calls). No cluster has this id.
pub(super) const NO_CLUSTER: u64 = 0;

// The first bytes of a hello, and the offsets of its fields.
const MAGIC: [u8; 4] = *b"SLLK";
const VERSION_AT: usize = MAGIC.len();
const ROLE: usize = VERSION_AT + 2;
const PROTECTION: usize = ROLE + 1;
const STATUS: usize = PROTECTION + 1;
const OLDER: usize = STATUS + 1;
const STRIPE: usize = OLDER + 1;
const NAME: usize = STRIPE + 2;
const CLUSTER: usize = NAME + NAME_LEN;
const FROM: usize = CLUSTER + 8;
const TO: usize = FROM + 8;
const NONCE: usize = TO + 8;

/// This node's identity and credentials, and what it needs to check a peer's.
pub(crate) struct Identity {
    /// This node's id.
    pub(crate) own: NodeId,
    /// The cluster id.
    pub(crate) cluster: u64,
    /// The newest known list of nodes, which can change while connections are open.
    pub(crate) nodes: Mutex<Arc<NodeList>>,
    pub(crate) security: Security,
}

/// One end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// The end that connected. It sends the frames.
    Dialer = 1,
    /// The end that accepted. It receives them.
    Acceptor = 2,
}

/// The acceptor's decision. A rejection is not authenticated, and serves only the dialer's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HelloStatus {
    Accepted = 0,
    Version = 1,
    Cluster = 2,
    Node = 3,
    UnknownPeer = 4,
    Protection = 5,
    Secret = 6,
    Certificate = 7,
    ClusterName = 8,
    TlsStage = 9,
}

impl HelloStatus {
    /// The status that reports `error` to the dialer.
    pub(crate) fn of(error: &Error) -> HelloStatus {
        match error {
            Error::Version { .. } => HelloStatus::Version,
            Error::Cluster { .. } => HelloStatus::Cluster,
            Error::Node { .. } => HelloStatus::Node,
            Error::Protection { .. } => HelloStatus::Protection,
            Error::Certificate => HelloStatus::Certificate,
            Error::ClusterName { .. } => HelloStatus::ClusterName,
            Error::TlsStage { .. } => HelloStatus::TlsStage,
            _ => HelloStatus::UnknownPeer,
        }
    }

    /// Converts the status into an error, for the causes that the dialer cannot detect itself.
    pub(crate) fn check(self, own: NodeId) -> Result<()> {
        match self {
            HelloStatus::Accepted => Ok(()),
            HelloStatus::UnknownPeer => Err(Error::UnknownPeer { found: own }),
            HelloStatus::Protection => Err(Error::Protection { is_ours: false }),
            HelloStatus::Certificate => Err(Error::Certificate),
            _ => Err(Error::Hello { reason: "the peer rejects this node for no apparent reason" }),
        }
    }

    fn decode(number: u8) -> Result<HelloStatus> {
        use HelloStatus::*;
        let all = [
            Accepted,
            Version,
            Cluster,
            Node,
            UnknownPeer,
            Protection,
            Secret,
            Certificate,
            ClusterName,
            Self::TlsStage,
        ];
        let status = all.into_iter().find(|status| *status as u8 == number);
        status.ok_or(Error::Hello { reason: "the status is unknown" })
    }
}

/// The first message from each end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    pub(crate) version: u16,
    /// The number of versions before `version` that the sender also speaks.
    pub(crate) older_versions: u8,
    /// The stripe that a dialer opens.
    pub(crate) stripe: Stripe,
    pub(crate) role: Role,
    /// Whether the sender has a cluster secret.
    pub(crate) is_protected: bool,
    /// It is `None` if the sender has no certificates.
    pub(crate) tls_stage: Option<TlsStage>,
    pub(crate) status: HelloStatus,
    /// The digest of the sender's cluster name.
    pub(crate) name: [u8; NAME_LEN],
    pub(crate) cluster: u64,
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    pub(crate) nonce: [u8; NONCE_LEN],
}

impl Hello {
    pub(crate) fn encode(&self) -> [u8; HELLO_LEN] {
        let mut bytes = [0; HELLO_LEN];
        bytes[..VERSION_AT].copy_from_slice(&MAGIC);
        bytes[VERSION_AT..ROLE].copy_from_slice(&self.version.to_le_bytes());
        bytes[ROLE] = self.role as u8;
        bytes[PROTECTION] = u8::from(self.is_protected) | (TlsStage::encode(self.tls_stage) << 1);
        bytes[STATUS] = self.status as u8;
        bytes[OLDER] = self.older_versions;
        bytes[STRIPE..NAME].copy_from_slice(&self.stripe.encode());
        bytes[NAME..CLUSTER].copy_from_slice(&self.name);
        bytes[CLUSTER..FROM].copy_from_slice(&self.cluster.to_le_bytes());
        bytes[FROM..TO].copy_from_slice(&self.from.0.to_le_bytes());
        bytes[TO..NONCE].copy_from_slice(&self.to.0.to_le_bytes());
        bytes[NONCE..].copy_from_slice(&self.nonce);
        bytes
    }

    /// Decodes a hello message and checks that its sender has the given `role`.
    ///
    /// # Errors
    ///
    /// [`Error::Magic`] and [`Error::Version`] take precedence over [`Error::Hello`].
    pub(crate) fn decode(bytes: &[u8; HELLO_LEN], role: Role) -> Result<Hello> {
        let magic = array_at(bytes, 0);
        if magic != MAGIC {
            return Err(Error::Magic { found: magic });
        }

        let version = u16::from_le_bytes(array_at(bytes, VERSION_AT));
        let older_versions = bytes[OLDER];
        let oldest = version.saturating_sub(older_versions.into());
        if oldest > VERSION || version < VERSION - u16::from(OLDER_VERSIONS) {
            return Err(Error::Version { found: version });
        }

        // This rejects a reflected hello.
        if bytes[ROLE] != role as u8 {
            return Err(Error::Hello { reason: "the hello has the wrong role" });
        }
        let stage = bytes[PROTECTION] >> 1;
        if stage > TlsStage::Complete as u8 {
            return Err(Error::Hello { reason: "the protection is unknown" });
        }

        let stripe = Stripe::new(bytes[STRIPE], bytes[STRIPE + 1]);
        let hello = Hello {
            version,
            older_versions,
            stripe: stripe.ok_or(Error::Hello { reason: "the stripe is unknown" })?,
            role,
            is_protected: bytes[PROTECTION] & 1 == 1,
            tls_stage: TlsStage::decode(stage),
            status: HelloStatus::decode(bytes[STATUS])?,
            name: array_at(bytes, NAME),
            cluster: number_at(bytes, CLUSTER),
            from: NodeId(number_at(bytes, FROM)),
            to: NodeId(number_at(bytes, TO)),
            nonce: array_at(bytes, NONCE),
        };

        // A rejection may not know the dialer's id.
        let needs_ids = hello.status == HelloStatus::Accepted && hello.cluster != NO_CLUSTER;
        if needs_ids && (hello.from == NO_NODE || hello.to == NO_NODE) {
            return Err(Error::Hello { reason: "no node has the id 0" });
        }
        Ok(hello)
    }
}

impl Identity {
    /// The identity of the list's own node.
    pub(crate) fn new(nodes: &NodeList, security: Security) -> Identity {
        let list = Mutex::new(Arc::new(nodes.clone()));
        Identity { own: nodes.own, cluster: nodes.cluster.0, nodes: list, security }
    }

    /// The identity with which a node makes and answers calls.
    pub(crate) fn without_cluster(own: NodeId, security: Security) -> Identity {
        let own = NodeEntry::default().info(own);
        Identity::new(&NodeList::alone(ClusterId(NO_CLUSTER), own), security)
    }

    pub(crate) fn nodes(&self) -> Arc<NodeList> {
        lock(&self.nodes).clone()
    }

    pub(crate) fn secret(&self) -> Option<&Secret> {
        self.security.secret.as_ref()
    }

    fn name_digest(&self) -> [u8; NAME_LEN] {
        array_at(&Sha256::digest(self.security.cluster_name.as_bytes()), 0)
    }

    fn check_name(&self, hello: &Hello) -> Result<()> {
        if hello.name != self.name_digest() {
            return Err(Error::ClusterName { own: self.security.cluster_name.clone() });
        }
        Ok(())
    }

    /// Refuses a peer whose TLS stage is more than one step from this node's. Such nodes may be
    /// able to connect in one direction. Refusing that too lets both of them report the cause.
    fn check_stage(&self, hello: &Hello) -> Result<()> {
        let own = self.security.tls_stage();
        if TlsStage::encode(own).abs_diff(TlsStage::encode(hello.tls_stage)) > 1 {
            return Err(Error::TlsStage { own, peer: hello.tls_stage });
        }
        Ok(())
    }

    /// Checks that both ends have a cluster secret, or neither. A difference is allowed on a TLS
    /// connection, unless this node has a secret and is in the stage `Complete`.
    ///
    /// The exception lets a cluster that has only certificates turn TLS off. It needs a secret for
    /// that, and its nodes can only get one by restarting one at a time.
    fn check_protection(&self, hello: &Hello, has_tls: bool) -> Result<()> {
        let is_ours = self.secret().is_some();
        let needs_both = is_ours && self.security.requires_tls();
        if hello.is_protected != is_ours && (needs_both || !has_tls) {
            return Err(Error::Protection { is_ours });
        }
        Ok(())
    }

    /// Builds the hello that refuses a dialer which uses TLS and must not, or the reverse. It is
    /// sent unencrypted, so it reveals nothing about this node's cluster or id.
    pub(crate) fn tls_refusal(&self) -> Hello {
        let own = self.hello(Role::Acceptor, NO_NODE, HelloStatus::TlsStage, [0; NONCE_LEN]);
        Hello {
            is_protected: false,
            name: [0; NAME_LEN],
            cluster: NO_CLUSTER,
            from: NO_NODE,
            ..own
        }
    }

    /// Builds this node's hello.
    pub(crate) fn hello(
        &self,
        role: Role,
        to: NodeId,
        status: HelloStatus,
        nonce: [u8; NONCE_LEN],
    ) -> Hello {
        Hello {
            version: VERSION,
            older_versions: OLDER_VERSIONS,
            stripe: Stripe::ONLY,
            role,
            is_protected: self.secret().is_some(),
            tls_stage: self.security.tls_stage(),
            status,
            name: self.name_digest(),
            cluster: self.cluster,
            from: self.own,
            to,
            nonce,
        }
    }

    /// Checks that the dialer means this node and is allowed to connect.
    pub(crate) fn check_dialer(&self, hello: &Hello, has_tls: bool) -> Result<()> {
        self.check_stage(hello)?;
        self.check_name(hello)?;
        if hello.cluster != NO_CLUSTER {
            self.check_member(hello)?;
        }
        self.check_protection(hello, has_tls)
    }

    fn check_member(&self, hello: &Hello) -> Result<()> {
        if hello.cluster != self.cluster {
            return Err(Error::Cluster { found: hello.cluster, expected: self.cluster });
        }
        if hello.to != self.own {
            return Err(Error::Node { found: self.own, expected: hello.to });
        }
        if !self.nodes().may_connect(hello.from) {
            return Err(Error::UnknownPeer { found: hello.from });
        }
        Ok(())
    }

    /// Checks that the acceptor is the dialed node and has accepted. The dialer's own checks come
    /// first, because the acceptor's status is not authenticated.
    pub(crate) fn check_acceptor(
        &self,
        hello: &Hello,
        called: NodeId,
        has_tls: bool,
    ) -> Result<()> {
        self.check_stage(hello)?;
        self.check_name(hello)?;
        if hello.cluster != self.cluster {
            return Err(Error::Cluster { found: hello.cluster, expected: self.cluster });
        }
        if hello.from != called {
            return Err(Error::Node { found: hello.from, expected: called });
        }
        self.check_protection(hello, has_tls)?;
        hello.status.check(self.own)?;
        if hello.to != self.own {
            return Err(Error::Hello { reason: "the hello is for another node" });
        }
        Ok(())
    }
}

/// Encodes the acceptor's answer to the first message of the Noise handshake.
pub(crate) fn encode_answer(status: HelloStatus, message: &[u8; MESSAGE_LEN]) -> [u8; ANSWER_LEN] {
    let mut bytes = [status as u8; ANSWER_LEN];
    bytes[1..].copy_from_slice(message);
    bytes
}

/// Decodes the acceptor's answer.
///
/// # Errors
///
/// [`Error::Hello`] if it is invalid.
pub(crate) fn decode_answer(bytes: &[u8; ANSWER_LEN]) -> Result<(HelloStatus, [u8; MESSAGE_LEN])> {
    let [status, message @ ..] = *bytes;
    Ok((HelloStatus::decode(status)?, message))
}

fn number_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(array_at(bytes, at))
}

fn array_at<const LEN: usize>(bytes: &[u8], at: usize) -> [u8; LEN] {
    *bytes[at..].first_chunk().expect("offsets are constants within the message")
}
