//! Opens a store without changing its files.
//!
//! Recovery rewrites the end of the WAL and the manifest. Instead of a second kind of recovery that
//! does not, a read-only store runs the usual one on a disk that keeps all changes in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use strandline_wal::Result as DiskResult;
use strandline_wal::disk::{
    Completion, Disk, DurableWrite, File, Lock, OpenMode, Profile, RealDisk, Submitted, SyncMethod,
    WriteQueue,
};

use crate::commit::journal::PageCache;
use crate::store::is_of_node;
use crate::write::lock;
use crate::{Db, Error, Options, Result};

const PAGE_LEN: usize = 4096;

pub(crate) fn open(path: &Path, options: &Options) -> Result<Db> {
    let path = &std::path::absolute(path).map_err(|error| io_error("open", path, error))?;
    let real = RealDisk::open(path, Some(SyncMethod::PortableFsync))?;
    if !real.exists(&strandline_engine::state_dir(path))? && !is_of_node(&real, path)? {
        return Err(Error::InvalidArgument(format!("there is no store in {}", path.display())));
    }

    // Nothing should be flushed or compacted, because the results would only take memory.
    let mut options = options.clone().memtable_size(1 << 30);
    options.engine.background = false;
    options.engine.shrink_on_close = false;
    options.engine.wal.keep_suspect_tail = true;
    Db::open_on(
        Arc::new(CopyOnWrite { real, changed: Mutex::default() }),
        path,
        &options,
        PageCache::of,
    )
}

#[derive(Debug)]
struct CopyOnWrite {
    real: RealDisk,
    /// The files that were opened for writing, and `None` for those that were removed.
    changed: Mutex<BTreeMap<PathBuf, Option<Arc<Shadow>>>>,
}

impl CopyOnWrite {
    /// Returns the writable stand-in for an existing file.
    fn shadow(&self, path: &Path) -> DiskResult<Arc<Shadow>> {
        let mut changed = lock(&self.changed);
        if let Some(known) = changed.get(path) {
            return known.clone().ok_or_else(|| io_error("open", path, ErrorKind::NotFound.into()));
        }

        let original = self.real.open(path, OpenMode::Read)?;
        let pages = Mutex::new(Pages { len: original.len()?, written: BTreeMap::new() });
        let shadow = Arc::new(Shadow { original: Some(original), pages });
        changed.insert(path.into(), Some(Arc::clone(&shadow)));
        Ok(shadow)
    }

    fn set(&self, path: &Path, file: Option<Arc<Shadow>>) {
        lock(&self.changed).insert(path.into(), file);
    }

    fn is_changed(&self, path: &Path) -> bool {
        lock(&self.changed).contains_key(path)
    }
}

impl Disk for CopyOnWrite {
    fn create_dir_all(&self, _: &Path) -> DiskResult<()> {
        Ok(())
    }

    fn list(&self, dir: &Path) -> DiskResult<Vec<String>> {
        let mut names = BTreeSet::from_iter(self.real.list(dir)?);
        for (path, file) in
            lock(&self.changed).iter().filter(|(path, _)| path.parent() == Some(dir))
        {
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            match file {
                Some(_) => names.insert(name),
                None => names.remove(&name),
            };
        }
        Ok(names.into_iter().collect())
    }

    fn open(&self, path: &Path, mode: OpenMode) -> DiskResult<Arc<dyn File>> {
        match mode {
            OpenMode::Create | OpenMode::CreateLog if self.exists(path)? => {
                Err(io_error("create", path, ErrorKind::AlreadyExists.into()))
            }
            OpenMode::Create | OpenMode::CreateLog => {
                let shadow = Arc::new(Shadow { original: None, pages: Mutex::default() });
                self.set(path, Some(Arc::clone(&shadow)));
                Ok(shadow)
            }
            OpenMode::Write | OpenMode::Log => Ok(self.shadow(path)?),
            _ if self.is_changed(path) => Ok(self.shadow(path)?),
            _ => self.real.open(path, mode),
        }
    }

    fn exists(&self, path: &Path) -> DiskResult<bool> {
        let known = lock(&self.changed).get(path).map(Option::is_some);
        known.map_or_else(|| self.real.exists(path), Ok)
    }

    fn rename(&self, from: &Path, to: &Path) -> DiskResult<()> {
        self.link(from, to)?;
        self.remove(from)
    }

    fn remove(&self, path: &Path) -> DiskResult<()> {
        self.set(path, None);
        Ok(())
    }

    fn link(&self, from: &Path, to: &Path) -> DiskResult<()> {
        self.set(to, Some(self.shadow(from)?));
        Ok(())
    }

    fn sync_dir(&self, _: &Path) -> DiskResult<()> {
        Ok(())
    }

