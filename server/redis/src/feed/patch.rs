//! Turns the changed rows of a large value into the commands that change a copy of it.
//!
//! The rows only say where to look. The value is read there in the state that the receiver has and
//! in the new one, so a row that has not really changed costs nothing, and an element that has
//! changed many times is sent once. All commands are those of Redis 7.0, except for the expiry
//! times of hash fields.

use std::ops::{ControlFlow, Range};

use strandline_engine::Direction::{self, Backward, Forward};

use super::Result;
use crate::encoding::head::{CHUNK_LEN, Head, Kind};
use crate::encoding::number::split_ordered;
use crate::state::budget::Store;
use crate::types::{
    ByteString, Collection, Group, Hash, List, Member, SortedSet, Stream, StreamId,
};

/// A shorter string is sent whole. This includes every HyperLogLog, in whose header Redis caches
/// the count.
const STRING_LEN_MIN: usize = 64 << 10;
/// The most elements that are inserted or removed in the middle of a list. The markers that stand
/// for them must be gone within one transaction of the receiver.
const MIDDLE_EDITS_MAX: u64 = 1024;

/// Receives the name of a command and its arguments.
pub(crate) type Sink<'a> = &'a mut dyn FnMut(&[&[u8]]) -> Result;

/// The change of one value between two states, in both of which its rows have the same id.
pub(crate) struct Patch<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) old: &'a dyn Store,
    pub(crate) new: &'a dyn Store,
    /// The keys of the rows that may differ, in ascending order.
    pub(crate) rows: &'a [&'a [u8]],
    /// A string that is no element of any list.
    pub(crate) marker: &'a [u8],
    pub(crate) send: Sink<'a>,
}

/// A range of indexes in the old list, and the range in the new one that takes its place.
type Edit = (Range<u64>, Range<u64>);

fn text(value: impl ToString) -> Vec<u8> {
    value.to_string().into_bytes()
}

fn len_of(range: &Range<u64>) -> u64 {
    range.end - range.start
}

