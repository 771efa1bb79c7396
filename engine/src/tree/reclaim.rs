//! Decides when a memtable that is not full is worth flushing.
//!
//! Deletions take little memory, so they may never fill a memtable. Compaction cannot reclaim what
//! they deleted until they are in a table.
//!
//! The background work (`engine/background.rs`) therefore asks every few seconds, and more often on
//! a full disk, and seals the memtable if the answer is yes.

use super::lsm::Tree;
use super::view::State;
use crate::Index;
use crate::compaction::dead_bytes::large_value_bytes;
use crate::compaction::purge::hidden_bytes;
use crate::table::ReadMode;

/// A flush is worthwhile if `deletions > memtable size / 8 KiB`, which is 8,192 deletions by
/// default. There must also be at least one for every four puts. Flushing for fewer would produce
/// many tiny tables.
const BYTES_PER_TOMBSTONE: u64 = 8 << 10;

impl Tree {
    /// Estimates whether the active memtable has many tombstones or deletes or replaces many
    /// bytes. This takes a few hundred lookups, searches table indexes, and reads no value file.
    pub(crate) fn is_flush_worthwhile(&self) -> bool {
        let (state, _) = self.current.for_reading();
        // On a full disk, any write is worth flushing, because deletions free space and the flush
        // lets the WAL be trimmed. This stops at twice the trigger of level 0. If compaction lacks
        // the space to merge the tiny tables, more of them would stall writes.
        if self.is_disk_full()
            && self.applied() > state.last_sealed()
            && state.version.level_0_runs().len() < 2 * self.options.level_0_trigger
        {
            return true;
        }
        let samples = state.active.samples();
        let capacity = self.memtable_size() as u64;
        let puts = samples.puts.count();
        let deletes = samples.deletes.count();
        if deletes > capacity / BYTES_PER_TOMBSTONE && deletes >= puts / 4 {
            return true;
        }

        // The other estimates may read tables. A thread that keeps time leaves them to the periodic
        // background work.
        if !strandline_disk::blocking::is_allowed() {
            return false;
        }

        let stored: u64 = state.version.tables().map(|table| table.meta().size).sum();
        // Range deletions are worth a flush if they hide 1/16 of a memtable's size (4 MiB by
        // default), or a quarter of the store if that is less.
        if self.range_deleted_bytes(&state) > (capacity / 16).min(stored / 4) {
            return true;
        }

        // For each sampled write, look up the version that it has replaced, and count its bytes if
        // it is large. A failed lookup counts as 0, and the table itself records any corruption.
        let background = State { mode: ReadMode::Background, ..State::clone(&state) };
        let replaced = |key: &[u8], index: Index| {
            let older = background.newest(key, Index(index.0 - 1));
            older.ok().flatten().map_or(0, |older| large_value_bytes(key, &older))
        };
        let dead =
            samples.puts.estimate(replaced).saturating_add(samples.deletes.estimate(replaced));
        // The large values that were overwritten or deleted must exceed both a quarter of a
        // memtable's size (16 MiB by default) and 1/16 of the store.
        dead > (capacity / 4).max(stored / 16)
    }

    /// Estimates the bytes that the active memtable's range deletions hide, in it and in tables.
    fn range_deleted_bytes(&self, state: &State) -> u64 {
        let tombstones = &state.range_tombstones;
        if tombstones.is_empty() {
            return 0;
        }

        let tables = state.version.levels.iter().flat_map(|level| level.iter());
        let in_tables = tables.map(|table| hidden_bytes(tombstones, table, &self.options));
        let in_memory = state.active.estimate_size(|key, index| tombstones.hides(key, index));
        in_tables.fold(in_memory, u64::saturating_add)
    }
}
