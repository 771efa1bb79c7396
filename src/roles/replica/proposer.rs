//! Proposes one process's writes to its Raft group, in order and exactly once.
//!
//! An *attempt* is one proposal with one or more writes. The session numbers the writes, so that
//! the replicas recognize a repeated one. A write is *uncertain* if an attempt with it has ended
//! without a known outcome. A *setback* is any reason to propose writes again.
//!
//! A write passes through these states:
//!
//! 1. *Queued.* `push` gives it a sequence number, and returns a `Ticket`.
//! 2. *Proposed.* The thread that waits for the ticket proposes the queued writes as one attempt of
//!    the [`Session`], unless the [`Window`] holds them back.
//! 3. *Finished.* The write has an outcome. The group's thread that learns of it wakes the writer
//!    directly.
//! 4. *Settled.* This node has applied the write too, so that it is visible here. The wait for that
//!    ends after `APPLY_WAIT`.
//!
//! The proposer's own thread does the remaining work. It proposes the writes that had to stay
//! queued, wakes the writers of large attempts, and settles the writes for which no thread waits,
//! such as async ones. It also repeats failed attempts, as during an election, until
//! they succeed or the request timeout passes.
//!
//! A command may itself be the reason why its leader has died or stalled, and would do the same to
//! every successor. After the first such loss, the writes of the attempt are therefore proposed one at
//! a time, which spares the innocent ones. After the second, a failure is proposed in place of the
//! command. It has the command's number, so the caller gets the reply if an earlier attempt was
//! committed, and otherwise knows that none ever will be.
//!
//! Each of those takes a round trip, and a leader is seldom lost because of a command. The first
//! loss is therefore not counted if more than 8 writes were in flight. They are proposed again 128 at
//! a time, so that a second loss leaves few suspects. That can cost a third leader, so the limit is
//! 128 instead of 8 if the leader has stalled, or if the group's majority survives the loss of two.
//!
//! Lock order: `last_token`, the group's locks, the state of the queue.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::ops::Range;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::task::Poll;
use std::time::{Duration, Instant};

use event_listener::Event;
use futures_channel::oneshot;
use strandline_disk::canary;
use strandline_disk::runtime::{self, block_on};
use strandline_engine as engine;
use strandline_engine::{ENTRY_HEADER_LEN, Index, KeyspaceId, OpKind, Read};
use strandline_node::{Completion, CompletionSink, Failure, Refusal, Tag, Waiter};
use strandline_replication::group::{Deadline, Delay, Request};

use super::format::{
    Body, INTERNAL, Outcome, Reply, SESSION_END, WANTS_EPOCHS, decode_failure, encode_failure,
    reply_key, request_of_reply_key, upkeep_entry,
};
use super::host::Host;
use super::positions::ReplicaPositions;
use super::proof::add_binding;
use super::sessions::client::{BACKLOG_LEN_MAX, Session, Setback};
use super::sessions::upkeep::Schedule;
use super::window::{self, Next, Window};
use crate::commit::binding::dropped_error;
use crate::commit::{Action, Write, lock};
use crate::writer::role::Proposal;
use crate::{CommandError, Error, Leadership, Position, Result};

/// There is no sign of progress while a write is on its way to the leader. Its timeout is therefore
/// extended by `size / this rate`, in whole seconds. A write of 100 MiB gets 25 s more.
const FORWARDED_BYTES_PER_SECOND_MIN: usize = 4 << 20;

/// A thread of the group wakes at most this many writers itself. It leaves larger numbers to the
/// proposer's thread.
const DIRECT_REPLIES_MAX: usize = 4;

/// The pause before a proposal that met an election is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// A command is abandoned once it has been lost with this many leaders.
const LOST_LEADERS_MAX: u32 = 2;

/// The most writes that are proposed one at a time after a stall, or a second loss of a leader.
const SUSPECTS_MAX: usize = 128;

/// The same after the first loss of a leader that has not stalled, in a group of up to four voters.
const FIRST_SUSPECTS_MAX: usize = 8;

/// The longest wait for the entry that closes the session. If that is lost, the replicas close the
/// session later by themselves.
const CLOSE_WAIT: Duration = Duration::from_millis(100);

/// The longest wait for this node to apply an entry.
const APPLY_WAIT: Duration = Duration::from_millis(500);

