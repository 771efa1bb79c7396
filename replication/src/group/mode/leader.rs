//! The state that a leader keeps for its replication mode during one term.
//! At each tick, `Leader` turns Raft's status and the members' reports into a judgement of which
//! members are healthy. It passes that to `Chain` and to `InSyncTracker`.
//!
//! `Chain` orders the members that pass entries from node to node. `InSyncTracker` maintains the
//! in-sync set: the members for which commits wait under the commit rule `all`.

use std::collections::{BTreeMap, BTreeSet};

use strandline_disk::canary;

use super::chain::{Chain, Member};
use super::{Candidate, Hop, InSyncTracker, LeaderView, Timing};
use crate::cluster::{GroupPlan, InSyncChange, Route};
use crate::group::{LogId, NodeId};
use crate::{Index, MemberRole, PeerState, PeerStatus, ReplicaId, Status, Term};

/// A member leaves the in-sync set after this many election timeouts without progress. The chain
/// is re-linked sooner, so the members behind a failed one are moving again by then.
const REMOVAL_TIMEOUTS: u64 = 4;

/// A member's latest report.
#[derive(Debug)]
pub(super) struct Report {
    pub(super) map_version: u64,
    pub(super) suspected: Vec<NodeId>,
}

/// The facts from which a leader decides.
#[derive(Clone, Copy)]
pub(super) struct Facts<'a> {
    pub(super) status: &'a Status,
    pub(super) plan: &'a GroupPlan,
    pub(super) suspected: &'a BTreeSet<NodeId>,
    pub(super) timing: Timing,
}

#[derive(Debug, Default)]
pub(super) struct Leader {
    term: Term,
    /// The last index when the term began. A member is not caught up before it has reached this
    /// index, because its lag is measured only for later entries.
    start: Index,
    ticks: u64,
    pub(super) chain: Chain,
    pub(super) in_sync: InSyncTracker,
    /// Each member's match index, and the consecutive ticks on which it was stalled.
    progress: BTreeMap<ReplicaId, (Index, u64)>,
    pub(super) reports: BTreeMap<NodeId, Report>,
}

impl Leader {
    pub(super) fn new(status: &Status) -> Self {
        Self { term: status.term, start: status.last, ..Self::default() }
    }

    pub(super) fn term(&self) -> Term {
        self.term
    }

    pub(super) fn tick(&mut self, status: &Status) {
        self.ticks += 1;
        self.progress.retain(|id, _| status.peers.iter().any(|peer| peer.id == *id));
        for peer in &status.peers {
            let (matched, stalled_ticks) = self.progress.entry(peer.id).or_default();
            // A member also answers heartbeats while its disk hangs, so that is not progress.
            let is_moving = peer.matched > *matched || peer.matched >= status.last;
            *stalled_ticks = if is_moving && peer.is_active { 0 } else { *stalled_ticks + 1 };
            *matched = peer.matched;
        }
    }

    /// The consecutive ticks on which the member was silent, or lacked entries and acknowledged
    /// none.
    fn stalled_ticks(&self, id: ReplicaId) -> u64 {
        self.progress.get(&id).map_or(0, |(_, ticks)| *ticks)
    }

    /// Re-links the chain. Under the route `star` it has no members.
    pub(super) fn review_chain(&mut self, facts: Facts<'_>) {
        let Facts { status, plan, suspected, timing, .. } = facts;
        let is_healthy = |peer: &&PeerStatus| {
            plan.route == Route::Chain
                && peer.state == PeerState::Replicating
                && peer.is_active
                && !suspected.contains(&NodeId::hosting(peer.id))
        };
        let mut peers: Vec<&PeerStatus> = status.peers.iter().filter(is_healthy).collect();

        // The chain follows the order in the map, starting after the leader and wrapping around:
        // with A, B, C, D and the leader C, it is D, A, B. Witnesses and then learners come last,
        // because their acknowledgements matter less.
        let position =
            |id: ReplicaId| plan.replicas.iter().position(|placement| placement.replica == id);
        let start = position(status.id);
        peers.sort_by_key(|peer| {
            let role = peer.role;
            let position = position(peer.id);
            (role == MemberRole::Learner, role == MemberRole::Witness, position < start, position)
        });

        let end = LogId { index: status.last, term: status.last_term.0 };
        let member = |peer: &PeerStatus| Member {
            id: peer.id,
            stalled_ticks: self.stalled_ticks(peer.id),
            is_caught_up: self.is_caught_up(peer, facts),
            complete_at: (peer.matched == status.last).then_some(end),
        };
        let healthy: Vec<Member> = peers.into_iter().map(member).collect();

        let suspects = |one: NodeId, other: NodeId| {
            self.reports.get(&one).is_some_and(|report| report.suspected.contains(&other))
        };
        let is_cut = |one, other| suspects(one, other) || suspects(other, one);
        let ticks = (self.ticks, timing.election_ticks);
        self.chain.relink(NodeId::hosting(status.id), &healthy, ticks, is_cut);
    }

