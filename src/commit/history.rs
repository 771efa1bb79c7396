//! The keys of recent writes, against which transactions are validated.
//!
//! The `Writer` records the keys of each write, its *write set*, when it appends the write. A
//! committing transaction conflicts if a write set after its snapshot overlaps its `ReadSet`.
//!
//! Writes are identified by a *sequence number*, which increases in log order. In a local store it
//! is the log index. A replicated store counts the writes of this process.
//!
//! The history has every write after the snapshot of the oldest open transaction. It also has every
//! write that is *pending*: appended, but not visible yet. It lives only in memory, because a
//! transaction does not survive a restart.
//!
//! The open transactions are counted in [`Snapshots`], which has a lock of its own. Every
//! transaction takes that lock twice, and the thread that appends must not queue behind them all.
//! The history therefore keeps some writes that nobody needs, and asks only now and then.
//!
//! A transaction is normally compared with each write after its snapshot. If n are open at once,
//! that takes n² / 2 comparisons. The history therefore counts the work of long comparisons. Once
//! that would have paid for it, it adds its writes to an [index](super::last_writes). A store with
//! short transactions, or with a rare long one, never builds the index.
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
use strandline_engine::{KeyspaceCommand, KeyspaceId, Op, OpKind, Read, View};

use super::last_writes::LastWrites;
use super::{Action, Write, command_of};
use crate::keys::range::Bounds;

/// The memory for the history, in bytes. Beyond it the oldest writes are forgotten, and the
/// transactions that needed them repeat their reads.
const SIZE_MAX: usize = 8 << 20;

/// The history forgets nothing while it has no more bytes than this, which is about 100 puts.
const SIZE_MIN: usize = 32 << 10;

/// The memory charged for a write besides its keys.
const WRITE_OVERHEAD: usize = 256;

/// The most pending writes, and their most bytes, that a transaction reads before they are visible.
/// It copies them, so beyond these limits it is cheaper to wait.
const PENDING_MAX: usize = 256;
const PENDING_SIZE_MAX: usize = 256 << 10;

/// The costs of comparing a transaction with one key of a write, and of adding one key to the
/// index. Their unit is the cost of a write that the filters rule out.
const COMPARISON_COST: usize = 8;
const INDEXING_COST: usize = 512;

/// A comparison with at most this many writes does not count towards building the index.
const SHORT_COMPARISON_MAX: usize = 64;

/// No index is built for more keys and ranges than this. Each takes about 150 bytes there, besides
/// two copies of the key, and the index may have as many forgotten ones.
const INDEXED_KEYS_MAX: usize = 128 << 10;

/// 2^64 divided by the golden ratio.
const FIBONACCI: u64 = 0x9E37_79B9_7F4A_7C15;

/// A Bloom filter over a set of keys, in which each key sets one bit in each of two words. Two sets
/// can share a key only if they share a bit in both words.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct KeyFilter([u64; 2]);

impl KeyFilter {
    const FULL: Self = Self([u64::MAX; 2]);

    /// `None` stands for a range, which may have any key.
    fn add(&mut self, key: Option<&[u8]>) {
        let Some(key) = key.filter(|_| *self != Self::FULL) else { return *self = Self::FULL };

        // Fibonacci hashing, whose high bits are the best. Every write pays for this, and a
        // collision costs only an exact comparison.
        let mix = |hash: u64, word: u64| (hash.rotate_left(5) ^ word).wrapping_mul(FIBONACCI);
        let (words, rest) = key.as_chunks();
        let hash = words.iter().map(|word| u64::from_le_bytes(*word)).fold(0, mix);
        let hash = mix(hash, rest.iter().fold(0, |word, byte| word << 8 | u64::from(*byte)));

        self.0[0] |= 1 << (hash >> 58);
        self.0[1] |= 1 << (hash >> 52 & 63);
    }

    fn may_overlap(self, other: Self) -> bool {
        self.0[0] & other.0[0] != 0 && self.0[1] & other.0[1] != 0
    }
}

