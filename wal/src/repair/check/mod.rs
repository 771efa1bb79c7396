//! The offline check: finds everything that is wrong with a log that is not open.
//!
//! Recovery stops at the first problem. Verification and salvage need all of them, so the check
//! continues:
//!
//! - A lost segment header is rebuilt from the first group, which has the sequence number, the
//!   first LSN and the hash chain. The predecessor is the segment that ends with that chain. If no
//!   other segment is in use, a free one supplies the id of the log.
//! - Of two headers with the same sequence number, the one that matches its groups is used.
//! - A missing file becomes a [`Hole`] (a range of missing records), and the check continues with
//!   the next older segment.
//! - Every group of every segment is read, and each invalid range becomes a hole.
//! - If the log ends before its watermark, the records in between become a hole too.
//!
//! Nothing is written. Intact data in an unsupported format is not corruption, and ends the check
//! with an error.

mod files;

use std::path::Path;

use strandline_disk::Disk;

use crate::format::frame::GroupHeader;
use crate::format::segment::{GROUPS_START, Segment, SegmentHeader};
use crate::format::watermark::{Watermark, lost_tail};
use crate::recovery::Tail;
use crate::recovery::discovery::{check_len, missing_predecessor};
use crate::recovery::scan::scan;
use crate::recovery::walk::{Step, Walk};
use crate::recovery::window::Window;
use crate::{Error, Lsn, Result};

use files::{Files, InUse, find_group_headers, first_group};

/// The end of a log that may have had any number of further records.
const UNKNOWN_END: Lsn = Lsn(Lsn::MAX.0 + 1);

/// The findings of the offline check.
#[derive(Debug, Default)]
pub(crate) struct Check {
    /// The existing segments of the log, oldest first.
    pub parts: Vec<Part>,
    /// The missing ranges, in LSN order.
    pub holes: Vec<Hole>,
    /// Files that hold an unknown part of the log because their header and first group are lost,
    /// with the sequence number of their groups.
    pub unplaced: Vec<(u64, Segment)>,
    /// Files that are not needed and that keep the log from opening. A salvage renames them.
    pub set_aside: Vec<Segment>,
    /// All corruption that was found.
    pub corruptions: Vec<Error>,
    /// The state of the end of the log.
    pub tail: Tail,
    /// Set if an operator must decide which files belong to the log, with the reason.
    pub blocked_reason: Option<String>,
    /// The last trimmed LSN.
    pub trimmed: Lsn,
    /// The number of valid groups with records.
    pub groups: usize,
    /// The number of sealed segments whose footer matches their groups.
    pub footers: usize,
    /// The highest sequence number found anywhere.
    pub sequence: u64,
    /// The highest file id.
    pub id_max: u64,
    /// The LSN after the last record that is known to have existed. It is `UNKNOWN_END` if the
    /// newest segment is missing or cut off.
    pub seen: Lsn,
}

/// One segment of the log. It is unrelated to the parts of a large payload.
#[derive(Clone, Debug)]
pub(crate) struct Part {
    pub segment: Segment,
    pub header: SegmentHeader,
    /// The LSN after its last record. In the newest segment, the LSN after the last valid record.
    pub end: Lsn,
    /// The hash chain after its last group.
    pub chain: u64,
    /// Whether the file must be rewritten because its header or length is wrong, or blocks are
    /// unreadable.
    pub needs_rewrite: bool,
    /// Whether the next segment names this one as its predecessor.
    pub is_continued: bool,
}

/// A range of missing records.
#[derive(Clone, Debug)]
pub(crate) struct Hole {
    /// The first missing LSN.
    pub first: Lsn,
    /// The LSN after the last one known to be missing. It equals `first` if only a marker is
    /// missing.
    pub end: Lsn,
    /// The hash chain before the range.
    pub chain: u64,
    /// The index of the affected segment in `parts`.
    pub part: usize,
    /// Whether the hole keeps the log from opening.
    pub is_blocking: bool,
    /// Whether valid data proves that the records were durable.
    pub is_certain: bool,
}

