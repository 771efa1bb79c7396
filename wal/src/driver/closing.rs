//! Writes markers, starts a new segment on request, and closes the log. The public methods of `Wal`
//! and the background worker call this. A *marker* is a group without records, which only stores
//! the durable LSN. The *pool* holds the preallocated segments, and keeps the last one, the
//! *reserve*, for repeating a failed write.
//!
//! A clean close has these steps:
//!
//! 1. Refuse further appends, and make the accepted records durable.
//! 2. If the caller has asked for it, trim the log and move to the smallest segments.
//! 3. Save the watermark, and write a marker and a closing footer. Each of the three proves to
//!    recovery that the last group was durable, so that damage to it is not taken for a torn write.
//! 4. Stop the background jobs, wait until no thread writes to the directory, and release its lock.

use strandline_disk::{DurableWrite, io_error};

use super::preallocation::ignore_full;
use super::waiters::WakeReason;
use super::{Shared, lock};
use crate::segments::create::unthrottled;
use crate::write::Core;
use crate::{Error, Lsn, Result};

/// How many segments are tried when the write of a header fails.
pub(super) const HEADER_ATTEMPTS: usize = 2;

impl Shared {
    /// Writes an ordinary marker, without the flag of a clean close, if nothing in the segment
    /// proves the last group durable yet.
    pub(super) fn write_marker(&self) -> Result<()> {
        let marker = self.lock_now().core.marker(false);
        marker.map_or(Ok(()), |(write, _)| self.perform_and_leave(write))
    }

    /// Makes the marker of a clean close durable, in a new segment if the active one is full.
    fn write_closing_marker(&self) -> Result<()> {
        loop {
            // If the active segment is full, the first iteration only starts a new one. The second
            // writes the footer of the old segment here, and then the marker.
            while self.lock_idle()?.core.segments().is_footer_due() {
                self.write_footers();
            }

            // The worker may have started a marker of its own in the meantime.
            let mut state = self.lock_idle()?;
            if state.core.fence().is_deferred {
                // A marker would overwrite the suspect tail that the owner has asked to keep.
                return Ok(());
            }

            // `true` asks for the marker of a clean close. The core returns the write of that
            // marker, or that of a new segment's header, or `None` if it lacks a segment.
            let marker = state.core.marker(true);
            drop(state);

            let Some((write, is_marker)) = marker else {
                self.preallocate_unreserved()?;
                continue;
            };
            self.perform_and_wait(write)?;
            if is_marker {
                return Ok(());
            }
        }
    }

    /// Records the end of the log a second time, far from the marker. Otherwise one fault could
    /// erase the last groups together with the marker, and the log would only look shorter.
    fn write_closing_footer(&self) -> Result<()> {
        let write = self.lock_idle()?.core.closing_footer();
        write.map_or(Ok(()), |write| self.perform_and_wait(write))
    }

    /// Performs a write and returns its result, even if the disk only queues it.
    fn perform_and_wait(&self, write: DurableWrite) -> Result<()> {
        let id = write.id;
        self.perform_and_leave(write)?;
        self.lock_idle()?.core.write_error_since(id).map_or(Ok(()), Err)
    }

    /// Fills the pool. A failure counts only if it leaves no segment beside the reserve.
    fn preallocate_unreserved(&self) -> Result<()> {
        self.lock().core.pool_mut().set_deferred(false);
        let preallocated = self.preallocate_all();
        if self.lock().core.pool().has_unreserved() {
            return Ok(());
        }
        preallocated.map_err(|error| self.space_error(error))
    }

    /// Implements [`Wal::fence`](crate::Wal::fence).
    pub(crate) fn fence(&self) -> Result<()> {
        // On a full disk, the next successful append fences the tail.
        self.seal_while(|core| core.fence().is_needed && !core.fence().is_unreadable)
            .or_else(ignore_full)
    }

    /// Seals the active segment and starts the next one, as long as `is_due` holds for the idle
    /// log.
    pub(crate) fn seal_while(&self, is_due: impl Fn(&Core) -> bool) -> Result<()> {
        let mut failures = 0;
        loop {
            let mut state = self.lock_now();
            let core = &mut state.core;
            if let Some(error) = core.failure() {
                return Err(error);
            }
            if failures == 0 && !is_due(core) {
                return Ok(());
            }

            if !core.is_idle() {
                drop(state);
                self.drain()?;
                self.wait_for_writes()?;
                continue;
            }

            let write = core.seal_active();
            let rewrites = core.counters().rewrites;
            drop(state);
            let Some(write) = write else {
                self.preallocate_unreserved()?;
                continue;
            };

            let result = self.perform_and_leave(write);
            self.wait_for_writes()?;
            // The result of a queued write goes to whichever thread reaps it, so the count of
            // rewrites is the only reliable sign of a failure. The next iteration tries another
            // file.
            let has_failed = self.lock().core.counters().rewrites > rewrites;
            failures = if has_failed { failures + 1 } else { 0 };
            if failures == HEADER_ATTEMPTS {
                let source = std::io::Error::other(
                    "writing the segment header failed twice, in two different files",
                );
                return result.and(Err(io_error("segment start", &self.dir, 0, source)));
            }
        }
    }

    /// Implements [`Wal::seal`](crate::Wal::seal).
    pub(crate) fn seal(&self) -> Result<()> {
        let sequence = self.lock().core.segments().active().header.sequence;
        self.seal_while(|core| core.segments().active().header.sequence == sequence)
    }

