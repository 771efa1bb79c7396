//! The keys that have changed since each [`Feed`](crate::feed::Feed) last sent them.
//!
//! The machine notes a key before its change becomes visible. A feed takes a view first and the keys
//! afterwards, so it has the key of every change in that view. Only keys are kept, and one that
//! changes often costs no more than one that changes once.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use strandline_engine::Index;

use crate::session::lock;

/// The most memory that the keys of one feed may take. Beyond it, the feed fails.
pub(crate) const CHANGED_LEN_MAX: usize = 256 << 20;
/// The memory that a key takes in addition to its bytes.
const KEY_OVERHEAD: usize = 64;

/// Stands for the function libraries among the data keys.
pub(crate) const LIBRARIES: &[u8] = b"";

/// The sets in which the machine notes changed keys.
#[derive(Debug, Default)]
pub(crate) struct Listeners(Mutex<(Index, Vec<Weak<ChangedKeys>>)>);

impl Listeners {
    /// Adds a set. It gets the changes after the returned index, until it is dropped.
    pub(crate) fn add(&self) -> (Arc<ChangedKeys>, Index) {
        let keys = Arc::new(ChangedKeys(Mutex::new(Some(Keys::default()))));
        let (last, sets) = &mut *lock(&self.0);
        sets.retain(|set| set.strong_count() > 0);
        sets.push(Arc::downgrade(&keys));
        (keys, *last)
    }

    /// Returns the bytes that all sets take.
    pub(crate) fn unsent_len(&self) -> usize {
        let sets: Vec<_> = lock(&self.0).1.iter().filter_map(Weak::upgrade).collect();
        sets.iter().filter_map(|set| lock(&set.0).as_ref().map(|keys| keys.len)).sum()
    }

    /// Returns the sets for the round at `index`, which the machine is about to install.
    pub(crate) fn begin_round(&self, index: Index) -> Vec<Arc<ChangedKeys>> {
        let (last, sets) = &mut *lock(&self.0);
        *last = index;
        sets.iter().filter_map(Weak::upgrade).collect()
    }
}

/// The data keys that one feed must send. It is `None` once they have taken too much memory.
#[derive(Debug)]
pub(crate) struct ChangedKeys(Mutex<Option<Keys>>);

#[derive(Debug, Default)]
struct Keys {
    last_changes: BTreeMap<Vec<u8>, Index>,
    len: usize,
}

impl Keys {
    fn insert(&mut self, data_key: &[u8], index: Index) {
        let last = self.last_changes.entry(data_key.to_vec()).or_insert_with(|| {
            self.len += data_key.len() + KEY_OVERHEAD;
            index
        });
        *last = index.max(*last);
    }
}

impl ChangedKeys {
    pub(crate) fn note(&self, data_key: &[u8], index: Index) {
        let mut keys = lock(&self.0);
        keys.take_if(|keys| {
            keys.insert(data_key, index);
            keys.len > CHANGED_LEN_MAX
        });
    }

    /// Returns all keys, and keeps those that a view at `index` does not show in their last state.
    /// Returns `None` if a change has been missed.
    pub(crate) fn take(&self, index: Index) -> Option<Vec<Vec<u8>>> {
        // The machine waits for this lock, so the keys are examined outside it.
        let taken = std::mem::take(lock(&self.0).as_mut()?).last_changes;
        for (data_key, last) in taken.iter().filter(|(_, last)| **last > index) {
            self.note(data_key, *last);
        }
        Some(taken.into_keys().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_kept_until_a_view_has_its_last_change() {
        let (keys, _) = Listeners::default().add();
        for (data_key, index) in [(b"a", 1), (b"b", 1), (b"b", 3)] {
            keys.note(data_key, Index(index));
        }
        assert_eq!(keys.take(Index(2)).unwrap(), [b"a", b"b"]);
        assert_eq!(keys.take(Index(3)).unwrap(), [b"b"]);
        assert!(keys.take(Index(3)).unwrap().is_empty());
    }
}
