//! Observes, on a leader, whether each member makes progress.

use std::collections::BTreeMap;

use crate::{Index, PeerState, PeerStatus, ReplicaId, Status};

/// The progress of the members during one term.
#[derive(Debug)]
pub(super) struct Progress {
    /// The last index when the term began. Lag is measured only from then on.
    start: Index,
    /// Each member's match index, and the consecutive ticks on which it was stalled.
    members: BTreeMap<ReplicaId, (Index, u64)>,
}

impl Progress {
    pub(super) fn new(start: Index) -> Self {
        Self { start, members: BTreeMap::new() }
    }

    pub(super) fn tick(&mut self, status: &Status) {
        self.members.retain(|id, _| status.peers.iter().any(|peer| peer.id == *id));
        for peer in &status.peers {
            let (matched, stalled_ticks) = self.members.entry(peer.id).or_default();
            // A member also answers heartbeats while its disk hangs, so that is not progress.
            let is_moving = peer.matched > *matched || peer.matched >= status.last;
            *stalled_ticks = if is_moving && peer.is_active { 0 } else { *stalled_ticks + 1 };
            *matched = peer.matched;
        }
    }

    /// The consecutive ticks on which the member was silent, or lacked entries and acknowledged
    /// none.
    pub(super) fn stalled_ticks(&self, id: ReplicaId) -> u64 {
        self.members.get(&id).map_or(0, |(_, ticks)| *ticks)
    }

    /// Whether the member receives new entries as they are appended, and lags by at most
    /// `lag_ticks_max`.
    pub(super) fn is_caught_up(&self, peer: &PeerStatus, lag_ticks_max: u64) -> bool {
        peer.state == PeerState::Replicating
            && peer.is_active
            && peer.matched >= self.start
            && peer.lag_ticks <= lag_ticks_max
    }
}