impl Patch<'_> {
    /// Sends the commands. Returns false if the value must be sent whole instead.
    pub(crate) fn write(&mut self, old: &Head, new: &Head) -> Result<bool> {
        let kind = new.kind();
        let before = Collection::open(Some(old), kind)?;
        let after = Collection::open(Some(new), kind)?;

        let is_patched = match kind {
            Kind::String | Kind::ChunkedString => self.string(old, new)?,
            Kind::Hash | Kind::Set => self.dictionary(before, after).map(|()| true)?,
            Kind::SortedSet => self.sorted_set(&before.into(), &after.into()).map(|()| true)?,
            Kind::List => self.list(&List::open(before)?, &List::open(after)?)?,
            Kind::Stream => self.stream(&Stream::open(before)?, &Stream::open(after)?)?,
        };
        if !is_patched {
            return Ok(false);
        }

        // An unchanged time is sent too, because the key may have been empty for a moment.
        match new.expire_ms() {
            Some(time_ms) => self.run(b"PEXPIREAT", &[&text(time_ms)])?,
            None if old.expire_ms().is_some() => self.run(b"PERSIST", &[])?,
            None => {}
        }
        Ok(true)
    }

    /// Sends a command whose first argument is the key.
    fn run(&mut self, name: &[u8], arguments: &[&[u8]]) -> Result {
        (self.send)(&[&[name, self.key], arguments].concat())
    }

    /// Sends a subcommand of `XGROUP` for a group of the stream.
    fn xgroup(&mut self, subcommand: &[u8], group: &Group, arguments: &[&[u8]]) -> Result {
        (self.send)(&[&[b"XGROUP", subcommand, self.key, &group.name], arguments].concat())
    }

    /// Returns the numbers of the changed rows of a string or a list.
    fn numbers(&self) -> Vec<u64> {
        let split = self.rows.iter().filter_map(|row| split_ordered(row));
        split.filter(|(_, rest)| rest.is_empty()).map(|(number, _)| number).collect()
    }

    fn string(&mut self, old: &Head, new: &Head) -> Result<bool> {
        let before = ByteString::open(Some(old))?;
        let after = ByteString::open(Some(new))?;
        if after.len() < before.len().max(STRING_LEN_MIN) {
            return Ok(false);
        }
        if after.len() > before.len() {
            self.run(b"SETRANGE", &[&text(after.len() - 1), &[0]])?;
        }

        for number in self.numbers() {
            let start = number as usize * CHUNK_LEN;
            let mut chunk = vec![0; after.len().saturating_sub(start).min(CHUNK_LEN)];
            after.visit(self.new, start..start + chunk.len(), |at, part| {
                chunk[at - start..][..part.len()].copy_from_slice(part);
                ControlFlow::Continue(())
            })?;
            self.run(b"SETRANGE", &[&text(start), &chunk])?;
        }
        Ok(true)
    }

    /// Expired fields that are still stored count as fields. The receiver expires them itself.
    fn dictionary(&mut self, before: Collection, after: Collection) -> Result {
        let is_set = after.kind() == Kind::Set;
        let before = Hash::open(self.old, before, 0)?;
        let after = Hash::open(self.new, after, 0)?;

        for row in self.rows {
            if let Some(item) = after.field_in_row(self.new, row)? {
                let name = item.name();
                let value = item.value();
                let time_ms = after.expire_ms(self.new, name)?;
                let is_same = before.expire_ms(self.old, name)? == time_ms
                    && before.stored().get(self.old, name)?.is_some_and(|old| old.value() == value);

                // The receiver may have expired the field, so a new time needs the value too.
                if !is_same && is_set {
                    self.run(b"SADD", &[name])?;
                } else if !is_same {
                    self.run(b"HSET", &[name, value])?;
                    if let Some(time_ms) = time_ms {
                        self.run(b"HPEXPIREAT", &[&text(time_ms), b"FIELDS", b"1", name])?;
                    }
                }
            }

            if let Some(item) = before.field_in_row(self.old, row)?
                && !after.stored().contains(self.new, item.name())?
            {
                self.run(if is_set { b"SREM" } else { b"HDEL" }, &[item.name()])?;
            }
        }
        Ok(())
    }

    fn sorted_set(&mut self, before: &SortedSet, after: &SortedSet) -> Result {
        let mut len = before.len();
        for row in self.rows {
            let name = match after.name_in_row(self.new, row)? {
                None => before.name_in_row(self.old, row)?,
                name => name,
            };
            let Some(name) = name else { continue };

            match (before.score(self.old, &name)?, after.score(self.new, &name)?) {
                (old, Some(score)) if old != Some(score) => {
                    len += u64::from(old.is_none());
                    self.run(b"ZADD", &[format!("{score:e}").as_bytes(), &name])?;
                }
                (Some(_), None) => {
                    len -= 1;
                    self.run(b"ZREM", &[&name])?;
                }
                _ => {}
            }
        }

        // The removal of a large range leaves the rows of its members alone. The members whose rows
        // are unchanged have the same order in both sets, so one pass finds the missing ones.
        let rows = self.rows;
        let is_unchanged = |member: &crate::error::Result<Member>| {
            let Ok(member) = member else { return true };
            rows.binary_search(&&SortedSet::row_of(&member.name)[..]).is_err()
        };
        let mut old = before.iter(self.old).filter(is_unchanged);
        let mut new = after.iter(self.new).filter(is_unchanged);
        let mut kept = None;
        while len > after.len()
            && let Some(member) = old.next().transpose()?
        {
            if kept.is_none() {
                kept = new.next().transpose()?;
            }
            if kept.take_if(|kept| kept.name == member.name).is_none() {
                len -= 1;
                self.run(b"ZREM", &[&member.name])?;
            }
        }
        Ok(())
    }

    fn list(&mut self, before: &List, after: &List) -> Result<bool> {
        let Some(edits) = self.list_edits(before, after)? else { return Ok(false) };
        let is_in_middle = |(old, _): &&Edit| old.start > 0 && old.end < before.len();
        let middle = edits.iter().filter(is_in_middle);
        let moved: u64 = middle.map(|(old, new)| len_of(old).abs_diff(len_of(new))).sum();
        let inserted: u64 = edits.iter().map(|(_, new)| len_of(new)).sum();
        if moved > MIDDLE_EDITS_MAX || inserted == after.len() {
            return Ok(false);
        }

        // Redis removes from the middle only by value, and searches the list for that. Those
        // elements are therefore replaced by markers, which one command removes at the end.
        let mut marked = 0;
        for (old, new) in edits {
            if old.start == 0 {
                self.run(b"LTRIM", &[&text(old.end), b"-1"])?;
                self.send_elements(after, new, Backward, b"LPUSH", &[])?;
            } else if old.end == before.len() {
                self.run(b"LTRIM", &[b"0", format!("-{}", len_of(&old) + 1).as_bytes()])?;
                self.send_elements(after, new, Forward, b"RPUSH", &[])?;
            } else {
                marked += self.edit_middle(after, len_of(&old), new, marked)?;
            }
        }
        if marked > 0 {
            self.run(b"LREM", &[&text(marked), self.marker])?;
        }
        Ok(true)
    }

    /// Replaces `old_len` elements by those at `new`, after `marked` earlier markers. Returns the
    /// number of markers that it leaves.
    fn edit_middle(
        &mut self,
        after: &List,
        old_len: u64,
        new: Range<u64>,
        marked: u64,
    ) -> Result<u64> {
        let replaced = new.start..new.end.min(new.start + old_len);
        for (index, element) in
            replaced.clone().zip(after.range(self.new, replaced.clone(), Forward))
        {
            self.run(b"LSET", &[&text(index + marked), &element?])?;
        }
        for index in replaced.end..new.start + old_len {
            self.run(b"LSET", &[&text(index + marked), self.marker])?;
        }

        if replaced.end < new.end {
            let pivot = [self.marker, b"+"].concat();
            let index = text(replaced.end - 1 + marked);
            self.run(b"LSET", &[&index, &pivot])?;
            let inserted = replaced.end..new.end;
            self.send_elements(after, inserted, Backward, b"LINSERT", &[b"AFTER", &pivot])?;
            self.run(b"LSET", &[&index, &after.get(self.new, replaced.end - 1)?])?;
        }
        Ok(old_len - len_of(&replaced))
    }

    fn send_elements(
        &mut self,
        list: &List,
        indexes: Range<u64>,
        direction: Direction,
        name: &[u8],
        options: &[&[u8]],
    ) -> Result {
        for element in list.range(self.new, indexes, direction) {
            self.run(name, &[options, &[&element?]].concat())?;
        }
        Ok(())
    }

    /// Returns the edits from left to right, with unchanged elements between them.
    fn list_edits(&self, before: &List, after: &List) -> Result<Option<Vec<Edit>>> {
        let kept =
            kept_rows(&before.row_ranges(self.old)?, &after.row_ranges(self.new)?, &self.numbers());
        let end = (before.len()..before.len(), after.len()..after.len());

        let mut edits = Vec::new();
        let mut old_start = 0;
        let mut new_start = 0;
        for (old_kept, new_kept) in kept.into_iter().chain([end]) {
            if new_kept.start < new_start {
                return Ok(None);
            }
            let mut old = old_start..old_kept.start;
            let mut new = new_start..new_kept.start;
            old_start = old_kept.end;
            new_start = new_kept.end;

            // The elements in the leaves of the tree have no rows, and are compared instead. An
            // edit at an end of the list stays there, where it is cheapest.
            let is_first = old.start == 0;
            let is_last = old.end == before.len();
            if !is_first || is_last {
                let count = self.count_equal([before, after], (&old, &new), Forward)?;
                old.start += count;
                new.start += count;
            }
            if !is_last || is_first {
                let count = self.count_equal([before, after], (&old, &new), Backward)?;
                old.end -= count;
                new.end -= count;
            }
            edits.extend((!old.is_empty() || !new.is_empty()).then_some((old, new)));
        }
        Ok(Some(edits))
    }

    /// Counts the equal elements at one end of two ranges.
    fn count_equal(
        &self,
        [before, after]: [&List; 2],
        (old, new): (&Range<u64>, &Range<u64>),
        direction: Direction,
    ) -> Result<u64> {
        let old = before.range(self.old, old.clone(), direction);
        let mut count = 0;
        for (old, new) in old.zip(after.range(self.new, new.clone(), direction)) {
            if old?[..] != new?[..] {
                break;
            }
            count += 1;
        }
        Ok(count)
    }

    fn stream(&mut self, before: &Stream, after: &Stream) -> Result<bool> {
        let Some(deleted) = self.deleted_entries(before, after)? else { return Ok(false) };
        let added = before.last_id.next().map(|first| first..=StreamId::MAX);
        let new = self.new;
        for entry in added.into_iter().flat_map(|ids| after.range(new, ids, Forward)) {
            let entry = entry?;
            let id = text(entry.id);
            self.run(b"XADD", &[&id[..]].into_iter().chain(entry.strings()).collect::<Vec<_>>())?;
        }

        // `XCLAIM` needs its entry, so the groups come before the deletions.
        let old_groups = before.groups(self.old)?;
        let groups = after.groups(self.new)?;
        for old in old_groups.iter().filter(|old| !groups.iter().any(|new| new.is_same(old))) {
            self.xgroup(b"DESTROY", old, &[])?;
        }
        for group in &groups {
            let old = old_groups.iter().find(|old| old.is_same(group));
            if old.is_none() {
                self.xgroup(b"CREATE", group, &[b"0"])?;
            }
            if !self.pending_entries(before, after, group)? {
                return Ok(false);
            }
            self.consumers(before, after, group)?;
        }

        for id in deleted {
            self.run(b"XDEL", &[&text(id)])?;
        }
        if after.is_empty() {
            self.run(b"XTRIM", &[b"MAXLEN", b"0"])?;
        } else if after.first_id() != before.first_id() {
            self.run(b"XTRIM", &[b"MINID", &text(after.first_id())])?;
        }

        let added = text(after.entries_added);
        let deleted = text(after.max_deleted_id);
        let last = text(after.last_id);
        self.run(b"XSETID", &[&last, b"ENTRIESADDED", &added, b"MAXDELETEDID", &deleted])?;
        for group in groups.iter().filter(|group| !old_groups.contains(group)) {
            let id = text(group.last_delivered);
            let read = group.entries_read.map_or(text(-1), text);
            self.xgroup(b"SETID", group, &[&id, b"ENTRIESREAD", &read])?;
        }
        Ok(true)
    }

    /// Returns the old entries that were deleted and not trimmed, or `None` if IDs have been
    /// reused.
    fn deleted_entries(&self, before: &Stream, after: &Stream) -> Result<Option<Vec<StreamId>>> {
        if !after.continues(before) {
            return Ok(None);
        }

        let mut deleted = Vec::new();
        let ids = self.rows.iter().filter_map(|row| after.id_in_row(row));
        for id in ids.filter(|id| (after.first_id()..=before.last_id).contains(id)) {
            match (before.get(self.old, id)?, after.get(self.new, id)?) {
                (Some(_), None) if !after.is_empty() => deleted.push(id),
                (Some(old), Some(new)) if old.strings().eq(new.strings()) => {}
                (_, Some(_)) => return Ok(None),
                (_, None) => {}
            }
        }
        Ok(Some(deleted))
    }

    /// Returns false if an entry is pending that the receiver has never had.
    fn pending_entries(&mut self, before: &Stream, after: &Stream, group: &Group) -> Result<bool> {
        for id in self.rows.iter().filter_map(|row| group.pending_id_in_row(row)) {
            let Some(pending) = after.pending(self.new, group, id)? else {
                if before.pending(self.old, group, id)?.is_some() {
                    self.run(b"XACK", &[&group.name, &text(id)])?;
                }
                continue;
            };
            if after.get(self.new, id)?.is_none() && before.get(self.old, id)?.is_none() {
                return Ok(false);
            }

            let id = text(id);
            let time = text(pending.delivered_ms);
            let count = text(pending.deliveries);
            let claim: [&[u8]; _] = [&group.name, &pending.consumer, b"0", &id];
            let options: [&[u8]; _] = [b"TIME", &time, b"RETRYCOUNT", &count, b"FORCE", b"JUSTID"];
            self.run(b"XCLAIM", &[&claim[..], &options].concat())?;
        }
        Ok(true)
    }

    fn consumers(&mut self, before: &Stream, after: &Stream, group: &Group) -> Result {
        if !self.rows.iter().any(|row| group.is_consumer_row(row)) {
            return Ok(());
        }

        for consumer in after.consumers(self.new, group)? {
            if before.consumer(self.old, group, &consumer.name)?.is_none() {
                self.xgroup(b"CREATECONSUMER", group, &[&consumer.name])?;
            }
        }
        for consumer in before.consumers(self.old, group)? {
            if after.consumer(self.new, group, &consumer.name)?.is_none() {
                self.xgroup(b"DELCONSUMER", group, &[&consumer.name])?;
            }
        }
        Ok(())
    }
}

/// Returns the indexes of the rows that are in both lists and not among `changed`, from left to
/// right. The row ranges are those of [`List::row_ranges`].
fn kept_rows(old: &[(Range<u64>, u64)], new: &[(Range<u64>, u64)], changed: &[u64]) -> Vec<Edit> {
    let mut kept = Vec::new();
    for (old_rows, old_index) in old {
        let first = new.partition_point(|(rows, _)| rows.end <= old_rows.start);
        for (new_rows, new_index) in
            new[first..].iter().take_while(|(rows, _)| rows.start < old_rows.end)
        {
            let mut start = old_rows.start.max(new_rows.start);
            let end = old_rows.end.min(new_rows.end);
            let holes = &changed[changed.partition_point(|row| *row < start)..];

            for hole in holes.iter().copied().take_while(|row| *row < end).chain([end]) {
                let indexes =
                    |first: u64, index: u64| index + (start - first)..index + (hole - first);
                if start < hole {
                    let old = indexes(old_rows.start, *old_index);
                    kept.push((old, indexes(new_rows.start, *new_index)));
                }
                start = hole + 1;
            }
        }
    }
    kept.sort_unstable_by_key(|(old, _)| old.start);
    kept
}
