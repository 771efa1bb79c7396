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
use strandline_engine as engine;
use strandline_engine::{Direction, KeyspaceId, Op, OpKind, Pair, Range, Read, Scan, View};

use super::range::Bounds;
use crate::Value;

type Key = (KeyspaceId, Vec<u8>);

/// Ranges that neither overlap nor touch. Maps the start of each to its end.
#[derive(Clone, Default)]
struct RangeSet(Map<Key, Option<Vec<u8>>>);

impl RangeSet {
    /// Returns the last range that starts at or before `key`.
    fn preceding(&self, keyspace: KeyspaceId, key: &[u8]) -> Option<Bounds> {
        if self.0.is_empty() {
            return None;
        }
        let ((found, start), end) = self.0.range(..=(keyspace, key.to_vec())).next_back()?;
        (*found == keyspace).then(|| Bounds { start: start.clone(), end: end.clone() })
    }

    fn covering(&self, keyspace: KeyspaceId, key: &[u8]) -> Option<Bounds> {
        self.preceding(keyspace, key).filter(|range| range.contains(key))
    }

    fn insert(&mut self, keyspace: KeyspaceId, mut new: Bounds) {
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
            let next = self.0.range((keyspace, new.start.clone())..).next();
            let next =
                next.filter(|((found, start), _)| *found == keyspace && reaches(&new, start));
            let Some((start, end)) = next else { break };
            new.extend_to(end.as_deref());
            let start = start.clone();
            self.0.remove_mut(&start);
        }
        self.0.insert_mut((keyspace, new.start), new.end);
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
                return self.puts.insert_mut((op.keyspace, op.key.to_vec()), value.to_vec().into());
            }
            OpKind::Delete => Bounds::of_key(op.key),
            OpKind::DeleteRange { end } => {
                Bounds { start: op.key.to_vec(), end: end.map(<[u8]>::to_vec) }
            }
        };

        // Reads prefer a put to a deletion, so the earlier puts in the range must go.
        while let Some((key, _)) = self.first_put(op.keyspace, &bounds, Direction::Forward) {
            self.puts.remove_mut(&(op.keyspace, key));
        }
        self.skipped.insert(op.keyspace, bounds.clone());
        self.deleted.insert(op.keyspace, bounds);
    }

    /// Returns the new value of `key`, which is `None` after a deletion, if the key was written.
    pub(crate) fn get(&self, keyspace: KeyspaceId, key: &[u8]) -> Option<Option<Value>> {
        if !self.puts.is_empty()
            && let Some(value) = self.puts.get(&(keyspace, key.to_vec()))
        {
            return Some(Some(value.clone()));
        }
        self.deleted.covering(keyspace, key).map(|_| None)
    }

    /// Returns whether a key within `bounds` was written.
    #[cfg(feature = "replicated")]
    pub(crate) fn touches(&self, keyspace: KeyspaceId, bounds: &Bounds) -> bool {
        let later = self.deleted.0.range((keyspace, bounds.start.clone())..).next();
        later.is_some_and(|((found, start), _)| *found == keyspace && bounds.ends_after(start))
            || self.deleted.covering(keyspace, &bounds.start).is_some()
            || self.first_put(keyspace, bounds, Direction::Forward).is_some()
    }

    /// Notes that every key of the view within `bounds` is deleted.
    pub(crate) fn skip(&mut self, keyspace: KeyspaceId, bounds: Bounds) {
        self.skipped.insert(keyspace, bounds);
    }

    fn first_put(&self, keyspace: KeyspaceId, bounds: &Bounds, from: Direction) -> Option<Pair> {
        if self.puts.is_empty() || bounds.is_empty() {
            return None;
        }
        // The engine never assigns the highest number to a keyspace.
        let next_keyspace = (KeyspaceId(keyspace.0 + 1), Vec::new());
        let end = bounds.end.clone().map_or(next_keyspace, |end| (keyspace, end));
        let start = (keyspace, bounds.start.clone());

        let mut puts = self.puts.range((Bound::Included(start), Bound::Excluded(end)));
        let first = if from == Direction::Forward { puts.next() } else { puts.next_back() };
        first.map(|((_, key), value)| (key.clone(), value.clone()))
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
        let mut merge = Merge::new(self.clone(), keyspace, Bounds::between(range.start, range.end));
        let rows = std::iter::from_fn(move || merge.step(range.direction).transpose());
        Box::new(rows.map(|row| row.map(|(key, content)| (key, content.into_value()))))
    }
}

/// The part of a value that a [`Merge`] has read.
pub(crate) enum Content {
    Value(Value),
    /// Only after [`Merge::skip_values`].
    Len(usize),
}

impl Content {
    pub(crate) fn len(&self) -> usize {
        match self {
            Content::Value(value) => value.len(),
            Content::Len(len) => *len,
        }
    }

    pub(crate) fn into_value(self) -> Value {
        match self {
            Content::Value(value) => value,
            Content::Len(_) => unreachable!("a scan that skips values is not asked for them"),
        }
    }
}

pub(crate) type Row = (Vec<u8>, Content);

/// Takes the pairs in a range of a [`Layered`] from both ends.
///
/// Each end has its own scan of the view, which is created on first use. The bounds shrink past
/// every key that either end takes, so the two ends stop where they meet.
pub(crate) struct Merge {
    source: Layered,
    keyspace: KeyspaceId,
    /// The keys that neither end has passed.
    remaining: Bounds,
    front: End,
    back: End,
    /// A range in which the last step found only deleted keys.
    skipped: Option<Bounds>,
    reads_values: bool,
}

#[derive(Default)]
struct End {
    scan: Option<Scan>,
    /// The next pair of the view that is not deleted, once it has been looked for.
    next: Option<Option<Row>>,
}

