//! Segment files: their names and their header.
//!
//! A segment file is filled with zeros once and then used repeatedly. Each use gets the next
//! *sequence number* of the log and rewrites the header. Groups carry the sequence number too, so
//! groups from an earlier use are never mistaken for new ones.
//!
//! The header of the next segment defines where a segment ends. Any records from that header's
//! first LSN on are invalid in the older segment. This fences a torn tail or a truncated suffix
//! without overwriting it.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_disk::{ALIGNMENT_MAX, Buffer, Disk, File, OpenMode};

use crate::format::frame::{BLOCK_LEN, FORMAT_VERSION, u32_at, u64_at};
use crate::{Error, Lsn, Result};

/// The smallest size of a segment, in bytes.
pub(crate) const SEGMENT_LEN_MIN: u64 = 64 << 10;
/// The offset of the first group.
pub(crate) const GROUPS_START: u64 = BLOCK_LEN;
/// The bytes at the end of a segment that are reserved for its [footer](super::footer).
pub(crate) const FOOTER_LEN: u64 = BLOCK_LEN;

/// The offset at which the space for groups ends in a segment of `len` bytes.
pub(crate) fn groups_end(len: u64) -> u64 {
    len.saturating_sub(FOOTER_LEN)
}

/// The space for groups in a segment of `len` bytes.
pub(crate) fn segment_capacity(len: u64) -> u64 {
    groups_end(len) - GROUPS_START
}

/// The extension of a segment file while it is being preallocated.
pub(crate) const UNFINISHED: &str = "unfinished";
/// The extension of a file that will replace a segment.
pub(crate) const REPLACEMENT: &str = "replacement";
/// The extension of a segment that has been moved away, so that its replacement can take its name.
pub(crate) const REPLACED: &str = "replaced";

/// Whether the file is an incomplete segment or replacement that a killed process left behind.
pub(crate) fn is_temporary(name: &str) -> bool {
    let is_one = |extension| SegmentId::from_file_name_with(name, extension).is_some();
    unfinished(name).is_some() || is_one(REPLACEMENT)
}

/// The id of the file, if it is an incomplete segment.
pub(crate) fn unfinished(name: &str) -> Option<SegmentId> {
    SegmentId::from_file_name_with(name, UNFINISHED)
}

/// The id of the file, if it is a segment that has been moved away for its replacement.
pub(crate) fn replaced(name: &str) -> Option<SegmentId> {
    SegmentId::from_file_name_with(name, REPLACED)
}

/// Whether the file is a segment, or one that recovery or a salvage has set aside.
pub(crate) fn is_permanent(name: &str) -> bool {
    let extension = name.split_once('.').map_or("", |(_, extension)| extension);
    SegmentId::from_file_name_with(name, extension).is_some()
        && !is_temporary(name)
        && replaced(name).is_none()
}

/// The number of meaningful bytes in the header block.
pub(crate) const HEADER_LEN: usize = 64;
/// The first bytes of every segment.
const MAGIC: u32 = u32::from_le_bytes(*b"SLSG");

/// The highest sequence number. Higher ones are refused, so that incrementing cannot overflow.
const SEQUENCE_MAX: u64 = u64::MAX / 2;

const STATE_FREE: u16 = 1;
const STATE_IN_USE: u16 = 2;

/// The number in a segment's file name. It says nothing about the order of segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SegmentId(pub u64);

impl SegmentId {
    /// The name of the file in the log's directory.
    pub fn file_name(self) -> String {
        format!("{:016}.segment", self.0)
    }

    /// Parses the name of a segment file.
    pub fn from_file_name(name: &str) -> Option<Self> {
        Self::from_file_name_with(name, "segment")
    }

    /// Parses a file name with the given extension.
    fn from_file_name_with(name: &str, extension: &str) -> Option<Self> {
        let digits = name.strip_suffix(extension)?.strip_suffix('.')?;
        (digits.len() == 16).then(|| digits.parse().ok().map(Self)).flatten()
    }
}

/// The header of a segment, which describes the current use of the file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SegmentHeader {
    /// Whether the segment has been started. Otherwise it is only preallocated.
    pub in_use: bool,
    /// The id of the log.
    pub log_id: u64,
    /// The sequence number of this use, counted from 1 across the log. 0 in a file that was never
    /// used.
    pub sequence: u64,
    /// The LSN of the first record.
    pub first: Lsn,
    /// The hash chain at the start of the segment.
    pub chain: u64,
    /// The length of the file, in bytes.
    pub len: u64,
    /// The last LSN that had been trimmed when the segment was started.
    pub trimmed: Lsn,
    /// The sequence number of the preceding segment, or 0 if there is none.
    pub previous: u64,
}

impl SegmentHeader {
    /// The header of the first segment of a new log.
    pub(crate) fn initial(log_id: u64, len: u64) -> Self {
        Self { in_use: true, log_id, sequence: 1, first: Lsn(1), len, ..Self::default() }
    }

