//! Classifies the segment files of a closed log, and rebuilds lost segment headers.
//!
//! A lost header can be rebuilt because the first group repeats the segment's sequence number,
//! first LSN and hash chain. Rebuilt headers exist only in memory until a salvage writes them.
//!
//! This is the first half of the offline check in the parent module, which links and reads the
//! segments afterwards. The findings go into the argument `found`. The check calls these in order:
//!
//! 1. `Files::read` sorts the files by what their headers say.
//! 2. `rebuild_newest_header` runs only if no header says "in use".
//! 3. `reject_stale_headers` and `resolve_duplicates` reject valid headers that do not match the
//!    groups in their file.
//! 4. `rebuild_headers` gives a header to each remaining file that the log needs.

use std::path::Path;

use strandline_disk::{ALIGNMENT_MAX, Disk};

use super::Check;
use crate::format::frame::{BLOCK_LEN, GROUP_HEADER_LEN, GroupHeader};
use crate::format::segment::{GROUPS_START, SEGMENT_LEN_MIN, Segment, SegmentHeader, SegmentId};
use crate::format::watermark::Watermark;
use crate::recovery::discovery::{duplicate_header, lost_header};
use crate::recovery::scan::scan;
use crate::recovery::walk::Walk;
use crate::recovery::window::Window;
use crate::{Error, Lsn, Result};

/// The files of a directory, grouped by their headers.
#[derive(Default)]
pub(super) struct Files {
    /// The segments in use, by ascending sequence number.
    pub in_use: Vec<InUse>,
    pub free: Vec<Segment>,
    pub headerless: Vec<Headerless>,
}

/// A file with the header of a segment in use.
pub(super) struct InUse {
    pub segment: Segment,
    pub header: SegmentHeader,
    /// Whether the header exists only in memory.
    pub is_rebuilt: bool,
}

/// A file without a usable header.
pub(super) struct Headerless {
    pub segment: Segment,
    /// The reason, unless the header is stale or all zeros.
    pub error: Option<Error>,
    /// Whether its header belongs to another file.
    pub is_duplicate: bool,
}

impl Files {
    /// Opens every segment file in `dir` and classifies it by its header.
    pub(super) fn read(disk: &dyn Disk, dir: &Path, found: &mut Check) -> Result<Files> {
        let mut files = Files::default();
        for name in disk.list(dir)? {
            let Some(id) = SegmentId::from_file_name(&name) else { continue };
            found.id_max = found.id_max.max(id.0);
            let segment = Segment::open(disk, dir, id)?;

            // Retry once, because a transient read error is not corruption.
            let header = match segment.read_header() {
                Err(Error::Io { .. }) => segment.read_header(),
                header => header,
            };
            match header {
                Ok(Some(header)) if header.in_use => {
                    files.in_use.push(InUse { segment, header, is_rebuilt: false })
                }
                Ok(Some(_)) => files.free.push(segment),
                Ok(None) => {
                    files.headerless.push(Headerless { segment, error: None, is_duplicate: false })
                }
                Err(error @ (Error::Corruption { .. } | Error::Io { .. })) => {
                    files.headerless.push(Headerless {
                        segment,
                        error: Some(error),
                        is_duplicate: false,
                    });
                }
                Err(error) => return Err(error),
            }
        }

        files.in_use.sort_by_key(|file| file.header.sequence);
        found.sequence = files.in_use.last().map_or(0, |file| file.header.sequence);
        Ok(files)
    }

