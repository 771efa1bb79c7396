//! Checks proposed membership changes, and carries out those that are committed.
//!
//! [`membership`](crate::state::membership) explains why these steps are safe.

use strandline_engine::Index;
use strandline_wal::canary;

use crate::core::Core;
use crate::state::applier::TaskResult;
use crate::state::membership::MembershipEntry;
use crate::{HardState, Member, MembershipChange, RejectReason, ReplicaId, Result};

/// Why this leader cannot propose `changes` now, if it cannot.
pub(super) fn check(core: &Core, changes: &[MembershipChange]) -> Option<RejectReason> {
    let membership = core.applier.membership();
    // Each change builds on the one before it, and the first builds on the initial members.
    if !core.applier.has_initial_members()
        || membership.is_joint()
        || core.consensus.has_pending_change()
    {
        return Some(RejectReason::Overloaded);
    }
    if let Some(reason) = membership.check_changes(changes) {
        return Some(RejectReason::Invalid { reason });
    }
    blocking_voter(core, changes).map(|voter| RejectReason::Unheard { voter })
}

/// Finds an unreachable voter that would leave the group stuck after `changes`.
///
/// A new voter starts with an empty disk and acknowledges nothing until every voter has answered
/// its probes (see [`rejoin`](crate::recovery::rejoin)). If every quorum needs the new voter while
/// another voter is down, nothing can be committed again, not even a change that would help.
fn blocking_voter(core: &Core, changes: &[MembershipChange]) -> Option<ReplicaId> {
    let before = core.applier.membership();
    let mut after = before.clone();
    after.apply(changes);
    let peers = core.consensus.progress();
    let is_active_with = |id: ReplicaId, matched_min: u64| {
        id == core.id()
            || peers.iter().any(|it| it.id == id && it.is_active && it.matched >= matched_min)
    };
    let is_reachable = |id| is_active_with(id, 0);
    let acknowledges = |id| is_active_with(id, 1);
    let voters = after.voters();
    let lacks_quorum = voters.iter().filter(|id| acknowledges(**id)).count() <= voters.len() / 2;
    let is_empty = |id: &ReplicaId| !acknowledges(*id) && (is_reachable(*id) || !before.votes(*id));
    if !lacks_quorum || !voters.iter().any(is_empty) {
        return None;
    }
    before.voters().into_iter().find(|id| after.votes(*id) && !is_reachable(*id))
}

/// Saves the index of the newest committed change, before any message reveals that it is committed
/// or acknowledges a later entry. The change may be applied much later, and a replica that lost its
/// log tail in between would otherwise fall back to the old membership.
pub(super) fn save_committed_change(core: &mut Core) -> Result<()> {
    match core.log().newest_change(core.consensus.committed().0) {
        Some(index) => save_committed(core, Index(index)),
        None => Ok(()),
    }
}

/// Passes the membership entries that an apply task has applied to Raft.
///
/// The applied index is saved first. Otherwise a restarted replica would act on the membership of
/// its last flush, whose voters may be gone for good. The same holds when former voters retire.
pub(super) fn apply(core: &mut Core, result: &TaskResult) -> Result<()> {
    if !result.changes.is_empty() || result.has_retired_former {
        save_committed(core, core.applier.applied())?;
    }
    for entry in &result.changes {
        match entry {
            MembershipEntry::Change(changes) => core.consensus.change_membership(changes)?,
            MembershipEntry::Initial(members) => reset_members(core, members)?,
        }
    }
    Ok(())
}

/// Makes Raft use exactly the initial members, on which the later changes in the log build. This
/// matters for a replica that joined later, or was opened with the current members in its options.
fn reset_members(core: &mut Core, members: &[Member]) -> Result<()> {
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
fn save_committed(core: &mut Core, committed: Index) -> Result<()> {
    if committed <= core.hard_state.get().committed || canary::is_on(canary::MEMBERS_FORGOTTEN) {
        return Ok(());
    }
    // The term lets a restarted replica recognize the entry without asking a leader.
    let committed_in = HardState::truncate_term(core.log().term(committed.0).unwrap_or(0));
    let state = HardState { committed, committed_in, ..core.hard_state.get() };
    // Write both slots, so that the index survives the corruption of either.
    core.hard_state.save(state)?;
    core.hard_state.save(state)
}
