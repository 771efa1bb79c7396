//! Reads what another process appends to a log, from its files and without a lock.
//!
//! A read-only store uses this to catch up. It has nothing to do with a Raft follower.
//!
//! A follower handles only the ordinary course of a log: groups are added, and segments follow each
//! other. On anything else, such as a truncation, a recycled segment or corruption, it returns
//! `None`, and its owner runs a [recovery](crate::recovery) to find out what has happened.
//!
//! The first invalid group is the end of the log only if nothing proves that it was durable. The
//! proof can be the watermark, a footer or a later group. A lost header hides the length of its
//! group, so the later group can be anywhere in the segment. That is too much to read in each call:
//!
//! 1. Once per segment, the follower searches all blocks after the end, and keeps their checksums.
//! 2. Each call searches until [`PROOF_DISTANCE`] bytes in a row have no intact group header.
//! 3. If the checksums of those bytes differ from the ones that step 1 has kept, the bytes may be
//!    the body of a large group that has lost its header. The follower then searches all blocks
//!    again. It also does that if there is no watermark, which would otherwise reveal the loss a
//!    little later.

use std::ops::Range;
use std::path::{Path, PathBuf};

use strandline_disk::{ALIGNMENT_MAX, Disk, canary};

use crate::Lsn;
use crate::format::frame::{BLOCK_LEN, GROUP_HEADER_LEN, GroupHeader};
use crate::format::group;
use crate::format::segment::{Segment, SegmentHeader, SegmentId};
use crate::format::watermark::Watermark;
use crate::recovery::walk::Walk;
use crate::recovery::window::{Groups, Window};

/// The size of a read, in bytes.
const READ_LEN: usize = 64 << 10;

/// How far beyond the last valid group every call searches, in bytes. It reaches the successor of a
/// group of the default maximum size (1 MiB), even if that group has left no trace.
const PROOF_DISTANCE: u64 = (1 << 20) + 2 * BLOCK_LEN;

/// A position in a log that another process writes.
#[derive(Debug)]
pub struct Follower {
    dir: PathBuf,
    id: SegmentId,
    header: SegmentHeader,
    /// Where the next group is expected in the current segment, whose file is `id`.
    walk: Walk,
    /// The offset of the group before `walk`, if the segment has one.
    previous: Option<u64>,
    /// The checksums of the blocks after the end, as the first complete search found them. A block
    /// that differs from them has been written since.
    unwritten: Option<Blocks>,
    /// The files that had no valid header when the follower started, and have had none since. The
    /// owner's recovery has accepted those. Any other such file may be a damaged new segment.
    headerless: Vec<SegmentId>,
}

/// The checksums of consecutive blocks.
#[derive(Debug)]
struct Blocks {
    /// The offset of the first block, in bytes.
    start: u64,
    checksums: Vec<u32>,
    /// The offset after the last group that has an intact header in these blocks.
    last_group_end: Option<u64>,
}

impl Blocks {
    /// Whether these blocks include `part`, with the same contents.
    fn contains(&self, part: &Blocks) -> bool {
        let skipped = part.start.checked_sub(self.start).map(|len| len / BLOCK_LEN);
        let rest = skipped.and_then(|count| self.checksums.get(usize::try_from(count).ok()?..));
        rest.is_some_and(|rest| rest.starts_with(&part.checksums))
    }
}

/// The result of a search beyond the last valid group.
enum Search {
    /// This later group proves that the missing one was durable.
    Proof(GroupHeader),
    /// The blocks that were searched, none of which holds such a group.
    Nothing(Blocks),
}

