//! A small Bloom filter over the keys of a memtable.
//!
//! Most lookups are for keys that the memtable lacks. The filter answers those without a lock, and
//! so without writing to memory that other readers use. That matters most while the memtable has
//! few leaves (nodes of its B-tree), each of which has one lock. With very many keys the filter
//! fills up, but readers then rarely meet in one leaf.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// The filter takes 32 KiB. It passes 0.3 % of the absent keys at 5,000 keys, and 10 % at 50,000.
const WORDS: usize = 4 << 10;

/// The words are allocated for the first key, because many memtables stay empty.
#[derive(Default)]
pub(super) struct Filter(OnceLock<Box<[AtomicU64]>>);

/// Returns the number of a key's word, and a mask of its two bits in that word. It avoids the low
/// 16 bits of the hash, which the leaves use as tags.
fn probe(hash: u64) -> (usize, u64) {
    let word = (hash >> 16) as usize % WORDS;
    (word, 1 << (hash >> 58) | 1 << (hash >> 52 & 63))
}

impl Filter {
    pub(super) fn add(&self, hash: u64) {
        let words = self.0.get_or_init(|| (0..WORDS).map(|_| AtomicU64::new(0)).collect());
        let (word, bits) = probe(hash);

        // Relaxed order is enough: a reader needs only the keys of entries that have been applied.
        if words[word].load(Ordering::Relaxed) & bits != bits {
            words[word].fetch_or(bits, Ordering::Relaxed);
        }
    }

    pub(super) fn may_contain(&self, hash: u64) -> bool {
        let (word, bits) = probe(hash);
        self.0.get().is_some_and(|words| words[word].load(Ordering::Relaxed) & bits == bits)
    }
}
