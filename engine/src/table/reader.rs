//! Opening a table, looking up keys and loading blocks.
//!
//! A lookup checks the table's key range and Bloom filter, finds the block in the index, and
//! searches the block. Uncompressed blocks are read in place from the memory map, and compressed
//! ones are decompressed into the block cache. Mapped bytes are touched before they are verified,
//! so that an unreadable sector causes an error instead of a signal.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use strandline_wal::disk::{Disk, Map, twice};

use super::cache::DecodedBlock;
use super::cursor::TableCursor;
use super::format::block::{Block, Malformed, common_prefix_len};
use super::format::corruption::Corruption;
use super::format::filter::Filter;
use super::format::footer::{FOOTER_LEN, Footer, HEADER_LEN, decode_header};
use super::format::index::BlockIndex;
use super::format::properties;
use super::format::trailer::{self, Compression, Extent};
use super::{BlockCache, MemoryReservation, TableId, TableMeta, file_name};
use crate::types::key::Found;
use crate::{Index, Result, Value};

/// The mapped file, which values can share.
#[derive(Debug)]
pub(super) struct MappedFile(Map);

impl AsRef<[u8]> for MappedFile {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// The uncompressed bytes of a block.
#[derive(Clone, Debug)]
pub(super) enum BlockBytes {
    /// A range of the mapped file.
    Mapped(Arc<MappedFile>, Range<usize>),
    /// A decompressed copy.
    Decoded(Arc<DecodedBlock>),
}

impl BlockBytes {
    /// Returns the bytes of the block.
    pub(super) fn as_slice(&self) -> &[u8] {
        match self {
            // The range was verified with the block, and a map never shrinks.
            BlockBytes::Mapped(file, range) => (**file).as_ref().get(range.clone()).unwrap_or(&[]),
            BlockBytes::Decoded(block) => &block.0,
        }
    }

    /// Returns `range` of the block as a value that keeps the block alive.
    pub(super) fn into_value(self, range: Range<usize>) -> Value {
        match self {
            BlockBytes::Mapped(file, block) => {
                Value::new(file, block.start + range.start..block.start + range.end)
            }
            BlockBytes::Decoded(block) => Value::new(block, range),
        }
    }
}

/// An open table.
#[derive(Debug)]
pub(crate) struct Table {
    path: PathBuf,
    meta: TableMeta,
    file: Arc<MappedFile>,
    filter: Option<Filter>,
    index: BlockIndex,
    /// One bit per block, set once its mapped bytes have been verified.
    checked: Box<[AtomicU64]>,
    cache: Arc<BlockCache>,
    /// The number that identifies this table's blocks in the cache.
    owner: u64,
    /// Charges `index` and `checked` to the cache.
    _index_memory: MemoryReservation,
}

impl Table {
    /// Opens the table described by `meta`.
    ///
    /// # Errors
    ///
    /// If the disk fails. `Foreign` if the file is not this table, `FormatVersion` if its format is
    /// newer, and `Corruption` if its metadata is corrupt or differs from `meta`.
    pub(crate) fn open(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        meta: TableMeta,
        cache: Arc<BlockCache>,
    ) -> Result<Arc<Table>> {
        let path = dir.join(file_name(meta.id));
        let map = twice(|| disk.map(&path))?;
        touch(&map, 0..HEADER_LEN)?;
        let id = decode_header(&map, &path)?;
        if id != meta.written_as {
            return Err(crate::Error::Wal(strandline_wal::Error::Foreign {
                path,
                expected: format!("table {}", meta.written_as),
                found: format!("table {id}"),
            }));
        }
        let size = u64::try_from(map.len()).expect("a length fits 64 bits");
        if size != meta.size {
            let expected = format!("a table of {} bytes", meta.size);
            return Err(Corruption::new(size, expected, format!("{size} bytes")).of(&path));
        }
        touch_end(&map, id)?;
        let parts = Parts::decode(&map, id).map_err(|corruption| corruption.of(&path))?;
        if !parts.matches(&meta) {
            let offset = parts.footer.properties.offset;
            let corruption = Corruption::new(
                offset,
                format!("as in the manifest: {meta:?}"),
                format!("{:?}", parts.meta),
            );
            return Err(corruption.of(&path));
        }
        let words = parts.index.count().div_ceil(64);
        let index_memory = (parts.index.count() + words) * size_of::<u64>();
        Ok(Arc::new(Table {
            path,
            meta,
            file: Arc::new(MappedFile(map)),
            filter: parts.filter,
            index: parts.index,
            checked: (0..words).map(|_| AtomicU64::new(0)).collect(),
            owner: cache.blocks.owner(),
            _index_memory: cache.blocks.reserve(index_memory),
            cache,
        }))
    }

