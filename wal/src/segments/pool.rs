//! The preallocated segments, ready to become the active one.
//!
//! Space is allocated here, ahead of need and away from the commit path. An append is accepted only
//! if the pool already has the segments for it, so a full disk refuses an append and never fails
//! one that was accepted. One further segment, the *reserve*, is kept for rewriting groups after a
//! failed write.
//!
//! All usable segments have the same size. The log can then plan without knowing which file comes
//! next, and everything in flight always fits into the reserve. The size changes in three steps:
//!
//! 1. The driver creates two segments of the new size. They are *staged*, and not usable yet.
//! 2. Once no accepted record depends on the old size, they replace all usable segments at once.
//! 3. The old segments are *retired*: they wait until their files can be removed.
//!
//! The pool performs no I/O. The driver asks `next_size` what to create, and reports back with
//! `add` or `creation_failed`. Trimmed segments return through `recycle`, and the write path calls
//! `take` when the active segment is full.

use std::time::Duration;

use strandline_disk::canary;

use super::sizing::SegmentSizer;
use crate::Options;
use crate::format::segment::{Segment, SegmentId};

/// A resize needs one segment to write to and the reserve.
const STAGED_COUNT: usize = 2;

/// The most bytes of free segments that a busy log keeps for recycling. This covers the records of
/// four memtables of the default size, which one trim can release together.
const BUSY_POOL_LEN_MAX: u64 = 256 << 20;

/// The `needed_until` of a file that recovery does not expect. Sequence numbers start at 1.
pub(super) const NOT_NEEDED: u64 = 0;

struct FreeSegment {
    segment: Segment,
    /// A sequence number. The file may be removed once a header with a higher one is durable. Until
    /// then recovery expects the records that the file held before it was recycled.
    needed_until: u64,
    /// Whether it exceeds the usual limit of `2 * goal` segments, and is kept only because the log
    /// is busy and the disk has space to spare.
    is_surplus: bool,
}

/// The free segments, and the reason why no more can be created, if any.
pub(crate) struct SegmentPool {
    /// Segments of the current size.
    ready: Vec<FreeSegment>,
    /// Segments of the size that the log is moving to.
    staged: Vec<Segment>,
    /// Segments of a size that is no longer wanted. They wait to be removed.
    retired: Vec<FreeSegment>,
    sizer: SegmentSizer,
    /// How many segments to keep ready, including the reserve.
    goal: usize,
    /// Whether only the reserve is created for now, because the log may never be written.
    is_deferred: bool,
    /// How many segments a refused append needed. A large batch may need more than `goal`.
    wanted: usize,
    /// Whether an append has been refused since the last attempt to add a segment.
    is_awaited: bool,
    /// Whether the last attempt to add a segment found the disk full.
    is_full: bool,
    /// Whether it failed for another reason.
    is_failing: bool,
    /// Whether the disk is full or nearly so, according to the disk reserve of `strandline_disk`.
    /// That is unrelated to the reserve segment.
    is_low_on_space: bool,
    /// During an [erasure](crate::Erasure), the files with a lower id are *old*.
    first_new: Option<SegmentId>,
}

impl SegmentPool {
    /// Every segment in `free` must be `size` bytes long.
    pub(crate) fn new(options: &Options, size: u64, free: Vec<Segment>, now: Duration) -> Self {
        let ready = free.into_iter().map(FreeSegment::unused);
        Self {
            ready: ready.collect(),
            staged: Vec::new(),
            retired: Vec::new(),
            sizer: SegmentSizer::new(options.segment_size_bounds(), size, now),
            goal: options.preallocated_segments + 1,
            is_deferred: false,
            wanted: 0,
            is_awaited: false,
            is_full: false,
            is_failing: false,
            is_low_on_space: false,
            first_new: None,
        }
    }

    /// The number of usable segments, including the reserve.
    pub(crate) fn len(&self) -> usize {
        self.ready.len()
    }

    /// The size of every usable segment, in bytes.
    pub(crate) fn segment_size(&self) -> u64 {
        self.sizer.size()
    }

    /// Whether there is a segment besides the reserve.
    pub(crate) fn has_unreserved(&self) -> bool {
        self.ready.len() > 1
    }

    pub(crate) fn is_full(&self) -> bool {
        self.is_full
    }

    pub(crate) fn is_failing(&self) -> bool {
        self.is_failing
    }

    pub(crate) fn is_awaited(&self) -> bool {
        self.is_awaited
    }

    /// Takes a segment to become the active one.
    pub(crate) fn take(&mut self) -> Option<Segment> {
        let segment = self.ready.pop()?.segment;
        assert_eq!(segment.len, self.sizer.size(), "accepted records were planned for this size");
        Some(segment)
    }

