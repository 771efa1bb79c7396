//! Data blocks: sorted cells with prefix-compressed keys.
//!
//! The layout follows RocksDB's. A *cell* is one version of a key, and its `index` is the log index
//! that wrote it. A *position* is a key and an index. Cells sort by key, and then newest first.
//!
//! ```text
//! cell:   | kind | shared | suffix length | value length | index | suffix | value |
//!           u8     varint   varint          varint         varint
//! block:  | cell | cell | ... | abbreviations | restart offsets | lead | count of restarts |
//!                                u32             u32               u32    u32
//! ```
//!
//! A varint stores seven bits per byte, least significant first, and the top bit marks a
//! continuation. A cell's key is the first `shared` bytes of the previous key followed by `suffix`.
//! A cell at a restart point shares nothing, so a reader finds the restart point by binary search
//! and then scans. Elsewhere `shared` is always the longest common prefix, which lets
//! [`Block::seek`] compare keys without reconstructing them.
//!
//! All keys in a block share their first `lead` bytes. The *abbreviation* of a restart point is the
//! next four bytes of its key, as a number, like an abbreviated key in PostgreSQL. The binary
//! search reads the contiguous abbreviations instead of the scattered cells, because cache misses
//! dominate the cost of a lookup.
//!
//! Every length is bounds-checked before use. Blocks are checksummed, so a malformed one indicates
//! a writer bug or faulty memory, but it still causes an error and never a panic.

use std::cmp::Ordering;
use std::ops::Range;

use super::partition_point;
use crate::Index;
use crate::types::bytes::prefetch;
use crate::types::key::{Cell, CellKind, SHORT_KEY_LEN_MAX, common_prefix_len, compare, padded};

/// The usual number of cells between restart points. A smaller interval shortens scans, and costs
/// eight bytes plus an uncompressed key per restart point. Readers do not depend on it.
const RESTART_INTERVAL: usize = 4;

/// A search prefetches the cells between two restart points if they have at most this many bytes.
const PREFETCHED_LEN_MAX: usize = 1024;

/// The length of each number in the arrays and the tail.
const NUMBER_LEN: usize = size_of::<u32>();

/// The length of a restart point's abbreviation and offset.
const RESTART_LEN: usize = 2 * NUMBER_LEN;

/// The length of the lead and count fields.
const TAIL_LEN: usize = 2 * NUMBER_LEN;

/// The maximum length of a 64-bit varint.
const VARINT_LEN_MAX: usize = 10;

/// The maximum length of a cell before its suffix.
const CELL_HEADER_LEN_MAX: usize = 1 + 4 * VARINT_LEN_MAX;

/// Describes why a block could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::table) struct Malformed {
    /// The offset in the uncompressed block.
    pub(in crate::table) offset: usize,
    /// The structure that was expected there.
    pub(in crate::table) expected: &'static str,
}

/// Builds one block at a time.
#[derive(Debug, Default)]
pub(in crate::table) struct BlockBuilder {
    bytes: Vec<u8>,
    restarts: Vec<u32>,
    /// The number of cells since the last restart point.
    since_restart: usize,
    /// The key of the block's first cell.
    first_key: Vec<u8>,
    /// The key of the last cell added, which may be in the previous block.
    last_key: Vec<u8>,
    last_index: Index,
}

impl BlockBuilder {
    /// Returns whether no cell was added since the last [`finish`](BlockBuilder::finish).
    pub(in crate::table) fn is_empty(&self) -> bool {
        self.restarts.is_empty()
    }

    /// Returns the position of the last cell added, which may be in the previous block.
    pub(in crate::table) fn last(&self) -> (&[u8], Index) {
        (&self.last_key, self.last_index)
    }

    /// Returns the current length of the block.
    pub(in crate::table) fn len(&self) -> usize {
        self.bytes.len() + self.restarts.len() * RESTART_LEN + TAIL_LEN
    }

    /// Returns an upper bound on the block's length after adding `cell`.
    pub(in crate::table) fn len_with(&self, cell: &Cell<'_>) -> usize {
        self.len() + RESTART_LEN + CELL_HEADER_LEN_MAX + cell.key.len() + cell.value.len()
    }

