//! Reading records in order from a position on, up to what is durable, and then on as it grows.
//!
//! Nothing is copied where it can be helped: recent groups are read from the buffers they were
//! written from, sealed segments from their mapping. Only older groups of the active segment, which is
//! never mapped, are read from its file, a stretch at a time (see [`crate::read::read_ahead`]). Groups that are compressed
//! on the disk are decompressed into memory of their own, and encrypted ones decrypted.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use crate::disk::{Buffer, File, twice};
use crate::format::frame::{GROUP_HEADER_LEN, GroupHeader};
use crate::format::group;
use crate::format::record::Record;
use crate::format::segment::{GROUPS_START, SegmentHeader};
use crate::read::mapped_segment::MappedSegment;
use crate::read::read_ahead::Ahead;
use crate::recovery::scan::read_loose_group;
use crate::recovery::walk::{Step, Walk};
use crate::recovery::window::Window;
use crate::wal::Shared;
use crate::write::core::{Core, InUse};
use crate::{Error, Lsn, Result, canary};

/// How much is read at once to find what stands behind corruption, in bytes.
const BEHIND_CORRUPTION_LEN: usize = 256 << 10;

/// Reads a log in order. A reader that is behind keeps the segment it reads from being recycled.
pub struct Reader {
    shared: Arc<Shared>,
    next: Lsn,
    /// The sealed segment being read.
    sealed: Option<MappedSegment>,
    /// What was read of the active segment beyond what was asked for.
    ahead: Option<Ahead>,
}

/// Some consecutive records, sharing the memory of the log. They stay as they are while they are held, also when the log
/// is closed and opened again; only another process that opens it then does not know of them.
#[derive(Clone)]
pub struct Records {
    owner: Arc<dyn AsRef<[u8]> + Send + Sync>,
    body: Range<usize>,
    /// Position of the first record in the body.
    body_first: Lsn,
    /// How many records the body holds.
    body_count: u32,
    /// Records before this one are left out.
    first: Lsn,
    /// Records from this one on are left out.
    end: Lsn,
}

impl Records {
    /// The records with their positions.
    ///
    /// # Errors
    ///
    /// An item is a refusal if memory no longer holds what was checked when it was read, which
    /// happens if a mapped file is changed from outside, or if the log was written by another program whose
    /// checksums are right and whose records are not.
    pub fn iter(
        &self,
    ) -> impl Iterator<Item = std::result::Result<(Lsn, Record<'_>), crate::format::record::DecodeError>>
    {
        let bytes = &(*self.owner).as_ref()[self.body.clone()];
        let (first, end) = (self.first, self.end);
        group::records(bytes, self.body_first, self.body_count).filter(move |record| match record {
            Ok((lsn, _)) => *lsn >= first && *lsn < end,
            Err(_) => true,
        })
    }

    /// Position of the first record.
    pub fn first(&self) -> Lsn {
        self.first
    }

    /// The position after the last record.
    pub fn end(&self) -> Lsn {
        self.end
    }
}

/// The memory in which the records lie, headers and all: what an iteration yields are parts of it. For
/// who hands payloads on without copying them.
impl AsRef<[u8]> for Records {
    fn as_ref(&self) -> &[u8] {
        &(*self.owner).as_ref()[self.body.clone()]
    }
}

/// Where a group is to be read from.
enum Source {
    Recent(group::Group),
    Sealed(Arc<InUse>),
    Active {
        file: Arc<dyn File>,
        header: SegmentHeader,
        offset: u64,
        /// Whether the offset may have been told by a recovery point.
        is_told: bool,
        path: std::path::PathBuf,
    },
}

impl Reader {
    pub(crate) fn new(shared: Arc<Shared>, from: Lsn) -> Self {
        Self { shared, next: from.max(Lsn(1)), sealed: None, ahead: None }
    }

    /// The position that is read next.
    pub fn next_lsn(&self) -> Lsn {
        self.next
    }

    /// Leaves out what is before this position. One that is behind the reader changes nothing.
    pub fn skip_to(&mut self, lsn: Lsn) {
        self.next = self.next.max(lsn);
    }