    /// The size of the next segment to create, or `None` if the pool is complete.
    pub(crate) fn next_size(&self) -> Option<u64> {
        // The reserve comes before a resize: without it, a failed write must wait for a segment.
        if self.is_resizing() && !self.ready.is_empty() {
            (self.staged.len() < STAGED_COUNT).then_some(self.sizer.target())
        } else if self.is_deferred {
            self.ready.is_empty().then_some(self.sizer.size())
        } else {
            // The owner cannot trim the log before it has flushed. Segments that nobody needs yet
            // must not take the last space for that flush.
            let goal =
                if self.sizer.is_cramped() { self.goal.min(STAGED_COUNT) } else { self.goal };
            (self.ready.len() < goal.max(self.wanted)).then_some(self.sizer.size())
        }
    }

    /// Sets whether the pool is complete with only the reserve. See
    /// [`Options::defer_preallocation`].
    pub(crate) fn set_deferred(&mut self, is_deferred: bool) {
        self.is_deferred = is_deferred;
    }

    /// How many segments of `len` bytes are missing for a resize that an append waits for.
    pub(crate) fn required_count(&self, len: u64) -> usize {
        let is_required = self.sizer.is_required() && len == self.sizer.target();
        if is_required { STAGED_COUNT.saturating_sub(self.staged.len()) } else { 0 }
    }

    /// The bytes that must be created after the next segment before that segment becomes usable.
    pub(crate) fn bytes_after_next(&self) -> u64 {
        let is_first_staged = self.is_resizing() && self.staged.is_empty();
        if is_first_staged { self.sizer.target() } else { 0 }
    }

    /// Adds a newly created segment. The wanted size may have changed while it was being created.
    pub(crate) fn add(&mut self, segment: Segment) {
        self.is_awaited = false;
        if segment.is_reserved {
            self.sizer.note_reserved();
        }
        if segment.len == self.sizer.size() {
            self.ready.push(FreeSegment::unused(segment));
        } else {
            self.staged.push(segment);
            self.retire_stale_staged();
        }
    }

    /// Whether the pool would accept this used segment for recycling.
    pub(super) fn has_room_for(&self, segment: &Segment) -> bool {
        let has_room = if self.sizer.is_cramped() {
            self.ready.len() < STAGED_COUNT.max(self.wanted)
        } else {
            !self.is_next_surplus() || self.may_keep_surplus(self.ready.len() + 1)
        };
        let is_old = self.is_old(segment.id) && !canary!("wal/erasure-recycles-segments");
        segment.len == self.sizer.size() && has_room && !is_old
    }

    /// Whether one more segment would exceed `2 * goal`. Keeping that many absorbs a burst without
    /// creating and removing files in turn.
    fn is_next_surplus(&self) -> bool {
        self.ready.len() >= 2 * self.goal
    }

    /// Whether to keep `count` segments for a log that will soon need them. Each segment that it
    /// removed instead would be written twice: with zeros, and then with records. The segments are
    /// retired when the log becomes idle and shrinks, or when space becomes scarce.
    fn may_keep_surplus(&self, count: usize) -> bool {
        let len = count as u64 * self.sizer.size();
        let is_saving = self.is_full || self.is_low_on_space || self.goal <= STAGED_COUNT;
        !is_saving && len <= BUSY_POOL_LEN_MAX && self.sizer.is_busy_with_space_for(len)
    }

    pub(super) fn recycle(&mut self, segment: Segment, needed_until: u64) {
        self.is_awaited = false;
        let is_surplus = self.is_next_surplus();
        // Its first use has written its blocks.
        let segment = Segment { is_reserved: false, ..segment };
        self.ready.push(FreeSegment { segment, needed_until, is_surplus });
    }

    /// Retires the surplus segments for which the disk no longer has space to spare. It keeps at
    /// least `goal` segments besides the `planned` ones, which pending groups need.
    pub(crate) fn retire_surplus(&mut self, planned: usize) {
        while self.ready.len() > planned + self.goal
            && !self.may_keep_surplus(self.ready.len())
            && let Some(position) = self.ready.iter().rposition(|free| free.is_surplus)
        {
            self.retired.push(self.ready.remove(position));
        }
    }

    /// Stops recycling the files with an id below `first_new`.
    pub(crate) fn begin_erasure(&mut self, first_new: SegmentId) {
        assert!(self.first_new.replace(first_new).is_none(), "one erasure runs at a time");
        self.retired.extend(self.staged.drain(..).map(FreeSegment::unused));
    }

    pub(crate) fn end_erasure(&mut self) {
        self.first_new = None;
    }

    /// Whether an erasure is running that began after this file was created.
    pub(crate) fn is_old(&self, id: SegmentId) -> bool {
        self.first_new.is_some_and(|first_new| id < first_new)
    }

