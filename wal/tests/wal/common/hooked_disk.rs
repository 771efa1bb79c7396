//! A disk that lets a test act in the middle of an operation of the log.

use strandline_disk::{File, Lock, OpenMode, Profile, WriteQueue};

use super::*;

/// The places at which a [`HookedDisk`] calls the test.
pub(crate) trait Hooks: Send + Sync + std::fmt::Debug {
    /// Runs before a file is opened.
    fn opening(&self, _path: &Path, _mode: OpenMode) {}

    /// Returns the queue for an event loop, given a blocking one.
    fn event_queue(self: Arc<Self>, inner: Box<dyn WriteQueue>) -> Box<dyn WriteQueue> {
        inner
    }
}

#[derive(Debug)]
pub(crate) struct HookedDisk {
    pub inner: Arc<dyn Disk>,
    pub hooks: Arc<dyn Hooks>,
}

impl Disk for HookedDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn File>> {
        self.hooks.opening(path, mode);
        self.inner.open(path, mode)
    }
    fn event_queue(&self) -> Result<Box<dyn WriteQueue>> {
        Ok(self.hooks.clone().event_queue(self.inner.write_queue()?))
    }
    fn create_dir_all(&self, dir: &Path) -> Result<()> {
        self.inner.create_dir_all(dir)
    }
    fn list(&self, dir: &Path) -> Result<Vec<String>> {
        self.inner.list(dir)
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
    fn has_windows_rules(&self) -> bool {
        self.inner.has_windows_rules()
    }
    fn profile(&self) -> Profile {
        self.inner.profile()
    }
}
