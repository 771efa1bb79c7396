//! Identifiers of clusters, groups, nodes, replicas, terms and log entries.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::Index;

pub use strandline_engine::GroupId;

/// Identifies a cluster. The node that creates the cluster draws the id at random. Nodes of
/// different clusters refuse to talk to each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(pub u64);

impl ClusterId {
    /// The id of the cluster in a parsed [`NodeList`](crate::group::NodeList).
    pub const DEFAULT: ClusterId = ClusterId(1);
}

/// Identifies a node within a cluster. Ids start at 1 and are never reused.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct NodeId(pub u64);

impl NodeId {
    /// The highest node id. A replica id has 32 bits for it.
    pub const MAX: NodeId = NodeId(u32::MAX as u64);

    /// The node that hosts `replica`.
    pub fn hosting(replica: ReplicaId) -> NodeId {
        NodeId(replica.0 & Self::MAX.0)
    }
}

/// Identifies a replica within its group. It is never 0.
///
/// The low 32 bits are the id of its node, and the high 32 bits are a generation that the cluster
/// map allocates: `id = generation << 32 | node`. A node whose replica was removed or lost can
/// therefore host a new replica of the same group, which Raft treats as another member.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct ReplicaId(pub u64);

impl ReplicaId {
    /// Returns the id of a replica on `node`, whose id must fit 32 bits.
    pub fn new(node: NodeId, generation: u32) -> ReplicaId {
        ReplicaId(u64::from(generation) << 32 | node.0)
    }

    /// The generation, which is 0 for the founders of a group.
    pub fn generation(self) -> u32 {
        (self.0 >> 32) as u32
    }
}

/// A Raft term. Each term has at most one leader.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Term(pub u64);

/// Encodes an [`Index`], whose crate does not use `serde`.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Index")]
pub(crate) struct IndexField(u64);

/// Identifies a log entry by its index and the term in which it was proposed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogId {
    /// The entry's position in the log.
    #[serde(with = "IndexField")]
    pub index: Index,
    /// The entry's term. It is 0 in a group that is not replicated.
    pub term: u64,
}

impl LogId {
    /// Combines the higher index with the higher term.
    pub fn max(self, other: LogId) -> LogId {
        LogId { index: self.index.max(other.index), term: self.term.max(other.term) }
    }
}

/// A random number that is drawn when a data directory is created.
///
/// A node keeps its name when its disk is replaced, but forgets its votes and its acknowledged
/// entries. The new directory has another id, which reveals that loss.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct DirectoryId(pub u64);

impl fmt::Display for DirectoryId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:016x}", self.0)
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(out)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(out)
    }
}

impl fmt::Display for ReplicaId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(out)
    }
}

impl fmt::Display for Term {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(out)
    }
}
