//! Reads entries from the cache or from the WAL.
//!
//! A step reads only the cache. Older entries are read by disk tasks, in two ways:
//!
//! - For a peer that is catching up, `Log::entries_for_peer` starts a *fetch*. Raft asks again when
//!   that has ended.
//! - Log repair takes a [`LogReader`] into its tasks.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use strandline_engine::Engine;
use strandline_wal::{Lsn, Reader, Records};

use super::{Cached, Log, corrupt, header_of};
use crate::Result;
use crate::disk_task::Pending;

/// The number of WAL readers kept open for peers that are catching up, and of fetches in progress.
/// Each pins at most one segment.
const CURSORS_MAX: usize = 8;

/// An open WAL reader, kept so that the next append to a lagging peer continues without a seek.
pub(super) struct Cursor {
    db: Engine,
    reader: Reader,
    /// A batch of records that was only partly consumed.
    records: Option<Records>,
    pub(super) next: u64,
}

impl Cursor {
    pub(super) fn new(db: &Engine, next: u64) -> Self {
        Self { db: db.clone(), reader: db.log().reader(Lsn(next)), records: None, next }
    }

    /// Reads the next entries before `high`: at least one, and otherwise about `len_max` bytes.
    pub(super) fn read(&mut self, high: u64, len_max: u64) -> Result<Vec<Bytes>> {
        let mut entries = Vec::new();
        let mut len = 0;
        'filled: while self.next < high {
            let records = match self.records.take() {
                Some(records) => records,
                None => match self.reader.next_records() {
                    Ok(Some(records)) => records,
                    Ok(None) => break,
                    Err(error) if entries.is_empty() => return Err(error.into()),
                    // The next read will report the error.
                    Err(_) => {
                        self.reader = self.db.log().reader(Lsn(self.next));
                        break;
                    }
                },
            };

            // The entries share the reader's memory. For a sealed segment that is its mapping.
            let memory = Bytes::from_owner(records.clone());
            for record in records.iter() {
                let (lsn, record) = record.map_err(corrupt)?;
                if lsn.0 < self.next {
                    continue;
                }
                len += u64::try_from(record.payload.len()).expect("a length fits 64 bits");
                if lsn.0 >= high || (len > len_max && !entries.is_empty()) {
                    self.records = Some(records.clone());
                    break 'filled;
                }
                entries.push(memory.slice_ref(record.payload));
                self.next += 1;
            }
        }
        Ok(entries)
    }
}

/// A read of old entries for a peer.
pub(super) enum Fetch {
    Running(Pending<(Cursor, Result<Vec<Bytes>>)>),
    /// The entries, or none if they are unreadable.
    Done(Vec<Bytes>),
}

/// Returns up to `count` entries of `cache` after the first `skipped`: at least one, and otherwise
/// at most `len_max` bytes.
fn read_cache(cache: &VecDeque<Cached>, skipped: u64, count: u64, len_max: u64) -> Vec<Bytes> {
    let skipped = usize::try_from(skipped).unwrap_or(usize::MAX);
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    let mut len = 0;
    let fits = |entry: &&Cached| {
        let is_first = len == 0;
        len += u64::try_from(entry.payload.len()).expect("a length fits 64 bits");
        is_first || len <= len_max
    };
    let entries = cache.iter().skip(skipped).take(count).take_while(fits);
    entries.map(|entry| entry.payload.clone()).collect()
}

