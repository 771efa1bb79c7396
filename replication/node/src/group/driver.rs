//! Steps a [`GroupMember`] and carries out its effects.
//!
//! ```text
//! callers ---- proposals, queries --+                       +--> transport: messages
//! transport -- messages ------------+--> pass ---> member -+--> callers: answers, status
//! log -------- durable moved -------+      ^                +--> apply thread: long tasks
//! workers ---- results -------------+    ticks              +--> disk worker: votes, snapshots
//! ```
//!
//! The member is a state machine without threads or sockets: each *step* takes one input and
//! returns effects, such as messages to send. A *pass* is a series of steps that ends with
//! `Input::Flush` or `Input::Tick`. The member holds proposals and replies back until then, so that
//! it can handle them as one batch.
//!
//! The [`Runner`](super::runner::Runner) decides which thread runs a pass. There are three kinds:
//!
//! | pass | thread | inputs |
//! |---|---|---|
//! | busy | the driver's own | the queued requests, and a tick if one is due |
//! | brief | the thread that has the input | one short input |
//! | idle | one that all idle drivers share | heartbeats, and the ticks since the last pass |
//!
//! Four limits keep a pass from delaying heartbeats. It never waits for the disk, it takes requests
//! for at most one tick, each step appends a bounded number of bytes, and slow commands and large
//! entries are applied on another thread.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_disk::blocking;
use strandline_replication::MemberRole;
use strandline_replication::cluster::ControlInput;
use strandline_replication::group::{
    Copies, Effects, GroupId, GroupMember, Input, ModeStatus, NodeFacts, NodeId, Now, PeerMessage,
    Refusal,
};
use strandline_replication::{
    ApplyTask, Body, Error, Event, Index, Outcome, Participation, Role, Status, Term,
};
use tokio::sync::oneshot;

use super::clocks::WrongClockLog;
use super::disk_worker::DiskWorker;
use super::problem_log::ProblemLog;
use super::worker::{LINGER, Worker};
use crate::group::network::Network;
use crate::group::network::mailbox::{Mailbox, NEVER_FRESH, Query, Request, Responder};
use crate::platform::channel::{self, Receiver, Sender};
use crate::platform::clock::{self, Instant};
use crate::sync::lock;
use crate::transport::link::{PIECE_LEN, ROUTINE_LEN_MAX};
use crate::transport::{Frame, FrameKind, Peers, Stripe};
use crate::{GroupOptions, StorageError, TICK, memory};

/// The most ticks in one idle pass. It equals the shortest interval between heartbeats, in ticks.
const IDLE_TICKS: u32 = 3;

/// The most bytes that a proposal, a message or an apply task may have to be handled in a brief
/// pass.
pub(super) const BRIEF_LEN_MAX: usize = 32 << 10;

/// A follower needs old log entries only if it is elected later. It therefore retains at most
/// `log_share / FOLLOWER_LOG_DIVISOR` bytes, where `log_share` is what the disk reserve allows one
/// log. On a nearly full disk, the rest of the space is needed to move data to other nodes.
const FOLLOWER_LOG_DIVISOR: u64 = 4;

/// The most requests in one pass, so that a flooded replica still gets its ticks.
const PASS_REQUESTS_MAX: usize = 4096;

/// The interval at which a leader with a limit on free memory measures it.
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Identifies an append message: the index and term of the preceding entry, and the bytes of its
/// entries.
type AppendId = (Index, Term, usize);

/// The workers that write the log, apply entries and run disk tasks for a driver.
pub(super) struct Workers {
    pub(super) commit: Vec<Worker>,
    pub(super) apply: Worker,
    pub(super) disk: DiskWorker,
}

