//! Sets of range tombstones.
//!
//! A range tombstone hides every cell in its range that was written before its index. A set keeps
//! its tombstones disjoint: a new one replaces the parts of older ones that it overlaps, because it
//! hides everything that they did. Finding the tombstone over a key is thus a binary search.
//!
//! ```text
//!   delete [a, m) at 5      a-----5-----m
//!   delete [f, k) at 9      a-5-f-9-k-5-m
//! ```
//!
//! A reader keeps the set as it was when the reader started, so a set needs no lock and no history.
//! To make that cheap, the tombstones are stored in chunks that copies of the set share, and a
//! change copies only the chunks that it touches.
//!
//! The tree keeps one set for each memtable, and one for all tables together. Unlike in RocksDB,
//! flushed range tombstones are stored in the manifest and not in the tables.

use std::sync::Arc;

use crate::Index;
use crate::types::key::FullRange;

/// The maximum number of tombstones in a chunk. A change copies the chunks that it touches, and the
/// list of pointers to all chunks.
const CHUNK_LEN_MAX: usize = 128;

/// A change adds its own tombstone, and the remainders of one older one on each side.
const ADDED_MAX: usize = 3;

/// The estimated memory of a tombstone besides the bytes of its bounds.
const OVERHEAD: usize = 112;

/// The deletion of a range of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RangeTombstone {
    /// The deleted keys. The range is not empty.
    pub range: FullRange,
    /// The index of the entry that deleted them.
    pub index: Index,
}

impl RangeTombstone {
    /// Returns the value that makes [`RangeTombstones::set`] remove the tombstones in `range`.
    pub(crate) fn none_in(range: FullRange) -> Self {
        Self { range, index: Index(0) }
    }

    /// Returns whether this value came from [`none_in`](RangeTombstone::none_in).
    pub(crate) fn is_none(&self) -> bool {
        self.index == Index(0)
    }

    /// Returns the estimated memory use, in bytes.
    pub(crate) fn size(&self) -> usize {
        self.range.start.len() + self.range.end.len() + OVERHEAD
    }

    /// Returns a copy that covers only `start..end`.
    fn part(&self, start: &[u8], end: &[u8]) -> Arc<Self> {
        let range = FullRange { start: start.to_vec(), end: end.to_vec() };
        Arc::new(Self { range, index: self.index })
    }
}

type Chunk = Vec<Arc<RangeTombstone>>;

/// A set of range tombstones that is cheap to copy.
///
/// Invariant: no chunk is empty, and the tombstones ascend by key and do not overlap.
#[derive(Clone, Debug, Default)]
pub(crate) struct RangeTombstones {
    chunks: Vec<Arc<Chunk>>,
    len: usize,
    size: usize,
}

impl PartialEq for RangeTombstones {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for RangeTombstones {}

impl RangeTombstones {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the estimated memory use, in bytes.
    pub(crate) fn size(&self) -> usize {
        self.size
    }

    /// Iterates over the tombstones in key order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &RangeTombstone> {
        self.ending_after(&[])
    }

    /// Iterates over the tombstones that have a key in common with `smallest..=largest`.
    pub(crate) fn overlapping(
        &self,
        smallest: &[u8],
        largest: &[u8],
    ) -> impl Iterator<Item = &RangeTombstone> {
        self.ending_after(smallest)
            .take_while(move |tombstone| &tombstone.range.start[..] <= largest)
    }

    /// Returns the tombstone whose range contains `full_key`.
    pub(crate) fn covering(&self, full_key: &[u8]) -> Option<&RangeTombstone> {
        let chunk = self.chunks.get(self.first_chunk_ending_after(full_key))?;
        let tombstone = &*chunk[first_ending_after(chunk, full_key)];
        (&tombstone.range.start[..] <= full_key).then_some(tombstone)
    }

    /// Returns whether the cell of `full_key` at `written` is deleted.
    pub(crate) fn hides(&self, full_key: &[u8], written: Index) -> bool {
        self.covering(full_key).is_some_and(|tombstone| written < tombstone.index)
    }

