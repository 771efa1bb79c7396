//! The storage of sorted sets.
//!
//! A [counted tree](super::tree) orders the members. Each key in it is the score, encoded so that
//! byte order is numeric order, followed by the member. One more row for each member gives its
//! score:
//!
//! | row key                                          | value                                  |
//! |--------------------------------------------------|----------------------------------------|
//! | `m`, hash (4 bytes), `n`, member                 | score                                  |
//! | `m`, hash (4 bytes), `d`, SHA-256 of the member  | score, member; if it is over 256 bytes |
//!
//! The hash gives `ZSCAN` an order that does not change with the scores, and is its cursor.
//!
//! Removing a large range only detaches it from the tree, and leaves the rows of its members to the
//! [garbage](super::garbage) collector. Until that has finished, a member's row counts only if the
//! tree confirms it.

use std::ops::{Bound, Range};

use strandline_engine::Direction;

use super::Collection;
use super::dictionary::{INLINE_NAME_LEN_MAX, name_key};
use super::garbage::{self, DIRECT_ROWS_MAX, Leaves, Task};
use super::tree::{Corrupt, Node, Tree};
use crate::encoding::head::Kind;
use crate::encoding::key::hash_of;
use crate::encoding::number::{ordered, push_varint, split_ordered, take_varint};
use crate::error::Result;
use crate::state::apply::Apply;
use crate::state::budget::{Slice, Store};

const SIGN_BIT: u64 = 1 << 63;
/// The length of the tag and the hash in the key of a member row.
const CURSOR_END: usize = 5;
/// A scan pauses after this many rows of removed members. Each takes a search of the tree.
const REMOVED_ROWS_MAX: usize = 256;

/// A member with its score.
#[derive(Clone, Debug, PartialEq)]
pub struct Member {
    /// The member.
    pub name: Vec<u8>,
    /// The score, which is never NaN.
    pub score: f64,
}

/// A sorted set. Call [`finish`](Self::finish) after changing it.
#[derive(Debug)]
pub struct SortedSet {
    tree: Tree,
    /// Whether rows of removed members may still exist.
    may_have_garbage: bool,
    deferred: Vec<Task>,
}

impl From<Collection> for SortedSet {
    fn from(rows: Collection) -> Self {
        let len = rows.len;
        let mut meta = &rows.meta[..];
        let last_id = take_varint(&mut meta).unwrap_or(0);
        let may_have_garbage = !meta.is_empty();
        Self { tree: Tree::new(rows, len, last_id), may_have_garbage, deferred: Vec::new() }
    }
}

impl Default for SortedSet {
    fn default() -> Self {
        Collection::new(Kind::SortedSet).into()
    }
}

impl SortedSet {
    /// Returns the number of members.
    pub fn len(&self) -> u64 {
        self.tree.len
    }

    /// Returns whether there are no members.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the score of a member.
    pub fn score(&self, store: &dyn Store, name: &[u8]) -> Result<Option<f64>> {
        // The name is hashed, which is slower than copying it.
        store.budget().count_work(name.len())?;
        let Some(row) = self.tree.rows.get(store, &member_key(name))? else { return Ok(None) };
        let score = self.split_score(&row)?.0;
        let is_removed = self.has_garbage(store)? && !self.is_in_tree(store, score, name)?;
        Ok((!is_removed).then_some(score))
    }

    /// Returns the key of the row that holds the score of a member.
    pub(crate) fn row_of(name: &[u8]) -> Vec<u8> {
        member_key(name)
    }

    /// Returns the member whose score a row holds, if it is such a row. The member may be removed.
    pub(crate) fn name_in_row(&self, store: &dyn Store, row_key: &[u8]) -> Result<Option<Vec<u8>>> {
        let name = row_key.get(CURSOR_END + 1..).filter(|_| row_key.starts_with(b"m"));
        let Some(name) = name else { return Ok(None) };
        let Some(row) = self.tree.rows.get(store, row_key)? else { return Ok(None) };

        let long_name = self.split_score(&row)?.1;
        Ok(Some(if long_name.is_empty() { name } else { long_name }.to_vec()))
    }

    fn has_garbage(&self, store: &dyn Store) -> Result<bool> {
        Ok(!self.deferred.is_empty()
            || self.may_have_garbage && garbage::is_pending(store, &self.tree.rows)?)
    }

    fn is_in_tree(&self, store: &dyn Store, score: f64, name: &[u8]) -> Result<bool> {
        Ok(self.tree.search(store, &tree_key(score, name))?.1)
    }