/// Owns one replica, and connects it to the transport, the callers and the worker threads.
pub(super) struct Driver {
    member: GroupMember,
    group: GroupId,
    network: Arc<Network>,
    /// The bytes of log that all replicas of the node together may retain for lagging peers.
    retention_bytes_max: u64,
    /// Sends on the group's *stripe*: the one of several connections to each peer that it uses.
    peers: Peers,
    mailbox: Arc<Mailbox>,
    requests: Receiver<Request>,
    tasks: Sender<ApplyTask>,
    workers: Arc<Workers>,
    /// Whether the commit workers have been woken and not dismissed since.
    is_committing: bool,
    /// Set during an idle pass. Messages are then queued but not flushed (*corked*), so that the
    /// heartbeats of all idle groups leave in one write.
    is_corked: bool,
    /// The peers for which this pass has queued messages.
    unflushed: Vec<NodeId>,
    /// Committed entries that are ready to be applied, and have not been given to a thread yet.
    task: Option<ApplyTask>,
    problem_log: ProblemLog,
    /// The system's free memory, and when to measure it again. It is `None` without a limit.
    free_memory: Option<(Option<u64>, Instant)>,
    /// The last tick that found work other than heartbeats.
    busy_at: Instant,
    /// Whether [`Request::Stop`] has arrived.
    must_stop: bool,
    /// The log's first index, the replica's participation, and whether the replica had stopped, as
    /// of the last tick. Waiting callers are woken when one of them changes.
    announced: Option<(Index, Participation, bool)>,
    next_tick: Instant,
    /// The last token that was issued. A token matches a result of the member to its caller.
    last_token: u64,
    /// The linearizable reads of this pass. They share one read index.
    new_reads: Vec<Responder>,
    /// The callers that wait for reads and commands, by token.
    responders: BTreeMap<u64, Vec<Responder>>,
    /// The callers that have asked which nodes have an entry on disk, by token.
    copies: BTreeMap<u64, oneshot::Sender<Option<Copies>>>,
    /// The last large append to each peer, and where it ends in the peer's queue.
    large_appends: BTreeMap<NodeId, (AppendId, usize)>,
    wrong_clocks: WrongClockLog,
    /// Whether this replica has been elected, and has yet to commit an entry of its term.
    is_new_leader: bool,
    bytes_sent: u64,
    effects: Effects,
    /// Disconnects when the driver has ended. It is the last field, so it is dropped last.
    _alive: Sender<()>,
}

impl Driver {
    /// Returns the driver, and a channel that disconnects when it has ended.
    pub(super) fn new(
        member: GroupMember,
        network: Arc<Network>,
        mailbox: Arc<Mailbox>,
        requests: Receiver<Request>,
        tasks: Sender<ApplyTask>,
        workers: Arc<Workers>,
        options: &GroupOptions,
    ) -> (Self, Receiver<()>) {
        let status = member.replica().status();
        if status.is_log_corrupt {
            tracing::warn!(
                corrupt = status.corrupt,
                "this node's log has corrupt entries that are not in any table; it will not vote \
                 or lead until its peers have repaired them"
            );
        }

        let (alive, ended) = channel::bounded(1);
        let driver = Self {
            member,
            group: options.db.group,
            peers: network.peers.on_stripe(Stripe::of(options.db.group)),
            network,
            retention_bytes_max: options.retention_bytes_max,
            mailbox,
            requests,
            tasks,
            workers,
            is_committing: false,
            is_corked: false,
            unflushed: Vec::new(),
            task: None,
            problem_log: ProblemLog::default(),
            free_memory: (options.memory_free_min > 0).then(|| (None, Instant::now())),
            busy_at: Instant::now(),
            must_stop: false,
            announced: None,
            next_tick: Instant::now() + TICK,
            last_token: 0,
            new_reads: Vec::new(),
            responders: BTreeMap::new(),
            copies: BTreeMap::new(),
            large_appends: BTreeMap::new(),
            wrong_clocks: WrongClockLog::default(),
            is_new_leader: false,
            bytes_sent: 0,
            effects: Effects::default(),
            _alive: alive,
        };
        (driver, ended)
    }

    /// Runs a pass on the driver's own thread, and returns when the next one is due at the latest.
    pub(super) fn busy_pass(&mut self) -> Instant {
        self.pass(self.requests.try_recv().ok());
        if !self.requests.is_empty() {
            return Instant::now();
        }

        let Some(due_us) = self.member.flush_due_us() else { return self.next_tick };
        let left = Duration::from_micros(due_us.saturating_sub(clock::steady_us()));
        self.next_tick.min(Instant::now() + left)
    }

    /// Releases the commit workers, when the driver leaves its own thread.
    pub(super) fn become_idle(&mut self) {
        if std::mem::take(&mut self.is_committing) {
            self.member.replica().engine().log().dismiss_leaders();
        }
    }

