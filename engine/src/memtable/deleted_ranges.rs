//! The range deletions of a memtable.
//!
//! A range deletion hides every older cell in its range, in this memtable and in everything older.
//! It exists only in memory and in the WAL. The flush of its memtable
//! [expands](crate::compaction::range_deletion) it into ordinary tombstones.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{PoisonError, RwLock};

use crate::Index;
use crate::types::key::FullRange;

/// A memtable is sealed when it holds this many range deletions, because every read checks them.
const COUNT_MAX: usize = 128;

/// Deleted ranges with the indexes of their entries, oldest first.
#[derive(Default)]
pub(crate) struct DeletedRanges {
    ranges: RwLock<Vec<(FullRange, Index)>>,
    /// The length of `ranges`, so that reads take no lock while there are none.
    count: AtomicUsize,
}

impl DeletedRanges {
    /// Adds the deletion of the entry at `index`, which must not be visible yet.
    pub(crate) fn add(&self, range: FullRange, index: Index) {
        self.ranges.write().unwrap_or_else(PoisonError::into_inner).push((range, index));
        self.count.fetch_add(1, Ordering::Release);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    /// Returns whether the memtable should be sealed.
    pub(crate) fn is_full(&self) -> bool {
        self.count.load(Ordering::Acquire) >= COUNT_MAX
    }

    /// Returns whether a reader at `at` sees the cell of `full_key` at `written` as deleted.
    pub(crate) fn hides(&self, full_key: &[u8], written: Index, at: Index) -> bool {
        if self.is_empty() {
            return false;
        }
        let ranges = self.ranges.read().unwrap_or_else(PoisonError::into_inner);
        let mut later = ranges.iter().rev().take_while(|(_, index)| *index > written);
        later.any(|(range, index)| *index <= at && range.contains(full_key))
    }

    /// Returns a copy of the deletions, oldest first.
    pub(crate) fn to_vec(&self) -> Vec<(FullRange, Index)> {
        self.ranges.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
