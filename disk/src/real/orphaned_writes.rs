//! Waits for writes that are still in flight after their process has exited.
//!
//! `kill -9` does not wait for pending io_uring writes, so the directory lock is released while
//! they can still reach the disk. On Linux 6.18 with an artificially slow disk, the lock was free
//! after 0.7 ms and the write completed 3.7 s later. The next process would have recovered the log
//! without that write and then written to the same offset.
//!
//! A file is therefore *marked* with a shared `flock` before its first io_uring write. The mark
//! belongs to the open file description, which the kernel keeps until about 20 ms after the last
//! write completes. Taking a directory's lock waits until no file in the directory is marked.
//!
//! A process removes its own marks when it releases the directory lock, because readers may keep
//! the files open. It also removes a mark when it closes the file, because a child process may
//! share the descriptor.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use rustix::fs::FlockOperation;
use rustix::io::Errno;

use super::immutable::descriptors::is_exhaustion;
use crate::{Result, io_error};

/// The time after which the disk is considered hung.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The interval between attempts to lock a marked file.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The files that this process has marked, each with its directory.
static MARKED: Mutex<Vec<(PathBuf, Weak<fs::File>)>> = Mutex::new(Vec::new());

fn marked() -> MutexGuard<'static, Vec<(PathBuf, Weak<fs::File>)>> {
    // No code panics while holding this lock.
    MARKED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Marks a file whose writes may outlive this process. Returns whether it succeeded.
pub(crate) fn mark(file: &Arc<fs::File>, path: &Path) -> bool {
    // On a file system without `flock`, locking the directory would already have failed.
    if rustix::fs::flock(file, FlockOperation::NonBlockingLockShared).is_err() {
        return false;
    }
    let mut marked = marked();
    marked.retain(|(_, file)| file.strong_count() > 0);
    marked.push((dir_of(path).to_path_buf(), Arc::downgrade(file)));
    true
}

/// Removes the mark from a file that has no writes in flight. Closing the descriptor is not enough,
/// because a child process shares it between `fork` and `exec`.
pub(crate) fn unmark(file: &fs::File) {
    let _ = rustix::fs::flock(file, FlockOperation::Unlock);
}

/// Removes this process's marks in the directory of `lock`. No writes may be in flight there.
pub(crate) fn release(lock: &Path) {
    let dir = dir_of(lock);
    marked().retain(|(marked, file)| {
        let is_there = marked == dir;
        if let Some(file) = file.upgrade()
            && is_there
        {
            unmark(&file);
        }
        !is_there
    });
}

/// Waits until no file in the directory of `lock` is marked. The caller must hold that lock.
///
/// # Errors
///
/// Returns [`Error::Io`](crate::Error::Io) after [`TIMEOUT`], or if a file cannot be checked.
pub(crate) fn wait(lock: &Path) -> Result<()> {
    let dir = dir_of(lock);
    let begun = Instant::now();
    let failed =
        |path: &Path, error| io_error("wait for writes of an earlier process", path, 0, error);
    for entry in fs::read_dir(dir).map_err(|error| io_error("list", dir, 0, error))? {
        let path = entry.map_err(|error| io_error("list", dir, 0, error))?.path();
        if path == lock {
            continue;
        }
        // Some network file systems only lock files that are open for writing.
        let open = || fs::OpenOptions::new().read(true).write(true).open(&path);
        let file = match crate::platform::open_above_streams(open) {
            Ok(file) => file,
            // A later attempt could open this file, so it must not go unchecked.
            Err(error) if is_exhaustion(&error) => return Err(failed(&path, error)),
            // The file was removed, is not ours or is unreadable. Any code that needs it will
            // report that.
            Err(_) => continue,
        };
        wait_for(&file, begun).map_err(|error| failed(&path, error.into()))?;
    }
    Ok(())
}

