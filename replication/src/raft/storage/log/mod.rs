//! The Raft log: the store's write-ahead log, with its newest entries cached in memory.
//!
//! A WAL position is a Raft index, and each record is an entry whose header holds its term. Memory
//! holds the terms of all entries and the payloads of the newest ones. The cache ends at the last
//! entry. It covers every entry that is not durable, because WAL readers see only durable records,
//! and enough older ones for peers that keep up.
//!
//! Invariants: `first <= applied + 1` and `durable <= last`.

mod changes;
mod open;
mod read;

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use strandline_disk::blocking;
use strandline_engine::{ENTRY_HEADER_LEN, Engine, Entry, EntryKind, Index};

pub use self::open::discard_diverged_log;
pub(crate) use self::read::LogReader;
use self::read::{Cursor, Fetch};
use crate::disk_task::{DiskTasks, Pending};
use crate::raft::applied_state::terms::Terms;
use crate::raft::membership::{self, MembershipEntry};
use crate::{Error, Result};

/// The entry kind of a [round](crate::group::ROUND) that reads the store when it is applied. A
/// round is an entry with the rows that a batch of requests has changed. The read can wait for the
/// disk however short the entry is, so a thread that must not block never applies it.
pub const READING_ROUND: EntryKind = EntryKind(23);

/// The bytes of entries to cache. The cache is larger if more than this is not yet durable.
const CACHE_LEN_MAX: u64 = 16 << 20;

/// A replica's log. Nothing else may append to the store's WAL.
pub(crate) struct Log {
    db: Engine,
    /// The terms of all entries up to the last.
    terms: Terms,
    /// The newest entries, oldest first.
    cache: VecDeque<Cached>,
    /// The membership entries that are not yet applied.
    memberships: BTreeMap<u64, MembershipEntry>,
    /// Open WAL readers, least recently used first.
    cursors: RefCell<Vec<Cursor>>,
    /// The reads of old entries for peers, by their first index.
    fetches: RefCell<BTreeMap<u64, Fetch>>,
    tasks: DiskTasks,
    /// Whether the driver's threads write the log. Otherwise the replica polls it on each step.
    has_threads: bool,
    /// The bytes of entries that `append_some` passes to the WAL at once.
    batch_len_max: u64,
    /// The index of the last entry.
    last: u64,
    /// The last `FRAGMENT` or `JOIN` entry that was seen since the log was opened, or 0. A large
    /// command is logged as several fragments, followed by a join entry that executes it.
    last_fragmented: u64,
    /// The bytes of the fragments since the last entry that has joined or discarded any.
    fragments_len: usize,
    /// The last entry that reads stored fragments or rows when it is applied, or 0.
    last_reading: u64,
    /// The total size of all entries seen since the log was opened.
    bytes: u64,
    /// Sparse samples of an index and the value of `bytes` there, for entries that are no longer
    /// cached.
    samples: VecDeque<(u64, u64)>,
    /// Whether *holes*, which are ranges of unreadable entries, were found when the log was opened.
    has_holes: bool,
    /// Whether a read has failed, so that log repair should look for corruption.
    has_failed_read: Arc<AtomicBool>,
    /// The time of the last entry that has one, or 0 if there was none since the last flush.
    last_time_ms: u64,
    /// Whether an append failed for lack of space.
    was_full: bool,
}

#[derive(Clone)]
struct Cached {
    payload: Bytes,
    /// The value of `Log::bytes` after this entry.
    end: u64,
}

/// The result of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Appended {
    /// The entries are in the log, but may not be durable yet.
    Done,
    /// Too many writes are pending. Nothing was appended.
    Wait,
    /// The disk is full. Nothing was appended.
    Full,
}

fn header_of(index: u64, payload: &[u8]) -> Result<strandline_engine::EntryHeader> {
    Ok(Entry::decode(Index(index), payload)?.header)
}

impl Log {
    /// Whether unflushed entries are corrupt. Such a log may only be read and repaired.
    pub(crate) fn has_holes(&self) -> bool {
        self.has_holes
    }

    /// Whether a read has failed since the last call.
    pub(crate) fn take_failed_read(&self) -> bool {
        self.has_failed_read.swap(false, Ordering::Relaxed)
    }

    /// Whether an append has failed for lack of space since the last call.
    pub(crate) fn take_full(&mut self) -> bool {
        std::mem::take(&mut self.was_full)
    }

    pub(crate) fn note_failed_read(&self) {
        self.has_failed_read.store(true, Ordering::Relaxed);
    }

    /// Closes the cached readers and forgets what they have read, after the WAL has changed.
    pub(crate) fn close_readers(&mut self) {
        self.cursors.get_mut().clear();
        self.fetches.get_mut().clear();
    }

