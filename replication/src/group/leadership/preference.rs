//! Moves the leadership to a node with clearly better links, or to the one that the map prefers.
//!
//! Nothing is wrong with the present leader in these cases, and a transfer holds up writes. It
//! therefore waits for a while, and goes only to a node that is caught up and does not keep failing
//! (see `failures`). An operator's transfer changes the preference, so that it is not undone.

use std::collections::BTreeSet;

use super::failures::Failures;
use super::{Facts, Reason};
use crate::cluster::planner::LeaderAdvice;
use crate::cluster::{ClusterMap, GroupPlan, MapChange};
use crate::group::reconciler::{is_caught_up, keeps_up};
use crate::group::{GroupId, NodeId};
use crate::{Body, MemberRole, Message, ReplicaId, Status, Term};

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

#[derive(Debug)]
pub(in crate::group) struct Preference {
    group: GroupId,
    ticks: u64,
    attempts: Attempts,
    /// After a manual transfer, the preferred leader at that time and the operator's choice.
    manual_transfer: Option<(NodeId, NodeId)>,
    /// The preferred leader, if it has transferred its leadership to this node and has not been
    /// suspected since. No early transfer goes back to it.
    resigned: Option<NodeId>,
    advice: LeaderAdvice,
    failures: Failures,
}

/// The transfers that this node has tried in one term as leader.
#[derive(Debug, Default)]
struct Attempts {
    term: Term,
    /// The tick of the election, or of the last transfer.
    since: u64,
    transfers: u32,
    /// The transfers that were tried while the group was new.
    early_transfers: u64,
}

impl Preference {
    pub(super) fn new(group: GroupId) -> Self {
        Self {
            group,
            ticks: 0,
            attempts: Attempts::default(),
            manual_transfer: None,
            resigned: None,
            advice: LeaderAdvice::default(),
            failures: Failures::default(),
        }
    }

    pub(in crate::group) fn set_advice(&mut self, advice: LeaderAdvice) {
        self.advice = advice;
    }

    pub(in crate::group) fn tick(&mut self, suspected: &BTreeSet<NodeId>) {
        self.ticks += 1;
        self.failures.tick();
        for node in suspected {
            self.failures.note_unhealthy(*node);
        }
    }

    /// Follows the map and the peers, in any role. Returns a change that the map needs.
    pub(in crate::group) fn review(
        &mut self,
        map: &ClusterMap,
        status: &Status,
    ) -> Option<MapChange> {
        let plan = map.groups.get(&self.group)?;
        self.failures.set_preferred(plan.preferred_leader);
        for peer in status.peers.iter().filter(|peer| !keeps_up(peer, status)) {
            self.failures.note_unhealthy(NodeId::hosting(peer.id));
        }

        if self.attempts.term != status.term || status.peers.is_empty() {
            self.attempts =
                Attempts { term: status.term, since: self.ticks, ..Attempts::default() };
        }
        self.record_manual_transfer(plan)
    }

    /// Makes `to` the preferred leader, if the group has one, so that a transfer is not undone.
    pub(super) fn note_manual_transfer(&mut self, map: &ClusterMap, to: NodeId) {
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

    /// Whether a node is on probation or has poor links.
    pub(super) fn avoids(&self, node: NodeId) -> bool {
        self.failures.is_on_probation(node) || self.advice.avoided.contains(&node)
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

    /// Returns the transfer that is due. `is_unfit` tells whether a node would only hand the
    /// leadership back.
    pub(super) fn take_due_transfer(
        &mut self,
        facts: &Facts<'_>,
        is_unfit: impl Fn(NodeId) -> bool,
    ) -> Option<(ReplicaId, Reason)> {
        let Facts { status, suspected, election_ticks, .. } = *facts;
        let map = facts.map?;
        let plan = &map.groups[&self.group];
        // Forget a resignation if the map prefers another node by now. The sender may simply have
        // followed a newer map than this node had at the time.
        self.resigned.take_if(|node| plan.preferred_leader != Some(*node));

        let preferred = plan.preferred_leader.filter(|node| !self.advice.avoided.contains(node));
        let nearer = self.advice.successors.iter().map(|node| (*node, Reason::BetterLinks));
        let nodes = nearer.chain(preferred.map(|node| (node, Reason::Preferred)));
        let is_well = |(node, _): &(NodeId, Reason)| {
            !suspected.contains(node) && !is_unfit(*node) && !self.failures.is_on_probation(*node)
        };
        let transfer = nodes.filter(is_well).find_map(|(node, reason)| {
            let id = plan.placement_on(node)?.replica;
            let peer = status.peers.iter().find(|peer| peer.id == id)?;
            let is_fit = peer.role == MemberRole::Voter && !peer.is_disk_full;
            (is_fit && is_caught_up(peer, status)).then_some((id, reason))
        })?;

        // Without a majority of the acceptors, which decide the map, the map may have missed a
        // manual transfer.
        let missing = map.acceptors.keys().filter(|node| suspected.contains(node)).count();
        let is_map_current = missing == 0 || 2 * missing < map.acceptors.len();

        let Attempts { since, transfers, early_transfers, .. } = &mut self.attempts;
        let is_new = self.resigned.is_none()
            && *early_transfers < EARLY_TRANSFERS_MAX
            && status.last.0 <= NEW_GROUP_ENTRIES_MAX;
        let timeouts = if is_new { *early_transfers } else { PREFERENCE_TIMEOUTS << *transfers };
        let is_due =
            self.ticks - *since >= timeouts * election_ticks && self.manual_transfer.is_none();
        if !is_due || !is_map_current {
            return None;
        }

        *since = self.ticks;
        if is_new {
            *early_transfers += 1;
        } else {
            *transfers = PREFERENCE_DOUBLINGS_MAX.min(*transfers + 1);
        }
        Some(transfer)
    }
}
