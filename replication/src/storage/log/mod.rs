//! The entries of a replica: its store's log, and the end of it in memory.
//!
//! A position in the log is an index, and a record is an entry whose header has its term. Nothing else
//! is kept on disk. In memory are the terms of all entries that can still be asked for, and the bytes
//! of the newest ones: all that are not durable yet, because the log serves only what is, and what
//! peers that keep up are going to need.
//!
//! Invariant: `first <= applied + 1`, `durable <= last`; the cache ends at `last` and holds all that
//! is not durable.

mod changes;
mod open;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use strandline_engine::{Db, ENTRY_HEADER_LEN, Entry, EntryKind, Index};
use strandline_wal::{Lsn, Reader, Records};

use crate::state::membership::{self, MembershipEntry};
use crate::storage::terms::Terms;
use crate::{Error, Result};

/// Durable entries kept in memory for peers that keep up, in bytes.
const CACHE_LEN_MAX: u64 = 16 << 20;

/// How many places in the log are remembered, for peers that are being brought up to date. Each holds
/// at most one segment.
const CURSORS_MAX: usize = 8;

/// See the module's documentation.
pub(crate) struct Log {
    db: Db,
    /// Terms up to the last entry.
    terms: Terms,
    /// The newest entries, oldest first.
    cache: VecDeque<Cached>,
    /// Entries of membership that are not known to be applied.
    memberships: BTreeMap<u64, MembershipEntry>,
    /// Where peers that are behind have read to.
    cursors: RefCell<Vec<Cursor>>,
    /// Whether threads of the driver write the log; else it is pumped.
    has_threads: bool,
    /// The bytes of entries that `append_some` passes to the WAL at once.
    batch_len_max: u64,
    /// The last entry.
    last: u64,
    /// Bytes of all entries ever seen here; the cache's entries say where each ends.
    bytes: u64,
    /// Where entries end in that count, now and then, for those that are not in the cache any more.
    marks: VecDeque<(u64, u64)>,
    /// Whether corruption was met when the log was taken up.
    has_holes: bool,
    /// Whether a read has failed.
    has_failed_read: Cell<bool>,
    /// Whether an append failed for lack of space.
    was_full: bool,
}

struct Cached {
    payload: Bytes,
    /// Bytes of all entries up to this one.
    end: u64,
}

struct Cursor {
    reader: Reader,
    /// Records that were read and not all used.
    records: Option<Records>,
    next: u64,
}

/// What became of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Appended {
    /// The entries stand in the log.
    Done,
    /// Too much waits for the disk; nothing has changed.
    Wait,
    /// The disk is full; nothing has changed.
    Full,
}

fn header_of(index: u64, payload: &[u8]) -> Result<strandline_engine::EntryHeader> {
    Ok(Entry::decode(Index(index), payload)?.header)
}

impl Log {
    /// Whether entries beyond the flushed one are corrupt: then nothing but reading them is allowed.
    pub(crate) fn has_holes(&self) -> bool {
        self.has_holes
    }

    /// The term of an entry as it stands on the disk.
    pub(crate) fn read_term(&self, index: u64) -> Option<u64> {
        let is_there = (self.db.log().first().0..=self.last()).contains(&index);
        let entries = is_there.then(|| self.entries(index, index + 1, 0).ok()).flatten()?;
        header_of(index, entries.first()?).ok().map(|header| header.term)
    }

    /// Whether a read has failed since this was asked last.
    pub(crate) fn take_failed_read(&self) -> bool {
        self.has_failed_read.take()
    }

    /// Whether an append has failed for lack of space since the last call.
    pub(crate) fn take_full(&mut self) -> bool {
        std::mem::take(&mut self.was_full)
    }

    pub(crate) fn note_failed_read(&self) {
        self.has_failed_read.set(true);
    }

    /// Segments have been written anew: nothing that was read of them counts.
    pub(crate) fn close_readers(&mut self) {
        self.cursors.borrow_mut().clear();
    }

    /// Begins anew behind a snapshot that was installed.
    pub(crate) fn reset_after_snapshot(&mut self, terms: Terms) {
        self.last = self.db.log().last().0;
        self.terms = terms;
        self.cache.clear();
        self.marks.clear();
        self.memberships.clear();
        self.cursors.borrow_mut().clear();
    }

    pub(crate) fn db(&self) -> &Db {
        &self.db
    }

