//! Lists the keys that were written after an index. Backups use this to find out which keys a
//! replay of the log must reproduce.
//!
//! Only the memtables and tables that have a newer cell are read, so the cost follows the change
//! and not the size of the store. Compaction drops a tombstone together with the cells that it
//! hides, so a deletion may be missing from the list. Every key that has a newer value is in it.

use std::sync::Arc;

use crate::compaction::merge_cursor::MergeCursor;
use crate::manifest::level_cursor::LevelCursor;
use crate::table::ReadMode;
use crate::tree::scan::Source;
use crate::types::cursor::Cursor;
use crate::types::key::{KEYSPACE_LEN, keyspace_of};
use crate::{CheckpointFile, Index, KeyspaceId, Result, View};

/// A key with its keyspace.
type Key = (KeyspaceId, Vec<u8>);

/// The keys that were put or deleted after an index, in ascending order. See
/// [`View::written_after`].
pub struct WrittenKeys {
    cursor: MergeCursor<Source>,
    /// The indexes of the wanted cells.
    indexes: std::ops::RangeInclusive<Index>,
    /// The full key that was listed last.
    listed: Vec<u8>,
}

impl WrittenKeys {
    /// Examines cells of about `len` bytes, and returns the keys among them, which may be none.
    /// Returns `None` after the last cell.
    ///
    /// # Errors
    ///
    /// If a table is corrupt or cannot be read.
    pub fn next_slice(&mut self, len: usize) -> Result<Option<Vec<Key>>> {
        let mut keys = Vec::new();
        let mut examined = 0;
        while let Some(cell) = self.cursor.cell().filter(|_| examined < len) {
            examined += cell.key.len() + cell.value.len();
            if self.indexes.contains(&cell.index) && cell.key != self.listed {
                cell.key.clone_into(&mut self.listed);
                keys.extend(split(cell.key));
            }
            self.cursor.next()?;
        }
        Ok((examined > 0).then_some(keys))
    }
}

fn split(full_key: &[u8]) -> Option<Key> {
    Some((keyspace_of(full_key)?, full_key[KEYSPACE_LEN..].to_vec()))
}

impl View {
    /// Lists the keys that entries after `index` have put or deleted, also in dropped and internal
    /// keyspaces. Deletions that have been compacted away are missing.
    ///
    /// # Errors
    ///
    /// If a table is corrupt or cannot be read.
    pub fn written_after(&self, index: Index) -> Result<WrittenKeys> {
        let state = self.state();
        state.check()?;

        let memtables = state.memtables().filter(|memtable| memtable.last() > index);
        let in_memory = memtables.map(|memtable| Source::Memtable(memtable.cursor(self.index())));
        let in_tables = state.version.runs().iter().map(|run| {
            let newer = run.iter().filter(|table| table.meta().index_max > index);
            Source::Run(LevelCursor::new(Arc::new(newer.cloned().collect()), ReadMode::Uncached))
        });

        let mut cursor = MergeCursor::new(in_memory.chain(in_tables).collect());
        cursor.first()?;
        Ok(WrittenKeys { cursor, indexes: Index(index.0 + 1)..=self.index(), listed: Vec::new() })
    }

    /// Lists the first key of each range that an entry after `index` has deleted. Deletions that
    /// have been compacted away are missing.
    pub fn ranges_deleted_after(&self, index: Index) -> Vec<Key> {
        let state = self.state();
        let sealed = state.sealed.iter().map(|sealed| &sealed.range_tombstones);
        let sets = sealed.chain([&state.range_tombstones, &state.version.range_tombstones]);
        let newer = sets.flat_map(|set| set.iter()).filter(|tombstone| tombstone.index > index);
        newer.filter_map(|tombstone| split(&tombstone.range.start)).collect()
    }

    /// Lists the tables that this view keeps on disk, under the names that they have in a
    /// checkpoint.
    pub fn tables(&self) -> Vec<CheckpointFile> {
        self.state().version.tables().map(|table| CheckpointFile::of(table)).collect()
    }
}
