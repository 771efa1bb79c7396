//! The rows that the executor has changed and that are not installed yet.
//!
//! The executor's reads see these rows on top of the committed state. A row stays until the round
//! of its *last* change is installed.
//!
//! Each row has a sequence number from a counter that increases with every round and savepoint.
//! Comparing the sequence number answers two questions when the row is written again:
//!
//! - Was it already changed in this round? The round's log entry then holds it only once.
//! - Was it already changed since the savepoint? The undo list then holds it only once.
//!
//! A deleted range of element rows hides only committed rows. The overlay's own rows in it are
//! deleted one by one, so a row that the overlay has is always newer than any range over it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use strandline_disk::canary;
use strandline_engine::{Direction, KeyspaceId, Pair, Range, Read, Result, Value};

use super::rows::{KEYSPACE_COUNT, RowId, Rows, Version};
use crate::encoding::number::{ordered, split_ordered};
use crate::encoding::{DATA, ELEMENTS};

/// An empty overlay keeps the room for this many rows.
const KEPT_ROWS_MAX: usize = 2048;

/// An upper bound on the bytes that an entry or the engine's batch adds to the key and value of a
/// row.
pub(crate) const ROW_OVERHEAD: usize = 16;

/// The most ranges without a live row that are remembered.
const DEAD_RUNS_MAX: usize = 64;

/// A deleted range of the rows of one collection. `end` is not part of it.
#[derive(Debug)]
struct DeletedRange {
    start: Vec<u8>,
    end: Vec<u8>,
    sequence: u64,
}

/// The state of a row before a write. A row that the overlay did not have needs none, because a
/// rollback finds it among the changed rows.
#[derive(Debug)]
struct Undo {
    row: RowId,
    previous: Version,
}

/// The rows of a round that has ended.
#[derive(Debug)]
struct EndedRound {
    number: u64,
    /// Rows with this sequence number or a higher one were changed again later.
    next_sequence: u64,
    row_count: usize,
}

/// A point that the overlay can return to. It must be released or rolled back, innermost first.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub(crate) struct Savepoint {
    /// The sequence number of the enclosing savepoint, if there is one.
    outer: Option<u64>,
    sequence: u64,
    undo_len: usize,
    changed_len: usize,
    round_len: usize,
    writes: u64,
}

/// The uncommitted rows of all rounds.
#[derive(Debug, Default)]
pub struct Overlay {
    rows: Rows,
    /// By the id of their collection.
    ranges: BTreeMap<u64, Vec<DeletedRange>>,
    sequence: u64,
    /// The sequence numbers at which the current round and the innermost savepoint began.
    round_sequence: u64,
    savepoint_sequence: Option<u64>,
    /// The rows of each ended round, followed by those of the current round.
    changed: VecDeque<RowId>,
    /// For each keyspace, the position in `changed` up to which its rows are indexed for scans.
    indexed: [Cell<usize>; KEYSPACE_COUNT],
    /// The position in `changed` at which the current round starts.
    round_start: usize,
    /// The size of the current round's rows in its entry.
    round_len: usize,
    /// The number of writes that were not undone.
    writes: u64,
    undo: Vec<Undo>,
    ended: VecDeque<EndedRound>,
    /// Ranges without a live row. Without them, a script that pops the first row of a range again
    /// and again would step over all its earlier deletions each time.
    dead_runs: RefCell<Vec<(KeyspaceId, Range)>>,
}

impl Overlay {
    /// Returns the uncommitted state of a row: `Some(None)` if it is deleted.
    pub(crate) fn get(&self, keyspace: KeyspaceId, key: &[u8]) -> Option<Option<Value>> {
        let row = self.rows.find(keyspace, key).map(Version::shared_value);
        row.or_else(|| self.hides(keyspace, key).then_some(None))
    }

    /// Returns how often the current round has written a row.
    pub(crate) fn round_writes(&self, keyspace: KeyspaceId, key: &[u8]) -> u32 {
        let version =
            self.rows.find(keyspace, key).filter(|row| row.sequence >= self.round_sequence);
        version.map_or(0, |version| version.round_writes)
    }

    /// Returns whether the current round has changed more of a head than its expiry time.
    pub(crate) fn has_new_value(&self, data_key: &[u8]) -> bool {
        let version = self.rows.find(DATA, data_key);
        version.is_some_and(|row| row.sequence >= self.round_sequence && !row.is_renewal.get())
    }

