//! Opening a table, looking up keys and loading blocks.
//!
//! A lookup checks the table's key range and Bloom filter, finds the block in the index, and
//! searches the block. See [`load`](super::load) for how bytes get from the file into memory.
//!
//! `meta` is the table's record in the manifest, while *metadata* is the end of the file, with the
//! filter and the block index. The two differ in a *trimmed* table, whose first keys a compaction
//! has already merged, and in an *ingested* one, whose log index only the manifest knows.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

use crossbeam_utils::CachePadded;
use strandline_disk::{Disk, File, OpenMode, ReadRequest, canary, twice};

use super::cache::{Pinned, Quota, Usage};
use super::cursor::TableCursor;
use super::format::block::{Block, Malformed};
use super::format::corruption::Corruption;
use super::format::filter::{self, Filter};
use super::format::footer::{FOOTER_LEN, Footer, HEADER_LEN, Header, decode_header};
use super::format::index::{BlockEntry, BlockIndex, check_count};
use super::format::properties;
use super::format::trailer::{self, Compression, Extent};
use super::load::{CacheUnit, Missing, ReadMode};
use super::lookup::{Lookup, Successes};
use super::lost::LostFile;
use super::metadata::{Fetched, Metadata, Piece, relative};
use super::read_ahead::ReadAhead;
use super::window::Window;
use super::{BlockCache, CachePriority, INGESTED, TableMeta, file_name};
use crate::stats::ReadStats;
use crate::table::or_missing;
use crate::types::key::{Cell, Found, FullRange, KEYSPACE_LEN, common_prefix_len, excess_len};
use crate::types::range_tombstones::RangeTombstones;
use crate::types::requests::Requests;
use crate::{Error, Index, Result, Value};

/// A lookup copies a value of up to this many bytes. Sharing its block would write twice to a
/// reference count that all readers of the block use, and keep the whole block in memory.
const COPIED_LEN_MAX: usize = 1024;

/// A longer value is copied too if its block is more than this many times as large, as the blocks
/// of long keys are.
const SHARED_BLOCK_FACTOR_MAX: usize = 16;

/// An open table.
#[derive(Debug)]
pub(crate) struct Table {
    path: PathBuf,
    header: Header,
    meta: TableMeta,
    file: Arc<dyn File>,
    block_count: usize,
    /// The file offset at which the metadata starts.
    blocks_end: usize,
    /// Empty until the metadata has been read. Trimmed tables share it with their origin.
    metadata: Arc<OnceLock<Metadata>>,
    cache: Arc<BlockCache>,
    /// The number that identifies this table's blocks in the cache.
    owner: u64,
    /// Whether anything was added to the cache.
    has_cached: AtomicBool,
    /// Detects lookups in key order, such as those of a scan in a value file.
    read_ahead: CachePadded<ReadAhead>,
    /// This table, for a [`Miss`] to keep.
    this: Weak<Table>,
    /// The blocks that were read before. Only a canary uses this.
    read_before: Mutex<BTreeSet<usize>>,
    /// Recorded only if the filter does not stay in memory.
    successes: CachePadded<Successes>,
    /// The table that opened the file, if this one was [trimmed](Table::trimmed) from it.
    origin: Option<Arc<Table>>,
    /// Charges the first and the last key in `meta`, if they are long.
    _bounds_memory: Option<Pinned>,
}

impl Drop for Table {
    /// Removes the table's blocks from the cache, to make room for those that can still be read.
    fn drop(&mut self) {
        if *self.has_cached.get_mut() && self.origin.is_none() {
            let pieces = self.metadata.get().map_or(0, Metadata::piece_count);
            for number in 0..self.block_count + pieces {
                self.cache.blocks.remove((self.owner, number as u64));
            }
        }
    }
}

impl Table {
    /// Opens the table described by `meta`.
    ///
    /// # Errors
    ///
    /// If the disk fails. `Foreign` if the file is not this table, `FormatVersion` if its format is
    /// newer, `NeedsZstd` if this build cannot read it, and `Corruption` if its metadata is corrupt
    /// or differs from `meta`.
    pub(crate) fn open(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        meta: TableMeta,
        cache: Arc<BlockCache>,
    ) -> Result<Arc<Table>> {
        Table::open_with(disk, dir, meta, cache, |_| true)
    }

