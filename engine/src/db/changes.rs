//! The writes of the entry that is being applied, layered over the state before it.

use std::cell::{Ref, RefCell};
use std::collections::BTreeMap;
use std::ops::Bound;

use crate::types::key::{FullRange, KEYSPACE_LEN, full_key, successor};
use crate::types::keyspace_entry;
use crate::types::pending::merge_pending;
use crate::types::range_tombstones::{RangeTombstone, RangeTombstones};
use crate::{Batch, Direction, Index, KeyspaceId, OpKind, Pair, Range, Read, Result, Value};

/// The maximum number of such runs that an entry remembers.
const DEAD_RUNS_MAX: usize = 64;

/// The writes of one entry. Reads see these writes on top of the state before the entry.
///
/// A write that fails changes nothing. To undo earlier writes as well, take a
/// [`savepoint`](Changes::savepoint) first:
///
/// ```
/// use strandline_engine::{Changes, KeyspaceId, Result};
///
/// /// Writes all keys or none, and returns whether they fit.
/// fn put_all(changes: &mut Changes<'_>, keys: &[&[u8]], value: &[u8]) -> Result<bool> {
///     let start = changes.savepoint();
///     match keys.iter().try_for_each(|key| changes.put(KeyspaceId::DEFAULT, key, value)) {
///         Err(error) if error.is_over_limit() => {
///             changes.rollback(start);
///             Ok(false)
///         }
///         result => result.map(|()| true),
///     }
/// }
/// ```
pub struct Changes<'a> {
    /// The state before the entry.
    base: &'a dyn Read,
    /// The entry's writes, in order.
    batch: &'a mut Batch,
    /// The end of the operations that the batch held before this entry.
    start: Savepoint,
    /// Built on demand, because most entries read nothing after they have written.
    overlay: RefCell<Overlay>,
    /// Ranges without a visible key, oldest first. Without them, an entry that repeatedly pops the
    /// first key of a range would step over all its earlier deletions each time.
    dead_runs: RefCell<Vec<FullRange>>,
    /// The argument of [`change_keyspaces`](Changes::change_keyspaces).
    keyspace_command: Option<Vec<u8>>,
}

/// A point in an entry's writes that [`Changes::rollback`] can return to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Savepoint {
    /// The number of operations in the batch.
    count: usize,
    /// Their encoded length.
    len: usize,
}

/// A new value, or `None` for a deletion.
type Write = Option<Value>;

/// A sorted index of a prefix of the batch.
#[derive(Default)]
struct Overlay {
    /// The last write to each full key, unless a range deletion followed it.
    writes: BTreeMap<Vec<u8>, Write>,
    /// The deleted ranges. They hide the whole state before the entry, so they need no real index.
    deleted: RangeTombstones,
    /// For each indexed operation, the write that it replaced in `writes`.
    undo: Vec<Option<Write>>,
    /// The number of encoded bytes that are indexed.
    indexed_len: usize,
}

impl Overlay {
    fn delete_range(&mut self, range: FullRange) {
        while let Some((key, _)) = self.writes.range::<Vec<u8>, _>(&range.start..&range.end).next()
        {
            let key = key.clone();
            self.writes.remove(&key);
        }
        self.deleted.set(RangeTombstone { range, index: Index(u64::MAX) });
    }
}

impl<'a> Changes<'a> {
    /// Starts with no writes on top of `base`. Writes are appended to `batch`.
    pub fn new(base: &'a dyn Read, batch: &'a mut Batch) -> Self {
        let start = Savepoint { count: batch.len(), len: batch.encoded().len() };
        let overlay = RefCell::new(Overlay { indexed_len: start.len, ..Overlay::default() });
        Self { base, batch, start, overlay, dead_runs: RefCell::default(), keyspace_command: None }
    }

    /// Sets `key` to `value`.
    ///
    /// # Errors
    ///
    /// The same as [`Batch::put`]. See [`Error::is_over_limit`](crate::Error::is_over_limit).
    pub fn put(&mut self, keyspace: KeyspaceId, key: &[u8], value: &[u8]) -> Result<()> {
        self.batch.put(keyspace, key, value)
    }