    /// Returns the table's metadata.
    pub(crate) fn meta(&self) -> &TableMeta {
        &self.meta
    }

    /// Returns the newest cell of `full_key` at or below `at`.
    ///
    /// # Errors
    ///
    /// If the block that would hold it is corrupt.
    pub(crate) fn get(&self, full_key: &[u8], at: Index) -> Result<Option<Found>> {
        self.get_hashed(full_key, super::format::filter::hash(full_key), at)
    }

    /// Like [`get`](Table::get), with the key's [`hash`](super::hash) already computed.
    ///
    /// # Errors
    ///
    /// The same as `get`.
    pub(crate) fn get_hashed(
        &self,
        full_key: &[u8],
        hash: u64,
        at: Index,
    ) -> Result<Option<Found>> {
        if !self.may_hold(full_key, hash) {
            return Ok(None);
        }
        // One block is enough. If older versions of the key continued in the next block, the
        // separator would be this block's last cell; see `index::separator`.
        let Some(number) = self.find_block(full_key, at)? else { return Ok(None) };
        let bytes = self.block(number, true)?;
        let malformed = |malformed| self.malformed(number, malformed);
        let block = Block::new(bytes.as_slice()).map_err(malformed)?;
        let (index, kind, value) = match block.seek(full_key, at).map_err(malformed)? {
            Some((_, cell)) if cell.is_of(full_key) => (cell.index, cell.kind, cell.value),
            _ => return Ok(None),
        };
        Ok(Some(Found { index, kind, value: bytes.into_value(value) }))
    }

    /// Returns whether the key range and the Bloom filter admit this key. Reads no data block.
    pub(crate) fn may_hold(&self, full_key: &[u8], hash: u64) -> bool {
        self.meta.smallest.as_slice() <= full_key
            && full_key <= self.meta.largest.as_slice()
            && self.filter.is_none_or(|filter| filter.may_contain(self.bytes(), hash))
    }

    /// Returns a cursor over all cells that fills the block cache.
    pub(crate) fn cursor(self: &Arc<Self>) -> TableCursor {
        TableCursor::new(Arc::clone(self), true)
    }

    /// Returns a cursor that does not fill the block cache, for compactions and other full scans.
    pub(crate) fn uncached_cursor(self: &Arc<Self>) -> TableCursor {
        TableCursor::new(Arc::clone(self), false)
    }

    /// Returns the number of data blocks.
    pub(crate) fn block_count(&self) -> usize {
        self.index.count()
    }

    /// Returns the path of the file.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Faults a range of the file into memory, so that it can be read safely. The metadata sections
    /// were touched when the table was opened.
    ///
    /// # Errors
    ///
    /// If the range cannot be read. This is recorded as corruption.
    pub(crate) fn touch(&self, range: Range<usize>) -> Result<()> {
        touch(&self.file.0, range).map_err(|error| self.refused(error))
    }

    /// Returns the mapped file.
    pub(crate) fn bytes(&self) -> &[u8] {
        (*self.file).as_ref()
    }

    /// Estimates the bytes of the blocks that overlap `range`, with the values that they point to.
    pub(crate) fn estimate_size(&self, range: &crate::types::key::FullRange) -> Result<u64> {
        if !range.overlaps(&self.meta.smallest, &self.meta.largest) {
            return Ok(0);
        }
        let count = self.block_count();
        let first = self.find_block(&range.start, Index(u64::MAX))?.unwrap_or(count);
        let end = self.find_block(&range.end, Index(u64::MAX))?.map_or(count, |last| last + 1);
        Ok(self.meta.weight() / count.max(1) as u64 * end.saturating_sub(first) as u64)
    }

