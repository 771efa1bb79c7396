//! The engine's statistics.

use std::sync::atomic::{AtomicUsize, Ordering};

use crossbeam_utils::CachePadded;

/// The number of stripes in a [`StripedCount`].
const STRIPES: usize = 16;

/// A count that many threads change. Each uses its own cache line, unless there are very many.
#[derive(Default)]
pub(crate) struct StripedCount([CachePadded<AtomicUsize>; STRIPES]);

impl StripedCount {
    /// Adds one, and returns the stripe to pass to [`decrement`](StripedCount::decrement).
    pub(crate) fn increment(&self) -> usize {
        static NEXT_STRIPE: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static STRIPE: usize = NEXT_STRIPE.fetch_add(1, Ordering::Relaxed) % STRIPES);

        let stripe = STRIPE.with(|stripe| *stripe);
        self.0[stripe].fetch_add(1, Ordering::Relaxed);
        stripe
    }

    pub(crate) fn decrement(&self, stripe: usize) {
        self.0[stripe].fetch_sub(1, Ordering::Relaxed);
    }

    pub(crate) fn sum(&self) -> usize {
        self.0.iter().map(|stripe| stripe.load(Ordering::Relaxed)).sum()
    }
}

/// The size of one level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LevelStats {
    /// The number of tables.
    pub tables: usize,
    /// Their total size in bytes.
    pub bytes: u64,
}

/// The size of the value files. See
/// [`Options::large_value_len_min`](crate::Options::large_value_len_min).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ValueFileStats {
    /// The number of value files.
    pub files: usize,
    /// Their total size in bytes.
    pub bytes: u64,
    /// Uncompressed bytes of the keys and values that a table still points to.
    pub live_bytes: u64,
    /// Uncompressed bytes of the keys and values that no table points to. A rewrite reclaims them.
    pub garbage_bytes: u64,
}

/// The engine's current size and its activity since it was opened. Sizes are in bytes.
#[derive(Clone, Debug, Default)]
pub struct Stats {
    /// The size of each level, starting with level 0.
    pub levels: Vec<LevelStats>,
    /// The size of the value files.
    pub values: ValueFileStats,
    /// Memory used by the active memtable.
    pub active_bytes: u64,
    /// The number of sealed memtables waiting for a flush.
    pub sealed: usize,
    /// Memory used by the sealed memtables.
    pub sealed_bytes: u64,
    /// Memory used by the block cache, including other stores' blocks if it is shared.
    pub block_cache_bytes: u64,
    /// The number of flushed range deletions whose keys compaction has not removed yet.
    pub range_tombstones: usize,
    /// The number of open views.
    pub views: usize,
    /// The number of tables that were replaced but are still being read.
    pub obsolete_tables: usize,
    /// The number of completed flushes.
    pub flushes: u64,
    /// Bytes written by flushes.
    pub flushed_bytes: u64,
    /// The number of completed compactions.
    pub compactions: u64,
    /// The number of completed rewrites of value files.
    pub rewrites: u64,
    /// Bytes read by compactions and rewrites.
    pub compaction_read_bytes: u64,
    /// Bytes written by compactions and rewrites.
    pub compaction_written_bytes: u64,
    /// The number of tables moved to the next level without being rewritten.
    pub moves: u64,
    /// The number of table files removed.
    pub tables_removed: u64,
    /// The number of slices of flushes and compactions. It also grows during a long compaction.
    pub slices: u64,
    /// Bytes of tables, value files and the WAL that scrubbing has verified.
    pub scrubbed_bytes: u64,
    /// How often scrubbing found the manifest or a WAL segment corrupt or missing, and replaced it
    /// from memory.
    pub scrub_repairs: u64,
    /// The number of the current manifest file.
    pub manifest: u64,
    /// The corruption on which a compaction last failed, while a corrupt table is in use.
    pub compaction_error: Option<String>,
}

impl Stats {
    /// Returns the total size of all live tables and value files, in bytes.
    pub fn stored_bytes(&self) -> u64 {
        self.levels.iter().map(|level| level.bytes).sum::<u64>() + self.values.bytes
    }
}
