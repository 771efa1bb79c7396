//! Flushes: writing a sealed memtable to a level 0 table, and its large values to a value file.
//!
//! A flush runs in slices and drops the same obsolete cells as a compaction. The memtable stays
//! readable until the table is installed.

use std::sync::Arc;

use crate::compaction::CELL_COST;
use crate::compaction::output::{OutputWriter, Retention, Storage};
use crate::manifest::VALUES;
use crate::manifest::edit::Edit;
use crate::manifest::version::Version;
use crate::memtable::{Memtable, MemtableCursor};
use crate::table::pointer;
use crate::types::cursor::Cursor;
use crate::types::key::{Cell, CellKind};
use crate::types::keyspace::Keyspaces;
use crate::types::range_tombstones::RangeTombstones;
use crate::{Index, Options, Result};

/// A memtable that no longer receives writes.
pub(crate) struct Sealed {
    /// The memtable's cells.
    pub memtable: Arc<Memtable>,
    /// The range deletions of the same entries.
    pub range_tombstones: RangeTombstones,
    /// The index of the last entry applied before it was sealed.
    pub last: Index,
    /// The catalogue as of that entry.
    pub keyspaces: Arc<Keyspaces>,
    /// The state machine's state as of that entry.
    pub machine_state: Vec<u8>,
}

/// A running flush.
pub(crate) struct Flush {
    /// The memtable being flushed.
    pub sealed: Arc<Sealed>,
    /// The next cell to process.
    cursor: MemtableCursor,
    retention: Retention,
    large_value_len_min: usize,
    table: OutputWriter,
    values: OutputWriter,
}

impl Flush {
    /// Prepares to flush the oldest sealed memtable.
    pub(crate) fn new(
        sealed: Arc<Sealed>,
        version: &Version,
        storage: Storage,
        options: &Options,
    ) -> Result<Flush> {
        let mut cursor = sealed.memtable.cursor(sealed.last);
        cursor.first()?;
        Ok(Flush {
            cursor,
            large_value_len_min: options.large_value_len_min,
            retention: Retention::new(sealed.range_tombstones.clone(), version, &[], 0),
            sealed,
            // Level 0 is ordered by index range, so a flush must produce a single table.
            table: OutputWriter::of_one_table(storage.clone()),
            values: OutputWriter::of_values(storage),
        })
    }

    /// Processes about `budget` bytes and returns whether the end was reached.
    ///
    /// # Errors
    ///
    /// If the disk fails. The flush must then be abandoned.
    pub(crate) fn step(&mut self, budget: usize) -> Result<bool> {
        let mut spent = 0;
        while spent < budget {
            let Some(cell) = self.cursor.cell() else { return Ok(true) };
            if self.retention.keeps(&cell) {
                if cell.kind == CellKind::Put && cell.value.len() >= self.large_value_len_min {
                    self.values.add(cell)?;
                    let value = &pointer::encode(cell.value);
                    self.table.add(Cell { kind: CellKind::Pointer, value, ..cell })?;
                } else {
                    self.table.add(cell)?;
                }
            }

            spent += cell.key.len() + cell.value.len() + CELL_COST;
            self.cursor.next()?;
        }
        Ok(false)
    }

    /// Makes the output durable and returns the edit that adds it. There are no files if every cell
    /// was dropped.
    ///
    /// # Errors
    ///
    /// If the disk fails. The flush must then be abandoned.
    pub(crate) fn finish(&mut self) -> Result<Edit> {
        let range_tombstones = self.sealed.range_tombstones.iter().cloned().collect();
        let mut edit = Edit { range_tombstones, ..Edit::default() };
        edit.add(0, self.table.finish()?, self.sealed.last);
        edit.add(VALUES, self.values.finish()?, self.sealed.last);
        Ok(edit)
    }

    /// Removes the output.
    pub(crate) fn abandon(self) {
        self.table.abandon();
        self.values.abandon();
    }
}
