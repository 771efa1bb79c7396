//! The record format, which the log and the manifest share.
//!
//! ```text
//! 0        4        8      9      10      12
//! +--------+--------+------+------+-------+---------------+ - - - - - - - +
//! | length | crc32  | kind | form | 0     | payload       | table
//! +--------+--------+------+------+-------+---------------+ - - - - - - - +
//! ```
//!
//! `length` is the size of the payload. The checksum (CRC-32, IEEE) covers the length, the kind,
//! the form, the reserved bytes and the payload, in that order. For a large payload in the log, it
//! covers a [table of checksums](super::parts) instead of the payload.

use crc32fast::Hasher;
use strandline_disk::canary;

use crate::format::frame::u32_at;
use crate::format::parts::{self, PART_LEN};

/// The size of a record header, in bytes.
pub const RECORD_HEADER_LEN: usize = 12;

/// An encoded record header.
type Header = [u8; RECORD_HEADER_LEN];

/// The offset of the form byte. Two reserved zero bytes follow it.
pub(crate) const FORM_AT: usize = 9;

/// The form in which the record's checksum covers the payload.
const WHOLE: u8 = 0;
/// The form in which a table of checksums follows the payload.
const IN_PARTS: u8 = 1;

/// The largest payload of one record, in bytes. It exceeds the largest transaction of the library,
/// and bounds the allocation that a corrupt length can cause.
pub const PAYLOAD_LEN_MAX: usize = 140 << 20;

/// The type of a record. The values are part of the format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Kind(pub u8);

impl Kind {
    /// An entry of the replicated or standalone log.
    pub const ENTRY: Kind = Kind(1);
    /// An edit of the manifest.
    pub const EDIT: Kind = Kind(2);
}

/// A decoded record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    /// The type of the record.
    pub kind: Kind,
    /// The content of the record.
    pub payload: &'a [u8],
}

/// The reason why some bytes are not a valid record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input ends before the header or the record does.
    #[error("{found} bytes instead of {needed}")]
    Short {
        /// The number of bytes needed.
        needed: usize,
        /// The number of bytes available.
        found: usize,
    },
    /// The length exceeds [`PAYLOAD_LEN_MAX`].
    #[error("a length of {0} bytes")]
    Length(u32),
    /// The form is unknown or invalid for this length, or a reserved byte is not zero.
    #[error("an unknown record layout or a reserved byte that is not zero")]
    Reserved,
    /// The checksum does not match.
    #[error("checksum {found:#010x} instead of {expected:#010x}")]
    Checksum {
        /// The stored checksum.
        expected: u32,
        /// The computed checksum.
        found: u32,
    },
    /// A group does not hold the number of records that its header states.
    #[error("a record count other than the {expected} in the group header, after reading {found}")]
    Count {
        /// The number in the header.
        expected: u32,
        /// The number of records read. More may follow.
        found: u32,
    },
    /// The checksum of one part of the payload does not match.
    #[error("part {number} of {of} ({PART_LEN} bytes from offset {}) with checksum {found:#010x} \
         instead of {expected:#010x}", number * PART_LEN)]
    Part {
        /// The index of the part, which starts at `number * PART_LEN`.
        number: usize,
        /// The number of parts.
        of: usize,
        /// The stored checksum.
        expected: u32,
        /// The computed checksum.
        found: u32,
    },
}

/// The size in the log of a record with this payload length, in bytes.
pub(crate) fn len(payload_len: usize) -> usize {
    RECORD_HEADER_LEN + payload_len + parts::table_len(payload_len)
}

/// Encodes the header of a record whose checksum covers the whole `payload`, of any length.
///
/// # Panics
///
/// If `payload` is longer than [`PAYLOAD_LEN_MAX`].
pub fn encode_header(kind: Kind, payload: &[u8]) -> [u8; RECORD_HEADER_LEN] {
    encode(kind, WHOLE, payload.len(), |crc| crc.update(payload))
}

