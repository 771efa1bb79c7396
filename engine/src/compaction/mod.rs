//! Compaction: merging tables to keep lookups cheap and to reclaim space.
//!
//! A compaction merges its inputs, drops the cells that no reader can see ([`output`]), and writes
//! the rest to the next level. The inputs stay in use until one manifest edit installs the result,
//! so a compaction may fail or crash at any point. The [`scheduler`] alternates between tables,
//! chosen by the [`picker`] or by [`purge`], and value files. [`backpressure`] slows writers down
//! when work piles up.
//!
//! A [`rewrite`] of value files also runs as a compaction. It keeps the values that tables point
//! to.
//!
//! Compactions run in slices ([`Compaction::step`]). Several can run at once, in the parts of the
//! tree that they have [claimed](claims). A [`flush`] claims nothing. It adds a newer table to
//! level 0 that points to no existing value file, so it does not affect a running compaction.

use std::sync::Arc;

use strandline_disk::canary;

use crate::compaction::merge_cursor::MergeCursor;
use crate::manifest::VALUES;
use crate::manifest::edit::Edit;
use crate::manifest::level_cursor::LevelCursor;
use crate::manifest::version::Version;
use crate::table::{ReadMode, Table, TableId};
use crate::types::cursor::Cursor;
use crate::types::key::Cell;
use crate::value::file::ValueFiles;
use crate::value::garbage::GarbageMeter;
use crate::{Index, Result};

pub(crate) mod backpressure;
pub(crate) mod claims;
pub(crate) mod dead_bytes;
pub(crate) mod flush;
pub(crate) mod merge_cursor;
pub(crate) mod output;
pub(crate) mod picker;
pub(crate) mod purge;
pub(crate) mod rewrite;
pub(crate) mod scheduler;

use output::{Grandparents, OlderTables, OutputWriter, Retention, Storage};
use picker::{Inputs, OVERLAP_TABLES_MAX};

/// A running compaction.
pub(crate) struct Compaction {
    /// The input tables and the output level.
    inputs: Inputs,
    /// The total size of the inputs, in bytes.
    input_bytes: u64,
    /// The index up to which the compaction knows all range deletions.
    purged: Index,
    cursor: MergeCursor,
    /// Whether the cursor has been positioned.
    is_started: bool,
    keep: Keep,
    sink: OutputWriter,
}

/// The rule for which cells a compaction keeps.
enum Keep {
    /// For tables: keep visible cells, and count dropped pointers as garbage.
    Visible(Retention, GarbageMeter),
    /// For value files: keep the values that the tables of this version point to.
    PointedAt(Arc<Version>),
}

impl Keep {
    fn keeps(&mut self, cell: &Cell<'_>) -> Result<bool> {
        match self {
            Keep::Visible(retention, meter) => {
                let keeps = retention.keeps(cell);
                if !keeps {
                    meter.count(cell);
                }
                Ok(keeps)
            }
            Keep::PointedAt(version) if canary::is_on(canary::REWRITE_DROPS_LIVE_VALUE) => {
                // The injected bug ignores pointers in level 0.
                let pointing = version.pointing_at(cell.key, cell.index)?;
                let is_new = |table| version.levels[0].iter().any(|new| Arc::ptr_eq(new, table));
                Ok(pointing.is_some_and(|table| !is_new(table)))
            }
            Keep::PointedAt(version) => Ok(version.pointing_at(cell.key, cell.index)?.is_some()),
        }
    }
}