    /// Rebuilds the header of the newest segment if no valid header says "in use".
    ///
    /// The free segments and the watermark have the id of the log, and the checksum of the first
    /// group confirms it. How far the log was trimmed is lost, so the earlier records count as
    /// missing.
    pub(super) fn rebuild_newest_header(
        &mut self,
        watermark: Option<Watermark>,
        found: &mut Check,
        window: &mut Window,
    ) {
        let from_watermark = watermark.map(|Watermark { log_id, .. }| SegmentHeader {
            log_id,
            len: SEGMENT_LEN_MIN,
            ..SegmentHeader::default()
        });
        let free = self.free.iter().find_map(|segment| segment.read_header().ok()?);
        let Some(free) = free.or(from_watermark) else { return };

        let all = self.headerless.iter().map(|file| &file.segment).chain(&self.free);
        let rebuilt = all.filter_map(|segment| {
            let group = GroupHeader::decode_anywhere(&first_group(segment), free.log_id)?;
            Some((segment.clone(), self.rebuild_header(segment, group.sequence, free, window)?))
        });
        let Some((segment, header)) = rebuilt.max_by_key(|(_, header)| header.sequence) else {
            return;
        };

        self.free.retain(|other| other.id != segment.id);
        let lost = self.headerless.extract_if(.., |other| other.segment.id == segment.id).next();
        let error = lost.and_then(|file| file.error);
        found.corruptions.push(error.unwrap_or_else(|| lost_header(&segment, header.sequence)));
        found.sequence = header.sequence;
        self.in_use.push(InUse { segment, header, is_rebuilt: true });
    }

    /// Among files with the same sequence number, keeps the one whose first group matches its
    /// header.
    pub(super) fn resolve_duplicates(&mut self, found: &mut Check, window: &mut Window) {
        let mut at = 0;
        while at + 1 < self.in_use.len() {
            let one = &self.in_use[at];
            let other = &self.in_use[at + 1];
            if one.header.sequence != other.header.sequence {
                at += 1;
                continue;
            }

            let mut matches = |at: &InUse| {
                Walk::new(&at.header).read(&mut window.groups(&at.segment, &at.header)).is_ok()
            };
            let first = matches(one);
            let second = matches(other);
            if first == second {
                found.blocked_reason = Some(format!(
                    "{} and {} claim to be the same segment: move one of them away",
                    one.segment.path.display(),
                    other.segment.path.display()
                ));
            }

            let InUse { segment, header, .. } = self.in_use.remove(if first { at + 1 } else { at });
            let error = duplicate_header(&segment, &header);
            self.headerless.push(Headerless { segment, error: Some(error), is_duplicate: true });
        }
    }

    /// Detects stale headers, which a lost or misdirected write leaves behind.
    ///
    /// A header is stale if the file's first group is newer than all headers. It is also stale if
    /// that group belongs to the newest header, which is in another file. Such a file is treated as
    /// a duplicate of the other one.
    pub(super) fn reject_stale_headers(&mut self, newest: SegmentHeader, found: &mut Check) {
        let sequence_in = |segment: &Segment| {
            let group = GroupHeader::decode_anywhere(&first_group(segment), newest.log_id);
            group.map_or(0, |group| group.sequence)
        };
        let is_old = |segment: &Segment| sequence_in(segment) >= newest.sequence;
        let mut old = self.free.extract_if(.., |segment| is_old(segment)).collect::<Vec<_>>();
        let others = self.in_use.extract_if(.., |InUse { segment, header, .. }| {
            header.sequence != newest.sequence && is_old(segment)
        });
        old.extend(others.map(|file| file.segment));
        for segment in old {
            let sequence = sequence_in(&segment);
            found.sequence = found.sequence.max(sequence);
            if sequence == newest.sequence {
                self.in_use.push(InUse { segment, header: newest, is_rebuilt: true })
            } else {
                self.headerless.push(Headerless { segment, error: None, is_duplicate: false })
            }
        }
    }

