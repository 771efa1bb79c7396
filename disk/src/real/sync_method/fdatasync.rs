//! The sync methods that write and then sync the whole file.
//!
//! Three methods share this queue: direct write with `fdatasync`, buffered write with `fdatasync`,
//! and buffered write with `fsync`. They differ only in how the file was opened.
//!
//! A sync reports any error since the previous sync of the same descriptor, whichever write caused
//! it. If two writes overlapped, one sync could consume the other write's error, and the second
//! sync would wrongly succeed. Each write and its sync therefore run under one lock, and the queue
//! depth is 1. A failed sync is never retried.

use std::sync::{Mutex, PoisonError};

use crate::real::file::RealFile;
use crate::{DurableWrite, File, Result, Submitted, WriteQueue};

/// The maximum number of writes in flight. The module documentation explains why it is 1.
pub(crate) const DEPTH_MAX: usize = 1;

/// Performs writes one at a time, in the submitting thread.
#[derive(Debug, Default)]
pub(crate) struct SyncQueue {
    /// Held from the start of a write until the end of its sync.
    one_at_a_time: Mutex<()>,
}

impl SyncQueue {
    fn write_durably(&self, write: &DurableWrite) -> Result<()> {
        let file = RealFile::of(write)?;
        file.verify_path()?;
        // The lock guards no data, so poisoning is harmless.
        let _turn = self.one_at_a_time.lock().unwrap_or_else(PoisonError::into_inner);
        file.write_aligned(&write.bytes, write.offset)?;
        file.sync()
    }
}

impl WriteQueue for SyncQueue {
    fn submit(&self, write: DurableWrite) -> Submitted {
        Submitted::Done(self.write_durably(&write))
    }
}