    /// The first entry that is there whole, and the term of whose predecessor is known.
    pub(crate) fn first(&self) -> u64 {
        let first = self.db.log().first().0;
        match self.terms.first() {
            None | Some(1) if first <= 1 => 1,
            // Nothing is asked of a corrupt log, and what is missing at its beginning has no terms.
            _ if first <= 1 && self.has_holes => 1,
            Some(known) => first.max(known + 1),
            None => self.last() + 1,
        }
    }

    pub(crate) fn last(&self) -> u64 {
        self.last
    }

    pub(crate) fn durable(&self) -> u64 {
        self.db.log().durable().0
    }

    /// Whether everything is durable, so that the end may be dropped without waiting.
    pub(crate) fn is_idle(&self) -> bool {
        self.durable() == self.last()
    }

    /// The term of an entry from the one before the first to the last; 0 before all.
    pub(crate) fn term(&self, index: u64) -> Option<u64> {
        if index == 0 {
            return Some(0);
        }
        if index > self.last() { None } else { self.terms.get(index) }
    }

    /// Appends entries, all or none.
    pub(crate) fn append(&mut self, payloads: &[Bytes]) -> Result<Appended> {
        let slices: Vec<&[u8]> = payloads.iter().map(|payload| &payload[..]).collect();
        match self.db.log().try_append_all(&slices) {
            Ok(Some(_)) => {}
            Ok(None) => return Ok(Appended::Wait),
            Err(error) if error.is_full() => {
                self.was_full = true;
                return Ok(Appended::Full);
            }
            Err(error) => return Err(error.into()),
        }
        for payload in payloads {
            self.note(self.last + 1, payload.clone())?;
        }
        assert_eq!(self.last, self.db.log().last().0, "only the replica appends to its log");
        self.shrink();
        Ok(Appended::Done)
    }

    /// Moves entries from the front of `entries` to the log until it accepts no more. Returns whether any were appended.
    pub(crate) fn append_some(&mut self, entries: &mut Vec<Bytes>) -> Result<bool> {
        let len_max = usize::try_from(self.batch_len_max).unwrap_or(usize::MAX);
        let before = self.last;
        while !entries.is_empty() {
            let mut len = 0;
            let fits = |entry: &&Bytes| {
                len += entry.len();
                len <= len_max
            };
            let count = entries.iter().take_while(fits).count().max(1);
            if self.append(&entries[..count])? != Appended::Done {
                break;
            }
            entries.drain(..count);
        }
        Ok(self.last > before)
    }

    fn note(&mut self, index: u64, payload: Bytes) -> Result<()> {
        let Entry { header, command, .. } = Entry::decode(Index(index), &payload)?;
        if header.kind == EntryKind::MEMBERSHIP {
            // It is in the store's log already. What cannot be read stops the replica when it is applied.
            let unreadable = MembershipEntry::Change(Vec::new());
            let entry = membership::decode_entry(command).unwrap_or(unreadable);
            self.memberships.insert(index, entry);
        }
        self.terms.push(index, header.term);
        self.last = index;
        self.bytes += u64::try_from(payload.len()).expect("a length fits 64 bits");
        self.cache.push_back(Cached { payload, end: self.bytes });
        self.mark();
        Ok(())
    }

    /// Lets go of the oldest entries in memory.
    fn shrink(&mut self) {
        let durable = self.durable();
        while let Some(oldest) = self.cache.front()
            && self.bytes - oldest.end > CACHE_LEN_MAX
            && self.first_in_memory() <= durable
        {
            self.cache.pop_front();
        }
    }

    /// Index of the first entry in memory; the one after the last if there is none.
    pub(crate) fn first_in_memory(&self) -> u64 {
        self.last() + 1 - u64::try_from(self.cache.len()).expect("a length fits 64 bits")
    }

    /// Drops the entries after `last`. The log must be idle.
    pub(crate) fn truncate(&mut self, last: u64) -> Result<()> {
        assert!(self.is_idle(), "a truncation would wait for the disk");
        let kept = (last + 1).saturating_sub(self.first_in_memory());
        self.cache.truncate(usize::try_from(kept).expect("it is in memory"));
        self.terms.truncate(last);
        self.marks.truncate(self.marks.partition_point(|(index, _)| *index <= last));
        let marked = self.marks.back().map_or(self.bytes, |(_, end)| *end);
        self.bytes = self.cache.back().map_or(marked, |newest| newest.end);
        self.last = self.last.min(last);
        self.memberships.retain(|index, _| *index <= last);
        self.cursors.borrow_mut().clear();
        Ok(self.db.truncate(Index(last))?)
    }

