//! Measures the round trip to each peer with the heartbeats, as RTCP does (RFC 3550, 6.4.1).
//!
//! A heartbeat echoes the time at which the last one in the other direction was sent, and says how
//! long its sender has held that one. Clocks need not agree:
//!
//! ```text
//! round trip = now - echoed time - time held by the peer
//! ```
//!
//! The `Controller` feeds the `Meter`. Groups use the results to lengthen their election timeouts
//! for a distant majority, and to move the leadership to a node with better links.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::cluster::{CommitRule, GroupPlan, Route};
use crate::ids::NodeId;

/// The round trip is the least of this many samples, so that a brief queue or a paused process does
/// not count as distance. A longer route is noticed within a second.
const SAMPLES_MAX: usize = 8;

/// A longer round trip is a fault, for which timeouts should not wait.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(500);

/// An election timeout spans this many round trips. A transfer of leadership needs up to three.
const ROUND_TRIPS_PER_ELECTION: u32 = 4;

/// The round trip from one node to each peer that it hears and has measured.
pub type RoundTrips = BTreeMap<NodeId, Duration>;

/// Returns the shortest election timeout that suits voters who answer after `round_trip`.
pub fn election_timeout_for(round_trip: Duration) -> Duration {
    round_trip.min(ROUND_TRIP_MAX) * ROUND_TRIPS_PER_ELECTION
}

/// Returns the round trip that a request from the node `own` to a group must allow for. It reaches
/// the `leader`, and the nearest majority that is left if one more replica fails. In a chain and
/// under the commit rule `all`, it reaches every replica that is heard.
pub fn group_round_trip(
    plan: &GroupPlan,
    own: NodeId,
    leader: Option<NodeId>,
    round_trips: &RoundTrips,
) -> Duration {
    let time_to =
        |node| if node == own { Some(Duration::ZERO) } else { round_trips.get(&node).copied() };
    let mut times: Vec<_> = plan.replicas.iter().filter_map(|one| time_to(one.node())).collect();
    times.sort_unstable();

    if plan.commit == CommitRule::Majority && plan.route == Route::Star {
        let majority = plan.replicas.len() / 2 + 1;
        times.truncate(majority + 1);
    }
    times.last().copied().max(leader.and_then(time_to)).unwrap_or_default()
}

#[derive(Debug, Default)]
struct Peer {
    /// When its last heartbeat arrived.
    heard_us: u64,
    /// The echo of the last sample.
    echoed_us: Option<u64>,
    samples_us: VecDeque<u64>,
}

/// The samples of one node. Times are on its monotonic clock.
#[derive(Debug, Default)]
pub(super) struct Meter {
    now_us: u64,
    peers: BTreeMap<NodeId, Peer>,
}

impl Meter {
    pub(super) fn set_time(&mut self, now_us: u64) {
        self.now_us = now_us;
    }

    /// Forgets the peers that have left the cluster.
    pub(super) fn retain(&mut self, nodes: &BTreeSet<NodeId>) {
        self.peers.retain(|id, _| nodes.contains(id));
    }

    /// Records a new heartbeat, which answers the one that this node has sent at `echoed_us`.
    pub(super) fn hear(&mut self, from: NodeId, echoed_us: Option<u64>, held_us: u64) {
        let peer = self.peers.entry(from).or_default();
        peer.heard_us = self.now_us;

        // The heartbeats that have queued up during a pause all have the same echo. Only the first
        // is a sample, or one pause would replace all samples.
        let Some(sent_us) = echoed_us.filter(|_| echoed_us > peer.echoed_us) else { return };
        peer.echoed_us = echoed_us;
        peer.samples_us.truncate(SAMPLES_MAX - 1);
        peer.samples_us.push_front((self.now_us - sent_us).saturating_sub(held_us));
    }

    /// The time since the last heartbeat of a peer has arrived.
    pub(super) fn held_us(&self, id: NodeId) -> u64 {
        self.peers.get(&id).map_or(0, |peer| self.now_us - peer.heard_us)
    }

    pub(super) fn round_trip(&self, id: NodeId) -> Option<Duration> {
        self.peers.get(&id)?.samples_us.iter().copied().min().map(Duration::from_micros)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_longer_route_counts_and_a_pause_does_not() {
        let peer = NodeId(2);
        let mut meter = Meter::default();

        // The peer holds each heartbeat for 70 microseconds, so the first round trip is
        // `100 - 0 - 70`.
        let mut hear = |now_us, echoed_us| {
            meter.set_time(now_us);
            meter.hear(peer, Some(echoed_us), 70);
            meter.round_trip(peer).unwrap().as_micros()
        };
        assert_eq!(hear(100, 0), 30);

        for _ in 0..2 * SAMPLES_MAX {
            assert_eq!(hear(5000, 100), 30);
        }

        for sent_us in (5000..).take(SAMPLES_MAX) {
            hear(sent_us + 270, sent_us);
        }
        assert_eq!(hear(6270, 6000), 200);
    }
}
