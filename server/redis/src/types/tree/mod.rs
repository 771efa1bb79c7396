//! A counted B+tree, stored in the rows of a collection.
//!
//! Each [`Node`] has a page under `t` and the node's id as a varint, and may have a delta under that
//! key followed by `+`. The root has id 0, and no other id is used twice. An inner node records how
//! many ranks are below each child, so finding a key's rank, or the key at a rank, reads one node
//! per level.
//!
//! Sorted sets and streams keep sorted keys in a tree. A list keeps a sequence of entries that are
//! addressed only by rank, and of which each may cover many ranks.
//!
//! Modified nodes stay in memory until [`Tree::flush`], so a command writes each node only once.

mod node;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, Range};

use strandline_engine::Direction;

use super::Collection;
use crate::error::Result;
use crate::state::apply::Apply;
use crate::state::budget::Store;
use node::{Change, Row, Shape};
pub(super) use node::{Corrupt, Entry, Node};

const ROOT: u64 = 0;
/// No valid tree is this deep. The limit turns a cycle in corrupt rows into an error.
const DEPTH_MAX: usize = 64;
/// A node gives up its delta after one round has written that this often.
const HOT_WRITES_MIN: u32 = 8;

/// A node that was taken out for modification, and the position of the next step in it.
struct Step {
    id: u64,
    node: Node,
    at: usize,
}

/// The result of [`Tree::remove_range`].
#[derive(Default)]
pub(super) struct Removed {
    /// The key and the count of each entry that was taken out of a leaf, in order.
    pub(super) entries: Vec<(Vec<u8>, u64)>,
    /// The roots of the detached subtrees. Their rows still exist.
    pub(super) subtrees: Vec<u64>,
}

/// A tree. Its owner keeps `len` and `last_id` in the head.
#[derive(Debug)]
pub(super) struct Tree {
    pub(super) rows: Collection,
    /// The number of ranks.
    pub(super) len: u64,
    /// The highest node id used so far.
    pub(super) last_id: u64,
    /// The modified nodes by id. `None` marks a deleted node.
    dirty: BTreeMap<u64, Option<Node>>,
    /// The ids of the modified nodes that have a stored delta.
    stored_deltas: BTreeSet<u64>,
}

impl Tree {
    pub(super) fn new(rows: Collection, len: u64, last_id: u64) -> Self {
        Self { rows, len, last_id, dirty: BTreeMap::new(), stored_deltas: BTreeSet::new() }
    }

    /// Opens a tree whose head is not at hand. Nothing may be inserted.
    pub(super) fn without_head(store: &dyn Store, rows: Collection) -> Result<Self> {
        let mut tree = Self::new(rows, 0, ROOT);
        if tree.rows.get(store, &page_key(ROOT))?.is_some() {
            tree.len = tree.read(store, ROOT)?.0.count()?;
        }
        Ok(tree)
    }

    /// Returns a stored node, and whether it has a delta.
    fn read(&self, store: &dyn Store, id: u64) -> Result<(Node, bool)> {
        let mut node = Node::open(id, self.rows.require(store, &page_key(id))?)?;
        let delta = if node.takes_delta() { self.rows.get(store, &delta_key(id))? } else { None };
        if let Some(delta) = &delta {
            node.replay(delta)?;
        }
        Ok((node, delta.is_some()))
    }

