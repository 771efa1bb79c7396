//! Scans a range of a view with an overlay on top, from both ends.
//!
//! Every iterator and cursor is a [`Merge`]. It lends each pair, so a step copies and allocates
//! nothing. Each end has its own scan of the view, which is created on first use. The bounds shrink
//! past every key that either end takes, so the two ends stop where they meet.
//!
//! Most scans have no overlay and use one end. Their steps are *direct*: they go straight to the
//! engine's scan, and the bounds catch up only when someone needs them.
//!
//! A step has a *budget*, in units of one small row or one deleted key, and pauses when that is
//! used up. A merge that must not wait for the disk also pauses where it would have to. Its caller
//! then reads the next rows on another thread (see `store::async_scan`), and supplies them.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::sync::Arc;

use strandline_engine::{self as engine, Direction, KeyspaceId, Pair, ScanStep, View};

use super::overlay::{Layered, Overlay};
use super::range::Bounds;
use crate::Value;

/// A row costs one more unit of a budget for this many bytes.
const BYTES_PER_UNIT: usize = 1024;

/// Subtracts the cost of a row from `budget`.
#[inline]
pub(crate) fn spend(budget: &mut usize, key: &[u8], value: Option<&Value>) {
    let len = key.len() + value.map_or(0, |value| value.len());
    *budget = budget.saturating_sub(1 + len / BYTES_PER_UNIT);
}

/// A part of a view that is still to be read.
#[derive(Clone)]
pub(crate) struct Unread {
    pub view: Arc<View>,
    pub keyspace: KeyspaceId,
    pub keys: Bounds,
    pub direction: Direction,
    pub reads_values: bool,
}

/// A row of the view that another thread has read.
pub(crate) struct Row {
    pub key: Vec<u8>,
    /// `None` if values are skipped.
    pub value: Option<Value>,
    pub value_len: usize,
}

/// The first rows of something [`Unread`].
pub(crate) struct Batch {
    /// An error is the last item.
    pub rows: VecDeque<engine::Result<Row>>,
    /// The keys after those rows.
    pub rest: Bounds,
}

/// Takes the pairs in a range of a [`Layered`] from both ends.
pub(crate) struct Merge {
    source: Layered,
    keyspace: KeyspaceId,
    /// The keys that neither end has passed, and the current one if `is_behind`.
    remaining: Bounds,
    /// Whether `remaining` has yet to shrink past the current key.
    is_behind: bool,
    front: Option<Box<End>>,
    back: Option<Box<End>>,
    /// The direction of the last step.
    direction: Direction,
    /// Whether further steps in that direction are direct.
    is_direct: bool,
    /// The current pair, if it is a put of the overlay.
    own: Option<Pair>,
    /// A range in which the last step found only deleted keys.
    skipped: Option<Bounds>,
    reads_values: bool,
    may_wait: bool,
}

impl Merge {
    pub(crate) fn new(source: Layered, keyspace: KeyspaceId, remaining: Bounds) -> Self {
        Self {
            source,
            keyspace,
            remaining,
            is_behind: false,
            front: None,
            back: None,
            direction: Direction::Forward,
            is_direct: false,
            own: None,
            skipped: None,
            reads_values: true,
            may_wait: true,
        }
    }

    /// Starts again on other keys of the same source.
    pub(crate) fn restart(&mut self, remaining: Bounds) {
        self.remaining = remaining;
        self.is_behind = false;
        self.is_direct = false;
        for end in self.front.iter_mut().chain(&mut self.back) {
            end.progress = Progress::default();
        }
    }

    /// Lets later steps find only the lengths of values, which needs no value file.
    pub(crate) fn skip_values(&mut self) {
        self.reads_values = false;
        for end in self.front.iter_mut().chain(&mut self.back) {
            end.stored.scan.skip_values();
        }
    }

    /// Makes steps pause instead of waiting for the disk. It must precede the first.
    pub(crate) fn never_wait(&mut self) {
        assert!(self.front.is_none() && self.back.is_none(), "no scan has begun to wait");
        self.may_wait = false;
    }

