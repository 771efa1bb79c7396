//! A counted B+tree of byte strings, stored in the rows of a collection.
//!
//! Each node is one row under `t` and the node's id (8 bytes, big-endian). The root has id 0, and
//! the collection's metadata holds the highest id used so far as a varint. An inner node records
//! how many keys are below each child, so finding a key's rank, or the key at a rank, reads one
//! node per level.
//!
//! ```text
//! leaf:   0 | key | key | ...
//! inner:  1 | key, child id, count | ...
//! ```
//!
//! Numbers are varints, and each key is preceded by its length. In an inner node, an entry's key is
//! a lower bound for its child. The first entry's key is ignored.
//!
//! Modified nodes stay in memory until [`Tree::flush`], so a command writes each node only once.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;

use strandline_engine::Direction;

use super::Collection;
use crate::encoding::number::{ordered, push_sized, push_varint, take_sized, take_varint};
use crate::error::Result;
use crate::state::apply::Apply;
use crate::state::budget::Store;

const ROOT: u64 = 0;
/// A node is split above this size in bytes. Every change rewrites one node per level, so nodes are
/// much smaller than in a page-based tree.
const NODE_LEN_MAX: usize = 1024;
/// A node below this size in bytes is merged with a neighbour if the result fits.
const NODE_LEN_MIN: usize = NODE_LEN_MAX / 4;
/// No valid tree is this deep. The limit turns a cycle in corrupt rows into an error.
const DEPTH_MAX: usize = 64;

/// A key in a leaf, or a child of an inner node.
#[derive(Clone, Debug)]
struct Entry {
    /// The position of the key in [`Node::bytes`].
    key: Range<usize>,
    child: u64,
    /// The number of keys below the entry, which is 1 in a leaf.
    count: u64,
}

#[derive(Clone, Debug)]
struct Node {
    is_leaf: bool,
    entries: Vec<Entry>,
    /// The storage of the keys, in no particular order.
    bytes: Vec<u8>,
}

impl Node {
    fn new(is_leaf: bool) -> Self {
        Self { is_leaf, entries: Vec::new(), bytes: Vec::new() }
    }

    fn decode(row: &[u8]) -> Option<Self> {
        let (&tag, mut rest) =
            row.split_first().filter(|(tag, rest)| **tag <= 1 && !rest.is_empty())?;
        let mut node = Self { is_leaf: tag == 0, entries: Vec::new(), bytes: row.to_vec() };
        while !rest.is_empty() {
            let key_len = take_sized(&mut rest)?.len();
            let end = row.len() - rest.len();
            let (child, count) = match node.is_leaf {
                true => (0, 1),
                false => (take_varint(&mut rest)?, take_varint(&mut rest)?),
            };
            node.entries.push(Entry { key: end - key_len..end, child, count });
        }
        Some(node)
    }

    fn encode(&self) -> Vec<u8> {
        let mut row = Vec::with_capacity(self.size() + 1);
        row.push(u8::from(!self.is_leaf));
        for (at, entry) in self.entries.iter().enumerate() {
            push_sized(&mut row, self.key(at));
            if !self.is_leaf {
                push_varint(&mut row, entry.child);
                push_varint(&mut row, entry.count);
            }
        }
        row
    }

    fn key(&self, at: usize) -> &[u8] {
        &self.bytes[self.entries[at].key.clone()]
    }

    /// Returns the approximate encoded size in bytes.
    fn size(&self) -> usize {
        let overhead = if self.is_leaf { 1 } else { 6 };
        self.entries.iter().map(|entry| entry.key.len() + overhead).sum()
    }

    /// Returns the number of keys below the first `len` entries.
    fn count_before(&self, len: usize) -> u64 {
        self.entries[..len].iter().map(|entry| entry.count).sum()
    }

    fn count(&self) -> u64 {
        self.count_before(self.entries.len())
    }

    /// Returns the position of `key` in a leaf, or of the child that covers it in an inner node.
    fn locate(&self, key: &[u8]) -> usize {
        let key_of = |entry: &Entry| &self.bytes[entry.key.clone()];
        match self.is_leaf {
            true => self.entries.partition_point(|entry| key_of(entry) < key),
            false => self.entries[1..].partition_point(|entry| key_of(entry) <= key),
        }
    }

