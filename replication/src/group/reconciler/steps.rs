//! Chooses the leader's next step from Raft's membership toward the map's plan.
//!
//! `Reconciler` calls `next` every few ticks on the leader. A replica is *wanted* if the group's
//! plan in the cluster map lists it among its `replicas`.
//!
//! ```text
//! new data replica:   learner ... caught up -> voter
//! new witness:        bound to its directory -> witness
//! unwanted learner,
//! or lost disk:       removed at once
//! unwanted voter:     removed when the wanted replicas can take its place
//! unwanted leader:    transfers leadership, and its successor removes it
//! ```
//!
//! The step depends only on the current state, so a new leader continues where the last one
//! stopped. A change of voters waits until a majority of the resulting voters is healthy, because
//! the group could otherwise commit nothing more, not even a change that undoes it.

use std::collections::BTreeSet;

use crate::cluster::{GroupPlan, Leaving};
use crate::group::NodeId;
use crate::{
    Index, Member, MemberRole, MembershipChange, PeerState, PeerStatus, ReplicaId, Status,
};

/// A learner can be promoted if it lacks at most this many committed entries. Under load the lag is
/// never 0. Uncommitted entries do not count, because a healthy peer lacks all that are in flight.
const LAG_ENTRIES_MAX: u64 = 4096;

/// A peer that lacks an entry of this age does not keep up, as when its disk stalls.
const LAG_TICKS_MAX: u64 = 100;

/// The most members that one step adds or removes.
const STEP_CHANGES_MAX: usize = 32;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Change(Vec<MembershipChange>),
    Transfer(ReplicaId),
}

/// Whether a peer could vote or lead without delaying writes.
pub(in crate::group) fn is_caught_up(peer: &PeerStatus, leader: &Status) -> bool {
    is_healthy(peer)
        && !peer.is_corrupt
        && peer.state == PeerState::Replicating
        && leader.committed.0.saturating_sub(peer.matched.0) <= LAG_ENTRIES_MAX
}

/// Whether a peer is caught up, and lacks no old entry either.
pub(in crate::group) fn keeps_up(peer: &PeerStatus, leader: &Status) -> bool {
    is_caught_up(peer, leader) && peer.lag_ticks <= LAG_TICKS_MAX
}

fn is_healthy(peer: &PeerStatus) -> bool {
    peer.is_active && !peer.is_recovering && peer.matched > Index(0)
}

/// Returns the next step for a leader that has no change in progress, if any is possible.
pub(super) fn next(
    plan: &GroupPlan,
    status: &Status,
    suspected: &BTreeSet<NodeId>,
) -> Option<Step> {
    let mut changes = immediate_changes(plan, status);
    if changes.is_empty() {
        return change_voters(plan, status, suspected);
    }
    changes.truncate(STEP_CHANGES_MAX);
    Some(Step::Change(changes))
}

/// The changes that cannot make a quorum harder to reach.
fn immediate_changes(plan: &GroupPlan, status: &Status) -> Vec<MembershipChange> {
    let is_useless = |member: &&Member| {
        let has_lost_disk = plan.leaving.get(&member.id) == Some(&Leaving::DiskLost);
        member.id != status.id
            && !plan.wants(member.id)
            && (has_lost_disk || member.role == MemberRole::Learner)
    };
    let useless = status.membership.members.iter().filter(is_useless);
    let new = plan.replicas.iter().filter(|placement| {
        !placement.is_witness && !status.membership.contains(placement.replica)
    });
    let learner = |id| MembershipChange::Set(Member { id, role: MemberRole::Learner });
    let removals = useless.map(|member| MembershipChange::Remove(member.id));
    removals.chain(new.map(|placement| learner(placement.replica))).collect()
}

/// Promotes the replicas that are ready, and removes the unwanted voters that they replace.
fn change_voters(plan: &GroupPlan, status: &Status, suspected: &BTreeSet<NodeId>) -> Option<Step> {
    let peer = |id: ReplicaId| status.peers.iter().find(|peer| peer.id == id);
    let mut promoted = Vec::new();
    for placement in &plan.replicas {
        let id = placement.replica;
        match status.membership.get(id).map(|member| member.role) {
            Some(MemberRole::Learner)
                if peer(id).is_some_and(|peer| is_caught_up(peer, status)) =>
            {
                promoted.push(Member { id, role: MemberRole::Voter });
            }
            // Every wanted data replica is a member by now, so this one is a witness.
            None if placement.directory.is_some() && !suspected.contains(&placement.node()) => {
                promoted.push(Member { id, role: MemberRole::Witness });
            }
            _ => {}
        }
    }
    promoted.truncate(STEP_CHANGES_MAX);

    // Unwanted voters are removed only as far as the group has more voters than planned. The
    // exception is one on the same node as a wanted replica: that replica cannot start until the
    // old one has left. Such voters go first, then unhealthy ones, and this leader last.
    let voters = status.membership.voters();
    let mut unwanted: Vec<ReplicaId> =
        voters.iter().copied().filter(|id| !plan.wants(*id)).collect();
    let is_in_the_way = |id: &ReplicaId| plan.placement_on(NodeId::hosting(*id)).is_some();
    unwanted.sort_by_key(|id| {
        (!is_in_the_way(id), *id == status.id, peer(*id).is_some_and(is_healthy))
    });
    let surplus = (voters.len() + promoted.len()).saturating_sub(plan.replicas.len());
    let blocking = unwanted.iter().filter(|id| is_in_the_way(id)).count();
    unwanted.truncate(surplus.max(blocking).min(STEP_CHANGES_MAX));
    let must_resign = unwanted.contains(&status.id);
    unwanted.retain(|id| *id != status.id);

    if promoted.is_empty() && unwanted.is_empty() {
        let may_lead = |peer: &&PeerStatus| {
            peer.role == MemberRole::Voter && plan.wants(peer.id) && is_caught_up(peer, status)
        };
        let successor = status.peers.iter().filter(may_lead).max_by_key(|peer| peer.matched);
        return successor.filter(|_| must_resign).map(|peer| Step::Transfer(peer.id));
    }
    let staying: Vec<_> = voters.iter().filter(|id| !unwanted.contains(id)).collect();
    let is_up = |id: ReplicaId| id == status.id || peer(id).is_some_and(is_healthy);
    let healthy = staying.iter().filter(|id| is_up(***id)).count() + promoted.len();
    let promotions = promoted.iter().copied().map(MembershipChange::Set);
    let changes = promotions.chain(unwanted.iter().copied().map(MembershipChange::Remove));
    (2 * healthy > staying.len() + promoted.len()).then(|| Step::Change(changes.collect()))
}
