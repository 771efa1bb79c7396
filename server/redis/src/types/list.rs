//! The storage of lists: a run of rows at each end, and a counted tree between them.
//!
//! ```text
//! left run | tree: run, element, element, run, ... | right run
//! ```
//!
//! A *run* is a range of consecutive positions, with one row for each element. A push or pop
//! changes one row of an end run, so a list that is only used as a queue or stack has no tree.
//!
//! An edit in the middle moves no elements. It puts the affected run into the tree, as one entry,
//! and splits it there. Short runs are replaced by their elements, so that a list with many such
//! edits becomes chunks of elements in the leaves, and is still read with few lookups.
//!
//! The head records which positions are in use, including those of removed elements that the
//! [garbage](super::garbage) collector has yet to delete. A run only grows into unused positions.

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
/// The first byte of an entry of the tree that holds the first position of a run.
const RUN: u8 = 1;

/// The most elements that move between a run and the tree at once.
const MOVED_ELEMENTS_MAX: u64 = 16;
/// A longer element never moves, because that would cost more than it saves.
const MOVED_LEN_MAX: usize = 256;

/// The positions of a run.
pub(super) type Run = Range<i64>;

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
    Run(Run),
}

/// A list. Call [`finish`](Self::finish) after changing it.
#[derive(Debug)]
pub struct List {
    left: Run,
    tree: Tree,
    right: Run,
    /// No row exists outside these positions.
    used: Run,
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

    /// Divides a range of indexes into a part of the left run, ranks in the tree, and a part of the
    /// right run.
    fn divide(&self, indexes: &Range<u64>) -> (Run, Range<u64>, Run) {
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
        let found = self.run_at(store, ranks.start)?;
        Ok(found.map(|(run, covered)| part_of(&run, covered.start, &ranks).start))
    }