    /// Like [`open`](Table::open), but calls `reads_metadata` with the length of the filter, index
    /// and properties. If it returns false, only the header and the footer are read now, and the
    /// rest at its first use.
    pub(crate) fn open_with(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        meta: TableMeta,
        cache: Arc<BlockCache>,
        reads_metadata: impl FnOnce(usize) -> bool,
    ) -> Result<Arc<Table>> {
        let path = dir.join(file_name(meta.id));
        let file = twice(|| disk.open(&path, OpenMode::Immutable))?;
        let read = |range| request(&*file, range).read();

        let header = decode_header(&read(0..HEADER_LEN)?, &path)?;
        if header.id != meta.written_as {
            let [expected, found] = [meta.written_as, header.id].map(|id| format!("table {id}"));
            return Err(strandline_wal::Error::Foreign { path, expected, found }.into());
        }
        let size = twice(|| file.len())?;
        if size != meta.size {
            let expected = format!("a table of {} bytes", meta.size);
            return Err(Corruption::new(size, expected, format!("{size} bytes")).of(&path));
        }

        // The footer says where the metadata starts.
        let end = strandline_disk::addressable_len(&path, size)?;
        let start = end.saturating_sub(FOOTER_LEN);
        let corrupt = |corruption: Corruption| corruption.of(&path);
        let footer = Footer::decode(&read(start..end)?, start, header).map_err(corrupt)?;
        let block_count = check_count(footer.index, footer.block_count).map_err(corrupt)?;

        let table = Arc::new_cyclic(|this| Table {
            path,
            header,
            _bounds_memory: charge_bounds(&meta, &cache),
            meta,
            file,
            block_count,
            blocks_end: to_usize(footer.blocks_end()),
            metadata: Arc::default(),
            owner: cache.blocks.owner(),
            has_cached: AtomicBool::new(false),
            read_ahead: CachePadded::default(),
            this: Weak::clone(this),
            read_before: Mutex::default(),
            successes: CachePadded::default(),
            cache,
            origin: None,
        });

        // The table is not part of a state yet, so its corruption is not recorded.
        if reads_metadata(table.metadata_range().len()) {
            let bytes = table.request(table.metadata_range()).read()?;
            table.keep_metadata(&bytes).map_err(|corruption| corruption.of(&table.path))?;
        }
        Ok(table)
    }

    /// Returns a stand-in for a table that has failed to open with `error`. Every read within its
    /// key range fails with that error, so it still hides the cells of older tables.
    pub(crate) fn lost(
        dir: &Path,
        meta: TableMeta,
        cache: Arc<BlockCache>,
        error: strandline_wal::Error,
    ) -> Arc<Table> {
        Arc::new_cyclic(|this| Table {
            path: dir.join(file_name(meta.id)),
            header: Header::new(meta.written_as, Compression::None),
            _bounds_memory: charge_bounds(&meta, &cache),
            file: Arc::new(LostFile(error)),
            block_count: 1,
            // Each read tries to load the metadata first, and allocates its length.
            blocks_end: to_usize(meta.size).saturating_sub(FOOTER_LEN),
            meta,
            metadata: Arc::default(),
            owner: cache.blocks.owner(),
            has_cached: AtomicBool::new(false),
            read_ahead: CachePadded::default(),
            this: Weak::clone(this),
            read_before: Mutex::default(),
            successes: CachePadded::default(),
            cache,
            origin: None,
        })
    }

    /// Returns whether the metadata has been read.
    pub(crate) fn has_metadata(&self) -> bool {
        self.metadata.get().is_some()
    }

    /// Reads the metadata unless that has been done.
    ///
    /// # Errors
    ///
    /// If it is corrupt or cannot be read, which is recorded as for a block.
    pub(crate) fn load_metadata(&self) -> Result<()> {
        self.metadata(ReadMode::Background).map(|_| ())
    }

    /// Returns the metadata, and reads it first if necessary.
    #[inline]
    pub(super) fn metadata(&self, mode: ReadMode) -> Result<&Metadata> {
        self.metadata.get().map_or_else(|| self.read_metadata(mode), Ok)
    }

    #[cold]
    fn read_metadata(&self, mode: ReadMode) -> Result<&Metadata> {
        // Even from the page cache, this takes too long for an event loop.
        if mode == ReadMode::InMemory {
            return Err(self.miss(None));
        }
        let bytes = self.read(self.metadata_range())?;
        self.keep_metadata(&bytes).map_err(|corruption| self.corrupt(corruption))
    }

    /// Verifies the `bytes` after the last block, and keeps what the cache has room for.
    fn keep_metadata(&self, bytes: &[u8]) -> std::result::Result<&Metadata, Corruption> {
        let sections = Sections::decode(bytes, self.blocks_end, self.header)?;
        let Sections { footer, meta, .. } = &sections;
        let has_same_blocks = to_usize(footer.block_count) == self.block_count
            && to_usize(footer.blocks_end()) == self.blocks_end;
        if !has_same_blocks || !sections.matches(&self.meta) {
            let expected = format!("as in the manifest: {:?}", self.meta);
            return Err(Corruption::new(footer.properties.offset, expected, format!("{meta:?}")));
        }
        Ok(self.metadata.get_or_init(|| Metadata::new(bytes, &sections, &self.cache.blocks)))
    }

