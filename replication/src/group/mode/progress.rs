//! Measures, on a leader, how long each member has lagged and whether it makes progress.

use std::collections::{BTreeMap, VecDeque};

use crate::{Index, PeerState, PeerStatus, ReplicaId, Status};

/// The most samples of the log's end. Beyond that, every second one is dropped.
const SAMPLES_MAX: usize = 1024;

/// The progress of the members during one term.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The last index when the term began.
    start: Index,
    /// The last index at each tick on which it had risen, and the time. Oldest first.
    samples: VecDeque<(Index, u64)>,
    /// Each member's match index, and the consecutive ticks on which it was stalled.
    members: BTreeMap<ReplicaId, (Index, u64)>,
}

impl Progress {
    pub(super) fn new(start: Index) -> Self {
        Self { start, ..Self::default() }
    }

    pub(super) fn tick(&mut self, status: &Status, now_us: u64) {
        if self.samples.back().is_none_or(|(last, _)| *last < status.last) {
            self.samples.push_back((status.last, now_us));
        }
        let everywhere = status.peers.iter().map(|peer| peer.matched).min().unwrap_or(status.last);
        self.samples.drain(..self.samples.partition_point(|(last, _)| *last <= everywhere));
        if self.samples.len() > SAMPLES_MAX {
            self.samples = self.samples.iter().copied().step_by(2).collect();
        }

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

    /// The age of the oldest entry that the member lacks. It counts from the election at most.
    pub(super) fn lag_us(&self, peer: &PeerStatus, now_us: u64) -> u64 {
        let lacked = self.samples.partition_point(|(last, _)| *last <= peer.matched);
        self.samples.get(lacked).map_or(0, |(_, at_us)| now_us.saturating_sub(*at_us))
    }

    /// Whether the member receives new entries as they are appended, and lags by at most
    /// `lag_us_max`.
    pub(super) fn is_caught_up(&self, peer: &PeerStatus, now_us: u64, lag_us_max: u64) -> bool {
        peer.state == PeerState::Replicating
            && peer.is_active
            && peer.matched >= self.start
            && self.lag_us(peer, now_us) <= lag_us_max
    }
}
