//! Access to single tables for the fuzz targets. This is not a stable API.

use std::path::Path;
use std::sync::Arc;

use strandline_disk::Disk;

use super::format::footer::decode_header;
use super::reader::{Sections, read_file};
use crate::table::{self, BlockCache, ReadMode, TableCursor, TableId, TableOptions, TableWriter};
use crate::types::cursor::Cursor;
use crate::types::key::{self, CellKind};
use crate::{Compression, Index, Result};

/// One version of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cell {
    /// The full key.
    pub key: Vec<u8>,
    /// The index of the entry that wrote it.
    pub index: Index,
    /// The value, or `None` for a tombstone.
    pub value: Option<Vec<u8>>,
}

/// Returns the compression that this build uses for the last level.
pub fn last_level_compression() -> Compression {
    TableOptions::default().for_level(true).compression
}

/// Returns the file name of table `id`.
pub fn table_name(id: u64) -> String {
    table::file_name(TableId(id))
}

/// Writes `cells`, which must be sorted and not empty, as table `id` in `dir`.
///
/// # Errors
///
/// If the disk fails.
pub fn write_table(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    id: u64,
    cells: &[Cell],
    (block_size, compression, filters): (usize, Compression, bool),
) -> Result<()> {
    let options = TableOptions { block_size, compression, filters, ..TableOptions::default() };
    let mut writer = TableWriter::create(disk, dir, TableId(id), &options)?;
    for cell in cells {
        let kind = if cell.value.is_some() { CellKind::Put } else { CellKind::Delete };
        let value = cell.value.as_deref().unwrap_or_default();
        writer.add(key::Cell { key: &cell.key, index: cell.index, kind, value })?;
    }
    writer.finish()?;
    Ok(disk.sync_dir(dir)?)
}

/// An open table.
#[derive(Debug)]
pub struct Table(Arc<table::Table>);

impl Table {
    /// Opens table `id` in `dir`, trusting its own properties.
    ///
    /// # Errors
    ///
    /// If its metadata is corrupt.
    pub fn open(disk: &Arc<dyn Disk>, dir: &Path, id: u64) -> Result<Table> {
        let path = dir.join(table_name(id));
        let file = read_file(&**disk, &path)?;
        let sections = Sections::decode(&file, 0, decode_header(&file, &path)?);
        let meta = sections.map_err(|corruption| corruption.of(&path))?.meta;

        let id = TableId(id);
        let meta =
            table::TableMeta { id, written_as: id, checksum: crc32fast::hash(&file), ..meta };
        // The cache is small enough to cause evictions.
        Ok(Table(table::Table::open(disk, dir, meta, BlockCache::new(16 << 10))?))
    }

    /// Returns the newest cell of `key` at or below `at`.
    ///
    /// # Errors
    ///
    /// If the block that would hold it is corrupt.
    pub fn get(&self, key: &[u8], at: Index) -> Result<Option<Cell>> {
        let found = self.0.get(key, at)?;
        Ok(found.map(|found| Cell {
            key: key.to_vec(),
            index: found.index,
            value: (found.kind != CellKind::Delete).then(|| found.value.to_vec()),
        }))
    }

    /// Returns an unpositioned cursor.
    pub fn cursor(&self) -> Walk {
        Walk(self.0.cursor(ReadMode::Cached))
    }

    /// Verifies the whole table and returns the number of cells.
    ///
    /// # Errors
    ///
    /// The first corruption found.
    pub fn verify(&self) -> Result<u64> {
        self.0.verify()
    }
}

/// A cursor over a table.
#[derive(Debug)]
pub struct Walk(TableCursor);

/// A move of a [`Walk`].
#[derive(Clone, Copy, Debug)]
pub enum Move<'a> {
    /// To the first cell at or after the position.
    Seek(&'a [u8], Index),
    /// To the last cell before the position.
    SeekBefore(&'a [u8], Index),
    /// To the first cell.
    First,
    /// To the last cell.
    Last,
    /// To the next cell.
    Next,
    /// To the previous cell.
    Previous,
}

impl Walk {
    /// Moves the cursor, and returns the cell that it is then on, if there is one.
    ///
    /// # Errors
    ///
    /// If the block is corrupt.
    pub fn go(&mut self, to: Move<'_>) -> Result<Option<Cell>> {
        let Walk(cursor) = self;
        let moved = match to {
            Move::Seek(key, index) => cursor.seek(key, index),
            Move::SeekBefore(key, index) => cursor.seek_before(key, index),
            Move::First => cursor.first(),
            Move::Last => cursor.last(),
            Move::Next => cursor.next(),
            Move::Previous => cursor.prev(),
        };
        assert!(moved.is_ok() || cursor.cell().is_none(), "an error invalidates the cursor");
        moved?;

        Ok(cursor.cell().map(|cell| {
            let value = (cell.kind != CellKind::Delete).then(|| cursor.value().to_vec());
            Cell { key: cell.key.to_vec(), index: cell.index, value }
        }))
    }
}
