//! Cells (versions of keys) and their sort order, for a leaf of the memtable's B-tree or for the
//! separators in its root.
//!
//! The key prefixes are stored in their own array, so a search touches few cache lines and compares
//! whole keys only when prefixes are equal. Sorting moves no cell; only an array of their numbers
//! is kept sorted. A prefix starts after the bytes that all keys between the leaf's separators
//! share, such as the keyspace and the number of a collection.
//!
//! A cell's *number* is its place in the order of insertion, and its *position* is its place in the
//! sort order. A cell is *shadowed* for a reader that sees a newer version of its key. A `run` is
//! the buffer into which a cursor copies consecutive cells.

use std::cmp::Ordering as Order;

use super::cells::{Cells, SearchKey, to_usize};
use super::run::RunWriter;
use crate::Index;
use crate::types::key::padded;

/// Up to this many prefixes, a search compares every eighth one and then the eight in between. With
/// more, it is a binary search.
const STRIDED_LEN_MAX: usize = 128;
const STRIDE: usize = 8;

/// The first 16 bytes of a key that are not shared, as a number with the same order. Shorter keys
/// are padded with zeros, so equal prefixes do not imply equal keys.
type Prefix = u128;

#[inline]
fn prefix_of(key: &[u8], shared_len: usize) -> Prefix {
    Prefix::from_le_bytes(padded(key, shared_len)).swap_bytes()
}

/// The cells that a cursor returns.
#[derive(Clone, Copy)]
pub(super) struct Visibility {
    /// The index of the reader. Cells that are shadowed at this index are skipped.
    pub(super) at: Index,
    /// The last entry of the memtable. Cells of later entries are skipped.
    pub(super) last: Index,
}

/// Cells, and the sort order of those that have been [placed](SortedCells::place).
///
/// Invariant: `prefixes` and `order` have the same length, and `order` lists no cell twice.
#[derive(Default)]
pub(super) struct SortedCells {
    /// The number of leading bytes that are the same in every key that belongs here. Only such keys
    /// may be searched for.
    shared_len: usize,
    /// The key prefixes, sorted.
    prefixes: Vec<Prefix>,
    /// The cell numbers, in sort order.
    order: Vec<u32>,
    pub(super) cells: Cells,
}

impl SortedCells {
    /// Returns the number of cells that are in the order.
    pub(super) fn len(&self) -> usize {
        self.order.len()
    }

    /// Returns the number of the cell at a sorted position.
    #[inline]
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
        if self.len() > STRIDED_LEN_MAX {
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

    /// Adds a cell to the order. If it replaces one with the same key and index, returns the number
    /// of that one.
    pub(super) fn place(&mut self, number: usize) -> Option<usize> {
        let sought = self.cells.search_key(number);
        let position = self.count_before(&sought);
        let number = u32::try_from(number).expect("a memtable has fewer than 2^32 cells");
        if self.has_prefix_of(position, &sought)
            && self.get(position) == Some((sought.key, sought.index))
        {
            return Some(to_usize(std::mem::replace(&mut self.order[position], number)));
        }

        self.prefixes.insert(position, prefix_of(sought.key, self.shared_len));
        self.order.insert(position, number);
        None
    }

    /// Removes from the order the cells that are shadowed at `at` and that `may_remove` accepts.
    pub(super) fn remove_shadowed(
        &mut self,
        at: Index,
        mut may_remove: impl FnMut(&Cells, usize) -> bool,
    ) {
        let mut kept = 0;
        for position in 0..self.len() {
            // The position before this one has not been overwritten with another cell yet.
            if !self.is_shadowed(position, at) || !may_remove(&self.cells, self.number(position)) {
                self.prefixes[kept] = self.prefixes[position];
                self.order[kept] = self.order[position];
                kept += 1;
            }
        }
        self.prefixes.truncate(kept);
        self.order.truncate(kept);
    }

    /// Moves the cells from `position` on into a new value, in which the number of each is its
    /// position. That has room for `capacity` cells.
    pub(super) fn split_off(&mut self, position: usize, capacity: usize) -> Self {
        let count = self.len() - position;
        // Reserve room for the moved cells and half as much again.
        let share = self.cells.bytes_len() * count / self.cells.len().max(1);
        let mut part = Self {
            shared_len: self.shared_len,
            prefixes: Vec::with_capacity(capacity),
            order: Vec::with_capacity(capacity),
            cells: Cells::with_capacity(capacity, share + share / 2),
        };

        part.prefixes.extend(self.prefixes.drain(position..));
        part.order.extend((0..).take(count));
        for number in self.order.drain(position..) {
            part.cells.move_from(&mut self.cells, to_usize(number));
        }
        part
    }

    /// Returns whether the cell at `position` is shadowed for a reader at `at`: the cell before it
    /// is a newer version of the same key, and is not too new for that reader.
    #[inline]
    fn is_shadowed(&self, position: usize, at: Index) -> bool {
        let Some(before) = position.checked_sub(1) else { return false };
        if self.prefixes.get(position) != Some(&self.prefixes[before]) {
            return false;
        }
        let newer = self.cells.search_key(self.number(before));
        newer.index <= at && newer.key == self.cells.key(self.number(position))
    }

    /// Copies cells from `position` onwards until `run` has `len_max`, and skips the versions that
    /// they shadow for the reader.
    pub(super) fn copy_forward(
        &self,
        mut position: usize,
        Visibility { at, last }: Visibility,
        run: &mut RunWriter<'_>,
        len_max: usize,
    ) {
        let ahead = (position..self.len()).take(len_max - run.len());
        run.prefetch(&self.cells, ahead.map(|position| self.number(position)));

        while position < self.len() && run.len() < len_max {
            let number = self.number(position);
            if self.cells.index(number) <= last {
                run.copy_from(&self.cells, number);
            }
            position += 1;
            if self.is_shadowed(position, at) {
                position = self.count_up_to(&SearchKey::oldest(self.cells.key(number)));
            }
        }
    }

    /// Like [`copy_forward`](Self::copy_forward) for the cells before `end`, last first.
    pub(super) fn copy_backward(
        &self,
        mut end: usize,
        Visibility { at, last }: Visibility,
        run: &mut RunWriter<'_>,
        len_max: usize,
    ) {
        let ahead = (0..end).rev().take(len_max - run.len());
        run.prefetch(&self.cells, ahead.map(|position| self.number(position)));

        while end > 0 && run.len() < len_max {
            end -= 1;
            if self.is_shadowed(end, at) {
                end = self.count_before(&SearchKey::new(self.cells.key(self.number(end)), at));
            }
            if self.cells.index(self.number(end)) <= last {
                run.copy_from(&self.cells, self.number(end));
            }
        }
    }

    /// Returns the full key and index of the cell at a sorted position.
    pub(super) fn get(&self, position: usize) -> Option<(&[u8], Index)> {
        let number = to_usize(*self.order.get(position)?);
        Some((self.cells.key(number), self.cells.index(number)))
    }

    /// Records that all keys that belong here have the same first `shared_len` bytes.
    pub(super) fn narrow(&mut self, shared_len: usize) {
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
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_below_is_correct_at_every_length() {
        let mut leaf = SortedCells::default();
        for next in (0..).take(STRIDED_LEN_MAX + STRIDE) {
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
