//! The block cache: a bounded cache of verified, decompressed blocks and pieces of metadata.
//!
//! The cache is split into shards, each with its own lock and an equal part of the capacity. A
//! shard evicts with the CLOCK algorithm: a hit marks the block, and the hand clears marks until it
//! finds an unmarked block. A hit therefore needs only a shared lock. New blocks start unmarked, so
//! a large scan mostly evicts its own blocks.
//!
//! A shard has room for only a few large blocks, so chance would overfill some shards of a cache
//! that is mostly empty. For such a block, a shard may therefore *borrow* the free capacity of the
//! others. It is cut back to its own part when the cache as a whole is full.
//!
//! Each [priority](CachePriority) has a clock of its own in every shard. A block is evicted from
//! the lowest priority that holds more than an eighth of the shard, so that no keyspace is left
//! without any cache.
//!
//! A block's key is an owner number and its number. A table gets a new owner number each time it is
//! opened, because table numbers are not unique across restores or across stores that share the
//! cache.
//!
//! Other memory can be *reserved* out of the same capacity, which leaves less for blocks. Filters
//! and indexes that stay in memory are *pinned*: they hold such a reservation, within a `Quota`.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::atomic::{AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};

use crossbeam_utils::CachePadded;

use super::corruption_log::CorruptionLog;
use super::{CachePriority, Tuning};
use crate::stats::ReadCounters;
use crate::types::requests::Requests;

/// The maximum number of shards, well above the usual number of concurrent readers.
const SHARDS_MAX: usize = 64;

/// The minimum size of a shard, so that unusually large blocks still fit.
const SHARD_SIZE_MIN: usize = 512 << 10;

/// A block is large if a shard has room for fewer than this many.
const LARGE_BLOCKS_PER_SHARD: usize = 32;

/// The memory charged per block besides its bytes: the slot, the map entry and allocation headers.
const ENTRY_OVERHEAD: usize = 128;

/// The smallest size of `Quota::Summaries`. Without it, a tiny cache would force the largest pages
/// and partitions on every table, and so make each read of metadata long.
const SUMMARIES_QUOTA_MIN: usize = 64 << 10;

/// Eviction spares a priority whose blocks take no more than `shard size / 8`.
const QUOTA_DIVISOR: usize = 8;

/// The owner number of a table and the number of a block in it.
type Key = (u64, u64);

/// One tree's access to a block cache, with its readers' statistics and the corruption that they
/// have found.
#[derive(Debug)]
pub(crate) struct BlockCache {
    pub(crate) blocks: Arc<SharedBlocks>,
    pub(crate) reads: ReadCounters,
    /// The reads that have missed the cache, and wait for the disk.
    pub(crate) disk_reads: Requests,
    pub(crate) corruption_log: CorruptionLog,
    /// Decides the priorities of blocks, if the tree has options for single keyspaces.
    pub(crate) tuning: OnceLock<Arc<Tuning>>,
}

impl BlockCache {
    /// Creates a private cache of at most `capacity` bytes. With 0 it keeps nothing.
    pub(crate) fn new(capacity: usize) -> Arc<Self> {
        Self::sharing(SharedBlocks::new(capacity))
    }

    /// Uses a cache that other trees may use too.
    pub(crate) fn sharing(blocks: Arc<SharedBlocks>) -> Arc<Self> {
        let reads = ReadCounters::default();
        Arc::new(Self {
            blocks,
            reads,
            disk_reads: Requests::default(),
            corruption_log: CorruptionLog::default(),
            tuning: OnceLock::new(),
        })
    }
}

/// A bounded cache of decompressed blocks.
#[derive(Debug)]
pub(crate) struct SharedBlocks {
    shards: Box<[RwLock<Shard>]>,
    /// The total size of all shards, in bytes.
    size: CachePadded<AtomicUsize>,
    /// The next owner number.
    owner_next: AtomicU64,
    /// The limit on blocks and reservations together, in bytes.
    capacity: AtomicUsize,
    /// The total of all reservations, in bytes.
    reserved: AtomicUsize,
    /// The part of `reserved` that is [`Pinned`] in each [`Quota`].
    pinned: [AtomicUsize; 3],
}

