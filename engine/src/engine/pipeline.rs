//! The queue of entries between the WAL and the applier. It lets writers insert their rows in
//! parallel, while entries still become visible in log order.
//!
//! The *applier* is the one thread that is applying committed entries (see `commit.rs`).
//!
//! A batch goes through three steps, of which only the first and the last are serial:
//!
//! 1. Under the WAL's lock, it gets an index and an *item* in this queue.
//! 2. Its writer *prepares* it, while other writers prepare theirs. The writer inserts the rows
//!    into a memtable, where no reader sees them yet. The `strandline` crate also copies the batch
//!    to its journal in this step.
//! 3. Once it is committed, the applier takes its item and makes the rows visible.
//!
//! ```text
//!           applied                                      last index of the WAL
//!              v                                                   v
//!   ... 4  5   6 | 7 prepared | 8 being prepared | 9 prepared | 10 being prepared |
//!                      ^
//!          the only entry that can be applied now
//! ```
//!
//! The applier takes the entries in log order, and never one that is being prepared. An entry is
//! therefore visible only when it and all earlier ones are complete. A thread that prepares an
//! entry must not wait for the WAL or for the applier, because they may be waiting for it.
//!
//! A writer may also take consecutive batches through these steps together.
//!
//! An entry at level `Memory` is *early*: it is committed as soon as all earlier entries are. The
//! applier cannot read it from the WAL yet, so its item has a copy.
//!
//! No other lock is taken under the lock of the pipeline. `engine/models` compiles this file with
//! the types of the model checker loom, which is why the type of a memtable is a parameter.

use std::collections::VecDeque;
use std::sync::PoisonError;
#[cfg(not(models))]
use std::sync::{Condvar, Mutex, MutexGuard, atomic::AtomicU64, atomic::Ordering};

#[cfg(models)]
use loom::sync::{Condvar, Mutex, MutexGuard, atomic::AtomicU64, atomic::Ordering};
use strandline_disk::canary;

use crate::Index;

/// The value of `first_unprepared` while no entry is being prepared.
const ALL_PREPARED: u64 = u64::MAX;

/// How often a thread checks for earlier entries before it sleeps. A put is prepared in a few
/// microseconds, which is less than it takes to sleep and be woken.
pub(crate) const SPINS_MAX: usize = if cfg!(models) { 1 } else { 200 };

/// The entries on their way from the WAL to the applier. `M` is a handle of a memtable.
pub(crate) struct Pipeline<M> {
    queue: Mutex<Queue<M>>,
    /// The index of the first entry that is being prepared. It changes only under the lock.
    first_unprepared: AtomicU64,
    /// Notified when `first_unprepared` advances.
    advanced: Condvar,
}

struct Queue<M> {
    /// In log order. An entry that is neither early nor a batch has no item.
    items: VecDeque<QueueItem<M>>,
    last_batch: Index,
    /// The last entry before `last_batch` that was not added as a batch.
    last_other: Index,
    /// The number of threads that wait for `advanced`.
    sleepers: usize,
}

/// The state of one entry, for the applier.
pub(crate) struct QueueItem<M> {
    pub index: Index,
    /// A copy of the entry, if it is early.
    pub early: Option<Vec<u8>>,
    /// The memtable that may have rows of the entry.
    pub memtable: Option<M>,
    /// Whether that memtable has all of them.
    pub is_inserted: bool,
    is_prepared: bool,
}

impl<M: Clone> Pipeline<M> {
    pub(crate) fn new() -> Self {
        let queue = Queue {
            items: VecDeque::new(),
            last_batch: Index(0),
            last_other: Index(0),
            sleepers: 0,
        };
        Self {
            queue: Mutex::new(queue),
            first_unprepared: AtomicU64::new(ALL_PREPARED),
            advanced: Condvar::new(),
        }
    }

    /// Adds early entries that need no preparation. The last has the index `last`. The caller holds
    /// the WAL's lock.
    pub(crate) fn add_early(&self, payloads: Vec<Vec<u8>>, last: Index) {
        let count = u64::try_from(payloads.len()).expect("a length fits 64 bits");
        let mut queue = self.lock();
        for (index, payload) in (last.0 + 1 - count..).map(Index).zip(payloads) {
            let early = Some(payload);
            let item =
                QueueItem { index, early, memtable: None, is_inserted: false, is_prepared: true };
            queue.items.push_back(item);
        }
    }

    /// Adds the batches from `first` to `last`, which the caller is going to prepare. The caller
    /// holds the WAL's lock.
    ///
    /// `early` has a copy of each entry if they are at level `Memory`, and is empty otherwise.
    /// `memtable` is the one that the caller proposes to insert into, and `applied` is the tree's
    /// applied index.
    pub(crate) fn add_batches(
        &self,
        (first, last): (Index, Index),
        early: impl IntoIterator<Item = Vec<u8>>,
        mut memtable: Option<M>,
        applied: Index,
    ) -> Preparation<'_, M> {
        let mut queue = self.lock();
        // A gap in the indexes of batches means that another kind of entry was appended in between.
        if first.0 != queue.last_batch.0 + 1 {
            queue.last_other = Index(first.0 - 1);
        }
        queue.last_batch = last;

        // Another kind of entry may drop a keyspace. Until it is applied, the writer cannot know
        // which of its rows belong in the memtable, so it leaves inserting them to the applier.
        if applied < queue.last_other && !canary!("engine/inserted-before-keyspace-change") {
            memtable = None;
        }

