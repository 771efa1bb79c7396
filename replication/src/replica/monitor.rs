//! Observes Raft on behalf of the driver: role changes, the minimum match index and peer lag.

use std::collections::BTreeMap;

use strandline_engine::Index;

use crate::consensus::Consensus;
use crate::{Outcome, Output, ReplicaId, Role, Term};

/// Remembers what was last reported, so that only changes become outcomes.
#[derive(Debug, Default)]
pub(super) struct Monitor {
    /// The last reported role, term and leader.
    role: Option<(Role, Term, Option<ReplicaId>)>,
    min_match_index: Index,
    /// The number of consecutive ticks on which each peer lacked entries.
    lag_ticks: BTreeMap<ReplicaId, u64>,
}

impl Monitor {
    pub(super) fn min_match_index(&self) -> Index {
        self.min_match_index
    }

    pub(super) fn lag_ticks(&self, id: ReplicaId) -> u64 {
        self.lag_ticks.get(&id).copied().unwrap_or(0)
    }

    pub(super) fn tick(&mut self, consensus: &Consensus) {
        if !consensus.is_leader() {
            self.lag_ticks.clear();
            return;
        }
        let last = consensus.log().last();
        let progress = consensus.progress();
        self.lag_ticks.retain(|id, _| progress.iter().any(|peer| peer.id == *id));
        for peer in progress {
            let ticks = self.lag_ticks.entry(peer.id).or_default();
            *ticks = if peer.matched < last { *ticks + 1 } else { 0 };
        }
    }

    /// Adds an outcome for each change since the last call.
    pub(super) fn report(&mut self, consensus: &Consensus, applied: Index, output: &mut Output) {
        let now = (consensus.role(), consensus.term(), consensus.leader());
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
