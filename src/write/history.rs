//! The keys of recent writes, against which transactions are validated.
//!
//! The history has every write after the snapshot of the oldest open transaction. It also has every
//! write that is appended but not applied, because a transaction that starts now cannot see those.
//! It lives only in memory: a transaction does not survive a restart, and the WAL holds only writes
//! that passed validation.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use strandline_engine::{self as engine, Index, KeyspaceId, Op, OpKind, Range};

use crate::read::range::Bounds;

/// The memory for the history, in bytes. Beyond it the oldest writes are forgotten, and the
/// transactions that needed them conflict.
const SIZE_MAX: usize = 32 << 20;

/// The memory charged for a write besides its keys.
const WRITE_OVERHEAD: usize = 128;

/// The keys and ranges that one commit changes, stored compactly as a batch of deletions.
pub(super) struct Footprint(engine::Batch);

impl Footprint {
    pub(super) fn of(batch: &engine::Batch) -> Self {
        let mut keys = engine::Batch::new();
        for op in batch.ops() {
            let kind = if let OpKind::Put(_) = op.kind { OpKind::Delete } else { op.kind };
            keys.push(Op { kind, ..op }).expect("the keys of a valid batch fit in a batch");
        }
        Footprint(keys)
    }

    pub(super) fn of_keyspace(keyspace: KeyspaceId) -> Self {
        let mut keys = engine::Batch::new();
        keys.delete_range(keyspace, &Range::all()).expect("one range fits in a batch");
        Footprint(keys)
    }

    fn size(&self) -> usize {
        WRITE_OVERHEAD + self.0.encoded().len()
    }
}

/// The keys and ranges that a transaction has read from its snapshot.
#[derive(Default)]
pub(super) struct ReadSet {
    snapshot: Index,
    keyspaces: BTreeMap<KeyspaceId, KeyspaceReads>,
}

#[derive(Default)]
struct KeyspaceReads {
    keys: BTreeSet<Vec<u8>>,
    ranges: Vec<Bounds>,
}

impl ReadSet {
    pub(super) fn new(snapshot: Index) -> Self {
        Self { snapshot, keyspaces: BTreeMap::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keyspaces.is_empty()
    }

    pub(super) fn add_key(&mut self, keyspace: KeyspaceId, key: &[u8]) {
        self.keyspaces.entry(keyspace).or_default().keys.insert(key.to_vec());
    }

    pub(super) fn add_range(&mut self, keyspace: KeyspaceId, bounds: Bounds) {
        self.keyspaces.entry(keyspace).or_default().ranges.push(bounds);
    }

    fn intersects(&self, footprint: &Footprint) -> bool {
        footprint.0.ops().any(|op| {
            let Some(reads) = self.keyspaces.get(&op.keyspace) else { return false };
            let OpKind::DeleteRange { end } = op.kind else {
                return reads.keys.contains(op.key)
                    || reads.ranges.iter().any(|range| range.contains(op.key));
            };

            let bounds = Bounds { start: op.key.to_vec(), end: end.map(<[u8]>::to_vec) };
            let first = reads.keys.range::<Vec<u8>, _>(&bounds.start..).next();
            first.is_some_and(|key| bounds.contains(key))
                || reads.ranges.iter().any(|range| range.overlaps(&bounds))
        })
    }
}

/// The footprints of recent writes, and the open transactions that need them.
#[derive(Default)]
pub(super) struct History {
    /// Every write after `forgotten`, in log order.
    writes: VecDeque<(Index, Footprint)>,
    size: usize,
    forgotten: Index,
    /// The number of open transactions with each snapshot.
    snapshots: BTreeMap<Index, usize>,
}

impl History {
    pub(super) fn begin(&mut self, snapshot: Index) {
        *self.snapshots.entry(snapshot).or_default() += 1;
    }

    pub(super) fn end(&mut self, snapshot: Index) {
        if let Entry::Occupied(mut count) = self.snapshots.entry(snapshot) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    /// Adds the write at `index`, and forgets those that no transaction needs.
    pub(super) fn record(&mut self, index: Index, footprint: Footprint, applied: Index) {
        self.size += footprint.size();
        self.writes.push_back((index, footprint));
        let oldest = self.snapshots.keys().next().map_or(applied, |oldest| applied.min(*oldest));
        while let Some((index, footprint)) = self.writes.front()
            && (*index <= oldest || self.size > SIZE_MAX)
        {
            self.size -= footprint.size();
            self.forgotten = *index;
            self.writes.pop_front();
        }
    }

    /// Returns the last write after the snapshot of `reads` that may have changed what was read.
    pub(super) fn conflict(&self, reads: &ReadSet) -> Option<Index> {
        let mut later = self.writes.iter().rev().take_while(|(index, _)| *index > reads.snapshot);
        let found = later.find(|(_, footprint)| reads.intersects(footprint));
        let forgotten = (self.forgotten > reads.snapshot).then_some(self.forgotten);
        found.map(|(index, _)| *index).or(forgotten)
    }
}
