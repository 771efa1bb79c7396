//! Versions: immutable sets of open tables.
//!
//! A reader holds a version, which keeps its files from being removed. Each manifest edit creates a
//! new version and leaves older ones unchanged.
//!
//! For any key, a higher level holds newer data than a lower one, and level 0 is ordered by index.
//! A lookup can therefore stop at the first table that has the key.
//!
//! A *run* is a sequence of tables that do not overlap. Each level from 1 on is one run, and level
//! 0 has about one for each flush. A lookup checks at most one table of each run.
//!
//! Range tombstones belong to the version and not to a table. Each table records the index up to
//! which it was [purged](TableMeta::purged) of the cells that they hide. A tombstone is kept as
//! long as it overlaps a table that was purged only up to an earlier index.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use strandline_disk::canary;

use super::LEVELS;
use super::contents::Contents;
use super::edit::Edit;
use crate::manifest::level_cursor::LevelCursor;
use crate::table::{ReadMode, Table, TableId, TableMeta, look_up};
use crate::types::key::{CellKind, Found, FullRange};
use crate::types::keyspace::Keyspaces;
use crate::types::range_tombstones::{RangeTombstone, RangeTombstones};
use crate::value::file::ValueFiles;
use crate::{Error, Index, Result, Value};

/// The tables of one level, shared with its cursors.
pub(crate) type Level = Arc<Vec<Arc<Table>>>;

/// An immutable set of open tables.
///
/// Invariant: level 0 is ordered newest first. The other levels ascend by key and do not overlap.
pub(crate) struct Version {
    /// The tables of each level.
    pub levels: [Level; LEVELS],
    /// The runs of level 0 and then the other levels that are in use, newest first.
    runs: Vec<Level>,
    /// The number of those runs that are in level 0.
    level_0_run_count: usize,
    /// The value files that the tables point to.
    pub values: ValueFiles,
    /// The range deletions that may hide cells of the tables.
    pub range_tombstones: RangeTombstones,
    /// All entries up to this index are in tables.
    pub flushed: Index,
    /// The catalogue of keyspaces as of `flushed`.
    pub keyspaces: Arc<Keyspaces>,
    /// Size of each level, in bytes.
    pub bytes: [u64; LEVELS],
    /// The number of cells in each level.
    pub cells: [u64; LEVELS],
    /// The number of versions created before this one since the tree was opened.
    pub number: u64,
}

impl Version {
    /// Builds the version for `contents`, opening each table with `open`.
    ///
    /// # Errors
    ///
    /// The first error that `open` returns.
    pub(crate) fn open(
        contents: &Contents,
        mut open: impl FnMut(&TableMeta) -> Result<Arc<Table>>,
    ) -> Result<Version> {
        let mut all: [Vec<Arc<Table>>; LEVELS + 1] = Default::default();
        for (level, table) in contents.tables() {
            all[usize::from(level)].push(open(table)?);
        }

        let [mut levels @ .., values] = all;
        levels[0].sort_by_key(|table| std::cmp::Reverse(table.meta().index_max));
        for tables in &mut levels[1..] {
            tables.sort_by(|a, b| a.meta().smallest.cmp(&b.meta().smallest));
            let are_apart = tables.is_sorted_by(|a, b| a.meta().largest < b.meta().smallest);
            assert!(are_apart, "tables of a level do not overlap");
        }

        let levels = levels.map(Arc::new);
        let level_0: Vec<_> = levels[0].iter().map(|table| table.meta()).collect();
        let mut runs = Vec::new();
        for positions in split_into_runs(&level_0) {
            let mut run = levels[0][positions].to_vec();
            run.sort_by(|a, b| a.meta().smallest.cmp(&b.meta().smallest));
            runs.push(Arc::new(run));
        }
        let level_0_run_count = runs.len();
        runs.extend(levels[1..].iter().filter(|level| !level.is_empty()).cloned());

        let sum = |count: fn(&TableMeta) -> u64| {
            let add = |sum: u64, table: &Arc<Table>| sum.saturating_add(count(table.meta()));
            levels.each_ref().map(|level| level.iter().fold(0, add))
        };
        Ok(Version {
            bytes: sum(|table| table.size),
            cells: sum(|table| table.cells),
            levels,
            runs,
            level_0_run_count,
            values: ValueFiles::new(values, &contents.usage),
            range_tombstones: contents.range_tombstones.clone(),
            flushed: contents.flushed,
            keyspaces: Arc::new(contents.keyspaces.clone()),
            number: 0,
        })
    }

