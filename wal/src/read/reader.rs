//! Reads durable records in order, and follows the log as it grows.
//!
//! Recent groups are read from the buffers that they were written from. Older groups are read from
//! their files with [read-ahead](super::read_ahead), and verified each time.
//!
//! To find an LSN in a file, a reader starts at the nearest entry of the segment's sparse index and
//! steps from group to group. If it meets corruption on the way, it searches for the next valid
//! group, so that only reads of the damaged records fail.

use std::ops::Range;
use std::sync::Arc;

use strandline_disk::canary;

use crate::driver::Shared;
use crate::format::frame::{GROUP_HEADER_LEN, GroupHeader};
use crate::format::group;
use crate::format::record::{DecodeError, Record};
use crate::format::segment::{GROUPS_START, Segment, SegmentHeader};
use crate::read::read_ahead::{LoadedGroup, ReadAhead};
use crate::recovery::walk::{Step, Walk};
use crate::recovery::window::Window;
use crate::segments::LiveSegment;
use crate::write::Core;
use crate::{Error, Lsn, Result};

/// The size of a read while searching for a valid group after corruption, in bytes.
const RESYNC_READ_LEN: usize = 256 << 10;

/// Reads a log in LSN order. The segment that a reader is in cannot be recycled.
pub struct Reader {
    shared: Arc<Shared>,
    next: Lsn,
    /// The sealed segment being read.
    sealed: Option<Cursor>,
    /// Data read ahead from the active segment.
    ahead: Option<ReadAhead>,
}

/// The memory that holds a group.
type Owner = Arc<dyn AsRef<[u8]> + Send + Sync>;

/// Consecutive records in memory that the process owns. They never change, whatever happens to the
/// log or its files.
#[derive(Clone)]
pub struct Records {
    owner: Owner,
    body: Range<usize>,
    /// The LSN of the first record in the body.
    body_first: Lsn,
    /// The number of records in the body.
    body_count: u32,
    /// Records before this LSN are skipped.
    first: Lsn,
    /// Records from this LSN on are skipped.
    end: Lsn,
}

impl Records {
    /// The records from `next` on of the group whose body is this range of `owner`.
    fn new(owner: Owner, body: Range<usize>, group: &GroupHeader, next: Lsn) -> Self {
        let GroupHeader { first: body_first, count: body_count, .. } = *group;
        Self { owner, body, body_first, body_count, first: next.max(body_first), end: group.end() }
    }

    /// Iterates over the records and their LSNs.
    ///
    /// # Errors
    ///
    /// An item is an error if another program wrote a group with a valid checksum and invalid
    /// records.
    pub fn iter(
        &self,
    ) -> impl Iterator<Item = std::result::Result<(Lsn, Record<'_>), DecodeError>> {
        let records = group::records(self.as_ref(), self.body_first, self.body_count);
        records.filter(move |record| match record {
            Ok((lsn, _)) => (self.first..self.end).contains(lsn),
            Err(_) => true,
        })
    }

    /// The LSN of the first record.
    pub fn first(&self) -> Lsn {
        self.first
    }

    /// The LSN after the last record.
    pub fn end(&self) -> Lsn {
        self.end
    }
}

/// The memory that contains the records and their headers. Every payload is a slice of it, so
/// payloads can be passed on without copying.
impl AsRef<[u8]> for Records {
    fn as_ref(&self) -> &[u8] {
        &(*self.owner).as_ref()[self.body.clone()]
    }
}

/// The place to read a group from.
enum Source {
    Recent(group::Group),
    Sealed(Arc<LiveSegment>),
    Active { segment: Segment, header: SegmentHeader, offset: u64 },
}

impl Reader {
    pub(crate) fn new(shared: Arc<Shared>, from: Lsn) -> Self {
        Self { shared, next: from.max(Lsn(1)), sealed: None, ahead: None }
    }

    /// The LSN of the next record to read.
    pub fn next_lsn(&self) -> Lsn {
        self.next
    }

    /// Skips the records before `lsn`. The reader never moves backwards.
    pub fn skip_to(&mut self, lsn: Lsn) {
        self.next = self.next.max(lsn);
    }

    /// Returns the remaining records of the next group, or `None` if all durable records have been
    /// read.
    ///
    /// # Errors
    ///
    /// - [`Error::OutOfRange`] if the next LSN has been trimmed.
    /// - [`Error::Corruption`] or [`Error::Io`] if the group is corrupt or unreadable.
    /// - [`Error::Closed`] if the log is closed and the reader would have to enter another segment.
    pub fn next_records(&mut self) -> Result<Option<Records>> {
        self.read_next(true)
    }

