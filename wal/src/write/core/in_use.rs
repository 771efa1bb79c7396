//! A segment as a part of the log.

use std::sync::Arc;

use crate::Lsn;
use crate::format::frame::BLOCK_LEN;
use crate::format::segment::{GROUPS_START, Segment, SegmentHeader};

/// A segment that holds a part of the log.
#[derive(Debug)]
pub(crate) struct InUse {
    pub segment: Segment,
    pub header: SegmentHeader,
    /// First position and offset of some groups, ascending, at most [`INDEX_STEP_MAX`] and a group apart:
    /// readers walk from one of them. In segments sealed before the log was opened, those that the footer names.
    pub offsets: Vec<(Lsn, u64)>,
    /// Position after the last record that counts; later ones are void. `None` while active.
    pub end: Option<Lsn>,
    /// Shared by all that describe this use of the file: see [`is_read`](Self::is_read).
    readers: Arc<()>,
}

/// How far apart the groups are whose places are kept, in bytes, at the most: 16 KiB of memory for a
/// segment of 64 MiB, however small its groups.
const INDEX_STEP_MAX: u64 = 64 << 10;
/// Groups of a segment whose places are kept, up to that size.
const INDEX_LEN: u64 = 1024;

impl InUse {
    pub(crate) fn new(
        segment: Segment,
        header: SegmentHeader,
        offsets: Vec<(Lsn, u64)>,
        end: Option<Lsn>,
    ) -> Self {
        Self { segment, header, offsets, end, readers: Arc::new(()) }
    }

    /// The same use of the same file, which ends elsewhere.
    pub(crate) fn ending_at(&self, end: Lsn) -> Self {
        let (segment, offsets, readers) =
            (self.segment.clone(), self.offsets.clone(), self.readers.clone());
        Self { segment, header: self.header, offsets, end: Some(end), readers }
    }

    /// The same records in another file, which takes the name of this one. Whoever reads here may come to have either
    /// mapped.
    pub(crate) fn in_file(&self, segment: Segment, offsets: Vec<(Lsn, u64)>) -> Self {
        Self { segment, header: self.header, offsets, end: self.end, readers: self.readers.clone() }
    }

    /// Whether anybody but the log itself holds this, or an earlier description of the same use of the file: a
    /// reader, or whoever keeps the records that it gave, also from before this log was opened. They have it mapped, so
    /// it must not be written.
    pub(crate) fn is_read(this: &Arc<Self>) -> bool {
        Arc::strong_count(this) > 1
            || Arc::strong_count(&this.readers) > 1
            || this.segment.file.is_mapped()
    }

    /// Where the groups end: what lies behind that is the footer's, and may be written.
    pub(crate) fn groups_end(&self) -> u64 {
        self.segment.groups_end()
    }

    /// Where to walk from to get to `lsn`.
    pub(crate) fn offset_of(&self, lsn: Lsn) -> u64 {
        let after = self.offsets.partition_point(|(first, _)| *first <= lsn);
        after.checked_sub(1).map_or(GROUPS_START, |at| self.offsets[at].1)
    }

    /// A group was written; notes its place if the last one noted is far enough away.
    pub(crate) fn note_group(&mut self, first: Lsn, offset: u64) {
        let step = (self.segment.len / INDEX_LEN).clamp(BLOCK_LEN, INDEX_STEP_MAX);
        let last = self.offsets.last().map(|(_, offset)| *offset);
        if last.is_none_or(|last| offset >= last + step) {
            self.offsets.push((first, offset));
        }
    }
}
