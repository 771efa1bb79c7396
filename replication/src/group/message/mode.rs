//! The messages of chains and of the in-sync set.
//!
//! In a chain, appends pass from member to member, and acknowledgements return the same way. The
//! leader uses the members' reports to route around cut links, and to learn that all of them know a
//! new commit rule.

use serde::{Deserialize, Serialize};

use crate::group::{NodeId, PeerMessage};
use crate::{Body, Envelope, ReplicaId, Term};

/// The most items in any list of a message.
pub(in crate::group) const LIST_LEN_MAX: usize = 256;

/// A message that serves a group's replication mode. Any of them may be lost or duplicated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ModeMessage {
    /// An append on its way down the chain.
    Relay {
        /// The leader's append, addressed to the member that receives this message.
        append: Envelope,
        /// The members that get it afterwards, in order.
        rest: Vec<ReplicaId>,
    },
    /// Acknowledgements on their way up the chain. Each member speaks only for its own log.
    Acks(Vec<RelayedAck>),
    /// The leader's description of the paths that entries take. The recipient answers with a
    /// `Report`.
    Layout {
        /// The leader's term.
        term: Term,
        /// One hop into each member.
        hops: Vec<Hop>,
    },
    /// A member's report to the leader.
    Report {
        /// The member's term.
        term: Term,
        /// The newest version of the cluster map that the member has on disk.
        map_version: u64,
        /// The nodes that the member suspects.
        suspected: Vec<NodeId>,
    },
}

/// An acknowledgement in [`ModeMessage::Acks`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelayedAck {
    /// A [`Body::Appended`] from a member to the leader.
    pub envelope: Envelope,
    /// The number of links that it has crossed.
    pub hops: u8,
}

/// A link that carries entries, and how far its receiver is behind its sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hop {
    /// The node that sends the entries.
    pub from: NodeId,
    /// The node that receives them.
    pub to: NodeId,
    /// The entries that `from` has and `to` does not have on disk.
    pub lag_entries: u64,
    /// The approximate size of those entries.
    pub lag_bytes: u64,
    /// The delay that this hop adds, in milliseconds. Its resolution is one tick.
    pub lag_ms: u64,
}

impl ModeMessage {
    /// Addresses `append` to the first of `members`, if there is one.
    pub(in crate::group) fn relay(
        append: Envelope,
        members: &[ReplicaId],
    ) -> Option<(NodeId, PeerMessage)> {
        let (&to, rest) = members.split_first()?;
        let relay = ModeMessage::Relay { append: Envelope { to, ..append }, rest: rest.to_vec() };
        Some((NodeId::hosting(to), PeerMessage::Mode(relay)))
    }

    /// Whether a decoded message keeps the limits, and encloses only the kind of message it should.
    pub(super) fn is_well_formed(&self) -> bool {
        let is_ack = |RelayedAck { envelope, .. }: &RelayedAck| {
            envelope.is_well_formed() && matches!(envelope.message.body, Body::Appended { .. })
        };
        match self {
            Self::Relay { append, rest } => {
                let is_append = matches!(append.message.body, Body::Append { .. });
                is_append && append.is_well_formed() && rest.len() <= LIST_LEN_MAX
            }
            Self::Acks(acks) => acks.len() <= LIST_LEN_MAX && acks.iter().all(is_ack),
            Self::Layout { hops, .. } => hops.len() <= LIST_LEN_MAX,
            Self::Report { suspected, .. } => suspected.len() <= LIST_LEN_MAX,
        }
    }
}
