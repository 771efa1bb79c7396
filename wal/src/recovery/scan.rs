//! What stands in a segment: its groups from the first to the last that is valid, and what is behind them.
//!
//! The newest segment need not be read whole where it has a [recovery point](crate::format::footer): from the last group that this names
//! on, up to its reach. What lies before was durable, as in a sealed segment. If the groups do not lead on from there as it
//! says, it is no guide, and the segment is read whole. If they lead beyond the reach, the next recovery point was lost: then
//! all that is behind is looked at, as it is before anything is taken for a torn tail.

use std::collections::VecDeque;
use std::path::Path;

use crate::disk::{ALIGNMENT_MAX, Buffer};
use crate::format::footer::Footer;
use crate::format::frame::{
    BLOCK_LEN, FLAG_CLOSED, GROUP_HEADER_LEN, GroupDecodeError, GroupHeader,
};
use crate::format::group;
use crate::format::segment::{Segment, SegmentHeader};
use crate::recovery::walk::{Step, Walk};
use crate::recovery::window::Window;
use crate::{Error, Lsn};

/// What stands in one segment.
pub(crate) struct Scan {
    /// Position and offset of each group with records; before the first one that was read, as far as they are known.
    pub offsets: Vec<(Lsn, u64)>,
    /// The last group with records.
    pub last: Option<GroupHeader>,
    /// The position after the last valid record.
    pub next: Lsn,
    /// Where the next group would stand.
    pub end_offset: u64,
    /// Chain there.
    pub chain: u64,
    /// The highest durable position that a group claims.
    pub claimed: Lsn,
    /// Where the first group stands that nothing claims.
    pub unclaimed_offset: u64,
    /// What was read from there up to `end_offset`, if it is little, and all of it could be read.
    pub unclaimed: Option<Buffer>,
    /// Whether the last group is the marker of an orderly close.
    pub closed: bool,
    /// Why there is no valid group at `end_offset`; none at the end of the segment.
    pub refusal: Option<GroupDecodeError>,
    /// Whether something of this sequence stands at or behind `end_offset`.
    pub residue: bool,
    /// Something behind `end_offset` that claims what is missing there, a group or the recovery point: its offset and claim.
    pub claim: Option<(u64, Lsn)>,
    /// A group behind `end_offset` that is whole but not understood.
    unknown: Option<(u64, GroupDecodeError)>,
    /// The position that the next segment begins with, if the footer says that there was one.
    continued: Option<Lsn>,
    /// The position after the last one of all groups that stand here and belong elsewhere.
    astray: Lsn,
    /// Whether it goes on behind corruption: what stands further behind has been looked at.
    is_rest: bool,
}

impl Scan {
    /// The error, if what ends the groups, or stands behind their end, is whole but not understood:
    /// then nothing here may be taken for torn, voided or reused.
    pub(crate) fn not_understood(&self, path: &Path) -> Option<Error> {
        let end = self.refusal.as_ref().map(|refusal| (self.end_offset, refusal));
        let behind = self.unknown.as_ref().map(|(offset, refusal)| (*offset, refusal));
        end.into_iter().chain(behind).find_map(|(at, refusal)| refusal.not_understood(path, at))
    }

    /// The error, if something behind the end claims what is missing there.
    pub(crate) fn corruption(&self, path: &Path) -> Option<Error> {
        let (offset, claim) = self.claim?;
        let found = self.refusal.as_ref().map(ToString::to_string);
        Some(Error::Corruption {
            path: path.to_path_buf(),
            offset: self.end_offset,
            expected: format!(
                "the group of position {}: what stands at offset {offset} says that all up to \
                 position {claim} was durable",
                self.next
            ),
            found: found.unwrap_or("the segment's end".into()),
        })
    }

