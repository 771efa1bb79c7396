//! Chooses the acceptors of the next version of the map.
//!
//! Each version is decided by its own instance of Paxos, so the set may change completely from one
//! version to the next. The choice affects only availability.

use std::collections::{BTreeMap, BTreeSet};

use super::{ClusterMap, DirectoryId};
use crate::ids::NodeId;

impl ClusterMap {
    /// Returns the best one, three or five of the nodes whose directories are known. It avoids the
    /// `suspected` nodes, then keeps the current acceptors, and then spreads them over zones.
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
                (suspected.contains(id), is_unfit, is_new, in_zone, node.is_witness, *id)
            });
            chosen.extend(best.map(|(id, _, directory)| (*id, *directory)));
        }
        chosen
    }
}
