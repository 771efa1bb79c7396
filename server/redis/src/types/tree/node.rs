//! A node of the counted tree: a slotted page that is searched and changed in its encoded form.
//!
//! ```text
//! +---------+---------+------------+------------+---------+
//! | entries | offsets | unused (2) | length (2) | tag (1) |
//! +---------+---------+------------+------------+---------+
//! ```
//!
//! The offsets are in the order of the tree, and the entries in the order in which they were added.
//! An insertion appends an entry and a removal leaves a hole, so most bytes of the row stay as they
//! are. `unused` is the size of the holes, and `length` is the number of offsets.
//!
//! An entry is a sized key, followed by the varints that the [`Shape`] calls for.

use std::ops::Range;

use strandline_engine::Value;

use crate::encoding::number::{push_sized, push_varint, take_sized, take_varint};
use crate::error::{Failure, malformed};

/// A node is split above this size in bytes. Every change rewrites one node per level, so nodes are
/// much smaller than in a page-based tree. They also stay below the 1 KiB from which the engine
/// moves a value to a value file.
const NODE_LEN_MAX: usize = 1000;
/// A node below this size in bytes is merged with a neighbour if the result fits.
const NODE_LEN_MIN: usize = NODE_LEN_MAX / 4;
/// A node is rebuilt when its holes exceed this many bytes.
const UNUSED_LEN_MAX: usize = NODE_LEN_MAX / 2;
const TRAILER_LEN: usize = 5;
/// Set in the tag if each offset has four bytes instead of two.
const WIDE: u8 = 4;

/// A node is malformed, or contradicts its parent.
#[derive(Debug)]
pub(in crate::types) struct Corrupt;

impl From<Corrupt> for Failure {
    fn from(_: Corrupt) -> Self {
        malformed("collection", "a node of its tree is missing or malformed").into()
    }
}

type Result<T = ()> = std::result::Result<T, Corrupt>;

/// The fields of a node's entries. The numbers are part of the stored format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::types) enum Shape {
    /// A leaf of sorted keys, each of which counts as 1.
    Keys = 0,
    /// An inner node. Each entry has a lower bound, a count and a child. The first bound is
    /// ignored.
    Inner = 1,
    /// A leaf whose keys are in no order, and each have a count.
    Counted = 2,
}

/// A key in a leaf, or a child of an inner node.
#[derive(Clone, Copy, Debug)]
pub(in crate::types) struct Entry<'a> {
    pub(in crate::types) key: &'a [u8],
    /// The number of ranks that the entry covers.
    pub(in crate::types) count: u64,
    pub(in crate::types) child: u64,
}

#[derive(Clone, Debug)]
enum Bytes {
    Stored(Value),
    /// The entries and the offsets, without the trailer.
    Changed(Vec<u8>),
}

#[derive(Clone, Debug)]
pub(in crate::types) struct Node {
    bytes: Bytes,
    shape: Shape,
    len: usize,
    /// The position of the first offset.
    table_at: usize,
    /// The size of each offset in bytes.
    width: usize,
    unused: usize,
}

impl AsRef<[u8]> for Node {
    fn as_ref(&self) -> &[u8] {
        match &self.bytes {
            Bytes::Stored(row) => row,
            Bytes::Changed(bytes) => bytes,
        }
    }
}

impl Node {
    pub(super) fn new(shape: Shape) -> Self {
        Self { bytes: Bytes::Changed(Vec::new()), shape, len: 0, table_at: 0, width: 2, unused: 0 }
    }

    /// Reads the trailer of a row. Each entry is checked when it is used.
    pub(super) fn open(row: Value) -> Result<Self> {
        let (body, &[a, b, c, d, tag]) = row.split_last_chunk::<TRAILER_LEN>().ok_or(Corrupt)?;
        let [unused, len] = [[a, b], [c, d]].map(|bytes| usize::from(u16::from_le_bytes(bytes)));
        let shapes = [Shape::Keys, Shape::Inner, Shape::Counted];
        let shape = *shapes.get(usize::from(tag & !WIDE)).ok_or(Corrupt)?;
        let width = if tag & WIDE == 0 { 2 } else { 4 };

        let table_at = body.len().checked_sub(len * width).filter(|at| len > 0 && *at > unused);
        let table_at = table_at.ok_or(Corrupt)?;
        Ok(Self { bytes: Bytes::Stored(row), shape, len, table_at, width, unused })
    }

    pub(super) fn into_row(mut self) -> Vec<u8> {
        let tag = self.shape as u8 | if self.width == 2 { 0 } else { WIDE };
        let numbers = [self.unused, self.len].map(|number| {
            u16::try_from(number).expect("a large node is split or rebuilt").to_le_bytes()
        });

        let mut row = std::mem::take(self.bytes_mut());
        row.extend_from_slice(numbers.as_flattened());
        row.push(tag);
        row
    }

