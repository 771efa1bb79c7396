//! Implements openraft's storage traits on top of the WAL.
//!
//! The entry with index `i` is the record with LSN `i + 1`. An append only queues its records, and
//! keeps copies in memory for readers. A dedicated thread writes them. The WAL's durability hook
//! then drops the copies, and calls openraft's callbacks.
//!
//! In openraft, *truncating* removes the newest entries, and *purging* removes the oldest, which a
//! snapshot covers. The last purged ID and the vote are in a separate file (see `state`).

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::alias::{LogIdOf, VoteOf};
use openraft::{LogState, OptionalSend, RaftLogReader, RaftTypeConfig};
use strandline_disk::Disk;
use strandline_wal::{Error, Lsn, Options, Wal};

use crate::state::State;

/// The maximum number of bytes read for one message. The first entry is read regardless of its
/// size.
const READ_LEN_MAX: usize = 1 << 20;

/// An openraft log store. Clones share the log, which is closed when the last one is dropped.
pub struct LogStore<C: RaftTypeConfig> {
    shared: Arc<Shared<C>>,
}

impl<C: RaftTypeConfig> Clone for LogStore<C> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared) }
    }
}

struct Shared<C: RaftTypeConfig> {
    wal: Wal,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// Lock this after the log's own lock, never before it. The durability hook holds this `Arc`
    /// but no handle to the log, because closing the log from its own hook would deadlock.
    inner: Arc<Mutex<Inner<C>>>,
}

/// The in-memory state of the store.
struct Inner<C: RaftTypeConfig> {
    state: State<C>,
    /// The ID of the last entry.
    last: Option<LogIdOf<C>>,
    /// Encoded entries that are not yet known to be durable.
    pending: VecDeque<(Lsn, Arc<[u8]>)>,
    /// The callbacks that wait for durability, ordered by LSN.
    waiting: VecDeque<(Lsn, IOFlushed<C>)>,
    /// The error that stopped the log, if any.
    stopped: Option<String>,
}

impl<C: RaftTypeConfig> LogStore<C> {
    /// Opens the log in `dir`, and starts the thread that writes it.
    ///
    /// # Errors
    ///
    /// Fails if the directory is locked, corrupt, unreadable or not a log.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, options: Options) -> Result<Self, Error> {
        let (wal, _) = Wal::open(Arc::clone(&disk), dir, options)?;
        let state = State::read(&*disk, dir)?;
        let mut last = last_of::<C>(&wal, &state)?;
        if let Some(purged) = &state.purged
            && (wal.last() < position(purged.index) || last.as_ref() < Some(purged))
        {
            // The process crashed after recording a purge but before resetting the log. The log may
            // even extend past the purge, with truncated entries of an earlier term that have
            // reappeared.
            wal.reset(position(purged.index).next())?;
            last = Some(purged.clone());
        }
        let (pending, waiting) = (VecDeque::new(), VecDeque::new());
        let inner = Inner { state, last, pending, waiting, stopped: None };
        let inner = Arc::new(Mutex::new(inner));
        let state = inner.clone();
        wal.set_hook(Box::new(move |up_to| durable(&state, up_to)));

