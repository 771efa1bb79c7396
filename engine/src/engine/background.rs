//! Runs the flushes and compactions of a store as jobs on the [pool](strandline_disk::pool).
//!
//! A *job* is a function that the pool calls repeatedly. Each call does one bounded *slice* of work
//! and says when to run again. The tree has one *worker* for each thread that may work on it, and
//! each worker has one job for flushes and one for compactions. One more job runs the
//! [scrub](super::scrub).
//!
//! A flush or compaction is divided into *parts*, which different workers can run at once. The
//! *pressure* says how far this work is behind, from 0 to 1,000, at which writes stall.
//!
//! The jobs for flushes and compactions sleep until they are woken, mostly because a memtable has
//! been sealed. Writers do not normally do this work. They are [throttled](super::throttle)
//! instead. A store that is opened without background work has no jobs, and its owner runs the
//! slices.
//!
//! Table writes and WAL syncs share the disk, so the jobs pause as the disk's [I/O
//! budget](strandline_disk::IoBudget) requires. They stop pausing once the backlog is
//! [urgent](backpressure::is_urgent), long before writers would have to stop. A thread that runs a
//! slice outside a job never pauses for that budget.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use strandline_disk::Pacer;
use strandline_disk::pool::{Job, JobClass, Next};
use strandline_wal::{Lsn, Wal};

use super::commit::Committer;
use super::scrub::{ScrubRate, Scrubber};
use super::throttle::Throttle;
use crate::compaction::backpressure::{self, WRITE_AMPLIFICATION};
use crate::compaction::speed::{SIZE_RATIO_MAX, WINDOW};
use crate::engine::log_hold::LogHolds;
use crate::manifest::LEVELS;
use crate::tree::lsm::{LIST_LOCK, Tree};
use crate::tree::work::SLICE_LEN;
use crate::{Error, Index, Result, Worked};

/// In a store without jobs, each writer runs one slice of background work from this pressure on.
const HELP_FROM: u32 = 600;
/// How often an idle store checks for work. Failed work must be retried, and nothing signals when
/// the store becomes idle, or when the last reader of an obsolete table goes away.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// A standalone store that is neither written nor read checks only after these times of quiet, when
/// there may be new work: its memtable has become old, its WAL has shrunk, and compaction counts it
/// as idle. The next write ends that *rest*.
const QUIET_POLLS: [Duration; 3] =
    [POLL_INTERVAL, Duration::from_secs(13), Duration::from_secs(32)];
/// The interval after those. No event signals that reads have begun, or that the disk is full.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// How long to sleep while waiting for another thread's flush.
const PAUSE: Duration = Duration::from_millis(1);
/// How long a stopped writer waits for a slice to end before it looks at the backlog anyway.
const STOP_RECHECK: Duration = Duration::from_millis(50);
/// How long a job waits after a failure. Every refused write wakes it, so it would otherwise retry
/// without a break.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The value of `Background::kept` while the owner of the store retains no flushed entry.
const NOTHING_KEPT: u64 = u64::MAX;

/// Schedules flushes and compactions for one store.
pub(crate) struct Background {
    tree: Arc<Tree>,
    committer: Arc<Committer>,
    wal: Wal,
    /// Whether the WAL is trimmed after each flush. It is false in a replica, where Raft decides
    /// that.
    trims: bool,
    /// The WAL is retained from this index on, unless it is `NOTHING_KEPT`.
    kept: AtomicU64,
    pub(crate) holds: LogHolds,
    /// The number of most recent durable entries that are retained as well.
    pub(super) retained_entries: u64,
    /// The index before which an erasure asks a replica to trim its WAL, or 0.
    pub(super) erased_before: AtomicU64,
    /// Set when the store starts to close.
    is_closing: AtomicBool,
    /// Whether the first flush job should sync the WAL. Entries at level `Memory` that are held
    /// back until they are durable need this, because their writers never sync.
    is_sync_due: AtomicBool,
    /// The milliseconds by which a resting store puts off its periodic work.
    rest_ms: AtomicU64,
    /// The number of slices of flushes and compactions that have ended.
    pub(super) slices: AtomicU64,
    state: Mutex<BackgroundState>,
    /// Notified when a slice has ended or failed.
    slice_ended: Condvar,
    pub(super) scrubber: Scrubber,
    pub(super) on_failure: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// Empty in a store whose owner drives the work.
    jobs: OnceLock<Jobs>,
}

