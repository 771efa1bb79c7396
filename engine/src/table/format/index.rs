//! The block index, which maps a position to the block that may hold it.
//!
//! A *position* is a key and a log index, by which the versions of keys (*cells*) are sorted.
//! `separator index` is such a log index.
//!
//! ```text
//! section: | group | group | ... |
//! group:   | entry | entry | ... | separator keys, one after the other |
//! entry:   0              8                 16        24           28            29   32
//!          +--------------+-----------------+---------+------------+-------------+----+
//!          | block offset | separator index | key end | stored len | compression | 0  |
//!          +--------------+-----------------+---------+------------+-------------+----+
//! ```
//!
//! A block's *separator* is a position at or after its last cell and before the first cell of the
//! next block, with the shortest possible key. It includes an index because the versions of one key
//! can span several blocks. `key end` is the total length of the separator keys up to this one.
//!
//! A group has [`GROUP_LEN`] entries, so one short read is enough to search a part of the index.
//! Before format version 5, the whole section is one group.

use std::convert::Infallible;
use std::ops::Range;

use super::corruption::Corruption;
use super::partition_point;
use super::trailer::{Compression, Extent};
use crate::Index;
use crate::types::bytes::Bytes;
use crate::types::key::{common_prefix_len, compare};

/// The length of an entry.
pub(in crate::table) const ENTRY_LEN: usize = 32;

/// The number of entries in each group but the last.
pub(in crate::table) const GROUP_LEN: usize = 64;

const OFFSET_AT: usize = 0;
const SEPARATOR_INDEX_AT: usize = 8;
const KEY_END_AT: usize = 16;
const STORED_LEN_AT: usize = 24;
const COMPRESSION_AT: usize = 28;
const RESERVED_AT: usize = 29;

/// Where and how one block is stored.
#[derive(Clone, Copy, Debug)]
pub(in crate::table) struct BlockEntry {
    /// The location of the block.
    pub(in crate::table) extent: Extent,
    /// The compression of the block.
    pub(in crate::table) compression: Compression,
}

impl BlockEntry {
    /// Decodes one of consecutive `entries`, unless it is malformed.
    pub(in crate::table) fn decode(entries: &[u8], number: usize) -> Option<Self> {
        let entry = &entries[number * ENTRY_LEN..][..ENTRY_LEN];
        let len = Bytes(entry).u32(STORED_LEN_AT).into();
        let extent = Extent { offset: Bytes(entry).u64(OFFSET_AT), len };
        let compression = Compression::of_code(entry[COMPRESSION_AT])?;
        (entry[RESERVED_AT..] == [0; 3]).then_some(Self { extent, compression })
    }
}

/// Builds the block index of a table being written.
#[derive(Debug, Default)]
pub(in crate::table) struct IndexBuilder {
    entries: Vec<u8>,
    keys: Vec<u8>,
}

impl IndexBuilder {
    /// Adds a block whose last cell is at `last`. `next` is the first key of the next block.
    pub(in crate::table) fn add(
        &mut self,
        extent: Extent,
        compression: Compression,
        last: (&[u8], Index),
        next: Option<&[u8]>,
    ) {
        let separator = next.map_or(last, |next| separator(last, next));
        self.keys.extend_from_slice(separator.0);
        let key_end = self.keys.len() as u64;
        let stored_len = u32::try_from(extent.len).expect("a block is under 4 GiB");
        self.entries.extend_from_slice(&extent.offset.to_le_bytes());
        self.entries.extend_from_slice(&separator.1.0.to_le_bytes());
        self.entries.extend_from_slice(&key_end.to_le_bytes());
        self.entries.extend_from_slice(&stored_len.to_le_bytes());
        self.entries.push(compression as u8);
        self.entries.extend_from_slice(&[0; ENTRY_LEN - RESERVED_AT]);
    }

    /// Returns the number of blocks.
    pub(in crate::table) fn count(&self) -> usize {
        self.entries.len() / ENTRY_LEN
    }

    /// Returns the length of the section.
    pub(in crate::table) fn len(&self) -> usize {
        self.entries.len() + self.keys.len()
    }

    /// Returns the total length of the separator keys.
    pub(in crate::table) fn keys_len(&self) -> usize {
        self.keys.len()
    }

