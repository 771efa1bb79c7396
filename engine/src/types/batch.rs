//! Write batches: puts, deletes and range deletions that take effect atomically, as one entry.
//!
//! ```text
//! 0     1          5            9              13
//! +-----+----------+------------+--------------+-----+-------+
//! | tag | keyspace | key length | value length | key | value |   repeated
//! +-----+----------+------------+--------------+-----+-------+
//! ```
//!
//! The tag is 1 for a put and 2 for a delete, whose value length is 0. Tag 3 deletes a range: the
//! key is its inclusive start, and the value is its exclusive end, or empty if it has none.

use std::ops::Bound;

use crate::types::bytes::Bytes;
use crate::types::key::{FullRange, successor};
use crate::{
    BATCH_LEN_MAX, ENTRY_HEADER_LEN, EntryHeader, EntryKind, Error, KEY_LEN_MAX, KeyspaceId, Range,
    Result, VALUE_LEN_MAX,
};

const TAG_PUT: u8 = 1;
const TAG_DELETE: u8 = 2;
const TAG_DELETE_RANGE: u8 = 3;
const OP_HEADER_LEN: usize = 13;

/// The maximum length of a range's bound, which may be the successor of the longest key.
const BOUND_LEN_MAX: usize = KEY_LEN_MAX + 1;

/// From this many bytes on, applying a batch takes extra steps to avoid a second copy in memory.
pub(crate) const LARGE_BATCH_LEN: usize = 16 << 20;

/// One operation in a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Op<'a> {
    /// The keyspace of the key.
    pub keyspace: KeyspaceId,
    /// The key, or the inclusive start of a range.
    pub key: &'a [u8],
    /// The effect of the operation.
    pub kind: OpKind<'a>,
}

/// The effect of an [`Op`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpKind<'a> {
    /// Sets the key to this value.
    Put(&'a [u8]),
    /// Deletes the key.
    Delete,
    /// Deletes the keys from this key on.
    DeleteRange {
        /// The exclusive end of the range, if it has one.
        end: Option<&'a [u8]>,
    },
}

impl Op<'_> {
    /// Returns the deleted keys if this is a range deletion.
    pub(crate) fn deleted_range(&self) -> Option<FullRange> {
        let OpKind::DeleteRange { end } = self.kind else { return None };
        let range = FullRange::new(self.keyspace, &Range::half_open(self.key, end));
        // The range is empty in the last keyspace, whose number is never assigned.
        (range.start < range.end).then_some(range)
    }
}

/// Puts, deletes and range deletions that take effect atomically, in the order in which they were
/// added.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// An entry header followed by the encoded operations. Empty until the first operation.
    bytes: Vec<u8>,
    /// The number of operations.
    count: usize,
}

impl Batch {
    /// Creates an empty batch.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets `key` to `value`.
    ///
    /// # Errors
    ///
    /// If the key, the value or the batch would exceed its limit. The batch is then unchanged.
    pub fn put(&mut self, keyspace: KeyspaceId, key: &[u8], value: &[u8]) -> Result<()> {
        if value.len() > VALUE_LEN_MAX {
            return Err(Error::ValueLength { len: value.len() });
        }
        check_key(key)?;
        self.encode(TAG_PUT, keyspace, key, value)
    }

    /// Deletes `key`.
    ///
    /// # Errors
    ///
    /// The same as [`put`](Batch::put).
    pub fn delete(&mut self, keyspace: KeyspaceId, key: &[u8]) -> Result<()> {
        check_key(key)?;
        self.encode(TAG_DELETE, keyspace, key, &[])
    }

    /// Deletes the keys in `range`, including those that earlier operations of this batch put. The
    /// cost does not depend on the number of keys. An empty range adds no operation.
    ///
    /// # Errors
    ///
    /// If a bound is longer than a key may be, or the batch would exceed its limit. The batch is
    /// then unchanged.
    pub fn delete_range(&mut self, keyspace: KeyspaceId, range: &Range) -> Result<()> {
        let start = match &range.start {
            Bound::Included(key) => key.clone(),
            Bound::Excluded(key) => successor(key),
            Bound::Unbounded => Vec::new(),
        };
        let end = match &range.end {
            Bound::Included(key) => Some(successor(key)),
            Bound::Excluded(key) => Some(key.clone()),
            Bound::Unbounded => None,
        };
        self.push(Op { keyspace, key: &start, kind: OpKind::DeleteRange { end: end.as_deref() } })
    }

