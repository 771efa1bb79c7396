//! Copies a file in bounded steps, for file systems without hard links.
//!
//! The copy has its final name from the start, so a crash can leave a part of it. Nothing may refer
//! to that name before the copy is complete. The caller also syncs the directory.

use std::path::Path;
use std::sync::Arc;

use strandline_disk::{Disk, File, OpenMode, canary};

use crate::{Error, Result};

/// The bytes that are read and written at a time.
const BUFFER_LEN: usize = 1 << 20;

/// The most bytes that one step copies. A replica defers its messages during a step, and closing
/// the store waits for it. A replica takes one step in each tick, so much shorter steps would make
/// the copy slower than the disk.
const STEP_LEN: u64 = 8 << 20;

/// A copy in progress. Dropping it leaves the new file as it is.
pub(super) struct FileCopy {
    source: Arc<dyn File>,
    target: Arc<dyn File>,
    /// The bytes that have been copied and synced.
    copied: u64,
}

/// The outcome of a step of a copy.
pub(super) enum Copied {
    /// More steps are needed.
    Part,
    /// The contents are complete and durable.
    All,
    /// The source cannot be read.
    Unreadable(Error),
}

impl FileCopy {
    /// Opens the file `from`, and creates the empty file `to`.
    pub(super) fn begin(disk: &dyn Disk, from: &Path, to: &Path) -> Result<FileCopy> {
        let source = disk.open(from, OpenMode::Read)?;
        Ok(FileCopy { source, target: disk.open(to, OpenMode::Create)?, copied: 0 })
    }

    /// Copies and syncs up to [`STEP_LEN`] more bytes.
    ///
    /// # Errors
    ///
    /// If the new file cannot be written. The copy must then be given up.
    pub(super) fn step(&mut self) -> Result<Copied> {
        let end = self.copied + STEP_LEN;
        let mut buffer = vec![0; BUFFER_LEN];
        let mut outcome = Copied::Part;
        while self.copied < end {
            let len = match self.source.read_at(&mut buffer, self.copied) {
                Ok(len) => len,
                Err(error) => return Ok(Copied::Unreadable(error.into())),
            };
            self.target.write_at(&buffer[..len], self.copied)?;
            self.copied += len as u64;
            if len < BUFFER_LEN {
                outcome = Copied::All;
                break;
            }
        }

        // Each step is synced, so that no commit on the same device queues behind a whole file.
        if !canary!("engine/copied-table-not-synced") {
            self.target.sync()?;
        }
        Ok(outcome)
    }
}