    fn insert(&mut self, at: usize, key: &[u8], child: u64, count: u64) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(key);
        self.entries.insert(at, Entry { key: start..self.bytes.len(), child, count });
    }

    /// Appends a range of the entries of another node.
    fn extend(mut self, other: &Node, positions: Range<usize>) -> Self {
        for at in positions {
            let Entry { child, count, .. } = other.entries[at];
            self.insert(self.entries.len(), other.key(at), child, count);
        }
        self
    }

    /// If the node is too large, removes its upper half and returns that with its lower bound.
    fn split(&mut self) -> Option<(Vec<u8>, Node)> {
        // An inner node keeps at least two children, however long their keys are.
        let len = self.entries.len();
        if len < if self.is_leaf { 2 } else { 4 } || self.size() <= NODE_LEN_MAX {
            return None;
        }
        let middle = len / 2;
        let mut bound = self.key(middle);
        if self.is_leaf {
            let common = bound.iter().zip(self.key(middle - 1)).take_while(|(a, b)| a == b).count();
            bound = bound.get(..=common).unwrap_or(bound);
        }
        let upper = (bound.to_vec(), Node::new(self.is_leaf).extend(self, middle..len));
        *self = Node::new(self.is_leaf).extend(self, 0..middle);
        Some(upper)
    }
}

/// A node that was taken out for modification, and the position of the next step in it.
struct Step {
    id: u64,
    node: Node,
    at: usize,
}

/// An ordered set of byte strings. The collection's `len` is the number of keys.
#[derive(Debug)]
pub(super) struct Tree {
    pub(super) rows: Collection,
    /// The modified nodes by id. `None` marks a deleted node.
    dirty: BTreeMap<u64, Option<Node>>,
}

impl Tree {
    pub(super) fn new(rows: Collection) -> Self {
        Self { rows, dirty: BTreeMap::new() }
    }

