//! The decisions behind the election rules for a replica that may have lost the end of its log.
//!
//! `recovery/rejoin.rs` states and numbers the rules, and applies them to a running replica. The
//! functions here have no state, so the models in `fuzz/models` can check the same code.

use strandline_engine::Index;

use crate::{HardState, RecoveryStatus, Term};

/// Rule 1: whether a granted vote counts by itself.
///
/// `elected_in` is the last term in which the candidate was elected during this run, or 0.
/// `lost_in` is the voter's [`HardState::lost_in`].
pub fn vote_counts(candidate: &HardState, elected_in: Term, lost_in: Term) -> bool {
    candidate.recovery_status == RecoveryStatus::Normal && lost_in <= elected_in
}

/// Rule 1: whether the votes for `term` count together, including those that do not count by
/// themselves.
///
/// `loss_known_in` returns the term in which the candidate learned that a voter has lost its disk.
/// That must be before the election. A voter whose disk is lost later can have passed committed
/// entries to a replica that had already voted, and which is then the only one to hold them.
pub fn is_unanimous<Id: Copy + PartialEq>(
    candidate: Id,
    term: Term,
    voters: impl IntoIterator<Item = Id>,
    has_granted: impl Fn(Id) -> bool,
    loss_known_in: impl Fn(Id) -> Option<Term>,
) -> bool {
    let was_lost = |id| loss_known_in(id).is_some_and(|known_in| known_in < term);
    voters.into_iter().all(|id| id == candidate || has_granted(id) || was_lost(id))
}

/// Rule 2: whether a recovering replica has caught up.
///
/// Each argument has the term of a leader. The index is the last one in that leader's first answer
/// to a probe, and the last one that was durably acknowledged to it.
pub fn has_caught_up(target: (Term, Index), acknowledged: (Term, Index)) -> bool {
    acknowledged.0 == target.0 && acknowledged.1 >= target.1
}

/// Rule 3: whether a replica has applied every membership change that it has ever acted on, and so
/// may campaign.
pub fn has_applied_changes(replica: &HardState, applied: Index) -> bool {
    applied >= replica.committed
}

/// The log of a candidate, as its vote request describes it.
#[derive(Clone, Copy, Debug)]
pub struct CandidateLog {
    /// The index of its last entry.
    pub last: Index,
    /// The term of that entry.
    pub last_term: Term,
    /// Its commit index.
    pub committed: Index,
}

/// The way in which a recovering replica handles a vote request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// Raft decides as usual.
    Pass,
    /// The request gets no answer.
    Ignore,
    /// The vote is refused, and the candidate is told that the membership change is committed.
    Inform,
}

/// Rule 3: decides about a vote request to a recovering `voter`. `has_change` is whether the
/// voter's log still has the entry at [`HardState::committed`].
pub fn admit_candidate(voter: &HardState, has_change: bool, candidate: CandidateLog) -> Admission {
    if candidate.committed >= voter.committed {
        Admission::Pass
    } else if candidate.last >= voter.committed && candidate.last_term >= voter.committed_in {
        Admission::Inform
    } else if has_change {
        // Raft rejects the request as out of date.
        Admission::Pass
    } else {
        Admission::Ignore
    }
}

/// Rule 4: the part of the commit index in a heartbeat of `term` that a recovering replica believes.
/// `acknowledged` is its last acknowledgement in this run, as for [`has_caught_up`].
pub fn trusted_commit(term: Term, committed: Index, acknowledged: Option<(Term, Index)>) -> Index {
    match acknowledged {
        Some((acknowledged_in, last)) if acknowledged_in == term => last.min(committed),
        _ => Index(0),
    }
}