    /// Returns the keys that neither end has passed.
    pub(crate) fn remaining(&mut self) -> &Bounds {
        if std::mem::take(&mut self.is_behind) {
            let mut remaining = std::mem::take(&mut self.remaining);
            remaining.pass(self.key(), self.direction);
            self.remaining = remaining;
        }
        &self.remaining
    }

    /// Returns a range in which the last step found only deleted keys, for `Overlay::skip`.
    pub(crate) fn take_skipped(&mut self) -> Option<Bounds> {
        self.skipped.take()
    }

    /// Returns the key of the pair that the last step has found.
    #[inline(always)]
    pub(crate) fn key(&self) -> &[u8] {
        self.own.as_ref().map_or_else(|| self.stored().key(), |(key, _)| key)
    }

    /// Returns the value of that pair, unless it was skipped.
    #[inline(always)]
    pub(crate) fn read_value(&self) -> Option<&Value> {
        self.own.as_ref().map_or_else(|| self.stored().value(), |(_, value)| Some(value))
    }

    #[inline(always)]
    pub(crate) fn value(&self) -> &Value {
        self.read_value().expect("a scan that skips values is not asked for them")
    }

    #[inline]
    pub(crate) fn value_len(&self) -> usize {
        self.own.as_ref().map_or_else(|| self.stored().value_len(), |(_, value)| value.len())
    }

    #[inline(always)]
    fn stored(&self) -> &Stored {
        let end = if self.direction == Direction::Forward { &self.front } else { &self.back };
        &end.as_ref().expect("a step has created its end").stored
    }

    #[inline(always)]
    fn stored_mut(&mut self) -> &mut Stored {
        let is_forward = self.direction == Direction::Forward;
        let end = if is_forward { &mut self.front } else { &mut self.back };
        &mut end.as_mut().expect("a step has created its end").stored
    }

    /// If the last step has paused for the disk, returns what must be read and
    /// [supplied](Self::supply) before the next.
    pub(crate) fn missed(&self) -> Option<Unread> {
        let stored = Some(self.stored()).filter(|stored| stored.has_missed)?;
        Some(Unread {
            view: Arc::clone(&self.source.view),
            keyspace: self.keyspace,
            keys: Bounds::of_range(stored.scan.rest()),
            direction: self.direction,
            reads_values: self.reads_values,
        })
    }

    pub(crate) fn supply(&mut self, Batch { rows, rest }: Batch) {
        let stored = self.stored_mut();
        stored.restart(&rest);
        stored.supplied = rows;
    }

    /// Moves to the next pair in `direction`. The deleted keys before it are charged to `budget`.
    #[inline(always)]
    pub(crate) fn step(
        &mut self,
        direction: Direction,
        budget: &mut usize,
    ) -> engine::Result<ScanStep> {
        if !self.is_direct || direction != self.direction {
            return self.step_merging(direction, budget);
        }
        // Here and in the callers, the usual result is built again. It is large because of its
        // error, and a copy of it stalls the processor for as long as the whole step takes.
        match self.stored_mut().step(budget) {
            Ok(ScanStep::Found) => {
                self.is_behind = true;
                Ok(ScanStep::Found)
            }
            step => self.follow_stored(step),
        }
    }

    /// Updates the bounds after a direct step that has found no pair. The next step is not direct.
    #[inline(never)]
    fn follow_stored(&mut self, step: engine::Result<ScanStep>) -> engine::Result<ScanStep> {
        self.remaining = match step {
            Ok(ScanStep::Paused) => Bounds::of_range(self.stored().scan.rest()),
            _ => Bounds::empty(),
        };
        self.is_behind = false;
        self.is_direct = false;
        step
    }

