//! Proposes one process's writes to its Raft group, in order and exactly once.
//!
//! An *attempt* is one proposal with one or more writes. The session numbers the writes, so that
//! the replicas recognize a repeated one. A write is *uncertain* if an attempt with it has ended
//! without a known outcome. A *setback* is any reason to propose writes again.
//!
//! A write passes through these states:
//!
//! 1. *Queued.* `push` gives it a sequence number, and returns a `Ticket`.
//! 2. *Proposed.* The thread that waits for the ticket proposes all queued writes as one attempt of
//!    the [`Session`]. If more writes are in flight than queued, they may stay queued for now.
//! 3. *Finished.* The write has an outcome. The group's thread that learns of it wakes the writer
//!    directly.
//! 4. *Settled.* This node has applied the write too, so that it is visible here. The wait for that
//!    ends after `APPLY_WAIT`.
//!
//! The proposer's own thread does the remaining work. It proposes the writes that had to stay
//! queued or for which nobody waits, and it wakes the writers of large attempts. It also repeats
//! failed attempts, as during an election, until they succeed or the request timeout passes.
//!
//! A command may itself be the reason why its leader has died or stalled, and would do the same to
//! every successor. After the first such loss, the writes of the attempt are therefore proposed one at
//! a time, which spares the innocent ones. After the second, a failure is proposed in place of the
//! command. It has the command's number, so the caller gets the reply if an earlier attempt was
//! committed, and otherwise knows that none ever will be.
//!
//! Lock order: `last_token`, the group's locks, the state of the queue.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use event_listener::Event;
use strandline_disk::canary;
use strandline_engine as engine;
use strandline_engine::{ENTRY_HEADER_LEN, Index, KeyspaceId};
use strandline_node::{Completion, CompletionSink, Failure, Refusal, Tag, Waiter};
use strandline_replication::Request;

use super::format::{
    Body, Outcome, Reply, SESSION_END, decode_failure, encode_failure, upkeep_entry,
};
use super::host::Host;
use super::session::{Session, Setback};
use super::upkeep::Schedule;
use crate::keys::layout::Layout;
use crate::store::write::waiting::{self, block_on};
use crate::store::write::{Action, Write, lock};
use crate::{CommandError, Error, Leadership, Position, Result};

/// An attempt takes further writes only while it stays below this many bytes.
const ATTEMPT_SIZE: usize = 4 << 20;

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

/// The longest wait for the entry that closes the session. If that is lost, the replicas close the
/// session later by themselves.
const CLOSE_WAIT: Duration = Duration::from_millis(100);

/// The longest wait for this node to apply an entry.
const APPLY_WAIT: Duration = Duration::from_millis(500);

pub(crate) struct Proposer {
    pub host: Arc<dyn Host>,
    timeout: Duration,
    queue: Arc<Queue>,
    /// The number that identifies the last attempt. Its lock makes attempts reach the group in
    /// order.
    last_token: Mutex<u64>,
    /// Every write up to this sequence number has an outcome, and is visible if it has succeeded.
    settled: AtomicU64,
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
    upkeep: Schedule,
    /// The last attempt with an upkeep entry, until its outcome is known.
    upkeep_token: Option<u64>,
    last_sequence: u64,
    /// The sequence number of the last write whose ticket was dropped before it had settled.
    last_unawaited: u64,
    /// The highest index in a final reply, and when the last such reply arrived.
    last_index: Index,
    last_reply: Instant,
    /// The number of jobs at the front that are proposed one at a time. They have failed together,
    /// and this finds out which of them succeed alone.
    singles: usize,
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
    reply: async_channel::Sender<(Result<Reply>, Index)>,
}

/// A write that has its place in the order. It may stay queued until the ticket is waited for or
/// dropped.
pub(crate) struct Ticket {
    proposer: Arc<Proposer>,
    sequence: u64,
    outcome: async_channel::Receiver<(Result<Reply>, Index)>,
    /// Keeps the write alive until it has settled, because speculative transactions read it.
    write: Arc<Write>,
}

impl Ticket {
    /// Completes once the write has an outcome.
    #[cfg(feature = "simulation")]
    pub(crate) async fn finished(&self) {
        self.proposer.finished(self.sequence).await;
    }

