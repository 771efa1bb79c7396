//! The queue of async writes.
//!
//! Even an append can block, on backpressure or on a new WAL segment, so a thread commits on behalf
//! of futures. It takes the writes in the order of their submission, and a blocking write joins the
//! queue unless that is empty. A write whose future was dropped therefore never lands after a later
//! one.
//!
//! Dropping a future withdraws its write if the thread has not taken it yet. The queue thus holds
//! only what the program's own futures would hold, plus one round, and needs no other limit.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use super::threads::Joined;
use super::writer::Writer;
use super::{Done, Write};
use crate::store::lock;
use crate::{Error, MemoryReservation, Result};

/// A round takes writes until it has this many of them, or this many bytes.
const ROUND_LEN: usize = 1024;
const ROUND_SIZE: usize = 4 << 20;

/// The thread ends after this time without a write.
const IDLE_MAX: Duration = Duration::from_secs(1);

pub(crate) struct Queue {
    writer: Arc<Writer>,
    waiting: Mutex<Waiting>,
    arrived: Condvar,
    /// The writes that were submitted, and neither appended nor withdrawn.
    unappended: AtomicUsize,
}

#[derive(Default)]
struct Waiting {
    jobs: BTreeMap<u64, Job>,
    last_id: u64,
    thread: Option<Joined>,
    is_running: bool,
    is_stopped: bool,
}

struct Job {
    write: Arc<Write>,
    reply: async_channel::Sender<Result<Done>>,
    _memory: Option<MemoryReservation>,
}

impl Queue {
    pub(crate) fn new(writer: Arc<Writer>) -> Self {
        Self { writer, waiting: Mutex::default(), arrived: Condvar::new(), unappended: 0.into() }
    }

    /// Returns whether every submitted write has its place in the log.
    pub(crate) fn is_empty(&self) -> bool {
        self.unappended.load(Ordering::Acquire) == 0
    }

    pub(crate) fn submit(self: &Arc<Self>, write: Write) -> Result<Submitted<'_>> {
        let budget = self.writer.engine().memory_budget();
        let _memory = budget.map(|budget| budget.reserve(write.size()));
        let (reply, outcome) = async_channel::bounded(1);

        let mut waiting = lock(&self.waiting);
        if waiting.is_stopped {
            return Err(Error::Closed);
        }
        if !waiting.is_running {
            let queue = Arc::clone(self);
            waiting.thread = Some(Joined::spawn("strandline-async", move || queue.run())?);
            waiting.is_running = true;
        }

        waiting.last_id += 1;
        let id = waiting.last_id;
        waiting.jobs.insert(id, Job { write: Arc::new(write), reply, _memory });
        self.unappended.fetch_add(1, Ordering::AcqRel);
        if waiting.jobs.len() == 1 {
            self.arrived.notify_one();
        }
        Ok(Submitted { queue: self, id, outcome })
    }

    /// Refuses further writes, and waits until the thread has ended.
    pub(crate) fn stop(&self) {
        let mut waiting = lock(&self.waiting);
        waiting.is_stopped = true;
        let thread = waiting.thread.take();
        drop(waiting);

        self.arrived.notify_one();
        drop(thread);
    }

    fn run(&self) {
        while let Some(round) = self.next_round() {
            // A panic must not leave the queue without its thread. The futures of this round learn
            // of it when their channels close.
            let commit = std::panic::AssertUnwindSafe(|| self.commit(round));
            let _ = std::panic::catch_unwind(commit);
        }
    }

    /// Waits for writes. Returns `None` if the thread should end.
    fn next_round(&self) -> Option<Vec<Job>> {
        let is_idle = |waiting: &mut Waiting| waiting.jobs.is_empty() && !waiting.is_stopped;
        let waited = self.arrived.wait_timeout_while(lock(&self.waiting), IDLE_MAX, is_idle);
        let (mut waiting, _) = waited.unwrap_or_else(PoisonError::into_inner);

        let (mut round, mut size) = (Vec::new(), 0);
        while round.len() < ROUND_LEN
            && size < ROUND_SIZE
            && let Some((_, job)) = waiting.jobs.pop_first()
        {
            size += job.write.size();
            round.push(job);
        }
        waiting.is_running = !round.is_empty();
        waiting.is_running.then_some(round)
    }

    fn commit(&self, round: Vec<Job>) {
        // Append everything before waiting, so that it shares one fsync.
        let append = |job: &Job| self.writer.append(Arc::clone(&job.write));
        let appended: Vec<_> = round.iter().map(append).collect();
        self.unappended.fetch_sub(round.len(), Ordering::AcqRel);

        for (Job { reply, write, _memory }, appended) in round.into_iter().zip(appended) {
            let outcome = appended.and_then(|appended| self.writer.finish(appended));
            drop((write, _memory));
            // The future may have been dropped.
            let _ = reply.try_send(outcome);
        }
    }
}

/// A write in the queue. Dropping it withdraws the write, if that is still possible.
pub(crate) struct Submitted<'a> {
    queue: &'a Queue,
    id: u64,
    outcome: async_channel::Receiver<Result<Done>>,
}

impl Submitted<'_> {
    pub(crate) fn wait(self) -> Result<Done> {
        self.outcome.recv_blocking().unwrap_or(Err(Error::Unknown))
    }

    pub(crate) async fn outcome(self) -> Result<Done> {
        self.outcome.recv().await.unwrap_or(Err(Error::Unknown))
    }
}

impl Drop for Submitted<'_> {
    fn drop(&mut self) {
        let withdrawn = lock(&self.queue.waiting).jobs.remove(&self.id);
        if withdrawn.is_some() {
            self.queue.unappended.fetch_sub(1, Ordering::AcqRel);
        }
    }
}
