//! Executes requests once, on the leader, and logs their effects.
//!
//! A group whose [`Application`](super::Application) has an [`Executor`] does not log proposals. It
//! queues them, and the executor works through the queue in batches called *rounds*. The changes of
//! a round become one log entry. Once that is committed, every replica *installs* it, which means
//! that it applies the changes without executing the requests again. The next round starts while
//! earlier ones are still being replicated, and sees their uncommitted changes.
//!
//! With an `Executor::trigger`, this holds only from the first request of a term that needs the
//! executor. Earlier proposals are logged unchanged.
//!
//! ```text
//! submit --> queue --run--> Round --accept--> held --+-- its entry is installed ----+--> replies
//!              ^              |                      +-- or: leadership is confirmed +
//!              +---- Load ----+  a request that needs the disk
//! ```
//!
//! 1. `submit` queues a proposal.
//! 2. `run` executes queued proposals for up to 1 ms, and passes the `Round` to the driver. A
//!    proposal whose data is not in memory is *parked*: it leaves the queue until a `Load` has read
//!    the data on another thread.
//! 3. `accept` *holds* the replies of the round, and tells the driver to append its entry. If the
//!    round has changed nothing, it has no entry, and the driver confirms instead that this node is
//!    still the leader, as for a linearizable read.
//! 4. The round is *settled* once the outcome of step 3 is known, whether success or failure.
//! 5. Its replies are *released* to the proposers once it and all earlier rounds are settled.
//!
//! # Uncommitted changes
//!
//! These rules keep clients from seeing changes that are never committed. The labels refer to
//! `docs/internals/invariants.md`.
//!
//! - The executor runs only while this node leads, once an entry of its term is installed. Its
//!   rounds are appended only in that term (X2).
//! - If a round is not appended, all later ones are dropped too, because they have read its
//!   changes. The executor waits until the earlier ones are settled, and then starts again from the
//!   committed state (X3).
//! - Replies are released in the order of their rounds. A round without changes needs a
//!   confirmation that this node still led after the round had run (X5).
//!
//! If the executor stops in the middle of a proposal, no later round resumes it. The remaining
//! requests are refused as [`Refusal::Deferred`], and the proposer submits them again.
//!
//! # Special rounds
//!
//! A round that is too large for one entry first writes *parts*: entries with changes that stay
//! invisible until the round's final entry. Each part goes to the driver as a `Round` without
//! replies, so it counts toward the same memory limit. The round is *open* in the meantime.
//!
//! A round without changes can have a *broadcast*: bytes for every replica that are not logged,
//! such as pub/sub messages. The broadcast is sent when the round's replies are released. No round
//! starts until then, so no later entry overtakes it. A replica drops a broadcast that arrives
//! after a later one, as that of a deposed leader can.
//!
//! Instead of producing replies, an executor can *rewrite* a proposal into [one entry for each
//! request](Progress::entries). That proposal is a round by itself, and gets its replies from the
//! state machine when the entries are applied. The library does this to replace each user-defined
//! command by its result, while each request keeps its own log position.
//!
//! A round that has stalled (see `takeover`) is *abandoned*: its proposal is refused at once, and its
//! result is dropped if it ever ends.
//!
//! This module has no threads and reads no clock. A driver calls [`Execution::run`], on any thread.

pub(super) mod broadcasts;
mod executor;
pub(super) mod machine;
mod pipeline;
pub(super) mod round;
mod running;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use strandline_disk::blocking::ReadWatch;
use strandline_disk::canary;
use strandline_disk::sync::lock;
use strandline_engine::{Engine, Index};

pub use self::executor::{Executor, Listener, Progress, Work};
pub use self::pipeline::Round;
use self::pipeline::{
    Answered, HELD_LEN_MAX, Held, Pipeline, Queued, Released, Replies, complete, refuse,
};
pub use self::running::Load;
use self::running::{Running, end_round, is_disk_low};
use super::leadership::RunningRound;
use super::waiting::ExecutorQueue;
use super::{
    Completion, CompletionSink, ExecutorHealth, Failure, GroupTime, LogId, NodeId, Now,
    PeerMessage, Proposal, Refusal, Tag, Waiter,
};

/// The executor counts as busy once a round has run for this many microseconds. While it is busy,
/// proposers are told to keep waiting instead of timing out.
const BUSY_AFTER_US: u64 = super::waiting::SLOW_AFTER_US;

/// Queued proposals are refused once a round has run for this many microseconds. It is the default
/// of `busy-reply-threshold` in Redis.
const REFUSE_AFTER_US: u64 = 5_000_000;

