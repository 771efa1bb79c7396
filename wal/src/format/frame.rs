//! The header of a group, which is the unit that is written and made durable at once.
//!
//! A group starts at a block boundary. It consists of a header of [`GROUP_HEADER_LEN`] bytes, the
//! records, and zeros up to the next block. The header records the group's location (`sequence`,
//! `offset`), its records (`first`, `count`), the durable LSN when it was sealed (`durable`) and a
//! hash of all earlier groups (`chain`). Together they expose stale groups in a recycled segment,
//! misdirected writes and gaps.

use std::path::Path;

use strandline_disk::{ALIGNMENT_MAX, canary};

use crate::{Error, Lsn};

/// Groups and segment headers start at multiples of this many bytes.
pub(crate) const BLOCK_LEN: u64 = 4096;
const _: () = assert!(ALIGNMENT_MAX == 4096, "a block is aligned for every disk");

/// The size of a group header, in bytes.
pub const GROUP_HEADER_LEN: usize = 64;

/// The first bytes of every group.
const MAGIC: u32 = u32::from_le_bytes(*b"SLGR");

/// The format version that this program writes.
pub(crate) const FORMAT_VERSION: u16 = 1;

/// Set on the marker that ends a cleanly closed log.
pub(crate) const FLAG_CLOSED: u16 = 1;

/// The header of a group. A group without records is a *marker*, which only records the durable
/// LSN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupHeader {
    /// 1 on the marker of a clean close, otherwise 0.
    pub flags: u16,
    /// The sequence number of the segment that the group was written to.
    pub sequence: u64,
    /// The offset of the group in the segment, in bytes.
    pub offset: u64,
    /// The LSN of the first record. In a marker, the next LSN to be assigned.
    pub first: Lsn,
    /// The number of records.
    pub count: u32,
    /// The size of the body on disk, in bytes, without padding.
    pub body_len: u32,
    /// All records up to this LSN were durable when the group was sealed.
    pub durable: Lsn,
    /// The hash over all earlier groups.
    pub chain: u64,
    /// The CRC-32 of the body as stored on disk.
    pub body_crc: u32,
}

/// The reason why some bytes are not the expected group.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GroupDecodeError {
    /// The magic bytes are missing.
    #[error("no group header")]
    NotAGroup,
    /// The checksum of the header does not match.
    #[error("header checksum {found:#010x} instead of {expected:#010x}")]
    HeaderChecksum {
        /// The stored checksum.
        expected: u32,
        /// The computed checksum.
        found: u32,
    },
    /// The group has a newer format version.
    #[error("unsupported format version {0}")]
    FormatVersion(u16),
    /// The checksum is valid, but a field has an unknown value.
    #[error("{found} at byte {offset} instead of {expected}")]
    Unknown {
        /// The offset of the field in the group, in bytes.
        offset: u64,
        /// A description of the supported values.
        expected: &'static str,
        /// The actual value.
        found: String,
    },
    /// A field has a value that no writer produces.
    #[error("{0}")]
    Impossible(&'static str),
    /// The group has another sequence number, so it is old data in a recycled segment.
    #[error("a group of sequence {0}, left from another use of the file")]
    Stale(u64),
    /// The header is valid but was written for another offset.
    #[error("a group that belongs at offset {offset}")]
    Misplaced {
        /// The offset that it names, in bytes.
        offset: u64,
    },
    /// The body's length does not fit the segment or its records.
    #[error("an impossible body length of {0} bytes")]
    Length(u32),
    /// The checksum of the body does not match.
    #[error("body checksum {found:#010x} instead of {expected:#010x}")]
    BodyChecksum {
        /// The stored checksum.
        expected: u32,
        /// The computed checksum.
        found: u32,
    },
    /// The body is corrupt within a large payload, whose part checksums locate the corruption.
    #[error("in position {lsn}, {part}{}", other_parts(*others))]
    Part {
        /// The LSN of the record.
        lsn: Lsn,
        /// The error for the first corrupt part.
        part: crate::format::record::DecodeError,
        /// The number of further corrupt parts in this record.
        others: usize,
    },
    /// The group's first LSN does not follow the previous group.
    #[error("first position {found} instead of {expected}")]
    OutOfSequence {
        /// The expected LSN.
        expected: Lsn,
        /// The LSN in the header.
        found: Lsn,
    },
    /// The hash chain does not match the earlier groups.
    #[error("a hash chain that does not match")]
    Chain,
}