    /// Runs a pass on the thread that all idle drivers share, so it must not block. If the pass
    /// finds real work, the driver gets its own thread again.
    pub(super) fn idle_pass(&mut self) {
        self.is_corked = true;

        // Make up for the missed ticks before handling the queued messages. A heartbeat can start a
        // lease, during which this replica must not vote for a number of ticks. Ticks for time that
        // had passed before the heartbeat would end that promise too early.
        for _ in 0..missed_ticks(self.next_tick.elapsed()) {
            self.step(Input::Tick);
        }
        self.pass(self.requests.try_recv().ok());

        self.is_corked = false;
        self.network.flush_after_idle_passes();

        if !self.is_idle() {
            self.mailbox.runner.wake();
        }
    }

    /// Whether the driver has had nothing but heartbeats for `LINGER`, and can give up its thread.
    pub(super) fn is_idle(&self) -> bool {
        !self.must_stop
            && self.next_tick > self.busy_at + LINGER
            && !self.mailbox.has_work.load(Ordering::Acquire)
    }

    pub(super) fn must_stop(&self) -> bool {
        self.must_stop
    }

    /// Whether `input` may be handled in a [brief pass](Self::brief_pass). That requires an empty
    /// queue, because the input would otherwise overtake earlier requests.
    pub(super) fn is_brief(&self, input: &Input) -> bool {
        self.requests.is_empty() && self.member.is_brief(input)
    }

    /// Runs a pass for one input on a thread that must not block. It never ticks.
    pub(super) fn brief_pass(&mut self, input: Input) {
        assert!(!self.is_corked, "nothing would flush the messages of this pass");
        // Applying entries runs the application's code. Proposals and reads arrive on a client's
        // thread, which may hold locks that this code needs, so they must not apply anything here.
        let may_apply = matches!(input, Input::Received(..) | Input::Flush);

        self.handle(Request::Step(input));
        self.step(Input::Flush);
        self.end_pass(may_apply);
    }

    /// Like [`brief_pass`](Self::brief_pass), for proposals. Returns true if they have only been
    /// queued for the executor. The caller must then release the driver and run the executor. Even
    /// a simple command can read a large value, and holding the driver for that long would delay
    /// heartbeats.
    pub(super) fn brief_proposal(&mut self, proposals: Input) -> bool {
        let executes = self.member.is_executing();
        if executes {
            self.step(proposals);
            self.flush_peers();
        } else {
            self.brief_pass(proposals);
        }
        executes
    }

    /// Handles `next` and the requests that are queued behind it, and ticks if that is due.
    fn pass(&mut self, mut next: Option<Request>) {
        let began = Instant::now();
        let mut handled = 0;
        while let Some(request) = next.take() {
            self.handle(request);
            // Start a long apply task now, so that it runs in parallel with the rest of the pass.
            if self.task.as_ref().is_some_and(|task| !self.is_brief_task(task)) {
                self.hand_over_task();
            }

            handled += 1;
            if handled < PASS_REQUESTS_MAX && began.elapsed() < TICK {
                next = self.requests.try_recv().ok();
            }
        }

        // Ask for the read index only after the last of these reads has arrived. An earlier index
        // could miss a write that was acknowledged before that read began.
        if !self.new_reads.is_empty() {
            let reads = std::mem::take(&mut self.new_reads);
            let token = self.register(reads);
            self.step(Input::Read { token });
        }

        let now = Instant::now();
        if now >= self.next_tick {
            self.tick(now)
        } else {
            self.step(Input::Flush)
        }
        self.end_pass(true);
    }

    /// Applies committed entries, sends the queued messages, and starts writing the log. With
    /// `may_apply`, short apply tasks run on this thread. All others go to the apply worker.
    fn end_pass(&mut self, may_apply: bool) {
        assert!(self.new_reads.is_empty(), "each read has asked for a read index in its pass");
        while may_apply && self.task.as_ref().is_some_and(|task| self.is_brief_task(task)) {
            // A follower sends its messages first, because the leader is waiting for them. A leader
            // applies first, because its clients are waiting for their replies.
            if !self.member.is_leader() {
                self.flush_peers();
            }

            let task = self.task.take().expect("it was just examined");
            self.step(Input::Applied(task.run()));
            self.step(Input::Flush);
        }
        self.hand_over_task();
        self.flush_peers();

        self.mailbox
            .fresh_us
            .store(self.member.fresh_us().unwrap_or(NEVER_FRESH), Ordering::Release);
        self.start_committing();
    }

    /// Whether an apply task only stores a few rows.
    fn is_brief_task(&self, task: &ApplyTask) -> bool {
        task.unapplied_len().is_some_and(|len| len <= BRIEF_LEN_MAX as u64)
            && self.member.shared().only_stores(task)
    }