/// Like [`encode_header`], for a payload of `len` bytes whose checksum is already known.
pub(crate) fn encode_header_before(kind: Kind, len: usize, payload_crc: &Hasher) -> Header {
    encode(kind, WHOLE, len, |crc| crc.combine(payload_crc))
}

/// Encodes the header and the checksum table for a payload of more than [`PART_LEN`] bytes.
///
/// # Panics
///
/// If `payload` is not that long, or is longer than [`PAYLOAD_LEN_MAX`].
pub fn encode_in_parts(kind: Kind, payload: &[u8]) -> ([u8; RECORD_HEADER_LEN], Vec<u8>) {
    let (_, table) = parts::checksum(payload);
    (encode_header_with(kind, payload.len(), &table), table)
}

/// Encodes the header for a payload in parts whose table is already known.
pub(crate) fn encode_header_with(kind: Kind, payload_len: usize, table: &[u8]) -> Header {
    assert!(payload_len > PART_LEN, "shorter payloads have no table");
    encode(kind, IN_PARTS, payload_len, |crc| crc.update(table))
}

/// Encodes a header. `cover` adds the payload or its table to the checksum.
fn encode(kind: Kind, form: u8, payload_len: usize, cover: impl FnOnce(&mut Hasher)) -> Header {
    assert!(payload_len <= PAYLOAD_LEN_MAX, "a record's payload is bounded");
    let length = u32::try_from(payload_len).expect("bounded just above");
    let mut header = [0; RECORD_HEADER_LEN];
    header[0..4].copy_from_slice(&length.to_le_bytes());
    header[8] = kind.0;
    header[FORM_AT] = form;

    let crc = checksum(&header, cover);
    header[4..8].copy_from_slice(&crc.to_le_bytes());
    header
}

/// Decodes the record at the start of `bytes`. Returns it and its encoded length.
///
/// # Errors
///
/// The first check that fails.
pub fn decode(bytes: &[u8]) -> Result<(Record<'_>, usize), DecodeError> {
    let framed = Framing::decode(bytes)?;
    match framed.corrupt_parts().next() {
        Some(part) if !canary!("wal/checksum-not-verified") => Err(part),
        _ => Ok((Record { kind: framed.kind, payload: framed.payload }, framed.len)),
    }
}

/// A record whose header checksum is valid. If its payload is in parts, those are not verified yet.
pub(crate) struct Framing<'a> {
    kind: Kind,
    payload: &'a [u8],
    /// One checksum per part. Empty if the payload is not in parts.
    table: &'a [u8],
    /// The encoded length of the record, in bytes.
    pub len: usize,
}

impl<'a> Framing<'a> {
    pub(crate) fn decode(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let Some((header, rest)) = bytes.split_first_chunk::<RECORD_HEADER_LEN>() else {
            return Err(DecodeError::Short { needed: RECORD_HEADER_LEN, found: bytes.len() });
        };
        let length = u32_at(header, 0);
        let payload_len = usize::try_from(length).unwrap_or(usize::MAX);
        if payload_len > PAYLOAD_LEN_MAX {
            return Err(DecodeError::Length(length));
        }

        let is_in_parts = header[FORM_AT] == IN_PARTS;
        let table_len = if is_in_parts { parts::table_len(payload_len) } else { 0 };
        let body_len = payload_len + table_len;
        let Some(body) = rest.get(..body_len) else {
            let needed = RECORD_HEADER_LEN + body_len;
            return Err(DecodeError::Short { needed, found: bytes.len() });
        };
        let is_known = header[FORM_AT] == WHOLE || table_len > 0;
        if !is_known || header[FORM_AT + 1..] != [0; 2] {
            return Err(DecodeError::Reserved);
        }

        let (payload, table) = body.split_at(payload_len);
        let expected = u32_at(header, 4);
        let found = checksum(header, |crc| crc.update(if is_in_parts { table } else { payload }));
        if expected != found && !canary!("wal/checksum-not-verified") {
            return Err(DecodeError::Checksum { expected, found });
        }
        Ok(Self { kind: Kind(header[8]), payload, table, len: RECORD_HEADER_LEN + body_len })
    }

