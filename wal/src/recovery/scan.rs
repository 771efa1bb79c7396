//! Scans a segment up to its last valid group and examines what follows. Recovery and the offline
//! check do this to the newest segment, to find the end of the log.
//!
//! ```text
//! | header | proven groups | unproven groups | invalid data, searched for evidence | footer |
//!                          ^                 ^
//!                          unproven_offset   end
//! ```
//!
//! A group is *proven* if a later valid group stores a durable LSN that covers it. *Evidence* is
//! such a group, or a footer, that lies beyond `end` and covers the first missing LSN. The parent
//! module turns these findings into a clean end, a suspect tail or corruption.

use std::collections::VecDeque;
use std::ops::Range;
use std::path::Path;

use strandline_disk::{ALIGNMENT_MAX, Buffer};

use crate::format::footer::Footer;
use crate::format::frame::{
    BLOCK_LEN, FLAG_CLOSED, GROUP_HEADER_LEN, GroupDecodeError, GroupHeader,
};
use crate::format::segment::{Segment, SegmentHeader};
use crate::recovery::walk::{Step, Walk};
use crate::recovery::window::Groups;
use crate::{Error, Lsn};

/// The result of scanning one segment.
#[derive(Default)]
pub(crate) struct Scan {
    /// The first LSN and the offset of each group with records.
    pub offsets: Vec<(Lsn, u64)>,
    /// The position after the last valid group.
    pub end: Walk,
    /// The highest LSN that a group proves durable.
    pub recorded: Lsn,
    /// The offset of the first group that nothing proves durable.
    pub unproven_offset: u64,
    /// The bytes from there to `end`, so that recovery can rewrite them without another read.
    /// `None` if they are no longer buffered, or if a block was unreadable.
    pub unproven: Option<Buffer>,
    /// Whether the last group is the marker of a clean close.
    pub closed: bool,
    /// The reason why there is no valid group at `end`. `None` at the end of the segment.
    pub error: Option<GroupDecodeError>,
    /// Whether something was written at or after `end` since the file was last recycled, as a torn
    /// write leaves it.
    pub has_residue: bool,
    /// A later group or a footer that proves the missing records durable: its offset and its
    /// durable LSN.
    pub evidence: Option<(u64, Lsn)>,
    /// A later group that has a valid checksum but an unsupported format.
    unknown: Option<(u64, GroupDecodeError)>,
    /// The first LSN of the next segment, if the footer shows that one existed.
    continued: Option<Lsn>,
    /// The highest end LSN among the groups that were found at a wrong offset.
    misdirected: Lsn,
    /// Whether this scan resumes after corruption, so that the rest of the file has been examined
    /// before.
    is_rest: bool,
}

impl Scan {
    /// The error if the scan found an intact group in an unsupported format. Such data must not be
    /// treated as torn, fenced or recycled.
    pub(crate) fn unsupported(&self, path: &Path) -> Option<Error> {
        let end = self.error.as_ref().map(|error| (self.end.offset, error));
        let behind = self.unknown.as_ref().map(|(offset, error)| (*offset, error));
        end.into_iter().chain(behind).find_map(|(at, error)| error.unsupported(path, at))
    }

    /// The error if later data proves that the missing records were durable.
    pub(crate) fn corruption(&self, segment: &Segment) -> Option<Error> {
        let (offset, proven) = self.evidence?;
        let expected = format!(
            "the group of position {}: the data at offset {offset} proves that all records up to \
             position {proven} were durable",
            self.end.next
        );
        Some(self.missing_group(segment, expected))
    }

    /// The error for the place at which the scan stopped, where the `expected` group must exist.
    pub(crate) fn missing_group(&self, segment: &Segment, expected: String) -> Error {
        let found =
            self.error.as_ref().map_or("the end of the segment".into(), ToString::to_string);
        segment.corruption(self.end.offset, expected, found)
    }

    /// The error if this is the newest existing segment although its footer shows that it had a
    /// successor. A footer is written only after the successor's header is durable.
    pub(crate) fn missing_successor(&self, segment: &Segment) -> Option<Error> {
        let first = self.continued?;
        let expected =
            format!("a newer segment from position {first} on, which the footer shows was started");
        let found = "no such file in its directory, or an old copy of it".into();
        Some(segment.corruption(segment.groups_end(), expected, found))
    }

    /// Whether the file is too short and its groups run up to its end. A crash never shortens a
    /// file, so the missing part may have held durable records.
    pub(crate) fn ends_at_truncation(&self, segment: &Segment, header: &SegmentHeader) -> bool {
        let is_cut = segment.len < header.len;
        is_cut && (self.has_residue || self.end.offset + BLOCK_LEN > segment.groups_end())
    }
}

