//! Turns a cursor over all cells into the pairs that a reader at one index sees: the newest version
//! of each key at or below the index, without tombstones and with pointers resolved.
//!
//! The cost of a scan does not depend on a key's history. After a few steps over versions of one
//! key, the scan seeks past the rest, like RocksDB's `max_sequential_skip_in_iterations`. Long runs
//! of deleted keys are recorded in [`DeadRanges`](super::dead_ranges::DeadRanges), so that later
//! scans can seek past them too. When a scan meets keys that a range tombstone hides, the cursors
//! of all tables that are older than the tombstone seek to its end.
//!
//! Every scan of a `View` is a `Visible`.

use std::ops::Deref;

use super::view::State;
use crate::types::cursor::Cursor;
use crate::types::key::{Cell, CellKind, Found, FullRange, KEYSPACE_LEN, successor};
use crate::{Direction, Index, KeyspaceId, Pair, Range, Result, ScanItem};

/// The number of steps over versions of one key after which a seek is cheaper.
const VERSION_STEPS_MAX: usize = 8;

/// The number of consecutive deleted keys after which a scan looks for a known dead range. Isolated
/// tombstones never take its lock.
const LOOKUP_AFTER: usize = 4;

/// A scan records its run of deleted keys each time the run has grown by this many. Recording in
/// pieces lets a long scan contribute before concurrent writes make its index too old.
const RECORD_EVERY: usize = 32;

/// Turns a full key and its newest cell into the value or its length, or into `None` if the key is
/// deleted.
pub(crate) trait Resolve<T>: Fn(&State, &[u8], Option<Found>) -> Result<Option<T>> {}

impl<T, F: Fn(&State, &[u8], Option<Found>) -> Result<Option<T>>> Resolve<T> for F {}

/// A step of a [`PausingScan`](crate::PausingScan).
#[derive(Debug)]
pub enum Step<T> {
    /// A key, with its value or the length of its value.
    Found(Vec<u8>, T),
    /// The scan may skip no more deleted keys. This is the first key that it has not examined.
    Paused(Vec<u8>),
}

/// Iterates over the visible pairs in a range of one keyspace.
pub(crate) struct Visible<S, C> {
    cursor: C,
    /// The state that the cursor reads.
    state: S,
    at: Index,
    keyspace: KeyspaceId,
    direction: Direction,
    range: FullRange,
    /// The full key that was examined last.
    key: Vec<u8>,
    /// The number of consecutive deleted keys just before the cursor.
    deleted_count: usize,
    /// The bound at which the unrecorded part of that run begins: its inclusive start in a forward
    /// scan, and its exclusive end in a backward one.
    deleted_from: Vec<u8>,
    /// The number of deleted keys that may still be skipped.
    skips_left: usize,
    has_started: bool,
    /// Set after the last pair, a pause or an error.
    has_ended: bool,
}

impl<S: Deref<Target = State>, C: Cursor> Visible<S, C> {
    /// Prepares to scan `range` as of `at`. `cursor` works like [`State::cursor`].
    pub(crate) fn new(
        cursor: impl FnOnce(&State, Index, &FullRange) -> C,
        state: S,
        at: Index,
        keyspace: KeyspaceId,
        range: &Range,
    ) -> Self {
        let full_range = FullRange::new(keyspace, range);
        Self {
            cursor: cursor(&state, at, &full_range),
            state,
            at,
            keyspace,
            direction: range.direction,
            range: full_range,
            key: Vec::new(),
            deleted_count: 0,
            deleted_from: Vec::new(),
            skips_left: usize::MAX,
            has_started: false,
            has_ended: false,
        }
    }

    /// Makes [`next_item`](Visible::next_item) pause after skipping `limit` deleted keys.
    pub(crate) fn limit_skips(&mut self, limit: usize) {
        self.skips_left = limit.max(1);
    }

    /// Returns the next pair, or the key at which the scan paused.
    pub(crate) fn next_item(&mut self) -> Option<Result<ScanItem>> {
        Some(self.next_with(State::visible_value)?.map(|step| match step {
            Step::Found(key, value) => ScanItem::Pair((key, value)),
            Step::Paused(resume_at) => ScanItem::Paused { resume_at },
        }))
    }

    /// Returns the next key and the length of its value.
    pub(crate) fn next_len(&mut self) -> Option<Result<(Vec<u8>, usize)>> {
        Some(self.next_with(State::visible_len)?.map(|step| match step {
            Step::Found(key, len) => (key, len),
            Step::Paused(_) => unreachable!("a scan with a limit is read with `next_item`"),
        }))
    }

    /// Takes a step that subtracts each deleted key from `skips_left`, and pauses at 0. Unlike
    /// after [`limit_skips`](Visible::limit_skips), the scan can continue after a pause.
    pub(crate) fn next_or_pause<T>(
        &mut self,
        skips_left: &mut usize,
        resolve: impl Resolve<T>,
    ) -> Option<Result<Step<T>>> {
        self.skips_left = *skips_left;
        let step = self.next_with(resolve);
        *skips_left = self.skips_left;
        self.has_ended = !matches!(step, Some(Ok(_)));
        step
    }

    fn next_with<T>(&mut self, resolve: impl Resolve<T>) -> Option<Result<Step<T>>> {
        if self.has_ended {
            return None;
        }
        let step = self.advance(resolve).transpose();
        self.has_ended = !matches!(step, Some(Ok(Step::Found(..))));
        step
    }

