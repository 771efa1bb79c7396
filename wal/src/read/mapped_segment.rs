//! A sealed segment that is read through its map, from group to group.
//!
//! To look at mapped bytes that the disk cannot read ends the process (see [`crate::disk::Map`]). So every group is
//! touched before it is looked at, its header before its length is believed; what cannot be read is then an error, as it
//! is where the file is read. That is a call into the system, and readers mostly go on: a stretch is touched at a
//! time, many groups of the usual size. A place in that stretch that cannot be read hides nothing in front of it.
//!
//! Left out: what was touched may be dropped from memory before it is looked at, or while somebody holds the records, and
//! be unreadable by then. That still ends the process.

use std::ops::Range;
use std::sync::Arc;

use crate::disk::{Disk, Map};
use crate::format::frame::{GROUP_HEADER_LEN, GroupHeader};
use crate::format::group;
use crate::format::segment::GROUPS_START;
use crate::read::reader::corrupt;
use crate::write::core::InUse;
use crate::{Error, Lsn, Result};

/// How much is touched at first, in bytes, unless a group is longer: so little that the system reads it in one go around
/// the first byte that is asked for. Each time after that it is twice as much, for who reads on.
const STRETCH_LEN_MIN: usize = 64 << 10;
/// How much is touched at once at the most: so much that the call does not count beside the checksums.
const STRETCH_LEN_MAX: usize = 512 << 10;

/// See the module's documentation.
pub(crate) struct MappedSegment {
    /// Keeps the file from being used again.
    in_use: Arc<InUse>,
    map: Map,
    /// Where the next group stands.
    offset: u64,
    /// From `offset` up to here the bytes have been touched.
    touched: usize,
    /// How much is touched next.
    stretch_len: usize,
}

impl MappedSegment {
    /// Maps the segment, to be read from its first group on.
    pub(crate) fn open(disk: &dyn Disk, in_use: Arc<InUse>) -> Result<Self> {
        let map = disk.map_front(&in_use.segment.path, in_use.groups_end())?;
        Ok(Self { in_use, map, offset: GROUPS_START, touched: 0, stretch_len: STRETCH_LEN_MIN })
    }

    pub(crate) fn is_of(&self, in_use: &Arc<InUse>) -> bool {
        Arc::ptr_eq(&self.in_use, in_use)
    }

    pub(crate) fn in_use(&self) -> &Arc<InUse> {
        &self.in_use
    }

    /// The memory that bodies lie in.
    pub(crate) fn memory(&self) -> impl AsRef<[u8]> + Send + Sync + 'static {
        Memory { map: self.map.clone(), _in_use: self.in_use.clone() }
    }

    /// Where the next group stands, in bytes.
    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    /// Reads on from the group at `offset`.
    pub(crate) fn go_to(&mut self, offset: u64) {
        if offset < self.offset {
            self.touched = 0;
        }
        self.offset = offset;
    }

    /// Goes on to the first group that reaches beyond `next`, or holds it: its header, and where its body lies.
    ///
    /// # Errors
    ///
    /// If it, or one on the way there, is corrupt or cannot be read.
    pub(crate) fn group_behind(&mut self, next: Lsn) -> Result<(GroupHeader, Range<usize>)> {
        loop {
            let (group, body) = self.group()?;
            if group.end() > next {
                return Ok((group, body));
            }
            self.go_to(self.offset + group.len_on_disk());
        }
    }

    /// The group that stands here.
    fn group(&mut self) -> Result<(GroupHeader, Range<usize>)> {
        let start = usize::try_from(self.offset).unwrap_or(usize::MAX);
        let body_start = start.saturating_add(GROUP_HEADER_LEN);
        self.touch(start..body_start)?;
        let header = &self.in_use.header;
        let bytes = self.map.get(start..).unwrap_or(&[]);
        let group = GroupHeader::decode(bytes, header.log_id, header.sequence, self.offset)
            .map_err(|refusal| self.refused(&refusal))?;
        let body_len = usize::try_from(group.body_len).unwrap_or(usize::MAX);
        let body = body_start..body_start.saturating_add(body_len);
        if body.end > self.map.len() {
            return Err(self.refused(&"a body that reaches beyond the file"));
        }
        self.touch(body.clone())?;
        let checked = group::check_body(&group, &self.map[body.clone()]);
        checked.map_err(|refusal| self.refused(&refusal))?;
        Ok((group, body))
    }

    /// The error for what stands here.
    fn refused(&self, found: &dyn std::fmt::Display) -> Error {
        corrupt(&self.in_use.segment.path, self.offset, found)
    }

    /// Brings this range into memory, and with it what follows, so that it can be looked at.
    fn touch(&mut self, range: Range<usize>) -> Result<()> {
        if range.end <= self.touched {
            return Ok(());
        }
        let start = range.start.max(self.touched);
        let end = range.end.max(start.saturating_add(self.stretch_len));
        self.stretch_len = (2 * self.stretch_len).min(STRETCH_LEN_MAX);
        self.touched = match self.map.touch(start..end) {
            Ok(()) => end,
            Err(error) if error.is_unreadable() => match bad_place(&error) {
                // Not in the way yet. It is asked for again when it is.
                Some(bad) if bad >= range.end => bad,
                // Once more, as wherever the log is read: it may have been a matter of a moment.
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

/// Where in the file something could not be read.
fn bad_place(error: &Error) -> Option<usize> {
    match error {
        Error::Io { offset, .. } => usize::try_from(*offset).ok(),
        _ => None,
    }
}

/// A mapped segment, which is not used again while this holds it.
struct Memory {
    map: Map,
    _in_use: Arc<InUse>,
}

impl AsRef<[u8]> for Memory {
    fn as_ref(&self) -> &[u8] {
        &self.map
    }
}