    pub(crate) fn wait(self) -> Result<Position> {
        self.proposer.send();
        let outcome = block_on(Duration::MAX, self.outcome.recv());
        let (reply, index) = outcome.and_then(Result::ok).ok_or(Error::Unknown)?;
        self.proposer.host.observe_outcome(self.sequence, &reply);
        self.proposer.settle(self.sequence, index);

        let Reply { outcome, index, detail } = reply?;
        match (&self.write.action, outcome) {
            (Action::Command(command), Outcome::Done) => command.answer(Ok(detail)),
            (Action::Command(command), Outcome::Failed) => {
                command.answer(Err(decode_failure(&detail)))
            }
            (_, Outcome::Done) => {}
            _ => return Err(self.proposer.error(outcome, &detail)),
        }
        Ok(Position(index.0))
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        // If nobody has waited, the thread must propose and settle the write.
        if self.proposer.settled() < self.sequence {
            let mut state = lock(&self.proposer.queue.state);
            state.last_unawaited = state.last_unawaited.max(self.sequence);
            self.proposer.queue.has_work.notify(1);
        }
    }
}

impl Proposer {
    pub(crate) fn new(host: Arc<dyn Host>, timeout: Duration) -> Arc<Self> {
        let state = State {
            jobs: VecDeque::new(),
            finished: Vec::new(),
            session: Session::new(host.id(), waiting::random() as u32),
            upkeep: Schedule::new(waiting::now()),
            upkeep_token: None,
            last_sequence: 0,
            last_unawaited: 0,
            last_index: Index(0),
            last_reply: waiting::now(),
            singles: 0,
            last_loss: None,
            is_stopped: false,
        };
        let queue =
            Queue { state: state.into(), has_work: Event::new(), has_finished: Event::new() };

        Arc::new(Self {
            host,
            timeout,
            queue: queue.into(),
            last_token: 0.into(),
            settled: 0.into(),
        })
    }

    /// Queues a write, and calls `then` with its sequence number before any other is queued.
    pub(crate) fn push(
        self: &Arc<Self>,
        write: Arc<Write>,
        then: impl FnOnce(u64),
    ) -> Result<Ticket> {
        let mut state = lock(&self.queue.state);
        if state.is_stopped {
            return Err(Error::Closed);
        }
        state.last_sequence += 1;
        let sequence = state.last_sequence;
        then(sequence);

        let (reply, outcome) = async_channel::bounded(1);
        let submitted = waiting::now();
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
        if lock(&self.queue.state).next_attempt().is_empty() {
            return false;
        }

        let mut token = lock(&self.last_token);
        let mut state = lock(&self.queue.state);
        let positions = state.next_attempt();
        if positions.is_empty() {
            return false;
        }

        *token += 1;
        let first = state.last_finished() + 1 + positions.start as u64;
        let (mut entries, writes) = match state.session.begin_opening(*token) {
            Some(entry) => (vec![entry], Vec::new()),
            None => (
                state.session.begin_attempt(*token, positions.len()),
                state
                    .jobs
                    .range(positions)
                    .map(|job| (Arc::clone(&job.write), job.lost_leaders))
                    .collect(),
            ),
        };

        // The upkeep comes last, because the leader postpones the commands that follow it.
        if let Some(received) = state.session.last_finished()
            && state.upkeep.take_due(waiting::now())
        {
            entries.push(upkeep_entry(received));
            state.upkeep_token = Some(*token);
        }

        // The group's threads need the state, so it is not locked while large writes are copied.
        drop(state);
        for (entry, (write, lost_leaders)) in entries.iter_mut().zip(writes) {
            encode_into(entry, &write, lost_leaders);
        }

        let tag = Tag { sequence: *token, ..Tag::default() };
        let waiter = Waiter { tag, format: 0, replies: Vec::new(), sink: self.queue.clone() };
        self.host.submit(first, entries, waiter);
        true
    }

    pub(crate) fn settled(&self) -> u64 {
        self.settled.load(Ordering::Acquire)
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

        // The leader's answer can arrive before this node has applied the entries. Waiting lets the
        // caller find its write in the change feed, and the next transaction in its snapshot.
        block_on(APPLY_WAIT, async {
            loop {
                // Listen before looking, so that an entry that is applied in between is noticed.
                let progress = self.host.progress();
                if self.host.engine().applied() >= index || self.host.failure().is_some() {
                    return;
                }
                progress.await;
            }
        });
        self.settled.fetch_max(sequence, Ordering::AcqRel);
    }

