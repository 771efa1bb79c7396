//! The failure detector: which nodes are alive, and which groups they lead.
//!
//! Every node sends every other node a [`Heartbeat`] ten times a second, normally by UDP. A node
//! that misses a peer's datagrams asks for its heartbeats over TCP, so a network that drops
//! datagrams costs only traffic.
//!
//! | state | condition |
//! |---|---|
//! | suspected | the connection to the node has closed, or no heartbeat has come for 600 ms |
//! | down | a majority of the acceptors suspect the node |
//!
//! These are hints for routing, repair and alerts. Raft has its own heartbeats, so the detector
//! never starts an election.
//!
//! The `Controller` owns the detector, and sends and receives its heartbeats. The *acceptors* are
//! the one, three or five nodes that decide the next version of the cluster map.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::ClusterVersion;
use crate::Term;
use crate::ids::{GroupId, NodeId};

/// The interval between heartbeats.
pub(super) const HEARTBEAT_US: u64 = 100_000;

/// After this long without a datagram from a peer, its heartbeats are requested over TCP. It allows
/// for one lost datagram, and leaves time for three requests before the peer is suspected.
const DATAGRAM_SILENCE_US: u64 = 200_000;

/// After this long without a heartbeat, a peer is suspected.
const SUSPECT_US: u64 = 600_000;

/// The failure detector's opinion of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Health {
    /// This node hears it.
    Up,
    /// This node does not hear it, but others may.
    Suspected,
    /// A majority of the acceptors do not hear it.
    Down,
}

/// The node that last claimed to lead a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leader {
    /// The node. It may have failed since; see [`Liveness::health`].
    pub node: NodeId,
    /// The term in which it leads.
    pub term: Term,
}

/// One node's view of the other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Liveness {
    /// The health of every node in the map, including this one.
    pub nodes: BTreeMap<NodeId, Health>,
    /// The nodes that this node itself does not hear.
    pub suspected: BTreeSet<NodeId>,
    /// The leader of each group, unless it has stepped down and no successor is known.
    pub leaders: BTreeMap<GroupId, Leader>,
}

impl Liveness {
    /// The health of `node`. An unknown node is suspected.
    pub fn health(&self, node: NodeId) -> Health {
        self.nodes.get(&node).copied().unwrap_or(Health::Suspected)
    }
}

impl Health {
    /// The name that tools show: `up`, `suspected` or `down`.
    pub fn name(self) -> &'static str {
        match self {
            Health::Up => "up",
            Health::Suspected => "suspected",
            Health::Down => "down",
        }
    }
}

/// A node's report about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Heartbeat {
    /// Differs each time that the sender starts.
    pub(super) nonce: u64,
    /// Counts the heartbeats that have the same nonce, from 1. It is 0 in `Peer::latest` until the
    /// first one has arrived.
    pub(super) sequence: u64,
    /// The version of the sender's map, or 0.
    pub(super) map_version: u64,
    pub(super) suspected: BTreeSet<NodeId>,
    /// The term of each group that the sender leads, by group id.
    pub(super) leads: BTreeMap<u64, Term>,
    /// The newest cluster version of the sender's program.
    pub(super) supported: ClusterVersion,
    /// The cluster version that the map on the sender's disk requires.
    pub(super) required: ClusterVersion,
    pub(super) lease: LeaseReport,
    /// The nodes whose leases cannot rest on any report of the sender, because it has not supported
    /// them for 3 s.
    pub(super) unsupported: BTreeSet<NodeId>,
}

/// The part of a heartbeat that renews the leases on the users, as `controller/lease.rs` explains.
/// It differs for each recipient.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LeaseReport {
    /// The sender's monotonic clock.
    pub(super) sent_us: u64,
    /// `nonce + sent_us` of the last heartbeat that the sender has received from the recipient. The
    /// recipient subtracts its nonce, and so learns a time on its own clock after which this report
    /// was made.
    pub(super) echo: Option<u64>,
    /// If the sender is an acceptor, the lowest map version that it confirms as up to date. That is
    /// its own version, or the next if it has accepted a proposal that must end the leases.
    pub(super) newest: Option<u64>,
    /// The time since a majority of the acceptors have confirmed the sender's map.
    pub(super) age_us: Option<u64>,
    /// The last version whose users the sender has applied.
    pub(super) applied_version: u64,
    /// The time for which the sender has held the echoed heartbeat. The recipient subtracts it when
    /// it measures the round trip.
    pub(super) held_us: u64,
}

