//! Access to single tables for the fuzz targets. This is not a stable API.

use std::path::Path;
use std::sync::Arc;

use strandline_disk::Disk;

use crate::table::{self, BlockCache, TableCursor, TableId, TableOptions, TableWriter};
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
        let meta = table::meta_of(disk, &dir.join(table_name(id)))?;
        // The cache is small enough to cause evictions.
        let cache = BlockCache::new(16 << 10);
        Ok(Table(table::Table::open(
            disk,
            dir,
            table::TableMeta { id: TableId(id), written_as: TableId(id), ..meta },
            cache,
        )?))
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
        Walk(self.0.cursor())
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

impl Walk {
    /// Moves to the first cell at or after the position.
    ///
    /// # Errors
    ///
    /// If the block is corrupt.
    pub fn seek(&mut self, key: &[u8], index: Index) -> Result<()> {
        self.0.seek(key, index)
    }

    /// Moves to the last cell before the position.
    ///
    /// # Errors
    ///
    /// If the block is corrupt.
    pub fn seek_before(&mut self, key: &[u8], index: Index) -> Result<()> {
        self.0.seek_before(key, index)
    }

    /// Moves to the first cell.
    ///
    /// # Errors
    ///
    /// If the block is corrupt.
    pub fn first(&mut self) -> Result<()> {
        self.0.first()
    }

    /// Moves to the last cell.
    ///
    /// # Errors
    ///
    /// If the block is corrupt.
    pub fn last(&mut self) -> Result<()> {
        self.0.last()
    }

    /// Moves to the next cell.
    ///
    /// # Errors
    ///
    /// If the block is corrupt.
    pub fn forward(&mut self) -> Result<()> {
        self.0.next()
    }

    /// Moves to the previous cell.
    ///
    /// # Errors
    ///
    /// If the block is corrupt.
    pub fn back(&mut self) -> Result<()> {
        self.0.prev()
    }

    /// Returns the current cell, if there is one.
    pub fn cell(&self) -> Option<Cell> {
        let cell = self.0.cell()?;
        let value = (cell.kind != CellKind::Delete).then(|| self.0.value().to_vec());
        Some(Cell { key: cell.key.to_vec(), index: cell.index, value })
    }
}