fn other_parts(count: usize) -> String {
    if count == 0 {
        String::new()
    } else {
        format!(", and {count} others of its parts are corrupt")
    }
}

impl GroupDecodeError {
    /// Converts this into an [`Error`] if the group at `offset` of `path` is intact but
    /// unsupported.
    pub(crate) fn unsupported(&self, path: &Path, offset: u64) -> Option<Error> {
        let path = path.to_path_buf();
        match self {
            GroupDecodeError::FormatVersion(found) => {
                Some(Error::FormatVersion { path, known: FORMAT_VERSION, found: *found })
            }
            GroupDecodeError::Unknown { offset: within, expected, found } => Some(Error::Unknown {
                path,
                offset: offset.saturating_add(*within),
                expected: (*expected).into(),
                found: found.clone(),
            }),
            _ => None,
        }
    }
}

impl GroupHeader {
    /// Encodes the header. The checksum also covers `log_id`.
    pub fn encode(&self, log_id: u64) -> [u8; GROUP_HEADER_LEN] {
        let mut bytes = [0; GROUP_HEADER_LEN];
        bytes[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        bytes[4..6].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
        bytes[6..8].copy_from_slice(&self.flags.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.sequence.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.offset.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.first.0.to_le_bytes());
        bytes[32..36].copy_from_slice(&self.count.to_le_bytes());
        bytes[36..40].copy_from_slice(&self.body_len.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.durable.0.to_le_bytes());
        bytes[48..56].copy_from_slice(&self.chain.to_le_bytes());
        bytes[56..60].copy_from_slice(&self.body_crc.to_le_bytes());
        let crc = header_crc(&bytes, log_id);
        bytes[60..64].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes the header expected at `offset` in the segment with this sequence number.
    ///
    /// # Errors
    ///
    /// The first check that fails.
    pub fn decode(
        bytes: &[u8],
        log_id: u64,
        sequence: u64,
        offset: u64,
    ) -> Result<Self, GroupDecodeError> {
        let Some(bytes) = bytes.first_chunk::<GROUP_HEADER_LEN>() else {
            return Err(GroupDecodeError::NotAGroup);
        };
        if u32_at(bytes, 0) != MAGIC {
            return Err(GroupDecodeError::NotAGroup);
        }

        let expected = u32_at(bytes, 60);
        let found = header_crc(bytes, log_id);
        if expected != found && !canary!("wal/checksum-not-verified") {
            return Err(GroupDecodeError::HeaderChecksum { expected, found });
        }

        let version = u16::from_le_bytes([bytes[4], bytes[5]]);
        if version > FORMAT_VERSION {
            return Err(GroupDecodeError::FormatVersion(version));
        }

        let header = GroupHeader {
            flags: u16::from_le_bytes([bytes[6], bytes[7]]),
            sequence: u64_at(bytes, 8),
            offset: u64_at(bytes, 16),
            first: Lsn(u64_at(bytes, 24)),
            count: u32_at(bytes, 32),
            body_len: u32_at(bytes, 36),
            durable: Lsn(u64_at(bytes, 40)),
            chain: u64_at(bytes, 48),
            body_crc: u32_at(bytes, 56),
        };

        if header.sequence != sequence && !canary!("wal/recycled-groups-valid-again") {
            return Err(GroupDecodeError::Stale(header.sequence));
        }
        if header.offset != offset && !canary!("wal/position-not-covered") {
            return Err(GroupDecodeError::Misplaced { offset: header.offset });
        }
        header.check_known(version)?;

        let impossible = |field| Err(GroupDecodeError::Impossible(field));
        if header.first == Lsn(0) || header.first > Lsn::MAX {
            return impossible("a first position that is out of range");
        }
        if header.durable >= header.first {
            return impossible("a durable position that is not before the group");
        }
        Ok(header)
    }

    /// Checks the version and the flags. The checksum must have been verified, so that an unknown
    /// value cannot be corruption.
    fn check_known(&self, version: u16) -> Result<(), GroupDecodeError> {
        let unknown = |offset, expected, found: u16| {
            Err(GroupDecodeError::Unknown { offset, expected, found: found.to_string() })
        };
        if version == 0 {
            return unknown(4, "a format version of 1 or higher", version);
        }
        match (self.flags, self.count) {
            (0, _) | (FLAG_CLOSED, 0) => Ok(()),
            (FLAG_CLOSED, _) => unknown(6, "the clean-close flag only on a marker", 1),
            (flags, _) => unknown(6, "the flags 0 or 1 (closed cleanly)", flags),
        }
    }

    /// Verifies the checksum of the body as stored on disk.
    ///
    /// # Errors
    ///
    /// [`GroupDecodeError::BodyChecksum`] if it does not match.
    pub fn check_body(&self, body: &[u8]) -> Result<(), GroupDecodeError> {
        let found = crc32fast::hash(body);
        if found != self.body_crc && !canary!("wal/checksum-not-verified") {
            return Err(GroupDecodeError::BodyChecksum { expected: self.body_crc, found });
        }
        Ok(())
    }

    /// Checks that the group starts at the LSN `next` and continues the hash chain `chain`.
    ///
    /// # Errors
    ///
    /// [`GroupDecodeError::OutOfSequence`] or [`GroupDecodeError::Chain`].
    pub fn check_sequence(&self, next: Lsn, chain: u64) -> Result<(), GroupDecodeError> {
        if canary!("wal/recycled-groups-valid-again") || canary!("wal/position-not-covered") {
            return Ok(());
        }
        if self.first != next {
            return Err(GroupDecodeError::OutOfSequence { expected: next, found: self.first });
        }
        if self.chain != chain {
            return Err(GroupDecodeError::Chain);
        }
        Ok(())
    }

    /// Decodes a header regardless of where it was found, as after a misdirected write. Returns
    /// `None` unless it belongs to this log.
    pub(crate) fn decode_anywhere(bytes: &[u8], log_id: u64) -> Option<Self> {
        let bytes: &[u8; GROUP_HEADER_LEN] = bytes.first_chunk()?;
        Self::decode(bytes, log_id, u64_at(bytes, 8), u64_at(bytes, 16)).ok()
    }

    /// Whether the bytes resemble a possibly corrupt group at `offset`. Used when the log id is
    /// unknown.
    pub(crate) fn is_likely(bytes: &[u8; GROUP_HEADER_LEN], offset: u64) -> bool {
        u32_at(bytes, 0) == MAGIC || (u64_at(bytes, 16) == offset && u64_at(bytes, 24) > 0)
    }

    /// The LSN after the group's last record.
    pub fn end(&self) -> Lsn {
        Lsn(self.first.0.saturating_add(u64::from(self.count)))
    }

    /// The size of the group on disk, including padding to whole blocks.
    pub fn len_on_disk(&self) -> u64 {
        len_on_disk(self.body_len)
    }

    /// The hash chain for the next group.
    pub fn chain_after(&self) -> u64 {
        let mixed = self.chain.rotate_left(23)
            ^ (u64::from(self.body_crc) << 32)
            ^ self.first.0.wrapping_mul(0x9e37_79b9_7f4a_7c15)
            ^ u64::from(self.count);
        // The finalizer of MurmurHash3 (Appleby, public domain). Every input bit affects every
        // output bit.
        let mixed = (mixed ^ (mixed >> 33)).wrapping_mul(0xff51_afd7_ed55_8ccd);
        let mixed = (mixed ^ (mixed >> 33)).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
        mixed ^ (mixed >> 33)
    }
}

/// The size on disk of a group whose body has `body_len` bytes.
pub(crate) fn len_on_disk(body_len: u32) -> u64 {
    let header_len = u64::try_from(GROUP_HEADER_LEN).expect("a small constant");
    (header_len + u64::from(body_len)).next_multiple_of(BLOCK_LEN)
}

fn header_crc(bytes: &[u8; GROUP_HEADER_LEN], log_id: u64) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&log_id.to_le_bytes());
    hasher.update(&bytes[..60]);
    hasher.finalize()
}

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

