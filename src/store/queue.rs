//! The queue of async writes.
//!
//! Even an append can block, on backpressure or on a new WAL segment. A future therefore only
//! queues its write, and a job of the shared thread pool commits it. In each *pass*, the job
//! takes some writes, appends them all, and then waits for each, so that they share one fsync.
//!
//! The job takes the writes in the order of their submission, and a blocking write joins the queue
//! if that is not empty. A write whose future was dropped therefore never takes effect after a
//! later one.
//!
//! When the engine throttles writers, each write owes a pause that depends on its size. The job
//! delays the write's reply by that pause. It never sleeps itself, so a small write does not wait
//! for the pause of a large one.
//!
//! Dropping a future withdraws its write if the job has not taken it yet. The queue thus holds only
//! the writes of live futures, plus those of one pass, and needs no other limit.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use strandline_disk::pool::{self, JobClass, Next};
use strandline_engine::Pause;

use super::write::writer::Writer;
use crate::store::write::{Write, lock};
use crate::{Error, MemoryReservation, Position, Result};

/// A pass takes writes until it has this many of them, or this many bytes.
const PASS_LEN: usize = 1024;
const PASS_SIZE: usize = 4 << 20;

pub(crate) struct Queue {
    writer: Arc<Writer>,
    waiting: Mutex<Waiting>,
    /// The writes that were submitted, and neither appended nor withdrawn.
    unappended: AtomicUsize,
    throttled: Mutex<Vec<Throttled>>,
}

/// A committed write whose future is resolved after its pause.
struct Throttled {
    pause: Pause,
    position: Position,
    reply: async_channel::Sender<Result<Position>>,
}

#[derive(Default)]
struct Waiting {
    writes: BTreeMap<u64, Queued>,
    last_id: u64,
    /// The job that commits the writes. The first write creates it.
    committer: Option<pool::Job>,
    is_stopped: bool,
}

struct Queued {
    write: Arc<Write>,
    reply: async_channel::Sender<Result<Position>>,
    _memory: Option<MemoryReservation>,
}

impl Queue {
    pub(crate) fn new(writer: Arc<Writer>) -> Self {
        Self {
            writer,
            waiting: Mutex::default(),
            unappended: 0.into(),
            throttled: Mutex::default(),
        }
    }

    /// Returns whether every submitted write has its place in the log.
    pub(crate) fn is_empty(&self) -> bool {
        self.unappended.load(Ordering::Acquire) == 0
    }

    pub(crate) fn submit(self: &Arc<Self>, write: Arc<Write>) -> Result<Submitted<'_>> {
        // If the writer has forgotten the keys of writes since a transaction's snapshot, the
        // transaction is validated by repeating its reads. That happens here, on the caller's
        // thread. In the job it would delay all other writes, and on any other thread it would let
        // the caller's later writes overtake this one.
        if !self.writer.validate_if_old(&write)? {
            return Err(Error::Conflict);
        }

        let budget = self.writer.engine().memory_budget();
        let _memory = budget.map(|budget| budget.reserve(write.size()));
        let (reply, outcome) = async_channel::bounded(1);

        let mut waiting = lock(&self.waiting);
        if waiting.is_stopped {
            return Err(Error::Closed);
        }
        let committer = match &mut waiting.committer {
            Some(committer) => committer,
            none => {
                let queue = Arc::downgrade(self);
                let slice = move || queue.upgrade().map_or(Next::WhenWoken, |queue| queue.run());
                none.insert(pool::Job::new(JobClass::Commit, slice)?)
            }
        };

        // The job needs the lock that is held here, so it cannot miss the write below.
        committer.wake();