    /// Entries up to this one are applied.
    pub(crate) fn applied(&mut self, index: u64) {
        self.memberships = self.memberships.split_off(&(index + 1));
    }

    /// Has what was appended made durable.
    pub(crate) fn start_sync(&self) -> Result<()> {
        let wal = self.db.log();
        if self.has_threads {
            wal.request(wal.last());
            return Ok(());
        }
        Ok(wal.pump()?)
    }

    /// Entries from `low` on, before `high`: at least one, and no more than about `len_max` bytes.
    pub(crate) fn entries(&self, low: u64, high: u64, len_max: u64) -> Result<Vec<Bytes>> {
        let cached = self.first_in_memory();
        if low < cached {
            let read = self.read(low, high.min(cached), len_max);
            if read.is_err() {
                self.note_failed_read();
            }
            return read;
        }
        let skipped = usize::try_from(low - cached).expect("it is in memory");
        let count = usize::try_from(high.saturating_sub(low)).unwrap_or(usize::MAX);
        let mut len = 0;
        let fits = |entry: &&Cached| {
            let is_first = len == 0;
            len += u64::try_from(entry.payload.len()).expect("a length fits 64 bits");
            is_first || len <= len_max
        };
        let entries = self.cache.iter().skip(skipped).take(count).take_while(fits);
        Ok(entries.map(|entry| entry.payload.clone()).collect())
    }

    /// As [`entries`](Log::entries), from the disk.
    fn read(&self, low: u64, high: u64, len_max: u64) -> Result<Vec<Bytes>> {
        let mut cursors = self.cursors.borrow_mut();
        let at = cursors.iter().position(|cursor| cursor.next == low);
        let mut cursor = match at {
            Some(at) => cursors.remove(at),
            None => Cursor { reader: self.db.log().reader(Lsn(low)), records: None, next: low },
        };
        let mut entries = Vec::new();
        let mut len = 0;
        'filled: while cursor.next < high {
            let records = match cursor.records.take() {
                Some(records) => records,
                None => match cursor.reader.next_records() {
                    Ok(Some(records)) => records,
                    Ok(None) => break,
                    Err(error) if entries.is_empty() => return Err(error.into()),
                    // Whoever wants what follows is told.
                    Err(_) => return Ok(entries),
                },
            };
            // Entries are handed on in the memory that they were read in: of a sealed segment, its map.
            let memory = Bytes::from_owner(records.clone());
            for record in records.iter() {
                let (lsn, record) = record.map_err(corrupt)?;
                if lsn.0 < cursor.next {
                    continue;
                }
                len += u64::try_from(record.payload.len()).expect("a length fits 64 bits");
                if lsn.0 >= high || (len > len_max && !entries.is_empty()) {
                    cursor.records = Some(records.clone());
                    break 'filled;
                }
                entries.push(memory.slice_ref(record.payload));
                cursor.next += 1;
            }
        }
        // One that has come to what is in memory would only keep its segment from being used again.
        if cursor.next < self.first_in_memory() {
            cursors.push(cursor);
        }
        if cursors.len() > CURSORS_MAX {
            cursors.remove(0);
        }
        Ok(entries)
    }

    /// Whoever read where nothing is any more keeps its segment from being used again.
    pub(crate) fn close_trimmed_readers(&self) {
        let first = self.db.log().first().0;
        self.cursors.borrow_mut().retain(|cursor| cursor.next > first);
    }

    /// The entry behind which about this share of the log's entries stands, by bytes: `part` of `whole`.
    pub(crate) fn index_before_newest(&self, part: u64, whole: u64) -> Index {
        let (mut low, mut high) = (self.first() - 1, self.last());
        let all = u128::from(self.bytes_after(low));
        let len = all * u128::from(part) / u128::from(whole.max(1));
        while low < high {
            let middle = low + (high - low) / 2;
            match u128::from(self.bytes_after(middle)) <= len {
                true => high = middle,
                false => low = middle + 1,
            }
        }
        Index(high)
    }

    /// About how many bytes of entries follow this one: to within [`MARK_EVERY`], as far back as this
    /// replica has seen them come since it was opened; what lies before that counts as if entries were
    /// alike.
    pub(crate) fn bytes_after(&self, index: u64) -> u64 {
        let cached = index.checked_sub(self.first_in_memory());
        let cached = cached.and_then(|at| self.cache.get(usize::try_from(at).ok()?));
        if let Some(entry) = cached {
            return self.bytes - entry.end;
        }
        if index >= self.last() {
            return 0;
        }
        let at = self.marks.partition_point(|(marked, _)| *marked <= index);
        match at.checked_sub(1).and_then(|at| self.marks.get(at)) {
            Some((_, end)) => self.bytes - end,
            None => {
                let (known, end) = self.marks.front().copied().unwrap_or((self.last, self.bytes));
                let seen = (self.last - known).max(1);
                let mean = ((self.bytes - end) / seen).max(ENTRY_LEN_MIN);
                (self.bytes - end).saturating_add((known - index).saturating_mul(mean))
            }
        }
    }

    /// Remembers where in the count of bytes an entry ends, now and then.
    fn mark(&mut self) {
        if self.marks.back().is_none_or(|(_, end)| self.bytes - end >= MARK_EVERY) {
            self.marks.push_back((self.last, self.bytes));
        }
        let first = self.db.log().first().0;
        while self.marks.get(1).is_some_and(|(index, _)| *index < first) {
            self.marks.pop_front();
        }
    }
}