impl Hole {
    /// A hole of durable records that keeps the log from opening.
    fn new(part: usize, first: Lsn, end: Lsn, chain: u64) -> Self {
        Self { first, end, chain, part, is_blocking: true, is_certain: true }
    }
}

/// Checks the log in `dir`. Returns `None` if there is no log.
///
/// # Errors
///
/// If the directory cannot be listed, a file cannot be opened, or intact data has an unsupported
/// format.
pub(crate) fn check(disk: &dyn Disk, dir: &Path) -> Result<Option<Check>> {
    if !disk.exists(dir)? {
        return Ok(None);
    }
    let mut found = Check { seen: Lsn(1), ..Check::default() };
    check_segments(disk, dir, &mut found)?;
    let is_empty = found.parts.is_empty() && found.corruptions.is_empty();
    Ok((!is_empty).then_some(found))
}

/// Establishes the header of each file, links the segments, and then reads their groups.
fn check_segments(disk: &dyn Disk, dir: &Path, found: &mut Check) -> Result<()> {
    let watermark = Watermark::read(disk, dir)?;
    let mut window = Window::new();
    let mut files = Files::read(disk, dir, found)?;
    if files.in_use.is_empty() {
        files.rebuild_newest_header(watermark, found, &mut window);
    }
    let Some(InUse { header: newest, .. }) = files.in_use.last() else {
        found.without_headers(&files);
        return Ok(());
    };

    let newest = *newest;
    found.trimmed = newest.trimmed;
    if let Some(InUse { segment, header: other, .. }) =
        files.in_use.iter().find(|other| other.header.log_id != newest.log_id)
    {
        let path = segment.path.clone();
        let expected = format!("log {:016x}", newest.log_id);
        found.blocked_reason =
            Some("the directory holds segments of two logs; move the foreign ones away".into());
        let other = format!("a segment of log {:016x}", other.log_id);
        found.corruptions.push(Error::Foreign { path, expected, found: other });
        return Ok(());
    }

    files.reject_stale_headers(newest, found);
    files.resolve_duplicates(found, &mut window);
    files.rebuild_headers(newest, found, &mut window);
    found.arrange(&files);
    found.walk(watermark, &mut window)
}

impl Check {
    /// The holes in one segment.
    pub(crate) fn holes_of(&self, part: usize) -> impl Iterator<Item = &Hole> {
        self.holes.iter().filter(move |hole| hole.part == part)
    }

    /// Reports on a directory in which no segment has a valid "in use" header.
    fn without_headers(&mut self, files: &Files) {
        let free = files.free.iter().map(|segment| (segment, &None));
        let headerless = files.headerless.iter().map(|file| (&file.segment, &file.error));
        for (segment, error) in headerless.chain(free) {
            let is_group = first_group(segment)
                .first_chunk()
                .is_some_and(|bytes| GroupHeader::is_likely(bytes, GROUPS_START));
            if !is_group {
                continue;
            }

            let found =
                "zeros or the header of a free segment, followed by what looks like a group";
            self.corruptions.push(match error {
                Some(error) => error.duplicate(),
                None => segment.corruption(0, "the header of a segment".into(), found.into()),
            });
            self.unplaced.push((0, segment.clone()));
        }

        if !self.corruptions.is_empty() {
            self.blocked_reason = Some(
                "no segment header is left to identify the log; restore the whole directory from \
                 one backup, never single files"
                    .into(),
            );
        }
    }

    /// Links the segments, from the newest backwards.
    fn arrange(&mut self, files: &Files) {
        let mut rest: Vec<_> = files.in_use.iter().collect();
        let mut end = None;
        let mut is_continued = true;
        while let Some(InUse { segment, header, is_rebuilt }) = rest.pop() {
            let is_cut = segment.len != header.len;
            self.corruptions.extend(check_len(segment, header).err());

            self.parts.push(Part {
                segment: segment.clone(),
                header: *header,
                end: end.unwrap_or(Lsn(0)),
                chain: header.chain,
                needs_rewrite: is_cut || *is_rebuilt,
                is_continued,
            });

            end = Some(header.first);
            if header.first.0 <= self.trimmed.0 + 1 {
                break;
            }

            // A segment that begins at or after this one's first LSN was truncated away.
            rest.retain(|one| one.header.first < header.first);
            is_continued = rest.iter().any(|one| one.header.sequence == header.previous);
            if is_continued {
                rest.retain(|one| one.header.sequence <= header.previous);
                continue;
            }

            // If an older segment remains, the missing records show up as a hole at its end when it
            // is read. Otherwise the hole is added here.
            self.corruptions.push(missing_predecessor(segment, header, self.trimmed));
            if rest.is_empty() {
                self.holes.push(Hole::new(0, self.trimmed.next(), header.first, 0));
            }
        }

        self.parts.reverse();
    }

