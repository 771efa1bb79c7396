//! The store's own threads: they flush memtables and compact tables, slice by slice.
//!
//! They sleep until a memtable is sealed. A writer that finds the backlog high does a slice itself,
//! so that writes slow down in proportion and never stop all at once.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use strandline_wal::{Lsn, Wal};

use crate::tree::engine::Engine;
use crate::{Error, Index, Result, Worked};

/// Backlog, in thousandths of the bound, from which on writers help.
const HELP_FROM: u32 = 600;
/// Without a reason the threads look as often: another one may have left something half done, and nobody says when the last
/// reader of a replaced table has gone.
const LOOK_AGAIN: Duration = Duration::from_secs(10);
/// Between two looks at what another thread flushes.
const PAUSE: Duration = Duration::from_millis(1);

/// Flushing and compacting for one store.
pub(crate) struct Background {
    engine: Arc<Engine>,
    wal: Wal,
    /// Whether the log is trimmed behind each flush.
    trims: bool,
    /// The log is kept from this entry on, for who still reads it.
    kept: AtomicU64,
    state: Mutex<State>,
    /// Signalled when there may be something to do, or something has been done.
    changed: Condvar,
}

#[derive(Default)]
struct State {
    stopping: bool,
    /// Rises with every reason to look for work.
    reasons: u64,
    /// The last error of background work, cleared by the next success.
    error: Option<Error>,
    /// Since when work fails, and not for want of room, without more than up to this entry coming into tables.
    failing: Option<(Index, Instant)>,
}

/// So long tables may fail before who does not wait for them is told: most often the next attempt succeeds.
const FAILING_MAX: Duration = Duration::from_secs(2);

/// A kind of background work: does one slice of it.
type Work = fn(&Background) -> Result<Worked>;

/// The threads; joined when dropped.
pub(crate) struct Threads {
    background: Arc<Background>,
    threads: Vec<JoinHandle<()>>,
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.background.lock().stopping = true;
        self.background.changed.notify_all();
        for thread in self.threads.drain(..) {
            // The last handle may be dropped by one of the threads themselves.
            if thread.thread().id() != std::thread::current().id() {
                let _ = thread.join();
            }
        }
    }
}

impl Background {
    pub(crate) fn new(engine: Arc<Engine>, wal: Wal, trims: bool) -> Arc<Self> {
        let (state, changed) = (Mutex::new(State::default()), Condvar::new());
        let kept = AtomicU64::new(u64::MAX);
        Arc::new(Self { engine, wal, trims, kept, state, changed })
    }

    /// Keeps the log from `index` on, though it is in tables; none: as much as is not.
    pub(crate) fn keep_from(&self, index: Option<Index>) {
        let kept = index.map_or(u64::MAX, |index| index.0);
        if self.kept.swap(kept, Ordering::AcqRel) != kept {
            self.trim();
        }
    }

    /// Lets go of the log that is in tables, if that is this store's business.
    pub(crate) fn trim(&self) {
        if !self.trims {
            return;
        }
        let kept = self.kept.load(Ordering::Acquire);
        self.wal.trim(Lsn(self.engine.trimmable().0.min(kept.saturating_sub(1))));
    }

