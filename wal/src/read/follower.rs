//! Reads what another process appends to a log, from its files and without a lock.
//!
//! A follower handles only the ordinary course of a log: groups are added, and segments follow each
//! other. It does not judge anything else, such as a truncation, a recycled segment or corruption.
//! It gives up instead, and its owner runs a [recovery](crate::recovery).

use std::path::{Path, PathBuf};

use strandline_disk::Disk;

use crate::Lsn;
use crate::format::frame::{BLOCK_LEN, GROUP_HEADER_LEN};
use crate::format::group;
use crate::format::segment::{Segment, SegmentHeader, SegmentId};
use crate::recovery::walk::Walk;
use crate::recovery::window::{Groups, Window};

/// The size of a read, in bytes.
const READ_LEN: usize = 64 << 10;

/// How far beyond the last valid group a follower looks for proof that there was another one. This
/// passes a group of the default size whose header is lost.
const PROOF_DISTANCE: u64 = (1 << 20) + 2 * BLOCK_LEN;

/// A position in a log that another process writes.
#[derive(Debug)]
pub struct Follower {
    dir: PathBuf,
    id: SegmentId,
    header: SegmentHeader,
    walk: Walk,
    /// The offset of the group before `walk`, if the segment has one.
    previous: Option<u64>,
}

impl Follower {
    /// Starts at the end of the log in `dir`. Returns `None` if that cannot be found.
    pub fn at_end(disk: &dyn Disk, dir: &Path) -> Option<Self> {
        let (id, header) = headers(disk, dir)?.pop()?;
        let walk = Walk::new(&header);
        let mut follower = Self { dir: dir.into(), id, header, walk, previous: None };

        let segment = follower.open(disk)?;
        let mut window = Window::of_len(READ_LEN);
        follower.advance(&mut window.groups(&segment, &header), Lsn::MAX, &mut |_, _| Some(()))?;
        Some(follower)
    }

    /// The [id](crate::Wal::id) of the log.
    pub fn log_id(&self) -> u64 {
        self.header.log_id
    }

    /// Passes the new records to `visit`, in order. They include all that were durable before the
    /// call.
    ///
    /// Returns `None` if it cannot be sure of that, or if `visit` does. The records must then be
    /// discarded.
    pub fn read(
        mut self,
        disk: &dyn Disk,
        mut visit: impl FnMut(Lsn, &[u8]) -> Option<()>,
    ) -> Option<Self> {
        // The headers come first: a segment that has a successor by now is complete.
        let mut successors = headers(disk, &self.dir)?;
        successors.retain(|(_, header)| header.sequence > self.header.sequence);

        for (id, next) in successors {
            // A segment without records is left out of the log, and its file may be gone.
            let is_empty = next.first == self.header.first;
            if !is_empty {
                self.read_segment(disk, Some(next.first), &mut visit)?;
            }

            let previous = if is_empty { self.header.previous } else { self.header.sequence };
            let continued = (self.header.log_id, previous, self.walk.next);
            if (next.log_id, next.previous, next.first) != continued {
                return None;
            }
            self = Self { id, header: next, walk: Walk::new(&next), previous: None, ..self };
        }
        self.read_segment(disk, None, &mut visit).map(|()| self)
    }

    /// Continues in the current segment up to the LSN `end`, or else to the end of the log.
    fn read_segment(
        &mut self,
        disk: &dyn Disk,
        end: Option<Lsn>,
        visit: &mut impl FnMut(Lsn, &[u8]) -> Option<()>,
    ) -> Option<()> {
        let segment = self.open(disk)?;
        let header = self.header;
        let mut window = Window::of_len(READ_LEN);
        let groups = &mut window.groups(&segment, &header);

        // An older copy of the directory has the same header, but not the same groups.
        if let Some(offset) = self.previous
            && groups.read_header(offset).ok()?.chain_after() != self.walk.chain
        {
            return None;
        }

        self.advance(groups, end.unwrap_or(Lsn::MAX), visit)?;
        (end.is_some() || self.has_reached_end(groups)).then_some(())
    }

    /// Opens the current segment, unless its file has been removed or reused.
    fn open(&self, disk: &dyn Disk) -> Option<Segment> {
        let segment = Segment::open_for_reading(disk, &self.dir.join(self.id.file_name())).ok()?;
        let is_same = segment.read_header().ok()? == Some(self.header);
        (is_same && segment.len == self.header.len).then_some(segment)
    }

    /// Passes over the valid groups of the current segment, up to the LSN `end`.
    fn advance(
        &mut self,
        groups: &mut Groups<'_>,
        end: Lsn,
        visit: &mut impl FnMut(Lsn, &[u8]) -> Option<()>,
    ) -> Option<()> {
        while self.walk.next < end && groups.has_block(self.walk.offset) {
            let offset = self.walk.offset;
            let Ok(group) = self.walk.read(groups) else { break };
            self.previous = Some(offset);

            let len = GROUP_HEADER_LEN + usize::try_from(group.body_len).ok()?;
            let body = groups.window.bytes(groups.segment, offset, len).get(GROUP_HEADER_LEN..)?;
            for record in group::records(body, group.first, group.count) {
                let (lsn, record) = record.ok()?;
                visit(lsn, record.payload)?;
            }
        }
        Some(())
    }

    /// Returns whether the walk has stopped at a group that was not durable yet, and not at
    /// corruption or at a segment whose successor is missing.
    fn has_reached_end(&self, groups: &mut Groups<'_>) -> bool {
        let Walk { offset, next, .. } = self.walk;
        let footer = groups.segment.read_footer();
        let footer = footer.filter(|footer| footer.matches_header(&self.header));
        if footer.is_some_and(|footer| !footer.is_closing || footer.end > next) {
            return false;
        }

        let start = offset + groups.read_header(offset).map_or(0, |group| group.len_on_disk());
        let end = groups.segment.groups_end().min(start + PROOF_DISTANCE);
        let mut later = (start / BLOCK_LEN..end / BLOCK_LEN).map(|block| block * BLOCK_LEN);
        let is_proven = later.any(|at| groups.read_header(at).is_ok_and(|one| one.durable >= next));
        if groups.window.unreadable > 0 {
            return false;
        }

        // The writer may have added both the group and its proof since the walk stopped.
        groups.window.forget();
        let mut again = self.walk;
        !is_proven || again.read(groups).is_ok()
    }
}

/// Returns the segments that are in use, oldest first, unless any header is invalid.
fn headers(disk: &dyn Disk, dir: &Path) -> Option<Vec<(SegmentId, SegmentHeader)>> {
    let mut headers = Vec::new();
    for id in disk.list(dir).ok()?.iter().filter_map(|name| SegmentId::from_file_name(name)) {
        let segment = match Segment::open_for_reading(disk, &dir.join(id.file_name())) {
            Err(error) if error.is_not_found() => continue,
            segment => segment.ok()?,
        };
        headers.push((id, segment.read_header().ok()??));
    }

    headers.retain(|(_, header)| header.in_use);
    headers.sort_by_key(|(_, header)| header.sequence);
    Some(headers)
}