pub(crate) struct Proposer {
    pub host: Arc<dyn Host>,
    pub(super) positions: Arc<ReplicaPositions>,
    timeout: Duration,
    queue: Arc<Queue>,
    /// The number that identifies the last attempt. Its lock makes attempts reach the group in
    /// order.
    last_token: Mutex<u64>,
    /// Every write up to this sequence number has an outcome, and is visible if it has succeeded.
    settled: AtomicU64,
    /// Called when writes have settled for which no thread waits.
    on_settled: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

/// The part of the proposer to which the group delivers outcomes. The group holds a reference to
/// it, so it must not refer to the group, which would be a cycle.
struct Queue {
    state: Mutex<State>,
    /// Wakes the proposer's thread.
    has_work: Event,
    has_finished: Event,
}

struct State {
    /// The unfinished writes, at their positions in the session.
    jobs: VecDeque<Job>,
    /// The writes whose outcome has not been delivered.
    finished: Vec<(Job, Result<Reply>)>,
    session: Session,
    /// Whether the latest opening of a session has asked for epochs.
    has_asked_for_epochs: bool,
    window: Window,
    /// Whether the proposer's thread will wake up for the writes that the window holds back.
    has_alarm: bool,
    upkeep: Schedule,
    /// The last attempt with an upkeep entry, until its outcome is known.
    upkeep_token: Option<u64>,
    last_sequence: u64,
    /// The sequence number of the last write that the proposer's thread must settle.
    last_unawaited: u64,
    /// The highest index in a final reply, and when the last such reply arrived.
    last_index: Index,
    last_reply: Instant,
    /// The number of jobs at the front that are proposed one at a time. They were lost together
    /// with a leader, and this finds out whether one of them is the cause.
    singles: usize,
    /// The sequence number of the last write whose loss with a leader was not counted.
    last_spared: u64,
    /// When writes last timed out, and their error.
    last_timeout: Option<(Instant, Error)>,
    /// The leadership that this node knew when an attempt was last lost.
    last_loss: Option<Leadership>,
    is_stopped: bool,
}

/// A write that is queued or proposed.
struct Job {
    write: Arc<Write>,
    submitted: Instant,
    /// The number of leaders that have died or stalled while this write was in flight.
    lost_leaders: u32,
    /// Receives the outcome, and an index that covers this write and all earlier ones.
    reply: oneshot::Sender<(Result<Reply>, Index)>,
}

/// The finished writes that the proposer's thread will settle next.
struct Settling {
    /// Those of them whose outcome has not been delivered.
    finished: Vec<(Job, Result<Reply>)>,
    /// The last sequence number, and the index that this node must apply.
    sequence: u64,
    index: Index,
    deadline: Instant,
}

/// A write that has its place in the order. It may stay queued until the ticket is waited for or
/// dropped.
pub(crate) struct Ticket {
    proposer: Arc<Proposer>,
    sequence: u64,
    outcome: oneshot::Receiver<(Result<Reply>, Index)>,
    /// Keeps the write alive until it has settled, because speculative transactions read it.
    write: Arc<Write>,
}

impl Proposal for Ticket {
    fn sequence(&self) -> u64 {
        self.sequence
    }

    fn wait(self: Box<Self>) -> Result<Position> {
        Ticket::wait(*self)
    }
}

impl Ticket {
    pub(crate) fn wait(mut self) -> Result<Position> {
        let outcome = self.outcome.try_recv().ok().flatten().or_else(|| {
            self.proposer.send();
            block_on(Duration::MAX, &mut self.outcome)?.ok()
        });
        let (reply, index) = outcome.ok_or(Error::Unknown)?;
        self.proposer.host.observe_outcome(self.sequence, &reply);
        self.proposer.settle(self.sequence, index);

        let Reply { outcome, position, detail, .. } = reply?;
        match (&self.write.action, outcome) {
            (Action::Command(command), Outcome::Done) => command.answer(Ok(detail)),
            (Action::Command(command), Outcome::Failed) => {
                command.answer(Err(decode_failure(&detail)))
            }
            (_, Outcome::Done) => {}
            _ => return Err(self.proposer.error(outcome, &detail)),
        }
        Ok(Position(position + self.proposer.positions.shift()))
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        // If nobody has waited, the thread must propose and settle the write.
        if self.proposer.settled() < self.sequence {
            self.proposer.settle_in_background(self.sequence);
        }
    }
}

impl Proposer {
    pub(crate) fn new(host: Arc<dyn Host>, timeout: Duration) -> Arc<Self> {
        let state = State {
            jobs: VecDeque::new(),
            finished: Vec::new(),
            session: Session::new(host.id(), runtime::random() as u32),
            has_asked_for_epochs: false,
            window: Window::new(host.window_size(), runtime::now()),
            has_alarm: false,
            upkeep: Schedule::new(runtime::now()),
            upkeep_token: None,
            last_sequence: 0,
            last_unawaited: 0,
            last_index: Index(0),
            last_reply: runtime::now(),
            singles: 0,
            last_spared: 0,
            last_timeout: None,
            last_loss: None,
            is_stopped: false,
        };
        let queue =
            Queue { state: state.into(), has_work: Event::new(), has_finished: Event::new() };

        Arc::new(Self {
            positions: Arc::new(ReplicaPositions::new(Arc::clone(&host))),
            host,
            timeout,
            queue: queue.into(),
            last_token: 0.into(),
            settled: 0.into(),
            on_settled: OnceLock::new(),
        })
    }