    /// Replaces everything in the range of `new` with `new`.
    pub(crate) fn set(&mut self, new: RangeTombstone) {
        let FullRange { start, end } = &new.range;
        assert!(start < end, "a range tombstone is not empty");

        // Take out the chunks that the range touches, and at least one to insert into. If the first
        // is short, take out its successor too, so that removals do not leave many tiny chunks.
        let count = self.chunks.len();
        let first = self.first_chunk_ending_after(start).min(count.saturating_sub(1));
        let is_short = self.chunks.get(first).is_some_and(|chunk| chunk.len() < CHUNK_LEN_MAX / 4);
        let touched = self.chunks.partition_point(|chunk| chunk[0].range.start < *end);
        let last = touched.max(first + 1 + usize::from(is_short)).min(count);
        let mut run = Chunk::new();
        for chunk in self.chunks.drain(first..last) {
            match Arc::try_unwrap(chunk) {
                Ok(own) if run.is_empty() => run = own,
                Ok(mut own) => run.append(&mut own),
                Err(shared) => {
                    run.reserve(shared.len() + ADDED_MAX);
                    run.extend_from_slice(&shared);
                }
            }
        }

        // The outermost tombstones that the range overlaps keep their parts outside it.
        let replaced = first_ending_after(&run, start)
            ..run.partition_point(|tombstone| tombstone.range.start < *end);
        let old = &run[replaced.clone()];
        let before = old.first().filter(|first| first.range.start < *start);
        let before = before.map(|first| first.part(&first.range.start, start));
        let after = old.last().filter(|last| *end < last.range.end);
        let after = after.map(|last| last.part(end, &last.range.end));
        let added: [_; ADDED_MAX] = [before, (!new.is_none()).then(|| Arc::new(new)), after];

        for tombstone in run.drain(replaced.clone()) {
            self.len -= 1;
            self.size -= tombstone.size();
        }
        for (position, tombstone) in (replaced.start..).zip(added.into_iter().flatten()) {
            self.len += 1;
            self.size += tombstone.size();
            run.insert(position, tombstone);
        }

        // Put the tombstones back, in as few chunks of about equal length as the limit allows.
        if run.len() > CHUNK_LEN_MAX {
            let chunks = run.chunks(run.len().div_ceil(run.len().div_ceil(CHUNK_LEN_MAX)));
            self.chunks.splice(first..first, chunks.map(|chunk| Arc::new(chunk.to_vec())));
        } else if !run.is_empty() {
            self.chunks.insert(first, Arc::new(run));
        }
    }

    fn first_chunk_ending_after(&self, full_key: &[u8]) -> usize {
        self.chunks.partition_point(|chunk| &chunk[chunk.len() - 1].range.end[..] <= full_key)
    }

    fn ending_after<'a>(
        &'a self,
        full_key: &[u8],
    ) -> impl Iterator<Item = &'a RangeTombstone> + use<'a> {
        let mut chunks = self.chunks[self.first_chunk_ending_after(full_key)..].iter();
        let first = chunks.next().map(|chunk| &chunk[first_ending_after(chunk, full_key)..]);
        first
            .into_iter()
            .chain(chunks.map(|chunk| &chunk[..]))
            .flatten()
            .map(|tombstone| &**tombstone)
    }
}

fn first_ending_after(tombstones: &[Arc<RangeTombstone>], full_key: &[u8]) -> usize {
    tombstones.partition_point(|tombstone| &tombstone.range.end[..] <= full_key)
}

#[cfg(test)]
mod tests {
    use strandline_disk::simulated::Random;

    use super::*;

    const KEYS: usize = 3000;

    fn key(number: usize) -> Vec<u8> {
        format!("{number:05}").into_bytes()
    }

    /// Compares `set` with `model`, which has the index of the tombstone over each key, or 0.
    fn check(set: &RangeTombstones, model: &[u64]) {
        for (number, index) in model.iter().enumerate() {
            assert_eq!(set.covering(&key(number)).map_or(0, |it| it.index.0), *index, "{number}");
        }

        let all: Vec<_> = set.iter().collect();
        assert!(all.windows(2).all(|pair| pair[0].range.end <= pair[1].range.start));
        assert_eq!((set.len(), set.size()), (all.len(), all.iter().map(|it| it.size()).sum()));

        let (smallest, largest) = (key(700), key(2100));
        let overlapping = all.into_iter().filter(|it| it.range.overlaps(&smallest, &largest));
        assert!(set.overlapping(&smallest, &largest).eq(overlapping));
    }

    #[test]
    fn a_set_and_its_earlier_copies_match_an_array() {
        let mut random = Random::new(1);
        let (mut set, mut model) = (RangeTombstones::default(), vec![0; KEYS]);
        let mut copies = Vec::new();

        for step in 1..=6000 {
            let start = random.index(KEYS);
            // Chances are in thousandths. A few ranges are long, and a fifth have index 0, which
            // removes the tombstones in the range.
            let len_max = if random.chance(2) { KEYS } else { 4 };
            let end = (start + 1 + random.index(len_max)).min(KEYS);
            let index = if random.chance(200) { 0 } else { step };
            let range = FullRange { start: key(start), end: key(end) };
            set.set(RangeTombstone { range, index: Index(index) });
            model[start..end].fill(index);
            if step % 500 == 0 {
                copies.push((set.clone(), model.clone()));
            }
        }

        assert!(copies.iter().any(|(set, _)| set.chunks.len() > 3));
        for (set, model) in &copies {
            check(set, model);
        }
    }
}
