//! Gives the reasons for which an unhealthy leader hands over: a stalled, full or failing disk, low
//! memory, a stuck executor, and a node whose failure detector has no connection, so that the others
//! consider it dead.
//!
//! A leader with a stalled disk hands over only to a voter whose disk is clearly faster. Among disks
//! that are all slow some follower is often ahead, but an election would only add more slow syncs.
//! The leader knows a peer's speed from its lag, and from the waits that the peer reports. The
//! same holds for a slow store, whose waits `waiting` measures.
//!
//! The successor may be unhealthy too, so transfers are spaced out. A leader that cannot run at all
//! is replaced by an ordinary election.

use std::collections::BTreeMap;

use strandline_disk::canary;
use strandline_wal::Space;

use super::{Facts, Reason};
use crate::group::{GroupConfig, NodeId};
use crate::{HUNG_AFTER_US, PeerStatus, ReplicaId, Status};

/// The least time between two transfers.
const TRANSFER_INTERVAL_US: u64 = 5_000_000;

/// A leader hands over once its node has been unheard for `UNHEARD_STALLS * disk_stall_max`, which
/// is 4 s by default. It cannot tell whether the successor is better off, so it waits that long.
const UNHEARD_STALLS: u64 = 4;

/// An entry may take this many times as long on one disk as on another that is just as slow. It may
/// have had to wait for an earlier sync, and for the start of a new segment.
const WAIT_RATIO_MAX: u64 = 5;

/// A peer's wait is remembered for this many times its length, and at most for `MEMORY_US_MAX`.
const MEMORY_RATIO: u64 = 10;
const MEMORY_US_MAX: u64 = 30_000_000;

/// The most waits of one peer that are remembered. It reports at most 300 in `MEMORY_US_MAX`.
const WAITS_MAX: usize = 512;

/// A leader whose store was slow counts as slow for this long, because it cannot be measured again
/// while it follows. If all stores are slow, the leadership would otherwise go round and round.
const SLOW_LEADER_US: u64 = 120_000_000;

/// The recent waits of each peer, and until when each is remembered. A wait that a later one exceeds
/// is left out.
#[derive(Debug, Default)]
struct PeerWaits(BTreeMap<NodeId, Vec<(u64, u64)>>);

impl PeerWaits {
    fn note(&mut self, peer: NodeId, waited_us: u64, now_us: u64) {
        let memory_us = waited_us.saturating_mul(MEMORY_RATIO).min(MEMORY_US_MAX);
        self.note_for(peer, waited_us, memory_us, now_us);
    }

    fn note_for(&mut self, peer: NodeId, waited_us: u64, memory_us: u64, now_us: u64) {
        // Shorter waits are kept too. The disk would otherwise seem fast when its longest expires.
        let waits = self.0.entry(peer).or_default();
        waits.retain(|(known_us, end_us)| now_us < *end_us && *known_us > waited_us);
        if waits.len() < WAITS_MAX {
            waits.push((waited_us, now_us + memory_us));
        }
    }

    fn of(&self, peer: NodeId, now_us: u64) -> u64 {
        let waits = self.0.get(&peer).into_iter().flatten();
        let recent = waits.filter(|(_, until_us)| now_us < *until_us);
        recent.map(|(waited_us, _)| *waited_us).max().unwrap_or(0)
    }
}

#[derive(Debug, Default)]
pub(in crate::group) struct Health {
    tick_us: u64,
    disk_stall_us_max: u64,
    memory_free_min: u64,
    disk_waits: PeerWaits,
    store_waits: PeerWaits,
    /// Since when this leader's node has been unheard.
    unheard_since_us: Option<u64>,
    /// Whether a proposal or an ingestion has lacked space since the last tick, and before it.
    lacks_space: bool,
    lacked_space: bool,
    last_transfer_us: Option<u64>,
}

impl Health {
    pub(super) fn new(config: &GroupConfig) -> Self {
        Self {
            tick_us: config.tick_us,
            disk_stall_us_max: config.disk_stall_us_max,
            memory_free_min: config.memory_free_min,
            ..Self::default()
        }
    }

    pub(in crate::group) fn note_disk_full(&mut self) {
        self.lacks_space = true;
    }

    /// Notes that a peer has been waiting for its disk for `waited_us`.
    pub(in crate::group) fn note_slow_disk(&mut self, peer: NodeId, waited_us: u64, now_us: u64) {
        self.disk_waits.note(peer, waited_us, now_us);
    }

    /// Notes that writes have been waiting for the store of a peer, which `leads` or follows.
    pub(in crate::group) fn note_slow_store(
        &mut self,
        peer: NodeId,
        waited_us: u64,
        leads: bool,
        now_us: u64,
    ) {
        self.store_waits.note(peer, waited_us, now_us);

        // The store of a follower is also behind after each restart. Only that of a leader is a
        // reason not to return the leadership to it.
        if leads && self.is_long(waited_us.saturating_mul(2)) {
            self.disk_waits.note(peer, waited_us, now_us);
            self.store_waits.note_for(peer, u64::MAX, SLOW_LEADER_US, now_us);
        }
    }

    /// Follows the facts that have a duration. `is_unheard` applies only to a leader.
    pub(in crate::group) fn tick(&mut self, is_unheard: bool, now_us: u64) {
        self.unheard_since_us = is_unheard.then(|| self.unheard_since_us.unwrap_or(now_us));
        self.lacked_space = std::mem::take(&mut self.lacks_space);
    }

