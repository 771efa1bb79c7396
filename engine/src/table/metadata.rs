//! Keeps the filter and the block index of a table in memory, as far as they fit.
//!
//! These sections take about 2% of a table, so those of a large store do not fit in memory. They
//! are read and verified as a whole once. Then each section is *pinned* (kept in memory) if its
//! [quota](Quota) of the block cache has room. Otherwise it is read in [pieces](Piece) when needed:
//!
//! - A *page* is 4 KiB of the metadata, such as a part of the filter.
//! - A *partition* is the part of the block index for 64 blocks.
//!
//! Pieces go through the block cache. The *summary* of the table, which always stays in memory, is
//! used to find and to verify them.
//!
//! | quota | contents | if the quota has no room |
//! |---|---|---|
//! | indexes | the separator and the location of each block | a lookup reads a partition |
//! | filters | the filter | a lookup reads a page |
//! | summaries | a checksum for each page, a separator for each partition | pages and partitions grow |
//!
//! This module does no I/O: `reader.rs` fetches the pieces that it asks for. A *separator* is the
//! key in the block index that is the upper bound of one block.

use std::ops::Range;
use std::sync::Arc;

use super::cache::{Pinned, Quota, SharedBlocks};
use super::format::filter::Filter;
use super::format::footer::HEADER_LEN;
use super::format::index::{self, BlockEntry, ENTRY_LEN, Entries, GROUP_LEN};
use super::format::trailer::{Compression, Extent, TRAILER_LEN};
use super::reader::{Sections, to_usize};
use super::separators::Separators;
use crate::{Index, Result};

/// The usual length of a page. Pages are aligned in the file, so one is also one page of the disk.
const PAGE_LEN: usize = 4096;

/// Pages and partitions grow by at most this factor. The summary of a table of the default size is
/// then smaller than the fields that every open table has.
const COARSENESS_MAX: usize = 16;

/// The *mark* of a block is `end offset << 2 | compression`. A block starts where the previous one
/// ends, so two adjacent marks describe it completely.
const COMPRESSION_BITS: u32 = 2;

/// A part of the metadata that is read and cached as a unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Piece {
    /// A page of the filter.
    Page(usize),
    /// The entries of a partition, followed by its keys unless the file has those elsewhere.
    Partition(usize),
    /// The keys of a partition, in the older layout in which all keys follow all entries.
    Keys(usize),
}

/// The verified bytes of a piece.
pub(super) type Fetched = Result<Arc<Vec<u8>>>;

/// The metadata of a table. All ranges are offsets in the file.
#[derive(Debug)]
pub(super) struct Metadata {
    range: Range<usize>,
    page_len: usize,
    /// The CRC-32 of each page.
    checksums: Box<[u32]>,
    filter: Option<Filter>,
    /// The section of the filter, if it stays in memory.
    pinned_filter: Option<(Box<[u8]>, Pinned)>,
    /// The separators of all blocks, if they stay in memory.
    pinned_index: Option<(Separators, Pinned)>,
    /// Otherwise, the last separator of each partition. Here the mark is not that of a block, but
    /// the total length of the separator keys up to the partition's end.
    partitions: Separators,
    /// The number of blocks in a partition.
    partition_len: usize,
    block_count: usize,
    index_start: usize,
    /// Whether the entries and the keys of a partition are next to each other.
    is_grouped: bool,
    _summary_memory: Pinned,
}

