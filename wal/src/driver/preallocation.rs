//! Keeps the [segment pool](crate::segments::SegmentPool) filled, and makes appends wait for it.
//!
//! An append is accepted only if the segments for it exist. On a full disk it therefore fails
//! without any effect. The condition clears by itself when space is freed, the log is trimmed or a
//! reader releases a segment.
//!
//! The background worker normally creates the segments ahead of need. A blocking append that finds
//! too few creates one itself, and a non-blocking one is woken when the worker has done so. The
//! last segment of the pool is the *reserve*, which is kept for a *rewrite*: repeating a failed
//! write in a new file. It is unrelated to `Disk::reserve`, which tracks the free space of the
//! volume.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, TryLockError};
use std::time::Duration;

use strandline_disk::{
    DurableWrite, canary, finish_removals, parallel_map, remove_name, write_now,
};

use super::waiters::WakeReason;
use super::{Shared, lock};
use crate::format::segment::{Segment, SegmentHeader, SegmentId, unfinished};
use crate::segments::create::{Pace, Zeros, create_segment, create_segment_with, unthrottled};
use crate::sync::{Mutex, MutexGuard};
use crate::write::{Append, Refused};
use crate::{Error, Lsn, Result};

/// How often a blocked append checks whether another thread has finished a segment.
const POLL_INTERVAL: Duration = Duration::from_micros(200);

/// How often a non-blocking append may fill the pool itself in a log without a worker. The first
/// time can enlarge the segments, and the second can add more of them.
const PREALLOCATION_ROUNDS: usize = 2;

/// Serializes the creation and removal of segment files.
pub(super) struct Preallocator {
    files: Mutex<Files>,
    /// How many threads wait for the whole pool to be filled.
    waiting: AtomicU32,
}

pub(crate) struct Files {
    next_id: u64,
    /// Files to remove. Those that cannot be removed stay here and are tried again.
    removable: Vec<PathBuf>,
}

impl Files {
    pub(crate) fn remove_later(&mut self, segments: Vec<Segment>) {
        self.removable.extend(segments.into_iter().map(|segment| segment.path));
    }
}

impl Preallocator {
    /// `names` are the files in `dir` after recovery, which leaves unfinished segments to be
    /// removed here.
    pub(super) fn new(dir: &Path, names: &[String]) -> Self {
        let ids =
            names.iter().filter_map(|name| SegmentId::from_file_name(name).or(unfinished(name)));
        let removable = names.iter().filter(|name| unfinished(name).is_some());
        let files = Files {
            next_id: ids.map(|id| id.0).max().unwrap_or(0) + 1,
            removable: removable.map(|name| dir.join(name)).collect(),
        };
        Self { files: Mutex::new(files), waiting: AtomicU32::new(0) }
    }

    pub(super) fn has_waiters(&self) -> bool {
        self.waiting.load(Ordering::Acquire) > 0
    }

    /// Waits until no thread is creating or removing a file.
    pub(super) fn wait_until_idle(&self) {
        drop(lock(&self.files));
    }
}

impl Shared {
    /// Accepts `append`, waiting for the disk or for a segment if necessary. Calls `then` with the
    /// last LSN while the log is still locked.
    pub(crate) fn append(&self, mut append: Append<'_>, then: impl FnOnce(Lsn)) -> Result<Lsn> {
        let mut was_full = false;
        let mut refused_at = None;
        loop {
            let waited = refused_at.map(|since| self.disk.now().saturating_sub(since));
            let mut state = self.lock();
            if let Some(waited) = waited {
                state.core.count_append_wait(waited);
            }

            let refused = match state.core.append(&mut append) {
                Ok(lsn) => {
                    then(lsn);
                    drop(state);
                    let is_late = canary!("wal/lsn-read-late");
                    return Ok(if is_late { self.lock().core.last() } else { lsn });
                }
                Err(refused) => refused,
            };

            let has_worker = state.worker.is_running();
            drop(state);
            refused_at = Some(self.disk.now());
            let preallocated = match refused {
                Refused::Error(error) => return Err(error),
                Refused::Backpressure => {
                    self.drain()?;
                    continue;
                }
                Refused::NoSegment if has_worker => self.await_segment(),
                Refused::NoSegment => self.preallocate_all(),
            };

            match preallocated {
                Ok(()) => {}
                // Try once more, because a log that is out of space may spend its reserve segment.
                Err(error) if error.is_full() && !was_full => was_full = true,
                Err(error) => return Err(self.space_error(error)),
            }
        }
    }

