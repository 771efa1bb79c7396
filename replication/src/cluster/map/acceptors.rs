//! Chooses the *acceptors*: the nodes whose majority decides the next version of the map. Every
//! change of the map chooses them again.
//!
//! Each version is decided by its own instance of Paxos, so the set may change completely from one
//! version to the next. The choice affects only availability.

use std::collections::{BTreeMap, BTreeSet};

use super::{ClusterMap, DirectoryId};
use crate::ids::NodeId;

impl ClusterMap {
    /// Returns the best one, three or five of the nodes whose directories are known. The criteria
    /// are, in this order:
    ///
    /// 1. The node is not `suspected`.
    /// 2. It is neither draining nor a proxy.
    /// 3. Its zone has the fewest acceptors so far.
    /// 4. It is an acceptor already.
    /// 5. It is not a witness, and then it has the lowest id.
    pub(in crate::cluster) fn choose_acceptors(
        &self,
        suspected: &BTreeSet<NodeId>,
    ) -> BTreeMap<NodeId, DirectoryId> {
        let known = self.nodes.iter().filter_map(|(id, node)| Some((*id, node, node.directory?)));
        let candidates: Vec<_> = known.collect();
        let count = [5, 3, 1].into_iter().find(|count| *count <= candidates.len()).unwrap_or(0);
        let mut chosen = BTreeMap::new();
        for _ in 0..count {
            let remaining = candidates.iter().filter(|(id, ..)| !chosen.contains_key(id));
            let best = remaining.min_by_key(|(id, node, _)| {
                let in_zone = chosen.keys().filter(|id| self.nodes[*id].zone == node.zone).count();
                let is_new = !self.acceptors.contains_key(id);
                let is_unfit = node.is_draining || node.is_proxy;
                (suspected.contains(id), is_unfit, in_zone, is_new, node.is_witness, *id)
            });
            chosen.extend(best.map(|(id, _, directory)| (*id, *directory)));
        }
        chosen
    }

    /// Whether a new choice would put fewer acceptors into one zone, as after a zone's return.
    pub(in crate::cluster) fn can_spread_acceptors(&self, suspected: &BTreeSet<NodeId>) -> bool {
        let most_in_one_zone = |acceptors: &BTreeMap<NodeId, DirectoryId>| {
            let zones = || acceptors.keys().map(|id| &self.nodes[id].zone);
            zones().map(|zone| zones().filter(|other| *other == zone).count()).max()
        };
        self.nodes.values().any(|node| !node.zone.is_empty())
            && most_in_one_zone(&self.choose_acceptors(suspected))
                < most_in_one_zone(&self.acceptors)
    }
}