    /// Sets `key` to the concatenation of two slices.
    ///
    /// # Errors
    ///
    /// The same as [`put`](Changes::put).
    pub fn put_parts(&mut self, keyspace: KeyspaceId, key: &[u8], value: [&[u8]; 2]) -> Result<()> {
        self.batch.put_parts(keyspace, key, value)
    }

    /// Deletes `key`.
    ///
    /// # Errors
    ///
    /// The same as [`put`](Changes::put).
    pub fn delete(&mut self, keyspace: KeyspaceId, key: &[u8]) -> Result<()> {
        self.batch.delete(keyspace, key)
    }

    /// Deletes the keys in `range`, at a cost that does not depend on their number.
    ///
    /// # Errors
    ///
    /// The same as [`Batch::delete_range`].
    pub fn delete_range(&mut self, keyspace: KeyspaceId, range: &Range) -> Result<()> {
        self.batch.delete_range(keyspace, range)
    }

    /// Adds all operations of an encoded batch, or none of them.
    ///
    /// # Errors
    ///
    /// If the bytes are not a valid batch, or the entry's writes would exceed their limit.
    pub fn put_batch(&mut self, encoded: &[u8]) -> Result<()> {
        let start = self.savepoint();
        let added = Batch::decode(encoded).try_for_each(|op| self.batch.push(op?));
        added.inspect_err(|_| self.rollback(start))
    }

    /// Creates or drops a keyspace, given the command of a `KEYSPACE` entry. This is only for
    /// [`StateMachine::apply`](crate::StateMachine::apply).
    ///
    /// The change takes effect together with the entry's writes, which must not delete a range. The
    /// entry's own reads do not see it, and a rollback does not undo it.
    ///
    /// # Errors
    ///
    /// [`Error::Malformed`](crate::Error::Malformed) if the command is invalid.
    ///
    /// # Panics
    ///
    /// On a second call for one entry.
    pub fn change_keyspaces(&mut self, command: &[u8]) -> Result<()> {
        assert!(self.keyspace_command.is_none(), "an entry changes at most one keyspace");
        keyspace_entry::check(command)?;
        self.keyspace_command = Some(command.to_vec());
        Ok(())
    }

    pub(crate) fn into_keyspace_command(self) -> Option<Vec<u8>> {
        self.keyspace_command
    }

    /// Returns the number of operations so far. A key that was written twice counts twice.
    pub fn written_rows(&self) -> usize {
        self.batch.len() - self.start.count
    }

    /// Returns the encoded length of the writes so far: their keys and values plus 13 bytes each.
    /// Writes fail when this would exceed [`BATCH_LEN_MAX`](crate::BATCH_LEN_MAX).
    pub fn written_bytes(&self) -> usize {
        self.batch.encoded().len() - self.start.len
    }

    /// Marks the current point in the entry's writes. Savepoints cost nothing and can be nested.
    pub fn savepoint(&self) -> Savepoint {
        Savepoint { count: self.batch.len(), len: self.batch.encoded().len() }
    }

    /// Discards the writes made since `savepoint`, in time proportional to their number. If they
    /// include a range deletion, the next read indexes the entry's writes again. The savepoint
    /// stays valid, and later ones become invalid.
    ///
    /// # Panics
    ///
    /// If `savepoint` is invalid or belongs to another entry, as far as that can be detected.
    pub fn rollback(&mut self, savepoint: Savepoint) {
        const INVALID: &str = "the savepoint is still valid";
        let discarded = self.batch.encoded().get(savepoint.len..).expect(INVALID);
        let discarded: Vec<_> = Batch::decode(discarded).map(|op| op.expect(INVALID)).collect();
        assert_eq!(savepoint.count + discarded.len(), self.batch.len(), "{INVALID}");
        let kept = savepoint.count.checked_sub(self.start.count).expect(INVALID);

        let overlay = self.overlay.get_mut();
        let mut indexed = discarded.iter().take(overlay.undo.len().saturating_sub(kept));
        if indexed.any(|op| matches!(op.kind, OpKind::DeleteRange { .. })) {
            *overlay = Overlay { indexed_len: self.start.len, ..Overlay::default() };
            self.dead_runs.get_mut().clear();
        } else if overlay.undo.len() > kept {
            for (op, replaced) in discarded.iter().zip(overlay.undo.drain(kept..)).rev() {
                let key = full_key(op.keyspace, op.key);
                match replaced {
                    Some(write) => overlay.writes.insert(key, write),
                    None => overlay.writes.remove(&key),
                };
            }
            overlay.indexed_len = savepoint.len;
            self.dead_runs.get_mut().clear();
        }
        self.batch.truncate(savepoint.count, savepoint.len);
    }

