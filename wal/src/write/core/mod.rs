//! The log's core: what is filled, in flight and durable. No I/O, no clock, no threads.
//!
//! A driver takes writes from [`Core::next_write`], performs them in any order, several at once, and
//! reports each with [`Core::completed`]. The core decides when a group is sealed and where it goes:
//!
//! ```text
//! append -> filling -> ready (full groups) -> in flight -> durable prefix -> recent (for readers)
//! ```
//!
//! Invariant: `trimmed < first <= last + 1`, `durable <= last`, and `durable` only covers groups all of
//! whose predecessors are durable too.
//!
//! **A failed write is final** (D13). When one fails, nothing new is submitted, the others in flight
//! are awaited, and every group from the failed one on is laid out once more in a fresh segment, from
//! the log's own memory. The new segment's header names the first of them, which voids whatever the
//! failed writes left in the old one. If a rewritten group fails too, the log is poisoned.

mod append;
mod ending;
mod flight;
mod in_use;
mod marker;
mod reach;
mod rewrite;
mod room;
mod start;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use crate::disk::{Buffer, DurableWrite};
use crate::format::group::{Group, Pending, Place};
use crate::format::segment::{GROUPS_START, Segment, SegmentHeader, segment_room};
use crate::maintenance::truncation::oldest_below;
use crate::stats::Counters;
use crate::write::commit_delay::Gathering;
pub(crate) use crate::write::core::append::{Append, Bounds, Refused};
pub(crate) use crate::write::core::ending::Footless;
use crate::write::core::flight::{InFlight, What};
pub(crate) use crate::write::core::in_use::InUse;
pub(crate) use crate::write::core::reach::Reach;
pub(crate) use crate::write::core::start::Start;
use crate::write::depth_tuner::{Pacing, Why};
use crate::write::plan::Plan;
use crate::{Error, Lsn, Options, canary};

#[derive(Debug)]
enum Condition {
    Running,
    /// A write failed; those in flight are awaited.
    Draining(Error),
    Poisoned(Error),
    Closed,
}

/// See the module's documentation.
pub(crate) struct Core {
    pub options: Options,
    pub log_id: u64,
    /// How many writes are in flight, and how large groups grow.
    pacing: Pacing,
    pub(crate) gathering: Gathering,
    /// The driver's clock when it last looked.
    now: Duration,
    /// Sealed segments that are still needed, oldest first.
    pub sealed: VecDeque<Arc<InUse>>,
    /// The segment being written.
    pub active: InUse,
    /// Where the next group goes in the active segment, in bytes.
    pub(crate) next_offset: u64,
    /// Chain for the next group.
    chain: u64,
    /// How far groups may go in the active segment.
    pub(crate) reach: Reach,
    /// Whether a suspect tail stands in the active segment; and whether nothing but an append may void it.
    pub(crate) is_suspect: bool,
    pub(crate) keeps_tail: bool,
    /// Whether something there could not be read: it may be read another time.
    pub(crate) is_unread: bool,
    /// The sequence last given.
    sequence: u64,
    /// Segments ready for use.
    pub(crate) spares: Vec<Segment>,
    /// How many spares an append needed that was refused: a batch may fill many segments.
    pub(crate) spares_wanted: usize,
    /// Whether the disk was full when a spare was last to be made; whether the log was at its largest size.
    pub(crate) is_full: bool,
    pub(crate) is_capped: bool,
    footless: Footless,
    /// Segments that are not needed any more, and that a reader may still hold.
    pub(crate) held: Vec<Arc<InUse>>,
    /// Those in which nothing counts any more, as the next durable header will say.
    pub(crate) dropped: Vec<Arc<InUse>>,
    /// All up to here has been trimmed.
    pub(crate) trimmed: Lsn,
    /// What the last durable header says of that.
    pub(crate) trimmed_on_disk: Lsn,
    /// Sequences below this one are the oldest of the log by that header: see [`oldest_below`].
    pub(crate) oldest_below: u64,
    /// The newest header on the disk, if the log was truncated since and no other one says so yet.
    pub(crate) truncated: Option<SegmentHeader>,
    /// Whether a write to the active segment has failed.
    pub(crate) has_failed: bool,
    /// How many writes without records have failed since the last one that did not.
    failed_alone: u32,
    /// How many recovery points have failed in a row, whatever was written between them.
    points_failed: u32,
    /// Whether nothing more is taken, because the log is about to be closed.
    pub(crate) is_closing: bool,
    pub(crate) filling: Option<Pending>,
    /// Full groups, oldest first.
    pub(crate) ready: VecDeque<Pending>,
    /// Bytes in `filling` and `ready`.
    pending_size: usize,
    /// Where the next record will be laid out.
    pub(crate) plan: Plan,
    /// Room in the active segment that the plan does not know of: see [`room`].
    unplanned_room: u64,
    in_flight: VecDeque<InFlight>,
    next_id: u64,
    pub(crate) last: Lsn,
    pub(crate) durable: Lsn,
    /// The highest position that somebody waits for.
    pub(crate) wanted: Lsn,
    /// All up to here is claimed as durable by a group that is itself durable or in flight.
    pub(crate) claimed: Lsn,
    /// Groups up to here are being written for the second time.
    pub(crate) rewriting: Lsn,
    condition: Condition,
    pub recent: VecDeque<Group>,
    pub(crate) recent_size: usize,
    pool: Vec<Buffer>,
    pub counters: Counters,
}

