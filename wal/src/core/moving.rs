//! Going on in the spare directory: when a write has failed, or does not end.

use std::time::Duration;

use super::flight::{InFlight, Outcome};
use super::{Condition, Core};
use crate::disk::DurableWrite;
use crate::mark::Pairing;
use crate::segment::Segment;
use crate::{Error, Moved};

/// Making a segment may take so many times as long as a single write, before its disk is taken to hang,
const SEGMENT_STALLS: u32 = 10;
/// and so long beside,
const SEGMENT_PATIENCE: Duration = Duration::from_secs(2);
/// and another second for each so many bytes.
const SEGMENT_RATE_MIN: u64 = 8 << 20;

/// What a log knows of its spare directory.
pub(crate) struct Moving {
    /// The mark that the log's own directory lacks for want of room: nothing is prepared in the spare one before it is there.
    pub unwritten_mark: Option<Pairing>,
    /// Segments ready for use there, while the log has not moved.
    elsewhere: Vec<Segment>,
    /// Why it has.
    why: Option<Moved>,
    /// Files of this sequence and older ones are never put to use again: a write may yet land in them.
    left_behind: u64,
    /// Writes that were given up because they did not end.
    given_up: Vec<u64>,
    /// How many of them have ended since.
    ended_late: usize,
    /// Since when somebody has been waiting for the segment that is being made, as far as was looked.
    awaited: Option<Duration>,
}

impl Moving {
    pub(super) fn new(left_behind: u64) -> Self {
        let (elsewhere, given_up) = (Vec::new(), Vec::new());
        Self {
            unwritten_mark: None,
            elsewhere,
            why: None,
            left_behind,
            given_up,
            ended_late: 0,
            awaited: None,
        }
    }
}

impl Core {
    /// Why the log has moved to its spare directory, if it has.
    pub(crate) fn moved(&self) -> Option<Moved> {
        self.moving.why
    }

    /// Segments ready for use there, while it has not.
    pub(crate) fn spares_elsewhere(&self) -> usize {
        self.moving.elsewhere.len()
    }

    /// Goes on in the spare directory, if there is one that the log has not moved to and what waits fits into
    /// what is prepared there. What stands in its own directory is not touched any more.
    pub(super) fn move_away(&mut self, why: Moved) -> bool {
        let planned = self.ready.iter().chain(&self.filling).filter(|group| group.new_segment);
        if self.moving.why.is_some() || self.moving.elsewhere.len() <= planned.count() {
            return false;
        }
        // Spares of its own directory are left alone like the rest, until the log is opened again.
        self.spares = std::mem::take(&mut self.moving.elsewhere);
        self.moving.left_behind = self.sequence;
        self.moving.why = Some(why);
        true
    }

    /// Whether the file of this use is put to use once more when it is trimmed.
    pub(crate) fn may_reuse(&self, sequence: u64) -> bool {
        sequence > self.moving.left_behind
    }

    /// Whether files of this use are left alone for as long as this log is open.
    pub(crate) fn is_left_alone(&self, sequence: u64) -> bool {
        self.moving.why.is_some() && !self.may_reuse(sequence)
    }

    /// Whether a write has not ended for this long, or a segment that is waited for was not made in a multiple of it, as far as is
    /// known.
    pub(crate) fn hangs(&mut self, bound: Duration) -> bool {
        self.hung(bound).is_some() || self.lacks_segment(bound)
    }

    /// Whether an append has been waiting for a segment for so long that the disk on which it is made must hang.
    fn lacks_segment(&mut self, bound: Duration) -> bool {
        if self.spares_wanted == 0 {
            self.moving.awaited = None;
            return false;
        }
        let since = *self.moving.awaited.get_or_insert(self.now);
        let filling = Duration::from_secs(self.options.segment_size / SEGMENT_RATE_MIN);
        self.now.saturating_sub(since) > bound * SEGMENT_STALLS + SEGMENT_PATIENCE + filling
    }

