//! Verifies a table: every checksum, and the consistency of its sections with each other.
//!
//! Everything is read from the file again, and the block cache is bypassed. Verification stops at
//! the first corrupt block, because the whole table must be replaced anyway.
//!
//! `verify` is the full check that a user requests. `verify_checksums` checks a table that has
//! arrived in a checkpoint, and `read_verified` keeps snapshots and backups from copying corrupt
//! bytes.

use std::ops::Range;

use super::TableMeta;
use super::digest::Digest;
use super::format::block::Block;
use super::format::corruption::Corruption;
use super::format::filter::{self, Filter};
use super::format::footer::{HEADER_LEN, encode_header};
use super::format::partition_point;
use super::format::trailer::Section;
use super::load::ReadMode;
use super::metadata::relative;
use super::reader::{Sections, Table};
use super::window::Window;
use crate::types::key::compare;
use crate::{Index, Result};

/// The metadata of a table, freshly read and decoded.
struct Tail {
    /// The file offset of `bytes`.
    start: usize,
    bytes: Vec<u8>,
    sections: Sections,
}

impl Tail {
    fn get(&self, range: &Range<usize>) -> &[u8] {
        &self.bytes[relative(range, self.start)]
    }

    fn separator(&self, number: usize) -> (&[u8], Index) {
        self.sections.index.entries().separator(number)
    }
}

impl Table {
    /// Verifies all checksums, the order of the cells, the block index, the properties and the
    /// filter. Returns the number of cells.
    ///
    /// # Errors
    ///
    /// The first corruption found.
    pub(crate) fn verify(&self) -> Result<u64> {
        let tail = self.read_tail()?;
        let sections = &tail.sections;
        let mut seen = TableMeta { size: sections.meta.size, ..TableMeta::empty(sections.meta.id) };
        let mut last_index = Index(0);
        self.check_sections(&tail, |number, section| {
            self.verify_block(&tail, number, section, &mut seen, &mut last_index)
        })?;

        let meta = self.meta();
        if seen != sections.meta || !sections.matches(meta) {
            let offset = sections.footer.properties.offset;
            let found = format!("{:?} and {seen:?}", sections.meta);
            return Err(self.corrupt(Corruption::new(offset, format!("{meta:?}"), found)));
        }
        Ok(seen.cells)
    }

    /// Verifies all checksums and the digest, without decoding the blocks.
    ///
    /// # Errors
    ///
    /// The first corruption found.
    pub(crate) fn verify_checksums(&self) -> Result<()> {
        self.check_sections(&self.read_tail()?, |_, _| Ok(()))
    }

    /// Reads and verifies the whole sections that overlap `range` of the file, for copying the
    /// file elsewhere. Returns the offset of the first one and their stored bytes.
    ///
    /// # Errors
    ///
    /// The first corruption found.
    ///
    /// # Panics
    ///
    /// If the range is empty or not within the file.
    pub(crate) fn read_verified(&self, range: Range<usize>) -> Result<(usize, Vec<u8>)> {
        let metadata = self.metadata(ReadMode::Cached)?;
        let blocks_end = self.metadata_range().start;
        assert!(
            range.start < range.end && range.end <= self.metadata_range().end,
            "within the file"
        );

        // Find the sections, which tile the file: the header, the blocks, and the metadata pages.
        let first = partition_point(0..self.block_count(), |number| -> Result<bool> {
            Ok(self.block_entry(number, ReadMode::Cached)?.extent.with_trailer().end <= range.start)
        })?;
        let mut blocks = Vec::new();
        for number in first..self.block_count() {
            let entry = self.block_entry(number, ReadMode::Cached)?;
            if entry.extent.with_trailer().start >= range.end {
                break;
            }
            blocks.push(entry);
        }
        let pages = if range.end > blocks_end {
            metadata.pages_of(&(range.start.max(blocks_end)..range.end))
        } else {
            0..0
        };
        let header = (range.start < HEADER_LEN).then_some(0..HEADER_LEN);
        let sections = (header.clone().into_iter())
            .chain(blocks.iter().map(|entry| entry.extent.with_trailer()))
            .chain(pages.clone().map(|page| metadata.page_range(page)));
        let whole =
            sections.reduce(|first, last| first.start..last.end).expect("they tile the file");

        // Files are copied from front to back, so the next range is prefetched.
        let bytes = self.read(whole.clone())?;
        self.file().prefetch(whole.end as u64, whole.len() as u64);
        if bytes.len() != whole.len() {
            return Err(self.wrong_size((whole.start + bytes.len()) as u64));
        }

        let stored = |range| &bytes[relative(&range, whole.start)];
        if header.is_some_and(|header| stored(header) != encode_header(self.header())) {
            let expected = format!("the header of table {}", self.meta().written_as);
            return Err(self.file_corruption(expected, "other bytes".into()));
        }
        for entry in blocks {
            self.check_block(stored(entry.extent.with_trailer()), entry.extent, entry.compression)?;
        }
        for page in pages {
            self.check_page(metadata, page, stored(metadata.page_range(page)))?;
        }
        Ok((whole.start, bytes))
    }