    fn hand_over_task(&mut self) {
        if let Some(task) = self.task.take() {
            // If the apply worker has panicked, dropping the task stops the replica.
            let _ = self.tasks.send(task);
            self.workers.apply.wake();
        }
    }

    fn flush_peers(&mut self) {
        for peer in self.unflushed.drain(..).filter(|_| !self.is_corked) {
            self.peers.flush_to(peer);
        }
    }

    /// Wakes the commit workers if the log has entries that are not durable. They are also woken
    /// when the replica has stopped, because they report a failure of the log to the engine.
    fn start_committing(&mut self) {
        if self.is_committing {
            return;
        }

        let log = self.member.replica().engine().log();
        if log.last() > log.durable() || self.mailbox.has_stopped.load(Ordering::Acquire) {
            self.is_committing = true;
            self.busy_at = Instant::now();
            for worker in &self.workers.commit {
                worker.wake();
            }
        }
    }

    /// Returns the bytes of log that this replica may retain for lagging peers.
    ///
    /// ```text
    /// share                = retention_bytes_max / open replicas on this node
    /// a voter that follows = min(share, log_share / FOLLOWER_LOG_DIVISOR)
    /// any other replica    = share
    /// ```
    ///
    /// With 1 GiB and four replicas, the share is 256 MiB. If the disk reserve allows a log only
    /// 400 MiB, a follower retains 100 MiB.
    fn retention_share(&self) -> u64 {
        let share = self.retention_bytes_max / self.network.mailboxes.count().max(1) as u64;
        let reserve = self.member.replica().engine().reserve();
        let scarce = reserve.map_or(share, |reserve| reserve.log_share() / FOLLOWER_LOG_DIVISOR);
        if scarce >= share || self.member.followed().is_none() {
            return share;
        }

        // A witness keeps its full share. It has no data for a snapshot, so its log is the only way
        // in which it can help a peer to catch up.
        let status = lock(&self.mailbox.status).0.clone();
        let own = status.membership.get(status.id);
        if own.is_some_and(|own| own.role == MemberRole::Voter) { scarce } else { share }
    }

    /// Advances the replica's logical time, and publishes its status.
    fn tick(&mut self, now: Instant) {
        // Count from now, and not from when this tick was due. Leases assume that n ticks take at
        // least `n * TICK`, which catching up after a delay would break.
        assert!(now >= self.next_tick, "an early tick would shorten the promise not to vote");
        self.next_tick = now + TICK;

        let age_us_max = self.mailbox.wanted_age.take_us();
        if let Some(age_us_max) = age_us_max {
            self.step(Input::Replica(Event::KeepFresh { age_us_max }));
        }
        self.member.set_retention_bytes_max(self.retention_share());
        let facts = self.node_facts(now);
        self.member.report(facts);
        if let Some(leader) = self.member.followed()
            && !self.peers.is_connected(leader)
        {
            self.step(Input::Unconnected(leader));
        }
        self.step(Input::Tick);

        // Forget the callers that have timed out. The answer to their question may never come.
        self.copies.retain(|_, responder| !responder.is_closed());
        let status = self.member.replica().status();
        self.problem_log.log_changes(&status);
        self.wrong_clocks.update(self.group, &self.member);

        let has_work = self.mailbox.has_work.swap(false, Ordering::AcqRel);
        let has_stopped = self.mailbox.has_stopped.load(Ordering::Acquire);
        if has_work || has_stopped || age_us_max.is_some() || !is_settled(&status) {
            self.busy_at = now;
        }

        self.publish_mode();
        let current = (status.first, status.participation, has_stopped);
        *lock(&self.mailbox.status) = (Arc::new(status), self.member.nodes().clone());

        // Applying entries wakes the readers of the log, but these changes apply none. A reader
        // would otherwise keep waiting for entries that a snapshot has replaced, or that a stopped
        // or removed replica will never get.
        if self.announced.replace(current) != Some(current) {
            self.mailbox.progress.notify_waiters();
            self.mailbox.role_change.notify_waiters();
        }
    }

