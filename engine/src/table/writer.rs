//! Writes a table sequentially from sorted cells.
//!
//! The writer buffers one block at a time, and keeps the block index and one hash per key until the
//! end. A block is closed before it would exceed the target size. It is larger only if it has a
//! single large cell, or if its end would put a long key into the block index.
//!
//! The file is [written back](File::write_back) as it grows, so the disk works while the writer
//! computes, and WAL syncs never queue behind a whole table. Only the final sync makes it durable.
//!
//! No reader uses a table until the manifest names it, so a crash leaves only an orphan that the
//! next opening removes. [`TableWriter::finish`] syncs the file, and the caller must sync the
//! directory before writing the manifest. Dropping an unfinished writer removes its file.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_disk::{Disk, File, OpenMode, canary};

use super::compressor::Compressor;
use super::digest::Digest;
use super::format::block::BlockBuilder;
use super::format::filter::{self, FilterBuilder};
use super::format::footer::{FOOTER_LEN, Footer, HEADER_LEN, Header, encode_header};
use super::format::index::{GROUP_LEN, IndexBuilder, separator};
use super::format::trailer::{self, Compression, Extent, TRAILER_LEN};
use super::format::{properties, zstd};
use super::{KeyspaceOptions, TableId, TableMeta, TableOptions, file_name};
use crate::table::pointer;
use crate::types::key::{Cell, KEYSPACE_LEN, SHORT_KEY_LEN_MAX, common_prefix_len};
use crate::{KEY_LEN_MAX, Result, VALUE_LEN_MAX};

/// The file is written in multiples of this many bytes. A page that was written only in part would
/// go to the disk twice.
const WRITE_LEN: usize = 256 << 10;

/// The number of bytes whose write-back starts at once.
const WRITE_BACK_LEN: u64 = 1 << 20;

/// Blocks that zstd compresses are this many times larger, so they still take about one page.
const ZSTD_BLOCK_FACTOR: usize = 2;

/// A block may grow to this many times the length of a long separator. For example, keys that
/// differ only after 8,000 bytes get blocks of 125 KiB. With one such key in each block, the block
/// index would be as large as the data.
const BLOCK_LEN_PER_SEPARATOR: usize = 16;

/// No memory budget limits the separator keys of a table to fewer bytes than this. They stand for
/// about `2 MiB * 16 = 32 MiB` of uncompressed blocks, so the limit rarely shortens a table.
const SEPARATORS_LEN_MIN: u64 = 2 << 20;

/// Writes one table.
pub(crate) struct TableWriter {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    output: Output,
    options: TableOptions,
    /// The target size of the block being filled.
    block_size: usize,
    /// The options of the keyspace being written.
    keyspace: KeyspaceOptions,
    /// The block being filled.
    block: BlockBuilder,
    /// The buffer for a finished block.
    encoded: Vec<u8>,
    compressor: Compressor,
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
            output: Output::new(file, header_for(id, options)),
            options: options.clone(),
            block_size: options.block_size,
            keyspace: KeyspaceOptions::default(),
            block: BlockBuilder::default(),
            encoded: Vec::new(),
            compressor: Compressor::new(options.compression),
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

        // The keys are compared once. The byte after their common prefix decides the order.
        let is_first = self.meta.cells == 0;
        let (last_key, last_index) = self.block.last();
        let shared = common_prefix_len(last_key, cell.key);
        let key_order = last_key.get(shared).cmp(&cell.key.get(shared));
        let order = key_order.then(cell.index.cmp(&last_index));
        assert!(is_first || order.is_lt(), "cells come in strictly ascending order");

        // A full key starts with the number of its keyspace, so this key is in another one.
        if shared < KEYSPACE_LEN {
            self.begin_keyspace(cell.key)?;
        }
        if self.is_block_full(&cell) {
            self.write_block(Some(cell.key))?;
        }
        if let Some(filter) = &mut self.filter
            && (is_first || key_order.is_ne())
        {
            filter.add(filter::hash(cell.key));
            filter.add_prefix(cell.key, shared);
        }