    /// Yields an error for each part that does not match its checksum.
    pub(crate) fn corrupt_parts(&self) -> impl Iterator<Item = DecodeError> + 'a {
        parts::corrupt(self.payload, self.table)
    }
}

/// Hashes the header without its checksum field, and then whatever `cover` adds.
fn checksum(header: &Header, cover: impl FnOnce(&mut Hasher)) -> u32 {
    let mut hasher = Hasher::new();
    hasher.update(&header[0..4]);
    hasher.update(&header[8..12]);
    cover(&mut hasher);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(payload: &[u8]) -> Vec<u8> {
        let mut bytes = encode_header(Kind::ENTRY, payload).to_vec();
        bytes.extend_from_slice(payload);
        bytes
    }

    #[test]
    fn records_round_trip() {
        for payload in [&b""[..], b"a", &[7; 300]] {
            let bytes = encoded(payload);
            let (record, taken) = decode(&bytes).unwrap();
            assert_eq!((record.kind, record.payload, taken), (Kind::ENTRY, payload, bytes.len()));
        }
    }

    #[test]
    fn every_bit_flip_and_truncation_is_rejected() {
        let bytes = encoded(b"strandline");
        for bit in 0..bytes.len() * 8 {
            let mut corrupt = bytes.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&corrupt).is_err(), "bit {bit} was not noticed");
        }
        for end in 0..bytes.len() {
            assert!(decode(&bytes[..end]).is_err(), "cut at {end} was not noticed");
        }
    }

    fn in_parts(payload: &[u8]) -> Vec<u8> {
        let (header, table) = encode_in_parts(Kind::ENTRY, payload);
        [&header, payload, &table].concat()
    }

    #[test]
    #[cfg_attr(miri, ignore = "hours: checksums over hundreds of kilobytes, many times")]
    fn payloads_in_parts_are_decoded_and_name_the_part_that_is_corrupt() {
        let payload: Vec<u8> = (0..3 * PART_LEN + 100).map(|at| at.to_le_bytes()[1]).collect();
        let bytes = in_parts(&payload);
        assert_eq!(bytes.len(), RECORD_HEADER_LEN + payload.len() + 4 * 4);
        let (record, taken) = decode(&bytes).unwrap();
        assert_eq!((record.payload, taken), (&payload[..], bytes.len()));
        for at in (0..bytes.len()).step_by(4099).chain(0..RECORD_HEADER_LEN) {
            let mut corrupt = bytes.clone();
            corrupt[at] ^= 1 << (at % 8);
            let in_payload = at.checked_sub(RECORD_HEADER_LEN).filter(|at| *at < payload.len());
            match (decode(&corrupt), in_payload) {
                (Err(DecodeError::Part { number, of: 4, .. }), Some(at)) => {
                    assert_eq!(number, at / PART_LEN);
                }
                (Err(DecodeError::Part { .. }) | Ok(_), _) | (Err(_), Some(_)) => {
                    panic!("byte {at}")
                }
                (Err(_), None) => {}
            }
            assert!(decode(&bytes[..at]).is_err(), "cut at {at}");
        }
    }

    /// The form and the reserved bytes of a short payload have only one valid value.
    #[test]
    fn a_short_payload_with_a_table_is_refused() {
        for (at, byte) in [(FORM_AT, IN_PARTS), (FORM_AT, 2), (FORM_AT + 1, 1), (FORM_AT + 2, 1)] {
            let mut bytes = encoded(b"strandline");
            bytes[at] = byte;
            assert_eq!(decode(&bytes), Err(DecodeError::Reserved), "{byte} at {at}");
        }
    }
}
