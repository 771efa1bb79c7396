//! Turns a cursor over all cells into the pairs that a reader at one index sees: the newest version
//! of each key at or below the index, without tombstones and with pointers resolved.
//!
//! The cost of a scan does not depend on a key's history. After a few steps over versions of one
//! key, the scan seeks past the rest, like RocksDB's `max_sequential_skip_in_iterations`. Long runs
//! of deleted keys are recorded in [`DeadRanges`](super::dead_ranges::DeadRanges), so that later
//! scans can seek past them too. When a scan meets keys that a range tombstone hides, the cursors
//! of all tables that are older than the tombstone seek to its end.
//!
//! Every scan of a `View` is a `Visible`. It lends each pair, and allocates nothing for it: the key
//! is in a buffer that is reused, and the value shares the memory of its block or memtable.

use std::ops::{Bound, Deref};

use super::view::State;
use crate::table::{ReadMode, pointer};
use crate::types::cursor::Cursor;
use crate::types::key::{CellKind, FullRange, KEYSPACE_LEN, keyspace_of, successor};
use crate::{Direction, Index, KeyspaceId, Pair, Range, Result, ScanItem, Value};

/// The number of steps over versions of one key after which a seek is cheaper.
const VERSION_STEPS_MAX: usize = 8;

/// The number of consecutive deleted keys after which a scan looks for a known dead range. Isolated
/// tombstones never take its lock.
const LOOKUP_AFTER: usize = 4;

/// A scan records its run of deleted keys each time the run has grown by this many. Recording in
/// pieces lets a long scan contribute before concurrent writes make its index too old.
const RECORD_EVERY: usize = 32;

/// The outcome of a step of a [`Scan`](crate::Scan).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The scan is on a pair.
    Found,
    /// The scan may skip no more deleted keys. Its key is the first that it has not examined, and
    /// the next step continues there.
    Paused,
    /// The range has no further pair.
    Ended,
}

/// The keys that a scan visits, and the way in which it reads them.
pub(crate) struct Plan {
    pub at: Index,
    pub keyspace: KeyspaceId,
    pub range: FullRange,
    pub direction: Direction,
    pub mode: ReadMode,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Unstarted,
    Running,
    /// After the last pair or an error.
    Ended,
}

/// The visible version of a key, which is not a tombstone.
#[derive(Clone, Copy)]
struct Newest {
    index: Index,
    is_pointer: bool,
    /// The length of the value, or `None` for a malformed pointer.
    len: Option<usize>,
}

/// Iterates over the visible pairs in a range of one keyspace.
pub(crate) struct Visible<S, C> {
    /// It is on the first cell after the versions of `key`.
    cursor: C,
    /// The state that the cursor reads.
    state: S,
    plan: Plan,
    stage: Stage,
    reads_values: bool,
    has_range_tombstones: bool,
    /// The full key that was reached last. It is empty before the first.
    key: Vec<u8>,
    /// The value of the current pair, if the scan reads values.
    value: Option<Value>,
    value_len: usize,
    /// The number of consecutive deleted keys just before the cursor.
    deleted_count: usize,
    /// The bound at which the unrecorded part of that run begins: its inclusive start in a forward
    /// scan, and its exclusive end in a backward one. It is empty until the run has a key, unless
    /// the run continues a dead range.
    deleted_from: Vec<u8>,
    /// Whether a pair was found since the start of the range.
    has_found: bool,
}

impl<S: Deref<Target = State>, C: Cursor> Visible<S, C> {
    /// Prepares a scan. `cursor` must be like that of [`State::cursor`].
    pub(crate) fn new(cursor: C, state: S, plan: Plan) -> Self {
        Self {
            cursor,
            has_range_tombstones: state.has_range_tombstones(),
            state,
            plan,
            stage: Stage::Unstarted,
            reads_values: true,
            key: Vec::new(),
            value: None,
            value_len: 0,
            deleted_count: 0,
            deleted_from: Vec::new(),
            has_found: false,
        }
    }

    /// Starts again, after `change` has altered the plan and fitted the cursor to it.
    pub(crate) fn restart(&mut self, change: impl FnOnce(&State, &mut Plan, &mut C)) {
        change(&self.state, &mut self.plan, &mut self.cursor);
        self.stage = Stage::Unstarted;
        self.key.clear();
        self.deleted_count = 0;
        self.deleted_from.clear();
        self.has_found = false;
    }

    /// Makes later steps find only the lengths of values, which needs no value file.
    pub(crate) fn skip_values(&mut self) {
        self.reads_values = false;
        self.value = None;
    }

    /// Returns the part of the range that starts with the key that was reached last.
    pub(crate) fn rest(&self) -> Range {
        let Plan { keyspace, range, direction, .. } = &self.plan;
        let end = Some(&range.end).filter(|end| keyspace_of(end) == Some(*keyspace));
        let end = end.map(|end| &end[KEYSPACE_LEN..]);
        let mut rest = Range::half_open(&range.start[KEYSPACE_LEN..], end);
        rest.direction = *direction;

        if let Some(key) = self.key() {
            let bound =
                if *direction == Direction::Forward { &mut rest.start } else { &mut rest.end };
            *bound = Bound::Included(key.to_vec());
        }
        rest
    }

