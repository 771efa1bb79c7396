//! Immutable files, which are read at random offsets through the page cache.
//!
//! The kernel's read-ahead is turned off, because it fetches hundreds of KiB for a point read.
//! Sequential readers ask for it with [`File::prefetch`].
//!
//! A large store has more tables than a process may have descriptors. All immutable files of the
//! process therefore share a limited number of [`descriptors`]. A file that has lost its own is
//! opened again by path at the next read.

pub(crate) mod descriptors;
#[cfg(all(target_os = "linux", target_pointer_width = "64"))]
#[allow(unsafe_code)]
mod uring;

use std::any::Any;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use self::descriptors::{Descriptor, Limit, with_descriptor};
use super::file::read_fully;
use super::root::Root;
use crate::blocking;
use crate::platform::Identity;
use crate::platform::fork::NotInherited;
use crate::{Error, File, ReadRequest, Result, io_error, platform};

/// A file that was opened with [`OpenMode::Immutable`](crate::OpenMode::Immutable).
#[derive(Debug)]
pub(super) struct ImmutableFile {
    root: Arc<Root>,
    path: PathBuf,
    identity: Identity,
    descriptor: Arc<Descriptor>,
    /// The disk's count of files that were opened again.
    reopenings: Arc<AtomicU64>,
}

impl ImmutableFile {
    pub(super) fn open(root: &Arc<Root>, path: &Path, reopenings: Arc<AtomicU64>) -> Result<Self> {
        let resolved = root.resolve(path)?;
        let file = open_for_random_reads(&resolved)?;
        let identity = identity_of(&file, &resolved)?;

        let descriptor = Arc::<Descriptor>::default();
        descriptor.keep(&file);
        Ok(Self {
            root: Arc::clone(root),
            path: path.to_path_buf(),
            identity,
            descriptor,
            reopenings,
        })
    }

    /// Returns the open file, and opens it again if it has lost its descriptor.
    fn file(&self) -> Result<descriptors::OpenFile> {
        if let Some(file) = self.descriptor.get() {
            return Ok(file);
        }

        // The path must still lead to the same file. While the store is open, `resolve` ensures
        // that by checking the directory. Once it is closed, the name may belong to a file of
        // another store, so the identity of the file is compared. That comparison is not made for
        // an open store, because on an overlay file system, creating a hard link can change a
        // file's identity.
        let resolved = self.root.resolve(&self.path)?;
        let file = open_for_random_reads(&resolved)?;
        if !self.root.is_bound() && identity_of(&file, &resolved)? != self.identity {
            return Err(io_error("open", &self.path, 0, ErrorKind::NotFound.into()));
        }

        self.reopenings.fetch_add(1, Ordering::Relaxed);
        self.descriptor.keep(&file);
        Ok(file)
    }

    fn refuse(&self, operation: &'static str) -> Error {
        io_error(operation, &self.path, 0, io::Error::from(ErrorKind::PermissionDenied))
    }
}

fn open_for_random_reads(path: &Path) -> Result<descriptors::OpenFile> {
    let file = with_descriptor(|| {
        NotInherited::open(|| platform::open_for_parallel_reads(path))
            .map_err(|error| io_error("open", path, 0, error))
    })?;
    platform::disable_read_ahead(&file);
    Ok(Arc::new(file))
}

fn identity_of(file: &fs::File, path: &Path) -> Result<Identity> {
    platform::identity_of(file).map_err(|error| io_error("stat", path, 0, error))
}