impl Metadata {
    /// Takes the verified `bytes` after the last block, and the `sections` that they were decoded
    /// to.
    pub(super) fn new(bytes: &[u8], sections: &Sections, cache: &Arc<SharedBlocks>) -> Self {
        let start = to_usize(sections.footer.blocks_end());
        let index_start = to_usize(sections.footer.index.offset);
        let filter = &bytes[..index_start - start];
        let pinned_filter = cache.pin(Quota::Filters, filter.len()).map(|pin| (filter.into(), pin));

        let entries = sections.index.entries();
        let block_count = entries.count();
        let blocks = (0..block_count).map(|n| (entries.separator(n), mark_of(entries.block(n))));
        let lead = sections.index.lead();
        let saves_memory = !cache.has_plenty(Quota::Indexes, to_usize(sections.footer.index.len));
        let all =
            Separators::new(lead, saves_memory, (HEADER_LEN as u64) << COMPRESSION_BITS, blocks);
        let pinned_index = cache.pin(Quota::Indexes, all.memory()).map(|pin| (all, pin));

        // The size of pages and partitions doubles each time that the free part of the summaries'
        // quota halves. For example, with a quarter free they are 4 times as large. The summaries
        // of new tables shrink accordingly, so the quota lasts for much more data.
        let coarseness = 1 << cache.scarcity(Quota::Summaries).min(COARSENESS_MAX).ilog2();
        let page_len = coarseness * PAGE_LEN;
        let (first, rest) = bytes.split_at((page_len - start % page_len).min(bytes.len()));
        let pages = std::iter::once(first).chain(rest.chunks(page_len));
        let checksums: Box<[u32]> = pages.map(crc32fast::hash).collect();

        let partition_len = coarseness * GROUP_LEN;
        let count = if pinned_index.is_some() { 0 } else { block_count.div_ceil(partition_len) };
        let lasts = (0..count).map(|number| block_count.min((number + 1) * partition_len) - 1);
        let lasts = lasts.map(|last| (entries.separator(last), entries.key_end(last)));
        // A summary always uses the compact form (`true`), and no keys precede the first partition.
        let partitions = Separators::new(lead, true, 0, lasts);

        let summary_len = size_of_val(&*checksums) + partitions.memory();
        Self {
            range: start..start + bytes.len(),
            page_len,
            checksums,
            filter: sections.filter.clone(),
            pinned_filter,
            pinned_index,
            partitions,
            partition_len,
            block_count,
            index_start,
            is_grouped: sections.index.is_grouped(),
            _summary_memory: cache.pin_anyway(Quota::Summaries, summary_len),
        }
    }

    /// Returns the parameters of the filter, if the table has one.
    pub(super) fn filter(&self) -> Option<&Filter> {
        self.filter.as_ref()
    }

    /// Returns whether there is a filter whose pages have to be fetched.
    pub(super) fn is_filter_paged(&self) -> bool {
        self.pinned_filter.is_none() && self.filter.is_some()
    }

    /// Returns whether the filter admits a hash, or `None` if there is no filter or `fetch` does
    /// not provide its page.
    #[inline]
    pub(super) fn passes_filter(
        &self,
        hash: u64,
        fetch: impl FnOnce(Piece) -> Option<Fetched>,
    ) -> Result<Option<bool>> {
        let Some(filter) = &self.filter else { return Ok(None) };
        let line = filter.line(hash);
        let passes = |bytes: &[u8], start| filter.may_contain(&bytes[relative(&line, start)], hash);
        if let Some((bytes, _)) = &self.pinned_filter {
            return Ok(Some(passes(bytes, self.range.start)));
        }

        let page = self.pages_of(&line).start;
        let bytes = fetch(Piece::Page(page)).transpose()?;
        Ok(bytes.map(|bytes| passes(&bytes, self.page_range(page).start)))
    }

    /// Returns the number of blocks before a position within the table's range of keys.
    #[inline]
    pub(super) fn blocks_before(
        &self,
        key: &[u8],
        index: Index,
        fetch: impl Fn(Piece) -> Fetched,
    ) -> Result<usize> {
        if let Some((all, _)) = &self.pinned_index {
            return Ok(all.count_before(key, index));
        }

        let partition = self.partitions.count_before(key, index);
        if partition == self.partitions.count() {
            return Ok(self.block_count);
        }
        let within = self.read(partition, fetch, |entries| entries.count_before(key, index))?;
        Ok(partition * self.partition_len + within)
    }

    /// Returns where and how a block is stored.
    pub(super) fn block(
        &self,
        number: usize,
        fetch: impl Fn(Piece) -> Fetched,
    ) -> Result<BlockEntry> {
        assert!(number < self.block_count, "the block exists");
        if let Some((all, _)) = &self.pinned_index {
            return Ok(block_between(all.marks(number)));
        }

        let entries = fetch(Piece::Partition(number / self.partition_len))?;
        Ok(BlockEntry::decode(&entries, number % self.partition_len).expect("it was validated"))
    }

    /// Returns the key of a block's separator. `largest` is the last key of the table.
    pub(super) fn separator_key(
        &self,
        number: usize,
        largest: &[u8],
        fetch: impl Fn(Piece) -> Fetched,
    ) -> Result<Vec<u8>> {
        if let Some((all, _)) = &self.pinned_index {
            return Ok(all.key(number, largest));
        }

        let key = |entries: Entries<'_>| entries.separator(number % self.partition_len).0.to_vec();
        self.read(number / self.partition_len, fetch, key)
    }