    /// Queues a write, and calls `then` with its sequence number before any other is queued.
    pub(crate) fn push(
        self: &Arc<Self>,
        write: Arc<Write>,
        then: impl FnOnce(u64),
    ) -> Result<Ticket> {
        let (reply, outcome) = oneshot::channel();
        let cost = window::cost(&write);

        let mut state = lock(&self.queue.state);
        if state.is_stopped {
            return Err(Error::Closed);
        }
        state.last_sequence += 1;
        let sequence = state.last_sequence;
        then(sequence);

        let submitted = runtime::now();
        state.window.push(cost);
        state.jobs.push_back(Job { write: Arc::clone(&write), submitted, lost_leaders: 0, reply });
        Ok(Ticket { proposer: Arc::clone(self), sequence, outcome, write })
    }

    /// Proposes the queued writes for which the session has room.
    pub(crate) fn send(&self) {
        while self.submit_attempt() {
            self.host.flush();
        }
    }

    /// Returns false if there was nothing to submit.
    fn submit_attempt(&self) -> bool {
        // Under load most writers have nothing to submit, and should not sleep behind one that has.
        if self.queue.due_attempt(&mut lock(&self.queue.state)).is_none() {
            return false;
        }

        let mut token = lock(&self.last_token);
        let window_size = self.host.window_size();

        let mut state = lock(&self.queue.state);
        state.window.resize(window_size);
        let Some(positions) = self.queue.due_attempt(&mut state) else { return false };

        // A session from before the cluster version was raised would write outside any epoch.
        let must_ask = !state.has_asked_for_epochs && self.positions.wants_epochs();
        if must_ask && !state.session.retire() {
            return false;
        }

        *token += 1;
        let oldest = state.last_finished() + 1;
        let first = oldest + positions.start as u64;
        let mut opening = state.session.begin_opening(*token);
        if let Some(entry) = &mut opening {
            state.has_asked_for_epochs = self.positions.wants_epochs();
            entry.extend(state.has_asked_for_epochs.then_some(WANTS_EPOCHS));
        }
        let mut requests = Vec::new();
        if opening.is_none() {
            let labels = state.session.begin_attempt(*token, positions.len());
            let jobs = state.jobs.range(positions.clone()).zip(labels);
            requests
                .extend(jobs.map(|(job, label)| (label, Arc::clone(&job.write), job.lost_leaders)));
            state.window.note_attempt(runtime::now());
        }
        let is_full = state.window.is_full(state.session.sent());

        let upkeep =
            state.session.last_finished().filter(|_| state.upkeep.take_due(runtime::now()));
        if upkeep.is_some() {
            state.upkeep_token = Some(*token);
        }

        // The group's threads need the state, so it is not locked while large writes are copied.
        // The upkeep comes last, because the leader postpones the commands that follow it.
        drop(state);
        let requests = requests.into_iter().map(|(label, write, lost_leaders)| {
            let proof = proof_of(&write);
            let mut entry = label.new_entry(body_len_max(&write) + proof.len());
            encode_into(&mut entry, &write, &proof, lost_leaders);
            entry
        });
        let entries = opening.into_iter().chain(requests).chain(upkeep.map(upkeep_entry)).collect();

        let tag = Tag { sequence: *token, ..Tag::default() };
        let waiter = Waiter { tag, format: 0, replies: Vec::new(), sink: self.queue.clone() };
        self.host.submit(first, entries, waiter);
        if is_full {
            self.host.observe_full_window(oldest..oldest + positions.end as u64);
        }
        true
    }

    pub(crate) fn settled(&self) -> u64 {
        self.settled.load(Ordering::Acquire)
    }

