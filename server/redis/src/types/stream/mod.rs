//! The storage of streams and their consumer groups.
//!
//! | row key                     | value                                                   |
//! |-----------------------------|---------------------------------------------------------|
//! | `e`, generation, entry ID   | the fields and values of the entry, as sized strings    |
//! | `c`, `g` or `p`, ...        | a consumer, group or pending entry; see [`groups`]      |
//! | `t`, node id                | a node of the [counted tree](super::tree) of the groups |
//!
//! The head holds the ID of the first entry, and every scan starts there or later. A stream that is
//! used as a queue therefore steps over each tombstone at most once, when that ID advances. A
//! large trim only advances the ID, and leaves the rows to the [garbage](super::garbage) collector.
//!
//! If `XSETID` lowers the last ID of an empty stream, new entries could get the keys of such rows.
//! The *generation* then increases, to keep them apart.

mod groups;

use std::fmt;
use std::ops::{Bound, RangeInclusive};

use strandline_engine::{Direction, Range, Value};

use super::garbage::{self, DIRECT_ROWS_MAX, Task};
use super::tree::Tree;
use super::{Collection, Unmetered};
use crate::encoding::number::{
    ordered, push_sized, push_varint, split_ordered, take_sized, take_varint,
};
use crate::error::Result;
use crate::state::apply::Apply;
use crate::state::budget::Store;
pub use groups::{Consumer, Group, Pending};

/// The ID of a stream entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId {
    /// The first part, which is normally a Unix time in milliseconds.
    pub ms: u64,
    /// The sequence number within the millisecond.
    pub seq: u64,
}

impl StreamId {
    /// The smallest ID, which no entry can have.
    pub const MIN: Self = Self { ms: 0, seq: 0 };
    /// The largest ID.
    pub const MAX: Self = Self { ms: u64::MAX, seq: u64::MAX };
    /// The range of all IDs.
    pub const ALL: RangeInclusive<Self> = Self::MIN..=Self::MAX;

    /// Returns the next larger ID, if there is one.
    pub fn next(self) -> Option<Self> {
        match self.seq.checked_add(1) {
            Some(seq) => Some(Self { seq, ..self }),
            None => Some(Self { ms: self.ms.checked_add(1)?, seq: 0 }),
        }
    }

    /// Returns the next smaller ID, if there is one.
    pub fn previous(self) -> Option<Self> {
        match self.seq.checked_sub(1) {
            Some(seq) => Some(Self { seq, ..self }),
            None => Some(Self { ms: self.ms.checked_sub(1)?, seq: u64::MAX }),
        }
    }

    /// Returns `prefix` followed by 16 bytes that sort like the ID.
    pub fn key(self, prefix: &[u8]) -> Vec<u8> {
        [prefix, &ordered(self.ms), &ordered(self.seq)].concat()
    }

    /// Decodes the ID at the end of a [`key`](Self::key).
    pub fn from_key(key: &[u8]) -> Option<Self> {
        let (ms, rest) = split_ordered(key.last_chunk::<16>()?)?;
        Some(Self { ms, seq: split_ordered(rest)?.0 })
    }

    fn push(self, out: &mut Vec<u8>) {
        push_varint(out, self.ms);
        push_varint(out, self.seq);
    }

    fn take(bytes: &mut &[u8]) -> Option<Self> {
        Some(Self { ms: take_varint(bytes)?, seq: take_varint(bytes)? })
    }
}

impl fmt::Display for StreamId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}-{}", self.ms, self.seq)
    }
}

/// An entry of a stream.
#[derive(Clone, Debug)]
pub struct StreamEntry {
    /// The ID.
    pub id: StreamId,
    row: Value,
}

impl StreamEntry {
    /// Returns the fields, each followed by its value.
    pub fn strings(&self) -> impl Iterator<Item = &[u8]> + Clone {
        let mut rest = &self.row[..];
        std::iter::from_fn(move || take_sized(&mut rest))
    }
}

/// A stream. Call [`finish`](Self::finish) after changing it.
#[derive(Debug)]
pub struct Stream {
    /// The ID that a new entry must exceed. Only [`set_last_id`](Self::set_last_id) may lower it.
    pub last_id: StreamId,
    /// The largest ID that was deleted other than by trimming.
    pub max_deleted_id: StreamId,
    /// The number of entries that were ever added.
    pub entries_added: u64,
    /// The ID of the first entry, or [`StreamId::MIN`] if there is none.
    first_id: StreamId,
    len: u64,
    /// The highest number that was given to a group or consumer.
    last_number: u64,
    /// A part of each entry's row key. It changes when the IDs of trimmed entries can be used
    /// again.
    generation: u64,
    /// The index of the groups. It owns the rows.
    tree: Tree,
    deferred: Vec<Task>,
}