    /// Collects the facts that the member needs in its present state.
    fn node_facts(&mut self, now: Instant) -> NodeFacts {
        let mut facts =
            NodeFacts { round_trips: self.network.control.round_trips(), ..<_>::default() };
        let status = lock(&self.mailbox.status).0.clone();
        let peers = || status.peers.iter().map(|peer| NodeId::hosting(peer.id));

        if self.member.has_writes_in_flight() {
            let nodes = peers().chain(self.member.followed());
            facts.send_queues = nodes.map(|node| (node, self.peers.send_queue(node))).collect();
        }

        if self.member.is_leader() {
            // The failure detector uses the first stripe, and not that of this group.
            facts.is_unheard = !peers().any(|node| self.network.peers.is_connected(node));
            if self.free_memory.is_some_and(|(_, due)| now >= due) {
                self.free_memory = Some((memory::recently_left(), now + MEMORY_CHECK_INTERVAL));
            }
            facts.free_memory = self.free_memory.and_then(|(free, _)| free);
        }
        facts
    }

    /// Publishes the parts of the status that depend on the cluster map.
    fn publish_mode(&self) {
        let status = ModeStatus { bytes_sent: self.bytes_sent, ..self.member.mode_status() };
        *lock(&self.mailbox.mode) = status;
        self.mailbox.is_leaving.store(self.member.is_leaving(), Ordering::Relaxed);
    }

    /// Returns a new token, under which `responders` wait for a result of the member.
    fn register(&mut self, responders: Vec<Responder>) -> u64 {
        self.last_token += 1;
        self.responders.insert(self.last_token, responders);
        self.last_token
    }

    fn handle(&mut self, request: Request) {
        match request {
            // A new map can shrink the in-sync set, and so commit writes that were waiting. Publish
            // the status now, or a client could get its reply and still see the old set.
            Request::Step(input @ Input::Map(_)) => {
                self.step(input);
                self.publish_mode();
            }
            // The end of the pass flushes the replica.
            Request::Step(Input::Flush) => {}
            Request::Step(input) => {
                // The queued append is lost with the connection, so its repetition must be sent.
                if let Input::Disconnected(peer) = &input {
                    self.large_appends.remove(peer);
                }
                self.step(input);
            }
            Request::Received(input, cost) => {
                let queued = self.mailbox.frame_bytes.fetch_sub(cost, Ordering::Relaxed);
                assert!(queued >= cost, "a frame is counted before it is queued");
                self.step(input);
            }
            Request::Query(query) => {
                let queued = self.mailbox.queries.fetch_sub(1, Ordering::Relaxed);
                assert!(queued > 0, "a query is counted before it is queued");
                self.query(query);
            }
            Request::Stop => self.must_stop = true,
        }
    }