    /// Has the writes up to `sequence` proposed and settled, although no thread waits for them.
    /// The function from [`on_settled`](Self::on_settled) is called as they settle.
    pub(crate) fn settle_in_background(&self, sequence: u64) {
        let mut state = lock(&self.queue.state);
        state.last_unawaited = state.last_unawaited.max(sequence);

        // Otherwise the next outcome wakes the thread.
        if state.last_finished() > self.settled() || state.needs_thread() {
            self.queue.has_work.notify(1);
        }
    }

    /// Sets a function that must not block. Only the first call has an effect.
    pub(crate) fn on_settled(&self, wake: Box<dyn Fn() + Send + Sync>) {
        let _ = self.on_settled.set(wake);
    }

    /// Returns a time and an error, if writes have ever timed out. A write that has waited for room
    /// in the window since before that time should fail with the error. It would otherwise wait for
    /// one timeout after another, if it is many windows behind.
    pub(crate) fn overdue(&self) -> Option<(Instant, Error)> {
        let (timed_out, error) = lock(&self.queue.state).last_timeout.clone()?;
        Some((timed_out.checked_sub(self.timeout / 2)?, error))
    }

    /// Returns for how long the oldest write has had no outcome.
    pub(crate) fn oldest_wait(&self) -> Option<Duration> {
        lock(&self.queue.state).jobs.front().map(|job| runtime::since(job.submitted))
    }

    pub(crate) fn wait_until_settled(&self, sequence: u64) {
        if let Some(index) = block_on(Duration::MAX, self.finished(sequence)) {
            self.settle(sequence, index);
        }
    }

    /// Waits until the writes up to `sequence` have outcomes, and returns an index that covers them.
    async fn finished(&self, sequence: u64) -> Index {
        // The owner of that write may not have begun to wait for it.
        self.send();
        loop {
            let has_finished = {
                let state = lock(&self.queue.state);
                assert!(sequence <= state.last_sequence, "only a queued write is waited for");
                if state.last_finished() >= sequence {
                    return state.last_index;
                }
                self.queue.has_finished.listen()
            };
            has_finished.await;
        }
    }

    /// Waits until this node has applied the log up to `index`, and then marks the writes up to
    /// `sequence` as settled.
    fn settle(&self, sequence: u64, index: Index) {
        if self.settled() >= sequence {
            return;
        }

        block_on(APPLY_WAIT, self.applied(index));
        self.mark_settled(sequence);
    }

    /// Returns whether it is pointless to wait for this node to apply the log up to `index`.
    fn has_applied(&self, index: Index) -> bool {
        self.host.engine().applied() >= index || self.host.failure().is_some()
    }

    /// The leader's answer can arrive before this node has applied the entries. Waiting for that lets
    /// the caller find its write in the change feed, and the next transaction in its snapshot.
    async fn applied(&self, index: Index) {
        while !self.has_applied(index) {
            // Listen before looking again, so that an entry that is applied in between is noticed.
            let progress = self.host.progress();
            if !self.has_applied(index) {
                progress.await;
            }
        }
    }

    fn mark_settled(&self, sequence: u64) {
        let before = self.settled.fetch_max(sequence, Ordering::AcqRel);
        if let Some(on_settled) = self.on_settled.get()
            && lock(&self.queue.state).last_unawaited > before
        {
            on_settled();
        }
    }

    /// Returns the error for a write that the replicas have refused.
    fn error(&self, outcome: Outcome, detail: &[u8]) -> Error {
        match outcome {
            Outcome::Conflict => Error::Conflict,
            Outcome::NoKeyspace => {
                let id = detail.first_chunk().map(|id| KeyspaceId(u32::from_le_bytes(*id)));
                match id {
                    Some(id) => dropped_error(self.host.engine(), id),
                    None => Error::KeyspaceDropped { name: String::new() },
                }
            }
            Outcome::Replaced => {
                Error::KeyspaceReplaced { name: String::from_utf8_lossy(detail).into() }
            }
            // Only a command fails, so this reply is garbled.
            Outcome::Failed => Error::Unknown,
            Outcome::Done | Outcome::Expired | Outcome::Early | Outcome::NoMachine => {
                unreachable!("this outcome is no final refusal")
            }
        }
    }

    /// Makes the thread end once the queue is empty.
    pub(crate) fn stop(&self) {
        lock(&self.queue.state).is_stopped = true;
        self.queue.has_work.notify(1);
    }

