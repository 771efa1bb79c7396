//! Room for the log: the spares, the cap on its size, and who holds it back.
//!
//! Room is made away from the commit path and ahead of need, so that a full disk, or a log that is
//! as large as it may be, refuses an append before it is accepted. Both end by themselves: when there
//! is room on the disk, when the log is trimmed, when a reader lets go of a segment.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};

use crate::core::{Core, InUse};
use crate::preparer::Pace;
use crate::segment::SegmentId;
use crate::sync::{Mutex, MutexGuard};
use crate::wal::{Shared, State};
use crate::{Error, Result, preparer};

/// Whether the log has room.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Space {
    /// It has.
    #[default]
    Normal,
    /// The disk is full. Appends go on as long as there are spares, and resume when there is room.
    Full,
    /// The log has reached [`Options::log_size_max`](crate::Options::log_size_max). Appends go on as long
    /// as there are spares, and resume when it is trimmed or readers let go of what was trimmed.
    Capped,
    /// A write failed for good: see [`Error::Poisoned`].
    Poisoned,
}

impl Core {
    /// Files that the log has now.
    fn files(&self) -> usize {
        1 + self.sealed.len() + self.held.len() + self.dropped.len() + self.spares()
    }

    /// Trimmed segments that readers hold.
    pub(crate) fn segments_read(&self) -> usize {
        self.held.iter().filter(|in_use| InUse::is_read(in_use)).count()
    }

    /// Whether one more file would make the log larger than it may be, when so many of its files have `gone`.
    pub(crate) fn is_at_cap_without(&self, gone: usize) -> bool {
        let files = u64::try_from(self.files() - gone + 1).expect("a log has few files");
        let size = files.saturating_mul(self.options.segment_size);
        self.options.log_size_max > 0 && size > self.options.log_size_max
    }
}

impl State {
    pub(crate) fn space(&self) -> Space {
        match self.core.failure() {
            Some(Error::Poisoned { .. }) => Space::Poisoned,
            _ if self.core.is_capped => Space::Capped,
            _ if self.core.is_full => Space::Full,
            _ => Space::Normal,
        }
    }
}

impl State {
    /// Whether spares are missing. If not, there is room, and all that were wanted are there.
    fn lacks_spares(&mut self) -> bool {
        let lacks = self.core.failure().is_none() && self.core.spares_missing() > 0;
        if !lacks {
            self.core.is_full = false;
            self.is_failing = false;
            self.core.is_capped = false;
            self.core.want_no_spares();
        }
        lacks
    }
}

impl Shared {
    /// Makes what a log has when it is open: the spare for a write that fails, and if it has no thread of its own all the others.
    pub(crate) fn prepare_at_opening(&self, has_thread: bool) -> Result<()> {
        if !has_thread {
            // A full disk is no reason not to open: appends are refused, reads are served.
            return self
                .prepare()
                .or_else(|error| if error.is_full() { Ok(()) } else { Err(error) });
        }
        // A log with a spare directory has none after any opening, and nobody looks yet whether its disk hangs.
        if self.spare.is_none() && self.lock().core.spares() == 0 {
            // The thread tries again, and the statistics tell.
            let _ = self.prepare_one(&preparer::at_once);
        }
        Ok(())
    }

    /// Makes the spares that are missing where the log is; if it has no thread of its own, also those in the spare directory.
    pub(crate) fn prepare(&self) -> Result<()> {
        // One that is being filled is hurried on.
        self.spares_awaited.fetch_add(1, Ordering::AcqRel);
        let prepared = loop {
            match self.prepare_one(&preparer::at_once) {
                Ok(true) => {}
                ended => break ended.map(drop),
            }
        };
        self.spares_awaited.fetch_sub(1, Ordering::AcqRel);
        if !self.lock().core.options.background {
            self.tend_spare_directory();
        }
        prepared
    }

    /// Makes one spare where the log is, if any is missing; whether more are.
    pub(crate) fn prepare_one(&self, pace: Pace<'_>) -> Result<bool> {
        let has_moved = self.lock().core.moved().is_some();
        self.prepare_here(if has_moved { &self.making_elsewhere } else { &self.making }, pace)
    }

    /// Has a thread of its own do what is due in the spare directory: that disk may hang, and nobody waits for it. Returns
    /// whether anything was due.
    pub(crate) fn send_to_spare_directory(self: &Arc<Self>) -> bool {
        let is_due = self.spare.is_some()
            && (self.lock().core.missing_elsewhere() > 0 || !self.lock_removable().is_empty());
        if !is_due || self.making_elsewhere.try_lock().is_err() {
            return false;
        }
        let shared = self.clone();
        let thread = std::thread::Builder::new().name("strandline-spare".into());
        // If none can be started that is tried again.
        let _ = thread.spawn(move || shared.tend_spare_directory());
        true
    }

    /// One that is full or gone is seen in the statistics: the log goes on without.
    fn tend_spare_directory(&self) {
        while self.prepare_elsewhere().unwrap_or(false) {}
    }

    fn lock_removable(&self) -> MutexGuard<'_, Vec<PathBuf>> {
        self.removable_elsewhere.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Where segments are made now.
    fn home(&self, core: &Core) -> &Path {
        match (&self.spare, core.moved()) {
            (Some(spare), Some(_)) => &spare.dir,
            _ => &self.dir,
        }
    }

