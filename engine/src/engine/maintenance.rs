//! Operations that a program requests explicitly: compaction and size estimates.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use strandline_disk::Pacer;

use crate::compaction::picker::ManualCompaction;
use crate::compaction::scheduler::IDLE_GARBAGE_PERCENT;
use crate::table::{TableId, needs_recompression};
use crate::types::key::FullRange;
use crate::{CancelToken, Engine, Index, KeyspaceId, Range, Result};

impl Engine {
    /// Flushes the store and compacts every table that overlaps `range` down to the last level.
    /// It also rewrites the value files in which the range has another compression than its
    /// keyspace now asks for. The calling thread works on it together with the background threads.
    /// Open views keep the files that they read.
    ///
    /// # Errors
    ///
    /// If the disk is full or fails, or if a table is corrupt.
    /// [`Error::Cancelled`](crate::Error::Cancelled) after
    /// [`cancel_manual_compactions`](Engine::cancel_manual_compactions).
    pub fn compact_range(&self, keyspace: KeyspaceId, range: &Range) -> Result<()> {
        self.compact_range_until(keyspace, range, &self.cancel_token())
    }

    /// Makes the manual compactions that are in progress fail with
    /// [`Error::Cancelled`](crate::Error::Cancelled). It does not wait for them,
    /// and does not affect later ones.
    pub fn cancel_manual_compactions(&self) {
        self.inner.tree.compactions.cancellations.cancel();
    }

    /// Returns a token that the next [cancellation](Engine::cancel_manual_compactions) cancels.
    pub fn cancel_token(&self) -> CancelToken {
        self.inner.tree.compactions.cancellations.token()
    }

    /// Like [`compact_range`](Engine::compact_range), for a caller whose work has begun earlier,
    /// when it took the token `cancel`.
    ///
    /// # Errors
    ///
    /// The same as [`compact_range`](Engine::compact_range).
    pub fn compact_range_until(
        &self,
        keyspace: KeyspaceId,
        range: &Range,
        cancel: &CancelToken,
    ) -> Result<()> {
        // The tables come first. Their compaction removes the value files that hold only garbage,
        // which then need not be read.
        let mut manual = self.compact_tables(keyspace, range, cancel)?;

        let tree = &self.inner.tree;
        let wanted = tree.storage.options.compression_of(&manual.range.start);
        let mut files: Vec<_> = tree.state().version.values.tables().cloned().collect();
        files.retain(|file| file.meta().id < manual.first_new_table);
        for file in files {
            cancel.check()?;
            if needs_recompression(&file, &manual.range, wanted)? {
                manual.value_files.insert(file.meta().id);
            }
        }

        if manual.value_files.is_empty() { Ok(()) } else { self.compact_manually(&manual) }
    }

    /// Flushes the store and compacts the tables of `range`. Returns the request that it has met.
    fn compact_tables(
        &self,
        keyspace: KeyspaceId,
        range: &Range,
        cancel: &CancelToken,
    ) -> Result<ManualCompaction> {
        self.flush()?;
        let tree = &self.inner.tree;

        // Garbage is collected in all value files. Under a limit on the rate, a small range must
        // not wait for more of that than the store does anyway.
        let range = FullRange::new(keyspace, range);
        let is_whole_keyspace = range == FullRange::new(keyspace, &Range::all());
        let mut garbage_percent_max = tree.options.garbage_percent_max;
        if tree.options.compaction_rate.is_none() || is_whole_keyspace {
            garbage_percent_max = garbage_percent_max.min(IDLE_GARBAGE_PERCENT);
        }
        let manual = ManualCompaction {
            range,
            flushed: tree.flushed(),
            first_new_table: TableId(tree.storage.next_table.load(Ordering::Relaxed)),
            garbage_percent_max,
            value_files: BTreeSet::new(),
            cancel: cancel.clone(),
        };
        self.compact_manually(&manual)?;
        Ok(manual)
    }

    /// Flushes the store, and frees some of the garbage that compaction would leave even on a full
    /// disk. Repeated calls leave about 1 % of garbage in value files and in the tables of
    /// `keyspaces`. Returns whether the store has become smaller.
    ///
    /// The server calls this when it needs room on a nearly full disk.
    ///
    /// # Errors
    ///
    /// The same as [`compact_range`](Engine::compact_range).
    pub fn free_garbage(&self, keyspaces: &[KeyspaceId]) -> Result<bool> {
        let cancel = self.cancel_token();
        self.flush()?;
        let before = self.stats().0;
        let tables: u64 = before.levels.iter().map(|level| level.bytes).sum();
        if before.obsolete_bytes > tables / 100 {
            for keyspace in keyspaces {
                self.compact_tables(*keyspace, &Range::all(), &cancel)?;
            }
        }

        // Each further percent of garbage costs more writes to free than the one before. One call
        // therefore frees only about one percent, and the caller decides whether to go on.
        let values = self.inner.tree.state().version.values.usage();
        let percent = u32::try_from(values.garbage * 100 / values.bytes.max(1)).unwrap_or(100);
        if percent > 0 {
            // No table has entries up to index 0, so this request selects only value files.
            self.compact_manually(&ManualCompaction {
                range: FullRange::new(KeyspaceId(0), &Range::all()),
                flushed: Index(0),
                first_new_table: TableId(
                    self.inner.tree.storage.next_table.load(Ordering::Relaxed),
                ),
                garbage_percent_max: (percent - 1).max(1),
                value_files: BTreeSet::new(),
                cancel,
            })?;
        }
        Ok(self.stats().0.stored_bytes() < before.stored_bytes())
    }

    pub(super) fn compact_manually(&self, manual: &ManualCompaction) -> Result<()> {
        let tree = &self.inner.tree;
        let compacted = tree.compact_manually(manual, || self.inner.background.wake_all());
        self.inner.background.wake();
        compacted
    }

    /// Returns a pacer for background I/O on this store's disk, such as the reads of a backup.
    pub fn pacer(&self) -> Pacer {
        Pacer::new(&*self.inner.tree.storage.disk)
    }

    /// Estimates the bytes that `range` occupies in tables, value files and memtables, including
    /// old versions and tombstones. It reads only table indexes, and so is cheaper but coarser than
    /// [`View::estimate_size`](crate::View::estimate_size).
    ///
    /// # Errors
    ///
    /// If the index of a table is corrupt.
    pub fn estimate_size(&self, keyspace: KeyspaceId, range: &Range) -> Result<u64> {
        let state = self.inner.tree.state();
        state.check()?;
        let range = FullRange::new(keyspace, range);
        let is_in_range = |key: &[u8], _| range.contains(key);
        let mut size = state.memtables().map(|memtable| memtable.estimate_size(is_in_range)).sum();
        for table in state.version.levels.iter().flat_map(|level| level.iter()) {
            size += table.estimate_size(&range)?;
        }
        Ok(size)
    }
}
