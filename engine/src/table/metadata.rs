//! The end of a table file: its filter, block index, properties and footer.
//!
//! These sections take about 2% of a table, so those of a large store do not fit in memory. They
//! are verified as a whole when the table is opened, and a checksum of each 4 KiB page is kept. As
//! long as the block cache has room, the bytes are kept too. Otherwise single pages are loaded into
//! the block cache on demand and verified against those checksums.

use std::ops::{Deref, Range};
use std::sync::Arc;

use super::cache::{Pinned, SharedBlocks};
use crate::Value;

/// The length of a page. Pages are aligned in the file, so loading one reads one page of the disk.
const PAGE_LEN: usize = 4096;

/// The metadata of an open table. All ranges are offsets in the file.
#[derive(Clone, Debug)]
pub(super) struct Metadata {
    range: Range<usize>,
    /// The CRC-32 of each page.
    checksums: Arc<[u32]>,
    /// All bytes, if they stay in memory.
    pinned: Option<(Arc<[u8]>, Arc<Pinned>)>,
}

/// A verified range of the metadata.
pub(super) enum MetadataBytes<'a> {
    Pinned(&'a [u8]),
    Loaded(Value),
}

impl Deref for MetadataBytes<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            MetadataBytes::Pinned(bytes) => bytes,
            MetadataBytes::Loaded(value) => value,
        }
    }
}

impl Metadata {
    /// Takes the verified `bytes` from the offset `start` to the end of the file.
    pub(super) fn new(start: usize, bytes: Vec<u8>, cache: &Arc<SharedBlocks>) -> Self {
        let (first, rest) = bytes.split_at((PAGE_LEN - start % PAGE_LEN).min(bytes.len()));
        let pages = std::iter::once(first).chain(rest.chunks(PAGE_LEN));

        Self {
            range: start..start + bytes.len(),
            checksums: pages.map(crc32fast::hash).collect(),
            pinned: cache.pin(bytes.len()).map(|pinned| (bytes.into(), Arc::new(pinned))),
        }
    }

    /// Returns the range of the metadata.
    pub(super) fn range(&self) -> Range<usize> {
        self.range.clone()
    }

    /// Returns the number of pages.
    pub(super) fn page_count(&self) -> usize {
        self.checksums.len()
    }

    /// Returns the numbers of the pages that overlap `range`, which must not be empty.
    pub(super) fn pages_of(&self, range: &Range<usize>) -> Range<usize> {
        let first = self.range.start / PAGE_LEN;
        range.start / PAGE_LEN - first..range.end.div_ceil(PAGE_LEN) - first
    }

    /// Returns the range of a page. The first and the last one may be short.
    pub(super) fn page_range(&self, page: usize) -> Range<usize> {
        let start = (self.range.start / PAGE_LEN + page) * PAGE_LEN;
        start.max(self.range.start)..(start + PAGE_LEN).min(self.range.end)
    }

    /// Returns the checksum that a page had when the table was opened.
    pub(super) fn checksum(&self, page: usize) -> u32 {
        self.checksums[page]
    }

    /// Returns the bytes from `start` to the end of the file, if they are pinned.
    pub(super) fn pinned_from(&self, start: usize) -> Option<&[u8]> {
        self.pinned.as_ref().map(|(bytes, _)| &bytes[start - self.range.start..])
    }

    /// Returns the bytes of `range`. If they are not pinned, `load` provides verified pages.
    ///
    /// # Errors
    ///
    /// The first error of `load`.
    pub(super) fn read(
        &self,
        range: Range<usize>,
        load: impl Fn(usize) -> crate::Result<Arc<Vec<u8>>>,
    ) -> crate::Result<MetadataBytes<'_>> {
        if let Some((bytes, _)) = &self.pinned {
            return Ok(MetadataBytes::Pinned(&bytes[relative(&range, self.range.start)]));
        }
        if range.is_empty() {
            return Ok(MetadataBytes::Pinned(&[]));
        }

        let pages = self.pages_of(&range);
        let within = relative(&range, self.page_range(pages.start).start);
        let bytes = if pages.len() == 1 {
            load(pages.start)?
        } else {
            let mut joined = Vec::with_capacity(pages.len() * PAGE_LEN);
            for page in pages {
                joined.extend_from_slice(&load(page)?);
            }
            Arc::new(joined)
        };
        Ok(MetadataBytes::Loaded(Value::new(bytes, within)))
    }
}

/// Converts a range of a file to a range of a buffer that holds the file from `start` on.
pub(super) fn relative(range: &Range<usize>, start: usize) -> Range<usize> {
    range.start - start..range.end - start
}