    #[inline(never)]
    fn step_merging(
        &mut self,
        direction: Direction,
        budget: &mut usize,
    ) -> engine::Result<ScanStep> {
        if self.remaining().is_empty() {
            return Ok(ScanStep::Ended);
        }
        self.direction = direction;
        self.is_direct = false;
        self.own = None;

        let Self { source: Layered { view, overlay }, keyspace, remaining, front, back, .. } = self;
        let is_forward = direction == Direction::Forward;
        let [end, other] = if is_forward { [front, back] } else { [back, front] };
        let end = End::started(end, remaining, || {
            Stored::new(view, *keyspace, remaining, direction, self.may_wait)
        });
        if !self.reads_values {
            end.stored.scan.skip_values();
        }

        let walk = Walk { overlay, keyspace: *keyspace, remaining, direction };
        let stored = match end.find_stored(&walk, budget)? {
            ScanStep::Found => Some(end.stored.key()),
            ScanStep::Ended => None,
            ScanStep::Paused => return Ok(ScanStep::Paused),
        };
        if std::mem::take(&mut end.progress.has_skipped) {
            self.skipped = Some(walk.before(stored));
        }

        // Take whichever key comes first in this direction. On a tie, the overlay's put wins. The
        // one that comes later is kept for the next step.
        let put = end.progress.put.get_or_insert_with(|| walk.first_put());
        put.take_if(|(key, _)| !remaining.contains(key));
        let order = match (stored, &*put) {
            (None, None) => return Ok(ScanStep::Ended),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some(stored), Some((own, _))) if is_forward => stored.cmp(own),
            (Some(stored), Some((own, _))) => own[..].cmp(stored),
        };
        if order.is_le() {
            end.progress.has_stored = false;
        }
        if order.is_ge() {
            self.own = end.progress.put.take().flatten();
        }

        self.is_behind = true;
        self.is_direct =
            overlay.is_empty() && other.as_ref().is_none_or(|end| !end.progress.is_started);
        Ok(ScanStep::Found)
    }
}

/// The circumstances of a step that is not direct.
struct Walk<'a> {
    overlay: &'a Overlay,
    keyspace: KeyspaceId,
    remaining: &'a Bounds,
    direction: Direction,
}

impl Walk<'_> {
    fn first_put(&self) -> Option<Pair> {
        self.overlay.first_put(self.keyspace, self.remaining, self.direction)
    }

    /// Returns the remaining keys that come before `key`, or all of them.
    fn before(&self, key: Option<&[u8]>) -> Bounds {
        let is_forward = self.direction == Direction::Forward;
        let mut before = self.remaining.clone();
        if let Some(key) = key {
            before.pass(key, if is_forward { Direction::Backward } else { Direction::Forward });
        }
        before
    }

    /// Returns the remaining keys that come after `range`.
    fn after(&self, range: &Bounds) -> Bounds {
        let after = match (self.direction, &range.end) {
            (Direction::Forward, None) => Bounds::empty(),
            (Direction::Forward, Some(end)) => Bounds { start: end.clone(), end: None },
            (Direction::Backward, _) => {
                Bounds { start: Vec::new(), end: Some(range.start.clone()) }
            }
        };
        after.within(self.remaining)
    }

    fn has_passed(&self, range: &Bounds, key: &[u8]) -> bool {
        match self.direction {
            Direction::Forward => !range.ends_after(key),
            Direction::Backward => key < &range.start[..],
        }
    }
}

/// One end of a merge.
struct End {
    stored: Stored,
    progress: Progress,
}

/// The findings of an end since the merge was started. In the nested options, the outer `None`
/// means that it has to be looked up.
#[derive(Default)]
struct Progress {
    is_started: bool,
    /// Whether the view's scan is on a pair that no step has taken.
    has_stored: bool,
    /// The next put of the overlay.
    put: Option<Option<Pair>>,
    /// The next range in which the overlay hides the view.
    hidden: Option<Option<Bounds>>,
    /// Whether a key of the view was found in that range.
    is_in_hidden: bool,
    /// Whether hidden keys were passed on the way to the view's next pair.
    has_skipped: bool,
}

