//! The background worker of a log, which is a job on the [pool](strandline_disk::pool). It
//! preallocates segments, writes footers, writes a marker when the log becomes idle, and frees the
//! memory and disk space of an idle log. The pool calls it for one *slice* at a time. A slice
//! creates one segment, or the two of a resize, so that other logs get their turns.
//!
//! The worker sleeps until its log notifies it. It sets a timer only while the log needs a marker
//! or has memory or disk space to give back.
//!
//! A *marker* is a group without records. It proves to recovery that the last group was durable,
//! which in a busy log the next group does. To *reap* a write is to collect its completion from the
//! disk's queue. In the code, `core.pool()` is the pool of preallocated segments, not that of
//! threads.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use strandline_disk::OpenMode;
use strandline_disk::pool::{Job, JobClass, Next};

use super::throttle::Throttle;
use super::{Shared, State};
use crate::segments::create::unthrottled;
use crate::{Lsn, Result};

/// How long a log must receive no appends before it gets a marker. This is long compared with a
/// sync, and short compared with the time in which a disk corrupts data.
const MARKER_DELAY: Duration = Duration::from_millis(20);
/// How often the worker checks whether a log has been idle for long enough to shrink.
const SHRINK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a log must receive no appends before it frees its buffers.
const RELEASE_DELAY: Duration = Duration::from_secs(1);
/// The largest sealed segment that is reopened read-only when the process is short of file
/// descriptors. Its file can then no longer be recycled. Larger ones are few, and worth recycling.
const SHARED_DESCRIPTOR_LEN_MAX: u64 = 8 << 20;

/// A log's connection to its worker. It is kept under the log's lock.
#[derive(Default)]
pub(super) struct WorkerLink {
    job: Option<Job>,
    /// Whether the worker has set a timer to check if a marker is due, and so need not be woken.
    is_watching: bool,
}

impl WorkerLink {
    pub(super) fn is_running(&self) -> bool {
        self.job.is_some()
    }

    /// Takes the worker of a closed log, so that the caller can stop it.
    pub(super) fn detach(&mut self) -> Option<Job> {
        self.job.take()
    }
}

impl State {
    /// Wakes the worker if there is work that it would not notice by itself. A busy log does not
    /// wake it for every commit, because the worker then checks the tail on a timer.
    pub(crate) fn notify_worker_if_due(&mut self) {
        let core = &self.core;
        let will_need_marker = core.needs_marker() || core.has_writes_in_flight();
        if core.pool().next_size().is_some()
            || core.segments().is_footer_due()
            || (will_need_marker && !self.worker.is_watching)
        {
            self.notify_worker();
        }
    }

    /// Wakes the worker.
    pub(crate) fn notify_worker(&mut self) {
        if let Some(job) = &self.worker.job {
            job.wake();
        }
    }
}

/// The state that the worker keeps between its slices.
struct Worker {
    log: Weak<Shared>,
    /// The last LSN that the worker saw, and when it first saw it.
    last: Lsn,
    since: Instant,
    /// Whether a write of the worker is in flight that no other thread may ever reap. An event loop
    /// reaps such writes itself.
    must_reap: bool,
}

impl Worker {
    /// Does one slice of work.
    fn run_slice(&mut self) -> Next {
        let Some(shared) = self.log.upgrade() else { return Next::WhenWoken };
        let (may_need_marker, last) = {
            let mut state = shared.lock();
            if state.core.failure().is_some() {
                return Next::WhenWoken;
            }
            state.worker.is_watching = false;
            (state.core.needs_marker() || !state.core.is_idle(), state.core.last())
        };
        if last != self.last {
            self.last = last;
            self.since = Instant::now();
        }

        // Footers come before preallocation, which can take seconds.
        let mut has_written = shared.write_footers();
        shared.save_descriptors();

        // The throttle sleeps, which must not keep other logs from getting their segments.
        let mut throttle = Throttle::default();
        let mut pace = |left| {
            let is_crowded = shared.lock().worker.job.as_ref().is_some_and(Job::is_class_crowded);
            if is_crowded { unthrottled(left) } else { throttle.await_slice(&shared, left) }
        };
        // An error can be ignored here: an append that needs a segment tries again and reports it.
        let has_more = shared.preallocate_one(&mut pace).unwrap_or(false);
        shared.announce_segment();

        let is_idle =
            self.since.elapsed() >= MARKER_DELAY && shared.lock().core.last() == self.last;
        if may_need_marker && is_idle {
            let _ = shared.write_marker();
            has_written = true;
        }
        has_written |= shared.seal_to_free_space();
        self.must_reap |= has_written && shared.completion_fd().is_none();
        if self.must_reap {
            shared.poll();
        }

        if is_idle && self.since.elapsed() >= RELEASE_DELAY {
            // Readers then find the records on the disk.
            shared.lock().core.release_buffers();
        }
        self.schedule(&mut shared.lock(), has_more, may_need_marker && !is_idle)
    }