    /// Fetches a partition and passes it to `read`.
    fn read<T>(
        &self,
        partition: usize,
        fetch: impl Fn(Piece) -> Fetched,
        read: impl FnOnce(Entries<'_>) -> T,
    ) -> Result<T> {
        let bytes = fetch(Piece::Partition(partition))?;
        let (entries, keys) = bytes.split_at(self.blocks_of(partition).len() * ENTRY_LEN);
        let keys_before = self.partitions.marks(partition).start;
        if self.is_grouped {
            return Ok(read(Entries::new(entries, keys, keys_before)));
        }
        Ok(read(Entries::new(entries, &fetch(Piece::Keys(partition))?, keys_before)))
    }

    fn blocks_of(&self, partition: usize) -> Range<usize> {
        partition * self.partition_len..self.block_count.min((partition + 1) * self.partition_len)
    }

    /// Returns the number of a piece, which is below [`piece_count`](Self::piece_count).
    pub(super) fn number_of(&self, piece: Piece) -> usize {
        match piece {
            Piece::Page(page) => page,
            Piece::Partition(partition) => self.checksums.len() + 2 * partition,
            Piece::Keys(partition) => self.checksums.len() + 2 * partition + 1,
        }
    }

    pub(super) fn piece_count(&self) -> usize {
        self.checksums.len() + 2 * self.partitions.count()
    }

    /// Returns the range of the whole pages that hold a piece.
    pub(super) fn stored_range(&self, piece: Piece) -> Range<usize> {
        let pages = self.pages_of(&self.range_of(piece));
        self.page_range(pages.start).start..self.page_range(pages.end - 1).end
    }

    /// Takes a piece out of the verified bytes of its [stored range](Self::stored_range).
    pub(super) fn extract(&self, piece: Piece, stored: &[u8]) -> Vec<u8> {
        let bytes = &stored[relative(&self.range_of(piece), self.stored_range(piece).start)];
        match piece {
            Piece::Partition(partition) if self.is_grouped => {
                let keys_before = self.partitions.marks(partition).start;
                let count = self.blocks_of(partition).len();
                index::ungroup(bytes, count, keys_before).expect("the groups were validated")
            }
            _ => bytes.to_vec(),
        }
    }

    fn range_of(&self, piece: Piece) -> Range<usize> {
        // The entries and the bytes of keys that precede each end of the piece.
        let (entries, keys) = match piece {
            Piece::Page(page) => return self.page_range(page),
            Piece::Partition(n) if self.is_grouped => (self.blocks_of(n), self.partitions.marks(n)),
            Piece::Partition(n) => (self.blocks_of(n), 0..0),
            Piece::Keys(n) => (self.block_count..self.block_count, self.partitions.marks(n)),
        };
        let offset = |entries: usize, keys| self.index_start + entries * ENTRY_LEN + to_usize(keys);
        offset(entries.start, keys.start)..offset(entries.end, keys.end)
    }

    /// Returns the numbers of the pages that overlap `range`, and at least one.
    pub(super) fn pages_of(&self, range: &Range<usize>) -> Range<usize> {
        let page = |offset: usize| (offset >> self.page_len.ilog2()) - self.first_page();
        page(range.start)..page(range.start.max(range.end - 1)) + 1
    }

    /// Returns the range of a page. The first and the last one may be short.
    pub(super) fn page_range(&self, page: usize) -> Range<usize> {
        let start = (self.first_page() + page) * self.page_len;
        start.max(self.range.start)..(start + self.page_len).min(self.range.end)
    }

    /// Returns the number of whole pages of the file before the metadata.
    fn first_page(&self) -> usize {
        self.range.start >> self.page_len.ilog2()
    }

    /// Returns the checksum that a page had when the metadata was verified as a whole.
    pub(super) fn checksum(&self, page: usize) -> u32 {
        self.checksums[page]
    }
}

fn mark_of(block: BlockEntry) -> u64 {
    (block.extent.with_trailer().end as u64) << COMPRESSION_BITS | block.compression as u64
}

/// Returns a block from the mark of the previous one and its own.
fn block_between(marks: Range<u64>) -> BlockEntry {
    let offset = marks.start >> COMPRESSION_BITS;
    let len = (marks.end >> COMPRESSION_BITS) - offset - TRAILER_LEN as u64;
    let compression = Compression::of_code((marks.end % (1 << COMPRESSION_BITS)) as u8);
    BlockEntry { extent: Extent { offset, len }, compression: compression.expect("it was valid") }
}

/// Converts a range of a file to a range of a buffer that holds the file from `start` on.
pub(super) fn relative(range: &Range<usize>, start: usize) -> Range<usize> {
    range.start - start..range.end - start
}
