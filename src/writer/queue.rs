//! The queue of async writes.
//!
//! While the queue is empty, a future commits a small unsynced write to a local store on its own
//! thread, as far as that needs no wait. It is then normally complete at its first poll.
//!
//! But even an append can block, on backpressure or on a new WAL segment. A future therefore queues
//! any other write, or what is left to do of one, and a job commits it.
//! In each *pass*, the job takes some writes and appends them all. The next step depends on the
//! store:
//!
//! - In a local store, the job waits for those writes, which share one fsync.
//! - In a replicated store, they stay *in flight* while the job goes on to the next pass. A
//!   second job, the *resolver*, passes the outcomes to the futures as the writes become visible.
//!   It therefore does not matter to them if a later append blocks.
//!
//! The job takes the writes in the order of their submission, and a blocking write joins the queue
//! if that is not empty. A write whose future was dropped therefore never takes effect after a
//! later one.
//!
//! When the engine throttles writers, each write owes a pause that depends on its size. The
//! resolver delays the write's reply by that pause. It never sleeps itself, so a small write does
//! not wait for the pause of a large one.
//!
//! Dropping a future withdraws its write if it is not appended and the job has not taken it yet.
//! The job takes none while those in flight fill the log's window. The queue thus holds only the
//! writes of live futures, plus one pass, one window or what the WAL has accepted, and needs no
//! other limit.

use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use futures_channel::oneshot;
use strandline_disk::canary;
use strandline_disk::pool::{JobClass, Next};
use strandline_disk::runtime::{Job, SPIN_MAX};
use strandline_engine::Pause;

use super::Writer;
use crate::commit::{Write, lock};
use crate::writer::role::Appended;
use crate::{Error, MemoryReservation, Position, Result};

/// A pass takes writes until it has this many of them, or this many bytes.
const PASS_LEN: usize = 1024;
const PASS_SIZE: usize = 4 << 20;

type Outcome = oneshot::Receiver<Result<Position>>;

pub(crate) struct Queue {
    writer: Arc<Writer>,
    waiting: Mutex<Waiting>,
    /// The writes that were submitted, and that no pass has appended and no future has withdrawn.
    unappended: AtomicUsize,
    in_flight: Mutex<InFlight>,
    throttled: Mutex<Vec<Throttled>>,
    pace: Mutex<Pace>,
    /// The first write creates them, under the lock of `waiting`.
    jobs: OnceLock<Jobs>,
}

/// Tells whether the job should expect another write at once, from a task that it has just woken.
#[derive(Default)]
struct Pace {
    pass_ended: Option<Instant>,
    /// Whether the latest pass began with a write that had closely followed the pass before.
    is_brisk: bool,
}

struct Jobs {
    committer: Job,
    resolver: Arc<Job>,
}

/// The writes that are appended to a replicated log, and wait for their outcome.
#[derive(Default)]
struct InFlight {
    /// In the order in which they were appended.
    writes: VecDeque<(Queued, Appended)>,
    /// The sum of their costs.
    cost: usize,
}

/// A committed write whose future is resolved after its pause.
struct Throttled {
    pause: Pause,
    position: Position,
    reply: oneshot::Sender<Result<Position>>,
}

#[derive(Default)]
struct Waiting {
    writes: BTreeMap<u64, Queued>,
    last_id: u64,
    is_stopped: bool,
}

struct Queued {
    write: Arc<Write>,
    /// Set if the future has appended the write itself.
    appended: Option<Appended>,
    /// Set if the future has also charged the write to the throttle.
    pause: Option<Pause>,
    reply: oneshot::Sender<Result<Position>>,
    submitted: Instant,
    /// The bytes of the log's window that the write takes.
    cost: usize,
    memory: Option<MemoryReservation>,
}

impl Queue {
    pub(crate) fn new(writer: Arc<Writer>) -> Self {
        Self {
            writer,
            waiting: Mutex::default(),
            unappended: 0.into(),
            in_flight: Mutex::default(),
            throttled: Mutex::default(),
            pace: Mutex::default(),
            jobs: OnceLock::new(),
        }
    }

