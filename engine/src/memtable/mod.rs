//! Memtables: sorted writes in memory.
//!
//! Any number of threads insert and read, and entries may be inserted in any order. A reader at an
//! index sees exactly the writes up to that index. A batch becomes visible only when the tree
//! advances its applied index.
//!
//! The versions of a key are adjacent, newest first. The first one that a reader sees *shadows* the
//! others, and cursors search past those, so a scan costs little more for a hot key.
//!
//! A full leaf drops the versions that are shadowed for every reader, so a hot key takes only a few
//! cells. That needs a lower bound on the indexes of all readers, the *horizon*. It is found as in
//! epoch-based reclamation, so that readers need not register their indexes:
//!
//! 1. Each reader holds a reference to the [`Generation`] that was current when it began.
//! 2. From time to time the tree ends that generation, and records the applied index. All later
//!    readers are at or above that index.
//! 3. When an ended generation and all earlier ones have no holder left, the horizon advances to
//!    its recorded index.
//!
//! ```text
//! bounds      [ m ........ | t ........ | ... ]      one level of separators, few and hot
//!            /             |            |
//! leaves  [a f|k c]   [m n p s|]   [t|z u]          up to 128 cells each, the newest unsorted
//! ```
//!
//! The structure is a two-level B-tree (Bayer and McCreight, 1972), whose root is the *directory*.
//! The cost of a search is dominated by cache misses: a skip list has one at nearly every step,
//! while this structure has a few in one leaf. The directory is write-locked only to add a
//! separator, and a leaf only to insert one cell, to sort it or to split it. The directory's lock
//! is sharded by thread, so readers do not contend for it. No thread asks for that lock while it
//! holds a leaf that others can reach.
//!
//! A memtable is *active* until it is sealed, after which its contents are those of the entries up
//! to its *last* one. Writers may have inserted later entries, or may still do so. Those cells are
//! ignored, and are inserted again into the next memtable when their entries are applied.

mod cells;
mod filter;
mod leaf;
mod run;
pub(crate) mod sample;
mod sorted;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak};

use crossbeam_utils::CachePadded;
use crossbeam_utils::sync::{ShardedLock, ShardedLockReadGuard};
use smallvec::SmallVec;
use strandline_disk::canary;

use crate::table::hash;
use crate::types::cursor::Cursor;
use crate::types::key::{Cell, CellKind, Found, FullRange, common_prefix_len, with_full_key};
use crate::{BATCH_LEN_MAX, Index, Op, OpKind, Result, Value};
use cells::{Chunk, NewCell, SearchKey};
use filter::Filter;
use leaf::Leaf;
use run::Run;
use sample::{Sampler, WriteSamples};
use sorted::{SortedCells, Visibility};

/// The estimated memory per cell besides its key and value, including unused slots in leaves.
pub(crate) const CELL_OVERHEAD: usize = 112;
/// A value of up to this many bytes is copied into its leaf. A longer one is in a *chunk*, a buffer
/// that it shares with other values of its entry.
const SMALL_LEN_MAX: usize = 64;
/// Only a chunk with one value is longer than this, because each value keeps its chunk alive.
const CHUNK_LEN_MAX: usize = 16 << 10;

/// A reference count of the readers that began during one span of entries. See the module comment.
#[derive(Clone, Default)]
pub(crate) struct Generation(Arc<()>);

/// The bounds on the indexes of a memtable's readers.
#[derive(Default)]
struct Readers {
    /// No reader is below this index.
    horizon: Index,
    /// The ended generations that may have holders, oldest first, and the index at which each
    /// ended.
    ended: VecDeque<(Weak<()>, Index)>,
}

/// The sorted writes of a range of entries.
pub(crate) struct Memtable {
    directory: ShardedLock<Directory>,
    filter: Filter,
    /// The index of the last entry, or [`Index::NEWEST`] while the memtable is active.
    last: AtomicU64,
    /// Estimated memory, in bytes.
    size: CachePadded<AtomicUsize>,
    /// The memory budget's counter of memtable bytes. This memtable adds its `size` to it.
    budget: Option<Arc<AtomicUsize>>,
    puts: CachePadded<Sampler>,
    deletes: CachePadded<Sampler>,
    readers: Mutex<Readers>,
}

impl Drop for Memtable {
    fn drop(&mut self) {
        if let Some(budget) = &self.budget {
            budget.fetch_sub(self.size(), Ordering::Relaxed);
        }
    }
}