/// An entry of this many bytes makes the executor count as busy while it is installed, but for no
/// longer than [`INSTALL_US_MAX`], so that proposers still notice a hung disk.
const SLOW_ENTRY_LEN: usize = 1 << 20;
const INSTALL_US_MAX: u64 = 60_000_000;

/// A value that `Pipeline::generation` never reaches.
const INVALID_GENERATION: u64 = u64::MAX;

/// The driver's next step for a round that was accepted.
#[derive(Debug)]
pub enum Accepted {
    /// Append `entries` and register `waiter` for them, or else fail `waiter`.
    Append {
        /// The entries.
        entries: Vec<Vec<u8>>,
        /// The index of the committed state that the round has read.
        base: Index,
        /// Rounds with the same generation have read the changes of the earlier ones among them.
        generation: u64,
        /// Releases the replies of the round.
        waiter: Waiter,
    },
    /// Confirm that this node leads, and call [`Execution::confirm`] with this serial number.
    Confirm(u64),
}

/// The queue, the executor and the held replies of one group.
pub struct Execution {
    /// Locked from the start of a round until `emit` has received it, so the driver gets the rounds
    /// in order.
    executor: Mutex<Box<dyn Executor>>,
    pipeline: Mutex<Pipeline>,
    time: Arc<GroupTime>,
    listener: Listener,
    /// The term and the serial number of the last broadcast. Locked while the listener runs.
    last_broadcast: Mutex<(u64, u64)>,
    /// See [`Executor::patience_check`].
    is_patient: fn(&[u8]) -> bool,
    /// See `Executor::trigger`.
    trigger: Option<fn(&[u8]) -> bool>,
    /// See `Executor::health`.
    health: Option<Arc<ExecutorHealth>>,
    wake: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// When the leader's executor was last known to be busy, on the steady clock.
    busy_us: AtomicU64,
    /// Whether so many followers have a full disk that no quorum can accept more data.
    is_quorum_full: AtomicBool,
    reads: ReadWatch,
}

impl Execution {
    pub(super) fn new(executor: Box<dyn Executor>, time: Arc<GroupTime>) -> Self {
        Self {
            listener: executor.listener(),
            last_broadcast: Mutex::default(),
            is_patient: executor.patience_check(),
            trigger: executor.trigger(),
            health: executor.health(),
            executor: Mutex::new(executor),
            pipeline: Mutex::default(),
            time,
            wake: OnceLock::new(),
            busy_us: AtomicU64::new(0),
            is_quorum_full: AtomicBool::new(false),
            reads: ReadWatch::default(),
        }
    }

    /// See [`Executor::trigger`].
    pub fn trigger(&self) -> Option<fn(&[u8]) -> bool> {
        self.trigger
    }

    /// See [`Executor::health`].
    pub fn health(&self) -> Option<&Arc<ExecutorHealth>> {
        self.health.as_ref()
    }

    /// Whether a round occupies the executor.
    pub fn is_running(&self) -> bool {
        self.running().is_some()
    }

    /// Whether that round has stalled, and may never end.
    pub fn is_stalled(&self) -> bool {
        self.running().is_some_and(|round| round.is_abandoned)
    }

    pub(super) fn running(&self) -> Option<RunningRound> {
        lock(&self.pipeline).running
    }

    /// Notes that the round `serial` may be hung, if it is still running.
    pub(super) fn suspect(&self, serial: u64) {
        if let Some(round) = &mut lock(&self.pipeline).running {
            round.is_suspect |= round.serial == serial;
        }
    }

    /// Gives up the round `serial` and the queued proposals. Returns false if that round has ended.
    pub(super) fn abandon(&self, serial: u64) -> bool {
        let mut pipeline = lock(&self.pipeline);
        let Some(round) = pipeline.running.as_mut().filter(|round| round.serial == serial) else {
            return false;
        };
        round.is_abandoned = true;

        // A refusal promises that the proposal has no effect. The round must therefore be dropped,
        // even if it ends while this node still leads.
        if !canary!("group/abandoned-round-appended") {
            pipeline.drop_from(serial, &Refusal::NoLeader);
        }
        let waiter = pipeline.running_waiter.take();
        let queue = std::mem::take(&mut pipeline.queue);
        drop(pipeline);

        if let Some(waiter) = waiter {
            waiter.fail(Failure::Refused(Refusal::Stalled));
        }
        refuse(queue, &Refusal::NoLeader);
        true
    }

