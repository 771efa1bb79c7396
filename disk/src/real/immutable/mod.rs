//! Immutable files, which are read at random offsets through the page cache.
//!
//! The kernel's read-ahead is turned off, because it fetches hundreds of KiB for a point read.
//! Sequential readers ask for it with [`File::prefetch`].
//!
//! A large store has more tables than a process may have descriptors. All immutable files of the
//! process therefore share [`descriptors_max`] descriptors, like RocksDB's table cache. When there
//! are too many, the CLOCK (second chance) algorithm chooses one to close. Its file is opened again
//! by path at the next read.

#[cfg(target_os = "linux")]
#[allow(unsafe_code)]
mod uring;

use std::any::Any;
use std::collections::VecDeque;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};

use rustix::process::{Resource, getrlimit};

use super::file::read_fully;
use super::root::{Identity, Root};
use crate::{Error, File, ReadRequest, Result, io_error, platform};

/// The most descriptors that immutable files hold. With tables of 32 MiB that is 128 GiB of data.
const DESCRIPTORS_MAX: usize = 4096;

/// Immutable files use at most `RLIMIT_NOFILE / DESCRIPTORS_DIVISOR` descriptors.
const DESCRIPTORS_DIVISOR: u64 = 8;

/// The files that hold a descriptor, in CLOCK order. Some may have been dropped.
static OPEN: Mutex<VecDeque<Weak<Descriptor>>> = Mutex::new(VecDeque::new());

/// Returns how many descriptors the immutable files of this process may hold together.
pub fn descriptors_max() -> usize {
    let share = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / DESCRIPTORS_DIVISOR;
    usize::try_from(share).unwrap_or(usize::MAX).clamp(1, DESCRIPTORS_MAX)
}

/// The descriptor of one file, which another file can take away.
#[derive(Debug, Default)]
struct Descriptor {
    file: RwLock<Option<Arc<fs::File>>>,
    /// Whether the file was read since the clock hand last passed.
    is_used: AtomicBool,
}

impl Descriptor {
    fn get(&self) -> Option<Arc<fs::File>> {
        self.is_used.store(true, Ordering::Relaxed);
        self.file.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Keeps `file` open, and closes the descriptors of other files if there are too many.
    fn keep(self: &Arc<Self>, file: &Arc<fs::File>) {
        // Another reader may have opened the file at the same time and registered it already.
        if self.replace(Some(Arc::clone(file))).is_some() {
            return;
        }

        let limit = descriptors_max();
        let mut closed = Vec::new();
        let mut open = OPEN.lock().unwrap_or_else(PoisonError::into_inner);
        open.push_back(Arc::downgrade(self));

        // Readers can set `is_used` again at any time. Limiting the second chances to one pass over
        // the list makes sure that the loop ends.
        let mut chances = open.len();
        while open.len() > limit {
            let Some(other) = open.pop_front().and_then(|other| other.upgrade()) else { continue };
            if chances > 0 && other.is_used.swap(false, Ordering::Relaxed) {
                chances -= 1;
                open.push_back(Arc::downgrade(&other));
            } else {
                closed.push(other.replace(None));
            }
        }

        // Closing a removed file frees its blocks, which is too slow for this lock.
        drop(open);
        drop(closed);
    }

    fn replace(&self, file: Option<Arc<fs::File>>) -> Option<Arc<fs::File>> {
        std::mem::replace(&mut self.file.write().unwrap_or_else(PoisonError::into_inner), file)
    }
}

/// A file that was opened with [`OpenMode::Immutable`](crate::OpenMode::Immutable).
#[derive(Debug)]
pub(super) struct ImmutableFile {
    root: Arc<Root>,
    path: PathBuf,
    identity: Identity,
    descriptor: Arc<Descriptor>,
}

impl ImmutableFile {
    pub(super) fn open(root: &Arc<Root>, path: &Path) -> Result<Self> {
        let (file, identity) = open_for_random_reads(&root.resolve(path)?)?;
        let descriptor = Arc::<Descriptor>::default();
        descriptor.keep(&file);
        Ok(Self { root: Arc::clone(root), path: path.to_path_buf(), identity, descriptor })
    }

    /// Returns the open file, and opens it again if it has lost its descriptor.
    fn file(&self) -> Result<Arc<fs::File>> {
        if let Some(file) = self.descriptor.get() {
            return Ok(file);
        }

        // The path must still lead to the same file. While the store is open, `resolve` ensures
        // that by checking the directory. Once it is closed, the name may belong to a file of
        // another store, so the identity of the file is compared. That comparison is not made for
        // an open store, because on an overlay file system, creating a hard link can change a
        // file's identity.
        let (file, identity) = open_for_random_reads(&self.root.resolve(&self.path)?)?;
        if identity != self.identity && !self.root.is_bound() {
            return Err(io_error("open", &self.path, 0, ErrorKind::NotFound.into()));
        }

        self.descriptor.keep(&file);
        Ok(file)
    }