/// Waits until the file is not marked. It leaves the file unlocked so that it can be marked again.
fn wait_for(file: &fs::File, begun: Instant) -> std::result::Result<(), Errno> {
    loop {
        match rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {
                unmark(file);
                return Ok(());
            }
            Err(Errno::INTR) => {}
            Err(Errno::WOULDBLOCK) if begun.elapsed() < TIMEOUT => {
                std::thread::sleep(POLL_INTERVAL)
            }
            Err(Errno::WOULDBLOCK) => return Err(Errno::TIMEDOUT),
            Err(error) => return Err(error),
        }
    }
}

fn dir_of(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new(""))
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd as _;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use crate::real::file::{Access, RealFile};
    use crate::real::lock_file::lock;
    use crate::{OpenMode, SyncMethod};

    /// A second open file description stands in for that of a killed process. The kernel treats
    /// both alike.
    #[test]
    fn locking_waits_for_orphaned_writes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("segment");
        let file = fs::File::create(&path).unwrap();
        rustix::fs::flock(&file, FlockOperation::NonBlockingLockShared).unwrap();
        let has_landed = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let next = scope.spawn(|| {
                let _lock = lock(&dir.path().join("LOCK")).unwrap();
                has_landed.load(Ordering::SeqCst)
            });
            std::thread::sleep(20 * POLL_INTERVAL);
            has_landed.store(true, Ordering::SeqCst);
            drop(file);
            assert!(next.join().unwrap());
        });
    }

    #[test]
    fn a_remaining_reader_does_not_block_the_next_lock() {
        let dir = tempfile::tempdir().unwrap();
        let (path, lock_path) = (dir.path().join("segment"), dir.path().join("LOCK"));
        let held = lock(&lock_path).unwrap();
        let file = Arc::new(fs::File::create(&path).unwrap());
        mark(&file, &path);
        drop(held);
        lock(&lock_path).unwrap();
    }

    /// Regression test: spawning a child while a log was opening kept its files from being marked.
    #[test]
    fn a_descriptor_inherited_by_a_child_does_not_prevent_marking() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("segment");
        let access = Access::of(SyncMethod::BufferedFdatasync, 1);
        let file = RealFile::open(&path, OpenMode::CreateLog, access).unwrap();
        let is_marked = || {
            let other = fs::File::open(&path).unwrap();
            rustix::fs::flock(&other, FlockOperation::NonBlockingLockExclusive).is_err()
        };

        // `wait_for` locks the file briefly. The clone stands for a child's descriptor, which would
        // keep that lock alive if `wait_for` did not unlock explicitly.
        let inspected = fs::File::open(&path).unwrap();
        let childs = inspected.try_clone().unwrap();
        wait_for(&inspected, Instant::now()).unwrap();
        drop(inspected);
        file.mark();
        drop(childs);
        assert!(is_marked());
        drop(file);

        // If the file is locked at that moment, the next write tries again.
        let file = RealFile::open(&path, OpenMode::Log, access).unwrap();
        let looking = fs::File::open(&path).unwrap();
        rustix::fs::flock(&looking, FlockOperation::NonBlockingLockExclusive).unwrap();
        file.mark();
        drop(looking);
        assert!(!is_marked());
        file.mark();
        assert!(is_marked());
    }

    /// A child process keeps a file open between `fork` and `exec`.
    #[test]
    fn a_closed_but_inherited_file_does_not_block_the_next_lock() {
        let dir = tempfile::tempdir().unwrap();
        let (path, lock_path) = (dir.path().join("segment"), dir.path().join("LOCK"));
        let access = Access::of(SyncMethod::BufferedFdatasync, 1);
        let file = RealFile::open(&path, OpenMode::CreateLog, access).unwrap();
        file.mark();
        // This shares the open file description, as a child's descriptor does.
        let inherited = file.as_fd().try_clone_to_owned().unwrap();
        drop(file);
        lock(&lock_path).unwrap();
        drop(inherited);
    }
}