struct Jobs {
    /// One job for each worker of the tree. The first also does the periodic work.
    flushes: Vec<Job>,
    /// One job for each worker of the tree.
    compactions: Vec<Job>,
    scrub: Option<Job>,
}

/// Decides when one job may run its next slice.
pub(super) struct Pace {
    pacer: Pacer,
    failed_at: Option<Instant>,
}

impl Pace {
    pub(super) fn new(pacer: Pacer) -> Self {
        Self { pacer, failed_at: None }
    }
}

/// The state of the periodic check for space that can be reclaimed.
struct Poll {
    due: Instant,
    /// The last sealed index at the previous check. If it is unchanged, the active memtable is at
    /// least one interval old.
    sealed_at_last_poll: Option<Index>,
    /// The applied index when a flush was last found not to be worthwhile.
    applied_at_last_estimate: Index,
    /// The end of the WAL, the number of the tree's version and the visits of readers at the
    /// previous check.
    seen: (Lsn, u64, u64),
    /// The last check that found a change, or something to watch.
    active_at: Instant,
}

impl Poll {
    fn new(now: Instant) -> Poll {
        Poll {
            due: now + POLL_INTERVAL,
            sealed_at_last_poll: None,
            applied_at_last_estimate: Index(0),
            seen: (Lsn(0), 0, 0),
            active_at: now,
        }
    }
}

#[derive(Default)]
struct BackgroundState {
    /// The last error of background work. The next success clears it.
    error: Option<Error>,
    /// The flushed index and the time at which work began to fail without progress. A full disk
    /// does not count.
    failing: Option<(Index, Instant)>,
}

/// How long background work may fail before a replica is notified. Most failures succeed on retry.
const FAILING_MAX: Duration = Duration::from_secs(2);

impl Background {
    pub(crate) fn new(
        tree: Arc<Tree>,
        committer: Arc<Committer>,
        wal: Wal,
        trims: bool,
        retained_entries: u64,
    ) -> Arc<Self> {
        let kept = AtomicU64::new(NOTHING_KEPT);
        let holds = LogHolds::default();
        Arc::new(Self {
            tree,
            committer,
            wal,
            trims,
            kept,
            holds,
            retained_entries,
            erased_before: AtomicU64::new(0),
            is_closing: AtomicBool::new(false),
            is_sync_due: AtomicBool::new(false),
            rest_ms: AtomicU64::new(0),
            slices: AtomicU64::new(0),
            state: Mutex::default(),
            slice_ended: Condvar::new(),
            scrubber: Scrubber::default(),
            on_failure: OnceLock::new(),
            jobs: OnceLock::new(),
        })
    }

    /// Retains the WAL from `index` on. With `None`, only entries that are not flushed are
    /// retained.
    pub(crate) fn keep_from(&self, index: Option<Index>) {
        let kept = index.map_or(NOTHING_KEPT, |index| index.0);
        if self.kept.swap(kept, Ordering::AcqRel) != kept {
            self.trim();
        }
    }

    /// Trims the flushed part of the WAL, unless a replica manages it.
    pub(crate) fn trim(&self) {
        if self.trims {
            self.wal.trim(self.unneeded());
        }
    }

    /// Returns the index up to which the WAL may be trimmed. It is 0 in a replica, which trims its
    /// WAL itself.
    pub(crate) fn unneeded(&self) -> Lsn {
        if !self.trims {
            return Lsn(0);
        }
        self.unneeded_through(Lsn(self.wal.durable().0.saturating_sub(self.retained_entries)))
    }

    /// Lowers `last`, the last entry to be trimmed, so that the WAL keeps the entries that are not
    /// durably flushed (invariant E5) and those that a reader holds.
    fn unneeded_through(&self, last: Lsn) -> Lsn {
        let kept = self.kept.load(Ordering::Acquire);
        let last = Index(self.tree.trimmable().0.min(kept.saturating_sub(1)).min(last.0));
        let last = self.holds.limit(last, &self.wal, &self.tree);
        assert!(last <= self.tree.flushed(), "only flushed entries are trimmed");
        Lsn(if self.is_closing() { self.holds.limit_at_close(last) } else { last }.0)
    }

    /// Records that the store is closing. Returns false if it was closing already.
    pub(crate) fn begin_close(&self) -> bool {
        !self.is_closing.swap(true, Ordering::AcqRel)
    }

