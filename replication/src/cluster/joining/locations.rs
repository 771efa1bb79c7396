//! The addresses at which a member dials the peers that are not where the map has them.
//!
//! A peer that has moved cannot record its new address in the map before a majority of the
//! acceptors reach it there. Until then, a member uses the address at which it has [seen](Sighting)
//! the peer itself. The process that it saw may have run on a copy of the peer's directory and be
//! long gone, so a sighting is dropped as soon as anything contradicts it.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::ClusterMap;
use crate::cluster::nodes::NodeInfo;
use crate::ids::NodeId;

/// The address of a peer, as a call has shown it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Sighting {
    /// This member has accepted a link from the peer, which has announced these addresses.
    Linked(NodeInfo),
    /// The peer has answered a call at these addresses. That counts only while the peer is
    /// suspected, because one that is heard has a link of its own, which may come from elsewhere.
    Answered(NodeInfo),
    /// Another node has answered at this peer address.
    Absent(NodeId, String),
}

/// The sightings of one member that are still valid.
#[derive(Debug, Default)]
pub struct Locations {
    linked: BTreeMap<NodeId, NodeInfo>,
    answered: BTreeMap<NodeId, NodeInfo>,
}

impl Locations {
    /// Records a sighting. Call [`review`](Self::review) before using the result.
    pub fn record(&mut self, sighting: Sighting) {
        match sighting {
            Sighting::Linked(peer) => {
                self.answered.remove(&peer.id);
                self.linked.insert(peer.id, peer);
            }
            Sighting::Answered(peer) => {
                self.answered.insert(peer.id, peer);
            }
            Sighting::Absent(id, peer_address) => {
                for seen in [&mut self.linked, &mut self.answered] {
                    seen.retain(|_, peer| peer.id != id || peer.peer_address != peer_address);
                }
            }
        }
    }

    /// Forgets what `map` has recorded, and the answers of peers that are not `suspected`.
    pub fn review(&mut self, map: &ClusterMap, suspected: &BTreeSet<NodeId>) {
        self.linked.retain(|id, peer| map.nodes.get(id).is_some_and(|one| one.info(*id) != *peer));
        self.answered.retain(|id, _| suspected.contains(id));
    }

    /// The addresses at which to dial a peer, unless those of the map apply.
    pub fn get(&self, id: NodeId) -> Option<&NodeInfo> {
        self.answered.get(&id).or(self.linked.get(&id))
    }
}