    /// Encodes the section.
    pub(in crate::table) fn encode(self) -> Vec<u8> {
        let mut section = Vec::with_capacity(self.len());
        let mut keys_start = 0;
        for entries in self.entries.chunks(GROUP_LEN * ENTRY_LEN) {
            let keys_end = last_key_end(entries) as usize;
            section.extend_from_slice(entries);
            section.extend_from_slice(&self.keys[keys_start..keys_end]);
            keys_start = keys_end;
        }
        section
    }
}

/// Returns the shortest position at or after `last` and before every version of `next`.
pub(in crate::table) fn separator<'a>(
    last: (&'a [u8], Index),
    next: &'a [u8],
) -> (&'a [u8], Index) {
    if last.0 == next {
        return last;
    }
    let shared = common_prefix_len(last.0, next);
    // The common prefix plus one byte of `next` sorts after `last`, and before `next` unless it is
    // all of `next`. Index 0 sorts after all versions of a key.
    match next.get(..=shared) {
        Some(short) if short.len() < next.len() && short.len() < last.0.len() => (short, Index(0)),
        _ => (last.0, Index(0)),
    }
}

/// A whole, validated block index.
#[derive(Debug)]
pub(in crate::table) struct BlockIndex {
    /// All entries, and then all keys.
    bytes: Vec<u8>,
    count: usize,
    lead: usize,
    is_grouped: bool,
}

impl BlockIndex {
    /// Validates a section of `count` entries whose checksum has been verified. All keys must start
    /// with `lead`, and the blocks must exactly fill the range `blocks`.
    ///
    /// # Errors
    ///
    /// If the section is malformed.
    pub(in crate::table) fn decode(
        section: &[u8],
        extent: Extent,
        count: u64,
        has_groups: bool,
        lead: &[u8],
        blocks: Range<u64>,
    ) -> Result<Self, Corruption> {
        let corruption =
            |expected: &'static str| Corruption::new(extent.offset, expected, "something else");
        let count = check_count(extent, count)?;
        let bytes = if has_groups { ungroup(section, count, 0) } else { Some(section.to_vec()) };
        let bytes = bytes.ok_or_else(|| corruption("groups that fill the block index"))?;
        let is_grouped = has_groups || count <= GROUP_LEN;
        let index = Self { bytes, count, lead: lead.len(), is_grouped };

        let all = index.entries();
        let mut block_offset = blocks.start;
        for number in 0..count {
            let entry = BlockEntry::decode(all.entries, number).zip(all.key(number));
            let (entry, key) = entry.ok_or_else(|| corruption("an entry of the block index"))?;
            let end = entry.extent.end().filter(|_| entry.extent.offset == block_offset);
            block_offset = end.ok_or_else(|| corruption("a block adjacent to the previous one"))?;
            // Searches skip the common prefix, so it must be checked here.
            if !key.starts_with(lead) {
                return Err(corruption("a separator with the table's common prefix"));
            }
        }

        if block_offset != blocks.end {
            return Err(corruption("a last block that ends where the data blocks end"));
        }
        if last_key_end(all.entries) != all.keys.len() as u64 {
            return Err(corruption("separator keys that fill the section"));
        }
        Ok(index)
    }

    pub(in crate::table) fn entries(&self) -> Entries<'_> {
        let (entries, keys) = self.bytes.split_at(self.count * ENTRY_LEN);
        Entries::new(entries, keys, 0)
    }

    /// Returns the length of the prefix that all keys of the table share.
    pub(in crate::table) fn lead(&self) -> usize {
        self.lead
    }

    /// Returns whether no group in the file has more than [`GROUP_LEN`] entries.
    pub(in crate::table) fn is_grouped(&self) -> bool {
        self.is_grouped
    }
}

/// Consecutive entries of a validated index with their keys. They are numbered from 0.
#[derive(Clone, Copy, Debug)]
pub(in crate::table) struct Entries<'a> {
    entries: &'a [u8],
    keys: &'a [u8],
    /// The total length of the keys of earlier entries.
    keys_before: u64,
}

impl<'a> Entries<'a> {
    pub(in crate::table) fn new(entries: &'a [u8], keys: &'a [u8], keys_before: u64) -> Self {
        Self { entries, keys, keys_before }
    }

    pub(in crate::table) fn count(&self) -> usize {
        self.entries.len() / ENTRY_LEN
    }

