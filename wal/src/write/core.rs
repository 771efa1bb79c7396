//! The state machine of the log: which records are pending, in flight and durable.
//!
//! A driver takes writes from [`Core::next_write`], performs them in any order, possibly several at
//! once, and reports each with [`Core::completed`]. Each is a *durable write*: it includes its own
//! sync. The core decides when a group is *sealed*, which gives it its header and its offset.
//!
//! ```text
//! append -> PendingGroups -> InFlightWrites -> durable prefix -> RecentGroups (for readers)
//! ```
//!
//! A record is durable only when all groups up to its own are durable.
//!
//! The log moves to a new segment in four steps, each durable before the next starts:
//!
//! 1. All groups of the old segment. Only the newest segment can then have a torn write.
//! 2. The header of the new segment. A crash then cannot leave groups in a file without its header.
//! 3. The footer of the old segment. It tells recovery that a newer file must exist.
//! 4. The first group of the new segment.
//!
//! **A failed write is never retried in place**, because a later fsync can succeed without writing
//! the data. Instead, the core *rewrites* the groups from memory:
//!
//! 1. It stops submitting, and waits for the other writes in flight.
//! 2. It starts a new segment, whose header names the first LSN of the failed group. That
//!    invalidates whatever the failed write and its successors left in the old segment.
//! 3. It writes every group from the failed one on into the new segment.
//!
//! If the pool has no segment left, the groups wait for the driver to create one. If that fails, or
//! a rewritten group fails too, the log is *poisoned*: it accepts no more appends. The groups
//! stay queued, so that [`Core::resume`] can continue the rewrite later.
//!
//! The *pool* holds the preallocated segments, and keeps its last one, the *reserve*, for such a
//! rewrite. The *plan* assigns each record to a group and a segment when it is appended. A *fence*
//! is a new segment whose header invalidates a torn tail that recovery has found.

use std::sync::Arc;
use std::time::Duration;

use strandline_disk::{ALIGNMENT_MAX, Buffer, DurableWrite, File, canary};

use super::append::{Append, Refused};
use super::cache::{BufferPool, RecentGroups};
use super::commit_delay::CommitDelay;
use super::depth_tuner::{IoDepthTuner, Load, SubmitReason};
use super::in_flight::{InFlightWrites, WriteKind};
use super::pending::PendingGroups;
use super::plan::Plan;
use super::retry::RetryBudget;
use super::zero_fill::ZeroFill;
use crate::format::footer::Footer;
use crate::format::frame::FLAG_CLOSED;
use crate::format::group::{Group, GroupLocation, PendingGroup};
use crate::format::segment::{GROUPS_START, Segment, SegmentHeader, segment_capacity};
use crate::format::watermark::Watermark;
use crate::recovery::{Fence, Recovered};
use crate::segments::{FooterWrite, LiveSegment, SegmentPool, SegmentSet};
use crate::{Error, Lsn, Options, Result, Space, Stats};

#[derive(Debug)]
enum Status {
    Running,
    /// A write has failed, and the core waits for the others in flight.
    Draining(Error),
    Poisoned(Error),
    Closed,
}

/// How far the log has progressed. Each LSN is inclusive and at most `last`.
struct Progress {
    /// The last accepted record.
    last: Lsn,
    /// The highest LSN that a caller waits for.
    wanted: Lsn,
    durable: Lsn,
    /// The highest `durable` LSN stored in a group or implied by a segment header, written or in
    /// flight. Recovery can prove only these records durable, so a marker is due while
    /// `recorded < durable`.
    recorded: Lsn,
}

/// Where the next group goes in the active segment.
struct Cursor {
    offset: u64,
    /// The hash chain over all earlier groups.
    chain: u64,
}

/// The state of an open log. The driver keeps it under one lock.
pub(crate) struct Core {
    options: Options,
    status: Status,
    /// Whether appends are refused because the log is about to close.
    is_closing: bool,
    /// The driver's clock at its last reading.
    now: Duration,
    lsns: Progress,
    cursor: Cursor,
    segments: SegmentSet,
    pool: SegmentPool,
    fence: Fence,
    pending: PendingGroups,
    in_flight: InFlightWrites,
    zeros: ZeroFill,
    retries: RetryBudget,
    /// The error that caused the last rewrite.
    write_error: Option<Error>,
    /// The id and the error of the last write that failed, even if it was only a footer.
    last_failed_write: Option<(u64, Error)>,
    recent: RecentGroups,
    buffers: BufferPool,
    tuner: IoDepthTuner,
    commit_delay: CommitDelay,
    counters: Stats,
    /// The time that the latest durable write has taken.
    last_sync_time: Duration,
}

