//! A bidirectional k-way merge of cursors.
//!
//! A heap orders the children by their current cell. A step advances the top child and sifts it
//! down, which is cheap while the same child stays on top. Changing direction costs one seek per
//! child, but is rare.
//!
//! Two children never have a cell at the same position, because an entry writes each key once and
//! each cell is in one memtable or table. The merge does not handle duplicates.

use std::cmp::Ordering;

use crate::types::cursor::Cursor;
use crate::types::key::{Cell, compare};
use crate::types::range_tombstones::RangeTombstone;
use crate::{Direction, Index, Result, Value};

/// A cursor over the union of its children.
///
/// Invariant: `heap` holds the valid children, and its top has the next cell in `direction`.
pub(crate) struct MergeCursor<C> {
    children: Vec<C>,
    /// Positions in `children`, as a binary heap.
    heap: Vec<usize>,
    direction: Direction,
}

impl<C: Cursor> MergeCursor<C> {
    /// Creates an invalid cursor over `children`.
    pub(crate) fn new(children: Vec<C>) -> Self {
        let heap = Vec::with_capacity(children.len());
        Self { children, heap, direction: Direction::Forward }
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
        self.rebuild();
        Ok(())
    }

    fn rebuild(&mut self) {
        self.heap.clear();
        let on_a_cell =
            self.children.iter().enumerate().filter(|(_, child)| child.cell().is_some());
        self.heap.extend(on_a_cell.map(|(child, _)| child));
        for parent in (0..self.heap.len() / 2).rev() {
            self.sift_down(parent);
        }
    }

    /// Returns whether the cell of child `a` comes before that of child `b` in the current
    /// direction.
    fn comes_before(&self, a: usize, b: usize) -> bool {
        let place = |child: usize| {
            let cell = self.children[child].cell().expect("the heap holds children on a cell");
            (cell.key, cell.index)
        };
        let order = compare(place(a), place(b));
        debug_assert_ne!(order, Ordering::Equal, "a cell is in only one input");
        match self.direction {
            Direction::Forward => order == Ordering::Less,
            Direction::Backward => order == Ordering::Greater,
        }
    }

    fn sift_down(&mut self, mut parent: usize) {
        loop {
            let mut foremost = parent;
            for child in [2 * parent + 1, 2 * parent + 2] {
                if child < self.heap.len()
                    && self.comes_before(self.heap[child], self.heap[foremost])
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

    /// Moves one cell in the current direction.
    fn step(&mut self) -> Result<()> {
        let Some(&top) = self.heap.first() else { return Ok(()) };
        let child = &mut self.children[top];
        let moved = match self.direction {
            Direction::Forward => child.next(),
            Direction::Backward => child.prev(),
        };
        if let Err(error) = moved {
            self.heap.clear();
            return Err(error);
        }
        if self.children[top].cell().is_none() {
            self.heap.swap_remove(0);
        }
        if !self.heap.is_empty() {
            self.sift_down(0);
        }
        Ok(())
    }

    /// Changes direction at the current cell by moving the other children to its far side.
    fn turn(&mut self, direction: Direction) -> Result<()> {
        let Some(&top) = self.heap.first() else { return Ok(()) };
        let cell = self.children[top].cell().expect("the heap holds children on a cell");
        let key = cell.key.to_vec();
        let index = cell.index;
        self.heap.clear();
        for (position, child) in self.children.iter_mut().enumerate() {
            if position == top {
                continue;
            }
            match direction {
                Direction::Forward => child.seek(&key, index)?,
                Direction::Backward => child.seek_before(&key, index)?,
            }
        }
        self.direction = direction;
        self.rebuild();
        debug_assert_eq!(
            self.heap.first(),
            Some(&top),
            "the current cell is still first in the heap"
        );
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
        self.place_all(Direction::Forward, Cursor::first)
    }

    fn last(&mut self) -> Result<()> {
        self.place_all(Direction::Backward, Cursor::last)
    }

    fn next(&mut self) -> Result<()> {
        if self.direction == Direction::Backward {
            self.turn(Direction::Forward)?;
        }
        self.step()
    }

    fn prev(&mut self) -> Result<()> {
        if self.direction == Direction::Forward {
            self.turn(Direction::Backward)?;
        }
        self.step()
    }

    fn cell(&self) -> Option<Cell<'_>> {
        self.children[*self.heap.first()?].cell()
    }

    fn value(&self) -> Value {
        let top = *self.heap.first().expect("an invalid cursor has no value");
        self.children[top].value()
    }

    fn skip_hidden(&mut self, tombstone: &RangeTombstone, direction: Direction) -> Result<()> {
        assert_eq!(direction, self.direction, "skipping continues the last move");
        self.place_all(direction, |child| child.skip_hidden(tombstone, direction))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memtable::{Memtable, Scratch};
    use crate::{Batch, KeyspaceId};

    #[test]
    fn merge_matches_a_single_cursor_in_both_directions() {
        let whole = Memtable::new();
        let parts = [Memtable::new(), Memtable::new(), Memtable::new()];
        let mut scratch = Scratch::default();
        for index in 1..=60_u64 {
            let mut batch = Batch::new();
            let key = [u8::try_from(index * 7 % 20).unwrap()];
            batch.put(KeyspaceId::DEFAULT, &key, &index.to_le_bytes()).unwrap();
            whole.insert(Index(index), batch.ops(), &mut scratch);
            let part = usize::try_from(index * 5 % 3).unwrap();
            parts[part].insert(Index(index), batch.ops(), &mut scratch);
        }
        // No version is shadowed at index 0.
        let mut expected = whole.cursor(Index(0));
        let mut merged = MergeCursor::new(parts.iter().map(|part| part.cursor(Index(0))).collect());
        expected.first().unwrap();
        merged.first().unwrap();
        // A fixed pattern with turns after runs of every length, which also leaves and re-enters
        // the range.
        for round in 0..200_usize {
            let steps = round % 17;
            for _ in 0..steps {
                assert_eq!(merged.cell(), expected.cell(), "in round {round}");
                let Some(cell) = expected.cell() else {
                    if round % 2 == 0 {
                        expected.last().unwrap();
                        merged.last().unwrap();
                    } else {
                        expected.first().unwrap();
                        merged.first().unwrap();
                    }
                    continue;
                };
                assert_eq!(*merged.value(), *cell.value);
                if round % 3 == 1 {
                    expected.prev().unwrap();
                    merged.prev().unwrap();
                } else {
                    expected.next().unwrap();
                    merged.next().unwrap();
                }
            }
        }
    }
}
