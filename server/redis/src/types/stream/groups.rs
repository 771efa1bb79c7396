//! The consumer groups of a stream, their consumers and their pending entries.
//!
//! Each group and consumer has a number that is unique within the stream, and written as a varint.
//! One row holds each record, and the stream's counted tree orders and counts them. Acknowledged
//! entries therefore leave no tombstones that a scan would have to cross.
//!
//! | record   | row key                     | keys in the tree                                |
//! |----------|-----------------------------|-------------------------------------------------|
//! | group    | `g`, name key               | `g`, name                                       |
//! | consumer | `c`, group number, name key | `c`, group number, name                         |
//! | pending  | `p`, group number, ID       | `p`, group number, ID; `p`, consumer number, ID |

use std::ops::{Bound, Range, RangeInclusive};

use strandline_engine::Direction;

use super::{Stream, StreamId};
use crate::encoding::number::{push_varint, take_varint};
use crate::error::Result;
use crate::state::apply::Apply;
use crate::state::budget::Store;
use crate::types::dictionary::name_key;
use crate::types::garbage::{DIRECT_ROWS_MAX, Leaves, Task};

/// A consumer group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// The name.
    pub name: Vec<u8>,
    /// The ID after which new entries are delivered.
    pub last_delivered: StreamId,
    /// The number of entries that were added up to `last_delivered`, if it is known.
    pub entries_read: Option<u64>,
    number: u64,
}

impl Group {
    /// Returns whether `other` is another state of this group, and not a new group with its name.
    pub(crate) fn is_same(&self, other: &Group) -> bool {
        self.number == other.number
    }

    /// Returns the ID in the key of a row, if that is the row of one of the pending entries.
    pub(crate) fn pending_id_in_row(&self, row_key: &[u8]) -> Option<StreamId> {
        StreamId::from_key(row_key.strip_prefix(&prefix(b'p', self.number)[..])?)
    }

    /// Returns whether a row is that of one of the consumers.
    pub(crate) fn is_consumer_row(&self, row_key: &[u8]) -> bool {
        row_key.starts_with(&prefix(b'c', self.number))
    }
}

/// A member of a consumer group.
#[derive(Clone, Debug)]
pub struct Consumer {
    /// The name.
    pub name: Vec<u8>,
    /// The time at which it last tried to read or claim entries, in Unix milliseconds.
    pub seen_ms: u64,
    /// The time at which it last got any, if it ever has.
    pub active_ms: Option<u64>,
    number: u64,
}

/// An entry that was delivered to a consumer and has not been acknowledged.
#[derive(Clone, Debug)]
pub struct Pending {
    /// The ID of the entry, which may have been deleted since.
    pub id: StreamId,
    /// The name of the consumer.
    pub consumer: Vec<u8>,
    /// The time of the last delivery in Unix milliseconds.
    pub delivered_ms: u64,
    /// The number of deliveries.
    pub deliveries: u64,
    consumer_number: u64,
}

impl Pending {
    /// Creates the record of a delivery to `consumer`.
    pub fn new(id: StreamId, consumer: &Consumer, delivered_ms: u64, deliveries: u64) -> Self {
        let consumer_number = consumer.number;
        let consumer = consumer.name.clone();
        Self { id, consumer, delivered_ms, deliveries, consumer_number }
    }
}

impl Stream {
    /// Returns the group with this name.
    pub fn group(&self, store: &dyn Store, name: &[u8]) -> Result<Option<Group>> {
        self.record(store, &named(b"g", name), |[number, ms, seq, read], _| Group {
            name: name.to_vec(),
            last_delivered: StreamId { ms, seq },
            entries_read: read.checked_sub(1),
            number,
        })
    }

    /// Returns the number of groups.
    pub fn group_count(&self, store: &dyn Store) -> Result<u64> {
        self.count(store, b"g")
    }

    /// Returns all groups in order of name.
    pub fn groups(&self, store: &dyn Store) -> Result<Vec<Group>> {
        self.list(store, b"g", |name| self.group(store, name))
    }

