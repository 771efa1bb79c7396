//! The table in which the [overlay](super::overlay) keeps its rows.
//!
//! Nearly all accesses are lookups, so it is a hash table. A row also enters an ordered index, but
//! only once a scan of its keyspace needs that.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::ops::Bound;
use std::sync::Arc;

use hashbrown::HashTable;
use hashbrown::hash_table::Entry;
use strandline_engine::{Direction, KeyspaceId, Range, Value};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The number of keyspaces, including the default one.
pub(super) const KEYSPACE_COUNT: usize = 4;

/// Concatenates slices with one allocation. Converting a vector would take two.
pub(super) fn concat(parts: [&[u8]; 3]) -> Arc<[u8]> {
    let len = parts.iter().map(|part| part.len()).sum();
    let mut bytes: Arc<[u8]> = std::iter::repeat_n(0, len).collect();
    copy_parts(parts, Arc::get_mut(&mut bytes).expect("the bytes are not shared yet"));
    bytes
}

/// Copies slices to the start of `room`, one after another.
pub(super) fn copy_parts(parts: [&[u8]; 3], mut room: &mut [u8]) {
    for part in parts {
        room.split_off_mut(..part.len()).expect("there is room").copy_from_slice(part);
    }
}

/// Finds a row without hashing or comparing its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RowId {
    hash: u64,
    serial: u64,
}

/// The result of one write to a row.
#[derive(Debug)]
pub(super) struct Version {
    /// The key, followed by the value.
    bytes: Arc<[u8]>,
    key_len: usize,
    is_deleted: bool,
    pub(super) sequence: u64,
    /// The number of writes to the row in the round of this one.
    pub(super) round_writes: u32,
    /// Whether those writes have changed only the expiry time of a head.
    pub(super) is_renewal: Cell<bool>,
}

impl Version {
    /// Creates a version whose value has two parts, or a deletion.
    pub(super) fn new(key: &[u8], value: Option<[&[u8]; 2]>, sequence: u64) -> Self {
        let [first, second] = value.unwrap_or_default();
        let bytes = concat([key, first, second]);
        Self {
            bytes,
            key_len: key.len(),
            is_deleted: value.is_none(),
            sequence,
            round_writes: 1,
            is_renewal: Cell::new(false),
        }
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.bytes[..self.key_len]
    }

    pub(super) fn value(&self) -> Option<&[u8]> {
        (!self.is_deleted).then(|| &self.bytes[self.key_len..])
    }

    pub(super) fn shared_value(&self) -> Option<Value> {
        (!self.is_deleted).then(|| Value::tail_of(self.bytes.clone(), self.key_len))
    }

    pub(super) fn value_len(&self) -> usize {
        self.bytes.len() - self.key_len
    }
}

#[derive(Debug)]
pub(super) struct Row {
    pub(super) id: RowId,
    pub(super) keyspace: KeyspaceId,
    pub(super) version: Version,
    is_indexed: Cell<bool>,
}

#[derive(Debug)]
pub(super) struct Rows {
    table: HashTable<Row>,
    /// Keeps clients from choosing keys that collide. No result depends on it.
    seed: u64,
    last_serial: u64,
    indexes: [RefCell<BTreeMap<Vec<u8>, RowId>>; KEYSPACE_COUNT],
}

impl Default for Rows {
    fn default() -> Self {
        let seed = RandomState::new().hash_one(0);
        Self { table: HashTable::new(), seed, last_serial: 0, indexes: Default::default() }
    }
}

impl Rows {
    pub(super) fn find(&self, keyspace: KeyspaceId, key: &[u8]) -> Option<&Version> {
        let hash = xxh3_64_with_seed(key, self.seed);
        self.table.find(hash, |row| row.is(hash, keyspace, key)).map(|row| &row.version)
    }

    pub(super) fn get(&self, id: RowId) -> Option<&Row> {
        self.table.find(id.hash, |row| row.id == id)
    }

    /// Makes `version` that of its row. Returns the row and its previous version.
    pub(super) fn insert(
        &mut self,
        keyspace: KeyspaceId,
        version: Version,
    ) -> (&mut Row, Option<Version>) {
        let hash = xxh3_64_with_seed(version.key(), self.seed);
        match self.table.entry(hash, |row| row.is(hash, keyspace, version.key()), |row| row.id.hash)
        {
            Entry::Occupied(entry) => {
                let row = entry.into_mut();
                let previous = std::mem::replace(&mut row.version, version);
                (row, Some(previous))
            }
            Entry::Vacant(entry) => {
                self.last_serial += 1;
                let id = RowId { hash, serial: self.last_serial };
                let row = Row { id, keyspace, version, is_indexed: Cell::new(false) };
                (entry.insert(row).into_mut(), None)
            }
        }
    }

    /// Puts back an earlier version of a row.
    pub(super) fn restore(&mut self, id: RowId, version: Version) {
        self.table.find_mut(id.hash, |row| row.id == id).expect("the row exists").version = version;
    }

    /// Removes a row if its version satisfies `condition`.
    pub(super) fn remove_if(&mut self, id: RowId, condition: impl Fn(&Version) -> bool) {
        if let Ok(entry) = self.table.find_entry(id.hash, |row| row.id == id)
            && condition(&entry.get().version)
        {
            let (row, _) = entry.remove();
            if row.is_indexed.get() {
                self.indexes[row.keyspace.0 as usize].get_mut().remove(row.version.key());
            }
        }
    }

    /// Frees the room for more than `count` rows.
    pub(super) fn shrink_to(&mut self, count: usize) {
        self.table.shrink_to(count, |row| row.id.hash);
    }

    /// Adds those of `ids` that are rows of `keyspace` to its index.
    pub(super) fn index(&self, keyspace: KeyspaceId, ids: impl Iterator<Item = RowId>) {
        let mut index = self.indexes[keyspace.0 as usize].borrow_mut();
        for row in ids.filter_map(|id| self.get(id)).filter(|row| row.keyspace == keyspace) {
            if !row.is_indexed.replace(true) {
                index.insert(row.version.key().to_vec(), row.id);
            }
        }
    }

    /// Iterates over the [indexed](Self::index) rows in a range, which must not be void.
    pub(super) fn range(
        &self,
        keyspace: KeyspaceId,
        range: Range,
    ) -> impl Iterator<Item = &Version> {
        let mut last: Option<&[u8]> = None;
        std::iter::from_fn(move || {
            let start = range.start.as_ref().map(Vec::as_slice);
            let end = range.end.as_ref().map(Vec::as_slice);

            // Another scan may need the index meanwhile, so each step borrows it again.
            let index = self.indexes[keyspace.0 as usize].borrow();
            let passed = last.map(Bound::Excluded);
            let (_, id) = match range.direction {
                Direction::Forward => index.range::<[u8], _>((passed.unwrap_or(start), end)).next(),
                Direction::Backward => {
                    index.range::<[u8], _>((start, passed.unwrap_or(end))).next_back()
                }
            }?;

            let version = &self.get(*id).expect("a row leaves the index with the table").version;
            last = Some(version.key());
            Some(version)
        })
    }
}

impl Row {
    fn is(&self, hash: u64, keyspace: KeyspaceId, key: &[u8]) -> bool {
        self.id.hash == hash && self.keyspace == keyspace && self.version.key() == key
    }
}