    /// Removes the WAL segments that scrubbing has found corrupt. The memtables hold the only good
    /// copy of their unflushed entries, which a restart would lose. Those entries are therefore
    /// flushed first, and the segments are then trimmed.
    fn replace_corrupt_segments(&self) -> Result<()> {
        // A replica fetches the entries from a peer instead.
        if !self.trims {
            return Ok(());
        }
        let Some(last) = self.wal.retire_corrupt_segments()? else { return Ok(()) };

        // If the entries are not all applied yet, a later step of the scrub gets here again.
        if self.tree.state().last_sealed().0 < last.0 && self.tree.applied().0 >= last.0 {
            self.committer.seal()?;
            self.wal.sync()?;
        }
        while self.tree.flushed().0 < last.0 && self.flush()? == Worked::Done {}
        // The flushed index must be durable in the manifest before the WAL gives up those entries.
        self.tree.confirm()?;

        self.wal.trim(self.unneeded_through(last));
        if self.wal.first() > last {
            self.tree.counters().scrub_repairs += 1;
            self.wal.seal()?;
        }
        Ok(())
    }

    /// Hands the work to the pool.
    pub(crate) fn start(self: &Arc<Self>, scrub_bytes_per_second: u64) -> Result<()> {
        let mut poll = Poll::new(Instant::now());
        let first =
            self.job(JobClass::Flush, move |this, pace| this.run_periodic_job(pace, &mut poll))?;

        let mut flushes = vec![first];
        let mut compactions = Vec::new();
        for worker in 0..self.tree.workers {
            if worker > 0 {
                flushes.push(
                    self.job(JobClass::Flush, move |this, pace| this.run_flush_job(pace, worker))?,
                );
            }
            let run = move |this: &Self, pace: &mut Pace| this.run_compaction_job(pace, worker);
            compactions.push(self.job(JobClass::Compaction, run)?);
        }

        let scrub = ScrubRate::new(scrub_bytes_per_second).map(|mut rate| {
            self.job(JobClass::Compaction, move |this, pace| {
                let next = rate.run_slice(&mut pace.pacer, this.rest(), |len| {
                    this.scrubber.step(&this.tree, &this.wal, len)
                });
                // After a failure the corruption is still reported, and the next slice tries again.
                let _ = this.replace_corrupt_segments();
                next
            })
        });
        let scrub = scrub.transpose()?;

        let jobs = self.jobs.get_or_init(|| Jobs { flushes, compactions, scrub });
        if let Some(job) = &jobs.scrub {
            job.wake();
        }
        self.wake();
        Ok(())
    }

    /// Creates a job with a pacer of its own. It does not keep the store alive.
    fn job(
        self: &Arc<Self>,
        class: JobClass,
        mut run: impl FnMut(&Background, &mut Pace) -> Next + Send + 'static,
    ) -> Result<Job> {
        let this = Arc::downgrade(self);
        let mut pace = Pace::new(Pacer::new(&*self.tree.storage.disk));
        let slice = move || this.upgrade().map_or(Next::WhenWoken, |this| run(&this, &mut pace));
        Ok(Job::new(class, slice)?)
    }