    /// A segment was made, or the disk has said why not: it does not hang.
    fn has_tried_segment(&mut self) {
        self.moving.awaited = None;
    }

    /// Nobody waits for spares any more: they are there, or it is known why not.
    pub(crate) fn want_no_spares(&mut self) {
        self.spares_wanted = 0;
        self.has_tried_segment();
    }

    fn hung(&self, bound: Duration) -> Option<&InFlight> {
        let is_over = |since: Duration| self.now.saturating_sub(since) > bound;
        let is_hung =
            |write: &&InFlight| write.outcome == Outcome::Outstanding && is_over(write.since);
        self.in_flight.iter().find(is_hung)
    }

    /// If the log [hangs](Core::hangs), and there is a spare directory to go on in: gives up what is in flight and lays it out
    /// anew there. Returns the writes to be performed now, and how many were given up
    /// that [`queued`](Core::queued) has counted.
    pub(crate) fn give_up(&mut self, bound: Duration) -> Option<(Vec<DurableWrite>, i64)> {
        let hung = self.hung(bound).map(|write| ("durable write", write.offset));
        let made = || self.lacks_segment(bound).then_some(("make the segment after", 0));
        let (operation, offset) = hung.or_else(made)?;
        let path = self.active.segment.path.clone();
        let source = std::io::ErrorKind::TimedOut.into();
        let error = Error::Io { operation, path, offset, source };
        if !matches!(self.condition, Condition::Running | Condition::Draining(_))
            || !self.move_away(Moved::Stalled)
        {
            return None;
        }
        let outstanding =
            self.in_flight.iter().filter(|write| write.outcome == Outcome::Outstanding);
        let queued = outstanding.clone().filter(|write| write.is_queued).count();
        self.moving.given_up.extend(outstanding.map(|write| write.id));
        if matches!(self.condition, Condition::Running) {
            self.condition = Condition::Draining(error);
        }
        self.rewrite();
        // Also what nobody has asked for yet: no segment may begin behind it.
        self.want(self.last);
        let mut writes: Vec<_> = std::iter::from_fn(|| self.next_write()).collect();
        if writes.is_empty() && matches!(self.condition, Condition::Running) {
            // Who waits for what was given up is told by the end of another write.
            writes.push(self.open_segment());
            self.plan.begin_segment();
        }
        Some((writes, i64::try_from(queued).expect("few writes are in flight")))
    }

    /// A write will be announced when it ends. Whether anybody waits for that.
    pub(crate) fn queued(&mut self, id: u64) -> bool {
        if let Some(write) = self.in_flight.iter_mut().find(|write| write.id == id) {
            write.is_queued = true;
        }
        !self.moving.given_up.contains(&id)
    }

    /// Takes note of the end of a write, if it was given up.
    pub(super) fn ends_late(&mut self, id: u64) -> bool {
        let is_late = self.moving.given_up.contains(&id);
        self.moving.ended_late += usize::from(is_late);
        is_late
    }

    /// Writes that were given up and have not ended.
    pub(crate) fn hanging(&self) -> usize {
        self.moving.given_up.len() - self.moving.ended_late
    }

    /// How many segments the preparer should add in the spare directory.
    pub(crate) fn missing_elsewhere(&self) -> usize {
        match self.moving.why.is_none() && self.moving.unwritten_mark.is_none() {
            true => (self.options.spares + 1).saturating_sub(self.moving.elsewhere.len()),
            false => 0,
        }
    }

    /// A segment was prepared.
    pub(crate) fn add_spare(&mut self, segment: Segment, is_elsewhere: bool) {
        if !is_elsewhere {
            self.has_tried_segment();
        }
        match (self.moving.why, is_elsewhere) {
            (None, true) => self.moving.elsewhere.push(segment),
            (None, false) | (Some(_), true) => self.spares.push(segment),
            // It was prepared while the log moved.
            (Some(_), false) => {}
        }
    }
}
