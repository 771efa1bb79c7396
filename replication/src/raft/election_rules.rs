//! The decisions behind the election rules for a replica that may have lost the end of its log.
//!
//! Such a replica is *recovering*. It may have forgotten a committed entry that it had
//! acknowledged, so in plain Raft its vote could elect a candidate that lacks that entry. Its votes
//! therefore count only under extra conditions, until it has caught up with a leader. It learns
//! where the leader's log ends by sending a *probe*.
//!
//! `recovery/rejoin.rs` states and numbers the rules, and applies them to a running replica. The
//! functions here have no state, so the models in `fuzz/models` can check the same code.

use strandline_engine::Index;

use crate::{HardState, RecoveryStatus, Term};

/// Rule 1: whether a granted vote counts by itself, without the votes of all other voters.
///
/// `elected_in` is the last term in which the candidate was elected since its Raft last started, or
/// 0. `lost_in` is the voter's [`HardState::lost_in`], which is 0 if the voter has lost nothing.
///
/// For example, a voter may have lost entries that it acknowledged up to term 5. Its vote counts
/// for a candidate that led term 5 or 6, because that candidate has all entries that were committed
/// up to term 5. It does not count for one that last led term 4.
pub fn vote_counts(candidate: &HardState, elected_in: Term, lost_in: Term) -> bool {
    candidate.recovery_status == RecoveryStatus::Normal && lost_in <= elected_in
}

/// Rule 1: whether the votes for `term` count together, including those that do not count by
/// themselves.
///
/// Every voter must have granted its vote or have lost its disk. `loss_known_in` returns the term
/// in which the candidate learned that a voter has lost its disk. That must be before `term`,
/// because of this race:
///
/// 1. Voter A grants its vote.
/// 2. Voter B passes committed entries to A, which the candidate lacks.
/// 3. B loses its disk. A now has the only copy, but its vote did not take that copy into account.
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
/// Each argument is the term of a leader and an index:
///
/// - `target` has that leader's last index when it first answered a probe.
/// - `acknowledged` has the last index that this replica has durably acknowledged to that leader.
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

/// Rule 3: decides how a recovering `voter` handles a vote request.
///
/// The voter knows that a membership change at or before [`HardState::committed`] is committed.
/// `has_change` is whether its log still has the entry at that index.
pub fn admit_candidate(voter: &HardState, has_change: bool, candidate: CandidateLog) -> Admission {
    // There are four cases, in this order: the candidate knows that the change is committed; it
    // seems to have the change without knowing that; it lacks the change; or both replicas lack it.
    // In the last case, Raft might grant the vote, because it compares only the logs.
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

/// Rule 4: caps the commit index in a heartbeat of `term` for a recovering replica.
///
/// The leader may rely on acknowledgements of entries that the replica has since lost. The result
/// is therefore `min(committed, last index acknowledged to this leader)`, or 0 if the replica has
/// acknowledged nothing to it since Raft started. `acknowledged` is as for [`has_caught_up`].
pub fn trusted_commit(term: Term, committed: Index, acknowledged: Option<(Term, Index)>) -> Index {
    match acknowledged {
        Some((acknowledged_in, last)) if acknowledged_in == term => last.min(committed),
        _ => Index(0),
    }
}
