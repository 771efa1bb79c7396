//! [`Reconciler`]: makes a replica, and on the leader the whole group, follow the cluster map.
//! Every replica runs a *review* every few ticks and after each new map:
//!
//! 1. It takes the id that the map gives it, or is fenced (see `identity`).
//! 2. A leader reports the replicas that have left Raft's membership, so that they can be deleted.
//! 3. A leader takes the next step toward the wanted membership (see `steps`).
//!
//! The review starts no transfer. Its result is one of the facts from which `leadership` decides.

use std::collections::{BTreeMap, BTreeSet};

use strandline_disk::canary;

use super::identity::{self, Verdict};
use super::steps::{self, Step};
use crate::cluster::{ClusterMap, GroupPlan, Leaving, MapChange};
use crate::group::{GroupId, NodeId};
use crate::{
    Event, MemberRole, MembershipChange, RaftReplica, ReplicaId, Result, Role, Status, Term,
};

/// The token of this module's membership changes. It cannot collide with those of drivers, which
/// count up from 0.
const CHANGE_TOKEN: u64 = u64::MAX;
/// The token of the read that confirms the leadership in `report_departures`.
const READ_TOKEN: u64 = u64::MAX - 1;

/// The replica is compared with the map at this interval, and whenever a new map arrives.
const REVIEW_TICKS: u64 = 5;

/// A leader waits this many ticks before it removes a running voter, whose node meanwhile withdraws
/// its blocked clients. That takes one round trip after the node has received the map.
const REMOVAL_GRACE_TICKS: u64 = 150;

/// The result of a review, as far as it concerns the leadership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::group) enum Review {
    /// The replica does not lead, the membership is changing, or there was no review.
    #[default]
    Unsettled,
    /// The leader has no step to take toward the map.
    Settled,
    /// The next step is the removal of the leader, for which it must hand over to this voter.
    LeaderRemoved(ReplicaId),
}

/// Compares a replica with the map, and decides what the replica and the map should do about it.
#[derive(Debug)]
pub(in crate::group) struct Reconciler {
    group: GroupId,
    ticks: u64,
    lost_disks: BTreeSet<ReplicaId>,
    leadership: Leadership,
}

/// The state that belongs to one term as leader.
#[derive(Debug, Default)]
struct Leadership {
    term: Term,
    /// Leaving replicas that were out of the membership when a read was started.
    departed: BTreeSet<ReplicaId>,
    /// Whether that read has confirmed that no later leader had added them.
    are_confirmed: bool,
    /// The tick at which each voter that is next to leave could first have been removed.
    removable_since: BTreeMap<ReplicaId, u64>,
}

impl Reconciler {
    pub(in crate::group) fn new(group: GroupId) -> Self {
        Self { group, ticks: 0, lost_disks: BTreeSet::new(), leadership: Leadership::default() }
    }

    pub(in crate::group) fn group(&self) -> GroupId {
        self.group
    }

    /// Counts a tick, and returns whether a review is due.
    pub(in crate::group) fn tick(&mut self) -> bool {
        self.ticks += 1;
        self.ticks.is_multiple_of(REVIEW_TICKS)
    }

    /// Whether `token` belongs to a request of the reconciler rather than of the driver.
    pub(in crate::group) fn owns(token: u64) -> bool {
        matches!(token, CHANGE_TOKEN | READ_TOKEN)
    }

    /// Receives the result of one of its own requests. A refused change is simply planned again.
    pub(in crate::group) fn finish(&mut self, token: u64, has_succeeded: bool) {
        match (token, has_succeeded) {
            (READ_TOKEN, true) => self.leadership.are_confirmed = true,
            (READ_TOKEN, false) => self.leadership.departed.clear(),
            _ => {}
        }
    }

    /// Updates the replica's identity, adds the wanted changes of the map to `changes`, and returns
    /// the events with which to step the replica, and the result.
    pub(in crate::group) fn review(
        &mut self,
        replica: &mut RaftReplica,
        map: &ClusterMap,
        suspected: &BTreeSet<NodeId>,
        changes: &mut Vec<MapChange>,
    ) -> Result<(Vec<Event>, Review)> {
        let status = replica.status();
        match identity::judge(map, self.group, &status) {
            Verdict::Wait => {}
            Verdict::Bind(binding) => changes.push(binding),
            Verdict::Take(assignment) => replica.take_id(assignment)?,
            Verdict::Fence => replica.set_fenced(true),
            Verdict::Participate => {
                replica.set_fenced(false);
                let plan = &map.groups[&self.group];
                if status.membership.members.is_empty() && plan.founders.contains(&status.id) {
                    replica.assume_members(&identity::founders(map, plan))?;
                }

                let mut events = Vec::from_iter(self.report_lost_disks(plan));
                let review = self.lead(map, &status, suspected, changes, &mut events);
                return Ok((events, review));
            }
        }
        Ok((Vec::new(), Review::Unsettled))
    }