/// A part of the capacity for one kind of [metadata](super::metadata). Blocks use what is free.
///
/// A *summary* is the little that a table always keeps in memory in order to find and verify pieces
/// of its filter and index.
#[derive(Clone, Copy, Debug)]
pub(super) enum Quota {
    Indexes,
    Filters,
    Summaries,
}

/// The reservation for table metadata that stays in memory.
#[derive(Debug)]
pub(super) struct Pinned(MemoryReservation, Quota);

impl Drop for Pinned {
    fn drop(&mut self) {
        self.0.blocks.pinned[self.1 as usize].fetch_sub(self.0.bytes, Ordering::Relaxed);
    }
}

/// Memory that is charged to a [`MemoryBudget`](crate::MemoryBudget) until this is dropped.
#[must_use = "dropping a reservation releases it"]
pub struct MemoryReservation {
    blocks: Arc<SharedBlocks>,
    bytes: usize,
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.blocks.reserved.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl std::fmt::Debug for MemoryReservation {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_tuple("MemoryReservation").field(&self.bytes).finish()
    }
}

/// The alignment keeps the locks of different shards in different CPU cache lines.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Shard {
    /// Invariant: each entry's key is in the slot that the entry names, and in no other.
    entries: Entries,
    /// One for each priority, lowest first.
    clocks: [Clock; 3],
}

/// The blocks are in the map itself, which saves each hit a miss of the CPU cache.
type Entries = HashMap<Key, Entry, BuildHasherDefault<KeyHasher>>;

#[derive(Debug, Default)]
struct Clock {
    slots: Vec<Option<Key>>,
    /// Invariant: lists exactly the empty slots.
    free: Vec<usize>,
    /// The slot that the next eviction examines first.
    hand: usize,
    /// Invariant: the total charge of the entries in its slots.
    size: usize,
}

#[derive(Debug)]
struct Entry {
    block: Arc<Vec<u8>>,
    /// The clock that has the entry's slot, and the place of that slot.
    priority: CachePriority,
    place: u32,
    /// A [`Usage`].
    usage: AtomicU8,
}

/// How a cached block has been used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Usage {
    /// It was loaded for a [`Miss`](super::Miss), and the read that missed has not been repeated
    /// yet. That repeated read does not count as a hit, and does not mark the block.
    Awaited,
    /// It has not been read since it was added, or since the hand last passed.
    Unmarked,
    /// It has been read since then.
    Marked,
}

impl Entry {
    fn charge(&self) -> usize {
        self.block.capacity() + ENTRY_OVERHEAD
    }
}

impl SharedBlocks {
    /// Creates a cache of at most `capacity` bytes.
    pub(crate) fn new(capacity: usize) -> Arc<Self> {
        let shards = (capacity / SHARD_SIZE_MIN).clamp(1, SHARDS_MAX);
        Arc::new(Self {
            shards: (0..shards).map(|_| RwLock::default()).collect(),
            size: CachePadded::default(),
            owner_next: AtomicU64::new(0),
            capacity: AtomicUsize::new(capacity),
            reserved: AtomicUsize::new(0),
            pinned: Default::default(),
        })
    }

    /// Changes the capacity, evicting blocks if necessary.
    pub(crate) fn set_capacity(&self, capacity: usize) {
        self.capacity.store(capacity, Ordering::Relaxed);
        self.evict_excess();
    }

    /// Takes `bytes` of the capacity for another use, evicting blocks if necessary.
    pub(crate) fn reserve(self: &Arc<Self>, bytes: usize) -> MemoryReservation {
        self.reserved.fetch_add(bytes, Ordering::Relaxed);
        self.evict_excess();
        MemoryReservation { blocks: Arc::clone(self), bytes }
    }

