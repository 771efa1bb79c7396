//! A cache of recently read or written heads, by data key. It reduces most single-key reads, and
//! most lookups before a write, to one hash table lookup.
//!
//! A cached head is always the one that the newest visible entry wrote. Three rules ensure this:
//!
//! - Before an entry becomes visible, the machine removes its keys from the cache and marks their
//!   shards as being written ([`Cache::begin_write`]).
//! - When the entry is visible, and before it is acknowledged, the machine inserts the new heads
//!   and removes the marks ([`Cache::finish_write`]). It skips a key that a later pending entry
//!   also writes, because readers may already have seen the later value.
//! - On a miss, a reader takes a [`Ticket`] before it reads the store. Its result is inserted only
//!   if no write to the shard was pending or has begun since.
//!
//! A reader therefore cannot insert a stale value, and no client sees a value followed by an older
//! one.
//!
//! A write is cached if its key was in the cache or is being rewritten. The write of any other key
//! only takes free room, because a bulk load would otherwise evict the working set on every
//! replica. A key is also cached when it is read, or found by the executor.
//!
//! The CLOCK algorithm bounds the memory: a hit marks an entry, and a hand clears marks until it
//! finds an entry without one. Large values are left to the engine's block cache.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use hashbrown::HashTable;
use strandline_engine::Value;

use super::rows::{concat, copy_parts};
use crate::clients::lock;
use crate::encoding::head::Head;
use crate::encoding::key;

/// The hand advances by this many buckets, which is odd so that it visits all of them. Evicting
/// neighbours would leave the rest of the table overfull.
const HAND_STEP: usize = 0x9E37_79B1;
/// The number of independently locked shards. It keeps contention between the apply thread and the
/// readers low.
const SHARDS: usize = 64;
/// The maximum size of an entry in bytes. Copying a larger one costs more than reading it from the
/// store.
const ENTRY_LEN_MAX: usize = 8 << 10;
/// With more pending writes in a shard, a finished write is not cached, because searching them for
/// a later write to the same key would be slow. Only commands with thousands of keys reach this.
const COMPARED_MAX: usize = 64;
/// An estimate of the memory that an entry needs besides its bytes.
const ENTRY_OVERHEAD: usize = 80;

/// The permission to insert the result of a read after a miss.
#[derive(Clone, Copy, Debug)]
pub struct Ticket {
    /// The shard's write count at the time of the miss, or `None` if a write was pending.
    writes: Option<u64>,
}

/// The result of a lookup.
#[derive(Debug)]
pub enum Found {
    /// The newest head, or `None` if the key is known to be absent.
    Hit(Option<Head>),
    /// The key is not cached.
    Miss(Ticket),
}

/// A sharded, size-limited cache of heads that is consistent with the applied log.
#[derive(Debug)]
pub struct Cache {
    shards: Vec<Mutex<Shard>>,
    /// The maximum size in bytes of one shard.
    shard_len_max: AtomicUsize,
}

/// A pending write, which must be passed to [`Cache::finish_write`].
#[derive(Debug)]
#[must_use]
pub struct Write {
    /// The hash of the key.
    hash: u64,
    /// The entry to insert, if the write is to be cached.
    entry: Option<Entry>,
    /// Whether the key is in use, so that its entry may evict others.
    is_known: bool,
}

/// Returns the hash by which the cache finds a key. No two entries have the same.
fn hash_in(data_key: &[u8]) -> u64 {
    key::hash_in(data_key) ^ u64::from(key::epoch_of(data_key)).wrapping_mul(0x9E37_79B9_7F4A_7C15)
}

/// A key and its head in one allocation, so that a hit touches few cache lines.
///
/// ```text
/// 0         4        5
/// +---------+--------+----------+---------------+
/// | key len | exists | data key | stored value  |
/// +---------+--------+----------+---------------+
/// ```
#[derive(Clone, Debug)]
struct Entry(Arc<[u8]>);

/// The offset of the key in an entry.
const KEY_START: usize = 5;