    /// Adds a cell, which must sort after the previous one. `common` is the length of the longest
    /// prefix that their keys share.
    pub(in crate::table) fn add(&mut self, cell: &Cell<'_>, common: usize) {
        debug_assert_eq!(common, common_prefix_len(&self.last_key, cell.key));
        if self.is_empty() {
            self.first_key.clear();
            self.first_key.extend_from_slice(cell.key);
        }

        let shared = if self.is_restart_due(common) {
            let offset = u32::try_from(self.bytes.len()).expect("a block is under 4 GiB");
            self.restarts.push(offset);
            self.since_restart = 0;
            0
        } else {
            common
        };
        self.since_restart += 1;

        let suffix = &cell.key[shared..];
        self.bytes.push(cell.kind as u8);
        for len in [shared, suffix.len(), cell.value.len()] {
            push_varint(&mut self.bytes, len as u64);
        }
        push_varint(&mut self.bytes, cell.index.0);
        self.bytes.extend_from_slice(suffix);
        self.bytes.extend_from_slice(cell.value);

        self.last_key.truncate(shared);
        self.last_key.extend_from_slice(suffix);
        self.last_index = cell.index;
    }

    /// Returns whether the next cell, which shares `common` bytes with the last key, is a restart
    /// point.
    fn is_restart_due(&self, common: usize) -> bool {
        let Some(&restart) = self.restarts.last() else { return true };

        // A long prefix is repeated only after as many other bytes, so its copies take at most half
        // of the block. The longer scan then costs about as much as handling the key does anyway.
        let len_since_restart = self.bytes.len() - restart as usize;
        self.since_restart >= RESTART_INTERVAL
            && (common <= SHORT_KEY_LEN_MAX || len_since_restart >= 2 * common)
    }

    /// Finishes the block and swaps it into `into`, whose buffer is reused for the next block.
    pub(in crate::table) fn finish(&mut self, into: &mut Vec<u8>) {
        let lead = common_prefix_len(&self.first_key, &self.last_key);
        for restart in &self.restarts {
            let offset = usize::try_from(*restart).expect("an offset in memory");
            let cell = decode_cell(&self.bytes, offset).expect("a cell that was just encoded");
            let abbreviation = abbreviation(cell.suffix, lead);
            self.bytes.extend_from_slice(&abbreviation.to_le_bytes());
        }
        for restart in &self.restarts {
            self.bytes.extend_from_slice(&restart.to_le_bytes());
        }
        for number in [lead, self.restarts.len()] {
            let number = u32::try_from(number).expect("less than a block's length");
            self.bytes.extend_from_slice(&number.to_le_bytes());
        }
        into.clear();
        std::mem::swap(into, &mut self.bytes);
        self.restarts.clear();
    }
}

/// A cell as it is stored in a block.
#[derive(Clone, Debug)]
pub(in crate::table) struct EncodedCell<'a> {
    /// The length of the prefix that it shares with the previous key.
    pub(in crate::table) shared: usize,
    /// The rest of its key.
    pub(in crate::table) suffix: &'a [u8],
    pub(in crate::table) index: Index,
    pub(in crate::table) kind: CellKind,
    /// The range of its value in the block. The next cell starts at its end.
    pub(in crate::table) value: Range<usize>,
}

impl EncodedCell<'_> {
    /// Returns whether this cell, which [`Block::seek`] found for `key`, has exactly that key.
    pub(in crate::table) fn is_of(&self, key: &[u8]) -> bool {
        key.get(self.shared..) == Some(self.suffix)
    }
}

/// A block being read.
#[derive(Clone, Copy, Debug)]
pub(in crate::table) struct Block<'a> {
    cells: &'a [u8],
    abbreviations: &'a [[u8; NUMBER_LEN]],
    /// Invariant: there are as many restart points as abbreviations, and at least one.
    restarts: &'a [[u8; NUMBER_LEN]],
    /// The length of the prefix that all keys share.
    lead: usize,
}