impl Core {
    pub(crate) fn new(options: Options, depth_max: usize, start: Start) -> Self {
        let room = match start.fence {
            true => 0,
            false => start.active.groups_end().saturating_sub(start.next_offset),
        };
        let segment_room = segment_room(options.segment_size);
        let header = start.active.header;
        Self {
            oldest_below: oldest_below(&start.sealed, &header),
            pacing: Pacing::new(depth_max, options.depth),
            gathering: Gathering::default(),
            now: Duration::ZERO,
            plan: Plan::new(room, &options, segment_room),
            options,
            log_id: header.log_id,
            sealed: start.sealed,
            active: start.active,
            next_offset: start.next_offset,
            chain: start.chain,
            reach: start.reach,
            is_suspect: start.fence,
            keeps_tail: start.keeps_tail,
            is_unread: start.is_unread,
            sequence: header.sequence,
            spares: start.spares,
            spares_wanted: 0,
            is_full: false,
            is_capped: false,
            footless: start.footless,
            held: Vec::new(),
            dropped: Vec::new(),
            trimmed: header.trimmed,
            trimmed_on_disk: header.trimmed,
            truncated: None,
            has_failed: false,
            failed_alone: 0,
            points_failed: 0,
            is_closing: false,
            filling: None,
            ready: VecDeque::new(),
            pending_size: 0,
            unplanned_room: 0,
            in_flight: VecDeque::new(),
            next_id: 0,
            last: start.last,
            durable: start.last,
            wanted: Lsn(0),
            claimed: start.claimed,
            rewriting: Lsn(0),
            condition: Condition::Running,
            recent: VecDeque::new(),
            recent_size: 0,
            pool: Vec::new(),
            counters: Counters::default(),
        }
    }

    pub(crate) fn last(&self) -> Lsn {
        self.last
    }

    pub(crate) fn durable(&self) -> Lsn {
        self.durable
    }

    /// Whether the header of the active segment is still on its way to the disk.
    pub(crate) fn is_opening(&self) -> bool {
        matches!(self.in_flight.front(), Some(InFlight { what: What::Header { .. }, .. }))
    }

    /// The first position held: the one after `trimmed` at the granularity of segments.
    pub(crate) fn first(&self) -> Lsn {
        self.sealed.front().map_or(self.active.header.first, |oldest| oldest.header.first)
    }

