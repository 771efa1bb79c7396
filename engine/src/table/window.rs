//! Reads the blocks of a table in large pieces, for compactions and other reads of whole tables.
//!
//! A window holds a piece of the file. It starts with one block and doubles while its reader
//! continues where it ended, so a reader that only samples blocks fetches little more than those.
//! The pieces after a large window are prefetched, which keeps several reads in flight while the
//! reader computes. The bytes of a window are not verified.

use std::ops::Range;

use super::metadata::relative;
use super::reader::Table;
use crate::Result;

/// The largest piece, unless one block is larger. The windows of a merge of 16 runs take 2 MiB.
const WINDOW_LEN_MAX: usize = 128 << 10;

/// Smaller windows prefetch nothing.
const PREFETCHING_LEN_MIN: usize = 32 << 10;

/// The number of pieces that are prefetched.
const PIECES_AHEAD: usize = 4;

/// A piece of one table file.
#[derive(Debug, Default)]
pub(super) struct Window {
    /// The file offset of `bytes`.
    start: usize,
    bytes: Vec<u8>,
    /// The file offset at which the last prefetch ended.
    prefetched: usize,
}

impl Window {
    /// Returns the bytes of `range`, a block of `table`. They are fewer if the file was truncated.
    ///
    /// # Errors
    ///
    /// If that range cannot be read.
    pub(super) fn read(&mut self, table: &Table, range: Range<usize>) -> Result<&[u8]> {
        if range.start < self.start || self.end() < range.end {
            self.move_to(table, range.clone())?;
        }
        Ok(&self.bytes[relative(&(range.start..range.end.min(self.end())), self.start)])
    }

    fn end(&self) -> usize {
        self.start + self.bytes.len()
    }

    fn move_to(&mut self, table: &Table, range: Range<usize>) -> Result<()> {
        let is_sequential = (self.start..=self.end()).contains(&range.start);
        let wanted = if is_sequential { WINDOW_LEN_MAX.min(2 * self.bytes.len()) } else { 0 };
        let blocks_end = table.metadata_range().start;
        let end = blocks_end.min(range.start + wanted);
        self.start = range.start;

        // An unreadable sector in a neighbouring block must not fail this one. A compaction may
        // never need that block, because a range deletion hides it.
        if end <= range.end || !self.fill(table, end) {
            self.bytes.clear();
            self.bytes = table.read(range)?;
        }

        let ahead = self.prefetched.max(self.end())..blocks_end.min(end + PIECES_AHEAD * wanted);
        if wanted >= PREFETCHING_LEN_MIN && !ahead.is_empty() {
            table.file().prefetch(ahead.start as u64, ahead.len() as u64);
            self.prefetched = ahead.end;
        }
        Ok(())
    }

    /// Reads the file up to `end`, and returns whether all of that was read.
    fn fill(&mut self, table: &Table, end: usize) -> bool {
        self.bytes.resize(end - self.start, 0);
        let _in_flight = table.disk_reads().begin();
        let read = table.file().read_at(&mut self.bytes, self.start as u64);
        read.is_ok_and(|count| count == self.bytes.len())
    }
}
