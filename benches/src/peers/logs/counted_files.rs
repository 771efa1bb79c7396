//! Wraps raft-engine's file system to count its sync calls.
//!
//! The report of `compare wal` shows the syncs per write. The device's flush counter is no
//! substitute: some devices never flush, and the file system's journal adds flushes of its own.

use std::io::Result;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ::raft_engine::env::{DefaultFileSystem, FileSystem, Handle, Permission};

/// raft-engine's default file system with a sync counter.
#[derive(Default)]
pub(super) struct CountedFiles {
    syncs: Arc<AtomicU64>,
}

impl CountedFiles {
    /// Returns the number of sync calls so far.
    pub(super) fn syncs(&self) -> u64 {
        self.syncs.load(Ordering::Relaxed)
    }

    fn counted(&self, file: Inner) -> Counted {
        Counted { file: Arc::new(file), syncs: self.syncs.clone() }
    }
}

type Inner = <DefaultFileSystem as FileSystem>::Handle;

/// An open file.
pub(super) struct Counted {
    file: Arc<Inner>,
    syncs: Arc<AtomicU64>,
}

impl Handle for Counted {
    fn truncate(&self, offset: usize) -> Result<()> {
        self.file.truncate(offset)
    }

    fn file_size(&self) -> Result<usize> {
        self.file.file_size()
    }

    fn sync(&self) -> Result<()> {
        self.syncs.fetch_add(1, Ordering::Relaxed);
        self.file.sync()
    }
}

impl FileSystem for CountedFiles {
    type Handle = Counted;
    type Reader = <DefaultFileSystem as FileSystem>::Reader;
    type Writer = <DefaultFileSystem as FileSystem>::Writer;

    fn create<P: AsRef<Path>>(&self, path: P) -> Result<Counted> {
        Ok(self.counted(DefaultFileSystem.create(path)?))
    }

    fn open<P: AsRef<Path>>(&self, path: P, permission: Permission) -> Result<Counted> {
        Ok(self.counted(DefaultFileSystem.open(path, permission)?))
    }

    fn delete<P: AsRef<Path>>(&self, path: P) -> Result<()> {
        DefaultFileSystem.delete(path)
    }

    fn rename<P: AsRef<Path>>(&self, from: P, to: P) -> Result<()> {
        DefaultFileSystem.rename(from, to)
    }

    fn new_reader(&self, handle: Arc<Counted>) -> Result<Self::Reader> {
        DefaultFileSystem.new_reader(handle.file.clone())
    }

    fn new_writer(&self, handle: Arc<Counted>) -> Result<Self::Writer> {
        DefaultFileSystem.new_writer(handle.file.clone())
    }
}