    /// Records that the head which has just been written differs only in its expiry time from the
    /// one before this round. The next write to it, or a rollback, ends that.
    pub(crate) fn mark_renewal(&mut self, data_key: &[u8]) {
        let version = self.rows.find(DATA, data_key).expect("it has been written");
        assert_eq!(version.sequence, self.sequence, "it has been written since the last savepoint");
        version.is_renewal.set(version.value().is_some());
    }

    /// Iterates over the rows in a range that is not void.
    fn range(&self, keyspace: KeyspaceId, range: Range) -> impl Iterator<Item = &Version> {
        let indexed = self.indexed[keyspace.0 as usize].replace(self.changed.len());
        self.rows.index(keyspace, self.changed.range(indexed..).copied());
        self.rows.range(keyspace, range)
    }

    /// Whether a committed row is in a deleted range.
    fn hides(&self, keyspace: KeyspaceId, key: &[u8]) -> bool {
        if keyspace != ELEMENTS || self.ranges.is_empty() {
            return false;
        }
        let ranges = split_ordered(key).and_then(|(id, _)| self.ranges.get(&id));
        ranges.into_iter().flatten().any(|range| *range.start <= *key && *key < *range.end)
    }

    /// Deletes the element rows from `start` up to `end`, which must be those of one collection.
    pub(crate) fn delete_range(&mut self, start: &[u8], end: &[u8]) {
        let (id, _) = split_ordered(start).expect("an element key starts with an id");
        assert!(start < end && *end <= ordered(id + 1)[..], "the range has one id");

        let own = self.range(ELEMENTS, Range::half_open(start, Some(end)));
        let own = own.filter(|row| row.value().is_some()).map(|row| row.key().to_vec());
        for key in own.collect::<Vec<_>>() {
            self.write(ELEMENTS, &key, None);
        }

        self.round_len += start.len() + end.len() + ROW_OVERHEAD;
        self.writes += 1;
        let range =
            DeletedRange { start: start.to_vec(), end: end.to_vec(), sequence: self.sequence };
        self.ranges.entry(id).or_default().push(range);
    }

    /// Returns the start and the end of each range that the current round has deleted.
    pub(crate) fn deleted_ranges(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let ranges =
            self.ranges.values().flatten().filter(|range| range.sequence >= self.round_sequence);
        ranges.map(|range| (&range.start[..], &range.end[..]))
    }

    fn retain_ranges(&mut self, keeps_sequence: impl Fn(u64) -> bool) {
        self.ranges.retain(|_, ranges| {
            ranges.retain(|range| keeps_sequence(range.sequence));
            !ranges.is_empty()
        });
    }

    /// Puts a row whose value has two parts, or deletes it if `value` is `None`.
    pub(crate) fn write(&mut self, keyspace: KeyspaceId, key: &[u8], value: Option<[&[u8]; 2]>) {
        if value.is_some() && !self.dead_runs.get_mut().is_empty() {
            self.split_dead_runs(keyspace, key);
        }
        let (row, previous) = self.rows.insert(keyspace, Version::new(key, value, self.sequence));
        self.round_len += row.version.value_len();
        self.writes += 1;

        match previous.as_ref().filter(|row| row.sequence >= self.round_sequence) {
            Some(replaced) => {
                self.round_len -= replaced.value_len();
                row.version.round_writes = replaced.round_writes.saturating_add(1);
            }
            None => {
                self.round_len += key.len() + ROW_OVERHEAD;
                self.changed.push_back(row.id);
            }
        }
        if let Some(previous) = previous
            && self.savepoint_sequence.is_some_and(|since| previous.sequence < since)
        {
            self.undo.push(Undo { row: row.id, previous });
        }
    }

    /// The size of the current round's rows in bytes. A row counts once, however often it changed.
    pub(crate) fn round_len(&self) -> usize {
        self.round_len
    }

    /// The number of rows that the current round has changed.
    pub(crate) fn round_rows(&self) -> usize {
        self.changed.len() - self.round_start
    }

    pub(crate) fn writes(&self) -> u64 {
        self.writes
    }

