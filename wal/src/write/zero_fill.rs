//! Decides when the log writes zeros ahead of its groups.
//!
//! The first write to a block that the file system has only *reserved* also changes the file's
//! metadata, which about doubles the time of a small commit. Before a small group goes into such
//! blocks, the log therefore writes a *slice* of zeros, which pays that cost once for many groups.
//!
//! ```text
//! | header | groups ............ | zeros ...... | reserved ............... | footer |
//!                                ^ cursor       ^ end
//! ```
//!
//! A large group gets no zeros, because writing its bytes twice would take longer than changing the
//! metadata. A segment that is never used gets none either.
//!
//! The zeros are a durable write of the log's `Core`. They start at or after the cursor, so they
//! replace no group, and no later group is submitted until they are complete. If they fail, they
//! may still reach the disk at any time, so the log continues in a new segment.

use std::ops::Range;
use std::sync::Arc;

use strandline_disk::Buffer;

use crate::Options;
use crate::format::frame::BLOCK_LEN;
use crate::segments::create::SLICE_LEN;

/// A slice is at most as long as this many of the largest groups.
const GROUPS_PER_SLICE: usize = 4;

/// A group is small if a slice holds at least this many like it. By default that is 64 KiB, which a
/// disk writes in about the time of a sync.
const SMALL_GROUPS_PER_SLICE: u64 = 16;

/// The zeros of the active segment.
pub(super) struct ZeroFill {
    slice_len: u64,
    /// The offset up to which the segment needs no more zeros.
    end: u64,
    /// Whether a write has failed since the active segment began.
    has_failed: bool,
    /// The bytes of a whole slice, kept for the next one.
    slice: Option<Arc<Buffer>>,
}

impl ZeroFill {
    /// Starts in a segment that has only reserved blocks, or in one that has none.
    pub(super) fn new(options: &Options, is_reserved: bool) -> Self {
        let slice_len = SLICE_LEN.min(GROUPS_PER_SLICE * options.group_size_max) as u64;
        let slice_len = slice_len.next_multiple_of(BLOCK_LEN);
        let mut fill = Self { slice_len, end: 0, has_failed: false, slice: None };
        fill.begin_segment(is_reserved);
        fill
    }

    /// Moves to the next segment. One that follows a failed write gets no zeros. Otherwise a disk
    /// that refuses only those would use up segments for ever, and never be given a group.
    pub(super) fn begin_segment(&mut self, is_reserved: bool) {
        let follows_failure = std::mem::take(&mut self.has_failed);
        self.end = if is_reserved && !follows_failure { 0 } else { u64::MAX };
    }

    pub(super) fn write_failed(&mut self) {
        self.has_failed = true;
    }

    /// Returns the offset and the bytes of the zeros that must precede a group of `len` bytes, if
    /// any. `room` is the part of the segment that is left for groups.
    pub(super) fn before_group(
        &mut self,
        room: Range<u64>,
        len: u64,
    ) -> Option<(u64, Arc<Buffer>)> {
        if room.start + len <= self.end || len > self.slice_len / SMALL_GROUPS_PER_SLICE {
            return None;
        }

        let start = room.start.max(self.end);
        assert!(start < room.end, "the plan keeps groups within their segment");
        self.end = room.end.min(start + self.slice_len);

        let len = self.end - start;
        let zeros = || Arc::new(Buffer::zeroed(usize::try_from(len).expect("a slice is small")));
        let is_whole = len == self.slice_len;
        Some((start, if is_whole { self.slice.get_or_insert_with(zeros).clone() } else { zeros() }))
    }

    pub(super) fn has_buffer(&self) -> bool {
        self.slice.is_some()
    }

    pub(super) fn release_buffer(&mut self) {
        self.slice = None;
    }
}