    /// Returns this table without the cells before the smallest key of `meta`. Both share the file
    /// and its cached blocks.
    pub(crate) fn trimmed(self: &Arc<Self>, meta: TableMeta) -> Arc<Table> {
        assert!(meta.id == self.meta.id && meta.trimmed > 0, "the same table is trimmed");
        let origin = Arc::clone(self.origin());
        origin.has_cached.store(true, Ordering::Relaxed);

        Arc::new_cyclic(|this| Table {
            path: self.path.clone(),
            header: self.header,
            _bounds_memory: charge_bounds(&meta, &self.cache),
            meta,
            file: Arc::clone(&self.file),
            block_count: self.block_count,
            blocks_end: self.blocks_end,
            metadata: Arc::clone(&self.metadata),
            cache: Arc::clone(&self.cache),
            owner: self.owner,
            has_cached: AtomicBool::new(true),
            read_ahead: CachePadded::default(),
            this: Weak::clone(this),
            read_before: Mutex::default(),
            successes: CachePadded::default(),
            origin: Some(origin),
        })
    }

    /// Returns the table that opened the file. Every reader of the file keeps it alive.
    pub(crate) fn origin(self: &Arc<Self>) -> &Arc<Table> {
        self.origin.as_ref().unwrap_or(self)
    }

    /// Returns the manifest's record of the table.
    pub(crate) fn meta(&self) -> &TableMeta {
        &self.meta
    }

    /// Returns the newest cell of `full_key` at or below `at`, for the tree's own use.
    ///
    /// # Errors
    ///
    /// If the block that would hold it is corrupt.
    pub(crate) fn get(&self, full_key: &[u8], at: Index) -> Result<Option<Found>> {
        self.search(&mut Lookup::new(full_key, at, ReadMode::Background))
    }

    /// Continues `lookup` in this table.
    pub(super) fn search(&self, lookup: &mut Lookup<'_>) -> Result<Option<Found>> {
        let Lookup { full_key, hash, at, mode, .. } = *lookup;
        if !self.covers(full_key) {
            return Ok(None);
        }

        let metadata = self.metadata(mode)?;
        let record = |is_found| {
            if metadata.is_filter_paged() {
                self.successes.record(is_found);
            }
        };
        let passes = metadata.passes_filter(hash, |page| {
            // If lookups here usually find their keys, the filter is not worth a disk read. It is
            // then used only if its page is cached.
            if self.successes.are_usual() {
                return self.cached(page).map(Ok);
            }
            Some(self.fetch(page, mode))
        })?;

        let checks = u64::from(passes.is_some());
        lookup.counts.filter_checks += checks;
        if passes == Some(false) {
            lookup.counts.filter_rejections += checks;
            record(false);
            return Ok(None);
        }

        // One block is enough. If older versions of the key continued in the next block, the
        // separator would be this block's last cell; see `index::separator`.
        let mut found = None;
        let number = metadata.blocks_before(full_key, at, |piece| self.fetch(piece, mode))?;
        if number < self.block_count {
            let search = |bytes: &_| search_block(bytes, full_key, at);
            let (searched, is_hit) = self.read_block(number, mode, &self.read_ahead, search)?;
            lookup.counts.count_block(is_hit);
            found = searched.map_err(|malformed| self.malformed(number, malformed))?;
        }

        // The cells of an ingested table store index 0. Their real index may be too new for `at`.
        if let Some(cell) = &mut found {
            cell.index = cell.index.max(self.meta.index_floor());
        }
        found.take_if(|cell| cell.index > at);

        if found.is_none() {
            lookup.counts.filter_false_positives += checks;
        }
        record(found.is_some());
        Ok(found)
    }

    /// Adds `counts` to the statistics of the store, unless the tree itself was reading.
    pub(super) fn count(&self, counts: &ReadStats, mode: ReadMode) {
        if mode.is_foreground() {
            self.cache.reads.add(counts);
        }
    }

    /// Returns whether the key range and the Bloom filter admit this key. Reads no data block.
    pub(crate) fn may_hold(&self, full_key: &[u8], hash: u64) -> bool {
        // A filter that cannot be read rules nothing out.
        self.covers(full_key) && self.passes_filter(hash, ReadMode::Cached).unwrap_or(true)
    }

    /// Returns whether the table may hold a key in `range`. The filter can rule that out only if it
    /// holds key prefixes, and all keys in `range` have the same one.
    pub(crate) fn may_hold_any(&self, range: &FullRange, mode: ReadMode) -> bool {
        let filter = self.metadata(mode).ok().and_then(Metadata::filter);
        let len = filter.and_then(|filter| filter.prefix_len(&range.start));
        let Some(prefix) = len.and_then(|len| range.common_prefix(len)) else { return true };

        // A filter that cannot be read rules nothing out.
        let passes = self.passes_filter(filter::hash(prefix), mode).unwrap_or(true);
        let filter_rejections = u64::from(!passes);
        self.count(
            &ReadStats { filter_checks: 1, filter_rejections, ..ReadStats::default() },
            mode,
        );
        passes
    }