        // This thread leads the WAL's group commit, which is unrelated to being the Raft leader.
        let (log, state) = (wal.clone(), inner.clone());
        let leader = std::thread::Builder::new().name("log".into()).spawn(move || {
            let Err(error) = log.lead() else { return };
            stopped(&state, &error);
        });
        leader.map_err(|source| Error::Io {
            operation: "start thread",
            path: dir.to_path_buf(),
            offset: 0,
            source,
        })?;
        Ok(Self { shared: Arc::new(Shared { wal, disk, dir: dir.to_path_buf(), inner }) })
    }

    /// Reads the entries in `from..to`, up to about `len_max` bytes.
    fn read(&self, from: u64, to: u64, len_max: usize) -> io::Result<Vec<C::Entry>> {
        let mut entries = Vec::new();
        let mut len = 0;
        let mut take = |payload: &[u8]| -> io::Result<bool> {
            if len > 0 && len + payload.len() > len_max {
                return Ok(false);
            }
            len += payload.len();
            entries.push(postcard::from_bytes(payload).map_err(io::Error::other)?);
            Ok(true)
        };

        // The index of the first entry that the WAL still holds.
        let held = self.shared.wal.first().0.saturating_sub(1);
        let (from, to, pending) = {
            let inner = self.shared.lock();
            let first = inner.state.purged.as_ref().map_or(0, |purged| purged.index + 1);
            let end = inner.last.as_ref().map_or(0, |last| last.index + 1);
            // The log of a replica that joined late starts at the index where it joined.
            let first = first.max(held);
            let (from, to) = (from.max(first), to.min(end));
            let wanted = |lsn: &Lsn| *lsn >= position(from) && *lsn < position(to);
            let pending = inner.pending.iter().filter(|(lsn, _)| wanted(lsn));
            (from, to, pending.cloned().collect::<Vec<_>>())
        };
        if from >= to {
            return Ok(entries);
        }
        // Entries that are not pending are durable, so the log's reader returns them.
        let end = pending.first().map_or(position(to), |(lsn, _)| *lsn);
        let mut reader = self.shared.wal.reader(position(from));
        while reader.next_lsn() < end {
            let records = reader.next_records().map_err(io::Error::other)?;
            let Some(records) = records else { break };
            for record in records.iter() {
                let (lsn, record) = record.map_err(io::Error::other)?;
                if lsn >= end {
                    break;
                }
                if !take(record.payload)? {
                    return Ok(entries);
                }
            }
        }
        for (_, payload) in pending {
            if !take(&payload)? {
                break;
            }
        }
        Ok(entries)
    }

    /// Updates the state file, and then the copy in memory.
    fn change(&self, change: impl FnOnce(&mut State<C>)) -> Result<(), Error> {
        let mut state = self.shared.lock().state.clone();
        change(&mut state);
        state.write(&*self.shared.disk, &self.shared.dir)?;
        self.shared.lock().state = state;
        Ok(())
    }

    /// Appends encoded entries, and calls `flushed` when they are durable.
    fn append_at(
        &self,
        first: u64,
        last: LogIdOf<C>,
        payloads: Vec<Arc<[u8]>>,
        flushed: IOFlushed<C>,
    ) -> Result<(), Error> {
        let wal = &self.shared.wal;
        if wal.last() < wal.first() && position(first) != wal.last().next() {
            // An empty log starts at the index of the first entry.
            wal.reset(position(first))?;
        }
        assert_eq!(position(first), wal.last().next(), "openraft leaves no hole in its log");
        let slices: Vec<&[u8]> = payloads.iter().map(|payload| &**payload).collect();
        let mut flushed = Some(flushed);

        // The closure runs before the records can become durable, so the hook cannot miss them.
        let lsn = wal.append_each(&slices, |lsn| {
            let mut inner = self.shared.lock();
            let lsns = (position(first).0..=lsn.0).map(Lsn);
            inner.pending.extend(lsns.zip(payloads.iter().cloned()));
            inner.waiting.extend(flushed.take().map(|flushed| (lsn, flushed)));
            inner.last = Some(last);
        })?;
        wal.request(lsn);
        let reason = self.shared.lock().stopped.clone();
        if let Some(reason) = reason {
            // The log stopped during the append, so this callback may have been missed.
            let error = Error::Io {
                operation: "append",
                path: self.shared.dir.clone(),
                offset: 0,
                source: io::Error::other(reason),
            };
            stopped(&self.shared.inner, &error);
        }
        Ok(())
    }

    fn truncate_to(&self, last: Lsn) -> Result<(), Error> {
        self.shared.wal.truncate(last)?;
        let state = self.shared.lock().state.clone();
        let found = last_of::<C>(&self.shared.wal, &state)?;
        self.shared.lock().last = found;
        Ok(())
    }

    fn purge_to(&self, to: LogIdOf<C>) -> Result<(), Error> {
        // Record the purge first, so that recovery never looks for dropped entries.
        let lsn = position(to.index);
        self.change(|state| state.purged = state.purged.take().max(Some(to.clone())))?;
        // Compare log IDs, not indexes, because later entries may be stale ones of an earlier term.
        let is_beyond = self.shared.lock().last.as_ref() < Some(&to);
        if is_beyond || self.shared.wal.last() < lsn {
            self.shared.wal.reset(lsn.next())?;
            self.shared.lock().last = Some(to);
        } else {
            self.shared.wal.sync()?;
            self.shared.wal.trim(lsn);
        }
        Ok(())
    }

    /// Runs [`read`](Self::read) on a thread that may block.
    async fn read_async(&self, from: u64, to: u64, len_max: usize) -> io::Result<Vec<C::Entry>> {
        let store = self.clone();
        tokio::task::spawn_blocking(move || store.read(from, to, len_max)).await?
    }

    /// Runs `work` on a thread that may block.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, Error> + Send + 'static,
    ) -> io::Result<T> {
        let store = self.clone();
        let done = tokio::task::spawn_blocking(move || work(&store)).await;
        done?.map_err(io::Error::other)
    }
}

impl<C: RaftTypeConfig> Shared<C> {
    fn lock(&self) -> MutexGuard<'_, Inner<C>> {
        lock(&self.inner)
    }
}