    pub(crate) fn savepoint(&mut self) -> Savepoint {
        self.sequence += 1;
        Savepoint {
            outer: self.savepoint_sequence.replace(self.sequence),
            sequence: self.sequence,
            undo_len: self.undo.len(),
            changed_len: self.changed.len(),
            round_len: self.round_len,
            writes: self.writes,
        }
    }

    /// Keeps the writes since `savepoint`. An enclosing savepoint can still undo them.
    pub(crate) fn release(&mut self, savepoint: Savepoint) {
        self.savepoint_sequence = savepoint.outer;
        let Some(since) = savepoint.outer else { return self.undo.truncate(savepoint.undo_len) };
        let is_needed = |undo: &Undo| undo.previous.sequence < since;
        for _unneeded in self.undo.extract_if(savepoint.undo_len.., |undo| !is_needed(undo)) {}
    }

    /// Undoes the writes since `savepoint`, including those of savepoints that a panic left open.
    pub(crate) fn rollback(&mut self, savepoint: Savepoint) {
        self.savepoint_sequence = savepoint.outer;
        if self.writes > savepoint.writes {
            self.dead_runs.get_mut().clear();
            self.retain_ranges(|sequence| sequence < savepoint.sequence);
        }
        for Undo { row, previous } in self.undo.drain(savepoint.undo_len..).rev() {
            self.rows.restore(row, previous);
        }
        for row in self.changed.drain(savepoint.changed_len..) {
            self.rows.remove_if(row, |version| version.sequence >= savepoint.sequence);
        }

        for end in &self.indexed {
            end.set(end.get().min(savepoint.changed_len));
        }
        self.round_len = savepoint.round_len;
        self.writes = savepoint.writes;
    }

    /// Returns the last value of each row that the current round has changed, after the first
    /// `skip`.
    pub(crate) fn changed(
        &self,
        skip: usize,
    ) -> impl Iterator<Item = (KeyspaceId, &[u8], Option<&[u8]>)> {
        self.changed.range(self.round_start + skip..).map(|id| {
            let row = self.rows.get(*id).expect("the rows of the current round are kept");
            (row.keyspace, row.version.key(), row.version.value())
        })
    }

    /// Ends the current round, whose entry has this number.
    pub(crate) fn end_round(&mut self, number: u64) {
        assert!(self.savepoint_sequence.is_none(), "a request is never split between rounds");
        self.sequence += 1;
        self.round_sequence = self.sequence;
        self.round_len = 0;
        let row_count = self.changed.len() - self.round_start;
        self.round_start = self.changed.len();
        self.ended.push_back(EndedRound { number, next_sequence: self.sequence, row_count });
        self.dead_runs.get_mut().clear();
    }

    /// Drops the rows whose last change is in a round up to `installed`.
    pub(crate) fn forget(&mut self, installed: u64) {
        let count = self.ended.iter().take_while(|round| round.number <= installed).count();
        let row_count = self.ended.range(..count).map(|round| round.row_count).sum();
        let Some(EndedRound { next_sequence, .. }) = self.ended.drain(..count).next_back() else {
            return;
        };
        self.retain_ranges(|sequence| sequence >= next_sequence);

        let drops_early = canary!("redis/overlay-drops-row-early");
        for id in self.changed.drain(..row_count) {
            self.rows.remove_if(id, |version| version.sequence < next_sequence || drops_early);
        }
        self.round_start -= row_count;
        for end in &self.indexed {
            end.set(end.get().saturating_sub(row_count));
        }

        if self.changed.is_empty() {
            self.shrink();
        }
    }

    /// Frees the spare room that a large request has left.
    pub(crate) fn shrink(&mut self) {
        let count = KEPT_ROWS_MAX.max(2 * self.changed.len());
        self.changed.shrink_to(count);
        self.rows.shrink_to(count);
        self.undo.shrink_to(KEPT_ROWS_MAX);
    }

    fn split_dead_runs(&mut self, keyspace: KeyspaceId, key: &[u8]) {
        let runs = self.dead_runs.get_mut();
        let split: Vec<_> =
            runs.extract_if(.., |(own, run)| *own == keyspace && run.contains(key)).collect();
        for (_, run) in split {
            let cut = || Bound::Excluded(key.to_vec());
            push_run(runs, keyspace, Range { end: cut(), ..run.clone() });
            push_run(runs, keyspace, Range { start: cut(), ..run });
        }
    }