    /// Builds the next version. `contents` include an edit whose new tables are `opened`.
    pub(crate) fn after(&self, opened: &[Arc<Table>], contents: &Contents) -> Version {
        let known: BTreeMap<TableId, &Arc<Table>> =
            self.tables().chain(opened).map(|table| (table.meta().id, table)).collect();
        let next = Version::open(contents, |meta| {
            let table = known[&meta.id];
            let is_same = table.meta().smallest == meta.smallest;
            Ok(if is_same { Arc::clone(table) } else { table.trimmed(meta.clone()) })
        });
        Version { number: self.number + 1, ..next.expect("every table is open already") }
    }

    /// Extends `edit` so that it removes the range tombstones that hide nothing once it is applied.
    ///
    /// A tombstone is needed while it overlaps a table that has not been purged of it. Removing it
    /// earlier would bring the deleted keys of that table back (invariant E10).
    pub(crate) fn forget_range_tombstones(&self, edit: &mut Edit) {
        if self.range_tombstones.is_empty() && edit.range_tombstones.is_empty() {
            return;
        }

        // The tables of each level after the edit, ordered by key.
        let removed: BTreeSet<TableId> = edit.removed.iter().map(|(_, id)| *id).collect();
        let mut shape = self.shape();
        for (level, tables) in (0..).zip(&mut shape) {
            tables.retain(|table| !removed.contains(&table.id));
            tables.extend(edit.added.iter().filter(|(to, _)| *to == level).map(|(_, table)| table));
            tables.sort_by(|a, b| a.smallest.cmp(&b.smallest));
        }

        let is_needed = |RangeTombstone { range, index }: &RangeTombstone| {
            let sorted =
                shape[1..].iter().flat_map(|level| overlapping(level, &range.start, &range.end));
            let ignores_level_0 = canary!("engine/range-tombstone-forgotten-early");
            let mut tables = shape[0].iter().filter(|_| !ignores_level_0).chain(sorted);
            tables.any(|table| {
                table.purged < *index && range.overlaps(&table.smallest, &table.largest)
            })
        };

        edit.range_tombstones.retain(|tombstone| tombstone.is_none() || is_needed(tombstone));
        let mut after = self.range_tombstones.clone();
        for tombstone in &edit.range_tombstones {
            after.set(tombstone.clone());
        }

        // Consecutive tombstones that are not needed are cleared with a single range.
        let after: Vec<_> = after.iter().collect();
        for run in after.split(|tombstone| is_needed(tombstone)) {
            if let Some((first, last)) = run.first().zip(run.last()) {
                let start = first.range.start.clone();
                let end = last.range.end.clone();
                edit.range_tombstones.push(RangeTombstone::none_in(FullRange { start, end }));
            }
        }
    }

    /// Returns the newest cell of `full_key` at or below `at`.
    ///
    /// # Errors
    ///
    /// If a table is corrupt or cannot be read.
    pub(crate) fn get(&self, full_key: &[u8], at: Index, mode: ReadMode) -> Result<Option<Found>> {
        let tables = self.tables_for(full_key).filter(|table| table.meta().index_min <= at);
        look_up(tables, full_key, at, mode)
    }

    /// Returns all runs, newest first.
    pub(crate) fn runs(&self) -> &[Level] {
        &self.runs
    }

    /// Returns the runs of level 0, newest first.
    pub(crate) fn level_0_runs(&self) -> &[Level] {
        &self.runs[..self.level_0_run_count]
    }

    /// Returns the number of levels from 1 on that have tables.
    pub(crate) fn levels_in_use(&self) -> usize {
        self.runs.len() - self.level_0_run_count
    }

    /// Iterates over the tables that may hold `full_key`, newest first.
    fn tables_for(&self, full_key: &[u8]) -> impl Iterator<Item = &Arc<Table>> {
        self.runs.iter().filter_map(|run| table_for(run, full_key))
    }

    /// Iterates over the tables that may hold `full_key`, from sorted level `first` down.
    pub(crate) fn sorted_tables_for(
        &self,
        full_key: &[u8],
        first: usize,
    ) -> impl Iterator<Item = &Arc<Table>> {
        self.levels[first..].iter().filter_map(|level| table_for(level, full_key))
    }

    /// Iterates over cursors that together cover all cells in `range`. A run gets none if the key
    /// ranges or the filters of its tables rule it out, because each cursor reads at least a block.
    pub(crate) fn cursors(
        &self,
        range: &FullRange,
        mode: ReadMode,
    ) -> impl Iterator<Item = LevelCursor> {
        let may_hold_any = move |run: &&Level| {
            let first = run.partition_point(|table| table.meta().largest < range.start);
            let mut tables =
                run[first..].iter().take_while(|table| table.meta().smallest < range.end);
            tables.any(|table| table.may_hold_any(range, mode))
        };
        self.runs
            .iter()
            .filter(may_hold_any)
            .map(move |run| LevelCursor::new(Arc::clone(run), mode))
    }

