//! Decides when a replica may campaign, and makes a leader give up leadership.
//!
//! `RaftReplica` asks these functions on each tick, and when its driver requests a campaign or a
//! transfer. They add the conditions that raft-rs does not know: leases, lost entries, corrupt
//! state and witnesses.
//!
//! # Witnesses
//!
//! A witness has no state and cannot serve clients, but sometimes it must lead. A leader may
//! replicate an entry only to the witness and then fail, so that no other voter has a log that is
//! recent enough to win. The witness then campaigns, after the others have had two election
//! timeouts to try. As leader it replicates its log, proposes nothing but the empty entry of its
//! term, sends no snapshots, and transfers leadership as soon as it can.

use crate::raft::core::Core;
use crate::raft::read::lease::Lease;
use crate::raft::recovery::rejoin;
use crate::raft::recovery::state::StateRepair;
use crate::{Body, MemberRole, Output, ReplicaId, Role};

/// A witness campaigns after this many election timeouts without a leader.
const WITNESS_WAIT_TIMEOUTS: u64 = 2;

/// Whether the replica may campaign when its election timer expires.
pub(super) fn may_campaign_on_timeout(
    core: &Core,
    lease: &Lease,
    state_repair: &StateRepair,
) -> bool {
    is_eligible(core, lease)
        && state_repair.may_campaign(core)
        && (!core.options.is_witness || core.is_leaderless_for(WITNESS_WAIT_TIMEOUTS))
}

/// Whether the replica may campaign because its driver asks it to.
pub(super) fn may_campaign_on_request(core: &Core, lease: &Lease) -> bool {
    let can_lead = !core.lacks_state() && !core.pipeline.is_stalled();
    can_lead && !is_unsynced_sole_voter(core) && is_eligible(core, lease)
}

/// The conditions for any campaign. The replica must be a voter, which raft-rs does not check. It
/// must have applied every membership change that it has acted on, must not be a sole voter that
/// has lost its log, and must not be waiting for a leader's lease to end.
fn is_eligible(core: &Core, lease: &Lease) -> bool {
    core.consensus.is_voter()
        && core.knows_membership()
        && rejoin::may_campaign(core)
        && !lease.is_quiet()
}

/// Whether the replica is the only voter and has entries that are not durable. It would win an
/// election at once, and raft-rs requires the log of a new leader to be durable.
pub(super) fn is_unsynced_sole_voter(core: &Core) -> bool {
    core.consensus.is_sole_voter() && !core.log().is_idle()
}

/// Starts a leadership transfer, if this replica leads and `to` is a voter with a state.
pub(super) fn transfer(core: &mut Core, lease: &mut Lease, to: ReplicaId, output: &mut Output) {
    let member = core.apply_tracker.membership().get(to);
    let can_lead = member.is_some_and(|member| member.role == MemberRole::Voter);
    if !can_lead || core.visible_role().0 != Role::Leader {
        return;
    }

    // The lease must end before any follower learns that it may vote.
    lease.give_up(core.consensus.term());
    if !core.is_stalled() {
        core.consensus.transfer(to);
    } else if to != core.id() && core.consensus.matched(to).0 >= core.log().last() {
        // Raft sends nothing during a stall, and the stall may be the reason for this transfer.
        core.send(to, Body::TimeoutNow, output);
    }
}

/// Makes a leader a follower, without choosing a successor.
pub(super) fn step_down(core: &mut Core, lease: &mut Lease) {
    lease.give_up(core.consensus.term());
    core.consensus.step_down();
}
