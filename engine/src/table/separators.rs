//! A compact, searchable list of the separators of a [block index](super::format::index).
//!
//! A *separator* is a key and a log index that are the upper bound of one block. `metadata.rs`
//! keeps this list for each open table, and a lookup searches it to find its block.
//!
//! It exists only in memory, and takes about 10 bytes for a separator where the file takes 40 or
//! more. Each separator has a *mark*, an ascending number with which the caller locates the block
//! or partition that the separator stands for.
//!
//! ```text
//! keys:  | shared varint | suffix length varint | suffix | ...    a restart point shares nothing
//! marks: | mark before the restart point, varint | increase varint | increase varint | ...
//! ```
//!
//! Keys are stored without the *lead*, the prefix that all keys of the table share. The
//! *abbreviation* of a restart point is the first eight bytes after the lead, as a number. A search
//! is a binary search over the abbreviations, followed by a scan from that restart point.
//!
//! Where memory is plentiful, every separator is a restart point. That takes three times as much
//! memory, and saves the scan.

use std::cmp::Ordering;
use std::ops::Range;

use super::format::block::{push_varint, read_varint};
use crate::Index;
use crate::types::key::{common_prefix_len, padded};

/// The bounds of the interval between restart points, in separators, if memory is to be saved.
const INTERVAL_MIN: usize = 8;
const INTERVAL_MAX: usize = 128;

/// A restart point stores its whole key. The interval is `mean key length / 4`, so that those keys
/// add about 4 bytes to each separator. For example, keys of 100 bytes get an interval of 25.
const RESTART_BYTES_MAX: usize = 4;

/// Separators in ascending order, each with a mark.
#[derive(Debug, Default)]
pub(super) struct Separators {
    count: usize,
    /// The length of the lead.
    lead: usize,
    /// The number of separators from one restart point to the next.
    interval: usize,
    /// One for each restart point.
    abbreviations: Vec<u64>,
    restarts: Vec<Restart>,
    keys: Vec<u8>,
    marks: Vec<u8>,
    /// The indexes other than 0, by the number of their separator. Most tables have one.
    indexes: Vec<(usize, Index)>,
}

/// The offsets of a restart point.
#[derive(Debug)]
struct Restart {
    key: u32,
    mark: u32,
}

