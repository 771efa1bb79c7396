//! A leaf of a memtable: a bounded number of cells, which are hashed, and sorted only when needed.
//!
//! The memtable is a two-level B-tree, whose root holds the *separators* between the leaves and a
//! lock for each leaf (see `mod.rs`). A *cell* is one version of a key. The *horizon* is a log
//! index that no reader is below, so of a key's versions up to it only the newest is needed.
//!
//! A leaf is rarely in the CPU cache, so the cost of an operation is the memory that it touches. An
//! insert appends its cell and 16 bits of its key's hash, the *tag*. A lookup compares the tags.
//! Neither needs the sort order. The new cells are sorted when the leaf is full or when a cursor
//! reaches it, so that one visit pays the cache misses for all of them. Wormhole (Wu, Ni and Jiang,
//! 2019) has leaves of this kind.
//!
//! The hash has no seed, because keys that collide cost at most a search of one leaf.

use super::cells::{NewCell, SearchKey};
use super::sorted::SortedCells;
use crate::types::key::Found;
use crate::{Index, Value};

/// A leaf is full at this many cells. Larger leaves shrink the directory, but a cursor may have to
/// sort more.
const CELLS_MAX: usize = 128;
/// A full leaf is split if more than this many of its cells are still needed.
const KEPT_CELLS_MAX: usize = CELLS_MAX * 3 / 4;
/// A lookup compares this many tags at once.
const TAGS_PER_GROUP: usize = 16;
/// A value of this many bytes or more is never removed, and a lookup shares it instead of copying
/// it.
const LARGE_LEN_MIN: usize = 1 << 10;

type Tag = u16;

/// The tag of a cell that has been removed or moved, and of one that does not exist yet.
const VACANT: Tag = 0;

fn tag_of(hash: u64) -> Tag {
    (hash as Tag).max(VACANT + 1)
}

/// The cells between two separators.
///
/// Invariant: a cell whose number is below `sorted_count` is in the sort order, unless its tag is
/// [`VACANT`].
pub(super) struct Leaf {
    content: SortedCells,
    /// The number of cells that existed at the last sort.
    sorted_count: usize,
    /// The tag of each cell, by its number.
    tags: [Tag; CELLS_MAX],
}

impl Default for Leaf {
    fn default() -> Self {
        Self { content: SortedCells::default(), sorted_count: 0, tags: [VACANT; CELLS_MAX] }
    }
}

impl Leaf {
    /// Returns the cells as of the last [`sort`](Leaf::sort).
    pub(super) fn sorted(&self) -> &SortedCells {
        &self.content
    }

    pub(super) fn is_sorted(&self) -> bool {
        self.sorted_count == self.content.cells.len()
    }

    /// Adds a cell whose key has this hash. It replaces one with the same key and index. The leaf
    /// must [have room](Leaf::make_room).
    pub(super) fn push(&mut self, new: &NewCell<'_>, hash: u64) {
        self.tags[self.content.cells.len()] = tag_of(hash);
        self.content.cells.push(new);
    }

    /// Returns the newest version of a key that is not above the sought index.
    pub(super) fn get(&self, sought: &SearchKey<'_>, hash: u64) -> Option<Found> {
        let cells = &self.content.cells;
        let tag = tag_of(hash);
        let groups = self.tags.as_chunks::<TAGS_PER_GROUP>().0;

        // Writers overtake each other, so the versions of a key can be in any order. Of two with
        // the same index, the later one counts.
        let mut newest: Option<(usize, Index)> = None;
        for (group, tags) in groups.iter().enumerate().rev() {
            // Without an early exit, the compiler compares the whole group in one step.
            if !tags.iter().fold(false, |found, other| found | (*other == tag)) {
                continue;
            }
            for offset in (0..TAGS_PER_GROUP).rev().filter(|offset| tags[*offset] == tag) {
                let number = group * TAGS_PER_GROUP + offset;
                let index = cells.index(number);
                let is_newer = newest.is_none_or(|(_, newest)| index > newest);
                if is_newer && index <= sought.index && cells.key(number) == sought.key {
                    newest = Some((number, index));
                }
            }
        }

        // A short value is copied. Sharing its buffer (its chunk) would write to a reference count
        // that other readers write to as well.
        let (number, index) = newest?;
        let cell = cells.cell(number);
        let value = if cell.value.len() < LARGE_LEN_MIN {
            Value::tail_of(cell.value.into(), 0)
        } else {
            cells.value(number)
        };
        Some(Found { index, kind: cell.kind, value })
    }

    /// Adds the new cells to the order.
    pub(super) fn sort(&mut self) {
        for number in self.sorted_count..self.content.cells.len() {
            if let Some(replaced) = self.content.place(number) {
                self.tags[replaced] = VACANT;
            }
        }
        self.sorted_count = self.content.cells.len();
    }

    /// Returns whether there is room for a cell. A full leaf is sorted, and loses the versions that
    /// no reader at or above the `horizon` sees. If too many cells remain, it has to be split.
    #[inline]
    pub(super) fn make_room(&mut self, horizon: impl FnOnce() -> Index) -> bool {
        self.content.cells.len() < CELLS_MAX || self.compact(horizon())
    }

    fn compact(&mut self, horizon: Index) -> bool {
        self.sort();
        self.content.remove_shadowed(horizon, |cells, number| {
            // The tree looks up old versions of large values to estimate what a flush frees.
            let is_small = cells.value_len(number) < LARGE_LEN_MIN;
            if is_small {
                self.tags[number] = VACANT;
            }
            is_small
        });

        let has_room = self.content.len() <= KEPT_CELLS_MAX;
        if has_room {
            // Moving all remaining cells to a new leaf frees the slots of the removed ones.
            *self = self.split_off(0);
        }
        has_room
    }

    /// Returns the sorted position at which to split the leaf for the cell at `sought`. Returns
    /// `None` if another thread has made room since [`make_room`](Leaf::make_room) failed.
    ///
    /// When appending to the last leaf, the upper half is empty, so that keys inserted in order
    /// fill their leaves completely.
    pub(super) fn split_position(&self, sought: &SearchKey<'_>, is_last: bool) -> Option<usize> {
        let len = self.content.len();
        if self.sorted_count < CELLS_MAX || len <= KEPT_CELLS_MAX {
            return None;
        }

        let appends = is_last && self.content.count_before(sought) == len;
        Some(if appends { len } else { len / 2 })
    }

    /// Moves the cells from a sorted position on to a new leaf.
    pub(super) fn split_off(&mut self, position: usize) -> Leaf {
        assert!(self.is_sorted(), "every cell has a position");
        let mut tags = [VACANT; CELLS_MAX];
        for (tag, position) in tags.iter_mut().zip(position..self.content.len()) {
            *tag = std::mem::replace(&mut self.tags[self.content.number(position)], VACANT);
        }

        let content = self.content.split_off(position, CELLS_MAX);
        Leaf { sorted_count: content.len(), content, tags }
    }

    /// Records that all keys that belong in this leaf have the same first `shared_len` bytes.
    pub(super) fn narrow(&mut self, shared_len: usize) {
        self.content.narrow(shared_len);
    }
}