    /// Returns the error for a write that the replicas have refused.
    fn error(&self, outcome: Outcome, detail: &[u8]) -> Error {
        match outcome {
            Outcome::Conflict => Error::Conflict,
            Outcome::NoKeyspace => {
                let id = detail.first_chunk().map(|id| KeyspaceId(u32::from_le_bytes(*id)));
                let name = id.and_then(|id| self.host.engine().keyspace_name(id));
                Error::KeyspaceDropped {
                    name: Layout::decode(&name.unwrap_or_default()).name().into(),
                }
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

        let (done, is_done) = async_channel::bounded(1);
        let entry = upkeep_entry(Request { number: SESSION_END, ..last });
        let sink = Arc::new(Signal(done));
        let waiter = Waiter { tag: Tag::default(), format: 0, replies: Vec::new(), sink };
        self.host.submit(0, vec![entry], waiter);
        self.host.flush();
        block_on(CLOSE_WAIT, is_done.recv());
    }

    /// The body of the thread.
    pub(crate) fn run(&self) {
        loop {
            self.send();
            let mut state = lock(&self.queue.state);
            let has_unsettled = state.last_unawaited.min(state.last_finished()) > self.settled();
            if has_unsettled || !state.finished.is_empty() {
                let finished = std::mem::take(&mut state.finished);
                let sequence = state.last_finished();
                let index = state.last_index;
                drop(state);

                // Settling comes before waking the writers. Otherwise each would wake up only to
                // wait for the same entries.
                self.settle(sequence, index);
                self.queue.deliver(finished, index);
            } else if state.is_stopped && state.jobs.is_empty() {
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
            } else if state.next_attempt().is_empty() {
                // Sleep until the first job times out. A new write need not wake this thread,
                // because it times out later than that.
                let left = self.timeout.saturating_sub(self.waited(&state)).max(RETRY_PAUSE);
                let has_work = self.queue.has_work.listen();
                drop(state);
                block_on(left, has_work);
            }
        }
    }

    fn is_late(&self, state: &State) -> bool {
        !state.jobs.is_empty() && self.waited(state) >= self.timeout
    }

    /// Returns for how long the first job has waited without any sign of progress. A large write can
    /// take longer than the timeout, and so can the writes that wait while it is applied.
    fn waited(&self, state: &State) -> Duration {
        let len = state.jobs.front().map_or(0, |job| job.write.size());
        let sending = Duration::from_secs((len / FORWARDED_BYTES_PER_SECOND_MIN) as u64);
        let waited = state.waited().saturating_sub(sending);
        self.host.since_delayed(waited).map_or(waited, |since| waited.min(since))
    }

    /// Prepares the next attempt after a setback, or fails the writes that cannot succeed in time.
    fn recover(&self, setback: Setback) {
        let refusal = match &setback {
            Setback::Failed(Failure::Refused(refusal)) => refusal.clone(),
            _ => Refusal::NoQuorum,
        };

        // A stopped or removed replica will never learn of a leader.
        let has_stopped = self.host.has_stopped();
        let refusal = if has_stopped { Refusal::Stopped } else { refusal };

        // This time counts from the submission, and not from the last reply. Otherwise each queued
        // write would wait for a whole timeout of its own, one after another.
        let submitted = lock(&self.queue.state).jobs.front().map(|job| job.submitted);
        let waited = submitted.map_or(Duration::ZERO, waiting::since);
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
            waiting::sleep(RETRY_PAUSE);
        }

        let error = if lacks_machine {
            self.host.failure().unwrap_or(CommandError::NoMachine.into())
        } else {
            self.host.explain(refusal)
        };

        let leadership = self.host.leadership().ok();
        let mut state = lock(&self.queue.state);

        // Only a repetition in the same session can tell whether an uncertain request has taken
        // effect. If there can be none, its caller gets `Error::Unknown`.
        let is_late = self.waited(&state) + RETRY_PAUSE >= self.timeout;
        let cannot_repeat = is_lasting || setback == Setback::Forgotten;
        if is_late || cannot_repeat && state.session.uncertain() > 0 {
            return self.give_up(state, &error);
        }

        state.note_lost_leader(&setback, leadership);
        state.session.resume();
        if is_lasting && state.singles == 0 && state.jobs.len() > 1 {
            // A full disk still accepts deletions, which must not fail with the other writes.
            state.singles = state.jobs.len();
        } else if is_lasting && !state.jobs.is_empty() {
            state.finish_first(Err(error));
        }
    }

    /// Fails the writes that may have taken effect with `Error::Unknown`, and the others with
    /// `error` if they have timed out.
    fn give_up(&self, mut state: MutexGuard<'_, State>, error: &Error) {
        for _ in 0..state.session.give_up() {
            state.finish_first(Err(Error::Unknown));
        }
        while !state.jobs.is_empty() && self.waited(&state) + RETRY_PAUSE >= self.timeout {
            state.finish_first(Err(error.clone()));
        }
    }
}

impl State {
    /// Returns the positions of the jobs that can be proposed together now.
    fn next_attempt(&self) -> Range<usize> {
        let room = self.session.room();
        assert!(room.start <= self.jobs.len(), "each request in flight has its write");
        let end = room.end.min(self.jobs.len()).min(if self.singles > 0 { 1 } else { usize::MAX });

        // Every writer asks, so the usual answer under load must not take a pass over the queue.
        if !self.session.is_worth_attempt(end.saturating_sub(room.start)) {
            return 0..0;
        }

        let mut size = 0;
        let fits = |position: &usize| {
            size += self.jobs[*position].write.size();
            *position == room.start || size <= ATTEMPT_SIZE
        };
        let count = (room.start..end).take_while(fits).count();
        if self.session.is_worth_attempt(count) { room.start..room.start + count } else { 0..0 }
    }