    /// Adds a group whose name is not in use.
    pub fn create_group(
        &mut self,
        apply: &mut Apply<'_>,
        name: &[u8],
        last_delivered: StreamId,
        entries_read: Option<u64>,
    ) -> Result<Group> {
        self.last_number += 1;
        let number = self.last_number;
        let group = Group { name: name.to_vec(), last_delivered, entries_read, number };
        self.tree.insert(apply, &[b"g", name].concat())?;
        self.put_group(apply, &group)?;
        Ok(group)
    }

    /// Writes the position of an existing group.
    pub fn put_group(&mut self, apply: &mut Apply<'_>, group: &Group) -> Result {
        let read = group.entries_read.map_or(0, |read| read.saturating_add(1));
        let StreamId { ms, seq } = group.last_delivered;
        self.tree.rows.put(apply, &named(b"g", &group.name), &encode([group.number, ms, seq, read]))
    }

    /// Removes a group with its consumers and pending entries.
    pub fn remove_group(&mut self, apply: &mut Apply<'_>, group: &Group) -> Result {
        let is_large = self.pending_count(apply, group, None)? > DIRECT_ROWS_MAX;
        if is_large {
            // The group's number is never used again, so nothing can reach these rows.
            let start = pending_prefix(group, None);
            let end = [StreamId::MAX.key(&start), vec![0]].concat();
            self.detach_pending(apply, &start)?;
            self.deferred.push(Task::Rows(start, end));
        }

        for consumer in self.consumers(apply, group)? {
            if is_large {
                self.detach_pending(apply, &pending_prefix(group, Some(&consumer)))?;
            }
            self.remove_consumer(apply, group, &consumer)?;
        }
        self.tree.remove(apply, &[b"g", &group.name[..]].concat())?;
        self.tree.rows.delete(apply, &named(b"g", &group.name))
    }

    /// Removes the keys that start with `prefix` from the tree, without reading most of them.
    fn detach_pending(&mut self, store: &dyn Store, prefix: &[u8]) -> Result {
        let removed = self.tree.remove_range(store, self.ranks(store, prefix)?, true)?;
        self.deferred.extend(removed.subtrees.iter().map(|id| Task::Subtree(Leaves::Plain, *id)));
        Ok(())
    }

    /// Returns the consumer with this name.
    pub fn consumer(
        &self,
        store: &dyn Store,
        group: &Group,
        name: &[u8],
    ) -> Result<Option<Consumer>> {
        let key = named(&prefix(b'c', group.number), name);
        self.record(store, &key, |[number, seen_ms, active], _| Consumer {
            name: name.to_vec(),
            seen_ms,
            active_ms: active.checked_sub(1),
            number,
        })
    }

    /// Returns the number of consumers in a group.
    pub fn consumer_count(&self, store: &dyn Store, group: &Group) -> Result<u64> {
        self.count(store, &prefix(b'c', group.number))
    }

    /// Returns the consumers of a group in order of name.
    pub fn consumers(&self, store: &dyn Store, group: &Group) -> Result<Vec<Consumer>> {
        self.list(store, &prefix(b'c', group.number), |name| self.consumer(store, group, name))
    }

    /// Sets the time at which a consumer was last seen and, if given, last active. Creates it if
    /// necessary. Returns the consumer and whether it is new.
    pub fn touch_consumer(
        &mut self,
        apply: &mut Apply<'_>,
        group: &Group,
        name: &[u8],
        seen_ms: u64,
        active_ms: Option<u64>,
    ) -> Result<(Consumer, bool)> {
        let prefix = prefix(b'c', group.number);
        let known = self.consumer(apply, group, name)?;
        if known.is_none() {
            self.last_number += 1;
            self.tree.insert(apply, &[&prefix, name].concat())?;
        }

        let number = known.as_ref().map_or(self.last_number, |known| known.number);
        let active_ms = active_ms.or(known.as_ref().and_then(|known| known.active_ms));
        let row = encode([number, seen_ms, active_ms.map_or(0, |active_ms| active_ms + 1)]);
        self.tree.rows.put(apply, &named(&prefix, name), &row)?;
        Ok((Consumer { name: name.to_vec(), seen_ms, active_ms, number }, known.is_none()))
    }

