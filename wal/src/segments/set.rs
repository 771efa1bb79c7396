//! The segments that hold records, and the rules for giving their files back. The state machine of
//! the write path owns the set, and performs no I/O through it. A segment that has left the log is
//! *released*. Its file is later removed, or *recycled*: put into the pool of free segments to be
//! overwritten.
//!
//! A trim is recorded in the header of the next segment. Until that header is durable, recovery
//! still expects the trimmed segment, so its file must not be removed.
//!
//! The file may be recycled earlier, because the header that starts its next use records the trim.
//! This is how a log on a full disk makes progress. However, if that header write fails, it may
//! still have reached the disk, and [recovery must overwrite it](crate::recovery::tail_rewrite). To
//! bound that work, only the [`REUSED_EARLY_MAX`] oldest segments are recycled early.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_disk::{File, canary};

use super::pool::NOT_NEEDED;
use super::{FooterQueue, FooterWrite, LiveSegment, SegmentPool};
use crate::Lsn;
use crate::format::segment::{Segment, SegmentHeader, SegmentId};

/// How many of the oldest segments may be recycled before a durable header records their trim.
/// Recovery relies on this limit, so it is part of the format.
pub(crate) const REUSED_EARLY_MAX: usize = 8;

/// The effect of a segment header on recovery, once the header is durable.
#[derive(Clone, Copy, Debug)]
struct HeaderSummary {
    sequence: u64,
    /// The last trimmed LSN.
    trimmed: Lsn,
    /// A segment with a lower sequence number is among the [`REUSED_EARLY_MAX`] oldest ones that
    /// recovery would find through this header.
    oldest_below: u64,
}

impl HeaderSummary {
    fn new(sealed: &VecDeque<Arc<LiveSegment>>, newest: &SegmentHeader) -> Self {
        let limit = sealed.get(REUSED_EARLY_MAX).map_or(newest, |next| &next.header);
        Self { sequence: newest.sequence, trimmed: newest.trimmed, oldest_below: limit.sequence }
    }
}

/// The active segment, the sealed ones before it, and those on their way out of the log.
pub(crate) struct SegmentSet {
    /// Finished segments that are still needed, oldest first.
    sealed: VecDeque<Arc<LiveSegment>>,
    /// The segment being written.
    active: LiveSegment,
    /// Whether a write to the active segment has failed.
    has_failed: bool,
    /// Segments emptied by a truncation. They are released when the next header is durable.
    dropped: Vec<Arc<LiveSegment>>,
    /// The files of segments that stayed empty because a write failed, with their sequence numbers.
    abandoned: Vec<(u64, PathBuf)>,
    /// Segments that are no longer needed but have not been recycled or removed yet.
    released: Vec<Arc<LiveSegment>>,
    /// The files that must not be recycled: they are corrupt, missing, or open only for reading.
    unusable: Vec<PathBuf>,
    /// The last trimmed LSN.
    trimmed: Lsn,
    /// The header written most recently, which may still be in flight.
    newest_header: HeaderSummary,
    durable_header: HeaderSummary,
    /// Set from a truncation until the next header is durable. It is the active segment's header as
    /// stored on disk, whereas the truncation may have lowered `first` in the copy in memory.
    truncated: Option<SegmentHeader>,
    footers: FooterQueue,
}

impl SegmentSet {
    /// The header of `active` must be durable.
    pub(crate) fn new(
        sealed: VecDeque<Arc<LiveSegment>>,
        active: LiveSegment,
        footers: FooterQueue,
    ) -> Self {
        let header = HeaderSummary::new(&sealed, &active.header);
        Self {
            sealed,
            active,
            has_failed: false,
            dropped: Vec::new(),
            abandoned: Vec::new(),
            released: Vec::new(),
            unusable: Vec::new(),
            trimmed: header.trimmed,
            newest_header: header,
            durable_header: header,
            truncated: None,
            footers,
        }
    }