    fn advance<T>(&mut self, resolve: impl Resolve<T>) -> Result<Option<Step<T>>> {
        if !self.has_started {
            self.has_started = true;
            self.state.check()?;
            if !self.state.keyspaces.is_live(self.keyspace) {
                return Ok(None);
            }
            let bound = match self.direction {
                Direction::Forward => self.range.start.clone(),
                Direction::Backward => self.range.end.clone(),
            };
            self.seek_to(bound)?;
        }

        while let Some(cell) = self.cursor.cell() {
            let is_in_range = match self.direction {
                Direction::Forward => cell.key < &self.range.end[..],
                Direction::Backward => cell.key >= &self.range.start[..],
            };
            if !is_in_range {
                break;
            }
            if self.skips_left == 0 {
                return Ok(Some(Step::Paused(cell.key[KEYSPACE_LEN..].to_vec())));
            }

            self.key.clear();
            self.key.extend_from_slice(cell.key);
            let newest = match self.direction {
                Direction::Forward => self.read_key_forward()?,
                Direction::Backward => self.read_key_backward()?,
            };
            match resolve(&self.state, &self.key, newest)? {
                Some(value) => {
                    self.deleted_count = 0;
                    self.start_run_after_key();
                    return Ok(Some(Step::Found(self.key[KEYSPACE_LEN..].to_vec(), value)));
                }
                None => self.skip_deleted_key()?,
            }
        }
        Ok(None)
    }

    /// Moves to the first cell beyond `bound` in the scan's direction, and starts a new run there.
    fn seek_to(&mut self, bound: Vec<u8>) -> Result<()> {
        self.deleted_count = 0;
        self.deleted_from = bound;
        match self.direction {
            Direction::Forward => self.cursor.seek(&self.deleted_from, Index::NEWEST),
            Direction::Backward => self.cursor.seek_before(&self.deleted_from, Index::NEWEST),
        }
    }

    fn start_run_after_key(&mut self) {
        self.deleted_from.clone_from(&self.key);
        if self.direction == Direction::Forward {
            self.deleted_from.push(0);
        }
    }

    /// Returns the cell under the cursor if it is a version of `self.key`.
    fn version(&self) -> Option<Cell<'_>> {
        self.cursor.cell().filter(|cell| cell.key == self.key)
    }

    /// Takes `cell`, which is under the cursor, unless it is a tombstone.
    fn found(&self, Cell { index, kind, .. }: Cell<'_>) -> Option<Found> {
        (kind != CellKind::Delete).then(|| Found { index, kind, value: self.cursor.value() })
    }

    /// Moves forward past all versions of `self.key` and returns the visible one.
    fn read_key_forward(&mut self) -> Result<Option<Found>> {
        let mut steps = 0;
        let newest = loop {
            match self.version() {
                None => return Ok(None),
                Some(cell) if cell.index <= self.at => break self.found(cell),
                Some(_) if steps < VERSION_STEPS_MAX => self.cursor.next()?,
                Some(_) => self.cursor.seek(&self.key, self.at)?,
            }
            steps += 1;
        };
        for _ in 0..VERSION_STEPS_MAX {
            self.cursor.next()?;
            if self.version().is_none() {
                return Ok(newest);
            }
        }
        self.cursor.seek(&successor(&self.key), Index::NEWEST)?;
        Ok(newest)
    }

    /// Moves backward past all versions of `self.key`, oldest first, and returns the visible one.
    fn read_key_backward(&mut self) -> Result<Option<Found>> {
        let mut newest = None;
        for _ in 0..VERSION_STEPS_MAX {
            let Some(cell) = self.version() else { return Ok(newest) };
            if cell.index <= self.at {
                newest = self.found(cell);
            }
            self.cursor.prev()?;
        }
        // The key has many versions. Seek to the visible one, and then to the previous key.
        self.cursor.seek(&self.key, self.at)?;
        newest = self.version().and_then(|cell| self.found(cell));
        self.cursor.seek_before(&self.key, Index::NEWEST)?;
        Ok(newest)
    }

    /// Accounts for `self.key` having no visible value, and seeks past keys known to have none.
    fn skip_deleted_key(&mut self) -> Result<()> {
        self.skips_left -= 1;
        self.deleted_count += 1;

        if self.deleted_count.is_multiple_of(LOOKUP_AFTER)
            && let Some(tombstone) = self.state.range_tombstone(&self.key)
        {
            self.cursor.skip_hidden(tombstone, self.direction)?;
        }

        let should_record = self.deleted_count.is_multiple_of(RECORD_EVERY);
        if self.deleted_count != LOOKUP_AFTER && !should_record {
            return Ok(());
        }
        let skip_to = self.state.dead_ranges.skip(&self.key, self.at, self.direction);
        // A short run that leads into a dead range is recorded too, so that the two can merge.
        if should_record || skip_to.is_some() {
            let from = std::mem::take(&mut self.deleted_from);
            let run = match self.direction {
                Direction::Forward => FullRange { start: from, end: successor(&self.key) },
                Direction::Backward => FullRange { start: self.key.clone(), end: from },
            };
            self.state.dead_ranges.record(run, self.at);
            self.start_run_after_key();
        }
        skip_to.map_or(Ok(()), |bound| self.seek_to(bound))
    }
}

impl<S: Deref<Target = State>, C: Cursor> Iterator for Visible<S, C> {
    type Item = Result<Pair>;

    fn next(&mut self) -> Option<Self::Item> {
        Some(self.next_item()?.map(|item| match item {
            ScanItem::Pair(pair) => pair,
            ScanItem::Paused { .. } => unreachable!("a scan with a limit is read with `next_item`"),
        }))
    }
}
