//! A segment that holds records, with a sparse index of its groups.
//!
//! `SegmentSet` keeps one for each segment of the log. A reader holds an `Arc` of the sealed
//! segment that it is in, which keeps the file from being recycled. A shared value cannot be
//! changed, so a truncation or a repair replaces it with a modified copy.

use std::sync::Arc;

use crate::Lsn;
use crate::format::frame::BLOCK_LEN;
use crate::format::segment::{GROUPS_START, Segment, SegmentHeader};

/// The largest distance between indexed groups, in bytes. The index of a 64 MiB segment therefore
/// takes at most 16 KiB, however small its groups are.
const INDEX_STEP_MAX: u64 = 64 << 10;
/// The number of index entries to aim for in segments of up to 64 MiB.
const INDEX_LEN: u64 = 1024;

/// A segment file during one use, from the write of its header until it is recycled or removed.
#[derive(Debug)]
pub(crate) struct LiveSegment {
    pub segment: Segment,
    pub header: SegmentHeader,
    /// The LSN after the last record that belongs to the log. `None` while the segment is active.
    pub end: Option<Lsn>,
    /// The first LSN and the offset of some groups, in ascending order. A reader starts at the
    /// nearest entry. For segments sealed before the log was opened, it comes from the footer.
    index: Vec<(Lsn, u64)>,
    /// Shared with the copies that `ending_at` and `in_file` make. Its reference count shows
    /// whether a reader still holds an earlier copy.
    readers: Arc<()>,
}

impl LiveSegment {
    pub(crate) fn new(
        segment: Segment,
        header: SegmentHeader,
        index: Vec<(Lsn, u64)>,
        end: Option<Lsn>,
    ) -> Self {
        Self { segment, header, end, index, readers: Arc::new(()) }
    }

    /// Describes the same use of the same file with a different end.
    pub(super) fn ending_at(&self, end: Lsn) -> Self {
        Self { end: Some(end), ..self.in_file(self.segment.clone(), self.index.clone()) }
    }

    /// Describes the same records in a replacement file that has taken this file's name. The reader
    /// count is shared, because an existing reader may read either file.
    pub(super) fn in_file(&self, segment: Segment, index: Vec<(Lsn, u64)>) -> Self {
        Self { segment, header: self.header, end: self.end, index, readers: self.readers.clone() }
    }

    /// Whether a reader may still read this file. Such a file must not be overwritten.
    pub(super) fn has_readers(this: &Arc<Self>) -> bool {
        Arc::strong_count(this) > 1 || Arc::strong_count(&this.readers) > 1
    }

    /// The LSN after the last record of a sealed segment.
    pub(crate) fn sealed_end(&self) -> Lsn {
        self.end.expect("a sealed segment has an end")
    }

    /// The offset at which the space for groups ends and the footer begins.
    pub(crate) fn groups_end(&self) -> u64 {
        self.segment.groups_end()
    }

    pub(crate) fn index(&self) -> &[(Lsn, u64)] {
        &self.index
    }

    /// The offset of the nearest indexed group at or before `lsn`.
    pub(crate) fn offset_of(&self, lsn: Lsn) -> u64 {
        let after = self.index.partition_point(|(first, _)| *first <= lsn);
        after.checked_sub(1).map_or(GROUPS_START, |at| self.index[at].1)
    }

    /// Adds a group to the index if it is far enough from the previous entry. The distance is
    /// `segment length / INDEX_LEN`, but at least 4 KiB and at most 64 KiB.
    pub(crate) fn index_group(&mut self, first: Lsn, offset: u64) {
        let step = (self.segment.len / INDEX_LEN).clamp(BLOCK_LEN, INDEX_STEP_MAX);
        if self.index.last().is_none_or(|(_, last)| offset >= last + step) {
            self.index.push((first, offset));
        }
    }

    /// Removes the index entries of groups that start at or after `lsn`.
    pub(super) fn unindex_from(&mut self, lsn: Lsn) {
        self.index.retain(|(first, _)| *first < lsn);
    }
}
