//! A group's replication mode: the route that entries take, and the rule that commits them.
//!
//! Both are layers around an unchanged Raft replica, and the cluster map selects them.
//!
//! ```text
//!   star                     chain
//!          +--> B                    append          append          append
//!   A -----+--> C            A ------------> B ------------> C ------------> D
//!          +--> D              <------------   <------------   <------------
//!                               acks of B,C,D    acks of C,D      ack of D
//! ```
//!
//! A **chain** (van Renesse and Schneider, 2004) is only a path for appends and their
//! acknowledgements. To Raft it is a slow link that may lose messages, so the leader can re-link it
//! at any time without anyone's agreement. Votes, heartbeats, reads, snapshots and the repair of a
//! lagging log use the direct links. See `chain` for the leader and `relay` for the members.
//!
//! The commit rule **all** holds Raft's commit index back until every member of the in-sync set has
//! the entry. That set does need agreement. See `in_sync`.
//!
//! `GroupMember` passes the replica's messages, its ticks and each new map through `ModeLayer`. The
//! layer enforces the rule `all` by setting the replica's *commit gate*: the members that must have
//! an entry, in addition to a majority.

mod chain;
mod in_sync;
mod leader;
mod relay;
mod status;

use std::collections::BTreeSet;

pub use self::in_sync::{Candidate, InSyncTracker, LeaderView};
use self::leader::{Facts, Leader, Report, other_nodes};
use self::relay::Relay;
pub use self::status::ModeStatus;
use super::message::LIST_LEN_MAX;
use super::{Effects, GroupId, Hop, ModeMessage, NodeId, PeerMessage, Refusal, RelayedAck};
use crate::cluster::{ClusterMap, CommitRule, GroupPlan, InSyncChange, MapChange};
use crate::{Body, Envelope, RaftReplica, Term};

/// Stands for the version of the cluster map while there is none. Versions start at 1.
const NO_MAP: u64 = 0;

/// The length of a tick, and the election timeout in ticks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timing {
    pub(super) tick_us: u64,
    pub(super) election_ticks: u64,
}

impl Timing {
    pub(super) fn election_us(self) -> u64 {
        self.election_ticks * self.tick_us
    }
}

/// Sits between a replica and its links, and carries out the group's mode.
#[derive(Debug)]
pub(super) struct ModeLayer {
    group: GroupId,
    ticks: u64,
    /// The group's entry in the newest map that had one, and the version of that map. The version
    /// is [`NO_MAP`] until such a map has arrived.
    plan: GroupPlan,
    map_version: u64,
    suspected: BTreeSet<NodeId>,
    /// The replica's term, and the leader of that term if it is another replica.
    term: Term,
    followed: Option<NodeId>,
    leader: Option<Leader>,
    relay: Relay,
    /// The links and their lag, from the leader's latest [`ModeMessage::Layout`].
    hops: Vec<Hop>,
    /// The change that was last passed to the map.
    requested: Option<InSyncChange>,
}

impl ModeLayer {
    pub(super) fn new(group: GroupId) -> Self {
        Self {
            group,
            ticks: 0,
            plan: GroupPlan::new(Vec::new()),
            map_version: NO_MAP,
            suspected: BTreeSet::new(),
            term: Term(0),
            followed: None,
            leader: None,
            relay: Relay::default(),
            hops: Vec::new(),
            requested: None,
        }
    }

    /// Records a newer map. [`review`](Self::review) must follow.
    pub(super) fn set_map(&mut self, map: &ClusterMap) {
        if let Some(plan) = map.groups.get(&self.group) {
            // An older in-sync set may lack a member that commits must wait for.
            assert!(map.version >= self.map_version, "the cluster map never goes back");
            self.plan = plan.clone();
            self.map_version = map.version;
        }
    }

