//! The end of a log: the marker that says that its tail was durable, voiding one that is suspect, and closing.

use std::sync::{Arc, PoisonError};

use crate::wal::{Shared, Wal};
use crate::write::core::Core;
use crate::write::waiters::Reason;
use crate::{Error, Result};

impl Wal {
    /// Voids a suspect tail: what stands behind the last record is not part of the log, whatever comes to light of it. A
    /// failed write may be on the disk and not in the cache, and be seen after a power cut only. Opening does this, unless
    /// [`Options::keep_suspect_tail`](crate::Options::keep_suspect_tail) is set. Where there is no room for it, or a sector there could
    /// not be read, which may be read another time, the next append does.
    ///
    /// # Errors
    ///
    /// [`Error::Io`], [`Error::Poisoned`], [`Error::Closed`].
    pub fn fence(&self) -> Result<()> {
        self.shared.fence()
    }
}

impl Shared {
    /// Writes the marker that claims an idle tail, if one is due.
    pub(crate) fn mark(self: &Arc<Self>, closing: bool) -> Result<()> {
        if closing {
            self.write_footers();
            if self.lock().core.marker_lacks_spare() {
                // On a full disk the log is closed without.
                let _ = self.prepare();
            }
        }
        let write = {
            // The background worker may have begun with a marker of its own since all was settled.
            let mut state = if closing { self.settled()? } else { self.lock_now() };
            state.core.marker(closing)
        };
        let Some((write, is_marker)) = write else { return Ok(()) };
        self.perform_and_leave(write)?;
        if closing && !is_marker {
            self.settle_in_flight()?;
            return self.mark(true);
        }
        Ok(())
    }

    /// See [`Wal::fence`](crate::Wal::fence).
    pub(crate) fn fence(self: &Arc<Self>) -> Result<()> {
        match self.seal_while(|core| core.is_suspect && !core.is_unread) {
            // The next append does it, when there is room.
            Err(error) if error.is_full() => Ok(()),
            fenced => fenced,
        }
    }

    /// Ends the active segment, and begins the next one, if `is_due` says so when nothing is pending or in flight.
    pub(crate) fn seal_while(self: &Arc<Self>, is_due: impl Fn(&Core) -> bool) -> Result<()> {
        // How often in a row its header could not be written: once more is tried, elsewhere.
        let mut failed = 0;
        loop {
            let mut state = self.lock_now();
            let core = &mut state.core;
            if let Some(error) = core.failure() {
                return Err(error);
            }
            if failed == 0 && !is_due(core) {
                return Ok(());
            }
            if core.in_flight() > 0 || core.has_pending() {
                let last = core.last();
                drop(state);
                self.wait(last)?;
                self.settle_in_flight()?;
                continue;
            }
            let (write, rewrites) = (core.seal_active(), core.counters.rewrites);
            drop(state);
            let Some(write) = write else {
                let prepared = self.prepare();
                if !self.lock().core.may_open() {
                    prepared.map_err(|error| self.refusal(error))?;
                }
                continue;
            };
            let result = self.perform_and_leave(write);
            self.settle_in_flight()?;
            let has_failed = self.lock().core.counters.rewrites > rewrites;
            failed = if has_failed { failed + 1 } else { 0 };
            if failed == 2 {
                return result.and_then(|()| Err(self.failed_twice()));
            }
        }
    }

    fn failed_twice(&self) -> Error {
        Error::Io {
            operation: "segment start",
            path: self.dir.clone(),
            offset: 0,
            source: std::io::Error::other("the header's write failed twice"),
        }
    }