    /// Reserves `bytes` for table metadata, unless its quota of the capacity is used up.
    pub(super) fn pin(self: &Arc<Self>, quota: Quota, bytes: usize) -> Option<Pinned> {
        let limit = self.limit_of(quota);
        let grow = |pinned: usize| pinned.checked_add(bytes).filter(|total| *total <= limit);
        let pinned = &self.pinned[quota as usize];
        pinned.try_update(Ordering::Relaxed, Ordering::Relaxed, grow).ok()?;
        Some(Pinned(self.reserve(bytes), quota))
    }

    /// Reserves `bytes` for table metadata, even beyond its quota.
    pub(super) fn pin_anyway(self: &Arc<Self>, quota: Quota, bytes: usize) -> Pinned {
        self.pinned[quota as usize].fetch_add(bytes, Ordering::Relaxed);
        Pinned(self.reserve(bytes), quota)
    }

    /// Returns whether three quarters of a quota would be free after pinning `bytes`.
    pub(super) fn has_plenty(&self, quota: Quota, bytes: usize) -> bool {
        self.pinned[quota as usize].load(Ordering::Relaxed) + bytes <= self.limit_of(quota) / 4
    }

    /// Returns `size of the quota / its free bytes`. That is 1 while more than half is free, 4 when
    /// a quarter is free, and `usize::MAX` when nothing is.
    pub(super) fn scarcity(&self, quota: Quota) -> usize {
        let limit = self.limit_of(quota);
        let free = limit.saturating_sub(self.pinned[quota as usize].load(Ordering::Relaxed));
        limit.checked_div(free).unwrap_or(usize::MAX)
    }

    /// Returns the size of a quota. The three quotas take 9/16 of the capacity. Under a memory
    /// budget, WAL buffers take another 4/16, which leaves at least 3/16 for blocks.
    fn limit_of(&self, quota: Quota) -> usize {
        let sixteenth = self.capacity.load(Ordering::Relaxed) / 16;
        match quota {
            Quota::Indexes => 4 * sixteenth,
            Quota::Filters => 3 * sixteenth,
            Quota::Summaries => SUMMARIES_QUOTA_MIN.max(2 * sixteenth),
        }
    }

    /// Returns the total of all reservations, in bytes.
    pub(crate) fn reserved(&self) -> usize {
        self.reserved.load(Ordering::Relaxed)
    }

    /// Returns the capacity that is left for blocks.
    fn size_max(&self) -> usize {
        self.capacity.load(Ordering::Relaxed).saturating_sub(self.reserved())
    }

    fn shard_capacity(&self) -> usize {
        self.size_max() / self.shards.len()
    }

    /// Cuts shards back to their parts of the capacity, until all blocks fit.
    fn evict_excess(&self) {
        for shard in self.shards.iter().take_while(|_| self.size() > self.size_max()) {
            self.change(shard, |shard| shard.shrink_to(self.shard_capacity()));
        }
    }

    /// Locks `shard` for a change, and keeps the total size up to date.
    fn change(&self, shard: &RwLock<Shard>, change: impl FnOnce(&mut Shard)) {
        let mut shard = shard.write().unwrap_or_else(PoisonError::into_inner);
        let before = shard.size();
        change(&mut shard);
        self.size.fetch_add(shard.size().wrapping_sub(before), Ordering::Relaxed);
    }

    /// Returns the bytes in use.
    pub(crate) fn size(&self) -> usize {
        self.size.load(Ordering::Relaxed)
    }

