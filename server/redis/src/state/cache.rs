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
//! A write is cached only if its key was in the cache or is being rewritten. Otherwise a bulk load
//! would evict the working set on every replica. A key is cached when it is read, or found by the
//! executor.
//!
//! Two generations bound the memory. New and recently used entries are in the young one. When that
//! reaches half of the limit, it replaces the old one. Large values are left to the engine's block
//! cache.

use std::borrow::Borrow;
use std::collections::{HashSet, VecDeque};
use std::hash::{BuildHasher, Hash, Hasher};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::encoding::head::Head;
use crate::encoding::key::hash_in;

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
const ENTRY_OVERHEAD: usize = 64;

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
    /// The maximum size in bytes of one generation of one shard.
    generation_len_max: AtomicUsize,
}

/// A pending write, which must be passed to [`Cache::finish_write`].
#[derive(Debug)]
#[must_use]
pub struct Write {
    /// The hash of the key.
    hash: u64,
    /// The entry to insert, if the write is to be cached.
    entry: Option<Entry>,
}

/// Builds hashers that reuse the hash stored in a data key.
#[derive(Clone, Debug, Default)]
struct FromKey;

/// The hasher that [`FromKey`] builds.
#[derive(Debug, Default)]
struct KeyHasher(u64);

impl BuildHasher for FromKey {
    type Hasher = KeyHasher;
    fn build_hasher(&self) -> KeyHasher {
        KeyHasher::default()
    }
}

impl Hasher for KeyHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = hash_in(bytes);
    }
    fn write_usize(&mut self, _: usize) {}
    fn finish(&self) -> u64 {
        self.0
    }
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
    /// Creates an entry from an encoded head in two parts, or from `None` for an absent key.
    /// Returns `None` if the entry would be too large.
    fn new(data_key: &[u8], value: Option<[&[u8]; 2]>) -> Option<Self> {
        let [first, second] = value.unwrap_or_default();
        let key_len = u32::try_from(data_key.len()).expect("the engine bounds keys");
        let parts =
            [&key_len.to_le_bytes()[..], &[u8::from(value.is_some())], data_key, first, second];
        let len = parts.iter().map(|part| part.len()).sum();
        if len > ENTRY_LEN_MAX {
            return None;
        }
        // Fill the `Arc` in place, because converting a `Vec` would allocate twice.
        let mut bytes: Arc<[u8]> = std::iter::repeat_n(0, len).collect();
        let room = Arc::get_mut(&mut bytes).expect("the entry is not shared yet");
        let mut at = 0;
        for part in parts {
            room[at..at + part.len()].copy_from_slice(part);
            at += part.len();
        }
        Some(Self(bytes))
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
        (self.0[4] != 0).then(|| Head::in_cache(self.0.clone(), self.value_start()))
    }

    /// Returns the approximate memory usage in bytes.
    fn len(&self) -> usize {
        self.0.len() + ENTRY_OVERHEAD
    }
}

impl Borrow<[u8]> for Entry {
    #[inline]
    fn borrow(&self) -> &[u8] {
        self.key()
    }
}

impl Hash for Entry {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.key().hash(state);
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl Eq for Entry {}

type Generation = HashSet<Entry, FromKey>;

#[derive(Debug, Default)]
struct Shard {
    young: Generation,
    old: Generation,
    /// The size of `young` in bytes.
    young_len: usize,
    /// The number of writes that have begun.
    writes: u64,
    /// The key hashes of the pending writes, oldest first.
    writing: VecDeque<u64>,
    hits: u64,
    misses: u64,
}

impl Shard {
    fn insert(&mut self, entry: Entry, generation_len_max: usize) {
        let len = entry.len();
        if len > generation_len_max {
            self.remove(entry.key());
            return;
        }
        if self.young_len + len > generation_len_max {
            self.old = std::mem::take(&mut self.young);
            self.young_len = 0;
        }
        self.old.remove(entry.key());
        if let Some(before) = self.young.replace(entry) {
            self.young_len -= before.len();
        }
        self.young_len += len;
    }