/// Scans a segment from its first group, up to the LSN `end` if that is known.
pub(crate) fn scan(groups: &mut Groups<'_>, end: Option<Lsn>) -> Scan {
    let mut scan = Scan::begin(Walk::new(groups.header));
    scan.follow(groups, end);
    if end.is_none() {
        scan.scan_after_end(groups);
    }
    scan
}

/// Continues a scan of the newest segment past the corrupt ranges. It stops at the first one whose
/// LSNs `may_skip` refuses, and the result then still has [corruption](Scan::corruption). Returns
/// `None` if the valid groups do not extend to the last durable record.
pub(crate) fn scan_over_corruption(
    mut scan: Scan,
    groups: &mut Groups<'_>,
    may_skip: impl Fn(Range<Lsn>) -> bool,
) -> Option<Scan> {
    while let Some((_, proven)) = scan.evidence {
        let mut walk = scan.end;
        if let Step::Gap(gap) = walk.step(groups, Lsn::MAX)? {
            // Give up if the damage reaches to the end of the segment.
            gap.chain_after?;
            if !may_skip(gap.first..gap.end) {
                return Some(scan);
            }
        }

        let mut rest = Scan::begin(walk);
        rest.offsets = scan.offsets;
        rest.recorded = scan.recorded.max(proven);
        rest.misdirected = scan.misdirected;
        rest.is_rest = true;
        // Reset the count of unreadable blocks. Only those after the last corrupt range could hide
        // the end of the log.
        groups.window.forget();
        rest.follow(groups, None);
        rest.scan_after_end(groups);
        scan = rest;
    }

    // The corruption may have been caused by a misdirected write of the last group, whose own place
    // then looks unwritten.
    scan.has_residue |= scan.misdirected > scan.end.next;
    (scan.end.next > scan.recorded).then_some(scan)
}

impl Scan {
    /// Searches the rest of the segment and its footer for proof of later records or a later
    /// segment.
    fn scan_after_end(&mut self, groups: &mut Groups<'_>) {
        scan_remainder(self, groups);

        let Groups { segment, header, window } = groups;
        let footer = Footer::decode(window.bytes(segment, segment.groups_end(), ALIGNMENT_MAX));
        let footer = footer.filter(|footer| footer.matches_header(header));
        if let Some(footer) = footer.as_ref().filter(|footer| footer.end > self.end.next) {
            self.evidence.get_or_insert((segment.groups_end(), Lsn(footer.end.0 - 1)));
        }
        self.continued = footer.filter(|footer| !footer.is_closing).map(|footer| footer.end);
    }

    /// Starts a scan at `at`.
    fn begin(at: Walk) -> Self {
        Self { end: at, unproven_offset: at.offset, ..Self::default() }
    }

    /// Reads consecutive valid groups, up to the LSN `end` if that is known.
    fn follow(&mut self, groups: &mut Groups<'_>, end: Option<Lsn>) {
        // The groups that nothing proves durable yet.
        let mut unproven = VecDeque::new();
        while groups.has_block(self.end.offset) && end.is_none_or(|end| self.end.next < end) {
            let at = self.end;
            let group = match self.end.read(groups) {
                Ok(group) => group,
                Err(error) => {
                    self.error = Some(error);
                    break;
                }
            };
            if group.count > 0 {
                self.offsets.push((at.next, at.offset));
            }
            self.closed = group.flags & FLAG_CLOSED != 0;
            self.recorded = self.recorded.max(group.durable);

            unproven.push_back((group, at.offset));
            let is_proven = |one: &&(GroupHeader, u64)| one.0.end().0 <= self.recorded.0 + 1;
            while let Some((group, offset)) = unproven.front().filter(is_proven).copied() {
                unproven.pop_front();
                // A marker has no LSN of its own. It is proved durable by the next group with
                // records.
                if group.count > 0 {
                    self.unproven_offset = offset + group.len_on_disk();
                }
            }
            groups.window.keep_back_to(self.unproven_offset);
        }

        if end.is_none() {
            self.unproven =
                groups.window.held(groups.segment, self.unproven_offset..self.end.offset);
        }
    }
}

