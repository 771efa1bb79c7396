//! Values that were read or written lately, by data key: so that most reads of one key, and most
//! looks at what a write replaces, cost one look into a hash table.
//!
//! What is found here is exactly what the newest applied entry left. Three rules make it so:
//!
//! - Before an entry becomes visible, the machine takes the keys that it writes out of the cache and
//!   marks their shard as *being written* ([`Cache::begin_write`]).
//! - When the entry is visible the machine may put in what it wrote, and takes the mark away
//!   ([`Cache::finish_write`]), before anybody is told that the entry is applied. What a later entry of the same
//!   run replaces is left out: readers may have seen the later one.
//! - A reader that finds nothing takes a [`Ticket`] before it reads the store, and what it read is
//!   put in only if no write of the shard has begun in between, and none was under way.
//!
//! So a reader cannot put in what it read before a write after that write, and nobody sees a value,
//! and later an older one.
//!
//! A write is put in only if its key was known, here or in the store: filling a store would push out all that is in use, and
//! every replica would pay for what few of them are asked for. A new key comes in when it is read, or written again.
//!
//! Memory is bounded by two generations: new and used entries live in the younger one; when that
//! has grown to half the bound it becomes the older one, and what is still in the one before is
//! forgotten. Large values are left to the store's own cache of blocks.

use std::borrow::Borrow;
use std::collections::{HashSet, VecDeque};
use std::hash::{BuildHasher, Hash, Hasher};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::encoding::head::Head;
use crate::encoding::key::hash_in;

/// How many parts with a lock of their own there are. The writing thread and a few reading threads
/// seldom meet in one.
const SHARDS: usize = 64;
/// The largest entry that is kept here, in bytes: copying a larger one costs more than finding it.
const ENTRY_LEN_MAX: usize = 8 << 10;
/// With more writes of a shard under way none of them is looked for among the others, and what was written is not
/// put in: only commands that write thousands of keys have so many.
const COMPARED_MAX: usize = 64;
/// What an entry takes beyond its own bytes, roughly.
const ENTRY_OVERHEAD: usize = 64;

/// Allows what was read to be put in.
#[derive(Clone, Copy, Debug)]
pub struct Ticket {
    /// How many writes of the shard had begun; none if one was under way.
    writes: Option<u64>,
}

/// What the cache knows of a key.
#[derive(Debug)]
pub enum Found {
    /// The newest value, or that there is none.
    Hit(Option<Head>),
    /// Nothing.
    Miss(Ticket),
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Cache {
    shards: Vec<Mutex<Shard>>,
    /// The most bytes of one generation of one shard.
    generation_len_max: AtomicUsize,
}

/// A write that has begun, to be [finished](Cache::finish_write).
#[derive(Debug)]
#[must_use]
pub struct Write {
    /// That of its key.
    hash: u64,
    /// What is to be put in, if anything is.
    entry: Option<Entry>,
}

impl Write {
    /// Records that the write was rolled back. It must still be finished, but then caches nothing.
    pub fn cancel(&mut self) {
        self.entry = None;
    }
}

/// Takes the hash that is in a data key already.
#[derive(Clone, Debug, Default)]
struct FromKey;

/// See [`FromKey`].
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

/// A key and what it has, in one piece of memory: whoever finds it has touched all of it.
///
/// ```text
/// 0         4        5
/// +---------+--------+----------+---------------+
/// | key len | exists | data key | stored value  |
/// +---------+--------+----------+---------------+
/// ```
#[derive(Clone, Debug)]
struct Entry(Arc<[u8]>);

/// Bytes of an entry before the key.
const KEY_START: usize = 5;

impl Entry {
    /// A key that has this value, in its stored form and in parts, or none. No entry if that is too large to be kept.
    fn new(data_key: &[u8], value: Option<[&[u8]; 2]>) -> Option<Self> {
        let [first, second] = value.unwrap_or_default();
        let key_len = u32::try_from(data_key.len()).expect("the engine bounds keys");
        let parts =
            [&key_len.to_le_bytes()[..], &[u8::from(value.is_some())], data_key, first, second];
        let len = parts.iter().map(|part| part.len()).sum();
        if len > ENTRY_LEN_MAX {
            return None;
        }
        // One allocation: a vector would be copied into another.
        let mut bytes: Arc<[u8]> = std::iter::repeat_n(0, len).collect();
        let room = Arc::get_mut(&mut bytes).expect("it was made just now");
        let mut at = 0;
        for part in parts {
            room[at..at + part.len()].copy_from_slice(part);
            at += part.len();
        }
        Some(Self(bytes))
    }