    /// Accepts `append`, or returns `None` if that would mean waiting for another thread or the
    /// disk. `then` is as for [`append`](Self::append).
    pub(crate) fn try_append(
        &self,
        mut append: Append<'_>,
        then: impl FnOnce(Lsn),
    ) -> Result<Option<Lsn>> {
        let mut rounds = 0;
        loop {
            let mut state = self.lock();
            match state.core.append(&mut append) {
                Ok(lsn) => {
                    then(lsn);
                    return Ok(Some(lsn));
                }
                Err(Refused::Error(error)) => return Err(error),
                Err(Refused::Backpressure) => return Ok(None),
                Err(Refused::NoSegment) => state.notify_worker(),
            }

            if state.core.pool().is_full() {
                return Err(Error::Full { path: self.dir.clone() });
            }
            if state.worker.is_running() || rounds == PREALLOCATION_ROUNDS {
                state.loop_awaits_segment =
                    state.worker.is_running() || state.core.options().events;
                return Ok(None);
            }
            drop(state);
            rounds += 1;
            self.preallocate_all().or_else(ignore_full)?;
        }
    }

    /// Implements [`Wal::reserve`](crate::Wal::reserve) for `len` bytes of framed records.
    pub(crate) fn reserve(&self, len: usize) -> bool {
        let mut state = self.lock();
        // Without a worker, the append creates its own segments.
        if !state.worker.is_running() || state.core.reserve(len) {
            return true;
        }
        state.loop_awaits_segment = true;
        state.notify_worker();
        false
    }

    /// Calls the hook to tell a non-blocking caller that the segment it waits for is ready. This
    /// applies without `Options::events`, where there is no descriptor to signal. It runs after
    /// preallocation has released its lock, because the hook may append.
    pub(super) fn announce_segment(&self) {
        let mut state = self.lock();
        let pool = state.core.pool();
        let has_events = state.core.options().events;
        let is_news = !has_events && !pool.is_awaited() && !pool.is_failing();
        if is_news
            && std::mem::take(&mut state.loop_awaits_segment)
            && let Some(hook) = self.hook.get()
        {
            let acknowledged = state.waiters.acknowledged;
            state.waiters.hooks += 1;
            drop(state);
            hook(acknowledged);
            self.lock().waiters.hooks -= 1;
        }
    }

    /// Waits until the pool has gained a segment, and creates one if no other thread is doing so.
    ///
    /// The worker fills the rest of the pool later, at a pace that leaves the disk to commits.
    fn await_segment(&self) -> Result<()> {
        // Blocking on the mutex could take several segments, because the worker may win it again.
        while self.lock().core.pool().is_awaited() {
            let mut files = match self.preallocator.files.try_lock() {
                Ok(files) => files,
                Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
                Err(TryLockError::WouldBlock) => {
                    std::thread::sleep(POLL_INTERVAL);
                    continue;
                }
            };
            if self.preallocate_locked(&mut files, &mut unthrottled)? {
                self.lock().notify_worker();
            }
            break;
        }
        Ok(())
    }

    /// Creates the segment that a rewrite [lacks](crate::write::Core::lacks_segment), or poisons
    /// the log.
    pub(super) fn supply_segment(&self) {
        let mut files = lock(&self.preallocator.files);
        while self.lock().core.lacks_segment() {
            // A failure poisons the log, which ends the loop.
            let _ = self.preallocate_locked(&mut files, &mut unthrottled);
        }
    }

    /// Implements [`Wal::resume`](crate::Wal::resume).
    pub(crate) fn resume(&self) -> Result<()> {
        self.check_paths()?;
        self.add_tested_segment()?;

        let mut state = self.lock_now();
        state.core.resume();
        state.notify_worker();
        // Records that became durable together with the failure have not been acknowledged yet.
        self.acknowledge(state);
        self.drain()?;
        // If only a marker had failed, no record has started a new segment.
        self.seal_while(|core| !core.segments().is_header_current())?;

        // Otherwise each outage would cost a few segments of space until the log is reopened.
        let mut files = self.lock_files();
        let names = self.disk.list(&self.dir).unwrap_or_default();
        let unfinished = names.iter().filter(|name| unfinished(name).is_some());
        files.removable.extend(unfinished.map(|name| self.dir.join(name)));

        let mut state = self.lock();
        files.removable.extend(state.core.take_abandoned());
        state.notify_worker();
        Ok(())
    }

    /// Checks that recovery would still find the segments. A stopped log makes no write that would
    /// notice their loss, and it must not continue in a directory that lacks its earlier records.
    fn check_paths(&self) -> Result<()> {
        let state = self.lock();
        let segments = state.core.segments();
        let sealed = segments.sealed().iter().map(|live| &live.segment);
        let all: Vec<_> = sealed.chain([&segments.active().segment]).cloned().collect();
        drop(state);

        all.iter().try_for_each(|segment| segment.file.check_path())
    }

