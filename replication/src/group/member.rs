//! [`GroupMember`]: a replica that accepts requests on any node.
//!
//! A driver passes each `Input` to `GroupMember::step`, and then carries out the `Effects`. Steps
//! never overlap, and time enters only through their argument `now`. The member calls the Raft
//! replica and the other modules of this folder, and decides nothing itself.
//!
//! A *token* identifies a request to the replica in its outcome.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use strandline_disk::{Disk, blocking, canary};

use super::appender::{Appender, Unlogged};
use super::execution::broadcasts::Broadcasts;
use super::interface::{Standing, StepError};
use super::leadership::{self, Duties, Handover, Leadership, LinkCheck, Takeover};
use super::mode::{ModeLayer, ModeStatus, Timing};
use super::notices::Notices;
use super::proposals::forwarding::Forwarding;
use super::proposals::fragments::Source;
use super::reconciler::{Reconciler, Review};
use super::throttle::GroupThrottle;
use super::time::GroupClock;
use super::waiting::{self, Delay, HeartbeatDelays, Waiting};
use super::{
    AdminCommand, Application, Copies, Effects, Execution, Failure, GroupConfig, GroupMachine,
    Input, LogId, NodeFacts, NodeId, NodeList, Now, PeerMessage, Proposal, Refusal, Shared,
};
use crate::cluster::ClusterMap;
use crate::{Body, CommitGate, Error, Event, Index, Options, Outcome, Output, RaftReplica, Result};

/// This bit marks the token of a read that confirms a round. The other bits are its serial number.
const ROUND_TOKEN: u64 = 1 << 62;

/// One node's member of a replicated group. It adds forwarding, reply delivery, the group's time
/// and the cluster map to a [`RaftReplica`].
pub struct GroupMember {
    replica: RaftReplica,
    shared: Arc<Shared>,
    nodes: Arc<NodeList>,
    map: Option<Arc<ClusterMap>>,
    suspected: BTreeSet<NodeId>,
    mode: ModeLayer,
    /// Makes the replica follow the cluster map. It is used in every Raft role.
    reconciler: Reconciler,
    forwarding: Forwarding,
    broadcasts: Broadcasts,
    notices: Notices,
    leadership: Leadership,
    waiting: Waiting,
    /// The driver's latest report.
    node: NodeFacts,
    standing: Standing,
    clock: GroupClock,
    throttle: GroupThrottle,
    timing: Timing,
    now: Now,
    heartbeats: HeartbeatDelays,
    unlogged: Unlogged,
    /// Reads that wait for the end of the pass or for the group's time.
    reads: Vec<u64>,
    error: StepError,
    output: Output,
}