impl Stream {
    /// Opens the stream in a collection, which may be new.
    pub fn open(mut rows: Collection) -> Result<Self> {
        let len = rows.len;
        let meta = std::mem::take(&mut rows.meta);
        let mut stream = Self {
            last_id: StreamId::MIN,
            max_deleted_id: StreamId::MIN,
            entries_added: 0,
            first_id: StreamId::MIN,
            len,
            last_number: 0,
            generation: 0,
            tree: Tree::new(rows, 0, 0),
            deferred: Vec::new(),
        };
        if !meta.is_empty() {
            stream.decode_meta(&meta).ok_or_else(|| stream.tree.rows.corrupt())?;
        }
        Ok(stream)
    }

    fn decode_meta(&mut self, mut meta: &[u8]) -> Option<()> {
        for id in [&mut self.first_id, &mut self.last_id, &mut self.max_deleted_id] {
            *id = StreamId::take(&mut meta)?;
        }
        let Self { entries_added, last_number, generation, tree, .. } = self;
        for number in [entries_added, last_number, generation, &mut tree.len, &mut tree.last_id] {
            *number = take_varint(&mut meta)?;
        }
        Some(())
    }

    /// Writes the pending changes and returns the collection, whose head the caller must save.
    pub fn finish(mut self, apply: &mut Apply<'_>) -> Result<Collection> {
        self.tree.flush(apply)?;
        garbage::defer(apply, &mut self.tree.rows, &self.deferred)?;

        let Tree { mut rows, len, last_id, .. } = self.tree;
        let mut meta = Vec::new();
        for id in [self.first_id, self.last_id, self.max_deleted_id] {
            id.push(&mut meta);
        }
        for number in [self.entries_added, self.last_number, self.generation, len, last_id] {
            push_varint(&mut meta, number);
        }
        rows.len = self.len;
        rows.meta = meta;
        Ok(rows)
    }

    /// Returns the number of entries.
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Returns whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the ID of the first entry, or [`StreamId::MIN`] if there is none.
    pub fn first_id(&self) -> StreamId {
        self.first_id
    }

    /// Sets the ID that a new entry must exceed. No entry may have a larger one.
    pub fn set_last_id(&mut self, id: StreamId) {
        // The rows of trimmed entries may still exist, and be deleted at any time.
        if self.is_empty() && id < self.last_id {
            self.generation += 1;
        }
        self.last_id = id;
    }

    fn row_key(&self, id: StreamId) -> Vec<u8> {
        let mut key = Vec::with_capacity(20);
        key.push(b'e');
        push_varint(&mut key, self.generation);
        key.extend_from_slice([id.ms, id.seq].map(ordered).as_flattened());
        key
    }

    /// Returns the ID of the entry that a row holds or has held, if it is such a row.
    pub(crate) fn id_in_row(&self, row_key: &[u8]) -> Option<StreamId> {
        StreamId::from_key(row_key).filter(|id| self.row_key(*id) == row_key)
    }

    /// Returns whether the IDs have only grown since an earlier state of this stream.
    pub(crate) fn continues(&self, earlier: &Stream) -> bool {
        self.generation == earlier.generation
            && self.last_id >= earlier.last_id
            && self.max_deleted_id >= earlier.max_deleted_id
    }

    /// Returns ranges of row keys that cover all rows except those of trimmed entries.
    pub(super) fn untrimmed_rows(&self) -> Vec<Range> {
        let others = [Range::half_open(b"", Some(b"e")), Range::half_open(b"f", None)];
        others.into_iter().chain(self.entry_rows(StreamId::ALL, Direction::Forward)).collect()
    }

    fn entry_rows(&self, ids: RangeInclusive<StreamId>, direction: Direction) -> Option<Range> {
        let start = self.first_id.max(*ids.start());
        let end = self.last_id.min(*ids.end());
        (!self.is_empty() && start <= end).then(|| Range {
            start: Bound::Included(self.row_key(start)),
            end: Bound::Included(self.row_key(end)),
            direction,
        })
    }

    /// Returns the entry with this ID.
    pub fn get(&self, store: &dyn Store, id: StreamId) -> Result<Option<StreamEntry>> {
        if self.is_empty() || id < self.first_id {
            return Ok(None);
        }
        Ok(self.tree.rows.get(store, &self.row_key(id))?.map(|row| StreamEntry { id, row }))
    }

