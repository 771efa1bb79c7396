//! Runs the async reads that need the disk, so that their callers' threads do not wait for it.
//!
//! An async read first looks its key up in memory, on the caller's thread. A *cold* read is one
//! that misses there. It takes these steps:
//!
//! 1. It joins the store's queue, with its view and a copy of its key, and wakes an idle job.
//! 2. The job takes all queued reads, and runs them together like the keys of a multi-get. Their
//!    disk reads are thus in flight at once, through io_uring where it is available.
//! 3. The job sends each outcome to its future, which needs nothing from a runtime but its waker.
//!
//! A scan that misses queues the reading of one batch of rows (see `async_scan`). Its disk reads
//! follow each other, so a job takes only one scan at a time, and leaves the next to another job.
//!
//! The job owns all that a read uses, so a future can be dropped at any time. Each store has its
//! own queue and jobs, so a disk that hangs delays other stores only briefly.

use std::borrow::Cow;
use std::convert::Infallible;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, OnceLock};

use async_channel::{Receiver, Sender, TrySendError};
use event_listener::Event;
use strandline_disk::is_portable;
use strandline_disk::pool::{JobClass, Next, cores};
use strandline_disk::runtime::{Job, Runtime};
use strandline_engine::{self as engine, KeyspaceId, PointRead, View, Wanted};

use crate::commit::lock;
use crate::{Error, Result, Value};

/// The most reads in the queue, including those whose futures were dropped. Further ones wait for
/// room.
const QUEUED_MAX: usize = 1024;

/// The fewest jobs. While some wait for their reads, the others start those that came later. A
/// machine with more cores gets a job for each, because a job also verifies and decompresses the
/// blocks that it has read.
const JOBS_MIN: usize = 4;

/// The fewest jobs on a system on which a thread can have only one read in flight.
const PORTABLE_JOBS_MIN: usize = 16;

type Outcome = engine::Result<Option<Value>>;

/// The lookups of some keys in one keyspace.
#[derive(Clone, Copy)]
pub(crate) struct Lookups<'a> {
    pub view: &'a Arc<View>,
    pub keyspace: KeyspaceId,
    pub keys: &'a [Cow<'a, [u8]>],
    pub wanted: Wanted,
}

impl<'a> Lookups<'a> {
    /// Returns the lookup of the key at `position`.
    pub(super) fn at(self, position: usize) -> PointRead<'a> {
        let Self { view, keyspace, keys, wanted } = self;
        PointRead { view, keyspace, key: &keys[position], wanted }
    }
}

/// A cold read in the queue.
enum Request {
    Lookup(Lookup),
    /// A read that waits for the disk by itself, and sends its own reply.
    Alone(Box<dyn FnOnce() + Send>),
}

struct Lookup {
    view: Arc<View>,
    keyspace: KeyspaceId,
    key: Vec<u8>,
    wanted: Wanted,
    reply: Sender<Outcome>,
}

/// The queue of a store's cold reads, and the jobs that run them.
pub(super) struct ColdReads {
    runtime: Runtime,
    requests: Sender<Request>,
    shared: Arc<Shared>,
    /// A job is created when it is first needed.
    jobs: Box<[OnceLock<Job>]>,
}

struct Shared {
    requests: Receiver<Request>,
    /// The numbers of the jobs that are neither woken nor running.
    ///
    /// Invariant: once a request has been submitted, some job is not idle until it has been taken.
    idle: Mutex<Vec<usize>>,
    /// Wakes the reads that wait for room in the queue.
    room: Event,
}

impl ColdReads {
    pub(super) fn new(runtime: Runtime) -> Self {
        let count = cores().max(if is_portable() { PORTABLE_JOBS_MIN } else { JOBS_MIN });
        let (sender, requests) = async_channel::bounded(QUEUED_MAX);
        Self {
            runtime,
            requests: sender,
            shared: Arc::new(Shared {
                requests,
                idle: Mutex::new((0..count).collect()),
                room: Event::new(),
            }),
            jobs: (0..count).map(|_| OnceLock::new()).collect(),
        }
    }