impl Merge {
    pub(crate) fn new(source: Layered, keyspace: KeyspaceId, remaining: Bounds) -> Self {
        let (front, back) = Default::default();
        Self { source, keyspace, remaining, front, back, skipped: None, reads_values: true }
    }

    /// Starts again on other keys of the same source.
    pub(crate) fn restart(&mut self, remaining: Bounds) {
        self.remaining = remaining;
        self.front = End::default();
        self.back = End::default();
    }

    /// Lets later steps return lengths, which needs no value file.
    pub(crate) fn skip_values(&mut self) {
        self.reads_values = false;
    }

    pub(crate) fn remaining(&self) -> &Bounds {
        &self.remaining
    }

    /// Returns a range in which the last step found only deleted keys, for `Overlay::skip`.
    pub(crate) fn take_skipped(&mut self) -> Option<Bounds> {
        self.skipped.take()
    }

    pub(crate) fn view(&self) -> &Arc<View> {
        &self.source.view
    }

    /// Returns whether the next step would read the view, unless a pair is
    /// [supplied](Self::supply).
    pub(crate) fn lacks_stored(&mut self, direction: Direction) -> bool {
        !self.remaining.is_empty() && self.end(direction).next.is_none()
    }

    /// Returns a range around `key` in which the overlay has deleted every key of the view.
    pub(crate) fn hiding(&self, key: &[u8]) -> Option<Bounds> {
        self.source.overlay.skipped.covering(self.keyspace, key)
    }

    /// Takes the next pair of the view that is not [hidden](Self::hiding), from a caller that reads
    /// the view itself. `has_skipped` says whether hidden ones came before it.
    pub(crate) fn supply(&mut self, direction: Direction, found: Option<Row>, has_skipped: bool) {
        if has_skipped {
            self.note_skipped(direction, found.as_ref());
        }
        self.end(direction).next = Some(found);
    }

    /// Notes that the view has only deleted keys before `found`.
    fn note_skipped(&mut self, direction: Direction, found: Option<&Row>) {
        let passed = self.skipped.insert(self.remaining.clone());
        match found {
            Some((key, _)) if direction == Direction::Forward => passed.end = Some(key.clone()),
            Some((key, _)) => passed.start = [key, &[0][..]].concat(),
            None => {}
        }
    }

    fn end(&mut self, direction: Direction) -> &mut End {
        if direction == Direction::Forward { &mut self.front } else { &mut self.back }
    }

    pub(crate) fn step(&mut self, direction: Direction) -> engine::Result<Option<Row>> {
        if self.remaining.is_empty() {
            return Ok(None);
        }
        let stored = match self.end(direction).next.take() {
            Some(stored) => stored,
            None => self.next_stored(direction)?,
        };

        // The other end may have taken this pair since it was read ahead.
        let stored = stored.filter(|(key, _)| self.remaining.contains(key));

        let is_forward = direction == Direction::Forward;
        let own = self.source.overlay.first_put(self.keyspace, &self.remaining, direction);

        // Take whichever key comes first in this direction. On a tie, the overlay's put wins. A
        // stored pair that comes later is kept for the next step.
        let next = match own.map(|(key, value)| (key, Content::Value(value))) {
            None => stored,
            Some(own) => match stored {
                Some(stored) if stored.0 == own.0 => Some(own),
                Some(stored) if (stored.0 < own.0) == is_forward => Some(stored),
                later => {
                    self.end(direction).next = Some(later);
                    Some(own)
                }
            },
        };

        // Shrink the range past the key. Appending a zero byte gives the next higher key.
        match &next {
            Some((key, _)) if is_forward => {
                self.remaining.start.clone_from(key);
                self.remaining.start.push(0);
            }
            Some((key, _)) => self.remaining.end.get_or_insert_default().clone_from(key),
            None => {}
        }
        Ok(next)
    }

    /// Returns the next pair of the view that the overlay has not deleted.
    fn next_stored(&mut self, direction: Direction) -> engine::Result<Option<Row>> {
        let Self { source, keyspace, remaining, front, back, reads_values, .. } = self;
        let is_forward = direction == Direction::Forward;
        let start = |bounds: &Bounds| {
            source.view.scan(*keyspace, &Range { direction, ..bounds.to_range() })
        };
        let end = if is_forward { front } else { back };
        let scan = end.scan.get_or_insert_with(|| start(remaining));

        let mut hidden_by: Option<Bounds> = None;
        let found = loop {
            let pair = if *reads_values {
                scan.next().transpose()?.map(|(key, value)| (key, Content::Value(value)))
            } else {
                scan.next_len().transpose()?.map(|(key, len)| (key, Content::Len(len)))
            };
            let pair = pair.filter(|(key, _)| remaining.contains(key));
            let Some((key, _)) = &pair else { break None };
            let Some(range) = source.overlay.skipped.covering(*keyspace, key) else { break pair };

            // A new scan costs more than a step, so only a range with several keys is jumped over.
            if hidden_by.as_ref().is_some_and(|previous| previous.start == range.start) {
                let rest = match (is_forward, &range.end) {
                    (true, None) => break None,
                    (true, Some(end)) => Bounds { start: end.clone(), ..remaining.clone() },
                    (false, _) => Bounds { end: Some(range.start.clone()), ..remaining.clone() },
                };
                if rest.is_empty() {
                    break None;
                }
                *scan = start(&rest);
            }
            hidden_by = Some(range);
        };

        if hidden_by.is_some() {
            self.note_skipped(direction, found.as_ref());
        }
        Ok(found)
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
                let (key, _) = merge.step(direction).unwrap().unwrap();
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
