//! Writes that are not in the engine yet, and reads that see them on top of a view.
//!
//! A transaction reads its own writes in this way. Commands and retried transactions also use an
//! overlay for the writes that are logged but not applied yet. A *view* is the engine's snapshot.
//!
//! The maps are persistent data structures, so an iterator takes its own copy of an overlay in
//! constant time.

use std::ops::Bound;
use std::sync::Arc;

use rpds::RedBlackTreeMapSync as Map;
use smallvec::SmallVec;
use strandline_engine as engine;
use strandline_engine::{Direction, KeyspaceId, Op, OpKind, Pair, Range, Read, ScanStep, View};

use super::merge::Merge;
use super::range::Bounds;
use crate::Value;

/// A short key is stored inline, so a lookup allocates nothing and follows no pointer to compare it.
pub(crate) type Key = (KeyspaceId, SmallVec<[u8; 40]>);

pub(crate) fn key_of(keyspace: KeyspaceId, key: &[u8]) -> Key {
    (keyspace, SmallVec::from_slice(key))
}

/// Ranges that neither overlap nor touch. Maps the start of each to its end.
#[derive(Clone, Default)]
pub(crate) struct RangeSet(Map<Key, Option<Vec<u8>>>);

impl RangeSet {
    /// Returns the last range that starts at or before `key`.
    fn preceding(&self, keyspace: KeyspaceId, key: &[u8]) -> Option<Bounds> {
        if self.0.is_empty() {
            return None;
        }
        let ((found, start), end) = self.0.range(..=key_of(keyspace, key)).next_back()?;
        (*found == keyspace).then(|| Bounds { start: start.to_vec(), end: end.clone() })
    }

    pub(crate) fn covering(&self, keyspace: KeyspaceId, key: &[u8]) -> Option<Bounds> {
        self.preceding(keyspace, key).filter(|range| range.contains(key))
    }

    /// Returns the first range that starts at or after `key`.
    fn following(&self, keyspace: KeyspaceId, key: &[u8]) -> Option<Bounds> {
        let ((found, start), end) = self.0.range(key_of(keyspace, key)..).next()?;
        (*found == keyspace).then(|| Bounds { start: start.to_vec(), end: end.clone() })
    }

    pub(crate) fn insert(&mut self, keyspace: KeyspaceId, mut new: Bounds) {
        if new.is_empty() {
            return;
        }
        let reaches =
            |range: &Bounds, key: &[u8]| range.end.as_deref().is_none_or(|end| key <= end);
        if let Some(before) = self.preceding(keyspace, &new.start)
            && reaches(&before, &new.start)
        {
            new.start = before.start;
        }

        loop {
            let next = self.0.range(key_of(keyspace, &new.start)..).next();
            let next =
                next.filter(|((found, start), _)| *found == keyspace && reaches(&new, start));
            let Some((start, end)) = next else { break };
            new.extend_to(end.as_deref());
            let start = start.clone();
            self.0.remove_mut(&start);
        }
        self.0.insert_mut((keyspace, new.start.into()), new.end);
    }
}

/// Puts and deletions on top of one view.
#[derive(Clone, Default)]
pub(crate) struct Overlay {
    /// These take precedence over the deletions.
    puts: Map<Key, Value>,
    deleted: RangeSet,
    /// The ranges that a scan can jump over: `deleted`, and the gaps between its ranges in which an
    /// earlier scan found no key. A transaction that reads and deletes the first key n times would
    /// otherwise step over about n² / 2 deleted keys.
    skipped: RangeSet,
}

impl Overlay {
    pub(crate) fn apply(&mut self, op: &Op<'_>) {
        let bounds = match op.kind {
            OpKind::Put(value) => {
                let value = Value::tail_of(value.into(), 0);
                return self.puts.insert_mut(key_of(op.keyspace, op.key), value);
            }
            OpKind::Delete => Bounds::of_key(op.key),
            OpKind::DeleteRange { end } => {
                Bounds { start: op.key.to_vec(), end: end.map(<[u8]>::to_vec) }
            }
        };

        // Reads prefer a put to a deletion, so the earlier puts in the range must go.
        while let Some((key, _)) = self.first_put(op.keyspace, &bounds, Direction::Forward) {
            self.puts.remove_mut(&(op.keyspace, key.into()));
        }
        self.skipped.insert(op.keyspace, bounds.clone());
        self.deleted.insert(op.keyspace, bounds);
    }

    /// Returns the new value of `key`, which is `None` after a deletion, if the key was written.
    pub(crate) fn get(&self, keyspace: KeyspaceId, key: &[u8]) -> Option<Option<Value>> {
        if !self.puts.is_empty()
            && let Some(value) = self.puts.get(&key_of(keyspace, key))
        {
            return Some(Some(value.clone()));
        }
        self.deleted.covering(keyspace, key).map(|_| None)
    }

