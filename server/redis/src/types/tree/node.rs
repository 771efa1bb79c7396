//! A node of the counted tree: a slotted page that is searched and changed in its encoded form.
//!
//! ```text
//! +---------+---------+------------+---------+
//! | entries | offsets | length (2) | tag (1) |
//! +---------+---------+------------+---------+
//! ```
//!
//! The offsets are in the order of the tree, and the entries in the order in which they were added.
//! `length` is the number of offsets. An entry is a sized key, followed by the varints that the
//! [`Shape`] calls for. A removal leaves a hole in memory, which is closed before the page is stored.
//!
//! Storing a kilobyte for each small [`Change`] would be wasteful. A node that receives them one at
//! a time therefore has a second row, its *delta*, which lists the changes since the page was
//! stored. Readers replay it. Bw-trees use deltas for the same reason (Levandoski et al., 2013).

use std::ops::Range;

use strandline_engine::Value;

use crate::encoding::number::{
    push_signed, push_sized, push_varint, take_signed, take_sized, take_varint,
};
use crate::error::{Failure, malformed};

/// A node is split above this size in bytes. Every change copies one node per level, so nodes are
/// much smaller than in a page-based tree. They also stay below the 1 KiB from which the engine
/// moves a value to a value file.
const NODE_LEN_MAX: usize = 1000;
/// A node below this size in bytes is merged with a neighbour if the result fits.
const NODE_LEN_MIN: usize = NODE_LEN_MAX / 4;
/// A node is rebuilt when its holes exceed this many bytes.
const UNUSED_LEN_MAX: usize = NODE_LEN_MAX / 2;
/// A page gets no delta if one command has changed it more often than this. Bulk changes gain
/// nothing from one, and it would cost each reader a lookup.
const SMALL_CHANGES_MAX: usize = 4;
const TRAILER_LEN: usize = 3;
/// Set in the tag if each offset has four bytes instead of two.
const WIDE: u8 = 4;
/// Set in the tag if the page may have a delta.
const TAKES_DELTA: u8 = 8;

const INSERT: u64 = 0;
const REMOVE: u64 = 1;
const ADD_COUNT: u64 = 2;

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

impl<'a> Entry<'a> {
    fn push(self, shape: Shape, out: &mut Vec<u8>) {
        push_sized(out, self.key);
        if shape != Shape::Keys {
            push_varint(out, self.count);
        }
        if shape == Shape::Inner {
            push_varint(out, self.child);
        }
    }

    /// Decodes the fields that follow `key`.
    #[inline]
    fn take(shape: Shape, key: &'a [u8], bytes: &mut &[u8]) -> Option<Self> {
        let count = if shape == Shape::Keys { 1 } else { take_varint(bytes)? };
        let child = if shape == Shape::Inner { take_varint(bytes)? } else { 0 };
        Some(Self { key, count, child })
    }
}

/// A change at a position in a node.
#[derive(Clone, Copy, Debug)]
pub(super) enum Change<'a> {
    Insert(Entry<'a>),
    /// Removes this many entries.
    Remove(usize),
    /// Adds to the count of a child.
    AddCount(i64),
}

impl<'a> Change<'a> {
    fn push(self, at: usize, shape: Shape, out: &mut Vec<u8>) {
        let mut begin = |kind: u64| push_varint(out, (at as u64) << 2 | kind);
        match self {
            Self::Insert(entry) => {
                begin(INSERT);
                entry.push(shape, out);
            }
            Self::Remove(len) => {
                begin(REMOVE);
                push_varint(out, len as u64);
            }
            Self::AddCount(change) => {
                begin(ADD_COUNT);
                push_signed(out, change);
            }
        }
    }

    /// Removes a position and its change from the start of a delta.
    #[inline]
    fn take(shape: Shape, bytes: &mut &'a [u8]) -> Option<(usize, Self)> {
        let first = take_varint(bytes)?;
        let change = match first & 3 {
            INSERT => Self::Insert(Entry::take(shape, take_sized(bytes)?, bytes)?),
            REMOVE => Self::Remove(take_varint(bytes)?.try_into().ok()?),
            ADD_COUNT if shape == Shape::Inner => Self::AddCount(take_signed(bytes)?),
            _ => return None,
        };
        Some(((first >> 2).try_into().ok()?, change))
    }
}

/// All changes to a node since its page was stored.
#[derive(Clone, Debug)]
struct Delta {
    /// The id under which the page is stored. A node that moves to another id needs a new page.
    id: u64,
    changes: Vec<u8>,
    count: usize,
}