    /// Asks the replicas to forget this process's replies. The proposer must have been stopped.
    pub(crate) fn close_session(&self) {
        // The outcome of an unfinished write can be learned only from the session.
        let state = lock(&self.queue.state);
        let Some(last) = state.session.last_finished().filter(|_| state.jobs.is_empty()) else {
            return;
        };
        drop(state);

        self.send_upkeep(vec![upkeep_entry(Request { number: SESSION_END, ..last })], CLOSE_WAIT);
    }

    /// Returns the last request of each session, of any process, that has a stored reply.
    pub(crate) fn stored_replies(&self) -> Result<Vec<Request>> {
        let mut last: Vec<Request> = Vec::new();
        for row in self.host.engine().view().range(INTERNAL, engine::Range::all()) {
            if let Some(request) = request_of_reply_key(&row?.0) {
                last.pop_if(|earlier| earlier.session == request.session);
                last.push(request);
            }
        }
        Ok(last)
    }

    /// Asks the replicas to delete the replies up to each of the requests `last`. Returns whether
    /// this node has done so. A process that has not received its reply then gets
    /// [`Error::Unknown`].
    pub(crate) fn release_replies(&self, last: &[Request]) -> Result<bool> {
        let stored = || -> Result<Vec<_>> {
            let mut entries = Vec::new();
            for request in last {
                if self.host.engine().get(INTERNAL, &reply_key(*request))?.is_some() {
                    entries.push(upkeep_entry(*request));
                }
            }
            Ok(entries)
        };

        let entries = stored()?;
        if entries.is_empty() || canary!("library/erasure-keeps-replies") {
            return Ok(true);
        }
        self.send_upkeep(entries, APPLY_WAIT);
        Ok(stored()?.is_empty())
    }

    /// Proposes upkeep entries once, and waits up to `timeout` for any outcome.
    fn send_upkeep(&self, entries: Vec<Vec<u8>>, timeout: Duration) {
        let (done, is_done) = async_channel::bounded(1);
        let sink = Arc::new(Signal(done));
        let waiter = Waiter { tag: Tag::default(), format: 0, replies: Vec::new(), sink };
        self.host.submit(0, entries, waiter);
        self.host.flush();
        block_on(timeout, is_done.recv());
    }

    /// The body of the thread.
    pub(crate) fn run(&self) {
        let mut settling: Option<Settling> = None;
        loop {
            // Settling comes before waking the writers. Otherwise each would wake up only to wait
            // for the same entries.
            let is_over = |first: &mut Settling| {
                self.has_applied(first.index) || runtime::now() >= first.deadline
            };
            if let Some(Settling { finished, sequence, index, .. }) = settling.take_if(is_over) {
                self.look_for_backlog();
                self.mark_settled(sequence);
                self.queue.deliver(finished, index);
            }

            self.send();
            let mut state = lock(&self.queue.state);
            let has_unsettled = state.last_unawaited.min(state.last_finished()) > self.settled();
            if settling.is_none() && (has_unsettled || !state.finished.is_empty()) {
                settling = Some(Settling {
                    finished: std::mem::take(&mut state.finished),
                    sequence: state.last_finished(),
                    index: state.last_index,
                    deadline: runtime::now() + APPLY_WAIT,
                });
            } else if settling.is_none() && state.is_stopped && state.jobs.is_empty() {
                return;
            } else if let Some(setback) = state.session.setback().cloned() {
                drop(state);
                self.recover(setback);
            } else if self.is_late(&state) {
                drop(state);
                let error = self.host.explain(Refusal::NoQuorum);
                state = lock(&self.queue.state);

                // A reply may have arrived while the state was unlocked.
                if self.is_late(&state) {
                    self.give_up(state, &error);
                }
            } else {
                self.sleep(state, settling.as_ref());
            }
        }
    }

    fn look_for_backlog(&self) {
        // Asking the replica takes time, and a process with few writes is not limited anyway.
        let is_busy = lock(&self.queue.state).jobs.len() > BACKLOG_LEN_MAX;
        let entries = if is_busy { self.host.apply_backlog() } else { 0 };
        lock(&self.queue.state)
            .session
            .note_backlog(usize::try_from(entries).unwrap_or(usize::MAX));
    }

