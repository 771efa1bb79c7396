//! Keeps the leadership away from a node that keeps failing, because clients wait whenever a leader
//! fails.
//!
//! A node *fails* when it loses the leadership in an election. The preferred leader also fails when
//! it hands over, which it does only because it is stopping or has a problem. One failure has no
//! consequence, so the leadership returns promptly after a restart. After further ones, the node is
//! *on probation* until it has been healthy without a break for this time:
//!
//! ```text
//! probation = 15 s * 2^(failures - 2), at most 8 minutes
//! ```
//!
//! The failures are forgotten after 10 healthy minutes, and when the map prefers another leader, as
//! it does after an operator's transfer. Probation stops neither such a transfer nor an election.
//!
//! Every member keeps its own record, so the next leader knows what the last one knew. The times
//! assume ticks of 10 ms.

use std::collections::BTreeMap;

use crate::group::NodeId;

/// The probation after the second failure.
const PROBATION_TICKS: u64 = 1500;
/// Each further failure doubles the probation, at most this many times.
const DOUBLINGS_MAX: u32 = 5;
/// A node's failures are forgotten once it has been healthy for this long.
const MEMORY_TICKS: u64 = 60_000;

const _: () = assert!(PROBATION_TICKS << DOUBLINGS_MAX < MEMORY_TICKS);

/// The recent failures of a group's leaders, as one member has seen them.
#[derive(Debug, Default)]
pub(super) struct Failures {
    records: BTreeMap<NodeId, Record>,
    preferred: Option<NodeId>,
    last_leader: Option<NodeId>,
    /// The last term that is known to have begun with a transfer.
    transfer_term: u64,
}

#[derive(Debug, Default)]
struct Record {
    failures: u32,
    healthy_ticks: u64,
}

impl Failures {
    pub(super) fn set_preferred(&mut self, preferred: Option<NodeId>) {
        if std::mem::replace(&mut self.preferred, preferred) != preferred {
            self.records.clear();
        }
    }

    /// Notes that a leader hands over to the candidate of `term`.
    pub(super) fn note_transfer(&mut self, term: u64) {
        self.transfer_term = self.transfer_term.max(term);
    }

    /// Notes that `leader` leads in `term`, which may mean that its predecessor has failed.
    pub(super) fn note_leader(&mut self, leader: NodeId, term: u64) {
        let Some(last) = self.last_leader.replace(leader) else { return };
        if last != leader && (term != self.transfer_term || self.preferred == Some(last)) {
            let record = self.records.entry(last).or_default();
            record.failures = record.failures.saturating_add(1);
            record.healthy_ticks = 0;
        }
    }

    /// Starts the healthy time of `node` again.
    pub(super) fn note_unhealthy(&mut self, node: NodeId) {
        if let Some(record) = self.records.get_mut(&node) {
            record.healthy_ticks = 0;
        }
    }

    pub(super) fn tick(&mut self) {
        self.records.retain(|_, record| {
            record.healthy_ticks += 1;
            record.healthy_ticks < MEMORY_TICKS
        });
    }

    pub(super) fn is_on_probation(&self, node: NodeId) -> bool {
        self.records.get(&node).is_some_and(|record| {
            let Some(doublings) = record.failures.checked_sub(2) else { return false };
            record.healthy_ticks < PROBATION_TICKS << doublings.min(DOUBLINGS_MAX)
        })
    }
}