/// Construction and queries.
impl Core {
    /// Continues the log `found` on a disk that supports `depth_max` concurrent writes.
    pub(crate) fn new(options: Options, depth_max: usize, found: Recovered, now: Duration) -> Self {
        let mut room = found.segments.active().groups_end().saturating_sub(found.next_offset);
        // Planning without room makes the first append start a new segment, which is the fence.
        if found.fence.is_needed {
            room = 0;
        }
        let plan = Plan::new(room, options.group_size_max, segment_capacity(found.segment_size));

        let Recovered { last, recorded, .. } = found;
        Self {
            status: Status::Running,
            is_closing: false,
            now,
            lsns: Progress { last, wanted: Lsn(0), durable: last, recorded },
            cursor: Cursor { offset: found.next_offset, chain: found.chain },
            zeros: ZeroFill::new(&options, found.segments.active().segment.is_reserved),
            segments: found.segments,
            pool: SegmentPool::new(&options, found.segment_size, found.free, now),
            fence: found.fence,
            pending: PendingGroups::new(plan),
            in_flight: InFlightWrites::default(),
            retries: RetryBudget::default(),
            write_error: None,
            last_failed_write: None,
            recent: RecentGroups::default(),
            buffers: BufferPool::default(),
            tuner: IoDepthTuner::new(depth_max, options.depth),
            commit_delay: CommitDelay::default(),
            counters: Stats::default(),
            last_sync_time: Duration::ZERO,
            options,
        }
    }

    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    pub(crate) fn segments(&self) -> &SegmentSet {
        &self.segments
    }

    pub(crate) fn pool(&self) -> &SegmentPool {
        &self.pool
    }

    pub(crate) fn fence(&self) -> Fence {
        self.fence
    }

    pub(crate) fn first(&self) -> Lsn {
        self.segments.first()
    }

    pub(crate) fn last(&self) -> Lsn {
        self.lsns.last
    }

    pub(crate) fn durable(&self) -> Lsn {
        self.lsns.durable
    }

    /// The error that every operation returns once the log has stopped.
    pub(crate) fn failure(&self) -> Option<Error> {
        match &self.status {
            Status::Running | Status::Draining(_) => None,
            Status::Poisoned(error) => Some(Error::Poisoned { reason: error.to_string() }),
            Status::Closed => Some(Error::Closed),
        }
    }

    /// The error of the last write that failed, if that was the write `id` or a later one.
    pub(crate) fn write_error_since(&self, id: u64) -> Option<Error> {
        let (failed, error) = self.last_failed_write.as_ref()?;
        (*failed >= id).then(|| error.duplicate())
    }

    /// The error for an LSN that is not in the log.
    pub(crate) fn out_of_range(&self, lsn: Lsn) -> Error {
        Error::OutOfRange { lsn: lsn.0, first: self.first().0, last: self.lsns.last.0 }
    }

    fn is_running(&self) -> bool {
        matches!(self.status, Status::Running)
    }

    /// Whether nothing is pending or in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && self.pending.is_empty()
    }

    pub(crate) fn has_writes_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Whether the active segment may get more groups.
    fn is_active_usable(&self) -> bool {
        !self.fence.is_needed && self.segments.is_header_current()
    }

    /// Returns true if a pending group is complete and ready to be written.
    pub(crate) fn has_full_group(&self) -> bool {
        self.pending.first_full().is_some()
    }

    /// The first LSN of the group being filled.
    pub(crate) fn filling_group(&self) -> Option<Lsn> {
        self.pending.filling().map(|group| group.first)
    }

    /// The group that contains `lsn`, if it is still in memory.
    pub(crate) fn recent_group(&self, lsn: Lsn) -> Option<&Group> {
        self.recent.find(lsn)
    }

    /// Whether [`release_buffers`](Self::release_buffers) would free memory.
    pub(crate) fn has_buffers(&self) -> bool {
        !self.recent.is_empty() || !self.buffers.is_empty() || self.zeros.has_buffer()
    }

    /// Frees the recent groups and the unused buffers.
    pub(crate) fn release_buffers(&mut self) {
        self.recent = RecentGroups::default();
        self.buffers = BufferPool::default();
        self.zeros.release_buffer();
    }

    /// The space left for groups in the active segment, in bytes.
    pub(crate) fn room(&self) -> u64 {
        self.segments.active().groups_end().saturating_sub(self.cursor.offset)
    }

    /// The counters since the log was opened. [`stats`](Self::stats) adds the current state.
    pub(crate) fn counters(&self) -> &Stats {
        &self.counters
    }

    /// Counts the time for which an append has waited before it was tried again.
    pub(crate) fn count_append_wait(&mut self, time: Duration) {
        self.counters.append_wait += time;
    }

    /// Counts `len` bytes of zeros that are written to a segment.
    pub(crate) fn count_preallocation(&mut self, len: u64) {
        self.counters.preallocated_bytes += len;
    }

    pub(crate) fn last_sync_time(&self) -> Duration {
        self.last_sync_time
    }

    pub(crate) fn syncs(&self) -> u64 {
        self.counters.syncs
    }

    pub(crate) fn stats(&self) -> Stats {
        let space = match self.status {
            Status::Poisoned(_) => Space::Poisoned,
            _ if self.pool.is_full() => Space::Full,
            _ => Space::Normal,
        };
        Stats {
            space,
            depth: self.tuner.depth(),
            pending_bytes: self.pending.size(),
            first: self.first(),
            trimmed: self.segments.trimmed(),
            live_bytes: self.segments.live_bytes(),
            segments_in_use: self.segments.sealed().len() + 1,
            segments_held: self.segments.released_count(),
            segments_read: self.segments.pinned_count(),
            preallocated_segments: self.pool.len(),
            segment_size: self.pool.segment_size(),
            is_full: self.pool.is_full(),
            is_failing: self.pool.is_failing(),
            ..self.counters
        }
    }

    /// Advances the clock. It never goes backwards.
    pub(crate) fn tick(&mut self, now: Duration) {
        self.now = self.now.max(now);
    }
}

