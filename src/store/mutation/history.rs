//! The keys of recent writes, against which transactions are validated.
//!
//! The `Writer` records the keys of each write, its *footprint*, when it appends the write. A
//! committing transaction conflicts if a footprint after its snapshot overlaps its `ReadSet`.
//!
//! Writes are identified by a *sequence number*, which increases in log order. In a local store it
//! is the log index. A replicated store counts the writes of this process.
//!
//! The history has every write after the snapshot of the oldest open transaction. It also has every
//! write that is *pending*: appended, but not visible yet. It lives only in memory, because a
//! transaction does not survive a restart.
//!
//! Its memory is bounded, so it may have forgotten writes that a slow transaction needs. That
//! transaction then starts a [`Watch`], which checks each further write just before the history
//! forgets it. It also repeats its reads in a new view, which covers the writes that were forgotten
//! earlier:
//!
//! ```text
//! snapshot               new view                               commit
//!    |-- compared by value --|-- the watch, and the history --------|
//! ```

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, OnceLock, Weak};

use strandline_disk::canary;
use strandline_engine as engine;
use strandline_engine::{KeyspaceCommand, KeyspaceId, Op, OpKind, Read};

use super::{Action, Write, command_of};
use crate::keys::range::Bounds;

/// The memory for the history, in bytes. Beyond it the oldest writes are forgotten, and the
/// transactions that needed them repeat their reads.
const SIZE_MAX: usize = 8 << 20;

/// The memory charged for a write besides its keys.
const WRITE_OVERHEAD: usize = 256;

/// The most pending writes, and their most bytes, that a transaction reads before they are visible.
/// It copies them, so beyond these limits it is cheaper to wait.
const PENDING_MAX: usize = 256;
const PENDING_SIZE_MAX: usize = 256 << 10;

/// The keys that one write changes.
pub(crate) struct Footprint {
    /// Stored compactly, as a batch of deletions.
    keys: engine::Batch,
    /// The write itself, which its caller keeps alive while it is pending.
    write: Weak<Write>,
}

impl Footprint {
    pub(crate) fn of(write: &Arc<Write>) -> Self {
        let keys = match &write.action {
            Action::Batch(batch) => Self::of_ops(batch.ops()),
            Action::DropKeyspace(keyspace) => Self::of_keyspace(*keyspace),
            Action::Entry(entry) => match command_of(entry) {
                KeyspaceCommand::Ingest(ingest) => Self::of_ops(ingest.ranges()),
                _ => Self::of_ops([]),
            },
            _ => Self::of_ops([]),
        };
        Self { write: Arc::downgrade(write), ..keys }
    }

    /// Returns the footprint of the operations of one batch.
    pub(crate) fn of_ops<'a>(ops: impl IntoIterator<Item = Op<'a>>) -> Self {
        let mut keys = engine::Batch::new();
        for op in ops {
            let kind = if matches!(op.kind, OpKind::Put(_)) { OpKind::Delete } else { op.kind };
            keys.push(Op { kind, ..op }).expect("the keys of a valid batch fit in a batch");
        }
        Self { keys, write: Weak::new() }
    }

    pub(crate) fn of_keyspace(keyspace: KeyspaceId) -> Self {
        Self::of_ops([Op { keyspace, key: &[], kind: OpKind::DeleteRange { end: None } }])
    }

    pub(crate) fn size(&self) -> usize {
        WRITE_OVERHEAD + self.keys.encoded().len()
    }

    /// Returns the keys as ranges.
    pub(crate) fn to_set(&self) -> ReadSet {
        ReadSet::new(self.keys.ops().map(|op| match op.kind {
            OpKind::DeleteRange { end } => {
                (op.keyspace, Bounds { start: op.key.to_vec(), end: end.map(<[u8]>::to_vec) })
            }
            _ => (op.keyspace, Bounds::of_key(op.key)),
        }))
    }
}

/// The keys that a transaction has read, as sorted ranges that do not overlap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReadSet(Vec<(KeyspaceId, Bounds)>);

impl ReadSet {
    pub(crate) fn new(ranges: impl Iterator<Item = (KeyspaceId, Bounds)>) -> Self {
        let mut ranges: Vec<_> = ranges.filter(|(_, bounds)| !bounds.is_empty()).collect();
        ranges.sort_unstable_by(|a, b| (a.0, &a.1.start).cmp(&(b.0, &b.1.start)));

        ranges.dedup_by(|(keyspace, bounds), (kept_keyspace, kept)| {
            let overlaps = keyspace == kept_keyspace && kept.contains(&bounds.start);
            if overlaps {
                kept.extend_to(bounds.end.as_deref());
            }
            overlaps
        });

        // A binary search in overlapping ranges could miss a conflict.
        debug_assert!(
            ranges.is_sorted_by(|a, b| a.0 < b.0 || !a.1.ends_after(&b.1.start)),
            "the ranges are sorted and do not overlap"
        );
        Self(ranges)
    }

