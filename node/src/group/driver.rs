//! The thread that steps a [`GroupReplica`] and carries out its effects.
//!
//! ```text
//! callers ---- proposals, queries --+                        +--> transport: messages
//! transport -- frames --------------+--> channel --> replica +--> callers: answers, status
//! log -------- durable moved -------+       ^                +--> apply thread: tasks
//! apply thread -- results ----------+     ticks
//! ```
//!
//! Each round takes all queued requests before it flushes the replica, so a busy replica works in
//! large batches. The state machine runs on another thread, so a slow command delays no heartbeat.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crossbeam::channel::{Receiver, Sender};
use strandline_replication::cluster::ControlInput;
use strandline_replication::group::{
    Copies, Effects, GroupId, GroupReplica, Input, ModeStatus, NodeId, Now, PeerMessage, Refusal,
};
use strandline_replication::{ApplyTask, Body, Error, Event, Index, Outcome, Role, Term};
use tokio::sync::oneshot;

use super::health::Health;
use super::lock;
use super::replicated::{Mailbox, OWN_CLOCK, Query, Request, Responder};
use crate::node::Network;
use crate::transport::Frame;
use crate::transport::link::PIECE_LEN;
use crate::{StorageError, clock};

/// The unit of a replica's logical time.
pub const TICK: Duration = Duration::from_millis(10);

/// The most requests in one round, so that a flooded replica still gets its ticks.
const ROUND_REQUESTS_MAX: usize = 4096;

/// At shutdown, a leader tries to transfer leadership for this long or two election timeouts.
const TRANSFER_TIMEOUT_MIN: Duration = Duration::from_millis(500);

/// The place of a replicated group within its node.
pub(crate) struct Site {
    pub(crate) group: GroupId,
    pub(crate) network: Arc<Network>,
    /// The log that all replicas of the node may retain together.
    pub(crate) retention_bytes_max: u64,
}

/// The position and length of an append.
type AppendId = (Index, Term, usize);

pub(super) struct Driver {
    replica: GroupReplica,
    site: Site,
    mailbox: Arc<Mailbox>,
    requests: Receiver<Request>,
    tasks: Sender<ApplyTask>,
    health: Health,
    /// Whether the node is about to stop.
    has_resigned: bool,
    /// Whether it has therefore started a transfer since it became the leader.
    is_handing_over: bool,
    next_tick: Instant,
    last_token: u64,
    /// The reads of this round. They share one confirmation.
    new_reads: Vec<Responder>,
    /// The callers that wait for reads and commands, by token.
    responders: BTreeMap<u64, Vec<Responder>>,
    copies: BTreeMap<u64, oneshot::Sender<Option<Copies>>>,
    /// The last large append to each peer, and where it ends in the peer's queue.
    large_appends: BTreeMap<NodeId, (AppendId, usize)>,
    bytes_sent: u64,
    effects: Effects,
}

impl Driver {
    pub(super) fn new(
        replica: GroupReplica,
        site: Site,
        mailbox: Arc<Mailbox>,
        requests: Receiver<Request>,
        tasks: Sender<ApplyTask>,
        health: Health,
    ) -> Self {
        Self {
            replica,
            site,
            mailbox,
            requests,
            tasks,
            health,
            has_resigned: false,
            is_handing_over: false,
            next_tick: Instant::now() + TICK,
            last_token: 0,
            new_reads: Vec::new(),
            responders: BTreeMap::new(),
            copies: BTreeMap::new(),
            large_appends: BTreeMap::new(),
            bytes_sent: 0,
            effects: Effects::default(),
        }
    }

    pub(super) fn run(mut self, election_timeout: Duration) {
        let status = self.replica.replica().status();
        if status.is_log_corrupt {
            tracing::warn!(
                corrupt = status.corrupt,
                "this node's log has corrupt entries that are not in any table; it will not vote \
                 or lead until its peers have repaired them"
            );
        }
        while self.round() {}
        self.shut_down(election_timeout);
    }

    /// Waits for requests or the next tick, and handles them. Returns false if asked to stop.
    fn round(&mut self) -> bool {
        let mut is_running = true;
        let mut next = self.requests.recv_deadline(self.next_tick).ok();
        let mut handled = 0;
        while let Some(request) = next.take() {
            is_running &= !matches!(request, Request::Stop);
            self.handle(request);
            handled += 1;
            if handled < ROUND_REQUESTS_MAX {
                next = self.requests.try_recv().ok();
            }
        }
        if !self.new_reads.is_empty() {
            let reads = std::mem::take(&mut self.new_reads);
            let token = self.register(reads);
            self.step(Input::Read { token });
        }
        let now = Instant::now();
        match now >= self.next_tick {
            true => self.tick(now),
            false => self.step(Input::Flush),
        }
        self.mailbox.fresh_us.store(self.replica.fresh_us().unwrap_or(0), Ordering::Release);
        is_running
    }

