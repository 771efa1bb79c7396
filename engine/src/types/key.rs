//! Cells and their sort order.
//!
//! A *cell* is one version of one key. Memtables and tables sort cells by full key ascending and
//! then by index descending, so the newest version of a key comes first. A *position* is a pair of
//! a full key and an index in that order.
//!
//! The *full key* is the number of the keyspace followed by the user's key. The *index* is the log
//! index of the entry that wrote the cell, and serves as RocksDB's sequence number does.

use std::ops::Bound;

use crate::{Direction, Index, KeyspaceId, Range, Value};

/// The length of the keyspace prefix of a full key, in bytes.
pub(crate) const KEYSPACE_LEN: usize = 4;

/// A key or prefix of more bytes than this is *long*. Copies of shorter ones are covered by the
/// fixed overheads that the memory budget allows for, while those of long ones must be avoided or
/// counted.
pub(crate) const SHORT_KEY_LEN_MAX: usize = 256;

/// Returns the bytes by which a key is longer than [`SHORT_KEY_LEN_MAX`].
pub(crate) fn excess_len(key: &[u8]) -> usize {
    key.len().saturating_sub(SHORT_KEY_LEN_MAX)
}

/// Builds a full key: the keyspace number followed by the user's key. The number is big-endian, so
/// each keyspace is one contiguous range.
pub(crate) fn full_key(keyspace: KeyspaceId, key: &[u8]) -> Vec<u8> {
    let mut full = Vec::with_capacity(KEYSPACE_LEN + key.len());
    write_full_key(&mut full, keyspace, key);
    full
}

/// Passes a [`full_key`] to `read`. A key of a usual length needs no allocation.
#[inline]
#[expect(clippy::big_endian_bytes, reason = "keys must sort by keyspace")]
pub(crate) fn with_full_key<T>(
    keyspace: KeyspaceId,
    key: &[u8],
    read: impl FnOnce(&[u8]) -> T,
) -> T {
    let mut short = [0; 128];
    let long;
    read(if let Some(full) = short.get_mut(..KEYSPACE_LEN + key.len()) {
        full[..KEYSPACE_LEN].copy_from_slice(&keyspace.0.to_be_bytes());
        full[KEYSPACE_LEN..].copy_from_slice(key);
        full
    } else {
        long = full_key(keyspace, key);
        &long
    })
}

/// Replaces the contents of `into` with a [`full_key`].
#[expect(clippy::big_endian_bytes, reason = "keys must sort by keyspace")]
pub(crate) fn write_full_key(into: &mut Vec<u8>, keyspace: KeyspaceId, key: &[u8]) {
    into.clear();
    into.reserve(KEYSPACE_LEN + key.len());
    into.extend_from_slice(&keyspace.0.to_be_bytes());
    into.extend_from_slice(key);
}

/// Returns the keyspace of a [`full_key`].
#[expect(clippy::big_endian_bytes, reason = "keys must sort by keyspace")]
pub(crate) fn keyspace_of(full_key: &[u8]) -> Option<KeyspaceId> {
    full_key.first_chunk().map(|id| KeyspaceId(u32::from_be_bytes(*id)))
}

/// The type of a cell. The numbers are part of the table format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CellKind {
    /// The key has this value.
    Put = 1,
    /// The key is deleted (a tombstone).
    Delete = 2,
    /// The value is stored in a value file. See [`crate::value`].
    Pointer = 3,
}

/// One version of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cell<'a> {
    /// The full key.
    pub key: &'a [u8],
    /// The index of the entry that wrote the cell.
    pub index: Index,
    /// The type of the cell.
    pub kind: CellKind,
    /// The value, which is empty for a tombstone.
    pub value: &'a [u8],
}

/// Compares two positions: by full key ascending, then by index *descending*.
#[inline]
pub(crate) fn compare(a: (&[u8], Index), b: (&[u8], Index)) -> std::cmp::Ordering {
    a.0.cmp(b.0).then(b.1.cmp(&a.1))
}

/// Returns the length of the common prefix of two keys.
pub(crate) fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    let (a_words, _) = a.as_chunks::<8>();
    let (b_words, _) = b.as_chunks::<8>();
    let equal = 8 * a_words.iter().zip(b_words).take_while(|(a, b)| a == b).count();
    equal + a[equal..].iter().zip(&b[equal..]).take_while(|(a, b)| a == b).count()
}