    /// Makes the executor start again from the committed state, because entries have been logged
    /// without it. No round with an entry may be outstanding.
    pub(super) fn invalidate(&self) {
        lock(&self.pipeline).generation += 1;
    }

    /// Sets the function that makes the driver call [`run`](Self::run). It must not block.
    pub fn set_waker(&self, wake: impl Fn() + Send + Sync + 'static) {
        let _ = self.wake.set(Box::new(wake));
    }

    /// Whether [`run`](Self::run) would start a round or free memory.
    pub fn is_runnable(&self) -> bool {
        let pipeline = lock(&self.pipeline);
        pipeline.runnable_term().is_some() || pipeline.can_free_memory()
    }

    /// Calls the waker if [`run`](Self::run) has something to do.
    pub fn wake(&self) {
        if let Some(wake) = self.wake.get()
            && self.is_runnable()
        {
            wake();
        }
    }

    /// Sets the term in which this node leads, or `None` if it does not. On a change, the proposals
    /// that are not in the log are refused for `reason`.
    pub fn lead(&self, term: Option<u64>, reason: &Refusal) {
        let mut pipeline = lock(&self.pipeline);
        if pipeline.term == term {
            return;
        }
        pipeline.term = term;
        pipeline.executor_has_work = false;
        pipeline.lost_nodes.clear();
        pipeline.parked.clear();
        if !canary!("group/round-appended-in-later-term") {
            pipeline.generation += 1;
        }
        pipeline.refusal = Some(reason.clone());

        // Rounds without an entry fail now, because a confirmation that arrives later would be that
        // of another leader. Rounds with an entry keep waiting, because the next leader may still
        // commit them.
        for held in pipeline.held.iter_mut().filter(|held| !held.has_entry) {
            held.outcome.get_or_insert(Err(Failure::Refused(reason.clone())));
        }
        let running_waiter = pipeline.running_waiter.take();
        let is_suspect = pipeline.running.is_some_and(|round| round.is_suspect);
        let queue = std::mem::take(&mut pipeline.queue);
        let released = pipeline.release();
        let can_free_memory = pipeline.can_free_memory();
        drop(pipeline);

        // The running round will be dropped, so its proposer need not wait until it ends. If it
        // seems to hang, the proposer must know, or it could go on to hang every node.
        if let Some(waiter) = running_waiter {
            waiter.fail(Failure::Refused(if is_suspect {
                Refusal::Stalled
            } else {
                reason.clone()
            }));
        }
        refuse(queue, reason);
        complete(released);
        if can_free_memory {
            self.wake();
        }
    }

    /// Notes that an entry of `term` is installed.
    pub(super) fn installed(&self, term: u64) {
        lock(&self.pipeline).installed_term = term;
        self.wake();
    }

    /// Notes that an entry of `len` bytes is being installed.
    pub(super) fn begin_install(&self, len: usize) {
        if len >= SLOW_ENTRY_LEN {
            lock(&self.pipeline).is_installing = true;
        }
    }

    /// Notes that no entry is being installed.
    pub(super) fn end_install(&self) {
        let mut pipeline = lock(&self.pipeline);
        pipeline.is_installing = false;
        pipeline.installing_since_us = None;
    }

    /// Passes a leader's broadcast to this replica's listener, unless a later one has arrived.
    pub(super) fn receive(&self, term: u64, serial: u64, broadcast: &[u8]) {
        let mut last = lock(&self.last_broadcast);
        if (term, serial) > *last || canary!("group/late-broadcast-delivered") {
            *last = (term, serial);
            (self.listener)(broadcast);
        }
    }

    /// Removes the broadcasts that must be sent to the followers, before any later entry.
    pub(super) fn take_outbox(&self) -> Vec<PeerMessage> {
        std::mem::take(&mut lock(&self.pipeline).outbox)
    }

    /// Queues a proposal, or refuses it unless this node leads in `term`. `origin` is the node that
    /// forwarded it. The caller must then call [`run`](Self::run) or [`wake`](Self::wake).
    pub fn submit(&self, proposal: Proposal, origin: Option<NodeId>, term: u64) {
        self.enqueue(Queued { proposal, origin, parkings: 0, losses: None, ticket: 0 }, term);
    }

