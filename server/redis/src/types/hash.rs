//! The storage of hashes: a [`Dictionary`], and the expiry times of the fields that have one.
//!
//! | row key       | value                                                                        |
//! |---------------|------------------------------------------------------------------------------|
//! | `e`, name key | the expiry time of the field, as a varint                                    |
//! | `t`, node id  | a node of a [counted tree](super::tree) whose keys are a time and a field    |
//!
//! A hash without expiring fields has none of these rows, and nothing looks for them. The head of
//! any other hash has [`FieldTimes`], which put the key into the expiry keyspace at the time of its
//! first field.
//!
//! The expired fields are the first keys of the tree, so one search counts them. They are hidden at
//! once, and deleted in slices by the commands that use the hash and by active expiry.
//!
//! A hash with many expiring fields also has a [bitmap](super::bitmap) of their positions. The
//! fields that are alive are then those with a clear bit and the last keys of the tree, and a read
//! costs nothing for each field that has expired.

use strandline_engine::Direction;

use super::bitmap::{self, ClearBits};
use super::dictionary::name_key;
use super::tree::Tree;
use super::{Collection, Dictionary, Item};
use crate::encoding::head::{FieldTimes, Head, Kind};
use crate::encoding::number::{ordered, push_varint, split_ordered, take_varint};
use crate::error::Result;
use crate::state::apply::{Apply, KeyState};
use crate::state::budget::{Slice, Store};
use crate::state::events::EventClass;
use crate::state::reader::Reader;

/// A hash gets a bitmap when this many of its fields have a time. It loses it at half as many,
/// which are still too many for a packed hash, whose positions shift.
const BITMAP_FIELDS_MIN: u64 = 512;

/// A hash at one point in time. Call [`save`](Self::save) after changing it.
#[derive(Debug)]
pub struct Hash {
    /// All stored fields, including the expired ones.
    fields: Dictionary,
    /// The expiring fields in order of time. It has the rows only within
    /// [`with_index`](Self::with_index).
    index: Tree,
    times: FieldTimes,
    is_index_changed: bool,
    /// The fields whose time is at most this have expired.
    now_ms: u64,
    /// The number of stored fields that have expired.
    expired: u64,
}

impl Hash {
    /// Opens the hash in a collection, which may be new.
    pub fn open(store: &dyn Store, rows: Collection, now_ms: u64) -> Result<Self> {
        let times = if rows.meta.is_empty() {
            FieldTimes::default()
        } else {
            FieldTimes::decode(&rows.meta).ok_or_else(|| rows.corrupt())?
        };
        let mut hash = Self {
            fields: rows.into(),
            index: Tree::new(Collection::new(Kind::Hash), times.count, times.last_node_id),
            times,
            is_index_changed: false,
            now_ms: now_ms.max(times.passed_ms),
            expired: 0,
        };
        hash.expired = hash.count_through(store, hash.now_ms)?;
        Ok(hash)
    }

    /// Opens the hash in the head that a reader has found for a key. If fields have expired that
    /// are not yet recorded as such, the reader notes the key.
    pub fn read(reader: &mut Reader<'_>, key: &[u8], head: Option<&Head>) -> Result<Self> {
        let mut hash = Self::open(reader, Collection::open(head, Kind::Hash)?, reader.now_ms)?;
        if hash.count_through(reader, hash.times.passed_ms)? < hash.expired {
            reader.note_expired(key, head.map_or(0, |head| reader.expired_by_ms(head)));
        }
        Ok(hash)
    }

    /// Returns the number of fields that have not expired.
    pub fn len(&self) -> u64 {
        self.fields.len() - self.expired
    }

    /// Returns whether all fields have expired, or there are none.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the earliest time of a stored field, unless no field that is alive has a time.
    pub fn first_expiry_ms(&self) -> Option<u64> {
        (self.index.len > self.expired).then_some(self.times.first_ms)
    }

    /// Returns all stored fields, including those that [have expired](Self::is_expired).
    pub fn stored(&self) -> &Dictionary {
        &self.fields
    }

    /// Returns the stored field whose value or expiry time a row holds, if there is one.
    pub(crate) fn field_in_row(&self, store: &dyn Store, row_key: &[u8]) -> Result<Option<Item>> {
        match row_key {
            [b'p', ..] => self.fields.item_in_row(store, row_key),
            [b'e', name_key @ ..] => self.fields.item_in_row(store, name_key),
            _ => Ok(None),
        }
    }