    /// Cancels the jobs and waits for the slices that are running.
    pub(crate) fn stop(&self) {
        if let Some(Jobs { flushes, compactions, scrub }) = self.jobs.get() {
            for job in compactions.iter().chain(flushes).chain(scrub) {
                job.stop();
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, BackgroundState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs a slice of the first flush job, which also polls and does the requested syncs of the
    /// WAL.
    fn run_periodic_job(&self, pace: &mut Pace, poll: &mut Poll) -> Next {
        let now = Instant::now();
        if now >= poll.due {
            self.poll(poll);
            self.schedule_poll(poll, now);
        }
        poll.due = poll.due.min(now + POLL_INTERVAL + self.rest());

        // An error can be ignored here, because writers get it too.
        if self.is_sync_due.swap(false, Ordering::AcqRel) {
            let _ = self.wal.sync();
        }

        match self.run_flush_job(pace, 0) {
            Next::WhenWoken => Next::After(poll.due.saturating_duration_since(Instant::now())),
            sooner => sooner,
        }
    }

    fn run_flush_job(&self, pace: &mut Pace, worker: usize) -> Next {
        if self.tree.state().sealed.is_empty() || self.leaves_retry_to_first(worker) {
            return Next::WhenWoken;
        }
        self.paced(pace, || self.flush_slice(worker))
    }

    pub(super) fn run_compaction_job(&self, pace: &mut Pace, worker: usize) -> Next {
        if self.leaves_retry_to_first(worker) {
            return Next::WhenWoken;
        }

        let offers = self.tree.work_offers();
        let had_pause = self.tree.compaction_pause().is_some();
        let next = self.paced(pace, || self.tree.compact_in(worker, None, SLICE_LEN));

        // The slice may have created parts, released a key range or installed tables. Each of these
        // can give the sleeping workers something to do.
        if self.tree.work_offers() != offers {
            self.wake_compactions();
        }

        // Nothing wakes the job at the end of a pause, which may even have ended since the slice.
        let pause = self.tree.compaction_pause().or(had_pause.then_some(Duration::ZERO));
        if let (Next::WhenWoken, Some(pause)) = (&next, pause) {
            return Next::After(pause);
        }

        // The picker merges levels more eagerly as writes slow down, by raising the size ratio (see
        // `compaction/speed.rs`). No event signals that, so the first worker checks again after
        // each measuring window until the ratio is at its maximum.
        let may_calm_down = || {
            self.tree.state().version.cells != [0; LEVELS]
                && self.tree.load().size_ratio < SIZE_RATIO_MAX
                && self.lock().error.is_none()
        };
        if next == Next::WhenWoken && worker == 0 && may_calm_down() {
            return Next::After(WINDOW);
        }
        next
    }

    /// Returns whether `worker` must stay idle. After a failure, only the first worker tries again.
    /// Otherwise the workers would keep waking each other for work that fails.
    fn leaves_retry_to_first(&self, worker: usize) -> bool {
        worker > 0 && self.lock().error.is_some()
    }

    /// Runs one slice for a job, unless a failure or the I/O budget requires a pause first.
    fn paced(&self, pace: &mut Pace, slice: impl FnOnce() -> Result<Worked>) -> Next {
        if let Some(rest) = pace.failed_at.and_then(|at| RETRY_PAUSE.checked_sub(at.elapsed())) {
            return Next::After(rest);
        }

        // On a full disk, a pause holds up writers whatever the backlog is.
        let (pressure, cause) = self.tree.pressure();
        let is_urgent = backpressure::is_urgent(pressure, cause)
            || self.tree.is_disk_full()
            || self.lock().error.as_ref().is_some_and(Error::is_full);

        // The pacer lets the WAL write as many bytes as a slice is charged before the next slice
        // runs. Charging 1/16 of the slice thus allows 16 bytes of background work per byte of WAL.
        let worked = if is_urgent {
            slice()
        } else if let Some(pause) = pace.pacer.pause() {
            return Next::After(pause);
        } else {
            pace.pacer.run(SLICE_LEN / WRITE_AMPLIFICATION, slice)
        };

        match worked {
            Ok(Worked::Done) => {
                self.slices.fetch_add(1, Ordering::Relaxed);
                self.lock().error = None;
                self.slice_ended.notify_all();
                Next::Now
            }
            Ok(Worked::Idle) => Next::WhenWoken,
            Err(error) => {
                pace.failed_at = Some(Instant::now());
                self.note_failure(error);
                Next::WhenWoken
            }
        }
    }

    /// Does the periodic work that no event triggers: trimming the WAL, flushing a memtable that
    /// deletes much data, retrying compactions, and reporting a failure that no writer has met.
    fn poll(&self, poll: &mut Poll) {
        if self.is_stopped() {
            self.report_failure();
        }
        // An idle WAL seals its large active segment, which only a later trim removes.
        self.trim();

        // A memtable that is younger than one interval will soon fill up by itself.
        let sealed = Some(self.tree.state().last_sealed());
        let is_old = std::mem::replace(&mut poll.sealed_at_last_poll, sealed) == sealed;
        let applied = self.tree.applied();
        // A memtable can also become too large without a write, because its share of the memory
        // budget shrinks when other stores are opened. `is_disk_full` measures the disk, which also
        // lets an idle store grow its reserve file back.
        let has_changed = self.tree.is_disk_full()
            || applied != poll.applied_at_last_estimate
            || self.tree.wants_seal();
        // An error can be ignored here, because writers get it too.
        if is_old && has_changed && matches!(self.reclaim_space(), Ok(false)) {
            poll.applied_at_last_estimate = applied;
        }

        // If this worker finds work, it wakes the others.
        if let Some(jobs) = self.jobs.get() {
            jobs.compactions[0].wake();
        }
    }

    /// Decides when the next check is due.
    fn schedule_poll(&self, poll: &mut Poll, now: Instant) {
        // Reads can make a compaction worthwhile.
        let seen = (self.wal.last(), self.tree.state().version.number, self.tree.visits());
        if std::mem::replace(&mut poll.seen, seen) != seen || !self.may_rest() {
            poll.active_at = now;
        }

        let quiet = now.saturating_duration_since(poll.active_at);
        let next = QUIET_POLLS.into_iter().find(|time| *time > quiet);
        let interval = next.map_or(POLL_INTERVAL_MAX, |time| POLL_INTERVAL.max(time - quiet));
        self.rest_ms.store((interval - POLL_INTERVAL).as_millis() as u64, Ordering::Relaxed);
        poll.due = now + interval;
    }

    /// Returns whether only a write can give the store urgent work. Entries reach a replica without
    /// passing [`admit`](Self::admit), so nothing would end its rest.
    fn may_rest(&self) -> bool {
        let tree = &self.tree;
        let may_exceed_budget =
            tree.options.memory_budget.is_some() && tree.applied() > tree.flushed();
        let has_failed = self.is_stopped() || self.lock().error.is_some();
        let has_obsolete = !tree.obsolete.lock().expect(LIST_LOCK).is_empty();
        self.trims && !(may_exceed_budget || has_failed || has_obsolete || tree.is_short_of_space())
    }

    /// Returns to the usual interval of the periodic work. Every write calls this.
    pub(crate) fn end_rest(&self) {
        if self.rest_ms.load(Ordering::Relaxed) > 0 {
            self.rest_ms.store(0, Ordering::Relaxed);
            self.wake_first_flush();
        }
    }

    fn rest(&self) -> Duration {
        Duration::from_millis(self.rest_ms.load(Ordering::Relaxed))
    }

    /// Seals the active memtable if it is worth flushing early, or is over a budget that has
    /// shrunk, and makes sure that sealed memtables can be flushed. Returns whether a flush is
    /// pending.
    pub(crate) fn reclaim_space(&self) -> Result<bool> {
        let tree = &self.tree;
        // No memtable is sealed while an earlier one waits for its flush. Otherwise small memtables
        // would pile up while the disk is failing.
        if tree.state().sealed.is_empty() {
            if !tree.wants_seal() && !tree.is_flush_worthwhile() {
                return Ok(false);
            }
            self.committer.seal()?;
        }
        // Only durable entries can be flushed, and writers at level `Memory` never sync.
        if self.wal.durable().0 < tree.applied().0 {
            self.wal.sync()?;
        }
        self.wake();
        Ok(true)
    }

    /// Like [`reclaim_space`](Self::reclaim_space) in a replica, whose applied entries are durable,
    /// but never waits. If an entry is being applied, a later call seals the memtable.
    pub(crate) fn reclaim_space_if_idle(&self) {
        let tree = &self.tree;
        if tree.state().sealed.is_empty() {
            if !tree.wants_seal() && !tree.is_flush_worthwhile() {
                return;
            }
            self.committer.seal_if_idle();
        }
        self.wake();
    }

    /// Records that a slice has failed, and wakes the stalled writers so that they get the error.
    pub(crate) fn note_failure(&self, error: Error) {
        let flushed = self.tree.flushed();
        let mut state = self.lock();
        if error.is_full() {
            state.failing = None;
        } else if state.failing.is_none_or(|(upto, _)| upto != flushed) {
            state.failing = Some((flushed, Instant::now()));
        }
        state.error = Some(error);
        self.slice_ended.notify_all();
    }

    /// Pretends that work has been failing for `ago`.
    #[cfg(test)]
    pub(crate) fn fail_since(&self, ago: Duration) {
        let mut state = self.lock();
        state.failing = state.failing.map(|(upto, _)| (upto, Instant::now() - ago));
    }

    /// Wakes one job for flushes and one for compactions. They wake the others if they find work.
    pub(crate) fn wake(&self) {
        self.wake_first_flush();
        if let Some(jobs) = self.jobs.get() {
            jobs.compactions[0].wake();
        }
    }

    /// Wakes all jobs, because there are parts for them to share.
    pub(crate) fn wake_all(&self) {
        for job in self.jobs.get().iter().flat_map(|jobs| &jobs.flushes) {
            job.wake();
        }
        self.wake_compactions();
    }

    fn wake_first_flush(&self) {
        if let Some(jobs) = self.jobs.get() {
            jobs.flushes[0].wake();
        }
    }

    /// Returns whether the work runs on the pool.
    pub(crate) fn has_jobs(&self) -> bool {
        self.jobs.get().is_some()
    }

    /// Returns whether the backlog cannot shrink, because work has failed or the store is closing.
    pub(crate) fn is_failing_or_closing(&self) -> bool {
        self.is_closing() || self.lock().error.is_some()
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Acquire)
    }

    /// Makes the job for flushes sync the WAL.
    pub(crate) fn request_sync(&self) {
        self.is_sync_due.store(true, Ordering::Release);
        self.wake_first_flush();
    }

    fn wake_compactions(&self) {
        let Some(jobs) = self.jobs.get() else { return };
        for job in &jobs.compactions {
            job.wake();
        }
    }

    /// Reports a lasting failure to write tables. A full disk is not reported because space may be
    /// freed, and corruption is reported elsewhere.
    pub(crate) fn check(&self) -> Result<()> {
        let state = self.lock();
        let lasts = state.failing.is_some_and(|(_, since)| since.elapsed() > FAILING_MAX);
        match &state.error {
            Some(error) if error.is_full() || self.tree.corruption().is_some() => Ok(()),
            Some(Error::ReadOnly { reason }) => Err(Error::ReadOnly { reason: reason.clone() }),
            Some(error) if lasts && self.tree.stalled() => {
                Err(Error::Stalled { reason: error.to_string() })
            }
            _ => Ok(()),
        }
    }

    /// Returns the error with which [`admit`](Self::admit) rejects writes now, unless it is a full
    /// disk or corruption.
    pub(crate) fn stall_error(&self) -> Option<String> {
        let reason = self.lock().error.as_ref().filter(|error| !error.is_full())?.to_string();
        (self.tree.stalled() && self.tree.corruption().is_none()).then_some(reason)
    }

    /// Implements [`Engine::has_failed_write`](crate::Engine::has_failed_write).
    pub(crate) fn has_failed_write(&self) -> bool {
        matches!(self.wal.failure(), Some(strandline_wal::Error::Poisoned { .. }))
            || matches!(self.lock().error, Some(Error::ReadOnly { .. }))
    }

    /// Returns whether the WAL, the manifest or the applying of entries has stopped.
    pub(crate) fn is_stopped(&self) -> bool {
        self.has_failed_write() || self.committer.check().is_err()
    }

    /// Calls the function of [`Engine::on_failure`](crate::Engine::on_failure).
    pub(crate) fn report_failure(&self) {
        if let Some(wake) = self.on_failure.get() {
            wake();
        }
    }

    /// Forgets the last failure, and tries the work again.
    pub(crate) fn resume(&self) {
        *self.lock() = BackgroundState::default();
        self.wake();
    }

    /// Wakes the job for flushes unless the disk was full. In that case the next rejected write
    /// wakes it.
    pub(crate) fn wake_unless_full(&self) {
        if !self.lock().error.as_ref().is_some_and(Error::is_full) {
            self.wake_first_flush();
        }
    }

    /// Runs one slice of a flush on the calling thread.
    pub(crate) fn flush(&self) -> Result<Worked> {
        self.hand_back(self.flush_slice(self.tree.next_worker()))
    }

    /// Wakes the jobs after a writer or another outside thread has run a slice. The jobs may have
    /// gone to sleep because that thread had the only part, and that thread may never come back to
    /// finish the part.
    fn hand_back(&self, worked: Result<Worked>) -> Result<Worked> {
        if matches!(worked, Ok(Worked::Done)) {
            self.slices.fetch_add(1, Ordering::Relaxed);
            self.wake();
        }
        worked
    }

    /// Runs one slice of a flush, and trims the WAL if the flush completed.
    fn flush_slice(&self, worker: usize) -> Result<Worked> {
        let before = self.tree.trimmable();
        let offers = self.tree.work_offers();
        let durable = Index(self.wal.durable().0);

        let worked = self.tree.flush_in(worker, durable, SLICE_LEN)?;
        if self.tree.trimmable() > before {
            self.trim();
        }

        // There are new parts, or the new tables may trigger a compaction.
        if self.tree.work_offers() != offers {
            self.wake_all();
        }
        Ok(worked)
    }

    /// Runs one slice of a compaction on the calling thread.
    pub(crate) fn compact(&self) -> Result<Worked> {
        self.hand_back(self.tree.compact_work())
    }

    /// Flushes on the calling thread while the sealed memtables are far over their limit (see
    /// `Tree::is_overrun`). Gives up if the disk fails or no memtable can be flushed yet.
    pub(crate) fn relieve(&self) {
        while self.tree.is_overrun() {
            match self.flush() {
                Ok(Worked::Done) => {}
                Ok(Worked::Idle) if self.tree.flushes.is_running() => std::thread::sleep(PAUSE),
                Ok(Worked::Idle) | Err(_) => return,
            }
        }
    }

    /// Like [`relieve`](Background::relieve), but syncs the WAL first, because only durable entries
    /// can be flushed.
    pub(crate) fn relieve_early(&self) {
        if self.wal.sync().is_ok() {
            self.relieve();
        }
    }

    /// Applies backpressure before a write is appended. It blocks while the tree is stalled, which
    /// happens only if writers outrun the throttle.
    pub(crate) fn admit(&self, throttle: &Throttle) -> Result<()> {
        self.end_rest();
        let is_stalled = self.tree.stalled();
        // Without jobs, a pause would not shrink the backlog, so the writer runs a slice instead.
        if !self.has_jobs() && self.tree.pressure().0 >= HELP_FROM && self.flush()? == Worked::Idle
        {
            self.compact()?;
        }
        if !is_stalled {
            return Ok(());
        }

        let clock = &self.tree.storage.disk;
        let began = clock.now();
        let waited = self.wait_while_stalled();
        throttle.note_stop(clock.now().saturating_sub(began));
        waited
    }

    fn wait_while_stalled(&self) -> Result<()> {
        while self.tree.stalled() {
            // Only durable entries can be flushed, and writers at level `Memory` never sync.
            let oldest = self.tree.state().sealed.last().map(|sealed| sealed.last);
            if oldest.is_some_and(|last| self.wal.durable().0 < last.0) {
                self.wal.sync()?;
            }

            // The error may be out of date. The jobs are woken first, so that they retry and a
            // later write succeeds if the cause has gone.
            self.wake();
            if let Some(error) = &self.lock().error {
                return Err(Error::Stalled { reason: error.to_string() });
            }
            if self.is_closing() {
                return Err(Error::Closed);
            }
            assert!(!self.tree.has_work_panicked(), "a flush or compaction panicked");

            // Without jobs, nobody else may ever do the work.
            if !self.has_jobs() && [self.flush()?, self.compact()?] != [Worked::Idle; 2] {
                continue;
            }
            drop(self.slice_ended.wait_timeout(self.lock(), STOP_RECHECK));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use strandline_disk::SimulatedDisk;

    use super::*;
    use crate::{Engine, EngineOptions, KeyspaceId};

    #[test]
    fn a_quiet_store_checks_less_often_until_it_is_used() {
        let options = EngineOptions { background: false, ..EngineOptions::default() };
        let engine = Engine::open_on_disk(SimulatedDisk::new(1), "/db".as_ref(), options).unwrap();
        let background = &engine.inner.background;
        let start = Instant::now();
        let mut poll = Poll::new(start);
        let mut interval_at = |seconds| {
            let now = start + Duration::from_secs(seconds);
            background.schedule_poll(&mut poll, now);
            (poll.due - now).as_secs()
        };
        assert_eq!([3, 13, 32, 3600].map(&mut interval_at), [10, 19, 60, 60]);

        engine.put(KeyspaceId::DEFAULT, b"key", b"").unwrap();
        assert_eq!(background.rest(), Duration::ZERO);
        assert_eq!([3603, 3606].map(&mut interval_at), [3, 10]);

        engine.flush().unwrap();
        assert_eq!([3616, 3700].map(&mut interval_at), [3, 60]);
        engine.get(KeyspaceId::DEFAULT, b"key").unwrap();
        assert_eq!(interval_at(3760), 3);
    }
}