    fn enqueue(&self, mut queued: Queued, term: u64) {
        let mut pipeline = lock(&self.pipeline);
        if queued.ticket == 0 {
            pipeline.last_ticket += 1;
            queued.ticket = pipeline.last_ticket;
        }

        let losses = *queued.losses.get_or_insert(pipeline.losses);
        let reason = if pipeline.term != Some(term) {
            pipeline.refusal.clone().unwrap_or(Refusal::NoLeader)
        } else if queued.origin.is_some() && losses != pipeline.losses {
            // A node was lost while this proposal was parked, where `forget` could not find it. It
            // may be the proposal's own node, so refuse it as `forget` would have.
            Refusal::NoLeader
        } else {
            return pipeline.queue.push_back(queued);
        };
        drop(pipeline);
        refuse([queued], &reason);
    }

    /// Tells the executor that the clients of `node` are probably gone.
    pub(super) fn forget(&self, node: NodeId) {
        let mut pipeline = lock(&self.pipeline);
        pipeline.losses += 1;
        if pipeline.term.is_some() && !pipeline.lost_nodes.contains(&node) {
            pipeline.lost_nodes.push(node);
        }

        // The node's queued requests would run after the executor has forgotten it. A blocking
        // request such as `BLPOP` would then wait without end, and pop an element that no client
        // receives. If the node is alive, it proposes the requests again.
        let queue = std::mem::take(&mut pipeline.queue);
        let (refused, kept) = queue.into_iter().partition(|queued| queued.origin == Some(node));
        pipeline.queue = kept;
        drop(pipeline);
        refuse(refused, &Refusal::NoLeader);
    }

    /// Notes whether too many followers have a full disk for the data to grow.
    pub(super) fn set_quorum_full(&self, is_full: bool) {
        self.is_quorum_full.store(is_full, Ordering::Relaxed);
    }

    /// Whether a proposal is queued, running or held.
    pub fn has_unfinished(&self) -> bool {
        let pipeline = lock(&self.pipeline);
        !pipeline.queue.is_empty()
            || pipeline.running_since_us().is_some()
            || pipeline.open.is_some()
            || pipeline.held_len > 0
    }

    /// Returns which proposals wait for the executor, and which reads it waits for.
    pub(super) fn queue(&self) -> ExecutorQueue {
        let pipeline = lock(&self.pipeline);
        let queued = pipeline.queue.iter().map(|queued| queued.ticket);
        ExecutorQueue {
            last: pipeline.last_ticket,
            oldest: queued.chain(pipeline.parked.values().copied()).min(),
            reads: [self.reads.current(), pipeline.parked.keys().next().copied()],
        }
    }

    /// Returns whether the executor is busy with slow work, so that proposers should keep waiting.
    /// That is the case while a round runs for long, a large entry is being installed, or a round
    /// keeps writing parts.
    pub fn check_busy(&self, now_us: u64) -> bool {
        let mut pipeline = lock(&self.pipeline);
        let elapsed_us =
            pipeline.running_since_us().map_or(0, |since| now_us.saturating_sub(since));
        if elapsed_us < BUSY_AFTER_US {
            if pipeline.is_installing {
                let since_us = *pipeline.installing_since_us.get_or_insert(now_us);
                if now_us.saturating_sub(since_us) < INSTALL_US_MAX {
                    self.note_busy(now_us);
                    return true;
                }
            }
            // An open round counts as busy only just after it has written a part. If the disk
            // hangs, no parts follow, and the proposers can time out.
            return pipeline.open.is_some()
                && now_us.saturating_sub(self.busy_us()) < BUSY_AFTER_US;
        }
        self.note_busy(now_us);
        true
    }

    /// Refuses the queued proposals if the current round has run for too long. That calls their
    /// sinks, so the caller must hold no lock that those need.
    pub fn refuse_if_stuck(&self, now_us: u64) {
        let since_us = lock(&self.pipeline).running_since_us();
        if since_us.is_some_and(|since_us| now_us >= since_us + REFUSE_AFTER_US) {
            self.refuse_queued(&Refusal::Busy);
        }
    }

    /// Refuses the proposals that no round has taken yet, unless they are patient.
    pub(super) fn refuse_queued(&self, refusal: &Refusal) {
        let mut pipeline = lock(&self.pipeline);
        let stays = |queued: &Queued| self.is_patient(&queued.proposal);
        let (kept, refused) = std::mem::take(&mut pipeline.queue).into_iter().partition(stays);
        pipeline.queue = kept;
        drop(pipeline);
        refuse(refused, refusal);
    }

    /// Whether all requests of a proposal pass [`Executor::patience_check`].
    pub fn is_patient(&self, proposal: &Proposal) -> bool {
        proposal.entries.iter().all(|request| (self.is_patient)(request))
    }

