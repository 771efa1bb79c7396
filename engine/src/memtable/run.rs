//! A *run*: the copy of some consecutive cells that a memtable's cursor reads without a lock.
//!
//! The values that the cursor hands out share the run's buffer, as those of a table share their
//! block. Short values are copied there even if they are in a chunk. Sharing the chunk would write
//! to its reference count, and such a write waits for each cache miss, while copies overlap.

use std::ops::Range;
use std::sync::Arc;

use super::cells::Cells;
use crate::types::bytes::prefetch;
use crate::types::key::{Cell, CellKind};
use crate::{Index, Value};

/// A longer value stays in its chunk.
const COPIED_LEN_MAX: usize = 512;

/// A new buffer has this many bytes for each cell.
const CELL_CAPACITY: usize = 128;

/// Copies of cells, in order.
#[derive(Default)]
pub(super) struct Run {
    cells: Vec<CopiedCell>,
    /// The keys and the short values. `None` until the run is first written.
    buffer: Option<Arc<Vec<u8>>>,
}

struct CopiedCell {
    index: Index,
    kind: CellKind,
    /// The place of the full key in the buffer.
    key: Range<usize>,
    /// The offset at which the value ends, which follows the key.
    end: usize,
    /// The value, if it is not in the buffer.
    long_value: Option<Value>,
}

impl Run {
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.cells.len()
    }

    #[inline]
    pub(super) fn bytes(&self) -> &[u8] {
        self.buffer.as_deref().map_or(&[], Vec::as_slice)
    }

    /// Borrows the cell at `position`, if there is one.
    #[inline(always)]
    pub(super) fn cell(&self, position: usize) -> Option<Cell<'_>> {
        let CopiedCell { index, kind, key, end, long_value } = self.cells.get(position)?;
        let bytes = self.bytes();
        let value = long_value.as_deref().or(bytes.get(key.end..*end)).unwrap_or_default();
        Some(Cell { key: &bytes[key.clone()], index: *index, kind: *kind, value })
    }

    /// Sets `place` to the value of the cell at `position`.
    #[inline(always)]
    pub(super) fn share_value(&self, position: usize, place: &mut Option<Value>) {
        let cell = &self.cells[position];
        match (&cell.long_value, &self.buffer) {
            (None, Some(buffer)) => Value::share(place, buffer, cell.key.end..cell.end),
            (long_value, _) => place.clone_from(long_value),
        }
    }

    /// Empties the run for about `len` other cells. The buffer is reused unless a value shares it.
    pub(super) fn rewrite(&mut self, len: usize) -> RunWriter<'_> {
        self.buffer.take_if(|buffer| Arc::strong_count(buffer) > 1);
        let bytes = Arc::make_mut(self.buffer.get_or_insert_default());
        bytes.clear();
        bytes.reserve(len * CELL_CAPACITY);
        self.cells.clear();
        self.cells.reserve(len);
        RunWriter { cells: &mut self.cells, bytes }
    }
}

/// Fills a [`Run`].
pub(super) struct RunWriter<'a> {
    cells: &'a mut Vec<CopiedCell>,
    bytes: &'a mut Vec<u8>,
}

impl RunWriter<'_> {
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.cells.len()
    }

    /// Returns the number of bytes that were copied.
    pub(super) fn bytes_len(&self) -> usize {
        self.bytes.len()
    }

    /// Prefetches what [`copy_from`](Self::copy_from) will copy of these cells of a leaf.
    #[inline]
    pub(super) fn prefetch(&self, leaf: &Cells, numbers: impl Iterator<Item = usize>) {
        for number in numbers {
            let Cell { key, value, .. } = leaf.cell(number);
            prefetch(key.get(..1).unwrap_or_default());
            prefetch(if value.len() <= COPIED_LEN_MAX { value } else { &[] });
        }
    }

    /// Appends a copy of a cell of a leaf.
    #[inline(always)]
    pub(super) fn copy_from(&mut self, leaf: &Cells, number: usize) {
        let Cell { key, index, kind, value } = leaf.cell(number);
        let start = self.bytes.len();
        self.bytes.extend_from_slice(key);
        let key = start..self.bytes.len();

        let long_value = (value.len() > COPIED_LEN_MAX).then(|| leaf.value(number));
        if long_value.is_none() {
            self.bytes.extend_from_slice(value);
        }
        self.cells.push(CopiedCell { index, kind, key, end: self.bytes.len(), long_value });
    }

    /// Returns the key of the last cell, unless that cell is too new for a reader at `at`. The
    /// reader then needs no older version of that key.
    pub(super) fn last_shadowing(&self, at: Index) -> Option<&[u8]> {
        let last = self.cells.last().filter(|last| last.index <= at)?;
        Some(&self.bytes[last.key.clone()])
    }

    pub(super) fn reverse(&mut self) {
        self.cells.reverse();
    }
}
