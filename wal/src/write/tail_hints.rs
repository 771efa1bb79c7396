//! Decides when to write a [tail hint](crate::format::footer) into the active segment.
//!
//! A hint promises that no group ends beyond its scan limit, which bounds how much recovery reads.
//! The first hint of a segment is written before or together with its first group. The next one is
//! due one [interval](crate::Options::tail_hint_interval) before the groups reach the limit, and
//! sets the limit two intervals ahead, or nine after a large group.
//!
//! The background worker normally writes the hint. A commit that needs to pass the limit first
//! writes the hint itself or waits for it. Closing the log writes a final hint that names the last
//! group, because the last groups could otherwise be lost together with the marker that follows
//! them.
//!
//! Invariant: once a hint may be on disk, no group that ends beyond its limit is submitted until
//! the next hint is durable.

use crate::Lsn;
use crate::format::footer::{Footer, can_index};
use crate::format::frame::{BLOCK_LEN, GroupHeader};
use crate::segments::LiveSegment;

/// After a group of this size, hints are [`LARGE_GROUP_INTERVALS`] times further apart. One hint
/// for every four writes of 1 MiB would cost 5% of the throughput.
const LARGE_GROUP_LEN: u64 = 512 << 10;
const LARGE_GROUP_INTERVALS: u64 = 8;

/// The scan limit of a segment that accepts no more groups, and so needs no more hints.
const STOPPED: u64 = u64::MAX;

/// The state of the active segment's tail hint.
#[derive(Debug)]
pub(super) struct TailHints {
    /// The distance between hints in bytes, or 0 if they are disabled.
    interval: u64,
    /// The last acknowledged group with records that a hint can name.
    last_group: Option<GroupHeader>,
    /// The scan limit of the last durable hint.
    durable_limit: Option<u64>,
    /// The scan limit of the hint in flight.
    pending_limit: Option<u64>,
    /// The LSN after the last record named by a hint since the log was opened.
    named_end: Lsn,
}

impl TailHints {
    pub(super) fn new(interval: u64, last_group: Option<GroupHeader>, limit: Option<u64>) -> Self {
        Self { interval, last_group, durable_limit: limit, pending_limit: None, named_end: Lsn(0) }
    }

    /// Starts over for a new segment.
    pub(super) fn restart(&mut self) {
        *self = Self::new(self.interval, None, None);
    }

    /// Writes no more hints, because the active segment accepts no more groups.
    pub(super) fn stop(&mut self) {
        *self = Self::new(self.interval, None, Some(STOPPED));
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.durable_limit == Some(STOPPED)
    }

    /// Whether hints pay off in this segment. Recovery reads a short segment completely anyway.
    fn is_enabled(&self, active: &LiveSegment) -> bool {
        self.interval > 0 && active.groups_end() > 3 * self.interval
    }

    /// Whether a group that ends at offset `end` may be submitted.
    pub(super) fn allows(&self, active: &LiveSegment, end: u64) -> bool {
        match self.durable_limit.or(self.pending_limit) {
            Some(limit) => end <= limit,
            None => !self.is_enabled(active),
        }
    }

    /// Whether the next hint should be written, given that the next group will end at `end`.
    pub(super) fn is_due(&self, active: &LiveSegment, end: u64) -> bool {
        let is_due = match self.durable_limit {
            None => self.is_enabled(active),
            // An existing hint is extended even if hints are now disabled. Groups would stop at it.
            Some(limit) => limit < active.groups_end() && end + self.interval > limit,
        };
        is_due && self.pending_limit.is_none()
    }

    /// Whether a group has been acknowledged that no hint names yet.
    pub(super) fn is_behind(&self, active: &LiveSegment) -> bool {
        self.last_group.is_some_and(|last| last.end() > self.named_end) && self.is_enabled(active)
    }

    /// Builds the next hint, given that the next group will end at `end`, and marks it as in
    /// flight.
    pub(super) fn begin(&mut self, active: &LiveSegment, end: u64) -> Footer {
        let is_large = self.last_group.is_some_and(|last| last.len_on_disk() >= LARGE_GROUP_LEN);
        let intervals = 1 + if is_large { LARGE_GROUP_INTERVALS } else { 1 };
        let limit = (end + intervals * self.interval).next_multiple_of(BLOCK_LEN);
        let limit = limit.min(active.groups_end());
        let hint =
            Footer::tail_hint(&active.header, self.last_group.as_ref(), active.index(), limit);
        (self.named_end, self.pending_limit) = (hint.end, Some(limit));
        hint
    }

    /// Records that the hint in flight is durable.
    pub(super) fn hint_written(&mut self) {
        self.durable_limit = self.pending_limit.take();
    }

    /// Records that `group` and all groups before it are durable.
    pub(super) fn group_written(&mut self, active: &LiveSegment, group: GroupHeader) {
        if can_index(&active.header, group.first) {
            self.last_group = Some(group);
        }
    }
}