    /// Waits until the thread may have work.
    fn sleep(&self, mut state: MutexGuard<'_, State>, settling: Option<&Settling>) {
        // A new write need not wake this thread, because it times out later than the first job.
        let mut left = self.time_left(&state).max(RETRY_PAUSE);
        let until = |time: Instant| time.saturating_duration_since(runtime::now());
        match state.next_attempt() {
            Next::Now(_) => return,
            Next::At(due) => {
                state.has_alarm = true;
                left = left.min(until(due));
            }
            Next::Nothing => state.has_alarm = false,
        }

        let mut has_work = self.queue.has_work.listen();
        drop(state);
        let Some(settling) = settling else {
            block_on(left, has_work);
            return;
        };

        // A replica that lags must not keep this thread from proposing later writes.
        let mut applied = pin!(self.applied(settling.index));
        let either = poll_fn(|context| match Pin::new(&mut has_work).poll(context) {
            Poll::Pending => applied.as_mut().poll(context),
            ready => ready,
        });
        block_on(left.min(until(settling.deadline)), either);
    }

    fn is_late(&self, state: &State) -> bool {
        !state.jobs.is_empty() && self.time_left(state).is_zero()
    }

    /// Returns how much longer the first job may wait without any sign of progress. A large write can
    /// take longer than the timeout, and so can the writes that wait while it is applied.
    fn time_left(&self, state: &State) -> Duration {
        let len = state.jobs.front().map_or(0, |job| job.write.size());
        let sending = Duration::from_secs((len / FORWARDED_BYTES_PER_SECOND_MIN) as u64);
        let age = state.waited().saturating_sub(sending);
        Deadline::new(self.timeout, &Delay::ALL).left(age, &self.host.delays()).unwrap_or_default()
    }

    /// Prepares the next attempt after a setback, or fails the writes that cannot succeed in time.
    fn recover(&self, setback: Setback) {
        let refusal = match &setback {
            // If it is the leader that has stopped, another node takes over.
            Setback::Failed(Failure::Refused(Refusal::Stopped)) => Refusal::NoLeader,
            Setback::Failed(Failure::Refused(refusal)) => refusal.clone(),
            _ => Refusal::NoQuorum,
        };

        // A stopped or removed replica learns of no leader.
        let has_stopped = self.host.has_stopped();
        let refusal = if has_stopped { Refusal::Stopped } else { refusal };

        // This time counts from the submission, and not from the last reply. Otherwise each queued
        // write would wait for a whole timeout of its own, one after another.
        let submitted = lock(&self.queue.state).jobs.front().map(|job| job.submitted);
        let waited = submitted.map_or(Duration::ZERO, runtime::since);
        let lacks_machine = setback == Setback::NoMachine && !has_stopped;

        // A setback is lasting if repeating the attempt is not expected to help.
        let is_lasting = match refusal {
            _ if self.host.is_removed() => true,
            // A leader that has just started registers its machine soon. The command waits for only
            // half of the timeout, so that the writes behind it still have time to succeed.
            _ if lacks_machine => waited >= self.timeout / 2,
            Refusal::Busy => waited >= self.timeout,
            _ => !refusal.is_transient(),
        };
        if !is_lasting && matches!(setback, Setback::Failed(_) | Setback::NoMachine) {
            runtime::sleep(RETRY_PAUSE);
        }

        let error = if lacks_machine {
            self.host.failure().unwrap_or(CommandError::NoMachine.into())
        } else {
            self.host.explain(refusal)
        };

        let leadership = self.host.leadership().ok();
        let survives = self.host.spare_voters() >= LOST_LEADERS_MAX as usize
            && !canary!("library/fatal-command-costs-majority");
        let mut state = lock(&self.queue.state);

        // Only a repetition in the same session can tell whether an uncertain request has taken
        // effect. If there can be none, its caller gets `Error::Unknown`.
        let is_late = self.time_left(&state) <= RETRY_PAUSE;
        let cannot_repeat = is_lasting || setback == Setback::Forgotten;
        if is_late || cannot_repeat && state.session.uncertain() > 0 {
            return self.give_up(state, &error);
        }

        state.note_lost_leader(&setback, leadership, survives);
        let was_alone = state.session.sent() <= 1;
        state.session.resume();

        // A write fails only if it is refused by itself. A full disk still accepts deletions, which
        // must not fail with the other writes.
        if is_lasting && !state.jobs.is_empty() {
            state.session.start_alone();
            if was_alone {
                self.refuse_first(&mut state, &error);
            }
        }
    }