    fn bytes_mut(&mut self) -> &mut Vec<u8> {
        if let Bytes::Stored(row) = &self.bytes {
            // The spare room usually takes the next entry and the trailer.
            let mut bytes = Vec::with_capacity(row.len() + 128);
            bytes.extend_from_slice(&row[..row.len() - TRAILER_LEN]);
            self.bytes = Bytes::Changed(bytes);
        }
        match &mut self.bytes {
            Bytes::Changed(bytes) => bytes,
            Bytes::Stored(_) => unreachable!("the row was copied above"),
        }
    }

    pub(super) fn shape(&self) -> Shape {
        self.shape
    }

    pub(in crate::types) fn is_leaf(&self) -> bool {
        self.shape != Shape::Inner
    }

    /// Returns the number of entries.
    pub(in crate::types) fn len(&self) -> usize {
        self.len
    }

    /// Returns the size in bytes, not counting the holes.
    fn size(&self) -> usize {
        self.table_at.saturating_sub(self.unused) + self.len * self.width
    }

    pub(super) fn is_small(&self) -> bool {
        self.size() < NODE_LEN_MIN || self.len == 1
    }

    fn offset(&self, bytes: &[u8], at: usize) -> usize {
        let offset = &bytes[self.table_at + at * self.width..][..self.width];
        offset.iter().rfold(0, |offset, byte| offset << 8 | usize::from(*byte))
    }