/// Searches from the last valid group to the end of the file for data from this use of the file.
fn scan_remainder(scan: &mut Scan, groups: &mut Groups<'_>) {
    let Groups { segment, header, window } = groups;
    scan.has_residue = match &scan.error {
        None | Some(GroupDecodeError::Stale(_)) => false,
        Some(GroupDecodeError::NotAGroup) => {
            // The magic bytes are missing, but they may be all that is damaged. A group header was
            // here if its sequence number and offset (bytes 8 to 23) are intact.
            let bytes = window.bytes(segment, scan.end.offset, GROUP_HEADER_LEN);
            let mut place = [0; 16];
            place[..8].copy_from_slice(&header.sequence.to_le_bytes());
            place[8..].copy_from_slice(&scan.end.offset.to_le_bytes());
            let has_header = bytes.get(8..24) == Some(&place);
            let is_ones = bytes.iter().all(|byte| *byte == u8::MAX);
            // An unreadable block may hide a header too. The window fills such a block with ones.
            // If every read has succeeded, the ones are only old data.
            let may_have_header = has_header || (is_ones && window.unreadable > 0);
            // A footer or the segment header at this offset is a misdirected write, which may have
            // destroyed a group.
            may_have_header || {
                let block = window.bytes(segment, scan.end.offset, ALIGNMENT_MAX);
                let found = SegmentHeader::decode(block, &segment.path).ok().flatten();
                Footer::decode(block).is_some_and(|footer| footer.matches_header(header))
                    || found.is_some_and(|found| found == **header)
            }
        }
        Some(_) => true,
    };

    // Writes in flight complete in any order, and a damaged header hides the length of its group,
    // so a later group can start at any block. A resumed scan stops at its first evidence, because
    // the first scan has already examined the whole file.
    let mut offset = scan.end.offset;
    while offset + BLOCK_LEN <= segment.len && !(scan.is_rest && scan.evidence.is_some()) {
        let bytes = window.bytes(segment, offset, GROUP_HEADER_LEN);
        match GroupHeader::decode(bytes, header.log_id, header.sequence, offset) {
            Ok(group) => {
                scan.has_residue = true;
                if offset > scan.end.offset && group.durable >= scan.end.next {
                    scan.evidence.get_or_insert((offset, group.durable));
                }
            }
            Err(
                error @ (GroupDecodeError::Unknown { .. } | GroupDecodeError::FormatVersion(_)),
            ) => {
                scan.unknown.get_or_insert((offset, error));
            }
            // A misdirected group that is missing from its own place makes the tail suspect (case 5
            // in the parent module).
            Err(GroupDecodeError::Misplaced { .. }) => {
                let misdirected = GroupHeader::decode_anywhere(bytes, header.log_id);
                scan.misdirected =
                    scan.misdirected.max(misdirected.map_or(Lsn(0), |group| group.end()));
                scan.has_residue |= scan.misdirected > scan.end.next;
            }
            Err(_) => {}
        }
        offset += BLOCK_LEN;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::record::{Kind, encode_header};
    use crate::format::segment::{GROUPS_START, SegmentId};
    use crate::recovery::window::Window;
    use crate::{Options, Wal};
    use strandline_disk::{Disk, OpenMode, SimulatedDisk};

    /// A salvage needs the hash chain at the place where a lost header has truncated the segment.
    #[test]
    fn a_scan_stops_at_the_given_end_although_valid_groups_follow() {
        let disk = SimulatedDisk::new(1);
        let dir = Path::new("/log");
        let options = Options { background: false, new_log_id: 7, ..Options::default() };
        let (wal, _) = Wal::open(disk.mount(), dir, options).unwrap();
        for _ in 0..4 {
            wal.wait(wal.append(b"record").unwrap()).unwrap();
        }

        let segment = Segment::open(&*disk, dir, SegmentId(1)).unwrap();
        let header = SegmentHeader::initial(7, segment.len);
        for end in (1..=5).map(Lsn) {
            assert_eq!(scan(&mut Window::new().groups(&segment, &header), Some(end)).end.next, end);
        }
    }

    /// Regression: extra bytes after a group's last record passed recovery and then failed when
    /// read.
    #[test]
    fn a_group_with_bytes_after_its_last_record_is_invalid() {
        for (junk, count) in [(&b""[..], 1), (b"junk", 0)] {
            let body = [&encode_header(Kind::ENTRY, b"one")[..], b"one", junk].concat();
            let group = GroupHeader {
                flags: 0,
                sequence: 1,
                offset: GROUPS_START,
                first: Lsn(1),
                count: 1,
                body_len: u32::try_from(body.len()).unwrap(),
                durable: Lsn(0),
                chain: 0,
                body_crc: crc32fast::hash(&body),
            };
            let header = SegmentHeader::initial(7, 64 << 10);
            let disk = SimulatedDisk::new(1);
            let id = SegmentId(1);
            let file = disk.open(Path::new(&id.file_name()), OpenMode::Create).unwrap();
            file.allocate(header.len).unwrap();
            file.write_at(&header.encode(), 0).unwrap();
            file.write_at(&[&group.encode(7)[..], &body].concat(), GROUPS_START).unwrap();
            let segment = Segment::open(&*disk, Path::new(""), id).unwrap();
            let scan = scan(&mut Window::new().groups(&segment, &header), None);
            assert_eq!(scan.end.next, Lsn(1 + count));
            assert_eq!(
                scan.error.is_some_and(|error| error != GroupDecodeError::NotAGroup),
                count == 0
            );
        }
    }
}