impl End {
    /// Returns the end in `place`. If it has not been started, it starts on `keys`.
    fn started<'a>(
        place: &'a mut Option<Box<Self>>,
        keys: &Bounds,
        create: impl FnOnce() -> Stored,
    ) -> &'a mut Self {
        if let Some(end) = place.as_mut().filter(|end| !end.progress.is_started) {
            end.stored.restart(keys);
        }
        let end = place.get_or_insert_with(|| {
            Box::new(Self { stored: create(), progress: Progress::default() })
        });
        end.progress.is_started = true;
        end
    }

    /// Finds the next remaining pair of the view that the overlay has not deleted.
    fn find_stored(&mut self, walk: &Walk<'_>, budget: &mut usize) -> engine::Result<ScanStep> {
        let Self { stored, progress } = self;
        while !progress.has_stored {
            let step = stored.step(budget)?;
            if step != ScanStep::Found {
                return Ok(step);
            }

            let key = stored.key();
            progress
                .hidden
                .take_if(|range| range.as_ref().is_some_and(|range| walk.has_passed(range, key)));
            let hidden = progress.hidden.get_or_insert_with(|| {
                progress.is_in_hidden = false;
                walk.overlay.next_hidden(walk.keyspace, key, walk.direction)
            });
            let Some(range) = hidden.as_ref().filter(|range| range.contains(key)) else {
                progress.has_stored = true;
                break;
            };

            // A seek costs more than a step, so only a range with several keys is jumped over.
            progress.has_skipped = true;
            spend(budget, key, stored.value());
            if std::mem::replace(&mut progress.is_in_hidden, true) || !walk.remaining.contains(key)
            {
                stored.jump_to(&walk.after(range));
            }
            if *budget == 0 {
                return Ok(ScanStep::Paused);
            }
        }

        // The other end may have taken this pair.
        Ok(if walk.remaining.contains(stored.key()) { ScanStep::Found } else { ScanStep::Ended })
    }
}

/// The pairs of the view in one direction: first those that were supplied, then those of a scan.
struct Stored {
    scan: engine::Scan,
    supplied: VecDeque<engine::Result<Row>>,
    /// The current pair, if it was supplied.
    row: Option<Row>,
    may_wait: bool,
    /// Whether the scan has ended because it would have to wait.
    has_missed: bool,
}

impl Stored {
    fn new(
        view: &View,
        keyspace: KeyspaceId,
        keys: &Bounds,
        direction: Direction,
        may_wait: bool,
    ) -> Self {
        let scan =
            view.scan_between(keyspace, (&keys.start, keys.end.as_deref()), direction, may_wait);
        Self { scan, supplied: VecDeque::new(), row: None, may_wait, has_missed: false }
    }

    fn restart(&mut self, keys: &Bounds) {
        self.scan.restart(&keys.start, keys.end.as_deref());
        self.supplied.clear();
        self.has_missed = false;
    }

    /// Passes the pairs before `keys`, which must come after the current one.
    fn jump_to(&mut self, keys: &Bounds) {
        let is_before =
            |row: &mut engine::Result<Row>| row.as_ref().is_ok_and(|row| !keys.contains(&row.key));
        while self.supplied.pop_front_if(is_before).is_some() {}
        if self.supplied.is_empty() {
            self.restart(keys);
        }
    }

    #[inline(always)]
    fn step(&mut self, budget: &mut usize) -> engine::Result<ScanStep> {
        if self.may_wait {
            return self.scan.step(budget);
        }
        assert!(!self.has_missed, "the rows after a miss are supplied before the next step");
        if (self.row.is_some() || !self.supplied.is_empty()) && self.take_supplied()? {
            return Ok(ScanStep::Found);
        }

        match self.scan.step(budget) {
            Ok(step) => Ok(step),
            Err(engine::Error::NotInMemory(_)) => {
                self.has_missed = true;
                Ok(ScanStep::Paused)
            }
            Err(error) => Err(error),
        }
    }

    /// Moves to the next supplied row, and returns whether there is one.
    fn take_supplied(&mut self) -> engine::Result<bool> {
        self.row = self.supplied.pop_front().transpose()?;
        Ok(self.row.is_some())
    }

    #[inline(always)]
    fn key(&self) -> &[u8] {
        let key = self.row.as_ref().map_or_else(|| self.scan.key(), |row| Some(&row.key));
        key.expect("a step has found a pair")
    }

    #[inline(always)]
    fn value(&self) -> Option<&Value> {
        self.row.as_ref().map_or_else(|| self.scan.value(), |row| row.value.as_ref())
    }

    #[inline]
    fn value_len(&self) -> usize {
        self.row.as_ref().map_or_else(|| self.scan.value_len(), |row| row.value_len)
    }
}