    /// Encodes the header as one block.
    pub(crate) fn encode(&self) -> Buffer {
        let mut bytes = [0; ALIGNMENT_MAX];
        let state = if self.in_use { STATE_IN_USE } else { STATE_FREE };
        bytes[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        bytes[4..6].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
        bytes[6..8].copy_from_slice(&state.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.log_id.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.sequence.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.first.0.to_le_bytes());
        bytes[32..40].copy_from_slice(&self.chain.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.len.to_le_bytes());
        bytes[48..56].copy_from_slice(&self.trimmed.0.to_le_bytes());

        // The predecessor is stored as the distance between the two sequence numbers, or 0 for
        // none.
        let back = if self.previous == 0 { 0 } else { self.sequence - self.previous };
        let back = u32::try_from(back).expect("fewer than 2^32 uses lie between two segments");
        bytes[56..60].copy_from_slice(&back.to_le_bytes());
        let crc = crc32fast::hash(&bytes[..HEADER_LEN - 4]);
        bytes[HEADER_LEN - 4..HEADER_LEN].copy_from_slice(&crc.to_le_bytes());
        Buffer::from(&bytes[..])
    }

    /// Decodes the header of the segment file `path`. Returns `None` if it is all zeros, as in a
    /// file whose preallocation was interrupted.
    ///
    /// # Errors
    ///
    /// [`Error::FormatVersion`], [`Error::Corruption`], or [`Error::Unknown`] for an unknown
    /// version or state.
    pub fn decode(bytes: &[u8], path: &Path) -> Result<Option<Self>> {
        let corruption = |offset, expected: String, found: String| {
            Err(Error::Corruption { path: path.to_path_buf(), offset, expected, found })
        };

        let Some(bytes) = bytes.first_chunk::<HEADER_LEN>() else {
            let found = format!("{} bytes", bytes.len());
            return corruption(0, format!("a segment header of {HEADER_LEN} bytes"), found);
        };
        if bytes.iter().all(|byte| *byte == 0) {
            return Ok(None);
        }
        if u32_at(bytes, 0) != MAGIC {
            let found = format!("{:02x?}", &bytes[0..4]);
            return corruption(0, "the magic bytes `SLSG`".into(), found);
        }

        let expected = u32_at(bytes, HEADER_LEN - 4);
        let found = crc32fast::hash(&bytes[..HEADER_LEN - 4]);
        if expected != found {
            return corruption(
                0,
                format!("a segment header with checksum {expected:#010x}"),
                format!("{found:#010x}"),
            );
        }

        let version = u16::from_le_bytes([bytes[4], bytes[5]]);
        if version > FORMAT_VERSION {
            let path = path.to_path_buf();
            return Err(Error::FormatVersion { path, known: FORMAT_VERSION, found: version });
        }
        let unknown = |offset, expected: &str, found: String| {
            let path = path.to_path_buf();
            let expected = expected.into();
            Err(Error::Unknown { path, offset, expected, found })
        };
        if version == 0 {
            return unknown(4, "a format version of 1 or higher", "0".into());
        }

        let in_use = match u16::from_le_bytes([bytes[6], bytes[7]]) {
            STATE_FREE => false,
            STATE_IN_USE => true,
            state => return unknown(6, "the state 1 (free) or 2 (in use)", state.to_string()),
        };

        let sequence = u64_at(bytes, 16);
        let back = u64::from(u32_at(bytes, 56));
        let header = SegmentHeader {
            in_use,
            log_id: u64_at(bytes, 8),
            sequence,
            first: Lsn(u64_at(bytes, 24)),
            chain: u64_at(bytes, 32),
            len: u64_at(bytes, 40),
            trimmed: Lsn(u64_at(bytes, 48)),
            previous: if back == 0 { 0 } else { sequence.saturating_sub(back) },
        };

        // A free segment has no position in the log, but its predecessor must still be possible.
        let is_placed = header.trimmed < header.first
            && header.first <= Lsn::MAX
            && (1..=SEQUENCE_MAX).contains(&header.sequence);
        let goes_back = back == 0 || header.previous > 0;
        if !goes_back || header.in_use && !is_placed {
            let expected =
                "valid sequence numbers and a first position after the trimmed one".into();
            return corruption(0, expected, format!("{header:?}"));
        }
        Ok(Some(header))
    }
}

/// An open segment file.
#[derive(Clone, Debug)]
pub(crate) struct Segment {
    /// The number in the file name.
    pub id: SegmentId,
    /// The path of the file.
    pub path: PathBuf,
    /// The handle for durable writes, and for reads while the segment is active.
    pub file: Arc<dyn File>,
    /// The length in bytes.
    pub len: u64,
    /// Whether it has blocks that the file system has reserved, but that were never written.
    pub is_reserved: bool,
}

impl Segment {
    /// Opens the file `id` in `dir`.
    pub(crate) fn open(disk: &dyn Disk, dir: &Path, id: SegmentId) -> Result<Self> {
        let path = dir.join(id.file_name());
        let file = disk.open(&path, OpenMode::Log)?;
        let len = file.len()?;
        Ok(Self { id, path, is_reserved: file.has_reserved_blocks(), file, len })
    }

