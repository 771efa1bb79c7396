//! The background threads that flush memtables and compact tables.
//!
//! The threads sleep until a memtable is sealed and then work in bounded slices. A writer that
//! finds a large backlog runs a slice itself, so writes slow down gradually instead of stopping
//! abruptly.
//!
//! Table writes and WAL syncs share the disk. While writers are waiting for small syncs and the
//! backlog is low, the threads sleep between slices so that most syncs find the disk idle.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use strandline_wal::{Lsn, Wal};

use super::commit::Committer;
use crate::db::log_hold::LogHolds;
use crate::stats::Counters;
use crate::tree::engine::Engine;
use crate::{Error, Index, Result, Worked};

/// The pressure, in thousandths, from which writers help with background work.
const HELP_FROM: u32 = 600;
/// How often idle threads check for work. Another thread may have left a job unfinished, and
/// nothing signals when the last reader of an obsolete table goes away.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// When it yields to the WAL, a thread sleeps this many times as long as its last slice took.
const YIELD_FACTOR: u32 = 4;

/// The longest sleep between two slices.
const YIELD_MAX: Duration = Duration::from_millis(50);

/// Background work yields only while writers add fewer bytes than this per slice, a sixteenth of
/// what a slice processes. The backlog then still shrinks.
const LIGHT_LOAD_BYTES: u64 = 16 << 10;

/// The progress of the writers at one moment.
#[derive(Clone, Copy)]
struct Foreground {
    durable: Lsn,
    /// The total bytes applied.
    bytes: u64,
}

/// Returns whether a background thread should leave the disk to the WAL for a while: writers are
/// syncing small writes, so they are bound by fsync latency, and no backlog is building up.
fn should_yield(before: Foreground, now: Foreground, pressure: u32) -> bool {
    now.durable > before.durable && now.bytes - before.bytes < LIGHT_LOAD_BYTES && pressure == 0
}
/// How long to sleep while waiting for another thread's flush.
const PAUSE: Duration = Duration::from_millis(1);

/// Schedules flushes and compactions for one store.
pub(crate) struct Background {
    engine: Arc<Engine>,
    committer: Arc<Committer>,
    wal: Wal,
    /// Whether the WAL is trimmed after each flush.
    trims: bool,
    /// The WAL is retained from this index on.
    kept: AtomicU64,
    pub(crate) holds: LogHolds,
    /// The number of most recent durable entries that are retained as well.
    retained_entries: u64,
    state: Mutex<State>,
    /// Signalled when there may be new work or when work has progressed.
    changed: Condvar,
}

#[derive(Default)]
struct State {
    stopping: bool,
    /// Incremented whenever there may be new work.
    wakeups: u64,
    /// The last error of background work. The next success clears it.
    error: Option<Error>,
    /// The flushed index and the time at which work began to fail without progress. A full disk
    /// does not count.
    failing: Option<(Index, Instant)>,
}

/// How long background work may fail before a replica is notified. Most failures succeed on retry.
const FAILING_MAX: Duration = Duration::from_secs(2);

/// Runs one slice of one kind of background work.
type Work = fn(&Background) -> Result<Worked>;

/// The background threads, which are joined on drop.
pub(crate) struct Threads {
    background: Arc<Background>,
    threads: Vec<JoinHandle<()>>,
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.background.lock().stopping = true;
        self.background.changed.notify_all();
        for thread in self.threads.drain(..) {
            // A background thread may itself drop the last handle.
            if thread.thread().id() != std::thread::current().id() {
                let _ = thread.join();
            }
        }
    }
}

impl Background {
    pub(crate) fn new(
        engine: Arc<Engine>,
        committer: Arc<Committer>,
        wal: Wal,
        trims: bool,
        retained_entries: u64,
    ) -> Arc<Self> {
        let (state, changed) = (Mutex::new(State::default()), Condvar::new());
        let (kept, holds) = (AtomicU64::new(u64::MAX), LogHolds::default());
        Arc::new(Self {
            engine,
            committer,
            wal,
            trims,
            kept,
            holds,
            retained_entries,
            state,
            changed,
        })
    }