    /// Like [`next_records`](Self::next_records), but also returns `None` if the group is no longer
    /// in memory. It never waits for the disk.
    #[doc(hidden)]
    pub fn next_records_in_memory(&mut self) -> Result<Option<Records>> {
        self.read_next(false)
    }

    fn read_next(&mut self, may_read_file: bool) -> Result<Option<Records>> {
        let (source, durable) = {
            let state = self.shared.lock();
            let core = &state.core;
            let is_durable = self.next <= core.durable();
            (is_durable.then(|| self.find(core)).transpose()?, core.durable())
        };

        let source = source.filter(|source| may_read_file || matches!(source, Source::Recent(_)));
        if !matches!(source, Some(Source::Sealed(_))) {
            // Release the previous segment so that it can be recycled.
            self.sealed = None;
        }
        let Some(source) = source else { return Ok(None) };
        if !matches!(source, Source::Active { .. }) {
            self.ahead = None;
        }

        let next = self.next;
        let mut records = match source {
            Source::Recent(group) => {
                let body = GROUP_HEADER_LEN..GROUP_HEADER_LEN + group.body().len();
                Records::new(group.bytes, body, &group.header, next)
            }
            Source::Sealed(in_use) => {
                self.read_sealed(in_use).map_err(|error| self.closed_or(error))?
            }
            Source::Active { segment, header, offset } => {
                let group = self.read_active(&segment, &header, offset, durable);
                let group = group.map_err(|error| self.trimmed_or(error))?;
                Records::new(group.bytes, group.body, &group.header, next)
            }
        };

        // The group is valid but starts too late. Returning it would silently skip records.
        if records.first > self.next && !canary!("wal/position-not-covered") {
            return Err(Error::Corruption {
                path: self.shared.dir.clone(),
                offset: 0,
                expected: format!("a group with position {}", self.next),
                found: format!("one that begins with position {}", records.first),
            });
        }

        // After a truncation, the last group may still contain dropped records.
        records.end = records.end.min(durable.next());
        self.next = records.end;
        Ok(Some(records))
    }

    fn find(&self, core: &Core) -> Result<Source> {
        if self.next < core.first() {
            return Err(core.out_of_range(self.next));
        }
        if let Some(group) = core.recent_group(self.next) {
            return Ok(Source::Recent(group.clone()));
        }

        let active = core.segments().active();
        if active.header.first <= self.next {
            let offset = active.offset_of(self.next);
            return Ok(Source::Active {
                segment: active.segment.clone(),
                header: active.header,
                offset,
            });
        }

        let sealed = core.segments().sealed();
        let after = sealed.partition_point(|in_use| in_use.header.first <= self.next);
        let at = after.checked_sub(1).ok_or_else(|| core.out_of_range(self.next))?;
        Ok(Source::Sealed(sealed[at].clone()))
    }

    /// Reads the next group from the active segment, and skips corruption between the index entry
    /// at `indexed` and that group.
    fn read_active(
        &mut self,
        segment: &Segment,
        header: &SegmentHeader,
        indexed: u64,
        durable: Lsn,
    ) -> Result<LoadedGroup> {
        let next = self.next;
        let mut find = |mut offset| {
            ReadAhead::find(&mut self.ahead, segment, header, &mut offset, next, durable)
        };
        find(indexed).or_else(|error| {
            let offset = find_after_corruption(segment, header, indexed, next, durable.next());
            find(offset.ok_or(error)?)
        })
    }

    /// Reads the next records from a sealed segment, and skips corruption that lies before them.
    fn read_sealed(&mut self, in_use: Arc<LiveSegment>) -> Result<Records> {
        let next = self.next;
        let was_entered = self.sealed.as_ref().is_some_and(|at| Arc::ptr_eq(&at.in_use, &in_use));
        if !was_entered {
            if self.is_closed() {
                return Err(Error::Closed);
            }
            self.sealed = Some(Cursor { offset: in_use.offset_of(next), in_use, ahead: None });
        }

        let cursor = self.sealed.as_mut().expect("it was set above");
        let found = cursor.read_or_seek(next, was_entered);

        // The damage may lie only between the index entry and the wanted group. Search behind it,
        // unless a scrub has already found that this very record is unreadable.
        let is_corruption =
            |error: &Error| matches!(error, Error::Corruption { .. } | Error::Io { .. });
        if found.as_ref().map_or_else(is_corruption, |records| records.first > next)
            && !self.shared.scrub_state().is_lost(next)
            && let Some(offset) = cursor.find_after_corruption(next)
        {
            cursor.offset = offset;
            return cursor.read(next);
        }
        found
    }

