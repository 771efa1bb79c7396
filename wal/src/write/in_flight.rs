//! Durable writes that have been handed to the driver. The log's `Core` adds each write when it
//! hands it out, and advances the durable LSN as writes leave the queue. A group stays in memory
//! here, so that it can be written to another segment after a failure.
//!
//! Writes complete in any order, but leave the queue in submission order. A group is therefore
//! never acknowledged before its predecessors.

use std::collections::VecDeque;
use std::time::Duration;

use crate::format::group::Group;

/// The content of a write.
#[derive(Debug)]
pub(super) enum WriteKind {
    SegmentHeader,
    /// The footer of an earlier segment, or the closing footer of the active one.
    Footer,
    /// [Zeros](super::zero_fill) where the next groups will go.
    Zeros,
    Group(Group),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    Outstanding,
    Durable,
    Failed,
}

/// One submitted write.
#[derive(Debug)]
pub(super) struct Write {
    id: u64,
    kind: WriteKind,
    status: Status,
    submitted_at: Duration,
    /// Its size in bytes.
    len: usize,
}

impl Write {
    pub(super) fn is_footer(&self) -> bool {
        matches!(self.kind, WriteKind::Footer)
    }

    pub(super) fn is_zeros(&self) -> bool {
        matches!(self.kind, WriteKind::Zeros)
    }

    pub(super) fn group(&self) -> Option<&Group> {
        match &self.kind {
            WriteKind::Group(group) => Some(group),
            WriteKind::SegmentHeader | WriteKind::Footer | WriteKind::Zeros => None,
        }
    }

    pub(super) fn submitted_at(&self) -> Duration {
        self.submitted_at
    }

    pub(super) fn complete(&mut self, is_durable: bool) {
        assert_eq!(self.status, Status::Outstanding, "a write completes once");
        self.status = if is_durable { Status::Durable } else { Status::Failed };
    }
}

/// The submitted writes, in submission order.
#[derive(Default)]
pub(super) struct InFlightWrites {
    writes: VecDeque<Write>,
    next_id: u64,
}

impl InFlightWrites {
    pub(super) fn len(&self) -> usize {
        self.writes.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.writes.iter().map(|write| write.len).sum()
    }

    /// Whether the header of the active segment is still being written.
    pub(super) fn has_header(&self) -> bool {
        matches!(self.writes.front(), Some(Write { kind: WriteKind::SegmentHeader, .. }))
    }

    /// Whether a footer is being written. It is then the only write.
    pub(super) fn has_footer(&self) -> bool {
        self.writes.front().is_some_and(Write::is_footer)
    }

    /// Whether zeros are being written. They are then the last write.
    pub(super) fn has_zeros(&self) -> bool {
        self.writes.back().is_some_and(Write::is_zeros)
    }

    /// Whether the disk has yet to report on some write.
    pub(super) fn has_outstanding(&self) -> bool {
        self.writes.iter().any(|write| write.status == Status::Outstanding)
    }

    /// Adds a write of `len` bytes and returns its id.
    pub(super) fn push(&mut self, kind: WriteKind, len: usize, now: Duration) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        let write = Write { id, kind, status: Status::Outstanding, submitted_at: now, len };
        self.writes.push_back(write);
        id
    }

    pub(super) fn get_mut(&mut self, id: u64) -> &mut Write {
        let write = self.writes.iter_mut().find(|write| write.id == id);
        write.expect("only writes in flight complete")
    }

    /// Removes the oldest write if it is durable.
    pub(super) fn pop_durable(&mut self) -> Option<WriteKind> {
        self.writes.pop_front_if(|write| write.status == Status::Durable).map(|write| write.kind)
    }

    /// Empties the queue after a failure and returns the groups that contain records.
    pub(super) fn drain_groups(&mut self) -> Vec<Group> {
        let groups = self.writes.drain(..).filter_map(|write| match write.kind {
            WriteKind::Group(group) if group.header.count > 0 => Some(group),
            _ => None,
        });
        groups.collect()
    }
}
