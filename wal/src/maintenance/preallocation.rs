//! Room for the log: the spares, the cap on its size, and who holds it back.
//!
//! Room is made away from the commit path and ahead of need, so that a full disk, or a log that is
//! as large as it may be, refuses an append before it is accepted. Both end by themselves: when there
//! is room on the disk, when the log is trimmed, when a reader lets go of a segment.

use std::path::PathBuf;
use std::sync::PoisonError;
use std::sync::atomic::Ordering;

use crate::format::segment::SegmentId;
use crate::segments::create;
use crate::segments::create::Pace;
use crate::wal::{Shared, State};
use crate::write::core::{Core, InUse};
use crate::{Error, Result};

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
            self.core.spares_wanted = 0;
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
        if self.lock().core.spares() == 0 {
            // The thread tries again, and the statistics tell.
            let _ = self.prepare_one(&create::at_once);
        }
        Ok(())
    }

    /// Makes the spares that are missing where the log is; if it has no thread of its own, also those in the spare directory.
    pub(crate) fn prepare(&self) -> Result<()> {
        // One that is being filled is hurried on.
        self.spares_awaited.fetch_add(1, Ordering::AcqRel);
        let prepared = loop {
            match self.prepare_one(&create::at_once) {
                Ok(true) => {}
                ended => break ended.map(drop),
            }
        };
        self.spares_awaited.fetch_sub(1, Ordering::AcqRel);
        prepared
    }

    /// A number that no segment has, in neither directory.
    fn next_id(&self) -> SegmentId {
        SegmentId(self.next_segment.fetch_add(1, Ordering::Relaxed))
    }

    /// Makes a spare where the log is, if one is missing; whether more are.
    pub(crate) fn prepare_one(&self, pace: Pace<'_>) -> Result<bool> {
        let mut left_over = self.making.lock().unwrap_or_else(PoisonError::into_inner);
        let made = self.make_here(&mut left_over, pace);
        if let Err(error) = &made {
            let mut state = self.lock();
            // One that was given up, for the log has ended, says nothing of the disk.
            state.is_failing = !error.is_full() && state.core.failure().is_none();
        }
        // With nothing in flight it hears of nothing else. What fails is tried again, and a full disk is told when it asks.
        let tells = made.as_ref().map_or_else(Error::is_full, |_| true);
        if tells && std::mem::take(&mut self.lock().loop_waits) {
            self.queue.notify();
        }
        made
    }

    fn make_here(&self, left_over: &mut Vec<PathBuf>, pace: Pace<'_>) -> Result<bool> {
        // A log that takes nothing more needs no room, and one that is closed has no directory.
        if self.lock().core.failure().is_some() {
            return Ok(false);
        }
        let released = self.lock().core.take_released();
        left_over.extend(released.into_iter().map(|segment| segment.path));
        self.remove(left_over)?;
        let (len, log_id) = {
            let mut state = self.lock();
            if !state.lacks_spares() {
                return Ok(false);
            }
            (state.core.options.segment_size, state.core.log_id)
        };
        if let Some(error) = self.capped() {
            return Err(error);
        }
        let made = create::make(&*self.disk, &self.dir, self.next_id(), len, log_id, pace);
        let mut state = self.lock();
        match made {
            Ok(segment) => {
                state.core.spares.push(segment);
                Ok(state.lacks_spares())
            }
            Err(error) => {
                state.core.spares_wanted = 0;
                state.core.is_full = error.is_full();
                Err(error)
            }
        }
    }

    /// Removes files. Those that cannot be removed stay in the list, and are tried again: nothing waits for them.
    fn remove(&self, files: &mut Vec<PathBuf>) -> Result<()> {
        let before = files.len();
        files.retain(|path| self.disk.remove(path).is_err_and(|error| !error.is_not_found()));
        if files.len() < before { self.disk.sync_dir(&self.dir) } else { Ok(()) }
    }

    /// The error, if the log may not have another file now.
    pub(crate) fn capped(&self) -> Option<Error> {
        let mut state = self.lock();
        state.core.is_capped = state.core.is_at_cap_without(0);
        if !state.core.is_capped {
            return None;
        }
        state.core.spares_wanted = 0;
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
