//! Loads groups from a segment file into memory and verifies them. A `Reader` calls
//! `ReadAhead::find` for each group that the log no longer has in memory.
//!
//! The file usually bypasses the page cache. Each small group would cost two disk reads. A
//! sequential reader therefore reads a larger range at once, and doubles it each time up to
//! [`LEN_MAX`].
//!
//! The active segment grows while it is read. A buffer is valid only for groups that were durable
//! *before* it was filled, because later ones may have been half written at that time.

use std::ops::Range;
use std::sync::Arc;

use strandline_disk::{File, twice};

use crate::format::frame::{GROUP_HEADER_LEN, GroupHeader};
use crate::format::group;
use crate::format::segment::{Segment, SegmentHeader};
use crate::{Lsn, Result};

/// The size of the first read, in bytes. It is small, so that reading one record stays cheap.
const LEN_MIN: usize = 16 << 10;
/// The size of the largest read, in bytes. Most groups fit, because they are sealed at this size.
const LEN_MAX: usize = 1 << 20;

/// A group whose checksums have been verified.
pub(crate) struct LoadedGroup {
    pub header: GroupHeader,
    /// The memory that holds the body.
    pub bytes: Arc<Vec<u8>>,
    /// The range of the body in `bytes`.
    pub body: Range<usize>,
}

/// A buffered range of a segment.
#[derive(Debug)]
pub(crate) struct ReadAhead {
    /// The sequence number of the segment.
    sequence: u64,
    /// The offset of `bytes` in the segment.
    start: u64,
    bytes: Arc<Vec<u8>>,
    /// The durable LSN before the range was read.
    durable: Lsn,
}

impl ReadAhead {
    /// Advances `offset` to the first group that ends after the LSN `next`, and returns that group.
    /// Groups are taken from `ahead` if possible, and otherwise `ahead` is refilled. The log is
    /// durable up to `durable`.
    ///
    /// # Errors
    ///
    /// If that group or one before it is corrupt or unreadable.
    pub(crate) fn find(
        ahead: &mut Option<ReadAhead>,
        segment: &Segment,
        header: &SegmentHeader,
        offset: &mut u64,
        next: Lsn,
        durable: Lsn,
    ) -> Result<LoadedGroup> {
        let buffered = |ahead: &Option<ReadAhead>, offset| {
            let ahead = ahead.as_ref()?;
            let (header, body) = ahead.group(header, offset, next)?;
            Some(LoadedGroup { header, bytes: Arc::clone(&ahead.bytes), body })
        };

        loop {
            let group = buffered(ahead, *offset).or_else(|| {
                *ahead = ReadAhead::read(ahead.take(), &*segment.file, header, *offset, durable);
                buffered(ahead, *offset)
            });
            // A group that is still not found is either larger than the buffer or corrupt. A
            // separate read shows which.
            let group = group.map_or_else(|| twice(|| load_alone(segment, header, *offset)), Ok)?;
            if group.header.end() > next {
                return Ok(group);
            }
            *offset += group.header.len_on_disk();
        }
    }

    /// Reads a range that starts at `offset` and is longer than the previous one. Returns `None` on
    /// a read error, after which the caller reads each group separately.
    fn read(
        before: Option<ReadAhead>,
        file: &dyn File,
        header: &SegmentHeader,
        offset: u64,
        durable: Lsn,
    ) -> Option<ReadAhead> {
        let before = before.filter(|before| before.sequence == header.sequence);
        let len = before.map_or(LEN_MIN, |before| (2 * before.bytes.len()).min(LEN_MAX));
        let left = usize::try_from(header.len.saturating_sub(offset)).unwrap_or(LEN_MAX);
        let mut bytes = vec![0; len.min(left)];
        let count = file.read_at(&mut bytes, offset).ok()?;
        bytes.truncate(count);
        let bytes = Arc::new(bytes);
        Some(ReadAhead { sequence: header.sequence, start: offset, bytes, durable })
    }

    /// Returns the header and the body range of the group at `offset`, which holds or precedes the
    /// LSN `next`. Returns `None` unless the group is completely buffered and valid. A separate
    /// read then finds the reason.
    fn group(
        &self,
        header: &SegmentHeader,
        offset: u64,
        next: Lsn,
    ) -> Option<(GroupHeader, Range<usize>)> {
        if self.sequence != header.sequence || next > self.durable {
            return None;
        }
        let at = usize::try_from(offset.checked_sub(self.start)?).ok()?;
        let bytes = self.bytes.get(at..)?;
        let group = GroupHeader::decode(bytes, header.log_id, header.sequence, offset).ok()?;
        let body_len = usize::try_from(group.body_len).ok()?;
        let body = bytes.get(GROUP_HEADER_LEN..)?.get(..body_len)?;
        group.check_body(body).ok()?;
        let from = at + GROUP_HEADER_LEN;
        Some((group, from..from + body_len))
    }
}

