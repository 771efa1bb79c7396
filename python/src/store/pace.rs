//! Predicts whether a write of the main thread will be quick.
//!
//! A thread that is in an fsync cannot run Python's signal handlers, so Ctrl-C works only if
//! another thread waits for the disk. But that costs two wake-ups, which would slow a loop of
//! writes to a fast disk down by a third. A write therefore stays on the main thread only if the
//! previous one began less than [`SIGNAL_INTERVAL`] ago, which shows that the disk was quick just
//! now. If the disk hangs during such a loop, Ctrl-C has to wait for one write.

use std::sync::Mutex;
use std::time::Instant;

use pyo3::prelude::*;
use strandline_disk::sync::lock;

use crate::waiting::{SIGNAL_INTERVAL, handles_signals};

/// The time at which the main thread began its latest write that may wait for the disk.
#[derive(Default)]
pub(crate) struct Pace(Mutex<Option<Instant>>);

impl Pace {
    pub(super) fn is_quick(&self) -> bool {
        lock(&self.0).is_some_and(|began| began.elapsed() < SIGNAL_INTERVAL)
    }

    /// The writes of other threads do not count, because they may still be waiting.
    pub(crate) fn note_write(&self, py: Python<'_>) {
        if handles_signals(py) {
            *lock(&self.0) = Some(Instant::now());
        }
    }
}