    /// Adds an operation of any kind.
    ///
    /// # Errors
    ///
    /// The same as the method for that kind.
    pub fn push(&mut self, Op { keyspace, key, kind }: Op<'_>) -> Result<()> {
        match kind {
            OpKind::Put(value) => self.put(keyspace, key, value),
            OpKind::Delete => self.delete(keyspace, key),
            OpKind::DeleteRange { end: Some(end) } if end <= key => Ok(()),
            OpKind::DeleteRange { end } => {
                let end = end.unwrap_or_default();
                let len = key.len().max(end.len());
                if len > BOUND_LEN_MAX {
                    return Err(Error::KeyLength { len });
                }
                self.encode(TAG_DELETE_RANGE, keyspace, key, end)
            }
        }
    }

    fn encode(&mut self, tag: u8, keyspace: KeyspaceId, key: &[u8], value: &[u8]) -> Result<()> {
        let len = self.encoded().len() + OP_HEADER_LEN + key.len() + value.len();
        if len > BATCH_LEN_MAX {
            return Err(Error::BatchLength { len });
        }
        if self.bytes.is_empty() {
            self.bytes.reserve(ENTRY_HEADER_LEN + len);
            self.bytes.extend_from_slice(&EntryHeader::of_kind(EntryKind::BATCH).encode());
        }
        let key_len = u32::try_from(key.len()).expect("bounded by KEY_LEN_MAX");
        let value_len = u32::try_from(value.len()).expect("bounded by VALUE_LEN_MAX");
        let fields = [keyspace.0, key_len, value_len].map(u32::to_le_bytes);
        let mut header = [tag; OP_HEADER_LEN];
        header[1..].copy_from_slice(fields.as_flattened());
        self.bytes.extend_from_slice(&header);
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
        self.count += 1;
        Ok(())
    }

    /// Replaces the contents with the operations of an encoded batch.
    ///
    /// # Errors
    ///
    /// [`Error::Malformed`] if the bytes are not a valid batch. The batch is then empty.
    pub fn load(&mut self, encoded: &[u8]) -> Result<()> {
        self.clear();
        let count = count_ops(encoded)?;
        self.bytes.extend_from_slice(&EntryHeader::of_kind(EntryKind::BATCH).encode());
        self.bytes.extend_from_slice(encoded);
        self.count = count;
        Ok(())
    }

    /// Like [`load`](Batch::load) for the last `len` of `bytes`, but takes over their memory.
    pub(crate) fn from_end(mut bytes: Vec<u8>, len: usize) -> Result<Batch> {
        let start = bytes.len() - len;
        let count = count_ops(&bytes[start..])?;

        // Without this, making room for the header would double the capacity.
        bytes.reserve_exact(ENTRY_HEADER_LEN.saturating_sub(start));
        bytes.splice(..start, EntryHeader::of_kind(EntryKind::BATCH).encode());
        Ok(Batch { bytes, count })
    }

    /// Returns the number and the bytes of the operations that start in the first `len` bytes.
    pub(crate) fn front(&self, len: usize) -> (usize, usize) {
        let encoded = self.encoded();
        let mut count = 0;
        let mut end = 0;
        while end < len.min(encoded.len()) {
            end += decode_op(encoded, end).expect("a batch holds what it encoded").1;
            count += 1;
        }
        (count, end)
    }

    /// Removes the first `count` operations, which take `encoded_len` bytes, and frees their
    /// memory.
    pub(crate) fn free_front(&mut self, count: usize, encoded_len: usize) {
        self.bytes.drain(ENTRY_HEADER_LEN..ENTRY_HEADER_LEN + encoded_len);
        self.bytes.shrink_to_fit();
        self.count -= count;
    }

    /// Returns the number of operations.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Returns whether the batch has no operations.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Removes all operations and keeps the allocated memory.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.count = 0;
    }

    /// Keeps the first `count` operations, which take `encoded_len` bytes. This undoes the
    /// operations that were added since `len()` and `encoded().len()` had those values.
    #[doc(hidden)]
    pub fn truncate(&mut self, count: usize, encoded_len: usize) {
        self.bytes.truncate(if count == 0 { 0 } else { ENTRY_HEADER_LEN + encoded_len });
        self.count = count;
    }

    /// Returns the encoded operations.
    pub fn encoded(&self) -> &[u8] {
        self.bytes.get(ENTRY_HEADER_LEN..).unwrap_or(&[])
    }

    /// Returns the batch as the payload of a WAL record: an entry of kind [`EntryKind::BATCH`].
    pub fn as_entry(&self) -> &[u8] {
        &self.bytes
    }

    /// Iterates over the operations in the order in which they were added.
    pub fn ops(&self) -> impl Iterator<Item = Op<'_>> + Clone {
        Batch::decode(self.encoded()).map(|op| op.expect("a batch holds what it encoded"))
    }

    /// Decodes the operations of an encoded batch. The iterator ends after the first error.
    ///
    /// # Errors
    ///
    /// An item is [`Error::Malformed`] if the bytes are not a valid operation.
    pub fn decode(bytes: &[u8]) -> impl Iterator<Item = Result<Op<'_>>> + Clone {
        let mut offset = 0;
        std::iter::from_fn(move || {
            if offset >= bytes.len() {
                return None;
            }
            let decoded = decode_op(bytes, offset);
            offset = decoded.as_ref().map_or(bytes.len(), |(_, len)| offset + len);
            Some(decoded.map(|(op, _)| op))
        })
    }
}