    /// Removes a key and returns whether it was cached.
    fn remove(&mut self, key: &[u8]) -> bool {
        let Some(before) = self.young.take(key) else { return self.old.remove(key) };
        self.young_len -= before.len();
        true
    }
}

impl Cache {
    /// Creates a cache that holds nothing until [`set_len_max`](Self::set_len_max) is called.
    pub fn new() -> Self {
        let shards = (0..SHARDS).map(|_| Mutex::default()).collect();
        Self { shards, generation_len_max: AtomicUsize::new(0) }
    }

    /// Sets the size limit in bytes. Lowering it empties the cache.
    pub fn set_len_max(&self, len_max: usize) {
        let len_max = len_max / SHARDS / 2;
        if self.generation_len_max.swap(len_max, Ordering::Relaxed) > len_max {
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
        let mut shard = self.shard(hash_in(data_key));
        if let Some(entry) = shard.young.get(data_key) {
            let value = entry.value();
            shard.hits += 1;
            return Found::Hit(value);
        }
        if let Some(entry) = shard.old.take(data_key) {
            let value = entry.value();
            shard.hits += 1;
            shard.insert(entry, self.generation_len_max.load(Ordering::Relaxed));
            return Found::Hit(value);
        }
        shard.misses += 1;
        let writes = shard.writing.is_empty().then_some(shard.writes);
        Found::Miss(Ticket { writes })
    }

    /// Inserts a head that was read after `ticket` was taken, unless it may be stale.
    pub fn fill(&self, data_key: &[u8], ticket: Ticket, value: Option<&Head>) {
        let value = value.map(|stored| [stored.encoded(), &[]]);
        let Some(entry) = Entry::new(data_key, value) else { return };
        let mut shard = self.shard(hash_in(data_key));
        if shard.writing.is_empty() && ticket.writes == Some(shard.writes) {
            let len_max = self.generation_len_max.load(Ordering::Relaxed);
            shard.insert(entry, len_max);
        }
    }

    /// Announces a write that is not visible yet. `value` is the encoded head in two parts, or
    /// `None` for a deletion.
    pub fn begin_write(&self, data_key: &[u8], value: Option<[&[u8]; 2]>) -> Write {
        let hash = hash_in(data_key);
        let mut shard = self.shard(hash);
        shard.writes += 1;
        let is_rewritten =
            shard.writing.iter().rev().take(COMPARED_MAX).any(|other| *other == hash);
        let is_known = shard.remove(data_key) || is_rewritten;
        shard.writing.push_back(hash);
        drop(shard);
        Write { hash, entry: is_known.then(|| Entry::new(data_key, value)).flatten() }
    }

    /// Completes a write that has become visible, and caches it unless another write to the key is
    /// pending.
    ///
    /// # Panics
    ///
    /// If writes are not finished in the order in which they began.
    pub fn finish_write(&self, Write { hash, entry }: Write) {
        let mut shard = self.shard(hash);
        assert_eq!(
            shard.writing.pop_front(),
            Some(hash),
            "writes are finished in the order in which they began"
        );
        let Some(entry) = entry else { return };
        if shard.writing.len() <= COMPARED_MAX && !shard.writing.contains(&hash) {
            let len_max = self.generation_len_max.load(Ordering::Relaxed);
            shard.insert(entry, len_max);
        }
    }

    /// Empties the cache and invalidates all tickets. Call this when a snapshot replaces the state.
    pub fn clear(&self) {
        for shard in &self.shards {
            let mut shard = lock(shard);
            shard.writes += 1;
            shard.young.clear();
            shard.old.clear();
            shard.young_len = 0;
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

impl Default for Cache {
    fn default() -> Self {
        Self::new()
    }
}

/// Locks a shard. Poisoning is ignored, because a shard is consistent after every step.
fn lock(mutex: &Mutex<Shard>) -> MutexGuard<'_, Shard> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
