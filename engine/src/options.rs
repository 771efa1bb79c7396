//! The settings of the LSM tree.

use std::sync::Arc;

use crate::table::{BlockCache, TableOptions};
use crate::{Error, KeyspaceRules, MemoryBudget, Predecessor, Result};

/// The settings of a [`Tree`](crate::Tree). The defaults suit a machine with a few gigabytes of
/// memory. All sizes are in bytes. On a volume of less than 8 GiB, an [`Engine`](crate::Engine)
/// lowers `memtable_size` and `table_size` in proportion.
#[derive(Clone, Debug)]
pub struct Options {
    /// The memory use at which a memtable is sealed. The default of 64 MiB makes a flush one long
    /// sequential write and keeps replay after a crash to about a second.
    ///
    /// A standalone store also seals its memtable when the WAL has grown by `16 * memtable_size`. A
    /// small store seals earlier, at `stored bytes / 8`, but not below
    /// `max(memtable_size / 2, 32 MiB)`.
    pub memtable_size: usize,
    /// The number of sealed memtables that may wait for a flush before writes stall. The default is
    /// 4.
    pub sealed_max: usize,
    /// The capacity of the cache of table blocks, filters and indexes. The default is 256 MiB.
    pub block_cache_size: usize,
    /// A limit on memory, which several stores can share. It replaces `block_cache_size` and may
    /// lower `memtable_size`. The default is `None`.
    pub memory_budget: Option<MemoryBudget>,
    /// The target size of a data block, which is the unit of reading. Blocks that are compressed
    /// with zstd are twice as large. Where neighbouring keys share more than 256 bytes, a block may
    /// grow to 16 times that length. The default is 4 KiB.
    pub block_size: usize,
    /// The target size of tables written by compaction, including the large values that they point
    /// to. Larger tables mean fewer files, but each step of a compaction needs more space. The
    /// default is 32 MiB.
    pub table_size: u64,
    /// The number of runs in level 0, one for each flush, that triggers a compaction. Writers are
    /// slowed down from one and a half times as many. The default is 4.
    pub level_0_trigger: usize,
    /// The number of runs in level 0 at which writes stall. The default is 24.
    pub level_0_max: usize,
    /// Values of at least this length are flushed to value files, which compaction does not
    /// rewrite. Reading such a value takes one more lookup. `usize::MAX` keeps all values in
    /// tables. A change affects only later flushes. The default is 1 KiB.
    pub large_value_len_min: usize,
    /// Value files are rewritten while their share of garbage exceeds this percentage (1 to 99). A
    /// lower value saves space and costs more writes. A value counts as garbage once compaction has
    /// dropped its pointer. Writers slow down if the rewrites fall behind. The default is 40. An
    /// idle store keeps at most 20.
    pub garbage_percent_max: u32,
    /// The bytes of keys and values, before compression, that compactions may read per second. It
    /// is at least 1 KiB, and does not apply to flushes. The limit gives way while the backlog of
    /// compaction slows writers down, and while disk space is scarce. The default is `None`.
    pub compaction_rate: Option<u64>,
    /// The options of single keyspaces. With `None`, the default, all are treated alike.
    pub keyspaces: Option<KeyspaceRules>,
    /// Whether a build with the feature `zstd` uses it for new tables. This is not for tuning. A
    /// tool clears it while it writes a store for another program, which may lack the feature.
    #[doc(hidden)]
    pub allows_zstd: bool,
    /// A tree on the same directory, whose open tables and cached blocks this one takes over. A
    /// read-only store sets it when it reopens the directory to see later writes.
    #[doc(hidden)]
    pub predecessor: Option<Predecessor>,
    /// Whether the tree belongs to a read-only store. Such a store runs on a `Disk` that keeps all
    /// changes in memory, so it never changes the directory.
    #[doc(hidden)]
    pub is_reader: bool,
    /// Whether a reader opens although some tables are missing or have corrupt metadata. The reads
    /// that depend on those tables then fail. It has no effect without `is_reader`.
    #[doc(hidden)]
    pub allows_lost_tables: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            memtable_size: 64 << 20,
            sealed_max: 4,
            block_cache_size: 256 << 20,
            memory_budget: None,
            block_size: TableOptions::default().block_size,
            table_size: 32 << 20,
            level_0_trigger: 4,
            level_0_max: 24,
            large_value_len_min: 1 << 10,
            garbage_percent_max: 40,
            compaction_rate: None,
            keyspaces: None,
            allows_zstd: true,
            predecessor: None,
            is_reader: false,
            allows_lost_tables: false,
        }
    }
}

/// The maximum size of a memtable or table, which keeps offsets within them below 2^32.
const SIZE_MAX: u64 = 2 << 30;

impl Options {
    /// Checks that the settings are usable.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidOption`] naming the first invalid setting.
    pub fn validate(&self) -> Result<()> {
        let is_size = |size: u64| (1..=SIZE_MAX).contains(&size);
        let has_headroom = self.level_0_max > 2 * self.level_0_trigger;
        // A lower rate is probably meant in another unit.
        let is_rate = self.compaction_rate.is_none_or(|rate| rate >= 1 << 10);
        let checks = [
            (is_size(self.memtable_size as u64), "memtable_size must be 1 byte to 2 GiB"),
            (is_size(self.table_size), "table_size must be 1 byte to 2 GiB"),
            (self.sealed_max >= 1, "sealed_max must be at least 1"),
            ((64..=1 << 20).contains(&self.block_size), "block_size must be 64 B to 1 MiB"),
            (self.level_0_trigger >= 1, "level_0_trigger must be at least 1"),
            (has_headroom, "level_0_max must exceed twice level_0_trigger"),
            ((1..100).contains(&self.garbage_percent_max), "garbage_percent_max must be 1 to 99"),
            (is_rate, "compaction_rate is in bytes per second, and must be at least 1024"),
        ];

        match checks.iter().find(|(is_fine, _)| !is_fine) {
            Some((_, reason)) => Err(Error::InvalidOption { reason: (*reason).to_owned() }),
            None => Ok(()),
        }
    }

    /// Creates the block cache of one tree.
    pub(crate) fn block_cache(&self) -> Arc<BlockCache> {
        match &self.memory_budget {
            Some(budget) => BlockCache::sharing(budget.blocks()),
            None => BlockCache::new(self.block_cache_size),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_valid_and_a_low_level_0_limit_is_not() {
        Options::default().validate().unwrap();
        let options = Options { level_0_max: 4, ..Options::default() };
        assert!(matches!(options.validate(), Err(Error::InvalidOption { .. })));
    }
}
