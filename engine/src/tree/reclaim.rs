//! Decides when a memtable that is not full is worth flushing.
//!
//! Deletions take little memory, so they may never fill a memtable. Compaction cannot reclaim what
//! they deleted until they are in a table.

use super::engine::Engine;
use crate::Index;
use crate::compaction::dead_bytes::large_value_bytes;

/// A flush is worthwhile from one tombstone per this many bytes of memtable capacity, which is
/// 8,192 by default. Flushing for fewer would produce many tiny tables.
const BYTES_PER_TOMBSTONE: u64 = 8 << 10;

impl Engine {
    /// Estimates whether the active memtable has many tombstones or replaces many bytes. This takes
    /// at most a few hundred lookups and reads no value file.
    pub(crate) fn is_flush_worthwhile(&self) -> bool {
        let state = self.state();
        if !state.active.deleted_ranges.is_empty() {
            return true;
        }
        let samples = state.active.samples();
        let capacity = self.memtable_size() as u64;
        let (puts, deletes) = (samples.puts.count(), samples.deletes.count());
        if deletes > capacity / BYTES_PER_TOMBSTONE && deletes >= puts / 4 {
            return true;
        }
        // A failed lookup counts as nothing. It is recorded as corruption where that applies.
        let replaced = |key: &[u8], index: Index| {
            let older = state.newest(key, Index(index.0 - 1));
            older.ok().flatten().map_or(0, |older| large_value_bytes(key, &older))
        };
        let dead =
            samples.puts.estimate(replaced).saturating_add(samples.deletes.estimate(replaced));
        let stored: u64 = state.version.tables().map(|table| table.meta().size).sum();
        dead > (capacity / 4).max(stored / 16)
    }
}