    fn covers(&self, full_key: &[u8]) -> bool {
        self.meta.smallest.as_slice() <= full_key && full_key <= self.meta.largest.as_slice()
    }

    fn passes_filter(&self, hash: u64, mode: ReadMode) -> Result<bool> {
        let fetch = |page| Some(self.fetch(page, mode));
        Ok(self.metadata(mode)?.passes_filter(hash, fetch)?.unwrap_or(true))
    }

    /// Returns a cursor over all cells that reads in the given mode.
    pub(crate) fn cursor(self: &Arc<Self>, mode: ReadMode) -> TableCursor {
        TableCursor::new(Arc::clone(self), mode)
    }

    /// Returns the number of data blocks.
    pub(crate) fn block_count(&self) -> usize {
        self.block_count
    }

    pub(super) fn header(&self) -> Header {
        self.header
    }

    pub(super) fn file(&self) -> &dyn File {
        &*self.file
    }

    /// Returns the path of the file.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Estimates the bytes of the blocks that overlap `range`, with the values that they point to.
    pub(crate) fn estimate_size(&self, range: &FullRange) -> Result<u64> {
        if !range.overlaps(&self.meta.smallest, &self.meta.largest) {
            return Ok(0);
        }
        let first = self.find_block(&self.meta.smallest, Index::NEWEST, ReadMode::Cached)?;
        let live = self.block_count() - first.unwrap_or(0);
        Ok(self.meta.weight() / live.max(1) as u64 * self.blocks_of(range)?.len() as u64)
    }

    /// Returns whether a key of the file belongs to the table and is within `range`.
    pub(crate) fn has_in(&self, range: &FullRange, full_key: &[u8]) -> bool {
        range.contains(full_key) && (self.meta.trimmed == 0 || self.covers(full_key))
    }

    /// Returns the numbers of the blocks that may overlap `range`.
    pub(crate) fn blocks_of(&self, range: &FullRange) -> Result<Range<usize>> {
        let count = self.block_count();
        let find = |key| self.find_block(key, Index::NEWEST, ReadMode::Cached);
        Ok(find(&range.start)?.unwrap_or(count)..find(&range.end)?.map_or(count, |last| last + 1))
    }

