//! The `pwritev2` sync method: a write with `RWF_DSYNC` to an `O_DIRECT` file.
//!
//! One system call writes the bytes and returns when they are durable. It runs in the submitting
//! thread, so concurrency comes from several threads submitting. Each call reports errors for its
//! own bytes only, and the block layer merges the cache flushes of overlapping calls.
//!
//! After a short write, another call writes the remainder, and each part is durable when its call
//! returns. An interrupted call is repeated. That is safe because it writes the bytes again instead
//! of relying on the first attempt.

use std::io::IoSlice;

use rustix::io::{ReadWriteFlags, pwritev2};

use crate::real::file::RealFile;
use crate::real::transfer::write_fully;
use crate::{DurableWrite, Result, Submitted, WriteQueue};

/// The maximum number of writes in flight. Measurements showed gains up to a depth of 8.
pub(crate) const DEPTH_MAX: usize = 8;

/// Performs each write in the submitting thread.
#[derive(Debug)]
pub(crate) struct Pwritev2Queue;

impl WriteQueue for Pwritev2Queue {
    fn submit(&self, write: DurableWrite) -> Submitted {
        Submitted::Done(write_durably(&write))
    }
}

/// Writes and waits until the bytes are durable.
///
/// # Errors
///
/// The errors of [`RealFile::of`], or [`Error::Io`](crate::Error::Io) if the system call fails.
pub(crate) fn write_durably(write: &DurableWrite) -> Result<()> {
    let file = RealFile::of(write)?;
    file.verify_path()?;
    write_fully(file.path(), &write.bytes, write.offset, file.alignment(), |rest, offset| {
        Ok(pwritev2(file, &[IoSlice::new(rest)], offset, ReadWriteFlags::DSYNC)?)
    })
}
