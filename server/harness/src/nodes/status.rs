//! The parts of the reply to `STATUS` that the fuzzer and the demos read.
//!
//! The server's `monitor::status` describes the fields.

use serde::Deserialize;
use strandline_replication::cluster::RuleStage;

/// The cluster as one node sees it.
#[derive(Debug, Deserialize)]
pub(crate) struct Snapshot {
    pub(crate) node_id: u64,
    pub(crate) cluster_id: Option<u64>,
    pub(crate) summary: String,
    pub(crate) has_leader: bool,
    pub(crate) nodes: Vec<Node>,
    pub(crate) groups: Vec<Group>,
    pub(crate) moves: Vec<Move>,
    pub(crate) prefixes: Vec<Prefix>,
}

impl Snapshot {
    pub(crate) fn node(&self, id: u64) -> Option<&Node> {
        self.nodes.iter().find(|node| node.id == id)
    }
}

#[derive(Debug, Deserialize)]
pub(crate) struct Node {
    pub(crate) id: u64,
    pub(crate) is_up: bool,
    pub(crate) is_draining: bool,
    pub(crate) report: Option<NodeReport>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct NodeReport {
    pub(crate) replicas: Vec<Replica>,
    #[serde(default)]
    pub(crate) backlogs: Vec<Backlog>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Replica {
    pub(crate) keys: u64,
}

#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Backlog {
    pub(crate) name: String,
    pub(crate) group: u64,
    pub(crate) size: u64,
    pub(crate) unit: String,
    pub(crate) age_ms: u64,
    pub(crate) is_stalled: bool,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Group {
    pub(crate) id: u64,
    pub(crate) leader_id: Option<u64>,
    pub(crate) slots: Option<Vec<(u16, u16)>>,
    pub(crate) keys: Option<u64>,
    pub(crate) is_changing_members: bool,
    pub(crate) members: Vec<Member>,
}

impl Group {
    pub(crate) fn owns(&self, slot: u16) -> bool {
        self.slots
            .as_ref()
            .is_none_or(|all| all.iter().any(|&(first, last)| (first..=last).contains(&slot)))
    }

    /// Returns the number of its slots, which is 0 if its database is not divided.
    pub(crate) fn slot_count(&self) -> usize {
        self.slots.iter().flatten().map(|&(first, last)| (first..=last).len()).sum()
    }
}

#[derive(Debug, Deserialize)]
pub(crate) struct Member {
    pub(crate) node: u64,
    pub(crate) role: String,
    pub(crate) state: String,
    pub(crate) is_in_sync: Option<bool>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Move {
    pub(crate) from: u64,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Prefix {
    pub(crate) prefix: String,
    pub(crate) stage: RuleStage,
}