    /// The error, if this was the newest segment that is there, and its footer says that another one continued it:
    /// no footer is written before the header of the next segment is durable.
    pub(crate) fn lacks_next(&self, segment: &Segment) -> Option<Error> {
        self.continued.map(|first| Error::Corruption {
            path: segment.path.clone(),
            offset: segment.groups_end(),
            expected: format!(
                "a newer segment, with the positions from {first} on: the footer says that one was begun"
            ),
            found: "no such file in its directory, or an old copy of it".into(),
        })
    }

    /// Whether the groups of the newest segment lead up to where its file was cut off: no crash shortens a file, so
    /// what stood behind may have been durable.
    pub(crate) fn leads_to_cut(&self, segment: &Segment, header: &SegmentHeader) -> bool {
        let is_cut = segment.len < header.len;
        is_cut && (self.residue || self.end_offset + BLOCK_LEN > segment.groups_end())
    }
}

/// Reads a segment from its first group on, up to position `end` where one is known.
pub(crate) fn scan(
    segment: &Segment,
    header: &SegmentHeader,
    end: Option<Lsn>,
    window: &mut Window,
) -> Scan {
    let mut scan = Scan::begin(Walk::new(header));
    scan.follow(segment, header, end, window);
    if end.is_none() {
        scan.look_behind(segment, header, window);
    }
    scan
}

/// Goes on behind the corruption at which `scan` of the newest segment ended, and behind any other, up to its last group; none if
/// nothing sound leads up to all that was durable.
pub(crate) fn scan_over_corruption(
    mut scan: Scan,
    segment: &Segment,
    header: &SegmentHeader,
    window: &mut Window,
) -> Option<Scan> {
    while let Some((_, claim)) = scan.claim {
        let mut walk = Walk { offset: scan.end_offset, next: scan.next, chain: scan.chain };
        if let Step::Gap(gap) = walk.step(segment, header, Lsn::MAX, window)? {
            gap.chain_after?;
        }
        let mut rest = Scan::begin(walk);
        (rest.offsets, rest.claimed) = (scan.offsets, scan.claimed.max(claim));
        (rest.astray, rest.is_rest) = (scan.astray, true);
        // Only what cannot be read at the end makes that uncertain.
        window.forget();
        rest.follow(segment, header, None, window);
        rest.look_behind(segment, header, window);
        scan = rest;
    }
    // What corrupt the segment may be its last group, which went astray: its own place looks like one never written.
    scan.residue |= scan.astray > scan.next;
    (scan.next > scan.claimed).then_some(scan)
}

/// Reads the newest segment from where its recovery point says, up to where; none if that leads nowhere.
pub(crate) fn scan_from(
    segment: &Segment,
    header: &SegmentHeader,
    point: &Footer,
    window: &mut Window,
) -> Option<Scan> {
    let start = point.start();
    let mut scan = Scan::begin(start);
    scan.claimed = Lsn(point.end.0 - 1);
    scan.offsets.extend(point.places.iter().filter(|(first, _)| *first < start.next));
    scan.follow(segment, header, None, window);
    if scan.next < point.end {
        return None;
    }
    if scan.end_offset <= point.reach {
        look_on(segment, header, point.reach.min(segment.len), &mut scan, window);
    }
    // Before anything is voided all is looked at: what claims it may stand behind the reach.
    if scan.end_offset > point.reach || (scan.residue && scan.claim.is_none()) {
        look_on(segment, header, segment.len, &mut scan, window);
    }
    Some(scan)
}

impl Scan {
    /// Looks for what claims more than was read, or says that the log went on elsewhere.
    fn look_behind(&mut self, segment: &Segment, header: &SegmentHeader, window: &mut Window) {
        look_on(segment, header, segment.len, self, window);
        let footer = segment.footer_of_use(header, window);
        if let Some(footer) = footer.as_ref().filter(|footer| footer.end > self.next) {
            self.claim.get_or_insert((segment.groups_end(), Lsn(footer.end.0 - 1)));
        }
        self.continued = footer.filter(|footer| footer.reach == 0).map(|footer| footer.end);
    }

