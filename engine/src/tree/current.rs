//! The tree's current [`State`] and its applied index, which a reader needs as one pair.
//!
//! The state is replaced as a whole through an atomic pointer, so readers take no lock to find it.
//! An entry that only adds cells to the active memtable becomes visible when `applied` reaches its
//! index. Any other entry replaces the state, and becomes visible with it.
//!
//! Replacing the state for a range deletion would cost more than the rest of the write, because it
//! copies a part of the set of tombstones. Such tombstones are therefore *deferred*: they wait in a
//! list, and the next replacement adds them all. A reader that finds any makes that replacement
//! itself, under the lock. The next tombstones are then not deferred, so that a program that mixes
//! range deletions with reads rarely makes a reader wait.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use arc_swap::{ArcSwap, Guard};

use crate::Index;
use crate::tree::view::State;
use crate::types::range_tombstones::RangeTombstone;

/// The most tombstones that are deferred. Adding them takes a reader under a millisecond.
const DEFERRED_MAX: usize = 1024;

pub(super) struct Current {
    state: ArcSwap<State>,
    /// The index of the last applied entry. Newer cells are invisible.
    applied: AtomicU64,
    /// Held while the state is replaced.
    replacing: Mutex<Deferred>,
    /// Whether the state lacks deferred tombstones. It changes only under the lock.
    is_behind: AtomicBool,
}

#[derive(Default)]
struct Deferred {
    /// In log order.
    tombstones: Vec<RangeTombstone>,
    /// The number of further entries that defer nothing, because a reader has had to wait.
    pause: usize,
}

impl Current {
    pub(super) fn new(state: State) -> Self {
        Self {
            applied: AtomicU64::new(state.applied_min.0),
            state: ArcSwap::from_pointee(state),
            replacing: Mutex::default(),
            is_behind: AtomicBool::new(false),
        }
    }

    pub(super) fn applied(&self) -> Index {
        Index(self.applied.load(Ordering::Acquire))
    }

    /// Makes the rows of the entry at `index` visible to every reader that sees this index.
    pub(super) fn set_applied(&self, index: Index) {
        self.applied.store(index.0, Ordering::Release);
    }

    /// Returns the state, which may lack the latest range tombstones.
    pub(super) fn state(&self) -> Guard<Arc<State>> {
        let state = self.state.load();
        // The thread that published this state may not have advanced `applied` yet. This thread
        // does it instead of waiting, so that no reader sees an entry's changes with an earlier
        // index.
        if self.applied() < state.applied_min {
            self.applied.fetch_max(state.applied_min.0, Ordering::AcqRel);
        }
        state
    }

    /// Returns an applied index, and a state that has all entries up to it.
    pub(super) fn for_reading(&self) -> (Guard<Arc<State>>, Index) {
        let mut state = self.state();
        loop {
            // The flag is set before the index advances, and cleared after the state is replaced.
            let applied = self.applied();
            if self.is_behind.load(Ordering::Acquire) {
                return self.catch_up();
            }

            // The state is loaded before and after the index. If it was replaced in between, the
            // index may cover entries that went to a memtable which the old state lacks.
            let current = self.state();
            if Arc::ptr_eq(&state, &current) {
                return (state, applied);
            }
            state = current;
        }
    }

    /// Implements [`for_reading`](Self::for_reading) for a state that lacks tombstones.
    #[cold]
    fn catch_up(&self) -> (Guard<Arc<State>>, Index) {
        let mut deferred = self.lock();
        deferred.pause = DEFERRED_MAX;
        let old = (!deferred.tombstones.is_empty()).then(|| self.swap(&mut deferred, |_| ()));

        // Under the lock, the state stays and no tombstone is deferred.
        let current = (self.state(), self.applied());
        drop(deferred);
        drop(old);
        current
    }

    /// Adds the range tombstones of the next entry. That may become visible at once, so its rows
    /// must be in the memtable.
    pub(super) fn add_tombstones(&self, tombstones: impl IntoIterator<Item = RangeTombstone>) {
        let mut deferred = self.lock();
        deferred.tombstones.extend(tombstones);
        if deferred.pause == 0 && deferred.tombstones.len() < DEFERRED_MAX {
            return self.is_behind.store(!deferred.tombstones.is_empty(), Ordering::Release);
        }

        deferred.pause = deferred.pause.saturating_sub(1);
        let old = self.swap(&mut deferred, |_| ());
        drop(deferred);
        drop(old);
    }

    /// Replaces the state with a modified copy, and advances `applied` to its `applied_min`.
    pub(super) fn replace<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut deferred = self.lock();
        let (old, answer) = self.swap(&mut deferred, change);
        drop(deferred);
        drop(old);
        answer
    }

    /// Returns the old state, which the caller should free after it has released the lock.
    fn swap<T>(
        &self,
        deferred: &mut Deferred,
        change: impl FnOnce(&mut State) -> T,
    ) -> (Arc<State>, T) {
        // The tombstones come first, because they belong to the memtable that `change` may seal.
        let mut changed = State::clone(&self.state.load());
        for tombstone in std::mem::take(&mut deferred.tombstones) {
            changed.applied_min = tombstone.index;
            changed.range_tombstones.set(tombstone);
        }
        let answer = change(&mut changed);

        // The state is published before the index. Otherwise a reader could combine the new index
        // with the old state, and see only a part of the entry.
        let applied_min = changed.applied_min;
        let old = self.state.swap(Arc::new(changed));
        self.applied.fetch_max(applied_min.0, Ordering::AcqRel);
        self.is_behind.store(false, Ordering::Release);
        (old, answer)
    }

    fn lock(&self) -> MutexGuard<'_, Deferred> {
        self.replacing.lock().expect("the state lock is not poisoned")
    }
}
