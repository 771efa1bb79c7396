//! The head row: the value that is stored under a data key.
//!
//! ```text
//! 0      1       2           10
//! +------+-------+-----------+---------+
//! | kind | 0     | expire_ms | payload |
//! +------+-------+-----------+---------+
//! ```
//!
//! `expire_ms` is a little-endian Unix time in milliseconds, or 0 if the key does not expire. The
//! payload of a whole string is the string. Any other payload starts with the id of its element
//! rows (8 bytes, little-endian), and [`crate::types::Collection`] defines the rest.

use strandline_engine::{Result, VALUE_LEN_MAX, Value};

use super::malformed;
use super::number::{push_varint, take_sized, take_varint};

/// The number of bytes before the payload.
pub const HEADER_LEN: usize = 10;
/// The maximum length of a payload in bytes.
pub const PAYLOAD_LEN_MAX: usize = VALUE_LEN_MAX - HEADER_LEN;
/// The length of a chunk of a string in bytes. It is below the 1 KiB from which the engine moves a
/// value to a value file, where each overwritten chunk would leave garbage.
pub const CHUNK_LEN: usize = 1000;
/// The latest expiry time of a hash field, as in Redis. It is in the year 4199.
pub const FIELD_EXPIRE_MS_MAX: u64 = (1 << 46) - 1;

/// The data type of a key. The numbers are part of the stored format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A string that is stored whole. Bitmaps and HyperLogLogs are strings too.
    String = 1,
    /// A hash.
    Hash = 2,
    /// A list.
    List = 3,
    /// A set.
    Set = 4,
    /// A sorted set. Geospatial indexes are sorted sets too.
    SortedSet = 5,
    /// A stream.
    Stream = 6,
    /// A string that is stored in chunks. Clients cannot tell it from a whole one.
    ChunkedString = 7,
}

impl Kind {
    fn decode(byte: u8) -> Option<Self> {
        use Kind::{ChunkedString, Hash, List, Set, SortedSet, Stream, String};
        let all = [String, Hash, List, Set, SortedSet, Stream, ChunkedString];
        all.into_iter().find(|kind| *kind as u8 == byte)
    }

    /// Returns whether this is either kind of string.
    pub fn is_string(self) -> bool {
        matches!(self, Self::String | Self::ChunkedString)
    }

    /// Returns the name that `TYPE` reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::String | Self::ChunkedString => "string",
            Self::Hash => "hash",
            Self::List => "list",
            Self::Set => "set",
            Self::SortedSet => "zset",
            Self::Stream => "stream",
        }
    }
}

/// A head row with a validated header.
#[derive(Clone, Debug)]
pub struct Head {
    bytes: Value,
    kind: Kind,
    /// The expiry time, or 0 if there is none.
    expire_ms: u64,
}

impl Head {
    /// Validates a value that was read from the engine.
    ///
    /// # Errors
    ///
    /// If the header is truncated or has an unknown kind.
    pub fn decode(bytes: Value) -> Result<Self> {
        let (kind, expire_ms) = Self::check(&bytes)?;
        Ok(Self { bytes, kind, expire_ms })
    }

    /// Validates an encoded head, and returns its type and its expiry time.
    pub(crate) fn check(encoded: &[u8]) -> Result<(Kind, u64)> {
        let Some(&[kind, reserved, expire_ms @ ..]) = encoded.first_chunk::<HEADER_LEN>() else {
            return Err(malformed("head row", "the header is truncated"));
        };
        let Some(kind) = Kind::decode(kind) else {
            return Err(malformed("head row", format!("unknown data type {kind}")));
        };
        if reserved != 0 {
            return Err(malformed("head row", "a reserved byte is not zero"));
        }
        Ok((kind, u64::from_le_bytes(expire_ms)))
    }

    /// Returns the header and the payload as they are stored.
    pub(crate) fn encoded(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the data type.
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Returns the bytes after the header, whatever the data type is.
    pub fn payload(&self) -> &[u8] {
        &self.encoded()[HEADER_LEN..]
    }

    /// Returns the id of the element rows, or `None` if the head holds the whole value.
    pub fn elements_id(&self) -> Option<u64> {
        elements_id(self.kind, self.payload())
    }

    /// Returns the expiry time in Unix milliseconds, if there is one.
    pub fn expire_ms(&self) -> Option<u64> {
        (self.expire_ms != 0).then_some(self.expire_ms)
    }

    /// Returns whether the key has expired at `now_ms`, or is a hash whose fields all have.
    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.expire_ms != 0 && self.expire_ms <= now_ms
            || field_times(self.kind, self.payload())
                .is_some_and(|(len, times)| times.count == len && times.last_ms <= now_ms)
    }

    /// Returns whether this is a hash that stores fields which have expired at `now_ms`.
    pub fn has_expired_fields(&self, now_ms: u64) -> bool {
        field_times(self.kind, self.payload())
            .is_some_and(|(_, times)| times.first_ms <= now_ms.max(times.passed_ms))
    }

