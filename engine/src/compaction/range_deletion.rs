//! Expands the range deletions of a memtable into tombstones while it is flushed.
//!
//! The oldest memtable is flushed first, so all older keys are in tables. The expansion walks over
//! the deleted ranges in those tables and yields their keys in order. It uses constant memory, and
//! tables and compactions need to know nothing about ranges.
//!
//! Only the newest deletion of a key matters. A reader that can see the new table is at or above
//! the end of the memtable, and older views keep the memtable itself.

use super::merge_cursor::MergeCursor;
use crate::manifest::level_cursor::LevelCursor;
use crate::manifest::version::Version;
use crate::types::cursor::Cursor;
use crate::types::key::{Cell, CellKind, FullRange};
use crate::{Index, Result};

/// Iterates over the keys in tables that range deletions cover.
pub(crate) struct Expansion {
    /// The deletions, oldest first.
    ranges: Vec<(FullRange, Index)>,
    /// The tables. The cursor rests on the newest cell of the current key.
    cursor: MergeCursor<Box<dyn Cursor + Send>>,
    /// The current key, which is empty before the first call of `advance`.
    key: Vec<u8>,
    /// The index of the newest deletion of the current key, or `None` at the end.
    deleted_at: Option<Index>,
}

impl Expansion {
    pub(crate) fn new(ranges: Vec<(FullRange, Index)>, version: &Version) -> Self {
        let mut cursors: Vec<Box<dyn Cursor + Send>> = Vec::new();
        if !ranges.is_empty() {
            for table in version.levels[0].iter() {
                cursors.push(Box::new(table.uncached_cursor()));
            }
            for level in version.levels[1..].iter().filter(|level| !level.is_empty()) {
                cursors.push(Box::new(LevelCursor::uncached(level.clone())));
            }
        }
        Self { ranges, cursor: MergeCursor::new(cursors), key: Vec::new(), deleted_at: None }
    }

    /// Returns the tombstone for the current key.
    pub(crate) fn tombstone(&self) -> Option<Cell<'_>> {
        Some(Cell { key: &self.key, index: self.deleted_at?, kind: CellKind::Delete, value: &[] })
    }

    /// Returns whether the tables already have a tombstone for the current key.
    pub(crate) fn is_redundant(&self) -> bool {
        self.cursor.cell().is_some_and(|cell| cell.kind == CellKind::Delete)
    }

    /// Moves to the next covered key, or to the first one.
    pub(crate) fn advance(&mut self) -> Result<()> {
        while self.cursor.cell().is_some_and(|cell| cell.key == self.key) {
            self.cursor.next()?;
        }
        loop {
            if let Some(cell) = self.cursor.cell() {
                self.key.clear();
                self.key.extend_from_slice(cell.key);
            } else if !self.key.is_empty() {
                self.deleted_at = None;
                return Ok(());
            }
            let newest = self.ranges.iter().rfind(|(range, _)| range.contains(&self.key));
            self.deleted_at = newest.map(|(_, index)| *index);
            if self.deleted_at.is_some() {
                return Ok(());
            }
            let starts = self.ranges.iter().map(|(range, _)| &range.start);
            let Some(start) = starts.filter(|start| **start > self.key).min() else {
                return Ok(());
            };
            self.key.clone_from(start);
            self.cursor.seek(start, Index(u64::MAX))?;
        }
    }
}