        self.block.add(&cell, shared);
        self.meta.count(cell.key, cell.index, cell.kind);
        self.meta.pointed += pointer::pointed(&cell);
        Ok(())
    }

    /// Returns whether the current block ends before `next`.
    fn is_block_full(&self, next: &Cell<'_>) -> bool {
        let len = self.block.len_with(next);
        if self.block.is_empty() || len <= self.block_size {
            return false;
        }

        let separator_len = separator(self.block.last(), next.key).0.len();
        separator_len <= SHORT_KEY_LEN_MAX || len > BLOCK_LEN_PER_SEPARATOR * separator_len
    }

    /// Applies the options of the keyspace whose first key in this table is `full_key`.
    fn begin_keyspace(&mut self, full_key: &[u8]) -> Result<()> {
        let Some(tuning) = &self.options.tuning else { return Ok(()) };
        let keyspace = tuning.options_of(full_key);
        if let Some(filter) = &mut self.filter {
            filter.begin_keyspace(full_key, keyspace.prefix_len);
        }
        if keyspace == self.keyspace {
            return Ok(());
        }

        if !self.block.is_empty() {
            self.write_block(Some(full_key))?;
        }
        let header = self.output.header;
        assert!(keyspace.prefix_len.is_none() || header.has_prefixes(), "the rules announce it");
        let is_allowed = |wanted: &Compression| *wanted != Compression::Zstd || header.has_zstd();
        let compression = keyspace.compression.filter(is_allowed);
        self.compressor = Compressor::new(compression.unwrap_or(self.options.compression));
        self.block_size = self.options.block_size;
        self.keyspace = keyspace;
        Ok(())
    }

    /// Estimates the size of the file if it were finished now.
    pub(crate) fn size_estimate(&self) -> u64 {
        let filter = self.filter.as_ref().map_or(0, FilterBuilder::size_estimate);
        let rest = self.block.len() + self.index.len() + filter + FOOTER_LEN;
        self.output.position() + rest as u64
    }

    /// Estimates the table's [weight](TableMeta::weight) if it were finished now.
    pub(crate) fn weight_estimate(&self) -> u64 {
        self.size_estimate() + self.meta.pointed
    }

    /// Returns whether the table has [all the keys](TableOptions::keys_max) that it should have.
    pub(crate) fn has_all_keys(&self) -> bool {
        let keys_max = self.options.keys_max;

        // The block index is built, opened and verified as a whole, so its keys get as much memory
        // as the hashes do. The size of the file does not bound them, because blocks are
        // compressed.
        let hashes_len_max = keys_max.saturating_mul(size_of::<u64>() as u64);
        self.index.keys_len() as u64 >= hashes_len_max.max(SEPARATORS_LEN_MIN)
            || self.filter.as_ref().is_some_and(|filter| filter.count() as u64 >= keys_max)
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
        self.meta.digest = self.output.digest.finish();
        self.meta.largest = self.block.last().0.to_vec();

        let output = &mut self.output;
        let filter = self.filter.take().map(|filter| filter.encode(output.position()));
        let filter = filter.map(|section| output.write_plain(&section)).transpose()?;
        let block_count = self.index.count() as u64;
        let index = output.write_plain(&std::mem::take(&mut self.index).encode())?;
        let properties = output.write_plain(&properties::encode(&self.meta))?;

        let Header { id, version } = output.header;
        output.finish(&Footer { index, filter, properties, id, version, block_count })?;
        self.meta.size = output.position();
        self.meta.checksum = output.checksum.clone().finalize();
        self.finished = true;
        Ok(self.meta.clone())
    }

    /// Writes the current block. `next` is the first key of the next block.
    fn write_block(&mut self, next: Option<&[u8]>) -> Result<()> {
        self.block.finish(&mut self.encoded);
        let (stored, compression) = self.compressor.compress(&self.encoded);

        // An index of more than 64 blocks is divided into groups, which needs a higher format
        // version in the header. The version is also raised just before the first write to the
        // file, because the header cannot change afterwards and more blocks may follow.
        let fills_buffer = self.output.pending.len() + stored.len() + TRAILER_LEN >= WRITE_LEN;
        if fills_buffer || self.index.count() == GROUP_LEN {
            self.output.allow_groups();
        }
        let extent = self.output.write_section(stored, compression, self.encoded.len())?;
        self.index.add(extent, compression, self.block.last(), next);

        // zstd is both faster and better with larger blocks. Data that it does not compress keeps
        // the small ones, because a lookup would read twice as much for nothing.
        let factor = if compression == Compression::Zstd { ZSTD_BLOCK_FACTOR } else { 1 };
        self.block_size = factor * self.options.block_size;
        Ok(())
    }
}

