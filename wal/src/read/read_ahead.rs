//! Read-ahead for the active segment.
//!
//! The active segment is never mapped, and its file usually bypasses the page cache. Each small
//! group would cost two disk reads. A sequential reader therefore reads a larger range at once, and
//! doubles it each time up to [`LEN_MAX`].
//!
//! The segment grows while it is read. A buffer is valid only for groups that were durable *before*
//! it was filled, because later ones may have been half written at that time.

use std::ops::Range;
use std::sync::Arc;

use crate::Lsn;
use crate::disk::File;
use crate::format::frame::{GROUP_HEADER_LEN, GroupHeader};
use crate::format::segment::SegmentHeader;

/// The size of the first read, in bytes. It is small, so that reading one record stays cheap.
const LEN_MIN: usize = 16 << 10;
/// The size of the largest read, in bytes. Most groups fit, because they are sealed at this size.
const LEN_MAX: usize = 1 << 20;

/// A buffered range of the active segment.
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
    /// Reads a range that starts at `offset` and is longer than the previous one. Returns `None` on
    /// a read error, after which the caller reads each group separately.
    pub(crate) fn read(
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
    pub(crate) fn group(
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

    /// The buffer, which contains the group bodies.
    pub(crate) fn bytes(&self) -> Arc<Vec<u8>> {
        self.bytes.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::disk::simulated::SimulatedDisk;
    use crate::disk::{Disk, OpenMode};

    const BLOCK: usize = 4096;

    fn header(sequence: u64) -> SegmentHeader {
        SegmentHeader {
            in_use: true,
            log_id: 5,
            sequence,
            first: Lsn(1),
            chain: 0,
            len: 4 << 20,
            trimmed: Lsn(0),
            previous: 0,
        }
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
        assert_eq!(ahead.bytes()[second.1], [7]);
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
            assert_eq!(ahead.as_ref().unwrap().bytes().len(), len);
        }
        ahead = ReadAhead::read(ahead, &*file, &header(2), 4096, Lsn(1));
        assert_eq!(ahead.unwrap().bytes().len(), LEN_MIN);
        let end = (4 << 20) - 4096;
        let ahead = ReadAhead::read(None, &*file, &header(1), end, Lsn(1)).unwrap();
        assert_eq!(ahead.bytes().len(), BLOCK, "the file ends there");
    }
}
