//! Proposes one process's writes to its group, in order and exactly once.
//!
//! A thread takes the waiting writes as a *round*, numbers them within its [`Session`], and
//! proposes them together. It repeats the proposal through elections until each write has an
//! outcome or the request timeout passes, and only then starts the next round.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError, mpsc};
use std::time::{Duration, Instant};

use strandline_engine as engine;
use strandline_engine::{ENTRY_HEADER_LEN, Index, KeyspaceId};
use strandline_node as node;
use strandline_node::{Completion, CompletionSink, Failure, Refusal, Tag, Waiter};
use strandline_replication::group::SESSION_WINDOW;

use super::format::{Body, Outcome, Reply};
use super::session::Session;
use crate::keys::layout::Layout;
use crate::write::waiting::block_on;
use crate::write::{Action, Done, Write, lock};
use crate::{Error, Result};

/// A round takes further writes only while it stays below this many bytes.
const ROUND_SIZE: usize = 4 << 20;

/// The pause before a proposal that met an election is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// The longest wait for this node to apply an entry.
const APPLY_WAIT: Duration = Duration::from_millis(500);

/// The queue between the writers and the thread.
pub(crate) struct Proposer {
    pub group: node::GroupHandle,
    /// The directory of the group's files.
    dir: PathBuf,
    timeout: Duration,
    waiting: Mutex<Waiting>,
    arrived: Condvar,
    /// Every write up to this sequence number has an outcome.
    settled: AtomicU64,
    has_settled: Condvar,
}

#[derive(Default)]
struct Waiting {
    jobs: VecDeque<Job>,
    last_sequence: u64,
    is_stopped: bool,
}

struct Job {
    sequence: u64,
    write: Arc<Write>,
    submitted: Instant,
    reply: mpsc::SyncSender<Result<Done>>,
}

/// A write that has its place in the order.
pub(crate) struct Ticket(mpsc::Receiver<Result<Done>>);

impl Ticket {
    pub(crate) fn wait(self) -> Result<Done> {
        self.0.recv().unwrap_or(Err(Error::Unknown))
    }
}

impl Proposer {
    pub(crate) fn new(group: node::GroupHandle, node_dir: &Path, timeout: Duration) -> Self {
        let (waiting, arrived, settled, has_settled) = Default::default();
        let dir = group.id().dir(node_dir);
        Self { group, dir, timeout, waiting, arrived, settled, has_settled }
    }

    /// Queues a write, and calls `then` with its sequence number before any other is queued.
    pub(crate) fn push(&self, write: Arc<Write>, then: impl FnOnce(u64)) -> Result<Ticket> {
        let mut waiting = lock(&self.waiting);
        if waiting.is_stopped {
            return Err(Error::Closed);
        }
        waiting.last_sequence += 1;
        let sequence = waiting.last_sequence;
        then(sequence);

        let (reply, outcome) = mpsc::sync_channel(1);
        waiting.jobs.push_back(Job { sequence, write, submitted: Instant::now(), reply });
        self.arrived.notify_one();
        Ok(Ticket(outcome))
    }

    pub(crate) fn settled(&self) -> u64 {
        self.settled.load(Ordering::Acquire)
    }

    pub(crate) fn wait_until_settled(&self, sequence: u64) {
        drop(self.has_settled.wait_while(lock(&self.waiting), |_| self.settled() < sequence));
    }

    /// Makes the thread end once the queue is empty.
    pub(crate) fn stop(&self) {
        lock(&self.waiting).is_stopped = true;
        self.arrived.notify_one();
    }

    /// The body of the thread.
    pub(crate) fn run(&self) {
        let mut session = Session::new(random() as u32);
        while let Some(jobs) = self.next_round() {
            session.begin_round();
            let mut round = Round {
                proposer: self,
                session: &mut session,
                jobs: &jobs,
                outcomes: Vec::new(),
                deadline: Instant::now() + self.timeout,
            };
            let error = round.commit().err();
            let mut outcomes = round.outcomes;
            let error = error.map(|error| if session.give_up() { Error::Unknown } else { error });
            outcomes.extend(jobs[outcomes.len()..].iter().filter_map(|_| error.clone().map(Err)));
            self.settle(jobs.into_iter().zip(outcomes).collect(), error);
        }
    }

