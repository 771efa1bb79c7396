//! The storage of lists: a range of rows at each end, and a counted tree between them.
//!
//! ```text
//! left row range | tree: row range, element, element, row range, ... | right row range
//! ```
//!
//! A *row range* is a range of consecutive positions, with one row for each element. A push or pop
//! changes one row at an end, so a list that is only used as a queue or stack has no tree.
//!
//! An edit in the middle moves no elements. It puts the affected row range into the tree, as one
//! entry, and splits it there. Short row ranges are replaced by their elements, so that a list with
//! many such edits becomes chunks of elements in the leaves, and is still read with few lookups.
//!
//! The head records which positions are in use, including those of removed elements that the
//! [garbage](super::garbage) collector has yet to delete. A row range only grows into unused
//! positions.

use std::ops::Range;
use std::sync::Arc;

use strandline_engine::{Direction, Value};

use super::Collection;
use super::garbage::{self, DIRECT_ROWS_MAX, Leaves, Task};
use super::tree::{Corrupt, Entry, Node, Tree};
use crate::encoding::head::Kind;
use crate::encoding::number::{ordered, push_signed, push_varint, take_signed, take_varint};
use crate::error::Result;
use crate::state::apply::Apply;
use crate::state::budget::Store;

/// The first byte of an entry of the tree that holds an element.
const ELEMENT: u8 = 0;
/// The first byte of an entry of the tree that holds the first position of a row range.
const ROW_RANGE: u8 = 1;

/// The most elements that move between a row range and the tree at once.
const MOVED_ELEMENTS_MAX: u64 = 16;
/// A longer element never moves, because that would cost more than it saves.
const MOVED_LEN_MAX: usize = 256;

/// The positions of a row range.
pub(super) type RowRange = Range<i64>;

/// One end of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The end with index 0.
    Left,
    /// The end with the highest index.
    Right,
}

impl End {
    /// Returns the direction that leads away from this end.
    pub fn inwards(self) -> Direction {
        if self == End::Left { Direction::Forward } else { Direction::Backward }
    }

    /// Returns the `count` indexes at this end of `0..len`.
    pub fn indexes(self, count: u64, len: u64) -> Range<u64> {
        if self == End::Left { 0..count } else { len - count..len }
    }
}

/// Consecutive elements.
enum ListPiece {
    Element(Value),
    Rows(RowRange),
}

/// A list. Call [`finish`](Self::finish) after changing it.
#[derive(Debug)]
pub struct List {
    left: RowRange,
    tree: Tree,
    right: RowRange,
    /// No row exists outside these positions.
    used: RowRange,
    /// The number of rows that this command has deleted, and the deletions that it has deferred.
    deleted: u64,
    deferred: Vec<Task>,
}

impl Default for List {
    fn default() -> Self {
        Self::empty(Collection::new(Kind::List))
    }
}

impl List {
    fn empty(rows: Collection) -> Self {
        let tree = Tree::new(rows, 0, 0);
        Self { left: 0..0, tree, right: 0..0, used: 0..0, deleted: 0, deferred: Vec::new() }
    }

    /// Opens the list in a collection, which may be new.
    pub fn open(rows: Collection) -> Result<Self> {
        let mut list = Self::empty(rows);
        if !list.tree.rows.meta.is_empty() {
            list.decode_meta().ok_or_else(|| list.tree.rows.corrupt())?;
        }
        Ok(list)
    }

    fn decode_meta(&mut self) -> Option<()> {
        let mut meta = &self.tree.rows.meta[..];
        let mut number = || i64::try_from(take_varint(&mut meta)?).ok();
        let [left_len, right_len, left_gap, right_gap, spare, last_id] =
            [number()?, number()?, number()?, number()?, number()?, number()?];
        let start = take_signed(&mut meta)?;
        let ends_len = left_len.checked_add(right_len)?;

        self.used = start..start.checked_add(ends_len)?.checked_add(spare)?;
        let left = start.checked_add(left_gap)?;
        let right = self.used.end.checked_sub(right_gap)?;
        self.left = left..left.checked_add(left_len)?;
        self.right = right.checked_sub(right_len)?..right;
        self.tree.len = self.tree.rows.len.checked_sub(ends_len.cast_unsigned())?;
        self.tree.last_id = last_id.cast_unsigned();
        Some(())
    }