/// The row that a modified node writes.
pub(super) enum Row {
    /// Replaces the page. An old delta must be deleted.
    Page(Vec<u8>),
    /// Replaces the delta.
    Delta(Vec<u8>),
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
    /// The size of the holes in bytes.
    unused: usize,
    /// `None` if the next write must be a page.
    delta: Option<Delta>,
    /// The number of changes since the node, or the one that it was split from, was read.
    changes: usize,
}

impl AsRef<[u8]> for Node {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        match &self.bytes {
            Bytes::Stored(row) => row,
            Bytes::Changed(bytes) => bytes,
        }
    }
}

impl Node {
    pub(super) fn new(shape: Shape) -> Self {
        let bytes = Bytes::Changed(Vec::new());
        Self { bytes, shape, len: 0, table_at: 0, width: 2, unused: 0, delta: None, changes: 0 }
    }

    /// Reads the trailer of the page with this id. Each entry is checked when it is used. If the
    /// node [takes a delta](Self::takes_delta), the caller must [replay](Self::replay) it.
    pub(super) fn open(id: u64, page: Value) -> Result<Self> {
        let (body, &[low, high, tag]) = page.split_last_chunk::<TRAILER_LEN>().ok_or(Corrupt)?;
        let len = usize::from(u16::from_le_bytes([low, high]));
        let shapes = [Shape::Keys, Shape::Inner, Shape::Counted];
        let shape = *shapes.get(usize::from(tag & !(WIDE | TAKES_DELTA))).ok_or(Corrupt)?;
        let width = if tag & WIDE == 0 { 2 } else { 4 };
        let delta = (tag & TAKES_DELTA != 0).then(|| Delta { id, changes: Vec::new(), count: 0 });

        let table_at = body.len().checked_sub(len * width).filter(|at| len > 0 && *at > 0);
        let table_at = table_at.ok_or(Corrupt)?;
        Ok(Self { bytes: Bytes::Stored(page), len, table_at, width, delta, ..Self::new(shape) })
    }

    pub(super) fn takes_delta(&self) -> bool {
        self.delta.is_some()
    }

    /// Applies the stored delta to the page that was just opened.
    pub(super) fn replay(&mut self, changes: &[u8]) -> Result {
        let mut delta =
            self.delta.take().filter(|_| changes.len() <= NODE_LEN_MAX).ok_or(Corrupt)?;
        let mut rest = changes;
        while !rest.is_empty() {
            let (at, change) = Change::take(self.shape, &mut rest).ok_or(Corrupt)?;
            self.apply(at, change)?;
            delta.count += 1;
        }

        delta.changes.reserve(changes.len() + 64);
        delta.changes.extend_from_slice(changes);
        self.delta = Some(delta);
        if self.len == 0 { Err(Corrupt) } else { Ok(()) }
    }

    /// Encodes the node for the id under which it is stored now. With `is_whole`, the result is a
    /// page that takes no delta.
    pub(super) fn into_row(mut self, id: u64, is_whole: bool) -> Result<Row> {
        if let Some(delta) = self.delta.take().filter(|delta| delta.id == id && !is_whole) {
            return Ok(Row::Delta(delta.changes));
        }
        if self.unused > 0 {
            self = self.part(0..self.len)?;
        }

        let takes_delta = !is_whole && !self.is_small() && self.changes <= SMALL_CHANGES_MAX;
        let mut tag = self.shape as u8;
        tag |= if self.width == 2 { 0 } else { WIDE };
        tag |= if takes_delta { TAKES_DELTA } else { 0 };
        let len = u16::try_from(self.len).expect("a large node is split");

        let mut page = std::mem::take(self.bytes_mut());
        page.extend_from_slice(&len.to_le_bytes());
        page.push(tag);
        Ok(Row::Page(page))
    }

