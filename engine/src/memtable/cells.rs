//! The storage of cells (versions of keys), for a leaf of the memtable's B-tree.
//!
//! Keys and small values are packed into one buffer. Other values are in *chunks* that the cells of
//! one entry share. They stay in place when a leaf grows or is split.
//!
//! A cell's *number* is its position in the order of insertion. `sorted.rs` adds the sort order.

use std::cmp::Ordering as Order;
use std::sync::Arc;

use crate::types::key::{Cell, CellKind, compare};
use crate::{Index, Value};

/// The values of some cells of one entry, one after the other.
pub(super) type Chunk = Arc<[u8]>;

/// A cell to insert.
pub(super) struct NewCell<'a> {
    /// The full key.
    pub(super) key: &'a [u8],
    /// The index of the entry that writes it.
    pub(super) index: Index,
    /// The type of the cell.
    pub(super) kind: CellKind,
    /// The value, which is empty for a tombstone.
    pub(super) value: &'a [u8],
    /// The chunk that has the value and its offset there, unless the leaf must copy the value.
    pub(super) chunk: Option<(&'a Chunk, u16)>,
}

impl<'a> NewCell<'a> {
    /// Returns the cell's position in the sort order.
    pub(super) fn search_key(&self) -> SearchKey<'a> {
        SearchKey::new(self.key, self.index)
    }
}

/// One version of one key.
///
/// Invariant: the key, and the value unless it is in a chunk, are within the buffer of its
/// [`Cells`].
struct MemCell {
    /// The index of the entry that wrote it.
    index: Index,
    /// The offset of the full key in the buffer. The value follows it, unless it is in a chunk.
    start: u32,
    /// Length of the full key in bytes.
    key_len: u32,
    /// Length of the value in bytes.
    value_len: u32,
    /// The type of the cell.
    kind: CellKind,
    /// The chunk that has the value, and its offset there.
    chunk: Option<Chunk>,
    chunk_offset: u16,
}

/// Cells in insertion order, and the buffer with their keys and values.
#[derive(Default)]
pub(super) struct Cells {
    list: Vec<MemCell>,
    bytes: Vec<u8>,
}

impl Cells {
    pub(super) fn with_capacity(count: usize, bytes: usize) -> Self {
        Self { list: Vec::with_capacity(count), bytes: Vec::with_capacity(bytes) }
    }

    /// Returns the length of the buffer.
    pub(super) fn bytes_len(&self) -> usize {
        self.bytes.len()
    }

    #[inline]
    pub(super) fn index(&self, number: usize) -> Index {
        self.list[number].index
    }

    pub(super) fn value_len(&self, number: usize) -> usize {
        to_usize(self.list[number].value_len)
    }

    pub(super) fn len(&self) -> usize {
        self.list.len()
    }

    #[inline]
    fn bytes_of(&self, start: usize, len: u32) -> &[u8] {
        &self.bytes[start..start + to_usize(len)]
    }

    /// Returns the full key of a cell.
    #[inline]
    pub(super) fn key(&self, number: usize) -> &[u8] {
        let cell = &self.list[number];
        self.bytes_of(to_usize(cell.start), cell.key_len)
    }

    /// Borrows the value of a cell.
    #[inline]
    fn payload(&self, number: usize) -> &[u8] {
        let cell = &self.list[number];
        match &cell.chunk {
            Some(chunk) => &chunk[usize::from(cell.chunk_offset)..][..to_usize(cell.value_len)],
            None => self.bytes_of(to_usize(cell.start) + to_usize(cell.key_len), cell.value_len),
        }
    }

    /// Returns the value of a cell as an owned [`Value`].
    pub(super) fn value(&self, number: usize) -> Value {
        let cell = &self.list[number];
        let start = usize::from(cell.chunk_offset);
        match &cell.chunk {
            Some(chunk) => Value::part_of(chunk.clone(), start..start + to_usize(cell.value_len)),
            None => Value::tail_of(self.payload(number).into(), 0),
        }
    }

    /// Borrows a cell.
    #[inline]
    pub(super) fn cell(&self, number: usize) -> Cell<'_> {
        let MemCell { index, kind, .. } = self.list[number];
        Cell { key: self.key(number), index, kind, value: self.payload(number) }
    }

    /// Returns the position of a cell in the sort order.
    pub(super) fn search_key(&self, number: usize) -> SearchKey<'_> {
        SearchKey::new(self.key(number), self.list[number].index)
    }

    #[inline]
    pub(super) fn compare(&self, number: usize, sought: &SearchKey<'_>) -> Order {
        compare((self.key(number), self.list[number].index), (sought.key, sought.index))
    }

    pub(super) fn push(&mut self, new: &NewCell<'_>) {
        let follows = if new.chunk.is_some() { &[][..] } else { new.value };
        self.make_room(new.key.len() + follows.len());
        let bounded = |len: usize| u32::try_from(len).expect("a batch is bounded by BATCH_LEN_MAX");
        let cell = MemCell {
            index: new.index,
            start: bounded(self.bytes.len()),
            key_len: bounded(new.key.len()),
            value_len: bounded(new.value.len()),
            kind: new.kind,
            chunk: new.chunk.map(|(chunk, _)| Arc::clone(chunk)),
            chunk_offset: new.chunk.map_or(0, |(_, offset)| offset),
        };
        self.bytes.extend_from_slice(new.key);
        self.bytes.extend_from_slice(follows);
        self.list.push(cell);
    }

    /// Grows the buffer by half instead of doubling it, because unused capacity counts against the
    /// memtable's size.
    fn make_room(&mut self, len: usize) {
        if self.bytes.capacity() - self.bytes.len() < len {
            self.bytes.reserve_exact(len.max(self.bytes.len() / 2));
        }
    }

    /// Appends a cell from `others`, where it must not be read any more. This does not touch the
    /// chunk, which is rarely in the CPU cache.
    pub(super) fn move_from(&mut self, others: &mut Cells, number: usize) {
        let chunk = others.list[number].chunk.take();
        let cell = &others.list[number];
        let start = to_usize(cell.start);
        let len = to_usize(cell.key_len + if chunk.is_some() { 0 } else { cell.value_len });
        let own_start = u32::try_from(self.bytes.len()).expect("a leaf is bounded");
        self.bytes.extend_from_slice(&others.bytes[start..start + len]);
        self.list.push(MemCell { start: own_start, chunk, ..*cell });
    }
}

#[inline]
pub(super) fn to_usize(number: u32) -> usize {
    usize::try_from(number).expect("this program needs pointers of 32 bits or more")
}

/// A position to search for.
pub(super) struct SearchKey<'a> {
    pub(super) key: &'a [u8],
    pub(super) index: Index,
}

impl<'a> SearchKey<'a> {
    pub(super) fn new(key: &'a [u8], index: Index) -> Self {
        Self { key, index }
    }

    /// Returns the position that no version of `key` follows.
    pub(super) fn oldest(key: &'a [u8]) -> Self {
        Self::new(key, Index(0))
    }
}