    /// Returns whether every submitted write has its place in the log.
    pub(crate) fn is_empty(&self) -> bool {
        self.unappended.load(Ordering::Acquire) == 0
    }

    /// Commits a write without blocking.
    pub(crate) async fn commit(self: &Arc<Self>, write: Arc<Write>) -> Result<Position> {
        let Some(appended) =
            self.is_empty().then(|| self.writer.role().try_append(&self.writer, &write)).flatten()
        else {
            return self.submit(write)?.outcome().await;
        };

        let is_visible = appended.awaited() <= Some(self.writer.engine().applied().0);
        let is_written = is_visible && matches!(appended, Appended::Local(..));
        let pause = is_written.then(|| self.pause_for(write.size())).flatten();
        if is_visible && pause.is_none() {
            return self.writer.finish(appended);
        }

        let (queued, outcome) = self.new_entry(write);
        let submitted = match self.lock_running() {
            Ok(waiting) => {
                self.push(waiting, Queued { appended: Some(appended), pause, ..queued }, outcome)
            }
            // The write takes effect, so it must not fail. A closing store syncs it anyway.
            Err(_) => return self.writer.finish(appended),
        };
        submitted.outcome().await
    }

    pub(crate) fn submit(self: &Arc<Self>, write: Arc<Write>) -> Result<Submitted<'_>> {
        // If the writer has forgotten the keys of writes since a transaction's snapshot, the
        // transaction is validated by repeating its reads. That happens here, on the caller's
        // thread. In the job it would delay all other writes, and on any other thread it would let
        // the caller's later writes overtake this one.
        if !self.writer.role().validate_if_old(&self.writer, &write)? {
            return Err(Error::Conflict);
        }

