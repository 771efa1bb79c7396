//! The engine's statistics.
//!
//! `Engine::stats` returns them. The counters that every read changes are divided into *stripes*,
//! each in a CPU cache line of its own, so that threads do not contend for them.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use crossbeam_utils::CachePadded;

/// The number of stripes of a counter. Threads share a stripe only if there are more than this.
const STRIPES: usize = 64;

/// Returns the stripe of the calling thread.
fn own_stripe() -> usize {
    static NEXT_STRIPE: AtomicUsize = AtomicUsize::new(0);
    thread_local!(static STRIPE: usize = NEXT_STRIPE.fetch_add(1, Ordering::Relaxed) % STRIPES);

    STRIPE.with(|stripe| *stripe)
}

/// A count that many threads change. Each uses its own cache line, unless there are very many.
pub(crate) struct StripedCount([CachePadded<AtomicUsize>; STRIPES]);

impl Default for StripedCount {
    fn default() -> Self {
        Self(std::array::from_fn(|_| CachePadded::default()))
    }
}

impl StripedCount {
    /// Adds one, and returns the stripe to pass to [`decrement`](StripedCount::decrement).
    pub(crate) fn increment(&self) -> usize {
        let stripe = own_stripe();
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

/// How well the block cache and the Bloom filters have served the lookups and scans of one store.
/// Reads by flushes, compactions and scrubbing are not counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadStats {
    /// The number of data blocks that were found in the block cache.
    pub block_cache_hits: u64,
    /// The number of data blocks that had to be read from their file, or from the page cache.
    pub block_cache_misses: u64,
    /// How often a lookup checked the Bloom filter of a table.
    pub filter_checks: u64,
    /// The number of checks that ruled the table out, so that no block was read.
    pub filter_rejections: u64,
    /// The number of checks that passed although the table had no visible cell of the key.
    pub filter_false_positives: u64,
}

impl ReadStats {
    /// Counts the use of one data block.
    pub(crate) fn count_block(&mut self, is_hit: bool) {
        self.block_cache_hits += u64::from(is_hit);
        self.block_cache_misses += u64::from(!is_hit);
    }
}

/// The running totals of [`ReadStats`]. Each thread adds to its own cache line.
#[derive(Debug)]
pub(crate) struct ReadCounters([CachePadded<ReadStripe>; STRIPES]);

/// Every filter check has exactly one of three outcomes, so the checks need no counter.
#[derive(Debug, Default)]
struct ReadStripe {
    hits: AtomicU64,
    misses: AtomicU64,
    rejections: AtomicU64,
    false_positives: AtomicU64,
    true_positives: AtomicU64,
}

impl Default for ReadCounters {
    fn default() -> Self {
        Self(std::array::from_fn(|_| CachePadded::default()))
    }
}

impl ReadCounters {
    /// Adds the counts of one read.
    pub(crate) fn add(&self, counts: &ReadStats) {
        let add = |counter: &AtomicU64, count: u64| {
            if count > 0 {
                counter.fetch_add(count, Ordering::Relaxed);
            }
        };
        let stripe = &self.0[own_stripe()];
        let passed = counts.filter_checks - counts.filter_rejections;

        add(&stripe.hits, counts.block_cache_hits);
        add(&stripe.misses, counts.block_cache_misses);
        add(&stripe.rejections, counts.filter_rejections);
        add(&stripe.false_positives, counts.filter_false_positives);
        add(&stripe.true_positives, passed - counts.filter_false_positives);
    }

    /// Returns the totals of all threads.
    pub(crate) fn sum(&self) -> ReadStats {
        let sum = |counter: fn(&ReadStripe) -> &AtomicU64| -> u64 {
            self.0.iter().map(|stripe| counter(stripe).load(Ordering::Relaxed)).sum()
        };
        let filter_rejections = sum(|stripe| &stripe.rejections);
        let filter_false_positives = sum(|stripe| &stripe.false_positives);
        let true_positives = sum(|stripe| &stripe.true_positives);

        ReadStats {
            block_cache_hits: sum(|stripe| &stripe.hits),
            block_cache_misses: sum(|stripe| &stripe.misses),
            filter_checks: filter_rejections + filter_false_positives + true_positives,
            filter_rejections,
            filter_false_positives,
        }
    }
}

/// The size of one level.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LevelStats {
    /// The number of tables.
    pub tables: usize,
    /// Their total size in bytes.
    pub bytes: u64,
    /// The size at which this level and those above it are merged into the next. It is 0 for level
    /// 0, which is merged by its number of runs, for the last level, and for unused ones.
    pub target_bytes: u64,
}

