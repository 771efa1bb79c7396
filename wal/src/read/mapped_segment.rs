//! Reads a sealed segment through a memory map, one group at a time.
//!
//! Accessing mapped bytes that the disk cannot read kills the process (see [`Map`]). Every group is
//! therefore prefetched with a system call that reports read errors, and its header is prefetched
//! before its length is trusted. One call covers many groups of ordinary size. An unreadable block
//! later in that range does not hide the groups before it.
//!
//! Limitation: the kernel may evict prefetched pages before they are accessed, or while a caller
//! holds the records. If they have become unreadable by then, the process is still killed.

use std::ops::Range;
use std::sync::Arc;

use crate::disk::{Disk, Map};
use crate::format::frame::{GROUP_HEADER_LEN, GroupHeader};
use crate::format::group;
use crate::format::segment::GROUPS_START;
use crate::read::reader::corrupt;
use crate::segments::LiveSegment;
use crate::{Error, Lsn, Result};

/// The size of the first prefetch, in bytes, unless a group is longer. The kernel reads this much
/// around the first byte anyway. Each further prefetch is twice as long.
const PREFETCH_LEN_MIN: usize = 64 << 10;
/// The largest prefetch. At this size the system call is negligible compared with the checksums.
const PREFETCH_LEN_MAX: usize = 512 << 10;

/// A cursor over the groups of a mapped segment.
pub(crate) struct MappedSegment {
    /// Keeps the file from being recycled.
    in_use: Arc<LiveSegment>,
    map: Map,
    /// The offset of the next group.
    offset: u64,
    /// The bytes from `offset` up to here have been prefetched.
    touched: usize,
    /// The size of the next prefetch.
    prefetch_len: usize,
}

impl MappedSegment {
    /// Maps the segment and positions the cursor at its first group.
    pub(crate) fn open(disk: &dyn Disk, in_use: Arc<LiveSegment>) -> Result<Self> {
        let map = disk.map_front(&in_use.segment.path, in_use.groups_end())?;
        Ok(Self { in_use, map, offset: GROUPS_START, touched: 0, prefetch_len: PREFETCH_LEN_MIN })
    }

    pub(crate) fn is_of(&self, in_use: &Arc<LiveSegment>) -> bool {
        Arc::ptr_eq(&self.in_use, in_use)
    }

    pub(crate) fn in_use(&self) -> &Arc<LiveSegment> {
        &self.in_use
    }

    /// The mapped memory, which contains the group bodies.
    pub(crate) fn memory(&self) -> impl AsRef<[u8]> + Send + Sync + 'static {
        Memory { map: self.map.clone(), _in_use: self.in_use.clone() }
    }

    /// The offset of the next group, in bytes.
    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    /// Moves the cursor to the group at `offset`.
    pub(crate) fn seek(&mut self, offset: u64) {
        if offset < self.offset {
            self.touched = 0;
        }
        self.offset = offset;
    }

    /// Advances to the first group that ends after the LSN `next`. Returns its header and the range
    /// of its body.
    ///
    /// # Errors
    ///
    /// If that group or one before it is corrupt or unreadable.
    pub(crate) fn group_containing(&mut self, next: Lsn) -> Result<(GroupHeader, Range<usize>)> {
        loop {
            let (group, body) = self.group()?;
            if group.end() > next {
                return Ok((group, body));
            }
            self.seek(self.offset + group.len_on_disk());
        }
    }

    /// Validates the group at the cursor.
    fn group(&mut self) -> Result<(GroupHeader, Range<usize>)> {
        let start = usize::try_from(self.offset).unwrap_or(usize::MAX);
        let body_start = start.saturating_add(GROUP_HEADER_LEN);
        self.touch(start..body_start)?;
        let header = &self.in_use.header;
        let bytes = self.map.get(start..).unwrap_or(&[]);
        let group = GroupHeader::decode(bytes, header.log_id, header.sequence, self.offset)
            .map_err(|error| self.corruption(&error))?;
        let body_len = usize::try_from(group.body_len).unwrap_or(usize::MAX);
        let body = body_start..body_start.saturating_add(body_len);
        if body.end > self.map.len() {
            return Err(self.corruption(&"a body that extends beyond the file"));
        }
        self.touch(body.clone())?;
        let checked = group::check_body(&group, &self.map[body.clone()]);
        checked.map_err(|error| self.corruption(&error))?;
        Ok((group, body))
    }

    /// The error for corruption at the cursor.
    fn corruption(&self, found: &dyn std::fmt::Display) -> Error {
        corrupt(&self.in_use.segment.path, self.offset, found)
    }

    /// Prefetches `range` and some of the following data, so that it can be accessed safely.
    fn touch(&mut self, range: Range<usize>) -> Result<()> {
        if range.end <= self.touched {
            return Ok(());
        }
        let start = range.start.max(self.touched);
        let end = range.end.max(start.saturating_add(self.prefetch_len));
        self.prefetch_len = (2 * self.prefetch_len).min(PREFETCH_LEN_MAX);
        self.touched = match self.map.touch(start..end) {
            Ok(()) => end,
            Err(error) if error.is_unreadable() => match error_offset(&error) {
                // The bad block is beyond the requested range. It is tried again when the cursor
                // gets there.
                Some(bad) if bad >= range.end => bad,
                // Retry once, like every read of the log, because the error may be transient.
                _ => {
                    self.map.touch(start..range.end)?;
                    range.end
                }
            },
            Err(error) => return Err(error),
        };
        Ok(())
    }
}

/// The file offset at which a read failed.
fn error_offset(error: &Error) -> Option<usize> {
    match error {
        Error::Io { offset, .. } => usize::try_from(*offset).ok(),
        _ => None,
    }
}

/// A mapped segment, which is not recycled while this value exists.
struct Memory {
    map: Map,
    _in_use: Arc<LiveSegment>,
}

impl AsRef<[u8]> for Memory {
    fn as_ref(&self) -> &[u8] {
        &self.map
    }
}
