//! Asserts the invariants of a replica before it overwrites entries or sends a message, and after
//! each step. The indexes are then in this order:
//!
//! ```text
//! trimmed <= flushed <= applied <= committed <= last        durable <= last
//! ```
//!
//! The term and the commit index never fall either. These are the only exceptions:
//!
//! | while | this need not hold | because |
//! |---|---|---|
//! | Raft restarts | its term and commit index do not fall | it starts from what is on the disk |
//! | Raft restarts | `applied <= committed` | only the new Raft learns of a snapshot that has replaced a corrupt state |
//! | the log is stalled | `committed <= last` | Raft counts entries that the log has not taken |
//! | the log is corrupt | the bounds of `flushed` and `last` | it may be known only in part |
//! | an exclusive disk task runs | the bounds of `flushed` and `durable` | it may be replacing the log |
//! | the state is corrupt | the bounds of `flushed` | its manifest may be lost |
//!
//! The saved term has no exception. A replica keeps it even when it takes a new id.

use strandline_disk::canary;
use strandline_engine::Index;

use crate::raft::consensus::Ready;
use crate::raft::core::Core;
use crate::{Body, Message, ReplicaId, Term, VoteKind};

/// The values after the previous step, which the next one must not lower.
#[derive(Debug, Default)]
pub(super) struct Invariants {
    saved_term: Term,
    term: Term,
    committed: Index,
}

impl Invariants {
    /// Allows the next step to end with a lower term and commit index in Raft.
    pub(super) fn raft_restarted(&mut self) {
        self.term = Term(0);
        self.committed = Index(0);
    }

    /// Asserts the invariants that can be checked without taking the store's locks.
    pub(super) fn assert_raft(&mut self, core: &Core, is_log_corrupt: bool, is_restarting: bool) {
        let saved_term = core.hard_state.get().term;
        let term = core.consensus.term();
        let committed = core.consensus.committed();
        assert!(
            saved_term >= self.saved_term && term >= self.term && committed >= self.committed,
            "the saved term {saved_term}, term {term} or commit index {committed} is below {self:?}"
        );
        *self = Self { saved_term, term, committed };

        let applied = core.apply_tracker.applied();
        assert!(
            applied <= committed || is_restarting,
            "entry {applied} is applied, but {committed} is committed"
        );

        let last = Index(core.log().last());
        assert!(
            committed <= last || core.is_stalled() || is_log_corrupt,
            "entry {committed} is committed, but the log ends at {last}"
        );
    }
}

/// Asserts that the entries of `ready` replace none that the apply tracker has been told to apply.
pub(super) fn assert_keeps_committed(core: &Core, ready: &Ready) {
    let committed = core.apply_tracker.committed();
    // A canary is a deliberate bug. The tests must find these by comparing the replicas, so the
    // assertion lets them pass.
    assert!(
        ready.entries.is_empty()
            || ready.first > committed.0
            || canary!("raft/applied-before-committed")
            || canary!("raft/conflict-not-truncated"),
        "entry {} would be overwritten, but {committed} is committed",
        ready.first
    );
}

/// Asserts that the hard state and the log contain what a message of Raft promises to `to`. The
/// pipeline then holds an acknowledgement back until the log is durable.
pub(super) fn assert_may_send(core: &Core, to: ReplicaId, message: &Message) {
    let saved = core.hard_state.durable();
    let term = message.term;

    // Once a later term is saved, the replica can never vote in `term` again.
    let has_voted_for = |id| saved.term > term || saved.term == term && saved.vote == id;
    let is_saved = match message.body {
        Body::VoteAnswer { kind: VoteKind::Real, granted: true, .. } => has_voted_for(to),
        Body::VoteRequest { kind: VoteKind::Real, .. } => has_voted_for(core.id()),
        Body::Append { .. } | Body::Appended { .. } => saved.term >= term,
        _ => true,
    };

    // The tests must find these canaries by their effects, without the assertions.
    assert!(
        is_saved
            || canary!("raft/vote-not-persisted")
            || canary!("raft/vote-answered-before-sync")
            || canary!("raft/term-not-persisted"),
        "a message of term {term} to replica {to} is ahead of the saved {saved:?}"
    );
    if let Body::Appended { last, .. } = message.body {
        assert!(
            last.0 <= core.log().last() || canary!("raft/conflict-not-truncated"),
            "entry {last} would be acknowledged, but the log ends at {}",
            core.log().last()
        );
    }
}

/// Asserts the order of the indexes in the store. This takes locks that other threads use.
pub(super) fn assert_store(core: &Core, is_log_corrupt: bool) {
    if is_log_corrupt || core.is_waiting() {
        return;
    }

    let durable = core.log().durable();
    let last = core.log().last();
    assert!(durable <= last, "entry {durable} is durable, but the log ends at {last}");
    if core.apply_tracker.is_corrupt() {
        return;
    }

    // Other threads raise these meanwhile, so each is read before the one that bounds it.
    let first = core.engine().log().first().0;
    let flushed = core.engine().flushed();
    let applied = core.engine().applied();

    // The canary must show that the simulator finds the loss itself, without this assertion.
    let is_trimming_safe = first <= flushed.0 + 1 || canary!("raft/log-trimmed-too-far");
    assert!(is_trimming_safe, "the log starts at {first}, but only {flushed} is flushed");
    assert!(flushed <= applied, "entry {flushed} is flushed, but only {applied} is applied");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::replica::tests::{parts, sole_leader};
    use crate::{Event, Output};

    #[test]
    #[should_panic(expected = "is below")]
    fn a_step_panics_if_the_saved_term_has_fallen() {
        let mut replica = sole_leader();

        // Pretend that the previous step saw a higher term. Not even a restart of Raft excuses
        // that.
        replica.invariants.saved_term.0 += 1;
        replica.invariants.raft_restarted();

        let _ = replica.step(Event::LogMoved, &mut Output::default());
    }

    #[test]
    #[should_panic(expected = "is below")]
    fn the_commit_index_must_not_fall_while_raft_runs() {
        let mut replica = sole_leader();
        let (core, ..) = parts(&mut replica);
        let committed = Index(core.consensus.committed().0 + 1);

        Invariants { committed, ..Invariants::default() }.assert_raft(core, false, false);
    }

    #[test]
    fn the_commit_index_may_fall_when_raft_restarts() {
        let mut replica = sole_leader();
        let (core, ..) = parts(&mut replica);
        let committed = Index(core.consensus.committed().0 + 1);
        let mut invariants = Invariants { committed, ..Invariants::default() };

        invariants.raft_restarted();
        invariants.assert_raft(core, false, false);
    }
}