impl<'a> Block<'a> {
    /// Parses the tail of an uncompressed block.
    ///
    /// # Errors
    ///
    /// If the tail is malformed.
    #[inline(always)]
    pub(in crate::table) fn new(bytes: &'a [u8]) -> Result<Self, Malformed> {
        Self::split(bytes)
            .ok_or(Malformed { offset: bytes.len(), expected: "an array of restarts" })
    }

    #[inline(always)]
    fn split(bytes: &'a [u8]) -> Option<Self> {
        let (rest, count) = bytes.split_last_chunk()?;
        let (rest, lead) = rest.split_last_chunk()?;
        let count = usize::try_from(u32::from_le_bytes(*count)).ok()?;
        let lead = usize::try_from(u32::from_le_bytes(*lead)).ok()?;
        let cells_len = rest.len().checked_sub(count.checked_mul(RESTART_LEN)?)?;
        let (cells, numbers) = rest.split_at(cells_len);
        let (abbreviations, restarts) = numbers.as_chunks().0.split_at(count);
        (count > 0 && !cells.is_empty()).then_some(Self { cells, abbreviations, restarts, lead })
    }

    /// Returns the offset at which the cells end.
    pub(in crate::table) fn cells_len(&self) -> usize {
        self.cells.len()
    }

    /// Decodes the cell at `offset`.
    #[inline(always)]
    pub(in crate::table) fn cell_at(&self, offset: usize) -> Result<EncodedCell<'a>, Malformed> {
        decode_cell(self.cells, offset).ok_or(Malformed { offset, expected: "a cell" })
    }

    /// Decodes the cell at `offset`, and turns `key` from the previous key into this cell's key.
    #[inline(always)]
    pub(in crate::table) fn step(
        &self,
        offset: usize,
        key: &mut Vec<u8>,
    ) -> Result<EncodedCell<'a>, Malformed> {
        step(self.cells, offset, key)
    }

    #[inline]
    fn restart_offset(&self, restart: usize) -> usize {
        // An offset that does not fit `usize` fails the bounds check like any other.
        usize::try_from(u32::from_le_bytes(self.restarts[restart])).unwrap_or(usize::MAX)
    }

    /// Returns the offset at which the cells of a restart point end.
    #[inline]
    fn interval_end(&self, restart: usize) -> usize {
        match self.restarts.get(restart + 1) {
            Some(_) => self.restart_offset(restart + 1),
            None => self.cells.len(),
        }
    }

    #[inline(always)]
    fn restart_cell(&self, restart: usize) -> Result<EncodedCell<'a>, Malformed> {
        let offset = self.restart_offset(restart);
        match decode_cell(self.cells, offset) {
            Some(cell) if cell.shared == 0 => Ok(cell),
            _ => Err(Malformed { offset, expected: "a cell with its whole key" }),
        }
    }

    /// Returns the last cell that starts before `end` with its offset, and stores its key in `key`.
    #[inline(always)]
    pub(in crate::table) fn last_before(
        &self,
        end: usize,
        key: &mut Vec<u8>,
    ) -> Result<(usize, EncodedCell<'a>), Malformed> {
        let after = self.restarts.partition_point(|restart| {
            usize::try_from(u32::from_le_bytes(*restart)).is_ok_and(|start| start < end)
        });
        let mut offset = after.checked_sub(1).map_or(0, |restart| self.restart_offset(restart));

        key.clear();
        loop {
            let cell = step(self.cells, offset, key)?;
            if cell.value.end >= end {
                return Ok((offset, cell));
            }
            offset = cell.value.end;
        }
    }

    /// Returns the first cell at or after the position (`key`, `index`) with its offset, or `None`
    /// if all cells are before it. The cell's key is the first `shared` bytes of `key` plus its
    /// suffix.
    ///
    /// The scan tracks `matched`, the common prefix of the previous key and `key`. The previous key
    /// is smaller than `key`, so a cell that shares more than `matched` bytes with it is also
    /// smaller, and one that shares fewer is larger. Bytes are compared only when the two lengths
    /// are equal.
    pub(in crate::table) fn seek(
        &self,
        key: &[u8],
        index: Index,
    ) -> Result<Option<(usize, EncodedCell<'a>)>, Malformed> {
        let Some((restart, first)) = self.last_restart_before(key, index)? else {
            return Ok(Some((0, self.restart_cell(0)?)));
        };

        let mut matched = common_prefix_len(first.suffix, key);
        let mut offset = first.value.end;
        let end = self.interval_end(restart);

        while offset < end {
            let cell = self.cell_at(offset)?;
            match cell.shared.cmp(&matched) {
                Ordering::Greater => {}
                Ordering::Less => return Ok(Some((offset, cell))),
                Ordering::Equal => {
                    let rest = &key[matched..];
                    if compare((cell.suffix, cell.index), (rest, index)) != Ordering::Less {
                        return Ok(Some((offset, cell)));
                    }
                    matched += common_prefix_len(cell.suffix, rest);
                }
            }
            offset = cell.value.end;
        }

        if end < self.cells.len() {
            return Ok(Some((end, self.restart_cell(restart + 1)?)));
        }
        Ok(None)
    }

    /// Returns the last restart point strictly before the position, and its cell.
    fn last_restart_before(
        &self,
        key: &[u8],
        index: Index,
    ) -> Result<Option<(usize, EncodedCell<'a>)>, Malformed> {
        let wanted = abbreviation(key, self.lead);
        let number = |abbreviation: &[u8; NUMBER_LEN]| u32::from_le_bytes(*abbreviation);
        let first =
            self.abbreviations.partition_point(|abbreviation| number(abbreviation) < wanted);

        // The abbreviations usually decide. Keys are compared only where the abbreviations are
        // equal.
        let equal = self.abbreviations[first..]
            .iter()
            .take_while(|abbreviation| number(abbreviation) == wanted)
            .count();
        let low = partition_point(first..first + equal, |restart| {
            let cell = self.restart_cell(restart)?;
            Ok(compare((cell.suffix, cell.index), (key, index)).is_lt())
        })?;

        let restart = low.saturating_sub(1);
        let interval = self.cells.get(self.restart_offset(restart)..self.interval_end(restart));
        prefetch(interval.filter(|cells| cells.len() <= PREFETCHED_LEN_MAX).unwrap_or_default());
        let cell = self.restart_cell(restart)?;
        // The search above is valid only if the key has the block's common prefix. Check that with
        // the cell found, which the scan needs next anyway.
        let lead = cell.suffix.get(..self.lead).ok_or(Malformed {
            offset: cell.value.start,
            expected: "a key with the block's common prefix",
        })?;

        match key[..key.len().min(lead.len())].cmp(lead) {
            Ordering::Less => Ok(None),
            Ordering::Equal => Ok((low > 0).then_some((restart, cell))),
            Ordering::Greater => {
                let last = self.restarts.len() - 1;
                Ok(Some((last, self.restart_cell(last)?)))
            }
        }
    }
}

