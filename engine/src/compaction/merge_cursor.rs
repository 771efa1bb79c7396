//! A bidirectional k-way merge of cursors, like RocksDB's `MergingIterator`. Scans and compactions
//! use it to read several memtables and sorted runs as one sequence of all their cells.
//!
//! A heap orders the children by their current cell. A step advances the top child and sifts it
//! down, which is cheap while the same child stays on top. Only a seek changes the direction,
//! because no scan turns around. The heap holds the start of each child's key as a number, so most
//! comparisons do not have to ask the children.
//!
//! Two children never have a cell at the same position, because an entry writes each key once and
//! each cell is in one memtable or table. The merge does not handle duplicates.

use std::cmp::Ordering;

use crate::types::cursor::Cursor;
use crate::types::key::{Cell, compare, padded};
use crate::types::range_tombstones::RangeTombstone;
use crate::{Direction, Index, Result, Value};

/// A cursor over the union of its children.
///
/// Invariant: `heap` holds the valid children, and its top has the next cell in `direction`.
pub(crate) struct MergeCursor<C> {
    children: Vec<C>,
    heap: Vec<HeapEntry>,
    direction: Direction,
}

/// A child that is on a cell.
#[derive(Clone, Copy)]
struct HeapEntry {
    /// The [`abbreviation`] of the cell. It is not kept up for the last child in the heap.
    abbreviation: u128,
    /// The position in `children`.
    child: usize,
}

/// Returns the first 16 bytes of the key of `cell`, as a number with the same order.
#[inline]
fn abbreviation(cell: &Cell<'_>) -> u128 {
    u128::from_le_bytes(padded(cell.key, 0)).swap_bytes()
}

impl<C: Cursor> MergeCursor<C> {
    /// Creates an invalid cursor over `children`.
    pub(crate) fn new(children: Vec<C>) -> Self {
        let heap = Vec::with_capacity(children.len());
        Self { children, heap, direction: Direction::Forward }
    }

    pub(crate) fn children(&self) -> &[C] {
        &self.children
    }

    /// Returns the position of the child that has the current cell.
    ///
    /// # Panics
    ///
    /// If the cursor is invalid.
    pub(crate) fn current_child(&self) -> usize {
        self.heap[0].child
    }

    /// Repositions every child and rebuilds the heap.
    fn place_all(
        &mut self,
        direction: Direction,
        mut place: impl FnMut(&mut C) -> Result<()>,
    ) -> Result<()> {
        self.heap.clear();
        self.direction = direction;
        for child in &mut self.children {
            place(child)?;
        }

        for (child, cursor) in self.children.iter().enumerate() {
            self.heap.extend(
                cursor.cell().map(|cell| HeapEntry { abbreviation: abbreviation(&cell), child }),
            );
        }
        for parent in (0..self.heap.len() / 2).rev() {
            self.sift_down(parent);
        }
        Ok(())
    }

    /// Returns whether the cell of child `a` comes before that of child `b` in the current
    /// direction.
    #[inline]
    fn comes_before(&self, a: &HeapEntry, b: &HeapEntry) -> bool {
        let order =
            a.abbreviation.cmp(&b.abbreviation).then_with(|| self.compare_cells(a.child, b.child));
        debug_assert_ne!(order, Ordering::Equal, "a cell is in only one input");
        match self.direction {
            Direction::Forward => order == Ordering::Less,
            Direction::Backward => order == Ordering::Greater,
        }
    }

    fn compare_cells(&self, a: usize, b: usize) -> Ordering {
        let place = |child: usize| {
            let cell = self.children[child].cell().expect("the heap holds children on a cell");
            (cell.key, cell.index)
        };
        compare(place(a), place(b))
    }

    fn sift_down(&mut self, mut parent: usize) {
        loop {
            let mut foremost = parent;
            for child in [2 * parent + 1, 2 * parent + 2] {
                if child < self.heap.len()
                    && self.comes_before(&self.heap[child], &self.heap[foremost])
                {
                    foremost = child;
                }
            }
            if foremost == parent {
                return;
            }
            self.heap.swap(parent, foremost);
            parent = foremost;
        }
    }

    /// Moves one cell in `direction`, which must be that of the last seek.
    #[inline(always)]
    fn step(&mut self, direction: Direction) -> Result<()> {
        let Some(&HeapEntry { child: top, .. }) = self.heap.first() else { return Ok(()) };
        assert_eq!(direction, self.direction, "only a seek changes the direction");
        let child = &mut self.children[top];
        let moved = match direction {
            Direction::Forward => child.next(),
            Direction::Backward => child.prev(),
        };
        moved.inspect_err(|_| self.heap.clear())?;

        match child.cell() {
            Some(_) if self.heap.len() == 1 => return Ok(()),
            Some(cell) => self.heap[0].abbreviation = abbreviation(&cell),
            None => _ = self.heap.swap_remove(0),
        }
        self.sift_down(0);
        Ok(())
    }
}

impl<C: Cursor> Cursor for MergeCursor<C> {
    fn seek(&mut self, key: &[u8], index: Index) -> Result<()> {
        self.place_all(Direction::Forward, |child| child.seek(key, index))
    }

    fn seek_before(&mut self, key: &[u8], index: Index) -> Result<()> {
        self.place_all(Direction::Backward, |child| child.seek_before(key, index))
    }

    fn first(&mut self) -> Result<()> {
        self.place_all(Direction::Forward, |child| child.first())
    }

    #[inline(always)]
    fn next(&mut self) -> Result<()> {
        self.step(Direction::Forward)
    }

    #[inline(always)]
    fn prev(&mut self) -> Result<()> {
        self.step(Direction::Backward)
    }

    #[inline(always)]
    fn cell(&self) -> Option<Cell<'_>> {
        self.children[self.heap.first()?.child].cell()
    }

    #[inline(always)]
    fn share_value(&self, place: &mut Option<Value>) {
        let top = self.heap.first().expect("an invalid cursor has no value").child;
        self.children[top].share_value(place);
    }

    fn skip_hidden(&mut self, tombstone: &RangeTombstone, direction: Direction) -> Result<()> {
        assert_eq!(direction, self.direction, "skipping continues the last move");
        self.place_all(direction, |child| child.skip_hidden(tombstone, direction))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memtable::Memtable;
    use crate::testing::{batch, key, walk};

    #[test]
    fn merge_matches_a_single_cursor_in_both_directions() {
        let [whole, parts @ ..] = [(); 4].map(|()| Memtable::new(None));
        for index in 1..=60 {
            let batch = batch(&key(index * 7 % 20), &index.to_le_bytes());
            for memtable in [&whole, &parts[index as usize % 3]] {
                memtable.insert(Index(index), batch.ops());
            }
        }

        // A memtable's cursor skips the versions that are older than the one its reader sees. A
        // reader at index 0 sees none, so these cursors return all versions.
        let mut merged = MergeCursor::new(parts.map(|part| part.cursor(Index(0))).into());
        for direction in [Direction::Forward, Direction::Backward] {
            assert_eq!(walk(&mut merged, direction), walk(&mut whole.cursor(Index(0)), direction));
        }
    }
}
