//! Compaction: merging tables, so that lookups stay cheap and space is given back.
//!
//! A compaction reads its inputs in the engine's order, leaves out what nobody can see any more
//! ([`merge`]), and writes the rest as tables of the next level. Its inputs stay in use until the
//! outcome is installed by one edit of the manifest, so it may fail, or be abandoned by a crash, at
//! any point. Which tables come next is decided by the [`picker`], in [`turns`] with value files; how writers are slowed down when
//! work piles up, by [`pacing`].
//!
//! A [rewrite](crate::compaction::rewrite) of value files is a compaction, too: it keeps what the tables point at.
//!
//! It is run in slices: whoever has time to spare calls [`Compaction::step`]. One compaction runs at
//! a time, beside flushes, which only add newer tables to level 0. So what is below and beside its
//! inputs does not change while it runs, except for what flushes add; and they point at none of the
//! values that are there.

use std::sync::Arc;

use strandline_wal::canary;

use crate::compaction::merge_cursor::MergeCursor;
use crate::manifest::VALUES;
use crate::manifest::edit::Edit;
use crate::manifest::level_cursor::LevelCursor;
use crate::manifest::version::Version;
use crate::table::Table;
use crate::types::cursor::Cursor;
use crate::types::key::Cell;
use crate::value::garbage::Meter;
use crate::{Index, Result};

pub(crate) mod backpressure;
pub(crate) mod flush;
pub(crate) mod merge_cursor;
pub(crate) mod output;
pub(crate) mod picker;
pub(crate) mod rewrite;
pub(crate) mod scheduler;

use output::{Below, Older, Place, Retention, Sink};
use picker::{BELOW_TABLES_MAX, Inputs};

/// A compaction under way.
pub(crate) struct Compaction {
    /// What is merged.
    inputs: Inputs,
    /// Size of what is merged, in bytes.
    input_bytes: u64,
    cursor: MergeCursor<Box<dyn Cursor + Send>>,
    /// Whether the cursor was placed.
    is_started: bool,
    keep: Keep,
    sink: Sink,
}

/// What a compaction keeps.
enum Keep {
    /// Of tables: what somebody can see. What it drops is counted, if it points at a value.
    Visible(Retention, Meter),
    /// Of value files: what the tables of this version point at.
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
                // Tables that have just been flushed are forgotten.
                let pointing = version.pointing_at(cell.key, cell.index)?;
                let is_new = |table| version.levels[0].iter().any(|new| Arc::ptr_eq(new, table));
                Ok(pointing.is_some_and(|table| !is_new(table)))
            }
            Keep::PointedAt(version) => Ok(version.pointing_at(cell.key, cell.index)?.is_some()),
        }
    }
}

impl Compaction {
    /// Prepares to merge `inputs` of `version`. Readers are at `floor` or above, from now on.
    pub(crate) fn new(
        version: &Arc<Version>,
        inputs: Inputs,
        floor: Index,
        place: Place,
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
            if position == 0 || position == VALUES {
                for table in tables {
                    cursors.push(Box::new(table.cursor_past_cache()));
                }
            } else if !tables.is_empty() {
                cursors.push(Box::new(LevelCursor::past_cache(Arc::new(tables))));
            }
        }
        let visible = |older| {
            let retention = Retention::new(floor, Arc::clone(&version.keyspaces), older);
            Keep::Visible(retention, Meter::new(version.values.clone()))
        };
        let (keep, sink) = match inputs.to {
            VALUES => (Keep::PointedAt(Arc::clone(version)), Sink::of_values(place)),
            // Tables of level 0 are told apart by their entries, so the outcome must be one table.
            0 => (visible(Older::than_level_0(version, &inputs.tables)), Sink::of_one_table(place)),
            to => {
                let below = Below::new(version, to, table_size.saturating_mul(BELOW_TABLES_MAX));
                (visible(Older::below(version, to)), Sink::new(place, table_size, below))
            }
        };
        let cursor = MergeCursor::new(cursors);
        Compaction { inputs, input_bytes, cursor, is_started: false, keep, sink }
    }

    /// Merges about `budget` bytes; returns whether it came to the end.
    ///
    /// # Errors
    ///
    /// If an input is corrupt or the disk refuses; then it can only be abandoned.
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

    /// Makes the outcome durable, and gives the edit that puts it in the place of the inputs.
    ///
    /// # Errors
    ///
    /// What the disk refuses, or corruption; then it can only be abandoned.
    pub(crate) fn finish(&mut self) -> Result<Edit> {
        let written = self.sink.finish()?;
        let mut edit = Edit { removed: self.inputs.tables.clone(), ..Edit::default() };
        edit.add(self.inputs.to, written);
        match &self.keep {
            Keep::Visible(_, meter) => edit.usage.extend(meter.changed()),
            Keep::PointedAt(_) if canary::is_on(canary::REWRITE_DROPS_LIVE_VALUE) => {}
            Keep::PointedAt(version) => version.values.check_rewrite(&edit.removed, written)?,
        }
        Ok(edit)
    }

    /// Removes what was written.
    pub(crate) fn abandon(self) {
        self.sink.abandon();
    }

    /// Whether it is a rewrite of value files.
    pub(crate) fn is_rewrite(&self) -> bool {
        self.inputs.to == VALUES
    }

    /// Size of what is merged, in bytes.
    pub(crate) fn input_bytes(&self) -> u64 {
        self.input_bytes
    }
}

/// What a cell costs beside its bytes, as bytes: keeps slices short when cells are tiny.
pub(crate) const CELL_COST: usize = 32;
