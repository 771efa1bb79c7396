//! Reads a sealed segment, one group at a time.

use std::sync::Arc;

use crate::format::segment::GROUPS_START;
use crate::read::read_ahead::{LoadedGroup, ReadAhead};
use crate::segments::LiveSegment;
use crate::{Lsn, Result};

/// A cursor over the groups of a sealed segment.
pub(crate) struct SealedSegment {
    /// Keeps the file from being recycled.
    in_use: Arc<LiveSegment>,
    ahead: Option<ReadAhead>,
    /// The offset of the next group.
    offset: u64,
}

impl SealedSegment {
    /// Positions a cursor at the first group of the segment.
    pub(crate) fn new(in_use: Arc<LiveSegment>) -> Self {
        Self { in_use, ahead: None, offset: GROUPS_START }
    }

    pub(crate) fn is_of(&self, in_use: &Arc<LiveSegment>) -> bool {
        Arc::ptr_eq(&self.in_use, in_use)
    }

    pub(crate) fn in_use(&self) -> &Arc<LiveSegment> {
        &self.in_use
    }

    /// The offset of the next group, in bytes.
    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    /// Moves the cursor to the group at `offset`.
    pub(crate) fn seek(&mut self, offset: u64) {
        self.offset = offset;
    }

    /// Advances to the first group that ends after the LSN `next`, and returns it.
    ///
    /// # Errors
    ///
    /// If that group or one before it is corrupt or unreadable.
    pub(crate) fn group_containing(&mut self, next: Lsn) -> Result<LoadedGroup> {
        let LiveSegment { segment, header, .. } = &*self.in_use;
        loop {
            // Every group of a sealed segment is durable.
            let group =
                ReadAhead::load(&mut self.ahead, segment, header, self.offset, next, Lsn::MAX)?;
            if group.header.end() > next {
                return Ok(group);
            }
            self.offset += group.header.len_on_disk();
        }
    }
}