#[derive(Debug)]
struct Peer {
    /// When the last new heartbeat arrived, by UDP or TCP.
    heard_us: u64,
    /// When the last datagram arrived, even a late or repeated one.
    datagram_us: u64,
    is_disconnected: bool,
    latest: Heartbeat,
}

/// The failure detector of one node. Times are in microseconds since the node started.
#[derive(Debug)]
pub(super) struct Detector {
    own: NodeId,
    /// The content of this node's next heartbeat.
    report: Heartbeat,
    peers: BTreeMap<NodeId, Peer>,
    /// The highest term claimed for each group. It hides the claims of deposed leaders.
    terms: BTreeMap<u64, Term>,
    /// Whether [`liveness`](Self::liveness) may have changed since it was last called.
    has_news: bool,
}

impl Detector {
    pub(super) fn new(own: NodeId, nonce: u64) -> Self {
        let report = Heartbeat { nonce, ..Heartbeat::default() };
        Self { own, report, peers: BTreeMap::new(), terms: BTreeMap::new(), has_news: true }
    }

    /// Sets the nodes to watch. A new one is suspected only if it stays silent for `SUSPECT_US`
    /// from now.
    pub(super) fn watch(&mut self, nodes: &BTreeSet<NodeId>, map_version: u64, now_us: u64) {
        self.peers.retain(|id, _| nodes.contains(id));
        for id in nodes.iter().filter(|id| **id != self.own) {
            self.peers.entry(*id).or_insert_with(|| Peer {
                heard_us: now_us,
                datagram_us: now_us,
                is_disconnected: false,
                latest: Heartbeat::default(),
            });
        }
        self.report.map_version = map_version;
        self.has_news = true;
    }

    pub(super) fn peers(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.peers.keys().copied()
    }

    pub(super) fn set_versions(&mut self, supported: ClusterVersion, required: ClusterVersion) {
        self.report.supported = supported;
        self.report.required = required;
    }

    /// Returns the latest reports of this node and of the peers that it hears.
    pub(super) fn reports(&self) -> impl Iterator<Item = (NodeId, &Heartbeat)> {
        let peers = self.peers.iter().map(|(id, peer)| (*id, &peer.latest));
        peers
            .filter(|(id, latest)| latest.sequence > 0 && !self.suspected().contains(id))
            .chain([(self.own, &self.report)])
    }

    /// Returns the last heartbeat of a peer, however old it is.
    pub(super) fn latest(&self, id: NodeId) -> Option<&Heartbeat> {
        Some(&self.peers.get(&id)?.latest).filter(|latest| latest.sequence > 0)
    }

    pub(super) fn next_heartbeat(&mut self) -> Heartbeat {
        self.report.sequence += 1;
        self.report.clone()
    }

    /// Records whether this node leads `group`. Returns whether that is news.
    pub(super) fn set_leading(&mut self, group: GroupId, term: Option<Term>) -> bool {
        let before = match term {
            Some(term) => self.report.leads.insert(group.0, term),
            None => self.report.leads.remove(&group.0),
        };
        self.has_news |= before != term;
        before != term
    }