/// The leaves in order, and the separators between them.
///
/// Invariant: there is one more leaf than there are bounds, and leaf `n` holds the cells from
/// `bounds[n - 1]` up to but excluding `bounds[n]`.
struct Directory {
    bounds: SortedCells,
    /// A split keeps its two leaves locked after it has released the directory.
    leaves: Vec<Arc<RwLock<Leaf>>>,
}

impl Directory {
    /// Returns the number of the leaf that covers a position.
    fn leaf_of(&self, sought: &SearchKey<'_>) -> usize {
        self.bounds.count_up_to(sought)
    }

    fn read_leaf(&self, number: usize) -> RwLockReadGuard<'_, Leaf> {
        self.leaves[number].read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write_leaf(&self, number: usize) -> RwLockWriteGuard<'_, Leaf> {
        write_lock(&self.leaves[number])
    }

    /// Read-locks a leaf in which all cells are sorted that were inserted before the call.
    fn sorted_leaf(&self, number: usize) -> RwLockReadGuard<'_, Leaf> {
        let leaf = self.read_leaf(number);
        if leaf.is_sorted() {
            return leaf;
        }

        drop(leaf);
        self.write_leaf(number).sort();
        self.read_leaf(number)
    }

    /// Adds the leaf `upper`, which starts at `start`, after the leaf `lower`.
    fn insert_after(&mut self, lower: usize, start: &SearchKey<'_>, upper: Arc<RwLock<Leaf>>) {
        let SearchKey { key, index } = *start;
        let bounds = &mut self.bounds;
        // A separator is stored as a cell, of which only the key and the index matter.
        bounds.cells.push(&NewCell { key, index, kind: CellKind::Delete, value: &[], chunk: None });
        let replaced = bounds.place(bounds.len());
        assert!(replaced.is_none(), "a separator is above the start of the leaf that it splits");

        self.leaves.insert(lower + 1, upper);
    }

    /// Returns the number of leading bytes that are the same in every key that belongs in a leaf.
    /// The first and the last leaf have only one separator, so their keys need share nothing.
    fn shared_len(&self, number: usize) -> usize {
        let start = number.checked_sub(1).and_then(|before| self.bounds.get(before));
        match (start, self.bounds.get(number)) {
            (Some((start, _)), Some((end, _))) => common_prefix_len(start, end),
            _ => 0,
        }
    }
}

fn write_lock(leaf: &RwLock<Leaf>) -> RwLockWriteGuard<'_, Leaf> {
    leaf.write().unwrap_or_else(PoisonError::into_inner)
}

impl Memtable {
    /// Creates an empty memtable that keeps its size added to `budget`, if there is one.
    pub(crate) fn new(budget: Option<Arc<AtomicUsize>>) -> Arc<Self> {
        let leaves = vec![Arc::default()];
        Arc::new(Self {
            directory: ShardedLock::new(Directory { bounds: SortedCells::default(), leaves }),
            filter: Filter::default(),
            last: AtomicU64::new(Index::NEWEST.0),
            size: CachePadded::default(),
            budget,
            puts: CachePadded::default(),
            deletes: CachePadded::default(),
            readers: Mutex::default(),
        })
    }

    /// Returns a copy of the samples of the writes so far.
    pub(crate) fn samples(&self) -> WriteSamples {
        WriteSamples { puts: self.puts.sample(), deletes: self.deletes.sample() }
    }

    /// Returns whether a batch of several puts or several deletes has been inserted that a reader
    /// at `at` does not see.
    pub(crate) fn has_batch_after(&self, at: Index) -> bool {
        self.puts.last_batch().max(self.deletes.last_batch()) > at
    }

    /// Hides the cells of the entries after `last`. No reader may be above that index yet.
    pub(crate) fn seal(&self, last: Index) {
        assert_eq!(self.last(), Index::NEWEST, "a memtable is sealed once");
        if !canary!("engine/sealed-memtable-shows-later-rows") {
            self.last.store(last.0, Ordering::Release);
        }
    }

    pub(crate) fn last(&self) -> Index {
        Index(self.last.load(Ordering::Acquire))
    }

