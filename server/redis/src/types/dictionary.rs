//! The storage of hashes and sets: a map from names to values with dense positions.
//!
//! | row key                    | value                               |
//! |----------------------------|-------------------------------------|
//! | `p`, position (8 bytes)    | length of the name, name, value     |
//! | `n`, name                  | position                            |
//! | `d`, SHA-256 of the name   | position, for a name over 256 bytes |
//!
//! The positions are `0..len`. Removing an item moves the last item into the gap, so a scan never
//! crosses a tombstone and a uniformly random item is one lookup away. An item only ever moves to a
//! lower position, so a cursor that walks downwards misses no item that stays.

use sha2::{Digest, Sha256};
use strandline_engine::{Range, Value};

use super::Collection;
use crate::encoding::number::{
    ordered, push_sized, push_varint, split_ordered, take_sized, take_varint,
};
use crate::error::Result;
use crate::state::apply::Apply;
use crate::state::budget::Store;

/// Longer names are replaced by their digest in row keys, which the engine limits in size.
pub(super) const INLINE_NAME_LEN_MAX: usize = 256;

/// The fields of a [hash](super::Hash), or a set with empty values.
#[derive(Debug)]
pub struct Dictionary {
    /// The underlying rows.
    pub rows: Collection,
}

/// A name with its value.
#[derive(Clone, Debug)]
pub struct Item {
    row: Value,
    name: std::ops::Range<usize>,
}

impl Item {
    fn decode(row: Value) -> Option<Self> {
        let mut rest = &row[..];
        let name_len = take_sized(&mut rest)?.len();
        let end = row.len() - rest.len();
        Some(Self { row, name: end - name_len..end })
    }

    /// Returns the field of a hash or the member of a set.
    pub fn name(&self) -> &[u8] {
        &self.row[self.name.clone()]
    }

    /// Returns the value.
    pub fn value(&self) -> &[u8] {
        &self.row[self.name.end..]
    }
}

impl From<Collection> for Dictionary {
    fn from(rows: Collection) -> Self {
        Self { rows }
    }
}

impl Dictionary {
    /// Returns the number of items.
    pub fn len(&self) -> u64 {
        self.rows.len
    }

    /// Returns whether there are no items.
    pub fn is_empty(&self) -> bool {
        self.rows.len == 0
    }

    /// Returns whether an item has this name.
    pub fn contains(&self, store: &dyn Store, name: &[u8]) -> Result<bool> {
        Ok(self.position(store, name)?.is_some())
    }

    /// Returns the item with this name.
    pub fn get(&self, store: &dyn Store, name: &[u8]) -> Result<Option<Item>> {
        self.position(store, name)?.map(|position| self.at(store, position)).transpose()
    }

    /// Returns the item at a position below [`len`](Self::len).
    pub fn at(&self, store: &dyn Store, position: u64) -> Result<Item> {
        let row = self.rows.require(store, &position_key(position))?;
        Item::decode(row).ok_or_else(|| self.rows.corrupt())
    }

    /// Returns all items.
    pub fn iter<'a>(&'a self, store: &'a dyn Store) -> impl Iterator<Item = Result<Item>> + 'a {
        self.iter_from(store, 0)
    }

    /// Returns the items from a position on.
    pub(crate) fn iter_from<'a>(
        &'a self,
        store: &'a dyn Store,
        position: u64,
    ) -> impl Iterator<Item = Result<Item>> + 'a {
        let range = Range::half_open(&position_key(position), Some(&position_key(self.len())));
        let rows = self.rows.range(store, range);
        rows.map(|row| Item::decode(row?.1).ok_or_else(|| self.rows.corrupt()))
    }

    /// Inserts or replaces an item, and returns whether it is new.
    pub fn insert(&mut self, apply: &mut Apply<'_>, name: &[u8], value: &[u8]) -> Result<bool> {
        match self.position(apply, name)? {
            Some(position) => self.put_item(apply, position, name, value).map(|()| false),
            None => self.append(apply, name, value).map(|()| true),
        }
    }

    /// Adds an item whose name is known to be absent.
    pub fn append(&mut self, apply: &mut Apply<'_>, name: &[u8], value: &[u8]) -> Result {
        self.put_item(apply, self.len(), name, value)?;
        self.put_position(apply, name, self.len())?;
        self.rows.len += 1;
        Ok(())
    }

    /// Removes an item, and returns whether it existed.
    pub fn remove(&mut self, apply: &mut Apply<'_>, name: &[u8]) -> Result<bool> {
        let Some(mut gap) = self.position(apply, name)? else { return Ok(false) };
        self.rows.delete(apply, &name_key(name))?;
        let last = self.len() - 1;
        // A packed dictionary shifts all later items. This keeps the insertion order, which Redis
        // also does for small hashes.
        let first_moved = if self.rows.is_packed() { gap + 1 } else { last.max(gap + 1) };
        for position in first_moved..=last {
            let item = self.at(apply, position)?;
            self.rows.delete(apply, &position_key(position))?;
            self.rows.put(apply, &position_key(gap), &item.row)?;
            self.put_position(apply, item.name(), gap)?;
            gap = position;
        }
        if first_moved > last {
            self.rows.delete(apply, &position_key(last))?;
        }
        self.rows.len = last;
        Ok(true)
    }

    /// Returns the item that a row holds or points to, if there is one.
    pub(super) fn item_in_row(&self, store: &dyn Store, row_key: &[u8]) -> Result<Option<Item>> {
        let position = match row_key.strip_prefix(b"p") {
            Some(number) => split_ordered(number).map(|(position, _)| position),
            None => self.rows.get(store, row_key)?.and_then(|row| take_varint(&mut &row[..])),
        };
        position.filter(|position| *position < self.len()).map(|at| self.at(store, at)).transpose()
    }

    pub(super) fn position(&self, store: &dyn Store, name: &[u8]) -> Result<Option<u64>> {
        // A long name is hashed, which is slower than copying it.
        store.budget().count_work(name.len())?;
        let Some(row) = self.rows.get(store, &name_key(name))? else { return Ok(None) };
        let position = take_varint(&mut &row[..]).filter(|position| *position < self.len());
        position.map(Some).ok_or_else(|| self.rows.corrupt())
    }

    fn put_item(
        &mut self,
        apply: &mut Apply<'_>,
        position: u64,
        name: &[u8],
        value: &[u8],
    ) -> Result {
        let mut row = Vec::with_capacity(name.len() + value.len() + 2);
        push_sized(&mut row, name);
        row.extend_from_slice(value);
        self.rows.put(apply, &position_key(position), &row)
    }

    fn put_position(&mut self, apply: &mut Apply<'_>, name: &[u8], position: u64) -> Result {
        let mut row = Vec::new();
        push_varint(&mut row, position);
        self.rows.put(apply, &name_key(name), &row)
    }
}

fn position_key(position: u64) -> [u8; 9] {
    let mut key = [b'p'; 9];
    key[1..].copy_from_slice(&ordered(position));
    key
}

/// Returns a row key of bounded length that identifies a name.
pub(super) fn name_key(name: &[u8]) -> Vec<u8> {
    if name.len() <= INLINE_NAME_LEN_MAX {
        [b"n", name].concat()
    } else {
        [&b"d"[..], &Sha256::digest(name)[..]].concat()
    }
}