    /// Why the log takes nothing any more.
    pub(crate) fn failure(&self) -> Option<Error> {
        match &self.condition {
            Condition::Running | Condition::Draining(_) => None,
            Condition::Poisoned(error) => Some(Error::Poisoned { reason: error.to_string() }),
            Condition::Closed => Some(Error::Closed),
        }
    }

    /// The driver's clock shows this much; it never goes back.
    pub(crate) fn tick(&mut self, now: Duration) {
        self.now = self.now.max(now);
    }

    /// Somebody waits for `lsn`.
    pub(crate) fn want(&mut self, lsn: Lsn) {
        self.wanted = self.wanted.max(lsn.min(self.last));
        if let Some(filling) = self.filling.as_mut().filter(|group| group.first <= self.wanted) {
            filling.wanted_at.get_or_insert(self.now);
        }
    }

    /// Whether [`Core::next_write`] would return a write.
    pub(crate) fn can_write(&self) -> bool {
        self.why_write().is_some()
    }

    /// Until when the group that would go at once waits for those who were just answered, if it does.
    pub(crate) fn gathers_until(&self) -> Option<Duration> {
        let filling = self.filling.as_ref().filter(|_| self.in_flight.is_empty())?;
        (!self.is_next_full()).then(|| self.gathering.until(self.now, filling.count))?
    }

    /// Whether the next group would hardly grow if it waited.
    fn is_next_full(&self) -> bool {
        let half = self.options.group_size_max / 2;
        !self.ready.is_empty() || self.filling.as_ref().is_some_and(|group| group.len() > half)
    }

    fn is_running(&self) -> bool {
        matches!(self.condition, Condition::Running)
    }

    /// Writes in flight that the pacing knows of.
    pub(crate) fn flights(&self) -> usize {
        self.in_flight.len() - usize::from(self.reach.in_flight.is_some())
    }

    /// Whether the disk bears one write more.
    fn has_slot(&self) -> bool {
        self.in_flight.len() < self.pacing.depth_max()
    }

    /// Why the next group is to be submitted, if it is.
    fn why_write(&self) -> Option<Why> {
        let flights = self.flights();
        if !self.is_running() || !self.has_slot() || !self.pacing.has_room(flights) {
            return None;
        }
        let (next, why) = match self.ready.front() {
            Some(full) => (full, if flights == 0 { Why::Idle } else { Why::Size }),
            None => {
                let filling = self.filling.as_ref().filter(|group| group.first <= self.wanted)?;
                (filling, self.why_due(filling)?)
            }
        };
        // A segment begins only when the one before it is durable to its end, and takes groups only when
        // its header is durable: recovery relies on both, and on the reach.
        let may_begin = !self.is_opening()
            && match next.new_segment {
                true => self.in_flight.is_empty() || canary::is_on(canary::SEGMENT_BEGINS_EARLY),
                // Who wants to go further writes the next recovery point, if nobody does.
                false => self.is_within_reach() || self.is_recovery_point_due(),
            };
        may_begin.then_some(why)
    }

    /// Why the group being filled goes now rather than growing further, if it does.
    fn why_due(&self, filling: &Pending) -> Option<Why> {
        let flights = self.flights();
        if self.is_opening() {
            return None;
        }
        if self.is_next_full() && flights > 0 {
            return Some(Why::Size);
        }
        let wanted_at = filling.wanted_at.unwrap_or(self.now);
        self.pacing.is_due(self.now, flights, filling.len(), wanted_at)
    }

    /// The next durable write to perform, if one is due.
    pub(crate) fn next_write(&mut self) -> Option<DurableWrite> {
        let Some(why) = self.why_write() else {
            if self.has_pending() && self.flights() >= self.pacing.depth() {
                self.pacing.is_bound();
            }
            return None;
        };
        if !self.is_within_reach() {
            return self.recovery_point();
        }
        if self.ready.is_empty() {
            self.plan.close_group();
            self.ready.extend(self.filling.take());
        }
        let opens_segment = &mut self.ready.front_mut()?.new_segment;
        if std::mem::take(opens_segment) {
            return Some(self.open_segment());
        }
        let group = self.ready.pop_front()?;
        self.pending_size -= group.records_len();
        self.counters.submitted_for(why);
        self.gathering.submitted(group.count);
        let write = self.submit_group(group, 0);
        self.use_unplanned_room();
        Some(write)
    }

