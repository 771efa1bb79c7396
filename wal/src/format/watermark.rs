//! The watermark: a copy of the durable LSN, in a file of its own.
//!
//! If a disk loses the last writes to a segment, the rest is a valid log that is only shorter.
//! Nothing in that segment can reveal this, so the evidence is kept outside it. A background job
//! saves the watermark shortly after a commit, and recovery compares the end of the log with it.
//!
//! A watermark `(sequence, durable)` makes two statements:
//!
//! 1. The segment with this sequence number was started.
//! 2. *For as long as that segment is the newest*, the log reaches the LSN `durable`.
//!
//! Truncation, reset, fencing and salvage all take effect by starting another segment, so both
//! statements stay true for ever. A watermark therefore never has to be lowered, it may be written
//! at any later time, and one that is outdated or lost causes no false alarm.

use std::path::Path;

use strandline_disk::{ALIGNMENT_MAX, Disk, OpenMode, canary, replace_file, twice};

use crate::format::frame::{u32_at, u64_at};
use crate::format::segment::SegmentHeader;
use crate::{Error, Lsn, Result};

/// The file in a log's directory that records how much of the log was durable. A program that
/// copies an open log must copy this file before the segments.
pub const WATERMARK_FILE: &str = "WATERMARK";

const MAGIC: [u8; 4] = *b"SLWM";
const VERSION: u16 = 1;
const CHECKSUM_AT: usize = 32;
/// The used bytes. They are in one sector, so a power cut leaves the old or the new value.
pub(crate) const LEN: usize = CHECKSUM_AT + 4;

/// A position up to which a log was durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Watermark {
    pub log_id: u64,
    /// The sequence number of the active segment, whose header was durable.
    pub sequence: u64,
    pub durable: Lsn,
}

impl Watermark {
    /// Reads the watermark in `dir`. One that is missing, corrupt or unreadable proves nothing.
    ///
    /// Call this before reading the segments, because another process may be appending to them.
    pub(crate) fn read(disk: &dyn Disk, dir: &Path) -> Result<Option<Self>> {
        let path = dir.join(WATERMARK_FILE);
        let mut bytes = [0; LEN];
        match twice(|| disk.open(&path, OpenMode::Read)?.read_at(&mut bytes, 0)) {
            Ok(_) if canary!("wal/watermark-file-ignored") => Ok(None),
            Ok(_) => Self::decode(&bytes, &path),
            Err(error) if error.is_not_found() || error.is_unreadable() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Durably replaces the watermark in `dir`. The file is opened each time, so that an idle log
    /// needs no descriptor for it.
    pub(crate) fn write(&self, disk: &dyn Disk, dir: &Path) -> Result<()> {
        let path = dir.join(WATERMARK_FILE);
        let file = match disk.open(&path, OpenMode::Write) {
            Err(error) if error.is_not_found() => return replace_file(disk, &path, &self.encode()),
            opened => opened?,
        };
        file.write_at(&self.encode(), 0)?;
        file.sync()
    }

    /// Whether a log whose `newest` segment ends before the LSN `end` has lost records there.
    pub(crate) fn proves_lost_records(&self, newest: &SegmentHeader, end: Lsn) -> bool {
        self.log_id == newest.log_id && self.sequence == newest.sequence && self.durable >= end
    }

    /// Whether a log has lost a segment that followed its `newest` one.
    pub(crate) fn proves_lost_segment(&self, newest: &SegmentHeader) -> bool {
        self.log_id == newest.log_id && self.sequence > newest.sequence
    }

    /// Encodes a whole block, because a partial write to an unreadable page would fail.
    fn encode(&self) -> Vec<u8> {
        let mut bytes = [&MAGIC[..], &VERSION.to_le_bytes(), &[0; 2]].concat();
        for word in [self.log_id, self.sequence, self.durable.0] {
            bytes.extend(word.to_le_bytes());
        }
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        bytes.resize(ALIGNMENT_MAX, 0);
        bytes
    }

    fn decode(bytes: &[u8; LEN], path: &Path) -> Result<Option<Self>> {
        let checksum = crc32fast::hash(&bytes[..CHECKSUM_AT]);
        if bytes[..4] != MAGIC || u32_at(bytes, CHECKSUM_AT) != checksum {
            return Ok(None);
        }
        let found = u16::from_le_bytes([bytes[4], bytes[5]]);
        if found != VERSION {
            return Err(Error::FormatVersion { path: path.into(), known: VERSION, found });
        }

        let sequence = u64_at(bytes, 16);
        let durable = Lsn(u64_at(bytes, 24));
        let is_in_range = sequence <= Lsn::MAX.0 && durable <= Lsn::MAX;
        Ok(is_in_range.then_some(Self { log_id: u64_at(bytes, 8), sequence, durable }))
    }
}

/// Returns whether the watermark in `dir` shows that a log there has had durable records.
#[doc(hidden)]
pub fn has_had_records(disk: &dyn Disk, dir: &Path) -> Result<bool> {
    Ok(Watermark::read(disk, dir)?.is_some_and(|watermark| watermark.durable > Lsn(0)))
}

/// The error for a log that was durable up to `durable`, but whose groups end at `offset` in the
/// segment `path`, before the LSN `end`.
pub(crate) fn lost_tail(path: &Path, offset: u64, end: Lsn, durable: Lsn) -> Error {
    let expected =
        format!("the log up to position {durable}, which {WATERMARK_FILE} shows was durable");
    let found = format!("its end before position {end}, so the disk has lost synced writes");
    Error::Corruption { path: path.into(), offset, expected, found }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &[u8; LEN] =
        b"SLWM\x01\0\0\0\x4d\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x02\x01\0\0\0\0\0\0\xf7\x0e\x47\x1a";

    fn decode(bytes: &[u8; LEN]) -> Result<Option<Watermark>> {
        Watermark::decode(bytes, Path::new(WATERMARK_FILE))
    }

    #[test]
    fn the_format_is_unchanged() {
        let watermark = Watermark { log_id: 77, sequence: 3, durable: Lsn(258) };
        assert_eq!(watermark.encode(), [&GOLDEN[..], &[0; ALIGNMENT_MAX - LEN]].concat());
        assert_eq!(decode(GOLDEN).unwrap(), Some(watermark));
    }

    #[test]
    fn a_corrupt_watermark_is_ignored_and_a_newer_version_is_refused() {
        for bit in 0..8 * LEN {
            let mut bytes = *GOLDEN;
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&bytes).unwrap(), None, "bit {bit}");
        }

        let mut newer = *GOLDEN;
        newer[4] = 2;
        let checksum = crc32fast::hash(&newer[..CHECKSUM_AT]);
        newer[CHECKSUM_AT..].copy_from_slice(&checksum.to_le_bytes());
        assert!(matches!(decode(&newer), Err(Error::FormatVersion { found: 2, .. })));
    }
}