    /// Passes the cells of a block to `visit`, for the tree's own use.
    pub(crate) fn visit_block(&self, number: usize, mut visit: impl FnMut(Cell<'_>)) -> Result<()> {
        let bytes = self.block(number, ReadMode::Background, None)?;
        let malformed = |malformed| self.malformed(number, malformed);
        let block = Block::new(&bytes).map_err(malformed)?;

        let mut key = Vec::new();
        let mut offset = 0;
        while offset < block.cells_len() {
            let cell = block.step(offset, &mut key).map_err(malformed)?;
            offset = cell.value.end;
            visit(Cell {
                key: &key,
                index: cell.index.max(self.meta.index_floor()),
                kind: cell.kind,
                value: &bytes[cell.value],
            });
        }
        Ok(())
    }

    /// Returns the bytes that some `blocks` take in the file, with their share of the metadata.
    pub(crate) fn stored_len(&self, blocks: Range<usize>) -> Result<usize> {
        if blocks.is_empty() {
            return Ok(0);
        }
        let range_of = |number| {
            self.block_entry(number, ReadMode::Cached).map(|entry| entry.extent.with_trailer())
        };
        let len = range_of(blocks.end - 1)?.end - range_of(blocks.start)?.start;
        Ok(len + self.metadata_range().len() / self.block_count() * blocks.len())
    }

    /// Returns a number that identifies the table's blocks among those of all tables of the store.
    pub(crate) fn owner(&self) -> u64 {
        self.owner
    }

    /// Estimates the bytes of the file before `key`.
    ///
    /// # Errors
    ///
    /// If the block index is corrupt.
    pub(crate) fn len_before(&self, key: &[u8]) -> Result<u64> {
        match self.find_block(key, Index::NEWEST, ReadMode::Cached)? {
            Some(number) => Ok(self.block_entry(number, ReadMode::Cached)?.extent.offset),
            None => Ok(self.meta.size),
        }
    }

    /// Divides about `len_max` bytes of the table from `start` on into pieces of about `len` bytes.
    /// Returns a key near the end of each piece, and its length. If the pieces reach the end of the
    /// table, the last key is its largest.
    ///
    /// The planner of a compaction divides its work at these keys. They have nothing to do with a
    /// `Piece` of the metadata.
    ///
    /// # Errors
    ///
    /// If the block index is corrupt.
    pub(crate) fn pieces(
        &self,
        start: &[u8],
        len: u64,
        len_max: u64,
    ) -> Result<Vec<(Vec<u8>, u64)>> {
        let count = self.block_count();
        let block_len = self.meta.size.div_ceil(count as u64);
        let stride = to_usize(len / block_len).max(1);

        let metadata = self.metadata(ReadMode::Cached)?;
        let fetch = |piece| self.fetch(piece, ReadMode::Cached);

        let mut pieces = Vec::new();
        let mut total = 0;
        let mut first = self.find_block(start, Index::NEWEST, ReadMode::Cached)?.unwrap_or(count);
        while first < count && total < len_max {
            let end = first.saturating_add(stride).min(count);
            let mut key = metadata.separator_key(end - 1, &self.meta.largest, fetch)?;
            // A separator can be shorter than any full key.
            key.resize(key.len().max(KEYSPACE_LEN), 0);

            let len = block_len * (end - first) as u64;
            pieces.push((key, len));
            total += len;
            first = end;
        }
        Ok(pieces)
    }

    /// Returns the ascending ranges of blocks in which `tombstones` hide every cell.
    ///
    /// # Errors
    ///
    /// If the block index is corrupt.
    pub(crate) fn hidden_blocks(&self, tombstones: &RangeTombstones) -> Result<Vec<Range<usize>>> {
        let meta = &self.meta;
        let find = |key| self.find_block(key, Index::NEWEST, ReadMode::Cached);

        // Adjacent tombstones form one range, because a block can span several of them.
        let mut ranges: Vec<(&[u8], &[u8])> = Vec::new();
        let overlapping = tombstones.overlapping(&meta.smallest, &meta.largest);
        for tombstone in overlapping.filter(|tombstone| tombstone.index > meta.index_max) {
            let start = &tombstone.range.start[..];
            let end = &tombstone.range.end[..];
            match ranges.last_mut() {
                Some((_, last_end)) if *last_end == start => *last_end = end,
                _ => ranges.push((start, end)),
            }
        }

        // The blocks in which a range starts and ends may also hold keys outside it.
        let mut hidden = Vec::new();
        for (start, end) in ranges {
            let Some(partly_hidden) = find(start)? else { continue };
            let first = partly_hidden + usize::from(start > &meta.smallest[..]);
            hidden.push(first..find(end)?.unwrap_or(self.block_count()));
        }
        hidden.retain(|blocks| !blocks.is_empty());
        Ok(hidden)
    }

    /// Returns the first block that can hold a cell at or after the position, or `None` if all
    /// cells are before it.
    pub(super) fn find_block(
        &self,
        key: &[u8],
        index: Index,
        mode: ReadMode,
    ) -> Result<Option<usize>> {
        // The index skips the prefix that all keys share, so it cannot handle keys outside the
        // table's range.
        if key < self.meta.smallest.as_slice() {
            return match self.meta.trimmed {
                0 => Ok(Some(0)),
                _ => self.find_block(&self.meta.smallest, Index::NEWEST, mode),
            };
        }
        if key > self.meta.largest.as_slice() {
            return Ok(None);
        }

        let fetch = |piece| self.fetch(piece, mode);
        let number = self.metadata(mode)?.blocks_before(key, index, fetch)?;
        Ok((number < self.block_count()).then_some(number))
    }

    /// Returns the verified, uncompressed bytes of a block. `read_ahead` follows the caller's own
    /// reads. Without it, the table follows the reads of all such callers together.
    pub(super) fn block(
        &self,
        number: usize,
        mode: ReadMode,
        read_ahead: Option<&ReadAhead>,
    ) -> Result<Arc<Vec<u8>>> {
        let read_ahead = read_ahead.unwrap_or(&self.read_ahead);
        let (block, is_hit) = self.read_block(number, mode, read_ahead, Arc::clone)?;

        let mut counts = ReadStats::default();
        counts.count_block(is_hit);
        self.count(&counts, mode);
        Ok(block)
    }

    /// Replaces `into` with the verified, uncompressed bytes of a block, bypassing the cache.
    pub(super) fn copy_block(
        &self,
        number: usize,
        window: &mut Window,
        into: &mut Vec<u8>,
    ) -> Result<()> {
        let BlockEntry { extent, compression } = self.block_entry(number, ReadMode::Uncached)?;
        let stored = window.read(self, extent.with_trailer())?;
        let section = self.check_block(stored, extent, compression)?;
        section.decode_into(into).map_err(|corruption| self.corrupt(corruption))
    }

    /// Passes a block to `read`, which must not use the cache. Returns the result, and whether the
    /// block was a hit of the cache.
    fn read_block<T>(
        &self,
        number: usize,
        mode: ReadMode,
        read_ahead: &ReadAhead,
        read: impl Fn(&Arc<Vec<u8>>) -> T,
    ) -> Result<(T, bool)> {
        if let Some(cached) = self.cache.blocks.read((self.owner, number as u64), &read) {
            return Ok(cached);
        }

        let BlockEntry { extent, compression } = self.block_entry(number, mode)?;
        self.read_ahead_of(number, extent, read_ahead);
        let block = self.load(CacheUnit::Block { number, extent, compression }, mode)?;
        Ok((read(&block), false))
    }

    /// Prefetches the blocks that follow block `number` if it continues a sequential read.
    fn read_ahead_of(&self, number: usize, extent: Extent, read_ahead: &ReadAhead) {
        let end = extent.end().expect("the index was validated");
        if let Some(ahead) = read_ahead.advise(number, extent.offset..end) {
            self.file.prefetch(ahead.start, ahead.end - ahead.start);
        }
    }

    /// Returns the index entry of a block.
    pub(super) fn block_entry(&self, number: usize, mode: ReadMode) -> Result<BlockEntry> {
        self.metadata(mode)?.block(number, |piece| self.fetch(piece, mode))
    }

    fn fetch(&self, piece: Piece, mode: ReadMode) -> Fetched {
        // One piece serves many blocks, so even a compaction keeps it.
        self.cached(piece).map_or_else(|| self.load(CacheUnit::Metadata(piece), mode), Ok)
    }

    fn cached(&self, piece: Piece) -> Option<Arc<Vec<u8>>> {
        self.cache.blocks.get(self.cache_key(CacheUnit::Metadata(piece)))
    }

    /// Returns the key of `unit` in the cache. Pieces of metadata are numbered after the blocks.
    pub(super) fn cache_key(&self, unit: CacheUnit) -> (u64, u64) {
        let number = match unit {
            CacheUnit::Block { number, .. } => number,
            CacheUnit::Metadata(piece) => {
                self.block_count + self.loaded_metadata().number_of(piece)
            }
        };
        (self.owner, number as u64)
    }

    fn loaded_metadata(&self) -> &Metadata {
        self.metadata.get().expect("only the metadata itself asks for a piece")
    }

    fn miss(&self, unit: Option<CacheUnit>) -> Error {
        let table = self.this.upgrade().expect("the caller holds the table");
        Error::NotInMemory(crate::Miss(Arc::new(Missing { table, unit })))
    }

    /// Reads `unit` from the file, verifies it and adds it to the cache if `mode` allows.
    fn load(&self, unit: CacheUnit, mode: ReadMode) -> Result<Arc<Vec<u8>>> {
        let range = self.range_of(unit);
        let stored = if mode == ReadMode::InMemory {
            let mut stored = vec![0; range.len()];
            if !self.file.read_cached(&mut stored, range.start as u64) {
                return Err(self.miss(Some(unit)));
            }
            stored
        } else {
            self.read(range)?
        };

        let bytes = self.decode(unit, stored)?;
        if mode != ReadMode::Uncached || matches!(unit, CacheUnit::Metadata(_)) {
            self.admit(unit, &bytes, Usage::Unmarked);
        }
        Ok(bytes)
    }

    /// Verifies the `stored` bytes of `unit` and decompresses them.
    pub(super) fn decode(&self, unit: CacheUnit, mut stored: Vec<u8>) -> Result<Arc<Vec<u8>>> {
        match unit {
            CacheUnit::Metadata(piece) => {
                let metadata = self.loaded_metadata();
                let range = metadata.stored_range(piece);
                for page in metadata.pages_of(&range) {
                    let bytes = stored.get(relative(&metadata.page_range(page), range.start));
                    self.check_page(metadata, page, bytes.unwrap_or_default())?;
                }
                stored = metadata.extract(piece, &stored);
            }
            CacheUnit::Block { number, extent, compression: Compression::None } => {
                if !self.canary_skips_check(number) {
                    self.check_block(&stored, extent, Compression::None)?;
                }
                stored.truncate(to_usize(extent.len));
            }
            CacheUnit::Block { extent, compression, .. } => {
                let decoded = self.check_block(&stored, extent, compression)?.decode();
                return Ok(Arc::new(decoded.map_err(|corruption| self.corrupt(corruption))?));
            }
        }
        Ok(Arc::new(stored))
    }

    /// Adds the decoded bytes of `unit` to the cache.
    pub(super) fn admit(&self, unit: CacheUnit, bytes: &Arc<Vec<u8>>, usage: Usage) {
        // Every lookup reads the CPU cache line of this flag, so it is written only once.
        if !self.has_cached.load(Ordering::Relaxed) {
            self.has_cached.store(true, Ordering::Relaxed);
        }
        let priority = self.priority_of(unit, bytes).unwrap_or_default();
        self.cache.blocks.insert(self.cache_key(unit), bytes, usage, priority);
    }

    fn priority_of(&self, unit: CacheUnit, bytes: &[u8]) -> Option<CachePriority> {
        let tuning = self.cache.tuning.get().filter(|tuning| tuning.rules().may_prioritize)?;
        // The reads of all keyspaces need the metadata, so no keyspace may crowd it out.
        if matches!(unit, CacheUnit::Metadata(_)) {
            return Some(CachePriority::High);
        }

        let first = Block::new(bytes).and_then(|block| block.cell_at(0)).ok()?;
        Some(tuning.options_of(first.suffix).cache_priority)
    }

    fn canary_skips_check(&self, number: usize) -> bool {
        canary!("engine/block-verified-only-once")
            && !self.read_before.lock().unwrap_or_else(PoisonError::into_inner).insert(number)
    }

    /// Returns the range of the file that holds `unit`, including the trailer of a block.
    pub(super) fn range_of(&self, unit: CacheUnit) -> Range<usize> {
        match unit {
            CacheUnit::Block { extent, .. } => extent.with_trailer(),
            CacheUnit::Metadata(piece) => self.loaded_metadata().stored_range(piece),
        }
    }

    /// Describes a read of a range of the file.
    pub(super) fn request(&self, range: Range<usize>) -> ReadRequest<'_> {
        request(&*self.file, range)
    }