    /// Allocates an owner number for a newly opened table.
    pub(super) fn owner(&self) -> u64 {
        self.owner_next.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns a block if it is cached.
    pub(super) fn get(&self, key: Key) -> Option<Arc<Vec<u8>>> {
        self.read(key, Arc::clone).map(|(block, _)| block)
    }

    /// Passes a block to `read` if it is cached. Returns the result, and whether this was a hit.
    /// The shard is locked meanwhile, so `read` must be short and must not use the cache.
    pub(super) fn read<T>(
        &self,
        key: Key,
        read: impl FnOnce(&Arc<Vec<u8>>) -> T,
    ) -> Option<(T, bool)> {
        let shard = self.shard(key).read().unwrap_or_else(PoisonError::into_inner);
        let entry = shard.entries.get(&key)?;
        let usage = entry.usage.load(Ordering::Relaxed);
        let is_hit = usage != Usage::Awaited as u8;

        // Skipping the redundant store keeps a hot block's cache line shared between cores.
        if usage != Usage::Marked as u8 {
            let next = if is_hit { Usage::Marked } else { Usage::Unmarked };
            entry.usage.store(next as u8, Ordering::Relaxed);
        }
        Some((read(&entry.block), is_hit))
    }

    /// Adds a block, evicting others if necessary. A block that is larger than a shard is cached
    /// only if the others have the room.
    pub(super) fn insert(
        &self,
        key: Key,
        block: &Arc<Vec<u8>>,
        usage: Usage,
        priority: CachePriority,
    ) {
        let usage = AtomicU8::new(usage as u8);
        let entry = Entry { block: Arc::clone(block), priority, place: 0, usage };
        self.change(self.shard(key), |shard| {
            let own = self.shard_capacity();
            let may_borrow = entry.charge() > own / LARGE_BLOCKS_PER_SHARD || shard.size() > own;
            let free = if may_borrow { self.size_max().saturating_sub(self.size()) } else { 0 };
            shard.insert(key, entry, own.max(shard.size() + free));
        });
        self.evict_excess();
    }

    /// Removes a block if it is cached.
    pub(super) fn remove(&self, key: Key) {
        self.change(self.shard(key), |shard| shard.remove(key));
    }

    fn shard(&self, key: Key) -> &RwLock<Shard> {
        let mut hasher = KeyHasher::default();
        std::hash::Hash::hash(&key, &mut hasher);
        let shards = u64::try_from(self.shards.len()).expect("at most SHARDS_MAX");
        // The hash map uses the lowest bits and the top seven, so take bits in between.
        let shard = (hasher.finish() >> 32) % shards;
        &self.shards[usize::try_from(shard).expect("less than SHARDS_MAX")]
    }
}

impl Shard {
    fn size(&self) -> usize {
        self.clocks.iter().map(|clock| clock.size).sum()
    }

    fn shrink_to(&mut self, size_max: usize) {
        while self.size() > size_max {
            let quota = self.size() / QUOTA_DIVISOR;
            let clock = self.clocks.iter_mut().find(|clock| clock.size > quota);
            let victim = clock.expect("one of three has more than an eighth").victim(&self.entries);
            self.remove(victim);
        }
    }

    fn insert(&mut self, key: Key, mut entry: Entry, size_max: usize) {
        // Another reader may have inserted the same block first.
        if entry.charge() > size_max || self.entries.contains_key(&key) {
            return;
        }
        self.shrink_to(size_max - entry.charge());

        let place = self.clocks[entry.priority as usize].add(key, entry.charge());
        entry.place = u32::try_from(place).expect("a shard has few slots");
        self.entries.insert(key, entry);
    }

    fn remove(&mut self, key: Key) {
        let Some(entry) = self.entries.remove(&key) else { return };
        let clock = &mut self.clocks[entry.priority as usize];
        let place = entry.place as usize;
        assert_eq!(clock.slots[place].take(), Some(key), "an entry names its slot");
        clock.free.push(place);
        clock.size -= entry.charge();
    }
}

impl Clock {
    /// Returns the place of the new slot.
    fn add(&mut self, key: Key, charge: usize) -> usize {
        let place = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        assert!(self.slots[place].is_none(), "a free slot is empty");
        self.size += charge;
        self.slots[place] = Some(key);
        place
    }

