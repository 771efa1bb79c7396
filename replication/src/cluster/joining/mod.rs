//! The rules by which nodes found a cluster, join one, and find out that they must stop serving.
//!
//! Every node is given the same list of addresses, the setting `join`. Nodes talk about membership
//! in *calls*: one [`Call`] and one [`Answer`] on a connection of their own, each with the sender's
//! [`Introduction`]. A call needs only the cluster's name and credential, so it works before a node
//! has an id. A *link* is the lasting connection between two members, over which Raft and Paxos
//! run. A *run id* identifies one process of a node.
//!
//! ```text
//!              all listed nodes agree, or `cluster init`
//!   Waiting --------------------------------------------> Member ------------------> Out
//!      |                                                    ^     removed or fenced
//!      +------------- a member admits it -------------------+
//! ```
//!
//! A directory becomes a member by saving a cluster map, and never changes its cluster afterwards.
//! Founding therefore needs no consensus protocol. The first map makes all founders voters, and
//! each of them saves only one first map, so two maps with the same founders cannot both get a
//! majority.
//!
//! | module | rules |
//! |---|---|
//! | `founding` | what a waiting node does next, and the first map |
//! | `admission` | the id that a member gives to a waiting node |
//! | `evidence` | what makes a member stop serving: a second cluster, a rollback or a clone |
//! | `locations` | where a member dials a peer that has moved |
//!
//! Nothing here uses a clock, a thread or a socket.

mod admission;
mod evidence;
mod founding;
mod locations;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use strandline_disk::canary;

use super::controller::codec;
use super::{Balancing, ClusterMap, ClusterVersion, Mode, NodeEntry, RecoveryHistory, SlotSet};
use crate::ids::{ClusterId, NodeId};
use crate::{CommitPoint, Comparison, Error, Result};

pub use admission::{Admission, admit, check_destination};
pub use evidence::{
    DUPLICATE_US, Duplicates, PeerPositions, Position, Processes, Rivalry, Starts, check_link,
    find_rivalry, must_yield,
};
pub use founding::{
    Decision, FOUNDING_DELAY_US, NoReply, Replies, Trigger, decide, decide_when_called, first_map,
};
pub use locations::{Locations, Sighting};

/// A node's description of itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    /// A random number that differs each time that a node starts.
    pub run_id: u64,
    /// The node's addresses, role and directory.
    pub entry: NodeEntry,
    /// The peer addresses in its setting `join`, in their order.
    pub join: Vec<String>,
    /// Whether it belongs to a cluster.
    pub standing: Standing,
}

/// Whether a node belongs to a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Standing {
    /// It has no cluster map.
    Waiting(Applicant),
    /// Its map lists it.
    Member(Affiliation),
    /// It has been removed from its cluster, or is fenced.
    Out,
}

/// A node that has no cluster map.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applicant {
    /// The settings with which it would found a cluster.
    pub settings: ClusterSettings,
    /// The newest cluster version that its program supports.
    pub supported: ClusterVersion,
    /// Whether its directory holds a standalone store or a restored backup.
    pub has_data: bool,
    /// If that is only a part of a backup, which one.
    pub part: Option<Part>,
    /// The member that it is known to replace: its directory has that member's replicas, or a
    /// cluster has recently called its address.
    pub replaces: Option<(ClusterId, NodeId)>,
    /// The slots that `CLUSTER ADDSLOTS` has given it.
    pub slots: SlotSet,
    /// The reason why it waits, as an operator is told.
    pub reason: String,
}

/// One of several directories into which the groups of a backup have been restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// A checksum of the restored state of all groups, which the parts have in common.
    pub state: u32,
    /// The number of this part, from 1 to `count`.
    pub number: u16,
    /// The number of parts.
    pub count: u16,
}

/// The place of a member in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Affiliation {
    /// The cluster.
    pub cluster: ClusterId,
    /// See [`ClusterMap::founded_ms`].
    pub founded_ms: u64,
    /// The number of nodes in the member's map.
    pub nodes: usize,
    /// The member's id.
    pub node: NodeId,
    /// The version of its map.
    pub map_version: u64,
    /// The recoveries from which that map descends.
    pub history: RecoveryHistory,
    /// Whether it hears a majority of the acceptors and the leader of some group, which shows that
    /// the cluster takes writes.
    pub has_leader: bool,
}

/// The settings on which all founders must agree. They become part of the first map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSettings {
    /// Whether the default database is sharded.
    pub is_sharded: bool,
    /// The number of replicas of each slot, if it is sharded.
    pub copies: u8,
    /// The route, the commit rule and the minimum of replicas in sync.
    pub mode: Mode,
    /// The settings of the planner.
    pub balancing: Balancing,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        let balancing = Balancing::default();
        Self { is_sharded: false, copies: 3, mode: Mode::default(), balancing }
    }
}

impl ClusterSettings {
    /// Returns each setting as the server names and writes it.
    pub fn named(&self) -> [(&'static str, String); 7] {
        [
            ("cluster-enabled", yes_or_no(self.is_sharded).to_owned()),
            ("cluster-copies", self.copies.to_string()),
            ("route", self.mode.route.to_string()),
            ("commit", self.mode.commit.to_string()),
            ("min-in-sync", self.mode.min_in_sync.to_string()),
            ("groups-per-node", self.balancing.groups_per_node.to_string()),
            ("rebuild-after-ms", self.balancing.rebuild_after_ms.to_string()),
        ]
    }
}

fn yes_or_no(is_on: bool) -> &'static str {
    if is_on { "yes" } else { "no" }
}

