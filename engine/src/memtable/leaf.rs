//! A leaf of a memtable: a bounded number of sorted cells.
//!
//! The key prefixes are stored in their own array, so a search touches few cache lines and compares
//! whole keys only when prefixes are equal. Cells never move; only an array of their numbers is
//! kept sorted. A prefix starts after the bytes that all keys between the leaf's separators share,
//! such as the keyspace and the number of a collection.
//!
//! Keys and small values are packed into one buffer per leaf. One allocation per write would have
//! to be freed by the flush thread, which would contend with the apply thread in the allocator.
//! Other values are in *chunks* that several cells and readers share. They stay in place when a leaf
//! grows or is split.

use std::cmp::Ordering as Order;
use std::sync::Arc;

use crate::types::key::{Cell, CellKind, common_prefix_len, compare, padded};
use crate::{Index, Value};

/// A leaf is split at this many cells. Larger leaves shrink the directory but make inserts slower.
pub(super) const LEAF_CELLS_MAX: usize = 128;
/// A search first compares every `STRIDE`th prefix.
const STRIDE: usize = 8;
/// A version with a value of this many bytes or more is never replaced.
const REPLACED_LEN_END: usize = 1 << 10;

/// The values of some cells of one entry, one after the other.
pub(super) type Chunk = Arc<Vec<u8>>;

/// A cell to insert.
pub(super) struct NewCell<'a> {
    /// The full key.
    pub(super) key: &'a [u8],
    /// The index of the entry that writes it.
    pub(super) index: Index,
    /// The type of the cell.
    pub(super) kind: CellKind,
    /// The value, which is empty for a tombstone.
    pub(super) value: &'a [u8],
    /// The chunk that has the value and its offset there, unless the leaf must copy the value.
    pub(super) chunk: Option<(&'a Chunk, u16)>,
}

impl<'a> NewCell<'a> {
    /// Returns the cell's position in the sort order.
    pub(super) fn search_key(&self) -> SearchKey<'a> {
        SearchKey::new(self.key, self.index)
    }
}

/// One version of one key.
///
/// Invariant: the key, and the value unless it is in a chunk, are within the buffer of its [`Cells`].
struct MemCell {
    /// The index of the entry that wrote it.
    index: Index,
    /// The offset of the full key in the buffer. The value follows it, unless it is in a chunk.
    start: u32,
    /// Length of the full key in bytes.
    key_len: u32,
    /// Length of the value in bytes.
    value_len: u32,
    /// The type of the cell.
    kind: CellKind,
    /// The chunk that has the value, and its offset there.
    chunk: Option<Chunk>,
    chunk_offset: u16,
}

/// Cells in insertion order, and the buffer with their keys and values.
#[derive(Default)]
pub(super) struct Cells {
    list: Vec<MemCell>,
    bytes: Vec<u8>,
}

impl Cells {
    pub(super) fn len(&self) -> usize {
        self.list.len()
    }

    pub(super) fn clear(&mut self) {
        self.list.clear();
        self.bytes.clear();
    }

    fn bytes_of(&self, start: usize, len: u32) -> &[u8] {
        &self.bytes[start..start + to_usize(len)]
    }

    /// Returns the full key of a cell.
    fn key(&self, number: usize) -> &[u8] {
        let cell = &self.list[number];
        self.bytes_of(to_usize(cell.start), cell.key_len)
    }

    /// Borrows the value of a cell.
    fn payload(&self, number: usize) -> &[u8] {
        let cell = &self.list[number];
        match &cell.chunk {
            Some(chunk) => &chunk[usize::from(cell.chunk_offset)..][..to_usize(cell.value_len)],
            None => self.bytes_of(to_usize(cell.start) + to_usize(cell.key_len), cell.value_len),
        }
    }

    /// Returns the value of a cell as an owned [`Value`].
    pub(super) fn value(&self, number: usize) -> Value {
        let cell = &self.list[number];
        let start = usize::from(cell.chunk_offset);
        match &cell.chunk {
            Some(chunk) => Value::new(chunk.clone(), start..start + to_usize(cell.value_len)),
            None => Value::tail_of(self.payload(number).into(), 0),
        }
    }

