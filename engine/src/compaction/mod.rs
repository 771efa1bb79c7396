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

use output::{Grandparents, OutputWriter, Retention, Storage};
use picker::{Inputs, OVERLAP_TABLES_MAX};

/// A running compaction.
pub(crate) struct Compaction {
    /// The input tables and the output level.
    inputs: Inputs,
    /// The total size of the inputs, in bytes.
    pub input_bytes: u64,
    /// The index up to which the compaction knows all range deletions.
    pub purged: Index,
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
        let is_input =
            |table: &&Arc<Table>| inputs.tables.iter().any(|(_, id)| *id == table.meta().id);
        let tombstones = &version.range_tombstones;
        let input_bytes = version.tables().filter(is_input).map(|table| table.meta().size).sum();

        // The tables of level 0 may overlap, so each is a sorted run of its own.
        let single = version.levels[0].iter().filter(is_input).map(|table| vec![Arc::clone(table)]);
        let sorted = version.levels[1..].iter();
        let sorted = sorted.map(|level| level.iter().filter(is_input).cloned().collect());
        let runs = single.chain(sorted).filter(|run| !run.is_empty());
        let runs = runs.map(|run| Box::new(LevelCursor::purging(run, tombstones.clone())) as _);
        let values = version.values.tables().filter(is_input);
        let values = values.map(|file| Box::new(file.cursor(ReadMode::Uncached)) as _);
        let cursor = MergeCursor::new(runs.chain(values).collect());

        let keep = if inputs.to == VALUES {
            Keep::PointedAt(Arc::clone(version))
        } else {
            let retention = Retention::new(tombstones.clone(), version, &inputs.tables, inputs.to);
            Keep::Visible(retention, GarbageMeter::new(version.values.clone()))
        };
        let sink = match inputs.to {
            VALUES => OutputWriter::of_values(storage),
            // Level 0 is ordered by index range, so the output must be a single table.
            0 => OutputWriter::of_one_table(storage),
            to => {
                let passed_max = table_size.saturating_mul(OVERLAP_TABLES_MAX);
                OutputWriter::new(storage, table_size, Grandparents::new(version, to, passed_max))
            }
        };

        let purged = version.flushed;
        Compaction { inputs, input_bytes, purged, cursor, is_started: false, keep, sink }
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
}

/// The bytes charged to a slice for each cell besides its key and value. This keeps slices short
/// when cells are tiny.
pub(crate) const CELL_COST: usize = 32;