    /// Returns the expiry time of a stored field, if it has one.
    pub fn expire_ms(&self, store: &dyn Store, name: &[u8]) -> Result<Option<u64>> {
        if self.index.len == 0 {
            return Ok(None);
        }
        let Some(row) = self.fields.rows.get(store, &time_key(name))? else { return Ok(None) };
        take_varint(&mut &row[..]).map(Some).ok_or_else(|| self.fields.rows.corrupt())
    }

    /// Returns whether a field is stored, but has expired.
    pub fn is_expired(&self, store: &dyn Store, name: &[u8]) -> Result<bool> {
        Ok(self.expired > 0 && self.expire_ms(store, name)?.is_some_and(|ms| ms <= self.now_ms))
    }

    /// Returns whether a field exists.
    pub fn contains(&self, store: &dyn Store, name: &[u8]) -> Result<bool> {
        Ok(!self.is_expired(store, name)? && self.fields.contains(store, name)?)
    }

    /// Returns a field with its value.
    pub fn get(&self, store: &dyn Store, name: &[u8]) -> Result<Option<Item>> {
        if self.is_expired(store, name)? { Ok(None) } else { self.fields.get(store, name) }
    }

    /// Returns whether most stored fields have expired, so that a read should not pass over them.
    pub fn is_mostly_expired(&self) -> bool {
        self.times.has_bitmap && self.expired > self.len()
    }

    /// Returns the [`len`](Self::len) fields with their values.
    pub fn iter<'a>(&'a self, store: &'a dyn Store) -> Box<dyn Iterator<Item = Result<Item>> + 'a> {
        if self.is_mostly_expired() {
            return match self.live_positions(store) {
                Ok(position_of) => Box::new(
                    (0..self.len()).map(move |rank| self.fields.at(store, position_of(rank)?)),
                ),
                Err(error) => Box::new(std::iter::once(Err(error))),
            };
        }

        let unless_expired = move |item: Result<Item>| -> Result<Option<Item>> {
            let item = item?;
            Ok((!self.is_expired(store, item.name())?).then_some(item))
        };
        Box::new(self.fields.iter(store).map(unless_expired).filter_map(Result::transpose))
    }