    /// Retires old segments, but keeps the next segment and the reserve besides the `planned` ones.
    /// Returns whether an old one is still usable.
    pub(crate) fn retire_old(&mut self, planned: usize) -> bool {
        while let Some(position) = self.ready.iter().position(|free| self.is_old(free.segment.id)) {
            if self.ready.len() <= planned + STAGED_COUNT {
                return true;
            }
            self.retired.push(self.ready.remove(position));
        }
        false
    }

    /// Whether an old file needs a header after `sequence` in order to be removed.
    pub(super) fn has_old_retired_since(&self, sequence: u64) -> bool {
        self.retired
            .iter()
            .any(|free| self.is_old(free.segment.id) && free.needed_until >= sequence)
    }

    /// Whether a usable or retired segment has this file.
    pub(super) fn has_file(&self, id: SegmentId) -> bool {
        self.ready.iter().chain(&self.retired).any(|free| free.segment.id == id)
    }

    /// Takes the retired segments that can be removed, given the sequence number of the newest
    /// durable header.
    pub(super) fn take_retired(&mut self, durable_sequence: u64) -> Vec<Segment> {
        let removable = self.retired.extract_if(.., |free| free.needed_until < durable_sequence);
        removable.map(|free| free.segment).collect()
    }

    pub(crate) fn retired_bytes(&self) -> u64 {
        self.bytes_retired_since(NOT_NEEDED)
    }

    /// The size of the retired segments that need a header after `sequence` in order to be removed.
    pub(super) fn bytes_retired_since(&self, sequence: u64) -> u64 {
        let waiting = self.retired.iter().filter(|free| free.needed_until >= sequence);
        waiting.map(|free| free.segment.len).sum()
    }

    /// Records that an append was refused because it needs `count` segments besides the reserve.
    pub(crate) fn request(&mut self, count: usize) {
        // During a resize the count refers to a size that is about to be replaced.
        self.wanted = if self.is_resizing() { 0 } else { count + 1 };
        self.is_awaited = true;
    }

    /// Records that nothing is missing, which clears every earlier failure.
    pub(crate) fn mark_complete(&mut self) {
        self.is_full = false;
        self.is_failing = false;
        self.cancel_request();
    }

    pub(crate) fn set_failing(&mut self, is_failing: bool) {
        self.is_failing = is_failing;
    }

    /// Records that a segment of `len` bytes could not be created. Returns `false` if the failure
    /// can be ignored, because the disk only lacks the space for an optional resize.
    pub(crate) fn creation_failed(&mut self, now: Duration, len: u64, is_full: bool) -> bool {
        let is_staged = len != self.sizer.size();
        let is_optional = is_staged && !self.abort_resize(now);
        if is_optional && is_full {
            return false;
        }
        self.is_full = is_full;
        self.cancel_request();
        true
    }

    fn cancel_request(&mut self) {
        self.wanted = 0;
        self.is_awaited = false;
    }

    /// Records that the disk has `spare` bytes left, and whether that `is_low`.
    pub(crate) fn set_space(&mut self, spare: u64, is_low: bool) {
        self.sizer.set_spare(spare);
        self.is_low_on_space = is_low;
    }

    /// Counts `bytes` written to the log towards the write rate.
    pub(crate) fn record_write(&mut self, now: Duration, bytes: u64) {
        self.sizer.record_write(now, bytes);
    }

    /// Reconsiders the segment size for a log with `sealed` sealed segments.
    pub(crate) fn update_size(&mut self, now: Duration, sealed: usize) {
        if self.is_awaited {
            self.sizer.mark_busy(now);
        }
        // A full disk keeps a log from writing. That must not be taken for idleness: smaller
        // segments would let the log fill the last free blocks, which its owner needs for the flush
        // after which it can trim.
        if self.is_full {
            self.sizer.mark_busy(now);
        } else {
            self.sizer.update(now, sealed);
            self.retire_stale_staged();
        }
    }

    /// Starts a resize if one segment cannot hold `len` bytes of records.
    pub(crate) fn require_capacity(&mut self, len: u64) {
        self.sizer.require(len);
        self.retire_stale_staged();
    }

    /// The disk space that a resize for `len` bytes of records would take: `new size * (goal + 1)`,
    /// for the pool and one active segment. 0 if the records fit the current size.
    pub(crate) fn growth_for(&self, len: u64) -> u64 {
        let size = self.sizer.size_for(len);
        if size > self.sizer.size() { size * (self.goal as u64 + 1) } else { 0 }
    }

    fn is_resizing(&self) -> bool {
        self.sizer.target() != self.sizer.size()
    }

    /// The new segment size, if a resize only waits for [`finish_resize`](Self::finish_resize).
    pub(crate) fn staged_size(&self) -> Option<u64> {
        (self.staged.len() >= STAGED_COUNT).then_some(self.sizer.target())
    }

