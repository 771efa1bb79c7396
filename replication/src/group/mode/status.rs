//! The replication mode and the lag on each hop, as one node reports them.

use serde::{Deserialize, Serialize};

use crate::cluster::Mode;
use crate::group::{Hop, NodeId};

/// How entries reach the members of a group, as seen from one of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModeStatus {
    /// The mode in this node's newest cluster map.
    pub mode: Mode,
    /// Whether the commit rule has been changed to `all`, but the first in-sync set has not been
    /// recorded yet. That needs an answer from every replica.
    pub is_commit_pending: bool,
    /// The nodes that hold every committed entry. Empty under the commit rule `majority`.
    pub in_sync: Vec<NodeId>,
    /// The node from which this one receives entries. The leader has none.
    pub upstream: Option<NodeId>,
    /// The nodes to which this one sends entries.
    pub downstream: Vec<NodeId>,
    /// One hop into each member but the leader, with the chain first and in its order. The leader
    /// measures them, and the copies on other nodes are up to one election timeout old.
    pub hops: Vec<Hop>,
    /// The bytes of this group's messages that this node has sent to its peers since it started.
    pub bytes_sent: u64,
}