    fn note_busy(&self, now_us: u64) {
        self.busy_us.fetch_max(now_us, Ordering::Relaxed);
    }

    /// The last time on the steady clock at which the leader's executor was known to be in a long
    /// round or a slow entry was being installed, or 0. A proposer should not give up while that is
    /// recent.
    pub fn busy_us(&self) -> u64 {
        self.busy_us.load(Ordering::Relaxed)
    }

    /// Runs one round if there is work, and returns whether it did. `emit` receives the round and
    /// its loads before another round can start.
    ///
    /// With `is_brief`, the call neither waits for another thread's round nor takes a request that
    /// could be slow. It wakes the driver for those.
    pub fn run(
        self: &Arc<Self>,
        db: &Engine,
        clock: &dyn Fn() -> Now,
        is_brief: bool,
        emit: impl FnOnce(Round, Vec<Load>),
    ) -> bool {
        let executor =
            if is_brief { self.executor.try_lock().ok() } else { Some(lock(&self.executor)) };
        let started = executor.and_then(|mut executor| {
            let now = clock();
            let start = self.start_round(&mut **executor, now, is_brief);
            if start.is_none() && !is_brief {
                self.free_memory(&mut **executor, db);
            }
            Some((executor, now, start?))
        });
        let Some((mut executor, now, (mut round, term))) = started else {
            self.wake();
            return false;
        };

        let mut running = Running {
            execution: self,
            db,
            executor: &mut **executor,
            round: &mut round,
            term,
            loads: Vec::new(),
        };
        // An open round has already executed its requests, and only continues to write its parts.
        let is_open = running.round.serial != running.round.first_serial;
        let executed =
            if is_open { Ok(()) } else { self.reads.during(|| running.run(clock, now, is_brief)) };
        let loads = running.loads;
        let mut open = None;
        let mut has_broadcast = false;
        let time_ms = self.time.stamp_ms(clock());
        let mut part = round::round_entry(time_ms);
        if executed.is_ok() && executor.write_part(&mut part) {
            // The driver gets the part. The round itself stays open, and keeps its replies.
            self.note_busy(clock().steady_us);
            let part = Round {
                entries: Ok(vec![part]),
                answers: Vec::new(),
                first_serial: round.serial,
                ..round
            };
            open = Some(std::mem::replace(&mut round, part));
        } else if round.entries().is_empty() {
            // A rewritten proposal already has its entries. Any other round is finished here.
            if let Some(bytes) = executed.is_ok().then(|| executor.take_broadcast()).flatten() {
                has_broadcast = true;
                // It goes first, so that it is sent before the replies of its round.
                round.answers.insert(0, self.broadcast(round.serial, bytes));
            }
            let is_short_of_space = self.is_quorum_full.load(Ordering::Relaxed) || is_disk_low(db);
            round.entries = executed
                .map(|()| end_round(&mut **executor, &round.answers, time_ms, is_short_of_space));
        }
        let replies = round.answers.iter().map(|answer| answer.waiter.replies.len());
        // The fixed size makes even an empty round count, so `held_len == 0` means that no round is
        // outstanding.
        round.len = size_of::<Held>() + round.entries_len() + replies.sum::<usize>();
        round.len += executor.take_unlogged_len();

        let mut pipeline = lock(&self.pipeline);
        pipeline.running = None;
        pipeline.held_len += round.len;
        pipeline.open = open;
        pipeline.has_broadcast = has_broadcast;
        // The generation may have changed while the round ran without the pipeline's lock.
        let stale = pipeline.drop_stale_round();
        pipeline.executor_has_work = round.entries.is_ok() && executor.has_work();
        pipeline.executor_holds_memory = executor.holds_memory();
        pipeline.held_len_max = Some(executor.held_len_max().min(HELD_LEN_MAX));
        if round.entries.is_err() {
            // The executor's state is unusable, but the generation increases only when the driver
            // accepts this round. This forces a restart even if the next round would start before
            // that.
            pipeline.started = Some((term, INVALID_GENERATION));
        }
        pipeline.assert_invariants();
        drop(pipeline);

        complete(stale);
        // The executor stays locked until the driver has the round, or the next round could
        // overtake it.
        emit(round, loads);
        drop(executor);
        if is_brief {
            self.wake();
        }
        true
    }