        let (queued, outcome) = self.new_entry(write);
        Ok(self.push(self.lock_running()?, queued, outcome))
    }

    /// Locks the waiting writes, and makes sure that the jobs exist.
    fn lock_running(self: &Arc<Self>) -> Result<MutexGuard<'_, Waiting>> {
        let waiting = lock(&self.waiting);
        if waiting.is_stopped {
            return Err(Error::Closed);
        }
        if self.jobs.get().is_none() {
            let jobs = self.start_jobs()?;
            self.jobs.get_or_init(|| jobs);
        }
        Ok(waiting)
    }

    fn new_entry(&self, write: Arc<Write>) -> (Queued, Outcome) {
        let memory = self.reserve(write.size());
        let cost = self.writer.role().cost(&write);
        let (reply, outcome) = oneshot::channel();
        let submitted = self.writer.runtime().now();
        (Queued { write, appended: None, pause: None, reply, submitted, cost, memory }, outcome)
    }

    fn push(
        &self,
        mut waiting: MutexGuard<'_, Waiting>,
        queued: Queued,
        outcome: Outcome,
    ) -> Submitted<'_> {
        // The job needs the lock that is held here, so it cannot miss the write below. If other
        // writes are waiting, it will run again for those.
        if waiting.writes.is_empty() {
            self.jobs().committer.wake();
        }

        waiting.last_id += 1;
        let id = waiting.last_id;
        waiting.writes.insert(id, queued);
        self.unappended.fetch_add(1, Ordering::AcqRel);
        Submitted { queue: self, id, outcome }
    }

    fn start_jobs(self: &Arc<Self>) -> Result<Jobs> {
        let job = |run: fn(&Self) -> Next| {
            let queue = Arc::downgrade(self);
            self.writer.runtime().job(JobClass::Commit, move || {
                // A panic must not end the job. The futures of the writes that it had taken learn
                // of it when their channels close.
                let run = || queue.upgrade().map_or(Next::WhenWoken, |queue| run(&queue));
                catch_unwind(AssertUnwindSafe(run)).unwrap_or(Next::Now)
            })
        };
        let jobs = Jobs {
            committer: job(Self::commit_pass)?,
            resolver: Arc::new(job(Self::resolve_ready)?),
        };

        let resolver = Arc::clone(&jobs.resolver);
        self.writer.role().on_finished(Box::new(move || resolver.wake()));
        Ok(jobs)
    }

    fn jobs(&self) -> &Jobs {
        self.jobs.get().expect("the first write has created the jobs")
    }

    /// An engine without jobs shrinks its backlog only in writes, so a pause would be in vain.
    fn pause_for(&self, len: usize) -> Option<Pause> {
        let engine = self.writer.engine();
        engine.has_jobs().then(|| engine.pause_for(len)).flatten()
    }

    fn reserve(&self, len: usize) -> Option<MemoryReservation> {
        self.writer.engine().memory_budget().map(|budget| budget.reserve(len))
    }

    /// Refuses the queued writes and all later ones, and waits for those that are appended.
    pub(crate) fn stop(&self) {
        let stopped = Waiting { is_stopped: true, ..Waiting::default() };
        let Waiting { writes, .. } = std::mem::replace(&mut *lock(&self.waiting), stopped);
        self.unappended.fetch_sub(writes.len(), Ordering::AcqRel);

        for mut queued in writes.into_values() {
            let appended = queued.appended.take().ok_or(Error::Closed);
            self.resolve(queued, appended);
        }
        if let Some(Jobs { committer, resolver }) = self.jobs.get() {
            committer.stop();
            resolver.stop();
        }

        let in_flight = std::mem::take(&mut *lock(&self.in_flight));
        for (queued, appended) in in_flight.writes {
            self.resolve(queued, Ok(appended));
        }

        // These writes are committed, so they succeed without the rest of their pause.
        for Throttled { position, reply, .. } in lock(&self.throttled).drain(..) {
            answer(reply, Ok(position));
        }
    }

    /// Resolves the futures whose pause is over. Returns the time until the next one must be
    /// checked.
    fn resolve_throttled(&self) -> Option<Duration> {
        let mut shortest = None;
        let is_over = |Throttled { pause, reply, .. }: &mut Throttled| {
            let sleep = if reply.is_canceled() { None } else { pause.next_sleep() };
            shortest = shortest.into_iter().chain(sleep).min();
            sleep.is_none()
        };

        let over: Vec<_> = lock(&self.throttled).extract_if(.., is_over).collect();
        for Throttled { position, reply, .. } in over {
            answer(reply, Ok(position));
        }
        shortest
    }

    fn take_pass(&self) -> Vec<Queued> {
        let window_size = self.writer.role().window_size();
        let room = window_size.saturating_sub(lock(&self.in_flight).cost);

        let mut waiting = lock(&self.waiting);
        let mut pass = Vec::new();
        let mut cost = 0;
        while pass.len() < PASS_LEN
            && cost < room.min(PASS_SIZE)
            && let Some((_, queued)) = waiting.writes.pop_first()
        {
            cost += queued.cost;
            pass.push(queued);
        }
        pass
    }

    /// Appends the writes of a pass, and resolves those that need not stay in flight.
    fn commit_pass(&self) -> Next {
        let mut pass = self.take_pass();
        let Some(first_submitted) = pass.first().map(|queued| queued.submitted) else {
            // Waking this thread for each write of a lone task would add a fifth to a fast sync.
            let is_brisk = std::mem::take(&mut lock(&self.pace).is_brisk);
            let has_write = is_brisk && self.writer.runtime().spin_until(|| !self.is_empty());
            return if has_write { Next::Now } else { Next::WhenWoken };
        };

        if canary!("library/queue-reorders-writes") {
            pass.reverse();
        }

        // Append everything before waiting, so that it shares one fsync.
        let role = self.writer.role();
        let overdue = role.overdue();
        let append = |queued: &mut Queued| match (queued.appended.take(), &overdue) {
            (Some(appended), _) => Ok(appended),
            (_, Some((before, error))) if queued.submitted < *before => Err(error.clone()),
            _ => self.writer.append(Arc::clone(&queued.write)),
        };
        let appended: Vec<_> = pass.iter_mut().map(append).collect();

        // Only now may blocking writes bypass the queue, because these writes have their places in
        // the log.
        let unappended = self.unappended.fetch_sub(pass.len(), Ordering::AcqRel);
        assert!(unappended >= pass.len(), "a write counts as queued until it is appended");

        let mut last_awaited = None;
        let mut others = Vec::new();
        let mut in_flight = lock(&self.in_flight);
        for (mut queued, appended) in pass.into_iter().zip(appended) {
            match appended {
                // Even a write that awaits nothing is resolved after the earlier ones.
                Ok(appended) if role.finishes_in_background() => {
                    last_awaited = last_awaited.max(appended.awaited());
                    queued.memory = self.reserve(queued.cost);
                    in_flight.cost += queued.cost;
                    in_flight.writes.push_back((queued, appended));
                }
                appended => others.push((queued, appended)),
            }
        }
        let first_awaited = in_flight.writes.front().map(|(_, appended)| appended.awaited());
        drop(in_flight);

        // The log reports only the writes that become visible from now on.
        if let Some(sequence) = last_awaited {
            role.finish_in_background(sequence);
        }
        if first_awaited.is_some_and(|awaited| awaited <= Some(role.visible(self.writer.engine())))
        {
            self.jobs().resolver.wake();
        }

        for (queued, appended) in others {
            self.resolve(queued, appended);
        }

        let mut pace = lock(&self.pace);
        let previous = pace.pass_ended.replace(self.writer.runtime().now());
        pace.is_brisk = !role.finishes_in_background()
            && previous.is_some_and(|ended| first_submitted < ended + SPIN_MAX);
        Next::Now
    }

    /// The resolver's work.
    fn resolve_ready(&self) -> Next {
        let is_done = self.resolve_visible() < PASS_LEN;
        let sleep = self.resolve_throttled();
        if is_done { sleep.map_or(Next::WhenWoken, Next::After) } else { Next::Now }
    }

    /// Resolves the first writes in flight, as far as that needs no wait. Returns their number.
    fn resolve_visible(&self) -> usize {
        let visible = Some(self.writer.role().visible(self.writer.engine()));
        let mut in_flight = lock(&self.in_flight);
        let is_visible = |(_, appended): &&(_, Appended)| appended.awaited() <= visible;
        let count = in_flight.writes.iter().take(PASS_LEN).take_while(is_visible).count();
        let finished: Vec<_> = in_flight.writes.drain(..count).collect();
        in_flight.cost -= finished.iter().map(|(queued, _)| queued.cost).sum::<usize>();

        // Waking a future runs the program's code, which may close the store.
        drop(in_flight);
        if count > 0 && !self.is_empty() {
            self.jobs().committer.wake();
        }
        for (queued, appended) in finished {
            self.resolve(queued, Ok(appended));
        }
        count
    }

    /// Waits for the outcome of a write, and passes it to the future.
    fn resolve(&self, queued: Queued, appended: Result<Appended>) {
        let Queued { reply, write, memory, pause, .. } = queued;
        let outcome = appended.and_then(|appended| self.writer.finish(appended));
        let is_hidden = outcome.is_err() && canary!("library/queue-hides-errors");
        let outcome = if is_hidden { Ok(Position::START) } else { outcome };
        let size = write.size();
        let is_empty = write.is_empty();
        drop((write, memory));

        if let Ok(position) = outcome
            && !is_empty
            && let Some(pause) = pause.or_else(|| self.pause_for(size))
        {
            lock(&self.throttled).push(Throttled { pause, position, reply });
            self.jobs().resolver.wake();
        } else {
            answer(reply, outcome);
        }
    }
}