/// Returns the `N` bytes of `key` that follow its first `skipped`, padded with zeros.
#[inline]
pub(crate) fn padded<const N: usize>(key: &[u8], skipped: usize) -> [u8; N] {
    let rest = key.get(skipped..).unwrap_or_default();
    rest.first_chunk().copied().unwrap_or_else(|| {
        let mut padded = [0; N];
        padded[..rest.len()].copy_from_slice(rest);
        padded
    })
}

/// The result of a point lookup.
#[derive(Clone, Debug)]
pub(crate) struct Found {
    /// The index of the entry that wrote the cell.
    pub index: Index,
    /// Whether this is a value, a tombstone or a pointer.
    pub kind: CellKind,
    /// The value, which is empty for a tombstone.
    pub value: Value,
}

/// Returns the smallest key after `key`.
pub(crate) fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// A half-open range of full keys. It is empty if `start` is not below `end`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FullRange {
    /// The inclusive lower bound.
    pub start: Vec<u8>,
    /// The exclusive upper bound.
    pub end: Vec<u8>,
}

impl FullRange {
    /// Converts a range of user keys in `keyspace`.
    pub(crate) fn new(keyspace: KeyspaceId, range: &Range) -> Self {
        let start = match &range.start {
            Bound::Included(key) => full_key(keyspace, key),
            Bound::Excluded(key) => successor(&full_key(keyspace, key)),
            Bound::Unbounded => full_key(keyspace, b""),
        };
        let end = match &range.end {
            Bound::Included(key) => successor(&full_key(keyspace, key)),
            Bound::Excluded(key) => full_key(keyspace, key),
            // The last number is never assigned to a keyspace.
            Bound::Unbounded => full_key(KeyspaceId(keyspace.0.saturating_add(1)), b""),
        };
        Self { start, end }
    }

    /// Sets the range to the user keys of `keyspace` from `start` up to but excluding `end`.
    pub(crate) fn set(&mut self, keyspace: KeyspaceId, start: &[u8], end: Option<&[u8]>) {
        write_full_key(&mut self.start, keyspace, start);
        match end {
            Some(end) => write_full_key(&mut self.end, keyspace, end),
            None => write_full_key(&mut self.end, KeyspaceId(keyspace.0.saturating_add(1)), b""),
        }
    }

    /// Returns the range of all keys in all keyspaces.
    pub(crate) fn everything() -> Self {
        Self { start: full_key(KeyspaceId(0), b""), end: full_key(KeyspaceId(u32::MAX), b"") }
    }

    /// Returns whether `full_key` is in the range.
    pub(crate) fn contains(&self, full_key: &[u8]) -> bool {
        &self.start[..] <= full_key && full_key < &self.end[..]
    }

    /// Returns whether the range has a key in common with `smallest..=largest`.
    pub(crate) fn overlaps(&self, smallest: &[u8], largest: &[u8]) -> bool {
        self.start < self.end && &self.start[..] <= largest && smallest < &self.end[..]
    }

    /// Returns the first `len` bytes of the keys in the range, if they are the same in all. For
    /// example, both `abc..abz` and `ab..ac` have the two-byte prefix `ab`.
    pub(crate) fn common_prefix(&self, len: usize) -> Option<&[u8]> {
        let prefix = self.start.get(..len)?;
        // The end is exclusive, so it may also be the first key after all keys with the prefix.
        // That key is the prefix without its trailing 0xff bytes, with the last byte incremented.
        let last = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
        let ends_with_prefix =
            self.end.split_last() == Some((&(prefix[last] + 1), &prefix[..last]));
        (ends_with_prefix || self.end.starts_with(prefix)).then_some(prefix)
    }

    /// Shrinks the range to the keys that follow `key` in `direction`.
    pub(crate) fn advance_past(&mut self, key: &[u8], direction: Direction) {
        let bound = if direction == Direction::Forward { &mut self.start } else { &mut self.end };
        bound.clear();
        bound.extend_from_slice(key);
        if direction == Direction::Forward {
            bound.push(0);
        }
    }
}