    /// Moves the leading bound of a scan past the dead runs that contain it.
    fn skip_dead_runs(&self, keyspace: KeyspaceId, mut range: Range) -> Range {
        for (_, run) in self.dead_runs.borrow().iter().filter(|(own, _)| *own == keyspace) {
            let (leading, near, far) = match range.direction {
                Direction::Forward => (&mut range.start, &run.start, &run.end),
                Direction::Backward => (&mut range.end, &run.end, &run.start),
            };
            let is_inside = leading == near || key_of(leading).is_some_and(|key| run.contains(key));
            match far {
                Bound::Excluded(key) if is_inside => *leading = Bound::Included(key.clone()),
                Bound::Included(key) if is_inside => *leading = Bound::Excluded(key.clone()),
                _ => {}
            }
        }
        range
    }

    /// Records that a scan of `run` found nothing before `first`, or nothing at all.
    fn add_dead_run(&self, keyspace: KeyspaceId, mut run: Range, first: Option<&[u8]>) {
        match (first, run.direction) {
            (Some(key), Direction::Forward) => run.end = Bound::Excluded(key.to_vec()),
            (Some(key), Direction::Backward) => run.start = Bound::Excluded(key.to_vec()),
            (None, _) => {}
        }
        let mut runs = self.dead_runs.borrow_mut();
        runs.retain(|(own, old)| {
            let is_extended = match run.direction {
                Direction::Forward => old.start == run.start,
                Direction::Backward => old.end == run.end,
            };
            *own != keyspace || !is_extended
        });
        push_run(&mut runs, keyspace, run);
    }
}

/// Returns the key in a bound of a range, if it has one.
pub(crate) fn key_of(bound: &Bound<Vec<u8>>) -> Option<&[u8]> {
    match bound {
        Bound::Included(key) | Bound::Excluded(key) => Some(key),
        Bound::Unbounded => None,
    }
}

/// Whether the bounds of a range leave no room for a key. A map refuses to scan some such ranges.
fn is_void(range: &Range) -> bool {
    let bounds = key_of(&range.start).zip(key_of(&range.end));
    bounds.is_some_and(|(start, end)| start > end || start == end && !range.contains(start))
}

fn push_run(runs: &mut Vec<(KeyspaceId, Range)>, keyspace: KeyspaceId, run: Range) {
    if !is_void(&run) {
        if runs.len() == DEAD_RUNS_MAX {
            runs.remove(0);
        }
        runs.push((keyspace, run));
    }
}

/// The state that a request reads and changes: the overlay on top of the committed rows.
pub struct Layered<'a> {
    pub(crate) overlay: &'a mut Overlay,
    pub(crate) base: &'a dyn Read,
}

impl Layered<'_> {
    /// Returns the committed rows in a range, apart from those in deleted ranges.
    fn committed(
        &self,
        keyspace: KeyspaceId,
        range: Range,
    ) -> Box<dyn Iterator<Item = Result<Pair>> + '_> {
        let rows = self.base.range(keyspace, range);
        if self.overlay.ranges.is_empty() {
            return rows;
        }
        Box::new(rows.filter(move |row| {
            !row.as_ref().is_ok_and(|(key, _)| self.overlay.hides(keyspace, key))
        }))
    }
}

impl Read for Layered<'_> {
    fn get(&self, keyspace: KeyspaceId, key: &[u8]) -> Result<Option<Value>> {
        self.overlay.get(keyspace, key).map_or_else(|| self.base.get(keyspace, key), Ok)
    }

    fn range<'a>(
        &'a self,
        keyspace: KeyspaceId,
        range: Range,
    ) -> Box<dyn Iterator<Item = Result<Pair>> + 'a> {
        let overlay = &*self.overlay;
        let direction = range.direction;
        let rest = overlay.skip_dead_runs(keyspace, range.clone());
        if is_void(&rest) {
            return Box::new(std::iter::empty());
        }
        let mut writes = overlay.range(keyspace, rest.clone()).peekable();
        if writes.peek().is_none() {
            return self.committed(keyspace, rest);
        }

        let writes = writes.map(|row| (row.key(), row.shared_value()));
        let on_dead_run = move |first: Option<&[u8]>| overlay.add_dead_run(keyspace, range, first);
        let base = self.committed(keyspace, rest);
        Box::new(strandline_engine::merge_pending(base, writes, direction, on_dead_run))
    }
}