    /// Fails the first write, and those directly behind it that would get the same error. Proposing
    /// each of a full window alone would leave no time for the writes that can succeed.
    fn refuse_first(&self, state: &mut State, error: &Error) {
        let refused = Arc::clone(&state.jobs[0].write);
        let is_alike = |job: &Job| match (error, &job.write.action) {
            (Error::DiskFull(_), Action::Batch(batch)) => {
                let has_put = batch.ops().any(|op| matches!(op.kind, OpKind::Put(_)));
                has_put && job.write.size() >= refused.size()
            }
            (Error::Command(CommandError::NoMachine), Action::Command(_)) => {
                runtime::since(job.submitted) >= self.timeout / 2
            }
            _ => false,
        };

        state.finish_first(Err(error.clone()));
        while state.jobs.front().is_some_and(is_alike) {
            state.finish_first(Err(error.clone()));
        }
    }

    /// Fails the writes that may have taken effect with `Error::Unknown`, and the others with
    /// `error` if they have timed out.
    fn give_up(&self, mut state: MutexGuard<'_, State>, error: &Error) {
        if !state.jobs.is_empty() && self.time_left(&state) <= RETRY_PAUSE {
            state.last_timeout = Some((runtime::now(), error.clone()));
        }

        for _ in 0..state.session.give_up() {
            state.finish_first(Err(Error::Unknown));
        }
        while !state.jobs.is_empty() && self.time_left(&state) <= RETRY_PAUSE {
            state.finish_first(Err(error.clone()));
        }
    }
}

impl State {
    fn next_attempt(&self) -> Next {
        let mut room = self.session.room();
        if self.singles > 0 {
            room.end = room.end.min(1);
        } else if self.last_finished() < self.last_spared {
            room.end = room.end.min(SUSPECTS_MAX);
        }
        self.window.next(room, self.session.attempts_in_flight(), runtime::now)
    }

    /// Returns whether the proposer's thread has an attempt to start or to repeat.
    fn needs_thread(&self) -> bool {
        match self.next_attempt() {
            Next::Now(_) => true,
            Next::At(_) => !self.has_alarm,
            Next::Nothing => self.session.setback().is_some(),
        }
    }

    /// Returns for how long the first job has waited without any reply from the group.
    fn waited(&self) -> Duration {
        let since = self.jobs.front().map(|job| job.submitted.max(self.last_reply));
        since.map_or(Duration::ZERO, runtime::since)
    }

    /// Counts a lost leader against the writes that it had, before they are proposed again.
    /// `survives` is whether the group keeps its majority if every loss is counted.
    fn note_lost_leader(
        &mut self,
        setback: &Setback,
        leadership: Option<Leadership>,
        survives: bool,
    ) {
        let lost = self.session.lost();
        if lost == 0 {
            return;
        }

        // A second unknown outcome under the same leader is the fault of the network.
        let is_same_leader = std::mem::replace(&mut self.last_loss, leadership) == leadership
            && *setback == Setback::Failed(Failure::Unknown);
        if !self.jobs.range(..lost).any(|job| matches!(job.write.action, Action::Command(_))) {
            return;
        }

        let is_careful = survives
            || *setback == Setback::Failed(Failure::Refused(Refusal::Stalled))
            || self.last_finished() < self.last_spared
            || canary!("library/lost-commands-repeated-singly");
        if lost > if is_careful { SUSPECTS_MAX } else { FIRST_SUSPECTS_MAX } {
            self.last_spared = self.last_finished() + lost as u64;
            return;
        }

        self.singles = self.singles.max(lost);
        for job in self.jobs.range_mut(..lost) {
            job.lost_leaders += u32::from(job.lost_leaders == 0 || !is_same_leader);
        }
    }

    /// Returns the sequence number up to which every write has an outcome.
    fn last_finished(&self) -> u64 {
        self.last_sequence - self.jobs.len() as u64
    }

    fn finish_first(&mut self, outcome: Result<Reply>) {
        match &outcome {
            Ok(reply) => assert!(reply.outcome.is_final(), "a write ends with a final reply"),
            // Removing a job shifts the positions of the others. An attempt in flight would then
            // deliver its replies to the wrong writes.
            Err(_) => assert!(self.session.is_idle(), "a write fails only between attempts"),
        }

        let job = self.jobs.pop_front().expect("each outcome has a write");
        self.window.pop();
        self.singles = self.singles.saturating_sub(1);
        if self.jobs.is_empty() {
            self.session.end_slow_start();
        }

        if let Ok(reply) = &outcome {
            self.last_index = self.last_index.max(reply.index);
            self.last_reply = runtime::now();
            self.upkeep.note_reply(reply.detail.len());
        }
        self.finished.push((job, outcome));
    }
}

impl Queue {
    /// Returns the positions of the writes that can be proposed now. If the window holds some back,
    /// it makes sure that the proposer's thread sends them in time.
    fn due_attempt(&self, state: &mut State) -> Option<Range<usize>> {
        match state.next_attempt() {
            Next::Now(positions) => return Some(positions),
            Next::At(_) if !state.has_alarm => {
                state.has_alarm = true;
                self.has_work.notify(1);
            }
            Next::At(_) | Next::Nothing => {}
        }
        None
    }