impl Compaction {
    /// Prepares to merge `inputs` of `version`.
    pub(crate) fn new(
        version: &Arc<Version>,
        inputs: Inputs,
        storage: Storage,
        table_size: u64,
    ) -> Compaction {
        let mut cursors: Vec<Box<dyn Cursor + Send>> = Vec::new();
        let mut input_bytes = 0;
        for position in 0..=VALUES {
            let is_input =
                |table: &&Arc<Table>| inputs.tables.contains(&(position, table.meta().id));
            let level = version.tables_of(usize::from(position));
            let tables: Vec<Arc<Table>> = level.filter(is_input).map(Arc::clone).collect();
            input_bytes += tables.iter().map(|table| table.meta().size).sum::<u64>();
            let purging = |tables| {
                Box::new(LevelCursor::purging(Arc::new(tables), version.range_tombstones.clone()))
            };
            if position == VALUES {
                for table in tables {
                    cursors.push(Box::new(table.cursor(ReadMode::Uncached)));
                }
            } else if position == 0 {
                for table in tables {
                    cursors.push(purging(vec![table]));
                }
            } else if !tables.is_empty() {
                cursors.push(purging(tables));
            }
        }

        let visible = |older| {
            let retention = Retention::new(version.range_tombstones.clone(), older);
            Keep::Visible(retention, GarbageMeter::new(version.values.clone()))
        };
        let (keep, sink) = match inputs.to {
            VALUES => (Keep::PointedAt(Arc::clone(version)), OutputWriter::of_values(storage)),
            // Level 0 is ordered by index range, so the output must be a single table.
            0 => (
                visible(OlderTables::than_level_0(version, &inputs.tables)),
                OutputWriter::of_one_table(storage),
            ),
            to => {
                let below =
                    Grandparents::new(version, to, table_size.saturating_mul(OVERLAP_TABLES_MAX));
                (
                    visible(OlderTables::below(version, to)),
                    OutputWriter::new(storage, table_size, below),
                )
            }
        };
        let cursor = MergeCursor::new(cursors);
        Compaction {
            inputs,
            input_bytes,
            purged: version.flushed,
            cursor,
            is_started: false,
            keep,
            sink,
        }
    }

    /// Merges about `budget` bytes and returns whether the end was reached.
    ///
    /// # Errors
    ///
    /// If an input is corrupt or the disk fails. The compaction must then be abandoned.
    pub(crate) fn step(&mut self, budget: usize) -> Result<bool> {
        if !self.is_started {
            self.cursor.first()?;
            self.is_started = true;
        }
        let mut spent = 0;
        while spent < budget {
            let Some(cell) = self.cursor.cell() else { return Ok(true) };
            spent += cell.key.len() + cell.value.len() + CELL_COST;
            if self.keep.keeps(&cell)? {
                self.sink.add(cell)?;
            }
            self.cursor.next()?;
        }
        Ok(false)
    }

    /// Makes the output durable and returns the edit that replaces the inputs with it, except for
    /// the [garbage](Compaction::record_garbage).
    ///
    /// # Errors
    ///
    /// If an input is corrupt or the disk fails. The compaction must then be abandoned.
    pub(crate) fn finish(&mut self) -> Result<Edit> {
        let written = self.sink.finish()?;
        let mut edit = Edit { removed: self.inputs.tables.clone(), ..Edit::default() };
        edit.add(self.inputs.to, written, self.purged);
        if let Keep::PointedAt(version) = &self.keep
            && !canary::is_on(canary::REWRITE_DROPS_LIVE_VALUE)
        {
            version.values.check_rewrite(&edit.removed, written)?;
        }
        Ok(edit)
    }

    /// Adds the new garbage totals to the edit of a finished compaction. `current` are the value
    /// files to which the edit will be applied. Other compactions may have changed them.
    pub(crate) fn record_garbage(&self, edit: &mut Edit, current: &ValueFiles) {
        match &self.keep {
            Keep::Visible(_, meter) => edit.usage.extend(meter.totals(current)),
            // The output also holds the values whose pointers were dropped during the rewrite.
            Keep::PointedAt(version) => {
                let garbage = |files: &ValueFiles| files.usage_of(&self.inputs.tables).garbage;
                if let Some((_, output)) = edit.usage.first_mut() {
                    output.garbage =
                        (garbage(current) - garbage(&version.values)).min(output.bytes);
                }
            }
        }
    }

    /// Removes the output.
    pub(crate) fn abandon(self) {
        self.sink.abandon();
    }

    /// Returns whether this compaction rewrites value files.
    pub(crate) fn is_rewrite(&self) -> bool {
        self.inputs.to == VALUES
    }

    /// Iterates over the input tables.
    pub(crate) fn inputs(&self) -> impl Iterator<Item = TableId> {
        self.inputs.tables.iter().map(|(_, id)| *id)
    }

    /// Returns the index up to which the compaction knows all range deletions.
    pub(crate) fn purged(&self) -> Index {
        self.purged
    }

    /// Returns the total size of the inputs, in bytes.
    pub(crate) fn input_bytes(&self) -> u64 {
        self.input_bytes
    }
}

/// The bytes charged to a slice for each cell besides its key and value. This keeps slices short
/// when cells are tiny.
pub(crate) const CELL_COST: usize = 32;