        waiting.last_id += 1;
        let id = waiting.last_id;
        waiting.writes.insert(id, Queued { write, reply, _memory });
        self.unappended.fetch_add(1, Ordering::AcqRel);
        Ok(Submitted { queue: self, id, outcome })
    }

    /// Refuses the queued writes and all later ones, and waits for the current pass.
    pub(crate) fn stop(&self) {
        let stopped = Waiting { is_stopped: true, ..Waiting::default() };
        let Waiting { writes, committer, .. } =
            std::mem::replace(&mut *lock(&self.waiting), stopped);
        self.unappended.fetch_sub(writes.len(), Ordering::AcqRel);

        for queued in writes.into_values() {
            let _ = queued.reply.try_send(Err(Error::Closed));
        }
        if let Some(committer) = committer {
            committer.stop();
        }

        // These writes are committed, so they succeed without the rest of their pause.
        for Throttled { position, reply, .. } in lock(&self.throttled).drain(..) {
            let _ = reply.try_send(Ok(position));
        }
    }

    fn run(&self) -> Next {
        let sleep = self.resolve_throttled();
        let pass = self.take_pass();
        if pass.is_empty() {
            return sleep.map_or(Next::WhenWoken, Next::After);
        }

        // A panic must not end the job. The futures of this pass learn of it when their channels
        // close.
        let _ = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| self.commit(pass)));
        Next::Now
    }

    /// Resolves the futures whose pause is over. Returns the time until the next one must be
    /// checked.
    fn resolve_throttled(&self) -> Option<Duration> {
        let mut shortest = None;
        lock(&self.throttled).retain_mut(|Throttled { pause, position, reply }| {
            let sleep = if reply.is_closed() { None } else { pause.next_sleep() };
            if sleep.is_none() {
                let _ = reply.try_send(Ok(*position));
            }
            shortest = shortest.into_iter().chain(sleep).min();
            sleep.is_some()
        });
        shortest
    }

    fn take_pass(&self) -> Vec<Queued> {
        let mut waiting = lock(&self.waiting);
        let mut pass = Vec::new();
        let mut size = 0;
        while pass.len() < PASS_LEN
            && size < PASS_SIZE
            && let Some((_, queued)) = waiting.writes.pop_first()
        {
            size += queued.write.size();
            pass.push(queued);
        }
        pass
    }

    fn commit(&self, pass: Vec<Queued>) {
        // Append everything before waiting, so that it shares one fsync.
        let append = |queued: &Queued| self.writer.append(Arc::clone(&queued.write));
        let appended: Vec<_> = pass.iter().map(append).collect();

        // Only now may blocking writes bypass the queue, because these writes have their places in
        // the log.
        let unappended = self.unappended.fetch_sub(pass.len(), Ordering::AcqRel);
        assert!(unappended >= pass.len(), "a write counts as queued until it is appended");

        for (Queued { reply, write, _memory }, appended) in pass.into_iter().zip(appended) {
            let outcome = appended.and_then(|appended| self.writer.finish(appended));
            let size = write.size();
            let is_empty = write.is_empty();
            drop((write, _memory));

            if let Ok(position) = outcome
                && !is_empty
                && let Some(pause) = self.writer.engine().pause_for(size)
            {
                lock(&self.throttled).push(Throttled { pause, position, reply });
            } else {
                // The future may have been dropped.
                let _ = reply.try_send(outcome);
            }
        }
    }
}

/// A write in the queue. Dropping it withdraws the write, if that is still possible.
pub(crate) struct Submitted<'a> {
    queue: &'a Queue,
    id: u64,
    outcome: async_channel::Receiver<Result<Position>>,
}

impl Submitted<'_> {
    pub(crate) fn wait(self) -> Result<Position> {
        self.outcome.recv_blocking().unwrap_or(Err(Error::Unknown))
    }

    pub(crate) async fn outcome(self) -> Result<Position> {
        self.outcome.recv().await.unwrap_or(Err(Error::Unknown))
    }
}

impl Drop for Submitted<'_> {
    fn drop(&mut self) {
        let withdrawn = lock(&self.queue.waiting).writes.remove(&self.id);
        if withdrawn.is_some() {
            self.queue.unappended.fetch_sub(1, Ordering::AcqRel);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_lite::future::{block_on, poll_once};

    use crate::Db;

    #[test]
    fn a_small_async_write_does_not_wait_for_the_pause_of_a_large_one() {
        let dir = tempfile::tempdir().unwrap();
        let db = Db::open(&dir).unwrap();
        let engine = db.store().engine().unwrap();
        engine.limit_write_rate(Some(4 << 10));

        let mut large = pin!(db.put_async("large", vec![0; 4 << 20]));
        assert!(block_on(poll_once(&mut large)).is_none());
        block_on(db.put_async("small", "value")).unwrap();
        assert!(db.get("large").unwrap().is_some());
        assert!(block_on(poll_once(&mut large)).is_none());

        engine.limit_write_rate(None);
        block_on(large).unwrap();
    }

    #[test]
    fn an_old_transaction_repeats_its_reads_before_it_is_queued() {
        let db = Db::temporary().unwrap();
        let mut tx = db.transaction();
        tx.get(&db, "read").and_then(|_| tx.put(&db, "written", "")).unwrap();

        // These keys exceed the 8 MiB of the writer's history, so it forgets the write to `read`.
        let mut batch = db.batch();
        batch.put(&db, "read", "").unwrap();
        for _ in 0..=128 {
            batch.delete(&db, vec![0; crate::KEY_LEN_MAX]).unwrap();
        }
        batch.commit().unwrap();

        // The first poll must already find the conflict, without the job.
        let outcome = block_on(poll_once(tx.commit_async()));
        assert!(matches!(outcome, Some(Err(crate::Error::Conflict))));
    }
}