    /// Removes a consumer with its pending entries, and returns their number.
    pub fn remove_consumer(
        &mut self,
        apply: &mut Apply<'_>,
        group: &Group,
        consumer: &Consumer,
    ) -> Result<usize> {
        let ids = self.pending_ids(apply, group, Some(consumer), StreamId::ALL)?;
        let ids = apply.budget().collect(ids, |_| 0)?;
        for id in &ids {
            self.unlink_pending(apply, group, consumer.number, *id)?;
        }
        let prefix = prefix(b'c', group.number);
        self.tree.remove(apply, &[&prefix[..], &consumer.name].concat())?;
        self.tree.rows.delete(apply, &named(&prefix, &consumer.name))?;
        Ok(ids.len())
    }

    /// Returns the pending entry with this ID.
    pub fn pending(
        &self,
        store: &dyn Store,
        group: &Group,
        id: StreamId,
    ) -> Result<Option<Pending>> {
        let key = id.key(&prefix(b'p', group.number));
        self.record(store, &key, |[consumer_number, delivered_ms, deliveries], name| Pending {
            id,
            consumer: name.to_vec(),
            delivered_ms,
            deliveries,
            consumer_number,
        })
    }

    /// Returns the number of pending entries of a group, or of one of its consumers.
    pub fn pending_count(
        &self,
        store: &dyn Store,
        group: &Group,
        consumer: Option<&Consumer>,
    ) -> Result<u64> {
        self.count(store, &pending_prefix(group, consumer))
    }