    fn tick(&mut self, now: Instant) {
        // Missed ticks are skipped, because leases assume that ticks are at least `TICK` apart.
        self.next_tick = now + TICK;
        let age_us_max = self.mailbox.max_age_us.swap(0, Ordering::Relaxed);
        if age_us_max > 0 {
            self.step(Input::Replica(Event::KeepFresh { age_us_max }));
        }
        let replicas = self.site.network.routes().count().max(1) as u64;
        self.replica.set_retention_bytes_max(self.site.retention_bytes_max / replicas);
        self.step(Input::Tick);
        self.copies.retain(|_, responder| !responder.is_closed());
        let status = self.replica.replica().status();
        self.health.log_changes(&status);
        if self.replica.is_leader() {
            let log = self.replica.replica().db().log().stats();
            if let Some(reason) = self.health.reason_to_step_down(now, &status, &log) {
                tracing::warn!(%reason, "this node is transferring leadership");
                self.step_down();
            } else if self.has_resigned && !std::mem::replace(&mut self.is_handing_over, true) {
                self.step_down();
            }
        } else {
            self.is_handing_over = false;
        }
        self.publish_mode();
        *lock(&self.mailbox.status) = (Arc::new(status), self.replica.nodes().clone());
    }

    fn publish_mode(&self) {
        let status = ModeStatus { bytes_sent: self.bytes_sent, ..self.replica.mode_status() };
        *lock(&self.mailbox.mode) = status;
    }

    /// Transfers leadership. Unlike an operator's transfer, this keeps the preferred leader.
    fn step_down(&mut self) {
        if let Some(to) = self.replica.replica().status().successor().map(|peer| peer.id) {
            self.step(Input::Replica(Event::Transfer { to }));
        }
    }

    fn register(&mut self, responders: Vec<Responder>) -> u64 {
        self.last_token += 1;
        self.responders.insert(self.last_token, responders);
        self.last_token
    }

    fn handle(&mut self, request: Request) {
        match request {
            // A write that a smaller in-sync set lets through must not overtake the status.
            Request::Step(input @ Input::Map(_)) => {
                self.step(input);
                self.publish_mode();
            }
            Request::Step(input) => {
                if let Input::Disconnected(peer) = &input {
                    self.large_appends.remove(peer);
                }
                self.step(input);
            }
            Request::Frame(from, frame) => {
                self.mailbox.frame_bytes.fetch_sub(frame.cost(), Ordering::Relaxed);
                self.receive(from, frame);
            }
            Request::Query(query) => {
                self.mailbox.queries.fetch_sub(1, Ordering::Relaxed);
                self.query(query);
            }
            Request::Resign => self.has_resigned = true,
            // The end of the round checks the log.
            Request::LogMoved | Request::Stop => {}
        }
    }

    fn query(&mut self, query: Query) {
        match query {
            Query::Read(responder) => self.new_reads.push(responder),
            Query::Copies(entry, responder) => {
                self.last_token += 1;
                self.copies.insert(self.last_token, responder);
                self.step(Input::Wait { token: self.last_token, entry });
            }
            Query::Admin(command, responder) => {
                let token = self.register(vec![responder]);
                self.step(Input::Admin { token, command });
            }
        }
    }

    fn receive(&mut self, from: NodeId, frame: Frame) {
        match PeerMessage::decode(frame.into_body()) {
            Ok((_, message)) => self.step(Input::Received(from, message)),
            Err(error) => tracing::warn!(%from, %error, "received a malformed message"),
        }
    }

    fn step(&mut self, input: Input) {
        let now = Now { steady_us: clock::steady_us(), wall_ms: clock::now_ms() };
        let (is_map, mut stopped_by) = (matches!(input, Input::Map(_)), None);
        match self.replica.step(input, now, &mut self.effects) {
            Ok(()) => {}
            Err(error @ Error::Message { .. }) => tracing::debug!(%error, "rejected a message"),
            Err(error) => {
                if !self.mailbox.has_stopped.load(Ordering::Acquire) {
                    let cause = self.replica.replica().db().check_running();
                    let has_panicked = matches!(cause, Err(StorageError::ApplyPanicked { .. }));
                    self.mailbox.has_panicked.store(has_panicked, Ordering::Release);
                    self.mailbox.has_stopped.store(true, Ordering::Release);
                    tracing::error!(%error, group = self.site.group.0, "the replica has stopped and must be reopened");
                    stopped_by = Some(error);
                }
            }
        }
        if is_map {
            lock(&self.mailbox.status).1 = self.replica.nodes().clone();
        }
        self.perform_effects();
        if let Some(error) = stopped_by {
            self.announce_leadership(None);
            self.release_callers(&error);
        }
    }

    /// Fails the reads and writes that a stopped replica will never finish, so that their callers do
    /// not have to wait for a timeout.
    fn release_callers(&mut self, error: &Error) {
        for responder in std::mem::take(&mut self.responders).into_values().flatten() {
            let _ = responder.send(Err(Refusal::Stopped));
        }
        let reason = error.to_string();
        self.replica.replica().db().stop(StorageError::Stopped { reason });
    }

