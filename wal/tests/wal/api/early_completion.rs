//! Writes that complete before the call that submits them has returned.
//!
//! Regression tests. On a fast disk, the background worker submitted a marker, and the event loop
//! was woken before the write had been counted. The loop found nothing queued and slept, and
//! nothing was written again. The same happened when the worker performed a write itself while the
//! loop's next group was waiting for it.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use strandline_disk::{
    Completion, Disk, DurableWrite, File, Lock, OpenMode, Profile, SimulatedDisk, Submitted,
    WriteQueue,
};
use strandline_wal::{Options, Result, Wal};

/// A disk whose event queue makes another thread poll during each submission.
#[derive(Debug)]
struct EagerDisk {
    inner: Arc<SimulatedDisk>,
    log: Log,
    /// If set, writes are performed in the calling thread and the descriptor is not signalled.
    turn: Option<Arc<Turn>>,
}

/// An iteration of the event loop that runs during a write.
#[derive(Debug, Default)]
struct Turn {
    is_due: AtomicBool,
    /// The number of times that the event loop was notified.
    notifications: AtomicU32,
}

#[derive(Clone, Default)]
struct Log(Arc<OnceLock<Wal>>);

impl std::fmt::Debug for Log {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("Log")
    }
}

#[derive(Debug)]
struct EagerQueue {
    inner: Box<dyn WriteQueue>,
    ended: Mutex<Vec<Completion>>,
    log: Log,
}

impl WriteQueue for EagerQueue {
    fn submit(&self, write: DurableWrite) -> Submitted {
        let id = write.id;
        let Submitted::Done(result) = self.inner.submit(write) else { panic!("it is not stepped") };
        self.ended.lock().unwrap().push(Completion { id, result });
        if let Some(log) = self.log.0.get().cloned() {
            std::thread::spawn(move || log.poll_completions()).join().unwrap();
        }
        Submitted::Queued
    }
    fn complete(&self) -> Vec<Completion> {
        self.poll()
    }
    fn poll(&self) -> Vec<Completion> {
        std::mem::take(&mut self.ended.lock().unwrap())
    }
}

#[derive(Debug)]
struct InlineQueue {
    inner: Box<dyn WriteQueue>,
    log: Log,
    turn: Arc<Turn>,
}

impl WriteQueue for InlineQueue {
    fn submit(&self, write: DurableWrite) -> Submitted {
        if self.turn.is_due.swap(false, Ordering::SeqCst) {
            let log = self.log.0.get().unwrap().clone();
            let turn = move || {
                log.append(b"meanwhile").unwrap();
                log.pump().unwrap();
            };
            std::thread::spawn(turn).join().unwrap();
        }
        self.inner.submit(write)
    }
    fn complete(&self) -> Vec<Completion> {
        Vec::new()
    }
    fn notify(&self) {
        self.turn.notifications.fetch_add(1, Ordering::SeqCst);
    }
}

impl Disk for EagerDisk {
    fn create_dir_all(&self, dir: &Path) -> Result<()> {
        self.inner.create_dir_all(dir)
    }
    fn list(&self, dir: &Path) -> Result<Vec<String>> {
        self.inner.list(dir)
    }
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>> {
        self.inner.open(path, mode)
    }
    fn exists(&self, path: &Path) -> Result<bool> {
        self.inner.exists(path)
    }
    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.inner.rename(from, to)
    }
    fn remove(&self, path: &Path) -> Result<()> {
        self.inner.remove(path)
    }
    fn link(&self, from: &Path, to: &Path) -> Result<()> {
        self.inner.link(from, to)
    }
    fn sync_dir(&self, dir: &Path) -> Result<()> {
        self.inner.sync_dir(dir)
    }
    fn lock(&self, path: &Path) -> Result<Box<dyn Lock>> {
        self.inner.lock(path)
    }
    fn write_queue(&self) -> Result<Box<dyn WriteQueue>> {
        self.inner.write_queue()
    }
    fn event_queue(&self) -> Result<Box<dyn WriteQueue>> {
        let (inner, log) = (self.inner.write_queue()?, self.log.clone());
        if let Some(turn) = self.turn.clone() {
            return Ok(Box::new(InlineQueue { inner, log, turn }));
        }
        Ok(Box::new(EagerQueue { inner, ended: Mutex::default(), log }))
    }
    fn profile(&self) -> Profile {
        self.inner.profile()
    }
}

#[test]
fn a_completion_during_submission_is_not_lost() {
    let log = Log::default();
    let disk = EagerDisk { inner: SimulatedDisk::new(1), log: log.clone(), turn: None };
    let options =
        Options { segment_size: 256 << 10, background: false, events: true, ..Options::default() };
    let (wal, _) = Wal::open(Arc::new(disk), Path::new("/log"), options).unwrap();
    assert!(log.0.set(wal.clone()).is_ok());
    for round in 0..500_u64 {
        let lsn = wal.append(&[7; 1000]).unwrap();
        wal.submit_due().unwrap();
        assert_eq!(wal.durable(), lsn, "round {round}");
        wal.prepare(true).unwrap();
    }
}

/// Regression test: a single client's write hung until another request arrived.
#[test]
fn the_event_loop_is_woken_after_another_thread_wrote() {
    let (log, turn) = (Log::default(), Arc::new(Turn::default()));
    let inner = SimulatedDisk::new(1);
    let disk = EagerDisk { inner, log: log.clone(), turn: Some(turn.clone()) };
    let options = Options { background: false, events: true, depth_max: 1, ..Options::default() };
    let (wal, _) = Wal::open(Arc::new(disk), Path::new("/log"), options).unwrap();
    assert!(log.0.set(wal.clone()).is_ok());
    wal.append(b"first").unwrap();
    wal.pump().unwrap();
    turn.is_due.store(true, Ordering::SeqCst);
    turn.notifications.store(0, Ordering::SeqCst);
    wal.prepare(true).unwrap();
    assert!(!turn.is_due.load(Ordering::SeqCst), "something was written");
    assert!(wal.durable() < wal.last(), "the loop's group had to wait");
    assert!(turn.notifications.load(Ordering::SeqCst) > 0, "the loop must be notified");
    wal.pump().unwrap();
    assert_eq!(wal.durable(), wal.last());
}