    /// Replaces the usable segments with the staged ones.
    pub(crate) fn finish_resize(&mut self, now: Duration) {
        assert!(self.staged_size().is_some(), "a resize keeps a reserve segment");
        self.retired.append(&mut self.ready);
        self.ready.extend(self.staged.drain(..).map(FreeSegment::unused));
        self.sizer.finish(now);
        self.cancel_request();
    }

    /// Abandons a resize. Returns whether an append waited for it.
    pub(crate) fn abort_resize(&mut self, now: Duration) -> bool {
        let was_required = self.sizer.abort(now);
        self.retire_stale_staged();
        was_required
    }

    fn retire_stale_staged(&mut self) {
        let target = self.sizer.target();
        let stale = self.staged.extract_if(.., |segment| segment.len != target);
        self.retired.extend(stale.map(FreeSegment::unused));
    }

    /// Keeps only the next segment and the reserve ready from now on.
    pub(crate) fn lower_goal(&mut self) {
        self.goal = STAGED_COUNT;
    }

    /// Starts a resize to the smallest size, for a log that is closing.
    pub(crate) fn shrink(&mut self) {
        self.lower_goal();
        self.cancel_request();
        self.sizer.shrink();
        self.retire_stale_staged();
    }

    /// Retires all segments but the reserve, for a log that will start no other segment.
    pub(crate) fn keep_only_reserve(&mut self) {
        self.goal = 1;
        self.retired.extend(self.ready.drain(self.ready.len().min(1)..));
    }

    /// Whether the segment size adapts to the write rate.
    pub(crate) fn is_adaptive(&self) -> bool {
        !self.sizer.is_fixed()
    }

    /// Whether the log should give disk space back, because it is nearly idle or space is scarce.
    pub(crate) fn should_free_space(&self, now: Duration) -> bool {
        self.is_full || self.is_low_on_space || self.sizer.is_idle(now)
    }

    /// Whether the segment size will shrink if the log stays idle.
    pub(crate) fn can_shrink(&self, sealed: usize) -> bool {
        self.sizer.size() > self.sizer.floor(sealed)
    }
}

impl FreeSegment {
    fn unused(segment: Segment) -> Self {
        Self { segment, needed_until: NOT_NEEDED, is_surplus: false }
    }
}

#[cfg(test)]
mod tests {
    use strandline_disk::{Disk, OpenMode, SimulatedDisk};

    use super::*;

    /// Returns a pool with the segments of `len` bytes that it keeps when many are trimmed at once.
    fn filled(len: u64, spare: u64) -> SegmentPool {
        let path = std::path::PathBuf::from("/segment");
        let file = SimulatedDisk::new(1).open(&path, OpenMode::CreateLog).unwrap();
        let segment = Segment { id: SegmentId(1), path, file, len, is_reserved: false };

        let mut pool = SegmentPool::new(&Options::default(), len, Vec::new(), Duration::ZERO);
        pool.set_space(spare, false);
        while pool.has_room_for(&segment) {
            pool.recycle(segment.clone(), 0);
        }
        pool
    }

    /// Regression: the space was checked only when a segment was recycled.
    #[test]
    fn surplus_segments_are_retired_when_space_becomes_scarce_unless_they_are_promised() {
        // The pool starts with 16 segments of 16 MiB. It keeps what fits into an eighth of the
        // spare space, but at least `2 * goal` = 6, and at least `planned + goal`.
        for (spare, is_low, planned, expected) in [
            (100 << 30, false, 0, 16),
            (1 << 30, false, 0, 8),
            (100 << 30, true, 0, 6),
            (100 << 30, true, 9, 12),
        ] {
            let mut pool = filled(16 << 20, 100 << 30);
            pool.set_space(spare, is_low);
            pool.retire_surplus(planned);
            assert_eq!((pool.len(), pool.take_retired(1).len()), (expected, 16 - expected));
        }
    }

    #[test]
    fn only_a_busy_log_with_space_to_spare_recycles_many_segments() {
        let kept = |len, spare| filled(len, spare).len();
        assert_eq!(kept(16 << 20, 100 << 30), 16);
        assert_eq!(kept(16 << 20, 600 << 20), 6);
        assert_eq!(kept(256 << 10, 100 << 30), 6);
        assert_eq!(kept(64 << 20, 100 << 30), 6);
    }

    /// Regression: free segments took the space of the flush without which the log is not trimmed.
    #[test]
    fn a_log_on_a_nearly_full_disk_keeps_only_the_next_segment_and_the_reserve() {
        let mut pool = filled(256 << 10, 1 << 20);
        assert_eq!((pool.len(), pool.next_size()), (2, None));

        pool.request(2);
        assert_eq!(pool.next_size(), Some(256 << 10), "an append gets what it needs");
    }
}