    /// Runs the `lookups` at `positions`, and puts their results at the same positions in `rows`.
    pub(super) async fn run(
        &self,
        lookups: Lookups<'_>,
        positions: &[usize],
        rows: &mut [Option<Value>],
    ) -> Result<()> {
        // A large multi-get leaves room in the queue for other reads.
        for positions in positions.chunks(PointRead::IN_FLIGHT_MAX) {
            let mut replies = Vec::with_capacity(positions.len());
            for &position in positions {
                replies.push(self.submit(lookups, position).await?);
            }
            self.runtime.give_way().await;

            for (&position, reply) in positions.iter().zip(replies) {
                rows[position] = match reply.recv().await {
                    Ok(outcome) => outcome?,
                    Err(_) if self.requests.is_closed() => return Err(Error::Closed),
                    // A read of the same job has panicked. If it was this one, the caller now gets
                    // that panic, as from a blocking read.
                    Err(_) => lookups.at(position).run()?,
                };
            }
        }
        Ok(())
    }

    /// Runs `read` in a job, and returns its result.
    pub(super) async fn run_alone<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Clone + Send + 'static,
    ) -> Result<T> {
        let (reply, outcome) = async_channel::bounded(1);
        let queued = read.clone();
        let request = Request::Alone(Box::new(move || {
            if !reply.is_closed() {
                let _ = reply.try_send(queued());
            }
        }));
        self.enqueue(request).await?;
        self.runtime.give_way().await;

        match outcome.recv().await {
            Ok(result) => Ok(result),
            Err(_) if self.requests.is_closed() => Err(Error::Closed),
            // The read has panicked. The caller now gets that panic, as from a blocking read.
            Err(_) => Ok(read()),
        }
    }

    async fn submit(&self, lookups: Lookups<'_>, position: usize) -> Result<Receiver<Outcome>> {
        let Lookups { view, keyspace, keys, wanted } = lookups;
        let (reply, outcome) = async_channel::bounded(1);
        let key = keys[position].to_vec();
        let lookup = Lookup { view: Arc::clone(view), keyspace, key, wanted, reply };
        self.enqueue(Request::Lookup(lookup)).await.map(|()| outcome)
    }

    async fn enqueue(&self, mut request: Request) -> Result<()> {
        // A read listens before its last attempt, so that it cannot miss the room that a job makes.
        let mut room = None;
        loop {
            let sent = self.requests.try_send(request);

            // Nothing is awaited between queueing and waking, so a dropped future strands no read.
            // A full queue needs a job too, in case that the earlier reads could not create one.
            self.wake_idle_job()?;
            request = match sent {
                Ok(()) => return Ok(()),
                Err(TrySendError::Closed(_)) => return Err(Error::Closed),
                Err(TrySendError::Full(request)) => request,
            };

            match room.take() {
                None => room = Some(self.shared.room.listen()),
                Some(room) => {
                    self.runtime.give_way().await;
                    room.await;
                }
            }
        }
    }

    fn wake_idle_job(&self) -> Result<()> {
        // Without an idle job, a busy one finds the request before it becomes idle.
        let mut idle = lock(&self.shared.idle);
        let Some(&number) = idle.last() else { return Ok(()) };

        // The job stays idle if it cannot be created, so that nobody relies on it.
        let job = match self.jobs[number].get() {
            Some(job) => job,
            None => {
                let shared = Arc::clone(&self.shared);
                let job = self.runtime.job(JobClass::Read, move || shared.run_slice(number))?;
                self.jobs[number].get_or_init(|| job)
            }
        };

        idle.pop();
        drop(idle);
        job.wake();
        Ok(())
    }

    /// Fails the queued reads and all later ones. Those that have started end by themselves. They
    /// only read through their views, as the iterator of a closed store could.
    pub(super) fn close(&self) {
        self.requests.close();
        while self.shared.requests.try_recv().is_ok() {}
        self.shared.room.notify(usize::MAX);
    }
}