    /// Read-locks the directory. Poisoning is ignored because no change to it can panic halfway.
    fn directory(&self) -> ShardedLockReadGuard<'_, Directory> {
        self.directory.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the `current` generation with a new one. All readers of the new one must be at
    /// `applied` or above.
    pub(crate) fn end_generation(&self, current: &mut Generation, applied: Index) {
        let ended = Arc::downgrade(&std::mem::take(current).0);
        let mut readers = self.readers.lock().unwrap_or_else(PoisonError::into_inner);
        readers.ended.push_back((ended, applied));
    }

    /// Returns an index that no present or future reader is below.
    fn horizon(&self) -> Index {
        let mut readers = self.readers.lock().unwrap_or_else(PoisonError::into_inner);
        while let Some(&(ref generation, index)) = readers.ended.front()
            && generation.strong_count() == 0
        {
            readers.horizon = index;
            readers.ended.pop_front();
        }
        readers.horizon
    }

    /// Inserts the puts and deletes of one entry. The last write to a key wins. `index` must be
    /// above the index of every reader.
    pub(crate) fn insert<'b>(&self, index: Index, ops: impl Iterator<Item = Op<'b>>) {
        // Most entries have so few writes that the list needs no allocation.
        let ops: SmallVec<[Op<'_>; 4]> =
            ops.filter(|op| !matches!(op.kind, OpKind::DeleteRange { .. })).collect();
        if !ops.is_empty() {
            self.insert_all(index, &ops);
        }
    }

    fn insert_all(&self, index: Index, ops: &[Op<'_>]) {
        let mut size = self.puts.add(index, ops.iter().filter(|op| op.kind != OpKind::Delete));
        size += self.deletes.add(index, ops.iter().filter(|op| op.kind == OpKind::Delete));

        let mut rest = ops;
        while !rest.is_empty() {
            let (packed, chunk) = pack(&mut rest);
            let mut offset = 0;
            for op in packed {
                let kind = if op.kind == OpKind::Delete { CellKind::Delete } else { CellKind::Put };
                let value = value_of(op);
                let chunk = chunk.as_ref().filter(|_| chunked_len(op) > 0);
                let chunk =
                    chunk.map(|chunk| (chunk, u16::try_from(offset).expect("a chunk is short")));
                offset += chunked_len(op);

                let key_len = with_full_key(op.keyspace, op.key, |key| {
                    self.insert_cell(&NewCell { key, index, kind, value, chunk });
                    key.len()
                });

                // A quarter is added for the unused capacity of buffers. The size is not reduced
                // when a cell is dropped later, because it also bounds the log that a restart must
                // replay.
                let len = key_len + value.len();
                size += len + len / 4 + CELL_OVERHEAD;
            }
        }
        self.charge(size);
    }

    /// Adds `size` bytes to the memory that is freed when this memtable has been flushed.
    pub(crate) fn charge(&self, size: usize) {
        self.size.fetch_add(size, Ordering::Relaxed);
        if let Some(budget) = &self.budget {
            budget.fetch_add(size, Ordering::Relaxed);
        }
    }

    fn insert_cell(&self, cell: &NewCell<'_>) {
        let sought = cell.search_key();
        let hash = hash(cell.key);
        self.filter.add(hash);

        // Other threads can fill the leaf again after a split, so this may have to repeat. Some
        // thread always makes progress.
        loop {
            let directory = self.directory();
            let mut leaf = directory.write_leaf(directory.leaf_of(&sought));
            if leaf.make_room(|| self.horizon()) {
                return leaf.push(cell, hash);
            }
            drop(leaf);
            drop(directory);
            self.split(&sought);
        }
    }

    /// Splits the leaf that covers `sought`, unless another thread has made room there.
    ///
    /// Write-locking the directory blocks every other thread, so only the separator and an empty
    /// leaf are added under that lock. The cells move afterwards, under the locks of the two leaves
    /// alone.
    fn split(&self, sought: &SearchKey<'_>) {
        let upper_lock = Arc::<RwLock<Leaf>>::default();
        let mut upper = write_lock(&upper_lock);

        let mut directory = self.directory.write().unwrap_or_else(PoisonError::into_inner);
        let number = directory.leaf_of(sought);
        let lower_lock = Arc::clone(&directory.leaves[number]);
        let mut lower = write_lock(&lower_lock);
        let is_last = number + 1 == directory.leaves.len();
        let Some(position) = lower.split_position(sought, is_last) else { return };

        let (key, index) = lower.sorted().get(position).unwrap_or((sought.key, sought.index));
        directory.insert_after(number, &SearchKey::new(key, index), Arc::clone(&upper_lock));
        let lower_shared_len = directory.shared_len(number);
        let upper_shared_len = directory.shared_len(number + 1);
        drop(directory);

        *upper = lower.split_off(position);
        upper.narrow(upper_shared_len);
        drop(upper);

        // The lower leaf's buffer still holds the bytes of the cells that have moved. They are
        // freed now, because with ascending keys no later insert reaches this leaf.
        lower.narrow(lower_shared_len);
        lower.make_room(|| self.horizon());
    }

    /// Returns the newest version of `full_key` at or below `at`.
    pub(crate) fn get(&self, full_key: &[u8], at: Index) -> Option<Found> {
        let hash = hash(full_key);
        if !self.filter.may_contain(hash) {
            return None;
        }

        let sought = SearchKey::new(full_key, at.min(self.last()));
        let directory = self.directory();
        let mut number = directory.leaf_of(&sought);
        loop {
            if let Some(found) = directory.read_leaf(number).get(&sought, hash) {
                return Some(found);
            }

            // The older versions of the key may be in the next leaf.
            let bounds = &directory.bounds;
            if !bounds.has_prefix_of(number, &sought) || bounds.get(number)?.0 != full_key {
                return None;
            }
            number += 1;
        }
    }

    /// Returns an invalid cursor for a reader at `at`.
    pub(crate) fn cursor(self: &Arc<Self>, at: Index) -> MemtableCursor {
        let last = self.last();
        MemtableCursor {
            memtable: Arc::clone(self),
            reader: Visibility { at: at.min(last), last },
            run: Run::default(),
            next_run: Run::default(),
            at: 0,
            run_len: RUN_LEN_MIN,
        }
    }

    /// Returns ascending full keys that divide a sealed memtable into at most `parts` parts with
    /// about equal numbers of cells.
    pub(crate) fn split_keys(&self, parts: usize) -> Vec<Vec<u8>> {
        let directory = self.directory();
        let leaves = directory.leaves.len();
        let key = |part: usize| {
            // The boundary is `part * leaves / parts` leaves from the start. The quotient selects
            // the leaf, and the remainder the position within it.
            let guard = directory.sorted_leaf(part * leaves / parts);
            let first = guard.sorted();
            let position = part * leaves % parts * first.len() / parts;
            first.get(position).map(|(key, _)| key.to_vec())
        };

        let mut keys: Vec<_> = (1..parts).filter_map(key).collect();
        keys.dedup();
        keys
    }

    /// Returns the numbers of the leaves that overlap `range`. Inserts can raise them.
    pub(crate) fn leaves_of(&self, range: &FullRange) -> std::ops::Range<usize> {
        let directory = self.directory();
        let leaf_of = |key: &[u8]| directory.leaf_of(&SearchKey::new(key, Index::NEWEST));
        leaf_of(&range.start)..leaf_of(&range.end) + 1
    }

    /// Passes the cells of a leaf that are within `range` to `visit`, which must not use the
    /// memtable.
    pub(crate) fn visit_leaf(
        &self,
        number: usize,
        range: &FullRange,
        mut visit: impl FnMut(Cell<'_>),
    ) {
        let directory = self.directory();
        let guard = directory.sorted_leaf(number);
        let leaf = guard.sorted();
        for position in 0..leaf.len() {
            let cell = leaf.cells.cell(leaf.number(position));
            if cell.index <= self.last() && range.contains(cell.key) {
                visit(cell);
            }
        }
    }

    /// Estimates the bytes of the keys and values of the puts that `selects` accepts by their full
    /// key and index, from a sample.
    pub(crate) fn estimate_size(&self, selects: impl Fn(&[u8], Index) -> bool) -> u64 {
        self.samples().puts.estimate(|key, index| {
            let found = selects(key, index).then(|| self.get(key, index)).flatten();
            found.map_or(0, |found| (key.len() + found.value.len()) as u64)
        })
    }

    /// Returns the estimated memory use, in bytes.
    pub(crate) fn size(&self) -> usize {
        self.size.load(Ordering::Relaxed)
    }

    /// Returns whether no insert has finished yet. The memtable then has no cell that an existing
    /// reader can see, because an entry is applied only after its insert has added to the size, and
    /// the size never shrinks. The ordering of the applied index also publishes that addition.
    pub(crate) fn is_empty(&self) -> bool {
        self.size() == 0
    }
}

fn value_of<'b>(op: &Op<'b>) -> &'b [u8] {
    if let OpKind::Put(value) = op.kind { value } else { &[] }
}