    fn value_start(&self) -> usize {
        let key_len = u32::from_le_bytes([self.0[0], self.0[1], self.0[2], self.0[3]]);
        KEY_START + usize::try_from(key_len).expect("u32 fits")
    }

    fn key(&self) -> &[u8] {
        &self.0[KEY_START..self.value_start()]
    }

    fn value(&self) -> Option<Head> {
        (self.0[4] != 0).then(|| Head::in_cache(self.0.clone(), self.value_start()))
    }

    /// What it takes, roughly, in bytes.
    fn len(&self) -> usize {
        self.0.len() + ENTRY_OVERHEAD
    }
}

impl Borrow<[u8]> for Entry {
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
    /// How many writes have begun.
    writes: u64,
    /// The hashes of the keys whose writes are under way, in the order in which those began.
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

    /// Whether it was there.
    fn remove(&mut self, key: &[u8]) -> bool {
        let Some(before) = self.young.take(key) else { return self.old.remove(key) };
        self.young_len -= before.len();
        true
    }
}

impl Cache {
    /// Empty, and staying so until it is given room.
    pub fn new() -> Self {
        let shards = (0..SHARDS).map(|_| Mutex::default()).collect();
        Self { shards, generation_len_max: AtomicUsize::new(0) }
    }

    /// Changes how many bytes may be kept. If it is less than before everything goes, and what is read comes back.
    pub fn set_len_max(&self, len_max: usize) {
        let len_max = len_max / SHARDS / 2;
        if self.generation_len_max.swap(len_max, Ordering::Relaxed) > len_max {
            self.clear();
        }
    }

    fn shard(&self, hash: u64) -> MutexGuard<'_, Shard> {
        // Bits that the table inside the shard uses last.
        let place = usize::try_from(hash >> 32).unwrap_or(0) % SHARDS;
        lock(&self.shards[place])
    }

    /// What is known of a key.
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

    /// Puts in what was read from the store after the ticket was taken, if it is still the newest.
    pub fn fill(&self, data_key: &[u8], ticket: Ticket, value: Option<&Head>) {
        let value = value.map(|stored| [stored.encoded(), &[]]);
        let Some(entry) = Entry::new(data_key, value) else { return };
        let mut shard = self.shard(hash_in(data_key));
        if shard.writing.is_empty() && ticket.writes == Some(shard.writes) {
            let len_max = self.generation_len_max.load(Ordering::Relaxed);
            shard.insert(entry, len_max);
        }
    }

    /// The key is about to be written, by an entry that is not visible yet: it gets this value, in its stored form and in
    /// parts, or none. `is_new` if it has none in the store.
    pub fn begin_write(&self, data_key: &[u8], value: Option<[&[u8]; 2]>, is_new: bool) -> Write {
        let hash = hash_in(data_key);
        let mut shard = self.shard(hash);
        shard.writes += 1;
        shard.writing.push_back(hash);
        let is_known = shard.remove(data_key) || !is_new;
        drop(shard);
        Write { hash, entry: is_known.then(|| Entry::new(data_key, value)).flatten() }
    }

    /// The log entry is visible; what it wrote is put in, unless the key is being written again.
    ///
    /// # Panics
    ///
    /// If writes are not finished in the order in which they began.
    pub fn finish_write(&self, Write { hash, entry }: Write) {
        let mut shard = self.shard(hash);
        assert_eq!(shard.writing.pop_front(), Some(hash), "writes are finished in their order");
        let Some(entry) = entry else { return };
        if shard.writing.len() <= COMPARED_MAX && !shard.writing.contains(&hash) {
            let len_max = self.generation_len_max.load(Ordering::Relaxed);
            shard.insert(entry, len_max);
        }
    }

    /// Forgets everything: another state takes the place of the one that was read. What is being read
    /// meanwhile is not put in.
    pub fn clear(&self) {
        for shard in &self.shards {
            let mut shard = lock(shard);
            shard.writes += 1;
            shard.young.clear();
            shard.old.clear();
            shard.young_len = 0;
        }
    }

    /// How often something was found, and how often not.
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

/// What this lock guards is whole at every step.
fn lock(mutex: &Mutex<Shard>) -> MutexGuard<'_, Shard> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