    /// Returns the change of the in-sync set that the map needs, if any.
    pub(super) fn review_in_sync(&mut self, facts: Facts<'_>) -> Option<&InSyncChange> {
        let Facts { status, plan, suspected, timing, .. } = facts;
        let is_data_voter =
            |id| status.membership.get(id).is_some_and(|member| member.role == MemberRole::Voter);
        let is_healthy = |peer: &&PeerStatus| {
            is_data_voter(peer.id)
                && plan.wants(peer.id)
                && !suspected.contains(&NodeId::hosting(peer.id))
                && self.stalled_ticks(peer.id) <= REMOVAL_TIMEOUTS * timing.election_ticks
        };
        let candidate = |peer: &PeerStatus| Candidate {
            id: peer.id,
            matched: peer.matched,
            is_caught_up: self.is_caught_up(peer, facts),
        };
        let own = Candidate { id: status.id, matched: status.durable, is_caught_up: true };
        let peers = status.peers.iter().filter(is_healthy).map(candidate);
        let view = LeaderView {
            id: status.id,
            term: status.term,
            committed: status.has_committed_in_term.then_some(status.committed),
            healthy: peers.chain(is_data_voter(status.id).then_some(own)).collect(),
            is_rule_confirmed: self.is_rule_confirmed(facts),
        };
        self.in_sync.review(plan, &view)
    }

    /// Whether every replica that could ever be elected knows the commit rule. A replica that did
    /// not know of a switch to `all` would commit by majority as leader. `commit_changed_in` is the
    /// version of the map with that switch. A replica that is placed later learns of its placement
    /// from a newer map.
    fn is_rule_confirmed(&self, Facts { status, plan, .. }: Facts<'_>) -> bool {
        let Some(version) = plan.commit_changed_in else { return true };
        let knows =
            |node| self.reports.get(&node).is_some_and(|report| report.map_version >= version);
        // During a change of the membership, a voter that has been removed can still be elected.
        !status.is_changing && other_nodes(status, plan).into_iter().all(knows)
            || canary!("group/commit-rule-not-confirmed")
    }

    /// Whether the member receives new entries as they are appended, and lags by at most an
    /// election timeout.
    fn is_caught_up(&self, peer: &PeerStatus, facts: Facts<'_>) -> bool {
        peer.state == PeerState::Replicating
            && peer.is_active
            && peer.matched >= self.start
            && peer.lag_ticks <= facts.timing.election_ticks
    }

    /// The hop into each member, with the chain first.
    pub(super) fn hops(&self, status: &Status, timing: Timing) -> Vec<Hop> {
        // The leader knows only each member's lag behind itself. The lag of the hop from B to C is
        // lag(C) - lag(B).
        let from_leader = |peer: &PeerStatus| Hop {
            from: NodeId::hosting(status.id),
            to: NodeId::hosting(peer.id),
            lag_entries: peer.lag_entries,
            lag_bytes: peer.lag_bytes,
            lag_ms: peer.lag_ticks * timing.tick_us / 1000,
        };
        let chain = self.chain.members();
        let linked = chain.iter().filter_map(|id| status.peers.iter().find(|peer| peer.id == *id));
        let totals: Vec<Hop> = linked.map(from_leader).collect();
        let between = totals.iter().zip(totals.iter().skip(1)).map(|(before, hop)| Hop {
            from: before.to,
            to: hop.to,
            lag_entries: hop.lag_entries.saturating_sub(before.lag_entries),
            lag_bytes: hop.lag_bytes.saturating_sub(before.lag_bytes),
            lag_ms: hop.lag_ms.saturating_sub(before.lag_ms),
        });
        let direct = status.peers.iter().filter(|peer| !chain.contains(&peer.id)).map(from_leader);
        totals.first().copied().into_iter().chain(between).chain(direct).collect()
    }
}

/// The other nodes that have a replica in the membership or in the map.
pub(super) fn other_nodes(status: &Status, plan: &GroupPlan) -> BTreeSet<NodeId> {
    let planned = plan.replicas.iter().map(|placement| placement.replica);
    let nodes = status.peers.iter().map(|peer| peer.id).chain(planned).map(NodeId::hosting);
    nodes.filter(|node| *node != NodeId::hosting(status.id)).collect()
}
