//! Writes a table sequentially from sorted cells.
//!
//! The writer buffers one block at a time, and keeps the block index and one hash per key until the
//! end. A block is closed before it would exceed the target size, so only a single large cell
//! produces a larger block.
//!
//! The file is synced as it grows, so that WAL syncs never queue behind a whole table.
//!
//! No reader uses a table until the manifest names it, so a crash leaves only an orphan that the
//! next opening removes. [`TableWriter::finish`] syncs the file, and the caller must sync the
//! directory before writing the manifest. Dropping an unfinished writer removes its file.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use lz4_flex::block::{CompressTable, compress_into_with_table, get_maximum_output_size};
use strandline_disk::{Disk, File, OpenMode};

use super::digest::Digest;
use super::format::block::BlockBuilder;
use super::format::filter::{self, FilterBuilder};
use super::format::footer::{FOOTER_LEN, Footer, HEADER_LEN, encode_header};
use super::format::index::IndexBuilder;
use super::format::properties;
use super::format::trailer::{self, Compression, Extent};
use super::{TableId, TableMeta, TableOptions, file_name};
use crate::table::pointer;
use crate::types::key::{Cell, KEYSPACE_LEN, compare};
use crate::{KEY_LEN_MAX, Result, VALUE_LEN_MAX};

/// The number of bytes buffered before each write.
const WRITE_LEN: usize = 256 << 10;

/// The number of bytes written between syncs. The WAL shares the disk, and its syncs would wait
/// tens of milliseconds behind a whole table.
const SYNC_LEN: u64 = 1 << 20;

/// Writes one table.
pub(crate) struct TableWriter {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    file: Arc<dyn File>,
    options: TableOptions,
    /// Buffered bytes, which follow the first `written` bytes of the file.
    pending: Vec<u8>,
    written: u64,
    /// The number of bytes synced.
    synced: u64,
    /// The checksum of the bytes written.
    checksum: crc32fast::Hasher,
    /// The digest of the finished blocks.
    digest: Digest,
    /// The block being filled.
    block: BlockBuilder,
    /// Buffers for a block before and after compression.
    encoded: Vec<u8>,
    compressed: Vec<u8>,
    /// The compressor's hash table, which is reused for all blocks.
    compress_table: CompressTable,
    index: IndexBuilder,
    filter: Option<FilterBuilder>,
    /// The metadata so far. `size`, `checksum`, `digest` and `largest` are set at the end.
    meta: TableMeta,
    /// Whether the file is complete and must stay when the writer is dropped.
    finished: bool,
}

impl TableWriter {
    /// Creates the file of table `id` in `dir`.
    ///
    /// # Errors
    ///
    /// If the disk fails or the file already exists. An existing file is not changed.
    pub(crate) fn create(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        id: TableId,
        options: &TableOptions,
    ) -> Result<Self> {
        let path = dir.join(file_name(id));
        let file = disk.open(&path, OpenMode::Create)?;

        Ok(Self {
            disk: Arc::clone(disk),
            path,
            file,
            options: options.clone(),
            pending: encode_header(id).to_vec(),
            written: 0,
            synced: 0,
            checksum: crc32fast::Hasher::new(),
            digest: Digest::default(),
            block: BlockBuilder::default(),
            encoded: Vec::new(),
            compressed: Vec::new(),
            compress_table: CompressTable::default(),
            index: IndexBuilder::default(),
            filter: options.filters.then(FilterBuilder::default),
            meta: TableMeta::empty(id),
            finished: false,
        })
    }

    /// Adds a cell.
    ///
    /// # Errors
    ///
    /// If the disk fails. The table must then be abandoned.
    ///
    /// # Panics
    ///
    /// If the cell does not sort after the previous one, or its key or value is too long.
    pub(crate) fn add(&mut self, cell: Cell<'_>) -> Result<()> {
        assert!(cell.key.len() <= KEYSPACE_LEN + KEY_LEN_MAX, "a key within its limit");
        assert!(cell.value.len() <= VALUE_LEN_MAX, "a value within its limit");
        let is_first = self.meta.cells == 0;
        assert!(
            is_first || compare(self.block.last(), (cell.key, cell.index)).is_lt(),
            "cells come in strictly ascending order"
        );
        if !self.block.is_empty() && self.block.len_with(&cell) > self.options.block_size {
            self.write_block(Some(cell.key))?;
        }
        if let Some(filter) = &mut self.filter
            && (is_first || self.block.last().0 != cell.key)
        {
            filter.add(filter::hash(cell.key));
        }

        self.block.add(&cell);
        self.meta.count(cell.key, cell.index, cell.kind);
        self.meta.pointed += pointer::pointed(&cell);
        Ok(())
    }