/// The keys that one write changes.
pub(crate) struct WriteSet {
    /// Stored compactly, as a batch of deletions.
    keys: engine::Batch,
    /// Lets a validation skip most writes without reading `keys`, which another core has written.
    filter: KeyFilter,
    /// The write itself, which its caller keeps alive while it is pending.
    write: Weak<Write>,
}

impl WriteSet {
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

    /// Returns the write set of the operations of one batch.
    pub(crate) fn of_ops<'a>(ops: impl IntoIterator<Item = Op<'a>>) -> Self {
        let mut keys = engine::Batch::new();
        let mut filter = KeyFilter::default();
        for op in ops {
            let kind = if matches!(op.kind, OpKind::Put(_)) { OpKind::Delete } else { op.kind };
            filter.add((kind == OpKind::Delete).then_some(op.key));
            keys.push(Op { kind, ..op }).expect("the keys of a valid batch fit in a batch");
        }
        Self { keys, filter, write: Weak::new() }
    }

    pub(crate) fn of_keyspace(keyspace: KeyspaceId) -> Self {
        Self::of_ops([Op { keyspace, key: &[], kind: OpKind::DeleteRange { end: None } }])
    }

    /// Returns the write, unless its caller has dropped it.
    pub(crate) fn write(&self) -> Option<Arc<Write>> {
        self.write.upgrade()
    }

    pub(crate) fn size(&self) -> usize {
        WRITE_OVERHEAD + self.keys.encoded().len()
    }

    /// Returns the keys as ranges.
    pub(crate) fn to_set(&self) -> ReadSet {
        ReadSet::new(self.ranges())
    }

    fn ranges(&self) -> impl Iterator<Item = (KeyspaceId, Bounds)> {
        self.keys.ops().map(|op| match op.kind {
            OpKind::DeleteRange { end } => {
                (op.keyspace, Bounds { start: op.key.to_vec(), end: end.map(<[u8]>::to_vec) })
            }
            _ => (op.keyspace, Bounds::of_key(op.key)),
        })
    }
}