    /// Reads a range of the file. The bytes are not verified, and fewer if the file was truncated.
    pub(super) fn read(&self, range: Range<usize>) -> Result<Vec<u8>> {
        let _in_flight = self.disk_reads().begin();
        self.conclude_read(self.request(range).read())
    }

    pub(super) fn disk_reads(&self) -> &Requests {
        &self.cache.disk_reads
    }

    /// Records the outcome of a read of the file.
    pub(super) fn conclude_read(&self, read: strandline_wal::Result<Vec<u8>>) -> Result<Vec<u8>> {
        match &read {
            Ok(_) => self.disk_reads().clear_failure(),
            Err(error) => self.disk_reads().note_failure(error),
        }
        read.map_err(|error| self.refused(error))
    }

    /// Verifies a block. `stored` starts with it and includes its trailer.
    pub(super) fn check_block<'a>(
        &self,
        stored: &'a [u8],
        extent: Extent,
        compression: Compression,
    ) -> Result<trailer::Section<'a>> {
        let section = trailer::check(stored, to_usize(extent.offset), self.meta.written_as, extent);
        let section = section.map_err(|corruption| self.corrupt(corruption))?;
        if section.compression != compression {
            let found = format!("{:?}", section.compression);
            let expected = format!("a block stored as {compression:?}, as the block index says");
            return Err(self.corrupt(Corruption::new(extent.offset, expected, found)));
        }
        Ok(section)
    }

    /// Verifies that a page of the metadata is as it was when it was first read.
    pub(super) fn check_page(&self, metadata: &Metadata, page: usize, stored: &[u8]) -> Result<()> {
        let range = metadata.page_range(page);
        let expected = metadata.checksum(page);
        let found = crc32fast::hash(stored);
        if expected == found && stored.len() == range.len() {
            return Ok(());
        }
        Err(self.corrupt(Corruption::checksum(range.start as u64, expected, found)))
    }

    /// Returns the range of the file after the last block.
    pub(super) fn metadata_range(&self) -> Range<usize> {
        self.blocks_end..to_usize(self.meta.size)
    }

    /// Checks that `found` is the file's checksum in the manifest, and records corruption if not.
    pub(crate) fn check_file(&self, found: u32) -> Result<()> {
        if found == self.meta.checksum {
            return Ok(());
        }
        let expected = format!("a file with the checksum {:#010x}", self.meta.checksum);
        Err(self.file_corruption(expected, format!("{found:#010x}")))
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
        let number = self.find_block(full_key, index, ReadMode::Cached).ok().flatten();
        let offset = number.map_or(0, |number| self.offset_of(number));
        self.corrupt(Corruption::new(offset, expected, found))
    }

    /// Converts a disk error, and records it as corruption if stored data is lost.
    #[cold]
    pub(crate) fn refused(&self, error: strandline_wal::Error) -> crate::Error {
        // A file whose descriptor was closed is opened again for a read, so any read can find it
        // missing.
        let error = or_missing(&self.path, error);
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
        let offset = self.offset_of(number);
        let found = format!("other bytes at {} of the decoded block", malformed.offset);
        self.corrupt(Corruption::new(offset, malformed.expected, found))
    }

    /// Returns the offset of a block for an error message, or 0 if the index cannot be read.
    fn offset_of(&self, number: usize) -> u64 {
        self.block_entry(number, ReadMode::Cached).map_or(0, |entry| entry.extent.offset)
    }
}

