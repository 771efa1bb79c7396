//! Counters of the engine, and the picture of it that they are read as.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::Engine;
use crate::memtable::Memtable;
use crate::tree::engine::{LIST_IS_SOUND, TEXT_IS_SOUND};

/// What the engine has done since it was opened.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub flushes: AtomicU64,
    pub flushed_bytes: AtomicU64,
    pub compactions: AtomicU64,
    pub rewrites: AtomicU64,
    pub compaction_read_bytes: AtomicU64,
    pub compaction_written_bytes: AtomicU64,
    pub moves: AtomicU64,
    pub tables_removed: AtomicU64,
}

impl Counters {
    /// Adds to one of the counters.
    pub(crate) fn add(counter: &AtomicU64, count: u64) {
        counter.fetch_add(count, Ordering::Relaxed);
    }

    /// Reads one of the counters.
    pub(crate) fn read(counter: &AtomicU64) -> u64 {
        counter.load(Ordering::Relaxed)
    }
}

/// One level of tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LevelStats {
    /// How many tables.
    pub tables: usize,
    /// Their size in bytes.
    pub bytes: u64,
}

/// The value files: where large values lie, see [`Options::large_value_len_min`](crate::Options::large_value_len_min).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ValueFileStats {
    /// How many.
    pub files: usize,
    /// Their size in bytes.
    pub bytes: u64,
    /// Bytes of keys and values in them that a table points at, before compression.
    pub live_bytes: u64,
    /// The same of those that none does: a rewrite gives their space back.
    pub garbage_bytes: u64,
}

/// What the engine holds, and what it has done since it was opened. Sizes are in bytes.
#[derive(Clone, Debug, Default)]
pub struct Stats {
    /// The levels, from 0.
    pub levels: Vec<LevelStats>,
    /// The value files.
    pub values: ValueFileStats,
    /// Memory of the active memtable.
    pub active_bytes: u64,
    /// How many sealed memtables wait for their flush.
    pub sealed: usize,
    /// Memory of the sealed memtables.
    pub sealed_bytes: u64,
    /// Memory of the block cache.
    pub block_cache_bytes: u64,
    /// Views that are held.
    pub views: usize,
    /// Tables that were replaced and are still read.
    pub obsolete_tables: usize,
    /// Flushes that were installed.
    pub flushes: u64,
    /// What they wrote.
    pub flushed_bytes: u64,
    /// Compactions that were installed.
    pub compactions: u64,
    /// Rewrites of value files that were installed.
    pub rewrites: u64,
    /// What compactions and rewrites read.
    pub compaction_read_bytes: u64,
    /// What they wrote.
    pub compaction_written_bytes: u64,
    /// Tables that went to the next level without being rewritten.
    pub moves: u64,
    /// Table files that were removed.
    pub tables_removed: u64,
    /// The number of the manifest in use.
    pub manifest: u64,
    /// The corruption that ended compaction, if any.
    pub compaction_error: Option<String>,
}

impl Engine {
    /// What the engine holds, and what it has done since it was opened. Never waits for background
    /// work: neither a job's lock nor the manifest's is taken.
    pub fn stats(&self) -> Stats {
        // Each lock in a statement of its own: within one expression the guards would be held together.
        let obsolete_tables = self.obsolete.lock().expect(LIST_IS_SOUND).len();
        let views = self.pins.count();
        let state = self.state();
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
            block_cache_bytes: u64::try_from(self.cache.size()).unwrap_or(u64::MAX),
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
            manifest: self.manifest_number.load(Ordering::Relaxed),
            compaction_error: self.compaction_corruption.read().expect(TEXT_IS_SOUND).clone(),
        }
    }
}

impl Stats {
    /// Size of all tables and value files that are in use, in bytes.
    pub fn stored_bytes(&self) -> u64 {
        self.levels.iter().map(|level| level.bytes).sum::<u64>() + self.values.bytes
    }
}
