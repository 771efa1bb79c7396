//! Verifies a table: every checksum, and the consistency of its sections with each other.
//!
//! Everything is checked again, even if it was checked when the table was opened, and the block
//! cache is bypassed. Verification stops at the first corrupt block, because the whole table must
//! be replaced anyway.

use super::format::block::{Block, EncodedCell};
use super::format::corruption::Corruption;
use super::format::filter;
use super::format::footer::decode_header;
use super::reader::{Parts, Table};
use crate::types::key::{CellKind, compare};
use crate::{Index, Result};

/// A summary of the cells seen so far.
#[derive(Debug, Default)]
struct Seen {
    cells: u64,
    tombstones: u64,
    index_min: Option<Index>,
    index_max: Option<Index>,
    smallest: Vec<u8>,
    /// The key of the last cell.
    key: Vec<u8>,
    index: Index,
}

impl Table {
    /// Verifies all checksums, the order of the cells, the block index, the properties and the
    /// filter. Returns the number of cells.
    ///
    /// # Errors
    ///
    /// The first corruption found.
    pub(crate) fn verify(&self) -> Result<u64> {
        self.touch(0..self.bytes().len())?;
        let id = decode_header(self.bytes(), self.path())?;
        let parts =
            Parts::decode(self.bytes(), id).map_err(|corruption| self.corrupt(corruption))?;
        let mut seen = Seen::default();
        for number in 0..parts.index.count() {
            self.verify_block(&parts, number, &mut seen)?;
        }
        let meta = self.meta();
        let is_consistent = seen.cells == meta.cells
            && seen.tombstones == meta.tombstones
            && seen.smallest == meta.smallest
            && seen.key == meta.largest
            && seen.index_min == Some(meta.index_min)
            && seen.index_max == Some(meta.index_max)
            && crc32fast::hash(self.bytes()) == meta.checksum
            && parts.matches(meta);
        if !is_consistent {
            let offset = parts.footer.properties.offset;
            let found = format!("{:?} and {seen:?}", parts.meta);
            return Err(self.corrupt(Corruption::new(offset, format!("{meta:?}"), found)));
        }
        self.check_digest()?;
        Ok(seen.cells)
    }

    fn verify_block(&self, parts: &Parts, number: usize, seen: &mut Seen) -> Result<()> {
        let (extent, compression) = self.block_entry(number)?;
        let section = self.check_block(extent, compression)?;
        let decoded = section.decode().map_err(|corruption| self.corrupt(corruption))?;
        let malformed = |malformed| self.malformed(number, malformed);
        let block = Block::new(&decoded).map_err(malformed)?;
        let corruption = |expected: String| {
            let found = format!("a violation in block {number}");
            Err(self.corrupt(Corruption::new(extent.offset, expected, found)))
        };
        let entry = parts.index.entry(self.bytes(), number);
        let separator_before = match number.checked_sub(1) {
            Some(before) => parts.index.entry(self.bytes(), before).map(|entry| entry.separator),
            None => None,
        };
        let mut offset = 0;
        let mut key = Vec::new();
        while offset < block.cells_len() {
            let cell = block.cell_at(offset).map_err(malformed)?;
            cell.extend_key(&mut key).map_err(malformed)?;
            if seen.cells > 0 && compare((&seen.key, seen.index), (&key, cell.index)).is_ge() {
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
            let hash = filter::hash(&key);
            if parts.filter.is_some_and(|filter| !filter.may_contain(self.bytes(), hash)) {
                return corruption(format!("the filter to contain the key {}", key.escape_ascii()));
            }
            seen.add(&key, &cell);
            offset = cell.value.end;
        }
        match entry {
            Some(entry) if compare((&seen.key, seen.index), entry.separator).is_le() => Ok(()),
            _ => corruption("a last cell at or before the separator".into()),
        }
    }
}

impl Seen {
    fn add(&mut self, key: &[u8], cell: &EncodedCell<'_>) {
        if self.cells == 0 {
            self.smallest = key.to_vec();
        }
        self.cells += 1;
        self.tombstones += u64::from(cell.kind == CellKind::Delete);
        self.index_min = Some(self.index_min.map_or(cell.index, |min| min.min(cell.index)));
        self.index_max = Some(self.index_max.map_or(cell.index, |max| max.max(cell.index)));
        self.key.clear();
        self.key.extend_from_slice(key);
        self.index = cell.index;
    }
}