    /// Nothing has been read yet.
    fn begin(at: Walk) -> Self {
        Self {
            offsets: Vec::new(),
            last: None,
            next: at.next,
            end_offset: at.offset,
            chain: at.chain,
            claimed: Lsn(0),
            unclaimed_offset: at.offset,
            unclaimed: None,
            closed: false,
            refusal: None,
            residue: false,
            claim: None,
            unknown: None,
            continued: None,
            astray: Lsn(0),
            is_rest: false,
        }
    }

    /// Reads group after group, up to position `end` where one is known.
    fn follow(
        &mut self,
        segment: &Segment,
        header: &SegmentHeader,
        end: Option<Lsn>,
        window: &mut Window,
    ) {
        // Those that nothing claims yet.
        let mut groups = VecDeque::new();
        while self.end_offset + BLOCK_LEN <= segment.groups_end()
            && end.is_none_or(|end| self.next < end)
        {
            let at = Walk { offset: self.end_offset, next: self.next, chain: self.chain };
            match read_group(segment, header, &at, window) {
                Ok(group) => {
                    if group.count > 0 {
                        self.offsets.push((self.next, self.end_offset));
                        self.last = Some(group);
                    }
                    groups.push_back((group, self.end_offset));
                    self.claimed = self.claimed.max(group.durable);
                    let is_claimed =
                        |one: &&(GroupHeader, u64)| one.0.end().0 <= self.claimed.0 + 1;
                    while let Some((group, offset)) = groups.front().filter(is_claimed).copied() {
                        groups.pop_front();
                        // Markers have no position of their own: one is proven by the claimed group behind it.
                        if group.count > 0 {
                            self.unclaimed_offset = offset + group.len_on_disk();
                        }
                    }
                    window.keep_back_to(self.unclaimed_offset);
                    self.closed = group.flags & FLAG_CLOSED != 0;
                    self.chain = group.chain_after();
                    self.end_offset += group.len_on_disk();
                    self.next = group.end();
                }
                Err(refusal) => {
                    self.refusal = Some(refusal);
                    break;
                }
            }
        }
        if end.is_none() {
            self.unclaimed = window.held(segment, self.unclaimed_offset..self.end_offset);
        }
    }
}

/// The group that belongs at `at`.
pub(crate) fn read_group(
    segment: &Segment,
    header: &SegmentHeader,
    at: &Walk,
    window: &mut Window,
) -> std::result::Result<GroupHeader, GroupDecodeError> {
    let bytes = window.bytes(segment, at.offset, GROUP_HEADER_LEN);
    let group = GroupHeader::decode(bytes, header.log_id, header.sequence, at.offset)?;
    group.check_sequence(at.next, at.chain)?;
    read_body(segment, at.offset, group, window)
}

/// The group at `offset`, whatever stands before it.
pub(crate) fn read_loose_group(
    segment: &Segment,
    header: &SegmentHeader,
    offset: u64,
    window: &mut Window,
) -> std::result::Result<GroupHeader, GroupDecodeError> {
    let bytes = window.bytes(segment, offset, GROUP_HEADER_LEN);
    let group = GroupHeader::decode(bytes, header.log_id, header.sequence, offset)?;
    read_body(segment, offset, group, window)
}

fn read_body(
    segment: &Segment,
    offset: u64,
    group: GroupHeader,
    window: &mut Window,
) -> std::result::Result<GroupHeader, GroupDecodeError> {
    if group.len_on_disk() > segment.groups_end().saturating_sub(offset) {
        return Err(GroupDecodeError::Length(group.body_len));
    }
    let body_len = usize::try_from(group.body_len).expect("it fits into a segment");
    let bytes = window.bytes(segment, offset, GROUP_HEADER_LEN + body_len);
    let body = bytes.get(GROUP_HEADER_LEN..).unwrap_or(&[]);
    group::check_body(&group, body)?;
    group::check_records(&group.decode_body(body)?, group.count)?;
    Ok(group)
}