impl Follower {
    /// Starts at the end of the log in `dir`. Returns `None` if that cannot be found.
    ///
    /// This skips corruption before the end. Recover the log afterwards to get the records up to
    /// [`last`](Self::last), or an error.
    pub fn at_end(disk: &dyn Disk, dir: &Path) -> Option<Self> {
        let Headers { mut in_use, headerless } = Headers::read(disk, dir)?;
        let (id, header) = in_use.pop()?;
        let walk = Walk::new(&header);
        let dir = dir.into();
        let mut follower =
            Self { dir, id, header, walk, previous: None, unwritten: None, headerless };

        let segment = follower.open(disk)?;
        let mut window = Window::of_len(READ_LEN);
        let groups = &mut window.groups(&segment, &header);
        loop {
            follower.advance(groups, Lsn::MAX, &mut |_, _| Some(()))?;
            let rest = follower.rest(groups);
            match follower.search(groups, rest) {
                // Either the walk has stopped at corruption, or the writer has overtaken it.
                // Continue at the later group.
                Search::Proof(GroupHeader { offset, first, chain, .. }) => {
                    follower.walk = Walk { offset, next: first, chain };
                    follower.previous = None;
                }
                Search::Nothing(blocks) => {
                    follower.note_unwritten(groups, blocks);
                    return Some(follower);
                }
            }
        }
    }

    /// The LSN of the last record that the follower has passed.
    pub fn last(&self) -> Lsn {
        Lsn(self.walk.next.0.saturating_sub(1))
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
        // The watermark comes first, so that everything it names is in the files by now.
        let watermark = Watermark::read(disk, &self.dir).ok()?;
        let watermark = watermark.filter(|watermark| watermark.log_id == self.header.log_id);

        // The headers come before the groups: a segment that has a successor by now is complete.
        let Headers { in_use: mut successors, headerless } = Headers::read(disk, &self.dir)?;
        if headerless.iter().any(|id| !self.headerless.contains(id)) {
            return None;
        }
        self.headerless = headerless;
        successors.retain(|(_, header)| header.sequence > self.header.sequence);

        for (id, next) in successors {
            // A segment without records is left out of the log, and its file may be gone.
            let is_empty = next.first == self.header.first;
            if !is_empty {
                self.read_segment(disk, Some(next.first), watermark, &mut visit)?;
            }

            // The next segment must continue exactly where the follower is. Otherwise the log was
            // truncated or reset, or a segment in between has been recycled.
            let previous = if is_empty { self.header.previous } else { self.header.sequence };
            let continued = (self.header.log_id, previous, self.walk.next);
            if (next.log_id, next.previous, next.first) != continued {
                return None;
            }
            let walk = Walk::new(&next);
            self = Self { id, header: next, walk, previous: None, unwritten: None, ..self };
        }
        self.read_segment(disk, None, watermark, &mut visit).map(|()| self)
    }