    /// See [`Wal::close`](crate::Wal::close).
    pub(crate) fn close(self: &Arc<Self>) -> Result<()> {
        let last = {
            let mut state = self.lock();
            match state.core.failure() {
                Some(Error::Closed) => return Ok(()),
                Some(_) => None,
                None => {
                    // Else what is taken from here on, and waited for by nobody, would be lost.
                    state.core.is_closing = true;
                    Some(state.core.last())
                }
            }
        };
        let result = match last {
            Some(last) => self.wait(last).and_then(|()| self.settle_in_flight()),
            None => Ok(()),
        };
        let marked = result.and_then(|()| self.mark(true));
        // In one step with what follows: what another thread began in between would land in a directory that is
        // another's by then. Who still waits for a record is told that the log is closed.
        let (settled, mut state) = match self.settled() {
            Ok(state) => (Ok(()), state),
            Err(error) => (Err(error), self.lock()),
        };
        let marked = marked.and(settled);
        let failure = state.core.failure();
        state.core.close();
        let all = state.waiters.take_all();
        if let Some(background_worker) = state.background_worker.take() {
            background_worker.unpark();
        }
        drop(state);
        all.wake(Reason::Look);
        // Wait for threads that create or replace files before another process may take the directory.
        drop(self.making.lock().unwrap_or_else(PoisonError::into_inner));
        drop(self.layout.lock().unwrap_or_else(PoisonError::into_inner));
        drop(self.dir_lock.lock().unwrap_or_else(PoisonError::into_inner).take());
        marked.and(failure.map_or(Ok(()), Err))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::disk::SimulatedDisk;
    use crate::{Options, Wal};

    /// The marker of an idle tail is under way when that of the close is due.
    #[test]
    fn a_marker_of_the_background_worker_does_not_take_the_place_of_the_closing_one() {
        let disk = SimulatedDisk::new(1);
        let (wal, _) = Wal::open(disk.clone(), Path::new("/log"), Options::default()).unwrap();
        // Its background worker would go on making spares while the next life opens the log.
        wal.prepare(false).unwrap();
        let lsn = wal.append(b"last").unwrap();
        wal.wait(lsn).unwrap();
        let shared = &wal.shared;
        // Begun here, or by the background worker just before.
        let begun = shared.lock().core.marker(false);
        std::thread::scope(|scope| {
            let closing = scope.spawn(|| shared.mark(true));
            // Time for it to meet what was begun.
            std::thread::sleep(std::time::Duration::from_millis(20));
            begun.into_iter().for_each(|(write, _)| shared.perform(write).unwrap());
            closing.join().unwrap().unwrap();
        });
        disk.kill();
        let (_, recovery) = Wal::open(disk, Path::new("/log"), Options::default()).unwrap();
        assert!(recovery.closed, "{recovery:?}");
    }

    /// A marker is laid down while the groups end at the reach of the recovery point: by a background worker that was making
    /// a spare since it looked. It panicked, and the next group stood behind a hole.
    #[test]
    fn a_marker_waits_for_the_recovery_point_that_reaches_over_it() {
        let disk = SimulatedDisk::new(1);
        let (segment_size, tail_hint_interval) = (4 << 20, 64 << 10);
        let options = || Options {
            segment_size,
            tail_hint_interval,
            background: false,
            ..Options::default()
        };
        for closing in [false, true] {
            let disk = disk.fork(1);
            let (wal, _) = Wal::open(disk.clone(), Path::new("/log"), options()).unwrap();
            let shared = &wal.shared;
            let is_at_reach = || {
                let core = &shared.lock().core;
                core.reach.durable == Some(core.next_offset)
            };
            while !is_at_reach() {
                let lsn = wal.append(b"record").unwrap();
                wal.wait(lsn).unwrap();
            }
            shared.mark(closing).unwrap();
            assert!(!is_at_reach(), "another point");
            shared.mark(closing).unwrap();
            assert!(!shared.lock().core.is_unproven());
            let last = wal.last();
            disk.kill();
            let (_, recovery) = Wal::open(disk.mount(), Path::new("/log"), options()).unwrap();
            assert_eq!((recovery.last, recovery.closed), (last, closing));
        }
    }
}