    fn refuse(&self, operation: &'static str) -> Error {
        io_error(operation, &self.path, 0, io::Error::from(ErrorKind::PermissionDenied))
    }
}

fn open_for_random_reads(path: &Path) -> Result<(Arc<fs::File>, Identity)> {
    let file = fs::File::open(path).map_err(|error| io_error("open", path, 0, error))?;
    let metadata = file.metadata().map_err(|error| io_error("stat", path, 0, error))?;
    platform::disable_read_ahead(&file);
    Ok((Arc::new(file), Identity::of(&metadata)))
}

impl File for ImmutableFile {
    fn read_at(&self, into: &mut [u8], offset: u64) -> Result<usize> {
        read_fully(&*self.file()?, into, offset, 1)
            .map_err(|error| io_error("read", &self.path, offset, error))
    }

    fn read_cached(&self, into: &mut [u8], offset: u64) -> bool {
        // Opening the file again could wait for the disk too.
        self.descriptor.get().is_some_and(|file| platform::read_cached(&file, into, offset))
    }

    fn prefetch(&self, offset: u64, len: u64) {
        if let Some(file) = self.descriptor.get() {
            platform::prefetch(&file, offset, len);
        }
    }

    fn len(&self) -> Result<u64> {
        let metadata = self.file()?.metadata();
        Ok(metadata.map_err(|error| io_error("stat", &self.path, 0, error))?.len())
    }

    fn write_at(&self, _: &[u8], _: u64) -> Result<()> {
        Err(self.refuse("write"))
    }

    fn sync(&self) -> Result<()> {
        Err(self.refuse("fsync"))
    }

    fn allocate(&self, _: u64) -> Result<()> {
        Err(self.refuse("allocate"))
    }
}

/// Performs `reads` at the same time. Returns `None` if that is not possible for these files or on
/// this system. A read that fails or is short has the result `None`.
pub(crate) fn read_concurrently(reads: &[ReadRequest<'_>]) -> Option<Vec<Option<Vec<u8>>>> {
    let open = |read: &ReadRequest<'_>| {
        let file: &dyn Any = read.file;
        file.downcast_ref::<ImmutableFile>()?.file().ok()
    };
    let files: Vec<_> = reads.iter().map(open).collect::<Option<_>>()?;

    #[cfg(target_os = "linux")]
    if !platform::is_portable() {
        return uring::read(&files, reads);
    }
    drop(files);
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read_together;

    fn file_with(dir: &Path, name: &str, bytes: &[u8]) -> ImmutableFile {
        fs::write(dir.join(name), bytes).unwrap();
        ImmutableFile::open(&Arc::new(Root::new(dir)), &dir.join(name)).unwrap()
    }

    #[test]
    fn more_files_than_descriptors_can_be_read() {
        let dir = tempfile::tempdir().unwrap();
        let numbers = 0..descriptors_max() + 10;
        let create =
            |number: usize| file_with(dir.path(), &number.to_string(), &number.to_le_bytes());
        let files: Vec<_> = numbers.map(create).collect();

        for (number, file) in files.iter().enumerate() {
            let mut bytes = [0; size_of::<usize>()];
            file.read_at(&mut bytes, 0).unwrap();
            assert_eq!(usize::from_le_bytes(bytes), number);
        }
        let open = files.iter().filter(|file| file.descriptor.get().is_some()).count();
        assert!(open <= descriptors_max(), "{open} descriptors");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_cold_read_fetches_only_its_own_pages() {
        let fetched = || {
            let counters = fs::read_to_string("/proc/thread-self/io").ok()?;
            counters.lines().find_map(|line| line.strip_prefix("read_bytes: ")?.parse::<u64>().ok())
        };
        let dir = tempfile::tempdir().unwrap();
        let file = file_with(dir.path(), "table", &vec![7; 1 << 20]);
        let descriptor = file.file().unwrap();
        descriptor.sync_all().unwrap();
        rustix::fs::fadvise(&descriptor, 0, None, rustix::fs::Advice::DontNeed).unwrap();

        // The kernel would read ahead from the start of a file.
        let before = fetched();
        file.read_at(&mut [0; 4096], 0).unwrap();
        match fetched().zip(before).map(|(after, before)| after - before) {
            None | Some(0) => println!("skipped: reads of the temporary directory are not counted"),
            Some(bytes) => assert!(bytes <= 8192, "{bytes}"),
        }
    }

    #[test]
    fn another_file_with_the_same_name_is_not_read() {
        let dir = tempfile::tempdir().unwrap();
        let file = file_with(dir.path(), "table", b"old");

        // Take the descriptor away, so that the next read opens the path again.
        file.descriptor.replace(None);

        fs::write(dir.path().join("new"), b"new").unwrap();
        fs::rename(dir.path().join("new"), dir.path().join("table")).unwrap();
        assert!(file.read_at(&mut [0; 3], 0).unwrap_err().is_not_found());
    }

    #[test]
    fn reads_that_are_issued_together_return_their_own_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let bytes: Vec<u8> = (0..=u8::MAX).collect();
        let file = file_with(dir.path(), "table", &bytes);

        // There are more reads than a ring has entries, and the last ones pass the end.
        let reads: Vec<_> =
            (0..256).map(|offset| ReadRequest { file: &file, offset, len: 4 }).collect();
        for (start, read) in read_together(&reads).into_iter().enumerate() {
            assert_eq!(read.unwrap(), bytes[start..(start + 4).min(bytes.len())]);
        }
    }
}
