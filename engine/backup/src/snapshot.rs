//! Holds the state that a backup reads, so that a slow or hanging target cannot fill the data disk.
//!
//! `Archiver::backup` creates one `Snapshot` for each backup. It is unrelated to a Raft snapshot.
//! The view gives the [check](crate::digest) against which a restore compares its result, and the
//! checkpoint has the tables to upload.
//!
//! A view or a checkpoint keeps its tables on disk after compaction has replaced them. The thread
//! that takes the backup can hang in the target for any time, so another thread owns both:
//!
//! 1. It computes the check, hands its lists of keys over, and drops the view.
//! 2. It then watches the checkpoint.
//!
//! Whenever it waits, it measures the replaced tables. If they take more space than the engine [can
//! spare](Engine::reader_share), it drops both, and the backup fails with `Error::TooSlow`.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender, TryRecvError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use strandline_disk::Pacer;
use strandline_disk::runtime::Runtime;
use strandline_engine::{Checkpoint, CheckpointFile, Engine, Index, View};

use crate::{Error, Result, digest};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// After it has compared its tables with the live ones, the thread pauses for this many times as
/// long as that took. It thus uses at most 2 % of a processor.
const PAUSE_FACTOR: u32 = 50;
/// The most lists of keys that wait in memory for their upload.
const LISTS_MAX: usize = 2;

/// A result that the thread hands over.
enum Message {
    List(Vec<u8>),
    /// The result of the check. No list follows.
    End(Result<u64>),
}

struct Shared {
    checkpoint: Mutex<Option<Checkpoint>>,
    /// The number of lists in the channel.
    lists: AtomicUsize,
}

impl Shared {
    fn checkpoint(&self) -> MutexGuard<'_, Option<Checkpoint>> {
        self.checkpoint.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The view and the checkpoint of a backup that is being taken.
pub(crate) struct Snapshot {
    shared: Arc<Shared>,
    messages: Receiver<Message>,
    /// The thread ends when the sender is dropped.
    thread: Option<(Sender<()>, JoinHandle<()>)>,
    /// The data that [`check`](Self::check) must read itself, because there is no thread.
    unchecked: Cell<Option<(View, Index)>>,
}

impl Snapshot {
    /// Starts to check the keys of `view` that were written after `since`. A backup that uploads no
    /// tables has no checkpoint.
    pub(crate) fn new(
        db: &Engine,
        view: View,
        since: Index,
        checkpoint: Option<Checkpoint>,
    ) -> Result<Snapshot> {
        let shared = Arc::new(Shared { checkpoint: Mutex::new(checkpoint), lists: 0.into() });
        let (stop, stopped) = mpsc::channel();
        let (sender, messages) = mpsc::channel();

        // In a simulation, the reads of a second thread would come in another order in each run.
        if Runtime::current().is_simulated() {
            let unchecked = Some((view, since)).into();
            return Ok(Snapshot { shared, messages, thread: None, unchecked });
        }

        let reader = Reader { db: db.clone(), shared: shared.clone(), sender, stopped };
        let thread = std::thread::Builder::new().name("backup-reader".into());
        let thread = thread.spawn(move || reader.run(view, since));
        let thread = thread.map_err(Error::no_thread)?;
        Ok(Snapshot { shared, messages, thread: Some((stop, thread)), unchecked: Cell::default() })
    }

    /// Waits for the result of the check. Calls `meanwhile` with each list of keys, and several
    /// times a second without one.
    pub(crate) fn check(
        &self,
        mut meanwhile: impl FnMut(Option<Vec<u8>>) -> Result<()>,
    ) -> Result<u64> {
        if let Some((view, since)) = self.unchecked.take() {
            return digest::check_changes(&view, since, Pacer::default(), meanwhile);
        }
        loop {
            match self.messages.recv_timeout(POLL_INTERVAL) {
                Ok(Message::List(list)) => {
                    self.shared.lists.fetch_sub(1, Ordering::Relaxed);
                    meanwhile(Some(list))?;
                }
                Ok(Message::End(result)) => return result,
                Err(RecvTimeoutError::Timeout) => meanwhile(None)?,
                Err(RecvTimeoutError::Disconnected) => panic!("computing a digest has panicked"),
            }
        }
    }

    /// Calls `read` with the checkpoint, or fails if that has been dropped to free space. `read`
    /// must not use the target, because the checkpoint cannot be dropped while it runs.
    pub(crate) fn with_checkpoint<T>(&self, read: impl FnOnce(&Checkpoint) -> T) -> Result<T> {
        self.shared.checkpoint().as_ref().map(read).ok_or(Error::TooSlow)
    }
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.thread.take() {
            drop(stop);
            // A panic has been printed already.
            let _ = thread.join();
        }
    }
}

