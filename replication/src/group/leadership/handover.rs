//! Lets a member give up its leadership, shut down or leave its group without failing a request.
//!
//! `Handover` only decides. `GroupMember` asks it at each tick or after each batch of inputs, and
//! acts on the answers.
//!
//! | Situation | Rule |
//! |---|---|
//! | The node is about to stop. | Each time that the member leads, it hands over to a voter that it has not tried yet. |
//! | The member is stopping. | It closes once it has a successor and its writes have outcomes, or at a deadline. |
//! | The node is leaving the cluster. | The member refuses writes instead of forwarding them. |
//! | The member was deposed. | It checks that the new leader hears it, and has the connection replaced if not. |

use std::collections::BTreeSet;

use strandline_disk::canary;

use crate::cluster::ClusterMap;
use crate::group::{GroupId, NodeId, Refusal};
use crate::{RaftReplica, ReplicaId, Status};

/// A stopping member closes at the latest after `max(STOP_TIMEOUT_US_MIN, 2 * election timeout)`.
const STOP_TIMEOUT_US_MIN: u64 = 500_000;

/// This bit marks the token of a *link check*: a linearizable read with which a deposed leader
/// tests the connection to the new one. The other bits count the checks.
const LINK_CHECK_TOKEN: u64 = 1 << 61;

#[derive(Debug, Default)]
pub(in crate::group) struct Handover {
    /// Whether the node is about to stop.
    has_resigned: bool,
    /// Whether the member has therefore started a transfer since it last was no leader.
    is_handing_over: bool,
    /// The voters to which it has handed over.
    tried: BTreeSet<ReplicaId>,
    stop: Option<Stop>,
    /// Whether this replica is next to be removed from its group.
    is_next_to_leave: bool,
    /// Whether its node leaves the cluster with it.
    is_node_leaving: bool,
    /// Whether this node has led, and does not know yet whether its successor hears it.
    has_led: bool,
    /// The last term in which this node has transferred its leadership. That term did not end
    /// because of a broken connection, so no link check follows it.
    transferred_in: u64,
    /// The number of reads that have checked the link to a successor.
    link_checks: u64,
    /// When the last of them started, while its result is awaited.
    checked_at_us: Option<u64>,
}

/// A shutdown in progress.
#[derive(Debug)]
struct Stop {
    deadline_us: u64,
    /// How long the member stays open after it has become a follower without waiting proposals.
    linger_us: u64,
    idle_since_us: Option<u64>,
    has_asked_successor: bool,
}

/// The work that keeps a stopping member from closing.
#[derive(Clone, Copy, Debug)]
pub(in crate::group) struct Duties {
    pub(in crate::group) is_leader: bool,
    /// Whether a proposal in its log or executor waits for its outcome.
    pub(in crate::group) has_pending: bool,
    /// Whether a proposal that it has forwarded waits for its outcome.
    pub(in crate::group) has_forwarded: bool,
}

impl Duties {
    fn has_proposals(self) -> bool {
        self.has_pending || self.has_forwarded && !canary!("group/closed-with-forwards")
    }
}

/// The next step of a deposed leader that checks the connection to its successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::group) enum LinkCheck {
    /// Start a linearizable read with this token. Its result needs messages in both directions.
    Start(u64),
    /// That read has had no result for an election timeout.
    Overdue,
}

impl Handover {
    /// Notes that the node is about to stop.
    pub(in crate::group) fn resign(&mut self) {
        self.has_resigned = true;
    }

    /// Returns the voter to which this leader must hand over now. A transfer holds up writes, so it is
    /// tried only once each time that a resigned member leads, and once for the shutdown.
    pub(super) fn take_due_transfer(
        &mut self,
        successor: ReplicaId,
        status: &Status,
    ) -> Option<ReplicaId> {
        let stop = self.stop.as_mut();
        let is_last =
            stop.is_some_and(|stop| !std::mem::replace(&mut stop.has_asked_successor, true));
        if !is_last && (!self.has_resigned || self.is_handing_over) {
            return None;
        }

        // A voter from which the leadership has come back is probably stopping too.
        let is_new = |id| !self.tried.contains(&id) || canary!("group/stopping-nodes-take-turns");
        let other = || Some(status.successor_among(|peer| is_new(peer.id))?.id);
        let to = Some(successor).filter(|id| is_new(*id)).or_else(other);
        let to = to.or(is_last.then_some(successor))?;
        self.is_handing_over = self.has_resigned;
        self.tried.insert(to);
        Some(to)
    }

    /// Starts the shutdown, unless it has started.
    pub(in crate::group) fn stop(&mut self, is_leader: bool, election_us: u64, now_us: u64) {
        // Followers keep forwarding until they hear of the new leader. A former leader stays to
        // refuse those writes, because their outcome would otherwise be unknown for a while.
        let linger_us = if is_leader { 2 * election_us / 3 } else { 0 };
        self.stop.get_or_insert(Stop {
            deadline_us: now_us + STOP_TIMEOUT_US_MIN.max(2 * election_us),
            linger_us,
            idle_since_us: None,
            has_asked_successor: false,
        });
    }