impl Shared {
    fn run_slice(&self, number: usize) -> Next {
        // Where the reads of a batch would only wait for each other, they are left to other jobs.
        let batch_len = if is_portable() { 1 } else { PointRead::IN_FLIGHT_MAX };
        let mut batch = Vec::new();
        let mut alone = None;
        while batch.len() < batch_len && alone.is_none() {
            match self.requests.try_recv() {
                Ok(Request::Lookup(lookup)) => batch.push(lookup),
                Ok(Request::Alone(read)) => alone = Some(read),
                Err(_) => break,
            }
        }

        // A read that is woken but not polled leaves its room unused. Once the queue is empty, all
        // are therefore woken, or those behind it would wait for ever.
        let taken = batch.len() + usize::from(alone.is_some());
        let woken = if self.requests.is_empty() { usize::MAX } else { taken };
        self.room.notify_additional(woken);
        batch.retain(|request| !request.reply.is_closed());

        // A job that panics never runs again, and later reads would wait for it for ever.
        let _ = catch_unwind(AssertUnwindSafe(|| run_batch(batch)));
        if let Some(read) = alone {
            let _ = catch_unwind(AssertUnwindSafe(read));
        }

        let mut idle = lock(&self.idle);
        if !self.requests.is_empty() {
            return Next::Now;
        }
        idle.push(number);
        Next::WhenWoken
    }
}

fn run_batch(batch: Vec<Lookup>) {
    let reads = batch.iter().map(|Lookup { view, keyspace, key, wanted, reply }| {
        (PointRead { view, keyspace: *keyspace, key, wanted: *wanted }, reply)
    });
    let Ok(()) = PointRead::run_together(reads, |reply, outcome| {
        // This fails if the future has been dropped.
        let _ = reply.try_send(outcome);
        Ok::<_, Infallible>(())
    });
}

#[cfg(test)]
mod scan_tests;

#[cfg(test)]
mod tests {
    use std::mem::ManuallyDrop;
    use std::path::Path;
    use std::pin::Pin;
    use std::task::{Context, Wake, Waker};

    use futures_lite::future::{block_on, poll_once};
    use strandline_disk::SimulatedDisk;
    use strandline_disk::simulated::Random;

    use super::*;
    use crate::roles::local::journal::PageCache;
    use crate::{Db, MemoryBudget, Options};

    /// The values of even keys go to a value file.
    pub(super) fn value(key: u8) -> Vec<u8> {
        let mut value = vec![0; if key.is_multiple_of(2) { 3000 } else { 1000 }];
        Random::new(key.into()).fill(&mut value);
        value
    }

    fn fill(db: &Db) {
        let mut batch = db.batch();
        for key in 0..64 {
            batch.put(db, [key], value(key)).unwrap();
        }
        batch.commit().unwrap();
        db.compact_range(..).unwrap();
    }

    /// Returns a store with threads, whose keys are all cold. Its disk has no page cache.
    pub(super) fn cold_store(options: Options) -> (Arc<SimulatedDisk>, Db) {
        let disk = SimulatedDisk::new(1);
        let options = options.scrub_rate(0);
        let db = Db::open_on(disk.mount(), Path::new("/db"), &options, |_| PageCache::UNKNOWN);
        let db = db.unwrap();
        fill(&db);
        (disk, db)
    }

    /// Makes all jobs look busy, as with a slow disk, until the result is called.
    pub(super) fn hold_jobs(db: &Db) -> impl FnOnce() {
        let reads = &db.store().cold_reads;
        let idle = std::mem::take(&mut *lock(&reads.shared.idle));
        move || {
            *lock(&reads.shared.idle) = idle;
            reads.wake_idle_job().unwrap();
        }
    }

    /// Polls a future once, which must leave it waiting.
    pub(super) fn started<F: Future>(future: F) -> Pin<Box<F>> {
        let mut future = Box::pin(future);
        assert!(block_on(poll_once(&mut future)).is_none(), "the read waits for a job");
        future
    }

    #[test]
    fn one_thread_has_many_reads_waiting_and_may_drop_any() {
        // The smaller budget has no room for any block.
        for limit in [64 << 20, 0] {
            let (_disk, db) = cold_store(Db::options().memory_budget(MemoryBudget::new(limit)));
            let release = hold_jobs(&db);
            let keys = (0..64).cycle().take(QUEUED_MAX + 64);
            let mut reads: Vec<_> = keys.map(|key| (key, started(db.get_async([key])))).collect();
            assert_eq!(db.store().cold_reads.requests.len(), QUEUED_MAX);
            assert_eq!(db.statistics().unwrap().cache_misses, 0);

            // Each read keeps the state in which it began.
            reads.retain(|(key, _)| key % 5 == 0);
            db.delete_range(..).unwrap();
            release();
            for (key, read) in reads {
                assert_eq!(block_on(read).unwrap().unwrap(), value(key));
            }
        }
    }