    /// Iterates over all tables and value files.
    pub(crate) fn tables(&self) -> impl Iterator<Item = &Arc<Table>> {
        self.levels.iter().flat_map(|level| level.iter()).chain(self.values.tables())
    }

    /// Returns the metadata of the tables of each level, in order.
    pub(crate) fn shape(&self) -> Shape<'_> {
        self.levels.each_ref().map(|level| level.iter().map(|table| table.meta()).collect())
    }

    /// Reads the value behind a pointer, the cell of `full_key` at `index`. `len` is the length
    /// that the pointer gives, or `None` if it is malformed.
    ///
    /// # Errors
    ///
    /// If the value file is corrupt, cannot be read, or does not have the value.
    pub(crate) fn follow(
        &self,
        full_key: &[u8],
        index: Index,
        len: Option<usize>,
        mode: ReadMode,
    ) -> Result<Value> {
        let file = self.values.covering(index).map(|file| &file.table);
        match look_up(file, full_key, index, mode)? {
            Some(found)
                if (found.index, found.kind) == (index, CellKind::Put)
                    && len == Some(found.value.len()) =>
            {
                Ok(found.value)
            }
            _ => Err(self.dangling(full_key, index)),
        }
    }

    /// Returns the table that points to the value of `full_key` at `index`, or `None` if that value
    /// is garbage.
    ///
    /// # Errors
    ///
    /// If a table is corrupt or cannot be read.
    pub(crate) fn pointing_at(&self, full_key: &[u8], index: Index) -> Result<Option<&Arc<Table>>> {
        for table in self.tables_for(full_key) {
            if (table.meta().index_min..=table.meta().index_max).contains(&index)
                && let Some(found) = table.get(full_key, index)?
                && (found.index, found.kind) == (index, CellKind::Pointer)
            {
                return Ok(Some(table));
            }
        }
        Ok(None)
    }

    /// Builds the error for a dangling pointer. It blames the table, because the value file may not
    /// exist.
    #[cold]
    fn dangling(&self, full_key: &[u8], index: Index) -> Error {
        let expected = format!("a pointer to a value that entry {index} wrote");
        let found = match self.values.covering(index) {
            Some(file) => format!("no such value in {}", file.table.path().display()),
            None => "no value file that covers that entry".to_owned(),
        };
        match self.pointing_at(full_key, index) {
            Ok(Some(table)) => table.corrupt_at(full_key, index, expected, found),
            // A scan found the cell but a lookup does not.
            Ok(None) => Error::malformed("table", found),
            Err(error) => error,
        }
    }
}

/// The table metadata of a version, which is all that the compaction picker needs.
pub(crate) type Shape<'a> = [Vec<&'a TableMeta>; LEVELS];

/// Divides the tables of level 0, which are ordered newest first, into runs. A run ends before the
/// first table that overlaps it, so for any key the runs are ordered newest first too.
pub(crate) fn split_into_runs(level_0: &[&TableMeta]) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    // The largest key of each table of the last run, by its smallest.
    let mut bounds: BTreeMap<&Vec<u8>, &Vec<u8>> = BTreeMap::new();
    for (position, table) in level_0.iter().enumerate() {
        let nearest = bounds.range::<&Vec<u8>, _>(..=&table.largest).next_back();
        let is_apart = nearest.is_none_or(|(_, largest)| **largest < table.smallest);
        match runs.last_mut() {
            Some(run) if is_apart => run.end += 1,
            _ => {
                runs.push(position..position + 1);
                bounds.clear();
            }
        }
        bounds.insert(&table.smallest, &table.largest);
    }
    runs
}

/// Returns the table of a sorted level whose key range contains `full_key`.
pub(crate) fn table_for<'a>(level: &'a Level, full_key: &[u8]) -> Option<&'a Arc<Table>> {
    let position = level.partition_point(|table| table.meta().largest.as_slice() < full_key);
    level.get(position).filter(|table| table.meta().smallest.as_slice() <= full_key)
}

/// Returns the tables of a sorted level that overlap `smallest..=largest`.
pub(crate) fn overlapping<'s, 'a>(
    level: &'s [&'a TableMeta],
    smallest: &[u8],
    largest: &[u8],
) -> &'s [&'a TableMeta] {
    let start = level.partition_point(|table| table.largest.as_slice() < smallest);
    let end = level.partition_point(|table| table.smallest.as_slice() <= largest);
    &level[start..end.max(start)]
}