    /// Starts one thread that flushes and one that compacts.
    pub(crate) fn start(self: &Arc<Self>) -> Result<Threads> {
        let mut threads = Threads { background: self.clone(), threads: Vec::new() };
        let works: [(&str, Work); 2] =
            [("strandline-flush", Background::flush), ("strandline-compact", Background::compact)];
        for (name, work) in works {
            let background = self.clone();
            let spawned = std::thread::Builder::new()
                .name(name.into())
                .spawn(move || background.run(work))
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

    fn run(&self, work: Work) {
        let mut seen = 0;
        loop {
            {
                let mut state = self.lock();
                let mut is_time = false;
                while state.reasons == seen && !state.stopping && !is_time {
                    let woken = self.changed.wait_timeout(state, LOOK_AGAIN);
                    let (woken, waited) = woken.unwrap_or_else(PoisonError::into_inner);
                    (state, is_time) = (woken, waited.timed_out());
                }
                if state.stopping {
                    return;
                }
                seen = state.reasons;
            }
            loop {
                match work(self) {
                    Ok(Worked::Idle) => break,
                    Ok(Worked::Done) => {
                        let mut state = self.lock();
                        state.error = None;
                        // What one thread has done is a reason for the other to look.
                        if self.engine.pressure() > 0 {
                            self.changed.notify_all();
                        }
                        if state.stopping {
                            return;
                        }
                    }
                    Err(error) => {
                        self.note_failure(error);
                        self.changed.notify_all();
                        break;
                    }
                }
            }
        }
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

    /// As if work had begun to fail that long ago.
    #[cfg(test)]
    pub(crate) fn fail_since(&self, ago: Duration) {
        let mut state = self.lock();
        state.failing = state.failing.map(|(upto, _)| (upto, Instant::now() - ago));
    }

    /// Says that there may be something to do.
    pub(crate) fn poke(&self) {
        self.lock().reasons += 1;
        self.changed.notify_all();
    }

    /// Whether tables can be written, for who does not wait for that. Room may come by itself; of corruption others take care.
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

    /// Says that there may be something to do, unless the disk was full: then a write that is refused says so.
    pub(crate) fn go_on(&self) {
        if !self.lock().error.as_ref().is_some_and(Error::is_full) {
            self.poke();
        }
    }

    /// Flushes what can be flushed, in one slice, and lets go of the log behind it.
    pub(crate) fn flush(&self) -> Result<Worked> {
        let before = self.engine.trimmable();
        let worked = self.engine.flush_work(Index(self.wal.durable().0))?;
        let trimmable = self.engine.trimmable();
        if trimmable > before {
            self.trim();
            // A flush makes work for the compaction.
            self.poke();
        }
        Ok(worked)
    }

    /// One slice of compaction.
    pub(crate) fn compact(&self) -> Result<Worked> {
        self.engine.compact_work()
    }

    /// Flushes until memtables hold no more than they may. On a disk that takes nothing memory holds what it has to.
    pub(crate) fn relieve(&self) {
        while self.engine.is_overrun() {
            match self.flush() {
                Ok(Worked::Done) => {}
                Ok(Worked::Idle) if self.engine.is_flushing() => std::thread::sleep(PAUSE),
                Ok(Worked::Idle) | Err(_) => return,
            }
        }
    }

    /// As [`relieve`](Background::relieve), for entries that nobody waits for on the disk: only what is durable is flushed.
    pub(crate) fn relieve_early(&self) {
        if self.wal.sync().is_ok() {
            self.relieve();
        }
    }

    /// Called before a write is taken: helps with the backlog, or waits while it is at its bound.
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
                // It may be an old one, and what waits to be flushed not durable yet.
                self.wal.sync()?;
                // The next write finds out whether the reason has gone.
                self.poke();
                return Err(Error::Stalled { reason });
            }
            self.poke();
            let done = [self.flush()?, self.compact()?];
            if done != [Worked::Idle, Worked::Idle] || !self.engine.stalled() {
                continue;
            }
            if self.wal.durable() < self.wal.last() {
                // Only what is durable is flushed, and nobody may be waiting for that: writers at
                // level memory do not.
                self.wal.sync()?;
            } else {
                // The other threads hold all the work that there is.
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

    struct Nothing;

    impl StateMachine for Nothing {
        fn apply(&mut self, _: &Entry<'_>, _: &mut Changes<'_>) -> Result<()> {
            Ok(())
        }
    }

    /// A store without threads, with memtables of so many bytes.
    fn store(memtable_size: usize, machine: impl StateMachine + 'static) -> Db {
        let options = DbOptions {
            engine: Options { memtable_size, ..Options::default() },
            background: false,
            ..DbOptions::default()
        };
        let disk: Arc<SimulatedDisk> = SimulatedDisk::new(1);
        Db::open_with(disk, Path::new("/store"), options, Box::new(machine)).unwrap()
    }

    /// Memtables were full of entries that were not durable, so none could be flushed; the writers,
    /// who did not wait for the disk, waited for a flush for ever.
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

    /// An entry of a few bytes that writes much.
    struct Swelling;

    impl StateMachine for Swelling {
        fn apply(&mut self, entry: &Entry<'_>, changes: &mut Changes<'_>) -> Result<()> {
            changes.put(KeyspaceId::DEFAULT, entry.command, &[7; 50_000])
        }
    }

    /// All entries of an append at level memory were applied before anybody looked how much memory that took.
    #[test]
    fn what_short_entries_write_at_level_memory_is_bounded() {
        let db = store(64 << 10, Swelling);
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