/// Accepting appends.
impl Core {
    /// Accepts all records of `append` or none, and returns the LSN of the last one.
    pub(crate) fn append(&mut self, append: &mut Append<'_>) -> std::result::Result<Lsn, Refused> {
        if let Some(error) = self.failure().or_else(|| self.is_closing.then_some(Error::Closed)) {
            return Err(Refused::Error(error));
        }
        let waiting = self.pending.size();
        let waiting_max = self.options.pending_size_max.min(self.options.half_of_memory());
        // An append that exceeds the limit by itself is accepted once nothing else waits.
        if waiting > 0 && waiting + append.len() > waiting_max {
            return Err(Refused::Backpressure);
        }

        self.try_finish_resize();
        let is_unchecked =
            canary!("wal/half-batch-visible") && matches!(append, Append::Shared { .. });
        // Check the space for the whole append before any record gets an LSN. A full disk then
        // refuses the append, and can never fail one that was accepted.
        match self.pending.segments_needed(append) {
            Some(count) if count == 0 || count <= self.segments_available() || is_unchecked => {}
            needed => return Err(self.refuse(append.len(), needed)),
        }

        match append {
            Append::Shared { records, together } => {
                for run in records.chunks(*together) {
                    if is_unchecked
                        && self.segments_available() == 0
                        && self.pending.needs_segment_for(run)
                    {
                        return Err(self.refuse(0, Some(1)));
                    }
                    self.pending.push(run, self.lsns.last.next(), &mut self.buffers);
                    self.lsns.last.0 += run.len() as u64;
                }
            }
            Append::Whole(group) => {
                let group = group.take().expect("an append is accepted once");
                let first = self.lsns.last.next();
                self.lsns.last.0 += u64::from(group.count);
                self.pending.push_whole(group, first);
            }
        }
        self.pool.set_deferred(false);
        Ok(self.lsns.last)
    }

    /// Whether an append of `len` bytes would succeed or fail at once, without waiting for a
    /// segment. If not, asks the pool for one.
    pub(crate) fn reserve(&mut self, len: usize) -> bool {
        if !self.is_running() || self.pool.is_full() || self.pool.is_failing() {
            return true;
        }
        self.try_finish_resize();
        match self.pending.segments_for_group(len) {
            Some(count) if count == 0 || count <= self.segments_available() => true,
            needed => {
                self.refuse(len, needed);
                false
            }
        }
    }

    /// Asks the pool for what an append of `len` bytes lacks: `needed` more segments, or larger
    /// ones if that is `None`.
    fn refuse(&mut self, len: usize, needed: Option<usize>) -> Refused {
        self.pool.set_deferred(false);
        // A batch that spans several segments is better served by larger ones, space permitting.
        if needed.is_none() || !self.pool.is_full() {
            self.pool.require_capacity(u64::try_from(len).expect("it is in memory"));
        }
        // The pool will create no more segments, because it has enough. Pending groups are planned
        // into them, so the caller must write those groups first.
        if !self.pending.is_empty() && self.pool.next_size().is_none() {
            return Refused::Backpressure;
        }
        self.pool.request(needed.unwrap_or(1));
        Refused::NoSegment
    }

    /// How many segments of the pool a new append may use: all except those planned for pending
    /// groups and the reserve for a rewrite. On a full disk it may use the reserve too, if the
    /// header written there lets the log free another segment.
    fn segments_available(&self) -> usize {
        let spends_reserve = self.pool.is_full() && self.segments.may_spend_reserve(&self.pool);
        let reserved = self.pending.segments_planned() + usize::from(!spends_reserve);
        self.pool.len().saturating_sub(reserved)
    }

    /// Takes a pooled buffer for a group of `len` bytes.
    pub(crate) fn pooled_buffer(&mut self, len: usize) -> Option<Buffer> {
        self.buffers.take_at_least(len)
    }

    /// Records that a caller waits for `lsn`.
    pub(crate) fn want(&mut self, lsn: Lsn) {
        self.lsns.wanted = self.lsns.wanted.max(lsn.min(self.lsns.last));
        self.pending.mark_wanted(self.lsns.wanted, self.now);
    }
}