    pub(super) fn set_connected(&mut self, id: NodeId, is_connected: bool) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.is_disconnected = !is_connected;
        }
    }

    /// Records a heartbeat. Returns it if it is now the [latest](Self::latest) of its sender.
    pub(super) fn hear(
        &mut self,
        from: NodeId,
        heartbeat: Heartbeat,
        by_udp: bool,
        now_us: u64,
    ) -> Option<&Heartbeat> {
        let peer = self.peers.get_mut(&from)?;
        if by_udp {
            peer.datagram_us = now_us;
        }
        let latest = &peer.latest;
        if heartbeat.nonce == latest.nonce && heartbeat.sequence <= latest.sequence {
            return None;
        }
        self.has_news |= heartbeat.suspected != latest.suspected || heartbeat.leads != latest.leads;
        peer.heard_us = now_us;
        peer.latest = heartbeat;
        Some(&peer.latest)
    }

    /// Updates the set of suspected peers. Returns whether it has changed.
    pub(super) fn review(&mut self, now_us: u64) -> bool {
        let is_silent = |peer: &Peer| peer.is_disconnected || now_us - peer.heard_us >= SUSPECT_US;
        let silent = self.peers.iter().filter(|(_, peer)| is_silent(peer)).map(|(id, _)| *id);
        if silent.clone().eq(self.report.suspected.iter().copied()) {
            return false;
        }
        self.report.suspected = silent.collect();
        self.has_news = true;
        true
    }

    pub(super) fn suspected(&self) -> &BTreeSet<NodeId> {
        &self.report.suspected
    }

    /// Whether there is a peer that has never been heard, but is not suspected yet.
    pub(super) fn has_unheard_peer(&self) -> bool {
        let is_unheard = |(id, peer): (&NodeId, &Peer)| {
            peer.latest.sequence == 0 && !self.suspected().contains(id)
        };
        self.peers.iter().any(is_unheard)
    }

    /// Whether the peer's heartbeats must be requested over TCP.
    pub(super) fn misses_datagrams(&self, id: NodeId, now_us: u64) -> bool {
        // A late or repeated datagram does not postpone a suspicion, so it must not postpone the
        // request either.
        let last_us = self.peers.get(&id).map(|peer| peer.datagram_us.min(peer.heard_us));
        last_us.is_some_and(|last_us| now_us - last_us >= DATAGRAM_SILENCE_US)
    }

    /// Whether the peer may lack this node's map. A silent peer may have lost its directory, and
    /// then knows no node to which it could send a heartbeat.
    pub(super) fn may_lack_map(&self, id: NodeId) -> bool {
        let is_behind = |peer: &Peer| peer.latest.map_version < self.report.map_version;
        self.suspected().contains(&id) || self.peers.get(&id).is_some_and(is_behind)
    }

    /// The peer to which a message for `to` should be handed: `to` itself if the two nodes hear
    /// each other, and otherwise a node that hears both, if there is one.
    pub(super) fn next_hop(&self, to: NodeId) -> NodeId {
        let is_linked = |id: &NodeId, peer: &Peer| {
            !self.suspected().contains(id) && !peer.latest.suspected.contains(&self.own)
        };
        if self.peers.get(&to).is_none_or(|peer| is_linked(&to, peer)) {
            return to;
        }
        let mut linked = self.peers.iter().filter(|(id, peer)| is_linked(id, peer));
        linked.find(|(_, peer)| !peer.latest.suspected.contains(&to)).map_or(to, |(id, _)| *id)
    }

    pub(super) fn has_news(&self) -> bool {
        self.has_news
    }

    /// Returns the current view.
    pub(super) fn liveness(&mut self, acceptors: &BTreeSet<NodeId>) -> Liveness {
        self.has_news = false;
        let peers = self.peers.iter().map(|(id, peer)| (*id, &peer.latest));
        let reports: Vec<_> = peers.chain([(self.own, &self.report)]).collect();
        let suspected = &self.report.suspected;

        // Only acceptors that this node hears take part in the vote, because the last report of a
        // silent one is out of date.
        let is_current = |id: &NodeId| acceptors.contains(id) && !suspected.contains(id);
        let judges: Vec<_> = reports.iter().filter(|(id, _)| is_current(id)).collect();
        let health = |id: &NodeId| {
            let votes = judges.iter().filter(|(_, report)| report.suspected.contains(id));
            if votes.count() > acceptors.len() / 2 {
                Health::Down
            } else if suspected.contains(id) {
                Health::Suspected
            } else {
                Health::Up
            }
        };
        let nodes = reports.iter().map(|(id, _)| (*id, health(id))).collect();

        let mut leaders = BTreeMap::new();
        for (node, report) in &reports {
            for (group, term) in &report.leads {
                let highest = self.terms.entry(*group).or_default();
                if term >= highest {
                    *highest = *term;
                    leaders.insert(GroupId(*group), Leader { node: *node, term: *term });
                }
            }
        }
        Liveness { nodes, suspected: suspected.clone(), leaders }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_datagram_does_not_postpone_the_request_over_tcp() {
        let peer = NodeId(2);
        let mut detector = Detector::new(NodeId(1), 0);
        detector.watch(&BTreeSet::from([peer]), 1, 0);
        let heartbeat = Heartbeat { sequence: 1, ..Heartbeat::default() };

        detector.hear(peer, heartbeat.clone(), true, 0);
        assert!(!detector.misses_datagrams(peer, DATAGRAM_SILENCE_US - 1));

        detector.hear(peer, heartbeat, true, DATAGRAM_SILENCE_US - 1);
        assert!(detector.misses_datagrams(peer, DATAGRAM_SILENCE_US));
    }
}
