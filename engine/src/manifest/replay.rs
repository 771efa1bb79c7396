//! Decodes a manifest file and replays its records. This module does no I/O.
//!
//! ```text
//! 0       8         10     12             16       24               32    36
//! +-------+---------+------+--------------+--------+----------------+-----+-------+---------
//! | magic | version | 0    | base records | number | first sequence | 0   | crc32 | records
//! +-------+---------+------+--------------+--------+----------------+-----+-------+---------
//! ```
//!
//! Records are framed like those of the WAL; see [`record`]. The first `base records` were synced
//! before the file became current, so an invalid record among them is always corruption.
//!
//! After the base, the first invalid record is a torn tail (an edit that was never acknowledged),
//! unless a later valid record states that it was durable. A later valid record proves nothing by
//! itself, because the second of two unsynced writes may survive a power cut without the first. A
//! *marker*, a record with only such a statement, is written after every synced edit, so corruption
//! of the last edit is detected too.
//!
//! One case is misjudged: a power cut loses the last marker, and the synced edit before it is also
//! damaged. That edit is taken for a torn write. The entries of a flush are then replayed from the
//! WAL. Opening fails if the WAL has dropped them, or if a compaction has deleted its inputs.

use std::path::Path;

use strandline_disk::canary;
use strandline_wal::record::{self, Kind, RECORD_HEADER_LEN};

use super::contents::Contents;
use super::edit::{Record, RecordPosition, decode};
use crate::types::bytes::Bytes;

/// The first bytes of a manifest.
const MAGIC: [u8; 8] = *b"STRNDMNF";
/// The only format version that this program understands.
pub(crate) const FORMAT_VERSION: u16 = 4;
/// The length of the file header, in bytes.
pub(crate) const HEADER_LEN: usize = 40;
/// The maximum number of a manifest, record or table. Incrementing a decoded number therefore
/// cannot overflow.
pub(super) const NUMBER_MAX: u64 = u64::MAX / 2;
/// The number of header bytes that the checksum covers.
const HEADER_COVERED: usize = HEADER_LEN - 4;

/// The header of a manifest file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    /// The format version.
    pub version: u16,
    /// The number of records that were written before the file became current.
    pub base_records: u32,
    /// The number in the file's name.
    pub number: u64,
    /// The sequence number of the first record.
    pub first_sequence: u64,
}

impl Header {
    /// Returns the position of the first record.
    pub(crate) fn first_position(self) -> RecordPosition {
        RecordPosition { number: self.number, sequence: self.first_sequence }
    }