    pub(crate) fn ranges(&self) -> &[(KeyspaceId, Bounds)] {
        &self.0
    }

    pub(crate) fn size(&self) -> usize {
        self.0.iter().map(|(_, bounds)| size_of::<Bounds>() + bounds.key_bytes()).sum()
    }

    /// Returns one range for each keyspace, from the start of its first range to the end of its
    /// last.
    pub(crate) fn hull(&self) -> Self {
        let hull = |ranges: &[(KeyspaceId, Bounds)]| {
            let (keyspace, first) = &ranges[0];
            let (_, last) = &ranges[ranges.len() - 1];
            (*keyspace, Bounds { start: first.start.clone(), end: last.end.clone() })
        };
        Self(self.0.chunk_by(|a, b| a.0 == b.0).map(hull).collect())
    }

    /// Finds the keyspaces in which this set has a range that no single range of `other` contains.
    /// Returns a set that covers each of those keyspaces completely.
    pub(crate) fn keyspaces_beyond(&self, other: &ReadSet) -> Self {
        let is_beyond = |(keyspace, bounds): &&(KeyspaceId, Bounds)| {
            let Some((_, around)) = other.0[other.touched(*keyspace, &bounds.start, None)].first()
            else {
                return true;
            };
            let is_longer = |end: &Vec<u8>| bounds.ends_after(end);
            around.start > bounds.start || around.end.as_ref().is_some_and(is_longer)
        };
        Self::new(self.0.iter().filter(is_beyond).map(|(id, _)| (*id, Bounds::default())))
    }

    pub(crate) fn overlaps(&self, other: &ReadSet) -> bool {
        if self.0.len() > other.0.len() {
            return other.overlaps(self);
        }
        self.0.iter().any(|(keyspace, Bounds { start, end })| {
            !other.touched(*keyspace, start, end.as_deref()).is_empty()
        })
    }