    #[inline]
    fn bytes_mut(&mut self) -> &mut Vec<u8> {
        if let Bytes::Stored(row) = &self.bytes {
            // The spare room usually takes the delta, the next entry and the trailer.
            let mut bytes = Vec::with_capacity(row.len() + 256);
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

    #[inline]
    fn offset(&self, bytes: &[u8], at: usize) -> usize {
        match bytes[self.table_at + at * self.width..][..self.width] {
            [low, high] => u16::from_le_bytes([low, high]).into(),
            ref wide => wide.iter().rfold(0, |offset, byte| offset << 8 | usize::from(*byte)),
        }
    }

    /// Returns an entry, and the positions of its key's end and of its own end.
    #[inline(always)]
    fn parse<'a>(&self, bytes: &'a [u8], at: usize) -> Result<(Entry<'a>, usize, usize)> {
        assert!(at < self.len, "the entry is in the node");
        let mut rest = bytes.get(self.offset(bytes, at)..self.table_at).ok_or(Corrupt)?;
        let key = take_sized(&mut rest).ok_or(Corrupt)?;
        let key_end = self.table_at - rest.len();

        let entry = Entry::take(self.shape, key, &mut rest).ok_or(Corrupt)?;
        Ok((entry, key_end, self.table_at - rest.len()))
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

    /// Changes the node at a position, and adds that to its delta.
    pub(super) fn change(&mut self, at: usize, change: Change<'_>) -> Result {
        self.apply(at, change)?;
        self.changes += 1;

        let size = self.size();
        let Some(delta) = &mut self.delta else { return Ok(()) };
        change.push(at, self.shape, &mut delta.changes);
        delta.count += 1;

        // Each change rewrites the whole delta. The bytes per change are fewest if a new page is
        // stored as soon as the versions of the delta have together cost as much as one.
        let len = delta.changes.len();
        if delta.count * len / 2 > size || len > size.min(NODE_LEN_MAX) / 2 {
            self.delta = None;
        }
        Ok(())
    }

    fn apply(&mut self, at: usize, change: Change<'_>) -> Result {
        let following = self.len.checked_sub(at).ok_or(Corrupt)?;
        match change {
            Change::Insert(entry) => {
                self.insert(at, entry);
                Ok(())
            }
            Change::Remove(len) if len <= following => self.remove(at..at + len),
            Change::AddCount(change) if following > 0 => self.add_count(at, change),
            Change::Remove(_) | Change::AddCount(_) => Err(Corrupt),
        }
    }

    fn insert(&mut self, at: usize, entry: Entry<'_>) {
        if self.width == 2 && self.table_at > usize::from(u16::MAX) {
            let table_at = self.table_at;
            let narrow = self.bytes_mut().split_off(table_at);
            self.bytes_mut().extend(narrow.chunks(2).flat_map(|pair| [pair[0], pair[1], 0, 0]));
            self.width = 4;
        }

        let Self { shape, table_at, width, .. } = *self;
        let bytes = self.bytes_mut();
        let end = bytes.len();
        entry.push(shape, bytes);

        // Append the new offsets after the entry, and then remove the old ones before it.
        let entry_len = bytes.len() - end;
        let offset_at = table_at + at * width;
        bytes.extend_from_within(table_at..offset_at);
        bytes.extend_from_slice(&table_at.to_le_bytes()[..width]);
        bytes.extend_from_within(offset_at..end);
        bytes.drain(table_at..end);
        self.table_at += entry_len;
        self.len += 1;
    }

    fn remove(&mut self, positions: Range<usize>) -> Result {
        for at in positions.clone() {
            let bytes = self.as_ref();
            self.unused += self.parse(bytes, at)?.2 - self.offset(bytes, at);
        }
        let [start, end] =
            [positions.start, positions.end].map(|at| self.table_at + at * self.width);
        self.bytes_mut().drain(start..end);
        self.len -= positions.len();

        if self.unused > UNUSED_LEN_MAX {
            *self = Self { delta: self.delta.take(), ..self.part(0..self.len)? };
        }
        Ok(())
    }

    fn add_count(&mut self, at: usize, change: i64) -> Result {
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

    /// Returns a node without holes or a delta that has a range of the entries.
    fn part(&self, positions: Range<usize>) -> Result<Node> {
        let mut part = Node { changes: self.changes, ..Node::new(self.shape) };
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deltas_have_the_documented_layout_and_invalid_ones_are_rejected() {
        // An inner node whose children 1 and 2 have 5 and 6 ranks.
        let page = b"\0\x05\x01\x01m\x06\x02\0\0\x03\0\x02\0\x09";
        let replayed = |delta: &[u8]| {
            let mut node = Node::open(7, page.to_vec().into())?;
            node.replay(delta)?;
            Ok::<_, Corrupt>((node.len(), node.count()?))
        };

        // Adds -2 at position 1, inserts a child with 9 ranks at 2, and removes the one at 0.
        assert_eq!(replayed(b"\x06\x03\x08\x01x\x09\x03\x01\x01").unwrap(), (2, 13));
        for delta in [&b"\x06"[..], b"\x03\0", b"\x0a\x02", b"\x05\x02", b"\x01\x02", b"\x02\x0b"] {
            assert!(replayed(delta).is_err(), "{delta:?}");
        }
    }
}