    /// Returns the first block that can hold a cell at or after the position, or `None` if all
    /// cells are before it.
    pub(super) fn find_block(&self, key: &[u8], index: Index) -> Result<Option<usize>> {
        // The index skips the prefix that all keys share, so it cannot handle keys outside the
        // table's range.
        if key < self.meta.smallest.as_slice() {
            return Ok(Some(0));
        }
        if key > self.meta.largest.as_slice() {
            return Ok(None);
        }
        self.index.find(self.bytes(), key, index).map_err(|corruption| self.corrupt(corruption))
    }

    /// Returns the verified bytes of a block. With `keep`, a decompressed block is added to the
    /// cache.
    pub(super) fn block(&self, number: usize, keep: bool) -> Result<BlockBytes> {
        let (extent, compression) = self.block_entry(number)?;
        let key = (self.owner, extent.offset);
        match compression {
            Compression::None => {
                let (word, bit) = (&self.checked[number / 64], 1 << (number % 64));
                if word.load(Ordering::Relaxed) & bit == 0 {
                    self.check_block(extent, compression)?;
                    word.fetch_or(bit, Ordering::Relaxed);
                }
                let range = extent.range().ok_or_else(|| self.index_changed())?;
                Ok(BlockBytes::Mapped(Arc::clone(&self.file), range))
            }
            Compression::Lz4 => {
                if let Some(block) = self.cache.blocks.get(key) {
                    return Ok(BlockBytes::Decoded(block));
                }
                let section = self.check_block(extent, compression)?;
                let decoded = section.decode().map_err(|corruption| self.corrupt(corruption))?;
                let block = Arc::new(DecodedBlock(decoded));
                if keep {
                    self.cache.blocks.insert(key, &block);
                }
                Ok(BlockBytes::Decoded(block))
            }
        }
    }

    /// Returns the location and compression of a block.
    pub(super) fn block_entry(&self, number: usize) -> Result<(Extent, Compression)> {
        let entry = self.index.entry(self.bytes(), number).ok_or_else(|| self.index_changed())?;
        Ok((entry.extent, entry.compression))
    }

    /// Verifies the stored bytes of a block, even if they were verified before.
    pub(super) fn check_block(
        &self,
        extent: Extent,
        compression: Compression,
    ) -> Result<trailer::Section<'_>> {
        if let Some(range) = extent.range() {
            // The trailer may be on the next page.
            self.touch(range.start..range.end.saturating_add(trailer::TRAILER_LEN))?;
        }
        let section = trailer::check(self.bytes(), self.meta.written_as, extent);
        let section = section.map_err(|corruption| self.corrupt(corruption))?;
        if section.compression != compression {
            let found = format!("{:?}", section.compression);
            let expected = format!("a block stored as {compression:?}, as the block index says");
            return Err(self.corrupt(Corruption::new(extent.offset, expected, found)));
        }
        Ok(section)
    }

    /// Records corruption if `found` is not the file's checksum in the manifest.
    pub(crate) fn check_file(&self, found: u32) {
        if found != self.meta.checksum {
            let expected = format!("a file with the checksum {:#010x}", self.meta.checksum);
            let _ = self.file_corruption(expected, format!("{found:#010x}"));
        }
    }

    /// Records corruption and returns its error.
    #[cold]
    pub(super) fn corrupt(&self, corruption: Corruption) -> crate::Error {
        let error = corruption.of(&self.path);
        self.cache.corruption_log.note(self.meta.id, &error);
        error
    }

    /// Records that the table as a whole differs from the manifest, and returns the error.
    #[cold]
    pub(crate) fn file_corruption(&self, expected: String, found: String) -> crate::Error {
        self.corrupt(Corruption::new(0, expected, found))
    }

    /// Records an invalid cell in a block with a valid checksum, and returns the error.
    #[cold]
    pub(crate) fn corrupt_at(
        &self,
        full_key: &[u8],
        index: Index,
        expected: String,
        found: String,
    ) -> crate::Error {
        let number = self.find_block(full_key, index).ok().flatten();
        let entry = number.and_then(|number| self.block_entry(number).ok());
        self.corrupt(Corruption::new(entry.map_or(0, |(extent, _)| extent.offset), expected, found))
    }