    /// Returns whether two states have the same pairs in these ranges.
    pub(crate) fn is_alike_in(&self, old: &dyn Read, new: &dyn Read) -> engine::Result<bool> {
        for (keyspace, bounds) in &self.0 {
            let mut found = bounds.pairs(new, *keyspace);
            for pair in bounds.pairs(old, *keyspace) {
                if found.next().transpose()? != Some(pair?) {
                    return Ok(false);
                }
            }
            if found.next().transpose()?.is_some() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub(crate) fn intersects(&self, footprint: &Footprint) -> bool {
        self.changed_by(footprint).any(|positions| !positions.is_empty())
    }

    /// Returns, for each operation of a write, the positions of the ranges that it changes.
    pub(crate) fn changed_by(&self, footprint: &Footprint) -> impl Iterator<Item = Range<usize>> {
        footprint.keys.ops().map(|op| match op.kind {
            OpKind::DeleteRange { .. } if canary!("library/range-deletion-causes-no-conflict") => {
                0..0
            }
            OpKind::DeleteRange { end } => self.touched(op.keyspace, op.key, end),
            _ => {
                let first = self.first_from(op.keyspace, op.key);
                let has_key =
                    |(id, bounds): &(_, Bounds)| *id == op.keyspace && bounds.contains(op.key);
                first..first + usize::from(self.0.get(first).is_some_and(has_key))
            }
        })
    }

    /// Returns the positions of the ranges that have a key from `start` up to `end`.
    fn touched(&self, keyspace: KeyspaceId, start: &[u8], end: Option<&[u8]>) -> Range<usize> {
        let first = self.first_from(keyspace, start);
        let count = self.0[first..].partition_point(|(id, bounds)| {
            *id == keyspace && end.is_none_or(|end| &bounds.start[..] < end)
        });
        first..first + count
    }

    /// Returns the position of the first range that does not lie before `key`.
    fn first_from(&self, keyspace: KeyspaceId, key: &[u8]) -> usize {
        self.0.partition_point(|(id, bounds)| {
            *id < keyspace || *id == keyspace && !bounds.ends_after(key)
        })
    }
}

/// The reads of a transaction, against which the history checks each write before it forgets it.
pub(crate) struct Watch {
    snapshot: u64,
    reads: ReadSet,
    conflict: OnceLock<u64>,
}

impl Watch {
    pub(crate) fn new(snapshot: u64, reads: ReadSet) -> Self {
        Self { snapshot, reads, conflict: OnceLock::new() }
    }

    /// Returns the sequence number of a conflicting write, among those that the history has
    /// forgotten since the watch began.
    pub(crate) fn conflict(&self) -> Option<u64> {
        self.conflict.get().copied()
    }

    fn check(&self, sequence: u64, footprint: &Footprint) {
        if sequence > self.snapshot && self.reads.intersects(footprint) {
            self.conflict.get_or_init(|| sequence);
        }
    }
}

/// The footprints of recent writes, and the open transactions that need them.
#[derive(Default)]
pub(crate) struct History {
    /// Every write after `forgotten`, in log order.
    writes: VecDeque<(u64, Footprint)>,
    size: usize,
    /// The sequence number of the last write that was removed from `writes`.
    forgotten: u64,
    /// The number of open transactions with each snapshot.
    snapshots: BTreeMap<u64, usize>,
    watches: Vec<Weak<Watch>>,
}

impl History {
    pub(crate) fn begin(&mut self, snapshot: u64) {
        *self.snapshots.entry(snapshot).or_default() += 1;
    }

    pub(crate) fn end(&mut self, snapshot: u64) {
        if let Entry::Occupied(mut count) = self.snapshots.entry(snapshot) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    /// Returns the sequence number of the last write.
    pub(crate) fn last(&self) -> u64 {
        self.writes.back().map_or(self.forgotten, |(sequence, _)| *sequence)
    }

    /// Adds a write. It then forgets the writes that are `visible` and that all open snapshots
    /// include, and as many further ones as `SIZE_MAX` requires.
    pub(crate) fn record(&mut self, sequence: u64, footprint: Footprint, visible: u64) {
        assert!(sequence > self.last(), "writes are recorded in log order");
        self.size += footprint.size();
        self.writes.push_back((sequence, footprint));

        // A pending write is kept even if no transaction is open, because the snapshot of the next
        // one will not include it.
        let oldest = self.snapshots.keys().next().map_or(visible, |oldest| visible.min(*oldest));
        while let Some((sequence, footprint)) = self.writes.front()
            && (*sequence <= oldest || self.size > SIZE_MAX)
        {
            // This is the last moment at which a slow transaction can be checked against the write.
            self.watches.retain(|watch| {
                watch.upgrade().inspect(|watch| watch.check(*sequence, footprint)).is_some()
            });
            self.size -= footprint.size();
            self.forgotten = *sequence;
            self.writes.pop_front();
        }
        assert_eq!(self.size == 0, self.writes.is_empty(), "the size is that of the kept writes");
    }

    /// Returns the last write after `snapshot` that has changed something in `reads`, among those
    /// that are not forgotten.
    pub(crate) fn conflict(&self, snapshot: u64, reads: &ReadSet) -> Option<u64> {
        let found = self.after(snapshot).find(|(_, footprint)| reads.intersects(footprint));
        found.map(|(sequence, _)| *sequence)
    }

    /// Returns the sequence number of the last write that is forgotten.
    pub(crate) fn forgotten(&self) -> u64 {
        self.forgotten
    }

    /// Shows `watch` each write that is forgotten from now on, until it is dropped. Returns the
    /// last write that it has missed.
    pub(crate) fn watch(&mut self, watch: &Arc<Watch>) -> u64 {
        self.watches.push(Arc::downgrade(watch));
        self.forgotten
    }

    /// Returns all writes after `visible`, in log order. Returns `None` if they exceed
    /// `PENDING_MAX` or `PENDING_SIZE_MAX`, if one is not a batch, or if one is no longer in
    /// memory.
    pub(crate) fn pending(&self, visible: u64) -> Option<Vec<Arc<Write>>> {
        if self.forgotten > visible {
            return None;
        }

        let mut pending = Vec::new();
        let mut size = 0;
        for (_, footprint) in self.after(visible) {
            let write = footprint.write.upgrade()?;
            size += write.size();
            let is_small = pending.len() < PENDING_MAX && size <= PENDING_SIZE_MAX;
            if !is_small || !matches!(write.action, Action::Batch(_)) {
                return None;
            }
            pending.push(write);
        }
        pending.reverse();
        Some(pending)
    }

    /// Iterates over the writes after `sequence`, newest first.
    fn after(&self, sequence: u64) -> impl Iterator<Item = &(u64, Footprint)> {
        self.writes.iter().rev().take_while(move |(later, _)| *later > sequence)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watch_notices_a_write_to_its_reads_that_is_forgotten() {
        let keyspace = KeyspaceId::DEFAULT;
        let mut history = History::default();
        history.begin(1);
        let watches = [b"a", b"b", b"c"].map(|key| {
            let reads = ReadSet::new([(keyspace, Bounds::of_key(key))].into_iter());
            let watch = Arc::new(Watch::new(1, reads));
            history.watch(&watch);
            watch
        });

        // Write 1 (`a`) is in the snapshot, write 2 (`b`) follows it, and `c` is never written. The
        // long keys then push both writes out of the history.
        let long_key = vec![0; engine::KEY_LEN_MAX];
        let ballast = std::iter::repeat_n(&long_key[..], SIZE_MAX / long_key.len() + 1);
        for (sequence, key) in (1..).zip([&b"a"[..], b"b"].into_iter().chain(ballast)) {
            let footprint = Footprint::of_ops([Op { keyspace, key, kind: OpKind::Delete }]);
            history.record(sequence, footprint, 0);
        }

        assert!(history.size <= SIZE_MAX && history.forgotten() > 2);
        assert_eq!(watches.map(|watch| watch.conflict()), [None, Some(2), None]);
    }
}