    /// Returns the key that was reached last, or `None` before the first.
    #[inline]
    pub(crate) fn key(&self) -> Option<&[u8]> {
        self.key.get(KEYSPACE_LEN..)
    }

    #[inline]
    pub(crate) fn value(&self) -> Option<&Value> {
        self.value.as_ref()
    }

    #[inline]
    pub(crate) fn value_len(&self) -> usize {
        self.value_len
    }

    /// Takes a step, and returns a copy of its pair or of the key at which it has paused. The scan
    /// ends after a pause.
    pub(crate) fn next_item(&mut self, skips_left: &mut usize) -> Option<Result<ScanItem>> {
        let key = |scan: &Self| scan.key[KEYSPACE_LEN..].to_vec();
        match self.step(skips_left) {
            Ok(Step::Found) => {
                let value = self.value.clone().expect("the scan reads values");
                Some(Ok(ScanItem::Pair((key(self), value))))
            }
            Ok(Step::Paused) => {
                self.stage = Stage::Ended;
                Some(Ok(ScanItem::Paused { resume_at: key(self) }))
            }
            Ok(Step::Ended) => None,
            Err(error) => Some(Err(error)),
        }
    }

    /// Moves to the next pair. Subtracts each deleted key from `skips_left`, and pauses at 0.
    #[inline]
    pub(crate) fn step(&mut self, skips_left: &mut usize) -> Result<Step> {
        if self.stage != Stage::Running && !self.start()? {
            return Ok(Step::Ended);
        }

        // Any return but that of a pair or a pause ends the scan. Setting that beforehand spares an
        // inspection of the result, after which the processor would stall on copying it.
        self.stage = Stage::Ended;
        match self.plan.direction {
            Direction::Forward => self.advance::<true>(skips_left),
            Direction::Backward => self.advance::<false>(skips_left),
        }
    }

    /// Seeks to the start of the range, unless the scan has ended. Returns whether it goes on.
    #[inline(never)]
    fn start(&mut self) -> Result<bool> {
        if std::mem::replace(&mut self.stage, Stage::Ended) == Stage::Ended {
            return Ok(false);
        }
        self.state.check()?;
        let Plan { keyspace, range, direction, .. } = &self.plan;
        if range.start >= range.end || !self.state.keyspaces.is_live(*keyspace) {
            return Ok(false);
        }

        match direction {
            Direction::Forward => self.cursor.seek(&range.start, Index::NEWEST)?,
            Direction::Backward => self.cursor.seek_before(&range.end, Index::NEWEST)?,
        }
        Ok(true)
    }

    #[inline(always)]
    fn advance<const IS_FORWARD: bool>(&mut self, skips_left: &mut usize) -> Result<Step> {
        while let Some(cell) = self.cursor.cell() {
            let FullRange { start, end } = &self.plan.range;
            let is_in_range = if IS_FORWARD { cell.key < &end[..] } else { cell.key >= &start[..] };
            if !is_in_range {
                break;
            }
            self.key.clear();
            self.key.extend_from_slice(cell.key);
            if *skips_left == 0 {
                self.stage = Stage::Running;
                return Ok(Step::Paused);
            }

            let newest =
                if IS_FORWARD { self.read_key_forward()? } else { self.read_key_backward()? };
            if let Some(newest) = newest
                && !(self.has_range_tombstones && self.state.hides(&self.key, newest.index))
            {
                self.arrive_at(newest)?;
                self.stage = Stage::Running;
                return Ok(Step::Found);
            }
            *skips_left -= 1;
            self.skip_deleted_key()?;
        }
        Ok(Step::Ended)
    }

    /// Makes `self.key` the current pair.
    #[inline(always)]
    fn arrive_at(&mut self, Newest { index, is_pointer, len }: Newest) -> Result<()> {
        // Following a malformed pointer gives its error.
        if is_pointer && (self.reads_values || len.is_none()) {
            self.value = Some(self.state.version.follow(&self.key, index, len, self.plan.mode)?);
        }
        self.value_len = len.unwrap_or_default();
        self.deleted_count = 0;
        self.deleted_from.clear();
        self.has_found = true;
        Ok(())
    }

    /// Returns whether the cursor is on a version of `self.key`.
    #[inline(always)]
    fn is_on_key(&self) -> bool {
        self.cursor.cell().is_some_and(|cell| is_same(cell.key, &self.key))
    }

    /// Returns whether the cell under the cursor is too new for the reader.
    #[inline(always)]
    fn is_too_new(&self) -> bool {
        self.cursor.cell().is_some_and(|cell| cell.index > self.plan.at)
    }

    /// Takes the cell under the cursor, unless it is a tombstone.
    #[inline(always)]
    fn take_cell(&mut self) -> Option<Newest> {
        let cell = self.cursor.cell()?;
        let len = match cell.kind {
            CellKind::Delete => return None,
            CellKind::Pointer => pointer::value_len(cell.value),
            CellKind::Put => Some(cell.value.len()),
        };
        let newest = Newest { index: cell.index, is_pointer: cell.kind == CellKind::Pointer, len };
        if self.reads_values && !newest.is_pointer {
            self.cursor.share_value(&mut self.value);
        }
        Some(newest)
    }