    /// Whether a peer's disk has lately been so slow that the peer might soon hand over again.
    pub(super) fn is_slow(&self, peer: NodeId, now_us: u64) -> bool {
        self.is_long(self.disk_waits.of(peer, now_us).saturating_mul(2))
    }

    /// The time that a peer may need to catch up and to save its vote, as far as its disk is slow.
    pub(super) fn election_us_of(&self, peer: NodeId, now_us: u64) -> u64 {
        self.disk_waits.of(peer, now_us).min(HUNG_AFTER_US) * WAIT_RATIO_MAX
    }

    /// Returns the transfer for the most serious problem that another node could solve.
    pub(super) fn take_due_transfer(
        &mut self,
        facts: &Facts<'_>,
        successor: Option<ReplicaId>,
        now_us: u64,
    ) -> Option<(ReplicaId, Reason)> {
        if self.last_transfer_us.is_some_and(|at_us| now_us < at_us + TRANSFER_INTERVAL_US) {
            return None;
        }

        let transfer = self.problems(facts, now_us).find_map(|reason| {
            let to = match reason {
                Reason::DiskStalled => {
                    facts.status.successor_among(|peer| self.is_faster(peer, facts, now_us))?.id
                }
                Reason::StoreStalled => {
                    facts
                        .status
                        .successor_among(|peer| self.has_faster_store(peer, facts, now_us))?
                        .id
                }
                // Without a quorum that has space, the next leader would refuse the same writes.
                Reason::DiskFull if facts.status.is_quorum_full => return None,
                Reason::DiskFull => successor.filter(|id| has_room(facts.status, *id))?,
                _ => successor?,
            };
            Some((to, reason))
        })?;

        self.last_transfer_us = Some(now_us);
        Some(transfer)
    }

    /// The present problems of this leader, the most serious first.
    fn problems(&self, facts: &Facts<'_>, now_us: u64) -> impl Iterator<Item = Reason> + use<> {
        let Facts { log, node, .. } = facts;
        let unheard_us = now_us.saturating_sub(self.unheard_since_us.unwrap_or(now_us));
        let is_full = self.lacked_space || log.is_full || log.space == Space::Full;

        let problems = [
            (Reason::DiskFull, is_full),
            // The log notices a failing disk while it preallocates, even if nothing is written.
            (Reason::DiskFailing, !is_full && (log.is_failing || log.space == Space::Poisoned)),
            // A full log makes its entries wait too, but its disk is not slow.
            (Reason::DiskStalled, !is_full && self.is_long(facts.disk.waited_us)),
            (
                Reason::StoreStalled,
                !is_full
                    && self.is_long(facts.store_us)
                    && !canary!("group/slow-store-keeps-leading"),
            ),
            (Reason::Unheard, self.is_long(unheard_us / UNHEARD_STALLS)),
            (Reason::LowMemory, node.free_memory.is_some_and(|free| free < self.memory_free_min)),
            (Reason::ExecutorStuck, facts.is_executor_stuck),
        ];
        problems.into_iter().filter_map(|(reason, is_present)| is_present.then_some(reason))
    }

    /// Whether a peer's disk is ahead of this leader's, and clearly faster. Any disk that is ahead
    /// is faster than one that is hung.
    fn is_faster(&self, peer: &PeerStatus, facts: &Facts<'_>, now_us: u64) -> bool {
        let is_ahead = peer.matched > facts.status.durable || peer.matched == facts.status.last;
        let is_clear = self.latency_us(peer, now_us).saturating_mul(WAIT_RATIO_MAX)
            <= facts.disk.waited_us
            || canary!("group/equally-slow-node-takes-over");
        is_ahead && (is_clear || facts.disk.is_hung())
    }

    fn has_faster_store(&self, peer: &PeerStatus, facts: &Facts<'_>, now_us: u64) -> bool {
        let store_us = self.store_waits.of(NodeId::hosting(peer.id), now_us);
        let latency_us = self.latency_us(peer, now_us).max(store_us);
        let is_clear = latency_us.saturating_mul(WAIT_RATIO_MAX) <= facts.store_us;
        (is_clear || canary!("group/slow-stores-take-turns")) && !peer.is_disk_full
    }

    /// The time that an entry takes to become durable on a peer.
    fn latency_us(&self, peer: &PeerStatus, now_us: u64) -> u64 {
        self.disk_waits.of(NodeId::hosting(peer.id), now_us).max(peer.lag_ticks * self.tick_us)
    }

    fn is_long(&self, time_us: u64) -> bool {
        self.disk_stall_us_max > 0 && time_us > self.disk_stall_us_max
    }
}

fn has_room(status: &Status, id: ReplicaId) -> bool {
    status.peers.iter().any(|peer| peer.id == id && !peer.is_disk_full)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::group::NodeList;

    /// Regression: the leader handed over to an equally slow node once that had expired.
    #[test]
    fn a_disk_stays_slow_when_its_longest_wait_is_forgotten() {
        let nodes = NodeList::parse_peers(1, "1=host:1").unwrap();
        let mut health = Health::new(&GroupConfig::new(nodes, 10_000));
        let peer = NodeId(2);
        for (seconds, waited_ms) in [(0, 6000), (25, 2000), (31, 100)] {
            health.note_slow_disk(peer, waited_ms * 1000, seconds * 1_000_000);
        }

        assert_eq!(health.disk_waits.of(peer, 31_000_000), 2_000_000);
        assert_eq!(health.disk_waits.of(peer, 45_000_000), 0);
    }
}