    fn is_closed(&self) -> bool {
        matches!(self.shared.lock().core.failure(), Some(Error::Closed))
    }

    /// Replaces `error` if the log is closed. Its next instance may have recycled the file, which
    /// is not corruption.
    fn closed_or(&self, error: Error) -> Error {
        if self.is_closed() { Error::Closed } else { error }
    }

    /// Replaces `error` if the segment was trimmed while it was being read, which is not
    /// corruption.
    fn trimmed_or(&self, error: Error) -> Error {
        let state = self.shared.lock();
        if self.next < state.core.first() { state.core.out_of_range(self.next) } else { error }
    }
}

/// A position in a sealed segment.
struct Cursor {
    /// Keeps the file from being recycled.
    in_use: Arc<LiveSegment>,
    ahead: Option<ReadAhead>,
    /// The offset of the next group.
    offset: u64,
}

impl Cursor {
    /// Reads the records from `next` to the end of their group, and moves past that group.
    fn read(&mut self, next: Lsn) -> Result<Records> {
        let LiveSegment { segment, header, end, .. } = &*self.in_use;
        // Every group of a sealed segment is durable.
        let loaded =
            ReadAhead::find(&mut self.ahead, segment, header, &mut self.offset, next, Lsn::MAX)?;
        let group = loaded.header;
        self.offset = group.offset + group.len_on_disk();

        let mut records = Records::new(loaded.bytes, loaded.body, &group, next);
        // If the segment was truncated within this group, the remaining LSNs belong to the next
        // one.
        records.end = records.end.min(end.unwrap_or(records.end));
        if records.end <= next {
            let expected = format!("a group with position {next}");
            let found = format!("one that ends before position {}", group.end());
            return Err(segment.corruption(group.offset, expected, found));
        }
        Ok(records)
    }

    /// Like [`read`](Self::read), but tries a second offset if that does not find `next`. If
    /// `was_entered` is set, the cursor is where an earlier read left it. Otherwise it is at the
    /// nearest index entry.
    fn read_or_seek(&mut self, next: Lsn, was_entered: bool) -> Result<Records> {
        let found = self.read(next);
        if found.as_ref().is_ok_and(|records| records.first <= next) {
            return found;
        }

        // The index comes from a footer and is only advisory. If it led nowhere, start at the first
        // group. If the cursor ran into corruption, which may be only a marker, try the index
        // entry.
        let indexed = self.in_use.offset_of(next);
        let other = if was_entered { indexed.max(self.offset) } else { GROUPS_START };
        if other == self.offset {
            return found;
        }
        self.offset = other;
        self.read(next).or_else(|error| if was_entered { found } else { Err(error) })
    }

    /// Applies [`find_after_corruption`] to this segment.
    fn find_after_corruption(&self, lsn: Lsn) -> Option<u64> {
        let LiveSegment { segment, header, end, .. } = &*self.in_use;
        let indexed = self.in_use.offset_of(lsn);
        find_after_corruption(segment, header, indexed, lsn, end.unwrap_or(Lsn::MAX))
    }
}

/// The offset of the valid group that contains `lsn`, if corruption separates it from the nearest
/// index entry, which is at `offset`. The segment's durable records end before the LSN `end`.
fn find_after_corruption(
    segment: &Segment,
    header: &SegmentHeader,
    offset: u64,
    lsn: Lsn,
    end: Lsn,
) -> Option<u64> {
    let mut window = Window::of_len(RESYNC_READ_LEN);
    let mut groups = window.groups(segment, header);
    // A valid group provides its own LSN and chain. Otherwise the walk resumes at the next valid
    // one.
    let mut walk = match groups.read_unchained(offset) {
        Ok(group) => Walk { offset, next: group.first, chain: group.chain },
        Err(_) => Walk { offset, ..Walk::new(header) },
    };

    let mut is_after_gap = false;
    while walk.next <= lsn {
        let offset = walk.offset;
        match walk.step(&mut groups, end)? {
            Step::Group(group) if group.end() > lsn => return is_after_gap.then_some(offset),
            Step::Group(_) => {}
            Step::Gap(_) => is_after_gap = true,
        }
    }
    None
}