/// Submitting and completing writes.
impl Core {
    /// Whether [`next_write`](Self::next_write) would return a write.
    pub(crate) fn can_write(&self) -> bool {
        self.submit_reason().is_some()
    }

    /// The next durable write to perform, if one is due.
    pub(crate) fn next_write(&mut self) -> Option<DurableWrite> {
        let Some(reason) = self.submit_reason() else {
            if !self.pending.is_empty() && self.in_flight.len() >= self.tuner.depth() {
                self.tuner.mark_saturated();
            }
            return None;
        };
        // The previous segment's footer precedes the first group of this one. Otherwise a crash and
        // the loss of the new file would drop acknowledged records without a trace.
        if let Some(footer) = self.footer() {
            return Some(footer);
        }
        if let Some(zeros) = self.next_zeros() {
            return Some(zeros);
        }

        // If the next group starts a segment, this call returns the header, and the group stays
        // queued.
        if self.pending.close_front() {
            return Some(self.start_segment());
        }
        let group = self.pending.pop()?;
        match reason {
            SubmitReason::Idle => self.counters.submitted_idle += 1,
            SubmitReason::Size => self.counters.submitted_size += 1,
            SubmitReason::Age => self.counters.submitted_age += 1,
        }
        self.commit_delay.submitted(group.count);
        Some(self.submit_group(group, 0))
    }

    /// The write of the [zeros](super::zero_fill) that must precede the next group, if any.
    fn next_zeros(&mut self) -> Option<DurableWrite> {
        let next = self.pending.front().filter(|group| !group.new_segment)?;
        let room = self.cursor.offset..self.segments.active().groups_end();
        let (offset, bytes) = self.zeros.before_group(room, next.len() as u64)?;
        assert!(self.is_active_usable(), "no zeros follow a suspect, failed or truncated tail");
        assert!(offset >= self.cursor.offset, "zeros replace no group");

        self.count_preallocation(bytes.len() as u64);
        let id = self.in_flight.push(WriteKind::Zeros, bytes.len(), self.now);
        Some(DurableWrite { id, file: self.segments.active().segment.file.clone(), offset, bytes })
    }

    /// The reason to submit the next group now, if there is one.
    fn submit_reason(&self) -> Option<SubmitReason> {
        let depth = self.in_flight.len();
        if !self.may_submit() || !self.tuner.has_room(depth) {
            return None;
        }
        // A footer that is due goes first, and is written alone.
        if self.segments.is_footer_due() && !self.in_flight.is_empty() {
            return None;
        }
        let next = self.pending.front()?;
        // A group that can still grow stays in memory until a caller waits for one of its records.
        if !self.has_full_group() && next.first > self.lsns.wanted {
            return None;
        }
        let reason = if self.is_next_large() {
            if depth == 0 { SubmitReason::Idle } else { SubmitReason::Size }
        } else {
            self.tuner.is_due(self.now, depth, next.len(), next.wanted_at.unwrap_or(self.now))?
        };

        // Recovery relies on a segment being durable to its end before the next one starts.
        let may_roll = self.pool.len() > 0
            && (self.in_flight.is_empty() || canary!("wal/segment-begins-early"));
        (!next.new_segment || may_roll).then_some(reason)
    }

    /// Whether any further write may start. Recovery relies on a segment's header being durable
    /// before anything else is written to it, and on the previous footer coming before any record.
    /// Zeros that are in flight could land on top of a later group.
    fn may_submit(&self) -> bool {
        self.is_running()
            && !self.in_flight.has_header()
            && !self.in_flight.has_footer()
            && (!self.in_flight.has_zeros() || canary!("wal/group-overtakes-zeros"))
            && self.in_flight.len() < self.tuner.depth_max()
    }

    /// Whether the next group would gain little from waiting for more records.
    fn is_next_large(&self) -> bool {
        let half = self.options.group_size_max / 2;
        self.has_full_group() || self.pending.filling().is_some_and(|group| group.len() > half)
    }

    /// The end of the [commit delay](super::commit_delay), if the next group is being delayed.
    pub(crate) fn delay_until(&self) -> Option<Duration> {
        let filling = self.pending.filling().filter(|_| self.in_flight.is_empty())?;
        self.commit_delay.until(self.now, filling.count).filter(|_| !self.is_next_large())
    }

    /// Records that a thread starts to wait out the commit delay.
    pub(crate) fn begin_delay(&mut self) {
        self.commit_delay.begin();
    }

    /// Ends the commit delay early.
    pub(crate) fn end_delay(&mut self) {
        self.commit_delay.end();
    }

    /// Whether a thread that is about to park should yield the processor first.
    pub(crate) fn yields(&mut self) -> bool {
        self.tuner.yields()
    }

