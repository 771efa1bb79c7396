//! The storage of lists: one row for each element, keyed by a dense 64-bit position.
//!
//! The metadata is the position of the first element (8 bytes, big-endian). A new list starts in
//! the middle of the position space, so it can grow in both directions. Inserting or removing in
//! the middle shifts the shorter side.

use std::ops::{Bound, Range};

use strandline_engine::{Direction, Value};

use super::Collection;
use crate::encoding::head::Kind;
use crate::encoding::number::{ordered, split_ordered};
use crate::error::Result;
use crate::state::apply::Apply;
use crate::state::budget::Store;

/// The position of the first element of a new list.
const ORIGIN: u64 = 1 << 63;

/// One end of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The end with index 0.
    Left,
    /// The end with the highest index.
    Right,
}

/// A list.
#[derive(Debug)]
pub struct List {
    /// The underlying rows.
    pub rows: Collection,
}

impl From<Collection> for List {
    fn from(rows: Collection) -> Self {
        Self { rows }
    }
}

impl Default for List {
    fn default() -> Self {
        Collection::new(Kind::List).into()
    }
}

impl List {
    /// Returns the number of elements.
    pub fn len(&self) -> u64 {
        self.rows.len
    }

    /// Returns whether there are no elements.
    pub fn is_empty(&self) -> bool {
        self.rows.len == 0
    }

    fn first(&self) -> u64 {
        split_ordered(&self.rows.meta).map_or(ORIGIN, |(first, _)| first)
    }

    fn key(&self, index: u64) -> [u8; 8] {
        ordered(self.first() + index)
    }

    /// Returns the element at an index below [`len`](Self::len).
    pub fn get(&self, store: &dyn Store, index: u64) -> Result<Value> {
        self.rows.require(store, &self.key(index))
    }

    /// Replaces the element at an index below [`len`](Self::len).
    pub fn set(&mut self, apply: &mut Apply<'_, '_>, index: u64, element: &[u8]) -> Result {
        self.rows.put(apply, &self.key(index), element)
    }

    /// Returns the elements at a range of indexes.
    pub fn range<'a>(
        &self,
        store: &'a dyn Store,
        indexes: Range<u64>,
        direction: Direction,
    ) -> impl Iterator<Item = Result<Value>> + use<'a> {
        let range = strandline_engine::Range {
            start: Bound::Included(self.key(indexes.start).to_vec()),
            end: Bound::Excluded(self.key(indexes.end).to_vec()),
            direction,
        };
        self.rows.range(store, range).map(|row| Ok(row?.1))
    }

    /// Returns all elements with their indexes, starting at one end.
    pub fn iter<'a>(
        &self,
        store: &'a dyn Store,
        from: End,
    ) -> impl Iterator<Item = Result<(u64, Value)>> + use<'a> {
        let len = self.len();
        let direction = if from == End::Left { Direction::Forward } else { Direction::Backward };
        (0..len).zip(self.range(store, 0..len, direction)).map(move |(step, element)| {
            Ok((if from == End::Left { step } else { len - 1 - step }, element?))
        })
    }

    /// Adds an element at one end.
    pub fn push(&mut self, apply: &mut Apply<'_, '_>, end: End, element: &[u8]) -> Result {
        self.grow(end);
        self.set(apply, self.index_of(end), element)
    }

    /// Removes and returns the element at one end of a list that is not empty.
    pub fn pop(&mut self, apply: &mut Apply<'_, '_>, end: End) -> Result<Value> {
        let element = self.get(apply, self.index_of(end))?;
        self.shrink(apply, end, 1)?;
        Ok(element)
    }

    /// Inserts an element so that it has this index.
    pub fn insert(&mut self, apply: &mut Apply<'_, '_>, index: u64, element: &[u8]) -> Result {
        let len = self.len();
        let (end, moved) =
            if index < len / 2 { (End::Left, 0..index) } else { (End::Right, index..len) };
        let elements = self.collect(apply, moved)?;
        self.grow(end);
        self.set(apply, index, element)?;
        self.overwrite(apply, if end == End::Left { 0 } else { index + 1 }, &elements)
    }

    /// Removes the elements at these indexes, which must be ascending.
    pub fn remove(&mut self, apply: &mut Apply<'_, '_>, indexes: &[u64]) -> Result {
        let (Some(&lowest), Some(&highest)) = (indexes.first(), indexes.last()) else {
            return Ok(());
        };
        let (end, affected) = match highest < self.len() - lowest {
            true => (End::Left, 0..highest),
            false => (End::Right, lowest..self.len()),
        };
        let elements = affected.clone().zip(self.collect(apply, affected.clone())?);
        let kept = elements.filter(|(index, _)| indexes.binary_search(index).is_err());
        let kept: Vec<_> = kept.map(|(_, element)| element).collect();
        self.shrink(apply, end, indexes.len() as u64)?;
        self.overwrite(apply, affected.start, &kept)
    }

    /// Keeps only a range of indexes, which must not be empty.
    pub fn trim(&mut self, apply: &mut Apply<'_, '_>, kept: Range<u64>) -> Result {
        let kept_len = kept.end - kept.start;
        // If nearly everything goes, copy the rest. Saving the copy discards the old rows, and they
        // are then reclaimed in the background.
        if kept_len < self.len() / 16 {
            let elements = self.collect(apply, kept)?;
            *self = Self::default();
            return elements.iter().try_for_each(|element| self.push(apply, End::Right, element));
        }
        self.shrink(apply, End::Right, self.len() - kept.end)?;
        self.shrink(apply, End::Left, kept.start)
    }

    fn index_of(&self, end: End) -> u64 {
        if end == End::Left { 0 } else { self.len() - 1 }
    }

    fn collect(&self, store: &dyn Store, indexes: Range<u64>) -> Result<Vec<Value>> {
        self.range(store, indexes, Direction::Forward).collect()
    }

    fn overwrite(&mut self, apply: &mut Apply<'_, '_>, start: u64, elements: &[Value]) -> Result {
        (start..).zip(elements).try_for_each(|(index, element)| self.set(apply, index, element))
    }

    /// Adds a position at one end, for which the caller must write a row.
    fn grow(&mut self, end: End) {
        if end == End::Left {
            self.rows.meta = ordered(self.first() - 1).to_vec();
        }
        self.rows.len += 1;
    }

    /// Deletes `count` elements at one end.
    fn shrink(&mut self, apply: &mut Apply<'_, '_>, end: End, count: u64) -> Result {
        let start = if end == End::Left { 0 } else { self.len() - count };
        for index in start..start + count {
            self.rows.delete(apply, &self.key(index))?;
        }
        if end == End::Left {
            self.rows.meta = self.key(count).to_vec();
        }
        self.rows.len -= count;
        Ok(())
    }
}
