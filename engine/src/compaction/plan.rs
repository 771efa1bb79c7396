//! Divides a merge into parts by key range, from the lowest key to the highest.
//!
//! The parts run on different threads, like RocksDB's subcompactions. `Compaction::take` calls
//! `next_share` whenever a thread can start one. The inputs are given as sorted *runs* of tables.
//!
//! ```text
//!   newer run   |----a----|------b------|      |--e--|
//!   older run   |--c--|------d------|---f---|            |--g--|
//!               |part1|    part2    | part3 |   part4: e moves down, g stays
//! ```
//!
//! Where possible, a part ends at the start of a table of the output level, so that this level's
//! inputs are replaced whole. Other inputs may continue beyond the end, like `a` and `b` above.
//! They are [trimmed](crate::table::TableMeta::trimmed) when the part is installed: the manifest
//! raises their smallest key, and their files stay unchanged.
//!
//! A table is *isolated* if no other input has a cell in its key range, like `e` and `g`. It is
//! moved or left in place without being read, as in RocksDB's trivial move. Keys that are written
//! in order are therefore never rewritten, and neither are ranges that receive no writes.
//!
//! Parts are planned one at a time, because a merge may have tens of thousands of inputs.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::table::{ReadMode, Table, TableId, TableMeta};
use crate::types::cursor::Cursor;
use crate::types::key::excess_len;
use crate::{Index, Result};

/// The most tables that one part moves or leaves in place. It bounds the reads for planning.
const UNREAD_TABLES_MAX: usize = 64;

/// In each run, a possible end of a part is considered every `part size / (4 * number of runs)`
/// bytes. Each run can exceed the target by one such interval, so a part exceeds it by at most a
/// quarter. For example, a part of 32 MiB over 4 runs has a possible end every 2 MiB in each run.
const SAMPLES_PER_RUN: u64 = 4;

/// A table should weigh this many times as much as its first and last key. For example, that is
/// about 8 MiB with keys of 8,000 bytes.
const WEIGHT_PER_BOUND_BYTE: u64 = 512;

/// The inputs of a merge in one level, or in one run of level 0. They ascend by key.
pub(crate) struct Run {
    pub level: u8,
    pub tables: VecDeque<Arc<Table>>,
}

/// The work of one part.
pub(crate) struct Share {
    /// The tables that move to the output level unread. Their keys are below `start`.
    pub moved: Vec<(u8, TableId)>,
    /// The inputs that overlap the keys from `start` up to but excluding `end`.
    pub runs: Vec<Run>,
    pub start: Vec<u8>,
    /// `None` in the last part.
    pub end: Option<Vec<u8>>,
}

/// How a merge is divided.
#[derive(Clone, Copy)]
pub(crate) struct Sizes {
    /// The target size of the inputs of a part, in bytes of their files. With `None`, the merge has
    /// a single part.
    pub part_len: Option<u64>,
    /// An isolated table is left unread from this weight on. Lighter ones are merged with their
    /// neighbours, so that small tables do not accumulate.
    pub unread_weight_min: u64,
    /// An isolated table with this many cells is left unread whatever its weight.
    pub unread_cells_min: u64,
}

impl Sizes {
    /// Returns the weight from which this isolated table is left unread. Its first and last key
    /// stay in memory, so if those are long, small tables cost more and are merged up to a larger
    /// size.
    fn unread_weight_min_of(&self, table: &TableMeta) -> u64 {
        let bounds_len = (excess_len(&table.smallest) + excess_len(&table.largest)) as u64;
        let usual = self.unread_weight_min;
        (bounds_len * WEIGHT_PER_BOUND_BYTE).clamp(usual, usual.saturating_mul(4))
    }
}

/// The rest of a merge, for which no part has been started.
pub(crate) struct Plan {
    /// Invariant: no run is empty, and every table has keys from `start` on.
    runs: Vec<Run>,
    /// The first key of the next part.
    start: Vec<u8>,
    /// The output level.
    to: u8,
    sizes: Sizes,
}

/// A key at which a part could end.
struct Boundary {
    key: Vec<u8>,
    /// The bytes of its run since that run's previous boundary.
    len: u64,
    /// The table that starts at this key, if there is one.
    table: Option<TableStart>,
}

struct TableStart {
    is_in_output_level: bool,
    largest: Vec<u8>,
}