    /// Reads every group of every segment.
    fn walk(&mut self, watermark: Option<Watermark>, window: &mut Window) -> Result<()> {
        let newest = self.parts.len() - 1;
        for at in 0..newest {
            self.walk_sealed(at, window)?;
        }

        let Part { segment, header, .. } = self.parts[newest].clone();
        let found = scan(&mut window.groups(&segment, &header), None);
        if let Some(error) = found.unsupported(&segment.path) {
            return Err(error);
        }

        self.groups += found.offsets.len();
        let part = &mut self.parts[newest];
        part.end = found.end.next;
        part.chain = found.end.chain;
        self.seen = self.seen.max(found.end.next);

        // Look for a newer file that has lost its header. It proves that the log went on.
        let newer = self.unplaced.iter().find(|(number, _)| *number > header.sequence);
        let newer = newer.map(|(_, newer)| {
            let next = found.end.next;
            let newer = newer.path.display();
            let expected =
                format!("the group of position {next}, because the log continues in {newer}");
            found.missing_group(&segment, expected)
        });
        // If a newer file exists without a header, its groups have told how far the log went
        // (`is_counted`). If the file is missing or this one was cut off, the end is unknown.
        let is_counted = newer.is_some();
        let newer = newer.or_else(|| found.missing_successor(&segment));
        let is_cut_off = found.ends_at_truncation(&segment, &header);

        if found.has_residue && found.evidence.is_none() && newer.is_none() && !is_cut_off {
            let path = segment.path.clone();
            let offset = found.end.offset;
            self.tail = Tail::Suspect { path, offset, first: found.end.next };
        }
        if let Some((offset, proven)) = found.evidence {
            self.walk_after_corruption(found.end, offset, proven, window);
        }

        if newer.is_some() || is_cut_off {
            if !is_counted {
                self.seen = UNKNOWN_END;
            }
            let Part { end: first, chain, .. } = self.parts[newest];
            let hole = Hole::new(newest, first, self.seen.max(first.next()), chain);
            self.holes.push(Hole { is_certain: newer.is_some(), ..hole });
            self.corruptions.extend(newer);
        }

        if let Some(watermark) = watermark {
            self.check_watermark(watermark, found.end.offset);
        }
        self.holes.sort_by_key(|hole| (hole.first, hole.end));
        Ok(())
    }

    /// Adds the loss that the watermark proves. The valid groups of the log end at `offset`.
    fn check_watermark(&mut self, watermark: Watermark, offset: u64) {
        let newest = self.parts.len() - 1;
        let Part { segment, header, end, chain, .. } = self.parts[newest].clone();
        let lacks_segment = watermark.proves_lost_segment(&header);
        if !lacks_segment && !watermark.proves_lost_records(&header, end) {
            return;
        }

        // A salvage starts a segment with the number `sequence + 1`. It must be higher than the
        // watermark's, or recovery would report the same loss again.
        self.sequence = self.sequence.max(watermark.sequence);
        self.seen = self.seen.max(watermark.durable.next());
        self.tail = Tail::Clean;

        // A missing or shortened file has been reported already.
        if let Some(hole) = self.holes.iter_mut().find(|hole| hole.part == newest && hole.end > end)
        {
            hole.end = hole.end.max(self.seen);
            hole.is_certain = true;
            return;
        }

        if lacks_segment {
            self.seen = UNKNOWN_END;
        }
        self.holes.push(Hole::new(newest, end, self.seen, chain));
        self.corruptions.push(lost_tail(&segment.path, offset, end, watermark.durable));
    }