    /// Like [`brief_pass`](Self::brief_pass), for a linearizable read.
    pub(super) fn brief_read(&mut self, responder: Responder) {
        let token = self.register(vec![responder]);
        self.brief_pass(Input::Read { token });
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
            Query::Compare(point, responder) => {
                let _ = responder.send(self.member.replica().compare(point));
            }
        }
    }

    /// Passes one input to the member, and carries out the effects. An invalid message from a peer
    /// is dropped. Any other error stops the replica until it resumes or is reopened.
    fn step(&mut self, input: Input) {
        let now = Now { wall_ms: clock::now_ms(), steady_us: clock::steady_us() };
        let is_map = matches!(input, Input::Map(_));

        let mut stopped_by = None;
        let stepped = self.member.step(input, now, &mut self.effects);
        let is_resuming = self.member.replica().is_resuming();
        let was_resuming = self.mailbox.is_resuming.load(Ordering::Acquire);
        match stepped {
            Ok(()) => {}
            Err(error @ Error::Message { .. }) => tracing::debug!(%error, "rejected a message"),
            Err(error) => {
                // The node is fenced before the replica counts as stopped, so nothing reopens it.
                if let Error::Diverged(conflict) = error {
                    self.network.control.fence_diverged(conflict);
                }
                if !self.mailbox.has_stopped.load(Ordering::Acquire) || was_resuming && !is_resuming
                {
                    self.note_stop(&error, is_resuming);
                    stopped_by = Some(error);
                }
            }
        }
        if was_resuming && !self.member.replica().has_stopped() {
            self.note_resumption();
        }
        if is_map {
            lock(&self.mailbox.status).1 = self.member.nodes().clone();
        }
        self.perform_effects();
        if let Some(error) = stopped_by {
            self.announce_leadership(None);
            self.release_callers(&error, is_resuming);
        }
    }

    fn note_stop(&self, error: &Error, is_resuming: bool) {
        let cause = self.member.replica().engine().check_running();
        let has_panicked = matches!(cause, Err(StorageError::ApplyPanicked { .. }));
        // Stored before `has_stopped`. The host thread reopens a stopped replica unless it has
        // panicked, so it must never see only `has_stopped` after a panic.
        self.mailbox.has_panicked.store(has_panicked, Ordering::Release);
        self.mailbox.is_resuming.store(is_resuming, Ordering::Release);
        self.mailbox.has_stopped.store(true, Ordering::Release);

        let group = self.group.0;
        if is_resuming {
            tracing::error!(%error, group, "the replica has stopped, and will try to resume");
        } else if !matches!(error, Error::Diverged(_)) {
            tracing::error!(%error, group, "the replica has stopped and must be reopened");
        }
    }

    fn note_resumption(&mut self) {
        tracing::info!(group = self.group.0, "the replica has resumed");
        self.mailbox.has_stopped.store(false, Ordering::Release);
        self.mailbox.is_resuming.store(false, Ordering::Release);

        // The commit workers have returned if the WAL had failed, and must be woken again.
        self.become_idle();
    }

    /// Fails the reads and writes that a stopped replica will never finish, so that their callers
    /// do not have to wait for a timeout.
    fn release_callers(&mut self, error: &Error, is_resuming: bool) {
        for responder in std::mem::take(&mut self.responders).into_values().flatten() {
            let _ = responder.send(Err(Refusal::Stopped));
        }

        // A replica that resumes releases its writers itself, and needs its engine.
        if !is_resuming {
            let reason = error.to_string();
            self.member.replica().engine().stop(StorageError::Stopped { reason });
            self.mailbox.progress.notify_waiters();
            self.mailbox.role_change.notify_waiters();
        }
    }

    fn perform_effects(&mut self) {
        // This precedes all replies, so that a writer finds the leader established.
        if self.is_new_leader && self.member.replica().has_committed_in_term() {
            self.is_new_leader = false;
            lock(&self.mailbox.status).0 = Arc::new(self.member.replica().status());
            self.mailbox.role_change.notify_waiters();
        }

        let mut effects = std::mem::take(&mut self.effects);
        for change in effects.map_changes.drain(..) {
            self.network.control.step(ControlInput::Suggest(change));
        }

        if let Some(task) = effects.apply.take() {
            assert!(self.task.replace(task).is_none(), "a replica has one task in flight");
        }
        for task in effects.disk_tasks.drain(..) {
            self.workers.disk.submit(task);
        }

        let is_urgent = effects.messages.iter().any(|(_, message)| message.is_urgent());
        let mut unsent = Vec::new();
        for (to, message) in effects.messages.drain(..) {
            unsent.extend(self.send(to, message));
        }
        // Send heartbeats and votes now, because the rest of this pass may take a whole tick.
        if is_urgent {
            self.flush_peers();
        }

        for outcome in effects.outcomes.drain(..) {
            if let Outcome::RoleChanged { role, term, leader } = outcome {
                let group = self.group.0;
                let leader = leader.map(|id| NodeId::hosting(id).0);
                // One line for each election is enough. The other replicas would add several each.
                if role == Role::Leader {
                    tracing::info!(?role, term = term.0, leader, group, "new role");
                } else {
                    tracing::debug!(?role, term = term.0, leader, group, "new role");
                }
                lock(&self.mailbox.status).0 = Arc::new(self.member.replica().status());
                self.mailbox.role_change.notify_waiters();
                self.is_new_leader = role == Role::Leader;
                self.announce_leadership((role == Role::Leader).then_some(term));
            }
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

        if let Some(peer) = effects.redial.take() {
            self.peers.redial(peer);
        }
        if std::mem::take(&mut effects.has_missed_broadcast)
            && let Some(hook) = self.mailbox.on_missed_broadcast.get()
        {
            hook();
        }
        if let Some((_, reason)) = effects.transfer.take().filter(|(_, reason)| reason.is_fault()) {
            tracing::warn!("this node is transferring leadership, because {reason}");
        }

        // Put the buffers back before the nested steps below, whose effects go into them.
        self.effects = effects;
        // These forwarded proposals never left this node, so the member knows that the leader has
        // not executed them.
        for id in unsent {
            self.step(Input::NotSent(id));
        }
    }

    /// Queues a message. Returns the id of a forwarded proposal that could not be queued; all other
    /// messages may be lost without notice.
    fn send(&mut self, to: NodeId, mut message: PeerMessage) -> Option<u64> {
        let append = large_append(&message);
        let mut peers = &self.peers;
        // Raft repeats an unanswered append after every heartbeat. Drop the repetition of a large
        // one while the original is still being sent, or the copies would fill a slow link.
        let last = self.large_appends.get(&to);
        if last.is_some_and(|(last, end)| Some(*last) == append && peers.is_sending(to, *end)) {
            return None;
        }

        let kind = match &message {
            _ if message.is_urgent() => FrameKind::Urgent,
            PeerMessage::ForwardReply { .. } => FrameKind::Reply,
            _ => FrameKind::Data,
        };

        let (leading, end) = message.encode_without_copying(self.group);
        let mut frame = Frame::of_buffers(kind, leading, end);
        let len = u64::try_from(frame.len()).expect("a length fits 64 bits");

        // The heartbeats of all idle groups are bundled into one frame. They must therefore all use
        // one connection, that of the first stripe, and not their groups' own stripes.
        let is_routine = self.is_corked && kind == FrameKind::Urgent && message.is_routine();
        if is_routine && frame.len() <= ROUTINE_LEN_MAX && self.network.peers.is_connected(to) {
            frame.kind = FrameKind::Routine;
            peers = &self.network.peers;
        }

        let is_queued = peers.send_corked(to, frame);
        if !self.unflushed.contains(&to) {
            self.unflushed.push(to);
        }
        self.bytes_sent += if is_queued { len } else { 0 };
        match (is_queued, &message, append) {
            (false, PeerMessage::Forward { id, .. }, _) => return Some(*id),
            (true, _, Some(append)) => {
                self.large_appends.insert(to, (append, peers.queue_end(to)));
            }
            _ => {}
        }
        None
    }

    /// Tells all nodes, through the failure detector's heartbeats, in which term this replica
    /// leads. `None` means that it does not lead.
    fn announce_leadership(&self, term: Option<Term>) {
        self.network.control.step(ControlInput::Leading(self.group, term));
    }

    /// Shuts the replica down. It keeps running passes until the member has transferred leadership
    /// and finished its proposals, or has run out of time. The cluster then need not wait for an
    /// election timeout.
    pub(super) fn shut_down(mut self) {
        let _keeps_time = blocking::forbid();
        self.step(Input::Stop);
        self.pass(self.requests.try_recv().ok());
        while !self.member.may_close() && !self.mailbox.has_stopped.load(Ordering::Acquire) {
            self.pass(self.requests.recv_deadline(self.next_tick).ok());
        }

        // Answer the requests that are left, so that their callers need not wait for a timeout.
        self.member.abandon_requests(&mut self.effects);
        self.perform_effects();
        self.flush_peers();
    }
}

