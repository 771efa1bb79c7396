//! One memory budget for all the stores in a process.
//!
//! The limit is split in two halves, so that writes and reads cannot starve each other:
//!
//! ```text
//! |<----------- memtables ----------->|<-- reserved -->|<- block cache -->|
//! |  store 1  |  store 2  |  store 3  | WAL buffers,   | the rest, shared |
//! |           |           |           | table indexes  | by all stores    |
//! ```
//!
//! Each store sizes its memtables and WAL buffers from its own share. Stores therefore never wait
//! for each other, and a stalled store cannot take memory from the rest.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use crate::table::{MemoryReservation, SharedBlocks};

/// The smallest memtable that a budget imposes. Smaller ones would flush after every few writes.
const MEMTABLE_SIZE_MIN: usize = 64 << 10;

/// The WAL buffers of all stores together get `limit / 8`.
const WAL_DIVISOR: usize = 8;

/// A compaction keeps an 8-byte hash of each key in memory until it writes the table's Bloom
/// filter. These hashes may take:
///
/// ```text
/// max(limit / 32, (limit - 128 MiB) / 4)
/// ```
///
/// For example, that is 2 MiB of a limit of 64 MiB, and 224 MiB of a limit of 1 GiB.
const HASHES_DIVISOR: usize = 32;

/// The 128 MiB in the formula above. With a large budget, the second term is high enough that it
/// shortens only tables of tiny keys and values.
const SMALL_LIMIT: usize = 128 << 20;

/// The fewest keys per table that a budget imposes.
const TABLE_KEYS_MIN: u64 = 64 << 10;

/// A limit on the memory of one or more stores. Clones share the same budget.
///
/// The budget covers memtables, the block cache, the in-memory part of table indexes, and the
/// writes that wait in WAL buffers. It replaces
/// [`block_cache_size`](crate::Options::block_cache_size), and lowers
/// [`memtable_size`](crate::Options::memtable_size) and the size of the WAL's buffers as needed.
///
/// It does not cover the entry that is being applied, memtables that only an open view keeps alive,
/// the buffers of running flushes and compactions, or allocator overhead, so leave some headroom.
/// Table files are read through the kernel's page cache, which is not covered either and shrinks
/// when memory is needed. Each store may always use 64 KiB per memtable, and the WAL buffers for
/// two writes.
///
/// ```
/// use strandline_engine::{Engine, EngineOptions, MemoryBudget};
///
/// let budget = MemoryBudget::new(128 << 20);
/// let mut options = EngineOptions::default();
/// options.engine.memory_budget = Some(budget.clone());
/// # let dir = tempfile::tempdir()?;
/// let users = Engine::open(&dir.path().join("users"), options.clone())?;
/// let orders = Engine::open(&dir.path().join("orders"), options)?;
/// assert!(budget.usage().total() <= budget.limit());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct MemoryBudget(Arc<SharedBudget>);

struct SharedBudget {
    limit: AtomicUsize,
    /// The number of trees that use the budget.
    members: AtomicUsize,
    /// The bytes in the memtables of all stores that share the budget.
    memtables: Arc<AtomicUsize>,
    blocks: Arc<SharedBlocks>,
    /// The bytes that the WAL of each store may buffer.
    wal_share: Arc<AtomicUsize>,
    /// Charges the buffers of all WALs while any store is open. It is locked to change the shares.
    wal_memory: Mutex<Option<MemoryReservation>>,
}

/// The memory that is charged to a [`MemoryBudget`], in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemoryUsage {
    /// Active and sealed memtables.
    pub memtables: usize,
    /// Cached blocks.
    pub block_cache: usize,
    /// WAL buffers, table indexes and [reservations](MemoryBudget::reserve).
    pub reserved: usize,
}

impl MemoryUsage {
    /// Returns the sum of all parts.
    pub fn total(&self) -> usize {
        self.memtables + self.block_cache + self.reserved
    }
}

impl MemoryBudget {
    /// Creates a budget of `limit` bytes.
    pub fn new(limit: usize) -> Self {
        Self(Arc::new(SharedBudget {
            limit: AtomicUsize::new(limit),
            members: AtomicUsize::new(0),
            memtables: Arc::default(),
            blocks: SharedBlocks::new(limit / 2),
            wal_share: Arc::new(AtomicUsize::new(limit / WAL_DIVISOR)),
            wal_memory: Mutex::default(),
        }))
    }

    /// Returns the limit, in bytes.
    pub fn limit(&self) -> usize {
        self.0.limit.load(Ordering::Relaxed)
    }