    fn next_round(&self) -> Option<Vec<Job>> {
        let is_idle = |waiting: &mut Waiting| waiting.jobs.is_empty() && !waiting.is_stopped;
        let waiting = self.arrived.wait_while(lock(&self.waiting), is_idle);
        let mut waiting = waiting.unwrap_or_else(PoisonError::into_inner);

        // The group recognizes a retry only within its window.
        let mut jobs = vec![waiting.jobs.pop_front()?];
        let mut size = jobs[0].write.size();
        while let Some(next) = waiting.jobs.front()
            && (jobs.len() as u64) < SESSION_WINDOW
            && size + next.write.size() <= ROUND_SIZE
        {
            size += next.write.size();
            jobs.extend(waiting.jobs.pop_front());
        }
        Some(jobs)
    }

    /// Delivers the outcomes of a round. If it has `failed`, so do the writes that have waited
    /// behind it for the request timeout.
    fn settle(&self, mut outcomes: Vec<(Job, Result<Done>)>, failed: Option<Error>) {
        let mut waiting = lock(&self.waiting);
        if let Some(error) = failed {
            let is_late = |job: &&Job| job.submitted.elapsed() >= self.timeout;
            let late = waiting.jobs.iter().take_while(is_late).count();
            let error = match error {
                Error::Unknown => Error::Unavailable(Refusal::NoQuorum.to_string()),
                error => error,
            };
            outcomes.extend(waiting.jobs.drain(..late).map(|job| (job, Err(error.clone()))));
        }

        let (last, _) = outcomes.last().expect("a round has a write");
        self.settled.store(last.sequence, Ordering::Release);
        drop(waiting);
        self.has_settled.notify_all();

        for (job, outcome) in outcomes {
            // Nobody waits for the end of a turn.
            let _ = job.reply.try_send(outcome);
        }
    }

    /// Waits a short while until this node has applied `index`.
    fn wait_for_apply(&self, index: Index) {
        block_on(APPLY_WAIT, async {
            loop {
                let progress = self.group.progress();
                if self.group.db().applied() >= index || self.failure().is_some() {
                    return;
                }
                progress.await;
            }
        });
    }

    /// Returns the reason why this replica serves no more requests, if there is one.
    pub(crate) fn failure(&self) -> Option<Error> {
        if let Some(cause) = self.group.fenced() {
            return Some(node::Error::Fenced(cause.to_owned()).into());
        }
        if self.group.is_closed() {
            return Some(Error::Closed);
        }
        if self.group.is_removed() {
            return Some(Error::Removed { dir: self.dir.clone() });
        }
        let stopped = |reason: &str| engine::Error::Stopped { reason: reason.into() }.into();
        self.group.failure().map(stopped)
    }

    pub(crate) fn explain(&self, error: node::Error) -> Error {
        self.failure().unwrap_or_else(|| error.into())
    }
}

/// One round, of which the first `outcomes.len()` jobs are finished.
struct Round<'a> {
    proposer: &'a Proposer,
    session: &'a mut Session,
    jobs: &'a [Job],
    outcomes: Vec<Result<Done>>,
    deadline: Instant,
}