    /// Borrows a cell.
    #[inline]
    pub(super) fn cell(&self, number: usize) -> Cell<'_> {
        let MemCell { index, kind, .. } = self.list[number];
        Cell { key: self.key(number), index, kind, value: self.payload(number) }
    }

    /// Returns the key of the last cell, if that cell shadows all older versions for a reader at
    /// `at`.
    pub(super) fn last_shadowing(&self, at: Index) -> Option<&[u8]> {
        let last = self.len().checked_sub(1)?;
        (self.list[last].index <= at).then(|| self.key(last))
    }

    /// Reverses the numbers of the cells.
    pub(super) fn reverse(&mut self) {
        self.list.reverse();
    }

    /// Returns the position of a cell in the sort order.
    pub(super) fn search_key(&self, number: usize) -> SearchKey<'_> {
        SearchKey::new(self.key(number), self.list[number].index)
    }

    #[inline]
    fn compare(&self, number: usize, sought: &SearchKey<'_>) -> Order {
        compare((self.key(number), self.list[number].index), (sought.key, sought.index))
    }

    fn append(&mut self, new: &NewCell<'_>) -> MemCell {
        let follows = if new.chunk.is_some() { &[][..] } else { new.value };
        self.make_room(new.key.len() + follows.len());
        let bounded = |len: usize| u32::try_from(len).expect("a batch is bounded by BATCH_LEN_MAX");
        let cell = MemCell {
            index: new.index,
            start: bounded(self.bytes.len()),
            key_len: bounded(new.key.len()),
            value_len: bounded(new.value.len()),
            kind: new.kind,
            chunk: new.chunk.map(|(chunk, _)| Arc::clone(chunk)),
            chunk_offset: new.chunk.map_or(0, |(_, offset)| offset),
        };
        self.bytes.extend_from_slice(new.key);
        self.bytes.extend_from_slice(follows);
        cell
    }

    /// Grows the buffer by half instead of doubling it, because unused capacity counts against the
    /// memtable's size.
    fn make_room(&mut self, len: usize) {
        if self.bytes.capacity() - self.bytes.len() < len {
            self.bytes.reserve_exact(len.max(self.bytes.len() / 2));
        }
    }

    /// Appends a copy of a cell from `others`, sharing its chunk.
    fn copy_from(&mut self, others: &Cells, number: usize) {
        let cell = &others.list[number];
        let start = to_usize(cell.start);
        let len = to_usize(cell.key_len + if cell.chunk.is_some() { 0 } else { cell.value_len });
        let own_start = u32::try_from(self.bytes.len()).expect("a leaf is bounded");
        self.bytes.extend_from_slice(&others.bytes[start..start + len]);
        self.list.push(MemCell { start: own_start, chunk: cell.chunk.clone(), ..*cell });
    }
}

fn to_usize(number: u32) -> usize {
    usize::try_from(number).expect("this program needs pointers of 32 bits or more")
}

/// The first 16 bytes of a key that are not shared, as a number with the same order. Shorter keys
/// are padded with zeros, so equal prefixes do not imply equal keys.
type Prefix = u128;

#[inline]
fn prefix_of(key: &[u8], shared_len: usize) -> Prefix {
    Prefix::from_le_bytes(padded(key, shared_len)).swap_bytes()
}

/// A position to search for.
pub(super) struct SearchKey<'a> {
    key: &'a [u8],
    index: Index,
}

impl<'a> SearchKey<'a> {
    pub(super) fn new(key: &'a [u8], index: Index) -> Self {
        Self { key, index }
    }

    /// Returns the position that no version of `key` follows.
    pub(super) fn oldest(key: &'a [u8]) -> Self {
        Self::new(key, Index(0))
    }
}

/// A sorted array of cells. The directory uses one of unbounded length for its separators.
///
/// Invariant: `prefixes` and `order` have the same length, and `order` lists every cell once.
#[derive(Default)]
pub(super) struct Leaf {
    /// The number of leading bytes that are the same in every key that belongs in this leaf. Only
    /// such keys may be searched for.
    shared_len: usize,
    /// The key prefixes, sorted.
    prefixes: Vec<Prefix>,
    /// The cell numbers, in sort order.
    order: Vec<u32>,
    cells: Cells,
    /// The number of replaced cells whose bytes are still in the buffer.
    replaced: usize,
}

impl Leaf {
    pub(super) fn len(&self) -> usize {
        self.order.len()
    }

    /// Returns the cells, which are addressed by [`number`](Leaf::number).
    pub(super) fn cells(&self) -> &Cells {
        &self.cells
    }

    /// Returns the number of the cell at a sorted position.
    pub(super) fn number(&self, position: usize) -> usize {
        to_usize(self.order[position])
    }

    /// Returns whether there is a cell at `position` with the prefix of `sought`, without touching
    /// the cell.
    pub(super) fn has_prefix_of(&self, position: usize, sought: &SearchKey<'_>) -> bool {
        self.prefixes.get(position) == Some(&prefix_of(sought.key, self.shared_len))
    }