    /// Returns the run that covers a rank of the tree, and the ranks of that run.
    fn run_at(&self, store: &dyn Store, rank: u64) -> Result<Option<(Run, Range<u64>)>> {
        let (key, ranks) = self.tree.cursor(store).entry_at(rank)?;
        Ok(decode_run(&key, ranks.end - ranks.start)?.map(|run| (run, ranks)))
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
        let mut run = None;
        std::iter::from_fn(move || {
            loop {
                if let Some(element) = run.as_mut().and_then(Iterator::next) {
                    return Some(element);
                }
                run = match pieces.next()? {
                    Ok(ListPiece::Run(run)) => Some(self.read_run(store, run, direction)),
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

    /// Returns the numbers of the rows of each run, in ascending order, with the index of its first
    /// element.
    pub(crate) fn runs(&self, store: &dyn Store) -> Result<Vec<(Range<u64>, u64)>> {
        let mut runs = Vec::new();
        let mut index = 0;
        for piece in self.pieces(store, 0..self.len(), Direction::Forward) {
            match piece? {
                ListPiece::Element(_) => index += 1,
                ListPiece::Run(run) => {
                    runs.push((number_of(run.start)..number_of(run.end), index));
                    index += len_of(&run);
                }
            }
        }

        runs.sort_unstable_by_key(|(rows, _)| rows.start);
        Ok(runs)
    }

    fn read_run<'a>(
        &'a self,
        store: &'a dyn Store,
        run: Run,
        direction: Direction,
    ) -> impl Iterator<Item = Result<Value>> + 'a {
        let rows =
            self.tree.rows.numbered(store, number_of(run.start)..number_of(run.end), direction);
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
        let end_run = |run: Run| (!run.is_empty()).then_some(Ok(ListPiece::Run(run)));
        end_run(first).into_iter().chain(middle).chain(end_run(last))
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
        self.delete_run(apply, left)?;
        self.delete_run(apply, right)?;
        if ranks.is_empty() {
            return Ok(());
        }

        self.cut(apply, ranks.start)?;
        self.cut(apply, ranks.end)?;
        let is_large = ranks.end - ranks.start > DIRECT_ROWS_MAX;
        let removed = self.tree.remove_range(apply, ranks.clone(), is_large)?;
        self.deferred.extend(removed.subtrees.iter().map(|id| Task::Subtree(Leaves::Runs, *id)));
        for (key, count) in removed.entries {
            if let Some(run) = decode_run(&key, count)? {
                self.delete_run(apply, run)?;
            }
        }
        self.absorb_around(apply, ranks.start)
    }

    /// Deletes the rows of a run that has left the list, or defers that if there are too many.
    fn delete_run(&mut self, apply: &mut Apply<'_>, run: Run) -> Result {
        if run.is_empty() {
            return Ok(());
        }
        self.deleted += len_of(&run);
        if self.deleted > DIRECT_ROWS_MAX {
            self.deferred.push(Task::Run(run));
            return Ok(());
        }

        for position in run.clone() {
            self.tree.rows.delete(apply, &row_key(position))?;
        }
        if run.start == self.used.start || run.end == self.used.end {
            shrink(&mut self.used, &run);
        }
        Ok(())
    }

    /// Moves an end run into the tree, and starts an empty one that can grow.
    fn fold(&mut self, store: &dyn Store, end: End) -> Result {
        let (run, start, rank) = match end {
            End::Left => (&mut self.left, self.used.start, 0),
            End::Right => (&mut self.right, self.used.end, self.tree.len),
        };
        let run = std::mem::replace(run, start..start);
        if run.is_empty() { Ok(()) } else { self.insert_run(store, rank, run) }
    }

    /// Folds an end run that has elements on both sides of `indexes`.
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

    /// If an end run is empty, fills it from the tree, so that the next pops leave the tree alone.
    fn refill(&mut self, apply: &mut Apply<'_>, end: End) -> Result {
        let run = if end == End::Left { &self.left } else { &self.right };
        if self.tree.len == 0 || !run.is_empty() || self.tree.rows.is_packed() {
            return Ok(());
        }

        if let Some((run, ranks)) = self.run_at(apply, end.indexes(1, self.tree.len).start)? {
            self.tree.remove_range(apply, ranks, false)?;
            *(if end == End::Left { &mut self.left } else { &mut self.right }) = run;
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

    /// Splits the run that straddles a rank of the tree, if there is one.
    fn cut(&mut self, store: &dyn Store, rank: u64) -> Result {
        let found = if rank < self.tree.len { self.run_at(store, rank)? } else { None };
        let Some((run, ranks)) = found.filter(|(_, ranks)| ranks.start < rank) else {
            return Ok(());
        };

        let middle = run.start + (rank - ranks.start).cast_signed();
        self.tree.remove_range(store, ranks.clone(), false)?;
        self.insert_run(store, ranks.start, run.start..middle)?;
        self.insert_run(store, rank, middle..run.end)
    }

    /// Replaces the runs on both sides of a rank with their elements, if those are few and short.
    fn absorb_around(&mut self, apply: &mut Apply<'_>, rank: u64) -> Result {
        for rank in rank.saturating_sub(1)..self.tree.len.min(rank + 1) {
            // This only makes later reads faster, so a large command does without it.
            if self.deleted + MOVED_ELEMENTS_MAX > DIRECT_ROWS_MAX {
                break;
            }
            let found = self.run_at(apply, rank)?;
            let Some((run, ranks)) = found.filter(|(run, _)| len_of(run) <= MOVED_ELEMENTS_MAX)
            else {
                continue;
            };

            let elements = self.read_run(apply, run.clone(), Direction::Forward);
            let is_short =
                |row: &Result<Value>| !matches!(row, Ok(row) if row.len() > MOVED_LEN_MAX);
            let elements: Vec<_> = elements.take_while(is_short).collect::<Result<_>>()?;
            if elements.len() as u64 == len_of(&run) {
                self.tree.remove_range(apply, ranks.clone(), false)?;
                self.delete_run(apply, run)?;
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

    fn insert_run(&mut self, store: &dyn Store, rank: u64, run: Run) -> Result {
        let mut key = vec![RUN];
        push_signed(&mut key, run.start);
        self.tree.insert_at(store, rank, &key, len_of(&run))
    }
}

/// Returns the run in an entry of the tree, or `None` if the entry holds an element.
fn decode_run(key: &[u8], count: u64) -> Result<Option<Run>, Corrupt> {
    match key.split_first() {
        Some((&ELEMENT, _)) if count == 1 => Ok(None),
        Some((&RUN, mut rest)) => {
            let start = take_signed(&mut rest).ok_or(Corrupt)?;
            Ok(Some(start..start.checked_add_unsigned(count).ok_or(Corrupt)?))
        }
        _ => Err(Corrupt),
    }
}

/// Returns the runs in a leaf.
pub(super) fn runs_in(leaf: &Node) -> impl Iterator<Item = Result<Run, Corrupt>> {
    let run = |Entry { key, count, .. }| decode_run(key, count);
    (0..leaf.len()).filter_map(move |at| leaf.entry(at).and_then(run).transpose())
}

/// Returns the pieces at `ranks` in a leaf whose first rank is `start`. They share its memory.
fn leaf_pieces(leaf: &Node, mut start: u64, ranks: &Range<u64>) -> Result<Vec<ListPiece>, Corrupt> {
    let owner = Arc::new(leaf.clone());
    let bytes = leaf.as_ref();
    let mut pieces = Vec::with_capacity(leaf.len());
    for at in 0..leaf.len() {
        let (span, count) = leaf.key_span(at)?;
        if start < ranks.end && ranks.start < start + count {
            pieces.push(match decode_run(&bytes[span.clone()], count)? {
                Some(run) => ListPiece::Run(part_of(&run, start, ranks)),
                None => ListPiece::Element(Value::new(owner.clone(), span.start + 1..span.end)),
            });
        }
        start += count;
    }
    if pieces.is_empty() { Err(Corrupt) } else { Ok(pieces) }
}

fn len_of(run: &Run) -> u64 {
    run.end.abs_diff(run.start)
}

/// Returns the offsets at which `indexes` overlap the `len` indexes from `start`.
fn overlap(indexes: &Range<u64>, start: u64, len: u64) -> Range<u64> {
    let offset = |index: u64| index.saturating_sub(start).min(len);
    offset(indexes.start)..offset(indexes.end)
}

/// Returns the part at `indexes` of a run whose first index is `start`.
fn part_of(run: &Run, start: u64, indexes: &Range<u64>) -> Run {
    let offsets = overlap(indexes, start, len_of(run));
    run.start + offsets.start.cast_signed()..run.start + offsets.end.cast_signed()
}

/// Removes a part that is empty, or at one end of the run.
fn shrink(run: &mut Run, part: &Run) {
    if part.start == run.start {
        run.start = part.end;
    } else if !part.is_empty() {
        assert_eq!(part.end, run.end, "a run stays in one piece");
        run.end = part.start;
    }
}

/// Maps positions to unsigned numbers of the same order.
fn number_of(position: i64) -> u64 {
    position.cast_unsigned() ^ 1 << 63
}

pub(super) fn row_key(position: i64) -> [u8; 8] {
    ordered(number_of(position))
}