impl Separators {
    /// Packs separators whose keys share `lead` bytes, and whose marks ascend from `mark_before`.
    pub(super) fn new<'a>(
        lead: usize,
        saves_memory: bool,
        mut mark_before: u64,
        separators: impl ExactSizeIterator<Item = ((&'a [u8], Index), u64)> + Clone,
    ) -> Self {
        let keys_len: usize = separators.clone().map(|((key, _), _)| key.len() - lead).sum();
        let mean_len = keys_len / separators.len().max(1);
        let interval = (mean_len / RESTART_BYTES_MAX).clamp(INTERVAL_MIN, INTERVAL_MAX);
        let interval = if saves_memory { interval } else { 1 };

        let offset = |bytes: &[u8]| u32::try_from(bytes.len()).expect("a section is under 4 GiB");
        let mut all = Self { lead, interval, ..Self::default() };
        let mut previous = &[][..];

        for ((key, index), mark) in separators {
            let key = &key[lead..];
            if all.count.is_multiple_of(interval) {
                all.abbreviations.push(abbreviation(key));
                all.restarts.push(Restart { key: offset(&all.keys), mark: offset(&all.marks) });
                push_varint(&mut all.marks, mark_before);
                previous = &[];
            }

            let shared = common_prefix_len(previous, key);
            push_varint(&mut all.keys, shared as u64);
            push_varint(&mut all.keys, (key.len() - shared) as u64);
            all.keys.extend_from_slice(&key[shared..]);
            push_varint(&mut all.marks, mark.checked_sub(mark_before).expect("marks ascend"));
            if index != Index(0) {
                all.indexes.push((all.count, index));
            }

            previous = key;
            mark_before = mark;
            all.count += 1;
        }

        all.abbreviations.shrink_to_fit();
        all.restarts.shrink_to_fit();
        all.keys.shrink_to_fit();
        all.marks.shrink_to_fit();
        all.indexes.shrink_to_fit();
        all
    }

    /// Returns the number of separators.
    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// Returns the bytes that are allocated.
    pub(super) fn memory(&self) -> usize {
        let restarts = size_of_val(&self.abbreviations[..]) + size_of_val(&self.restarts[..]);
        restarts + self.keys.len() + self.marks.len() + size_of_val(&self.indexes[..])
    }

    /// Returns the number of separators before a position, whose key must start with the lead.
    pub(super) fn count_before(&self, key: &[u8], index: Index) -> usize {
        let key = &key[self.lead..];
        let wanted = abbreviation(key);
        let mut below = self.abbreviations.partition_point(|&abbreviation| abbreviation < wanted);

        // Keys are compared only where the abbreviations are equal.
        let key_of = |restart: &Restart| self.next_key(&mut (restart.key as usize)).1;
        let mut is_separator = false;
        if self.abbreviations.get(below) == Some(&wanted) {
            let tied =
                self.abbreviations[below..].partition_point(|&abbreviation| abbreviation == wanted);
            below += self.restarts[below..][..tied].partition_point(|one| key_of(one) < key);
            is_separator = self.restarts.get(below).is_some_and(|one| key_of(one) == key);
        }

        // If every separator is a restart point, the binary search has the answer, unless the key
        // equals a separator's and the log indexes must decide.
        if self.interval == 1 && !is_separator {
            return below;
        }
        self.scan(below.saturating_sub(1), key, index)
    }

    /// Continues a search from a restart point. `key` is without the lead.
    fn scan(&self, restart: usize, key: &[u8], index: Index) -> usize {
        let mut at = self.restarts[restart].key as usize;

        // The number of bytes that `key` shares with the previous separator. A separator that
        // shares more than that with the previous one is below `key` for the same reason.
        let mut matched = 0;
        for number in restart * self.interval..self.count {
            let (shared, suffix) = self.next_key(&mut at);
            if shared > matched {
                continue;
            }

            let equal = suffix.iter().zip(&key[shared..]).take_while(|(a, b)| a == b).count();
            matched = shared + equal;
            match suffix.get(equal).cmp(&key.get(matched)) {
                Ordering::Less => {}
                Ordering::Equal if self.index(number) > index => {}
                _ => return number,
            }
        }
        self.count
    }

    /// Returns the key of a separator. The lead is taken from `other`, any key of the table.
    pub(super) fn key(&self, number: usize, other: &[u8]) -> Vec<u8> {
        let mut key = other[..self.lead].to_vec();
        let mut at = self.restarts[number / self.interval].key as usize;
        for _ in 0..=number % self.interval {
            let (shared, suffix) = self.next_key(&mut at);
            key.truncate(self.lead + shared);
            key.extend_from_slice(suffix);
        }
        key
    }

    /// Returns the range from the mark before a separator to its own.
    pub(super) fn marks(&self, number: usize) -> Range<u64> {
        let mut at = self.restarts[number / self.interval].mark as usize;
        let mut next = || varint(&self.marks, &mut at);
        let before = (0..=number % self.interval).map(|_| next()).sum();
        before..before + next()
    }

    /// Returns the shared length and the suffix of the key at `at`, and steps over it.
    #[inline]
    fn next_key(&self, at: &mut usize) -> (usize, &[u8]) {
        let shared = varint(&self.keys, at) as usize;
        let len = varint(&self.keys, at) as usize;
        let start = *at;
        *at += len;
        (shared, &self.keys[start..*at])
    }

    fn index(&self, number: usize) -> Index {
        let position = self.indexes.binary_search_by_key(&number, |(number, _)| *number);
        position.map_or(Index(0), |position| self.indexes[position].1)
    }
}

#[inline]
fn varint(bytes: &[u8], at: &mut usize) -> u64 {
    read_varint(bytes, at).expect("this module wrote the number")
}

/// Returns the first eight bytes of `key`, as a number with the same order.
fn abbreviation(key: &[u8]) -> u64 {
    u64::from_le_bytes(padded(key, 0)).swap_bytes()
}

#[cfg(test)]
mod tests {
    use strandline_disk::simulated::Random;

    use super::*;
    use crate::types::key::compare;

    #[test]
    fn packed_separators_agree_with_a_sorted_list() {
        let mut random = Random::new(1);
        let mut position = || {
            let mut key = vec![b'x'; [1, 7, 200][random.index(3)]];
            key.extend((0..random.index(5)).map(|_| b"\0a\xff"[random.index(3)]));
            (key, Index(random.below(3) * random.below(20)))
        };

        for (count, saves_memory) in [(1, true), (9, true), (500, true), (1, false), (500, false)] {
            let mut list: Vec<_> = (0..count).map(|_| position()).collect();
            list.sort_by(|a, b| compare((&a.0, a.1), (&b.0, b.1)));
            let separators = list.iter().map(|(key, index)| (&key[..], *index));
            let packed = Separators::new(
                1,
                saves_memory,
                0,
                separators.zip((1..501_u32).map(|n| u64::from(n * n))),
            );

            for (number, (key, _)) in list.iter().enumerate() {
                let n = number as u64;
                assert_eq!(packed.key(number, b"xy"), *key);
                assert_eq!(packed.marks(number), n * n..(n + 1) * (n + 1));
            }
            for _ in 0..2000 {
                let (key, index) = position();
                let before = list.partition_point(|a| compare((&a.0, a.1), (&key, index)).is_lt());
                assert_eq!(packed.count_before(&key, index), before, "{key:?} at {index}");
            }
        }
    }
}