    /// Gives a poisoned log a new segment that has taken a durable write. This tests the disk at no
    /// cost, whereas each failed rewrite would use up segments.
    fn add_tested_segment(&self) -> Result<()> {
        let mut files = self.lock_files();
        let state = self.lock();
        if !matches!(state.core.failure(), Some(Error::Poisoned { .. })) {
            return Ok(());
        }
        let len = state.core.pool().segment_size();
        let log_id = state.core.segments().active().header.log_id;
        drop(state);

        // The log's own queue may be polled by an event loop, which would take the completion.
        let queue = self.disk.write_queue()?;
        let id = SegmentId(files.next_id);
        files.next_id += 1;
        let segment = create_segment(&*self.disk, &self.dir, id, len, log_id, &mut unthrottled)?;

        let bytes = Arc::new(SegmentHeader { log_id, len, ..SegmentHeader::default() }.encode());
        let write = DurableWrite { id: 0, file: segment.file.clone(), offset: 0, bytes };
        if let Err(error) = write_now(&*queue, write) {
            files.remove_later(vec![segment]);
            // The worker removes a file that is left, once the log runs again.
            let _ = self.remove_files(&mut files.removable);
            return Err(error);
        }

        let mut state = self.lock();
        state.core.count_preallocation(len);
        state.core.pool_mut().add(segment);
        Ok(())
    }

    /// Creates the reserve segment of a log that is being opened. A log without a worker gets its
    /// whole pool.
    pub(super) fn preallocate_at_open(&self, has_worker: bool) -> Result<()> {
        if !has_worker {
            // A log on a full disk still opens and serves reads.
            return self.preallocate_all().or_else(ignore_full);
        }
        if self.lock().core.pool().len() == 0 {
            // The worker tries again, and the statistics report the failure.
            let _ = self.preallocate_one(&mut unthrottled);
        }
        Ok(())
    }

    /// Creates every missing segment at full speed.
    pub(crate) fn preallocate_all(&self) -> Result<()> {
        self.preallocator.waiting.fetch_add(1, Ordering::AcqRel);
        let result = loop {
            match self.preallocate_one(&mut unthrottled) {
                Ok(true) => {}
                done => break done.map(drop),
            }
        };
        self.preallocator.waiting.fetch_sub(1, Ordering::AcqRel);
        result
    }

    /// Recycles or removes released segments and creates the [next](Self::create_segments) one.
    /// Returns whether more work remains.
    pub(super) fn preallocate_one(&self, pace: Pace<'_>) -> Result<bool> {
        self.preallocate_locked(&mut lock(&self.preallocator.files), pace)
    }

    /// Runs `refill_pool`, and passes its outcome on to the callers that wait for a segment.
    fn preallocate_locked(&self, files: &mut Files, pace: Pace<'_>) -> Result<bool> {
        let result = self.refill_pool(files, pace);
        let mut state = self.lock();
        if let Err(error) = &result {
            // A segment that was abandoned because the log has stopped says nothing about the disk.
            let is_failing = !error.is_full() && state.core.failure().is_none();
            state.core.pool_mut().set_failing(is_failing);
        }

        // A failed write waits for this segment. Its callers would block for as long as the disk
        // stays full or broken, so the log is poisoned instead.
        if result.is_err() && state.core.lacks_segment() {
            state.core.abandon_rewrite();
            let waiters = state.waiters.take_all();
            let has_loop = state.core.options().events;
            drop(state);
            waiters.wake(WakeReason::Retry);
            if has_loop {
                self.queue.notify();
            }
            return result;
        }

        // An event loop with nothing in flight gets no other wake-up. It learns of a full disk when
        // it retries. After any other error it keeps waiting, and the worker tries again.
        let is_news = result.as_ref().map_or_else(Error::is_full, |_| true);
        if is_news && state.core.options().events && std::mem::take(&mut state.loop_awaits_segment)
        {
            drop(state);
            self.queue.notify();
        }
        result
    }

    /// Does the file operations of `preallocate_one`. Returns whether more work remains.
    fn refill_pool(&self, files: &mut Files, pace: Pace<'_>) -> Result<bool> {
        let space = self.disk.reserve().map(|reserve| (reserve.is_low(), reserve.spare_for_log()));
        {
            let core = &mut self.lock_now().core;
            if let Some((is_low, spare)) = space {
                core.pool_mut().set_space(spare, is_low);
            }
            // A stopped log needs no space, and a closed one no longer owns its directory.
            if core.failure().is_some() {
                return Ok(false);
            }
            files.remove_later(core.maintain_pool());
        }

        // Removal comes first, because a full disk may need that space for the new segment.
        self.remove_files(&mut files.removable)?;
        let Some(len) = self.next_segment_size() else { return Ok(false) };

        let created = self.create_segments(files, len, pace);
        if let Some(reserve) = self.disk.reserve() {
            reserve.measure();
        }

        let now = self.disk.now();
        let mut state = self.lock();
        let mut failure = None;
        for created in created {
            match created {
                Ok(segment) => {
                    state.core.count_preallocation(if segment.is_reserved { 0 } else { len });
                    state.core.pool_mut().add(segment);
                }
                Err(error) => failure = failure.or(Some(error)),
            }
        }

        let pool = state.core.pool_mut();
        match failure {
            None => {}
            Some(error) if pool.creation_failed(now, len, error.is_full()) => return Err(error),
            // Only an optional resize has lacked space. The next call continues at the old size.
            Some(_) => return Ok(true),
        }

        // During a resize, segments of the new size are *staged* until there are enough of them.
        // The next call then switches to them and removes the old ones.
        let is_staged = pool.staged_size().is_some();
        drop(state);
        Ok(is_staged || self.next_segment_size().is_some())
    }

