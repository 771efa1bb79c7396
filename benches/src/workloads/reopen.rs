//! Measures a log's recovery after a kill, and the memory that it uses per record.
//!
//! In each turn a child process opens the log, appends a few records and is killed, so every
//! opening follows a kill. The page cache is left warm, as it would be after a real kill.

use std::path::Path;

use anyhow::Result;
use tempfile::TempDir;

use super::log_process::{Log, Measurement, run_and_kill};
use super::{store_dir, sync_file_system};
use crate::measure::rounds::{Contestant, Turn};

/// The number of records appended after each opening.
const RECORDS_PER_TURN: u64 = 640;

/// A log of `records` records of `len` bytes, in a new directory under `parent`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Filled<'a> {
    pub(crate) log: Log,
    pub(crate) records: u64,
    pub(crate) len: usize,
    pub(crate) parent: &'a Path,
}

impl Filled<'_> {
    fn create(&self) -> Result<(TempDir, Measurement)> {
        let dir = store_dir(self.log.name(), self.parent)?;
        let measurement = run_and_kill(self.log, dir.path(), self.records, self.len)?;
        Ok((dir, measurement))
    }
}

/// Reopens the same log in every turn. The first turn creates its directory.
pub(crate) struct Reopen<'a>(pub(crate) Filled<'a>, pub(crate) Option<TempDir>);

impl Contestant for Reopen<'_> {
    fn name(&self) -> &'static str {
        self.0.log.name()
    }

    fn turn(&mut self) -> Result<Turn> {
        let dir = match &self.1 {
            Some(dir) => dir,
            None => self.1.insert(self.0.create()?.0),
        };
        sync_file_system(self.0.parent)?;

        let Measurement { open_us, bytes_read, .. } =
            run_and_kill(self.0.log, dir.path(), RECORDS_PER_TURN, self.0.len)?;
        let ops_per_s = 1e6 / open_us.max(1.0);
        Ok(Turn { ops_per_s, p99_us: open_us, counted: Some(bytes_read), ..Turn::default() })
    }
}

/// Fills a new log in every turn and measures the growth in memory.
pub(crate) struct IndexMemory<'a>(pub(crate) Filled<'a>);

impl Contestant for IndexMemory<'_> {
    fn name(&self) -> &'static str {
        self.0.log.name()
    }

    fn turn(&mut self) -> Result<Turn> {
        // The growth is negative if the allocator returned memory to the system.
        let growth = self.0.create()?.1.memory_per_record.max(0.0);
        Ok(Turn { counted: Some(growth), ..Turn::default() })
    }
}