impl Log {
    /// Returns entries from `low..high`: at least one, and otherwise at most about `len_max` bytes.
    /// The list is empty if they are unreadable. `None` means that they are being fetched.
    pub(crate) fn entries_for_peer(&self, low: u64, high: u64, len_max: u64) -> Option<Vec<Bytes>> {
        let cached = self.first_in_memory();
        if low >= cached {
            return Some(read_cache(&self.cache, low - cached, high.saturating_sub(low), len_max));
        }

        let mut fetches = self.fetches.borrow_mut();
        match fetches.get(&low) {
            Some(Fetch::Done(entries)) => return Some(entries.clone()),
            Some(Fetch::Running(_)) => return None,
            // Raft asks again after the next heartbeat.
            None if fetches.len() >= CURSORS_MAX => return None,
            None => {}
        }

        let mut cursors = self.cursors.borrow_mut();
        let at = cursors.iter().position(|cursor| cursor.next == low);
        let mut cursor = at.map_or_else(|| Cursor::new(&self.db, low), |at| cursors.remove(at));
        let fetch = self.tasks.run(move || {
            let entries = cursor.read(high.min(cached), len_max);
            (cursor, entries)
        });
        fetches.insert(low, Fetch::Running(fetch));
        None
    }

    /// Takes the results of the fetches that have ended, and returns whether there were any. They
    /// are available until [`forget_fetched`](Self::forget_fetched) is called.
    pub(crate) fn collect_fetched(&mut self) -> bool {
        let cached = self.first_in_memory();
        let cursors = self.cursors.get_mut();
        let mut has_results = false;

        for fetch in self.fetches.get_mut().values_mut() {
            let Fetch::Running(pending) = fetch else { continue };
            let Some((cursor, entries)) = pending.take() else { continue };
            self.has_failed_read.fetch_or(entries.is_err(), Ordering::Relaxed);

            // A reader that has reached the cache would only keep its segment from being reused.
            if entries.is_ok() && cursor.next < cached {
                cursors.push(cursor);
            }
            *fetch = Fetch::Done(entries.unwrap_or_default());
            has_results = true;
        }

        cursors.drain(..cursors.len().saturating_sub(CURSORS_MAX));
        has_results
    }

    pub(crate) fn forget_fetched(&mut self) {
        self.fetches.get_mut().retain(|_, fetch| matches!(fetch, Fetch::Running(_)));
    }

    /// Closes readers in trimmed segments, which would keep those segments from being reused.
    pub(crate) fn close_trimmed_readers(&self) {
        let first = self.db.log().first().0;
        self.cursors.borrow_mut().retain(|cursor| cursor.next > first);
    }

    /// Returns a view of the log for a disk task that is issued in this step.
    pub(crate) fn reader(&self) -> LogReader {
        LogReader {
            db: self.db.clone(),
            cache: self.cache.clone(),
            first_in_memory: self.first_in_memory(),
            last: self.last,
            has_failed_read: Arc::clone(&self.has_failed_read),
        }
    }
}

/// The log as it was when a task was issued. A truncation is a later task, so it cannot intervene.
pub(crate) struct LogReader {
    db: Engine,
    cache: VecDeque<Cached>,
    first_in_memory: u64,
    last: u64,
    has_failed_read: Arc<AtomicBool>,
}

impl LogReader {
    pub(crate) fn engine(&self) -> &Engine {
        &self.db
    }

    pub(crate) fn last(&self) -> u64 {
        self.last
    }

    /// Returns entries from `low..high`: at least one, and otherwise at most about `len_max` bytes.
    pub(crate) fn entries(&self, low: u64, high: u64, len_max: u64) -> Result<Vec<Bytes>> {
        let cached = self.first_in_memory;
        if low >= cached {
            return Ok(read_cache(&self.cache, low - cached, high.saturating_sub(low), len_max));
        }

        let read = Cursor::new(&self.db, low).read(high.min(cached), len_max);
        self.has_failed_read.fetch_or(read.is_err(), Ordering::Relaxed);
        read
    }

    /// Reads an entry and returns its term, or `None` if it is absent or unreadable.
    pub(crate) fn read_term(&self, index: u64) -> Option<u64> {
        let is_there = (self.db.log().first().0..=self.last).contains(&index);
        let entries = is_there.then(|| self.entries(index, index + 1, 0).ok()).flatten()?;
        header_of(index, entries.first()?).ok().map(|header| header.term)
    }
}