    pub(in crate::table) fn block(&self, number: usize) -> BlockEntry {
        BlockEntry::decode(self.entries, number).expect("every entry was validated")
    }

    pub(in crate::table) fn separator(&self, number: usize) -> (&'a [u8], Index) {
        let index = Bytes(self.entries).u64(number * ENTRY_LEN + SEPARATOR_INDEX_AT);
        (self.key(number).expect("every entry was validated"), Index(index))
    }

    pub(in crate::table) fn key_end(&self, number: usize) -> u64 {
        Bytes(self.entries).u64(number * ENTRY_LEN + KEY_END_AT)
    }

    /// Returns the number of separators before a position.
    pub(in crate::table) fn count_before(&self, key: &[u8], index: Index) -> usize {
        let is_before = |number| Ok(compare(self.separator(number), (key, index)).is_lt());
        let Ok(count) = partition_point::<Infallible>(0..self.count(), is_before);
        count
    }

    fn key(&self, number: usize) -> Option<&'a [u8]> {
        let end = |number| usize::try_from(self.key_end(number) - self.keys_before).ok();
        self.keys.get(number.checked_sub(1).map_or(Some(0), end)?..end(number)?)
    }
}

/// Returns the footer's `count` of blocks, if the index at `extent` can have that many entries.
pub(in crate::table) fn check_count(extent: Extent, count: u64) -> Result<usize, Corruption> {
    let fits = (1..=extent.len / ENTRY_LEN as u64).contains(&count);
    let corruption = || Corruption::new(extent.offset, "as many entries as blocks", "fewer");
    usize::try_from(count).ok().filter(|_| fits).ok_or_else(corruption)
}

/// Joins consecutive `groups` of `count` entries in total into one, unless they are malformed.
///
/// The result has all entries first, and then all keys. `keys_before` is the total length of the
/// keys in earlier groups.
pub(in crate::table) fn ungroup(
    mut groups: &[u8],
    count: usize,
    mut keys_before: u64,
) -> Option<Vec<u8>> {
    let mut joined = Vec::with_capacity(groups.len());
    joined.resize(count * ENTRY_LEN, 0);

    for first in (0..count).step_by(GROUP_LEN) {
        let entries = groups.split_off(..GROUP_LEN.min(count - first) * ENTRY_LEN)?;
        joined[first * ENTRY_LEN..][..entries.len()].copy_from_slice(entries);

        let keys_len = last_key_end(entries).checked_sub(keys_before)?;
        joined.extend_from_slice(groups.split_off(..usize::try_from(keys_len).ok()?)?);
        keys_before += keys_len;
    }
    groups.is_empty().then_some(joined)
}

fn last_key_end(entries: &[u8]) -> u64 {
    Bytes(entries).u64(entries.len() - ENTRY_LEN + KEY_END_AT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn separator_sorts_between_its_blocks() {
        let keys: [&[u8]; 8] = [b"", b"a", b"ab", b"abc", b"abcdef", b"abd", b"abdx", b"c"];
        for (at, &last) in keys.iter().enumerate() {
            for &next in &keys[at..] {
                let found = separator((last, Index(4)), next);
                assert!(compare(found, (last, Index(4))).is_ge());
                if next == last {
                    assert!(compare(found, (next, Index(3))).is_lt());
                } else {
                    assert!(compare(found, (next, Index::NEWEST)).is_lt());
                }
                assert!(found.0.len() <= last.len());
            }
        }
        assert_eq!(separator((b"abcdef", Index(4)), b"abdx"), (&b"abd"[..], Index(0)));
    }

    /// Regression, found by fuzzing: lookups missed keys in such a table, yet it passed
    /// verification.
    #[test]
    fn separator_must_have_the_common_prefix() {
        for (separator, is_valid) in [(b"abz", true), (b"b\0\0", false)] {
            let mut index = IndexBuilder::default();
            let block = Extent { offset: 32, len: 100 };
            index.add(block, Compression::None, (separator, Index(1)), None);
            let section = index.encode();
            let extent = Extent { offset: 132, len: section.len().try_into().unwrap() };
            let decoded =
                BlockIndex::decode(&section, extent, 1, true, b"ab", 32..block.end().unwrap());
            assert_eq!(decoded.is_ok(), is_valid);
        }
    }
}