    /// Seals `group` at the cursor and returns its write.
    fn submit_group(&mut self, group: PendingGroup, flags: u16) -> DurableWrite {
        assert!(self.is_active_usable(), "no group follows a suspect, failed or truncated tail");
        assert!(!self.in_flight.has_header(), "a segment's header is durable before its groups");

        let SegmentHeader { log_id, sequence, .. } = self.segments.active().header;
        let Cursor { offset, chain } = self.cursor;
        let location = GroupLocation { flags, sequence, offset, durable: self.lsns.durable, chain };
        let group = group.seal(log_id, location);
        let len = group.header.len_on_disk();
        assert!(len <= self.room(), "the plan keeps groups within their segment");

        self.cursor = Cursor { offset: offset + len, chain: group.header.chain_after() };
        self.lsns.recorded = self.lsns.recorded.max(self.lsns.durable);
        if group.header.count > 0 {
            self.segments.index_group(group.header.first, offset);
        }
        self.pool.record_write(self.now, len);
        self.counters.groups += 1;
        self.counters.group_bytes.record(len);
        self.counters.device_bytes += len;
        self.counters.payload_bytes += group.records_len();
        let bytes = group.bytes.clone();
        self.submit(WriteKind::Group(group), offset, bytes)
    }

    /// Makes a segment of the pool the active one and returns the write of its header.
    fn start_segment(&mut self) -> DurableWrite {
        let first = self.pending.first_full().map_or(self.lsns.last.next(), |group| group.first);
        assert!(
            first <= self.lsns.durable.next()
                || canary!("wal/segment-begins-early")
                || canary!("wal/durable-lsn-stands-still"),
            "recovery takes every record before the newest segment for durable"
        );

        let segment = self.pool.take().expect("the plan reserved a segment");
        let header = self.segments.roll(segment, first, self.cursor.chain);
        self.submit_header(header)
    }

    fn submit_header(&mut self, header: SegmentHeader) -> DurableWrite {
        self.cursor.offset = GROUPS_START;
        self.zeros.begin_segment(self.segments.active().segment.is_reserved);
        // This header is the fence, so it can no longer be deferred. It stays needed until the
        // write is durable.
        self.fence = Fence { is_needed: self.fence.is_needed, ..Fence::default() };
        // A segment header implies that everything before it was durable.
        self.lsns.recorded = self.lsns.recorded.max(self.lsns.durable);
        self.counters.segments += 1;
        self.submit(WriteKind::SegmentHeader, 0, Arc::new(header.encode()))
    }

    fn submit(&mut self, kind: WriteKind, offset: u64, bytes: Arc<Buffer>) -> DurableWrite {
        let id = self.in_flight.push(kind, bytes.len(), self.now);
        let in_flight = self.in_flight.len();
        self.counters.depth_max = self.counters.depth_max.max(in_flight);
        let outstanding = self.in_flight.bytes() + self.pending.size();
        self.tuner.submitted(self.now, Load { in_flight, outstanding });
        DurableWrite { id, file: self.segments.active().segment.file.clone(), offset, bytes }
    }