    /// Rebuilds the headers of files that the log needs: those newer than all others, and those
    /// that another segment continues.
    pub(super) fn rebuild_headers(
        &mut self,
        newest: SegmentHeader,
        found: &mut Check,
        window: &mut Window,
    ) {
        let mut lost: Vec<_> = std::mem::take(&mut self.headerless)
            .into_iter()
            .map(|Headerless { segment, error, is_duplicate }| {
                let groups = find_group_headers(&segment, newest.log_id, window);
                (segment, error, is_duplicate, groups)
            })
            .collect();
        lost.sort_by_key(|(.., groups)| groups.iter().map(|group| group.sequence).max());

        for (segment, error, is_duplicate, groups) in lost {
            let sequence = groups.iter().map(|group| group.sequence).max().unwrap_or(0);
            found.sequence = found.sequence.max(sequence);
            // If a newer header names an older predecessor, this segment was truncated away.
            let is_truncated = self.in_use.iter().any(|InUse { header, is_rebuilt, .. }| {
                header.sequence > sequence && header.previous < sequence && !is_rebuilt
            });
            let is_known = self.in_use.iter().any(|one| one.header.sequence == sequence);
            let is_trimmed = groups.iter().all(|group| group.end().0 <= newest.trimmed.0 + 1);

            // The log does not need this file. The sequence number is 0 if it has no group at all.
            if sequence == 0 || is_known || is_trimmed || is_truncated {
                // An unreadable or duplicate header keeps the log from opening, so the file must be
                // moved away.
                let blocks_recovery = is_duplicate || matches!(error, Some(Error::Io { .. }));
                if blocks_recovery {
                    found.corruptions.extend(error);
                    found.set_aside.push(segment);
                }
                continue;
            }

            found.corruptions.push(error.unwrap_or_else(|| lost_header(&segment, sequence)));
            match self.rebuild_header(&segment, sequence, newest, window) {
                Some(header) => {
                    let at = self.in_use.partition_point(|one| one.header.sequence < sequence);
                    self.in_use.insert(at, InUse { segment, header, is_rebuilt: true });
                }
                None => {
                    let ends = groups.iter().filter(|group| group.sequence == sequence);
                    let end = ends.map(GroupHeader::end).max().unwrap_or(Lsn(1));
                    found.seen = found.seen.max(end);
                    found.unplaced.push((sequence, segment));
                }
            }
        }
    }

    /// Derives a file's header from its first group, if that group is intact.
    fn rebuild_header(
        &self,
        segment: &Segment,
        sequence: u64,
        newest: SegmentHeader,
        window: &mut Window,
    ) -> Option<SegmentHeader> {
        let bytes = first_group(segment);
        let group = GroupHeader::decode(&bytes, newest.log_id, sequence, GROUPS_START).ok()?;
        let first = group.first;
        let chain = group.chain;

        // Recovery would refuse a newest segment that begins among the trimmed records.
        if first.0 <= newest.trimmed.0 && sequence > newest.sequence {
            return None;
        }

        // Segments differ in size, so the length of an older file is trusted unless it is
        // impossible. If it was cut off, the missing records still show as a hole before the next
        // segment. The newest file has no next segment, so it is assumed to have been at least as
        // long as the newest one with a header.
        let is_plausible = segment.len >= SEGMENT_LEN_MIN && segment.len.is_multiple_of(BLOCK_LEN);
        let is_len_trusted = is_plausible && sequence < newest.sequence;
        let len_min = if is_len_trusted { 0 } else { newest.len };
        let len = segment.len.next_multiple_of(BLOCK_LEN).max(len_min);
        let trimmed = newest.trimmed.min(Lsn(first.0 - 1));

        // The predecessor is the newest older segment that reaches `first` with the same hash
        // chain.
        let before = self.in_use.iter().rev();
        let mut before =
            before.filter(|one| one.header.sequence < sequence && one.header.first < first);
        let proven = before.find(|InUse { segment, header, .. }| {
            let end = scan(&mut window.groups(segment, header), Some(first)).end;
            end.next >= first && end.chain == chain
        });
        let previous = proven.map_or(0, |file| file.header.sequence);
        let log_id = newest.log_id;
        Some(SegmentHeader { in_use: true, log_id, sequence, first, chain, len, trimmed, previous })
    }
}

/// Reads the bytes at the position of the first group header. This reads one block.
pub(super) fn first_group(segment: &Segment) -> Vec<u8> {
    Window::of_len(ALIGNMENT_MAX).bytes(segment, GROUPS_START, GROUP_HEADER_LEN).to_vec()
}

/// Finds all group headers of this log in a file, regardless of their position and their
/// neighbours.
pub(super) fn find_group_headers(
    segment: &Segment,
    log_id: u64,
    window: &mut Window,
) -> Vec<GroupHeader> {
    let blocks = (0..segment.len).step_by(ALIGNMENT_MAX);
    let decode =
        |at| GroupHeader::decode_anywhere(window.bytes(segment, at, GROUP_HEADER_LEN), log_id);
    blocks.filter_map(decode).collect()
}