/// The request of a call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// The caller.
    pub from: Introduction,
    /// Its request.
    pub purpose: Purpose,
    /// In a request for admission without a credential, the proofs of the passwords that the caller
    /// knows. Otherwise it is empty.
    pub proof: Vec<u8>,
    /// The peer address that the caller has dialled, before it was resolved.
    pub dialled: String,
}

/// The reason for a [`Call`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// The caller only wants the other node's introduction.
    Look,
    /// The caller's map has this member at the called address, and the caller wants to link to it.
    Link(NodeId),
    /// The caller is waiting, and asks to be admitted.
    Join,
    /// `CLUSTER MEET`: whichever of the two nodes is waiting should join the other.
    Meet,
    /// The caller's replica has left its group, and it asks whether the group has a committed
    /// entry. That needs a call, because a removed node has no links.
    Compare {
        /// The caller's cluster.
        cluster: ClusterId,
        /// The caller.
        node: NodeId,
        /// The id of the group.
        group: u64,
        /// The entry.
        point: CommitPoint,
    },
}

/// The response of a call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// The node that was called.
    pub from: Introduction,
    /// Its decision.
    pub verdict: Verdict,
}

/// The decision about a [`Call`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// There is nothing to say beyond the introduction.
    Noted,
    /// The caller may link, unless its directory is behind these positions, which its earlier runs
    /// have reported. Each position comes with the id of the run that reported it.
    Linked(Vec<(u64, Position)>),
    /// Another process with the caller's identity is running.
    Duplicate,
    /// Another directory, at another address, has taken the caller's place.
    Replaced,
    /// This newer map no longer lists the caller.
    Removed(Box<ClusterMap>),
    /// The caller is now a member.
    Admitted {
        /// Its id.
        node: NodeId,
        /// A map that lists it.
        map: Box<ClusterMap>,
    },
    /// The request may succeed in a moment.
    Busy(String),
    /// The request cannot be granted unless an operator changes something.
    Refused(String),
    /// The caller comes from a separate recovery of the cluster, which has been superseded.
    Superseded,
    /// The caller belongs to a second cluster that [must yield](must_yield), and the node that was
    /// called has reached it at its own address.
    Outranked,
    /// The node that was called has stopped, because it has found this [`Conflict`](crate::Conflict).
    Diverged(String),
    /// The answer to [`Purpose::Compare`].
    Compared(Comparison),
}

impl Introduction {
    /// Returns the node's place in its cluster, if it is a member.
    pub fn affiliation(&self) -> Option<&Affiliation> {
        match &self.standing {
            Standing::Member(affiliation) => Some(affiliation),
            _ => None,
        }
    }

    /// Returns the node's application, if it is waiting.
    pub fn applicant(&self) -> Option<&Applicant> {
        match &self.standing {
            Standing::Waiting(applicant) => Some(applicant),
            _ => None,
        }
    }

    /// Whether both nodes have a list in `join`, with the same addresses in any order.
    pub fn has_same_list(&self, other: &Introduction) -> bool {
        !self.join.is_empty() && BTreeSet::from_iter(&self.join) == BTreeSet::from_iter(&other.join)
    }

    /// The address by which an operator knows the node.
    pub fn label(&self) -> &str {
        let NodeEntry { address, peer_address, .. } = &self.entry;
        if address.is_empty() { peer_address } else { address }
    }
}

impl Call {
    /// Whether the caller has dialled the peer address of `callee`. Otherwise a relay or an
    /// outdated DNS record may have brought a call that was meant for another node.
    pub fn has_dialled(&self, callee: &NodeEntry) -> bool {
        self.dialled == callee.peer_address || canary!("cluster/relayed-call-counts")
    }

    /// Like [`has_dialled`](Self::has_dialled), for a caller from the cluster of `callee`. It may
    /// also have dialled the callee's old address in `map`, because the callee may need this link
    /// to get its new address recorded.
    pub fn has_dialled_member(&self, callee: &Introduction, map: &ClusterMap) -> bool {
        let recorded = callee.affiliation().and_then(|place| map.nodes.get(&place.node));
        self.has_dialled(&callee.entry) || recorded.is_some_and(|entry| self.has_dialled(entry))
    }

    /// Whether the node that has `answered` at the caller's announced address is the caller. Equal
    /// addresses do not show that, because two networks can use the same ones.
    pub fn is_confirmed_by(&self, answered: &Introduction) -> bool {
        answered.run_id == self.from.run_id || canary!("cluster/call-back-unchecked")
    }

    /// Encodes the call as a record of `controller/codec.rs`.
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(self)
    }

    /// Decodes a call.
    ///
    /// # Errors
    ///
    /// [`Error::Message`] if it is malformed or has another version.
    pub fn decode(bytes: &[u8]) -> Result<Call> {
        let call: Call = codec::decode(bytes).map_err(malformed)?;
        call.from.entry.check_addresses().map_err(malformed)?;
        Ok(call)
    }
}

impl Answer {
    /// Encodes the answer as a record of `controller/codec.rs`.
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(self)
    }

    /// Decodes an answer, and checks the map in it.
    ///
    /// # Errors
    ///
    /// [`Error::Message`] if it is malformed or has another version.
    pub fn decode(bytes: &[u8]) -> Result<Answer> {
        let answer: Answer = codec::decode(bytes).map_err(malformed)?;
        answer.from.entry.check_addresses().map_err(malformed)?;

        let is_valid = match &answer.verdict {
            Verdict::Removed(map) => map.is_well_formed(),
            Verdict::Admitted { node, map } => map.is_well_formed() && map.nodes.contains_key(node),
            _ => true,
        };
        if is_valid { Ok(answer) } else { Err(malformed("its map is invalid")) }
    }
}

fn malformed(reason: impl std::fmt::Display) -> Error {
    Error::invalid_message(reason.to_string())
}