/// Like [`Block::step`], for the `cells` of a block whose tail was parsed before.
#[inline(always)]
pub(in crate::table) fn step<'a>(
    cells: &'a [u8],
    offset: usize,
    key: &mut Vec<u8>,
) -> Result<EncodedCell<'a>, Malformed> {
    let cell = decode_cell(cells, offset).ok_or(Malformed { offset, expected: "a cell" })?;
    if cell.shared > key.len() {
        let offset = cell.value.start;
        return Err(Malformed { offset, expected: "a shared prefix within the previous key" });
    }
    key.truncate(cell.shared);
    key.extend_from_slice(cell.suffix);
    Ok(cell)
}

/// Decodes the cell at `offset`, or returns `None` if it is malformed or truncated.
#[inline(always)]
fn decode_cell(bytes: &[u8], offset: usize) -> Option<EncodedCell<'_>> {
    let kind = match bytes.get(offset)? {
        1 => CellKind::Put,
        2 => CellKind::Delete,
        3 => CellKind::Pointer,
        _ => return None,
    };
    let mut at = offset + 1;
    let shared = usize::try_from(read_varint(bytes, &mut at)?).ok()?;
    let suffix_len = usize::try_from(read_varint(bytes, &mut at)?).ok()?;
    let value_len = usize::try_from(read_varint(bytes, &mut at)?).ok()?;
    let index = Index(read_varint(bytes, &mut at)?);
    let value_start = at.checked_add(suffix_len)?;
    let value_end = value_start.checked_add(value_len)?;
    if value_end > bytes.len() {
        return None;
    }
    let suffix = bytes.get(at..value_start)?;
    Some(EncodedCell { shared, suffix, index, kind, value: value_start..value_end })
}

