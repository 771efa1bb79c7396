//! The disk on which a read-only store runs.
//!
//! Such a store, or *reader*, opens with the ordinary recovery, which rewrites the end of the WAL
//! and the manifest. The files may belong to a running *writer* in another process, so each
//! recovery gets one of these disks.
//!
//! It reads the real files, but never changes them. A file that is created or opened for writing
//! becomes a `Shadow`, which keeps the written pages in memory. Removals and renamings are only
//! recorded, and syncs and locks do nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use strandline_disk::{
    Completion, Disk, DurableWrite, File, Lock, Mount, OpenMode, Profile, Submitted, WriteQueue,
    descriptor_share, io_error,
};
use strandline_wal::Result as DiskResult;

use super::catch_up::Descriptors;
use crate::commit::lock;

const PAGE_LEN: usize = 4096;

/// The bytes that are read at a time when a file is frozen.
const FREEZE_LEN: usize = 64 << 10;

/// Reads the real files, and keeps all changes in memory.
#[derive(Debug)]
pub(super) struct CopyOnWrite {
    real: Arc<dyn Disk>,
    /// The files that were opened for writing, and `None` for those that were removed.
    changed: Mutex<BTreeMap<PathBuf, Option<Arc<Shadow>>>>,
    /// The directories that were created, and thus need not exist on the real disk.
    created: Mutex<BTreeSet<PathBuf>>,
    /// The number of tables that were opened.
    tables: AtomicUsize,
    /// The tables that were not found.
    missing: Mutex<BTreeSet<PathBuf>>,
    descriptors: Descriptors,
}

impl CopyOnWrite {
    pub(super) fn new(real: Arc<dyn Disk>, descriptors: Descriptors) -> Self {
        lock(&descriptors).retain(|file| file.strong_count() > 0);
        Self {
            real,
            changed: Mutex::default(),
            created: Mutex::default(),
            tables: AtomicUsize::new(0),
            missing: Mutex::default(),
            descriptors,
        }
    }

    pub(super) fn missing_tables(&self) -> BTreeSet<PathBuf> {
        lock(&self.missing).clone()
    }

    /// Lets the next engine open as many tables as the first, which must have been dropped.
    #[cfg(feature = "replicated")]
    pub(super) fn forget_closed_tables(&self) {
        lock(&self.descriptors).retain(|file| file.strong_count() > 0);
        self.tables.store(0, Ordering::Relaxed);
    }

    /// Opens a table with a descriptor of its own if possible, because the writer may remove it.
    fn open_table(&self, path: &Path) -> DiskResult<Arc<dyn File>> {
        // One recovery opens up to `limit` tables in this way, which is a quarter of the process's
        // descriptors. While it catches up, a reader has those of two recoveries. Further tables
        // are opened as `Immutable`, and may have to give their descriptors up.
        let limit = 2 * descriptor_share();
        let mut held = lock(&self.descriptors);
        if self.tables.fetch_add(1, Ordering::Relaxed) >= limit || held.len() >= 2 * limit {
            return self.real.open(path, OpenMode::Immutable);
        }

        let file = self.real.open(path, OpenMode::Read)?;
        held.push(Arc::downgrade(&file));
        Ok(file)
    }

    /// Copies a file that the writer may be appending to into memory, so that it no longer changes.
    /// The file is read backwards. If the copy has some record, it then also has all that were
    /// written before it.
    pub(super) fn freeze(&self, path: &Path) -> DiskResult<()> {
        let file = self.real.open(path, OpenMode::Read)?;
        let copy = match Shadow::copy_of(&*file) {
            Err(error) if error.is_unreadable() => Shadow::copy_of_readable_pages(file)?,
            copy => copy?,
        };
        self.set(path, Some(Arc::new(copy)));
        Ok(())
    }

