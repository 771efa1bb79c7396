//! Tells a witness which entries all voters with data have, so that an erasure can trim them.
//!
//! The log of a witness is the second copy of each committed entry that such a voter lacks. It is
//! also the only way for that voter to catch up if the leader is lost.
//!
//! 1. During an erasure, the witness regularly sends those voters a probe with the nonce
//!    [`QUESTION`].
//! 2. Each sends a probe answer with the nonce [`ANSWER`], and with the last entry that it has both
//!    committed and made durable. The end of its log would prove nothing, because a leader may yet
//!    replace the entries there.

use std::collections::BTreeMap;

use strandline_disk::canary;
use strandline_engine::Index;

use crate::raft::core::Core;
use crate::{Body, MemberRole, Output, RecoveryStatus, ReplicaId};

pub(crate) const QUESTION: u64 = u64::from_le_bytes(*b"copies ?");
pub(crate) const ANSWER: u64 = u64::from_le_bytes(*b"copies !");

/// The answers that a witness has received during the present erasure.
#[derive(Debug, Default)]
pub(crate) struct Copies {
    answers: BTreeMap<ReplicaId, Index>,
    ticks: u64,
}

impl Copies {
    /// Asks the voters at intervals, if this is a witness and an erasure wants to trim its log.
    pub(crate) fn tick(&mut self, core: &Core, output: &mut Output) {
        let wanted = core.engine().trim_for_erasure().filter(|_| core.options.is_witness);
        let Some(wanted) = wanted else {
            *self = Self::default();
            return;
        };

        if self.ticks.is_multiple_of(core.retry_ticks()) {
            let last = Index(core.log().last());
            for voter in data_voters(core).filter(|voter| self.of(*voter) < wanted) {
                core.send(voter, Body::Probe { nonce: QUESTION, last }, output);
            }
        }
        self.ticks += 1;
    }

    pub(crate) fn receive_answer(&mut self, from: ReplicaId, last: Index) {
        self.answers.insert(from, last);
    }

    /// Returns the last entry that an erasure may trim without removing a copy that is needed.
    pub(crate) fn last_spare(&self, core: &Core) -> Index {
        if !core.options.is_witness || canary!("raft/witness-erases-second-copy") {
            return core.consensus.committed();
        }

        let last = data_voters(core).map(|voter| self.of(voter)).min();
        last.filter(|_| core.knows_membership()).unwrap_or(Index(0))
    }

    fn of(&self, voter: ReplicaId) -> Index {
        self.answers.get(&voter).copied().unwrap_or(Index(0))
    }
}

/// Answers the question of a witness, unless this replica's own copy may be incomplete.
pub(crate) fn answer(core: &Core, witness: ReplicaId, output: &mut Output) {
    if core.lacks_state() || core.recovery_status() == RecoveryStatus::RecoveringTail {
        return;
    }

    let durable = core.consensus.persisted().min(Index(core.log().durable()));
    let last = core.consensus.committed().min(durable);
    core.send(witness, Body::ProbeAnswer { nonce: ANSWER, last, has_led: false }, output);
}

/// Returns the voters of both halves of a joint membership that are not known to be witnesses.
fn data_voters(core: &Core) -> impl Iterator<Item = ReplicaId> {
    let membership = core.apply_tracker.membership();
    let has_data =
        move |id| membership.get(id).is_none_or(|member| member.role != MemberRole::Witness);
    membership.all_voters().filter(move |id| *id != core.id() && has_data(*id))
}
