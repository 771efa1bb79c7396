//! The keys that have changed since each [`Feed`](crate::feed::Feed) last sent them.
//!
//! The machine notes a key before its change becomes visible. A feed takes a view first and the keys
//! afterwards, so it has the key of every change in that view. Only keys are kept, and one that
//! changes often costs no more than one that changes once. The keys of the element rows are noted
//! too, so that the feed can send a part of a large value.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use strandline_engine::Index;

use crate::clients::lock;
use crate::encoding::key::ID_LEN;
use crate::encoding::number::ordered;

/// The most memory that the keys of one feed may take. Beyond it, the feed fails.
pub(crate) const CHANGED_LEN_MAX: usize = 256 << 20;
/// Beyond this much memory, only the id of a changed collection is noted, and not its rows.
const ROWS_LEN_MAX: usize = 64 << 20;
/// The memory that a key takes in addition to its bytes.
const KEY_OVERHEAD: usize = 64;

/// Stands for the function libraries among the data keys.
pub(crate) const LIBRARIES: &[u8] = b"";

/// The sets in which the machine notes changed keys.
#[derive(Debug, Default)]
pub(crate) struct Listeners(Mutex<(LastRound, Vec<Weak<ChangedKeys>>)>);

/// The round that the machine has last begun to install.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LastRound {
    pub(crate) index: Index,
    pub(crate) time_ms: u64,
}

impl Listeners {
    /// Adds a set. It gets the changes after the returned index, until it is dropped.
    pub(crate) fn add(&self) -> (Arc<ChangedKeys>, Index) {
        let keys = Arc::new(ChangedKeys(Mutex::new(Some(Keys::default()))));
        let (last, sets) = &mut *lock(&self.0);
        sets.retain(|set| set.strong_count() > 0);
        sets.push(Arc::downgrade(&keys));
        (keys, last.index)
    }

    /// Returns the bytes that all sets take.
    pub(crate) fn unsent_len(&self) -> usize {
        let sets: Vec<_> = lock(&self.0).1.iter().filter_map(Weak::upgrade).collect();
        sets.iter().filter_map(|set| lock(&set.0).as_ref().map(Keys::len)).sum()
    }

    /// Returns the sets for the round at `index`, which the machine is about to install.
    pub(crate) fn begin_round(&self, index: Index, time_ms: u64) -> Vec<Arc<ChangedKeys>> {
        let (last, sets) = &mut *lock(&self.0);
        *last = LastRound { index, time_ms };
        sets.iter().filter_map(Weak::upgrade).collect()
    }

    pub(crate) fn last_round(&self) -> LastRound {
        lock(&self.0).0
    }
}

/// The keys that one feed must send. It is `None` once they have taken too much memory.
#[derive(Debug)]
pub(crate) struct ChangedKeys(Mutex<Option<Keys>>);

#[derive(Debug, Default)]
struct Keys {
    heads: LastChanges,
    rows: LastChanges,
}

impl Keys {
    /// Returns the bytes that the keys take.
    fn len(&self) -> usize {
        self.heads.len + self.rows.len
    }
}

#[derive(Debug, Default)]
struct LastChanges {
    indexes: BTreeMap<Vec<u8>, Index>,
    len: usize,
}

impl LastChanges {
    fn insert(&mut self, key: &[u8], index: Index) {
        let last = self.indexes.entry(key.to_vec()).or_insert_with(|| {
            self.len += key.len() + KEY_OVERHEAD;
            index
        });
        *last = index.max(*last);
    }

    fn after(&self, index: Index) -> impl Iterator<Item = (&Vec<u8>, &Index)> {
        self.indexes.iter().filter(move |(_, last)| **last > index)
    }
}

/// The keys that have changed, in ascending order.
#[derive(Debug)]
pub(crate) struct Changed {
    /// The data keys.
    pub(crate) heads: Vec<Vec<u8>>,
    /// The element keys. An id alone stands for all rows of its collection.
    rows: Vec<Vec<u8>>,
}

impl Changed {
    /// Returns the changed row keys of the collection `id`, or `None` if they are not known.
    pub(crate) fn rows_of(&self, id: u64) -> Option<Vec<&[u8]>> {
        let prefix = ordered(id);
        let later = &self.rows[self.rows.partition_point(|key| key[..] < prefix[..])..];
        let rows = later.iter().map_while(|key| key.strip_prefix(&prefix[..]));
        rows.map(|row| (!row.is_empty()).then_some(row)).collect()
    }
}

impl ChangedKeys {
    pub(crate) fn note(&self, data_key: &[u8], index: Index) {
        self.change(|keys| keys.heads.insert(data_key, index));
    }

    /// Notes the key of an element row, or an id alone for all rows of its collection.
    pub(crate) fn note_row(&self, element_key: &[u8], index: Index) {
        self.change(|keys| {
            let len = if keys.rows.len > ROWS_LEN_MAX { ID_LEN } else { element_key.len() };
            keys.rows.insert(&element_key[..len], index);
        });
    }

    fn change(&self, change: impl FnOnce(&mut Keys)) {
        lock(&self.0).take_if(|keys| {
            change(keys);
            keys.len() > CHANGED_LEN_MAX
        });
    }

    /// Returns all keys, and keeps those that a view at `index` does not show in their last state.
    /// Returns `None` if a change has been missed.
    pub(crate) fn take(&self, index: Index) -> Option<Changed> {
        // The machine waits for this lock, so the keys are examined outside it.
        let Keys { heads, rows } = std::mem::take(lock(&self.0).as_mut()?);
        for (key, last) in heads.after(index) {
            self.note(key, *last);
        }
        for (key, last) in rows.after(index) {
            self.note_row(key, *last);
        }

        let heads = heads.indexes.into_keys().collect();
        Some(Changed { heads, rows: rows.indexes.into_keys().collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encoding::key::element_key;

    #[test]
    fn a_key_is_kept_until_a_view_has_its_last_change() {
        let (keys, _) = Listeners::default().add();
        for (data_key, index) in [(b"a", 1), (b"b", 1), (b"b", 3)] {
            keys.note(data_key, Index(index));
            keys.note_row(&element_key(7, data_key), Index(index));
        }

        for (index, expected) in [(2, &[b"a", b"b"][..]), (3, &[b"b"]), (3, &[])] {
            let changed = keys.take(Index(index)).unwrap();
            assert_eq!(changed.heads, expected);
            assert_eq!(changed.rows_of(7).unwrap(), expected);
        }
    }

    #[test]
    fn too_many_rows_make_their_collection_change_as_a_whole() {
        let (keys, _) = Listeners::default().add();
        keys.note_row(&element_key(6, b"a"), Index(1));
        keys.note_row(&element_key(7, &vec![0; ROWS_LEN_MAX]), Index(1));
        keys.note_row(&element_key(7, b"b"), Index(1));

        let changed = keys.take(Index(1)).unwrap();
        assert_eq!((changed.rows_of(6), changed.rows_of(7)), (Some(vec![&b"a"[..]]), None));
    }
}
