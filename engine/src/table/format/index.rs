//! The block index, which maps a position to the block that may hold it.
//!
//! ```text
//! section: | entry | entry | ... | separator keys, one after the other |
//! entry:   0              8                 16        24           28            29   32
//!          +--------------+-----------------+---------+------------+-------------+----+
//!          | block offset | separator index | key end | stored len | compression | 0  |
//!          +--------------+-----------------+---------+------------+-------------+----+
//! ```
//!
//! A block's *separator* is a position at or after its last cell and before the first cell of the
//! next block, with the shortest possible key. It includes an index because the versions of one key
//! can span several blocks. `key end` is relative to the first separator key.
//!
//! Only a *head* per block is always in memory: the eight bytes of its separator that follow the
//! prefix common to all keys. Most searches need only the heads.

use std::ops::Range;
use std::sync::Arc;

use super::corruption::Corruption;
use super::trailer::{Compression, Extent};
use crate::Index;
use crate::types::bytes::Bytes;
use crate::types::key::{common_prefix_len, padded};

/// The length of an entry.
pub(in crate::table) const ENTRY_LEN: usize = 32;

const OFFSET_AT: usize = 0;
const SEPARATOR_INDEX_AT: usize = 8;
const KEY_END_AT: usize = 16;
const STORED_LEN_AT: usize = 24;
const COMPRESSION_AT: usize = 28;
const RESERVED_AT: usize = 29;

/// The index entry of one block.
#[derive(Clone, Debug)]
pub(in crate::table) struct BlockEntry {
    /// The location of the block.
    pub(in crate::table) extent: Extent,
    /// The compression of the block.
    pub(in crate::table) compression: Compression,
    /// The range of the file that holds the key of its separator.
    pub(in crate::table) separator_key: Range<usize>,
    /// The index of its separator.
    pub(in crate::table) separator_index: Index,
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

    /// Encodes the section.
    pub(in crate::table) fn encode(mut self) -> Vec<u8> {
        self.entries.append(&mut self.keys);
        self.entries
    }
}

/// Returns the shortest position at or after `last` and before every version of `next`.
fn separator<'a>(last: (&'a [u8], Index), next: &'a [u8]) -> (&'a [u8], Index) {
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

/// The block index of an open table.
#[derive(Clone, Debug)]
pub(in crate::table) struct BlockIndex {
    /// The file offset of the section.
    start: usize,
    /// The length of the prefix that all keys of the table share.
    lead: usize,
    /// For each block, the next eight bytes of its separator, as a number with the same order.
    heads: Arc<[u64]>,
}

impl BlockIndex {
    /// Validates a section of `count` entries whose checksum has been verified, and extracts the
    /// heads. All keys must start with `lead`, and the blocks must exactly fill the range `blocks`.
    ///
    /// # Errors
    ///
    /// If the section is malformed.
    pub(in crate::table) fn decode(
        section: &[u8],
        extent: Extent,
        count: u64,
        lead: &[u8],
        blocks: Range<u64>,
    ) -> Result<Self, Corruption> {
        let corruption = |at: usize, expected: &'static str| {
            Corruption::new(extent.offset + at as u64, expected, "something else")
        };
        let keys_start = usize::try_from(count)
            .ok()
            .and_then(|count| count.checked_mul(ENTRY_LEN))
            .filter(|&start| start <= section.len() && start > 0)
            .ok_or_else(|| corruption(0, "as many entries as blocks"))?;

        let mut heads = Vec::with_capacity(keys_start / ENTRY_LEN);
        let mut block_offset = blocks.start;
        for number in 0..keys_start / ENTRY_LEN {
            let at = number * ENTRY_LEN;
            let malformed = || corruption(at, "an entry of the block index");
            let entry = decode_entry(&section[entry_range(0, number)], keys_start)
                .filter(|_| section[at + RESERVED_AT..at + ENTRY_LEN] == [0; 3])
                .ok_or_else(malformed)?;
            let separator = section.get(entry.separator_key).ok_or_else(malformed)?;
            let end = entry.extent.end().filter(|_| entry.extent.offset == block_offset);
            block_offset =
                end.ok_or_else(|| corruption(at, "a block adjacent to the previous one"))?;
            // Searches skip the common prefix, so it must be checked here.
            if !separator.starts_with(lead) {
                return Err(corruption(at, "a separator with the table's common prefix"));
            }
            heads.push(head(separator, lead.len()));
        }

        if block_offset != blocks.end {
            let expected = "a last block that ends where the data blocks end";
            return Err(corruption(keys_start - ENTRY_LEN, expected));
        }
        let keys_end = Bytes(section).u64(keys_start - ENTRY_LEN + KEY_END_AT);
        if usize::try_from(keys_end).ok() != Some(section.len() - keys_start) {
            return Err(corruption(keys_start, "separator keys that fill the section"));
        }

        let start = extent.range().expect("the section was read").start;
        Ok(Self { start, lead: lead.len(), heads: heads.into() })
    }

    /// Returns the number of blocks.
    pub(in crate::table) fn count(&self) -> usize {
        self.heads.len()
    }

    /// Returns the range of the file that [`entry`](Self::entry) needs for block `number`.
    pub(in crate::table) fn entry_range(&self, number: usize) -> Range<usize> {
        assert!(number < self.count(), "the block exists");
        entry_range(self.start, number)
    }

    /// Decodes an entry from the verified bytes of its [range](Self::entry_range).
    pub(in crate::table) fn entry(&self, bytes: &[u8]) -> BlockEntry {
        let keys_start = self.start + self.count() * ENTRY_LEN;
        decode_entry(bytes, keys_start).expect("every entry was validated")
    }

    /// Returns the separator of a block from the verified bytes of the whole `section`. It decodes
    /// much less than [`entry`](Self::entry).
    pub(in crate::table) fn separator<'a>(
        &self,
        section: &'a [u8],
        number: usize,
    ) -> (&'a [u8], Index) {
        let (entries, keys) = section.split_at(self.count() * ENTRY_LEN);
        let field = |number: usize, at: usize| Bytes(entries).u64(number * ENTRY_LEN + at);
        let key_end =
            |number| usize::try_from(field(number, KEY_END_AT)).expect("it was validated");

        let key_start = number.checked_sub(1).map_or(0, key_end);
        (&keys[key_start..key_end(number)], Index(field(number, SEPARATOR_INDEX_AT)))
    }

    /// Returns the blocks whose separators have the same head as `key`. Earlier separators are
    /// below `key`, and later ones above it. `key` must start with the prefix that all keys share.
    pub(in crate::table) fn candidates(&self, key: &[u8]) -> Range<usize> {
        let wanted = head(key, self.lead);
        let low = self.heads.partition_point(|&head| head < wanted);
        match self.heads.get(low) {
            Some(&head) if head == wanted => {
                low..low + self.heads[low..].partition_point(|&head| head == wanted)
            }
            _ => low..low,
        }
    }
}