    /// Writes the pending changes and returns the collection, whose head the caller must save.
    pub fn finish(mut self, apply: &mut Apply<'_>) -> Result<Collection> {
        self.tree.flush(apply)?;
        garbage::defer(apply, &mut self.tree.rows, &self.deferred)?;

        // Most of these numbers are 0 in a queue, so they take one byte each.
        let left_len = len_of(&self.left);
        let right_len = len_of(&self.right);
        let len = self.len();
        let left_gap = if left_len == 0 { 0 } else { self.left.start.abs_diff(self.used.start) };
        let right_gap = if right_len == 0 { 0 } else { self.right.end.abs_diff(self.used.end) };
        let spare = len_of(&self.used) - left_len - right_len;

        let mut rows = self.tree.rows;
        rows.len = len;
        rows.meta.clear();
        for number in [left_len, right_len, left_gap, right_gap, spare, self.tree.last_id] {
            push_varint(&mut rows.meta, number);
        }
        push_signed(&mut rows.meta, self.used.start);
        Ok(rows)
    }

    /// Returns the number of elements.
    pub fn len(&self) -> u64 {
        self.tree_indexes().end + len_of(&self.right)
    }

    /// Returns whether there are no elements.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn tree_indexes(&self) -> Range<u64> {
        len_of(&self.left)..len_of(&self.left) + self.tree.len
    }

    /// Divides a range of indexes into a part of the left row range, ranks in the tree, and a part
    /// of the right row range.
    fn divide(&self, indexes: &Range<u64>) -> (RowRange, Range<u64>, RowRange) {
        let middle = self.tree_indexes();
        let ranks = overlap(indexes, middle.start, self.tree.len);
        (part_of(&self.left, 0, indexes), ranks, part_of(&self.right, middle.end, indexes))
    }

    /// Returns the position of the element at an index, unless it is stored in a leaf.
    fn position(&self, store: &dyn Store, index: u64) -> Result<Option<i64>> {
        let (left, ranks, right) = self.divide(&(index..index + 1));
        if ranks.is_empty() {
            return Ok(Some(if left.is_empty() { right.start } else { left.start }));
        }
        let found = self.row_range_at(store, ranks.start)?;
        Ok(found.map(|(row_range, covered)| part_of(&row_range, covered.start, &ranks).start))
    }

    /// Returns the row range that covers a rank of the tree, and the ranks of that row range.
    fn row_range_at(&self, store: &dyn Store, rank: u64) -> Result<Option<(RowRange, Range<u64>)>> {
        let (key, ranks) = self.tree.cursor(store).entry_at(rank)?;
        Ok(decode_row_range(&key, ranks.end - ranks.start)?.map(|row_range| (row_range, ranks)))
    }

    /// Returns the element at an index below [`len`](Self::len).
    pub fn get(&self, store: &dyn Store, index: u64) -> Result<Value> {
        let (left, ranks, right) = self.divide(&(index..index + 1));
        if ranks.is_empty() {
            let position = if left.is_empty() { right.start } else { left.start };
            return self.tree.rows.require(store, &row_key(position));
        }
        let element = self.range(store, index..index + 1, Direction::Forward).next();
        element.unwrap_or_else(|| Err(self.tree.rows.corrupt()))
    }

    /// Returns the elements at a range of indexes.
    pub fn range<'a>(
        &'a self,
        store: &'a dyn Store,
        indexes: Range<u64>,
        direction: Direction,
    ) -> impl Iterator<Item = Result<Value>> + 'a {
        let mut pieces = self.pieces(store, indexes, direction);
        let mut row_range = None;
        std::iter::from_fn(move || {
            loop {
                if let Some(element) = row_range.as_mut().and_then(Iterator::next) {
                    return Some(element);
                }
                row_range = match pieces.next()? {
                    Ok(ListPiece::Rows(row_range)) => {
                        Some(self.read_row_range(store, row_range, direction))
                    }
                    Ok(ListPiece::Element(element)) => return Some(Ok(element)),
                    Err(error) => return Some(Err(error)),
                };
            }
        })
    }

    /// Returns all elements with their indexes, starting at one end.
    pub fn iter<'a>(
        &'a self,
        store: &'a dyn Store,
        from: End,
    ) -> impl Iterator<Item = Result<(u64, Value)>> + 'a {
        let len = self.len();
        (0..len).zip(self.range(store, 0..len, from.inwards())).map(move |(step, element)| {
            Ok((if from == End::Left { step } else { len - 1 - step }, element?))
        })
    }

    /// Returns the numbers of the rows of each row range, in ascending order, with the index of its
    /// first element.
    pub(crate) fn row_ranges(&self, store: &dyn Store) -> Result<Vec<(Range<u64>, u64)>> {
        let mut row_ranges = Vec::new();
        let mut index = 0;
        for piece in self.pieces(store, 0..self.len(), Direction::Forward) {
            match piece? {
                ListPiece::Element(_) => index += 1,
                ListPiece::Rows(row_range) => {
                    row_ranges.push((number_of(row_range.start)..number_of(row_range.end), index));
                    index += len_of(&row_range);
                }
            }
        }

        row_ranges.sort_unstable_by_key(|(rows, _)| rows.start);
        Ok(row_ranges)
    }

    fn read_row_range<'a>(
        &'a self,
        store: &'a dyn Store,
        row_range: RowRange,
        direction: Direction,
    ) -> impl Iterator<Item = Result<Value>> + 'a {
        let rows = self.tree.rows.numbered(
            store,
            number_of(row_range.start)..number_of(row_range.end),
            direction,
        );
        rows.map(|row| Ok(row?.1))
    }

    fn pieces<'a>(
        &'a self,
        store: &'a dyn Store,
        indexes: Range<u64>,
        direction: Direction,
    ) -> impl Iterator<Item = Result<ListPiece>> + 'a {
        let is_forward = direction == Direction::Forward;
        let (left, mut ranks, right) = self.divide(&indexes);
        let (first, last) = if is_forward { (left, right) } else { (right, left) };

        let mut cursor = self.tree.cursor(store);
        let mut pending = Vec::new();
        let middle = std::iter::from_fn(move || {
            if pending.is_empty() && !ranks.is_empty() {
                let found = cursor.seek(if is_forward { ranks.start } else { ranks.end - 1 });
                let loaded = found.and_then(|(covered, leaf)| {
                    pending = leaf_pieces(leaf, covered.start, &ranks)?;
                    if is_forward {
                        pending.reverse();
                        ranks.start = covered.end;
                    } else {
                        ranks.end = covered.start;
                    }
                    Ok(())
                });
                if let Err(error) = loaded {
                    return Some(Err(error));
                }
            }
            pending.pop().map(Ok)
        });
        let end_row_range =
            |row_range: RowRange| (!row_range.is_empty()).then_some(Ok(ListPiece::Rows(row_range)));
        end_row_range(first).into_iter().chain(middle).chain(end_row_range(last))
    }

    /// Replaces the element at an index below [`len`](Self::len).
    pub fn set(&mut self, apply: &mut Apply<'_>, index: u64, element: &[u8]) -> Result {
        if let Some(position) = self.position(apply, index)? {
            return self.tree.rows.put(apply, &row_key(position), element);
        }
        let rank = index - len_of(&self.left);
        self.tree.remove_range(apply, rank..rank + 1, false)?;
        self.insert_element(apply, rank, element)
    }

    /// Adds an element at one end.
    pub fn push(&mut self, apply: &mut Apply<'_>, end: End, element: &[u8]) -> Result {
        let position = match end {
            End::Left => {
                if self.left.start != self.used.start {
                    self.fold(apply, end)?;
                }
                self.used.start -= 1;
                self.left.start = self.used.start;
                self.left.start
            }
            End::Right => {
                if self.right.end != self.used.end {
                    self.fold(apply, end)?;
                }
                self.used.end += 1;
                self.right.end = self.used.end;
                self.right.end - 1
            }
        };
        self.tree.rows.put(apply, &row_key(position), element)
    }

    /// Removes and returns the element at one end of a list that is not empty.
    pub fn pop(&mut self, apply: &mut Apply<'_>, end: End) -> Result<Value> {
        self.refill(apply, end)?;
        let indexes = end.indexes(1, self.len());
        let element = self.get(apply, indexes.start)?;
        self.remove(apply, indexes)?;
        Ok(element)
    }

    /// Inserts an element so that it has this index.
    pub fn insert(&mut self, apply: &mut Apply<'_>, index: u64, element: &[u8]) -> Result {
        if index == 0 || index == self.len() {
            return self.push(apply, if index == 0 { End::Left } else { End::Right }, element);
        }
        self.fold_around(apply, &(index..index))?;

        let rank = index - len_of(&self.left);
        self.cut(apply, rank)?;
        self.absorb_around(apply, rank)?;
        self.insert_element(apply, rank, element)
    }

    /// Removes the elements at a range of indexes. This changes few rows, however many they are.
    pub fn remove(&mut self, apply: &mut Apply<'_>, indexes: Range<u64>) -> Result {
        if indexes.is_empty() {
            return Ok(());
        }
        self.fold_around(apply, &indexes)?;
        let (left, ranks, right) = self.divide(&indexes);

        shrink(&mut self.left, &left);
        shrink(&mut self.right, &right);
        self.delete_row_range(apply, left)?;
        self.delete_row_range(apply, right)?;
        if ranks.is_empty() {
            return Ok(());
        }

        self.cut(apply, ranks.start)?;
        self.cut(apply, ranks.end)?;
        let is_large = ranks.end - ranks.start > DIRECT_ROWS_MAX;
        let removed = self.tree.remove_range(apply, ranks.clone(), is_large)?;
        self.deferred
            .extend(removed.subtrees.iter().map(|id| Task::Subtree(Leaves::ListRows, *id)));
        for (key, count) in removed.entries {
            if let Some(row_range) = decode_row_range(&key, count)? {
                self.delete_row_range(apply, row_range)?;
            }
        }
        self.absorb_around(apply, ranks.start)
    }

    /// Deletes the rows of a row range that has left the list, or defers that if there are too
    /// many.
    fn delete_row_range(&mut self, apply: &mut Apply<'_>, row_range: RowRange) -> Result {
        if row_range.is_empty() {
            return Ok(());
        }
        self.deleted += len_of(&row_range);
        if self.deleted > DIRECT_ROWS_MAX {
            self.deferred.push(Task::ListRows(row_range));
            return Ok(());
        }

        for position in row_range.clone() {
            self.tree.rows.delete(apply, &row_key(position))?;
        }
        if row_range.start == self.used.start || row_range.end == self.used.end {
            shrink(&mut self.used, &row_range);
        }
        Ok(())
    }

    /// Moves a row range at an end into the tree, and starts an empty one that can grow.
    fn fold(&mut self, store: &dyn Store, end: End) -> Result {
        let (row_range, start, rank) = match end {
            End::Left => (&mut self.left, self.used.start, 0),
            End::Right => (&mut self.right, self.used.end, self.tree.len),
        };
        let row_range = std::mem::replace(row_range, start..start);
        if row_range.is_empty() { Ok(()) } else { self.insert_row_range(store, rank, row_range) }
    }

    /// Folds a row range at an end that has elements on both sides of `indexes`.
    fn fold_around(&mut self, store: &dyn Store, indexes: &Range<u64>) -> Result {
        let middle = self.tree_indexes();
        if 0 < indexes.start && indexes.end < middle.start {
            self.fold(store, End::Left)
        } else if middle.end < indexes.start && indexes.end < self.len() {
            self.fold(store, End::Right)
        } else {
            Ok(())
        }
    }

    /// If a row range at an end is empty, fills it from the tree, so that the next pops leave the
    /// tree alone.
    fn refill(&mut self, apply: &mut Apply<'_>, end: End) -> Result {
        let row_range = if end == End::Left { &self.left } else { &self.right };
        if self.tree.len == 0 || !row_range.is_empty() || self.tree.rows.is_packed() {
            return Ok(());
        }

        if let Some((row_range, ranks)) =
            self.row_range_at(apply, end.indexes(1, self.tree.len).start)?
        {
            self.tree.remove_range(apply, ranks, false)?;
            *(if end == End::Left { &mut self.left } else { &mut self.right }) = row_range;
            return Ok(());
        }

        let nearest = end.indexes(self.tree.len.min(MOVED_ELEMENTS_MAX), self.len());
        let mut elements = Vec::new();
        for piece in self.pieces(apply, nearest, end.inwards()) {
            match piece? {
                ListPiece::Element(element) if element.len() <= MOVED_LEN_MAX => {
                    elements.push(element)
                }
                _ => break,
            }
        }
        self.tree.remove_range(apply, end.indexes(elements.len() as u64, self.tree.len), false)?;
        for element in elements.iter().rev() {
            self.push(apply, end, element)?;
        }
        Ok(())
    }

    /// Splits the row range that straddles a rank of the tree, if there is one.
    fn cut(&mut self, store: &dyn Store, rank: u64) -> Result {
        let found = if rank < self.tree.len { self.row_range_at(store, rank)? } else { None };
        let Some((row_range, ranks)) = found.filter(|(_, ranks)| ranks.start < rank) else {
            return Ok(());
        };

        let middle = row_range.start + (rank - ranks.start).cast_signed();
        self.tree.remove_range(store, ranks.clone(), false)?;
        self.insert_row_range(store, ranks.start, row_range.start..middle)?;
        self.insert_row_range(store, rank, middle..row_range.end)
    }

    /// Replaces the row ranges on both sides of a rank with their elements, if those are few and
    /// short.
    fn absorb_around(&mut self, apply: &mut Apply<'_>, rank: u64) -> Result {
        for rank in rank.saturating_sub(1)..self.tree.len.min(rank + 1) {
            // This only makes later reads faster, so a large command does without it.
            if self.deleted + MOVED_ELEMENTS_MAX > DIRECT_ROWS_MAX {
                break;
            }
            let found = self.row_range_at(apply, rank)?;
            let Some((row_range, ranks)) =
                found.filter(|(row_range, _)| len_of(row_range) <= MOVED_ELEMENTS_MAX)
            else {
                continue;
            };

            let elements = self.read_row_range(apply, row_range.clone(), Direction::Forward);
            let is_short =
                |row: &Result<Value>| !matches!(row, Ok(row) if row.len() > MOVED_LEN_MAX);
            let elements: Vec<_> = elements.take_while(is_short).collect::<Result<_>>()?;
            if elements.len() as u64 == len_of(&row_range) {
                self.tree.remove_range(apply, ranks.clone(), false)?;
                self.delete_row_range(apply, row_range)?;
                for (rank, element) in ranks.zip(elements) {
                    self.insert_element(apply, rank, &element)?;
                }
            }
        }
        Ok(())
    }

    fn insert_element(&mut self, store: &dyn Store, rank: u64, element: &[u8]) -> Result {
        self.tree.insert_at(store, rank, &[&[ELEMENT], element].concat(), 1)
    }

    fn insert_row_range(&mut self, store: &dyn Store, rank: u64, row_range: RowRange) -> Result {
        let mut key = vec![ROW_RANGE];
        push_signed(&mut key, row_range.start);
        self.tree.insert_at(store, rank, &key, len_of(&row_range))
    }
}