/// Looks behind the last valid group for others of this sequence, up to offset `end`.
fn look_on(
    segment: &Segment,
    header: &SegmentHeader,
    end: u64,
    scan: &mut Scan,
    window: &mut Window,
) {
    scan.residue = match &scan.refusal {
        None | Some(GroupDecodeError::Stale(_)) => false,
        Some(GroupDecodeError::NotAGroup) => {
            // The place that a header names, or a block that could not be read: a header was here.
            let bytes = window.bytes(segment, scan.end_offset, GROUP_HEADER_LEN);
            let mut place = [0; 16];
            place[..8].copy_from_slice(&header.sequence.to_le_bytes());
            place[8..].copy_from_slice(&scan.end_offset.to_le_bytes());
            let is_headed = bytes.get(8..24) == Some(&place);
            let is_ones = bytes.iter().all(|byte| *byte == u8::MAX);
            // Ones that could be read are what an earlier use of the file left.
            let was_headed = is_headed || (is_ones && window.unreadable > 0);
            // A recovery point or the segment's header belongs elsewhere: its write went astray, and may have taken
            // a group. An old point stands in its place then, and what claims that group may lie behind its reach.
            was_headed || {
                let block = window.bytes(segment, scan.end_offset, ALIGNMENT_MAX);
                let found = SegmentHeader::decode(block, &segment.path).ok().flatten();
                Footer::decode(block).is_some_and(|point| point.is_of_use(header))
                    || found.is_some_and(|found| found == *header)
            }
        }
        Some(_) => true,
    };
    let mut offset = scan.end_offset;
    while offset + BLOCK_LEN <= end && !(scan.is_rest && scan.claim.is_some()) {
        let bytes = window.bytes(segment, offset, GROUP_HEADER_LEN);
        match GroupHeader::decode(bytes, header.log_id, header.sequence, offset) {
            Ok(group) => {
                scan.residue = true;
                if offset > scan.end_offset && group.durable >= scan.next {
                    scan.claim.get_or_insert((offset, group.durable));
                }
            }
            Err(
                refusal @ (GroupDecodeError::Unknown { .. } | GroupDecodeError::FormatVersion(_)),
            ) => {
                scan.unknown.get_or_insert((offset, refusal));
            }
            // What is missing at its own place stands here: case 5 of module `recovery`.
            Err(GroupDecodeError::Misplaced { .. }) => {
                let astray = GroupHeader::decode_astray(bytes, header.log_id);
                scan.astray = scan.astray.max(astray.map_or(Lsn(0), |group| group.end()));
                scan.residue |= scan.astray > scan.next;
            }
            Err(_) => {}
        }
        offset += BLOCK_LEN;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{Disk, OpenMode, SimulatedDisk};
    use crate::format::record::{Kind, encode_header};
    use crate::format::segment::{GROUPS_START, SegmentId};

    /// Bytes behind the last record of a group were not seen when the log was opened, and were an
    /// error when it was read.
    #[test]
    fn a_group_is_filled_by_its_records() {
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
            let header = SegmentHeader {
                in_use: true,
                log_id: 7,
                sequence: 1,
                first: Lsn(1),
                chain: 0,
                len: 64 << 10,
                trimmed: Lsn(0),
                previous: 0,
            };
            let disk = SimulatedDisk::new(1);
            let id = SegmentId(1);
            let file = disk.open(Path::new(&id.file_name()), OpenMode::Create).unwrap();
            file.allocate(header.len).unwrap();
            file.write_at(&header.encode(), 0).unwrap();
            file.write_at(&[&group.encode(7)[..], &body].concat(), GROUPS_START).unwrap();
            let segment = Segment::open(&*disk, Path::new(""), id).unwrap();
            let scan = scan(&segment, &header, None, &mut Window::new());
            assert_eq!(scan.next, Lsn(1 + count));
            assert_eq!(
                scan.refusal.is_some_and(|refusal| refusal != GroupDecodeError::NotAGroup),
                count == 0
            );
        }
    }
}
