//! Iterates over the groups of a segment, and continues past corruption.
//!
//! Recovery stops at the first invalid group. Scrubbing and repair need to know everything that is
//! wrong, so the walk reports the range between two valid groups as a [`Gap`] and continues.

use crate::format::frame::{BLOCK_LEN, GroupDecodeError, GroupHeader};
use crate::format::segment::{GROUPS_START, Segment, SegmentHeader};
use crate::recovery::window::Groups;
use crate::{Error, Lsn};

/// A position in a segment.
#[derive(Clone, Copy, Debug, Default)]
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
    /// The hash chain before the gap.
    pub chain: u64,
    /// The hash chain after the gap, if it is known.
    pub chain_after: Option<u64>,
    /// The reason why the first block is not a valid group.
    pub error: GroupDecodeError,
}

impl Gap {
    /// Converts the gap into an error that names all missing LSNs.
    pub(crate) fn error(&self, segment: &Segment) -> Error {
        let expected = match self.end.0 - self.first.0 {
            0 => format!("a marker before position {}", self.first),
            1 => format!("the group of position {}", self.first),
            _ => format!("the groups of positions {} to {}", self.first, self.end.0 - 1),
        };
        segment.corruption(self.offset, expected, self.error.to_string())
    }
}

impl Walk {
    /// Starts at the first group.
    pub(crate) fn new(header: &SegmentHeader) -> Self {
        Self { offset: GROUPS_START, next: header.first, chain: header.chain }
    }

    /// Validates the group that must follow here, and advances over it.
    pub(crate) fn read(
        &mut self,
        groups: &mut Groups<'_>,
    ) -> Result<GroupHeader, GroupDecodeError> {
        let group = groups.read_header(self.offset)?;
        group.check_sequence(self.next, self.chain)?;
        groups.read_body(self.offset, group).inspect(|group| self.pass(group))
    }

    /// Advances over one group or one corrupt range. Returns `None` at the LSN `end`. All records
    /// before `end` must have been durable.
    pub(crate) fn step(&mut self, groups: &mut Groups<'_>, end: Lsn) -> Option<Step> {
        if self.next >= end {
            return None;
        }
        let has_block = groups.has_block(self.offset);
        let read = if has_block { self.read(groups) } else { Err(GroupDecodeError::NotAGroup) };
        Some(read.map_or_else(|error| Step::Gap(self.gap(groups, end, error)), Step::Group))
    }

    fn pass(&mut self, group: &GroupHeader) {
        self.offset += group.len_on_disk();
        self.next = group.end();
        self.chain = group.chain_after();
    }

    /// Skips the corruption at the current offset.
    fn gap(&mut self, groups: &mut Groups<'_>, end: Lsn, error: GroupDecodeError) -> Gap {
        let Walk { offset, next: first, chain } = *self;
        let mut gap = Gap { offset, first, end, group: None, chain, chain_after: None, error };

        // If only the body is corrupt, the header gives the length, LSNs and checksum of the group,
        // so the walk can continue directly behind it.
        if let Some(group) = self.intact_header(groups) {
            self.pass(&group);
            gap.end = self.next.min(end);
            gap.chain_after = Some(self.chain);
            gap.group = Some(group);
            return gap;
        }

        // The length of the group is unknown, so try every block. The hash chain cannot be checked
        // across the gap, and is taken from the group that is found.
        let mut offset = offset + BLOCK_LEN;
        while groups.has_block(offset) {
            if let Ok(group) = groups.read_unchained(offset)
                && (first..end).contains(&group.first)
            {
                *self = Self { offset, next: group.first, chain: group.chain };
                gap.end = group.first;
                gap.chain_after = Some(group.chain);
                return gap;
            }
            offset += BLOCK_LEN;
        }

        // No valid group follows, so all records before `end` are missing.
        *self = Self { offset: groups.segment.len, next: end, chain };
        gap
    }

    /// The group header at the current offset, if it is intact and follows its predecessor.
    fn intact_header(&self, groups: &mut Groups<'_>) -> Option<GroupHeader> {
        let group = groups.read_header(self.offset).ok()?;
        group.check_sequence(self.next, self.chain).ok()?;
        let room = groups.segment.groups_end().saturating_sub(self.offset);
        (group.len_on_disk() <= room).then_some(group)
    }
}
