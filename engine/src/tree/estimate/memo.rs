//! Remembers estimates, so that a repeated call reads nothing.
//!
//! An estimate is reused while the tables and the range deletions are the same, and the memtable
//! has grown too little to change it by a percent. The samples of a new one would err by more than
//! that. A small estimate may be exact, so any write makes it outdated.
//!
//! The memo affects only speed, so it is simply emptied when it is full.

use std::collections::HashMap;
use std::sync::Mutex;

use strandline_disk::sync::lock;

use crate::memtable::CELL_OVERHEAD;
use crate::table::{Table, hash};
use crate::types::key::FullRange;
use crate::{Index, Result, View};

/// The most estimates, and the most blocks, that are remembered.
const ESTIMATES_MAX: usize = 896;
const BLOCKS_MAX: usize = 3584;

/// An estimate may be outdated by one part in this many.
const TOLERANCE: u64 = 128;

/// Estimates of up to this many keys or bytes are never outdated.
const SMALL_COUNT_MAX: u64 = 8 << 10;
const SMALL_SIZE_MAX: u64 = 1 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Quantity {
    Count,
    Size,
}

/// A quantity, and the hashes of the bounds of a range, which themselves can be long.
type Question = (Quantity, u64, u64);

/// The recent estimates of one tree.
#[derive(Default)]
pub(crate) struct Memo {
    estimates: Mutex<HashMap<Question, (Moment, u64)>>,
    /// The bytes of the large values that a block points to, by its table's owner and its number.
    pointed: Mutex<HashMap<(u64, usize), u64>>,
}

/// The state in which an estimate was made.
#[derive(Clone, Copy)]
struct Moment {
    /// These change with everything but a write to the active memtable.
    epoch: (u64, Index, Index),
    index: Index,
    /// The size of the active memtable. It includes the entries that are about to be applied.
    memtable_size: usize,
    /// Whether a batch is among those. Applying it changes the data but not the size.
    has_pending_batch: bool,
}

impl Moment {
    fn of(view: &View) -> Self {
        let state = view.state();
        Self {
            epoch: (state.version.number, state.last_sealed(), state.applied_min),
            index: view.index(),
            memtable_size: state.active.size(),
            has_pending_batch: state.active.has_batch_after(view.index()),
        }
    }

    /// Returns whether an estimate of this moment is still good at `now`.
    fn holds_at(&self, now: &Self, quantity: Quantity, estimate: u64) -> bool {
        if self.epoch != now.epoch || self.index > now.index {
            return false;
        }
        let grown = now.memtable_size.saturating_sub(self.memtable_size) as u64;
        let (change_max, small_max) = match quantity {
            Quantity::Count => (grown / CELL_OVERHEAD as u64, SMALL_COUNT_MAX),
            Quantity::Size => (grown, SMALL_SIZE_MAX),
        };
        let tolerated = estimate.saturating_sub(small_max) / TOLERANCE;
        self.index == now.index || !self.has_pending_batch && change_max < tolerated
    }
}

impl Memo {
    /// Returns an earlier estimate that is good for `view`, or else the result of `estimate`.
    pub(super) fn recall(
        &self,
        view: &View,
        quantity: Quantity,
        range: &FullRange,
        estimate: impl FnOnce() -> Result<f64>,
    ) -> Result<u64> {
        let question = (quantity, hash(&range.start), hash(&range.end));
        let now = Moment::of(view);
        let earlier = lock(&self.estimates).get(&question).copied();
        if let Some((then, estimate)) = earlier
            && then.holds_at(&now, quantity, estimate)
        {
            return Ok(estimate);
        }

        let estimate = estimate()?.round() as u64;
        remember(&self.estimates, ESTIMATES_MAX, question, (now, estimate));
        Ok(estimate)
    }

    /// Returns the bytes that block `number` points to. `measure` reads them from the block.
    pub(super) fn pointed(
        &self,
        table: &Table,
        number: usize,
        measure: impl FnOnce() -> Result<u64>,
    ) -> Result<u64> {
        let block = (table.owner(), number);
        if let Some(pointed) = lock(&self.pointed).get(&block) {
            return Ok(*pointed);
        }
        measure().inspect(|pointed| remember(&self.pointed, BLOCKS_MAX, block, *pointed))
    }
}

fn remember<K: Eq + std::hash::Hash, V>(
    map: &Mutex<HashMap<K, V>>,
    len_max: usize,
    key: K,
    value: V,
) {
    let mut map = lock(map);
    if map.len() >= len_max {
        map.clear();
    }
    map.insert(key, value);
}