    /// Takes the result of a write that this core has handed out.
    pub(crate) fn completed(&mut self, id: u64, result: Result<()>) {
        let write = self.in_flight.get_mut(id);
        let took = self.now.saturating_sub(write.submitted_at());
        self.counters.syncs += 1;
        self.last_sync_time = took;
        self.counters.sync_micros.record(u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
        if let Err(error) = &result {
            self.last_failed_write = Some((id, error.duplicate()));
        }

        if write.is_footer() {
            // A failed footer is not retried, and does not stop the log. It holds no record, and is
            // missed only if the next segment is lost too.
            write.complete(true);
            self.counters.footers += u64::from(result.is_ok());
            self.in_flight.pop_durable().expect("a footer is written alone");
            return;
        }

        let is_zeros = write.is_zeros();
        let is_ignored = canary!("wal/sync-error-ignored");
        let error = result.err().filter(|_| !is_ignored);
        write.complete(error.is_none());
        if canary!("wal/gap-acknowledged")
            && let (None, Some(group)) = (&error, write.group())
        {
            self.lsns.durable = self.lsns.durable.max(Lsn(group.header.end().0 - 1));
        }
        match error {
            None => self.retries.write_succeeded(),
            Some(error) if self.is_running() => self.status = Status::Draining(error),
            Some(_) => {}
        }
        let (bytes, records) = self.advance_durable();
        // The time of a slice of zeros says nothing about that of a group.
        if !is_zeros {
            self.tuner.completed(self.now, took, bytes, records);
            if self.in_flight.is_empty() {
                self.commit_delay.completed(self.now, took, records, self.pending.record_count());
            }
        }
        // The rewrite waits for the result of every write. An earlier group that is still in flight
        // may fail too, and the new header must name the first one that did.
        if matches!(self.status, Status::Draining(_)) && !self.in_flight.has_outstanding() {
            self.rewrite_failed();
        }
    }

    /// Removes completed writes from the front of the queue, and advances the durable LSN over
    /// them. Returns their bytes and their record count.
    ///
    /// It stops at the first write that is outstanding or has failed. Recovery stops at a missing
    /// group, so a crash would lose the completed groups behind it.
    fn advance_durable(&mut self) -> (u64, u32) {
        let mut bytes = 0;
        let mut records = 0_u32;
        while let Some(kind) = self.in_flight.pop_durable() {
            let group = match kind {
                WriteKind::Group(group) => group,
                WriteKind::SegmentHeader => {
                    self.fence.is_needed = false;
                    self.segments.header_written();
                    continue;
                }
                WriteKind::Zeros | WriteKind::Footer => continue,
            };
            bytes += group.records_len();
            records = records.saturating_add(group.header.count);
            if !canary!("wal/durable-lsn-stands-still") {
                assert!(group.header.first <= self.lsns.durable.next(), "durable LSNs have no gap");
                self.lsns.durable = self.lsns.durable.max(Lsn(group.header.end().0 - 1));
            }
            if group.header.count > 0 {
                self.recent.push(group, &mut self.buffers, self.options.half_of_memory());
            }
        }
        (bytes, records)
    }

    /// Queues everything from the failed write on for a new segment, or poisons the log.
    fn rewrite_failed(&mut self) {
        let Status::Draining(error) = std::mem::replace(&mut self.status, Status::Running) else {
            return;
        };
        let failed = self.in_flight.drain_groups();
        assert!(
            failed.iter().all(|group| group.header.first > self.lsns.durable)
                || canary!("wal/gap-acknowledged"),
            "the next header must not void an acknowledged record"
        );

        self.segments.write_failed(failed.first().map(|group| group.header.first));
        self.zeros.write_failed();
        // The file was removed or replaced, together with its acknowledged records. Continuing in
        // another segment would leave a gap in the log.
        let has_vanished = matches!(error, Error::Vanished { .. });
        let is_retried = !has_vanished && self.retries.try_again(&failed);

        // The write that recorded the durable LSN may be among those that failed. 0 makes a marker
        // due unless a later write records it again.
        self.lsns.recorded = Lsn(0);
        if is_retried || !canary!("wal/poison-drops-failed-groups") {
            self.pending.requeue(failed);
        }

        if is_retried {
            self.counters.rewrites += 1;
            self.write_error = Some(error);
        } else {
            self.status = Status::Poisoned(error);
        }
    }

    /// Lets a poisoned log continue the rewrite that it has given up.
    pub(crate) fn resume(&mut self) {
        let Status::Poisoned(error) = &self.status else { return };
        if self.is_closing {
            return;
        }
        assert!(self.in_flight.is_empty(), "a log is poisoned only when all its writes have ended");

        self.write_error = Some(error.duplicate());
        self.retries = RetryBudget::default();
        self.counters.rewrites += 1;
        self.status = Status::Running;
    }

    /// Whether the next group waits for a segment to be created. Only a rewrite can cause this,
    /// because an append is accepted only if its segments exist.
    pub(crate) fn lacks_segment(&self) -> bool {
        self.is_running()
            && self.pool.len() == 0
            && self.in_flight.is_empty()
            && self.pending.front().is_some_and(|group| group.new_segment)
    }

    /// Poisons the log, because the segment that it [lacks](Self::lacks_segment) cannot be created.
    /// Waiting for free space would block the callers for as long as the disk stays full.
    pub(crate) fn abandon_rewrite(&mut self) {
        assert!(self.lacks_segment(), "a rewrite is abandoned only for lack of a segment");
        let error = self.write_error.take().expect("only a rewrite lacks a segment");
        self.status = Status::Poisoned(error);
    }
}

/// Markers, the closing footer and the watermark tell recovery how much of the log was durable.
impl Core {
    /// The watermark that may be saved now. There is none in these cases:
    ///
    /// - The active segment's header is not known to be durable. After a crash, its sequence number
    ///   would prove the loss of a segment that never existed.
    /// - A truncation or a fence is pending. The saved watermark may be the only evidence that
    ///   records were lost, and must not be lowered before a new header supersedes it.
    /// - The log has no records, has stopped, or is handling a failed write.
    pub(crate) fn watermark(&self) -> Option<Watermark> {
        let SegmentHeader { log_id, sequence, .. } = self.segments.active().header;
        let durable = self.lsns.durable;
        let is_known = self.is_running() && self.is_active_usable() && !self.in_flight.has_header();
        (is_known && durable > Lsn(0)).then_some(Watermark { log_id, sequence, durable })
    }

    /// Whether a marker should be written once the log is idle.
    pub(crate) fn needs_marker(&self) -> bool {
        self.lsns.recorded < self.lsns.durable
            && !self.fence.is_deferred
            && !self.marker_lacks_segment()
    }

    /// Whether a marker would need a new segment that the pool cannot supply.
    fn marker_lacks_segment(&self) -> bool {
        !self.pending.plan().has_room_for_marker() && !self.pool.has_unreserved()
    }