    /// Lets an executor that has no next round free the memory of its earlier ones.
    fn free_memory(&self, executor: &mut dyn Executor, db: &Engine) {
        let mut pipeline = lock(&self.pipeline);
        if !pipeline.can_free_memory() {
            return;
        }
        pipeline.executor_holds_memory = false;
        let is_current = pipeline.is_executor_current();
        drop(pipeline);

        executor.free_memory(is_current.then_some(db));
    }

    /// Wraps a broadcast as a reply, so that it is sent only if the other replies of its round are.
    fn broadcast(self: &Arc<Self>, serial: u64, mut bytes: Vec<u8>) -> Answered {
        if canary!("group/broadcast-before-commit") {
            (self.listener)(&std::mem::take(&mut bytes));
        }
        let sink = Arc::new(BroadcastSink(self.clone()));
        let tag = Tag { sequence: serial, ..Tag::default() };
        let waiter = Waiter { tag, format: 0, replies: bytes, sink };
        Answered {
            waiter,
            executed: 0,
            is_complete: true,
            has_written: false,
            is_forwarded: false,
            replies: Replies::Executed,
        }
    }

    /// Returns the open round or a new empty one, and its term, if a round can run. Restarts the
    /// executor if necessary.
    fn start_round(
        &self,
        executor: &mut dyn Executor,
        now: Now,
        is_brief: bool,
    ) -> Option<(Round, u64)> {
        let mut pipeline = lock(&self.pipeline);
        let term = pipeline.runnable_term()?;
        let generation = pipeline.generation;
        let next = pipeline.queue.front().filter(|_| pipeline.open.is_none());
        if is_brief && !next.is_some_and(|next| next.is_brief(executor)) {
            return None;
        }

        pipeline.last_serial += 1;
        let serial = pipeline.last_serial;
        pipeline.running = Some(RunningRound {
            serial,
            since_us: now.steady_us,
            is_suspect: false,
            is_abandoned: false,
        });
        if let Some(open) = pipeline.open.take() {
            return Some((Round { serial, ..open }, term));
        }

        // A restart forgets the uncommitted changes. If an earlier round were committed afterwards,
        // the next ones would have run without seeing its writes.
        assert!(
            pipeline.is_executor_current()
                || pipeline.held.is_empty()
                || canary!("group/executor-starts-early"),
            "the executor restarts only when all its rounds are settled"
        );

        let before = pipeline.started.replace((term, generation));
        let first_dropped = pipeline.first_dropped.take();
        let lost_nodes = std::mem::take(&mut pipeline.lost_nodes);
        let installed = pipeline.installed_serial;
        drop(pipeline);

        if before != Some((term, generation)) {
            executor.restart(first_dropped.filter(|_| before.is_some_and(|old| old.0 == term)));
        }
        for node in lost_nodes {
            executor.forget(node);
        }
        executor.set_progress(term, installed);

        let round = Round {
            serial,
            first_serial: serial,
            generation,
            base: Index(0),
            entries: Ok(Vec::new()),
            answers: Vec::new(),
            len: 0,
        };
        Some((round, term))
    }

    /// Holds the replies of the next round, and returns what the driver must do to settle it.
    /// Returns `None` if the round was dropped, and its proposals were refused.
    pub fn accept(self: &Arc<Self>, round: Round) -> Option<Accepted> {
        let Round { serial, mut first_serial, generation, base, entries, mut answers, mut len } =
            round;
        let mut pipeline = lock(&self.pipeline);
        if generation == pipeline.generation
            && let Err(error) = &entries
        {
            let reason = format!("stored data cannot be read: {error}; nothing was written");
            pipeline.drop_from(serial, &Refusal::Storage(reason));
        }
        let (Ok(entries), true) = (entries, generation == pipeline.generation) else {
            pipeline.held_len -= len;
            pipeline.note_dropped(first_serial);
            let refusal = pipeline.refusal.clone().unwrap_or(Refusal::Overwritten);
            drop(pipeline);

            // A rewritten proposal was never offered to the log, so a reason such as a full disk
            // does not apply to it. Without `has_written`, it is told to try again.
            for answer in &mut answers {
                answer.has_written &= matches!(answer.replies, Replies::Executed);
            }
            complete(vec![(answers, Err(Failure::Refused(refusal)))]);
            self.wake();
            return None;
        };

        // Merge the unconfirmed rounds just before this one into it. The entry may depend on what
        // they left in the executor's memory, so they must not fail while it commits. Its commit
        // also proves that this node still led after they had run.
        let has_entry = !entries.is_empty();
        while has_entry
            && let Some(earlier) = pipeline.held.pop_back_if(|held| held.is_unconfirmed())
        {
            answers.extend(earlier.answers);
            first_serial = first_serial.min(earlier.serial);
            len += earlier.len;
        }
        let mut early = Released::new();
        if has_entry && canary!("group/reply-before-commit") {
            let last = LogId { index: Index(0), term: pipeline.term.unwrap_or(0) };
            early.push((std::mem::take(&mut answers), Ok(last)));
        }
        let held = Held { serial, first_serial, has_entry, outcome: None, answers, len };
        pipeline.held.push_back(held);
        pipeline.assert_invariants();
        drop(pipeline);
        complete(early);

        if !has_entry {
            return Some(Accepted::Confirm(serial));
        }
        let tag = Tag { sequence: serial, ..Tag::default() };
        let waiter = Waiter { tag, format: 0, replies: Vec::new(), sink: self.clone() };
        Some(Accepted::Append { entries, base, generation, waiter })
    }