    /// Returns whether a key within `bounds` was written.
    pub(crate) fn touches(&self, keyspace: KeyspaceId, bounds: &Bounds) -> bool {
        if self.is_empty() || bounds.is_empty() {
            return false;
        }
        let later = self.deleted.following(keyspace, &bounds.start);
        later.is_some_and(|later| bounds.ends_after(&later.start))
            || self.deleted.covering(keyspace, &bounds.start).is_some()
            || self.first_put(keyspace, bounds, Direction::Forward).is_some()
    }

    /// Notes that every key of the view within `bounds` is deleted.
    pub(crate) fn skip(&mut self, keyspace: KeyspaceId, bounds: Bounds) {
        self.skipped.insert(keyspace, bounds);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.puts.is_empty() && self.skipped.0.is_empty()
    }

    /// Returns the nearest range, from `key` on in `direction`, in which every key of the view is
    /// deleted.
    pub(super) fn next_hidden(
        &self,
        keyspace: KeyspaceId,
        key: &[u8],
        direction: Direction,
    ) -> Option<Bounds> {
        let ranges = Some(&self.skipped).filter(|ranges| !ranges.0.is_empty())?;
        if direction == Direction::Backward {
            return ranges.preceding(keyspace, key);
        }
        ranges.covering(keyspace, key).or_else(|| ranges.following(keyspace, key))
    }

    pub(super) fn first_put(
        &self,
        keyspace: KeyspaceId,
        bounds: &Bounds,
        from: Direction,
    ) -> Option<Pair> {
        if self.puts.is_empty() || bounds.is_empty() {
            return None;
        }
        // The engine never assigns the highest number to a keyspace.
        let next_keyspace = (KeyspaceId(keyspace.0 + 1), SmallVec::new());
        let end = bounds.end.as_deref().map_or(next_keyspace, |end| key_of(keyspace, end));
        let start = key_of(keyspace, &bounds.start);

        let mut puts = self.puts.range((Bound::Included(start), Bound::Excluded(end)));
        let first = if from == Direction::Forward { puts.next() } else { puts.next_back() };
        first.map(|((_, key), value)| (key.to_vec(), value.clone()))
    }
}

/// A view with an overlay on top.
#[derive(Clone)]
pub(crate) struct Layered {
    pub view: Arc<View>,
    pub overlay: Overlay,
}

impl Read for Layered {
    fn find_keyspace(&self, name: &str) -> Option<KeyspaceId> {
        self.view.keyspace(name)
    }

    fn has_keyspace(&self, keyspace: KeyspaceId) -> bool {
        self.view.has_keyspace(keyspace)
    }

    fn get(&self, keyspace: KeyspaceId, key: &[u8]) -> engine::Result<Option<Value>> {
        self.overlay.get(keyspace, key).map_or_else(|| self.view.get(keyspace, key), Ok)
    }

    fn range<'a>(
        &'a self,
        keyspace: KeyspaceId,
        range: Range,
    ) -> Box<dyn Iterator<Item = engine::Result<Pair>> + 'a> {
        let direction = range.direction;
        let mut merge = Merge::new(self.clone(), keyspace, Bounds::of_range(range));
        Box::new(std::iter::from_fn(move || match merge.step(direction, &mut { usize::MAX }) {
            Ok(ScanStep::Found) => Some(Ok((merge.key().to_vec(), merge.value().clone()))),
            end => end.err().map(Err),
        }))
    }
}

#[cfg(test)]
mod tests {
    use strandline_disk::SimulatedDisk;

    use super::*;

    #[test]
    fn the_deletions_of_a_queue_consumer_merge_into_one_range() {
        let options = engine::EngineOptions { background: false, ..Default::default() };
        let db =
            engine::Engine::open_on_disk(SimulatedDisk::new(1), "/db".as_ref(), options).unwrap();
        let keyspace = KeyspaceId::DEFAULT;
        for key in 0..50 {
            db.put(keyspace, &[key], b"").unwrap();
        }

        for direction in [Direction::Forward, Direction::Backward] {
            let mut source = Layered { view: Arc::new(db.view()), overlay: Overlay::default() };
            let mut batch = engine::Batch::new();
            for _ in 0..50 {
                let mut merge = Merge::new(source.clone(), keyspace, Bounds::default());
                assert_eq!(merge.step(direction, &mut { usize::MAX }).unwrap(), ScanStep::Found);
                let key = merge.key().to_vec();
                if let Some(gap) = merge.take_skipped() {
                    source.overlay.skip(keyspace, gap);
                }

                batch.clear();
                batch.delete(keyspace, &key).unwrap();
                for op in batch.ops() {
                    source.overlay.apply(&op);
                }
                assert_eq!(source.overlay.skipped.0.size(), 1);
            }
            assert!(source.range(keyspace, Range::all()).next().is_none());
        }
    }
}