impl Entry {
    /// Creates an entry from an encoded head, or from `None` for an absent key. It reuses the memory
    /// of `old` if that has the same size and no reader. Returns `None` if the entry would be too
    /// large.
    fn new(data_key: &[u8], value: Option<&[u8]>, mut old: Option<Self>) -> Option<Self> {
        let [a, b, c, d] =
            u32::try_from(data_key.len()).expect("the engine bounds keys").to_le_bytes();
        let header = [a, b, c, d, value.is_some().into()];
        let parts = [&header, data_key, value.unwrap_or_default()];
        let len = parts.iter().map(|part| part.len()).sum();

        let fitting = old.as_mut().filter(|old| old.0.len() == len);
        if let Some(bytes) = fitting.and_then(|old| Arc::get_mut(&mut old.0)) {
            copy_parts(parts, bytes);
            return old;
        }
        (len <= ENTRY_LEN_MAX).then(|| Self(concat(parts)))
    }

    #[inline]
    fn value_start(&self) -> usize {
        let key_len = u32::from_le_bytes([self.0[0], self.0[1], self.0[2], self.0[3]]);
        KEY_START + usize::try_from(key_len).expect("u32 fits")
    }

    #[inline]
    fn key(&self) -> &[u8] {
        &self.0[KEY_START..self.value_start()]
    }

    fn value(&self) -> Option<Head> {
        let value = (self.0[4] != 0).then(|| Value::tail_of(self.0.clone(), self.value_start()))?;
        Some(Head::decode(value).expect("the cache holds only valid heads"))
    }

    /// Returns the approximate memory usage in bytes.
    fn len(&self) -> usize {
        self.0.len() + ENTRY_OVERHEAD
    }
}

/// An entry in the table. With its hash at hand, only a hit has to read the entry.
#[derive(Debug)]
struct Slot {
    hash: u64,
    entry: Entry,
    /// Whether it was used since the hand last passed.
    is_marked: bool,
}

#[derive(Debug, Default)]
struct Shard {
    slots: HashTable<Slot>,
    /// The size of the entries in bytes.
    len: usize,
    /// The bucket that the last eviction examined.
    hand: usize,
    /// The number of writes that have begun.
    writes: u64,
    /// The key hashes of the pending writes, oldest first.
    writing: VecDeque<u64>,
    hits: u64,
    misses: u64,
}

impl Shard {
    fn insert(&mut self, slot: Slot, len_max: usize) {
        self.remove(slot.hash);
        let Some(others_len_max) = len_max.checked_sub(slot.entry.len()) else { return };
        while self.len > others_len_max {
            self.advance_hand();
        }

        self.len += slot.entry.len();
        self.slots.insert_unique(slot.hash, slot, |slot| slot.hash);
    }

    /// Clears the mark of the next entry, or evicts it if it has none.
    fn advance_hand(&mut self) {
        // After large entries have replaced many small ones, the hand would mostly find nothing.
        if self.slots.len() < self.slots.num_buckets() / 16 {
            self.slots.shrink_to_fit(|slot| slot.hash);
        }

        self.hand = self.hand.wrapping_add(HAND_STEP) % self.slots.num_buckets();
        if let Ok(mut slot) = self.slots.get_bucket_entry(self.hand)
            && !std::mem::take(&mut slot.get_mut().is_marked)
        {
            self.len -= slot.remove().0.entry.len();
        }
    }

    /// Removes and returns the entry with this hash.
    fn remove(&mut self, hash: u64) -> Option<Entry> {
        let (slot, _) = self.slots.find_entry(hash, |slot| slot.hash == hash).ok()?.remove();
        self.len -= slot.entry.len();
        Some(slot.entry)
    }
}

impl Default for Cache {
    /// Creates a cache that holds nothing until [`set_len_max`](Self::set_len_max) is called.
    fn default() -> Self {
        let shards = (0..SHARDS).map(|_| Mutex::default()).collect();
        Self { shards, shard_len_max: AtomicUsize::new(0) }
    }
}

impl Cache {
    /// Sets the size limit in bytes. Lowering it empties the cache.
    pub fn set_len_max(&self, len_max: usize) {
        let len_max = len_max / SHARDS;
        if self.shard_len_max.swap(len_max, Ordering::Relaxed) > len_max {
            self.clear();
        }
    }