/// Returns the row range in an entry of the tree, or `None` if the entry holds an element.
fn decode_row_range(key: &[u8], count: u64) -> Result<Option<RowRange>, Corrupt> {
    match key.split_first() {
        Some((&ELEMENT, _)) if count == 1 => Ok(None),
        Some((&ROW_RANGE, mut rest)) => {
            let start = take_signed(&mut rest).ok_or(Corrupt)?;
            Ok(Some(start..start.checked_add_unsigned(count).ok_or(Corrupt)?))
        }
        _ => Err(Corrupt),
    }
}

/// Returns the row ranges in a leaf.
pub(super) fn row_ranges_in(leaf: &Node) -> impl Iterator<Item = Result<RowRange, Corrupt>> {
    let row_range = |Entry { key, count, .. }| decode_row_range(key, count);
    (0..leaf.len()).filter_map(move |at| leaf.entry(at).and_then(row_range).transpose())
}

/// Returns the pieces at `ranks` in a leaf whose first rank is `start`. They share its memory.
fn leaf_pieces(leaf: &Node, mut start: u64, ranks: &Range<u64>) -> Result<Vec<ListPiece>, Corrupt> {
    let owner = Arc::new(leaf.clone());
    let bytes = leaf.as_ref();
    let mut pieces = Vec::with_capacity(leaf.len());
    for at in 0..leaf.len() {
        let (span, count) = leaf.key_span(at)?;
        if start < ranks.end && ranks.start < start + count {
            pieces.push(match decode_row_range(&bytes[span.clone()], count)? {
                Some(row_range) => ListPiece::Rows(part_of(&row_range, start, ranks)),
                None => ListPiece::Element(Value::new(owner.clone(), span.start + 1..span.end)),
            });
        }
        start += count;
    }
    if pieces.is_empty() { Err(Corrupt) } else { Ok(pieces) }
}