    /// The next write towards a marker, if the log is idle and needs one or is `closing`.
    ///
    /// A marker is an empty group that records the durable LSN. It proves to recovery that the
    /// group before it was durable. If the segment is full, the next segment's header serves the
    /// same purpose. The returned flag says whether the write is the marker itself; if not, a
    /// closing log calls this again.
    pub(crate) fn marker(&mut self, closing: bool) -> Option<(DurableWrite, bool)> {
        let is_due = closing || self.lsns.recorded < self.lsns.durable;
        if !self.is_idle() || !is_due || !self.is_running() || self.fence.is_deferred {
            return None;
        }
        if !self.pending.plan_mut().place_marker() {
            return self.seal_active().map(|write| (write, false));
        }
        let buffer = Buffer::with_capacity(ALIGNMENT_MAX);
        let marker = PendingGroup::new(buffer, self.lsns.last.next(), false);
        Some((self.submit_group(marker, if closing { FLAG_CLOSED } else { 0 }), true))
    }

    /// The write of the closing footer, if the active segment of an idle log has records.
    ///
    /// A log with `allow_corrupt_tail`, which is a replica's, gets none. If its last groups were
    /// destroyed, the footer would prove corruption that no valid group follows, and the log would
    /// not open. Without it, the log opens with a suspect tail and its owner fetches the records
    /// again.
    pub(crate) fn closing_footer(&mut self) -> Option<DurableWrite> {
        let active = self.segments.active();
        let is_due = active.header.first <= self.lsns.durable && !self.options.allow_corrupt_tail;
        if !is_due || !self.is_running() || !self.is_idle() || !self.is_active_usable() {
            return None;
        }

        let footer = Footer::closing(&active.header, self.lsns.durable.next());
        let file = active.segment.file.clone();
        Some(self.submit_footer(FooterWrite { footer, file, offset: active.groups_end() }))
    }
}

/// Changing the set of segments.
impl Core {
    /// Seals the active segment of an idle log and returns the write of the next header. Returns
    /// `None` if the pool has only the reserve.
    pub(crate) fn seal_active(&mut self) -> Option<DurableWrite> {
        assert!(self.is_idle(), "only an idle log is sealed");
        (self.is_running() && self.pool.has_unreserved()).then(|| self.begin_next_segment())
    }

    fn begin_next_segment(&mut self) -> DurableWrite {
        self.pending.plan_mut().begin_segment();
        self.start_segment()
    }

    /// Drops the records after `last` from an idle log.
    ///
    /// The next group starts a new segment, whose header makes the truncation durable. Until then a
    /// restart may bring the dropped records back.
    pub(crate) fn truncate(&mut self, last: Lsn) -> Result<()> {
        assert!(self.is_idle(), "only an idle log is truncated");
        assert_eq!(self.lsns.durable, self.lsns.last, "no caller waits for a dropped record");

        if last >= self.lsns.last {
            return Ok(());
        }
        if last.next() < self.first() || last < self.segments.trimmed() {
            return Err(self.out_of_range(last));
        }
        self.segments.truncate(last);
        self.recent.truncate(last);
        self.retries.truncate(last);
        // Durable bytes are never overwritten, so the LSNs are reused in a new segment.
        self.pending.plan_mut().end_segment();
        let Progress { last: old_last, wanted, durable, recorded } = &mut self.lsns;
        for lsn in [old_last, wanted, durable, recorded] {
            *lsn = last.min(*lsn);
        }
        Ok(())
    }

    /// Drops all records of an idle log and continues at `first`. Returns `None` if the pool is
    /// empty.
    ///
    /// Returns the write of the new header, and the old segments. The caller passes those to
    /// [`finish_reset`](Self::finish_reset) once the write is durable.
    pub(crate) fn reset(&mut self, first: Lsn) -> Option<(DurableWrite, Vec<Arc<LiveSegment>>)> {
        assert!(self.is_idle(), "only an idle log is reset");
        assert_eq!(self.lsns.durable, self.lsns.last, "no caller waits for a dropped record");

        let segment = self.pool.take()?;
        let last = Lsn(first.0 - 1);
        self.lsns = Progress { last, wanted: Lsn(0), durable: last, recorded: last };
        self.retries.truncate(Lsn(0));
        self.recent.truncate(Lsn(0));
        self.pending.plan_mut().begin_segment();
        let (header, old) = self.segments.reset(segment, first, self.cursor.chain);
        Some((self.submit_header(header), old))
    }

    pub(crate) fn finish_reset(&mut self, old: Vec<Arc<LiveSegment>>) {
        self.segments.finish_reset(old);
    }

    /// Releases the sealed segments that have no records after `lsn`.
    pub(crate) fn trim(&mut self, lsn: Lsn) {
        self.segments.trim(lsn.min(self.lsns.durable));
    }

    /// See [`SegmentSet::take_abandoned`].
    pub(crate) fn take_abandoned(&mut self) -> Vec<std::path::PathBuf> {
        self.segments.take_abandoned()
    }

