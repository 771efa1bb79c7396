//! Observes Raft on behalf of the driver: role changes, the minimum match index and peer lag.
//!
//! The replica calls `report` after each step and `tick` on each tick. The *minimum match index* is
//! the last applied entry that every voter has on disk. Raft knows a peer's lag only in entries, so
//! a leader also samples the end of its log over time, to express that lag in ticks.

use std::collections::VecDeque;

use strandline_engine::Index;

use crate::raft::consensus::Consensus;
use crate::raft::core::Core;
use crate::{Outcome, Output, ReplicaId, Role, Term};

/// The most samples of the log's end. Beyond that, the older ones are thinned out.
const SAMPLES_MAX: usize = 1024;

/// Remembers what was last reported, so that only changes become outcomes.
#[derive(Debug, Default)]
pub(super) struct Monitor {
    /// The last reported role, term and leader.
    role: Option<(Role, Term, Option<ReplicaId>)>,
    min_match_index: Index,
    ticks: u64,
    /// On a leader, the last index at each tick on which it had risen, and that tick. Oldest first.
    samples: VecDeque<(u64, u64)>,
}

impl Monitor {
    pub(super) fn min_match_index(&self) -> Index {
        self.min_match_index
    }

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

    /// Adds an outcome for each change since the last call.
    pub(super) fn report(&mut self, core: &Core, output: &mut Output) {
        let consensus = &core.consensus;
        let applied = core.apply_tracker.applied();
        let (role, leader) = core.visible_role();
        let now = (role, consensus.term(), leader);
        if self.role != Some(now) {
            let (role, term, leader) = now;
            output.outcomes.push(Outcome::RoleChanged { role, term, leader });
            if self.role.is_none_or(|(_, before, _)| before != term) {
                self.min_match_index = Index(0);
            }
            self.role = Some(now);
        }
        if consensus.is_leader() {
            let voters = consensus.progress().into_iter().filter(|peer| peer.votes);
            let min_match_index =
                Index(voters.map(|peer| peer.matched).min().unwrap_or(0)).min(applied);
            // The index falls when a voter is added or loses its disk. Only rises are reported.
            if min_match_index > std::mem::replace(&mut self.min_match_index, min_match_index) {
                output.outcomes.push(Outcome::MinMatchIndex(min_match_index));
            }
        }
    }
}