    /// Opens a file of any name, only for reading. It gets the id 0.
    pub(crate) fn open_for_reading(disk: &dyn Disk, path: &Path) -> Result<Self> {
        let file = disk.open(path, OpenMode::Read)?;
        let len = file.len()?;
        Ok(Self { id: SegmentId(0), path: path.to_path_buf(), file, len, is_reserved: false })
    }

    /// The offset at which the space for groups ends.
    pub(crate) fn groups_end(&self) -> u64 {
        groups_end(self.len)
    }

    /// Reads the segment header.
    pub(crate) fn read_header(&self) -> Result<Option<SegmentHeader>> {
        let mut bytes = [0; HEADER_LEN];
        let count = self.file.read_at(&mut bytes, 0)?;
        SegmentHeader::decode(&bytes[..count], &self.path)
    }

    /// The error for wrong data at `offset`.
    pub(crate) fn corruption(&self, offset: u64, expected: String, found: String) -> Error {
        Error::Corruption { path: self.path.clone(), offset, expected, found }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATH: &str = "0000000000000001.segment";
    const HEADER: SegmentHeader = SegmentHeader {
        in_use: true,
        log_id: 7,
        sequence: 3,
        first: Lsn(100),
        chain: 55,
        len: 65536,
        trimmed: Lsn(40),
        previous: 1,
    };

    /// Changes one byte of `header`, corrects the checksum, and returns the decoding error.
    fn refusal(header: SegmentHeader, at: usize, byte: u8) -> Error {
        let mut bytes = header.encode().to_vec();
        bytes[at] = byte;
        let crc = crc32fast::hash(&bytes[..HEADER_LEN - 4]);
        bytes[HEADER_LEN - 4..HEADER_LEN].copy_from_slice(&crc.to_le_bytes());
        SegmentHeader::decode(&bytes, Path::new(PATH)).expect_err(&format!("{byte} at {at}"))
    }

    #[test]
    fn invalid_values_with_a_valid_checksum_are_refused() {
        // Corrupt the sequence number, the first LSN, the trimmed LSN and the predecessor.
        for (at, byte) in [(16, 0), (23, 0x80), (24, 0), (31, 0x80), (48, 100), (56, 3), (59, 1)] {
            let error = refusal(HEADER, at, byte);
            assert!(matches!(error, Error::Corruption { .. }), "{byte} at {at}: {error}");
        }
    }

    /// Regression: a predecessor before sequence number 1 was taken for no predecessor.
    #[test]
    fn a_free_segment_with_an_impossible_predecessor_is_refused() {
        let free = SegmentHeader { sequence: 3, previous: 1, ..SegmentHeader::default() };

        // Byte 56 is the distance to the predecessor, which would be number 3 - 3 = 0.
        let error = refusal(free, 56, 3);
        assert!(matches!(error, Error::Corruption { .. }), "{error}");
    }

    #[test]
    fn header_round_trips_and_every_flipped_bit_is_refused() {
        let path = Path::new(PATH);
        let block = HEADER.encode();
        assert_eq!(SegmentHeader::decode(&block, path).unwrap(), Some(HEADER));
        for bit in 0..HEADER_LEN * 8 {
            let mut corrupt = block.to_vec();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(SegmentHeader::decode(&corrupt, path).is_err(), "bit {bit}");
        }
        assert_eq!(SegmentHeader::decode(&[0; 4096], path).unwrap(), None);
    }

    /// A valid checksum means that the value was written on purpose. The segment is neither corrupt
    /// nor free. Regression: it was taken for a free one and would have been overwritten.
    #[test]
    fn unknown_states_and_versions_are_reported() {
        // The offset to change and its new byte, then the offset and the value that the error must
        // name. The version is at offset 4, and the state at 6.
        for (at, byte, field, value) in
            [(4, 0, 4, "0"), (6, 3, 6, "3"), (6, 0, 6, "0"), (7, 1, 6, "258")]
        {
            match refusal(HEADER, at, byte) {
                Error::Unknown { path, offset, found, .. } => {
                    assert_eq!((&*path, offset, &*found), (Path::new(PATH), field, value));
                }
                other => panic!("{byte} at {at}: {other}"),
            }
        }
    }

    #[test]
    fn file_names_round_trip() {
        let name = |extension| SegmentId(12).file_name().replace("segment", extension);
        assert!(is_temporary(&name("unfinished")) && is_temporary(&name("replacement")));
        for other in ["segment", "aside-1", "unfinished-1"] {
            assert!(!is_temporary(&name(other)));
        }
        assert!(!is_temporary("other.replacement"));
        assert_eq!(SegmentId::from_file_name(&SegmentId(12).file_name()), Some(SegmentId(12)));
        assert_eq!(SegmentId::from_file_name("x.segment"), None);
    }
}