    /// See [`SegmentSet::mark_unusable`].
    pub(crate) fn mark_unusable(&mut self, path: &std::path::Path) -> Option<Lsn> {
        self.segments.mark_unusable(path)
    }

    /// See [`SegmentSet::make_read_only`].
    pub(crate) fn make_read_only(&mut self, old: &Arc<LiveSegment>, file: Arc<dyn File>) {
        self.segments.make_read_only(old, file);
    }

    /// Switches to the file that a repair has written in place of a sealed segment.
    pub(crate) fn replace_segment(&mut self, segment: &Segment, index: &[(Lsn, u64)]) {
        let is_header_durable = !self.in_flight.has_header() && self.is_active_usable();
        self.segments.replace(segment, index, is_header_durable);
    }

    /// The write of the next footer, if one is due and no other write is in flight.
    pub(crate) fn footer(&mut self) -> Option<DurableWrite> {
        if !self.is_running() || !self.in_flight.is_empty() {
            return None;
        }
        let write = self.segments.next_footer()?;
        Some(self.submit_footer(write))
    }

    fn submit_footer(&mut self, FooterWrite { footer, file, offset }: FooterWrite) -> DurableWrite {
        let bytes = Arc::new(footer.encode());
        let id = self.in_flight.push(WriteKind::Footer, bytes.len(), self.now);
        DurableWrite { id, file, offset, bytes }
    }

    /// Refuses further appends, so that closing can make everything accepted so far durable.
    pub(crate) fn begin_close(&mut self) {
        self.is_closing = true;
        self.pool.abort_resize(self.now);
    }

    /// Stops the log for good. Another process may own the directory from now on.
    pub(crate) fn close(&mut self) {
        assert!(self.in_flight.is_empty(), "no write may land after the log is closed");
        self.status = Status::Closed;
    }
}

/// Preallocating and resizing segments.
impl Core {
    /// The pool, for the driver to report its attempts to create segments.
    pub(crate) fn pool_mut(&mut self) -> &mut SegmentPool {
        &mut self.pool
    }

    /// Reconsiders the segment size, recycles released segments, and returns the files to remove.
    pub(crate) fn maintain_pool(&mut self) -> Vec<Segment> {
        if !self.is_closing {
            self.pool.update_size(self.now, self.segments.sealed().len());
            // Sealing needs a segment besides the reserve.
            if self.is_worth_sealing() {
                self.pool.set_deferred(false);
            }
        }
        self.try_finish_resize();
        self.pool.retire_surplus(self.pending.segments_planned());
        self.segments.recycle_into(&mut self.pool)
    }

    /// See [`SegmentPool::retire_old`].
    pub(crate) fn retire_old_segments(&mut self) -> bool {
        self.pool.retire_old(self.pending.segments_planned())
    }

    /// Switches to the staged segments if no accepted record depends on the old size.
    pub(crate) fn try_finish_resize(&mut self) {
        let Some(size) = self.pool.staged_size() else { return };
        let is_safe = if size > self.pool.segment_size() {
            self.pending.segments_planned() == 0
        } else {
            // Groups bound for the active segment might not fit into the smaller reserve.
            self.is_idle()
        };
        if is_safe {
            self.pool.finish_resize(self.now);
            self.pending.plan_mut().set_capacity(segment_capacity(size));
        }
    }

    /// Whether starting a new segment would free a worthwhile amount of disk space: an oversized
    /// active segment could then be trimmed, and trimmed files could be removed.
    fn is_worth_sealing(&self) -> bool {
        let size = self.pool.segment_size();
        let freed = self.segments.bytes_freed_by_header() + self.pool.retired_bytes();
        self.pool.is_adaptive() && (self.segments.active().segment.len > size || freed >= size)
    }

    /// Whether the log will give disk space back if it stays idle.
    pub(crate) fn can_shrink(&self) -> bool {
        self.pool.can_shrink(self.segments.sealed().len()) || self.is_worth_sealing()
    }

    /// Seals the active segment of a log that has been idle for a while, if that frees disk space.
    /// Returns the write of the next header.
    pub(crate) fn seal_to_free_space(&mut self) -> Option<DurableWrite> {
        // A suspect tail is fenced only on request.
        let is_idle = self.is_idle() && self.pool.should_free_space(self.now) && !self.is_closing;
        if !is_idle || self.fence.is_needed || !self.is_worth_sealing() {
            return None;
        }

        // On a full disk the pool cannot be filled, and the check below would never pass. Use the
        // reserve segment here, because no append may arrive to do so.
        if self.pool.is_full() && self.segments.header_frees_spare_space(&self.pool) {
            return (self.is_running() && self.pool.len() > 0).then(|| self.begin_next_segment());
        }

        // Wait until the pool has all its segments. During a resize, the new active segment would
        // have the old size and need to be replaced again.
        self.pool.next_size().is_none().then(|| self.seal_active())?
    }
}
