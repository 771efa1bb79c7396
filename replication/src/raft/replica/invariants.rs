//! Asserts the invariants of a replica after each step.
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
//! | the log is stalled | `committed <= last` | Raft counts entries that the log has not taken |
//! | the log is corrupt | the bounds of `flushed` and `last` | it may be known only in part |
//! | the state is corrupt | the bounds of `flushed` | its manifest may be lost |
//!
//! The saved term has no exception. A replica keeps it even when it takes a new id.

use strandline_disk::canary;
use strandline_engine::Index;

use crate::Term;
use crate::raft::core::Core;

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
    pub(super) fn assert_raft(&mut self, core: &Core, is_log_corrupt: bool) {
        let saved_term = core.hard_state.get().term;
        let term = core.consensus.term();
        let committed = core.consensus.committed();
        assert!(
            saved_term >= self.saved_term && term >= self.term && committed >= self.committed,
            "the saved term {saved_term}, term {term} or commit index {committed} is below {self:?}"
        );
        *self = Self { saved_term, term, committed };

        let applied = core.applier.applied();
        assert!(applied <= committed, "entry {applied} is applied, but {committed} is committed");

        let last = Index(core.log().last());
        assert!(
            committed <= last || core.pipeline.is_stalled() || is_log_corrupt,
            "entry {committed} is committed, but the log ends at {last}"
        );
    }
}

/// Asserts the order of the indexes in the store. This takes locks that other threads use.
pub(super) fn assert_store(core: &Core, is_log_corrupt: bool) {
    if is_log_corrupt {
        return;
    }

    let durable = core.log().durable();
    let last = core.log().last();
    assert!(durable <= last, "entry {durable} is durable, but the log ends at {last}");
    if core.applier.is_corrupt() {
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

        Invariants { committed, ..Invariants::default() }.assert_raft(core, false);
    }

    #[test]
    fn the_commit_index_may_fall_when_raft_restarts() {
        let mut replica = sole_leader();
        let (core, ..) = parts(&mut replica);
        let committed = Index(core.consensus.committed().0 + 1);
        let mut invariants = Invariants { committed, ..Invariants::default() };

        invariants.raft_restarted();
        invariants.assert_raft(core, false);
    }
}