    /// Takes the result of the confirmation that [`Accepted::Confirm`] asked for.
    pub fn confirm(&self, serial: u64, result: Result<(), Refusal>) {
        let mut pipeline = lock(&self.pipeline);
        let last = LogId { index: Index(0), term: pipeline.term.unwrap_or(0) };
        // The round may have been settled by a change of leadership or by a later confirmation, or
        // merged into a round with an entry.
        if !pipeline.held.iter().any(|held| held.serial == serial && held.is_unconfirmed()) {
            return;
        }
        match result {
            // The confirmation holds for the earlier rounds too.
            Ok(()) => {
                for held in &mut pipeline.held {
                    if held.serial <= serial && held.is_unconfirmed() {
                        held.outcome = Some(Ok(last));
                    }
                }
            }
            Err(refusal) => pipeline.drop_from(serial, &refusal),
        }

        let mut released = pipeline.release();
        if canary!("group/reply-before-earlier-commit")
            && let Some(held) = pipeline.held.iter_mut().find(|held| held.serial == serial)
        {
            released.extend(
                held.outcome.clone().map(|outcome| (std::mem::take(&mut held.answers), outcome)),
            );
        }
        drop(pipeline);
        complete(released);
        self.wake();
    }

    /// Records that the entry which `waiter` belongs to was not appended.
    pub fn refuse_append(&self, waiter: Waiter, refusal: &Refusal) {
        let mut pipeline = lock(&self.pipeline);
        let held = pipeline.held.iter().find(|held| held.serial == waiter.tag.sequence);
        let first_serial = held.expect("an accepted round is held").first_serial;
        pipeline.note_dropped(first_serial);
        pipeline.drop_from(waiter.tag.sequence, refusal);
        let released = pipeline.release();
        drop(pipeline);
        complete(released);
        self.wake();
    }
}

/// Receives the outcome of an entry that was appended.
impl CompletionSink for Execution {
    fn push(&self, completion: Completion) -> bool {
        let mut pipeline = lock(&self.pipeline);
        let held = pipeline.held.iter_mut().find(|held| held.serial == completion.tag.sequence);
        let held = held.expect("an appended round is held");
        let has_failed = completion.failure.is_some();
        held.outcome = Some(completion.failure.clone().map_or(Ok(completion.last), Err));
        if let Some(Answered { replies: replies @ Replies::Awaited, .. }) = held.answers.first_mut()
        {
            *replies = Replies::Applied(completion);
        }

        if has_failed {
            // The executor still has changes that may never be installed, so the rounds that have
            // not been accepted yet are dropped. The held ones get their own outcomes.
            let unaccepted = pipeline.held.back().map_or(0, |last| last.serial + 1);
            pipeline.drop_from(unaccepted, &Refusal::Overwritten);
        }
        let released = pipeline.release();
        drop(pipeline);
        complete(released);
        true
    }

    fn wake(&self) {
        Execution::wake(self);
    }
}

/// Sends a broadcast when its round is released, and lets the next round start.
struct BroadcastSink(Arc<Execution>);

impl CompletionSink for BroadcastSink {
    fn push(&self, Completion { tag, replies, last, failure, .. }: Completion) -> bool {
        if failure.is_none() {
            self.0.receive(last.term, tag.sequence, &replies);
        }
        let mut pipeline = lock(&self.0.pipeline);
        // Only a group that is not replicated has the term 0.
        if failure.is_none() && last.term > 0 {
            pipeline.outbox.push(PeerMessage::Broadcast {
                term: last.term,
                serial: tag.sequence,
                bytes: replies,
            });
        }
        pipeline.has_broadcast = false;
        true
    }