/// Returns the header with the lowest format version that allows all that `options` may ask for.
fn header_for(id: TableId, options: &TableOptions) -> Header {
    let rules = options.tuning.as_ref().map(|tuning| tuning.rules());
    let may_use_zstd =
        options.allows_zstd && zstd::IS_AVAILABLE && rules.is_some_and(|rules| rules.may_use_zstd);
    let header =
        Header::new(id, if may_use_zstd { Compression::Zstd } else { options.compression });
    if rules.is_some_and(|rules| rules.may_filter_prefixes) {
        header.with_prefixes()
    } else {
        header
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

/// The file of a table, to which sections are appended.
struct Output {
    file: Arc<dyn File>,
    header: Header,
    /// Buffered bytes, which follow the first `written` bytes of the file.
    pending: Vec<u8>,
    written: u64,
    /// The number of bytes whose write-back has been started.
    started: u64,
    /// The checksum of the bytes written.
    checksum: crc32fast::Hasher,
    /// The digest of the sections. It is read after the last block.
    digest: Digest,
}

impl Output {
    fn new(file: Arc<dyn File>, header: Header) -> Self {
        Self {
            file,
            header,
            pending: encode_header(header).to_vec(),
            written: 0,
            started: 0,
            checksum: crc32fast::Hasher::new(),
            digest: Digest::default(),
        }
    }

    /// Returns the file offset of the next byte.
    fn position(&self) -> u64 {
        self.written + self.pending.len() as u64
    }

    /// Raises the format version to one whose block index may have several groups.
    fn allow_groups(&mut self) {
        if !self.header.has_groups() {
            assert_eq!(self.written, 0, "the header is still in the buffer");
            self.header = self.header.with_groups();
            self.pending[..HEADER_LEN].copy_from_slice(&encode_header(self.header));
        }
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
        let trailer = trailer::encode(self.header.id, offset, stored, compression, decoded_len);
        self.digest.add(&trailer);
        self.pending.extend_from_slice(stored);
        self.pending.extend_from_slice(&trailer);

        if self.pending.len() >= WRITE_LEN {
            self.write_pending(self.pending.len() / WRITE_LEN * WRITE_LEN)?;
            self.write_back()?;
        }
        Ok(Extent { offset, len: stored.len() as u64 })
    }

    /// Writes the first `len` of the buffered bytes.
    fn write_pending(&mut self, len: usize) -> Result<()> {
        self.file.write_at(&self.pending[..len], self.written)?;
        self.checksum.update(&self.pending[..len]);
        self.written += len as u64;
        self.pending.drain(..len);
        Ok(())
    }

    /// Starts the write-back of the new bytes, and waits for that of the previous ones. The WAL
    /// shares the disk, and its syncs would wait tens of milliseconds behind a whole table.
    fn write_back(&mut self) -> Result<()> {
        if self.written - self.started < WRITE_BACK_LEN {
            return Ok(());
        }
        let written_back = self.file.write_back(self.started..self.written);
        self.started = self.written;

        // The system reports a failed write only once. If that was here, the final sync succeeds
        // although the data is lost.
        if canary!("engine/write-back-error-ignored") {
            return Ok(());
        }
        Ok(written_back?)
    }

    /// Writes the footer and makes the file durable.
    fn finish(&mut self, footer: &Footer) -> Result<()> {
        self.pending.extend_from_slice(&footer.encode());
        self.write_pending(self.pending.len())?;
        Ok(self.file.sync()?)
    }
}