    pub(crate) fn active(&self) -> &LiveSegment {
        &self.active
    }

    pub(crate) fn sealed(&self) -> &VecDeque<Arc<LiveSegment>> {
        &self.sealed
    }

    /// The first LSN in the log.
    pub(crate) fn first(&self) -> Lsn {
        self.sealed.front().map_or(self.active.header.first, |oldest| oldest.header.first)
    }

    pub(crate) fn trimmed(&self) -> Lsn {
        self.trimmed
    }

    /// The total size of the active and sealed segments.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.active.segment.len + self.sealed.iter().map(|one| one.segment.len).sum::<u64>()
    }

    pub(crate) fn released_count(&self) -> usize {
        self.released.len()
    }

    /// How many released segments are still pinned by readers.
    pub(crate) fn pinned_count(&self) -> usize {
        self.released.len() - self.unpinned().count()
    }

    /// Whether the segment with this sequence number is still part of the log.
    pub(crate) fn contains(&self, sequence: u64) -> bool {
        self.active.header.sequence == sequence
            || self.sealed.iter().any(|one| one.header.sequence == sequence)
    }

    /// Whether the active segment or a sealed one is stored in this file.
    fn uses_file(&self, file: &Segment) -> bool {
        self.active.segment.id == file.id || self.sealed.iter().any(|one| one.segment.id == file.id)
    }

    /// Whether no durable header records the last trim.
    pub(crate) fn is_trim_pending(&self) -> bool {
        self.trimmed > self.durable_header.trimmed
    }

    /// Whether a truncation has not been made durable yet.
    pub(crate) fn is_truncation_pending(&self) -> bool {
        self.truncated.is_some()
    }

    /// Whether the header of the active segment describes the log on disk, once it is durable. It
    /// does not if its write may have failed, or if it predates a truncation.
    pub(crate) fn is_header_current(&self) -> bool {
        !self.has_failed && self.truncated.is_none()
    }

    /// Records a group that was submitted to the active segment.
    pub(crate) fn index_group(&mut self, first: Lsn, offset: u64) {
        self.active.index_group(first, offset);
    }

    /// Records that a write to the active segment failed, and that the groups from `first` on will
    /// be written elsewhere.
    pub(crate) fn write_failed(&mut self, first: Option<Lsn>) {
        self.has_failed = true;
        if let Some(first) = first {
            self.active.unindex_from(first);
        }
    }

    /// Finishes the active segment and makes `segment` the active one, starting at `first`. Returns
    /// the header that the caller must write.
    pub(crate) fn roll(&mut self, segment: Segment, first: Lsn, chain: u64) -> SegmentHeader {
        assert!(!self.uses_file(&segment), "a new header must not overwrite a part of the log");
        assert!(
            self.trimmed < first || canary!("wal/recycled-groups-valid-again"),
            "recovery refuses a segment that begins among the trimmed records"
        );

        let old = self.active.header;
        let has_records = old.first < first;
        let newest_sealed = self.sealed.back().map(|newest| newest.header.sequence);
        let header = SegmentHeader {
            in_use: true,
            log_id: old.log_id,
            sequence: old.sequence + 1,
            first,
            chain,
            len: segment.len,
            trimmed: self.trimmed,
            previous: has_records.then_some(old.sequence).or(newest_sealed).unwrap_or(0),
        };

        let next = LiveSegment::new(segment, header, Vec::new(), None);
        let mut finished = std::mem::replace(&mut self.active, next);
        finished.end = Some(first);
        let has_failed = std::mem::take(&mut self.has_failed);
        let on_disk = self.truncated.filter(|header| header.sequence == old.sequence);
        self.footers.push_finished(finished.segment.clone(), on_disk.unwrap_or(old), has_failed);

        // An empty segment is not part of the log. If a write to it failed, the disk and the page
        // cache may disagree about its header, so the file is not reused until recovery has
        // rewritten that.
        if has_records {
            self.sealed.push_back(Arc::new(finished));
        } else if has_failed {
            self.abandoned.push((old.sequence, finished.segment.path));
        } else {
            self.dropped.push(Arc::new(finished));
        }

        self.newest_header = HeaderSummary::new(&self.sealed, &header);
        header
    }

    /// Records that the header returned by the last [`roll`](Self::roll) is durable.
    pub(crate) fn header_written(&mut self) {
        self.durable_header = self.newest_header;
        self.truncated = None;
        self.released.append(&mut self.dropped);
        self.footers.release();
    }

    /// Returns the files of the segments that stayed empty because a write failed, and that a
    /// durable header has superseded. Recovery does not expect them, so they can be removed.
    pub(crate) fn take_abandoned(&mut self) -> Vec<PathBuf> {
        let durable = self.durable_header.sequence;
        let superseded = self.abandoned.extract_if(.., |(sequence, _)| *sequence < durable);
        superseded.map(|(_, path)| path).collect()
    }

    /// Drops the records after `last`. The next header makes this durable.
    pub(crate) fn truncate(&mut self, last: Lsn) {
        assert!(last >= self.trimmed, "a trimmed LSN is not assigned again");

        let kept = self.sealed.partition_point(|one| one.header.first <= last);
        for newest in self.sealed.drain(kept..).rev() {
            self.dropped.push(Arc::new(newest.ending_at(newest.header.first)));
        }
        if let Some(newest) = self.sealed.back_mut()
            && self.active.header.first > last
        {
            *newest = Arc::new(newest.ending_at(last.next()));
        }
        self.active.unindex_from(last.next());
        self.truncated.get_or_insert(self.active.header);
        // If the active segment is now empty, the log continues at the cut and not at its old
        // start.
        self.active.header.first = self.active.header.first.min(last.next());
    }

    /// Like [`roll`](Self::roll), but the new segment replaces the whole log. Also returns the old
    /// segments, whose files must not be touched before the header is durable.
    pub(crate) fn reset(
        &mut self,
        segment: Segment,
        first: Lsn,
        chain: u64,
    ) -> (SegmentHeader, Vec<Arc<LiveSegment>>) {
        self.trimmed = Lsn(first.0 - 1);
        (self.roll(segment, first, chain), self.sealed.drain(..).collect())
    }

    /// Releases the `old` segments after a reset has become durable.
    pub(crate) fn finish_reset(&mut self, old: Vec<Arc<LiveSegment>>) {
        assert!(
            old.iter().all(|one| one.header.sequence < self.durable_header.sequence),
            "a durable header has replaced the old log"
        );

        let first = self.active.header.first;
        // A reset may move the log backwards, past the end of segments that were trimmed earlier.
        // Their ends are lowered, or `is_forgotten_on_disk` would take them for untrimmed.
        for earlier in self.released.iter_mut().filter(|one| one.sealed_end() > first) {
            *earlier = Arc::new(earlier.ending_at(first));
        }
        self.released.extend(old.into_iter().map(|one| Arc::new(one.ending_at(first))));
    }

    /// Releases the sealed segments that have no records after `lsn`.
    pub(crate) fn trim(&mut self, lsn: Lsn) {
        let count = self.sealed.partition_point(|one| one.sealed_end() <= lsn.next());
        for oldest in self.sealed.drain(..count) {
            self.trimmed = self.trimmed.max(Lsn(oldest.sealed_end().0 - 1));
            self.released.push(oldest);
        }
        assert!(count == 0 || self.first() <= lsn.next(), "a trim keeps every record after {lsn}");
    }

    /// Treats the records up to `last`, which recovery has left out, as trimmed.
    pub(crate) fn record_lost_start(&mut self, last: Lsn) {
        assert_eq!(last.next(), self.first(), "the log begins right after the lost records");
        self.trimmed = self.trimmed.max(last);
    }

    /// Switches to the file that a repair has written in place of the segment with the same id.
    /// `is_header_durable` says whether the active segment's header describes the log on disk.
    pub(crate) fn replace(&mut self, new: &Segment, index: &[(Lsn, u64)], is_header_durable: bool) {
        let all = self.sealed.iter_mut().chain(&mut self.released).chain(&mut self.dropped);
        for live in all.filter(|live| live.segment.id == new.id) {
            assert_eq!(new.len, live.segment.len, "the header states the length of the file");
            *live = Arc::new(live.in_file(new.clone(), index.to_vec()));
        }
        if let Some(live) = self.sealed.iter().find(|one| one.segment.id == new.id) {
            self.footers.push_repaired(live.header.sequence);
        }
        if is_header_durable {
            self.footers.release();
        }
    }

    pub(crate) fn is_footer_due(&self) -> bool {
        self.footers.is_due()
    }

    pub(crate) fn next_footer(&mut self) -> Option<FooterWrite> {
        self.footers.pop(&self.sealed, &self.active.header)
    }

    /// Keeps the file of a sealed segment from being recycled. Returns the segment's last LSN, or
    /// `None` if no sealed segment has that file.
    pub(crate) fn mark_unusable(&mut self, path: &Path) -> Option<Lsn> {
        let live = self.sealed.iter().find(|live| live.segment.path == path)?;
        if !self.unusable.contains(&live.segment.path) {
            self.unusable.push(path.to_path_buf());
        }
        Some(Lsn(live.sealed_end().0 - 1))
    }

    /// A sealed segment of at most `len_max` bytes that is open for writing although its footer has
    /// been submitted.
    pub(crate) fn writable_sealed(&self, len_max: u64) -> Option<&Arc<LiveSegment>> {
        self.sealed.iter().find(|live| {
            live.segment.len <= len_max
                && !self.footers.contains(live.header.sequence)
                && !self.unusable.contains(&live.segment.path)
        })
    }

    /// Reads the sealed segment `old` through `file` from now on, unless it has been trimmed
    /// meanwhile. Its file is removed instead of being recycled.
    pub(crate) fn make_read_only(&mut self, old: &Arc<LiveSegment>, file: Arc<dyn File>) {
        if let Some(live) = self.sealed.iter_mut().find(|live| Arc::ptr_eq(live, old)) {
            let segment = Segment { file, ..old.segment.clone() };
            *live = Arc::new(old.in_file(segment, old.index().to_vec()));
            self.unusable.push(old.segment.path.clone());
        }
    }

    /// Moves released segments without readers into `pool`, and returns the files that are no
    /// longer wanted and can be removed safely.
    pub(crate) fn recycle_into(&mut self, pool: &mut SegmentPool) -> Vec<Segment> {
        let mut removable = pool.take_retired(self.durable_header.sequence);
        for live in std::mem::take(&mut self.released) {
            let is_forgotten = self.is_forgotten_on_disk(&live);
            let is_usable = !self.unusable.contains(&live.segment.path);
            if LiveSegment::has_readers(&live) {
                self.released.push(live);
            } else if is_usable && pool.has_room_for(&live.segment) && !self.awaits_header(&live) {
                // The pool may later remove this file instead of reusing it, which is safe only
                // once a durable header records the trim. The active header may predate the trim,
                // so a later one is required.
                let needed_until =
                    if is_forgotten { NOT_NEEDED } else { self.active.header.sequence };
                pool.recycle(live.segment.clone(), needed_until);
            } else if is_forgotten {
                self.unusable.retain(|path| *path != live.segment.path);
                removable.push(live.segment.clone());
            } else {
                self.released.push(live);
            }
        }

        assert!(!removable.iter().any(|file| self.uses_file(file)), "the log needs its files");
        removable
    }

    /// Whether this set or `pool` still has a use for the file.
    pub(crate) fn has_file(&self, pool: &SegmentPool, id: SegmentId) -> bool {
        let mut others = self.sealed.iter().chain(&self.dropped).chain(&self.released);
        self.active.segment.id == id
            || others.any(|live| live.segment.id == id)
            || pool.has_file(id)
    }

    /// Whether an [old](SegmentPool::is_old) file has left the log, and is not removable yet.
    pub(crate) fn has_old_released(&self, pool: &SegmentPool) -> bool {
        self.released.iter().any(|live| pool.is_old(live.segment.id))
    }

    /// Whether recovery may still expect an old file that has left the log. The segment `sequence`
    /// follows all old ones.
    pub(crate) fn old_await_header(&self, pool: &SegmentPool, sequence: u64) -> bool {
        let expected = self.released.iter().filter(|live| !self.is_forgotten_on_disk(live));
        self.durable_header.sequence < sequence
            || expected.chain(&self.dropped).any(|live| pool.is_old(live.segment.id))
            || pool.has_old_retired_since(self.durable_header.sequence)
    }

    /// Whether recovery no longer expects this released segment. Removing its file any earlier
    /// would leave a hole in the log after a crash.
    fn is_forgotten_on_disk(&self, released: &LiveSegment) -> bool {
        let end = released.sealed_end();
        end <= self.durable_header.trimmed.next() || end <= released.header.first
    }

    /// Whether this released segment cannot be recycled until another header is durable.
    fn awaits_header(&self, released: &LiveSegment) -> bool {
        released.header.sequence >= self.durable_header.oldest_below
            && !self.is_forgotten_on_disk(released)
    }

    /// The released segments without readers.
    fn unpinned(&self) -> impl Iterator<Item = &Arc<LiveSegment>> + Clone {
        self.released.iter().filter(|live| !LiveSegment::has_readers(live))
    }

    /// The files that can be removed once another header is durable.
    fn freed_by_header(&self) -> impl Iterator<Item = &Segment> + Clone {
        self.unpinned().filter(|live| !self.is_forgotten_on_disk(live)).map(|live| &live.segment)
    }

    /// The total size of the files that only wait for another header.
    pub(crate) fn bytes_freed_by_header(&self) -> u64 {
        self.freed_by_header().map(|file| file.len).sum()
    }

    /// Whether a log on a full disk may start a segment in the pool's reserve, which is normally
    /// kept for a failed write. It may if the new header lets it recycle or remove another file,
    /// which then replaces the reserve. Otherwise such a log could never record a trim.
    pub(crate) fn may_spend_reserve(&self, pool: &SegmentPool) -> bool {
        !self.dropped.is_empty() || (pool.len() == 1 && self.header_frees_segment(pool))
    }

    /// Whether a log on a full disk would regain a segment by writing another header, and cannot
    /// regain one without that.
    fn header_frees_segment(&self, pool: &SegmentPool) -> bool {
        let fits = |live: &&Arc<LiveSegment>| {
            live.segment.len == pool.segment_size() && !self.unusable.contains(&live.segment.path)
        };
        let mut recyclable = self.unpinned().filter(fits).peekable();
        if recyclable.peek().is_some() {
            return recyclable.all(|live| self.awaits_header(live));
        }

        // No released file can be recycled, so a header would only allow files to be removed, and
        // another program may take the freed space first. Accept that risk if it frees two
        // segments' worth, or if it frees one and no later trim will yield a recyclable file.
        self.header_frees_spare_space(pool)
            || self.bytes_freed_by_header() >= pool.segment_size()
                && !self.sealed.iter().any(|live| fits(&live))
    }

    /// Whether another header would free at least `2 * segment size` bytes: one segment to replace
    /// the one that it uses, and as much again. The log's owner may need that space for the flush
    /// after which it can trim.
    pub(crate) fn header_frees_spare_space(&self, pool: &SegmentPool) -> bool {
        let retired = pool.bytes_retired_since(self.durable_header.sequence);
        self.bytes_freed_by_header() + retired >= 2 * pool.segment_size()
    }
}