impl Plan {
    pub(crate) fn new(mut runs: Vec<Run>, to: u8, sizes: Sizes) -> Plan {
        runs.retain(|run| !run.tables.is_empty());
        Plan { runs, start: Vec::new(), to, sizes }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Releases the remaining inputs.
    pub(crate) fn clear(&mut self) {
        self.runs.clear();
    }

    /// Returns the work of the next part.
    ///
    /// # Errors
    ///
    /// If the index of an input is corrupt or cannot be read.
    pub(crate) fn next_share(&mut self) -> Result<Share> {
        let mut moved = Vec::new();
        let mut unread = 0;
        while unread < UNREAD_TABLES_MAX
            && let Some((level, table)) = self.take_isolated_table()
        {
            if level != self.to {
                moved.push((level, table));
            }
            unread += 1;
        }

        let end = match self.sizes.part_len {
            _ if self.is_empty() => None,
            // The limit of unread tables is reached, and the next table may be isolated too. This
            // part gets an empty key range, so that the next part can leave that table unread.
            _ if unread == UNREAD_TABLES_MAX => Some(self.start.clone()),
            Some(part_len) => self.find_end(part_len)?,
            None => None,
        };

        let runs = self.take_tables_before(end.as_deref());
        let start = std::mem::replace(&mut self.start, end.clone().unwrap_or_default());
        Ok(Share { moved, runs, start, end })
    }

    /// Removes the next table from the plan if no other input has a cell before its end.
    fn take_isolated_table(&mut self) -> Option<(u8, TableId)> {
        let fronts = || self.runs.iter().map(|run| &run.tables[0]).enumerate();
        let whole = fronts().filter(|(_, table)| table.meta().smallest >= self.start);
        let (position, table) = whole.min_by_key(|(_, table)| &table.meta().smallest)?;

        // A trimmed table is rewritten, because that frees the unused start of its file. A small
        // table is rewritten to combine it with others, unless it has many keys. A memory budget
        // limits the keys per table, so the output could be just as small again.
        let meta = table.meta();
        let is_small = meta.weight() < self.sizes.unread_weight_min_of(meta);
        let is_full = meta.cells >= self.sizes.unread_cells_min;
        if (is_small && !is_full) || meta.trimmed > 0 {
            return None;
        }
        let mut others = fronts().filter(|(other, _)| *other != position);
        if !others.all(|(_, other)| self.continues_after(other, &meta.largest)) {
            return None;
        }

        let taken = (self.runs[position].level, meta.id);
        // Appending a zero byte gives the smallest key after the table's largest.
        self.start = [&meta.largest[..], &[0]].concat();
        self.runs[position].tables.pop_front();
        self.runs.retain(|run| !run.tables.is_empty());
        Some(taken)
    }

    /// Returns whether the first cell of `table` from `start` on is after `key`.
    fn continues_after(&self, table: &Arc<Table>, key: &[u8]) -> bool {
        if table.meta().smallest >= self.start {
            return &table.meta().smallest[..] > key;
        }

        // If this read fails, the merge reads the same block and reports the error.
        let mut cursor = table.cursor(ReadMode::Uncached);
        cursor.seek(&self.start, Index::NEWEST).is_ok()
            && cursor.cell().is_some_and(|cell| cell.key > key)
    }

    /// Returns the key at which the next part ends, or `None` if it takes all that is left.
    fn find_end(&self, part_len: u64) -> Result<Option<Vec<u8>>> {
        let mut boundaries = Vec::new();
        for run in &self.runs {
            self.add_boundaries(run, part_len, &mut boundaries)?;
        }
        boundaries.sort_by(|a, b| a.key.cmp(&b.key));

        let mut len = 0;
        let mut largest = Vec::new();
        for boundary in boundaries {
            len += boundary.len;

            // Two kinds of key are accepted from half the target size on: the start of a table in
            // the output level, which trims no input of that level, and the start of a table after
            // the end of all earlier ones, which trims no input at all.
            let is_preferred =
                |table: &TableStart| table.is_in_output_level || largest < boundary.key;
            let is_preferred = boundary.table.as_ref().is_some_and(is_preferred);
            let len_min = if is_preferred { part_len / 2 } else { part_len };
            if len >= len_min && boundary.key > self.start {
                return Ok(Some(boundary.key));
            }

            if let Some(table) = boundary.table {
                largest = largest.max(table.largest);
            }
        }
        Ok(None)
    }

    /// Adds the boundaries within the next `part_len` bytes of `run`.
    fn add_boundaries(&self, run: &Run, part_len: u64, into: &mut Vec<Boundary>) -> Result<()> {
        let step = part_len / (SAMPLES_PER_RUN * self.runs.len() as u64);
        let mut left = part_len;
        // The bytes after a table's last boundary are counted at the start of the next table. A
        // part then ends between the two tables, and not just before the end of the first.
        let mut carried = 0;

        for table in &run.tables {
            let meta = table.meta();
            let starts = Some(TableStart {
                is_in_output_level: run.level == self.to,
                largest: meta.largest.clone(),
            });
            into.push(Boundary { key: meta.smallest.clone(), len: carried, table: starts });
            if left == 0 {
                break;
            }

            let mut pieces = table.pieces(&self.start, step, left)?;
            left = left.saturating_sub(pieces.iter().map(|(_, len)| len).sum());
            let is_last = |(key, _): &mut (Vec<u8>, u64)| *key >= meta.largest;
            let last = pieces.pop_if(is_last);
            into.extend(pieces.into_iter().map(|(key, len)| Boundary { key, len, table: None }));

            let Some((_, len)) = last else { break };
            carried = len;
        }
        Ok(())
    }

    /// Returns the tables that start before `end`, and removes those that also end before it.
    fn take_tables_before(&mut self, end: Option<&[u8]>) -> Vec<Run> {
        let is_before_end = |key: &[u8]| end.is_none_or(|end| key < end);
        let mut taken = Vec::new();
        for run in &mut self.runs {
            let count = run.tables.partition_point(|table| is_before_end(&table.meta().smallest));
            if count > 0 {
                let tables = run.tables.range(..count).cloned().collect();
                taken.push(Run { level: run.level, tables });
            }

            let ended = run.tables.partition_point(|table| is_before_end(&table.meta().largest));
            run.tables.drain(..ended);
        }

        self.runs.retain(|run| !run.tables.is_empty());
        taken
    }
}