    /// Returns a function from `0..len` to the positions of the stored fields that are alive. The
    /// hash must be unchanged.
    pub fn live_positions<'a>(
        &'a self,
        store: &'a dyn Store,
    ) -> Result<Box<dyn Fn(u64) -> Result<u64> + 'a>> {
        assert!(!self.is_index_changed, "the index is read from its rows");
        if self.expired == 0 {
            return Ok(Box::new(Ok));
        }

        let index = Tree::new(self.fields.rows.clone(), self.index.len, self.index.last_id);
        let position_at = move |rank| self.position_of(store, &index.key_at(store, rank)?);

        if self.times.has_bitmap {
            let clear_bits = ClearBits::read(store, &self.fields.rows)?;
            let timeless = self.fields.len() - self.index.len;
            return Ok(Box::new(move |live| match live.checked_sub(timeless) {
                Some(rank) => position_at(self.expired + rank),
                None => Ok(clear_bits.position(live)),
            }));
        }

        let mut gaps = (0..self.expired).map(position_at).collect::<Result<Vec<_>>>()?;
        gaps.sort_unstable();

        // Each gap becomes the number of live fields before it.
        for (gap, earlier_gaps) in gaps.iter_mut().zip(0..) {
            *gap -= earlier_gaps;
        }
        Ok(Box::new(move |live| Ok(live + gaps.partition_point(|gap| *gap <= live) as u64)))
    }

    /// Returns the position of the field that has this key in the index.
    fn position_of(&self, store: &dyn Store, index_key: &[u8]) -> Result<u64> {
        let (_, name) = split_ordered(index_key).ok_or_else(|| self.fields.rows.corrupt())?;
        self.fields.position(store, name)?.ok_or_else(|| self.fields.rows.corrupt())
    }

    /// Sets a field and removes its expiry time. Returns whether it is new.
    pub fn insert(&mut self, apply: &mut Apply<'_>, name: &[u8], value: &[u8]) -> Result<bool> {
        let had_expired = self.persist(apply, name)?.is_some_and(|ms| ms <= self.now_ms);
        Ok(self.fields.insert(apply, name, value)? || had_expired)
    }

    /// Sets a field, which keeps its expiry time.
    pub fn update(&mut self, apply: &mut Apply<'_>, name: &[u8], value: &[u8]) -> Result {
        if self.is_expired(apply, name)? {
            self.persist(apply, name)?;
        }
        self.fields.insert(apply, name, value).map(drop)
    }

    /// Removes a field, and returns whether it existed.
    pub fn remove(&mut self, apply: &mut Apply<'_>, name: &[u8]) -> Result<bool> {
        if self.is_expired(apply, name)? {
            return Ok(false);
        }
        self.persist(apply, name)?;
        self.remove_timeless(apply, name)
    }

    /// Removes a stored field that has no time, and returns whether it existed.
    fn remove_timeless(&mut self, apply: &mut Apply<'_>, name: &[u8]) -> Result<bool> {
        // The last field moves into the gap.
        if self.times.has_bitmap
            && let Some(gap) = self.fields.position(apply, name)?
        {
            let last = self.fields.len() - 1;
            let rows = &mut self.fields.rows;
            if bitmap::replace(apply, rows, last, false)? {
                bitmap::replace(apply, rows, gap, true)?;
            }
        }
        self.fields.remove(apply, name)
    }

    /// Records in the bitmap, if there is one, whether a stored field has a time.
    fn mark(&mut self, apply: &mut Apply<'_>, name: &[u8], has_time: bool) -> Result {
        if self.times.has_bitmap {
            let position = self.fields.position(apply, name)?;
            let position = position.ok_or_else(|| self.fields.rows.corrupt())?;
            bitmap::replace(apply, &mut self.fields.rows, position, has_time)?;
        }
        Ok(())
    }

    /// Creates or deletes the bitmap if the number of fields with a time calls for it.
    fn review_bitmap(&mut self, apply: &mut Apply<'_>) -> Result {
        let had_bitmap = self.times.has_bitmap;
        let count_min = if had_bitmap { BITMAP_FIELDS_MIN / 2 } else { BITMAP_FIELDS_MIN };
        self.times.has_bitmap = self.index.len >= count_min;
        if self.times.has_bitmap == had_bitmap {
            return Ok(());
        }

        let keys = self.with_index(|index| {
            index.range(apply, 0..index.len, Direction::Forward).collect::<Result<Vec<_>>>()
        })?;
        for key in keys {
            let position = self.position_of(apply, &key)?;
            bitmap::replace(apply, &mut self.fields.rows, position, !had_bitmap)?;
        }
        Ok(())
    }

    /// Removes the expiry time of a stored field, and returns it.
    pub fn persist(&mut self, apply: &mut Apply<'_>, name: &[u8]) -> Result<Option<u64>> {
        let Some(expire_ms) = self.expire_ms(apply, name)? else { return Ok(None) };
        self.with_index(|index| index.remove(apply, &index_key(expire_ms, name)))?;
        self.fields.rows.delete(apply, &time_key(name))?;
        self.mark(apply, name, false)?;
        self.expired -= u64::from(expire_ms <= self.now_ms);
        self.is_index_changed = true;
        Ok(Some(expire_ms))
    }

    /// Sets the expiry time of a field that exists. A time in the past removes the field.
    pub fn expire(&mut self, apply: &mut Apply<'_>, name: &[u8], expire_ms: u64) -> Result {
        if expire_ms <= apply.time_ms {
            return self.remove(apply, name).map(drop);
        }
        if expire_ms <= self.now_ms {
            // The clock was set back, and the field would sort among those that have expired.
            self.purge(apply, |_| true)?;
            self.now_ms = apply.time_ms;
        }

        self.persist(apply, name)?;
        self.with_index(|index| index.insert(apply, &index_key(expire_ms, name)))?;
        self.is_index_changed = true;
        self.mark(apply, name, true)?;

        let mut row = Vec::new();
        push_varint(&mut row, expire_ms);
        self.fields.rows.put(apply, &time_key(name), &row)
    }

    /// Returns the time and the name of the field that expires last, if any has a time.
    pub(crate) fn last_expiring(&mut self, store: &dyn Store) -> Result<Option<(u64, Vec<u8>)>> {
        self.index.len.checked_sub(1).map(|last| self.expiring_at(store, last)).transpose()
    }

    /// Deletes the expired fields of any key, as far as the request has room. Returns whether it had
    /// any, in which case the key must be looked up again.
    pub(crate) fn delete_expired_in_passing(apply: &mut Apply<'_>, key: &KeyState) -> Result<bool> {
        if !key.live().is_some_and(|head| head.has_expired_fields(apply.time_ms)) {
            return Ok(false);
        }
        let mut slice = std::mem::take(&mut apply.field_slice);
        let result = Self::delete_expired(apply, key, &mut slice);
        apply.field_slice = slice;
        result.map(|()| true)
    }

    /// Deletes the expired fields of a live key until the slice is full. The rest are recorded as
    /// expired, so they cannot return if the clock is set back.
    pub(crate) fn delete_expired(
        apply: &mut Apply<'_>,
        key: &KeyState,
        slice: &mut Slice,
    ) -> Result {
        let mut hash = Self::open(apply, key.collection(Kind::Hash)?, apply.time_ms)?;
        let has_news = hash.count_through(apply, hash.times.passed_ms)? < hash.expired;
        hash.purge(apply, |len| slice.takes(len))?;

        if has_news {
            hash.save(apply, key, &["hexpired"])
        } else if hash.is_index_changed {
            hash.save(apply, key, &[])
        } else {
            Ok(())
        }
    }

    /// Deletes expired fields for as long as `takes` accepts their size.
    fn purge(&mut self, apply: &mut Apply<'_>, mut takes: impl FnMut(usize) -> bool) -> Result {
        let mut written = 0;
        while self.expired > 0 && takes(written) {
            let before = apply.changes.overlay.round_len();
            let (_, name) = self.expiring_at(apply, 0)?;
            if self.persist(apply, &name)?.is_none() || !self.remove_timeless(apply, &name)? {
                return Err(self.fields.rows.corrupt());
            }
            // A removal rewrites the field that moves into the gap, which can be large.
            written = apply.changes.overlay.round_len().saturating_sub(before);
        }
        Ok(())
    }

    /// Writes a hash that was opened from `key`, and reports the events. The key keeps its expiry
    /// time. If no field is left, the key is deleted and `del` is reported too.
    pub fn save(self, apply: &mut Apply<'_>, key: &KeyState, events: &[&'static str]) -> Result {
        let is_empty = self.is_empty();
        let rows = self.finish(apply)?;
        if !is_empty {
            apply.put_collection(key, &rows, key.expire_ms())?;
        } else if rows.len == 0 && key.live().is_some() {
            apply.remove_head(key)?;
        } else {
            // A time in the past leaves the remaining rows to the garbage queue.
            apply.put_collection(key, &rows, Some(apply.time_ms))?;
        }

        for event in events {
            apply.notify(EventClass::Hash, event, key);
        }
        if is_empty {
            apply.notify(EventClass::Generic, "del", key);
        }
        Ok(())
    }

    /// Writes the pending changes and returns the collection, whose head the caller must save.
    pub fn finish(mut self, apply: &mut Apply<'_>) -> Result<Collection> {
        if self.is_index_changed {
            if let Some(last) = self.index.len.checked_sub(1) {
                self.times.first_ms = self.expiring_at(apply, 0)?.0;
                self.times.last_ms = self.expiring_at(apply, last)?.0;
            }
            self.review_bitmap(apply)?;
            self.with_index(|index| index.flush(apply))?;
        }

        let mut rows = self.fields.rows;
        rows.meta.clear();
        if self.index.len > 0 {
            let count = self.index.len;
            let last_node_id = self.index.last_id;
            let passed_ms = if self.expired > 0 { self.now_ms } else { 0 };
            FieldTimes { count, passed_ms, last_node_id, ..self.times }.push(&mut rows.meta);
        }
        Ok(rows)
    }

    /// Counts the fields whose time is at most `time_ms`. The index must be unchanged.
    fn count_through(&mut self, store: &dyn Store, time_ms: u64) -> Result<u64> {
        if self.index.len == 0 || time_ms < self.times.first_ms {
            return Ok(0);
        }
        self.with_index(|index| index.rank(store, &ordered(time_ms.saturating_add(1))))
    }

    /// Returns the time and the name of the field at a rank of the index.
    fn expiring_at(&mut self, store: &dyn Store, rank: u64) -> Result<(u64, Vec<u8>)> {
        let key = self.with_index(|index| index.key_at(store, rank))?;
        let (expire_ms, name) = split_ordered(&key).ok_or_else(|| self.fields.rows.corrupt())?;
        Ok((expire_ms, name.to_vec()))
    }

    /// Lends the rows of the dictionary to the index.
    fn with_index<T>(&mut self, action: impl FnOnce(&mut Tree) -> T) -> T {
        std::mem::swap(&mut self.fields.rows, &mut self.index.rows);
        let result = action(&mut self.index);
        std::mem::swap(&mut self.fields.rows, &mut self.index.rows);
        result
    }
}

fn time_key(name: &[u8]) -> Vec<u8> {
    [&b"e"[..], &name_key(name)].concat()
}

fn index_key(expire_ms: u64, name: &[u8]) -> Vec<u8> {
    [&ordered(expire_ms), name].concat()
}
