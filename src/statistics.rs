//! The sizes and the activity of a store.

use strandline_engine as engine;

/// The sizes of a store on this node, and its activity since it was opened. See
/// [`Db::statistics`](crate::Db::statistics). Sizes are in bytes.
///
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let db = strandline::Db::open(&dir)?;
/// db.put("key", "value")?;
/// let statistics = db.statistics()?;
/// assert!(statistics.syncs > 0 && statistics.memtable_bytes > 0);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Statistics {
    /// The size of all tables and value files.
    pub table_bytes: u64,
    /// The number of tables in each level, starting with level 0.
    pub tables_per_level: Vec<usize>,
    /// The size of the WAL segments in use.
    pub wal_bytes: u64,
    /// The memory of recent writes that are not in tables yet.
    pub memtable_bytes: u64,
    /// The memory of the block cache, including other stores' blocks if they share a budget.
    pub cache_bytes: u64,
    /// The durable writes to the WAL. Concurrent commits share one.
    pub syncs: u64,
    /// The bytes written to the WAL, including padding.
    pub wal_written_bytes: u64,
    /// The memtables that were written to tables.
    pub flushes: u64,
    /// The bytes written by flushes.
    pub flush_written_bytes: u64,
    /// The completed compactions.
    pub compactions: u64,
    /// The bytes written by compactions.
    pub compaction_written_bytes: u64,
    /// Whether writes are waiting for flushes or compactions to catch up.
    pub is_stalled: bool,
}

impl Statistics {
    pub(crate) fn of(engine: &engine::Db) -> Self {
        let (tree, wal) = engine.stats();
        Self {
            table_bytes: tree.stored_bytes(),
            tables_per_level: tree.levels.iter().map(|level| level.tables).collect(),
            wal_bytes: wal.live_bytes,
            memtable_bytes: tree.active_bytes + tree.sealed_bytes,
            cache_bytes: tree.block_cache_bytes,
            syncs: wal.syncs,
            wal_written_bytes: wal.device_bytes,
            flushes: tree.flushes,
            flush_written_bytes: tree.flushed_bytes,
            compactions: tree.compactions,
            compaction_written_bytes: tree.compaction_written_bytes,
            is_stalled: engine.stalled(),
        }
    }
}