/// Returns the number of bytes that `op` adds to a chunk.
fn chunked_len(op: &Op<'_>) -> usize {
    Some(value_of(op).len()).filter(|len| *len > SMALL_LEN_MAX).unwrap_or(0)
}

/// Removes as many of the first `ops` as fit one chunk, and returns them with that chunk if they
/// need it.
fn pack<'a, 'b>(ops: &mut &'a [Op<'b>]) -> (&'a [Op<'b>], Option<Chunk>) {
    let mut len = 0;
    let fitting = ops.iter().take_while(|op| {
        let fits = len == 0 || len + chunked_len(op) <= CHUNK_LEN_MAX;
        len += if fits { chunked_len(op) } else { 0 };
        fits
    });
    let (packed, rest) = ops.split_at(fitting.count());
    *ops = rest;

    let chunk = (len > 0).then(|| {
        // A chunk with one value need not be filled with zeros first.
        if let Some(only) = packed.iter().find(|op| chunked_len(op) == len) {
            return Chunk::from(value_of(only));
        }

        let mut chunk: Chunk = std::iter::repeat_n(0, len).collect();
        let mut room = Arc::get_mut(&mut chunk).expect("it is not shared yet");
        for op in packed {
            let place = room.split_off_mut(..chunked_len(op)).expect("the lengths were added up");
            place.copy_from_slice(&value_of(op)[..place.len()]);
        }
        chunk
    });
    (packed, chunk)
}