fn lock<C: RaftTypeConfig>(inner: &Mutex<Inner<C>>) -> MutexGuard<'_, Inner<C>> {
    // No code panics while the state is inconsistent.
    inner.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Completes the callbacks of all entries up to `durable`.
fn durable<C: RaftTypeConfig>(inner: &Mutex<Inner<C>>, durable: Lsn) {
    let mut inner = lock(inner);
    let pending = inner.pending.partition_point(|(lsn, _)| *lsn <= durable);
    inner.pending.drain(..pending);
    let count = inner.waiting.partition_point(|(lsn, _)| *lsn <= durable);
    let callbacks: Vec<_> = inner.waiting.drain(..count).collect();
    drop(inner);
    for (_, flushed) in callbacks {
        flushed.io_completed(Ok(()));
    }
}

/// Fails all waiting callbacks, because the log has stopped.
fn stopped<C: RaftTypeConfig>(inner: &Mutex<Inner<C>>, error: &Error) {
    let mut inner = lock(inner);
    inner.stopped = Some(error.to_string());
    let callbacks: Vec<_> = inner.waiting.drain(..).collect();
    drop(inner);
    for (_, flushed) in callbacks {
        flushed.io_completed(Err(io::Error::other(error.to_string())));
    }
}

impl<C: RaftTypeConfig> Drop for Shared<C> {
    fn drop(&mut self) {
        // Closing also ends the writer thread. Errors have already been reported through the
        // callbacks.
        let _ = self.wal.close();
    }
}

/// Converts a Raft index, which starts at 0, to an LSN, which starts at 1.
fn position(index: u64) -> Lsn {
    Lsn(index.saturating_add(1))
}

/// Returns the ID of the last entry or, if the log is empty, of the last purged one.
fn last_of<C: RaftTypeConfig>(wal: &Wal, state: &State<C>) -> Result<Option<LogIdOf<C>>, Error> {
    let last = wal.last();
    if last < wal.first()
        || state.purged.as_ref().is_some_and(|purged| position(purged.index) >= last)
    {
        return Ok(state.purged.clone());
    }
    let Some(payload) = wal.read(last)? else { return Ok(state.purged.clone()) };
    let entry: C::Entry = postcard::from_bytes(&payload).map_err(|error| {
        let expected = "an encoded openraft entry".into();
        Error::Corruption { path: "log".into(), offset: 0, expected, found: error.to_string() }
    })?;
    Ok(Some(entry.log_id()))
}

impl<C: RaftTypeConfig> RaftLogReader<C> for LogStore<C> {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<C::Entry>> {
        let from = match range.start_bound() {
            Bound::Included(from) => *from,
            Bound::Excluded(before) => before.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(last) => last.saturating_add(1),
            Bound::Excluded(to) => *to,
            Bound::Unbounded => u64::MAX,
        };
        self.read_async(from, to, usize::MAX).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<C>>> {
        Ok(self.shared.lock().state.vote.clone())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<C::Entry>> {
        self.read_async(start, end, READ_LEN_MAX).await
    }
}

impl<C: RaftTypeConfig> RaftLogStorage<C> for LogStore<C> {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<C>> {
        let inner = self.shared.lock();
        let (purged, last) = (inner.state.purged.clone(), inner.last.clone());
        Ok(LogState { last_purged_log_id: purged, last_log_id: last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<C>) -> io::Result<()> {
        let vote = vote.clone();
        self.blocking(move |store| store.change(|state| state.vote = Some(vote))).await
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<C>>) -> io::Result<()> {
        // This is only a hint, so it is written with the next vote or purge.
        self.shared.lock().state.committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogIdOf<C>>> {
        Ok(self.shared.lock().state.committed.clone())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<C>) -> io::Result<()>
    where
        I: IntoIterator<Item = C::Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let (mut ids, mut payloads) = (Vec::new(), Vec::new());
        for entry in entries {
            let payload = postcard::to_vec(&entry).map_err(io::Error::other)?;
            payloads.push(Arc::from(payload));
            ids.push(entry.log_id());
        }
        let (Some(first), Some(last)) = (ids.first().map(|id| id.index), ids.pop()) else {
            callback.io_completed(Ok(()));
            return Ok(());
        };
        self.blocking(move |store| store.append_at(first, last, payloads, callback)).await
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<C>>) -> io::Result<()> {
        let last = last.map_or(Lsn(0), |last| position(last.index));
        self.blocking(move |store| store.truncate_to(last)).await
    }

    async fn purge(&mut self, log_id: LogIdOf<C>) -> io::Result<()> {
        self.blocking(move |store| store.purge_to(log_id)).await
    }
}