/// Returns four bytes of `key` after `lead`, as a number with the same order.
fn abbreviation(key: &[u8], lead: usize) -> u32 {
    u32::from_le_bytes(padded(key, lead)).swap_bytes()
}

pub(in crate::table) fn push_varint(bytes: &mut Vec<u8>, mut number: u64) {
    loop {
        let low = number.to_le_bytes()[0] & 0x7f;
        number >>= 7;
        if number == 0 {
            bytes.push(low);
            return;
        }
        bytes.push(low | 0x80);
    }
}

#[inline(always)]
pub(in crate::table) fn read_varint(bytes: &[u8], at: &mut usize) -> Option<u64> {
    let first = *bytes.get(*at)?;
    *at += 1;
    if first < 0x80 {
        return Some(u64::from(first));
    }
    let mut number = u64::from(first & 0x7f);
    for position in 1..VARINT_LEN_MAX {
        let shift = 7 * position;
        let byte = *bytes.get(*at)?;
        *at += 1;
        let low = u64::from(byte & 0x7f);
        number |= low << shift;
        if byte < 0x80 {
            // The tenth byte may hold only one bit.
            return (number >> shift == low).then_some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_round_trip() {
        for number in [0, 1, 127, 128, 16_383, 16_384, u64::from(u32::MAX), u64::MAX] {
            let mut bytes = Vec::new();
            push_varint(&mut bytes, number);
            let mut at = 0;
            assert_eq!(read_varint(&bytes, &mut at), Some(number));
            assert_eq!(at, bytes.len());
            assert_eq!(read_varint(&bytes[..bytes.len() - 1], &mut 0), None);
        }
        assert_eq!(read_varint(&[0xff; 11], &mut 0), None, "an unterminated varint");
        let mut too_large = [0xff; 10];
        too_large[9] = 2;
        assert_eq!(read_varint(&too_large, &mut 0), None, "a varint of 65 bits");
    }

    #[test]
    fn seek_agrees_with_a_plain_search() {
        let keys: [&[u8]; 9] =
            [b"", b"a", b"aa", b"aab", b"aabbbbbbbbbb", b"aabbbbbbbbbc", b"ab", b"b", b"ba"];
        let mut places = Vec::new();
        for key in keys {
            places.extend([9, 5, 2].map(|index| (key, Index(index))));
        }
        let mut builder = BlockBuilder::default();
        for &(key, index) in &places {
            let common = common_prefix_len(builder.last().0, key);
            builder.add(&Cell { key, index, kind: CellKind::Put, value: key }, common);
        }
        let mut bytes = Vec::new();
        builder.finish(&mut bytes);
        let block = Block::new(&bytes).unwrap();
        let probes: [&[u8]; 8] = [b"aaa", b"aabbbbbbbb", b"aac", b"b\0", b"c", b"0", b"a\0", b"bb"];
        for wanted in keys.iter().chain(&probes) {
            for index in (0..11).map(Index) {
                let expected =
                    places.iter().find(|place| compare(**place, (wanted, index)).is_ge());
                let found = block.seek(wanted, index).unwrap().map(|(_, cell)| {
                    let mut key = wanted[..cell.shared].to_vec();
                    key.extend_from_slice(cell.suffix);
                    assert_eq!(cell.is_of(wanted), key == *wanted);
                    (key, cell.index)
                });
                assert_eq!(found, expected.map(|(key, index)| (key.to_vec(), *index)));
            }
        }
    }
}