    fn submit_group(&mut self, group: Pending, flags: u16) -> DurableWrite {
        let place = Place {
            flags,
            sequence: self.active.header.sequence,
            offset: self.next_offset,
            durable: self.durable,
            chain: self.chain,
        };
        let offset = self.next_offset;
        let group = self.seal(group, place);
        let len = group.header.len_on_disk();
        assert!(offset + len <= self.active.groups_end(), "the plan keeps groups in segments");
        assert!(self.reaches(len), "no group ends behind the reach of the recovery point");
        self.chain = group.header.chain_after();
        self.next_offset += len;
        self.claimed = self.claimed.max(self.durable);
        if group.header.count > 0 {
            self.active.note_group(group.header.first, offset);
        }
        self.counters.groups += 1;
        self.counters.group_bytes.record(group.header.len_on_disk());
        self.counters.device_bytes += group.header.len_on_disk();
        self.counters.payload_bytes += group.records_len();
        let bytes = group.on_disk().clone();
        self.fly(What::Group(group), offset, bytes)
    }

    /// Puts a spare to use: the active segment ends, and the write of the new header begins.
    pub(crate) fn open_segment(&mut self) -> DurableWrite {
        let first = self.ready.front().map_or(self.last.next(), |group| group.first);
        let segment = self.spares.pop().expect("the plan reserved a spare");
        self.sequence += 1;
        // A segment in which nothing counts is not part of the log. If a write to it has failed, its file is
        // left alone until the log is opened again.
        let counts = self.active.header.first < first;
        let sealed = self.sealed.back().map(|newest| newest.header.sequence);
        let active = counts.then_some(self.active.header.sequence);
        let header = SegmentHeader {
            in_use: true,
            log_id: self.log_id,
            sequence: self.sequence,
            first,
            chain: self.chain,
            len: segment.len,
            trimmed: self.trimmed,
            previous: active.or(sealed).unwrap_or(0),
        };
        let next = InUse::new(segment, header, Vec::new(), None);
        let mut ended = std::mem::replace(&mut self.active, next);
        ended.end = Some(first);
        let has_failed = std::mem::take(&mut self.has_failed);
        self.lacks_footer(&ended, has_failed);
        if counts {
            self.sealed.push_back(Arc::new(ended));
        } else if !has_failed {
            self.dropped.push(Arc::new(ended));
        }
        self.next_offset = GROUPS_START;
        self.reach = Reach::default();
        (self.keeps_tail, self.is_unread) = (false, false);
        self.unplanned_room = 0;
        // Its header says that all before it was durable.
        self.claimed = self.claimed.max(self.durable);
        self.counters.segments += 1;
        let bytes = Arc::new(header.encode());
        self.fly(What::Header { oldest_below: oldest_below(&self.sealed, &header) }, 0, bytes)
    }

    /// How many writes may be in flight now.
    pub(crate) fn depth(&self) -> usize {
        self.pacing.depth()
    }

    /// Whether threads that wait give way to others before they sleep.
    pub(crate) fn gives_way(&mut self) -> bool {
        self.pacing.gives_way()
    }

    /// Bytes of records that wait to be submitted.
    pub(crate) fn pending_size(&self) -> usize {
        self.pending_size
    }

    /// Whether a group waits that will not grow any more.
    pub(crate) fn is_full_group_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Whether records wait to be submitted.
    pub(crate) fn has_pending(&self) -> bool {
        !self.ready.is_empty() || self.filling.is_some()
    }

    /// For good: a closed log does nothing more in its directory, which may be another's by now.
    pub(crate) fn close(&mut self) {
        assert!(self.in_flight.is_empty(), "what is in flight would land in it");
        self.condition = Condition::Closed;
    }
}