/// The keys that a transaction has read, as sorted ranges that do not overlap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReadSet {
    ranges: Vec<(KeyspaceId, Bounds)>,
    filter: KeyFilter,
}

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
        Self::of_sorted(ranges)
    }

    fn of_sorted(ranges: Vec<(KeyspaceId, Bounds)>) -> Self {
        let mut filter = KeyFilter::default();
        for (_, bounds) in &ranges {
            filter.add(bounds.is_one_key().then_some(&bounds.start[..]));
        }
        Self { ranges, filter }
    }

    pub(crate) fn ranges(&self) -> &[(KeyspaceId, Bounds)] {
        &self.ranges
    }

    pub(crate) fn size(&self) -> usize {
        self.ranges.iter().map(|(_, bounds)| size_of::<Bounds>() + bounds.key_bytes()).sum()
    }

    /// Returns one range for each keyspace, from the start of its first range to the end of its
    /// last.
    pub(crate) fn hull(&self) -> Self {
        let hull = |ranges: &[(KeyspaceId, Bounds)]| {
            let (keyspace, first) = &ranges[0];
            let (_, last) = &ranges[ranges.len() - 1];
            (*keyspace, Bounds { start: first.start.clone(), end: last.end.clone() })
        };
        Self::of_sorted(self.ranges.chunk_by(|a, b| a.0 == b.0).map(hull).collect())
    }

    /// Finds the keyspaces in which this set has a range that no single range of `other` contains.
    /// Returns a set that covers each of those keyspaces completely.
    pub(crate) fn keyspaces_beyond(&self, other: &ReadSet) -> Self {
        let is_beyond = |(keyspace, bounds): &&(KeyspaceId, Bounds)| {
            let Some((_, around)) =
                other.ranges[other.touched(*keyspace, &bounds.start, None)].first()
            else {
                return true;
            };
            let is_longer = |end: &Vec<u8>| bounds.ends_after(end);
            around.start > bounds.start || around.end.as_ref().is_some_and(is_longer)
        };
        Self::new(self.ranges.iter().filter(is_beyond).map(|(id, _)| (*id, Bounds::default())))
    }

    pub(crate) fn overlaps(&self, other: &ReadSet) -> bool {
        if self.ranges.len() > other.ranges.len() {
            return other.overlaps(self);
        }
        self.ranges.iter().any(|(keyspace, Bounds { start, end })| {
            !other.touched(*keyspace, start, end.as_deref()).is_empty()
        })
    }

    /// Returns whether an entry after `index` has put a key in these ranges that `view` still has.
    pub(crate) fn has_put_since(&self, index: engine::Index, view: &View) -> engine::Result<bool> {
        for (keyspace, bounds) in &self.ranges {
            if view.has_put_since(*keyspace, &bounds.to_range(), index)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether two states have the same pairs in these ranges.
    pub(crate) fn is_alike_in(&self, old: &dyn Read, new: &dyn Read) -> engine::Result<bool> {
        for (keyspace, bounds) in &self.ranges {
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

    pub(crate) fn intersects(&self, write_set: &WriteSet) -> bool {
        self.may_intersect(write_set)
            && self.changed_by(write_set).any(|positions| !positions.is_empty())
    }

    /// A quick test that holds for every write that [intersects](Self::intersects), and a few others.
    pub(crate) fn may_intersect(&self, write_set: &WriteSet) -> bool {
        self.filter.may_overlap(write_set.filter)
    }

    /// Returns, for each operation of a write, the positions of the ranges that it changes.
    pub(crate) fn changed_by(&self, write_set: &WriteSet) -> impl Iterator<Item = Range<usize>> {
        write_set.keys.ops().map(|op| match op.kind {
            OpKind::DeleteRange { .. } if canary!("library/range-deletion-causes-no-conflict") => {
                0..0
            }
            OpKind::DeleteRange { end } => self.touched(op.keyspace, op.key, end),
            _ => {
                let first = self.first_from(op.keyspace, op.key);
                let has_key =
                    |(id, bounds): &(_, Bounds)| *id == op.keyspace && bounds.contains(op.key);
                first..first + usize::from(self.ranges.get(first).is_some_and(has_key))
            }
        })
    }

    /// Returns the positions of the ranges that have a key from `start` up to `end`.
    fn touched(&self, keyspace: KeyspaceId, start: &[u8], end: Option<&[u8]>) -> Range<usize> {
        let first = self.first_from(keyspace, start);
        let count = self.ranges[first..].partition_point(|(id, bounds)| {
            *id == keyspace && end.is_none_or(|end| &bounds.start[..] < end)
        });
        first..first + count
    }

    /// Returns the position of the first range that does not lie before `key`.
    fn first_from(&self, keyspace: KeyspaceId, key: &[u8]) -> usize {
        self.ranges.partition_point(|(id, bounds)| {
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

    fn check(&self, sequence: u64, write_set: &WriteSet) {
        if sequence > self.snapshot && self.reads.intersects(write_set) {
            self.conflict.get_or_init(|| sequence);
        }
    }
}

/// The number of open transactions with each snapshot.
#[derive(Default)]
pub(crate) struct Snapshots(BTreeMap<u64, usize>);

impl Snapshots {
    pub(crate) fn begin(&mut self, snapshot: u64) {
        *self.0.entry(snapshot).or_default() += 1;
    }

    pub(crate) fn end(&mut self, snapshot: u64) {
        if let Entry::Occupied(mut count) = self.0.entry(snapshot) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    /// Returns the last write that all open and all future snapshots include, if the writes up to
    /// `visible` are visible.
    pub(crate) fn oldest(&self, visible: u64) -> u64 {
        // A pending write is needed even if no transaction is open, because the snapshot of the
        // next one will not include it.
        self.0.keys().next().map_or(visible, |oldest| visible.min(*oldest))
    }
}

/// The write sets of recent writes.
#[derive(Default)]
pub(crate) struct History {
    /// Every write after `forgotten`, in log order.
    writes: VecDeque<(u64, WriteSet)>,
    size: usize,
    /// The sequence number of the last write that was removed from `writes`.
    forgotten: u64,
    /// An earlier result of [`Snapshots::oldest`]. No transaction needs the writes up to it.
    unneeded: u64,
    watches: Vec<Weak<Watch>>,
    /// The number of keys and ranges in `writes`.
    keys: usize,
    index: Index,
}

/// The index of the older writes of a [`History`].
#[derive(Default)]
struct Index {
    /// Has the writes up to `last` that are not forgotten, and some that are.
    writes: LastWrites,
    last: u64,
    /// The number of keys and ranges in those of its writes that are not forgotten.
    keys: usize,
    /// The same for those that are.
    forgotten_keys: usize,
    /// The cost of the long comparisons since it was last brought up to date.
    missed_savings: usize,
}

impl History {
    /// Returns the sequence number of the last write.
    pub(crate) fn last(&self) -> u64 {
        self.writes.back().map_or(self.forgotten, |(sequence, _)| *sequence)
    }

    /// Adds a write. Beyond `SIZE_MIN`, it then forgets the writes that no transaction needs, and
    /// as many further ones as `SIZE_MAX` requires. `oldest` calls [`Snapshots::oldest`].
    ///
    /// It usually forgets one write, and returns the last that it has forgotten. Freeing memory
    /// that another core has allocated is slow, so the caller should drop that without its locks.
    pub(crate) fn record(
        &mut self,
        sequence: u64,
        write_set: WriteSet,
        oldest: impl FnOnce() -> u64,
    ) -> Option<WriteSet> {
        assert!(sequence > self.last(), "writes are recorded in log order");
        self.size += write_set.size();
        self.keys += write_set.keys.len();
        self.writes.push_back((sequence, write_set));

        if self.size > SIZE_MIN && self.writes[0].0 > self.unneeded {
            self.unneeded = oldest();
        }

        let mut last = None;
        while let Some((sequence, write_set)) = self.writes.front()
            && (*sequence <= self.unneeded && self.size > SIZE_MIN || self.size > SIZE_MAX)
        {
            // This is the last moment at which a slow transaction can be checked against the write.
            self.watches.retain(|watch| {
                watch.upgrade().inspect(|watch| watch.check(*sequence, write_set)).is_some()
            });
            self.size -= write_set.size();
            self.keys -= write_set.keys.len();
            self.index.forget(*sequence, write_set);
            self.forgotten = *sequence;
            last = self.writes.pop_front();
        }
        assert_eq!(self.size == 0, self.writes.is_empty(), "the size is that of the kept writes");
        last.map(|(_, write_set)| write_set)
    }

    /// Returns the last write after `snapshot` that has changed something in `reads`. It may miss
    /// those that are forgotten.
    pub(crate) fn conflict(&mut self, snapshot: u64, reads: &ReadSet) -> Option<u64> {
        let mut compared = 0;
        let mut cost = 0;
        let found = self.after(snapshot.max(self.index.last)).find(|(_, write_set)| {
            let is_suspect = reads.may_intersect(write_set);
            compared += 1;
            cost += if is_suspect { COMPARISON_COST * write_set.keys.len() } else { 1 };
            is_suspect && reads.intersects(write_set)
        });
        let found = found.map(|(sequence, _)| *sequence);
        let found = found.or_else(|| self.index.conflict(snapshot, reads));

        if compared > SHORT_COMPARISON_MAX && self.keys <= INDEXED_KEYS_MAX {
            self.index.missed_savings += cost;
            if self.index.missed_savings / INDEXING_COST >= self.keys - self.index.keys {
                self.update_index();
            }
        }
        found
    }

    fn update_index(&mut self) {
        let first = self.writes.partition_point(|(sequence, _)| *sequence <= self.index.last);
        for (sequence, write_set) in self.writes.range(first..) {
            for (keyspace, bounds) in write_set.ranges() {
                self.index.writes.insert(keyspace, bounds, *sequence);
            }
        }
        self.index.last = self.last();
        self.index.keys = self.keys;
        self.index.missed_savings = 0;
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
        for (_, write_set) in self.after(visible) {
            let write = write_set.write()?;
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
    fn after(&self, sequence: u64) -> impl Iterator<Item = &(u64, WriteSet)> {
        self.writes.iter().rev().take_while(move |(later, _)| *later > sequence)
    }
}

impl Index {
    fn conflict(&self, snapshot: u64, reads: &ReadSet) -> Option<u64> {
        if snapshot >= self.last {
            return None;
        }
        let written = reads.ranges.iter().map(|(id, bounds)| self.writes.last_in(*id, bounds));
        written.flatten().max().filter(|sequence| *sequence > snapshot)
    }

    /// Notes that the history forgets a write. The index cannot remove single writes, so it is
    /// discarded once most of it is forgotten.
    fn forget(&mut self, sequence: u64, write_set: &WriteSet) {
        if sequence <= self.last {
            self.keys -= write_set.keys.len();
            self.forgotten_keys += write_set.keys.len();
            if self.forgotten_keys > self.keys {
                *self = Self::default();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deletion(key: &[u8]) -> WriteSet {
        WriteSet::of_ops([Op { keyspace: KeyspaceId::DEFAULT, key, kind: OpKind::Delete }])
    }

    #[test]
    fn the_filters_hide_no_conflict() {
        let keyspace = KeyspaceId::DEFAULT;
        let keys: [&[u8]; 6] = [b"", b"\0", b"a", b"a\0", b"a\0\0", b"b\0"];
        let ends = || keys.map(Some).into_iter().chain([None]);
        let ranges = || keys.into_iter().flat_map(|start| ends().map(move |end| (start, end)));
        let range_deletions =
            ranges().filter(|(key, end)| end.is_none_or(|end| *key < end)).map(|(key, end)| {
                WriteSet::of_ops([Op { keyspace, key, kind: OpKind::DeleteRange { end } }])
            });

        for write_set in keys.map(deletion).into_iter().chain(range_deletions) {
            for (start, end) in ranges() {
                let bounds = Bounds { start: start.to_vec(), end: end.map(<[u8]>::to_vec) };
                let reads = ReadSet::new([(keyspace, bounds)].into_iter());
                let is_changed = reads.changed_by(&write_set).any(|found| !found.is_empty());
                assert_eq!(reads.intersects(&write_set), is_changed, "{reads:?}");
            }
        }
    }

    #[test]
    fn the_writes_after_an_open_snapshot_are_kept_until_it_ends() {
        let mut history = History::default();
        let mut snapshots = Snapshots::default();
        snapshots.begin(500);
        for sequence in 1..=1000 {
            history.record(sequence, deletion(b"key"), || snapshots.oldest(sequence - 1));
        }
        assert_eq!(history.forgotten(), 500);

        snapshots.end(500);
        history.record(1001, deletion(b"key"), || snapshots.oldest(1000));
        assert!(history.size <= SIZE_MIN);
    }

    #[test]
    fn many_open_transactions_are_each_compared_with_few_writes() {
        const COUNT: u64 = 5000;
        let key = |number: u64| format!("{number:05}").into_bytes();
        let scan = |number: u64| {
            let bounds = Bounds { start: key(number), end: Some(key(number + 1)) };
            ReadSet::new([(KeyspaceId::DEFAULT, bounds)].into_iter())
        };

        let mut history = History::default();
        for number in 1..=COUNT {
            assert_eq!(history.conflict(0, &scan(number)), None);
            history.record(number, deletion(&key(number)), || 0);
            assert!(history.after(history.index.last).count() < 4 * SHORT_COMPARISON_MAX);
        }
        for number in 1..=COUNT {
            assert_eq!(history.conflict(number - 1, &scan(number)), Some(number));
            assert_eq!(history.conflict(number, &scan(number)), None);
        }

        // The index goes when the transactions end, and the remaining writes are still found.
        history.record(COUNT + 1, deletion(b"key"), || COUNT);
        assert_eq!(history.index.last, 0);
        assert_eq!(history.conflict(COUNT - 1, &scan(COUNT)), Some(COUNT));
    }

    #[test]
    fn a_watch_notices_a_write_to_its_reads_that_is_forgotten() {
        let keyspace = KeyspaceId::DEFAULT;
        let mut history = History::default();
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
            history.record(sequence, deletion(key), || 0);
        }

        assert!(history.size <= SIZE_MAX && history.forgotten() > 2);
        assert_eq!(watches.map(|watch| watch.conflict()), [None, Some(2), None]);
    }
}
