//! A read-ahead buffer for scanning a segment sequentially, and a reader of groups on top of it.
//! Recovery, the scrub and the repairs read segments this way.
//!
//! A read through a window never fails. An unreadable block is filled with ones and counted in
//! `Window::unreadable`, so that one bad sector does not end a scan. A caller that must tell an I/O
//! error from corruption checks that count.

use std::ops::Range;

use strandline_disk::Buffer;

use crate::format::frame::{BLOCK_LEN, GROUP_HEADER_LEN, GroupDecodeError, GroupHeader};
use crate::format::group;
use crate::format::segment::{Segment, SegmentHeader};

/// The default size of a read, in bytes. It is large enough that the pause between reads is
/// negligible.
const WINDOW_LEN: usize = 4 << 20;
/// The most bytes before the current offset that can be retained.
const KEPT_LEN: u64 = 1 << 20;
/// An offset beyond every segment, from which there is no data to retain.
const KEEP_NOTHING: u64 = u64::MAX;

/// A buffered range of a segment. Unreadable blocks are filled with ones, so they look corrupt.
pub(crate) struct Window {
    /// The offset of `bytes` in the segment.
    start: u64,
    /// The data. It is aligned, so that direct reads need no copy.
    bytes: Buffer,
    /// The segment that `bytes` belongs to.
    of: Option<crate::format::segment::SegmentId>,
    /// The size of a read, in bytes.
    len: usize,
    /// The offset from which data is retained when the window advances.
    keep: u64,
    /// The total number of bytes read.
    pub bytes_read: u64,
    /// The number of blocks that could not be read.
    pub unreadable: u64,
}

impl Window {
    pub(crate) fn new() -> Self {
        Self::of_len(WINDOW_LEN)
    }

    /// Creates a window that reads `len` bytes at a time.
    pub(crate) fn of_len(len: usize) -> Self {
        Self {
            start: 0,
            bytes: Buffer::with_capacity(0),
            of: None,
            len,
            keep: KEEP_NOTHING,
            bytes_read: 0,
            unreadable: 0,
        }
    }

    /// Returns `len` bytes at `offset`, or fewer at the end of the segment. `offset` must be a
    /// multiple of the block size.
    pub(crate) fn bytes(&mut self, segment: &Segment, offset: u64, len: usize) -> &[u8] {
        let within = self.of == Some(segment.id)
            && offset >= self.start
            && usize::try_from(offset - self.start)
                .is_ok_and(|from| from + len <= self.bytes.len());
        if !within {
            self.fill(segment, offset, len.max(self.len));
        }
        let from = usize::try_from(offset - self.start).expect("the offset is within the window");
        let to = (from + len).min(self.bytes.len());
        &self.bytes[from.min(to)..to]
    }

