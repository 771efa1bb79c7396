//! Reads durable records in order, and follows the log as it grows.
//!
//! Records are not copied if that can be avoided. Recent groups are read from the buffers that they
//! were written from, and sealed segments through a memory map. Only older groups of the active
//! segment are read from the file, with [read-ahead](super::read_ahead). Compressed groups are
//! decompressed into new memory.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use crate::disk::{Buffer, File, twice};
use crate::driver::Shared;
use crate::format::frame::{GROUP_HEADER_LEN, GroupHeader};
use crate::format::group;
use crate::format::record::{DecodeError, Record};
use crate::format::segment::{GROUPS_START, SegmentHeader};
use crate::read::mapped_segment::MappedSegment;
use crate::read::read_ahead::ReadAhead;
use crate::recovery::scan::read_unchained_group;
use crate::recovery::walk::{Step, Walk};
use crate::recovery::window::Window;
use crate::segments::LiveSegment;
use crate::write::Core;
use crate::{Error, Lsn, Result, canary};

/// The size of a read while searching for a valid group after corruption, in bytes.
const RESYNC_READ_LEN: usize = 256 << 10;

/// Reads a log in LSN order. The segment that a reader is in cannot be recycled.
pub struct Reader {
    shared: Arc<Shared>,
    next: Lsn,
    /// The sealed segment being read.
    sealed: Option<MappedSegment>,
    /// Data read ahead from the active segment.
    ahead: Option<ReadAhead>,
}