/// Reserves the memory of a table's first and last key, which the table and the manifest both keep.
/// They cannot stay on disk, so they displace block indexes, which can.
fn charge_bounds(meta: &TableMeta, cache: &BlockCache) -> Option<Pinned> {
    let len = 2 * (excess_len(&meta.smallest) + excess_len(&meta.largest));
    (len > 0).then(|| cache.blocks.pin_anyway(Quota::Indexes, len))
}

/// Returns the newest cell of `full_key` at or below `at` in a block.
fn search_block(
    bytes: &Arc<Vec<u8>>,
    full_key: &[u8],
    at: Index,
) -> std::result::Result<Option<Found>, Malformed> {
    let cell = match Block::new(bytes)?.seek(full_key, at)? {
        Some((_, cell)) if cell.is_of(full_key) => cell,
        _ => return Ok(None),
    };

    let value = if cell.value.len() <= COPIED_LEN_MAX.max(bytes.len() / SHARED_BLOCK_FACTOR_MAX) {
        Value::tail_of(bytes[cell.value].into(), 0)
    } else {
        Value::in_buffer(Arc::clone(bytes), cell.value)
    };
    Ok(Some(Found { index: cell.index, kind: cell.kind, value }))
}

fn request(file: &dyn File, range: Range<usize>) -> ReadRequest<'_> {
    ReadRequest { file, offset: range.start as u64, len: range.len() }
}