    /// Moves forward past all versions of `self.key` and returns the visible one.
    #[inline(always)]
    fn read_key_forward(&mut self) -> Result<Option<Newest>> {
        if self.is_too_new() && !self.pass_new_versions()? {
            return Ok(None);
        }
        let newest = self.take_cell();
        for _ in 0..VERSION_STEPS_MAX {
            self.cursor.next()?;
            if !self.is_on_key() {
                return Ok(newest);
            }
        }
        self.cursor.seek(&successor(&self.key), Index::NEWEST)?;
        Ok(newest)
    }

    /// Moves forward past the versions of `self.key` that are too new for the reader. Returns
    /// whether there is an older one.
    #[inline(never)]
    fn pass_new_versions(&mut self) -> Result<bool> {
        let mut steps = 0;
        while self.is_on_key() && self.is_too_new() {
            if steps < VERSION_STEPS_MAX {
                self.cursor.next()?;
            } else {
                self.cursor.seek(&self.key, self.plan.at)?;
            }
            steps += 1;
        }
        Ok(self.is_on_key())
    }

    /// Moves backward past all versions of `self.key`, oldest first, and returns the visible one.
    #[inline(always)]
    fn read_key_backward(&mut self) -> Result<Option<Newest>> {
        let mut newest = None;
        for _ in 0..VERSION_STEPS_MAX {
            if !self.is_too_new() {
                newest = self.take_cell();
            }
            self.cursor.prev()?;
            if !self.is_on_key() {
                return Ok(newest);
            }
        }

        // The key has many versions. Seek to the visible one, and then to the previous key.
        self.cursor.seek(&self.key, self.plan.at)?;
        newest = if self.is_on_key() { self.take_cell() } else { None };
        self.cursor.seek_before(&self.key, Index::NEWEST)?;
        Ok(newest)
    }

    /// Accounts for `self.key` having no visible value, and seeks past keys known to have none.
    fn skip_deleted_key(&mut self) -> Result<()> {
        let Plan { at, direction, .. } = self.plan;
        if self.deleted_from.is_empty() {
            self.begin_run();
        }
        self.deleted_count += 1;

        if self.deleted_count.is_multiple_of(LOOKUP_AFTER)
            && let Some(tombstone) = self.state.range_tombstone(&self.key)
        {
            self.cursor.skip_hidden(tombstone, direction)?;
        }

        let should_record = self.deleted_count.is_multiple_of(RECORD_EVERY);
        if self.deleted_count != LOOKUP_AFTER && !should_record {
            return Ok(());
        }
        let skip_to = self.state.dead_ranges.skip(&self.key, at, direction);
        // A short run that leads into a dead range is recorded too, so that the two can merge.
        if should_record || skip_to.is_some() {
            self.record_run();
        }

        let Some(bound) = skip_to else { return Ok(()) };
        self.deleted_count = 0;
        self.deleted_from = bound;
        match direction {
            Direction::Forward => self.cursor.seek(&self.deleted_from, Index::NEWEST),
            Direction::Backward => self.cursor.seek_before(&self.deleted_from, Index::NEWEST),
        }
    }

    /// Begins a run of deleted keys at `self.key`, or at the bound of the range if no pair is in
    /// between.
    fn begin_run(&mut self) {
        let is_forward = self.plan.direction == Direction::Forward;
        let FullRange { start, end } = &self.plan.range;
        if self.has_found {
            self.deleted_from.extend_from_slice(&self.key);
            self.deleted_from.extend((!is_forward).then_some(0));
        } else {
            self.deleted_from.extend_from_slice(if is_forward { start } else { end });
        }
    }

    /// Records the run of deleted keys up to `self.key` as a dead range, and continues it there.
    fn record_run(&mut self) {
        let is_forward = self.plan.direction == Direction::Forward;
        let to = if is_forward { successor(&self.key) } else { self.key.clone() };
        let from = std::mem::replace(&mut self.deleted_from, to.clone());
        let [start, end] = if is_forward { [from, to] } else { [to, from] };
        self.state.dead_ranges.record(FullRange { start, end }, self.plan.at);
    }
}

/// Returns whether two keys are equal. Neighbours usually differ in their length or their last
/// byte, which saves the call of `memcmp`.
#[inline(always)]
fn is_same(a: &[u8], b: &[u8]) -> bool {
    a.last() == b.last() && a == b
}

impl<S: Deref<Target = State>, C: Cursor> Iterator for Visible<S, C> {
    type Item = Result<Pair>;

    fn next(&mut self) -> Option<Self::Item> {
        Some(self.next_item(&mut { usize::MAX })?.map(|item| match item {
            ScanItem::Pair(pair) => pair,
            ScanItem::Paused { .. } => unreachable!("a scan without a limit does not pause"),
        }))
    }
}
