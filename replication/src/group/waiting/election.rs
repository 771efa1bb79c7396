//! Decides how long a member waits for heartbeats before it starts an election.

use super::REPORT_US;
use crate::RaftReplica;
use crate::cluster::{RoundTrips, election_timeout_for};
use crate::group::NodeId;

/// The election timeout while a link is congested. A leader that hangs is still replaced, although
/// the data of other groups keeps arriving from its node.
const CONGESTED_ELECTION_US: u64 = 3_000_000;

/// `CONGESTED_ELECTION_US` also applies once this many bytes of one fragmented entry are logged.
/// All nodes then apply and flush that entry at the same time, which delays their heartbeats.
const HEAVY_ENTRY_LEN: usize = 4 << 20;

/// `CONGESTED_ELECTION_US` lasts for this long after the last fragment of such an entry.
const HEAVY_ENTRY_US: u64 = 10_000_000;

/// The reasons why heartbeats may be late although the leader is healthy.
#[derive(Debug, Default)]
pub(in crate::group) struct HeartbeatDelays {
    /// Until this time, a link between this member and its leader or a follower counts as congested.
    congested_until_us: u64,
    /// Until this time, a large entry of the current leader may keep the nodes busy.
    heavy_until_us: u64,
}

impl HeartbeatDelays {
    pub(in crate::group) fn note_congested(&mut self, now_us: u64) {
        self.congested_until_us = now_us + REPORT_US;
    }

    /// Takes the logged bytes of the current fragmented entry, before and after a step.
    pub(in crate::group) fn note_fragments(&mut self, before: usize, after: usize, now_us: u64) {
        if after > before.max(HEAVY_ENTRY_LEN) {
            self.heavy_until_us = now_us + HEAVY_ENTRY_US;
        }
    }

    pub(in crate::group) fn role_changed(&mut self) {
        self.heavy_until_us = 0;
    }

    /// Adapts the election timeout to the round trip to the nearest majority of the voters. It never
    /// falls below [`election_ticks`](crate::Options::election_ticks), nor below `transfer_us` during
    /// a transfer. Returns the ticks to wait for one particular member, which may be the furthest.
    pub(in crate::group) fn adapt_timeout(
        &self,
        replica: &mut RaftReplica,
        round_trips: &RoundTrips,
        transfer_us: u64,
        tick_us: u64,
        now_us: u64,
    ) -> u64 {
        let needed_by = |peer| {
            let timeout = election_timeout_for(*round_trips.get(&NodeId::hosting(peer))?);
            Some(u64::try_from(timeout.as_micros()).expect("the timeout is bounded") / tick_us)
        };

        // Heartbeats are late because of load. An election would not help, because the next leader
        // would have the same load.
        let is_loaded = now_us < self.congested_until_us.max(self.heavy_until_us);
        let mut timeout_us_min = if is_loaded { CONGESTED_ELECTION_US } else { 0 };
        if replica.is_transferring() {
            timeout_us_min = timeout_us_min.max(transfer_us);
        }
        replica.adapt_election_timeout(timeout_us_min / tick_us, needed_by);
        replica.longest_timeout(needed_by)
    }
}