/// So many bytes of entries lie between two marks: a thousand of them for a gigabyte.
const MARK_EVERY: u64 = 1 << 20;

/// The shortest entry: a header.
const ENTRY_LEN_MIN: u64 = {
    // A constant expression cannot call `try_from`.
    assert!(ENTRY_HEADER_LEN == 32);
    32
};

fn corrupt(refusal: impl std::fmt::Display) -> Error {
    let reason = refusal.to_string();
    strandline_engine::Error::Malformed { what: "log record", offset: 0, reason }.into()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use strandline_engine::{Changes, Commit, DbOptions, EntryHeader, StateMachine};
    use strandline_wal::disk::SimulatedDisk;

    use super::*;

    struct NoCommands;

    impl StateMachine for NoCommands {
        fn apply(&mut self, _: &Entry<'_>, _: &mut Changes<'_>) -> strandline_engine::Result<()> {
            panic!("nothing is committed")
        }
    }

    fn payload(len: usize) -> Bytes {
        let header = EntryHeader { term: 1, ..EntryHeader::of_kind(EntryKind::COMMAND) };
        let mut payload = header.encode().to_vec();
        payload.resize(len, 7);
        Bytes::from(payload)
    }

    fn open() -> Log {
        let mut options =
            DbOptions { commit: Commit::External, background: false, ..DbOptions::default() };
        options.wal.segment_size = 4 << 20;
        let disk = SimulatedDisk::new(1);
        let db = Db::open_with(disk, Path::new("/store"), options.clone(), Box::new(NoCommands))
            .unwrap();
        Log::open(db, Terms::default(), &options).unwrap()
    }

    /// Large entries first, then small ones: counted as if they were alike, the lag was off by far.
    #[test]
    fn lag_in_bytes_is_right_beyond_what_is_in_memory() {
        let mut log = open();
        let mut ends = vec![0];
        for (len, count) in [(64 << 10, 64), (1 << 10, 24 << 10)] {
            for batch in vec![payload(len); count].chunks(64) {
                assert_eq!(log.append(batch).unwrap(), Appended::Done);
                log.db().log().sync().unwrap();
                ends.extend(batch.iter().map(|_| 0));
                for at in ends.len() - batch.len()..ends.len() {
                    ends[at] = ends[at - 1] + u64::try_from(len).unwrap();
                }
            }
        }
        assert!(log.first_in_memory() > 64, "the large ones are not in memory");
        let all = ends[ends.len() - 1];
        for (index, end) in (0..).zip(&ends).step_by(50) {
            let (told, right) = (log.bytes_after(index), all - end);
            assert!(told.abs_diff(right) <= MARK_EVERY + (64 << 10), "{index}: {told}, {right}");
        }
    }
    /// A segment that is read is not used again.
    #[test]
    fn of_what_was_trimmed_nothing_is_read_on() {
        let mut log = open();
        for _ in 0..4 {
            assert_eq!(log.append(&vec![payload(256 << 10); 64]).unwrap(), Appended::Done);
            log.db().log().sync().unwrap();
        }
        let newest = log.first_in_memory() - 2;
        for low in [1, newest] {
            assert_eq!(log.entries(low, low + 1, 1).unwrap().len(), 1);
        }
        log.db().log().trim(Lsn(newest - 1));
        assert!(log.db().log().first().0 > 2);
        log.close_trimmed_readers();
        let left: Vec<u64> = log.cursors.borrow().iter().map(|cursor| cursor.next).collect();
        assert_eq!(left, [newest + 1]);
    }
}