/// Consecutive records that share the log's memory.
///
/// They stay valid while they are held, even if this process closes and reopens the log. Another
/// process that opens the log does not know about them and may overwrite them.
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
    /// An item is an error if a mapped file was modified after it was checked, or if another
    /// program wrote a group with a valid checksum and invalid records.
    pub fn iter(
        &self,
    ) -> impl Iterator<Item = std::result::Result<(Lsn, Record<'_>), DecodeError>> {
        let bytes = &(*self.owner).as_ref()[self.body.clone()];
        let (first, end) = (self.first, self.end);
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
    Active {
        file: Arc<dyn File>,
        header: SegmentHeader,
        offset: u64,
        /// Whether the offset may come from a tail hint.
        is_hinted: bool,
        path: std::path::PathBuf,
    },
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
    /// - [`Error::RemovedFeature`] if an earlier version encrypted it.
    /// - [`Error::Closed`] if the log is closed and the reader would have to map another segment.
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
                self.records(BufferOwner(group.bytes), body, &group.header)
            }
            Source::Sealed(in_use) => self.read_sealed(in_use)?,
            Source::Active { file, header, offset, is_hinted, path } => {
                match self.walk_active(&*file, &header, offset, durable, &path) {
                    Ok(records) if records.first <= self.next => records,
                    // Like a footer, a tail hint is only advisory. Fall back to the first group.
                    _ if is_hinted && offset > GROUPS_START => {
                        self.walk_active(&*file, &header, GROUPS_START, durable, &path)?
                    }
                    records => records?,
                }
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
                file: core.segments().active().segment.file.clone(),
                header: core.segments().active().header,
                offset: core.segments().active().offset_of(self.next),
                is_hinted: core.options().tail_hint_interval > 0,
                path: core.segments().active().segment.path.clone(),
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
        file: &dyn File,
        header: &SegmentHeader,
        mut offset: u64,
        durable: Lsn,
        path: &std::path::Path,
    ) -> Result<Records> {
        loop {
            let (group, bytes, body) = self.read_active(file, header, offset, durable, path)?;
            offset += group.len_on_disk();
            if group.end() > self.next {
                return self.decoded(ReadAheadOwner(bytes), body, &group, path);
            }
        }
    }

    /// Reads the group at `offset` of the active segment, from the read-ahead buffer if possible.
    fn read_active(
        &mut self,
        file: &dyn File,
        header: &SegmentHeader,
        offset: u64,
        durable: Lsn,
        path: &std::path::Path,
    ) -> Result<(GroupHeader, Arc<Vec<u8>>, Range<usize>)> {
        let found = |ahead: &Option<ReadAhead>| {
            let ahead = ahead.as_ref()?;
            let (group, body) = ahead.group(header, offset, self.next)?;
            Some((group, ahead.bytes(), body))
        };
        if let Some(found) = found(&self.ahead) {
            return Ok(found);
        }
        self.ahead = ReadAhead::read(self.ahead.take(), file, header, offset, durable);
        if let Some(found) = found(&self.ahead) {
            return Ok(found);
        }
        // The group is larger than the buffer or corrupt. A separate read shows which.
        let loaded = twice(|| load(file, header, offset, path));
        let (group, bytes) = loaded.map_err(|error| self.trimmed_or(error))?;
        let body = 0..bytes.len();
        Ok((group, Arc::new(bytes), body))
    }

    /// Reads the next records from a sealed segment, and skips corruption that lies before them.
    fn read_sealed(&mut self, in_use: Arc<LiveSegment>) -> Result<Records> {
        let found = self.read_from_cursor(in_use.clone());
        let is_corruption =
            |error: &Error| matches!(error, Error::Corruption { .. } | Error::Io { .. });
        if found.as_ref().map_or_else(is_corruption, |records| records.first > self.next)
            && !self.shared.scrub_state().is_lost(self.next)
            && let Some(mapped) = self.sealed.as_mut().filter(|mapped| mapped.is_of(&in_use))
            && let Some(offset) = find_after_corruption(&in_use, self.next)
        {
            mapped.seek(offset);
            return self.walk_sealed();
        }
        found
    }

    /// Reads the next records, starting at the cursor or at the nearest index entry.
    fn read_from_cursor(&mut self, in_use: Arc<LiveSegment>) -> Result<Records> {
        let hinted = in_use.offset_of(self.next);
        let was_mapped = self.sealed.as_ref().is_some_and(|mapped| mapped.is_of(&in_use));
        if !was_mapped {
            let mut mapped = self.map(in_use)?;
            mapped.seek(hinted);
            self.sealed = Some(mapped);
        }
        let found = self.walk_sealed();
        if found.as_ref().is_ok_and(|records| records.first <= self.next) {
            return found;
        }
        // The index comes from a footer and is only advisory. If it led nowhere, start at the first
        // group. If the cursor ran into corruption, which may be only a marker, try the index
        // entry.
        let mapped = self.sealed.as_mut().expect("it was set above");
        let other = if was_mapped { hinted.max(mapped.offset()) } else { GROUPS_START };
        if other == mapped.offset() {
            return found;
        }
        mapped.seek(other);
        self.walk_sealed().or_else(|error| if was_mapped { found } else { Err(error) })
    }

    /// Maps a segment, provided that the log is still open afterwards. The next instance of the log
    /// checks only once, during recovery, which files are mapped.
    fn map(&self, in_use: Arc<LiveSegment>) -> Result<MappedSegment> {
        let mapped = MappedSegment::open(&*self.shared.disk, in_use);
        match self.shared.lock().core.failure() {
            Some(Error::Closed) => Err(Error::Closed),
            _ => mapped,
        }
    }

    /// Reads the next records from the cursor of the mapped segment.
    fn walk_sealed(&mut self) -> Result<Records> {
        let mut mapped = self.sealed.take().expect("the segment has been mapped");
        let records = self.walk(&mut mapped);
        self.sealed = Some(mapped);
        records
    }

    fn walk(&self, mapped: &mut MappedSegment) -> Result<Records> {
        let (group, body) = mapped.group_containing(self.next)?;
        let in_use = mapped.in_use().clone();
        let path = &in_use.segment.path;
        let mut records = self.decoded(mapped.memory(), body, &group, path)?;
        // Advance only after decoding has succeeded, so that a retry reports the same error.
        mapped.seek(group.offset + group.len_on_disk());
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

    /// Wraps a group body from disk as records, and decompresses it if necessary.
    fn decoded(
        &self,
        owner: impl AsRef<[u8]> + Send + Sync + 'static,
        body: Range<usize>,
        header: &GroupHeader,
        path: &std::path::Path,
    ) -> Result<Records> {
        let bytes = &owner.as_ref()[body.clone()];
        let decoded = match header.decode_body(bytes) {
            Ok(Cow::Borrowed(_)) => None,
            Ok(Cow::Owned(records)) => Some(records),
            Err(error) => {
                let unsupported = error.unsupported(path, header.offset);
                return Err(unsupported.unwrap_or_else(|| corrupt(path, header.offset, &error)));
            }
        };
        Ok(match decoded {
            None => self.records(owner, body, header),
            Some(records) => {
                let all = 0..records.len();
                self.records(records, all, header)
            }
        })
    }

    fn records(
        &self,
        owner: impl AsRef<[u8]> + Send + Sync + 'static,
        body: Range<usize>,
        header: &GroupHeader,
    ) -> Records {
        Records {
            owner: Arc::new(owner),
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
        match self.next < state.core.first() {
            true => state.core.out_of_range(self.next),
            false => error,
        }
    }
}

/// The offset of the valid group that contains `lsn`, if corruption separates it from the nearest
/// index entry.
fn find_after_corruption(in_use: &LiveSegment, lsn: Lsn) -> Option<u64> {
    let (segment, header) = (&in_use.segment, &in_use.header);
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

struct ReadAheadOwner(Arc<Vec<u8>>);

impl AsRef<[u8]> for ReadAheadOwner {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

struct BufferOwner(Arc<Buffer>);

impl AsRef<[u8]> for BufferOwner {
    fn as_ref(&self) -> &[u8] {
        self.0.as_slice()
    }
}

/// Reads the group at `offset` from the file of the active segment.
fn load(
    file: &dyn File,
    header: &SegmentHeader,
    offset: u64,
    path: &std::path::Path,
) -> Result<(GroupHeader, Vec<u8>)> {
    let mut bytes = [0; GROUP_HEADER_LEN];
    file.read_at(&mut bytes, offset)?;
    let group = GroupHeader::decode(&bytes, header.log_id, header.sequence, offset)
        .map_err(|error| corrupt(path, offset, &error))?;
    let body_len = usize::try_from(group.body_len).unwrap_or(usize::MAX);
    if u64::from(group.body_len) > header.len {
        return Err(corrupt(path, offset, &"a body longer than the segment"));
    }
    let mut body = vec![0; body_len];
    let header_len = u64::try_from(GROUP_HEADER_LEN).expect("a small constant");
    let count = file.read_at(&mut body, offset + header_len)?;
    body.truncate(count);
    group::check_body(&group, &body).map_err(|error| corrupt(path, offset, &error))?;
    Ok((group, body))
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
