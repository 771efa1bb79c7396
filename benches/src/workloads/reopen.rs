//! Measures a log's recovery after a kill, and the memory that it uses per record.
//!
//! In each turn a child process opens the log, appends a few records and is killed, so every
//! opening follows a kill. The page cache is left warm, as it would be after a real kill.

use std::path::{Path, PathBuf};

use tempfile::TempDir;

use super::log_process::{self, Log, Measurement};
use super::{store_dir, sync_file_system};
use crate::Result;
use crate::measure::rounds::{Contestant, Turn};

/// The number of records appended after each opening.
const RECORDS_PER_TURN: u64 = 640;

/// Reopens the same log in every turn.
pub struct Reopen {
    log: Log,
    parent: PathBuf,
    /// The initial number of records.
    records: u64,
    len: usize,
    dir: Option<TempDir>,
}

impl Reopen {
    /// Prepares a log of `records` records of `len` bytes, in a new directory under `parent`.
    pub fn new(log: Log, records: u64, len: usize, parent: &Path) -> Reopen {
        Reopen { log, parent: parent.to_path_buf(), records, len, dir: None }
    }
}

impl Contestant for Reopen {
    fn name(&self) -> &'static str {
        self.log.name()
    }

    fn turn(&mut self) -> Result<Turn> {
        let dir = match &self.dir {
            Some(dir) => dir,
            None => {
                let dir = store_dir(self.log.name(), &self.parent)?;
                log_process::run_and_kill(self.log, dir.path(), self.records, self.len)?;
                self.dir.insert(dir)
            }
        };
        sync_file_system(&self.parent)?;
        let measurement =
            log_process::run_and_kill(self.log, dir.path(), RECORDS_PER_TURN, self.len)?;
        Ok(Turn {
            ops_per_s: 1e6 / measurement.open_us.max(1.0),
            p99_us: measurement.open_us,
            counted: Some(measurement.bytes_read),
            ..Turn::default()
        })
    }
}

/// Fills a new log in every turn and measures the growth in memory.
pub struct IndexMemory {
    log: Log,
    parent: PathBuf,
    records: u64,
    len: usize,
}

impl IndexMemory {
    /// Prepares a log of `records` records of `len` bytes, in a new directory under `parent`.
    pub fn new(log: Log, records: u64, len: usize, parent: &Path) -> IndexMemory {
        IndexMemory { log, parent: parent.to_path_buf(), records, len }
    }
}

impl Contestant for IndexMemory {
    fn name(&self) -> &'static str {
        self.log.name()
    }

    fn turn(&mut self) -> Result<Turn> {
        let dir = store_dir(self.log.name(), &self.parent)?;
        let Measurement { memory_per_record, .. } =
            log_process::run_and_kill(self.log, dir.path(), self.records, self.len)?;
        // The growth is negative if the allocator returned memory to the system.
        Ok(Turn { counted: Some(memory_per_record.max(0.0)), ..Turn::default() })
    }
}