impl GroupMember {
    /// Opens or creates the replica in `dir`. `options.seed` must differ each time.
    ///
    /// # Errors
    ///
    /// As for [`RaftReplica::open`].
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: Options,
        config: GroupConfig,
        machine: Box<dyn Application>,
    ) -> Result<Self> {
        let keyspaces = machine.keyspaces().iter().map(|(name, _)| (*name).to_owned()).collect();
        let shared = Arc::new(Shared::default());
        let machine = Box::new(GroupMachine::new(machine, shared.clone()));

        let seed = options.seed;
        let group_id = options.db.group;
        let timing =
            Timing { tick_us: config.tick_us, election_ticks: options.election_ticks.into() };
        let needs_map = options.starts_dormant;
        let unlogged = Unlogged::new(keyspaces, options.fragment_len);

        let mut replica = RaftReplica::open(disk, dir, options, machine)?;
        // Commit nothing until a map has arrived. Only the map can tell whether the commit rule is
        // `majority` or `all`, and the node may have lost its copy.
        replica.set_commit_gate(needs_map.then(CommitGate::default));

        let health = shared.execution().and_then(|execution| execution.health());
        let mut takeover = health.map(|health| Takeover::new(Arc::clone(health)));

        let status = replica.status();
        if let Some(takeover) = &mut takeover {
            takeover.role_changed(status.role, 0);
        }
        let seeds = [seed, status.id.0, replica.hard_state().open_count];
        let mut group = Self {
            forwarding: Forwarding::new(shared.registry.clone(), seeds),
            leadership: Leadership::new(group_id, &config, takeover),
            waiting: Waiting::default(),
            node: NodeFacts::default(),
            clock: GroupClock::new(shared.time().clone()),
            replica,
            shared,
            nodes: Arc::new(config.nodes),
            map: None,
            suspected: BTreeSet::new(),
            mode: ModeLayer::new(group_id),
            reconciler: Reconciler::new(group_id),
            broadcasts: Broadcasts::default(),
            notices: Notices::default(),
            standing: Standing::new(status.role, status.term, status.leader),
            throttle: GroupThrottle::default(),
            timing,
            now: Now::default(),
            heartbeats: HeartbeatDelays::default(),
            unlogged,
            reads: Vec::new(),
            error: StepError::default(),
            output: Output::default(),
        };

        group.appender().follow_role();
        group.forwarding.received.lead(group.standing.led_term());
        Ok(group)
    }

    /// Handles one input and adds its consequences to `effects`.
    ///
    /// # Errors
    ///
    /// [`Error::Message`] means that a peer's message was rejected. Any other error has stopped the
    /// replica, which refuses requests until it [resumes](Options::resumes) or is reopened. The
    /// effects are valid in either case.
    pub fn step(&mut self, input: Input, now: Now, effects: &mut Effects) -> Result<()> {
        let _keeps_time = blocking::forbid();
        self.now = now;
        self.unlogged.begin_step();
        self.replica.set_time(now.steady_us);
        let first_message = effects.messages.len();
        let fragments_len = self.replica.fragments_len();
        let ends_pass = matches!(input, Input::Tick | Input::Flush);

        self.broadcasts.deliver(self.shared.execution().map(Arc::as_ref), effects);
        // Released broadcasts go first, so that no entry which this step appends overtakes them.
        self.send_broadcasts(effects);
        let had_stopped = self.replica.has_stopped();
        self.handle(input, effects);
        self.end_failure(had_stopped);
        self.keep_time(effects);
        if ends_pass {
            self.advance_stop(effects);
        }
        self.heartbeats.note_fragments(fragments_len, self.replica.fragments_len(), now.steady_us);

        self.notices.filter(&mut effects.messages, first_message);
        if ends_pass {
            self.notices.release(now.steady_us, &mut effects.messages);
        }
        self.replica.hand_over_tasks(&mut effects.disk_tasks);
        self.error.take()
    }

    /// Clears the failure of a replica that has resumed. A commit thread may report the error of the
    /// WAL only after that, so any failure that the engine does not have is cleared.
    fn end_failure(&mut self, had_stopped: bool) {
        if self.replica.has_stopped() || !self.replica.resumes() {
            return;
        }
        if had_stopped {
            // The earlier parts of this step have still found the replica stopped.
            self.error = StepError::default();
        }

        let db = self.replica.engine();
        if self.shared.failure().is_some()
            && db.log().failure().is_none()
            && db.check_running().is_ok()
        {
            self.shared.set_failure(None);
        }
    }

    fn handle(&mut self, input: Input, effects: &mut Effects) {
        let now_us = self.now.steady_us;
        match input {
            Input::Tick => {
                self.adapt_timeouts();
                self.notices.tick(now_us);
                self.end_pass(Event::Tick, effects);
                self.tick(effects);
            }
            Input::Flush => self.end_pass(Event::LogMoved, effects),
            Input::Propose(proposals) => {
                let proposals = self.refuse_while_leaving(proposals);
                self.appender().propose(proposals, None, effects);
            }
            Input::Round(round) => {
                self.unlogged.push_round(round);
                self.append_rounds(effects);
            }
            Input::Read { token } => self.reads.push(token),
            Input::Wait { token, entry } => self.wait(token, entry, effects),
            Input::Admin { token, command } => {
                let result = self.admin(&command, effects);
                effects.results.push((token, result));
            }
            Input::Received(from, message) => self.receive(from, message, effects),
            Input::Suspected(nodes) => {
                self.mode.set_suspected(&nodes, effects);
                self.leadership.preference.note_suspected(&nodes);
                for node in nodes.difference(&self.suspected) {
                    self.forget_clients(*node);
                }
                self.suspected = nodes;
            }
            Input::Advice(advice) => self.leadership.preference.set_advice(advice),
            Input::Map(map) => {
                self.adopt_map(map, effects);
                let review = self.follow_map(effects);
                self.review_leadership(review, effects);
                self.check_departure();
            }
            Input::NotSent(id) => self.forwarding.refuse_unsent(id),
            Input::Disconnected(peer) | Input::Interrupted(peer) => {
                let is_gone = matches!(input, Input::Disconnected(_));
                self.forget_clients(peer);
                if is_gone && let Some(takeover) = &self.leadership.takeover {
                    takeover.forget(peer);
                }
                self.forwarding.hurry(self.timing.election_us(), now_us, |leader| leader == peer);
                self.forwarding.note_outage(peer, now_us);
                let is_leader_gone = is_gone && self.standing.leader == Some(peer);
                if is_leader_gone && let Some(leader) = self.replica.leader() {
                    // The leader's process has probably ended, so a longer timeout would only delay
                    // the election.
                    self.heartbeats = HeartbeatDelays::default();
                    self.step_replica(Event::Lost(leader), effects);
                }
            }
            Input::Unconnected(peer) => self.forwarding.note_outage(peer, now_us),
            // Tell the peer too. It misses this node's messages as well, and cannot tell a
            // congested link from a dead one.
            Input::Congested(peer) if self.exchanges_heartbeats(peer) => {
                self.note_congested();
                effects.messages.push((peer, PeerMessage::Congested));
            }
            Input::Congested(_) => {}

            Input::Resign => self.leadership.handover.resign(),
            Input::Stop => {
                self.leadership.handover.stop(self.is_leader(), self.timing.election_us(), now_us);
            }
            Input::Applied(applied) => self.step_replica(Event::Applied(applied), effects),
            Input::Replica(event) => self.step_replica(event, effects),
        }
    }

    /// The time on the steady clock at which the driver must step [`Input::Flush`], unless it ticks
    /// before then.
    pub fn flush_due_us(&self) -> Option<u64> {
        self.notices.due_us()
    }

    /// Whether the shutdown that [`Input::Stop`] has started is over. The driver then calls
    /// [`abandon_requests`](Self::abandon_requests) and [`close`](Self::close).
    pub fn may_close(&self) -> bool {
        self.leadership.handover.may_close(
            self.duties(),
            &self.replica.status(),
            self.now.steady_us,
        )
    }

    /// Whether `input` and the [`Input::Flush`] after it would not wait for the disk, so that a
    /// thread that must not block may step them. The caller judges the size of the input.
    pub fn is_brief(&self, input: &Input) -> bool {
        // Held proposals may be large, and the end of any pass can release them.
        let has_held = self.unlogged.has_held() || self.is_logging_fragments();
        input.is_brief(&self.replica, self.is_leader()) && !has_held && self.replica.is_steady()
    }

    /// The replica, for its status and its engine.
    pub fn replica(&self) -> &RaftReplica {
        &self.replica
    }

    /// See [`RaftReplica::set_retention_bytes_max`].
    pub fn set_retention_bytes_max(&mut self, bytes: u64) {
        self.replica.set_retention_bytes_max(bytes);
    }

    /// Takes the facts about this node. A driver calls this before each tick.
    pub fn report(&mut self, facts: NodeFacts) {
        self.node = facts;
    }

    fn adapt_timeouts(&mut self) {
        let Self { replica, node, timing, heartbeats, .. } = self;
        let now_us = self.now.steady_us;
        let transfer_us = self.leadership.transfer_us(now_us);
        let round_trips = &node.round_trips;
        timing.election_ticks =
            heartbeats.adapt_timeout(replica, round_trips, transfer_us, timing.tick_us, now_us);
    }

    /// Whether the replica on `node` leads this one, or follows it.
    fn exchanges_heartbeats(&self, node: NodeId) -> bool {
        if self.is_leader() {
            self.replica.status().peers.iter().any(|peer| NodeId::hosting(peer.id) == node)
        } else {
            self.standing.leader == Some(node)
        }
    }

    /// The state shared with the state machine.
    pub fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// The queue of proposals, if the machine has an executor. The driver must run its rounds.
    pub fn execution(&self) -> Option<&Arc<Execution>> {
        self.shared.execution()
    }

    /// Whether this node leads, and passes all proposals to its executor.
    pub fn is_executing(&self) -> bool {
        self.unlogged.is_executing(&self.shared, self.standing)
    }

    /// The newest known list of nodes.
    pub fn nodes(&self) -> &Arc<NodeList> {
        &self.nodes
    }

    /// The newest known cluster map.
    pub fn map(&self) -> Option<&Arc<ClusterMap>> {
        self.map.as_ref()
    }

    /// The replication mode, this node's place on the route, and the lag on each hop.
    /// [`ModeStatus::bytes_sent`] is left for the driver to fill in.
    pub fn mode_status(&self) -> ModeStatus {
        self.mode.status(&self.replica, self.timing)
    }

    /// Whether this node is the leader.
    pub fn is_leader(&self) -> bool {
        self.standing.is_leader()
    }

    /// The leader, if it is known and is another node.
    pub fn followed(&self) -> Option<NodeId> {
        self.standing.leader.filter(|leader| *leader != self.nodes.own)
    }

    /// Whether this replica is a follower that is next to be removed from its group.
    pub fn is_leaving(&self) -> bool {
        self.leadership.handover.is_next_to_leave() && !self.is_leader()
    }

    /// Whether any proposal in this node's log or executor still waits for its outcome.
    pub fn has_pending_proposals(&self) -> bool {
        self.has_logged_proposals()
            || self.unlogged.fragmenter.len() > 0
            || self.forwarding.has_completions()
            || self.execution().is_some_and(|execution| execution.has_unfinished())
    }

    /// Whether this leader has yet to complete or to discard the fragments of a large entry.
    pub fn is_logging_fragments(&self) -> bool {
        !self.unlogged.fragmenter.is_idle()
    }

    /// Whether a proposal that this node has sent to the leader still waits for its outcome.
    pub fn has_forwarded_proposals(&self) -> bool {
        self.forwarding.has_unanswered()
    }

    /// Whether the log has uncommitted entries, or a forwarded proposal has no outcome.
    pub fn has_writes_in_flight(&self) -> bool {
        self.replica.committed() < self.replica.last() || self.has_forwarded_proposals()
    }

    /// Whether an entry that this node has appended still waits for its outcome.
    pub fn has_logged_proposals(&self) -> bool {
        self.shared.registry.has_unfinished()
    }

    /// Whether this member has a [time](Shared::time) on which no majority of the clocks is known
    /// to have agreed.
    pub fn is_time_guessed(&self) -> bool {
        self.clock.is_guessed()
    }

    /// The time on the steady clock up to which all committed writes are known to be applied here.
    /// See [`RaftReplica::fresh_us`].
    pub fn fresh_us(&self) -> Option<u64> {
        self.replica.fresh_us().filter(|_| self.knows_time())
    }

    /// Completes the proposals that wait outside this node's log, before a shutdown.
    pub fn abandon_requests(&mut self, effects: &mut Effects) {
        self.appender().close();
        self.forwarding.abandon();

        let first_message = effects.messages.len();
        self.reply_to_peers(effects);
        self.notices.filter(&mut effects.messages, first_message);
    }

    /// Makes everything durable and releases the directory.
    ///
    /// # Errors
    ///
    /// As for [`RaftReplica::close`].
    pub fn close(self) -> Result<()> {
        self.replica.close()
    }

    /// Ends a pass: appends what has been waiting, starts the reads, steps the replica with
    /// `event`, and sends the batched messages.
    fn end_pass(&mut self, event: Event, effects: &mut Effects) {
        self.appender().retry(effects);
        self.append_rounds(effects);
        // A read judges expiry by the group's time, so it waits until that is known.
        if self.knows_time() || self.replica.has_stopped() {
            for token in std::mem::take(&mut self.reads) {
                self.step_replica(Event::Read { token }, effects);
            }
        }
        self.step_replica(event, effects);
        self.mode.flush(effects);
        self.appender().follow_role();
        self.reply_to_peers(effects);
    }

    /// Tells the executor to drop the blocked requests of a node that has probably failed.
    fn forget_clients(&self, node: NodeId) {
        if let Some(execution) = self.execution() {
            execution.forget(node);
        }
    }

    fn appender(&mut self) -> Appender<'_> {
        Appender {
            unlogged: &mut self.unlogged,
            replica: &mut self.replica,
            forwarding: &mut self.forwarding,
            leadership: &mut self.leadership,
            error: &mut self.error,
            shared: &self.shared,
            mode: &self.mode,
            nodes: &self.nodes,
            standing: self.standing,
            now: self.now,
        }
    }

    /// Appends the rounds of the executor, or starts to confirm those that have no entry.
    fn append_rounds(&mut self, effects: &mut Effects) {
        while let Some(serial) = self.appender().append_rounds() {
            self.step_replica(Event::Read { token: ROUND_TOKEN | serial }, effects);
        }
    }

    /// Passes the result of a read or of a membership change to the part that asked for it.
    fn finish_request(&mut self, token: u64, result: Result<(), Refusal>, effects: &mut Effects) {
        if Reconciler::owns(token) {
            self.reconciler.finish(token, result.is_ok());
        } else if token & ROUND_TOKEN != 0 {
            if let Some(execution) = self.execution() {
                execution.confirm(token & !ROUND_TOKEN, result);
            }
        } else if Handover::owns(token) {
            self.leadership.handover.finish_link_check(token, &result);
        } else {
            effects.results.push((token, result));
        }
    }

    fn tick(&mut self, effects: &mut Effects) {
        let steady_us = self.now.steady_us;
        self.mode.tick(&mut self.replica, self.timing, effects);
        self.throttle.tick(&self.replica, steady_us, effects);

        self.forwarding.expire(self.standing.term, self.standing.leader.is_some(), steady_us);
        self.forwarding.query(self.standing.term, steady_us, effects);
        let is_member = |id| self.replica.status().membership.contains(id);
        self.broadcasts.tick(self.standing.term, &self.nodes, is_member, steady_us, effects);

        self.check_executor(effects);
        if let Some(execution) = self.execution() {
            execution.set_quorum_full(self.replica.is_quorum_full());
            execution.refuse_if_stuck(steady_us);
        }
        self.review_delays(effects);
        self.appender().refuse_stuck_fragmented();

        if self.replica.engine().is_ingestion_postponed() {
            self.leadership.health.note_disk_full();
        }
        self.leadership.health.tick(self.is_leader() && self.node.is_unheard, steady_us);
        self.leadership.preference.tick(&self.suspected);
        let review =
            if self.reconciler.tick() { self.follow_map(effects) } else { Review::Unsettled };
        self.review_leadership(review, effects);

        self.check_departure();
        self.check_link_to_successor(effects);
    }

    /// Starts the transfer that the rules of `leadership` call for, if this node leads.
    fn review_leadership(&mut self, review: Review, effects: &mut Effects) {
        let is_executor_stuck = self.shared.take_stuck_executor();
        if !self.is_leader() || self.replica.has_stopped() {
            return;
        }

        let now_us = self.now.steady_us;
        let is_executor_busy = review == Review::Settled
            && self.leadership.takeover.is_some()
            && self.execution().is_some_and(|execution| execution.check_busy(now_us))
            && !canary!("group/slow-command-interrupted");
        let facts = leadership::Facts {
            status: &self.replica.status(),
            node: &self.node,
            log: &self.replica.engine().log().stats(),
            map: self.map.as_deref(),
            suspected: &self.suspected,
            review,
            disk: self.waiting.disk(),
            store_us: self.waiting.store_us(),
            election_ticks: self.timing.election_ticks,
            is_transferring: self.replica.is_transferring(),
            has_too_many_forwarders: self.forwarding.received.is_full(),
            is_executor_busy,
            is_executor_stuck,
        };

        if let Some((to, reason)) = self.leadership.next_transfer(&facts, now_us) {
            effects.transfer = Some((NodeId::hosting(to), reason));
            self.step_replica(Event::Transfer { to }, effects);
        }
    }

    /// Abandons a round that has stalled, and lets another node take over if this one cannot run
    /// commands.
    fn check_executor(&mut self, effects: &mut Effects) {
        let (Some(takeover), Some(execution)) =
            (&mut self.leadership.takeover, self.shared.execution())
        else {
            return;
        };
        let now_us = self.now.steady_us;
        let plan = self.map.as_ref().and_then(|map| map.groups.get(&self.reconciler.group()));
        let is_wanted = |id| plan.is_none_or(|plan| plan.wants(id));

        // Later writes are logged without the executor. They must not overtake the fragments of an
        // earlier round, whose commands have not seen them.
        let round = execution.running();
        let has_successor =
            |takeover: &Takeover| takeover.has_successor(&self.replica.status(), is_wanted);
        let is_abandoned_now = takeover.has_stalled(round, now_us, has_successor)
            && !self.unlogged.fragmenter.has_source(Source::Executor)
            && round.is_some_and(|round| execution.abandon(round.serial));
        if is_abandoned_now {
            self.unlogged.bypass_executor();
        }
        if let Some(round) = round.filter(|_| takeover.is_suspect(now_us)) {
            execution.suspect(round.serial);
        }

        let is_stalled = is_abandoned_now || round.is_some_and(|round| round.is_abandoned);
        if takeover.tick(is_stalled, now_us) {
            let election_us = self.timing.election_us();
            takeover.give_way(&self.replica.status(), is_wanted, election_us, now_us, effects);
        }
    }

    /// Carries out the rules of `waiting`.
    fn review_delays(&mut self, effects: &mut Effects) {
        let now_us = self.now.steady_us;
        let has_forwarded = self.forwarding.has_unanswered();
        self.forwarding.announce_replies(now_us, effects);

        // The leader's replies share a connection with its appends. A slow follower gets a reply
        // only after the megabytes that were sent earlier, even if its write is long committed.
        let is_reply_queued = self.throttle.has_applied_bulk(&self.replica) && has_forwarded;
        let is_sending = self.followed().is_some()
            && now_us < self.forwarding.last_arrival_us(self.standing.term);
        let facts = waiting::Facts {
            is_executing: self.execution().is_some_and(|execution| execution.check_busy(now_us)),
            is_fragmenting: self.unlogged.fragmenter.is_progressing(&self.replica, now_us),
            has_forwarded,
            is_in_transit: is_reply_queued || is_sending,
            has_held: self.unlogged.has_held(),
            executor: self.execution().map(|execution| execution.queue()).unwrap_or_default(),
            write_rate: self.throttle.own_rate(),
            replica: &self.replica,
            node: &self.node,
        };

        let verdict = self.waiting.tick(&facts, &self.shared.delays, now_us, effects);
        if verdict.postpones_forwards {
            self.forwarding.postpone(self.standing.term, self.timing.election_us(), now_us);
        }
        if verdict.refuses_unlogged {
            self.appender().refuse_held(&Refusal::Overloaded);
            while let Some(serial) = self.appender().refuse_rounds(&Refusal::Overloaded) {
                self.step_replica(Event::Read { token: ROUND_TOKEN | serial }, effects);
            }
        }
    }

    fn note_congested(&mut self) {
        self.heartbeats.note_congested(self.now.steady_us);
        self.shared.delays.note(Delay::Congested, self.now.steady_us);
    }

    fn note_busy(&self) {
        self.shared.delays.note(Delay::Busy, self.now.steady_us);
        self.forwarding.postpone(self.standing.term, self.timing.election_us(), self.now.steady_us);
    }

    fn duties(&self) -> Duties {
        Duties {
            is_leader: self.is_leader(),
            has_pending: self.has_pending_proposals(),
            has_forwarded: self.has_forwarded_proposals(),
        }
    }

    fn advance_stop(&mut self, effects: &mut Effects) {
        if self.leadership.handover.is_stopping() {
            self.leadership.handover.advance_stop(self.duties(), self.now.steady_us);
            self.review_leadership(Review::Unsettled, effects);
        }
    }

    fn check_departure(&mut self) {
        if let Some(map) = &self.map {
            let group = self.reconciler.group();
            self.leadership.handover.check_departure(map, group, self.nodes.own, &self.replica);
        }
    }

    /// Refuses proposals while this node is leaving the cluster, and returns those that may go on.
    /// A leader need not refuse any, because it learns their outcomes itself. Patient requests (see
    /// `Executor::patience_check`) pass too, so that the node can withdraw its blocked clients.
    fn refuse_while_leaving(&self, proposals: Vec<Proposal>) -> Vec<Proposal> {
        if self.is_leader() || !self.leadership.handover.refuses_forwarding() {
            return proposals;
        }

        let execution = self.execution();
        let (patient, refused): (Vec<_>, Vec<_>) = proposals
            .into_iter()
            .partition(|one| execution.is_some_and(|execution| execution.is_patient(one)));
        for proposal in refused {
            proposal.waiter.fail(Failure::Refused(Refusal::Leaving));
        }
        patient
    }

    fn check_link_to_successor(&mut self, effects: &mut Effects) {
        let successor = self.followed();
        match self.leadership.handover.check_link(
            self.standing.led_term(),
            successor.is_some(),
            self.timing.election_us(),
            self.now.steady_us,
        ) {
            None => {}
            Some(LinkCheck::Start(token)) => self.reads.push(token),
            Some(LinkCheck::Overdue) => {
                let is_needed =
                    self.leadership.handover.decide_redial(self.duties(), &self.replica.status());
                if is_needed {
                    effects.redial = successor;
                }
            }
        }
    }

    /// Moves this replica's identity, and on the leader the membership, toward the map.
    fn follow_map(&mut self, effects: &mut Effects) -> Review {
        let Some(map) = self.map.as_ref().filter(|_| !self.replica.has_stopped()) else {
            return Review::Unsettled;
        };

        let changes = &mut effects.map_changes;
        changes.extend(self.leadership.preference.review(map, &self.replica.status()));
        let reviewed = self.reconciler.review(&mut self.replica, map, &self.suspected, changes);
        let (events, review) = reviewed.unwrap_or_else(|error| {
            self.error.note(error);
            Default::default()
        });

        for event in events {
            // A learner has missed the broadcasts from before it was opened. Repeat their numbers
            // now, so that it reports the gap before it is promoted. As a voter it gets
            // subscribers, which that report would disconnect.
            if matches!(event, Event::ChangeMembership { .. }) {
                let membership = self.replica.status().membership;
                self.broadcasts.repeat(|id| membership.contains(id), effects);
            }
            self.step_replica(event, effects);
        }
        review
    }

    fn step_replica(&mut self, event: Event, effects: &mut Effects) {
        let mut output = std::mem::take(&mut self.output);
        if let Err(error) = self.replica.step(event, &mut output) {
            self.error.note(error);
        }

        if let Some(task) = output.apply.take() {
            effects.apply = Some(task);
        }
        effects.disk_tasks.append(&mut output.disk_tasks);
        for envelope in output.messages.drain(..) {
            if matches!(envelope.message.body, Body::TimeoutNow) {
                self.leadership.handover.note_transfer(envelope.message.term.0);
            }
            self.mode.send(envelope, effects);
        }

        for outcome in output.outcomes.drain(..) {
            match outcome {
                Outcome::Readable { token, .. } | Outcome::Accepted { token, .. } => {
                    self.finish_request(token, Ok(()), effects);
                }
                Outcome::Refused { token, reason } => {
                    self.finish_request(token, Err(reason), effects)
                }
                Outcome::RoleChanged { role, term, leader } => {
                    self.change_role(Standing::new(role, term, leader));
                    effects.outcomes.push(outcome);
                }
                outcome => effects.outcomes.push(outcome),
            }
        }

        self.output = output;
    }

    fn change_role(&mut self, standing: Standing) {
        self.standing = standing;
        self.heartbeats.role_changed();
        self.clock.role_changed();
        self.appender().follow_role();
        self.forwarding.received.lead(standing.led_term());
        self.mode.role_changed(&self.replica);
        if let Some(takeover) = &mut self.leadership.takeover {
            takeover.role_changed(standing.role, self.now.steady_us);
        }

        let Some(new) = standing.leader else { return };
        self.leadership.preference.note_leader(new, standing.term);
        self.forwarding
            .hurry(self.timing.election_us(), self.now.steady_us, |leader| leader != new);
        if canary!("group/forward-resent") {
            for proposal in self.forwarding.take_for_resending(new) {
                self.unlogged.hold(proposal);
            }
        }
    }

    fn receive(&mut self, from: NodeId, message: PeerMessage, effects: &mut Effects) {
        match message {
            // The message is meant for an earlier or later replica on this node.
            PeerMessage::Raft(envelope) if envelope.to != self.replica.id() => {}
            PeerMessage::Raft(envelope) if NodeId::hosting(envelope.from) == from => {
                // The sender is transferring its leadership to this node. If it is the preferred
                // leader, it is stopping or has a problem, so the leadership must not return to it
                // at once.
                if matches!(envelope.message.body, Body::TimeoutNow)
                    && let Some(map) = &self.map
                {
                    self.leadership.preference.note_resignation(map, from);
                }
                self.leadership.preference.observe(&envelope.message);
                self.mode.observe(&envelope);
                self.step_replica(Event::Received(envelope), effects);
            }
            PeerMessage::Mode(message) => {
                for envelope in self.mode.receive(self.nodes.own, from, message, effects) {
                    self.step_replica(Event::Received(envelope), effects);
                }
            }
            PeerMessage::Raft(envelope) => {
                let reason = format!("node {from} sent a message as replica {}", envelope.from);
                self.error.note(Error::invalid_message(reason));
            }

            PeerMessage::Forward { id, number, term, format, entries } => {
                self.notices.note_client(from, self.now.steady_us);
                if self.forwarding.received.admit(from, number, term) {
                    let waiter = self.forwarding.waiter(from, id, format);
                    self.appender().propose([Proposal { entries, waiter }], Some(term), effects);
                }
            }
            PeerMessage::ForwardQuery { term, incarnation, forwards } => {
                let received = &mut self.forwarding.received;
                let replies = received.answer(self.nodes.own, (from, incarnation), term, &forwards);
                effects.messages.extend(replies.into_iter().map(|reply| (from, reply)));
            }
            PeerMessage::ForwardReply { id, executed, last, failure, replies } => {
                self.forwarding.receive_reply(id, executed, last, failure, replies);
            }
            PeerMessage::Time(report) => {
                let answer =
                    self.clock.answer((from, report), &self.replica, self.standing, self.now);
                effects.messages.extend(answer.map(|report| (from, PeerMessage::Time(report))));
            }
            PeerMessage::WriteRate(rate) if self.standing.leader == Some(from) => {
                self.throttle.receive_rate(rate, self.now.steady_us);
            }
            PeerMessage::WriteRate(_) => {}
            PeerMessage::Backlog(backlog) => {
                self.throttle.receive_backlog(from, backlog, self.now.steady_us);
            }
            PeerMessage::Busy => self.note_busy(),
            PeerMessage::SlowDisk(waited_us) => {
                self.shared.delays.note(Delay::SlowDisk, self.now.steady_us);
                self.waiting.note_slow_disk(from, self.now.steady_us);
                self.leadership.health.note_slow_disk(from, waited_us, self.now.steady_us);
            }
            PeerMessage::SlowStore(waited_us) => {
                let leads = self.standing.leader == Some(from);
                self.leadership.health.note_slow_store(from, waited_us, leads, self.now.steady_us);
            }
            PeerMessage::HungDisk => self.waiting.note_hung_disk(from, self.now.steady_us),
            PeerMessage::Congested if self.exchanges_heartbeats(from) => self.note_congested(),
            PeerMessage::Congested => {}
            PeerMessage::Recovered => {
                if let Some(takeover) = &self.leadership.takeover {
                    takeover.forget(from);
                }
            }
            PeerMessage::Impaired { impairment, version, reason } => {
                if let Some(takeover) = &self.leadership.takeover {
                    takeover.receive(from, (impairment, version), reason, self.now.steady_us);
                }
            }
            PeerMessage::Broadcast { .. } | PeerMessage::BroadcastCount { .. } => {
                let execution = self.shared.execution().map(Arc::as_ref);
                self.broadcasts.receive(self.replica.id(), from, message, execution, effects);
            }
            PeerMessage::WaitRequest { id, entry } => {
                let copies = Copies::count(&self.replica.status(), entry);
                effects.messages.push((from, PeerMessage::WaitReply { id, copies }));
            }
            PeerMessage::WaitReply { id, copies } => {
                effects.copies.push((id ^ self.forwarding.nonce(), copies))
            }
        }
    }

    fn send_broadcasts(&mut self, effects: &mut Effects) {
        self.broadcasts.send(self.shared.execution().map(Arc::as_ref), &self.replica, effects);
    }

    fn reply_to_peers(&mut self, effects: &mut Effects) {
        // A broadcast must be sent before the replies of its round, and another thread releases it
        // just before them. Taking the replies first ensures that their broadcasts are already in
        // the outbox.
        let replies = self.forwarding.take_replies(self.now.steady_us);
        self.send_broadcasts(effects);
        effects.messages.extend(replies);
    }

    /// Whether requests here would use the group's time. Without a leader they are refused anyway.
    fn knows_time(&self) -> bool {
        self.shared.time().is_known() || !self.is_leader() && self.standing.leader.is_none()
    }

    fn keep_time(&mut self, effects: &mut Effects) {
        let was_known = self.shared.time().is_known();
        self.clock.advance(&self.replica, self.standing, self.now, effects);
        if !was_known && self.shared.time().is_known() {
            self.appender().follow_role();
        }
    }

    /// Handles `Input::Wait`. Only the leader knows which nodes have an entry, so a follower asks
    /// it.
    fn wait(&self, token: u64, entry: LogId, effects: &mut Effects) {
        // The caller may not know the entry's term. An entry that is applied here has at most this
        // replica's current term, so that term is a safe substitute.
        let entry = entry.max(LogId { index: Index(0), term: self.standing.term });
        match self.followed() {
            Some(leader) => {
                // Tokens restart in each process. The nonce keeps a late reply to an earlier
                // process from matching this request.
                let id = token ^ self.forwarding.nonce();
                effects.messages.push((leader, PeerMessage::WaitRequest { id, entry }));
            }
            None => effects.copies.push((token, Copies::count(&self.replica.status(), entry))),
        }
    }

    fn admin(&mut self, command: &AdminCommand, effects: &mut Effects) -> Result<(), Refusal> {
        if self.replica.has_stopped() {
            return Err(Refusal::Stopped);
        }
        if !self.is_leader() {
            return Err(self.standing.leader.map_or(Refusal::NoLeader, Refusal::NotLeader));
        }

        let status = self.replica.status();
        let map = self.map.as_deref();
        self.leadership.request(command, &status, map, self.now.steady_us)?;
        self.review_leadership(Review::Unsettled, effects);
        Ok(())
    }

    fn adopt_map(&mut self, map: Arc<ClusterMap>, effects: &mut Effects) {
        if self.map.as_ref().is_none_or(|known| known.version < map.version) {
            self.mode.set_map(&map);
            // Set these before `review` changes the commit gate. Entries that a smaller in-sync set
            // lets through must not be acknowledged if that set is too small.
            self.shared.registry.set_too_few_in_sync(self.mode.check_in_sync().is_err());
            self.shared.registry.set_needs_leaders_reply(self.mode.needs_leaders_reply());
            self.mode.review(&mut self.replica, self.timing, effects);
            self.nodes = Arc::new(self.nodes.after(&map));
            self.map = Some(map);
        }
    }
}

impl std::fmt::Debug for GroupMember {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("GroupMember").field("replica", &self.replica).finish_non_exhaustive()
    }
}
