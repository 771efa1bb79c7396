//! How far the groups of the active segment go, and the recovery points that say so.
//!
//! The first [recovery point](crate::format::footer) of a segment is written before its first group, or beside it. The next one is due
//! [`Options::tail_hint_interval`](crate::Options::tail_hint_interval) bytes before the groups come to the reach of the last one, and
//! reaches twice as far ahead; nine times after a large group. It is written away from the commit path; only who wants to go beyond the reach before that
//! has happened writes it himself, or waits for it. A log that is closed writes one that names its last group: what stands at
//! the end of the log may be lost together with the marker behind it, and this stands elsewhere.
//!
//! Invariant: once there may be a recovery point on the disk, no group is submitted that ends behind its reach before
//! the next one is durable.

use std::sync::Arc;

use super::flight::What;
use super::{Core, InUse};
use crate::disk::DurableWrite;
use crate::format::footer::Footer;
use crate::format::frame::{BLOCK_LEN, GroupHeader};
use crate::{Lsn, canary};

/// While groups have so many bytes, recovery points are so many times further apart: one for every four writes of 1 MiB takes a twentieth
/// of their speed.
const LARGE_GROUP_LEN: u64 = 512 << 10;
const LARGE_GROUP_STEPS: u64 = 8;

/// See the module's documentation. By default there is no recovery point yet.
#[derive(Debug, Default)]
pub(crate) struct Reach {
    /// The last group with records in the active segment that is durable, as all before it, and that a recovery point can name;
    /// none if there is none.
    pub last: Option<GroupHeader>,
    /// What the last durable recovery point of the active segment says, in bytes.
    pub durable: Option<u64>,
    /// What one in flight says.
    pub in_flight: Option<u64>,
    /// The position after the last one that a recovery point has named in this life.
    pub named: Lsn,
}

impl Reach {
    /// The segment takes no more groups.
    pub(crate) fn ended() -> Self {
        Self { durable: Some(u64::MAX), ..Self::default() }
    }

    /// See [`Reach::ended`].
    pub(crate) fn has_ended(&self) -> bool {
        self.durable == Some(u64::MAX)
    }
}

impl Core {
    /// Whether the next group may be submitted, if it goes into the active segment.
    pub(super) fn is_within_reach(&self) -> bool {
        self.reaches(self.next_len())
    }

    /// Whether a group of `len` bytes on disk may follow the last one in the active segment.
    pub(super) fn reaches(&self, len: u64) -> bool {
        match self.reach.durable.or(self.reach.in_flight) {
            Some(reach) => self.next_offset + len <= reach,
            None => !self.has_recovery_points(),
        }
    }

    /// Whether they are worth their while: no less is read of a short segment with them.
    fn has_recovery_points(&self) -> bool {
        let step = self.options.tail_hint_interval;
        step > 0 && self.active.groups_end() > 3 * step
    }

    /// How far the next one is to be from this one, in bytes.
    fn step(&self) -> u64 {
        let is_large = self.reach.last.is_some_and(|last| last.len_on_disk() >= LARGE_GROUP_LEN);
        self.options.tail_hint_interval * if is_large { LARGE_GROUP_STEPS } else { 1 }
    }

    /// Whether the next recovery point is due, and the disk bears one write more.
    pub(crate) fn is_recovery_point_due(&self) -> bool {
        let is_due = match self.reach.durable {
            None => self.has_recovery_points(),
            // Also where they are not worth their while any more: groups must not stop here.
            Some(reach) => {
                let end = self.next_offset + self.next_len();
                reach < self.active.groups_end() && end + self.options.tail_hint_interval > reach
            }
        };
        let may_go = self.is_running() && !self.is_opening() && self.has_slot();
        is_due && may_go && self.reach.in_flight.is_none()
    }

    /// Bytes that the next group takes in the active segment, at the most.
    fn next_len(&self) -> u64 {
        let next = self.ready.front().or(self.filling.as_ref());
        let next = next.filter(|group| !group.new_segment);
        next.map_or(0, |group| group.len_on_disk())
    }

    /// The write of the next recovery point, if one is due.
    pub(crate) fn recovery_point(&mut self) -> Option<DurableWrite> {
        self.is_recovery_point_due().then(|| self.point())
    }

    /// The write of the last recovery point of a log that is being closed, if one is due or none names its last group yet. The
    /// log runs, and nothing is in flight.
    pub(super) fn closing_point(&mut self) -> Option<DurableWrite> {
        let is_unnamed = self.reach.last.is_some_and(|last| last.end() > self.reach.named);
        let is_due = is_unnamed && self.has_recovery_points() || self.is_recovery_point_due();
        is_due.then(|| self.point())
    }

    fn point(&mut self) -> DurableWrite {
        let ahead = self.next_len() + self.step() + self.options.tail_hint_interval;
        let groups_end = self.active.groups_end();
        let reach = (self.next_offset + ahead).next_multiple_of(BLOCK_LEN).min(groups_end);
        let InUse { header, offsets, .. } = &self.active;
        let mut point = Footer::recovery_point(header, self.reach.last.as_ref(), offsets, reach);
        if canary::is_on(canary::POINT_AHEAD_OF_DISK) && self.reach.last.is_some() {
            point.end = self.last.next();
        }
        self.reach.named = point.end;
        self.counters.tail_hints += 1;
        let write = self.fly(What::RecoveryPoint, groups_end, Arc::new(point.encode()));
        self.reach.in_flight = Some(reach);
        write
    }
}