    /// Reads the groups that were written to `segment` under `header`.
    pub(crate) fn groups<'a>(
        &'a mut self,
        segment: &'a Segment,
        header: &'a SegmentHeader,
    ) -> Groups<'a> {
        Groups { segment, header, window: self }
    }

    /// Discards the buffered data and resets the count of unreadable blocks.
    pub(crate) fn forget(&mut self) {
        self.of = None;
        self.unreadable = 0;
    }

    /// Retains the data from `offset` on when the window advances, up to [`KEPT_LEN`] bytes.
    /// Recovery uses this for the last groups, which it must write again after the scan.
    pub(crate) fn keep_back_to(&mut self, offset: u64) {
        self.keep = offset;
    }

    /// Copies `range` if it is completely buffered and no block was unreadable.
    pub(crate) fn held(&self, segment: &Segment, range: Range<u64>) -> Option<Buffer> {
        let place = |offset: u64| usize::try_from(offset.checked_sub(self.start)?).ok();
        let is_valid = self.of == Some(segment.id) && self.unreadable == 0;
        let held = self.bytes.get(place(range.start)?..place(range.end)?);
        held.filter(|_| is_valid).map(Buffer::from)
    }

    /// Moves the window so that it holds `len` bytes at `offset`, and the retained data before
    /// them. Only the bytes that are not buffered yet are read.
    fn fill(&mut self, segment: &Segment, offset: u64, len: usize) {
        let stays = self.of == Some(segment.id)
            && (self.start..offset).contains(&self.keep)
            && offset - self.keep <= KEPT_LEN;
        let start = if stays { self.keep } else { offset };
        let len = len + usize::try_from(offset - start).expect("little is retained");
        let left = usize::try_from(segment.len.saturating_sub(start)).unwrap_or(usize::MAX);
        let kept = self.keep_from(segment, start).min(left);
        self.of = Some(segment.id);
        self.start = start;
        self.bytes.resize(len.max(kept).min(left));
        let fresh = &mut self.bytes.as_mut_slice()[kept..];
        let at = start + u64::try_from(kept).expect("it is in memory");
        let count = match segment.file.read_at(fresh, at) {
            Ok(count) => count,
            Err(_) => {
                self.unreadable += fill_block_by_block(segment, fresh, at);
                fresh.len()
            }
        };
        self.bytes.resize(kept + count);
        self.bytes_read += u64::try_from(count).expect("it is in memory");
    }

    /// Moves the buffered data from `offset` on to the front, and returns its length.
    fn keep_from(&mut self, segment: &Segment, offset: u64) -> usize {
        let from = offset.checked_sub(self.start).and_then(|from| usize::try_from(from).ok());
        let len = self.bytes.len();
        let is_held = |from: &usize| self.of == Some(segment.id) && *from < len;
        let Some(from) = from.filter(is_held) else { return 0 };
        self.bytes.as_mut_slice().copy_within(from.., 0);
        len - from
    }
}

/// The groups of one use of a segment file, read through a window.
pub(crate) struct Groups<'a> {
    pub segment: &'a Segment,
    pub header: &'a SegmentHeader,
    pub window: &'a mut Window,
}

type Decoded = Result<GroupHeader, GroupDecodeError>;

impl Groups<'_> {
    /// Whether the space for groups has a block at `offset`.
    pub(crate) fn has_block(&self, offset: u64) -> bool {
        offset + BLOCK_LEN <= self.segment.groups_end()
    }

    /// Reads and validates only the header of the group at `offset`.
    pub(crate) fn read_header(&mut self, offset: u64) -> Decoded {
        let bytes = self.window.bytes(self.segment, offset, GROUP_HEADER_LEN);
        GroupHeader::decode(bytes, self.header.log_id, self.header.sequence, offset)
    }

    /// Reads and validates the group at `offset`, without checking that it follows its predecessor.
    pub(crate) fn read_unchained(&mut self, offset: u64) -> Decoded {
        self.read_header(offset).and_then(|group| self.read_body(offset, group))
    }

    /// Validates the body of `group`, whose header is at `offset`.
    pub(crate) fn read_body(&mut self, offset: u64, group: GroupHeader) -> Decoded {
        if group.len_on_disk() > self.segment.groups_end().saturating_sub(offset) {
            return Err(GroupDecodeError::Length(group.body_len));
        }

        let body_len = usize::try_from(group.body_len).expect("it fits into a segment");
        let bytes = self.window.bytes(self.segment, offset, GROUP_HEADER_LEN + body_len);
        let body = bytes.get(GROUP_HEADER_LEN..).unwrap_or(&[]);
        group::check_body(&group, body)?;
        group::check_records(body, group.count)?;
        Ok(group)
    }
}