    fn node(&self, store: &dyn Store, id: u64) -> Result<Cow<'_, Node>> {
        let node = match self.dirty.get(&id) {
            Some(node) => node.as_ref().map(Cow::Borrowed),
            None => Node::decode(&self.rows.require(store, &node_key(id))?).map(Cow::Owned),
        };
        node.ok_or_else(|| self.rows.corrupt())
    }

    /// Takes a node for modification. It counts as deleted until it is put back.
    fn take(&mut self, store: &dyn Store, id: u64) -> Result<Node> {
        let node = match self.dirty.insert(id, None) {
            Some(node) => node,
            None => Node::decode(&self.rows.require(store, &node_key(id))?),
        };
        node.ok_or_else(|| self.rows.corrupt())
    }

    /// Stores a node under a new id and returns the id.
    fn add(&mut self, node: Node) -> u64 {
        let id = take_varint(&mut &self.rows.meta[..]).unwrap_or(ROOT) + 1;
        self.rows.meta.clear();
        push_varint(&mut self.rows.meta, id);
        self.dirty.insert(id, Some(node));
        id
    }

    /// Takes the nodes from the root to the leaf for `key`. Returns the inner ones and the leaf.
    fn take_path(&mut self, store: &dyn Store, key: &[u8]) -> Result<(Vec<Step>, Step)> {
        let (mut path, mut id) = (Vec::new(), ROOT);
        loop {
            let node = if self.rows.len == 0 { Node::new(true) } else { self.take(store, id)? };
            let step = Step { id, at: node.locate(key), node };
            if step.node.is_leaf {
                return Ok((path, step));
            }
            id = step.node.entries[step.at].child;
            path.push(step);
        }
    }

    /// Inserts a key that is not in the tree.
    pub(super) fn insert(&mut self, store: &dyn Store, key: &[u8]) -> Result {
        let (mut path, mut step) = self.take_path(store, key)?;
        step.node.insert(step.at, key, 0, 1);
        self.rows.len += 1;
        while let Some(mut parent) = path.pop() {
            if let Some((bound, upper)) = step.node.split() {
                let count = upper.count();
                parent.node.insert(parent.at + 1, &bound, self.add(upper), count);
            }
            parent.node.entries[parent.at].count = step.node.count();
            self.dirty.insert(step.id, Some(step.node));
            step = parent;
        }
        let mut root = step.node;
        if let Some((bound, upper)) = root.split() {
            let lower = std::mem::replace(&mut root, Node::new(false));
            for (at, (bound, half)) in [(Vec::new(), lower), (bound, upper)].into_iter().enumerate()
            {
                let count = half.count();
                root.insert(at, &bound, self.add(half), count);
            }
        }
        self.dirty.insert(ROOT, Some(root));
        Ok(())
    }

    /// Removes a key that is in the tree.
    pub(super) fn remove(&mut self, store: &dyn Store, key: &[u8]) -> Result {
        let (mut path, mut step) = self.take_path(store, key)?;
        if step.at == step.node.entries.len() || step.node.key(step.at) != key {
            return Err(self.rows.corrupt());
        }
        step.node.entries.remove(step.at);
        self.rows.len -= 1;
        while let Some(mut parent) = path.pop() {
            parent.node.entries[parent.at].count = step.node.count();
            if step.node.entries.is_empty() {
                parent.node.entries.remove(parent.at);
            } else {
                let is_small = step.node.size() < NODE_LEN_MIN || step.node.entries.len() == 1;
                self.dirty.insert(step.id, Some(step.node));
                if is_small && parent.node.entries.len() > 1 {
                    self.merge(store, &mut parent.node, parent.at.max(1))?;
                }
            }
            step = parent;
        }
        let mut root = step.node;
        while !root.is_leaf && root.entries.len() == 1 {
            root = self.take(store, root.entries[0].child)?;
        }
        self.dirty.insert(ROOT, Some(root).filter(|root| !root.entries.is_empty()));
        Ok(())
    }

    /// Merges the child at `at` into its left neighbour, if the result needs no split.
    fn merge(&mut self, store: &dyn Store, parent: &mut Node, at: usize) -> Result {
        let (left_id, right_id) = (parent.entries[at - 1].child, parent.entries[at].child);
        let (left, right) = (self.node(store, left_id)?, self.node(store, right_id)?);
        let len = left.entries.len() + right.entries.len();
        if left.size() + right.size() > NODE_LEN_MAX && (left.is_leaf || len >= 4) {
            return Ok(());
        }
        let mut merged = Node::new(left.is_leaf).extend(&left, 0..left.entries.len());
        // The first key of an inner node is not a valid bound. Its parent has the valid one.
        let first_key = if right.is_leaf { right.key(0) } else { parent.key(at) };
        let Entry { child, count, .. } = right.entries[0];
        merged.insert(merged.entries.len(), first_key, child, count);
        let merged = merged.extend(&right, 1..right.entries.len());
        parent.entries.remove(at);
        parent.entries[at - 1].count = merged.count();
        self.dirty.extend([(left_id, Some(merged)), (right_id, None)]);
        Ok(())
    }

    /// Returns the number of keys that are less than `key`.
    pub(super) fn rank(&self, store: &dyn Store, key: &[u8]) -> Result<u64> {
        if self.rows.len == 0 {
            return Ok(0);
        }
        let (mut id, mut rank) = (ROOT, 0);
        for _ in 0..DEPTH_MAX {
            let node = self.node(store, id)?;
            let at = node.locate(key);
            rank += node.count_before(at);
            if node.is_leaf {
                return Ok(rank);
            }
            id = node.entries[at].child;
        }
        Err(self.rows.corrupt())
    }

    /// Returns the keys at a range of ranks, which must lie within the tree.
    pub(super) fn range<'a>(
        &'a self,
        store: &'a dyn Store,
        mut ranks: Range<u64>,
        direction: Direction,
    ) -> impl Iterator<Item = Result<Vec<u8>>> + 'a {
        let mut path = Vec::new();
        std::iter::from_fn(move || {
            let rank =
                if direction == Direction::Forward { ranks.next() } else { ranks.next_back() }?;
            Some(self.select(store, &mut path, rank))
        })
    }

    /// Returns the key at `rank`. `path` holds the nodes of the previous call with the ranks that
    /// they cover, so consecutive ranks read each node once.
    fn select<'a>(
        &'a self,
        store: &dyn Store,
        path: &mut Vec<(Range<u64>, Cow<'a, Node>)>,
        rank: u64,
    ) -> Result<Vec<u8>> {
        while path.pop_if(|(ranks, _)| !ranks.contains(&rank)).is_some() {}
        if path.is_empty() {
            path.push((0..self.rows.len, self.node(store, ROOT)?));
        }
        while let Some((ranks, node)) = path.last().filter(|_| path.len() < DEPTH_MAX) {
            let mut end = ranks.start;
            let Some(at) = node.entries.iter().position(|entry| {
                end += entry.count;
                rank < end
            }) else {
                break;
            };
            if node.is_leaf {
                return Ok(node.key(at).to_vec());
            }
            let Entry { child, count, .. } = node.entries[at];
            path.push((end - count..end, self.node(store, child)?));
        }
        Err(self.rows.corrupt())
    }

    /// Writes the modified nodes to the collection.
    pub(super) fn flush(&mut self, apply: &mut Apply<'_, '_>) -> Result {
        for (id, node) in std::mem::take(&mut self.dirty) {
            match node {
                Some(node) => self.rows.put(apply, &node_key(id), &node.encode())?,
                None => self.rows.delete(apply, &node_key(id))?,
            }
        }
        Ok(())
    }
}

fn node_key(id: u64) -> [u8; 9] {
    let mut key = [b't'; 9];
    key[1..].copy_from_slice(&ordered(id));
    key
}
