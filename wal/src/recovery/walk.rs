//! Iterates over the groups of a segment, and continues past corruption.
//!
//! Recovery stops at the first invalid group. Scrubbing and repair need to know everything that is
//! wrong, so the walk reports the range between two valid groups as a [`Gap`] and continues.

use std::path::Path;

use crate::format::frame::{BLOCK_LEN, GROUP_HEADER_LEN, GroupDecodeError, GroupHeader};
use crate::format::segment::{GROUPS_START, Segment, SegmentHeader};
use crate::recovery::scan::{read_group, read_unchained_group};
use crate::recovery::window::Window;
use crate::{Error, Lsn};

/// A position in a segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Walk {
    /// The offset of the next group, in bytes.
    pub offset: u64,
    /// The LSN expected there.
    pub next: Lsn,
    /// The hash chain expected there.
    pub chain: u64,
}

/// The result of one step.
#[derive(Debug)]
pub(crate) enum Step {
    /// A valid group.
    Group(GroupHeader),
    /// A corrupt range.
    Gap(Gap),
}

/// A range of a segment that contains no valid group.
#[derive(Clone, Debug)]
pub(crate) struct Gap {
    /// The offset at which it starts, in bytes.
    pub offset: u64,
    /// The first missing LSN.
    pub first: Lsn,
    /// The LSN after the last missing one.
    pub end: Lsn,
    /// The header of the group, if only its body is corrupt.
    pub group: Option<GroupHeader>,
    /// The hash chain after the gap, if it is known.
    pub chain_after: Option<u64>,
    /// The reason why the first block is not a valid group.
    pub error: GroupDecodeError,
}

impl Gap {
    /// Converts the gap into an error that names all missing LSNs.
    pub(crate) fn error(&self, path: &Path) -> Error {
        let expected = match self.end.0 - self.first.0 {
            0 => format!("a marker before position {}", self.first),
            1 => format!("the group of position {}", self.first),
            _ => format!("the groups of positions {} to {}", self.first, self.end.0 - 1),
        };
        let path = path.to_path_buf();
        let offset = self.offset;
        Error::Corruption { path, offset, expected, found: self.error.to_string() }
    }
}

impl Walk {
    /// Starts at the first group.
    pub(crate) fn new(header: &SegmentHeader) -> Self {
        Self { offset: GROUPS_START, next: header.first, chain: header.chain }
    }

    /// Advances over one group or one corrupt range. Returns `None` at the LSN `end`. All records
    /// before `end` must have been durable.
    pub(crate) fn step(
        &mut self,
        segment: &Segment,
        header: &SegmentHeader,
        end: Lsn,
        window: &mut Window,
    ) -> Option<Step> {
        if self.next >= end {
            return None;
        }
        let error = if self.offset + BLOCK_LEN <= segment.groups_end() {
            match read_group(segment, header, self, window) {
                Ok(group) => {
                    self.pass(&group);
                    return Some(Step::Group(group));
                }
                Err(error) => error,
            }
        } else {
            GroupDecodeError::NotAGroup
        };
        let gap = self.gap(segment, header, end, window, error);
        Some(Step::Gap(gap))
    }

    fn pass(&mut self, group: &GroupHeader) {
        self.offset = group.offset + group.len_on_disk();
        self.next = group.end();
        self.chain = group.chain_after();
    }

    /// Skips the corruption at the current offset.
    fn gap(
        &mut self,
        segment: &Segment,
        header: &SegmentHeader,
        end: Lsn,
        window: &mut Window,
        error: GroupDecodeError,
    ) -> Gap {
        let before = *self;
        let mut gap = Gap {
            offset: before.offset,
            first: before.next,
            end,
            group: None,
            chain_after: None,
            error,
        };

        // An intact header says how long the corrupt body is.
        if let Some(group) = self.intact_header(segment, header, window) {
            self.pass(&group);
            gap.end = self.next.min(end);
            gap.chain_after = Some(self.chain);
            gap.group = Some(group);
            return gap;
        }

        let mut offset = before.offset + BLOCK_LEN;
        while offset + BLOCK_LEN <= segment.groups_end() {
            if let Ok(group) = read_unchained_group(segment, header, offset, window)
                && group.first >= before.next
                && group.first < end
            {
                *self = Self { offset, next: group.first, chain: group.chain };
                gap.end = group.first;
                gap.chain_after = Some(group.chain);
                return gap;
            }
            offset += BLOCK_LEN;
        }

        *self = Self { offset: segment.len, next: end, chain: before.chain };
        gap
    }

    /// The group header at the current offset, if it is intact and follows its predecessor.
    fn intact_header(
        &self,
        segment: &Segment,
        header: &SegmentHeader,
        window: &mut Window,
    ) -> Option<GroupHeader> {
        let bytes = window.bytes(segment, self.offset, GROUP_HEADER_LEN);
        let group = GroupHeader::decode(bytes, header.log_id, header.sequence, self.offset).ok()?;
        group.check_sequence(self.next, self.chain).ok()?;
        let room = segment.groups_end().saturating_sub(self.offset);
        (group.len_on_disk() <= room).then_some(group)
    }
}
