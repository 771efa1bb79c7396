//! Writes that land after their process has ended.
//!
//! `kill -9` does not wait for what an io_uring has under way: the process is gone, its lock is free, and the write still
//! lies at the disk. Measured on Linux 6.18, with a disk that was made slow: the lock was free after 0.7 ms, and the
//! write landed 3.7 s later. The next process would have read the log without it, and written to that place.
//!
//! So a file is marked, by a shared `flock`, before the first write to it is given to a ring. The mark belongs to the open file,
//! which the kernel keeps for as long as it has a write to it, and no longer (but for some 20 ms). Whoever takes the lock of a directory waits
//! until no file in it is marked.
//!
//! A process takes its own marks back when it gives the lock of the directory free: nothing is under way then, and readers
//! may keep the file open. So it does when it closes a file, for a ring that other logs share keeps files open, too.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use rustix::fs::FlockOperation;
use rustix::io::Errno;

use crate::Result;
use crate::disk::io_error;

/// After so long a disk is said to hang.
const PATIENCE: Duration = Duration::from_secs(60);

/// Between two looks.
const PAUSE: Duration = Duration::from_millis(1);

/// The files that this process has marked, with the directory of each.
static MARKED: Mutex<Vec<(PathBuf, Weak<fs::File>)>> = Mutex::new(Vec::new());

fn marked() -> MutexGuard<'static, Vec<(PathBuf, Weak<fs::File>)>> {
    // Nothing panics while it is held.
    MARKED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Marks an open file as one that the kernel may write to when this process has ended; whether it could.
pub(crate) fn mark(file: &Arc<fs::File>, path: &Path) -> bool {
    // Where it can never be done the directory could not be locked either.
    if rustix::fs::flock(file, FlockOperation::NonBlockingLockShared).is_err() {
        return false;
    }
    let mut marked = marked();
    marked.retain(|(_, file)| file.strong_count() > 0);
    marked.push((dir_of(path).to_path_buf(), Arc::downgrade(file)));
    true
}

/// Takes back the mark of a file that is being closed, and nothing is under way to it. To close the descriptor is not enough:
/// a program that this process starts elsewhere has it too, for a moment.
pub(crate) fn unmark(file: &fs::File) {
    let _ = rustix::fs::flock(file, FlockOperation::Unlock);
}

/// Takes back the marks of this process on files beside this one. Nothing is under way there.
pub(crate) fn release(lock: &Path) {
    let dir = dir_of(lock);
    marked().retain(|(marked, file)| {
        let is_there = marked == dir;
        if let Some(file) = file.upgrade().filter(|_| is_there) {
            unmark(&file);
        }
        !is_there
    });
}

/// Waits until no file beside this one, which the caller has locked, is marked.
///
/// # Errors
///
/// [`Error::Io`](crate::Error::Io) if that takes more than a minute, or a file cannot be looked at.
pub(crate) fn wait(lock: &Path) -> Result<()> {
    let (dir, begun) = (dir_of(lock), Instant::now());
    let failed =
        |path: &Path, error| io_error("wait for writes of an earlier process", path, 0, error);
    for entry in fs::read_dir(dir).map_err(|error| io_error("list", dir, 0, error))? {
        let path = entry.map_err(|error| io_error("list", dir, 0, error))?.path();
        if path == lock {
            continue;
        }
        // For writing, though nothing is written: some network file systems lock no other.
        let opened = fs::OpenOptions::new().read(true).write(true).open(&path);
        // One that was removed meanwhile, is none of ours, or whose disk does not answer: who needs it meets that.
        let Ok(file) = opened else { continue };
        wait_for(&file, begun).map_err(|error| failed(&path, error.into()))?;
    }
    Ok(())
}

/// Waits until the file is not marked, and leaves no lock on it: who marks it next would find that.
fn wait_for(file: &fs::File, begun: Instant) -> std::result::Result<(), Errno> {
    loop {
        match rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {
                unmark(file);
                return Ok(());
            }
            Err(Errno::INTR) => {}
            Err(Errno::WOULDBLOCK) if begun.elapsed() < PATIENCE => std::thread::sleep(PAUSE),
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
    use crate::disk::real::file::{Access, RealFile};
    use crate::disk::real::lock_file::lock;
    use crate::disk::{OpenMode, SyncMethod};

    /// Another open file of this process stands for that of one that was killed: the kernel makes no difference.
    #[test]
    fn who_takes_the_lock_waits_for_writes_that_are_under_way() {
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
            std::thread::sleep(20 * PAUSE);
            has_landed.store(true, Ordering::SeqCst);
            drop(file);
            assert!(next.join().unwrap());
        });
    }

    #[test]
    fn who_reads_on_does_not_keep_the_next_one_waiting() {
        let dir = tempfile::tempdir().unwrap();
        let (path, lock_path) = (dir.path().join("segment"), dir.path().join("LOCK"));
        let held = lock(&lock_path).unwrap();
        let file = Arc::new(fs::File::create(&path).unwrap());
        mark(&file, &path);
        drop(held);
        lock(&lock_path).unwrap();
    }

    /// The child of a program that started another one while a log was opened kept the log's files from being marked.
    #[test]
    fn a_descriptor_that_a_child_has_keeps_no_file_from_being_marked() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("segment");
        let access = Access::of(SyncMethod::BufferedFdatasync, 1);
        let file = RealFile::open(&path, OpenMode::CreateLog, access).unwrap();
        let is_marked = || {
            let other = fs::File::open(&path).unwrap();
            rustix::fs::flock(&other, FlockOperation::NonBlockingLockExclusive).is_err()
        };
        let looked_at = fs::File::open(&path).unwrap();
        let childs = looked_at.try_clone().unwrap();
        wait_for(&looked_at, Instant::now()).unwrap();
        drop(looked_at);
        file.mark();
        drop(childs);
        assert!(is_marked());
        drop(file);

        // Where somebody looks at that very moment the next write tries again.
        let file = RealFile::open(&path, OpenMode::Log, access).unwrap();
        let looking = fs::File::open(&path).unwrap();
        rustix::fs::flock(&looking, FlockOperation::NonBlockingLockExclusive).unwrap();
        file.mark();
        drop(looking);
        assert!(!is_marked());
        file.mark();
        assert!(is_marked());
    }

    /// A ring that other logs share has the file registered, and keeps it open when nobody else does any more.
    #[test]
    fn who_has_closed_a_file_does_not_keep_the_next_one_waiting() {
        let dir = tempfile::tempdir().unwrap();
        let (path, lock_path) = (dir.path().join("segment"), dir.path().join("LOCK"));
        let access = Access::of(SyncMethod::BufferedFdatasync, 1);
        let file = RealFile::open(&path, OpenMode::CreateLog, access).unwrap();
        file.mark();
        // The same open file, as the ring has it.
        let registered = file.as_fd().try_clone_to_owned().unwrap();
        drop(file);
        lock(&lock_path).unwrap();
        drop(registered);
    }
}
