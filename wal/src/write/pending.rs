//! Groups that have been accepted but not submitted yet, and their planned place on disk. The log's
//! `Core` adds records at the back of this queue, and takes groups from the front when the disk can
//! accept another write.
//!
//! The `Plan` assigns each record to a group and a segment when it is appended. After a failed
//! write, the failed and the pending groups are planned again, starting in a new segment. Whatever
//! was in flight in one segment fits into the *reserve* segment, which the pool of preallocated
//! segments keeps for this purpose.

use std::collections::VecDeque;
use std::time::Duration;

use strandline_disk::ALIGNMENT_MAX;

use super::append::{Append, total_len};
use super::cache::BufferPool;
use super::plan::{Placement, Plan};
use crate::Lsn;
use crate::format::group::{FramedRecord, Group, PendingGroup};

/// The largest initial capacity of a newly allocated group buffer, in bytes.
const BUFFER_CAPACITY_MAX: usize = 32 << 10;

/// The queue of groups that wait for the disk.
pub(super) struct PendingGroups {
    /// Groups that will not grow any more, oldest first.
    full: VecDeque<PendingGroup>,
    /// The group that new records join.
    filling: Option<PendingGroup>,
    /// The size of all waiting records, in bytes.
    size: usize,
    /// The capacity of a new buffer, which follows the length of the last group. All of a buffer is
    /// cleared when it is allocated, and stays in memory while its group is cached.
    buffer_capacity: usize,
    plan: Plan,
}

impl PendingGroups {
    pub(super) fn new(plan: Plan) -> Self {
        Self { full: VecDeque::new(), filling: None, size: 0, buffer_capacity: ALIGNMENT_MAX, plan }
    }

    pub(super) fn size(&self) -> usize {
        self.size
    }

    pub(super) fn is_empty(&self) -> bool {
        self.front().is_none()
    }

    /// The next group to submit.
    pub(super) fn front(&self) -> Option<&PendingGroup> {
        self.full.front().or(self.filling.as_ref())
    }

    pub(super) fn first_full(&self) -> Option<&PendingGroup> {
        self.full.front()
    }

    pub(super) fn filling(&self) -> Option<&PendingGroup> {
        self.filling.as_ref()
    }

    fn iter(&self) -> impl Iterator<Item = &PendingGroup> {
        self.full.iter().chain(&self.filling)
    }

    pub(super) fn record_count(&self) -> u32 {
        self.iter().map(|group| group.count).fold(0, u32::saturating_add)
    }

    /// How many segments of the pool are promised to waiting groups.
    pub(super) fn segments_planned(&self) -> usize {
        self.iter().filter(|group| group.new_segment).count()
    }

    /// How many further segments `append` needs. `None` if a segment is too small for records
    /// that must stay together.
    pub(super) fn segments_needed(&self, append: &Append<'_>) -> Option<usize> {
        match append {
            Append::Shared { records, together } => {
                let mut plan = self.plan.clone();
                let runs = records.chunks(*together);
                runs.map(|run| segments_to_place(&mut plan, total_len(run))).sum()
            }
            Append::Whole(_) => self.segments_for_group(append.len()),
        }
    }

    /// Like [`segments_needed`](Self::segments_needed), for one group with `len` bytes of records.
    pub(super) fn segments_for_group(&self, len: usize) -> Option<usize> {
        let mut plan = self.plan.clone();
        plan.close_group();
        segments_to_place(&mut plan, len)
    }

    /// Whether `records` would start a new segment.
    pub(super) fn needs_segment_for(&self, records: &[FramedRecord<'_>]) -> bool {
        self.plan.clone().place(total_len(records)) == Placement::NewSegment
    }

    /// Adds records to one group. The first has the LSN `lsn`.
    pub(super) fn push(
        &mut self,
        records: &[FramedRecord<'_>],
        lsn: Lsn,
        buffers: &mut BufferPool,
    ) {
        let len = total_len(records);
        let placement = self.plan.place(len);
        if placement != Placement::Extend {
            self.full.extend(self.filling.take());
        }
        let filling = self.filling.get_or_insert_with(|| {
            let new_segment = placement == Placement::NewSegment;
            PendingGroup::new(buffers.take(self.buffer_capacity), lsn, new_segment)
        });
        for record in records {
            filling.push(record);
        }
        self.size += len;
    }

    /// Adds a group that was built outside the lock. It becomes the group being filled.
    pub(super) fn push_whole(&mut self, mut group: PendingGroup, first: Lsn) {
        self.plan.close_group();
        group.first = first;
        group.new_segment = self.plan.place(group.records_len()) == Placement::NewSegment;
        self.size += group.records_len();
        self.full.extend(self.filling.replace(group));
    }

    /// Records when a caller first waited for a record of the group being filled.
    pub(super) fn mark_wanted(&mut self, wanted: Lsn, now: Duration) {
        if let Some(filling) = self.filling.as_mut().filter(|group| group.first <= wanted) {
            filling.wanted_at.get_or_insert(now);
        }
    }

    /// Stops the next group from growing. Returns `true`, once, if a new segment must be started
    /// before the group is submitted.
    pub(super) fn close_front(&mut self) -> bool {
        if self.full.is_empty() {
            self.plan.close_group();
            self.full.extend(self.filling.take());
        }
        self.full.front_mut().is_some_and(|group| std::mem::take(&mut group.new_segment))
    }

    /// Takes the oldest full group.
    pub(super) fn pop(&mut self) -> Option<PendingGroup> {
        let group = self.full.pop_front()?;
        self.size -= group.records_len();
        self.buffer_capacity = group.len().next_multiple_of(ALIGNMENT_MAX).min(BUFFER_CAPACITY_MAX);
        Some(group)
    }

    /// Puts the groups of failed writes back at the front, and plans everything from a new segment.
    pub(super) fn requeue(&mut self, failed: Vec<Group>) {
        for group in failed.into_iter().rev() {
            self.size += group.body().len();
            self.full.push_front(group.unseal(false));
        }

        self.plan.end_segment();
        for group in self.full.iter_mut().chain(&mut self.filling) {
            self.plan.close_group();
            group.new_segment = self.plan.place(group.records_len()) == Placement::NewSegment;
        }
        if self.filling.is_none() {
            self.plan.close_group();
        }
    }

    pub(super) fn plan(&self) -> &Plan {
        &self.plan
    }

    /// The plan, for changes that leave the places of waiting groups as they are.
    pub(super) fn plan_mut(&mut self) -> &mut Plan {
        &mut self.plan
    }
}

fn segments_to_place(plan: &mut Plan, len: usize) -> Option<usize> {
    plan.fits(len).then(|| usize::from(plan.place(len) == Placement::NewSegment))
}

#[cfg(test)]
mod tests {
    use crate::{Options, Wal};
    use strandline_disk::SimulatedDisk;

    /// Regression: each group of 4 KiB took 36 KiB, so the cache took nine times its limit.
    #[test]
    fn a_small_group_has_a_small_buffer() {
        let options = Options { background: false, ..Options::default() };
        let (wal, _) = Wal::open(SimulatedDisk::new(1), "/log".as_ref(), options).unwrap();
        for _ in 0..3 {
            let lsn = wal.append(&[7; 100]).unwrap();
            wal.wait(lsn).unwrap();

            let group = wal.shared.lock().core.recent_group(lsn).cloned().unwrap();
            assert_eq!(group.bytes.capacity(), group.memory());
        }
    }
}