    /// Removes what was trimmed in the spare directory while the log is not there, and makes a segment if one is missing; whether
    /// more are.
    fn prepare_elsewhere(&self) -> Result<bool> {
        let Some(spare) = &self.spare else { return Ok(false) };
        let _making = self.making_elsewhere.lock().unwrap_or_else(PoisonError::into_inner);
        if self.lock().core.failure().is_some() {
            // Once it is closed the directory may be another's.
            return Ok(false);
        }
        let mut removable = std::mem::take(&mut *self.lock_removable());
        let removed = self.remove(&mut removable);
        self.lock_removable().append(&mut removable);
        removed?;
        let (len, log_id) = {
            let state = self.lock();
            if state.core.missing_elsewhere() == 0 {
                return Ok(false);
            }
            (state.core.options.segment_size, state.core.log_id)
        };
        let made = preparer::make(
            &*self.disk,
            &spare.dir,
            self.next_id(),
            len,
            log_id,
            &preparer::at_once,
        )?;
        let mut state = self.lock();
        state.core.add_spare(made, true);
        Ok(state.core.missing_elsewhere() > 0)
    }

    /// A number that no segment has, in neither directory.
    fn next_id(&self) -> SegmentId {
        SegmentId(self.next_segment.fetch_add(1, Ordering::Relaxed))
    }

    /// Makes a spare where the log is, if one is missing; whether more are.
    fn prepare_here(&self, making: &Mutex<Vec<PathBuf>>, pace: Pace<'_>) -> Result<bool> {
        let mut left_over = making.lock().unwrap_or_else(PoisonError::into_inner);
        let made = self.make_here(&mut left_over, pace);
        if let Err(error) = &made {
            let mut state = self.lock();
            // One that was given up, for the log has ended, says nothing of the disk.
            state.is_failing = !error.is_full() && state.core.failure().is_none();
        }
        // With nothing in flight it hears of nothing else. What fails is tried again, and a full disk is told when it asks.
        let tells = made.as_ref().map_or_else(Error::is_full, |_| true);
        if tells && std::mem::take(&mut self.lock().loop_waits) {
            self.queue.ring();
        }
        made
    }

    fn make_here(&self, left_over: &mut Vec<PathBuf>, pace: Pace<'_>) -> Result<bool> {
        // A log that takes nothing more needs no room, and one that is closed has no directory.
        if self.lock().core.failure().is_some() {
            return Ok(false);
        }
        left_over.extend(self.recycle());
        self.remove(left_over)?;
        self.mark_late();
        let (len, log_id, dir) = {
            let mut state = self.lock();
            if !state.lacks_spares() {
                return Ok(false);
            }
            (state.core.options.segment_size, state.core.log_id, self.home(&state.core))
        };
        if let Some(error) = self.capped() {
            return Err(error);
        }
        let made = preparer::make(&*self.disk, dir, self.next_id(), len, log_id, pace);
        let mut state = self.lock();
        match made {
            Ok(segment) => {
                state.core.add_spare(segment, dir != self.dir);
                Ok(state.lacks_spares())
            }
            Err(error) => {
                state.core.want_no_spares();
                state.core.is_full = error.is_full();
                Err(error)
            }
        }
    }

    /// Turns trimmed segments into spares; if there are enough, returns the files that are to be removed where the log is.
    fn recycle(&self) -> Vec<PathBuf> {
        let (mut removable, has_moved) = {
            let mut state = self.lock();
            let released = state.core.take_released().into_iter().map(|segment| segment.path);
            (released.collect::<Vec<_>>(), state.core.moved().is_some())
        };
        if let Some(spare) = self.spare.as_ref().filter(|_| !has_moved) {
            let elsewhere = removable.extract_if(.., |path| spare.contains(path));
            self.lock_removable().extend(elsewhere);
        }
        removable
    }

    /// Removes files. Those that cannot be removed stay in the list, and are tried again: nothing waits for them.
    fn remove(&self, files: &mut Vec<PathBuf>) -> Result<()> {
        let mut dirs = BTreeSet::new();
        files.retain(|path| match self.disk.remove(path) {
            Err(error) if !error.is_not_found() => true,
            _ => {
                dirs.extend(path.parent().map(Path::to_path_buf));
                false
            }
        });
        dirs.iter().try_for_each(|dir| self.disk.sync_dir(dir))
    }

    /// The error, if the log may not have another file now.
    pub(crate) fn capped(&self) -> Option<Error> {
        let mut state = self.lock();
        state.core.is_capped = state.core.is_at_cap_without(0);
        if !state.core.is_capped {
            return None;
        }
        state.core.want_no_spares();
        Some(Error::Capped {
            path: self.dir.clone(),
            size_max: state.core.options.log_size_max,
            first: state.core.first().0,
            last: state.core.last().0,
            held: state.core.held.len(),
        })
    }

    /// What an append is refused with that found no room.
    pub(crate) fn refusal(&self, error: Error) -> Error {
        match error {
            Error::Capped { .. } => error,
            error if error.is_full() => Error::Full { path: self.dir.clone() },
            error => error,
        }
    }
}