        let mut early = early.into_iter();
        queue.items.extend((first.0..=last.0).map(|index| QueueItem {
            index: Index(index),
            early: early.next(),
            memtable: memtable.clone(),
            is_inserted: false,
            is_prepared: false,
        }));
        if self.first_unprepared.load(Ordering::Relaxed) == ALL_PREPARED {
            self.first_unprepared.store(first.0, Ordering::Release);
        }
        Preparation {
            pipeline: self,
            first,
            last,
            memtable,
            is_inserted: false,
            stays_early: false,
        }
    }

    /// Waits until no entry up to `index`, which must have been appended, is being prepared.
    pub(crate) fn wait_until_prepared(&self, index: Index) {
        if !self.is_soon_prepared(index) {
            drop(self.lock_when_prepared(index));
        }
    }

    /// Like [`wait_until_prepared`](Self::wait_until_prepared), but returns false instead of
    /// sleeping.
    pub(crate) fn is_soon_prepared(&self, index: Index) -> bool {
        for _ in 0..SPINS_MAX {
            if self.is_prepared(index) {
                return true;
            }
            std::hint::spin_loop();
        }
        false
    }

    /// Removes the item of a durable entry, if it has one. Waits until that entry is prepared.
    pub(crate) fn take_durable(&self, index: Index) -> Option<QueueItem<M>> {
        let is_hasty = canary!("engine/applied-while-prepared");
        let mut queue = if is_hasty { self.lock() } else { self.lock_when_prepared(index) };

        // A checkpoint may have replaced earlier entries.
        while queue.items.front().is_some_and(|item| item.index < index) {
            queue.items.pop_front();
        }
        queue.items.pop_front_if(|item| item.index == index)
    }

    /// Removes the first item if it is early and prepared, and all entries before it are applied.
    pub(crate) fn take_early(&self, applied: Index) -> Option<QueueItem<M>> {
        let mut queue = self.lock();
        let first = queue.items.front()?;
        let is_prepared = first.is_prepared || canary!("engine/early-while-prepared");
        let is_committed = first.early.is_some() && first.index.0 <= applied.0 + 1;
        if is_prepared && is_committed { queue.items.pop_front() } else { None }
    }

    pub(crate) fn has_early(&self) -> bool {
        self.lock().items.iter().any(|item| item.early.is_some())
    }

    /// Returns the first entry that may have rows in a memtable that `is_sought` accepts.
    pub(crate) fn first_with_rows(&self, is_sought: impl Fn(&M) -> bool) -> Option<Index> {
        let queue = self.lock();
        let first = queue.items.iter().find(|item| item.memtable.as_ref().is_some_and(&is_sought));
        first.map(|item| item.index)
    }

    fn is_prepared(&self, index: Index) -> bool {
        self.first_unprepared.load(Ordering::Acquire) > index.0
    }

    /// Ignores poisoning, because no change to the queue can panic halfway.
    fn lock(&self) -> MutexGuard<'_, Queue<M>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_when_prepared(&self, index: Index) -> MutexGuard<'_, Queue<M>> {
        let mut queue = self.lock();
        while !self.is_prepared(index) {
            queue.sleepers += 1;
            queue = self.advanced.wait(queue).unwrap_or_else(PoisonError::into_inner);
            queue.sleepers -= 1;
        }
        queue
    }
}

/// Consecutive batches that are being prepared. No later entry is applied while this exists.
///
/// If it is dropped unfinished, as by a panic, the entries are applied from the WAL once they are
/// durable.
pub(crate) struct Preparation<'a, M: Clone> {
    pipeline: &'a Pipeline<M>,
    first: Index,
    last: Index,
    memtable: Option<M>,
    is_inserted: bool,
    stays_early: bool,
}

impl<M: Clone> Preparation<'_, M> {
    pub(crate) fn first(&self) -> Index {
        self.first
    }

    pub(crate) fn last(&self) -> Index {
        self.last
    }

    /// Calls `insert` if the entries have a memtable, and hands them to the applier. Without
    /// `stays_early`, they are committed only when they are durable.
    pub(crate) fn finish(mut self, stays_early: bool, insert: impl FnOnce(&M)) {
        if let Some(memtable) = &self.memtable {
            insert(memtable);
            self.is_inserted = true;
        }
        self.stays_early = stays_early;
    }
}

impl<M: Clone> Drop for Preparation<'_, M> {
    /// Marks the entries as prepared. This runs at the end of `finish` too.
    fn drop(&mut self) {
        let pipeline = self.pipeline;
        let mut queue = pipeline.lock();
        let position = queue.items.binary_search_by_key(&self.first, |item| item.index);
        let position = position.expect("an item stays until it is prepared");

        for item in queue.items.range_mut(position..).take_while(|item| item.index <= self.last) {
            item.is_prepared = true;
            item.is_inserted = self.is_inserted;
            if !self.stays_early && !canary!("engine/early-without-journal") {
                item.early = None;
            }
        }
        // If an earlier entry is still being prepared, its writer advances `first_unprepared` past
        // these.
        if pipeline.first_unprepared.load(Ordering::Relaxed) != self.first.0 {
            return;
        }

        let next = queue.items.range(position..).find(|item| !item.is_prepared);
        pipeline
            .first_unprepared
            .store(next.map_or(ALL_PREPARED, |item| item.index.0), Ordering::Release);
        let has_sleepers = queue.sleepers > 0;
        drop(queue);
        if has_sleepers {
            pipeline.advanced.notify_all();
        }
    }
}