    /// Tells the replica of newly lost disks, so that an election which needs all voters does not
    /// wait for their replicas.
    fn report_lost_disks(&mut self, plan: &GroupPlan) -> Option<Event> {
        // The set never shrinks. A replica that has left the plan can still be in this replica's
        // older membership.
        let lost = plan.leaving.iter().filter(|(_, why)| **why == Leaving::DiskLost);
        let known = self.lost_disks.len();
        self.lost_disks.extend(lost.map(|(id, _)| *id));
        (self.lost_disks.len() > known).then(|| Event::DisksLost(self.lost_disks.clone()))
    }

    /// Steps 2 and 3 of a review. They run only on a leader without a membership change in progress.
    fn lead(
        &mut self,
        map: &ClusterMap,
        status: &Status,
        suspected: &BTreeSet<NodeId>,
        changes: &mut Vec<MapChange>,
        events: &mut Vec<Event>,
    ) -> Review {
        // A member that this map does not know was added by a leader with a newer map. Acting on
        // the stale map would remove it again.
        let is_unknown = |id: ReplicaId| id.generation() > map.last_generation;
        let is_stale = status.membership.members.iter().any(|member| is_unknown(member.id));
        if status.role != Role::Leader || status.is_changing || is_stale {
            return Review::Unsettled;
        }

        if self.leadership.term != status.term {
            self.leadership = Leadership { term: status.term, ..Leadership::default() };
        }

        let plan = &map.groups[&self.group];
        events.extend(self.report_departures(plan, status, changes));
        match steps::next(plan, status, suspected) {
            Some(Step::Change(mut changes)) => {
                for change in &changes {
                    if let MembershipChange::Remove(id) = *change {
                        assert!(!plan.wants(id), "replica {id} would be removed, but is wanted");
                        assert_ne!(id, status.id, "a leader is removed only by its successor");
                    }
                }

                self.postpone_removals(map, status, suspected, &mut changes);
                if !changes.is_empty() {
                    events.push(Event::ChangeMembership { token: CHANGE_TOKEN, changes });
                }
                Review::Unsettled
            }
            Some(Step::Transfer(to)) => Review::LeaderRemoved(to),
            None => Review::Settled,
        }
    }

    /// Takes the removal of a running voter out of `changes` until its grace period has passed.
    ///
    /// The clients of the voter's node learn from the log whether their requests were executed, so
    /// the node must settle those requests while it still gets entries. The node begins that when
    /// its replacement becomes a voter, so the grace period starts only after all promotions.
    fn postpone_removals(
        &mut self,
        map: &ClusterMap,
        status: &Status,
        suspected: &BTreeSet<NodeId>,
        changes: &mut Vec<MembershipChange>,
    ) {
        let plan = &map.groups[&self.group];
        let has_additions = changes.iter().any(|change| matches!(change, MembershipChange::Set(_)));
        let may_have_clients = |id: ReplicaId| {
            let peer = status.peers.iter().find(|peer| peer.id == id);
            // A new leader may not have heard yet from the node that has made way for it.
            let is_up = !suspected.contains(&NodeId::hosting(id))
                && !canary!("group/removal-without-grace");
            peer.is_some_and(|peer| (peer.is_active || is_up) && peer.role == MemberRole::Voter)
                && plan.placement_on(NodeId::hosting(id)).is_none()
        };

        let removable_since = &mut self.leadership.removable_since;
        changes.retain(|change| {
            let began = match *change {
                MembershipChange::Remove(id) if may_have_clients(id) => {
                    if has_additions {
                        self.ticks
                    } else {
                        *removable_since.entry(id).or_insert(self.ticks)
                    }
                }
                _ => return true,
            };
            self.ticks - began >= REMOVAL_GRACE_TICKS
        });
    }

    /// Tells the map which leaving replicas are out of the group, after which their directories are
    /// deleted. A deposed leader must not do that, so it takes two reviews: one starts a
    /// linearizable read, and a later one reports the replicas once that read has confirmed the
    /// leadership.
    fn report_departures(
        &mut self,
        plan: &GroupPlan,
        status: &Status,
        changes: &mut Vec<MapChange>,
    ) -> Option<Event> {
        let Leadership { departed, are_confirmed, .. } = &mut self.leadership;
        let is_out = |id: &ReplicaId| !status.membership.contains(*id);
        if std::mem::take(are_confirmed) {
            // Until a change has ended, an election can still need the vote of a removed replica.
            assert!(
                status.role == Role::Leader && !status.is_changing,
                "only a leader with a settled membership lets a directory be deleted"
            );
            let confirmed = std::mem::take(departed).into_iter().filter(is_out);
            let group = self.group;
            changes.extend(confirmed.map(|replica| MapChange::ReplicaLeft { group, replica }));
            return None;
        }
        if !departed.is_empty() {
            return None;
        }
        departed.extend(plan.leaving.keys().copied().filter(is_out));
        (!departed.is_empty()).then_some(Event::Read { token: READ_TOKEN })
    }
}