    fn node(&self, store: &dyn Store, id: u64) -> Result<Cow<'_, Node>> {
        Ok(match self.dirty.get(&id) {
            Some(node) => Cow::Borrowed(node.as_ref().ok_or(Corrupt)?),
            None => Cow::Owned(self.read(store, id)?.0),
        })
    }

    /// Takes a node out of the tree. It counts as deleted unless it is put back.
    pub(super) fn take(&mut self, store: &dyn Store, id: u64) -> Result<Node> {
        if let Some(node) = self.dirty.insert(id, None) {
            return Ok(node.ok_or(Corrupt)?);
        }
        let (node, has_delta) = self.read(store, id)?;
        self.stored_deltas.extend(has_delta.then_some(id));
        Ok(node)
    }

    /// Stores a node under a new id, and returns its parent's entry for it.
    fn add<'a>(&mut self, bound: &'a [u8], node: Node) -> Result<Entry<'a>> {
        self.last_id += 1;
        let entry = Entry { key: bound, count: node.count()?, child: self.last_id };
        self.dirty.insert(self.last_id, Some(node));
        Ok(entry)
    }

    /// Takes the nodes from the root downwards, and returns the ancestors and the last node.
    /// `choose` returns the position in a node, and whether to stop there even if it is no leaf.
    fn take_path(
        &mut self,
        store: &dyn Store,
        leaf_shape: Shape,
        mut choose: impl FnMut(&Node) -> Result<(usize, bool), Corrupt>,
    ) -> Result<(Vec<Step>, Step)> {
        let mut path = Vec::with_capacity(4);
        let mut id = ROOT;
        loop {
            let node = if self.len == 0 { Node::new(leaf_shape) } else { self.take(store, id)? };
            let (at, stops) = choose(&node)?;
            let step = Step { id, node, at };
            if stops || step.node.is_leaf() {
                return Ok((path, step));
            }
            id = step.node.entry(at)?.child;
            path.push(step);
        }
    }

    fn take_key(&mut self, store: &dyn Store, key: &[u8]) -> Result<(Vec<Step>, Step)> {
        self.take_path(store, Shape::Keys, |node| Ok((node.find_key(key)?, false)))
    }

    /// Takes the path to `rank`, and reduces `rank` to the rank within the entry that covers it.
    fn take_rank(&mut self, store: &dyn Store, rank: &mut u64) -> Result<(Vec<Step>, Step)> {
        self.take_path(store, Shape::Counted, |node| {
            let at;
            (at, *rank) = node.find_rank(*rank)?;
            Ok((at, false))
        })
    }

    /// Puts back a path whose last node has gained `change` ranks. Splits large nodes, drops empty
    /// ones and, if `merges`, merges small ones.
    fn put_back(
        &mut self,
        store: &dyn Store,
        (mut path, mut step): (Vec<Step>, Step),
        change: i64,
        merges: bool,
    ) -> Result {
        self.len = self.len.checked_add_signed(change).ok_or(Corrupt)?;
        while let Some(mut parent) = path.pop() {
            if step.node.len() == 0 {
                parent.node.change(parent.at, Change::Remove(1))?;
            } else if let Some((bound, upper)) = step.node.split()? {
                let upper = self.add(&bound, upper)?;
                let lower_change = change - upper.count.cast_signed();
                parent.node.change(parent.at, Change::AddCount(lower_change))?;
                parent.node.change(parent.at + 1, Change::Insert(upper))?;
                self.dirty.insert(step.id, Some(step.node));
            } else {
                parent.node.change(parent.at, Change::AddCount(change))?;
                let is_small = step.node.is_small();
                self.dirty.insert(step.id, Some(step.node));
                if merges && is_small && parent.node.len() > 1 {
                    self.merge(store, &mut parent.node, parent.at.max(1))?;
                }
            }
            step = parent;
        }

        let mut root = step.node;
        while !root.is_leaf() && root.len() == 1 {
            root = self.take(store, root.entry(0)?.child)?;
        }
        if let Some((bound, upper)) = root.split()? {
            let lower = std::mem::replace(&mut root, Node::new(Shape::Inner));
            root.change(0, Change::Insert(self.add(&[], lower)?))?;
            root.change(1, Change::Insert(self.add(&bound, upper)?))?;
        }
        self.dirty.insert(ROOT, Some(root).filter(|root| root.len() > 0));
        Ok(())
    }

    /// Merges the child at `at` into its left neighbour, if the result needs no split.
    fn merge(&mut self, store: &dyn Store, parent: &mut Node, at: usize) -> Result {
        let left_id = parent.entry(at - 1)?.child;
        let right = parent.entry(at)?;
        let left_node = self.node(store, left_id)?;
        let right_node = self.node(store, right.child)?;
        let Some(merged) = left_node.merged(&right_node, right.key)? else { return Ok(()) };

        self.take(store, left_id)?;
        self.take(store, right.child)?;
        self.dirty.insert(left_id, Some(merged));
        parent.change(at - 1, Change::AddCount(right.count.cast_signed()))?;
        Ok(parent.change(at, Change::Remove(1))?)
    }

    /// Inserts a key that is not in the tree.
    pub(super) fn insert(&mut self, store: &dyn Store, key: &[u8]) -> Result {
        let (path, mut step) = self.take_key(store, key)?;
        step.node.change(step.at, Change::Insert(Entry { key, count: 1, child: 0 }))?;
        self.put_back(store, (path, step), 1, false)
    }

    /// Removes a key that is in the tree.
    pub(super) fn remove(&mut self, store: &dyn Store, key: &[u8]) -> Result {
        let (path, mut step) = self.take_key(store, key)?;
        if step.at == step.node.len() || step.node.entry(step.at)?.key != key {
            return Err(Corrupt.into());
        }
        step.node.change(step.at, Change::Remove(1))?;
        self.put_back(store, (path, step), -1, true)
    }

    /// Inserts an entry that covers `count` ranks into a sequence. No entry may straddle `rank`.
    pub(super) fn insert_at(
        &mut self,
        store: &dyn Store,
        mut rank: u64,
        key: &[u8],
        count: u64,
    ) -> Result {
        let (path, mut step) = self.take_rank(store, &mut rank)?;
        if rank > 0 || step.node.shape() != Shape::Counted {
            return Err(Corrupt.into());
        }
        step.node.change(step.at, Change::Insert(Entry { key, count, child: 0 }))?;
        self.put_back(store, (path, step), count.cast_signed(), false)
    }

    /// Removes a range of ranks. No entry may straddle its ends.
    ///
    /// With `detaches`, each subtree within the range is unlinked without being read. The work then
    /// depends on the depth of the tree, and not on the size of the range.
    pub(super) fn remove_range(
        &mut self,
        store: &dyn Store,
        ranks: Range<u64>,
        detaches: bool,
    ) -> Result<Removed> {
        assert!(ranks.start <= ranks.end && ranks.end <= self.len, "the ranks are in the tree");
        let mut removed = Removed::default();
        let mut removed_len = 0;
        let mut remaining = ranks.end - ranks.start;
        while remaining > 0 {
            let mut rank = ranks.start;
            let (path, mut step) = self.take_path(store, Shape::Keys, |node| {
                let at;
                (at, rank) = node.find_rank(rank)?;
                let may_detach = detaches && rank == 0 && !node.is_leaf();
                Ok((at, may_detach && node.entry(at)?.count <= remaining))
            })?;

            let mut end = step.at;
            let mut count = 0;
            while end < step.node.len() {
                let entry = step.node.entry(end)?;
                if count + entry.count > remaining {
                    break;
                }
                if step.node.is_leaf() {
                    removed_len += entry.key.len();
                    store.budget().check_room(removed_len)?;
                    removed.entries.push((entry.key.to_vec(), entry.count))
                } else {
                    removed.subtrees.push(entry.child)
                }
                end += 1;
                count += entry.count;
            }
            if rank > 0 || count == 0 {
                return Err(Corrupt.into());
            }

            // Only the last step merges. An earlier merge would pull the next node of the range
            // into this one, and so on until the whole range had been read.
            step.node.change(step.at, Change::Remove(end - step.at))?;
            remaining -= count;
            self.put_back(store, (path, step), -count.cast_signed(), remaining == 0)?;
        }
        Ok(removed)
    }

    /// Returns the number of keys that are less than `key`, and whether `key` is in the tree.
    pub(super) fn search(&self, store: &dyn Store, key: &[u8]) -> Result<(u64, bool)> {
        if self.len == 0 {
            return Ok((0, false));
        }
        let mut id = ROOT;
        let mut rank = 0;
        for _ in 0..DEPTH_MAX {
            let node = self.node(store, id)?;
            let at = node.find_key(key)?;
            rank += node.count_before(at)?;
            if node.is_leaf() {
                return Ok((rank, at < node.len() && node.entry(at)?.key == key));
            }
            id = node.entry(at)?.child;
        }
        Err(Corrupt.into())
    }

    /// Returns the number of keys that are less than `key`.
    pub(super) fn rank(&self, store: &dyn Store, key: &[u8]) -> Result<u64> {
        Ok(self.search(store, key)?.0)
    }

    /// Returns the keys at a range of ranks, which must lie within a tree of sorted keys.
    pub(super) fn range<'a>(
        &'a self,
        store: &'a dyn Store,
        mut ranks: Range<u64>,
        direction: Direction,
    ) -> impl Iterator<Item = Result<Vec<u8>>> + 'a {
        let mut cursor = self.cursor(store);
        std::iter::from_fn(move || {
            let rank =
                if direction == Direction::Forward { ranks.next() } else { ranks.next_back() }?;
            Some(cursor.entry_at(rank).map(|(key, _)| key))
        })
    }

    /// Returns the key at a rank within a tree of sorted keys.
    pub(super) fn key_at(&self, store: &dyn Store, rank: u64) -> Result<Vec<u8>> {
        Ok(self.cursor(store).entry_at(rank)?.0)
    }

    pub(super) fn cursor<'a>(&'a self, store: &'a dyn Store) -> Cursor<'a> {
        Cursor { tree: self, store, path: Vec::new() }
    }

    /// Returns whether a node changes so often that a delta would save nothing. A round logs only
    /// the last version of a row, and each command would have to replay the delta.
    fn is_hot(&self, apply: &Apply<'_>, id: u64, node: &Node) -> bool {
        if node.takes_delta() {
            self.rows.round_writes(apply, &delta_key(id)) >= HOT_WRITES_MIN
        } else {
            self.rows.round_writes(apply, &page_key(id)) > 0
        }
    }

    /// Writes the modified nodes to the collection.
    pub(super) fn flush(&mut self, apply: &mut Apply<'_>) -> Result {
        for (id, node) in std::mem::take(&mut self.dirty) {
            let had_delta = self.stored_deltas.remove(&id);
            // A packed collection rewrites all of its rows anyway.
            let is_whole = |node: &Node| self.rows.is_packed() || self.is_hot(apply, id, node);
            let row = node.map(|node| (is_whole(&node), node));
            match row.map(|(is_whole, node)| node.into_row(id, is_whole)).transpose()? {
                Some(Row::Delta(delta)) => {
                    self.rows.put(apply, &delta_key(id), &delta)?;
                    continue;
                }
                Some(Row::Page(page)) => self.rows.put(apply, &page_key(id), &page)?,
                None => self.rows.delete(apply, &page_key(id))?,
            }
            if had_delta {
                self.rows.delete(apply, &delta_key(id))?;
            }
        }
        Ok(())
    }
}