// Offsets in a leaf have 32 bits.
const _: () = assert!(BATCH_LEN_MAX < 1 << 31);

/// The number of cells that a cursor copies after a seek. Many seeks need only one or two.
const RUN_LEN_MIN: usize = 4;
/// The maximum number of cells that a cursor copies at once during a long scan.
const RUN_LEN_MAX: usize = 128;
/// A run that has copied more than this many bytes is followed by a shorter one. Like a chunk, a
/// run stays in memory as long as one of its values does.
const RUN_BYTES_MAX: usize = CHUNK_LEN_MAX;

/// A cursor over a memtable for a reader at one index. It skips most of the cells that are shadowed
/// at that index, and no others. It may or may not see cells inserted after it was created.
///
/// It does return cells that are too new for the reader. Skipping them here could take it far
/// beyond the end of the range that the reader wants.
///
/// It holds no lock between calls. Instead it copies a few consecutive cells, and fetches the next
/// ones when those are exhausted.
pub(crate) struct MemtableCursor {
    memtable: Arc<Memtable>,
    reader: Visibility,
    /// A copy of the cells around the position.
    run: Run,
    /// A buffer for the next run.
    next_run: Run,
    /// The position in `run`. It is out of bounds if the cursor is invalid.
    at: usize,
    /// The length of the next run.
    run_len: usize,
}

/// The place of a run, relative to a position.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RunStart {
    /// The run starts at or after the position.
    AtOrAfter,
    /// The run starts strictly after the position.
    After,
    /// The run ends strictly before the position.
    Before,
}

impl MemtableCursor {
    /// Copies a run of cells and moves to the one nearest to `sought`.
    fn take(&mut self, from: RunStart, sought: &SearchKey<'_>) {
        let Self { reader, run_len, .. } = *self;
        let run = &mut self.run.rewrite(run_len);

        let directory = self.memtable.directory();
        let last = directory.leaves.len() - 1;
        let mut number = directory.leaf_of(sought);

        // Count and copy under one lock. Otherwise a concurrent insert could shift the cells.
        let guard = directory.sorted_leaf(number);
        let leaf = guard.sorted();
        match from {
            RunStart::AtOrAfter => {
                leaf.copy_forward(leaf.count_before(sought), reader, run, run_len)
            }
            RunStart::After => leaf.copy_forward(leaf.count_up_to(sought), reader, run, run_len),
            RunStart::Before => leaf.copy_backward(leaf.count_before(sought), reader, run, run_len),
        }
        drop(guard);

        if from != RunStart::Before {
            while run.len() < run_len && number < last {
                // The shadowed versions of the last key may fill many leaves.
                let oldest = run.last_shadowing(reader.at).map(SearchKey::oldest);
                let beyond = oldest.map(|oldest| (directory.leaf_of(&oldest), oldest));
                let beyond = beyond.filter(|(covering, _)| *covering > number);

                number = beyond.as_ref().map_or(number + 1, |(covering, _)| *covering);
                let guard = directory.sorted_leaf(number);
                let leaf = guard.sorted();
                let start = beyond.map_or(0, |(_, oldest)| leaf.count_up_to(&oldest));
                leaf.copy_forward(start, reader, run, run_len);
            }
            self.at = 0;
        } else {
            while run.len() < run_len && number > 0 {
                // The version that the reader sees is in the leaf that covers it, or in the next.
                let seen = run.last_shadowing(reader.at).map(|key| SearchKey::new(key, reader.at));
                number = seen.map_or(number, |seen| directory.leaf_of(&seen) + 1).min(number - 1);
                let guard = directory.sorted_leaf(number);
                let leaf = guard.sorted();
                leaf.copy_backward(leaf.len(), reader, run, run_len);
            }
            run.reverse();
            self.at = run.len().saturating_sub(1);
        }

        let next_len = if run.bytes_len() > RUN_BYTES_MAX { run_len / 2 } else { run_len * 2 };
        self.run_len = next_len.clamp(RUN_LEN_MIN, RUN_LEN_MAX);
    }

