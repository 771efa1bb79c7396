//! Checks proposed membership changes, and carries out those that are committed.
//!
//! The replica calls this module at three points: `check` before a leader proposes a change,
//! `save_committed_change` whenever the commit index may have risen, and `save_applied_change` and
//! `apply` once entries are applied.
//! Raft uses a new membership only from that last point on.
//!
//! [`membership`](crate::raft::membership) explains why these steps are safe.

use strandline_disk::canary;
use strandline_engine::Index;

use crate::raft::core::Core;
use crate::raft::driver_interface::apply_tracker::TaskResult;
use crate::raft::membership::MembershipEntry;
use crate::{HardState, Member, MembershipChange, Refusal, ReplicaId, Result, Term};

/// Returns a refusal if this leader cannot propose `changes` now.
pub(super) fn check(core: &Core, changes: &[MembershipChange]) -> Option<Refusal> {
    let membership = core.apply_tracker.membership();
    // Each change builds on the one before it, and the first builds on the initial members.
    if !core.apply_tracker.has_initial_members()
        || membership.is_joint()
        || core.consensus.has_pending_change()
    {
        return Some(Refusal::Overloaded);
    }
    membership.check_changes(changes).map(Refusal::Invalid)
}

/// Saves the index of the newest committed change, before any message reveals that it is committed
/// or acknowledges a later entry. The change may be applied much later, and a replica that lost its
/// log tail in between would otherwise fall back to the old membership.
pub(super) fn save_committed_change(core: &mut Core) {
    let newest = core.log().changes(core.consensus.committed().0).next();
    if let Some(index) = newest {
        save_committed(core, Index(index));
    }
}

/// Saves the applied index as committed, if the finished apply task has changed the membership.
/// The replica takes the task's result only when that is durable.
///
/// Otherwise a restarted replica would act on the membership of its last flush, whose voters may be
/// gone for good. The index is also saved once the removed voters are no longer needed, since they
/// may be deleted from then on.
pub(super) fn save_applied_change(core: &mut Core) {
    if core.apply_tracker.has_changed_members() {
        save_committed(core, core.engine().applied());
    }
}

/// Passes the membership entries that an apply task has applied to Raft.
pub(super) fn apply(core: &mut Core, result: &TaskResult) -> Result<()> {
    for entry in &result.changes {
        match entry {
            MembershipEntry::Change(changes) => core.consensus.change_membership(changes)?,
            MembershipEntry::Initial(members) | MembershipEntry::Forced(members) => {
                reset_members(core, members)?
            }
        }
    }
    Ok(())
}

/// Makes Raft use exactly these members, on which the later changes in the log build.
pub(super) fn reset_members(core: &mut Core, members: &[Member]) -> Result<()> {
    if core.consensus.is_joint() {
        // An empty change ends the joint phase.
        core.consensus.change_membership(&[])?;
    }
    let known = core.consensus.progress();
    let is_known = |member: &&Member| {
        known.iter().any(|peer| (peer.id, peer.votes) == (member.id, member.role.votes()))
    };
    let missing = members.iter().filter(|member| !is_known(member));
    let is_extra = |id: &ReplicaId| members.iter().all(|member| member.id != *id);
    let extra = known.iter().map(|peer| peer.id).filter(is_extra);
    let changes: Vec<_> = missing
        .map(|member| MembershipChange::Set(*member))
        .chain(extra.map(MembershipChange::Remove))
        .collect();
    core.consensus.force_membership(&changes)
}

/// Raises the commit index in the hard state. Replaying older changes never lowers it.
pub(super) fn save_committed(core: &mut Core, committed: Index) {
    if committed <= core.hard_state.get().committed || canary!("raft/members-forgotten") {
        return;
    }

    // After a restart, the replica applies the entries up to this index without asking a leader.
    assert!(
        committed <= core.consensus.committed() || canary!("raft/applied-before-committed"),
        "entry {committed} would be saved as committed, but is not"
    );

    // The term lets a restarted replica recognize the entry without asking a leader.
    let committed_in = Term(core.log().term(committed.0).unwrap_or(0));
    core.hard_state.save(HardState { committed, committed_in, ..core.hard_state.get() });
}