    /// Returns the overlay, after indexing the writes made since the last read.
    fn overlay(&self) -> Ref<'_, Overlay> {
        let encoded = self.batch.encoded();
        // Writing needs `&mut self`, so no iterator borrows the overlay while it is out of date.
        if self.overlay.borrow().indexed_len < encoded.len() {
            let overlay = &mut *self.overlay.borrow_mut();
            for op in Batch::decode(&encoded[overlay.indexed_len..]) {
                let op = op.expect("a batch decodes its own operations");
                let write = match op.kind {
                    OpKind::Put(value) => Some(Value::from(value.to_vec())),
                    OpKind::Delete => None,
                    OpKind::DeleteRange { .. } => {
                        op.deleted_range()
                            .into_iter()
                            .for_each(|range| overlay.delete_range(range));
                        overlay.undo.push(None);
                        continue;
                    }
                };
                let key = full_key(op.keyspace, op.key);
                if write.is_some() {
                    self.split_dead_runs(&key);
                }
                overlay.undo.push(overlay.writes.insert(key, write));
            }
            overlay.indexed_len = encoded.len();
        }
        self.overlay.borrow()
    }

    /// Removes a key that was put from the dead runs.
    fn split_dead_runs(&self, key: &[u8]) {
        let mut runs = self.dead_runs.borrow_mut();
        for run in runs
            .extract_if(.., |run| (&run.start[..]..&run.end[..]).contains(&key))
            .collect::<Vec<_>>()
        {
            push_run(&mut runs, FullRange { start: run.start, end: key.to_vec() });
            push_run(&mut runs, FullRange { start: successor(key), end: run.end });
        }
    }

    /// Narrows `range` by the dead run at its leading bound. Returns `None` if nothing is left.
    fn skip_dead_run(&self, full: &FullRange, mut range: Range) -> Option<Range> {
        let runs = self.dead_runs.borrow();
        if range.direction == Direction::Forward {
            let leading = runs.iter().filter(|run| run.start <= full.start && full.start < run.end);
            if let Some(end) = leading.map(|run| &run.end).max() {
                range.start =
                    (*end < full.end).then(|| Bound::Included(end[KEYSPACE_LEN..].to_vec()))?;
            }
        } else {
            let leading = runs.iter().filter(|run| run.start < full.end && full.end <= run.end);
            if let Some(start) = leading.map(|run| &run.start).min() {
                range.end = (*start > full.start)
                    .then(|| Bound::Excluded(start[KEYSPACE_LEN..].to_vec()))?;
            }
        }
        Some(range)
    }

    /// Records that a scan of `run` found nothing before the full key `first`, or nothing at all.
    fn add_dead_run(&self, mut run: FullRange, first: Option<Vec<u8>>, direction: Direction) {
        match (first, direction) {
            (Some(key), Direction::Forward) => run.end = key,
            (Some(key), Direction::Backward) => run.start = successor(&key),
            (None, _) => {}
        }
        let mut runs = self.dead_runs.borrow_mut();
        runs.retain(|old| old.start < run.start || old.end > run.end);
        push_run(&mut runs, run);
    }

    /// Iterates over the pairs of the earlier state in `range` that no range deletion covers.
    fn base_pairs(
        &self,
        keyspace: KeyspaceId,
        mut range: Range,
    ) -> impl Iterator<Item = Result<Pair>> + use<'_, 'a> {
        let overlay = self.overlay();
        let full = FullRange::new(keyspace, &range);
        let mut pairs = self.base.range(keyspace, range.clone());

        std::iter::from_fn(move || {
            loop {
                let pair = pairs.next()?;
                let deleted = match &pair {
                    Ok(_) if overlay.deleted.is_empty() => None,
                    Ok((key, _)) => overlay.deleted.covering(&full_key(keyspace, key)),
                    Err(_) => None,
                };
                let Some(RangeTombstone { range: deleted, .. }) = deleted else {
                    return Some(pair);
                };

                // Start again behind the deleted range, which may hold any number of keys.
                match range.direction {
                    Direction::Forward if deleted.end < full.end => {
                        range.start = Bound::Included(deleted.end[KEYSPACE_LEN..].to_vec());
                    }
                    Direction::Backward if deleted.start > full.start => {
                        range.end = Bound::Excluded(deleted.start[KEYSPACE_LEN..].to_vec());
                    }
                    _ => return None,
                }
                pairs = self.base.range(keyspace, range.clone());
            }
        })
        .fuse()
    }

    /// Iterates over the entry's own writes in `range`, with one seek per step.
    fn writes_in(
        &self,
        keyspace: KeyspaceId,
        range: &Range,
    ) -> impl Iterator<Item = (Vec<u8>, Write)> + use<'_, 'a> {
        let mut rest = FullRange::new(keyspace, range);
        let direction = range.direction;
        let overlay = self.overlay();
        std::iter::from_fn(move || {
            if rest.start >= rest.end {
                return None;
            }
            let bounds = (Bound::Included(&rest.start[..]), Bound::Excluded(&rest.end[..]));
            let mut writes = overlay.writes.range::<[u8], _>(bounds);
            let (key, write) = match direction {
                Direction::Forward => writes.next()?,
                Direction::Backward => writes.next_back()?,
            };
            rest.advance_past(key, direction);
            Some((key[KEYSPACE_LEN..].to_vec(), write.clone()))
        })
    }
}