    /// Adds a member, or changes its score from `before`. `score` must not be NaN.
    pub fn update(
        &mut self,
        apply: &mut Apply<'_>,
        name: &[u8],
        before: Option<f64>,
        score: f64,
    ) -> Result {
        match before {
            Some(before) if before == score => return Ok(()),
            Some(before) => self.tree.remove(apply, &tree_key(before, name))?,
            None => {}
        }
        let key = tree_key(score, name);
        self.tree.insert(apply, &key)?;
        let value = if name.len() > INLINE_NAME_LEN_MAX { &key[..] } else { &key[..8] };
        self.tree.rows.put(apply, &member_key(name), value)
    }

    /// Removes a member, and returns whether it existed.
    pub fn remove(&mut self, apply: &mut Apply<'_>, name: &[u8]) -> Result<bool> {
        let Some(score) = self.score(apply, name)? else { return Ok(false) };
        self.tree.remove(apply, &tree_key(score, name))?;
        self.tree.rows.delete(apply, &member_key(name))?;
        Ok(true)
    }

    /// Removes and returns the members at a range of ranks.
    pub fn drain(
        &mut self,
        apply: &mut Apply<'_>,
        ranks: Range<u64>,
        direction: Direction,
    ) -> Result<Vec<Member>> {
        if ranks.end - ranks.start > DIRECT_ROWS_MAX {
            let members = self.range(apply, ranks.clone(), direction);
            let members = apply.budget().collect(members, |member| member.name.len())?;
            self.remove_range(apply, ranks)?;
            return Ok(members);
        }

        let mut members = self.remove_range(apply, ranks)?;
        if direction == Direction::Backward {
            members.reverse();
        }
        Ok(members)
    }

    /// Removes the members at a range of ranks. This changes few rows, however many they are.
    /// Returns the members whose rows it has deleted, which are all of them in a small range.
    pub fn remove_range(
        &mut self,
        apply: &mut Apply<'_>,
        ranks: Range<u64>,
    ) -> Result<Vec<Member>> {
        let is_large = ranks.end - ranks.start > DIRECT_ROWS_MAX;
        let removed = self.tree.remove_range(apply, ranks, is_large)?;
        self.deferred.extend(removed.subtrees.iter().map(|id| Task::Subtree(Leaves::Members, *id)));

        let members = removed.entries.into_iter().map(|(key, _)| {
            let member = self.member(key)?;
            self.tree.rows.delete(apply, &member_key(&member.name))?;
            Ok(member)
        });
        members.collect()
    }

    /// Returns the number of members that sort before this score and name.
    pub fn rank(&self, store: &dyn Store, score: f64, name: &[u8]) -> Result<u64> {
        self.tree.rank(store, &tree_key(score, name))
    }

    /// Returns the number of members whose score is less than `score`, or also equal to it.
    pub fn rank_of_score(&self, store: &dyn Store, score: f64, counts_equal: bool) -> Result<u64> {
        self.tree.rank(store, &ordered(encode_score(score) + u64::from(counts_equal)))
    }

    /// Returns the number of members whose name is less than `name`. As in Redis, the result is
    /// meaningful only if the names ascend with the ranks, which they do if all scores are equal.
    pub fn rank_of_name(&self, store: &dyn Store, name: &[u8]) -> Result<u64> {
        let Some(last) = self.len().checked_sub(1) else { return Ok(0) };
        let score = self.at(store, 0)?.score;
        if score == self.at(store, last)?.score {
            return self.rank(store, score, name);
        }
        let mut low = 0;
        let mut high = self.len();
        while low < high {
            let middle = low.midpoint(high);
            if self.at(store, middle)?.name.as_slice() < name {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Ok(low)
    }

    /// Returns the member at a rank below [`len`](Self::len).
    pub fn at(&self, store: &dyn Store, rank: u64) -> Result<Member> {
        self.member(self.tree.key_at(store, rank)?)
    }

    /// Returns the members at a range of ranks, which must lie below [`len`](Self::len).
    pub fn range<'a>(
        &'a self,
        store: &'a dyn Store,
        ranks: Range<u64>,
        direction: Direction,
    ) -> impl Iterator<Item = Result<Member>> + 'a {
        self.tree.range(store, ranks, direction).map(|key| self.member(key?))
    }

    /// Decodes a key of the tree.
    fn member(&self, mut key: Vec<u8>) -> Result<Member> {
        let score = self.split_score(&key)?.0;
        key.drain(..8);
        Ok(Member { name: key, score })
    }

