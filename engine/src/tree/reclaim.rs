//! Decides when a memtable that is not full is worth flushing.
//!
//! Deletions take little memory, so they may never fill a memtable. Compaction cannot reclaim what
//! they deleted until they are in a table.

use super::lsm::Tree;
use super::view::State;
use crate::Index;
use crate::compaction::dead_bytes::large_value_bytes;
use crate::compaction::purge::hidden_bytes;
use crate::table::ReadMode;

/// A flush is worthwhile from one tombstone per this many bytes of memtable capacity, which is
/// 8,192 by default. Flushing for fewer would produce many tiny tables.
const BYTES_PER_TOMBSTONE: u64 = 8 << 10;

impl Tree {
    /// Estimates whether the active memtable has many tombstones or deletes or replaces many
    /// bytes. This takes a few hundred lookups, searches table indexes, and reads no value file.
    pub(crate) fn is_flush_worthwhile(&self) -> bool {
        let state = self.state();
        // On a full disk every deletion counts, and so does the WAL that a flush releases. The
        // tiny tables must not stall writes, though, if compaction lacks the space to merge them.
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

        let stored: u64 = state.version.tables().map(|table| table.meta().size).sum();
        if self.range_deleted_bytes(&state) > (capacity / 16).min(stored / 4) {
            return true;
        }

        // A failed lookup counts as nothing. It is recorded as corruption where that applies.
        let background = State { mode: ReadMode::Background, ..State::clone(&state) };
        let replaced = |key: &[u8], index: Index| {
            let older = background.newest(key, Index(index.0 - 1));
            older.ok().flatten().map_or(0, |older| large_value_bytes(key, &older))
        };
        let dead =
            samples.puts.estimate(replaced).saturating_add(samples.deletes.estimate(replaced));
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
