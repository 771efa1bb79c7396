//! Decides whether a record joins the current group, starts a group or starts a segment.
//! `PendingGroups` asks this for each append. New segments come from the *pool* of preallocated
//! files, which all have the same size.
//!
//! The plan tracks the space that will be left once all accepted records are written, so that lack
//! of space is detected before an append is accepted. It is cheap to clone: an append is first
//! placed on a clone, to count the segments that it needs.
//!
//! The plan never uses more of the active segment than an empty segment of the pool can hold. The
//! active segment may be larger than that after a resize, but after a failed write its groups must
//! fit into one segment of the pool.

use crate::format::frame::{BLOCK_LEN, GROUP_HEADER_LEN};

const HEADER_LEN: u64 = GROUP_HEADER_LEN as u64;

/// Where a record goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Placement {
    /// Into the group being filled.
    Extend,
    /// Into a new group in the same segment.
    NewGroup,
    /// Into a new group at the start of a new segment.
    NewSegment,
}

/// The position after the last accepted record. All sizes are in bytes.
#[derive(Clone, Debug)]
pub(super) struct Plan {
    /// The size of the group being filled, including its header, or 0 if there is none.
    group_len: u64,
    /// The space left in the segment after that group, in whole blocks.
    room: u64,
    /// The size beyond which a group does not grow.
    group_size_max: u64,
    /// The space for groups in an empty segment of the pool.
    capacity: u64,
}

impl Plan {
    /// Starts with `room` bytes left in the active segment.
    pub(super) fn new(room: u64, group_size_max: usize, capacity: u64) -> Self {
        let group_size_max = u64::try_from(group_size_max).unwrap_or(u64::MAX);
        let mut plan = Self { group_len: 0, room: 0, group_size_max, capacity };
        plan.restart(room);
        plan
    }

    /// Whether an empty segment can hold a record of `len` bytes.
    pub(super) fn fits(&self, len: usize) -> bool {
        u64::try_from(len).is_ok_and(|len| HEADER_LEN + len <= self.capacity)
    }

    /// Places a record of `len` bytes, including its header.
    pub(super) fn place(&mut self, len: usize) -> Placement {
        let len = u64::try_from(len).expect("it is in memory");
        if self.group_len > 0 && self.group_len + len <= self.group_size_max {
            let grown = self.group_len + len;
            let blocks =
                grown.next_multiple_of(BLOCK_LEN) - self.group_len.next_multiple_of(BLOCK_LEN);
            if blocks <= self.room {
                self.room -= blocks;
                self.group_len = grown;
                return Placement::Extend;
            }
        }

        self.group_len = HEADER_LEN + len;
        let size = self.group_len.next_multiple_of(BLOCK_LEN);
        if size <= self.room {
            self.room -= size;
            return Placement::NewGroup;
        }
        assert!(size <= self.capacity, "a group fits into an empty segment");
        self.room = self.capacity - size;
        Placement::NewSegment
    }

    /// Makes the next record start a group.
    pub(super) fn close_group(&mut self) {
        self.group_len = 0;
    }

    /// Continues at the start of an empty segment.
    pub(super) fn begin_segment(&mut self) {
        self.restart(self.capacity);
    }

    /// Makes the next record start a segment.
    pub(super) fn end_segment(&mut self) {
        self.restart(0);
    }

    /// Continues with `room` bytes left in the segment.
    fn restart(&mut self, room: u64) {
        self.group_len = 0;
        self.room = (room - room % BLOCK_LEN).min(self.capacity);
    }

    /// Changes the capacity of future segments.
    pub(super) fn set_capacity(&mut self, capacity: u64) {
        self.capacity = capacity;
        self.room = self.room.min(capacity);
    }

    /// Takes a block for a marker. Returns `false` if the segment has none left.
    pub(super) fn place_marker(&mut self) -> bool {
        assert_eq!(self.group_len, 0, "markers are written when nothing is pending");
        let fits = self.has_room_for_marker();
        if fits {
            self.room -= BLOCK_LEN;
        }
        fits
    }

    pub(super) fn has_room_for_marker(&self) -> bool {
        self.room >= BLOCK_LEN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fills_groups_then_segments() {
        // Two blocks are left in the segment, a group takes one, and an empty segment has four.
        let mut plan = Plan::new(8192, 4096, 16384);
        assert_eq!(plan.place(1000), Placement::NewGroup);
        assert_eq!(plan.place(1000), Placement::Extend);
        assert_eq!(plan.place(3000), Placement::NewGroup, "the group would exceed its size");
        assert_eq!(plan.place(2000), Placement::NewSegment);
        plan.close_group();
        assert!(plan.place_marker());
        plan.end_segment();
        assert!(!plan.has_room_for_marker());
        assert_eq!(plan.place(10), Placement::NewSegment);
    }
}
