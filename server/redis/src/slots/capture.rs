//! The keys of the rows that have changed since the mover last sent them.
//!
//! The machine adds keys after their entries have become visible. The mover removes keys and then
//! reads the rows from a new view. Every change is therefore either in that view or still in the
//! set. Only keys are kept, so a row that changes often costs no more than one that changes once.

use std::collections::BTreeSet;
use std::sync::Mutex;

use strandline_engine::KeyspaceId;
use strandline_replication::cluster::SlotSet;

use crate::clients::lock;
use crate::encoding::key;

/// The most memory that the keys may take. Beyond it, the move is cancelled.
const CAPTURE_LEN_MAX: usize = 64 << 20;
/// The memory that a key takes in addition to its bytes.
const KEY_OVERHEAD: usize = 64;

/// The keyspace and key of a head or an element row.
pub(crate) type RowKey = (KeyspaceId, Vec<u8>);

/// The changed rows of the slots of one move, on the replica that runs its mover.
#[derive(Debug)]
pub(crate) struct Capture {
    slots: SlotSet,
    /// `None` once a change has been missed.
    changed: Mutex<Option<Changed>>,
}

#[derive(Debug, Default)]
struct Changed {
    keys: BTreeSet<RowKey>,
    len: usize,
}

impl Capture {
    pub(crate) fn new(slots: SlotSet) -> Capture {
        Capture { slots, changed: Mutex::new(Some(Changed::default())) }
    }

    /// Adds those of `keys` that are in the slots of the move.
    pub(crate) fn add(&self, keys: impl Iterator<Item = RowKey>) {
        let mut guard = lock(&self.changed);
        let Some(changed) = &mut *guard else { return };
        for (keyspace, key) in keys {
            let len = key.len() + KEY_OVERHEAD;
            if key::slot_of_row(keyspace, &key).is_some_and(|slot| self.slots.contains(slot))
                && changed.keys.insert((keyspace, key))
            {
                changed.len += len;
            }
        }
        if changed.len > CAPTURE_LEN_MAX {
            *guard = None;
        }
    }

    /// Removes up to `count` keys.
    pub(crate) fn take(&self, count: usize) -> Vec<RowKey> {
        let mut guard = lock(&self.changed);
        let Some(changed) = &mut *guard else { return Vec::new() };
        let keys: Vec<_> = std::iter::from_fn(|| changed.keys.pop_first()).take(count).collect();
        changed.len -= keys.iter().map(|(_, key)| key.len() + KEY_OVERHEAD).sum::<usize>();
        keys
    }

    /// Returns the number of keys, or `None` if a change has been missed.
    pub(crate) fn count(&self) -> Option<usize> {
        lock(&self.changed).as_ref().map(|changed| changed.keys.len())
    }

    /// Records that rows have changed without their keys being added.
    pub(crate) fn invalidate(&self) {
        *lock(&self.changed) = None;
    }
}
