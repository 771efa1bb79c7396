//! The output side of flushes and compactions: which cells are kept, and which tables they go to.
//!
//! Only the newest version of each key is kept. Unlike in RocksDB, no older version has to be kept
//! for snapshots. An open view keeps reading the memtables and tables that it was created with, so
//! only views that are newer than all cells of the output ever read it.
//!
//! The newest version is dropped too in two cases (invariant E10):
//!
//! - A range tombstone hides it.
//! - It is a tombstone, and no table outside the merge may hold an older version of its key.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use strandline_disk::{Disk, canary};

use crate::manifest::version::{Level, Version, table_for};
use crate::table::pointer::weight;
use crate::table::{self, Table, TableId, TableMeta, TableOptions, TableWriter, Written};
use crate::types::key::{Cell, CellKind, KEYSPACE_LEN};
use crate::types::range_tombstones::RangeTombstones;
use crate::{Error, Result};

/// Decides which cells to keep. It must see the cells in sort order.
#[derive(Default)]
pub(crate) struct Retention {
    range_tombstones: RangeTombstones,
    /// The tables outside the merge that may hold older versions of its keys, in sorted runs.
    older: Vec<Level>,
    /// The key of the previous cell.
    key: Vec<u8>,
}

impl Retention {
    /// Creates the rule for a job that writes to level `to` of `version`. A flush has no `inputs`.
    pub(crate) fn new(
        range_tombstones: RangeTombstones,
        version: &Version,
        inputs: &[(u8, TableId)],
        to: u8,
    ) -> Self {
        // Output in level 0 can also have older versions in the other tables of level 0. Newer
        // tables are not filtered out, because at worst they keep a tombstone longer.
        let is_beside = |table: &&Arc<Table>| !inputs.contains(&(0, table.meta().id));
        let beside = if to == 0 { version.level_0_runs() } else { &[] };
        let beside = beside.iter().map(|run| run.iter().filter(is_beside).cloned().collect());
        let beside = beside.map(Arc::new);
        let below = version.levels[usize::from(to) + 1..].iter();
        let below = below.filter(|level| !level.is_empty()).cloned();
        Self { range_tombstones, older: beside.chain(below).collect(), key: Vec::new() }
    }

    /// Returns whether a table outside the merge may hold `key`, going by its Bloom filter.
    pub(crate) fn may_have_older_version(&self, key: &[u8]) -> bool {
        let hash = table::hash(key);
        let mut tables = self.older.iter().filter_map(|run| table_for(run, key));
        tables.any(|table| table.may_hold(key, hash))
    }

    /// Returns whether to keep the next cell.
    pub(crate) fn keeps(&mut self, cell: &Cell<'_>) -> bool {
        // The versions of a key arrive newest first, so this one is obsolete.
        if self.key == cell.key {
            return false;
        }
        self.key.clear();
        self.key.extend_from_slice(cell.key);

        if self.range_tombstones.hides(cell.key, cell.index) {
            return false;
        }
        if canary!("engine/compaction-drops-needed") {
            // The injected bug loses needed tombstones, and sometimes the newest version.
            let is_unlucky = cell.key[KEYSPACE_LEN..].last().is_some_and(|byte| byte % 16 == 0);
            return !is_unlucky && cell.kind != CellKind::Delete;
        }
        cell.kind != CellKind::Delete || self.may_have_older_version(cell.key)
    }
}

/// The directory of a tree, and the settings and counter for creating tables in it.
#[derive(Clone)]
pub(crate) struct Storage {
    /// The disk.
    pub disk: Arc<dyn Disk>,
    /// The directory with the tables and the manifest.
    pub dir: PathBuf,
    /// The settings for new tables.
    pub options: TableOptions,
    /// The number of the next table.
    pub next_table: Arc<AtomicU64>,
    /// Whether the tree is closed. Another tree may then own the directory and use the same table
    /// numbers, so this one must no longer create or remove files (invariant E7a).
    pub is_closed: Arc<RwLock<bool>>,
}