    /// Continues in the current segment up to the LSN `end`, or else to the end of the log.
    fn read_segment(
        &mut self,
        disk: &dyn Disk,
        end: Option<Lsn>,
        watermark: Option<Watermark>,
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
        (end.is_some() || self.has_reached_end(groups, watermark)).then_some(())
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
    fn has_reached_end(&mut self, groups: &mut Groups<'_>, watermark: Option<Watermark>) -> bool {
        if self.is_before_recorded_end(groups.segment, watermark) {
            return false;
        }

        let rest = self.rest(groups);
        let near = self.search_nearby(groups, rest.clone());
        if groups.window.unreadable > 0 {
            return false;
        }
        // A proof means corruption, unless the writer has added both the group and its proof since
        // the walk stopped.
        let Search::Nothing(near) = near else { return self.has_grown(groups) };

        let is_untouched = self.unwritten.as_ref().is_some_and(|blocks| blocks.contains(&near));
        let is_idle = is_untouched && watermark.is_some();
        if is_idle || self.has_grown(groups) || canary!("wal/follower-searches-only-nearby") {
            return true;
        }

        match self.search(groups, rest) {
            _ if groups.window.unreadable > 0 => false,
            Search::Proof(_) => self.has_grown(groups),
            Search::Nothing(blocks) => {
                self.note_unwritten(groups, blocks);
                true
            }
        }
    }

    /// Returns whether the watermark or the footer shows that the log goes on.
    fn is_before_recorded_end(&self, segment: &Segment, watermark: Option<Watermark>) -> bool {
        let Self { header, walk, .. } = self;
        let watermark = watermark.filter(|_| !canary!("wal/follower-ignores-watermark"));
        let footer = segment.read_footer().filter(|footer| footer.matches_header(header));

        watermark.is_some_and(|watermark| {
            watermark.proves_lost_segment(header)
                || watermark.proves_lost_records(header, walk.next)
        }) || footer.is_some_and(|footer| !footer.is_closing || footer.end > walk.next)
    }

    /// Returns whether the next group is valid by now. It was then still being written when the
    /// walk stopped, so neither it nor a later group was durable before the call.
    fn has_grown(&self, groups: &mut Groups<'_>) -> bool {
        groups.window.forget();
        let mut again = self.walk;
        groups.has_block(again.offset) && again.read(groups).is_ok()
    }

    /// The offsets at which a later group can be. An intact header excludes its own body.
    fn rest(&self, groups: &mut Groups<'_>) -> Range<u64> {
        let offset = self.walk.offset;
        let start = offset + groups.read_header(offset).map_or(0, |group| group.len_on_disk());
        let end = groups.segment.groups_end();
        start.min(end)..end
    }

    /// Searches `rest` until [`PROOF_DISTANCE`] bytes in a row have no intact group header. Without
    /// a proof, it returns only those last blocks.
    fn search_nearby(&self, groups: &mut Groups<'_>, mut rest: Range<u64>) -> Search {
        loop {
            match self.search(groups, rest.start..rest.end.min(rest.start + PROOF_DISTANCE)) {
                // A writer that is killed with several writes in flight can leave groups behind a
                // missing one. The durable LSN in the headers never falls along a segment, so a
                // proof can only come after them, and changes before their end need no full search.
                Search::Nothing(Blocks { last_group_end: Some(end), .. }) => {
                    rest.start = end.min(rest.end);
                }
                result => return result,
            }
        }
    }

    /// Searches `range` for a group that proves the next record durable.
    fn search(&self, groups: &mut Groups<'_>, range: Range<u64>) -> Search {
        let mut blocks = Blocks { start: range.start, checksums: Vec::new(), last_group_end: None };
        for offset in range.step_by(ALIGNMENT_MAX) {
            let block = groups.window.bytes(groups.segment, offset, ALIGNMENT_MAX);
            blocks.checksums.push(crc32fast::hash(block));

            let Ok(group) = groups.read_header(offset) else { continue };
            if group.durable >= self.walk.next {
                return Search::Proof(group);
            }
            blocks.last_group_end = Some(offset + group.len_on_disk());
        }
        Search::Nothing(blocks)
    }

    /// Keeps `blocks` as the `unwritten` state of the segment, unless a group header has appeared
    /// at the end during the search. Only the first result is kept. A later one may include the
    /// body of a group without a header, which must go on counting as a change.
    fn note_unwritten(&mut self, groups: &mut Groups<'_>, blocks: Blocks) {
        groups.window.forget();
        if self.unwritten.is_none() && self.rest(groups).start == blocks.start {
            self.unwritten = Some(blocks);
        }
    }
}

/// The segment files of a log.
#[derive(Default)]
struct Headers {
    /// The segments that are in use, oldest first.
    in_use: Vec<(SegmentId, SegmentHeader)>,
    /// The files whose header is invalid or unreadable.
    headerless: Vec<SegmentId>,
}

impl Headers {
    fn read(disk: &dyn Disk, dir: &Path) -> Option<Self> {
        let mut headers = Self::default();
        for id in disk.list(dir).ok()?.iter().filter_map(|name| SegmentId::from_file_name(name)) {
            let segment = match Segment::open_for_reading(disk, &dir.join(id.file_name())) {
                Err(error) if error.is_not_found() => continue,
                segment => segment.ok()?,
            };
            match segment.read_header() {
                Ok(Some(header)) if header.in_use => headers.in_use.push((id, header)),
                Ok(Some(_)) => {}
                Ok(None) | Err(_) => headers.headerless.push(id),
            }
        }

        headers.in_use.sort_by_key(|(_, header)| header.sequence);
        Some(headers)
    }
}