    /// Forgets all entries after a snapshot has emptied the WAL. `terms` come from the snapshot.
    pub(crate) fn reset_after_snapshot(&mut self, terms: Terms) {
        self.last = self.db.log().last().0;
        self.terms = terms;
        self.cache.clear();
        self.samples.clear();
        self.fragments_len = 0;
        self.memberships.clear();
        self.close_readers();
    }

    pub(crate) fn engine(&self) -> &Engine {
        &self.db
    }

    pub(crate) fn last_time_ms(&self) -> u64 {
        self.last_time_ms
    }

    pub(crate) fn tasks(&self) -> &DiskTasks {
        &self.tasks
    }

    /// Lets a log without threads do their work on the replica's thread. Only simulations and tests
    /// have such a log.
    fn stand_in_for_threads(&self) -> Option<blocking::Scope> {
        (!self.has_threads).then(blocking::allow)
    }

    /// The first entry that is in the log and whose predecessor's term is known. An append must
    /// name that term, so Raft treats all earlier entries as trimmed.
    pub(crate) fn first(&self) -> u64 {
        let first = self.db.log().first().0;
        match self.terms.first() {
            None | Some(1) if first <= 1 => 1,
            // Corrupt entries at the start have no known terms, but Raft does not use a log with
            // holes.
            _ if first <= 1 && self.has_holes => 1,
            Some(known) => first.max(known + 1),
            None => self.last() + 1,
        }
    }

    pub(crate) fn last(&self) -> u64 {
        self.last
    }

    /// The last entry that is a fragment or joins fragments, or 0. After a truncation it is only
    /// an upper bound.
    pub(crate) fn last_fragmented(&self) -> u64 {
        self.last_fragmented
    }

    /// The bytes of the fragments at the end of the log that no entry has joined or discarded.
    pub(crate) fn fragments_len(&self) -> usize {
        self.fragments_len
    }

    /// Whether an entry after `applied` may take much longer to apply than its length suggests.
    pub(crate) fn has_slow_entry_after(&self, applied: u64) -> bool {
        self.last_reading > applied
    }

    pub(crate) fn durable(&self) -> u64 {
        self.db.log().durable().0
    }

    /// Whether all entries are durable, so that a truncation need not wait.
    pub(crate) fn is_idle(&self) -> bool {
        self.durable() == self.last()
    }

    /// The term of an entry from `first() - 1` to `last()`. Index 0 has term 0.
    pub(crate) fn term(&self, index: u64) -> Option<u64> {
        if index == 0 {
            return Some(0);
        }
        if index > self.last() { None } else { self.terms.get(index) }
    }

    /// The terms of all entries. Those of unreadable entries are guesses.
    pub(crate) fn terms(&self) -> &Terms {
        &self.terms
    }