/// The reason why writers are slowed down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThrottleCause {
    /// Flushes are behind.
    Memtables,
    /// Merges of level 0 are behind.
    Level0,
    /// Merges of the other levels are behind, so there are too many levels or obsolete cells.
    Debt,
    /// Rewrites of value files are behind.
    ValueGarbage,
    /// Range tombstones take too much memory.
    RangeTombstones,
    /// A replica is behind. See [`Engine::limit_write_rate`](crate::Engine::limit_write_rate).
    Replica,
}

impl ThrottleCause {
    /// All causes, in the order of [`ThrottleStats::paused`].
    pub const ALL: [ThrottleCause; 6] = [
        Self::Memtables,
        Self::Level0,
        Self::Debt,
        Self::ValueGarbage,
        Self::RangeTombstones,
        Self::Replica,
    ];

    /// Returns the name that statistics show, such as `level_0`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Memtables => "memtables",
            Self::Level0 => "level_0",
            Self::Debt => "debt",
            Self::ValueGarbage => "value_garbage",
            Self::RangeTombstones => "range_tombstones",
            Self::Replica => "replica",
        }
    }
}

/// How writers are slowed down. Times are added up over all writers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ThrottleStats {
    /// The bytes per second that writers are allowed now, or `None` without a limit.
    pub rate: Option<u64>,
    /// The reason for that limit.
    pub cause: Option<ThrottleCause>,
    /// The time for which writers have paused, for each of [`ThrottleCause::ALL`].
    pub paused: [Duration; ThrottleCause::ALL.len()],
    /// The time for which writers were stopped, because the backlog had reached its limit.
    pub stopped: Duration,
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
    /// The number of sorted runs in level 0, which is about one for each flush.
    pub level_0_runs: usize,
    /// The bytes of tables that running compactions have yet to read.
    pub debt_bytes: u64,
    /// The estimated bytes of tables that newer writes have replaced or deleted.
    pub obsolete_bytes: u64,
    /// How writers are slowed down. Only [`Engine::stats`](crate::Engine::stats) fills this in.
    pub throttle: ThrottleStats,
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
    /// The hits of the block cache and of the Bloom filters.
    pub reads: ReadStats,
    /// How often a table was opened again for lack of descriptors. It includes the tables of other
    /// stores that use the same [`Disk`](strandline_disk::Disk).
    pub table_reopenings: u64,
    /// The number of flushed range deletions whose keys compaction has not removed yet.
    pub range_tombstones: usize,
    /// The number of open views.
    pub views: usize,
    /// The number of tables that were replaced but are still being read.
    pub obsolete_tables: usize,
    /// The number of completed flushes.
    pub flushes: u64,
    /// Bytes of keys and values that flushes have taken from memtables.
    pub written_bytes: u64,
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

    /// Returns the bytes that flushes and compactions have written for each byte of keys and
    /// values, or 0 before the first flush. The WAL writes one more. Compression can make it less
    /// than 1.
    pub fn write_amplification(&self) -> f64 {
        if self.written_bytes == 0 {
            return 0.0;
        }
        (self.flushed_bytes + self.compaction_written_bytes) as f64 / self.written_bytes as f64
    }

    /// Estimates the stored bytes for each byte that would remain after a full compaction.
    pub fn space_amplification(&self) -> f64 {
        let ValueFileStats { bytes, live_bytes, garbage_bytes, .. } = self.values;
        let garbage =
            bytes as f64 * garbage_bytes as f64 / (live_bytes + garbage_bytes).max(1) as f64;
        let stored = self.stored_bytes() as f64;
        stored.max(1.0) / (stored - garbage - self.obsolete_bytes as f64).max(1.0)
    }

    /// Returns the number of sorted runs. A lookup checks at most one filter for each, and a scan
    /// merges all of them.
    pub fn read_amplification(&self) -> usize {
        self.level_0_runs + self.levels.iter().skip(1).filter(|level| level.tables > 0).count()
    }
}