    /// Estimates the size of the file if it were finished now.
    pub(crate) fn size_estimate(&self) -> u64 {
        let filter = self.filter.as_ref().map_or(0, FilterBuilder::size_estimate);
        let rest = self.block.len() + self.index.len() + filter + FOOTER_LEN;
        self.position() + rest as u64
    }

    /// Estimates the table's [weight](TableMeta::weight) if it were finished now.
    pub(crate) fn weight_estimate(&self) -> u64 {
        self.size_estimate() + self.meta.pointed
    }

    /// Finishes the table and syncs the file. The caller must sync the directory.
    ///
    /// # Errors
    ///
    /// If the disk fails. The file is then removed.
    ///
    /// # Panics
    ///
    /// If no cell was added, because an empty table has no key range.
    pub(crate) fn finish(mut self) -> Result<TableMeta> {
        assert!(self.meta.cells > 0, "a table has at least one cell");
        self.write_block(None)?;
        self.meta.digest = self.digest.finish();
        self.meta.largest = self.block.last().0.to_vec();

        let filter = self.filter.take().map(|filter| filter.encode(self.position()));
        let filter = filter.map(|section| self.write_plain(&section)).transpose()?;
        let block_count = self.index.count() as u64;
        let section = std::mem::take(&mut self.index).encode();
        let index = self.write_plain(&section)?;
        let properties = self.write_plain(&properties::encode(&self.meta))?;

        let footer = Footer { index, filter, properties, id: self.meta.id, block_count };
        self.pending.extend_from_slice(&footer.encode());
        self.meta.size = self.position();
        self.write_pending()?;
        self.meta.checksum = self.checksum.clone().finalize();
        self.file.sync()?;
        self.finished = true;
        Ok(self.meta.clone())
    }

    /// Writes the current block. `next` is the first key of the next block.
    fn write_block(&mut self, next: Option<&[u8]>) -> Result<()> {
        let mut encoded = std::mem::take(&mut self.encoded);
        self.block.finish(&mut encoded);
        let mut compressed = std::mem::take(&mut self.compressed);
        let compressed_len = (self.options.compression == Compression::Lz4).then(|| {
            compressed.resize(get_maximum_output_size(encoded.len()), 0);
            compress_into_with_table(&encoded, &mut compressed, &mut self.compress_table)
                .expect("the output has the largest size that can be needed")
        });

        // Saving less than an eighth is not worth the decompression and the cache space.
        let (stored, compression) = match compressed_len {
            Some(len) if len <= encoded.len() - encoded.len() / 8 => {
                (&compressed[..len], Compression::Lz4)
            }
            _ => (&encoded[..], Compression::None),
        };
        let extent = self.write_section(stored, compression, encoded.len())?;
        self.index.add(extent, compression, self.block.last(), next);

        self.encoded = encoded;
        self.compressed = compressed;
        Ok(())
    }

    fn write_plain(&mut self, section: &[u8]) -> Result<Extent> {
        self.write_section(section, Compression::None, section.len())
    }

    fn write_section(
        &mut self,
        stored: &[u8],
        compression: Compression,
        decoded_len: usize,
    ) -> Result<Extent> {
        let offset = self.position();
        let trailer = trailer::encode(self.meta.id, offset, stored, compression, decoded_len);
        // The digest is read after the last block, so later sections do not affect it.
        self.digest.add(&trailer);
        self.pending.extend_from_slice(stored);
        self.pending.extend_from_slice(&trailer);
        if self.pending.len() >= WRITE_LEN {
            self.write_pending()?;
        }
        Ok(Extent { offset, len: stored.len() as u64 })
    }

    fn write_pending(&mut self) -> Result<()> {
        self.file.write_at(&self.pending, self.written)?;
        self.checksum.update(&self.pending);
        self.written = self.position();
        self.pending.clear();
        if self.written - self.synced >= SYNC_LEN {
            self.file.sync()?;
            self.synced = self.written;
        }
        Ok(())
    }

    /// Returns the file offset of the next byte.
    fn position(&self) -> u64 {
        self.written + self.pending.len() as u64
    }
}

impl Drop for TableWriter {
    fn drop(&mut self) {
        if !self.finished {
            // If this fails, the next opening removes the file as an orphan.
            let _ = self.disk.remove(&self.path);
        }
    }
}

const _: () = assert!(HEADER_LEN < WRITE_LEN, "the header goes out with the first blocks");