    /// Appends all of the entries or none.
    pub(crate) fn append(&mut self, payloads: &[Bytes]) -> Result<Appended> {
        let slices: Vec<&[u8]> = payloads.iter().map(|payload| &payload[..]).collect();
        let _threads = self.stand_in_for_threads();
        match self.db.log().try_append_each(&slices) {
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

    /// Moves entries from the front of `entries` to the log until it accepts no more. Returns
    /// whether any were appended.
    pub(crate) fn append_some(&mut self, entries: &mut Vec<Bytes>) -> Result<bool> {
        // A large batch makes the WAL switch to larger segments, which would use up the last free
        // space. With a limit of 0, the entries are appended one at a time.
        let is_short_of_space = self.db.reserve().is_some_and(|reserve| reserve.is_low());
        let len_max = if is_short_of_space { 0 } else { self.batch_len_max };
        let len_max = usize::try_from(len_max).unwrap_or(usize::MAX);

        let mut appended = 0;
        while appended < entries.len() {
            let rest = &entries[appended..];
            let mut len = 0;
            let fits = |entry: &&Bytes| {
                len += entry.len();
                len <= len_max
            };
            let count = rest.iter().take_while(fits).count().max(1);
            if self.append(&rest[..count])? != Appended::Done {
                break;
            }
            appended += count;
        }

        entries.drain(..appended);
        Ok(appended > 0)
    }

    /// Updates the terms, the cache and the other data in memory for an entry that the WAL holds.
    fn note(&mut self, index: u64, payload: Bytes) -> Result<()> {
        let Entry { header, command, .. } = Entry::decode(Index(index), &payload)?;
        if header.kind == EntryKind::MEMBERSHIP {
            // The entry is already in the WAL. If it is malformed, applying it will stop the
            // replica.
            let unreadable = MembershipEntry::Change(Vec::new());
            let entry = membership::decode_entry(command).unwrap_or(unreadable);
            self.memberships.insert(index, entry);
        }
        if matches!(header.kind, EntryKind::FRAGMENT | EntryKind::JOIN) {
            self.last_fragmented = index;
        }
        // A `NOOP` counts, because the first entry of a term discards the stored fragments.
        if matches!(header.kind, EntryKind::NOOP | EntryKind::JOIN | READING_ROUND) {
            self.last_reading = index;
        }
        match header.kind {
            EntryKind::FRAGMENT => self.fragments_len += command.len(),
            EntryKind::JOIN | EntryKind::DISCARD | EntryKind::NOOP => self.fragments_len = 0,
            _ => {}
        }

        if header.time_ms > 0 {
            self.last_time_ms = header.time_ms;
        }
        self.terms.push_entry(index, &header);
        self.last = index;
        self.bytes += u64::try_from(payload.len()).expect("a length fits 64 bits");
        self.cache.push_back(Cached { payload, end: self.bytes });
        self.sample_size();
        Ok(())
    }

    /// Evicts the oldest durable entries from the cache.
    fn shrink(&mut self) {
        let durable = self.durable();

        // WAL readers see only durable records, so the cache has the only readable copy of others.
        while let Some(oldest) = self.cache.front()
            && self.bytes - oldest.end > CACHE_LEN_MAX
            && self.first_in_memory() <= durable
        {
            self.cache.pop_front();
        }
    }

    fn cached(&self, index: u64) -> Option<&Cached> {
        self.cache.get(usize::try_from(index.checked_sub(self.first_in_memory())?).ok()?)
    }

    /// The entry at `index`, if it is cached.
    pub(crate) fn cached_payload(&self, index: u64) -> Option<Bytes> {
        self.cached(index).map(|entry| entry.payload.clone())
    }

    /// The first cached index, or `last() + 1` if the cache is empty.
    pub(crate) fn first_in_memory(&self) -> u64 {
        self.last() + 1 - u64::try_from(self.cache.len()).expect("a length fits 64 bits")
    }

    /// Starts to remove the entries after `last` from the WAL. The log and the apply tracker must be
    /// idle. Call [`finish_truncation`](Self::finish_truncation) when that has succeeded.
    pub(crate) fn truncate(&mut self, last: u64) -> Pending<Result<()>> {
        assert!(self.is_idle(), "no write is in flight during a truncation");

        // A reader may have read ahead, and would send the removed entries to a peer.
        self.close_readers();
        let db = self.db.clone();
        self.tasks.run_exclusive(move || Ok(db.truncate(Index(last))?))
    }

    /// Removes the entries after `last` from memory too.
    pub(crate) fn finish_truncation(&mut self, last: u64) {
        let kept = (last + 1).saturating_sub(self.first_in_memory());
        self.cache.truncate(usize::try_from(kept).expect("it is in memory"));
        self.terms.truncate(last);
        self.samples.truncate(self.samples.partition_point(|(index, _)| *index <= last));
        let sampled = self.samples.back().map_or(self.bytes, |(_, end)| *end);
        self.bytes = self.cache.back().map_or(sampled, |newest| newest.end);
        self.last = self.last.min(last);
        self.last_fragmented = self.last_fragmented.min(last);
        self.last_reading = self.last_reading.min(last);
        self.memberships.retain(|index, _| *index <= last);
    }

    /// Records that the entries up to `index` are applied.
    pub(crate) fn applied(&mut self, index: u64) {
        self.memberships = self.memberships.split_off(&(index + 1));
    }

    /// Starts making the appended entries durable, without waiting.
    pub(crate) fn start_sync(&self) -> Result<()> {
        let wal = self.db.log();
        if self.has_threads {
            wal.request(wal.last());
            return Ok(());
        }
        let _threads = self.stand_in_for_threads();
        Ok(wal.pump()?)
    }

    /// The index after which about `part / whole` of the log's bytes follow. For example, trimming
    /// up to `index_before_newest(1, 4)` keeps the newest quarter of the log.
    pub(crate) fn index_before_newest(&self, part: u64, whole: u64) -> Index {
        let mut low = self.first() - 1;
        let mut high = self.last();
        let all = u128::from(self.bytes_after(low));
        let len = all * u128::from(part) / u128::from(whole.max(1));
        while low < high {
            let middle = low + (high - low) / 2;
            if u128::from(self.bytes_after(middle)) <= len {
                high = middle;
            } else {
                low = middle + 1;
            }
        }
        Index(high)
    }

    /// The approximate size of the entries after `index`. It is accurate to [`SAMPLE_EVERY`] for
    /// entries seen since the log was opened. Older entries are assumed to have the average size.
    pub(crate) fn bytes_after(&self, index: u64) -> u64 {
        if let Some(entry) = self.cached(index) {
            return self.bytes - entry.end;
        }
        if index >= self.last() {
            return 0;
        }

        // The entry is not cached, so use the nearest sample at or before it. Before the first
        // sample, extrapolate with the mean size of the entries since.
        let at = self.samples.partition_point(|(sampled, _)| *sampled <= index);
        match at.checked_sub(1).and_then(|at| self.samples.get(at)) {
            Some((_, end)) => self.bytes - end,
            None => {
                let (known, end) = self.samples.front().copied().unwrap_or((self.last, self.bytes));
                let seen = (self.last - known).max(1);
                let mean = ((self.bytes - end) / seen).max(ENTRY_LEN_MIN);
                (self.bytes - end).saturating_add((known - index).saturating_mul(mean))
            }
        }
    }

    /// Adds a sample to `samples` if one is due, and then drops those for trimmed entries. That takes
    /// the WAL's lock, so it is not done for every entry.
    fn sample_size(&mut self) {
        if self.samples.back().is_some_and(|(_, end)| self.bytes - end < SAMPLE_EVERY) {
            return;
        }
        self.samples.push_back((self.last, self.bytes));

        let first = self.db.log().first().0;
        while self.samples.get(1).is_some_and(|(index, _)| *index < first) {
            self.samples.pop_front();
        }
    }
}

/// The bytes of entries between two samples in `samples`.
const SAMPLE_EVERY: u64 = 1 << 20;

/// The size of the smallest entry, which is only a header.
const ENTRY_LEN_MIN: u64 = ENTRY_HEADER_LEN as u64;

fn corrupt(error: impl std::fmt::Display) -> Error {
    let reason = error.to_string();
    strandline_engine::Error::Malformed { what: "log record", offset: 0, reason }.into()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use strandline_disk::SimulatedDisk;
    use strandline_engine::{Commit, EngineOptions, EntryHeader};

    use super::*;
    use crate::raft::replica::tests::Nothing;

    fn payload(len: usize) -> Bytes {
        let header = EntryHeader { term: 1, ..EntryHeader::of_kind(EntryKind::COMMAND) };
        let mut payload = header.encode().to_vec();
        payload.resize(len, 7);
        Bytes::from(payload)
    }

    fn open() -> Log {
        let mut options = EngineOptions {
            commit: Commit::External,
            background: false,
            ..EngineOptions::default()
        };
        options.wal.segment_size = 4 << 20;
        options.wal.segment_size_min = 4 << 20;
        let disk = SimulatedDisk::new(1);
        let db = Engine::open_with(disk, Path::new("/store"), options.clone(), Box::new(Nothing))
            .unwrap();
        Log::open(db, Terms::default(), &options, DiskTasks::default()).unwrap()
    }

    #[test]
    fn an_undecodable_local_state_is_not_blamed_on_a_peer() {
        // The machine of this store saves no replicated state.
        let error = open().is_only_member().unwrap_err();
        assert!(matches!(error, Error::Engine(strandline_engine::Error::Malformed { .. })));
    }

    /// Large entries are followed by small ones, so an estimate from the average size would be far
    /// off.
    #[test]
    fn lag_in_bytes_is_accurate_beyond_the_cache() {
        let mut log = open();
        let mut ends = vec![0];
        for (len, count) in [(64 << 10, 64), (1 << 10, 24 << 10)] {
            for batch in vec![payload(len); count].chunks(64) {
                assert_eq!(log.append(batch).unwrap(), Appended::Done);
                log.engine().log().sync().unwrap();
                for _ in batch {
                    ends.push(ends[ends.len() - 1] + len as u64);
                }
            }
        }
        assert!(log.first_in_memory() > 64, "the large entries are not cached");
        let all = ends[ends.len() - 1];
        for (index, end) in (0..).zip(&ends).step_by(50) {
            let (reported, right) = (log.bytes_after(index), all - end);
            assert!(
                reported.abs_diff(right) <= SAMPLE_EVERY + (64 << 10),
                "{index}: {reported}, {right}"
            );
        }
    }

    /// An open reader would keep a trimmed segment from being reused.
    #[test]
    fn readers_of_trimmed_segments_are_closed() {
        let mut log = open();
        for _ in 0..4 {
            assert_eq!(log.append(&vec![payload(256 << 10); 64]).unwrap(), Appended::Done);
            log.engine().log().sync().unwrap();
        }
        let newest = log.first_in_memory() - 2;
        for low in [1, newest] {
            assert_eq!(log.entries_for_peer(low, low + 1, 1), None);
            let mut tasks = Vec::new();
            log.tasks().hand_over(&mut tasks);
            tasks.remove(0).run().deliver();
            assert!(log.collect_fetched());
            assert_eq!(log.entries_for_peer(low, low + 1, 1).unwrap().len(), 1);
        }
        log.engine().log().trim(strandline_wal::Lsn(newest - 1));
        assert!(log.engine().log().first().0 > 2);
        log.close_trimmed_readers();
        let left: Vec<u64> = log.cursors.borrow().iter().map(|cursor| cursor.next).collect();
        assert_eq!(left, [newest + 1]);
    }
}