    /// Moves a closing log to the smallest segments, and durably trims it through `unneeded`.
    fn shrink(&self, unneeded: Lsn) -> Result<()> {
        self.lock().core.pool_mut().shrink();
        self.preallocate_all()?;

        let mut state = self.lock_idle()?;
        let core = &mut state.core;
        core.try_finish_resize();
        let is_oversized = core.segments().active().segment.len > core.pool().segment_size();
        let drops_active = is_oversized && unneeded >= core.last();
        drop(state);

        // Only a sealed segment can be trimmed, and only a later header records that.
        if drops_active {
            self.seal()?;
        }
        self.lock().core.trim(unneeded);
        if self.lock().core.segments().is_trim_pending() {
            self.seal()?;
        }
        Ok(())
    }

    /// Removes the files that a closed log does not need. The reserve stays, because the disk may
    /// be full when the log is opened again.
    fn remove_free_segments(&self) -> Result<()> {
        // This call moves the released segments into the pool.
        self.preallocate_one(&mut unthrottled)?;
        self.lock().core.pool_mut().keep_only_reserve();
        self.preallocate_all()
    }

    /// Implements [`Wal::close`](crate::Wal::close), and with `unneeded` also
    /// [`Wal::shrink_and_close`](crate::Wal::shrink_and_close).
    pub(crate) fn close(&self, unneeded: Option<Lsn>) -> Result<()> {
        let mut state = self.lock();
        let failure = state.core.failure();
        if let Some(Error::Closed) = failure {
            return Ok(());
        }
        state.core.begin_close();
        // Shrinking needs space, and would fence a suspect tail that its owner wants to keep.
        let may_shrink = !state.core.pool().is_full() && !state.core.fence().is_needed;
        let unneeded = if may_shrink { unneeded } else { None };
        drop(state);

        let flushed = match failure {
            None => self.drain().and_then(|()| self.wait_for_writes()),
            Some(_) => Ok(()),
        };
        // A failure to shrink leaves a larger log. If it stops the log, that is reported below.
        if let Some(unneeded) = unneeded
            && flushed.is_ok()
        {
            let _ = self.shrink(unneeded);
        }

        // Every record is durable without the watermark, so its failure is not the caller's.
        let _ = self.save_watermark();
        let marked = flushed.and_then(|()| self.write_closing_marker());
        // The footer needs no new space, so it can protect the last records without a marker.
        let footer = self.write_closing_footer();
        if unneeded.is_some() && marked.is_ok() && footer.is_ok() {
            let _ = self.remove_free_segments();
        }

        // Close under the same lock that finds the log idle. A write that another thread started in
        // between could land in a directory that another process owns by then.
        let (idle, mut state) = match self.lock_idle() {
            Ok(state) => (Ok(()), state),
            Err(error) => (Err(error), self.lock()),
        };
        let failure = state.core.failure();
        if let Some(Error::Poisoned { reason }) = &failure {
            state.failure_before_close = Some(reason.clone());
        }
        state.core.close();
        let jobs = [state.worker.detach(), state.watermark.detach(), state.committer.take()];
        let waiters = state.waiters.take_all();
        drop(state);
        waiters.wake(WakeReason::Retry);

        // A running slice would keep the files open after the owner has dropped its last handle,
        // and Windows cannot remove the directory then.
        for job in jobs.into_iter().flatten() {
            job.stop();
        }

        // Wait for threads that create or replace files before releasing the directory.
        self.preallocator.wait_until_idle();
        drop(self.lock_layout());
        drop(lock(&self.watermark_file));
        drop(lock(&self.dir_lock).take());

        // A caller may accept a full disk, so that error must not hide another.
        let errors = [marked.err(), footer.err(), idle.err(), failure].into_iter().flatten();
        errors.min_by_key(Error::is_full).map_or(Ok(()), |error| Err(self.space_error(error)))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use crate::{Options, Wal};
    use strandline_disk::SimulatedDisk;

    /// The marker for an idle tail is still in flight when the log is closed.
    #[test]
    fn an_idle_marker_does_not_replace_the_closing_marker() {
        let disk = SimulatedDisk::new(1);
        let (wal, _) = Wal::open(disk.clone(), Path::new("/log"), Options::default()).unwrap();
        // Otherwise the worker would still be creating segments when the log is reopened.
        wal.prepare(false).unwrap();
        let lsn = wal.append(b"last").unwrap();
        wal.wait(lsn).unwrap();
        let shared = &wal.shared;
        // Either this call or the worker starts the marker.
        let begun = shared.lock().core.marker(false);
        std::thread::scope(|scope| {
            let closing = scope.spawn(|| shared.write_closing_marker());
            // Give the other thread time to run into the marker in flight.
            std::thread::sleep(std::time::Duration::from_millis(20));
            if let Some((write, _)) = begun {
                shared.perform(write).unwrap();
            }
            closing.join().unwrap().unwrap();
        });
        disk.kill();
        let (_, recovery) = Wal::open(disk, Path::new("/log"), Options::default()).unwrap();
        assert!(recovery.closed, "{recovery:?}");
    }

    /// Regression test: the files stayed open for a moment after the last handle was dropped.
    #[test]
    fn no_background_job_holds_a_closed_log() {
        let disk = SimulatedDisk::new(1);
        let (wal, _) = Wal::open(disk, Path::new("/log"), Options::default()).unwrap();
        let owner = std::thread::current().id();
        let (entered, is_entered) = std::sync::mpsc::channel();
        wal.set_hook(Box::new(move |_| {
            if std::thread::current().id() != owner {
                let _ = entered.send(());
                // This keeps the slice running while the log is closed.
                std::thread::sleep(std::time::Duration::from_millis(200));
            }
        }));
        let lsn = wal.append(b"last").unwrap();
        drop(wal.shared.commit_in_background(lsn).unwrap());
        is_entered.recv().unwrap();

        let log = Arc::downgrade(&wal.shared);
        wal.close().unwrap();
        drop(wal);
        assert_eq!(log.strong_count(), 0);
    }
}