    /// Returns the latest time of a field of this hash, if any has one.
    pub(crate) fn last_field_ms(&self) -> Option<u64> {
        field_times(self.kind, self.payload()).map(|(_, times)| times.last_ms)
    }

    /// Returns a time, at most `now_ms`, by which all that has expired of this key had done so.
    pub(crate) fn expired_by_ms(&self, now_ms: u64) -> u64 {
        let own_ms = self.expire_ms().filter(|expire_ms| *expire_ms <= now_ms);
        own_ms.or(self.last_field_ms()).unwrap_or(0).min(now_ms)
    }

    /// Returns the time of the key's row in the expiry keyspace, if it has one.
    pub fn sweep_ms(&self) -> Option<u64> {
        sweep_ms(self.kind, self.payload(), self.expire_ms())
    }
}

/// The metadata of a hash with expiring fields, as varints. Any other hash has no metadata.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FieldTimes {
    /// The number of stored fields that have an expiry time.
    pub(crate) count: u64,
    /// The earliest of those times.
    pub(crate) first_ms: u64,
    /// The latest of those times.
    pub(crate) last_ms: u64,
    /// The fields up to this time have expired, whatever the clock says. It is 0 unless some of
    /// them are still stored.
    pub(crate) passed_ms: u64,
    /// The highest node id in the tree that orders the times.
    pub(crate) last_node_id: u64,
    /// Whether a bitmap has the positions of the fields with a time. It is stored only if true.
    pub(crate) has_bitmap: bool,
}

impl FieldTimes {
    pub(crate) fn decode(mut meta: &[u8]) -> Option<Self> {
        let mut next = || take_varint(&mut meta);
        Some(Self {
            count: next()?,
            first_ms: next()?,
            last_ms: next()?,
            passed_ms: next()?,
            last_node_id: next()?,
            has_bitmap: next() == Some(1),
        })
    }

    pub(crate) fn push(self, meta: &mut Vec<u8>) {
        for number in [self.count, self.first_ms, self.last_ms, self.passed_ms, self.last_node_id] {
            push_varint(meta, number);
        }
        meta.extend(self.has_bitmap.then_some(1));
    }
}

/// Returns the length and the metadata of a hash with expiring fields.
fn field_times(kind: Kind, payload: &[u8]) -> Option<(u64, FieldTimes)> {
    if kind != Kind::Hash {
        return None;
    }
    let mut rest = payload.get(size_of::<u64>()..)?;
    Some((take_varint(&mut rest)?, FieldTimes::decode(take_sized(&mut rest)?)?))
}

/// Returns the time at which a key, or the first of its fields, expires.
pub(crate) fn sweep_ms(kind: Kind, payload: &[u8], expire_ms: Option<u64>) -> Option<u64> {
    field_times(kind, payload).map(|(_, times)| times.first_ms).into_iter().chain(expire_ms).min()
}

/// Returns whether an encoded head has an expiry time up to `time_ms` that its writer did not take
/// to have passed.
pub(crate) fn is_written_before(encoded: &[u8], time_ms: u64) -> bool {
    Head::check(encoded).is_ok_and(|(kind, expire_ms)| {
        (1..=time_ms).contains(&expire_ms)
            || field_times(kind, &encoded[HEADER_LEN..])
                .is_some_and(|(_, times)| times.first_ms <= time_ms && times.passed_ms < time_ms)
    })
}

/// Returns the id of the element rows that a payload refers to, if any.
pub(crate) fn elements_id(kind: Kind, payload: &[u8]) -> Option<u64> {
    let id = u64::from_le_bytes(*payload.first_chunk()?);
    (kind != Kind::String && id != 0).then_some(id)
}

/// Encodes the bytes before the payload.
pub fn header(kind: Kind, expire_ms: Option<u64>) -> [u8; HEADER_LEN] {
    let mut header = [0; HEADER_LEN];
    header[0] = kind as u8;
    header[2..].copy_from_slice(&expire_ms.unwrap_or(0).to_le_bytes());
    header
}

/// Encodes the head of a string.
#[cfg(test)]
pub(crate) fn encode_string(payload: &[u8], expire_ms: Option<u64>) -> Vec<u8> {
    [&header(Kind::String, expire_ms), payload].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_string_round_trips_with_its_expiry() {
        let head = Head::decode(encode_string(b"abc", Some(9)).into()).unwrap();
        assert_eq!((head.payload(), head.expire_ms()), (&b"abc"[..], Some(9)));
        assert!(head.is_expired(9));
        assert!(!head.is_expired(8));
        let persistent = Head::decode(encode_string(b"", None).into()).unwrap();
        assert!(!persistent.is_expired(u64::MAX));
    }

    #[test]
    fn malformed_heads_are_rejected() {
        let good = encode_string(b"abc", None);
        assert!(Head::decode(good[..HEADER_LEN - 1].to_vec().into()).is_err());
        for (at, byte) in [(0, 0), (0, 8), (1, 1)] {
            let mut bad = good.clone();
            bad[at] = byte;
            assert!(Head::decode(bad.into()).is_err());
        }
    }
}
