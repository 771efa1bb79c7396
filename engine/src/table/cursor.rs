//! A bidirectional cursor over one table.
//!
//! The cursor holds its current block and the full key of its cell. Keys are prefix-compressed, so
//! moving forward derives the next key from the current one, while moving backward scans from the
//! previous restart point.
//!
//! Two kinds of table differ from their files. In a *trimmed* table, compaction has already merged
//! the keys below `smallest`, so the cursor hides them. An *ingested* table was written before its
//! log index was known, so the cursor replaces the stored index 0 with the one in the manifest.

use std::ops::Range;
use std::sync::Arc;

use super::format::block::{self, Block, EncodedCell, Malformed};
use super::load::ReadMode;
use super::read_ahead::ReadAhead;
use super::reader::Table;
use super::window::Window;
use crate::types::bytes::prefetch;
use crate::types::cursor::Cursor;
use crate::types::key::{Cell, CellKind};
use crate::{Index, Result, Value};

/// A scan prefetches whole blocks from the cache once it has loaded this many since its seek. A
/// short scan would not read most of them.
const LOADS_BEFORE_PREFETCH: usize = 2;

/// It prefetches no longer block, because the CPU cache would not keep it.
const PREFETCHED_LEN_MAX: usize = 16 << 10;

/// A cursor over one table.
#[derive(Debug)]
pub(crate) struct TableCursor {
    table: Arc<Table>,
    mode: ReadMode,
    read_ahead: ReadAhead,
    /// The number of blocks that were loaded since the last seek.
    loads: usize,
    /// The part of the file that is being read, if the cursor bypasses the cache.
    window: Window,
    /// The last block that such a cursor has loaded. The next one reuses its memory.
    buffer: Option<Arc<Vec<u8>>>,
    /// The current cell, or `None` if the cursor is invalid.
    at: Option<Position>,
    /// The key of the current cell.
    key: Vec<u8>,
    /// Ascending ranges of blocks that the cursor does not enter when it moves forward.
    passed_over: Vec<Range<usize>>,
    /// No cell is read with a lower index than this. It affects only an ingested table.
    index_floor: Index,
}

/// A cell in a block.
#[derive(Debug)]
struct Position {
    /// The number of the block in the table.
    number: usize,
    /// The bytes of the block.
    bytes: Arc<Vec<u8>>,
    /// The offset at which the block's cells end.
    cells_len: usize,
    /// The offset of the cell in the block.
    offset: usize,
    cell: CellFields,
}

/// The fields of an encoded cell other than its key.
#[derive(Debug)]
struct CellFields {
    index: Index,
    kind: CellKind,
    /// The range of the value in the block. The next cell starts at its end.
    value: Range<usize>,
}

impl From<EncodedCell<'_>> for CellFields {
    #[inline]
    fn from(cell: EncodedCell<'_>) -> Self {
        Self { index: cell.index, kind: cell.kind, value: cell.value }
    }
}

impl TableCursor {
    /// Creates an invalid cursor.
    pub(super) fn new(table: Arc<Table>, mode: ReadMode) -> Self {
        Self {
            index_floor: table.meta().index_floor(),
            table,
            mode,
            read_ahead: ReadAhead::default(),
            loads: 0,
            window: Window::default(),
            buffer: None,
            at: None,
            key: Vec::new(),
            passed_over: Vec::new(),
        }
    }

    /// Makes `seek`, `first` and `next` omit these ascending ranges of blocks, without reading
    /// them.
    pub(crate) fn pass_over(&mut self, blocks: Vec<Range<usize>>) {
        self.passed_over = blocks;
    }

    /// Returns whether `key` is in the part of the file that no longer belongs to the table.
    fn is_trimmed_off(&self, key: &[u8]) -> bool {
        let meta = self.table.meta();
        meta.trimmed > 0 && key < &meta.smallest[..]
    }

    fn load(&mut self, number: usize) -> Result<Arc<Vec<u8>>> {
        if self.mode == ReadMode::Uncached {
            // `make_mut` copies the previous block only if a value still refers to it.
            let buffer = self.buffer.get_or_insert_default();
            self.table.copy_block(number, &mut self.window, Arc::make_mut(buffer))?;
            return Ok(Arc::clone(buffer));
        }

        // A scan that does not wait starts again with a new cursor after each miss, so only the
        // table can see that it is sequential.
        let read_ahead = (self.mode != ReadMode::InMemory).then_some(&self.read_ahead);
        let block = self.table.block(number, self.mode, read_ahead)?;
        if self.loads >= LOADS_BEFORE_PREFETCH && block.len() <= PREFETCHED_LEN_MAX {
            prefetch(&block);
        }
        self.loads += 1;
        Ok(block)
    }

    /// Returns the number of the current block, or `None` if the cursor is invalid.
    pub(crate) fn block(&self) -> Option<usize> {
        self.at.as_ref().map(|at| at.number)
    }