pub(crate) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let mut word = [0; 8];
    word.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(word)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> GroupHeader {
        GroupHeader {
            flags: 0,
            sequence: 3,
            offset: 8192,
            first: Lsn(17),
            count: 2,
            body_len: 600,
            durable: Lsn(16),
            chain: 0xabcd,
            body_crc: 99,
        }
    }

    #[test]
    fn a_header_decodes_only_at_its_own_location() {
        let bytes = header().encode(5);
        assert_eq!(GroupHeader::decode(&bytes, 5, 3, 8192), Ok(header()));
        assert_eq!(GroupHeader::decode(&bytes, 5, 4, 8192), Err(GroupDecodeError::Stale(3)));
        assert_eq!(
            GroupHeader::decode(&bytes, 5, 3, 4096),
            Err(GroupDecodeError::Misplaced { offset: 8192 })
        );
        assert!(GroupHeader::decode(&bytes, 6, 3, 8192).is_err(), "a group of another log");
    }

    /// Regression: impossible LSNs were accepted.
    #[test]
    fn invalid_values_with_a_valid_checksum_are_refused() {
        // Corrupt the first LSN and the durable LSN.
        // Each pair is an offset in the header and the byte to put there.
        for (at, byte) in [(24, 0), (31, 0x80), (40, 17)] {
            let mut bytes = header().encode(5);
            bytes[at] = byte;
            let crc = header_crc(&bytes, 5);
            bytes[60..64].copy_from_slice(&crc.to_le_bytes());
            let refused = GroupHeader::decode(&bytes, 5, 3, 8192);
            assert!(matches!(refused, Err(GroupDecodeError::Impossible(_))), "{byte} at {at}");
        }
    }

    #[test]
    fn unknown_flags_with_a_valid_checksum_are_reported() {
        let refused = |header: GroupHeader| match GroupHeader::decode(&header.encode(5), 5, 3, 8192)
        {
            Err(GroupDecodeError::Unknown { offset, found, .. }) => (offset, found),
            other => panic!("{other:?}"),
        };
        assert_eq!(refused(GroupHeader { flags: 8, ..header() }), (6, "8".into()));
        assert_eq!(refused(GroupHeader { flags: 5, ..header() }), (6, "5".into()));
        assert_eq!(refused(GroupHeader { flags: FLAG_CLOSED, ..header() }), (6, "1".into()));
        let mut bytes = header().encode(5);
        bytes[4] = 0;
        let crc = header_crc(&bytes, 5);
        bytes[60..].copy_from_slice(&crc.to_le_bytes());
        let error = GroupHeader::decode(&bytes, 5, 3, 8192).unwrap_err();
        assert!(matches!(error, GroupDecodeError::Unknown { offset: 4, .. }), "{error}");
    }

    #[test]
    fn every_flipped_bit_is_refused() {
        let bytes = header().encode(5);
        for bit in 0..bytes.len() * 8 {
            let mut corrupt = bytes;
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(GroupHeader::decode(&corrupt, 5, 3, 8192).is_err(), "bit {bit}");
        }
    }
}
