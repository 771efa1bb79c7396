//! The keys that the latest entries have written, on any node.
//!
//! A proof names the index of its snapshot. If no entry since then has touched its ranges, their
//! hash must still be the same, and the replica need not read them again. That keeps a long scan
//! from delaying the writes behind it. It is only a shortcut: a replica that has just restarted
//! computes the hash, and reaches the same verdict.

use std::collections::VecDeque;

use strandline_engine::Index;

use crate::write::history::{Footprint, ReadSet};

/// The memory for the footprints, in bytes.
const SIZE_MAX: usize = 16 << 20;

#[derive(Default)]
pub(crate) struct RecentWrites {
    /// Every write after this index is in `writes`. It is `None` before the first entry.
    complete_after: Option<Index>,
    last: Index,
    writes: VecDeque<(Index, Footprint)>,
    size: usize,
}

impl RecentWrites {
    /// Notes that the entry at `index` is about to be applied.
    pub(crate) fn begin_entry(&mut self, index: Index) {
        if self.complete_after.is_none() || index <= self.last {
            *self = Self { complete_after: Some(Index(index.0 - 1)), ..Self::default() };
        }
        self.last = index;
    }

    /// Records the keys that the current entry writes.
    pub(crate) fn record(&mut self, footprint: Footprint) {
        self.size += footprint.size();
        self.writes.push_back((self.last, footprint));

        while self.size > SIZE_MAX
            && let Some((index, footprint)) = self.writes.pop_front()
        {
            self.size -= footprint.size();
            self.complete_after = Some(index);
        }
    }

    /// Returns whether an entry after `snapshot` has written a key in `reads`, if that is known.
    /// The index 0 stands for a snapshot that is not a committed state.
    pub(crate) fn has_written(&self, snapshot: Index, reads: &ReadSet) -> Option<bool> {
        if snapshot == Index(0) || snapshot < self.complete_after? {
            return None;
        }
        let mut later = self.writes.iter().rev().take_while(|(index, _)| *index > snapshot);
        Some(later.any(|(_, footprint)| reads.intersects(footprint)))
    }
}
