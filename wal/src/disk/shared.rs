//! A wrapper that lets all logs on a disk share one background thread.

use std::any::Any;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::{Disk, File, Lock, OpenMode, Profile, WriteQueue};
use crate::Result;

/// A disk whose logs share one background thread. Clones share the same thread.
///
/// Each log normally starts its own thread to preallocate segments and write footers. In a process
/// with many logs, open them all on one `SharedDisk`, and a single thread serves them in turn.
/// Each log still has its own write queue, and all I/O goes straight to the wrapped disk.
///
/// A shared disk belongs to one process, so create a new one after a simulated crash.
///
/// ```
/// use std::sync::Arc;
/// use strandline_wal::disk::{RealDisk, SharedDisk};
/// use strandline_wal::{Options, Wal};
///
/// # let dir = std::env::temp_dir().join(format!("strandline-shared-{}", std::process::id()));
/// let disk = Arc::new(SharedDisk::new(Arc::new(RealDisk::open(&dir, None)?)));
/// let options = Options { segment_size: 1 << 20, ..Options::default() };
/// let mut logs = Vec::new();
/// for group in 0..8 {
///     let (wal, _) = Wal::open(disk.clone(), &dir.join(group.to_string()), options.clone())?;
///     logs.push(wal);
/// }
/// for wal in &logs {
///     let lsn = wal.append(b"a record")?;
///     wal.wait(lsn)?;
/// }
/// for wal in &logs {
///     wal.close()?;
/// }
/// # std::fs::remove_dir_all(&dir)?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct SharedDisk {
    inner: Arc<dyn Disk>,
    worker: Arc<WorkerSlot>,
}

impl SharedDisk {
    /// Wraps `inner`.
    pub fn new(inner: Arc<dyn Disk>) -> SharedDisk {
        SharedDisk { inner, worker: Arc::default() }
    }
}

/// Holds the background worker of a [`SharedDisk`]. The first log that is opened creates the
/// worker, whose type is erased so that the disk layer does not depend on the log.
#[derive(Debug, Default)]
pub struct WorkerSlot(OnceLock<Arc<dyn Any + Send + Sync>>);

impl WorkerSlot {
    /// Returns the worker, creating it on the first call.
    pub(crate) fn get<T: Any + Default + Send + Sync>(&self) -> Arc<T> {
        let worker = Arc::clone(self.0.get_or_init(|| Arc::new(T::default())));
        worker.downcast().expect("all logs use the same type of worker")
    }
}

impl Disk for SharedDisk {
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
        self.inner.event_queue()
    }

    fn background_worker(&self) -> Option<&WorkerSlot> {
        Some(&self.worker)
    }

    fn profile(&self) -> Profile {
        self.inner.profile()
    }

    fn readers_max(&self) -> usize {
        self.inner.readers_max()
    }

    fn now(&self) -> Duration {
        self.inner.now()
    }
}