/// Reads each block separately, so that one bad sector does not hide its neighbours. Returns the
/// number of unreadable blocks.
fn fill_block_by_block(segment: &Segment, bytes: &mut [u8], offset: u64) -> u64 {
    let block_len = usize::try_from(BLOCK_LEN).expect("a small constant");
    let mut at = offset;
    let mut unreadable = 0;
    for block in bytes.chunks_mut(block_len) {
        // Retry once, because a block that fails here is permanently treated as corrupt.
        let read = segment.file.read_at(block, at).or_else(|_| segment.file.read_at(block, at));
        block[*read.as_ref().unwrap_or(&0)..].fill(u8::MAX);
        unreadable += u64::from(read.is_err());
        at += BLOCK_LEN;
    }
    unreadable
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::format::segment::SegmentId;
    use strandline_disk::{Disk, OpenMode, SimulatedDisk};

    const LEN: usize = 64 << 10;

    fn segment(disk: &SimulatedDisk, id: u64, salt: usize) -> Segment {
        let path = Path::new("/").join(SegmentId(id).file_name());
        let file = disk.open(&path, OpenMode::Create).unwrap();
        let content: Vec<u8> =
            (0..LEN).map(|at| u8::try_from((at / 4096 + at + salt) % 251).unwrap()).collect();
        file.write_at(&content, 0).unwrap();
        Segment { id: SegmentId(id), path, file, len: LEN as u64, is_reserved: false }
    }

    /// The window returns the segment's bytes regardless of earlier reads, and reads nothing twice.
    #[test]
    fn every_range_matches_the_segment() {
        let disk = SimulatedDisk::new(1);
        let segments = [segment(&disk, 1, 0), segment(&disk, 2, 7)];
        let mut window = Window::of_len(3 * 4096);
        let mut random = strandline_disk::simulated::Random::new(5);
        for _ in 0..300 {
            let of = random.index(2);
            let (offset, len) = (4096 * random.index(16), 1 + random.index(20_000));
            let found = window.bytes(&segments[of], offset as u64, len).to_vec();
            let mut expected = vec![0; len];
            let count = segments[of].file.read_at(&mut expected, offset as u64).unwrap();
            assert_eq!(found, expected[..count], "{len} bytes at {offset} of segment {of}");
        }
        // The same holds when earlier data is retained.
        for _ in 0..100 {
            let mut window = Window::of_len(3 * 4096);
            let (mut offset, mut keep) = (0, 0);
            while offset < LEN {
                window.keep_back_to(keep as u64);
                let len = (1 + random.index(20_000)).min(LEN - offset);
                window.bytes(&segments[0], offset as u64, len);
                let mut expected = vec![0; offset + len - keep];
                segments[0].file.read_at(&mut expected, keep as u64).unwrap();
                let range = keep as u64..(offset + len) as u64;
                let held = window.held(&segments[0], range).map(|held| held.to_vec());
                assert_eq!(held, Some(expected), "{offset}");
                assert!(
                    window.held(&segments[1], 0..0).is_none(),
                    "the range is in another segment"
                );
                offset += len.next_multiple_of(4096);
                keep = keep.max(offset.min(LEN) - random.index(offset.min(LEN) - keep + 1));
            }
            assert!(window.bytes_read <= LEN as u64, "nothing was read twice");
        }
        let mut window = Window::of_len(4096);
        for offset in (0..LEN as u64).step_by(4096) {
            window.bytes(&segments[0], offset, 3 * 4096);
        }
        assert_eq!(window.bytes_read, LEN as u64);
    }

    #[test]
    fn an_advancing_window_retains_data_up_to_its_limit() {
        let disk = SimulatedDisk::new(1);
        let id = SegmentId(1);
        let file = disk.open(Path::new(&id.file_name()), OpenMode::Create).unwrap();
        file.allocate(2 * KEPT_LEN).unwrap();
        let segment = Segment::open(&*disk, Path::new(""), id).unwrap();

        let mut window = Window::of_len(4096);
        window.bytes(&segment, BLOCK_LEN, 1);
        window.keep_back_to(BLOCK_LEN);
        for (distance, is_held) in [(KEPT_LEN, true), (KEPT_LEN + BLOCK_LEN, false)] {
            window.bytes(&segment, BLOCK_LEN + distance, 1);
            assert_eq!(window.held(&segment, BLOCK_LEN..2 * BLOCK_LEN).is_some(), is_held);
        }
    }
}