impl Round<'_> {
    fn commit(&mut self) -> Result<()> {
        let mut count_max = self.jobs.len();
        while self.outcomes.len() < self.jobs.len() {
            if Instant::now() >= self.deadline {
                let group = &self.proposer.group;
                return Err(self.proposer.explain(group.explain(Refusal::NoQuorum)));
            }
            let failure = match self.session.opening_entry() {
                Some(entry) => self.open_session(entry),
                None => self.attempt(count_max)?,
            };

            match failure {
                // A full disk still accepts deletions, which must not fail with the other writes.
                Some(Failure::Refused(Refusal::DiskFull)) if !self.session.may_be_executed() => {
                    if count_max == 1 {
                        self.outcomes.push(Err(node::Error::from(Refusal::DiskFull).into()));
                    }
                    count_max = 1;
                }
                Some(failure) => self.pause(failure)?,
                None => {}
            }
        }
        Ok(())
    }

    fn open_session(&mut self, entry: Vec<u8>) -> Option<Failure> {
        let done = self.propose(&[entry]);
        self.session.finish_opening(&done);
        done.failure
    }

    /// Proposes up to `count_max` unfinished jobs, and takes the replies.
    fn attempt(&mut self, count_max: usize) -> Result<Option<Failure>> {
        let jobs = &self.jobs[self.outcomes.len()..];
        let encode = |(position, job): (u64, &Job)| self.encode(position, &job.write);
        let entries = (0..).zip(jobs).take(count_max).map(encode).collect::<Result<Vec<_>>>()?;
        let done = self.propose(&entries);

        // The leader's answer can arrive before this node has applied the entries. Waiting lets the
        // caller find its write in the change feed, and the next transaction in its snapshot.
        self.proposer.wait_for_apply(done.last.index);

        let (replies, is_forgotten) = self.session.finish_attempt(&done)?;
        for reply in replies {
            self.outcomes.push(self.outcome(reply));
        }
        if is_forgotten { Err(Error::Unknown) } else { Ok(done.failure) }
    }

    fn encode(&self, position: u64, write: &Write) -> Result<Vec<u8>> {
        let mut entry = self.session.entry_prefix(position, random());
        match &write.action {
            Action::Batch(batch) => {
                let proof = write.reads.as_ref().map_or(&[][..], |reads| &reads.proof);
                Body::Write { proof, batch: batch.encoded() }.encode_into(&mut entry);
            }
            Action::Request(body) => entry.extend_from_slice(body),
            Action::CreateKeyspace(name) => {
                let enclosed = engine::keyspace_create_entry(name)?;
                Body::Keyspace(&enclosed[ENTRY_HEADER_LEN..]).encode_into(&mut entry);
            }
            Action::DropKeyspace(keyspace) => {
                let enclosed = engine::keyspace_drop_entry(*keyspace);
                Body::Keyspace(&enclosed[ENTRY_HEADER_LEN..]).encode_into(&mut entry);
            }
        }
        Ok(entry)
    }

    fn propose(&self, entries: &[Vec<u8>]) -> Completion {
        let (sender, completion) = mpsc::sync_channel(1);
        let tag = Tag::default();
        let sink = Arc::new(Sink(sender));
        let entries: Vec<&[u8]> = entries.iter().map(Vec::as_slice).collect();
        if self
            .proposer
            .group
            .submit(&entries, Waiter { tag, format: 0, replies: Vec::new(), sink })
        {
            self.proposer.group.drive();
        }

        let left = self.deadline.saturating_duration_since(Instant::now());
        completion.recv_timeout(left).unwrap_or_else(|_| Completion {
            tag,
            replies: Vec::new(),
            executed: 0,
            last: Default::default(),
            failure: Some(Failure::Unknown),
        })
    }

    /// Waits before the next attempt, or fails if none can succeed in time.
    fn pause(&self, failure: Failure) -> Result<()> {
        let refusal = match failure {
            Failure::Refused(refusal) => refusal,
            Failure::Unknown => Refusal::NoQuorum,
        };
        // A stopped or removed replica will never learn of a leader.
        let group = &self.proposer.group;
        let has_stopped = group.status().cluster.is_some_and(|cluster| cluster.has_stopped);
        let refusal = if has_stopped { Refusal::Stopped } else { refusal };

        if !refusal.is_transient()
            || group.is_removed()
            || Instant::now() + RETRY_PAUSE >= self.deadline
        {
            return Err(self.proposer.explain(group.explain(refusal)));
        }
        std::thread::sleep(RETRY_PAUSE);
        Ok(())
    }

    fn outcome(&self, Reply { outcome, index: Index(index), detail }: Reply) -> Result<Done> {
        Err(match outcome {
            Outcome::Done => return Ok(Done::at(index)),
            Outcome::Conflict => Error::Conflict,
            Outcome::NoKeyspace => {
                let id = detail.first_chunk().map(|id| KeyspaceId(u32::from_le_bytes(*id)));
                let name = id.and_then(|id| self.proposer.group.db().keyspace_name(id));
                Error::KeyspaceDropped {
                    name: Layout::decode(&name.unwrap_or_default()).name().into(),
                }
            }
            Outcome::Expired => unreachable!("this outcome is not final"),
        })
    }
}

struct Sink(mpsc::SyncSender<Completion>);

impl CompletionSink for Sink {
    fn push(&self, completion: Completion) -> bool {
        // The round may have timed out.
        let _ = self.0.try_send(completion);
        false
    }
}

fn random() -> u64 {
    RandomState::new().hash_one(0)
}