/// Finds leaves by rank. It keeps the path to the last one, so a scan reads each node once.
pub(super) struct Cursor<'a> {
    tree: &'a Tree,
    store: &'a dyn Store,
    /// The nodes from the root downwards, with the ranks that they cover.
    path: Vec<(Range<u64>, Cow<'a, Node>)>,
}

impl Cursor<'_> {
    /// Returns the entry that covers `rank`, as its key and its ranks.
    pub(super) fn entry_at(&mut self, rank: u64) -> Result<(Vec<u8>, Range<u64>)> {
        // A page holds many entries, so the rows alone would not pay for the work on them.
        self.store.budget().count_row(0)?;

        let (ranks, leaf) = self.seek(rank)?;
        let (at, within) = leaf.find_rank(rank - ranks.start)?;
        let entry = leaf.entry(Some(at).filter(|at| *at < leaf.len()).ok_or(Corrupt)?)?;
        Ok((entry.key.to_vec(), rank - within..rank - within + entry.count))
    }

    /// Returns the leaf that covers a rank within the tree, and all ranks that it covers.
    pub(super) fn seek(&mut self, rank: u64) -> Result<(Range<u64>, &Node)> {
        while self.path.pop_if(|(ranks, _)| !ranks.contains(&rank)).is_some() {}
        if self.path.is_empty() {
            self.path.push((0..self.tree.len, self.tree.node(self.store, ROOT)?));
        }

        while let Some((ranks, node)) = self.path.last().filter(|(_, node)| !node.is_leaf()) {
            let (at, within) = node.find_rank(rank - ranks.start)?;
            let Entry { child, count, .. } = node.entry(at)?;
            let start = rank - within;
            if within >= count || self.path.len() == DEPTH_MAX {
                return Err(Corrupt.into());
            }
            self.path.push((start..start + count, self.tree.node(self.store, child)?));
        }
        let (ranks, leaf) = self.path.last().expect("the path has the root");
        Ok((ranks.clone(), leaf))
    }
}

/// The key of a page or a delta. A command builds dozens, so they are not allocated.
struct RowKey {
    bytes: [u8; 12],
    len: usize,
}

impl RowKey {
    fn and(mut self, byte: u8) -> Self {
        self.bytes[self.len] = byte;
        self.len += 1;
        self
    }
}

impl Deref for RowKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

fn page_key(mut id: u64) -> RowKey {
    let mut key = RowKey { bytes: [b't'; 12], len: 1 };
    while id >= 0x80 {
        key = key.and(id as u8 | 0x80);
        id >>= 7;
    }
    key.and(id as u8)
}

/// Sorts directly after the page, so that both are usually in one block of a table.
fn delta_key(id: u64) -> RowKey {
    page_key(id).and(b'+')
}