    /// Takes a shared lock, which keeps a writer out and admits other readers.
    fn lock(&self, path: &Path) -> DiskResult<Box<dyn Lock>> {
        let file = match std::fs::File::open(path) {
            Ok(file) => file,
            // A copy may lack the file, and no writer can be running without it.
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Ok(Box::new(SharedLock { file: None, holder: 0 }));
            }
            Err(error) => return Err(io_error("open", path, error)),
        };
        match file.try_lock_shared() {
            Ok(()) => Ok(Box::new(SharedLock { file: Some(file), holder: std::process::id() })),
            Err(std::fs::TryLockError::WouldBlock) => {
                Err(strandline_wal::Error::Locked { path: path.into() })
            }
            Err(std::fs::TryLockError::Error(error)) => Err(io_error("lock", path, error)),
        }
    }

    fn write_queue(&self) -> DiskResult<Box<dyn WriteQueue>> {
        Ok(Box::new(Immediate))
    }

    fn profile(&self) -> Profile {
        self.real.profile()
    }
}

#[derive(Debug)]
struct SharedLock {
    file: Option<std::fs::File>,
    /// The id of the process that took the lock.
    holder: u32,
}

impl Lock for SharedLock {}

impl Drop for SharedLock {
    fn drop(&mut self) {
        // Closing the file is not enough while a child process shares its descriptor.
        if let Some(file) = self.file.as_ref().filter(|_| std::process::id() == self.holder) {
            let _ = file.unlock();
        }
    }
}

/// A file whose changes are in memory.
#[derive(Debug)]
struct Shadow {
    original: Option<Arc<dyn File>>,
    pages: Mutex<Pages>,
}

#[derive(Debug, Default)]
struct Pages {
    len: u64,
    /// The changed pages, by their offset.
    written: BTreeMap<u64, Vec<u8>>,
}

impl Shadow {
    /// Reads the original bytes, which are zero beyond the end of the original.
    fn read_original(&self, into: &mut [u8], offset: u64) -> DiskResult<()> {
        let len = self.original.as_ref().map_or(Ok(0), |file| file.read_at(into, offset))?;
        into[len..].fill(0);
        Ok(())
    }
}

/// Splits `len` bytes at `offset` at page boundaries. Yields the offset of each page, and the
/// part's range within that page and within the bytes.
fn parts(
    offset: u64,
    len: usize,
) -> impl Iterator<Item = (u64, std::ops::Range<usize>, std::ops::Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        let position = offset + done as u64;
        let start = (position % PAGE_LEN as u64) as usize;
        let count = (PAGE_LEN - start).min(len - done);
        done += count;
        (count > 0).then(|| (position - start as u64, start..start + count, done - count..done))
    })
}

impl File for Shadow {
    fn read_at(&self, into: &mut [u8], offset: u64) -> DiskResult<usize> {
        let pages = lock(&self.pages);
        let len = (into.len() as u64).min(pages.len.saturating_sub(offset)) as usize;
        self.read_original(&mut into[..len], offset)?;

        for (page, in_page, in_bytes) in parts(offset, len) {
            if let Some(page) = pages.written.get(&page) {
                into[in_bytes].copy_from_slice(&page[in_page]);
            }
        }
        Ok(len)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> DiskResult<()> {
        let mut pages = lock(&self.pages);
        pages.len = pages.len.max(offset + bytes.len() as u64);

        for (start, in_page, in_bytes) in parts(offset, bytes.len()) {
            if let Some(page) = pages.written.get_mut(&start) {
                page[in_page].copy_from_slice(&bytes[in_bytes]);
                continue;
            }
            // Most writes repeat what is there, or fill a new file with zeros.
            let mut page = vec![0; PAGE_LEN];
            self.read_original(&mut page, start)?;
            if page[in_page.clone()] != bytes[in_bytes.clone()] {
                page[in_page].copy_from_slice(&bytes[in_bytes]);
                pages.written.insert(start, page);
            }
        }
        Ok(())
    }

    fn sync(&self) -> DiskResult<()> {
        Ok(())
    }

    fn len(&self) -> DiskResult<u64> {
        Ok(lock(&self.pages).len)
    }

    fn allocate(&self, len: u64) -> DiskResult<()> {
        lock(&self.pages).len = len;
        Ok(())
    }
}

#[derive(Debug)]
struct Immediate;

impl WriteQueue for Immediate {
    fn submit(&self, write: DurableWrite) -> Submitted {
        Submitted::Done(write.file.write_at(&write.bytes, write.offset))
    }

    fn complete(&self) -> Vec<Completion> {
        Vec::new()
    }
}

fn io_error(operation: &'static str, path: &Path, source: std::io::Error) -> strandline_wal::Error {
    strandline_wal::Error::Io { operation, path: path.into(), offset: 0, source }
}