    /// Returns an entry, and the positions of its key's end and of its own end.
    fn parse<'a>(&self, bytes: &'a [u8], at: usize) -> Result<(Entry<'a>, usize, usize)> {
        assert!(at < self.len, "the entry is in the node");
        let mut rest = bytes.get(self.offset(bytes, at)..self.table_at).ok_or(Corrupt)?;
        let key = take_sized(&mut rest).ok_or(Corrupt)?;
        let key_end = self.table_at - rest.len();

        let mut number = || take_varint(&mut rest).ok_or(Corrupt);
        let (count, child) = match self.shape {
            Shape::Keys => (1, 0),
            Shape::Counted => (number()?, 0),
            Shape::Inner => (number()?, number()?),
        };
        Ok((Entry { key, count, child }, key_end, self.table_at - rest.len()))
    }

    pub(in crate::types) fn entry(&self, at: usize) -> Result<Entry<'_>> {
        Ok(self.parse(self.as_ref(), at)?.0)
    }

    /// Returns the position of an entry's key in [`as_ref`](Self::as_ref), and its count.
    pub(in crate::types) fn key_span(&self, at: usize) -> Result<(Range<usize>, u64)> {
        let (entry, key_end, _) = self.parse(self.as_ref(), at)?;
        Ok((key_end - entry.key.len()..key_end, entry.count))
    }

    /// Returns the sum of the counts of the first `len` entries.
    pub(super) fn count_before(&self, len: usize) -> Result<u64> {
        if self.shape == Shape::Keys {
            return Ok(len as u64);
        }
        let bytes = self.as_ref();
        (0..len).map(|at| Ok(self.parse(bytes, at)?.0.count)).sum()
    }

    pub(super) fn count(&self) -> Result<u64> {
        self.count_before(self.len)
    }

    /// Returns the position of `key` in a leaf, or of the child that covers it in an inner node.
    pub(super) fn find_key(&self, key: &[u8]) -> Result<usize> {
        let bytes = self.as_ref();
        let is_inner = !self.is_leaf();
        let mut low = usize::from(is_inner);
        let mut high = self.len;
        while low < high {
            let middle = low.midpoint(high);
            let order = self.parse(bytes, middle)?.0.key.cmp(key);
            if order.is_lt() || is_inner && order.is_eq() {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Ok(low - usize::from(is_inner))
    }

    /// Returns the position of the entry that covers `rank`, and the rank within that entry. The
    /// rank after the last one belongs to the last child, or follows the last entry of a leaf.
    pub(super) fn find_rank(&self, mut rank: u64) -> Result<(usize, u64)> {
        if self.shape == Shape::Keys {
            return if rank <= self.len as u64 { Ok((rank as usize, 0)) } else { Err(Corrupt) };
        }
        let bytes = self.as_ref();
        for at in 0..self.len {
            let count = self.parse(bytes, at)?.0.count;
            if rank < count || !self.is_leaf() && at + 1 == self.len {
                return Ok((at, rank));
            }
            rank -= count;
        }
        if rank == 0 { Ok((self.len, 0)) } else { Err(Corrupt) }
    }

    pub(super) fn insert(&mut self, at: usize, entry: Entry<'_>) {
        if self.width == 2 && self.table_at > usize::from(u16::MAX) {
            let table_at = self.table_at;
            let narrow = self.bytes_mut().split_off(table_at);
            self.bytes_mut().extend(narrow.chunks(2).flat_map(|pair| [pair[0], pair[1], 0, 0]));
            self.width = 4;
        }

        let Self { shape, table_at, width, .. } = *self;
        let bytes = self.bytes_mut();
        let end = bytes.len();
        push_sized(bytes, entry.key);
        if shape != Shape::Keys {
            push_varint(bytes, entry.count);
        }
        if shape == Shape::Inner {
            push_varint(bytes, entry.child);
        }

        // Both parts were appended, so rotate them into their places.
        let entry_len = bytes.len() - end;
        bytes[table_at..].rotate_right(entry_len);
        bytes.extend_from_slice(&table_at.to_le_bytes()[..width]);
        bytes[table_at + entry_len + at * width..].rotate_right(width);
        self.table_at += entry_len;
        self.len += 1;
    }

    pub(super) fn remove(&mut self, positions: Range<usize>) -> Result {
        for at in positions.clone() {
            let bytes = self.as_ref();
            self.unused += self.parse(bytes, at)?.2 - self.offset(bytes, at);
        }
        let [start, end] =
            [positions.start, positions.end].map(|at| self.table_at + at * self.width);
        self.bytes_mut().drain(start..end);
        self.len -= positions.len();

        if self.unused > UNUSED_LEN_MAX {
            *self = self.part(0..self.len)?;
        }
        Ok(())
    }

    /// Adds `change` to the count of a child.
    pub(super) fn add_count(&mut self, at: usize, change: i64) -> Result {
        let varint_len = |number: u64| (number | 1).ilog2() as usize / 7 + 1;
        let (entry, count_at, _) = self.parse(self.as_ref(), at)?;
        let count = entry.count.checked_add_signed(change).ok_or(Corrupt)?;
        let len = varint_len(count);

        if len != varint_len(entry.count) {
            let key = entry.key.to_vec();
            let child = entry.child;
            self.remove(at..at + 1)?;
            self.insert(at, Entry { key: &key, count, child });
            return Ok(());
        }
        for (index, byte) in self.bytes_mut()[count_at..][..len].iter_mut().enumerate() {
            *byte = *byte & 0x80 | (count >> (7 * index)) as u8 & 0x7f;
        }
        Ok(())
    }

    /// Returns a node without holes that has a range of the entries.
    fn part(&self, positions: Range<usize>) -> Result<Node> {
        let mut part = Node::new(self.shape);
        part.bytes_mut().reserve(NODE_LEN_MAX);
        part.extend(self, positions)?;
        Ok(part)
    }

    fn extend(&mut self, other: &Node, positions: Range<usize>) -> Result {
        for at in positions {
            self.insert(self.len, other.entry(at)?);
        }
        Ok(())
    }

    /// Returns whether a node of this size in bytes and with this many entries stays in one piece.
    /// An inner node keeps at least two children, however long their bounds are.
    fn fits(&self, size: usize, len: usize) -> bool {
        size <= NODE_LEN_MAX || len < if self.is_leaf() { 2 } else { 4 }
    }

    /// If the node is too large, removes its upper half and returns that with its lower bound.
    pub(super) fn split(&mut self) -> Result<Option<(Vec<u8>, Node)>> {
        if self.fits(self.size(), self.len) {
            if self.unused > 0 && self.size() + self.unused > NODE_LEN_MAX {
                *self = self.part(0..self.len)?;
            }
            return Ok(None);
        }

        let middle = self.len / 2;
        let key = self.entry(middle)?.key;
        let bound = match self.shape {
            Shape::Inner => key,
            Shape::Counted => &[],
            Shape::Keys => {
                let before = self.entry(middle - 1)?.key;
                let common = key.iter().zip(before).take_while(|(a, b)| a == b).count();
                key.get(..=common).unwrap_or(key)
            }
        };
        let upper = (bound.to_vec(), self.part(middle..self.len)?);
        *self = self.part(0..middle)?;
        Ok(Some(upper))
    }

    /// Joins this node with its right neighbour, whose lower bound is `bound`, if the result fits.
    pub(super) fn merged(&self, right: &Node, bound: &[u8]) -> Result<Option<Node>> {
        if !self.fits(self.size() + right.size(), self.len + right.len) {
            return Ok(None);
        }

        // The first key of an inner node is not a valid bound. Its parent has the valid one.
        let first = right.entry(0)?;
        let mut merged = self.part(0..self.len)?;
        merged
            .insert(self.len, if right.is_leaf() { first } else { Entry { key: bound, ..first } });
        merged.extend(right, 1..right.len)?;
        Ok(Some(merged))
    }
}