    /// Wakes the writers. The state must not be locked, because they need it next.
    fn deliver(&self, finished: Vec<(Job, Result<Reply>)>, last_index: Index) {
        self.has_finished.notify(usize::MAX);
        for (job, outcome) in finished {
            // The ticket may have been dropped, like that of the request which releases a key lock.
            let _ = job.reply.send((outcome, last_index));
        }
    }
}

impl CompletionSink for Queue {
    fn push(&self, completion: Completion) -> bool {
        let mut state = lock(&self.state);
        let has_unawaited = state.last_unawaited > state.last_finished();
        let had_upkeep = state.upkeep_token.take_if(|token| *token == completion.tag.sequence);
        if had_upkeep.is_some() && completion.failure.is_some() {
            state.upkeep.note_failure();
        }
        for reply in state.session.finish_attempt(completion) {
            state.finish_first(Ok(reply));
        }

        // Returning `true` asks the group to call `wake`, which hands the work to the proposer's
        // thread.
        if state.finished.len() > DIRECT_REPLIES_MAX {
            return true;
        }

        // The group must not be called from here, so the next attempt is left to the thread.
        let has_work = has_unawaited || state.is_stopped || state.needs_thread();
        let finished = std::mem::take(&mut state.finished);
        let last_index = state.last_index;
        drop(state);

        self.deliver(finished, last_index);
        has_work
    }

    fn wake(&self) {
        self.has_work.notify(1);
    }
}

/// Tells a thread that a proposal has an outcome, whichever that is.
struct Signal(async_channel::Sender<()>);

impl CompletionSink for Signal {
    fn push(&self, _: Completion) -> bool {
        // The thread may have stopped waiting.
        let _ = self.0.try_send(());
        false
    }
}

/// Returns the conditions that the replicas check before they apply `write`.
fn proof_of(write: &Write) -> Cow<'_, [u8]> {
    let mut proof = Cow::from(write.reads.as_ref().map_or(&[][..], |reads| &reads.proof));
    for binding in write.bindings.iter() {
        add_binding(proof.to_mut(), binding);
    }
    proof
}

/// Returns about the length of the body for `write` without its proof, so that its entry is
/// allocated once.
fn body_len_max(write: &Write) -> usize {
    const FIELDS_LEN: usize = 8;
    let len = match &write.action {
        Action::Batch(batch) => batch.encoded().len(),
        Action::Command(command) => command.bytes().len(),
        _ => 0,
    };
    FIELDS_LEN + len
}

/// Appends the body of the request for `write`, which has been lost with `lost_leaders` leaders.
fn encode_into(entry: &mut Vec<u8>, write: &Write, proof: &[u8], lost_leaders: u32) {
    let enclosed = match &write.action {
        Action::Batch(batch) => {
            return Body::Write { proof, batch: batch.encoded() }.encode_into(entry);
        }
        Action::Command(_)
            if lost_leaders >= LOST_LEADERS_MAX && !canary!("library/fatal-command-repeated") =>
        {
            let detail = &encode_failure(&CommandError::Abandoned.into());
            return Body::Result { outcome: Outcome::Failed, detail, batch: &[] }
                .encode_into(entry);
        }
        Action::Command(command) => {
            let body = Body::Command {
                version: command.version(),
                is_repetition: lost_leaders > 0,
                bytes: command.bytes(),
            };
            return body.encode_into(entry);
        }
        Action::Request(body) => return entry.extend_from_slice(body),
        Action::CreateKeyspace(name) => {
            engine::keyspace_create_entry(name).expect("the name was checked before it was queued")
        }
        Action::DropKeyspace(keyspace) => engine::keyspace_drop_entry(*keyspace),
        Action::Entry(enclosed) if !proof.is_empty() => {
            return Body::Ingest { proof, command: &enclosed[ENTRY_HEADER_LEN..] }
                .encode_into(entry);
        }
        Action::Entry(enclosed) => enclosed.clone(),
    };

    Body::Keyspace(&enclosed[ENTRY_HEADER_LEN..]).encode_into(entry);
}