fn push_run(runs: &mut Vec<FullRange>, run: FullRange) {
    if run.start < run.end {
        if runs.len() == DEAD_RUNS_MAX {
            runs.remove(0);
        }
        runs.push(run);
    }
}

impl Read for Changes<'_> {
    fn find_keyspace(&self, name: &str) -> Option<KeyspaceId> {
        self.base.find_keyspace(name)
    }

    fn has_keyspace(&self, keyspace: KeyspaceId) -> bool {
        self.base.has_keyspace(keyspace)
    }

    fn get(&self, keyspace: KeyspaceId, key: &[u8]) -> Result<Option<Value>> {
        if self.written_rows() > 0 {
            let overlay = self.overlay();
            let key = full_key(keyspace, key);
            if let Some(write) = overlay.writes.get(&key) {
                return Ok(write.clone());
            }
            if overlay.deleted.covering(&key).is_some() {
                return Ok(None);
            }
        }
        self.base.get(keyspace, key)
    }

    fn range<'a>(
        &'a self,
        keyspace: KeyspaceId,
        range: Range,
    ) -> Box<dyn Iterator<Item = Result<Pair>> + 'a> {
        if self.written_rows() == 0 {
            return self.base.range(keyspace, range);
        }

        // Indexing the latest puts also removes them from the dead runs.
        drop(self.overlay());
        let full = FullRange::new(keyspace, &range);
        let direction = range.direction;
        let Some(range) = self.skip_dead_run(&full, range) else {
            return Box::new(std::iter::empty());
        };

        let writes = self.writes_in(keyspace, &range);
        Box::new(merge_pending(self.base_pairs(keyspace, range), writes, direction, move |first| {
            self.add_dead_run(full, first.map(|key| full_key(keyspace, key)), direction);
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Pairs(Vec<(&'static [u8], &'static [u8])>);

    impl Read for Pairs {
        fn get(&self, _: KeyspaceId, key: &[u8]) -> Result<Option<Value>> {
            let found = self.0.iter().find(|(own, _)| *own == key);
            Ok(found.map(|(_, value)| Value::from(value.to_vec())))
        }
        fn range<'a>(
            &'a self,
            _: KeyspaceId,
            range: Range,
        ) -> Box<dyn Iterator<Item = Result<Pair>> + 'a> {
            let mut pairs: Vec<_> = self.0.iter().filter(|(key, _)| range.contains(key)).collect();
            if range.direction == Direction::Backward {
                pairs.reverse();
            }
            Box::new(
                pairs
                    .into_iter()
                    .map(|(key, value)| Ok((key.to_vec(), Value::from(value.to_vec())))),
            )
        }
    }

    #[test]
    fn an_entry_reads_its_own_writes_both_ways() {
        let base = Pairs(vec![(b"a", b"1"), (b"c", b"3"), (b"e", b"5")]);
        let mut batch = Batch::new();
        let mut changes = Changes::new(&base, &mut batch);
        changes.delete(KeyspaceId::DEFAULT, b"c").unwrap();
        changes.put(KeyspaceId::DEFAULT, b"d", b"4").unwrap();
        changes.put(KeyspaceId::DEFAULT, b"e", b"6").unwrap();
        let keys = |range: Range| -> Vec<(Vec<u8>, Vec<u8>)> {
            changes
                .range(KeyspaceId::DEFAULT, range)
                .map(|pair| pair.map(|(key, value)| (key, value.to_vec())).unwrap())
                .collect()
        };
        let expected = vec![
            (b"a".to_vec(), b"1".to_vec()),
            (b"d".to_vec(), b"4".to_vec()),
            (b"e".to_vec(), b"6".to_vec()),
        ];
        assert_eq!(keys(Range::all()), expected);
        let backward: Vec<_> = expected.into_iter().rev().collect();
        assert_eq!(keys(Range::all().backward()), backward);
        assert!(changes.get(KeyspaceId::DEFAULT, b"c").unwrap().is_none());
    }

    #[test]
    fn nested_rollbacks_and_ranges_match_a_sorted_map() {
        let base = Pairs(vec![(b"a", b"1"), (b"c", b"3"), (b"e", b"5")]);
        let keyspace = KeyspaceId::DEFAULT;
        for seed in 0..500 {
            let mut random = strandline_disk::simulated::Random::new(seed);
            let mut batch = Batch::new();
            let mut changes = Changes::new(&base, &mut batch);
            let mut model: BTreeMap<_, _> =
                base.0.iter().map(|(key, value)| (key.to_vec(), value.to_vec())).collect();
            let mut savepoints = vec![(changes.savepoint(), model.clone())];
            for step in 0..200_u8 {
                let [key, other] = [(); 2].map(|()| vec![b"abcdefg"[random.index(7)]]);
                match random.below(9) {
                    8 => {
                        let range = Range::half_open(&key, random.chance(800).then_some(&other));
                        changes.delete_range(keyspace, &range).unwrap();
                        model.retain(|key, _| !range.contains(key));
                    }
                    0 => {
                        changes.put(keyspace, &key, &[step]).unwrap();
                        model.insert(key, vec![step]);
                    }
                    1..4 => {
                        changes.delete(keyspace, &key).unwrap();
                        model.remove(&key);
                    }
                    4 => savepoints.push((changes.savepoint(), model.clone())),
                    5 => {
                        savepoints.truncate(1 + random.index(savepoints.len()));
                        let (savepoint, saved) = savepoints.last().unwrap();
                        changes.rollback(*savepoint);
                        model.clone_from(saved);
                    }
                    _ => {
                        let value = changes.get(keyspace, &key).unwrap();
                        assert_eq!(value.as_deref(), model.get(&key).map(Vec::as_slice));
                        let mut bound = |key| match random.below(3) {
                            0 => Bound::Unbounded,
                            1 => Bound::Included(key),
                            _ => Bound::Excluded(key),
                        };
                        let range = Range { start: bound(key), end: bound(other), ..Range::all() };
                        let read = |range| {
                            let pairs = changes.range(keyspace, range).map(Result::unwrap);
                            pairs.map(|(key, value)| (key, value.to_vec())).collect::<Vec<_>>()
                        };
                        let mut expected: Vec<_> = model.clone().into_iter().collect();
                        expected.retain(|(key, _)| range.contains(key));
                        assert_eq!(read(range.clone()), expected, "seed {seed}");
                        expected.reverse();
                        assert_eq!(read(range.backward()), expected, "seed {seed}");
                    }
                }
            }
            changes.rollback(savepoints[0].0);
            assert_eq!(batch, Batch::new(), "seed {seed}");
        }
    }

    /// A state that counts the pairs that scans take from it.
    struct Counting(BTreeMap<Vec<u8>, Value>, std::cell::Cell<usize>);

    impl Read for Counting {
        fn get(&self, _: KeyspaceId, key: &[u8]) -> Result<Option<Value>> {
            Ok(self.0.get(key).cloned())
        }

        fn range<'a>(
            &'a self,
            _: KeyspaceId,
            range: Range,
        ) -> Box<dyn Iterator<Item = Result<Pair>> + 'a> {
            let mut pairs = self.0.range((range.start, range.end));
            Box::new(std::iter::from_fn(move || {
                self.1.set(self.1.get() + 1);
                let is_forward = range.direction == Direction::Forward;
                let (key, value) = if is_forward { pairs.next() } else { pairs.next_back() }?;
                Some(Ok((key.clone(), value.clone())))
            }))
        }
    }

    #[test]
    fn popping_many_keys_in_one_entry_takes_linear_work() {
        for range in [Range::all(), Range::all().backward()] {
            let pairs = (0..1000).map(|at| (format!("{at:04}").into_bytes(), Vec::new().into()));
            let (base, mut batch) = (Counting(pairs.collect(), 0.into()), Batch::new());
            let mut changes = Changes::new(&base, &mut batch);
            for _ in 0..1000 {
                let first = changes.range(KeyspaceId::DEFAULT, range.clone()).next();
                changes.delete(KeyspaceId::DEFAULT, &first.unwrap().unwrap().0).unwrap();
            }
            assert!(changes.range(KeyspaceId::DEFAULT, range).next().is_none());
            assert!(base.1.get() < 10_000, "{} pairs were read", base.1.get());
        }
    }

    #[test]
    fn a_scan_seeks_past_a_range_that_the_entry_deleted() {
        let pairs = (0..1000).map(|at| (format!("{at:04}").into_bytes(), Vec::new().into()));
        let (base, mut batch) = (Counting(pairs.collect(), 0.into()), Batch::new());
        let mut changes = Changes::new(&base, &mut batch);
        changes
            .delete_range(KeyspaceId::DEFAULT, &Range::half_open(b"0001", Some(b"0999")))
            .unwrap();

        for range in [Range::all(), Range::all().backward()] {
            assert_eq!(changes.range(KeyspaceId::DEFAULT, range).count(), 2);
        }
        assert!(base.1.get() < 10, "{} pairs were read", base.1.get());
    }

    #[test]
    fn an_entry_over_its_limit_can_roll_back_and_continue() {
        let (base, mut batch) = (Pairs(Vec::new()), Batch::new());
        let mut changes = Changes::new(&base, &mut batch);
        changes.put(KeyspaceId::DEFAULT, b"kept", b"1").unwrap();
        let savepoint = changes.savepoint();
        let large = vec![0; crate::VALUE_LEN_MAX];
        for _ in 1..crate::BATCH_LEN_MAX / large.len() {
            changes.put(KeyspaceId::DEFAULT, b"a", &large).unwrap();
        }
        assert!(changes.put(KeyspaceId::DEFAULT, b"b", &large).unwrap_err().is_over_limit());
        changes.rollback(savepoint);
        assert_eq!((changes.written_rows(), changes.written_bytes()), (1, 13 + 5));
        changes.put(KeyspaceId::DEFAULT, b"b", &large).unwrap();
    }
}