    fn wake(&self) {
        Execution::wake(&self.0);
    }
}

impl std::fmt::Debug for Execution {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Execution").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use strandline_engine::{Result, View};

    use super::*;
    use crate::group::ReplyBuffer;

    /// A blocking command used to start its wait after the executor had forgotten its node, and
    /// then took an element for nobody.
    #[test]
    fn the_queued_and_parked_proposals_of_a_failed_node_are_refused() {
        let execution = Execution::new(Box::new(Idle), Arc::default());
        execution.lead(Some(1), &Refusal::NoLeader);
        let sink = Arc::<Mutex<Vec<Completion>>>::default();
        for (client, origin) in (1..).zip([None, Some(2), None, Some(2), Some(3)]) {
            let tag = Tag { client, ..Tag::default() };
            let waiter = Waiter { tag, format: 0, replies: Vec::new(), sink: sink.clone() };
            let proposal = Proposal { entries: vec![Vec::new()], waiter };
            execution.submit(proposal, origin.map(NodeId), 1);
        }

        // Park the proposals of clients 1 and 2. Node 2 has forwarded those of client 4, which
        // `forget` finds in the queue, and of client 2, which is refused when it returns there.
        let parked: Vec<_> = lock(&execution.pipeline).queue.drain(..2).collect();
        execution.forget(NodeId(2));
        for queued in parked {
            execution.enqueue(queued, 1);
        }

        let done: Vec<_> = lock(&sink).drain(..).map(|it| (it.tag.client, it.failure)).collect();
        assert_eq!(done, [4, 2].map(|client| (client, Some(Failure::Refused(Refusal::NoLeader)))));
        assert_eq!(lock(&execution.pipeline).queue.len(), 3);
    }

    #[test]
    fn the_nodes_of_the_library_take_turns() {
        let mut execution = Execution::new(Box::new(Idle), Arc::default());
        execution.trigger = Some(|_| true);
        let execution = Arc::new(execution);
        execution.lead(Some(1), &Refusal::NoLeader);
        execution.installed(1);

        let sink = Arc::<Mutex<Vec<Completion>>>::default();
        for (client, origin) in (1..).zip([None, None, None, Some(2), Some(2), Some(3)]) {
            let tag = Tag { client, ..Tag::default() };
            let waiter = Waiter { tag, format: 0, replies: Vec::new(), sink: sink.clone() };
            let proposal = Proposal { entries: vec![Vec::new()], waiter };
            execution.submit(proposal, origin.map(NodeId), 1);
        }

        let options = strandline_engine::EngineOptions { background: false, ..<_>::default() };
        let disk = strandline_disk::SimulatedDisk::new(1);
        let db = Engine::open_on_disk(disk, "/db".as_ref(), options).unwrap();
        let now = Now { wall_ms: 0, steady_us: 0 };
        let (mut round, term) = execution.start_round(&mut Idle, now, false).unwrap();
        let running = Running {
            execution: &execution,
            db: &db,
            executor: &mut Idle,
            round: &mut round,
            term,
            loads: Vec::new(),
        };

        let taken = std::iter::from_fn(|| running.next(false));
        let clients: Vec<_> = taken.map(|queued| queued.proposal.waiter.tag.client).collect();
        assert_eq!(clients, [1, 4, 6, 2, 5, 3]);
    }

    #[test]
    fn a_broadcast_that_a_later_one_has_overtaken_is_dropped() {
        let heard = Arc::<Mutex<Vec<u8>>>::default();
        let mut execution = Execution::new(Box::new(Idle), Arc::default());
        let listener = heard.clone();
        execution.listener = Box::new(move |bytes| lock(&listener).extend_from_slice(bytes));

        let arrivals = [(1, 5), (1, 4), (2, 1), (1, 6), (2, 1), (2, 2)];
        for (number, (term, serial)) in (0..).zip(arrivals) {
            execution.receive(term, serial, &[number]);
        }
        assert_eq!(*lock(&heard), [0, 2, 5]);
    }

    /// An executor that is never run.
    struct Idle;

    impl Executor for Idle {
        fn restart(&mut self, _: Option<u64>) {}

        fn begin_round(&mut self, db: &Engine, _: u64, _: u64) -> Result<View> {
            Ok(db.view())
        }

        fn execute(&mut self, _: &Arc<View>, _: Work<'_>, _: ReplyBuffer<'_>) -> Result<Progress> {
            Ok(Progress::default())
        }

        fn is_brief(&self, _: &[u8]) -> bool {
            false
        }
    }
}
