//! Collects the engine's statistics.

use std::sync::atomic::Ordering;

use super::engine::{ERROR_LOCK, Engine, LIST_LOCK};
use crate::memtable::Memtable;
use crate::stats::{Counters, LevelStats, Stats, ValueFileStats};

impl Engine {
    /// Returns the engine's statistics. This takes neither a job's lock nor the manifest's, so it
    /// never waits for background work.
    pub fn stats(&self) -> Stats {
        // Take each lock in its own statement. Within one expression, all the guards would be held
        // at once.
        let obsolete_tables = self.obsolete.lock().expect(LIST_LOCK).len();
        let state = self.state();
        let views = state.open_views.sum();
        let levels = state.version.levels.iter().zip(state.version.bytes);
        let memory = |memtable: &Memtable| u64::try_from(memtable.size()).unwrap_or(u64::MAX);
        let counters = &self.counters;
        let files = state.version.values.all();
        let usage = state.version.values.usage();

        Stats {
            values: ValueFileStats {
                files: files.len(),
                bytes: files.iter().map(|file| file.table.meta().size).sum(),
                live_bytes: usage.live(),
                garbage_bytes: usage.garbage,
            },
            levels: levels
                .map(|(level, bytes)| LevelStats { tables: level.len(), bytes })
                .collect(),
            active_bytes: memory(&state.active),
            sealed: state.sealed.len(),
            sealed_bytes: state.sealed.iter().map(|sealed| memory(&sealed.memtable)).sum(),
            block_cache_bytes: u64::try_from(self.cache.blocks.size()).unwrap_or(u64::MAX),
            range_tombstones: state.version.range_tombstones.len(),
            views,
            obsolete_tables,
            flushes: Counters::read(&counters.flushes),
            flushed_bytes: Counters::read(&counters.flushed_bytes),
            compactions: Counters::read(&counters.compactions),
            rewrites: Counters::read(&counters.rewrites),
            compaction_read_bytes: Counters::read(&counters.compaction_read_bytes),
            compaction_written_bytes: Counters::read(&counters.compaction_written_bytes),
            moves: Counters::read(&counters.moves),
            tables_removed: Counters::read(&counters.tables_removed),
            slices: Counters::read(&counters.slices),
            scrubbed_bytes: Counters::read(&counters.scrubbed_bytes),
            scrub_repairs: Counters::read(&counters.scrub_repairs),
            manifest: self.manifest_number.load(Ordering::Relaxed),
            compaction_error: self.compaction_corruption.read().expect(ERROR_LOCK).clone(),
        }
    }
}