fn len_of(row_range: &RowRange) -> u64 {
    row_range.end.abs_diff(row_range.start)
}

/// Returns the offsets at which `indexes` overlap the `len` indexes from `start`.
fn overlap(indexes: &Range<u64>, start: u64, len: u64) -> Range<u64> {
    let offset = |index: u64| index.saturating_sub(start).min(len);
    offset(indexes.start)..offset(indexes.end)
}

/// Returns the part at `indexes` of a row range whose first index is `start`.
fn part_of(row_range: &RowRange, start: u64, indexes: &Range<u64>) -> RowRange {
    let offsets = overlap(indexes, start, len_of(row_range));
    row_range.start + offsets.start.cast_signed()..row_range.start + offsets.end.cast_signed()
}

/// Removes a part that is empty, or at one end of the row range.
fn shrink(row_range: &mut RowRange, part: &RowRange) {
    if part.start == row_range.start {
        row_range.start = part.end;
    } else if !part.is_empty() {
        assert_eq!(part.end, row_range.end, "a row range stays in one piece");
        row_range.end = part.start;
    }
}

/// Maps positions to unsigned numbers of the same order.
fn number_of(position: i64) -> u64 {
    position.cast_unsigned() ^ 1 << 63
}

pub(super) fn row_key(position: i64) -> [u8; 8] {
    ordered(number_of(position))
}