    #[test]
    fn reads_that_nobody_polls_do_not_keep_a_later_one_waiting() {
        let (_disk, db) = cold_store(Db::options());
        let release = hold_jobs(&db);
        let _unpolled: Vec<_> = (0..3 * QUEUED_MAX).map(|_| started(db.get_async([1]))).collect();
        let later = started(db.get_async([3]));

        release();
        assert_eq!(block_on(later).unwrap().unwrap(), value(3));
    }

    #[test]
    fn a_cached_read_is_ready_at_once() {
        let (_disk, db) = cold_store(Db::options());
        let _release = hold_jobs(&db);
        db.get([1]).unwrap();
        db.put("new", "").unwrap();

        for key in [&[1][..], b"new"] {
            assert!(block_on(poll_once(db.get_async(key))).unwrap().unwrap().is_some());
        }

        // The pointer to this value is in the same block as key 1, but the value is not cached.
        assert!(block_on(poll_once(db.contains_key_async([0]))).unwrap().unwrap());
        drop(started(db.get_async([0])));
    }

    #[test]
    fn closing_the_store_ends_the_reads_that_wait() {
        let (_disk, db) = cold_store(Db::options());
        let _release = hold_jobs(&db);
        let reads: Vec<_> = (0..QUEUED_MAX + 2).map(|_| started(db.get_async([1]))).collect();

        db.clone().close().unwrap();
        for read in reads {
            assert!(matches!(block_on(read), Err(Error::Closed)));
        }
    }

    #[test]
    fn damage_gives_the_error_of_a_blocking_read_and_fails_no_other_key() {
        let damages: [fn(&SimulatedDisk, &Path, u64); 2] =
            [|disk, path, at| disk.flip_bit(path, 8 * at), SimulatedDisk::make_unreadable];
        for (damage, key) in damages.into_iter().flat_map(|damage| [(damage, 30), (damage, 31)]) {
            let (disk, db) = cold_store(Db::options());
            let start = &value(key)[..50];
            for file in
                disk.files().iter().filter(|file| file.path.extension() == Some("table".as_ref()))
            {
                let bytes = disk.visible_content(&file.path).unwrap_or_default();
                if let Some(at) = bytes.windows(start.len()).position(|found| found == start) {
                    damage(&disk, &file.path, at as u64);
                }
            }

            let release = hold_jobs(&db);
            let [damaged, intact] = [key, 1].map(|key| started(db.get_async([key])));
            release();
            let error = block_on(damaged).unwrap_err();
            assert!(matches!(error, Error::Corruption(_)), "{error}");
            assert_eq!(db.corruption().len(), 1);
            assert_eq!(error.to_string(), db.get([key]).unwrap_err().to_string());
            assert_eq!(block_on(intact).unwrap().unwrap(), value(1));
        }
    }

    #[test]
    fn a_panic_in_a_job_leaves_no_read_waiting() {
        struct Panicking;
        impl Wake for Panicking {
            fn wake(self: Arc<Self>) {
                panic!("a deliberate panic of a waker");
            }
        }

        let (_disk, db) = cold_store(Db::options());
        let release = hold_jobs(&db);
        let reads = &db.store().cold_reads;
        let view = &db.store().view().unwrap();
        let keys = &[vec![1].into()];
        let lookups = Lookups { view, keyspace: KeyspaceId::DEFAULT, keys, wanted: Wanted::Value };
        let reply = block_on(reads.submit(lookups, 0)).unwrap();

        // A channel does not survive the panic of its waker, so this future is never dropped.
        let mut first = ManuallyDrop::new(Box::pin(reply.recv()));
        let waker = Waker::from(Arc::new(Panicking));
        assert!(first.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        let second = started(db.get_async([30]));

        release();
        assert_eq!(block_on(second).unwrap().unwrap(), value(30));
        crate::fixture::wait_until(|| lock(&reads.shared.idle).len() == reads.jobs.len());
    }
}