    /// Moves to the first cell of block `number`, or becomes invalid if there is no such block.
    pub(crate) fn enter_first_of(&mut self, mut number: usize) -> Result<()> {
        self.at = None;
        for blocks in &self.passed_over[self.passed_over.partition_point(|run| run.end <= number)..]
        {
            if !blocks.contains(&number) {
                break;
            }
            number = blocks.end;
        }

        if number >= self.table.block_count() {
            return Ok(());
        }
        let bytes = self.load(number)?;
        self.key.clear();
        let malformed = |malformed| self.table.malformed(number, malformed);
        let block = Block::new(&bytes).map_err(malformed)?;
        let cells_len = block.cells_len();
        let cell = block.step(0, &mut self.key).map_err(malformed)?.into();
        self.at = Some(Position { number, bytes, cells_len, offset: 0, cell });
        Ok(())
    }

    /// Makes the cursor invalid, and returns the error for block `number`.
    #[cold]
    fn fail(&mut self, number: usize, malformed: Malformed) -> Result<()> {
        self.at = None;
        Err(self.table.malformed(number, malformed))
    }

    /// Returns whether the cursor is on a cell.
    #[inline]
    pub(crate) fn is_valid(&self) -> bool {
        self.at.is_some()
    }

    /// Moves to the last cell.
    pub(crate) fn last(&mut self) -> Result<()> {
        self.enter_last_of(self.table.block_count() - 1)
    }

    /// Moves to the last cell of block `number`.
    fn enter_last_of(&mut self, number: usize) -> Result<()> {
        self.at = None;
        let bytes = self.load(number)?;
        let malformed = |malformed| self.table.malformed(number, malformed);
        let block = Block::new(&bytes).map_err(malformed)?;
        let cells_len = block.cells_len();
        let found = block.last_before(cells_len, &mut self.key);
        let (offset, cell) = found.map_err(malformed)?;
        let cell = cell.into();
        self.at = Some(Position { number, bytes, cells_len, offset, cell });
        Ok(())
    }
}

impl Cursor for TableCursor {
    fn seek(&mut self, key: &[u8], index: Index) -> Result<()> {
        self.at = None;
        self.loads = 0;
        if self.is_trimmed_off(key) {
            return self.first();
        }

        let Some(number) = self.table.find_block(key, index, self.mode)? else { return Ok(()) };
        if self.passed_over.iter().any(|blocks| blocks.contains(&number)) {
            return self.enter_first_of(number);
        }

        let bytes = self.load(number)?;
        let malformed = |malformed| self.table.malformed(number, malformed);
        let block = Block::new(bytes.as_slice()).map_err(malformed)?;
        let Some((offset, cell)) = block.seek(key, index).map_err(malformed)? else {
            // The position is between the block's last cell and its separator.
            return self.enter_first_of(number + 1);
        };
        self.key.clear();
        self.key.extend_from_slice(&key[..cell.shared]);
        self.key.extend_from_slice(cell.suffix);
        let cells_len = block.cells_len();
        let cell = cell.into();
        self.at = Some(Position { number, bytes, cells_len, offset, cell });

        // An ingested table stores a placeholder index, so the search may have found a cell whose
        // real index is above `index`. That cell sorts before the sought position.
        if index < self.index_floor && self.key == key { self.next() } else { Ok(()) }
    }

    fn seek_before(&mut self, key: &[u8], index: Index) -> Result<()> {
        self.seek(key, index)?;
        if self.at.is_some() { self.prev() } else { self.last() }
    }

    fn first(&mut self) -> Result<()> {
        if self.table.meta().trimmed == 0 {
            return self.enter_first_of(0);
        }
        let table = Arc::clone(&self.table);
        self.seek(&table.meta().smallest, Index::NEWEST)
    }

    #[inline(always)]
    fn next(&mut self) -> Result<()> {
        let Some(at) = &mut self.at else { return Ok(()) };
        let number = at.number;
        let offset = at.cell.value.end;
        if offset == at.cells_len {
            return self.enter_first_of(number + 1);
        }
        match block::step(&at.bytes[..at.cells_len], offset, &mut self.key) {
            Ok(cell) => {
                at.offset = offset;
                at.cell = cell.into();
                Ok(())
            }
            Err(malformed) => self.fail(number, malformed),
        }
    }

    fn prev(&mut self) -> Result<()> {
        let Some(at) = &mut self.at else { return Ok(()) };
        let number = at.number;
        if at.offset > 0 {
            let block = Block::new(&at.bytes);
            match block.and_then(|block| block.last_before(at.offset, &mut self.key)) {
                Ok((offset, cell)) => {
                    at.offset = offset;
                    at.cell = cell.into();
                }
                Err(malformed) => return self.fail(number, malformed),
            }
        } else {
            self.at = None;
            let Some(previous) = number.checked_sub(1) else { return Ok(()) };
            self.enter_last_of(previous)?;
        }

        if self.is_trimmed_off(&self.key) {
            self.at = None;
        }
        Ok(())
    }

    #[inline(always)]
    fn cell(&self) -> Option<Cell<'_>> {
        let at = self.at.as_ref()?;
        let value = at.bytes.as_slice().get(at.cell.value.clone()).unwrap_or(&[]);
        let index = at.cell.index.max(self.index_floor);
        Some(Cell { key: &self.key, index, kind: at.cell.kind, value })
    }

    #[inline(always)]
    fn share_value(&self, place: &mut Option<Value>) {
        let at = self.at.as_ref().expect("the cursor is on a cell");
        Value::share(place, &at.bytes, at.cell.value.clone());
    }
}
