//! [`Reconciler`]: makes a replica, and on the leader the whole group, follow the cluster map.
//! Every replica runs a *review* every few ticks and after each new map:
//!
//! 1. It takes the id that the map gives it, or is fenced (see `identity`).
//! 2. A leader reports the replicas that have left Raft's membership, so that they can be deleted.
//! 3. A leader takes the next step toward the wanted membership (see `steps`).
//! 4. If there is no such step, it hands over to a better placed or preferred leader, unless
//!    that node keeps failing (see `failures`).

use std::collections::{BTreeMap, BTreeSet};

use strandline_disk::canary;

use super::failures::Failures;
use super::identity::{self, Verdict};
use super::steps::{self, Step};
use crate::cluster::planner::LeaderAdvice;
use crate::cluster::{ClusterMap, GroupPlan, Leaving, MapChange};
use crate::group::{GroupId, NodeId};
use crate::{
    Body, Event, MemberRole, MembershipChange, Message, PeerStatus, RaftReplica, ReplicaId, Result,
    Role, Status, Term,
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

/// A leader waits this many election timeouts before it hands over to the preferred leader. If an
/// operator has just transferred the leadership, the map names the new preference by then.
const PREFERENCE_TIMEOUTS: u64 = 20;

/// A group with at most this many entries is new. It has no clients to disturb, and tools are
/// waiting for it, so its transfers wait only 0, 1, 2 and so on election timeouts.
const NEW_GROUP_ENTRIES_MAX: u64 = 32;

/// The most such early transfers in a term. Several may be needed, because a replica that has only
/// just been created may ignore one.
const EARLY_TRANSFERS_MAX: u64 = 6;

/// A failed transfer holds up writes, so the wait doubles after each one, at most this many times.
const PREFERENCE_DOUBLINGS_MAX: u32 = 5;

/// A peer that lacks an entry of this age does not keep up, as when its disk stalls.
const LAG_TICKS_MAX: u64 = 100;

/// Compares a replica with the map, and decides what the replica and the map should do about it.
#[derive(Debug)]
pub(in crate::group) struct Reconciler {
    group: GroupId,
    election_ticks: u64,
    ticks: u64,
    lost_disks: BTreeSet<ReplicaId>,
    leadership: Leadership,
    /// After a manual transfer, the preferred leader at that time and the operator's choice.
    manual_transfer: Option<(NodeId, NodeId)>,
    /// The preferred leader, if it has transferred its leadership to this node and has not been
    /// suspected since. No early transfer goes back to it.
    resigned: Option<NodeId>,
    advice: LeaderAdvice,
    failures: Failures,
    /// The nodes that cannot run commands, and would only hand the leadership back.
    impaired: BTreeSet<NodeId>,
    /// Whether this leader is running a slow command.
    is_busy: bool,
}

/// The state that belongs to one term as leader.
#[derive(Debug, Default)]
struct Leadership {
    term: Term,
    /// The tick of the election, or of the last transfer to the preferred leader.
    since: u64,
    transfers: u32,
    /// The transfers that were tried while the group was new.
    early_transfers: u64,
    /// Leaving replicas that were out of the membership when a read was started.
    departed: BTreeSet<ReplicaId>,
    /// Whether that read has confirmed that no later leader had added them.
    are_confirmed: bool,
    /// The tick at which each voter that is next to leave could first have been removed.
    removable_since: BTreeMap<ReplicaId, u64>,
}

impl Reconciler {
    pub(in crate::group) fn new(group: GroupId, election_ticks: u32) -> Self {
        Self {
            group,
            election_ticks: u64::from(election_ticks),
            ticks: 0,
            lost_disks: BTreeSet::new(),
            leadership: Leadership::default(),
            manual_transfer: None,
            resigned: None,
            advice: LeaderAdvice::default(),
            failures: Failures::default(),
            impaired: BTreeSet::new(),
            is_busy: false,
        }
    }

    pub(in crate::group) fn group(&self) -> GroupId {
        self.group
    }

    pub(in crate::group) fn set_busy(&mut self, is_busy: bool) {
        self.is_busy = is_busy;
    }

    pub(in crate::group) fn set_impaired(&mut self, nodes: BTreeSet<NodeId>) {
        self.impaired = nodes;
    }

    pub(in crate::group) fn set_election_ticks(&mut self, ticks: u64) {
        self.election_ticks = ticks;
    }

    pub(in crate::group) fn set_advice(&mut self, advice: LeaderAdvice) {
        self.advice = advice;
    }

    /// Counts a tick, and returns whether a review is due.
    pub(in crate::group) fn tick(&mut self, suspected: &BTreeSet<NodeId>) -> bool {
        self.failures.tick();
        for node in suspected {
            self.failures.note_unhealthy(*node);
        }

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

    /// Makes `to` the preferred leader, if the group has one, so that a transfer is not undone.
    pub(in crate::group) fn note_manual_transfer(&mut self, map: &ClusterMap, to: NodeId) {
        let preferred = map.groups.get(&self.group).and_then(|plan| plan.preferred_leader);
        self.manual_transfer = preferred.filter(|node| *node != to).map(|node| (node, to));
    }

    /// Notes that `node` has transferred its leadership to this one. That counts only if it is the
    /// preferred leader. Any other node has merely followed the map, and may be preferred next.
    pub(in crate::group) fn note_resignation(&mut self, map: &ClusterMap, node: NodeId) {
        let preferred = map.groups.get(&self.group).and_then(|plan| plan.preferred_leader);
        self.resigned = preferred.filter(|preferred| *preferred == node);
    }

    /// Forgets a resignation once its node is suspected. The node has stopped as it meant to, and
    /// may lead again after its restart.
    pub(in crate::group) fn note_suspected(&mut self, suspected: &BTreeSet<NodeId>) {
        self.resigned.take_if(|node| suspected.contains(node));
    }

    /// Learns from a received message whether a change of the leader is a transfer.
    pub(in crate::group) fn observe(&mut self, message: &Message) {
        match message.body {
            Body::TimeoutNow => self.failures.note_transfer(message.term.0.saturating_add(1)),
            Body::VoteRequest { is_transfer: true, .. } => {
                self.failures.note_transfer(message.term.0);
            }
            _ => {}
        }
    }

    pub(in crate::group) fn note_leader(&mut self, leader: NodeId, term: u64) {
        self.failures.note_leader(leader, term);
    }

    /// Like [`Status::successor`], but passes over a node that is on probation or has poor links,
    /// if another one keeps up.
    pub(in crate::group) fn successor(&self, mut status: Status) -> Option<ReplicaId> {
        let is_avoided = |id| {
            let node = NodeId::hosting(id);
            self.failures.is_on_probation(node) || self.advice.avoided.contains(&node)
        };
        let best = status.successor()?.id;
        if !is_avoided(best) {
            return Some(best);
        }

        status.peers.retain(|peer| keeps_up(peer) && !peer.is_disk_full && !is_avoided(peer.id));
        Some(status.successor().map_or(best, |peer| peer.id))
    }

    /// Updates the replica's identity, adds the wanted changes of the map to `changes`, and returns
    /// the events with which to step the replica.
    pub(in crate::group) fn review(
        &mut self,
        replica: &mut RaftReplica,
        map: &ClusterMap,
        suspected: &BTreeSet<NodeId>,
        changes: &mut Vec<MapChange>,
    ) -> Result<Vec<Event>> {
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
                self.failures.set_preferred(plan.preferred_leader);
                for peer in status.peers.iter().filter(|peer| !keeps_up(peer)) {
                    self.failures.note_unhealthy(NodeId::hosting(peer.id));
                }

                let mut events = Vec::from_iter(self.report_lost_disks(plan));
                changes.extend(self.record_manual_transfer(plan));
                events.extend(self.lead(map, &status, suspected, changes));
                return Ok(events);
            }
        }
        Ok(Vec::new())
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

    /// Returns the change that makes the operator's choice the preferred leader. It is repeated
    /// until the preference has changed, or the chosen node has no placement.
    fn record_manual_transfer(&mut self, plan: &GroupPlan) -> Option<MapChange> {
        self.manual_transfer.take_if(|(before, after)| {
            plan.preferred_leader != Some(*before) || plan.placement_on(*after).is_none()
        });
        let (instead_of, node) = self.manual_transfer?;
        Some(MapChange::PreferLeader { group: self.group, node, instead_of: Some(instead_of) })
    }

    /// Steps 2 to 4 of a review. They run only on a leader without a membership change in progress.
    fn lead(
        &mut self,
        map: &ClusterMap,
        status: &Status,
        suspected: &BTreeSet<NodeId>,
        changes: &mut Vec<MapChange>,
    ) -> Vec<Event> {
        // A member that this map does not know was added by a leader with a newer map. Acting on
        // the stale map would remove it again.
        let is_unknown = |id: ReplicaId| id.generation() > map.last_generation;
        let is_stale = status.membership.members.iter().any(|member| is_unknown(member.id));
        if status.role != Role::Leader || status.is_changing || is_stale {
            return Vec::new();
        }

        if self.leadership.term != status.term {
            self.leadership =
                Leadership { term: status.term, since: self.ticks, ..Leadership::default() };
        }

        let plan = &map.groups[&self.group];
        let read = self.report_departures(plan, status, changes);
        let step = match steps::next(plan, status, suspected) {
            Some(Step::Change(mut changes)) => {
                for change in &changes {
                    if let MembershipChange::Remove(id) = *change {
                        assert!(!plan.wants(id), "replica {id} would be removed, but is wanted");
                        assert_ne!(id, status.id, "a leader is removed only by its successor");
                    }
                }

                self.postpone_removals(map, status, suspected, &mut changes);
                let has_changes = !changes.is_empty();
                has_changes.then_some(Event::ChangeMembership { token: CHANGE_TOKEN, changes })
            }
            Some(Step::Transfer(to)) => Some(Event::Transfer { to }),
            None => self.yield_to_preferred(map, status, suspected),
        };
        read.into_iter().chain(step).collect()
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

    /// Hands over to a node with clearly better links, or else to the one that the map prefers.
    fn yield_to_preferred(
        &mut self,
        map: &ClusterMap,
        status: &Status,
        suspected: &BTreeSet<NodeId>,
    ) -> Option<Event> {
        let plan = &map.groups[&self.group];
        // Forget a resignation if the map prefers another node by now. The sender may simply have
        // followed a newer map than this node had at the time.
        self.resigned.take_if(|node| plan.preferred_leader != Some(*node));

        let preferred = plan.preferred_leader.filter(|node| !self.advice.avoided.contains(node));
        let nodes = self.advice.successors.iter().copied().chain(preferred);
        let is_well = |node: &NodeId| {
            !suspected.contains(node)
                && !self.impaired.contains(node)
                && !self.failures.is_on_probation(*node)
        };
        let to = nodes.filter(is_well).find_map(|node| {
            let id = plan.placement_on(node)?.replica;
            let peer = status.peers.iter().find(|peer| peer.id == id)?;
            let is_fit = peer.role == MemberRole::Voter && !peer.is_disk_full;
            (is_fit && steps::is_caught_up(peer)).then_some(id)
        })?;

        // Without a majority of the acceptors, which decide the map, the map may have missed a
        // manual transfer.
        let missing = map.acceptors.keys().filter(|node| suspected.contains(node)).count();
        let is_map_current = missing == 0 || 2 * missing < map.acceptors.len();

        let Leadership { since, transfers, early_transfers, .. } = &mut self.leadership;
        let is_new = self.resigned.is_none()
            && *early_transfers < EARLY_TRANSFERS_MAX
            && status.last.0 <= NEW_GROUP_ENTRIES_MAX;
        let timeouts = if is_new { *early_transfers } else { PREFERENCE_TIMEOUTS << *transfers };
        let is_due =
            self.ticks - *since >= timeouts * self.election_ticks && self.manual_transfer.is_none();
        if !is_due || !is_map_current || self.is_busy {
            return None;
        }

        *since = self.ticks;
        if is_new {
            *early_transfers += 1;
        } else {
            *transfers = PREFERENCE_DOUBLINGS_MAX.min(*transfers + 1);
        }
        Some(Event::Transfer { to })
    }
}

fn keeps_up(peer: &PeerStatus) -> bool {
    steps::is_caught_up(peer) && peer.lag_ticks <= LAG_TICKS_MAX
}