    /// Retains the WAL from `index` on. With `None`, only entries that are not flushed are
    /// retained.
    pub(crate) fn keep_from(&self, index: Option<Index>) {
        let kept = index.map_or(u64::MAX, |index| index.0);
        if self.kept.swap(kept, Ordering::AcqRel) != kept {
            self.trim();
        }
    }

    /// Trims the flushed part of the WAL, unless a replica manages it.
    pub(crate) fn trim(&self) {
        if !self.trims {
            return;
        }
        let kept = self.kept.load(Ordering::Acquire);
        let old = self.wal.durable().0.saturating_sub(self.retained_entries);
        let last = Index(self.engine.trimmable().0.min(kept.saturating_sub(1)).min(old));
        self.wal.trim(Lsn(self.holds.limit(last, &self.wal).0));
    }

    /// Starts one flush thread and one compaction thread.
    pub(crate) fn start(self: &Arc<Self>) -> Result<Threads> {
        let mut threads = Threads { background: self.clone(), threads: Vec::new() };
        let works: [(&str, Work, bool); 2] = [
            ("strandline-flush", Background::flush, true),
            ("strandline-compact", Background::compact, false),
        ];
        for (name, work, reclaims) in works {
            let background = self.clone();
            let spawned = std::thread::Builder::new()
                .name(name.into())
                .spawn(move || background.run(work, reclaims))
                .map_err(|source| strandline_wal::Error::Io {
                    operation: "thread start",
                    path: Default::default(),
                    offset: 0,
                    source,
                })?;
            threads.threads.push(spawned);
        }
        Ok(threads)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The main loop of a background thread. One of the threads `reclaims` space.
    fn run(&self, work: Work, reclaims: bool) {
        let mut seen = 0;
        let mut next_poll = Instant::now() + POLL_INTERVAL;
        let mut sealed_at_last_poll = None;
        let mut applied_at_last_estimate = Index(0);
        loop {
            let timeout = next_poll.saturating_duration_since(Instant::now());
            let is_idle = |state: &mut State| state.wakeups == seen && !state.stopping;
            let woken = self.changed.wait_timeout_while(self.lock(), timeout, is_idle);
            let (state, _) = woken.unwrap_or_else(PoisonError::into_inner);
            if state.stopping {
                return;
            }
            seen = state.wakeups;
            drop(state);

            if Instant::now() >= next_poll {
                next_poll = Instant::now() + POLL_INTERVAL;
                if reclaims {
                    // An idle WAL seals its large active segment, which only a later trim removes.
                    self.trim();
                }
                // A memtable that is younger than one interval will soon fill up by itself.
                let sealed = Some(self.engine.state().last_sealed());
                let is_old = std::mem::replace(&mut sealed_at_last_poll, sealed) == sealed;
                let applied = self.engine.applied();
                // An error can be ignored here, because writers get it too.
                if reclaims
                    && is_old
                    && applied != applied_at_last_estimate
                    && matches!(self.reclaim_space(), Ok(false))
                {
                    applied_at_last_estimate = applied;
                }
            }
            self.work_until_idle(work);
        }
    }

    fn work_until_idle(&self, work: Work) {
        let mut before = self.foreground();
        loop {
            let started = Instant::now();
            match work(self) {
                Ok(Worked::Idle) => return,
                Ok(Worked::Done) => {}
                Err(error) => {
                    self.note_failure(error);
                    self.changed.notify_all();
                    return;
                }
            }
            let pressure = self.engine.pressure();
            let mut state = self.lock();
            state.error = None;
            // Progress by this thread may have created work for the other.
            if pressure > 0 {
                self.changed.notify_all();
            }
            if state.stopping {
                return;
            }
            drop(state);
            let now = self.foreground();
            if should_yield(std::mem::replace(&mut before, now), now, pressure) {
                std::thread::sleep((started.elapsed() * YIELD_FACTOR).min(YIELD_MAX));
            }
        }
    }

    fn foreground(&self) -> Foreground {
        let bytes = Counters::read(&self.engine.counters.applied_bytes);
        Foreground { durable: self.wal.durable(), bytes }
    }

    /// Seals the active memtable if it is worth flushing early, or is over a budget that has
    /// shrunk, and makes sure that sealed memtables can be flushed. Returns whether a flush is
    /// pending.
    pub(crate) fn reclaim_space(&self) -> Result<bool> {
        let engine = &self.engine;
        // An earlier memtable goes first, so that a failing disk does not pile up small ones.
        if engine.state().sealed.is_empty() {
            if !engine.wants_seal() && !engine.is_flush_worthwhile() {
                return Ok(false);
            }
            self.committer.seal()?;
        }
        // Only durable entries can be flushed, and writers at level `Memory` never sync.
        if self.wal.durable().0 < engine.applied().0 {
            self.wal.sync()?;
        }
        self.wake();
        Ok(true)
    }

    pub(crate) fn note_failure(&self, error: Error) {
        let flushed = self.engine.flushed();
        let mut state = self.lock();
        if error.is_full() {
            state.failing = None;
        } else if state.failing.is_none_or(|(upto, _)| upto != flushed) {
            state.failing = Some((flushed, Instant::now()));
        }
        state.error = Some(error);
    }

    /// Pretends that work has been failing for `ago`.
    #[cfg(test)]
    pub(crate) fn fail_since(&self, ago: Duration) {
        let mut state = self.lock();
        state.failing = state.failing.map(|(upto, _)| (upto, Instant::now() - ago));
    }

    /// Wakes the background threads.
    pub(crate) fn wake(&self) {
        self.lock().wakeups += 1;
        self.changed.notify_all();
    }

    /// Reports a lasting failure to write tables. A full disk is not reported because space may be
    /// freed, and corruption is reported elsewhere.
    pub(crate) fn check(&self) -> Result<()> {
        let state = self.lock();
        let lasts = state.failing.is_some_and(|(_, since)| since.elapsed() > FAILING_MAX);
        match &state.error {
            Some(error) if error.is_full() || self.engine.corruption().is_some() => Ok(()),
            Some(Error::ReadOnly { reason }) => Err(Error::ReadOnly { reason: reason.clone() }),
            Some(error) if lasts && self.engine.stalled() => {
                Err(Error::Stalled { reason: error.to_string() })
            }
            _ => Ok(()),
        }
    }

    /// Wakes the background threads unless the disk was full. In that case the next rejected write
    /// wakes them.
    pub(crate) fn wake_unless_full(&self) {
        if !self.lock().error.as_ref().is_some_and(Error::is_full) {
            self.wake();
        }
    }

    /// Runs one slice of a flush, and trims the WAL if the flush completed.
    pub(crate) fn flush(&self) -> Result<Worked> {
        let before = self.engine.trimmable();
        let worked = self.engine.flush_work(Index(self.wal.durable().0))?;
        let trimmable = self.engine.trimmable();
        if trimmable > before {
            self.trim();
            // The new table may trigger a compaction.
            self.wake();
        }
        Ok(worked)
    }

    /// Runs one slice of a compaction.
    pub(crate) fn compact(&self) -> Result<Worked> {
        self.engine.compact_work()
    }

    /// Flushes until the memtables are within their limit. Gives up if the disk fails.
    pub(crate) fn relieve(&self) {
        while self.engine.is_overrun() {
            match self.flush() {
                Ok(Worked::Done) => {}
                Ok(Worked::Idle) if self.engine.is_flushing() => std::thread::sleep(PAUSE),
                Ok(Worked::Idle) | Err(_) => return,
            }
        }
    }

    /// Like [`relieve`](Background::relieve), but syncs the WAL first, because only durable entries
    /// can be flushed.
    pub(crate) fn relieve_early(&self) {
        if self.wal.sync().is_ok() {
            self.relieve();
        }
    }

    /// Applies backpressure before a write: helps with the backlog, and blocks while the engine is
    /// stalled.
    pub(crate) fn admit(&self) -> Result<()> {
        if self.engine.pressure() < HELP_FROM {
            return Ok(());
        }
        if self.flush()? == Worked::Idle {
            self.compact()?;
        }
        while self.engine.stalled() {
            let error = self.lock().error.as_ref().map(ToString::to_string);
            if let Some(reason) = error {
                // The error may be stale, and the sealed memtables may not be durable yet.
                self.wal.sync()?;
                // The next write finds out whether the cause has gone.
                self.wake();
                return Err(Error::Stalled { reason });
            }
            self.wake();
            let done = [self.flush()?, self.compact()?];
            if done != [Worked::Idle, Worked::Idle] || !self.engine.stalled() {
                continue;
            }
            if self.wal.durable() < self.wal.last() {
                // Only durable entries can be flushed, and writers at level `Memory` never sync.
                self.wal.sync()?;
            } else {
                // Other threads are running all available jobs.
                std::thread::yield_now();
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use strandline_wal::disk::SimulatedDisk;

    use crate::{
        Batch, Changes, Db, DbOptions, Durability, Entry, EntryHeader, EntryKind, KeyspaceId,
        Options, Result, StateMachine,
    };

    #[test]
    fn background_work_yields_only_to_light_synced_writes() {
        use super::{Foreground, Lsn, should_yield};

        let at = |durable, bytes| Foreground { durable: Lsn(durable), bytes };
        assert!(should_yield(at(1, 0), at(5, 400), 0));
        assert!(!should_yield(at(1, 0), at(1, 400), 0), "nobody syncs");
        assert!(!should_yield(at(1, 0), at(5, 1 << 20), 0), "a bulk load needs throughput");
        assert!(!should_yield(at(1, 0), at(5, 400), 1), "the backlog is growing");
    }

    struct Nothing;

    impl StateMachine for Nothing {
        fn apply(&mut self, _: &Entry<'_>, _: &mut Changes<'_>) -> Result<()> {
            Ok(())
        }
    }

    /// Opens a store without background threads.
    fn store(memtable_size: usize, machine: impl StateMachine + 'static) -> Db {
        let options = DbOptions {
            engine: Options { memtable_size, ..Options::default() },
            background: false,
            ..DbOptions::default()
        };
        let disk: Arc<SimulatedDisk> = SimulatedDisk::new(1);
        Db::open_with(disk, Path::new("/store"), options, Box::new(machine)).unwrap()
    }

    /// Regression: the memtables were full of entries that were not durable, so writers waited
    /// forever for a flush.
    #[test]
    fn writers_at_level_memory_are_not_stalled_for_ever() {
        let db = store(8 << 10, Nothing);
        for number in 0..200_u8 {
            let mut batch = Batch::new();
            batch.put(KeyspaceId::DEFAULT, &[number], &[number; 1000]).unwrap();
            db.write(&batch, Durability::Memory).unwrap();
        }
        assert!(db.get(KeyspaceId::DEFAULT, &[0]).unwrap().is_some());
    }

    /// Writes a large value for each short entry.
    struct Amplifying;

    impl StateMachine for Amplifying {
        fn apply(&mut self, entry: &Entry<'_>, changes: &mut Changes<'_>) -> Result<()> {
            changes.put(KeyspaceId::DEFAULT, entry.command, &[7; 50_000])
        }
    }

    /// Regression: all entries of one append were applied before memory use was checked.
    #[test]
    fn memory_is_bounded_when_short_unsynced_entries_have_large_effects() {
        let db = store(64 << 10, Amplifying);
        let header = EntryHeader::of_kind(EntryKind::COMMAND).encode();
        let entries: Vec<Vec<u8>> =
            (0..200).map(|number| [&header[..], &[number]].concat()).collect();
        let entries: Vec<&[u8]> = entries.iter().map(Vec::as_slice).collect();
        db.append(&entries, Durability::Memory).unwrap();
        let stats = db.stats().0;
        assert!(stats.sealed_bytes < 2 << 20, "{stats:?}");
        for number in 0..200 {
            assert!(db.get(KeyspaceId::DEFAULT, &[number]).unwrap().is_some());
        }
    }
}