    pub(in crate::group) fn is_stopping(&self) -> bool {
        self.stop.is_some()
    }

    /// Notes since when a stopping member has had nothing to do.
    pub(in crate::group) fn advance_stop(&mut self, duties: Duties, now_us: u64) {
        if let Some(stop) =
            self.stop.as_mut().filter(|_| !duties.is_leader && !duties.has_proposals())
        {
            stop.idle_since_us.get_or_insert(now_us);
        }
    }

    /// Whether the shutdown has nothing left to wait for, or has run out of time.
    pub(in crate::group) fn may_close(&self, duties: Duties, status: &Status, now_us: u64) -> bool {
        let Some(stop) = &self.stop else { return false };

        // A leader waits for a successor, unless it has no peers. Any other member waits until it
        // has been idle for `linger_us`.
        let is_relieved = if duties.is_leader {
            status.peers.is_empty() || canary!("group/closed-as-leader")
        } else {
            stop.idle_since_us.is_some_and(|since_us| now_us >= since_us + stop.linger_us)
        };
        is_relieved && !duties.has_proposals() || now_us >= stop.deadline_us
    }

    /// Finds out whether the replica is next to be removed, and whether its node leaves with it.
    ///
    /// It is next once the map no longer places it here, and either all planned replicas are voters
    /// or the group has more voters than planned.
    pub(in crate::group) fn check_departure(
        &mut self,
        map: &ClusterMap,
        group: GroupId,
        own: NodeId,
        replica: &RaftReplica,
    ) {
        let plan = map.groups.get(&group).filter(|plan| plan.placement_on(own).is_none());
        self.is_next_to_leave = plan.is_some_and(|plan| {
            let membership = replica.status().membership;
            let votes = |id| membership.get(id).is_some_and(|member| member.role.votes());
            plan.replicas.iter().all(|placement| votes(placement.replica))
                || membership.voters().len() > plan.replicas.len()
        });

        // A node with only one replica is removed from the map without being drained first.
        self.is_node_leaving = self.is_next_to_leave
            && (map.nodes.get(&own).is_none_or(|entry| entry.is_draining)
                || map.placements_on(own).next().is_none());
    }

    pub(in crate::group) fn is_next_to_leave(&self) -> bool {
        self.is_next_to_leave
    }

    /// Whether writes must be refused instead of being forwarded. The other nodes disconnect a
    /// removed node, so their outcome could stay unknown.
    pub(in crate::group) fn refuses_forwarding(&self) -> bool {
        self.is_node_leaving && !canary!("group/leaving-node-forwards")
    }

    /// Notes that this leader has told a peer to succeed it.
    pub(in crate::group) fn note_transfer(&mut self, term: u64) {
        self.transferred_in = term;
        self.has_led = false;
    }

    /// Checks at each tick whether a deposed leader is heard by its successor. `led_term` is the
    /// term in which this node leads now, and `follows` whether it knows another leader.
    ///
    /// A leader is often deposed because its connections have silently failed, which keepalives
    /// reveal only after seconds. Until then, the requests of its clients would get no answer from
    /// the new leader.
    pub(in crate::group) fn check_link(
        &mut self,
        led_term: Option<u64>,
        follows: bool,
        election_us: u64,
        now_us: u64,
    ) -> Option<LinkCheck> {
        self.is_handing_over &= led_term.is_some();
        if let Some(term) = led_term {
            self.has_led = term != self.transferred_in;
        }
        if !self.has_led || !follows {
            self.checked_at_us = None;
            return None;
        }

        let Some(checked_at_us) = self.checked_at_us else {
            self.link_checks += 1;
            self.checked_at_us = Some(now_us);
            return Some(LinkCheck::Start(LINK_CHECK_TOKEN | self.link_checks));
        };
        (now_us >= checked_at_us + election_us).then_some(LinkCheck::Overdue)
    }

    /// Returns whether the connection must be replaced after [`LinkCheck::Overdue`]. That happens
    /// at most once for each loss of the leadership, and only while proposals are waiting.
    pub(in crate::group) fn decide_redial(&mut self, duties: Duties, status: &Status) -> bool {
        // The connection is not to blame while this node is busy with its own disk.
        let must_redial = (duties.has_pending || duties.has_forwarded)
            && status.durable == status.last
            && status.applied == status.committed
            && status.receiving.is_none();
        self.has_led &= !must_redial;
        must_redial
    }

    /// Whether `token` belongs to a link check. The caller must check the other kinds of internal
    /// token first, because they are marked by higher bits and may have this one set too.
    pub(in crate::group) fn owns(token: u64) -> bool {
        token & LINK_CHECK_TOKEN != 0
    }

    /// Receives the result of a link check. One that an election has interrupted is repeated.
    pub(in crate::group) fn finish_link_check(&mut self, token: u64, result: &Result<(), Refusal>) {
        if token == LINK_CHECK_TOKEN | self.link_checks && self.checked_at_us.take().is_some() {
            self.has_led &= result.as_ref().is_err_and(Refusal::is_due_to_election);
        }
    }
}