    /// Replaces the exhausted run with the one beside the current cell.
    fn take_adjacent(&mut self, from: RunStart) {
        let run = std::mem::replace(&mut self.run, std::mem::take(&mut self.next_run));
        let Cell { key, index, .. } = run.cell(self.at).expect("the cursor is on a cell");
        self.take(from, &SearchKey::new(key, index));
        self.next_run = run;
    }
}

impl Cursor for MemtableCursor {
    fn seek(&mut self, key: &[u8], index: Index) -> Result<()> {
        self.run_len = RUN_LEN_MIN;
        self.take(RunStart::AtOrAfter, &SearchKey::new(key, index));
        Ok(())
    }

    fn seek_before(&mut self, key: &[u8], index: Index) -> Result<()> {
        self.run_len = RUN_LEN_MIN;
        self.take(RunStart::Before, &SearchKey::new(key, index));
        Ok(())
    }

    fn first(&mut self) -> Result<()> {
        // The empty key at the highest index is the first position.
        self.seek(&[], Index::NEWEST)
    }

    #[inline(always)]
    fn next(&mut self) -> Result<()> {
        if self.at + 1 < self.run.len() {
            self.at += 1;
        } else if self.at < self.run.len() {
            self.take_adjacent(RunStart::After);
        }
        Ok(())
    }

    #[inline(always)]
    fn prev(&mut self) -> Result<()> {
        if self.at > 0 {
            self.at -= 1;
        } else if self.run.len() > 0 {
            self.take_adjacent(RunStart::Before);
        }
        Ok(())
    }