    /// Changes the limit. The block cache shrinks at once, memtables as they are flushed, and
    /// WAL buffers as they are written. Filters and indexes stay until their tables are replaced.
    pub fn set_limit(&self, limit: usize) {
        self.0.limit.store(limit, Ordering::Relaxed);
        self.0.blocks.set_capacity(limit / 2);
        self.share_wal_memory();
    }

    /// Returns the memory in use.
    pub fn usage(&self) -> MemoryUsage {
        MemoryUsage {
            memtables: self.0.memtables.load(Ordering::Relaxed),
            block_cache: self.0.blocks.size(),
            reserved: self.0.blocks.reserved(),
        }
    }

    /// Charges `bytes` of the caller's own memory, such as a cache, until the result is dropped.
    /// The block cache shrinks to make room. This never fails, so the limit holds only while
    /// reservations stay below half of it.
    pub fn reserve(&self, bytes: usize) -> MemoryReservation {
        self.0.blocks.reserve(bytes)
    }

    /// Returns the bytes that each store may use for one kind of write buffer, such as that of its
    /// WAL: `limit / 8 / number of open stores`.
    pub fn buffer_share(&self) -> usize {
        self.0.wal_share.load(Ordering::Relaxed)
    }

    /// Returns the shared block cache.
    pub(crate) fn blocks(&self) -> Arc<SharedBlocks> {
        Arc::clone(&self.0.blocks)
    }

    /// Returns the bytes that the WAL of each store may buffer. They change as stores open and
    /// close.
    pub(crate) fn wal_share(&self) -> Arc<AtomicUsize> {
        Arc::clone(&self.0.wal_share)
    }

    /// Divides the memory for WAL buffers again, after the limit or the members have changed.
    fn share_wal_memory(&self) {
        let mut reservation = self.0.wal_memory.lock().unwrap_or_else(PoisonError::into_inner);
        let total = self.limit() / WAL_DIVISOR;
        let members = self.0.members.load(Ordering::Relaxed);
        self.0.wal_share.store(total / members.max(1), Ordering::Relaxed);

        // Release the old reservation first, or the two together would evict blocks.
        *reservation = None;
        *reservation = (members > 0).then(|| self.reserve(total));
    }

    /// Registers a tree, which reduces the memtable share of the others.
    pub(crate) fn join(&self) -> MemtableShare {
        self.0.members.fetch_add(1, Ordering::Relaxed);
        self.share_wal_memory();
        MemtableShare(self.clone())
    }
}

impl std::fmt::Debug for MemoryBudget {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("MemoryBudget").field("limit", &self.limit()).finish_non_exhaustive()
    }
}

/// One tree's share of the memory for memtables. Dropping it returns the share to the others.
pub(crate) struct MemtableShare(MemoryBudget);

impl MemtableShare {
    /// Returns the size of each memtable if the tree may have `count` of them.
    pub(crate) fn memtable_size(&self, count: usize) -> usize {
        let members = self.0.0.members.load(Ordering::Relaxed);
        (self.0.limit() / 2 / members / count).max(MEMTABLE_SIZE_MIN)
    }

    /// Returns the most keys in a table if `writers` tables are written at once. A table writer
    /// keeps the hash of each key, which for tiny pairs takes as much memory as the table takes on
    /// disk.
    ///
    /// The result is `memory for hashes / writers / 8 bytes`, rounded down to a power of two, and
    /// at least 65,536.
    pub(crate) fn table_keys_max(&self, writers: usize) -> u64 {
        let limit = self.0.limit();
        let memory = (limit / HASHES_DIVISOR).max(limit.saturating_sub(SMALL_LIMIT) / 4);
        let hashes = memory / writers / size_of::<u64>();
        // The vector of hashes grows by doubling, so any other number would leave part of it
        // unused.
        1 << (hashes as u64).max(TABLE_KEYS_MIN).ilog2()
    }

    /// Returns the counter to which memtables add their size.
    pub(crate) fn counter(&self) -> Arc<AtomicUsize> {
        Arc::clone(&self.0.0.memtables)
    }
}

impl Drop for MemtableShare {
    fn drop(&mut self) {
        self.0.0.members.fetch_sub(1, Ordering::Relaxed);
        self.0.share_wal_memory();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_small_budget_makes_tables_small() {
        let keys_max = |limit| MemoryBudget::new(limit).join().table_keys_max(8);
        assert_eq!([32 << 20, 256 << 20, 1 << 30].map(keys_max), [64 << 10, 512 << 10, 2 << 20]);
    }
}