    /// Decides when the next slice runs. `has_more` says that preallocation has work left, and
    /// `is_busy` that a marker is being put off because appends still arrive.
    fn schedule(&mut self, state: &mut State, has_more: bool, is_busy: bool) -> Next {
        let core = &state.core;
        self.must_reap &= core.has_writes_in_flight();
        let is_write_due = core.needs_marker() || core.segments().is_footer_due();
        let watches = is_busy || is_write_due || state.loop_awaits_segment || self.must_reap;
        let next = if has_more {
            Next::Now
        } else if watches {
            Next::After(MARKER_DELAY)
        } else if core.can_shrink() || core.has_buffers() {
            Next::After(SHRINK_CHECK_INTERVAL)
        } else {
            Next::WhenWoken
        };
        state.worker.is_watching = watches;
        next
    }
}

impl Shared {
    /// Starts the worker, which serves the log until it is closed.
    pub(super) fn start_worker(self: &Arc<Self>) -> Result<()> {
        let log = Arc::downgrade(self);
        let mut worker = Worker { log, last: Lsn(0), since: Instant::now(), must_reap: false };
        let job = Job::new(JobClass::Log, move || worker.run_slice())?;

        let mut state = self.lock();
        state.worker.job = Some(job);
        state.notify_worker();
        Ok(())
    }

    /// Lets a process with many logs stay within its limit on open files. Small sealed segments are
    /// reopened as immutable files, which the disk closes and reopens on demand, as it does the
    /// engine's tables.
    fn save_descriptors(&self) {
        if !self.disk.is_short_of_descriptors() {
            return;
        }
        self.lock().core.pool_mut().lower_goal();

        // A running repair renames a new file over a segment, so the path could lead to the wrong
        // one.
        let Ok(_layout) = self.layout.try_lock() else { return };
        let next =
            || self.lock().core.segments().writable_sealed(SHARED_DESCRIPTOR_LEN_MAX).cloned();
        while let Some(live) = next() {
            // After a failure the segment keeps its descriptor, and the next slice tries again.
            let Ok(file) = self.disk.open(&live.segment.path, OpenMode::Immutable) else { return };
            self.lock().core.make_read_only(&live, file);
        }
    }

    /// Does the worker's job once, for a log that has no worker.
    pub(crate) fn maintain(&self, is_idle: bool) -> Result<()> {
        self.write_footers();
        let preallocated = self.preallocate_all();
        if is_idle && preallocated.is_ok() {
            self.write_marker()?;
        }
        if is_idle {
            // After a failure, the next call tries again.
            let _ = self.save_watermark();
        }

        // Sealing matters most when the disk was too full for another segment.
        if is_idle && self.seal_to_free_space() { self.preallocate_all() } else { preallocated }
    }

    /// Starts a new segment if that lets an idle log free disk space, and returns whether it did.
    /// The core handles a failure.
    fn seal_to_free_space(&self) -> bool {
        let Some(write) = self.lock_now().core.seal_to_free_space() else { return false };
        let _ = self.perform_and_leave(write);
        self.lock().notify_worker();
        true
    }

    /// Starts the writes of footers that no commit has written, and returns whether it did. The
    /// core handles a failure.
    pub(super) fn write_footers(&self) -> bool {
        let mut has_written = false;
        loop {
            let Some(write) = self.lock_now().core.footer() else { return has_written };
            let _ = self.perform_and_leave(write);
            has_written = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Options, Wal};
    use strandline_disk::SimulatedDisk;

    #[test]
    fn an_idle_log_frees_its_buffers_and_stays_readable() {
        let (wal, _) =
            Wal::open(SimulatedDisk::new(1), "/log".as_ref(), Options::default()).unwrap();
        let lsn = wal.append(&[7; 100_000]).unwrap();
        wal.wait(lsn).unwrap();

        let deadline = Instant::now() + Duration::from_secs(60);
        while wal.shared.lock().core.has_buffers() {
            assert!(Instant::now() < deadline, "the buffers were kept");
            std::thread::sleep(Duration::from_millis(10));
        }
        assert_eq!(wal.reader(lsn).next_records().unwrap().unwrap().iter().count(), 1);
    }
}