    /// Returns the writable stand-in for an existing file.
    fn shadow(&self, path: &Path) -> DiskResult<Arc<Shadow>> {
        let mut changed = lock(&self.changed);
        if let Some(known) = changed.get(path) {
            return known
                .clone()
                .ok_or_else(|| io_error("open", path, 0, ErrorKind::NotFound.into()));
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
    fn create_dir_all(&self, dir: &Path) -> DiskResult<()> {
        lock(&self.created).insert(dir.into());
        Ok(())
    }

    fn list(&self, dir: &Path) -> DiskResult<Vec<String>> {
        let mut names = match self.real.list(dir) {
            Err(error) if error.is_not_found() && lock(&self.created).contains(dir) => {
                BTreeSet::new()
            }
            names => BTreeSet::from_iter(names?),
        };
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
            // The writer may have used the same name meanwhile. Its file is then hidden.
            OpenMode::Create | OpenMode::CreateLog => {
                let shadow = Arc::new(Shadow { original: None, pages: Mutex::default() });
                self.set(path, Some(Arc::clone(&shadow)));
                Ok(shadow)
            }
            OpenMode::Write | OpenMode::Log => Ok(self.shadow(path)?),
            _ if self.is_changed(path) => Ok(self.shadow(path)?),
            OpenMode::Immutable => self.open_table(path).inspect_err(|error| {
                if error.is_not_found() {
                    lock(&self.missing).insert(path.into());
                }
            }),
            _ => self.real.open(path, mode),
        }
    }

    fn exists(&self, path: &Path) -> DiskResult<bool> {
        let known = lock(&self.changed).get(path).map(Option::is_some);

        // Recovery has opened all segments of its log. The writer's later ones must not take the
        // names that the reader needs for its own.
        let is_segment = path.extension() == Some("segment".as_ref());
        known.map_or_else(|| Ok(!is_segment && self.real.exists(path)?), Ok)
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

    fn lock(&self, _: &Path) -> DiskResult<Box<dyn Lock>> {
        Ok(Box::new(NoLock))
    }

    fn write_queue(&self) -> DiskResult<Box<dyn WriteQueue>> {
        Ok(Box::new(Immediate))
    }

    fn mount_of(&self, dir: &Path) -> Option<Mount> {
        self.real.mount_of(dir)
    }

    fn profile(&self) -> Profile {
        // Writes only reach memory, so recovery gains nothing from starting threads for them.
        Profile { depth_max: 1, ..self.real.profile() }
    }

    fn reopenings(&self) -> u64 {
        self.real.reopenings()
    }

    fn now(&self) -> std::time::Duration {
        self.real.now()
    }
}

#[derive(Debug)]
struct NoLock;

impl Lock for NoLock {}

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
    fn copy_of(file: &dyn File) -> DiskResult<Self> {
        let copy = Self { original: None, pages: Mutex::default() };
        let mut buffer = vec![0; FREEZE_LEN];
        for chunk in (0..file.len()?.div_ceil(FREEZE_LEN as u64)).rev() {
            let offset = chunk * FREEZE_LEN as u64;
            let len = file.read_at(&mut buffer, offset)?;
            copy.write_at(&buffer[..len], offset)?;
        }
        Ok(copy)
    }

    /// Copies the pages that can be read. The others are still read from the file, so that recovery
    /// gets their errors and decides whether they matter.
    fn copy_of_readable_pages(file: Arc<dyn File>) -> DiskResult<Self> {
        let mut pages = Pages { len: file.len()?, written: BTreeMap::new() };
        for number in (0..pages.len.div_ceil(PAGE_LEN as u64)).rev() {
            let offset = number * PAGE_LEN as u64;
            let mut page = vec![0; PAGE_LEN];
            match file.read_at(&mut page, offset) {
                Ok(_) => drop(pages.written.insert(offset, page)),
                Err(error) if error.is_unreadable() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Self { original: Some(file), pages: Mutex::new(pages) })
    }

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
            // Most writes fill a new file with zeros, and such pages need no memory. A page of an
            // existing file is kept even if it is unchanged, because the writer may change the
            // original.
            let mut page = vec![0; PAGE_LEN];
            self.read_original(&mut page, start)?;
            if self.original.is_some() || page[in_page.clone()] != bytes[in_bytes.clone()] {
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

/// A write queue that completes each write at once, because it only reaches memory.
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