    /// Returns the entries in a range of IDs.
    pub fn range<'a>(
        &'a self,
        store: &'a dyn Store,
        ids: RangeInclusive<StreamId>,
        direction: Direction,
    ) -> impl Iterator<Item = Result<StreamEntry>> + 'a {
        let range = self.entry_rows(ids, direction);
        let rows = range.into_iter().flat_map(move |range| self.tree.rows.range(store, range));
        // Stop at the last entry, without scanning the tombstones behind it.
        rows.take(usize::try_from(self.len).unwrap_or(usize::MAX)).map(|row| {
            let (key, row) = row?;
            let id = StreamId::from_key(&key).ok_or_else(|| self.tree.rows.corrupt())?;
            Ok(StreamEntry { id, row })
        })
    }

    /// Returns the first entry in this direction.
    pub fn end(&self, store: &dyn Store, direction: Direction) -> Result<Option<StreamEntry>> {
        self.range(store, StreamId::ALL, direction).next().transpose()
    }

    /// Appends an entry, given as fields that are each followed by their value.
    ///
    /// # Panics
    ///
    /// If `id` does not exceed [`last_id`](Self::last_id).
    pub fn append<'a>(
        &mut self,
        apply: &mut Apply<'_>,
        id: StreamId,
        strings: impl Iterator<Item = &'a [u8]>,
    ) -> Result {
        assert!(id > self.last_id, "stream IDs increase");
        let mut row = Vec::new();
        for string in strings {
            push_sized(&mut row, string);
        }
        if self.is_empty() {
            self.first_id = id;
        }
        self.len += 1;
        self.last_id = id;
        self.entries_added = self.entries_added.saturating_add(1);
        self.tree.rows.put(apply, &self.row_key(id), &row)
    }

    /// Deletes an entry, and returns whether it existed.
    pub fn delete(&mut self, apply: &mut Apply<'_>, id: StreamId) -> Result<bool> {
        if id == self.first_id {
            if self.trim(apply, 1, StreamId::MAX)? == 0 {
                return Ok(false);
            }
        } else if self.get(apply, id)?.is_some() {
            self.tree.rows.delete(apply, &self.row_key(id))?;
            self.len -= 1;
        } else {
            return Ok(false);
        }
        self.max_deleted_id = self.max_deleted_id.max(id);
        Ok(true)
    }

    /// Deletes up to `count` of the oldest entries whose IDs are at most `through`, and returns
    /// their number.
    pub fn trim(&mut self, apply: &mut Apply<'_>, count: u64, through: StreamId) -> Result<u64> {
        if count == 0 || through < self.first_id {
            return Ok(0);
        }

        // Only the IDs of a small trim are kept, so a large one needs no memory.
        let mut ids = Vec::new();
        let mut removed = 0;
        let mut first_id = None;
        if count.min(self.len) > DIRECT_ROWS_MAX.max(self.len / 2) && through >= self.last_id {
            // It is faster to count the entries that stay.
            removed = count.min(self.len);
            let store = Unmetered(apply);
            let kept = (self.len - removed) as usize;
            for entry in self.range(&store, StreamId::ALL, Direction::Backward).take(kept) {
                first_id = Some(entry?.id);
            }
        } else {
            for entry in self.range(&Unmetered(apply), StreamId::ALL, Direction::Forward) {
                let id = entry?.id;
                if removed == count || id > through {
                    first_id = Some(id);
                    break;
                }
                removed += 1;
                ids.extend((removed <= DIRECT_ROWS_MAX).then_some(id));
            }
        }

        if ids.len() as u64 == removed {
            for id in ids {
                self.tree.rows.delete(apply, &self.row_key(id))?;
            }
        } else {
            let after_last = || [self.row_key(self.last_id), vec![0]].concat();
            let end = first_id.map_or_else(after_last, |id| self.row_key(id));
            self.deferred.push(Task::Rows(self.row_key(self.first_id), end));
        }
        self.first_id = first_id.unwrap_or(StreamId::MIN);
        self.len -= removed;
        Ok(removed)
    }

    /// Records that a group has been given the entry `id`, which follows its last delivered ID.
    pub fn advance(&self, group: &mut Group, id: StreamId) {
        group.entries_read = match group.entries_read {
            Some(read) if !self.has_gaps_from(id) => Some(read.saturating_add(1)),
            _ => self.added_through(id),
        };
        group.last_delivered = id;
    }

    /// Returns the number of entries that a group has yet to read, unless deletions hide it.
    pub fn lag(&self, group: &Group) -> Option<i64> {
        let read = match group.entries_read {
            _ if self.entries_added == 0 => 0,
            Some(read) if !self.has_gaps_from(group.last_delivered) => read,
            _ => self.added_through(group.last_delivered)?,
        };
        Some(self.entries_added.wrapping_sub(read).cast_signed())
    }

    /// Returns whether an entry at or after `id` may have been deleted from inside the stream.
    fn has_gaps_from(&self, id: StreamId) -> bool {
        !self.is_empty() && self.max_deleted_id >= self.first_id.max(id)
    }

    /// Returns how many entries were added up to and including `id`. That is only known at the ends
    /// of the stream.
    pub(crate) fn added_through(&self, id: StreamId) -> Option<u64> {
        if self.entries_added == 0 || id == self.last_id || self.is_empty() && id < self.last_id {
            return Some(self.entries_added);
        }
        let is_known = id <= self.first_id && !self.has_gaps_from(StreamId::MIN);
        is_known
            .then(|| self.entries_added.saturating_sub(self.len) + u64::from(id == self.first_id))
    }
}