impl Storage {
    /// Returns a guard that must be held while creating or removing files. A thread must not take
    /// it twice, because a concurrent close would deadlock.
    ///
    /// # Errors
    ///
    /// [`Error::Closed`] if the tree is closed.
    pub(crate) fn lock_for_changes(&self) -> Result<RwLockReadGuard<'_, bool>> {
        // A panic cannot leave a flag half written.
        let is_closed = self.is_closed.read().unwrap_or_else(PoisonError::into_inner);
        if *is_closed { Err(Error::Closed) } else { Ok(is_closed) }
    }

    /// Assigns the number of a new table.
    pub(crate) fn next_id(&self) -> TableId {
        TableId(self.next_table.fetch_add(1, Ordering::Relaxed))
    }

    /// Returns the path of a table file.
    pub(crate) fn path(&self, id: TableId) -> PathBuf {
        self.dir.join(table::file_name(id))
    }

    pub(crate) fn remove(&self, id: TableId) -> Result<()> {
        Ok(self.disk.remove(&self.path(id))?)
    }

    fn create(&self) -> Result<TableWriter> {
        TableWriter::create(&self.disk, &self.dir, self.next_id(), &self.options)
    }
}

/// Writes sorted cells to a sequence of tables.
///
/// Unless it writes a single table, it must get only one version of each key, so that the tables of
/// a level never share a key.
pub(crate) struct OutputWriter {
    storage: Storage,
    /// A new table is started at this [weight](TableMeta::weight).
    table_size: u64,
    writer: Option<TableWriter>,
    finished: Vec<TableMeta>,
    /// The total length of all keys and values written.
    bytes: u64,
}

impl OutputWriter {
    /// Creates a writer that splits its output at `table_size`.
    pub(crate) fn new(storage: Storage, table_size: u64) -> Self {
        Self { storage, table_size, writer: None, finished: Vec::new(), bytes: 0 }
    }

    /// Creates a writer that produces a single table of any size.
    pub(crate) fn of_one_table(mut storage: Storage) -> Self {
        storage.options.keys_max = u64::MAX;
        Self::new(storage, u64::MAX)
    }

    /// Creates a writer that produces one [value file](crate::value::file).
    pub(crate) fn of_values(mut storage: Storage) -> Self {
        storage.options.filters = false;
        Self::of_one_table(storage)
    }

    /// Writes a cell.
    ///
    /// # Errors
    ///
    /// If the disk fails. The output must then be abandoned.
    pub(crate) fn add(&mut self, cell: Cell<'_>) -> Result<()> {
        let is_full = |writer: &TableWriter| {
            writer.weight_estimate() >= self.table_size || writer.has_all_keys()
        };
        if self.writer.as_ref().is_some_and(is_full) {
            self.finish_table()?;
        }
        let writer = match &mut self.writer {
            Some(writer) => writer,
            None => self.writer.insert(self.storage.create()?),
        };
        self.bytes += weight(cell.key, cell.value.len());
        writer.add(cell)
    }

    /// Ends the current table, so that the next cell starts another.
    pub(crate) fn finish_table(&mut self) -> Result<()> {
        if let Some(writer) = self.writer.take() {
            self.finished.push(writer.finish()?);
        }
        Ok(())
    }

    /// Finishes the last table and syncs the directory.
    ///
    /// # Errors
    ///
    /// If the disk fails. The output must then be abandoned.
    pub(crate) fn finish(&mut self) -> Result<Written<'_>> {
        self.finish_table()?;
        // Without this sync, a power cut could lose the directory entry of a table that the
        // manifest names.
        if !self.finished.is_empty() && !canary!("wal/no-directory-sync-after-create") {
            self.storage.disk.sync_dir(&self.storage.dir)?;
        }
        Ok(Written { tables: &self.finished, bytes: self.bytes })
    }

    /// Removes the output. Files that cannot be removed now are removed at the next opening.
    pub(crate) fn abandon(self) {
        drop(self.writer);
        for table in &self.finished {
            let _ = self.storage.remove(table.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::key::{FullRange, full_key};
    use crate::types::range_tombstones::RangeTombstone;
    use crate::{Index, KeyspaceId, Range};

    #[test]
    fn only_the_newest_version_that_no_tombstone_hides_is_kept() {
        use CellKind::{Delete, Put};

        let mut retention = Retention::default();
        let range = FullRange::new(KeyspaceId(1), &Range::all());
        retention.range_tombstones.set(RangeTombstone { range, index: Index(7) });

        for (keyspace, key, index, kind, is_kept) in [
            (0, b"a", 5, Put, true),
            (0, b"a", 3, Put, false),
            (0, b"b", 9, Delete, false),
            (0, b"b", 8, Put, false),
            (1, b"a", 6, Put, false),
            (1, b"b", 7, Put, true),
        ] {
            let key = full_key(KeyspaceId(keyspace), key);
            let cell = Cell { key: &key, index: Index(index), kind, value: b"" };
            assert_eq!(retention.keeps(&cell), is_kept, "{cell:?}");
        }
    }
}