/// Converts an offset in a table. One that is too large stays beyond the end of every file.
pub(super) fn to_usize(offset: u64) -> usize {
    usize::try_from(offset).unwrap_or(usize::MAX)
}

/// Reads a whole table file without verifying it.
pub(super) fn read_file(disk: &dyn Disk, path: &Path) -> Result<Vec<u8>> {
    let file = twice(|| disk.open(path, OpenMode::Read))?;
    Ok(request(&*file, 0..to_usize(file.len()?)).read()?)
}

/// Returns whether the file at `path` is a complete table of an ingestion, or cannot be read.
pub(crate) fn may_be_ingested(disk: &dyn Disk, path: &Path) -> bool {
    let Ok(bytes) = read_file(disk, path) else { return true };
    let header = decode_header(&bytes[..HEADER_LEN.min(bytes.len())], path).ok();
    let sections = header.and_then(|header| Sections::decode(&bytes, 0, header).ok());
    sections.is_some_and(|sections| sections.meta.index_max == INGESTED)
}

/// The decoded and verified metadata sections of a table.
#[derive(Debug)]
pub(super) struct Sections {
    pub(super) footer: Footer,
    pub(super) filter: Option<Filter>,
    pub(super) index: BlockIndex,
    pub(super) meta: TableMeta,
}

impl Sections {
    /// Returns whether the table's properties match `meta`, ignoring the fields that the file does
    /// not store.
    pub(super) fn matches(&self, meta: &TableMeta) -> bool {
        let TableMeta { id, checksum, digest, pointed, purged, trimmed, .. } = *meta;
        let mut own =
            TableMeta { id, checksum, digest, pointed, purged, trimmed, ..self.meta.clone() };
        // Trimming raises the smallest key, and ingestion sets the indexes, only in the manifest.
        if trimmed > 0 && own.smallest <= meta.smallest {
            own.smallest.clone_from(&meta.smallest);
        }
        if own.index_max == INGESTED && meta.index_min == meta.index_max {
            own.index_min = meta.index_min;
            own.index_max = meta.index_max;
        }
        own == *meta
    }

    /// Decodes the metadata of the table with this header. `tail` holds the file from the offset
    /// `start` to its end.
    pub(super) fn decode(
        tail: &[u8],
        start: usize,
        header: Header,
    ) -> std::result::Result<Self, Corruption> {
        let id = header.id;
        let footer = Footer::decode(tail, start, header)?;
        let section = |extent| trailer::check(tail, start, id, extent)?.raw();
        let size = (start + tail.len()) as u64;
        let filter =
            footer.filter.map(|extent| Filter::decode(section(extent)?, extent)).transpose()?;

        let offset = footer.properties.offset;
        let meta = properties::decode(section(footer.properties)?, offset, id, size)?;
        let lead = &meta.smallest[..common_prefix_len(&meta.smallest, &meta.largest)];
        let blocks = HEADER_LEN as u64..footer.blocks_end();
        let index_section = section(footer.index)?;
        let index = BlockIndex::decode(
            index_section,
            footer.index,
            footer.block_count,
            header.has_groups(),
            lead,
            blocks,
        )?;
        Ok(Self { footer, filter, index, meta })
    }
}