    /// Records the suspected nodes, and tells the leader so that it can route around a cut link.
    pub(super) fn set_suspected(&mut self, nodes: &BTreeSet<NodeId>, effects: &mut Effects) {
        self.suspected.clone_from(nodes);
        self.report(effects);
    }

    /// Must be called whenever the replica's role, term or leader changes.
    pub(super) fn role_changed(&mut self, replica: &RaftReplica) {
        let status = replica.status();
        self.term = status.term;
        self.followed = status.leader.filter(|id| *id != status.id).map(NodeId::hosting);
        self.hops.clear();
        let is_leader = status.leader == Some(status.id);
        self.leader.take_if(|leader| !is_leader || leader.term() != status.term);
        if is_leader && self.leader.is_none() {
            self.leader = Some(Leader::new(&status));
        }
    }

    /// Measures the members' progress, and reviews the chain and the in-sync set.
    pub(super) fn tick(
        &mut self,
        replica: &mut RaftReplica,
        timing: Timing,
        effects: &mut Effects,
    ) {
        self.ticks += 1;
        self.review_as_leader(replica, timing, true, effects);
    }

    /// Reacts to a new map.
    pub(super) fn review(
        &mut self,
        replica: &mut RaftReplica,
        timing: Timing,
        effects: &mut Effects,
    ) {
        match self.leader {
            Some(_) => self.review_as_leader(replica, timing, false, effects),
            None if self.map_version == NO_MAP => {}
            // A follower sets the commit gate in advance. The gate names an earlier term, so if
            // this replica is elected, it commits nothing until the map records its term.
            None => replica.set_commit_gate(InSyncTracker::default().gate(&self.plan)),
        }
    }

    fn review_as_leader(
        &mut self,
        replica: &mut RaftReplica,
        timing: Timing,
        is_tick: bool,
        effects: &mut Effects,
    ) {
        let Some(leader) = &mut self.leader else { return };
        if replica.has_stopped() {
            return;
        }

        let status = replica.status();
        if is_tick {
            leader.tick(&status);
        }
        let facts = Facts { status: &status, plan: &self.plan, suspected: &self.suspected, timing };
        // Requests and layouts can be lost, so both are repeated.
        let is_repeat_due = is_tick && self.ticks.is_multiple_of(timing.election_ticks);

        let change = leader.review_in_sync(facts).cloned();
        if self.map_version != NO_MAP {
            replica.set_commit_gate(leader.in_sync.gate(&self.plan));
        }
        if let Some(change) =
            change.filter(|change| is_repeat_due || self.requested.as_ref() != Some(change))
        {
            self.requested = Some(change.clone());
            effects.map_changes.push(MapChange::SetInSync { group: self.group, change });
        }

        let before = leader.chain.members().to_vec();
        leader.review_chain(facts);
        if is_repeat_due || leader.chain.members() != before {
            let layout =
                ModeMessage::Layout { term: status.term, hops: leader.hops(&status, timing) };
            let nodes = other_nodes(&status, &self.plan).into_iter();
            effects.messages.extend(nodes.map(|to| (to, PeerMessage::Mode(layout.clone()))));
        }
    }

    /// Sends one of the replica's messages along the route.
    pub(super) fn send(&mut self, envelope: Envelope, effects: &mut Effects) {
        match &mut self.leader {
            Some(leader) if leader.term() == envelope.message.term => {
                effects.messages.extend(leader.chain.route(envelope));
            }
            _ if self.relay.carries(&envelope) => {
                self.relay.pass_up(RelayedAck { envelope, hops: 0 })
            }
            _ => effects.messages.push((NodeId::hosting(envelope.to), PeerMessage::Raft(envelope))),
        }
    }

    /// Sends the messages that have waited for the end of the pass.
    pub(super) fn flush(&mut self, effects: &mut Effects) {
        self.relay.flush(&mut effects.messages);
        effects.messages.extend(self.leader.as_mut().and_then(|leader| leader.chain.flush()));
    }