    /// Encodes the header.
    pub(crate) fn encode(&self) -> [u8; HEADER_LEN] {
        let mut bytes = [0; HEADER_LEN];
        bytes[0..8].copy_from_slice(&MAGIC);
        bytes[8..10].copy_from_slice(&self.version.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.base_records.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.number.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.first_sequence.to_le_bytes());
        let crc = crc32fast::hash(&bytes[..HEADER_COVERED]);
        bytes[HEADER_COVERED..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes the header. Its layout is the same in all format versions, so the checksum is
    /// verified first and a flipped bit is not mistaken for a newer version.
    ///
    /// # Errors
    ///
    /// `Corruption`, `Foreign` or `FormatVersion`.
    pub(crate) fn decode(path: &Path, bytes: &[u8]) -> strandline_wal::Result<Header> {
        let Some(header) = bytes.first_chunk::<HEADER_LEN>() else {
            let found = format!("{} bytes", bytes.len());
            return Err(corruption(path, 0, format!("a header of {HEADER_LEN} bytes"), found));
        };
        if header[0..8] != MAGIC {
            return Err(strandline_wal::Error::Foreign {
                path: path.to_path_buf(),
                expected: format!("a manifest, which starts with \"{}\"", MAGIC.escape_ascii()),
                found: format!("\"{}\"", header[0..8].escape_ascii()),
            });
        }

        let fields = Bytes(header);
        let expected = fields.u32(HEADER_COVERED);
        let found = crc32fast::hash(&header[..HEADER_COVERED]);
        if expected != found && !canary!("wal/checksum-not-verified") {
            let found = format!("{found:#010x}");
            return Err(corruption(path, 0, format!("header checksum {expected:#010x}"), found));
        }

        let version = fields.u16(8);
        if version != FORMAT_VERSION {
            let path = path.to_path_buf();
            let known = FORMAT_VERSION;
            return Err(strandline_wal::Error::FormatVersion { path, known, found: version });
        }
        if header[10..12] != [0; 2] || header[32..36] != [0; 4] {
            let found = "a reserved byte that is not zero".to_owned();
            return Err(corruption(path, 8, "a supported manifest header".into(), found));
        }

        let base_records = fields.u32(12);
        let number = fields.u64(16);
        let first_sequence = fields.u64(24);
        let header = Header { version, base_records, number, first_sequence };
        if header.number.max(header.first_sequence) > NUMBER_MAX || header.first_sequence == 0 {
            let expected = "header fields within their valid ranges".into();
            return Err(corruption(path, 16, expected, format!("{header:?}")));
        }
        Ok(header)
    }
}

/// Builds a corruption error.
pub(crate) fn corruption(
    path: &Path,
    offset: usize,
    expected: String,
    found: String,
) -> strandline_wal::Error {
    let offset = offset as u64;
    strandline_wal::Error::Corruption { path: path.to_path_buf(), offset, expected, found }
}

/// The result of replaying a manifest file.
#[derive(Debug)]
pub(crate) struct Replayed {
    /// The result of applying all edits.
    pub contents: Contents,
    /// The number of the file.
    pub number: u64,
    /// The sequence number of the next record.
    pub next_sequence: u64,
    /// Whether records were appended after the base.
    pub was_appended_to: bool,
    /// The offset of a torn tail, if there is one.
    pub torn_at: Option<usize>,
}

/// Replays all records of a manifest file.
///
/// # Errors
///
/// `Corruption`, `Foreign` or `FormatVersion`.
pub(crate) fn replay(path: &Path, bytes: &[u8]) -> strandline_wal::Result<Replayed> {
    let header = Header::decode(path, bytes)?;

    let mut contents = Contents::new();
    let mut position = header.first_position();
    let mut offset = HEADER_LEN;
    let mut records = 0_u32;
    let mut torn_at = None;

    while offset < bytes.len() {
        match record_at(bytes, offset).and_then(|decoded| check_position(decoded, position)) {
            Ok((record, taken)) => {
                if let Some(edit) = record.edit {
                    contents.apply(&edit).map_err(|reason| {
                        corruption(path, offset, "a consistent edit".into(), reason)
                    })?;
                }
                position.sequence += 1;
                records = records.saturating_add(1);
                offset += taken;
            }
            Err(reason) => {
                let proof = proof_of_durability(bytes, offset + 1, position);
                if (records < header.base_records || proof.is_some())
                    && !canary!("wal/corruption-taken-for-torn-tail")
                {
                    return Err(corruption(path, offset, "a durable record".into(), reason));
                }
                torn_at = Some(offset);
                break;
            }
        }
    }

    if records < header.base_records && !canary!("wal/corruption-taken-for-torn-tail") {
        let expected = format!("{} records or more", header.base_records);
        return Err(corruption(path, offset, expected, format!("{records}")));
    }
    contents.check_levels().map_err(|reason| {
        let expected = "sorted levels and value files without overlap".into();
        corruption(path, offset, expected, reason)
    })?;

    Ok(Replayed {
        contents,
        number: header.number,
        next_sequence: position.sequence,
        was_appended_to: records > header.base_records,
        torn_at,
    })
}

/// Rejects a record that was written for another position. If a file's new length survives a power
/// cut without its data, the tail may contain records of a deleted manifest.
fn check_position(
    decoded: (Record, usize),
    position: RecordPosition,
) -> Result<(Record, usize), String> {
    let found = decoded.0.position;
    if found != position && !canary!("wal/position-not-covered") {
        return Err(format!(
            "record {} of manifest {} where record {} of {} belongs",
            found.sequence, found.number, position.sequence, position.number
        ));
    }
    Ok(decoded)
}

/// Decodes the record at `offset`, and returns it with its length.
pub(crate) fn record_at(bytes: &[u8], offset: usize) -> Result<(Record, usize), String> {
    let (frame, taken) = record::decode(&bytes[offset..]).map_err(|refusal| refusal.to_string())?;
    if frame.kind != Kind::EDIT {
        return Err(format!("a record of kind {}", frame.kind.0));
    }
    Ok((decode(frame.payload)?, taken))
}

/// Searches from `start` for a record of this manifest which states that the record at `position`
/// was durable, and returns its offset. Every offset is tried, but the fixed header bytes rule out
/// most of them without computing a checksum.
pub(crate) fn proof_of_durability(
    bytes: &[u8],
    start: usize,
    position: RecordPosition,
) -> Option<usize> {
    let last = bytes.len().checked_sub(RECORD_HEADER_LEN)?;
    (start..=last).find(|offset| {
        bytes[offset + 8..offset + RECORD_HEADER_LEN] == [Kind::EDIT.0, 0, 0, 0]
            && record_at(bytes, *offset).is_ok_and(|(record, _)| {
                record.position.number == position.number && record.durable >= position.sequence
            })
    })
}