    fn wrong_size(&self, size: u64) -> crate::Error {
        let expected = format!("a table of {} bytes", self.meta().size);
        self.corrupt(Corruption::new(size, expected, format!("{size} bytes")))
    }

    fn read_tail(&self) -> Result<Tail> {
        let size = self.file().len().map_err(|error| self.refused(error))?;
        if size != self.meta().size {
            return Err(self.wrong_size(size));
        }

        let (start, bytes) = self.read_verified(self.metadata_range())?;
        let sections = Sections::decode(&bytes, start, self.header());
        Ok(Tail {
            start,
            sections: sections.map_err(|corruption| self.corrupt(corruption))?,
            bytes,
        })
    }

    /// Passes each block to `visit` with its number, and checks the file's checksum and digest.
    fn check_sections(
        &self,
        tail: &Tail,
        mut visit: impl FnMut(usize, Section<'_>) -> Result<()>,
    ) -> Result<()> {
        let mut checksum = crc32fast::Hasher::new();
        checksum.update(&self.read_verified(0..HEADER_LEN)?.1);

        let mut digest = Digest::default();
        let mut window = Window::default();
        let index = tail.sections.index.entries();
        for number in 0..index.count() {
            let entry = index.block(number);
            let stored = window.read(self, entry.extent.with_trailer())?;
            visit(number, self.check_block(stored, entry.extent, entry.compression)?)?;
            checksum.update(stored);
            digest.add(stored.last_chunk().expect("a verified block ends with its trailer"));
        }
        checksum.update(&tail.bytes);
        self.check_file(checksum.finalize())?;

        // A table that was opened without a manifest has no digest.
        let expected = self.meta().digest;
        let found = digest.finish();
        if expected != 0 && expected != found {
            let expected = format!("a table with the digest {expected:016x}");
            return Err(self.file_corruption(expected, format!("{found:016x}")));
        }
        Ok(())
    }

    /// Checks the cells of a block, and adds them to `seen`, which summarizes the earlier blocks.
    fn verify_block(
        &self,
        tail: &Tail,
        number: usize,
        section: Section<'_>,
        seen: &mut TableMeta,
        last_index: &mut Index,
    ) -> Result<()> {
        let decoded = section.decode().map_err(|corruption| self.corrupt(corruption))?;
        let malformed = |malformed| self.malformed(number, malformed);
        let block = Block::new(&decoded).map_err(malformed)?;
        let corruption = |expected: String| {
            let found = format!("a violation in block {number}");
            Err(self.corrupt(Corruption::new(section.offset, expected, found)))
        };
        let separator_before = number.checked_sub(1).map(|before| tail.separator(before));

        let mut offset = 0;
        let mut key = Vec::new();
        while offset < block.cells_len() {
            let cell = block.step(offset, &mut key).map_err(malformed)?;
            if seen.cells > 0 && compare((&seen.largest, *last_index), (&key, cell.index)).is_ge() {
                return corruption("cells in ascending order".into());
            }
            if offset == 0
                && separator_before
                    .is_some_and(|before| compare(before, (&key, cell.index)).is_ge())
            {
                return corruption("a first cell after the previous block's separator".into());
            }
            // A search must find every cell that a scan finds.
            let found = block.seek(&key, cell.index).map_err(malformed)?;
            if found.map(|(at, _)| at) != Some(offset) {
                return corruption("every cell to be found by a seek".into());
            }
            let passes = |filter: &Filter| {
                let prefix = filter.prefix_len(&key).and_then(|len| key.get(..len));
                let mut hashes = prefix.into_iter().chain([&key[..]]).map(filter::hash);
                hashes.all(|hash| filter.may_contain(tail.get(&filter.line(hash)), hash))
            };
            if !tail.sections.filter.as_ref().is_none_or(passes) {
                return corruption("the filter to contain every key".into());
            }

            seen.count(&key, cell.index, cell.kind);
            seen.largest.clone_from(&key);
            *last_index = cell.index;
            offset = cell.value.end;
        }

        if compare((&seen.largest, *last_index), tail.separator(number)).is_gt() {
            return corruption("a last cell at or before the separator".into());
        }
        Ok(())
    }
}