/// Returns how many ticks an idle pass runs in addition to its own tick, which is late by `delay`:
///
/// ```text
/// missed ticks = min(delay / TICK, IDLE_TICKS - 1), rounded down
/// ```
///
/// Idle passes are 32 ms apart, so the tick is normally 22 ms late, and the result is 2. Without
/// the limit, a process that was paused would run a whole election timeout at once, before it has
/// read its leader's heartbeats.
fn missed_ticks(delay: Duration) -> usize {
    (1..IDLE_TICKS).take_while(|ticks| TICK * *ticks <= delay).count()
}

/// Whether a replica has nothing to do but to exchange heartbeats.
fn is_settled(status: &Status) -> bool {
    status.leader.is_some()
        && status.last == status.durable
        && status.last == status.applied
        && status.corrupt == 0
        && status.state_corruption.is_none()
        && status.receiving.is_none()
}

/// Identifies `message` if it is an append so large that the transport splits it into pieces.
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
        // A panic bypasses the handling of errors in `step`, and the replica would seem to be
        // running.
        if std::thread::panicking() {
            self.mailbox.is_resuming.store(false, Ordering::Release);
            self.mailbox.has_stopped.store(true, Ordering::Release);
            self.mailbox.role_change.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::group::runner::IDLE_PERIOD;

    #[test]
    fn an_idle_pass_makes_up_only_for_ticks_that_are_due_and_not_for_a_pause() {
        let delays = [0, 9, 10, 19, 20, 5000].map(Duration::from_millis);
        assert_eq!(delays.map(missed_ticks), [0, 0, 1, 1, 2, 2]);
        assert_eq!(missed_ticks(IDLE_PERIOD - TICK) + 1, IDLE_TICKS as usize);
    }
}