fn count_ops(encoded: &[u8]) -> Result<usize> {
    Batch::decode(encoded).try_fold(0, |count, op| op.map(|_| count + 1))
}

fn check_key(key: &[u8]) -> Result<()> {
    if key.len() > KEY_LEN_MAX {
        return Err(Error::KeyLength { len: key.len() });
    }
    Ok(())
}

/// Decodes the operation at `offset`, and returns it with its encoded length.
fn decode_op(bytes: &[u8], offset: usize) -> Result<(Op<'_>, usize)> {
    let malformed = |reason: String| Error::Malformed { what: "batch", offset, reason };
    let rest = &bytes[offset..];
    let Some((header, body)) = rest.split_first_chunk::<OP_HEADER_LEN>() else {
        return Err(malformed(format!("expected {OP_HEADER_LEN} bytes, found {}", rest.len())));
    };

    let key_len = usize::try_from(Bytes(header).u32(5)).unwrap_or(usize::MAX);
    let value_len = usize::try_from(Bytes(header).u32(9)).unwrap_or(usize::MAX);
    let is_within_limits = match header[0] {
        TAG_DELETE_RANGE => key_len.max(value_len) <= BOUND_LEN_MAX,
        _ => key_len <= KEY_LEN_MAX && value_len <= VALUE_LEN_MAX,
    };
    if !is_within_limits {
        return Err(malformed(format!("a key of {key_len} and a value of {value_len} bytes")));
    }

    let Some(key_and_value) = body.get(..key_len + value_len) else {
        let expected = key_len + value_len;
        return Err(malformed(format!("found {} bytes, expected {expected}", body.len())));
    };
    let (key, value) = key_and_value.split_at(key_len);

    let kind = match header[0] {
        TAG_PUT => OpKind::Put(value),
        TAG_DELETE if value.is_empty() => OpKind::Delete,
        TAG_DELETE_RANGE if value.is_empty() => OpKind::DeleteRange { end: None },
        TAG_DELETE_RANGE if key < value => OpKind::DeleteRange { end: Some(value) },
        TAG_DELETE_RANGE => return Err(malformed("an empty range".into())),
        tag => return Err(malformed(format!("tag {tag} with a value of {value_len} bytes"))),
    };
    let keyspace = KeyspaceId(Bytes(header).u32(1));
    Ok((Op { keyspace, key, kind }, OP_HEADER_LEN + key_and_value.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_are_decoded_in_order() {
        let mut batch = Batch::new();
        batch.put(KeyspaceId(7), b"a", b"1").unwrap();
        batch.delete(KeyspaceId(0), b"b").unwrap();
        batch.put(KeyspaceId(7), b"c", b"").unwrap();
        let ops: Vec<_> = batch.ops().map(|op| (op.keyspace.0, op.key, op.kind)).collect();
        assert_eq!(
            ops,
            [
                (7, &b"a"[..], OpKind::Put(b"1")),
                (0, b"b", OpKind::Delete),
                (7, b"c", OpKind::Put(b""))
            ]
        );
        for end in 0..batch.encoded().len() {
            let cut = Batch::decode(&batch.encoded()[..end]);
            assert!(cut.filter(|op| op.is_ok()).count() < 3);
        }
    }

    #[test]
    fn a_range_deletion_has_a_fixed_encoding() {
        let encoded = |start: &[u8], end: Option<&[u8]>| {
            let mut batch = Batch::new();
            batch.delete_range(KeyspaceId(7), &Range::half_open(start, end)).unwrap();
            batch.encoded().to_vec()
        };
        assert_eq!(encoded(b"ab", Some(b"c")), b"\x03\x07\0\0\0\x02\0\0\0\x01\0\0\0abc");
        assert_eq!(encoded(b"", None), b"\x03\x07\0\0\0\0\0\0\0\0\0\0\0");

        assert_eq!(encoded(b"", Some(b"")), b"", "an empty end is not an absent one");
        assert!(Batch::new().load(b"\x03\x07\0\0\0\x01\0\0\0\x01\0\0\0ba").is_err());
    }

    #[test]
    fn exceeding_a_limit_leaves_the_batch_unchanged() {
        let mut batch = Batch::new();
        let long = vec![0; KEY_LEN_MAX + 1];
        assert!(matches!(batch.delete(KeyspaceId::DEFAULT, &long), Err(Error::KeyLength { .. })));
        assert!(batch.is_empty());
        assert!(batch.as_entry().is_empty());
    }
}