    #[inline(always)]
    fn cell(&self) -> Option<Cell<'_>> {
        self.run.cell(self.at)
    }

    #[inline(always)]
    fn share_value(&self, place: &mut Option<Value>) {
        self.run.share_value(self.at, place);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use strandline_disk::simulated::Random;

    use super::*;
    use crate::testing::{KEYSPACE, OwnedCell, batch, walk};
    use crate::types::key::{compare, full_key};
    use crate::{Batch, Direction};

    /// Returns a memtable in which entry `n` has put the `n`th key, with `n` as its value. Also
    /// returns those cells, oldest first.
    fn filled(keys: impl Iterator<Item = Vec<u8>>) -> (Arc<Memtable>, Vec<OwnedCell>) {
        let memtable = Memtable::new(None);
        let mut cells = Vec::new();
        for (index, key) in (1..).map(Index).zip(keys) {
            let value = index.0.to_le_bytes();
            memtable.insert(index, batch(&key, &value).ops());
            cells.push((full_key(KEYSPACE, &key), index, value.to_vec()));
        }
        (memtable, cells)
    }

    #[test]
    fn a_reader_at_an_index_gets_the_last_write_of_that_index() {
        let memtable = Memtable::new(None);
        for index in 1..=3_u8 {
            let mut batch = batch(b"b", b"lost");
            batch.put(KEYSPACE, b"b", &[index]).unwrap();
            batch.delete(KEYSPACE, &[b'c', index]).unwrap();
            memtable.insert(Index(index.into()), batch.ops());
        }

        let key = full_key(KEYSPACE, b"b");
        assert!(memtable.get(&key, Index(0)).is_none());
        for index in 1..=3_u8 {
            let newest = memtable.get(&key, Index(index.into())).unwrap();
            assert_eq!((&*newest.value, newest.index), (&[index][..], Index(index.into())));
        }
        let deleted = memtable.get(&full_key(KEYSPACE, b"c\x02"), Index(9)).unwrap();
        assert_eq!(deleted.kind, CellKind::Delete);
    }

    #[test]
    fn a_cursor_skips_shadowed_versions_but_never_the_one_that_its_reader_sees() {
        let mut random = Random::new(7);
        let (memtable, writes) = filled((0..4_000).map(|_| {
            // The versions of the first keys fill many leaves. Odd keys have equal prefixes.
            let key = u8::try_from(random.below(40) >> random.below(6)).unwrap();
            [vec![0; 20 * usize::from(key % 2)], vec![key]].concat()
        }));

        for at in (0..=4_000).step_by(125) {
            let expected: BTreeMap<_, _> =
                writes[..at].iter().map(|(key, index, _)| (key, index)).collect();
            for direction in [Direction::Forward, Direction::Backward] {
                let mut cells = walk(&mut memtable.cursor(Index(at as u64)), direction);
                cells.retain(|(_, index, _)| index.0 <= at as u64);
                assert!(cells.len() <= 2 * expected.len(), "{} cells at {at}", cells.len());

                let newest = cells.iter().rev().map(|(key, index, _)| (key, index)).collect();
                assert_eq!(expected, newest, "at {at}");
            }
        }
    }

    #[test]
    fn a_hot_key_takes_few_cells_and_every_reader_keeps_its_version() {
        let mut random = Random::new(7);
        let memtable = Memtable::new(None);
        let mut generation = Generation::default();
        let mut readers = VecDeque::new();
        // Some of these values are in leaves, and some in chunks.
        let value_at = |index: u64| index.to_le_bytes().repeat(index as usize % 40);

        for index in 1..=2_000 {
            let mut batch = Batch::new();
            for key in (0..8).rev() {
                batch.put(KEYSPACE, &[key], &value_at(index)).unwrap();
            }
            memtable.insert(Index(index), batch.ops());

            readers.push_back((index, generation.clone()));
            readers.retain(|(at, _)| at + random.below(8) >= index);
            if random.below(2) == 0 {
                memtable.end_generation(&mut generation, Index(index));
            }
            for (at, _) in &readers {
                let key = full_key(KEYSPACE, &[random.below(8) as u8]);
                assert_eq!(memtable.get(&key, Index(*at)).unwrap().value, value_at(*at));
            }
        }
        assert!(memtable.directory().leaves.len() <= 8, "16,000 cells would need 125 leaves");
    }

    #[test]
    fn threads_insert_their_entries_in_any_order_while_others_read() {
        let memtable = Memtable::new(None);
        let keys_of = |index: u64| [index % 3, index * 617 % 2000].map(|key| format!("{key:04}"));
        let value_of = |index: u64| index.to_le_bytes().repeat(index as usize % 20);

        std::thread::scope(|scope| {
            for thread in 0..4 {
                let memtable = &memtable;
                scope.spawn(move || {
                    for index in (1..=8000).rev().filter(|index| index % 4 == thread) {
                        let mut batch = Batch::new();
                        for key in keys_of(index) {
                            batch.put(KEYSPACE, key.as_bytes(), &value_of(index)).unwrap();
                        }
                        memtable.insert(Index(index), batch.ops());

                        let key = full_key(KEYSPACE, keys_of(index)[1].as_bytes());
                        let mut cursor = memtable.cursor(Index(0));
                        cursor.seek(&key, Index(index)).unwrap();
                        assert_eq!(cursor.value(), value_of(index));
                    }
                });
            }
        });

        for index in 1..=8000 {
            for key in keys_of(index) {
                let found =
                    memtable.get(&full_key(KEYSPACE, key.as_bytes()), Index(index)).unwrap();
                assert_eq!((found.index, &*found.value), (Index(index), &value_of(index)[..]));
            }
        }
    }

    #[test]
    fn no_key_is_missed_while_other_threads_split_its_leaf() {
        const THREADS: u64 = 4;
        let memtable = Memtable::new(None);
        // The threads insert neighbouring keys, so they all work in the last few leaves.
        let key_of = |index: u64| format!("{index:06}").into_bytes();

        std::thread::scope(|scope| {
            for thread in 1..=THREADS {
                let memtable = &memtable;
                scope.spawn(move || {
                    for round in 0..5000_u64 {
                        let index = round * THREADS + thread;
                        memtable.insert(Index(index), batch(&key_of(index), b"").ops());

                        let earlier = round.saturating_sub(round % 32) * THREADS + thread;
                        let key = full_key(KEYSPACE, &key_of(earlier));
                        assert!(memtable.get(&key, Index(index)).is_some(), "{earlier}");
                    }
                });
            }
        });

        let cells = walk(&mut memtable.cursor(Index(0)), Direction::Forward);
        assert!(cells.iter().map(|(_, index, _)| index.0).eq(1..=5000 * THREADS));
    }

    #[test]
    fn a_sealed_memtable_hides_the_entries_after_its_last() {
        let (memtable, mut expected) = filled((0..1000_u32).map(|n| n.to_le_bytes().to_vec()));
        memtable.seal(Index(10));
        assert!(memtable.get(&expected[10].0, Index(1000)).is_none());

        expected.truncate(10);
        for direction in [Direction::Forward, Direction::Backward] {
            assert_eq!(walk(&mut memtable.cursor(Index(1000)), direction), expected);
        }
    }

    #[test]
    fn leaves_tell_keys_apart_behind_a_long_shared_prefix() {
        let key = |number: u64| format!("a collection with a long name/{number:04}").into_bytes();
        let (memtable, _) = filled((0..5000).map(|number| key(number * 617 % 5000 * 2)));
        for number in 0..10_000 {
            let found = memtable.get(&full_key(KEYSPACE, &key(number)), Index(5000));
            assert_eq!(found.is_some(), number % 2 == 0, "{number}");
        }

        let directory = memtable.directory();
        let mut inner = 1..directory.leaves.len() - 1;
        assert!(inner.len() > 30);
        assert!(!inner.any(|number| directory.sorted_leaf(number).sorted().has_equal_prefixes()));
    }

    /// Regression: the lower half of each split kept the memory of all its former cells.
    #[test]
    fn ascending_keys_below_a_higher_one_leave_no_unused_cells() {
        let ascending = (0..2000).map(|number| format!("{number:04}").into_bytes());
        let (memtable, _) = filled(std::iter::once(b"z".to_vec()).chain(ascending));

        let directory = memtable.directory();
        let cells = |number| directory.read_leaf(number).sorted().cells.len();
        assert_eq!((0..directory.leaves.len()).map(cells).sum::<usize>(), 2001);
    }

    #[test]
    fn many_leaves_match_a_sorted_list() {
        let mut random = Random::new(7);
        for is_ascending in [false, true] {
            let (memtable, mut expected) = filled((1..=5_000).map(|index| {
                // Short keys are zero-padded in a prefix, and long keys extend beyond it.
                let number = if is_ascending { index } else { random.below(900) };
                format!("{number:04}").repeat(if number % 2 == 0 { 1 } else { 5 }).into_bytes()
            }));
            expected.sort_by(|a, b| compare((&a.0, a.1), (&b.0, b.1)));

            let mut cursor = memtable.cursor(Index(0));
            for direction in [Direction::Forward, Direction::Backward] {
                assert!(walk(&mut cursor, direction) == expected, "{direction:?}");
            }

            let index_of = |cursor: &MemtableCursor| cursor.cell().map(|cell| cell.index);
            let mut before = None;
            for (key, index, _) in expected {
                assert_eq!(memtable.get(&key, index).unwrap().index, index);
                cursor.seek_before(&key, index).unwrap();
                assert_eq!(index_of(&cursor), before);
                cursor.seek(&key, index).unwrap();
                assert_eq!(index_of(&cursor), Some(index));
                cursor.prev().unwrap();
                assert_eq!(index_of(&cursor), before.replace(index));
            }
        }
    }

    #[test]
    fn copies_of_long_keys_are_charged_or_bounded() {
        const KEY_LEN: usize = 8000;
        let (memtable, _) = filled((0..120).map(|number| vec![number; KEY_LEN]));
        assert!(memtable.size() > 2 * 120 * KEY_LEN, "the sample has a copy of each key");

        let mut cursor = memtable.cursor(Index::NEWEST);
        cursor.first().unwrap();
        while cursor.cell().is_some() {
            assert!(cursor.run.bytes().len() <= 2 * RUN_BYTES_MAX);
            cursor.next().unwrap();
        }
    }
}