impl File for ImmutableFile {
    fn read_at(&self, into: &mut [u8], offset: u64) -> Result<usize> {
        blocking::assert_allowed("read");
        let file = self.file()?;
        blocking::read(|| read_fully(&file, into, offset, 1))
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
fn read_concurrently(reads: &[ReadRequest<'_>]) -> Option<Vec<Option<Vec<u8>>>> {
    // The batch keeps all its files open, even those that lose their descriptors meanwhile. Several
    // batches could thus use up the last ones of the process.
    let limit = Limit::current();
    let open = |read: &ReadRequest<'_>| {
        let file: &dyn Any = read.file;
        let file = file.downcast_ref::<ImmutableFile>()?;
        file.descriptor.get().or_else(|| file.file().ok().filter(|new| !limit.was_near(new)))
    };
    let files: Vec<_> = reads.iter().map(open).collect::<Option<_>>()?;

    #[cfg(all(target_os = "linux", target_pointer_width = "64"))]
    if !platform::is_portable() {
        return uring::read(&files, reads);
    }
    drop(files);
    None
}

/// Performs each of `reads` like [`ReadRequest::read`], but keeps them in flight at the same time.
///
/// [Immutable](crate::OpenMode::Immutable) files of the real disk use io_uring if it is available.
/// Otherwise all ranges are [prefetched](File::prefetch) before the first one is read.
pub fn read_together(reads: &[ReadRequest<'_>]) -> Vec<Result<Vec<u8>>> {
    if let [only] = reads {
        return vec![only.read()];
    }

    let results = read_concurrently(reads).unwrap_or_else(|| {
        for read in reads {
            read.file.prefetch(read.offset, u64::try_from(read.len).unwrap_or(u64::MAX));
        }
        vec![None; reads.len()]
    });

    // `None` means that the range was not read concurrently, or that this failed or was short. An
    // ordinary read then fetches the range or reports the error.
    results
        .into_iter()
        .zip(reads)
        .map(|(bytes, read)| bytes.map_or_else(|| read.read(), Ok))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read_together;

    fn file_with(dir: &Path, name: &str, bytes: &[u8]) -> ImmutableFile {
        fs::write(dir.join(name), bytes).unwrap();
        ImmutableFile::open(&Arc::new(Root::new(dir)), &dir.join(name), Arc::default()).unwrap()
    }

    /// The limit belongs to the process, so the test runs itself in another one.
    #[test]
    #[cfg(unix)] // Windows has no limit that a test could lower.
    fn files_borrow_descriptors_until_the_process_needs_them() {
        use std::os::unix::net::UnixDatagram;

        use crate::{Disk, OpenMode, RealDisk, SyncMethod};

        const IS_LIMITED: &str = "STRANDLINE_TEST_IS_LIMITED";
        if std::env::var_os(IS_LIMITED).is_none() {
            let mut command = std::process::Command::new("sh");
            command.args(["-c", "ulimit -n 128 && exec \"$0\" files_borrow_descriptors"]);
            command.arg(std::env::current_exe().unwrap()).env(IS_LIMITED, "1");
            let output = command.output().unwrap();
            let text = String::from_utf8_lossy(&output.stdout);
            return assert!(output.status.success() && text.contains("1 passed"), "{text}");
        }

        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(dir.path(), Some(SyncMethod::PortableFsync)).unwrap();
        let create = |number: u8| {
            let path = dir.path().join(number.to_string());
            fs::write(&path, [number]).unwrap();
            disk.open(&path, OpenMode::Immutable).unwrap()
        };
        let read_all = |files: &[Arc<dyn File>]| {
            let reads: Vec<_> =
                files.iter().map(|file| ReadRequest { file: &**file, offset: 0, len: 1 }).collect();
            let bytes = read_together(&reads).into_iter().flat_map(Result::unwrap);
            assert!(bytes.eq(0..files.len() as u8));
        };
        let take_free =
            || -> Vec<_> { std::iter::from_fn(|| fs::File::open("/dev/null").ok()).collect() };
        let free = take_free().len();
        let held = || free - take_free().len();

        // Half of the limit is enough for these, however many other files come and go.
        let mut files: Vec<_> = (0..60).map(create).collect();
        for number in 200..250 {
            drop(create(number));
        }
        assert_eq!(held(), 60);

        // The program has taken all other descriptors, but the disk can still open a file.
        let taken = take_free();
        disk.open(&dir.path().join("log"), OpenMode::Create).unwrap();
        drop(taken);
        assert_eq!((held(), disk.reopenings()), (16, 0));
        read_all(&files);
        assert_eq!(disk.reopenings(), 60 - 16);

        // A socket gets its descriptor at the second attempt.
        let taken = take_free();
        descriptors::give_back_descriptors_after(&UnixDatagram::unbound().unwrap_err());
        UnixDatagram::unbound().unwrap();
        drop(taken);
        read_all(&files);

        // Locking needs a fourth descriptor, to check each file for writes of an earlier process.
        let mut taken = take_free();
        taken.truncate(taken.len() - 3);
        drop(disk.lock(&dir.path().join("LOCK")).unwrap());
        drop(taken);
        assert!((16..=17).contains(&held()), "the share, and perhaps an idle ring of io_uring");

        // There are more files than descriptors.
        files.extend((60..200).map(create));
        assert!((64..=65).contains(&held()));
        read_all(&files);

        // While the program holds most descriptors, the files leave it the highest quarter.
        let taken: Vec<_> = (0..50).map(|_| fs::File::open("/dev/null").unwrap()).collect();
        read_all(&files);
        assert!(take_free().len() >= 16);
        drop(taken);

        descriptors::keep_to_descriptor_share();
        read_all(&files);
        assert!(held() <= 17);
    }

    #[test]
    #[cfg(all(target_os = "linux", target_pointer_width = "64"))]
    fn a_cold_read_fetches_only_its_own_pages() {
        let fetched = || {
            let counters = fs::read_to_string("/proc/thread-self/io").ok()?;
            counters.lines().find_map(|line| line.strip_prefix("read_bytes: ")?.parse::<u64>().ok())
        };
        let dir = tempfile::tempdir().unwrap();
        let file = file_with(dir.path(), "table", &vec![7; 1 << 20]);
        let descriptor = file.file().unwrap();
        descriptor.sync_all().unwrap();

        // The count includes the pages of this program that the thread faults in, so the code that
        // is measured runs once beforehand.
        file.read_at(&mut [0; 4096], 0).unwrap();
        fetched();
        rustix::fs::fadvise(&**descriptor, 0, None, rustix::fs::Advice::DontNeed).unwrap();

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