/// Returns eight bytes of `key` after `lead`, as a number with the same order.
fn head(key: &[u8], lead: usize) -> u64 {
    u64::from_le_bytes(padded(key, lead)).swap_bytes()
}

/// Returns the range of an entry in a section at `start`. It includes the previous entry, whose key
/// ends where this one's begins.
fn entry_range(start: usize, number: usize) -> Range<usize> {
    start + number.saturating_sub(1) * ENTRY_LEN..start + (number + 1) * ENTRY_LEN
}

/// Decodes the bytes of an [`entry_range`]. The separator keys begin at `keys_start`.
fn decode_entry(bytes: &[u8], keys_start: usize) -> Option<BlockEntry> {
    let (previous, entry) = bytes.split_last_chunk::<ENTRY_LEN>()?;
    let key_end =
        |entry| usize::try_from(Bytes(entry).u64(KEY_END_AT)).ok()?.checked_add(keys_start);
    let key_start = if previous.is_empty() { keys_start } else { key_end(previous)? };

    let fields = Bytes(entry);
    Some(BlockEntry {
        extent: Extent { offset: fields.u64(OFFSET_AT), len: u64::from(fields.u32(STORED_LEN_AT)) },
        compression: Compression::of_code(entry[COMPRESSION_AT])?,
        separator_key: key_start..key_end(entry)?,
        separator_index: Index(fields.u64(SEPARATOR_INDEX_AT)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::key::compare;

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
                    assert!(compare(found, (next, Index(u64::MAX))).is_lt());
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
            let decoded = BlockIndex::decode(&section, extent, 1, b"ab", 32..block.end().unwrap());
            assert_eq!(decoded.is_ok(), is_valid);
        }
    }

    #[test]
    fn key_heads_sort_like_their_keys() {
        let keys: [&[u8]; 6] = [b"x", b"x\0\x01", b"xa", b"xabcdefgh", b"xabcdefgz", b"x\xff"];
        for pair in keys.windows(2) {
            assert!(head(pair[0], 1) <= head(pair[1], 1), "{pair:?}");
        }
    }
}
