//! Observes Raft on behalf of the driver: role changes and peer lag.
//!
//! The replica calls `report` after each step and `tick` on each tick. Raft knows a peer's lag only
//! in entries, so a leader also samples the end of its log over time, to express that lag in ticks.

use std::collections::VecDeque;

use crate::raft::consensus::Consensus;
use crate::{Outcome, Output, ReplicaId, Role, Term};

/// The most samples of the log's end. Beyond that, the older ones are thinned out.
const SAMPLES_MAX: usize = 1024;

/// Remembers what was last reported, so that only changes become outcomes.
#[derive(Debug, Default)]
pub(super) struct Monitor {
    /// The last reported role, term and leader.
    role: Option<(Role, Term, Option<ReplicaId>)>,
    ticks: u64,
    /// On a leader, the last index at each tick on which it had risen, and that tick. Oldest first.
    samples: VecDeque<(u64, u64)>,
}

impl Monitor {
    /// The age in ticks of the oldest entry after `matched`, or 0 if there is none. An entry from
    /// before this leader's election counts as appended at the election.
    ///
    /// For example, with the samples `(10, tick 3)` and `(20, tick 5)`, a peer that has entry 12
    /// lacks entries that were first seen on tick 5. On tick 7 its lag is `7 - 5 + 1 = 3`.
    pub(super) fn lag_ticks(&self, matched: u64) -> u64 {
        let lacked = self.samples.partition_point(|(last, _)| *last <= matched);
        self.samples.get(lacked).map_or(0, |(_, tick)| self.ticks - tick + 1)
    }

    pub(super) fn tick(&mut self, consensus: &Consensus) {
        self.ticks += 1;
        if !consensus.is_leader() {
            self.samples.clear();
            return;
        }
        let last = consensus.log().last();
        if self.samples.back().is_none_or(|(sampled, _)| *sampled < last) {
            self.samples.push_back((last, self.ticks));
        }

        // Samples of entries that every member has are no longer needed.
        let everywhere = consensus.progress().iter().map(|peer| peer.matched).min().unwrap_or(last);
        self.samples.drain(..self.samples.partition_point(|(last, _)| *last <= everywhere));
        if self.samples.len() > SAMPLES_MAX {
            // The recent samples stay, because the members that keep up are measured by them.
            let recent = self.samples.split_off(SAMPLES_MAX / 2);
            self.samples = self.samples.iter().copied().step_by(2).chain(recent).collect();
        }
    }

    /// Adds an outcome if the role, the term or the leader has changed since the last call.
    pub(super) fn report(
        &mut self,
        (role, leader): (Role, Option<ReplicaId>),
        term: Term,
        output: &mut Output,
    ) {
        if self.role.replace((role, term, leader)) != Some((role, term, leader)) {
            output.outcomes.push(Outcome::RoleChanged { role, term, leader });
        }
    }
}
