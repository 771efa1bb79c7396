//! A cursor over a sorted run of tables, like RocksDB's `LevelIterator`. Scans and compactions
//! create one for each run, and merge them.
//!
//! Only the current table has a cursor of its own, so the cost of a step does not depend on the
//! number of tables.

use std::sync::Arc;

use crate::table::{ReadMode, Table, TableCursor};
use crate::types::cursor::Cursor;
use crate::types::key::Cell;
use crate::types::range_tombstones::{RangeTombstone, RangeTombstones};
use crate::{Direction, Index, Result, Value};

/// A cursor over sorted tables that do not overlap.
pub(crate) struct LevelCursor {
    /// Invariant: the tables ascend by key, and no key is in two of them.
    tables: Arc<Vec<Arc<Table>>>,
    mode: ReadMode,
    /// For a compaction, the range tombstones. Blocks that they hide completely are
    /// [skipped](TableCursor::pass_over).
    purged: Option<RangeTombstones>,
    /// The current table and the cursor in it, or `None` if this cursor is invalid.
    current: Option<(usize, TableCursor)>,
}

impl LevelCursor {
    /// Creates an invalid cursor over `tables` for a compaction. It does not fill the block cache,
    /// and may omit cells that `tombstones` hide.
    pub(crate) fn purging(tables: Vec<Arc<Table>>, tombstones: RangeTombstones) -> Self {
        Self { purged: Some(tombstones), ..Self::new(Arc::new(tables), ReadMode::Uncached) }
    }

    /// Creates an invalid cursor over `tables`.
    pub(crate) fn new(tables: Arc<Vec<Arc<Table>>>, mode: ReadMode) -> Self {
        debug_assert!(
            tables.windows(2).all(|pair| pair[0].meta().largest < pair[1].meta().smallest),
            "tables of a level are sorted and do not overlap"
        );
        Self { tables, mode, purged: None, current: None }
    }

    /// Opens a cursor on the table at `position`, if there is one, and positions it.
    fn enter(
        &mut self,
        position: Option<usize>,
        place: impl FnOnce(&mut TableCursor) -> Result<()>,
    ) -> Result<()> {
        let moved = match position.filter(|position| *position < self.tables.len()) {
            Some(position) => self.open(position).and_then(place),
            None => {
                self.current = None;
                Ok(())
            }
        };
        moved.inspect_err(|_| self.current = None)
    }

    /// Returns the cursor of the table at `position`, which becomes the current one.
    fn open(&mut self, position: usize) -> Result<&mut TableCursor> {
        if self.current.as_ref().is_none_or(|(current, _)| *current != position) {
            let table = &self.tables[position];
            let mut cursor = table.cursor(self.mode);
            // A compaction must see every pointer, to count its value as garbage.
            if let Some(tombstones) = &self.purged
                && table.meta().pointed == 0
            {
                cursor.pass_over(table.hidden_blocks(tombstones)?);
            }
            self.current = Some((position, cursor));
        }
        Ok(&mut self.current.as_mut().expect("the table is open").1)
    }

    /// Continues in the adjacent table if a move in `direction` has left the current one.
    fn settle(&mut self, direction: Direction) -> Result<()> {
        while let Some((position, cursor)) = &self.current
            && !cursor.is_valid()
        {
            match direction {
                Direction::Forward => self.enter(Some(*position + 1), Cursor::first)?,
                Direction::Backward => self.enter(position.checked_sub(1), TableCursor::last)?,
            }
        }
        Ok(())
    }

    #[inline(always)]
    fn step(&mut self, direction: Direction) -> Result<()> {
        let Some((_, cursor)) = &mut self.current else { return Ok(()) };
        let moved = if direction == Direction::Forward { cursor.next() } else { cursor.prev() };
        if moved.is_ok() && cursor.is_valid() {
            return Ok(());
        }
        moved.inspect_err(|_| self.current = None)?;
        self.settle(direction)
    }
}

impl Cursor for LevelCursor {
    fn seek(&mut self, key: &[u8], index: Index) -> Result<()> {
        let position = self.tables.partition_point(|table| table.meta().largest.as_slice() < key);
        self.enter(Some(position), |cursor| cursor.seek(key, index))?;
        self.settle(Direction::Forward)
    }

    fn seek_before(&mut self, key: &[u8], index: Index) -> Result<()> {
        let behind = self.tables.partition_point(|table| table.meta().smallest.as_slice() <= key);
        self.enter(behind.checked_sub(1), |cursor| cursor.seek_before(key, index))?;
        self.settle(Direction::Backward)
    }

    fn first(&mut self) -> Result<()> {
        self.enter(Some(0), Cursor::first)?;
        self.settle(Direction::Forward)
    }

    #[inline(always)]
    fn next(&mut self) -> Result<()> {
        self.step(Direction::Forward)
    }

    #[inline(always)]
    fn prev(&mut self) -> Result<()> {
        self.step(Direction::Backward)
    }

    #[inline(always)]
    fn cell(&self) -> Option<Cell<'_>> {
        self.current.as_ref()?.1.cell()
    }

    #[inline(always)]
    fn share_value(&self, place: &mut Option<Value>) {
        self.current.as_ref().expect("an invalid cursor has no value").1.share_value(place);
    }

    fn skip_hidden(&mut self, tombstone: &RangeTombstone, direction: Direction) -> Result<()> {
        let RangeTombstone { range, index } = tombstone;
        let Some((position, cursor)) = &self.current else { return Ok(()) };
        let position = *position;

        // Within the range, a table that is older than the tombstone has only hidden cells, and a
        // newer table has none.
        let is_newer = |table: &Arc<Table>| table.meta().purged >= *index;
        if is_newer(&self.tables[position])
            || !cursor.cell().is_some_and(|cell| range.contains(cell.key))
        {
            return Ok(());
        }

        // Stop at the next newer table or at the end of the range, whichever comes first.
        match direction {
            Direction::Forward => {
                let mut ahead = (position + 1..self.tables.len())
                    .take_while(|at| self.tables[*at].meta().smallest < range.end);
                match ahead.find(|at| is_newer(&self.tables[*at])) {
                    Some(newer) => self.enter(Some(newer), Cursor::first),
                    None => self.seek(&range.end, Index::NEWEST),
                }
            }
            Direction::Backward => {
                let mut ahead = (0..position)
                    .rev()
                    .take_while(|at| self.tables[*at].meta().largest >= range.start);
                match ahead.find(|at| is_newer(&self.tables[*at])) {
                    Some(newer) => self.enter(Some(newer), TableCursor::last),
                    None => self.seek_before(&range.start, Index::NEWEST),
                }
            }
        }
    }
}