    /// Continues in the newest segment from its first corruption, which is at `walk`. The group or
    /// footer at `offset` proves that all records up to `proven` were durable.
    fn walk_after_corruption(
        &mut self,
        mut walk: Walk,
        offset: u64,
        mut proven: Lsn,
        window: &mut Window,
    ) {
        let newest = self.parts.len() - 1;
        let Part { segment, header, .. } = self.parts[newest].clone();

        let behind = find_group_headers(&segment, header.log_id, window).into_iter();
        let behind = behind.filter(|group| group.sequence == header.sequence);
        let ends = behind.filter(|group| group.offset >= walk.offset).map(|group| group.end());
        let end = ends.max().unwrap_or(walk.next).max(proven.next());

        while let Some(step) = walk.step(&mut window.groups(&segment, &header), end) {
            match step {
                Step::Group(group) => {
                    proven = proven.max(group.durable);
                    self.count(&group);
                }
                Step::Gap(gap) => {
                    self.corruptions.push(gap.error(&segment));
                    self.holes.push(Hole::new(newest, gap.first, gap.end, gap.chain));
                }
            }
        }

        for hole in self.holes.iter_mut().filter(|hole| hole.part == newest) {
            hole.is_certain = hole.first <= proven;
        }
        if let Some(Error::Corruption { expected, .. }) = self.corruptions.last_mut() {
            *expected += &format!(
                "; the data at offset {offset} proves that all records up to position {proven} \
                 were durable"
            );
        }

        let part = &mut self.parts[newest];
        part.end = walk.next;
        part.chain = walk.chain;
        self.seen = self.seen.max(end);
    }

    fn count(&mut self, group: &GroupHeader) {
        self.groups += usize::from(group.count > 0);
    }

    /// Reads the groups of the sealed segment `parts[at]`, and adds a hole for each invalid range.
    fn walk_sealed(&mut self, at: usize, window: &mut Window) -> Result<()> {
        let Part { segment, header, end, is_continued, .. } = self.parts[at].clone();
        let mut walk = Walk::new(&header);
        let mut is_whole = true;
        let unreadable = window.unreadable;

        let next = self.parts[at + 1].header;
        let footer = segment.read_footer();
        let footer = footer.filter(|footer| footer.is_of(&header, &next));

        // `place` is the next entry of the footer's index that no group has matched yet. The footer
        // counts as valid if all its entries before `end` are matched.
        let mut index = footer.iter().flat_map(|footer| &footer.index);
        let mut place = index.next();

        while let Some(step) = walk.step(&mut window.groups(&segment, &header), end) {
            match step {
                Step::Group(group) => {
                    self.count(&group);
                    if place == Some(&(group.first, group.offset)) && group.count > 0 {
                        place = index.next();
                    }
                }
                Step::Gap(gap) => {
                    if let Some(error) = gap.error.unsupported(&segment.path, gap.offset) {
                        return Err(error);
                    }

                    // Recovery does not read the groups of sealed segments. It notices this hole
                    // only if the hole stands for a missing file after this one.
                    let is_blocking = gap.end == end && !is_continued;
                    is_whole &= gap.end < end;
                    self.corruptions.push(gap.error(&segment));
                    let hole = Hole::new(at, gap.first, gap.end, gap.chain);
                    self.holes.push(Hole { is_blocking, ..hole });
                }
            }
        }

        let is_found = place.is_none_or(|(first, _)| *first >= end);
        self.footers += usize::from(footer.is_some() && is_found);
        let part = &mut self.parts[at];
        part.chain = walk.chain;
        if window.unreadable > unreadable {
            // Readers fail at an unreadable block, so the file is replaced by a readable copy.
            part.needs_rewrite = true;
            let found = format!("{} unreadable blocks", window.unreadable - unreadable);
            self.corruptions.push(segment.corruption(0, "readable blocks".into(), found));
        }

        self.seen = self.seen.max(end);
        // This segment ends exactly where the next begins, so only the next header's link is wrong.
        if !is_continued && is_whole {
            let next = &mut self.parts[at + 1];
            next.header.previous = header.sequence;
            next.needs_rewrite = true;
        }
        Ok(())
    }
}