    /// Returns the IDs in a range that are pending for a group, or for one of its consumers.
    fn pending_ids<'a>(
        &'a self,
        store: &'a dyn Store,
        group: &Group,
        consumer: Option<&Consumer>,
        ids: RangeInclusive<StreamId>,
    ) -> Result<impl Iterator<Item = Result<StreamId>> + use<'a>> {
        let prefix = pending_prefix(group, consumer);
        let after_end = [ids.end().key(&prefix), vec![0]].concat();
        let start = self.tree.rank(store, &ids.start().key(&prefix))?;
        let keys =
            self.tree.range(store, start..self.tree.rank(store, &after_end)?, Direction::Forward);
        Ok(keys.map(|key| StreamId::from_key(&key?).ok_or_else(|| self.tree.rows.corrupt())))
    }

    /// Returns the entries in a range that are pending for a group, or for one of its consumers.
    pub fn pending_range<'a>(
        &'a self,
        store: &'a dyn Store,
        group: &'a Group,
        consumer: Option<&Consumer>,
        ids: RangeInclusive<StreamId>,
    ) -> Result<impl Iterator<Item = Result<Pending>> + use<'a>> {
        let ids = self.pending_ids(store, group, consumer, ids)?;
        Ok(ids.map(move |id| {
            self.pending(store, group, id?)?.ok_or_else(|| self.tree.rows.corrupt())
        }))
    }

    /// Returns the smallest and the largest pending ID of a group, if it has any.
    pub fn pending_bounds(
        &self,
        store: &dyn Store,
        group: &Group,
    ) -> Result<Option<[StreamId; 2]>> {
        let ranks = self.ranks(store, &pending_prefix(group, None))?;
        let end = |direction| -> Result<Option<StreamId>> {
            let key = self.tree.range(store, ranks.clone(), direction).next().transpose()?;
            Ok(key.and_then(|key| StreamId::from_key(&key)))
        };
        Ok(end(Direction::Forward)?.zip(end(Direction::Backward)?).map(Into::into))
    }

    /// Adds or replaces a pending entry.
    pub fn put_pending(
        &mut self,
        apply: &mut Apply<'_>,
        group: &Group,
        pending: &Pending,
    ) -> Result {
        let key_of = |number| pending.id.key(&prefix(b'p', number));
        let owner = self.pending(apply, group, pending.id)?.map(|old| old.consumer_number);
        if owner != Some(pending.consumer_number) {
            match owner {
                Some(owner) => self.tree.remove(apply, &key_of(owner))?,
                None => self.tree.insert(apply, &key_of(group.number))?,
            }
            self.tree.insert(apply, &key_of(pending.consumer_number))?;
        }
        let mut row = encode([pending.consumer_number, pending.delivered_ms, pending.deliveries]);
        row.extend_from_slice(&pending.consumer);
        self.tree.rows.put(apply, &key_of(group.number), &row)
    }

    /// Removes a pending entry, and returns whether it existed.
    pub fn remove_pending(
        &mut self,
        apply: &mut Apply<'_>,
        group: &Group,
        id: StreamId,
    ) -> Result<bool> {
        let Some(pending) = self.pending(apply, group, id)? else { return Ok(false) };
        self.unlink_pending(apply, group, pending.consumer_number, id)?;
        Ok(true)
    }

    fn unlink_pending(
        &mut self,
        apply: &mut Apply<'_>,
        group: &Group,
        consumer_number: u64,
        id: StreamId,
    ) -> Result {
        let key = id.key(&prefix(b'p', group.number));
        self.tree.remove(apply, &key)?;
        self.tree.remove(apply, &id.key(&prefix(b'p', consumer_number)))?;
        self.tree.rows.delete(apply, &key)
    }

    /// Reads a row that starts with `N` varints, and passes them and the remainder to `decode`.
    fn record<const N: usize, T>(
        &self,
        store: &dyn Store,
        key: &[u8],
        decode: impl FnOnce([u64; N], &[u8]) -> T,
    ) -> Result<Option<T>> {
        let Some(row) = self.tree.rows.get(store, key)? else { return Ok(None) };
        let mut numbers = [0; N];
        let mut rest = &row[..];
        for number in &mut numbers {
            *number = take_varint(&mut rest).ok_or_else(|| self.tree.rows.corrupt())?;
        }
        Ok(Some(decode(numbers, rest)))
    }

    /// Returns the ranks of the keys in the tree that start with `prefix`.
    fn ranks(&self, store: &dyn Store, prefix: &[u8]) -> Result<Range<u64>> {
        let end = match strandline_engine::Range::prefix(prefix).end {
            Bound::Excluded(end) => self.tree.rank(store, &end)?,
            _ => self.tree.len,
        };
        Ok(self.tree.rank(store, prefix)?..end)
    }

    fn count(&self, store: &dyn Store, prefix: &[u8]) -> Result<u64> {
        self.ranks(store, prefix).map(|ranks| ranks.end - ranks.start)
    }

    /// Calls `find` with each name that follows `prefix` in the tree, and returns the records.
    fn list<T>(
        &self,
        store: &dyn Store,
        prefix: &[u8],
        find: impl Fn(&[u8]) -> Result<Option<T>>,
    ) -> Result<Vec<T>> {
        let keys = self.tree.range(store, self.ranks(store, prefix)?, Direction::Forward);
        keys.map(|key| find(&key?[prefix.len()..])?.ok_or_else(|| self.tree.rows.corrupt()))
            .collect()
    }
}

fn prefix(tag: u8, number: u64) -> Vec<u8> {
    let mut prefix = vec![tag];
    push_varint(&mut prefix, number);
    prefix
}

fn pending_prefix(group: &Group, consumer: Option<&Consumer>) -> Vec<u8> {
    prefix(b'p', consumer.map_or(group.number, |consumer| consumer.number))
}

fn named(prefix: &[u8], name: &[u8]) -> Vec<u8> {
    [prefix, &name_key(name)].concat()
}

fn encode<const N: usize>(numbers: [u64; N]) -> Vec<u8> {
    let mut row = Vec::new();
    for number in numbers {
        push_varint(&mut row, number);
    }
    row
}