    /// Inspects a message that has arrived directly, before the replica receives it.
    pub(super) fn observe(&mut self, envelope: &Envelope) {
        match (&envelope.message.body, &mut self.leader) {
            // A direct append means that the leader has taken this member out of the chain.
            (Body::Append { .. }, _) => self.relay.leave(),
            (Body::AppendRefused { .. }, Some(leader)) => leader.chain.remove(envelope.from),
            _ => {}
        }
    }

    /// Handles a message. Returns the Raft messages in it that are for this node, `own`.
    pub(super) fn receive(
        &mut self,
        own: NodeId,
        from: NodeId,
        message: ModeMessage,
        effects: &mut Effects,
    ) -> Vec<Envelope> {
        let mut delivered = Vec::new();

        match message {
            ModeMessage::Relay { append, rest } => {
                effects.messages.extend(self.relay.forward(from, &append, &rest));
                delivered.push(append);
            }
            ModeMessage::Acks(acks) => {
                for ack in acks {
                    if NodeId::hosting(ack.envelope.to) == own {
                        delivered.push(ack.envelope)
                    } else {
                        self.relay.pass_up(ack)
                    }
                }
            }
            ModeMessage::Layout { term, hops } => {
                if term == self.term && self.followed == Some(from) {
                    self.hops = hops;
                    self.report(effects);
                }
            }
            ModeMessage::Report { term, map_version, suspected } => {
                // Only a report from this term counts. A member in a later term may already have
                // led that term, and committed by majority, before it got the map.
                if let Some(leader) = self.leader.as_mut().filter(|leader| leader.term() == term) {
                    leader.reports.insert(from, Report { map_version, suspected });
                }
            }
        }

        delivered
    }

    fn report(&self, effects: &mut Effects) {
        let suspected = self.suspected.iter().copied().take(LIST_LEN_MAX).collect();
        let report =
            ModeMessage::Report { term: self.term, map_version: self.map_version, suspected };
        effects.messages.extend(self.followed.map(|leader| (leader, PeerMessage::Mode(report))));
    }

    /// Refuses writes while fewer than `min_in_sync` replicas are in sync.
    pub(super) fn check_in_sync(&self) -> Result<(), Refusal> {
        if !self.plan.has_too_few_in_sync() {
            return Ok(());
        }
        let in_sync = u8::try_from(self.plan.in_sync.len()).unwrap_or(u8::MAX);
        Err(Refusal::TooFewInSync { in_sync, min: self.plan.min_in_sync })
    }

    /// Whether a follower must wait for the leader's reply to a write that it has already applied.
    ///
    /// When a follower applies an entry, it can be sure of two copies on data nodes: its own and
    /// the leader's. If a witness can lead, it can be sure only of its own. If `min_in_sync`
    /// demands more, only the leader can tell whether the write may be acknowledged.
    pub(super) fn needs_leaders_reply(&self) -> bool {
        let has_witness = self.plan.replicas.iter().any(|placement| placement.is_witness);
        self.plan.commit == CommitRule::All && self.plan.min_in_sync > 2 - u8::from(has_witness)
    }

    pub(super) fn status(&self, replica: &RaftReplica, timing: Timing) -> ModeStatus {
        let own = NodeId::hosting(replica.id());
        let hops = match &self.leader {
            Some(leader) => leader.hops(&replica.status(), timing),
            None => self.hops.clone(),
        };
        ModeStatus {
            mode: self.plan.mode(),
            is_commit_pending: self.plan.commit_changed_in.is_some(),
            in_sync: self.plan.in_sync.iter().copied().map(NodeId::hosting).collect(),
            upstream: hops.iter().find(|hop| hop.to == own).map(|hop| hop.from).or(self.followed),
            downstream: hops.iter().filter(|hop| hop.from == own).map(|hop| hop.to).collect(),
            hops,
            bytes_sent: 0,
        }
    }
}