/// Passes an outcome to its future, which may have been dropped.
fn answer(reply: oneshot::Sender<Result<Position>>, outcome: Result<Position>) {
    // A waker that panics must not cost other writes their outcomes.
    let _ = catch_unwind(AssertUnwindSafe(|| reply.send(outcome)));
}

/// A write in the queue. Dropping it withdraws the write, if that is still possible.
pub(crate) struct Submitted<'a> {
    queue: &'a Queue,
    id: u64,
    outcome: Outcome,
}

impl Submitted<'_> {
    pub(crate) fn wait(self) -> Result<Position> {
        self.queue
            .writer
            .runtime()
            .block_on(Duration::MAX, self.outcome())
            .unwrap_or(Err(Error::Unknown))
    }

    pub(crate) async fn outcome(mut self) -> Result<Position> {
        self.queue.writer.runtime().give_way().await;
        (&mut self.outcome).await.unwrap_or(Err(Error::Unknown))
    }
}

impl Drop for Submitted<'_> {
    fn drop(&mut self) {
        // An appended write stays, because nothing else may make it visible soon.
        let mut waiting = lock(&self.queue.waiting);
        let is_unappended = |_: &u64, queued: &mut Queued| queued.appended.is_none();
        let withdrawn = waiting.writes.extract_if(self.id..=self.id, is_unappended).next();
        drop(waiting);
        if withdrawn.is_some() {
            self.queue.unappended.fetch_sub(1, Ordering::AcqRel);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    use futures_lite::future::{block_on, poll_once};
    use strandline_disk::SimulatedDisk;

    use crate::fixture::wait_until;
    use crate::roles::local::journal::PageCache;
    use crate::{Db, Durability, Error};

    fn open_unsynced(disk: &Arc<SimulatedDisk>) -> Db {
        let options = Db::options().durability(Durability::Memory);
        let options = options.sync_interval(Duration::from_secs(3600));
        Db::open_on(disk.mount(), "/db".as_ref(), &options, |_| PageCache::UNKNOWN).unwrap()
    }

    #[test]
    fn an_async_write_that_need_not_wait_is_complete_at_its_first_poll() {
        let disk = SimulatedDisk::new(1);
        let db = open_unsynced(&disk);
        let named = db.keyspace("named").unwrap();
        let [mut winner, mut loser] = [(); 2].map(|()| db.transaction());
        for tx in [&mut winner, &mut loser] {
            tx.get(&db, "count").and_then(|_| tx.put(&db, "count", "1")).unwrap();
        }

        block_on(poll_once(db.put_async("gone", ""))).unwrap().unwrap();
        block_on(poll_once(named.put_async("kept", ""))).unwrap().unwrap();
        block_on(poll_once(db.delete_async("gone"))).unwrap().unwrap();
        block_on(poll_once(db.batch().commit_async())).unwrap().unwrap();
        block_on(poll_once(winner.commit_async())).unwrap().unwrap();
        assert!(matches!(block_on(poll_once(loser.commit_async())), Some(Err(Error::Conflict))));

        disk.kill();
        drop((named, db));
        let db = open_unsynced(&disk);
        assert_eq!(db.iter().keys().map(Result::unwrap).collect::<Vec<_>>(), [b"count"]);
        assert!(db.keyspace("named").unwrap().contains_key("kept").unwrap());
    }

    #[test]
    fn an_unsynced_async_write_leaves_the_sync_of_an_earlier_write_to_the_job() {
        let disk = SimulatedDisk::new(1);
        let db = open_unsynced(&disk);
        let mut synced = db.batch();
        synced.put(&db, "synced", "").unwrap();
        synced.set_durability(Durability::Disk);
        let _pending = db.store().writer().unwrap().append(synced.into_write().into()).unwrap();

        let caller = std::thread::current().id();
        let has_synced = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&has_synced);
        disk.watch_syncs(move |_, _| {
            flag.fetch_or(std::thread::current().id() == caller, Ordering::Relaxed);
        });

        // Nothing else would make these writes visible, so the job must do so without the future.
        block_on(poll_once(db.put_async("dropped", "")));
        wait_until(|| db.contains_key("dropped").unwrap());
        assert!(db.contains_key("synced").unwrap());
        assert!(!has_synced.load(Ordering::Relaxed));
    }

    #[test]
    fn a_small_async_write_is_throttled() {
        let db = open_unsynced(&SimulatedDisk::new(1));
        db.store().engine().unwrap().limit_write_rate(Some(1));
        let mut put = pin!(db.put_async("key", [0; 1000]));
        assert!(block_on(poll_once(&mut put)).is_none());

        db.store().engine().unwrap().limit_write_rate(None);
        block_on(put).unwrap();
    }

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