/// Reads exactly the group at `offset`.
fn load_alone(segment: &Segment, header: &SegmentHeader, offset: u64) -> Result<LoadedGroup> {
    let file = &segment.file;
    let corrupt = |found: &dyn std::fmt::Display| {
        segment.corruption(offset, "a group that was durable".into(), found.to_string())
    };

    let mut bytes = [0; GROUP_HEADER_LEN];
    file.read_at(&mut bytes, offset)?;
    let group = GroupHeader::decode(&bytes, header.log_id, header.sequence, offset)
        .map_err(|error| corrupt(&error))?;
    if u64::from(group.body_len) > header.len {
        return Err(corrupt(&"a body longer than the segment"));
    }

    let mut body = vec![0; usize::try_from(group.body_len).unwrap_or(usize::MAX)];
    let header_len = u64::try_from(GROUP_HEADER_LEN).expect("a small constant");
    let count = file.read_at(&mut body, offset + header_len)?;
    body.truncate(count);
    group::check_body(&group, &body).map_err(|error| corrupt(&error))?;

    Ok(LoadedGroup { header: group, body: 0..body.len(), bytes: Arc::new(body) })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use strandline_disk::simulated::SimulatedDisk;
    use strandline_disk::{Disk, OpenMode};

    const BLOCK: usize = 4096;

    fn header(sequence: u64) -> SegmentHeader {
        SegmentHeader { sequence, ..SegmentHeader::initial(5, 4 << 20) }
    }

    /// A file with `count` one-byte groups, one per block from the second block on.
    fn file(count: u64) -> Arc<dyn File> {
        let disk = SimulatedDisk::new(1);
        let file = disk.open(Path::new("/segment"), OpenMode::Create).unwrap();
        file.write_at(&vec![0; 4 << 20], 0).unwrap();
        for number in 1..=count {
            let offset = number * 4096;
            let group = GroupHeader {
                flags: 0,
                sequence: 1,
                offset,
                first: Lsn(number),
                count: 1,
                body_len: 1,
                durable: Lsn(number - 1),
                chain: 0,
                body_crc: crc32fast::hash(&[7]),
            };
            file.write_at(&group.encode(5), offset).unwrap();
            file.write_at(&[7], offset + 64).unwrap();
        }
        file
    }

    #[test]
    fn only_groups_that_were_durable_before_the_read_are_returned() {
        let ahead = ReadAhead::read(None, &*file(3), &header(1), 4096, Lsn(2)).unwrap();
        let first = ahead.group(&header(1), 4096, Lsn(1)).unwrap();
        assert_eq!((first.0.first, first.1), (Lsn(1), GROUP_HEADER_LEN..GROUP_HEADER_LEN + 1));
        let second = ahead.group(&header(1), 2 * 4096, Lsn(2)).unwrap();
        assert_eq!(ahead.bytes[second.1], [7]);
        assert_eq!(ahead.group(&header(1), 3 * 4096, Lsn(3)), None, "not durable before the read");
        assert_eq!(ahead.group(&header(2), 4096, Lsn(1)), None, "another use of the file");
        assert_eq!(ahead.group(&header(1), 0, Lsn(1)), None, "before the range");
        assert_eq!(ahead.group(&header(1), 1 << 19, Lsn(1)), None, "after the range");
    }

    #[test]
    fn the_range_grows_within_a_segment_and_restarts_in_the_next() {
        let file = file(1);
        let mut ahead = None;
        for len in [16, 32, 64, 128, 256, 512, 1024, 1024].map(|kib| kib << 10) {
            ahead = ReadAhead::read(ahead, &*file, &header(1), 4096, Lsn(1));
            assert_eq!(ahead.as_ref().unwrap().bytes.len(), len);
        }
        ahead = ReadAhead::read(ahead, &*file, &header(2), 4096, Lsn(1));
        assert_eq!(ahead.unwrap().bytes.len(), LEN_MIN);
        let end = (4 << 20) - 4096;
        let ahead = ReadAhead::read(None, &*file, &header(1), end, Lsn(1)).unwrap();
        assert_eq!(ahead.bytes.len(), BLOCK, "the file ends there");
    }
}
