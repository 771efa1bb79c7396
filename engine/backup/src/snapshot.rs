//! Holds the state that a backup reads, so that a slow or hanging target cannot fill the data disk.
//!
//! `Archiver::backup` creates one `Snapshot` for each backup. It is unrelated to a Raft snapshot.
//! The view gives the digest against which a restore checks its result, and the checkpoint has the
//! tables to upload.
//!
//! A view or a checkpoint keeps its tables on disk after compaction has replaced them. The thread
//! that takes the backup can hang in the target for any time, so another thread owns both:
//!
//! 1. It computes the digest, and drops the view.
//! 2. It then watches the checkpoint. If the replaced tables take more space than the engine [can
//!    spare](Engine::reader_share), it drops the checkpoint, and the backup fails with
//!    `Error::TooSlow`.

use std::collections::BTreeSet;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender, TryRecvError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use strandline_engine::{Checkpoint, Engine, View};

use crate::{Error, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// After it has compared the checkpoint's tables with the live ones, the thread pauses for this
/// many times as long as that took. It thus uses at most 2 % of a processor.
const PAUSE_FACTOR: u32 = 50;

/// The view and the checkpoint of a backup that is being taken.
pub(crate) struct Snapshot {
    checkpoint: Arc<Mutex<Option<Checkpoint>>>,
    digest: Receiver<Result<u64>>,
    /// The thread ends when the sender is dropped.
    thread: Option<(Sender<()>, JoinHandle<()>)>,
}

impl Snapshot {
    /// Starts to compute the digest of `view`. A backup that uploads no tables has no checkpoint.
    pub(crate) fn new(db: &Engine, view: View, checkpoint: Option<Checkpoint>) -> Result<Snapshot> {
        let checkpoint = Arc::new(Mutex::new(checkpoint));
        let (stop, stopped) = mpsc::channel();
        let (finished, digest) = mpsc::channel();

        let db = db.clone();
        let watched = checkpoint.clone();
        let thread = std::thread::Builder::new().name("backup-reader".into()).spawn(move || {
            let digest = view.digest_paced(db.pacer(), || match stopped.try_recv() {
                Err(TryRecvError::Empty) => Ok(()),
                _ => Err(Error::Cancelled),
            });
            drop(view);
            // The backup may have failed meanwhile.
            let _ = finished.send(digest);
            watch(&db, &watched, &stopped);
        });
        let thread = thread.map_err(|error| Error::Unavailable(format!("no thread: {error}")))?;
        Ok(Snapshot { checkpoint, digest, thread: Some((stop, thread)) })
    }

    /// Waits for the digest, and calls `meanwhile` several times a second.
    pub(crate) fn digest(&self, mut meanwhile: impl FnMut() -> Result<()>) -> Result<u64> {
        loop {
            match self.digest.recv_timeout(POLL_INTERVAL) {
                Ok(digest) => return digest,
                Err(RecvTimeoutError::Timeout) => meanwhile()?,
                Err(RecvTimeoutError::Disconnected) => panic!("computing a digest has panicked"),
            }
        }
    }

    /// Calls `read` with the checkpoint, or fails if that has been dropped to free space. `read`
    /// must not use the target, because the checkpoint cannot be dropped while it runs.
    pub(crate) fn with_checkpoint<T>(&self, read: impl FnOnce(&Checkpoint) -> T) -> Result<T> {
        lock(&self.checkpoint).as_ref().map(read).ok_or(Error::TooSlow)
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

fn lock(checkpoint: &Mutex<Option<Checkpoint>>) -> MutexGuard<'_, Option<Checkpoint>> {
    checkpoint.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Drops the checkpoint as soon as it costs too much space.
fn watch(db: &Engine, checkpoint: &Mutex<Option<Checkpoint>>, stopped: &Receiver<()>) {
    let Some(files) = lock(checkpoint).as_ref().map(Checkpoint::files) else { return };
    // The first file is the engine's manifest, which is in memory.
    let tables = || files.iter().skip(1);
    let len: u64 = tables().map(|table| table.len).sum();

    let mut pause = POLL_INTERVAL;
    while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
        let is_full = db.reserve().is_some_and(|reserve| reserve.is_full());
        let len_max = if is_full { 0 } else { db.reader_share() };
        if len <= len_max {
            continue;
        }

        let started = Instant::now();
        let live: BTreeSet<_> = db.checkpoint().files().into_iter().map(|file| file.name).collect();
        let replaced = tables().filter(|table| !live.contains(&table.name));
        if replaced.map(|table| table.len).sum::<u64>() > len_max {
            return drop(lock(checkpoint).take());
        }
        pause = POLL_INTERVAL.max(started.elapsed() * PAUSE_FACTOR);
    }
}
