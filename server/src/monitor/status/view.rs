//! The outline of the cluster that every node knows without asking.

use std::sync::Arc;

use strandline_node::{GroupId, Node, NodeId};
use strandline_replication::cluster::{ClusterMap, Health, Liveness};

/// The cluster map and the opinion of the failure detector.
pub(super) struct View {
    pub(super) map: Arc<ClusterMap>,
    liveness: Arc<Liveness>,
    /// Whether this node hears enough acceptors for them to declare a node down.
    hears_majority: bool,
}

impl View {
    /// Returns `None` if the node is not in its cluster map, or has none.
    pub(super) fn of(node: &Node) -> Option<View> {
        let map = node.map()?;
        let liveness = node.liveness();
        map.nodes.get(&node.id())?;
        let heard = map.acceptors.keys().filter(|id| liveness.health(**id) == Health::Up);
        let hears_majority = heard.count() > map.acceptors.len() / 2;
        Some(View { map, liveness, hears_majority })
    }

    /// Returns whether a node is alive. Without a majority, this node's own suspicion decides.
    pub(super) fn is_up(&self, node: NodeId) -> bool {
        match self.liveness.health(node) {
            Health::Up => true,
            Health::Suspected => self.hears_majority,
            Health::Down => false,
        }
    }

    pub(super) fn is_suspected(&self, node: NodeId) -> bool {
        self.liveness.health(node) == Health::Suspected
    }

    /// Returns the leader of a group and its term, unless that node is down.
    pub(super) fn leader(&self, group: GroupId) -> Option<(u64, u64)> {
        let leader = self.liveness.leaders.get(&group).filter(|leader| self.is_up(leader.node))?;
        Some((leader.node.0, leader.term.0))
    }
}
