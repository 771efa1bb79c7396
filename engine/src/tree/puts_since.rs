//! Finds out whether a range has been written since an index, even with the values that it had.

use std::sync::Arc;

use crate::manifest::level_cursor::LevelCursor;
use crate::table::ReadMode;
use crate::types::cursor::Cursor;
use crate::types::key::{CellKind, FullRange, KEYSPACE_LEN};
use crate::{Index, KeyspaceId, Range, Result, View};

impl View {
    /// Returns whether an entry after `index` has put a key in `range` that still exists.
    /// Compaction keeps the index of such a put, so all replicas get the same answer. Only the
    /// tables that have cells of later entries are scanned.
    ///
    /// # Errors
    ///
    /// If a table is corrupt or cannot be read.
    pub fn has_put_since(&self, keyspace: KeyspaceId, range: &Range, index: Index) -> Result<bool> {
        let state = self.state();
        state.check()?;
        if index >= self.index() {
            return Ok(false);
        }

        let range = FullRange::new(keyspace, range);
        let has_put = |cursor: &mut dyn Cursor| -> Result<bool> {
            cursor.seek(&range.start, Index::NEWEST)?;
            while let Some(cell) = cursor.cell().filter(|cell| cell.key < &range.end[..]) {
                let is_later = index < cell.index && cell.index <= self.index();
                if is_later
                    && cell.kind != CellKind::Delete
                    && self.value_len(keyspace, &cell.key[KEYSPACE_LEN..])?.is_some()
                {
                    return Ok(true);
                }
                cursor.next()?;
            }
            Ok(false)
        };

        for memtable in state.memtables() {
            if has_put(&mut memtable.cursor(self.index()))? {
                return Ok(true);
            }
        }
        for table in state.version.levels.iter().flat_map(|level| level.iter()) {
            let meta = table.meta();
            if meta.index_max > index && meta.smallest < range.end && range.start <= meta.largest {
                let alone = Arc::new(vec![Arc::clone(table)]);
                if has_put(&mut LevelCursor::new(alone, ReadMode::Uncached))? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}