    /// Returns all members in order.
    pub fn iter<'a>(&'a self, store: &'a dyn Store) -> impl Iterator<Item = Result<Member>> + 'a {
        self.range(store, 0..self.len(), Direction::Forward)
    }

    /// Returns the members at or after a scan cursor, each with its own cursor. After many
    /// removed members, an item is a cursor without a member, at which the scan must continue.
    pub fn scan<'a>(
        &'a self,
        store: &'a dyn Store,
        cursor: u32,
    ) -> impl Iterator<Item = Result<(u32, Option<Member>)>> + 'a {
        let mut range = strandline_engine::Range::prefix(b"m");
        range.start = Bound::Included([b"m", &ordered(cursor.into())[4..]].concat());
        let mut has_garbage = None;
        let mut removed = 0;
        let items = self.tree.rows.range_bounded(store, range).map(move |row| {
            let (key, value) = row?;
            let (Some(hash), Some(name)) = (key.get(1..CURSOR_END), key.get(CURSOR_END + 1..))
            else {
                return Err(self.tree.rows.corrupt());
            };
            let cursor = hash.iter().fold(0, |cursor, byte| cursor << 8 | u32::from(*byte));
            let Some(value) = value else { return Ok(Some((cursor, None))) };
            let (score, long_name) = self.split_score(&value)?;
            let name = if long_name.is_empty() { name } else { long_name }.to_vec();

            if has_garbage.is_none() {
                has_garbage = Some(self.has_garbage(store)?);
            }
            if has_garbage == Some(true) && !self.is_in_tree(store, score, &name)? {
                removed += 1;
                return Ok((removed > REMOVED_ROWS_MAX).then_some((cursor, None)));
            }
            Ok(Some((cursor, Some(Member { name, score }))))
        });
        items.filter_map(Result::transpose)
    }

    /// Writes the pending changes and returns the collection, whose head the caller must save.
    pub fn finish(mut self, apply: &mut Apply<'_>) -> Result<Collection> {
        self.tree.flush(apply)?;
        garbage::defer(apply, &mut self.tree.rows, &self.deferred)?;
        let has_garbage = self.has_garbage(apply)?;

        let mut rows = self.tree.rows;
        rows.len = self.tree.len;
        rows.meta.clear();
        push_varint(&mut rows.meta, self.tree.last_id);
        rows.meta.extend(has_garbage.then_some(1));
        Ok(rows)
    }

    fn split_score<'a>(&self, bytes: &'a [u8]) -> Result<(f64, &'a [u8])> {
        let (bits, rest) = split_ordered(bytes).ok_or_else(|| self.tree.rows.corrupt())?;
        Ok((f64::from_bits(if bits & SIGN_BIT == 0 { !bits } else { bits ^ SIGN_BIT }), rest))
    }
}

/// Deletes the rows of the members in a detached leaf, except for those that were added again.
pub(super) fn reclaim_members(
    apply: &mut Apply<'_>,
    tree: &mut Tree,
    leaf: &Node,
    slice: &mut Slice,
) -> Result {
    // Usually the tree has no key within the bounds of the leaf, and two searches settle them all.
    let first = leaf.entry(0)?.key;
    let last = leaf.entry(leaf.len() - 1)?.key;
    let overlaps = tree.search(apply, last)? != (tree.rank(apply, first)?, false);

    for at in 0..leaf.len() {
        let key = leaf.entry(at)?.key;
        let (score, name) = key.split_at_checked(8).ok_or(Corrupt)?;
        let row_key = member_key(name);
        slice.takes(0);

        // A row with another score was written later, and belongs to another leaf.
        let is_same = tree.rows.get(apply, &row_key)?.is_some_and(|row| row.starts_with(score));
        if is_same && !(overlaps && tree.search(apply, key)?.1) {
            tree.rows.delete(apply, &row_key)?;
        }
    }
    Ok(())
}

/// Maps scores to integers of the same order. Negative zero becomes zero.
fn encode_score(score: f64) -> u64 {
    debug_assert!(!score.is_nan(), "commands reject NaN");
    let bits = (score + 0.0).to_bits();
    if bits & SIGN_BIT == 0 { bits ^ SIGN_BIT } else { !bits }
}

fn tree_key(score: f64, name: &[u8]) -> Vec<u8> {
    [&ordered(encode_score(score)), name].concat()
}

fn member_key(name: &[u8]) -> Vec<u8> {
    [b"m", &ordered(hash_of(name))[..CURSOR_END - 1], &name_key(name)].concat()
}
