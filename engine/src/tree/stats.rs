//! Collects the tree's statistics.

use std::sync::MutexGuard;

use super::lsm::{ERROR_LOCK, LIST_LOCK, Tree};
use crate::stats::{LevelStats, Stats, ValueFileStats};

impl Tree {
    /// Returns the tree's statistics. This takes neither a job's lock nor the manifest's, so it
    /// never waits for background work.
    pub fn stats(&self) -> Stats {
        // Take each lock in its own statement. Within one expression, all the guards would be held
        // at once.
        let obsolete_tables = self.obsolete.lock().expect(LIST_LOCK).len();
        let counters = self.counters().clone();
        let state = self.state();
        let views = state.open_views.sum();
        let version = &state.version;
        let size_ratio = self.load().size_ratio;
        let level = |level: usize| {
            let tables = version.levels[level].len();
            // The target is `size of the level below / size ratio`, and the ratio is in percent.
            let below = version.bytes.get(level + 1).filter(|_| level > 0 && tables > 0);
            let target_bytes = below.map_or(0, |below| below.saturating_mul(100) / size_ratio);
            LevelStats { tables, bytes: version.bytes[level], target_bytes }
        };
        let files = state.version.values.all();
        let usage = state.version.values.usage();

        Stats {
            values: ValueFileStats {
                files: files.len(),
                bytes: files.iter().map(|file| file.table.meta().size).sum(),
                live_bytes: usage.live(),
                garbage_bytes: usage.garbage,
            },
            levels: (0..version.levels.len()).map(level).collect(),
            level_0_runs: version.level_0_runs().len(),
            debt_bytes: self.compactions.running().iter().map(|job| job.remaining_bytes()).sum(),
            obsolete_bytes: self.gauges.table_usage(version).garbage,
            active_bytes: state.active.size() as u64,
            sealed: state.sealed.len(),
            sealed_bytes: state.sealed_size() as u64,
            block_cache_bytes: self.cache.blocks.size() as u64,
            reads: self.cache.reads.sum(),
            table_reopenings: self.storage.disk.reopenings(),
            range_tombstones: state.version.range_tombstones.len(),
            views,
            obsolete_tables,
            compaction_error: self.compaction_corruption.read().expect(ERROR_LOCK).clone(),
            ..counters
        }
    }

    /// Locks the statistics that record events. No other lock may be taken meanwhile.
    pub(crate) fn counters(&self) -> MutexGuard<'_, Stats> {
        self.counters.lock().expect("the counter lock is not poisoned")
    }
}