#[cfg(test)]
mod tests {
    use strandline_disk::random::Random;

    use super::*;
    use crate::encoding::key::element_key;
    use crate::tests::fixture::Map;

    type Model = BTreeMap<Vec<u8>, Vec<u8>>;

    fn random_key(random: &mut Random) -> Vec<u8> {
        element_key(1, &[random.below(24) as u8])
    }

    fn random_range(random: &mut Random) -> Range {
        let mut bound = || match (random.below(3), random_key(random)) {
            (0, _) => Bound::Unbounded,
            (1, key) => Bound::Included(key),
            (_, key) => Bound::Excluded(key),
        };
        let (start, end) = (bound(), bound());
        let direction = [Direction::Forward, Direction::Backward][random.below(2) as usize];
        Range { start, end, direction }
    }

    #[test]
    fn reads_match_a_model_through_savepoints_rounds_and_installs() {
        let mut random = crate::tests::seeded_random();
        let (mut overlay, mut base, mut model) = (Overlay::default(), Map::default(), Model::new());
        let (mut savepoints, mut entries, mut number) = (Vec::new(), VecDeque::new(), 0);
        for step in 0..50_000_u32 {
            let key = random_key(&mut random);
            match random.below(21) {
                0..2 => {
                    let value = step.to_le_bytes().to_vec();
                    overlay.write(ELEMENTS, &key, Some([&value, &[]]));
                    model.insert(key, value);
                }
                2..8 => {
                    overlay.write(ELEMENTS, &key, None);
                    model.remove(&key);
                }
                8 if savepoints.len() < 3 => savepoints.push((overlay.savepoint(), model.clone())),
                9 => {
                    if let Some((point, _)) = savepoints.pop() {
                        overlay.release(point);
                    }
                }
                10 if !savepoints.is_empty() => {
                    let savepoint;
                    (savepoint, model) = savepoints.pop().unwrap();
                    overlay.rollback(savepoint);
                }
                11 if savepoints.is_empty() && random.below(4) == 0 => {
                    let owned = |(_, key, value): (_, &[u8], Option<&[u8]>)| {
                        (key.to_vec(), value.map(<[u8]>::to_vec))
                    };
                    let rows: Vec<_> = overlay.changed(0).map(owned).collect();
                    let values = rows.iter().filter(|(_, value)| value.is_some()).count();
                    let ranges = overlay.deleted_ranges();
                    let ranges: Vec<_> =
                        ranges.map(|(start, end)| Range::half_open(start, Some(end))).collect();
                    let keys_len = 9 * (rows.len() + 2 * ranges.len());
                    let overhead = ROW_OVERHEAD * (rows.len() + ranges.len());
                    assert_eq!(overlay.round_len(), keys_len + overhead + 4 * values);

                    number += 1;
                    entries.push_back((number, ranges, rows));
                    overlay.end_round(number);
                }
                12 if savepoints.is_empty() && random.below(4) == 0 && !entries.is_empty() => {
                    let (installed, ranges, rows) = entries.pop_front().unwrap();
                    for range in ranges {
                        base.delete_range(ELEMENTS, &range);
                    }
                    for (key, value) in &rows {
                        base.write(ELEMENTS, key, value.as_deref());
                    }
                    overlay.forget(installed);
                }
                13 if random.below(4) == 0 => {
                    let end = element_key(1, &[key[8] + 1 + random.below(8) as u8]);
                    overlay.delete_range(&key, &end);
                    model.retain(|other, _| !(&key..&end).contains(&other));
                }
                14 => {
                    let found = Layered { overlay: &mut overlay, base: &base }.get(ELEMENTS, &key);
                    assert_eq!(found.unwrap().as_deref(), model.get(&key).map(Vec::as_slice));
                }
                _ => {
                    let range = random_range(&mut random);
                    let mut expected: Vec<_> = model.clone().into_iter().collect();
                    expected.retain(|(key, _)| range.contains(key));
                    if range.direction == Direction::Backward {
                        expected.reverse();
                    }
                    let layered = Layered { overlay: &mut overlay, base: &base };
                    let found = layered.range(ELEMENTS, range).map(Result::unwrap);
                    let found: Vec<_> = found.map(|(key, value)| (key, value.to_vec())).collect();
                    assert_eq!(found, expected, "step {step}");
                }
            }
        }
    }
}