    fn perform_effects(&mut self) {
        let mut effects = std::mem::take(&mut self.effects);
        for change in effects.map_changes.drain(..) {
            self.site.network.control().step(ControlInput::Suggest(change));
        }
        if let Some(task) = effects.apply.take() {
            // If the apply thread has panicked, dropping the task stops the replica.
            let _ = self.tasks.send(task);
        }
        let unsent: Vec<u64> = effects
            .messages
            .drain(..)
            .filter_map(|(to, message)| self.send(to, &message))
            .collect();
        for outcome in effects.outcomes.drain(..) {
            if let Outcome::RoleChanged { role, term, leader } = outcome {
                let (group, leader) = (self.site.group.0, leader.map(|id| NodeId::hosting(id).0));
                // One line for each election is enough. The other replicas would add several each.
                if role == Role::Leader {
                    tracing::info!(?role, term = term.0, leader, group, "new role");
                } else {
                    tracing::debug!(?role, term = term.0, leader, group, "new role");
                }
                lock(&self.mailbox.status).0 = Arc::new(self.replica.replica().status());
                self.announce_leadership((role == Role::Leader).then_some(term));
            }
        }
        // A reader that is released below must already see the leader's clock.
        let offset_ms = self.replica.clock_offset_ms().unwrap_or(OWN_CLOCK);
        if self.mailbox.clock_offset_ms.load(Ordering::Relaxed) != offset_ms {
            self.mailbox.clock_offset_ms.store(offset_ms, Ordering::Release);
        }
        for (token, result) in effects.results.drain(..) {
            for responder in self.responders.remove(&token).unwrap_or_default() {
                let _ = responder.send(result.clone());
            }
        }
        for (token, copies) in effects.copies.drain(..) {
            if let Some(responder) = self.copies.remove(&token) {
                let _ = responder.send(copies);
            }
        }
        if std::mem::take(&mut effects.is_disk_full) {
            self.health.report_disk_full();
        }
        self.effects = effects;
        unsent.into_iter().for_each(|id| self.step(Input::NotSent(id)));
    }

    /// Queues a message. Returns the id of a forwarded proposal that could not be queued; all other
    /// messages may be lost without notice.
    fn send(&mut self, to: NodeId, message: &PeerMessage) -> Option<u64> {
        let (peers, append) = (self.site.network.peers(), large_append(message));
        // Raft repeats an unanswered append after every heartbeat, which would fill a slow link with
        // copies.
        let last = self.large_appends.get(&to);
        if last.is_some_and(|(last, end)| Some(*last) == append && peers.is_sending(to, *end)) {
            return None;
        }
        let bytes = message.encode(self.site.group);
        let len = u64::try_from(bytes.len()).expect("a length fits 64 bits");
        let frame = match message {
            _ if message.is_urgent() => Frame::Urgent(bytes),
            PeerMessage::ForwardReply { .. } => Frame::Reply(bytes),
            _ => Frame::Data(bytes),
        };
        let is_queued = peers.send(to, frame);
        self.bytes_sent += if is_queued { len } else { 0 };
        match (is_queued, message, append) {
            (false, PeerMessage::Forward { id, .. }, _) => return Some(*id),
            (true, _, Some(append)) => {
                self.large_appends.insert(to, (append, peers.queue_end(to)));
            }
            _ => {}
        }
        None
    }

    /// Tells all nodes, through the heartbeats, in which term this replica leads, if it does.
    fn announce_leadership(&self, term: Option<Term>) {
        self.site.network.control().step(ControlInput::Leading(self.site.group, term));
    }

    /// Transfers leadership, so that the cluster need not wait for an election timeout.
    fn shut_down(&mut self, election_timeout: Duration) {
        let deadline = Instant::now() + TRANSFER_TIMEOUT_MIN.max(2 * election_timeout);
        // Followers keep forwarding until they hear of the new leader. A former leader stays to
        // refuse those writes, because their outcome would otherwise be unknown for a while.
        let linger =
            if self.replica.is_leader() { 2 * election_timeout / 3 } else { Duration::ZERO };
        let (mut has_asked, mut idle_since) = (false, None);
        while Instant::now() < deadline && !self.mailbox.has_stopped.load(Ordering::Acquire) {
            if self.replica.is_leader() {
                let status = self.replica.replica().status();
                if status.peers.is_empty() && !self.replica.has_pending_proposals() {
                    break;
                }
                if !has_asked && status.successor().is_some() {
                    has_asked = true;
                    self.step_down();
                }
            } else if !self.replica.has_pending_proposals()
                && idle_since.get_or_insert_with(Instant::now).elapsed() >= linger
            {
                break;
            }
            self.round();
        }
        self.replica.abandon_requests(&mut self.effects);
        self.perform_effects();
    }
}

/// Identifies `message` if it is an append that is sent in pieces.
fn large_append(message: &PeerMessage) -> Option<AppendId> {
    let PeerMessage::Raft(envelope) = message else { return None };
    let Body::Append { previous, previous_term, entries, .. } = &envelope.message.body else {
        return None;
    };
    let len = entries.iter().map(|entry| entry.len()).sum();
    (len > PIECE_LEN).then_some((*previous, *previous_term, len))
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.announce_leadership(None);
        if std::thread::panicking() {
            self.mailbox.has_stopped.store(true, Ordering::Release);
        }
    }
}