    /// Finds the first unmarked block from the hand on. This takes at most two rounds, because the
    /// first clears all marks and the lock is exclusive.
    fn victim(&mut self, entries: &Entries) -> Key {
        assert!(self.size > 0, "there is a block to drop");
        loop {
            let place = self.hand % self.slots.len();
            self.hand = place + 1;
            let Some(key) = self.slots[place] else { continue };
            let usage = &entries[&key].usage;
            if usage.swap(Usage::Unmarked as u8, Ordering::Relaxed) != Usage::Marked as u8 {
                return key;
            }
        }
    }
}

/// A fast hasher for cache keys. Clients cannot choose the keys, so it need not resist collision
/// attacks.
#[derive(Clone, Copy, Debug, Default)]
struct KeyHasher(u64);

impl Hasher for KeyHasher {
    fn write(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            self.write_u64(u64::from(byte));
        }
    }

    fn write_u64(&mut self, number: u64) {
        let mixed = (self.0.rotate_left(29) ^ number).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        self.0 = mixed ^ (mixed >> 32);
    }

    fn finish(&self) -> u64 {
        self.0.wrapping_mul(0xD1B5_4A32_D192_ED03)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(len: usize) -> Arc<Vec<u8>> {
        Arc::new(vec![0; len])
    }

    #[test]
    fn size_never_exceeds_the_capacity() {
        for capacity in [0, 1_000, 600_000, 2 << 20] {
            let cache = SharedBlocks::new(capacity);
            for round in 0..2_000_u64 {
                let len = usize::try_from(round * 7919 % 5_000).unwrap();
                cache.insert(
                    (round % 7, round),
                    &block(len),
                    Usage::Unmarked,
                    CachePriority::Normal,
                );
                cache.get((round % 7, round.saturating_sub(3)));
                assert!(cache.size() <= capacity);
            }
            cache.insert((9, 9), &block(capacity + 1), Usage::Unmarked, CachePriority::Normal);
            assert!(cache.get((9, 9)).is_none(), "the block exceeds the cache's capacity");
            assert!(cache.size() <= capacity);
        }
    }

    #[test]
    fn large_blocks_use_the_room_of_other_shards_until_those_need_it() {
        let capacity = 16 * SHARD_SIZE_MIN;
        let cache = SharedBlocks::new(capacity);
        let insert =
            |key, len| cache.insert(key, &block(len), Usage::Unmarked, CachePriority::Normal);
        for number in 0..24 {
            insert((1, number), 300_000);
        }
        assert!((0..24).all(|number| cache.get((1, number)).is_some()));

        for number in 0..4_000 {
            insert((2, number), 4_000);
            assert!(cache.size() <= capacity);
        }
        let sizes: Vec<_> = cache.shards.iter().map(|shard| shard.read().unwrap().size()).collect();
        assert!(sizes.iter().all(|size| *size <= SHARD_SIZE_MIN), "{sizes:?}");
        assert_eq!(sizes.iter().sum::<usize>(), cache.size());
    }

    #[test]
    fn hot_blocks_stay_and_cold_blocks_are_evicted() {
        let cache = SharedBlocks::new(100_000);
        cache.insert((1, 0), &block(1_000), Usage::Unmarked, CachePriority::Normal);
        for offset in 1..1_000 {
            cache.insert((1, offset), &block(1_000), Usage::Unmarked, CachePriority::Normal);
            assert!(cache.get((1, 0)).is_some(), "the hot block stays cached");
        }
        assert!(cache.get((1, 1)).is_none(), "the block that was read once is evicted");
        assert!(cache.get((2, 0)).is_none(), "another owner's block is not returned");
    }

    #[test]
    fn a_lower_priority_makes_room_but_keeps_a_share() {
        use CachePriority::{High, Low, Normal};

        let cache = SharedBlocks::new(100 * (1_000 + ENTRY_OVERHEAD));
        for (owner, priority) in (0..).zip([High, Normal, Low]) {
            for n in 0..500 {
                cache.insert((owner, n), &block(1_000), Usage::Unmarked, priority);
            }
        }
        let kept = |owner| (0..500).filter(|n| cache.get((owner, *n)).is_some()).count();
        // Of 100 blocks, each lower priority keeps about an eighth, and the highest has the rest.
        assert_eq!([0, 1, 2].map(kept), [75, 12, 13]);
    }
}