    /// The next records, as many as lie together; none when all that is durable has been read.
    ///
    /// # Errors
    ///
    /// [`Error::OutOfRange`] if the position has been trimmed, [`Error::Corruption`] if what stands
    /// there is corrupt, [`Error::Io`] if it cannot be read, [`Error::RemovedFeature`] if it
    /// cannot be decrypted, [`Error::Closed`] if the log was closed and it would have to be read from a segment that
    /// this reader is not in yet.
    pub fn next_records(&mut self) -> Result<Option<Records>> {
        let (source, durable) = {
            let state = self.shared.lock();
            let core = &state.core;
            let is_there = self.next <= core.durable();
            (is_there.then(|| self.find(core)).transpose()?, core.durable())
        };
        if !matches!(source, Some(Source::Sealed(_))) {
            // What it has of another segment would keep that from being used again.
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
            Source::Active { file, header, offset, is_told, path } => {
                match self.walk_active(&*file, &header, offset, durable, &path) {
                    Ok(records) if records.first <= self.next => records,
                    // The place may be told by a recovery point, which decides as little as a footer.
                    _ if is_told && offset > GROUPS_START => {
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
        let recent = core.recent.iter().rev();
        let mut recent = recent.skip_while(|group| group.header.first > self.next);
        if let Some(group) = recent.next()
            && group.header.end() > self.next
        {
            return Ok(Source::Recent(group.clone()));
        }
        if core.active.header.first <= self.next {
            return Ok(Source::Active {
                file: core.active.segment.file.clone(),
                header: core.active.header,
                offset: core.active.offset_of(self.next),
                is_told: core.options.tail_hint_interval > 0,
                path: core.active.segment.path.clone(),
            });
        }
        let at = core.sealed.partition_point(|in_use| in_use.header.first <= self.next);
        match at.checked_sub(1).and_then(|at| core.sealed.get(at)) {
            Some(in_use) => Ok(Source::Sealed(in_use.clone())),
            None => Err(core.out_of_range(self.next)),
        }
    }

    /// The next records of the active segment, from the group at `offset` on. All up to `durable` is durable.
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
                return self.decoded(StretchOwner(bytes), body, &group, path);
            }
        }
    }

    /// The group at `offset` of the active segment: from what was read ahead, or from the file. All
    /// up to `durable` is durable.
    fn read_active(
        &mut self,
        file: &dyn File,
        header: &SegmentHeader,
        offset: u64,
        durable: Lsn,
        path: &std::path::Path,
    ) -> Result<(GroupHeader, Arc<Vec<u8>>, Range<usize>)> {
        let found = |ahead: &Option<Ahead>| {
            let ahead = ahead.as_ref()?;
            let (group, body) = ahead.group(header, offset, self.next)?;
            Some((group, ahead.bytes(), body))
        };
        if let Some(found) = found(&self.ahead) {
            return Ok(found);
        }
        self.ahead = Ahead::read(self.ahead.take(), file, header, offset, durable);
        if let Some(found) = found(&self.ahead) {
            return Ok(found);
        }
        // Larger than what is read ahead, or corrupt: read by itself, it says which.
        let loaded = twice(|| load(file, header, offset, path));
        let (group, bytes) = loaded.map_err(|error| self.trimmed_or(error))?;
        let body = 0..bytes.len();
        Ok((group, Arc::new(bytes), body))
    }

    /// Corruption in front of the records hides them only as long as nobody looks behind it.
    fn read_sealed(&mut self, in_use: Arc<InUse>) -> Result<Records> {
        let found = self.read_on(in_use.clone());
        let is_corruption =
            |error: &Error| matches!(error, Error::Corruption { .. } | Error::Io { .. });
        if found.as_ref().map_or_else(is_corruption, |records| records.first > self.next)
            && !self.shared.scrubber().is_lost(self.next)
            && let Some(mapped) = self.sealed.as_mut().filter(|mapped| mapped.is_of(&in_use))
            && let Some(offset) = behind_corruption(&in_use, self.next)
        {
            mapped.go_to(offset);
            return self.walk_sealed();
        }
        found
    }

    /// The next records, from where this reader is or where they are said to be.
    fn read_on(&mut self, in_use: Arc<InUse>) -> Result<Records> {
        let told = in_use.offset_of(self.next);
        let is_on_its_way = self.sealed.as_ref().is_some_and(|mapped| mapped.is_of(&in_use));
        if !is_on_its_way {
            let mut mapped = self.map(in_use)?;
            mapped.go_to(told);
            self.sealed = Some(mapped);
        }
        let found = self.walk_sealed();
        if found.as_ref().is_ok_and(|records| records.first <= self.next) {
            return found;
        }
        // The place may be told by a footer, which decides nothing: who does not find the records there walks from the
        // first group. Who came from there and met corruption goes on where they are said to be: it may have been a marker.
        let mapped = self.sealed.as_mut().expect("it was set above");
        let other = if is_on_its_way { told.max(mapped.offset()) } else { GROUPS_START };
        if other == mapped.offset() {
            return found;
        }
        mapped.go_to(other);
        self.walk_sealed().or_else(|error| if is_on_its_way { found } else { Err(error) })
    }

    /// Maps a segment while the log is open: who opens it next asks which files are mapped before it uses one again,
    /// and not later.
    fn map(&self, in_use: Arc<InUse>) -> Result<MappedSegment> {
        let mapped = MappedSegment::open(&*self.shared.disk, in_use);
        match self.shared.lock().core.failure() {
            Some(Error::Closed) => Err(Error::Closed),
            _ => mapped,
        }
    }

    /// The next records, from where this reader is in the segment on.
    fn walk_sealed(&mut self) -> Result<Records> {
        let mut mapped = self.sealed.take().expect("who reads has mapped it");
        let records = self.walk(&mut mapped);
        self.sealed = Some(mapped);
        records
    }

    fn walk(&self, mapped: &mut MappedSegment) -> Result<Records> {
        let (group, body) = mapped.group_behind(self.next)?;
        let in_use = mapped.in_use().clone();
        let path = &in_use.segment.path;
        let mut records = self.decoded(mapped.memory(), body, &group, path)?;
        // Only now: who gives the key that was missing reads on from here.
        mapped.go_to(group.offset + group.len_on_disk());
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

    /// The records of a body as it stands on disk: parts of it, or memory of their own if they are compressed or
    /// encrypted.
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
            Err(refusal) => {
                let error = refusal.not_understood(path, header.offset);
                return Err(error.unwrap_or_else(|| corrupt(path, header.offset, &refusal)));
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

    /// A segment that was trimmed while it was being read is not corrupt.
    fn trimmed_or(&self, error: Error) -> Error {
        let state = self.shared.lock();
        match self.next < state.core.first() {
            true => state.core.out_of_range(self.next),
            false => error,
        }
    }
}

/// Where the sound group with this position stands, if there is corruption between it and the place that leads there.
fn behind_corruption(in_use: &InUse, lsn: Lsn) -> Option<u64> {
    let (segment, header) = (&in_use.segment, &in_use.header);
    let mut window = Window::of_len(BEHIND_CORRUPTION_LEN);
    let offset = in_use.offset_of(lsn);
    // Any sound group says what belongs there; if it is not sound the next one does.
    let group = read_loose_group(segment, header, offset, &mut window).ok();
    let mut walk = match group {
        Some(group) => Walk { offset, next: group.first, chain: group.chain },
        None => Walk { offset, ..Walk::new(header) },
    };
    let end = in_use.end.unwrap_or(Lsn::MAX);
    let mut is_behind = false;
    while walk.next <= lsn {
        let offset = walk.offset;
        match walk.step(segment, header, end, &mut window)? {
            Step::Group(group) if group.end() > lsn => return is_behind.then_some(offset),
            Step::Group(_) => {}
            Step::Gap(_) => is_behind = true,
        }
    }
    None
}

struct StretchOwner(Arc<Vec<u8>>);

impl AsRef<[u8]> for StretchOwner {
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

/// Reads the group at `offset` of the active segment's file.
fn load(
    file: &dyn File,
    header: &SegmentHeader,
    offset: u64,
    path: &std::path::Path,
) -> Result<(GroupHeader, Vec<u8>)> {
    let mut bytes = [0; GROUP_HEADER_LEN];
    file.read_at(&mut bytes, offset)?;
    let group = GroupHeader::decode(&bytes, header.log_id, header.sequence, offset)
        .map_err(|refusal| corrupt(path, offset, &refusal))?;
    let body_len = usize::try_from(group.body_len).unwrap_or(usize::MAX);
    if u64::from(group.body_len) > header.len {
        return Err(corrupt(path, offset, &"a body longer than the segment"));
    }
    let mut body = vec![0; body_len];
    let header_len = u64::try_from(GROUP_HEADER_LEN).expect("a small constant");
    let count = file.read_at(&mut body, offset + header_len)?;
    body.truncate(count);
    group::check_body(&group, &body).map_err(|refusal| corrupt(path, offset, &refusal))?;
    Ok((group, body))
}

/// The error for what stands in the place of a group that was durable.
pub(crate) fn corrupt(path: &std::path::Path, offset: u64, found: &dyn std::fmt::Display) -> Error {
    Error::Corruption {
        path: path.to_path_buf(),
        offset,
        expected: "a group that was durable".into(),
        found: found.to_string(),
    }
}