    /// Creates the next segment, of `len` bytes. If an append waits for a resize, all segments of
    /// that are created at once, so that they share the commits of the file system's journal.
    fn create_segments(&self, files: &mut Files, len: u64, pace: Pace<'_>) -> Vec<Result<Segment>> {
        let state = self.lock();
        let log_id = state.core.segments().active().header.log_id;
        let pool = state.core.pool();
        // The smallest segments take few commits, which would each feel a further write of zeros.
        let (smallest, _) = state.core.options().segment_size_bounds();
        let zeros = if len > smallest { Zeros::Reserved } else { Zeros::Written };
        // A log without a worker starts no threads.
        let count = if state.worker.is_running() { pool.required_count(len).max(1) } else { 1 };
        drop(state);

        let ids = Vec::from_iter((files.next_id..).take(count).map(SegmentId));
        files.next_id += count as u64;
        let create = |id, pace: Pace<'_>| {
            create_segment_with(&*self.disk, &self.dir, (id, len), log_id, zeros, pace)
        };
        match ids[..] {
            [id] => vec![create(id, pace)],
            _ => parallel_map(&ids, count, |id| create(*id, &mut unthrottled)),
        }
    }

    /// Keeps other threads from creating and removing segment files.
    pub(crate) fn lock_files(&self) -> MutexGuard<'_, Files> {
        lock(&self.preallocator.files)
    }

    /// Declares all existing files old, for an [erasure](crate::Erasure).
    pub(crate) fn mark_files_old(&self) {
        let files = self.lock_files();
        self.lock().core.pool_mut().begin_erasure(SegmentId(files.next_id));
    }

    /// Retires the old free segments that the pool can spare. If one is left, this creates a
    /// segment to replace it, and returns true. A failure does not count as one of the pool, which
    /// still has the segments that appends need.
    pub(crate) fn replace_old_free_segment(&self) -> Result<bool> {
        let mut files = self.lock_files();
        let mut state = self.lock();
        let core = &mut state.core;
        if let Some(error) = core.failure() {
            return Err(error);
        }
        if !core.retire_old_segments() {
            return Ok(false);
        }

        files.remove_later(core.maintain_pool());
        let len = core.pool().segment_size();
        let log_id = core.segments().active().header.log_id;
        drop(state);
        self.remove_files(&mut files.removable)?;

        let id = SegmentId(files.next_id);
        files.next_id += 1;
        let created = create_segment(&*self.disk, &self.dir, id, len, log_id, &mut unthrottled);
        let segment = created.map_err(|error| self.space_error(error))?;
        let mut state = self.lock();
        state.core.count_preallocation(len);
        state.core.pool_mut().add(segment);
        state.notify_worker();
        Ok(true)
    }

    /// The size of the next segment to create. If none is needed, clears earlier failures.
    fn next_segment_size(&self) -> Option<u64> {
        let core = &mut self.lock().core;
        let size = core.pool().next_size().filter(|_| core.failure().is_none());
        if size.is_none() {
            core.pool_mut().mark_complete();
        }
        size
    }

    fn remove_files(&self, paths: &mut Vec<PathBuf>) -> Result<()> {
        let before = paths.len();
        let remove = |path: &Path| remove_name(&*self.disk, path, &self.dir);
        paths.retain(|path| remove(path).is_err_and(|error| !error.is_not_found()));
        if paths.len() == before {
            return Ok(());
        }
        finish_removals(&*self.disk, &self.dir)?;
        self.disk.sync_dir(&self.dir)
    }

    /// Turns the operating system's "no space" into [`Error::Full`].
    pub(crate) fn space_error(&self, error: Error) -> Error {
        match error {
            Error::Io { .. } if error.is_full() => Error::Full { path: self.dir.clone() },
            error => error,
        }
    }
}

pub(super) fn ignore_full(error: Error) -> Result<()> {
    if error.is_full() { Ok(()) } else { Err(error) }
}