    /// Returns for how long the first job has waited without any reply from the group.
    fn waited(&self) -> Duration {
        let since = self.jobs.front().map(|job| job.submitted.max(self.last_reply));
        since.map_or(Duration::ZERO, waiting::since)
    }

    /// Counts a lost leader against the writes that it had, before they are proposed again.
    fn note_lost_leader(&mut self, setback: &Setback, leadership: Option<Leadership>) {
        let lost = self.session.lost();
        if lost == 0 {
            return;
        }

        // A second unknown outcome under the same leader is the fault of the network.
        let is_same_leader = std::mem::replace(&mut self.last_loss, leadership) == leadership
            && *setback == Setback::Failed(Failure::Unknown);
        for job in self.jobs.range_mut(..lost) {
            job.lost_leaders += u32::from(job.lost_leaders == 0 || !is_same_leader);
            if matches!(job.write.action, Action::Command(_)) {
                self.singles = self.singles.max(lost);
            }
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
        self.singles = self.singles.saturating_sub(1);
        if let Ok(reply) = &outcome {
            self.last_index = self.last_index.max(reply.index);
            self.last_reply = waiting::now();
            self.upkeep.note_reply(reply.detail.len());
        }
        self.finished.push((job, outcome));
    }
}

impl Queue {
    /// Wakes the writers. The state must not be locked, because they need it next.
    fn deliver(&self, finished: Vec<(Job, Result<Reply>)>, last_index: Index) {
        self.has_finished.notify(usize::MAX);
        for (job, outcome) in finished {
            // The ticket may have been dropped, like that of the request which releases a key lock.
            let _ = job.reply.try_send((outcome, last_index));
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
        let has_work = has_unawaited
            || state.is_stopped
            || state.session.setback().is_some()
            || !state.next_attempt().is_empty();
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

/// Appends the body of the request for `write`, which has been lost with `lost_leaders` leaders.
fn encode_into(entry: &mut Vec<u8>, write: &Write, lost_leaders: u32) {
    let enclosed = match &write.action {
        Action::Batch(batch) => {
            let proof = write.reads.as_ref().map_or(&[][..], |reads| &reads.proof);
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
        Action::Entry(enclosed) => enclosed.clone(),
    };

    Body::Keyspace(&enclosed[ENTRY_HEADER_LEN..]).encode_into(entry);
}
