//! Reads durable records in order, and follows the log as it grows.
//!
//! Recent groups are read from the buffers that they were written from. Older groups are read from
//! their files with [read-ahead](super::read_ahead), and verified each time.

use std::ops::Range;
use std::sync::Arc;

use strandline_disk::canary;

use crate::driver::Shared;
use crate::format::frame::{GROUP_HEADER_LEN, GroupHeader};
use crate::format::group;
use crate::format::record::{DecodeError, Record};
use crate::format::segment::{GROUPS_START, Segment, SegmentHeader};
use crate::read::read_ahead::{LoadedGroup, ReadAhead};
use crate::read::sealed_segment::SealedSegment;
use crate::recovery::scan::read_unchained_group;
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
    sealed: Option<SealedSegment>,
    /// Data read ahead from the active segment.
    ahead: Option<ReadAhead>,
}

/// Consecutive records in memory that the process owns. They never change, whatever happens to the
/// log or its files.
#[derive(Clone)]
pub struct Records {
    owner: Arc<dyn AsRef<[u8]> + Send + Sync>,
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
    /// Iterates over the records and their LSNs.
    ///
    /// # Errors
    ///
    /// An item is an error if another program wrote a group with a valid checksum and invalid
    /// records.
    pub fn iter(
        &self,
    ) -> impl Iterator<Item = std::result::Result<(Lsn, Record<'_>), DecodeError>> {
        let bytes = &(*self.owner).as_ref()[self.body.clone()];
        let first = self.first;
        let end = self.end;
        group::records(bytes, self.body_first, self.body_count).filter(move |record| match record {
            Ok((lsn, _)) => *lsn >= first && *lsn < end,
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
        let (source, durable) = {
            let state = self.shared.lock();
            let core = &state.core;
            let is_durable = self.next <= core.durable();
            (is_durable.then(|| self.find(core)).transpose()?, core.durable())
        };

        if !matches!(source, Some(Source::Sealed(_))) {
            // Release the previous segment so that it can be recycled.
            self.sealed = None;
        }
        let Some(source) = source else { return Ok(None) };
        if !matches!(source, Source::Active { .. }) {
            self.ahead = None;
        }

        let records = match source {
            Source::Recent(group) => {
                let len = group.body().len();
                let body = GROUP_HEADER_LEN..GROUP_HEADER_LEN + len;
                self.records(group.bytes, body, &group.header)
            }
            Source::Sealed(in_use) => {
                self.read_sealed(in_use).map_err(|error| self.closed_or(error))?
            }
            Source::Active { segment, header, offset } => {
                self.walk_active(&segment, &header, offset, durable)?
            }
        };

        let mut records = records;
        if records.first > self.next && !canary::is_on(canary::POSITION_NOT_COVERED) {
            return Err(Error::Corruption {
                path: self.shared.dir.clone(),
                offset: 0,
                expected: format!("a group with position {}", self.next),
                found: format!("one that begins with position {}", records.first),
            });
        }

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
        if core.segments().active().header.first <= self.next {
            return Ok(Source::Active {
                segment: core.segments().active().segment.clone(),
                header: core.segments().active().header,
                offset: core.segments().active().offset_of(self.next),
            });
        }
        let at =
            core.segments().sealed().partition_point(|in_use| in_use.header.first <= self.next);
        match at.checked_sub(1).and_then(|at| core.segments().sealed().get(at)) {
            Some(in_use) => Ok(Source::Sealed(in_use.clone())),
            None => Err(core.out_of_range(self.next)),
        }
    }

    /// Finds the next records in the active segment, starting with the group at `offset`.
    fn walk_active(
        &mut self,
        segment: &Segment,
        header: &SegmentHeader,
        mut offset: u64,
        durable: Lsn,
    ) -> Result<Records> {
        loop {
            let group =
                ReadAhead::load(&mut self.ahead, segment, header, offset, self.next, durable);
            let group = group.map_err(|error| self.trimmed_or(error))?;
            if group.header.end() > self.next {
                return Ok(self.decoded(&group));
            }
            offset += group.header.len_on_disk();
        }
    }

    /// Reads the next records from a sealed segment, and skips corruption that lies before them.
    fn read_sealed(&mut self, in_use: Arc<LiveSegment>) -> Result<Records> {
        let found = self.read_from_cursor(in_use.clone());
        let is_corruption =
            |error: &Error| matches!(error, Error::Corruption { .. } | Error::Io { .. });
        if found.as_ref().map_or_else(is_corruption, |records| records.first > self.next)
            && !self.shared.scrub_state().is_lost(self.next)
            && let Some(cursor) = self.sealed.as_mut().filter(|cursor| cursor.is_of(&in_use))
            && let Some(offset) = find_after_corruption(&in_use, self.next)
        {
            cursor.seek(offset);
            return self.walk_sealed();
        }
        found
    }

    /// Reads the next records, starting at the cursor or at the nearest index entry.
    fn read_from_cursor(&mut self, in_use: Arc<LiveSegment>) -> Result<Records> {
        let indexed = in_use.offset_of(self.next);
        let was_entered = self.sealed.as_ref().is_some_and(|cursor| cursor.is_of(&in_use));
        if !was_entered {
            if self.is_closed() {
                return Err(Error::Closed);
            }
            let mut cursor = SealedSegment::new(in_use);
            cursor.seek(indexed);
            self.sealed = Some(cursor);
        }
        let found = self.walk_sealed();
        if found.as_ref().is_ok_and(|records| records.first <= self.next) {
            return found;
        }
        // The index comes from a footer and is only advisory. If it led nowhere, start at the first
        // group. If the cursor ran into corruption, which may be only a marker, try the index
        // entry.
        let cursor = self.sealed.as_mut().expect("it was set above");
        let other = if was_entered { indexed.max(cursor.offset()) } else { GROUPS_START };
        if other == cursor.offset() {
            return found;
        }
        cursor.seek(other);
        self.walk_sealed().or_else(|error| if was_entered { found } else { Err(error) })
    }

    fn is_closed(&self) -> bool {
        matches!(self.shared.lock().core.failure(), Some(Error::Closed))
    }

    /// Replaces `error` if the log is closed. Its next instance may have recycled the file, which
    /// is not corruption.
    fn closed_or(&self, error: Error) -> Error {
        if self.is_closed() { Error::Closed } else { error }
    }

    /// Reads the next records from the cursor of the sealed segment.
    fn walk_sealed(&mut self) -> Result<Records> {
        let mut cursor = self.sealed.take().expect("the reader is in a sealed segment");
        let records = self.walk(&mut cursor);
        self.sealed = Some(cursor);
        records
    }

    fn walk(&self, cursor: &mut SealedSegment) -> Result<Records> {
        let loaded = cursor.group_containing(self.next)?;
        let group = &loaded.header;
        let in_use = cursor.in_use().clone();
        let path = &in_use.segment.path;
        let mut records = self.decoded(&loaded);
        cursor.seek(group.offset + group.len_on_disk());
        records.end = records.end.min(in_use.end.unwrap_or(records.end));
        if records.end <= self.next {
            return Err(Error::Corruption {
                path: path.clone(),
                offset: group.offset,
                expected: format!("a group with position {}", self.next),
                found: format!("one that ends before position {}", group.end()),
            });
        }
        Ok(records)
    }

    /// Wraps a group body from disk as records.
    fn decoded(&self, group: &LoadedGroup) -> Records {
        let LoadedGroup { header, bytes, body } = group;
        self.records(Arc::<Vec<u8>>::clone(bytes), body.clone(), header)
    }

    fn records(
        &self,
        owner: Arc<dyn AsRef<[u8]> + Send + Sync>,
        body: Range<usize>,
        header: &GroupHeader,
    ) -> Records {
        Records {
            owner,
            body,
            body_first: header.first,
            body_count: header.count,
            first: self.next.max(header.first),
            end: header.end(),
        }
    }

    /// Replaces `error` if the segment was trimmed while it was being read, which is not
    /// corruption.
    fn trimmed_or(&self, error: Error) -> Error {
        let state = self.shared.lock();
        if self.next < state.core.first() { state.core.out_of_range(self.next) } else { error }
    }
}

/// The offset of the valid group that contains `lsn`, if corruption separates it from the nearest
/// index entry.
fn find_after_corruption(in_use: &LiveSegment, lsn: Lsn) -> Option<u64> {
    let segment = &in_use.segment;
    let header = &in_use.header;
    let mut window = Window::of_len(RESYNC_READ_LEN);
    let offset = in_use.offset_of(lsn);
    // A valid group provides its own LSN and chain. Otherwise the walk resumes at the next valid
    // one.
    let group = read_unchained_group(segment, header, offset, &mut window).ok();
    let mut walk = match group {
        Some(group) => Walk { offset, next: group.first, chain: group.chain },
        None => Walk { offset, ..Walk::new(header) },
    };
    let end = in_use.end.unwrap_or(Lsn::MAX);
    let mut is_after_gap = false;
    while walk.next <= lsn {
        let offset = walk.offset;
        match walk.step(segment, header, end, &mut window)? {
            Step::Group(group) if group.end() > lsn => return is_after_gap.then_some(offset),
            Step::Group(_) => {}
            Step::Gap(_) => is_after_gap = true,
        }
    }
    None
}

/// The error for invalid data where a durable group should be.
pub(crate) fn corrupt(path: &std::path::Path, offset: u64, found: &dyn std::fmt::Display) -> Error {
    Error::Corruption {
        path: path.to_path_buf(),
        offset,
        expected: "a group that was durable".into(),
        found: found.to_string(),
    }
}