/// The thread of a [`Snapshot`].
struct Reader {
    db: Engine,
    shared: Arc<Shared>,
    sender: Sender<Message>,
    stopped: Receiver<()>,
}

impl Reader {
    fn run(self, view: View, since: Index) {
        let between = |list| self.hand_over(&view, list);
        // Changes that are still in memory are read without the disk, and so need no pauses.
        let pacer = if self.db.flushed() > since { self.db.pacer() } else { Pacer::default() };
        let result = digest::check_changes(&view, since, pacer, between);
        drop(view);
        let has_failed = result.is_err();
        // The backup may have failed meanwhile.
        let _ = self.sender.send(Message::End(result));

        let files = self.shared.checkpoint().as_ref().map(Checkpoint::files);
        if let Some(files) = files.filter(|_| !has_failed) {
            // The first file is the engine's manifest, which is in memory. The wait ends with the
            // backup, or when the tables cost too much.
            let _ = self.wait_while(&files[1..], || true);
        }
        let checkpoint = self.shared.checkpoint().take();
        drop(checkpoint);
    }

    /// Passes a list to the backup once there is room for it. Fails if the backup has ended.
    fn hand_over(&self, view: &View, list: Option<Vec<u8>>) -> Result<()> {
        if self.stopped.try_recv() != Err(TryRecvError::Empty) {
            return Err(Error::Cancelled);
        }
        let Some(list) = list else { return Ok(()) };

        let is_full = || self.shared.lists.load(Ordering::Relaxed) >= LISTS_MAX;
        if is_full() {
            self.wait_while(&view.tables(), is_full)?;
        }
        self.shared.lists.fetch_add(1, Ordering::Relaxed);
        self.sender.send(Message::List(list)).map_err(|_| Error::Cancelled)
    }

    /// Waits while `condition` holds. Fails if the backup ends, or as soon as keeping `tables`
    /// costs too much space.
    fn wait_while(&self, tables: &[CheckpointFile], condition: impl Fn() -> bool) -> Result<()> {
        let len: u64 = tables.iter().map(|table| table.len).sum();
        let mut pause = POLL_INTERVAL;
        while condition() {
            if self.stopped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
                return Err(Error::Cancelled);
            }
            let is_full = self.db.reserve().is_some_and(|reserve| reserve.is_full());
            let len_max = if is_full { 0 } else { self.db.reader_share() };
            if len <= len_max {
                continue;
            }

            let started = Instant::now();
            let live = self.db.view().tables();
            let live: BTreeSet<&String> = live.iter().map(|table| &table.name).collect();
            let replaced = tables.iter().filter(|table| !live.contains(&table.name));
            if replaced.map(|table| table.len).sum::<u64>() > len_max {
                return Err(Error::TooSlow);
            }
            pause = POLL_INTERVAL.max(started.elapsed() * PAUSE_FACTOR);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use strandline_disk::SimulatedDisk;
    use strandline_engine::{Batch, Durability, EngineOptions, KeyspaceId};

    use super::*;
    use crate::digest::{Checker, Probe};
    use crate::format::CHUNK_LEN;

    #[test]
    #[ignore = "slow"]
    fn a_large_change_is_handed_over_in_lists_of_bounded_size_and_number() {
        const KEY_LEN: usize = 60_000;
        let options = EngineOptions { background: false, ..EngineOptions::default() };
        let db = Engine::open_on_disk(SimulatedDisk::new(1), Path::new("/store"), options).unwrap();
        let count = (LISTS_MAX + 1) * CHUNK_LEN as usize / KEY_LEN + 10;
        let mut batch = Batch::new();
        for number in 0..count {
            batch.put(KeyspaceId::DEFAULT, format!("{number:<KEY_LEN$}").as_bytes(), b"").unwrap();
        }
        db.write(&batch, Durability::Disk).unwrap();

        let snapshot = Snapshot::new(&db, db.view(), Index(0), None).unwrap();
        let waiting = || snapshot.shared.lists.load(Ordering::Relaxed);
        while waiting() < LISTS_MAX {
            std::thread::sleep(Duration::from_millis(1));
        }

        let view = db.view();
        let mut checker = Checker::new(&view);
        let mut probes = 0;
        let state = snapshot.check(|list| {
            let mut rest = list.as_deref().unwrap_or_default();
            assert!(rest.len() as u64 <= CHUNK_LEN && waiting() <= LISTS_MAX);
            while !rest.is_empty() {
                checker.read(Probe::decode(&mut rest).unwrap())?;
                probes += 1;
            }
            Ok(())
        });
        assert_eq!((state.unwrap(), probes), (checker.finish(), count));
    }
}