    fn shard(&self, hash: u64) -> MutexGuard<'_, Shard> {
        // Use bits that the hash table inside the shard does not depend on.
        let index = usize::try_from(hash >> 32).unwrap_or(0) % SHARDS;
        lock(&self.shards[index])
    }

    /// Looks up a data key.
    pub fn find(&self, data_key: &[u8]) -> Found {
        let hash = hash_in(data_key);
        let mut shard = self.shard(hash);
        let is_it = |slot: &Slot| slot.hash == hash && slot.entry.key() == data_key;
        if let Some(slot) = shard.slots.find_mut(hash, is_it) {
            slot.is_marked = true;
            let value = slot.entry.value();
            shard.hits += 1;
            return Found::Hit(value);
        }

        shard.misses += 1;
        let writes = shard.writing.is_empty().then_some(shard.writes);
        Found::Miss(Ticket { writes })
    }

    /// Returns whether a read of this key needs no row besides its cached head. This does not count
    /// as a use.
    pub fn has_whole_value(&self, data_key: &[u8]) -> bool {
        let hash = hash_in(data_key);
        let shard = self.shard(hash);
        let slot = shard.slots.find(hash, |slot| slot.hash == hash && slot.entry.key() == data_key);
        slot.is_some_and(|slot| slot.entry.value().is_none_or(|head| head.elements_id().is_none()))
    }

    /// Inserts a head that was read after `ticket` was taken, unless it may be stale.
    pub fn fill(&self, data_key: &[u8], ticket: Ticket, value: Option<&Head>) {
        let Some(writes) = ticket.writes else { return };
        let Some(entry) = Entry::new(data_key, value.map(Head::encoded), None) else { return };
        let hash = hash_in(data_key);
        let mut shard = self.shard(hash);
        if shard.writing.is_empty() && writes == shard.writes {
            let len_max = self.shard_len_max.load(Ordering::Relaxed);
            shard.insert(Slot { hash, entry, is_marked: false }, len_max);
        }
    }

    /// Announces a write that is not visible yet. `value` is the encoded head, or `None` for a
    /// deletion.
    pub fn begin_write(&self, data_key: &[u8], value: Option<&[u8]>) -> Write {
        let hash = hash_in(data_key);
        let mut shard = self.shard(hash);
        shard.writes += 1;
        let old = shard.remove(hash);
        let is_known = old.is_some()
            || shard.writing.iter().rev().take(COMPARED_MAX).any(|other| *other == hash);
        shard.writing.push_back(hash);
        let room = self.shard_len_max.load(Ordering::Relaxed).saturating_sub(shard.len);
        drop(shard);

        let is_wanted = is_known || value.is_some_and(|value| value.len() + ENTRY_OVERHEAD < room);
        let entry = is_wanted.then(|| Entry::new(data_key, value, old)).flatten();
        Write { hash, entry, is_known }
    }

    /// Completes a write that has become visible, and caches it unless another write to the key is
    /// pending.
    ///
    /// # Panics
    ///
    /// If writes are not finished in the order in which they began.
    pub fn finish_write(&self, Write { hash, entry, is_known }: Write) {
        let mut shard = self.shard(hash);
        assert_eq!(
            shard.writing.pop_front(),
            Some(hash),
            "writes are finished in the order in which they began"
        );
        let Some(entry) = entry else { return };
        let len_max = self.shard_len_max.load(Ordering::Relaxed);
        let may_stay = is_known || shard.len + entry.len() <= len_max;
        if may_stay && shard.writing.len() <= COMPARED_MAX && !shard.writing.contains(&hash) {
            shard.insert(Slot { hash, entry, is_marked: is_known }, len_max);
        }
    }

    /// Empties the cache and invalidates all tickets. Call this when a snapshot replaces the state.
    pub fn clear(&self) {
        for shard in &self.shards {
            let mut shard = lock(shard);
            shard.writes += 1;
            shard.slots = HashTable::new();
            shard.len = 0;
        }
    }

    /// Returns the numbers of hits and misses.
    pub fn hits_and_misses(&self) -> (u64, u64) {
        self.shards.iter().fold((0, 0), |(hits, misses), shard| {
            let shard = lock(shard);
            (hits + shard.hits, misses + shard.misses)
        })
    }
}

#[cfg(test)]
mod tests;
