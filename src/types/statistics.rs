//! The sizes and the activity of a store.

use std::time::{Duration, SystemTime};

use crate::{Position, ThrottleCause};

/// The sizes of a store on this node, and its activity since it was opened. See
/// [`Db::statistics`](crate::Db::statistics). Sizes are in bytes.
///
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let db = strandline::Db::open(&dir)?;
/// db.put("key", "value")?;
/// let statistics = db.statistics()?;
/// assert!(statistics.syncs > 0 && statistics.memtable_bytes > 0);
/// assert_eq!(statistics.throttle_cause, None);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Statistics {
    /// The last position that was recovered when the store was opened, if it had not been closed
    /// cleanly. Later writes at [`Durability::Memory`](crate::Durability::Memory) may be lost. It
    /// is `None` for a read-only store. It is also `None` for a replica, which logs its recovery
    /// and gets any missing writes from its peers.
    pub recovered_position: Option<Position>,
    /// Whether that recovery has discarded invalid data at the end of the WAL. Usually the crash
    /// had interrupted a write, but the last acknowledged writes look the same if they are corrupt.
    pub has_suspect_tail: bool,
    /// The largest step back of the clock by which keys expire. A store that runs commands does not
    /// follow such a step. For it, this is also the span by which
    /// [its time](crate::Transaction::now) is ahead of the clock, if that is a second or more.
    ///
    /// In a replicated store, that clock is the time of a majority of the voters. A node that has
    /// just started uses its own clock until it has learned that time, which can show as a step.
    pub clock_set_back: Duration,
    /// The writes that were committed through this node: puts, deletions, batches, transactions,
    /// commands and changes of keyspaces. An async write counts when its future completes.
    pub commits: u64,
    /// The commits that have failed with [`Error::Conflict`](crate::Error::Conflict), also within
    /// [`transact`](crate::Db::transact).
    pub conflicts: u64,
    /// How often a transaction was run again after a conflict.
    pub retries: u64,
    /// The commits that have failed and may take effect nevertheless, with
    /// [`Error::Unknown`](crate::Error::Unknown) or [`Error::Storage`](crate::Error::Storage).
    pub unknown_outcomes: u64,
    /// The commits that have failed with any other error, and the commands that have returned an
    /// error or panicked.
    pub failed_commits: u64,
    /// The time that the successful commits took in total. Above 64 commits a second, it and the
    /// percentiles are estimated from a sample.
    pub commit_time: Duration,
    /// The median of those times, in whole microseconds. It can be a quarter too high.
    pub commit_p50: Duration,
    /// Their 99th percentile, likewise.
    pub commit_p99: Duration,
    /// The time of the newest backup that the schedule of `Options::backups` knows, on any node.
    pub last_backup: Option<SystemTime>,
    /// That schedule has archived every write that was acknowledged before this time.
    pub archived_until: Option<SystemTime>,
    /// The size of all tables and value files.
    pub table_bytes: u64,
    /// The number of tables in each level, starting with level 0.
    pub tables_per_level: Vec<usize>,
    /// The size of each level.
    pub bytes_per_level: Vec<u64>,
    /// The size at which each level is merged into the next, or 0 if its size does not decide that.
    pub target_bytes_per_level: Vec<u64>,
    /// The bytes that the running compactions have yet to read.
    pub debt_bytes: u64,
    /// The size of the WAL segments in use.
    pub wal_bytes: u64,
    /// The memory of recent writes that are not in tables yet.
    pub memtable_bytes: u64,
    /// The memory of the block cache, including other stores' blocks if they share a budget.
    pub cache_bytes: u64,
    /// The durable writes to the WAL. Concurrent commits share one.
    pub syncs: u64,
    /// The time that they took in total. It comes from a histogram, and can be a quarter too high.
    pub sync_time: Duration,
    /// That histogram, in microseconds, for the project's benchmark.
    #[doc(hidden)]
    pub sync_micros: strandline_wal::Histogram,
    /// The bytes written to the WAL, including padding.
    pub wal_written_bytes: u64,
    /// The zeros written to new WAL segments. They stop once flushes let the WAL reuse its
    /// segments.
    pub wal_preallocated_bytes: u64,
    /// The time for which writers waited for room in the WAL, added up over all writers.
    pub wal_wait: Duration,
    /// The memtables that were written to tables.
    pub flushes: u64,
    /// The bytes written by flushes.
    pub flush_written_bytes: u64,
    /// The completed compactions.
    pub compactions: u64,
    /// The bytes written by compactions.
    pub compaction_written_bytes: u64,
    /// The size of the keys and values that flushes have taken from memtables.
    pub written_bytes: u64,
    /// The bytes that flushes and compactions have written for each of those.
    pub write_amplification: f64,
    /// An estimate of the size of the tables, relative to their size after a full compaction.
    pub space_amplification: f64,
    /// The number of sorted runs that a read may have to search.
    pub read_amplification: usize,
    /// The reads of a block that the cache has served.
    pub cache_hits: u64,
    /// The reads of a block that have gone to a file.
    pub cache_misses: u64,
    /// How often a table's filter was asked for a key.
    pub filter_checks: u64,
    /// How often it ruled the table out, which saved reading a block.
    pub filter_rejections: u64,
    /// How often it did not, although the table lacked the key.
    pub filter_false_positives: u64,
    /// How often a table had to be opened again for a read, because the process may not keep all
    /// tables open. If this grows about as fast as `cache_misses`, raise the limit on open files
    /// (`ulimit -n`), of which the tables use up to half. The store never changes that limit
    /// itself.
    ///
    /// The replicated stores of one node share this count.
    pub table_reopenings: u64,
    /// The bytes per second to which writers are limited now, or `None` if they are not.
    pub throttle_rate: Option<u64>,
    /// The reason for that limit.
    pub throttle_cause: Option<ThrottleCause>,
    /// The time for which writers were slowed down, added up over all writers.
    pub throttled: Duration,
    /// The same time, divided by its causes.
    pub throttled_by_cause: Vec<(ThrottleCause, Duration)>,
    /// The time for which writers were stopped, because slowing them down was not enough.
    pub stalled: Duration,
    /// Whether writers are stopped now, until flushes or compactions catch up.
    pub is_stalled: bool,
    /// Why a power cut can lose acknowledged writes, if the store is on a mount that is known to
    /// drop syncs, such as tmpfs or ext4 with `barrier=0`. A remount shows within a second.
    ///
    /// The store works there as usual, so check this after opening it. `None` does not prove that
    /// the disk honours syncs, and is the only answer on systems other than Linux.
    pub durability_warning: Option<String>,
}