    /// Counts the prefixes that are less than `sought`.
    ///
    /// A leaf is rarely in the CPU cache, and each step of a binary search would wait for the
    /// previous load. The loads here are independent and overlap. The directory's separators stay
    /// in the cache, so they use binary search.
    fn count_below(&self, sought: Prefix) -> usize {
        let is_below = |prefix: &&Prefix| **prefix < sought;
        if self.len() > LEAF_CELLS_MAX {
            return self.prefixes.partition_point(|prefix| is_below(&prefix));
        }
        let strides = self.prefixes.as_chunks::<STRIDE>().0;
        let passed =
            STRIDE * strides.iter().map(|stride| &stride[STRIDE - 1]).filter(is_below).count();
        passed + self.prefixes[passed..].iter().take(STRIDE).filter(is_below).count()
    }

    /// Counts the cells for which `is_before` accepts their comparison with `sought`.
    #[inline]
    fn count(&self, sought: &SearchKey<'_>, is_before: impl Fn(Order) -> bool) -> usize {
        let own = prefix_of(sought.key, self.shared_len);
        let first = self.count_below(own);
        if self.prefixes.get(first) != Some(&own) {
            return first;
        }
        let alike = self.prefixes[first..].partition_point(|prefix| *prefix == own);
        let order = &self.order[first..first + alike];
        let is_counted = |number: &u32| is_before(self.cells.compare(to_usize(*number), sought));

        // Among the versions of a hot key, a search wants the newest or wants to pass them all.
        match order {
            [newest, ..] if !is_counted(newest) => first,
            [_, between @ .., oldest] if !is_counted(oldest) => {
                first + 1 + between.partition_point(is_counted)
            }
            _ => first + alike,
        }
    }

    /// Counts the cells strictly before `sought`.
    pub(super) fn count_before(&self, sought: &SearchKey<'_>) -> usize {
        self.count(sought, |order| order == Order::Less)
    }

    /// Counts the cells at or before `sought`.
    pub(super) fn count_up_to(&self, sought: &SearchKey<'_>) -> usize {
        self.count(sought, |order| order != Order::Greater)
    }

    /// Inserts a cell. It replaces one with the same key and index, or a version of its key that no
    /// reader at or above `horizon` sees. Returns false if the leaf is full.
    pub(super) fn insert(&mut self, new: &NewCell<'_>, horizon: Index) -> bool {
        let sought = new.search_key();
        let position = self.count_before(&sought);
        if let Some(obsolete) = self.find_obsolete(position, &sought, horizon) {
            // The versions of a key have the same prefix, so only their order changes.
            let number = self.number(obsolete);
            self.order[position..=obsolete].rotate_right(1);
            self.cells.list[number] = self.cells.append(new);

            self.replaced += 1;
            if self.replaced == LEAF_CELLS_MAX {
                *self = self.part(0, self.len());
            }
            return true;
        }

        if self.len() == LEAF_CELLS_MAX {
            return false;
        }
        self.insert_at(position, &sought, new);
        true
    }

    /// Returns the position of a cell that a new one, which belongs at `position`, may replace.
    fn find_obsolete(
        &self,
        position: usize,
        sought: &SearchKey<'_>,
        horizon: Index,
    ) -> Option<usize> {
        if !self.has_prefix_of(position, sought) {
            return None;
        }

        let is_version = |at: usize| self.get(at).filter(|(key, _)| *key == sought.key);
        let (_, newest) = is_version(position)?;
        if newest == sought.index {
            return Some(position);
        }

        // Readers see the first version that is not above the horizon, or a newer one.
        let last_seen = if newest <= horizon {
            position
        } else {
            self.count_before(&SearchKey::new(sought.key, horizon))
        };
        let obsolete = last_seen + 1;

        // The engine looks up old versions of large values to estimate the space that a flush frees.
        let is_small = |_: &_| self.cells.payload(self.number(obsolete)).len() < REPLACED_LEN_END;
        is_version(obsolete).filter(is_small).map(|_| obsolete)
    }

    /// Inserts a cell at `position`, which must be its place in the sort order.
    pub(super) fn insert_at(&mut self, position: usize, sought: &SearchKey<'_>, new: &NewCell<'_>) {
        let number = u32::try_from(self.cells.len()).expect("a memtable has fewer than 2^32 cells");
        self.prefixes.insert(position, prefix_of(sought.key, self.shared_len));
        self.order.insert(position, number);
        let cell = self.cells.append(new);
        self.cells.list.push(cell);
    }