    /// Converts a disk error, and records it as corruption if stored data is lost.
    #[cold]
    pub(crate) fn refused(&self, error: strandline_wal::Error) -> crate::Error {
        let is_lost =
            error.is_unreadable() || matches!(error, strandline_wal::Error::Corruption { .. });
        let error = error.into();
        if is_lost {
            self.cache.corruption_log.note(self.meta.id, &error);
        }
        error
    }

    /// Records a malformed block with a valid checksum, and returns the error.
    #[cold]
    pub(super) fn malformed(&self, number: usize, malformed: Malformed) -> crate::Error {
        let offset = self.block_entry(number).map_or(0, |(extent, _)| extent.offset);
        let found = format!("other bytes at {} of the decoded block", malformed.offset);
        self.corrupt(Corruption::new(offset, malformed.expected, found))
    }

    /// Records that the block index changed after the table was opened, and returns the error.
    #[cold]
    fn index_changed(&self) -> crate::Error {
        let offset = self.index.extent().offset;
        self.corrupt(Corruption::new(offset, "the block index as it was opened", "other bytes"))
    }
}

fn touch(map: &Map, range: Range<usize>) -> strandline_wal::Result<()> {
    twice(|| map.touch(range.clone()))
}

/// Touches everything after the data blocks of a table written as `id`.
fn touch_end(map: &Map, id: TableId) -> strandline_wal::Result<()> {
    touch(map, map.len().saturating_sub(FOOTER_LEN)..map.len())?;
    // A corrupt footer is reported when the metadata is decoded.
    let Ok(footer) = Footer::decode(map, id) else { return Ok(()) };
    touch(map, usize::try_from(footer.blocks_end()).unwrap_or(map.len())..map.len())
}

/// Reads a table's metadata from the file itself, for fuzz targets, which have no manifest.
pub(crate) fn meta_of(disk: &Arc<dyn Disk>, path: &Path) -> Result<TableMeta> {
    let map = disk.map(path)?;
    let id = decode_header(&map, path)?;
    let meta = Parts::decode(&map, id).map_err(|corruption| corruption.of(path))?.meta;
    Ok(TableMeta { checksum: crc32fast::hash(&map), ..meta })
}

/// The decoded and verified metadata sections of a table.
#[derive(Debug)]
pub(super) struct Parts {
    pub(super) footer: Footer,
    pub(super) filter: Option<Filter>,
    pub(super) index: BlockIndex,
    pub(super) meta: TableMeta,
}

impl Parts {
    /// Returns whether the table's properties match `meta`, ignoring the fields that the file does
    /// not store.
    pub(super) fn matches(&self, meta: &TableMeta) -> bool {
        let TableMeta { id, checksum, digest, pointed, purged, .. } = *meta;
        TableMeta { id, checksum, digest, pointed, purged, ..self.meta.clone() } == *meta
    }

    /// Decodes the metadata from the whole file of a table written as `id`.
    pub(super) fn decode(file: &[u8], id: TableId) -> std::result::Result<Self, Corruption> {
        let footer = Footer::decode(file, id)?;
        let section = |extent| trailer::check(file, id, extent)?.raw();
        let size = u64::try_from(file.len()).expect("a length fits 64 bits");
        let filter = match footer.filter {
            Some(extent) => Some(Filter::decode(section(extent)?, extent)?),
            None => None,
        };
        let offset = footer.properties.offset;
        let meta = properties::decode(section(footer.properties)?, offset, id, size)?;
        let lead = &meta.smallest[..common_prefix_len(&meta.smallest, &meta.largest)];
        let header_len = u64::try_from(HEADER_LEN).expect("a small constant");
        let blocks = header_len..footer.blocks_end();
        let index_section = section(footer.index)?;
        let index =
            BlockIndex::decode(index_section, footer.index, footer.block_count, lead, blocks)?;
        Ok(Self { footer, filter, index, meta })
    }
}