    /// Returns whether a reader at `at` sees the cell before `position`, or a newer version, instead
    /// of the cell at `position`.
    fn is_shadowed(&self, position: usize, at: Index) -> bool {
        let Some(before) = position.checked_sub(1) else { return false };
        if self.prefixes.get(position) != Some(&self.prefixes[before]) {
            return false;
        }
        let newer = self.cells.search_key(self.number(before));
        newer.index <= at && newer.key == self.cells.key(self.number(position))
    }

    /// Copies cells from `position` onwards until `run` has `len_max`, and skips the versions that
    /// they shadow for a reader at `at`.
    pub(super) fn copy_forward(
        &self,
        mut position: usize,
        at: Index,
        run: &mut Cells,
        len_max: usize,
    ) {
        while position < self.len() && run.len() < len_max {
            let number = self.number(position);
            run.copy_from(&self.cells, number);
            position += 1;
            if self.is_shadowed(position, at) {
                position = self.count_up_to(&SearchKey::oldest(self.cells.key(number)));
            }
        }
    }

    /// Like [`copy_forward`](Leaf::copy_forward) for the cells before `end`, last first.
    pub(super) fn copy_backward(&self, mut end: usize, at: Index, run: &mut Cells, len_max: usize) {
        while end > 0 && run.len() < len_max {
            end -= 1;
            if self.is_shadowed(end, at) {
                end = self.count_before(&SearchKey::new(self.cells.key(self.number(end)), at));
            }
            run.copy_from(&self.cells, self.number(end));
        }
    }

    /// Returns the full key and index of the cell at a sorted position.
    pub(super) fn get(&self, position: usize) -> Option<(&[u8], Index)> {
        let number = to_usize(*self.order.get(position)?);
        Some((self.cells.key(number), self.cells.list[number].index))
    }

    /// Records that every key that belongs in this leaf is within `lower..=upper`.
    pub(super) fn narrow(&mut self, lower: &[u8], upper: &[u8]) {
        let shared_len = common_prefix_len(lower, upper);
        assert!(shared_len >= self.shared_len, "the range of a leaf never grows");
        if shared_len == self.shared_len {
            return;
        }

        self.shared_len = shared_len;
        for (prefix, number) in self.prefixes.iter_mut().zip(&self.order) {
            *prefix = prefix_of(self.cells.key(to_usize(*number)), shared_len);
        }
    }

    /// Returns whether a search has to compare whole keys to tell some cells apart.
    #[cfg(test)]
    pub(super) fn has_equal_prefixes(&self) -> bool {
        self.prefixes.windows(2).any(|pair| pair[0] == pair[1])
    }

    /// Splits a full leaf and returns the upper half. When appending to the last leaf, the upper
    /// half is empty, so that keys inserted in order fill their leaves completely.
    pub(super) fn split(&mut self, sought: &SearchKey<'_>, is_last: bool) -> Leaf {
        let middle = if is_last && self.count_before(sought) == self.len() {
            self.len()
        } else {
            self.len() / 2
        };
        let lower = self.part(0, middle);
        let upper = self.part(middle, self.len());
        *self = lower;
        upper
    }

    fn part(&self, start: usize, end: usize) -> Leaf {
        let mut part = Leaf {
            shared_len: self.shared_len,
            prefixes: Vec::with_capacity(LEAF_CELLS_MAX),
            order: Vec::with_capacity(LEAF_CELLS_MAX),
            cells: Cells { list: Vec::with_capacity(LEAF_CELLS_MAX), bytes: Vec::new() },
            replaced: 0,
        };
        // Reserve room for the copied cells and half as much again.
        let share = self.cells.bytes.len() * (end - start) / self.len().max(1);
        part.cells.bytes.reserve_exact(share + share / 2);
        part.prefixes.extend_from_slice(&self.prefixes[start..end]);
        part.order.extend((0..).take(end - start));
        (start..end).for_each(|position| part.cells.copy_from(&self.cells, self.number(position)));
        part
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_below_is_correct_at_every_length() {
        let mut leaf = Leaf::default();
        for next in (0..).take(LEAF_CELLS_MAX + STRIDE) {
            for sought in 0..=next + 1 {
                let below = leaf.prefixes.iter().filter(|prefix| **prefix < sought).count();
                assert_eq!(leaf.count_below(sought), below, "{sought} among {next}");
            }
            // Groups of three equal prefixes cross the stride boundaries.
            leaf.prefixes.push(next - next % 3);
            leaf.order.push(0);
        }
    }
}
