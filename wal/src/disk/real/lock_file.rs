//! The lock that keeps two processes out of one directory.
//!
//! The lock is `flock`, exclusive and not waiting, on a file that stays when the lock is released:
//! to remove it would let two processes lock two files of the same name. The kernel releases it
//! when the process ends, however it ends, so no stale lock needs to be judged. Our process id is
//! written into it for whoever looks; nothing reads it back, and a disk too full to take it does
//! not keep the directory from being opened.
//!
//! io_uring goes on with writes when their process has ended, and the lock is free: so whoever takes it also waits for
//! those (module `landing`).
//!
//! What is left out: network file systems on which `flock` does not reach other machines.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rustix::fs::FlockOperation;

use super::orphaned_writes;
use crate::disk::{Lock, io_error};
use crate::{Error, Result};

/// The held lock.
#[derive(Debug)]
struct LockFile {
    file: fs::File,
    path: PathBuf,
    /// The process that took it.
    holder: u32,
}

impl Lock for LockFile {}

impl Drop for LockFile {
    fn drop(&mut self) {
        orphaned_writes::release(&self.path);
        // To close the descriptor is not enough: a program that this process starts elsewhere has it too, for a moment.
        // A copy of the process, which drops all that it has, must not take the lock from it.
        if std::process::id() == self.holder {
            let _ = rustix::fs::flock(&self.file, FlockOperation::Unlock);
        }
    }
}

/// Takes the lock.
///
/// # Errors
///
/// [`Error::Locked`] while someone holds it, [`Error::Io`] if the file cannot be opened or locked, or a write of an earlier
/// process does not end.
pub(crate) fn lock(path: &Path) -> Result<Box<dyn Lock>> {
    Ok(Box::new(take(path)?))
}

fn take(path: &Path) -> Result<LockFile> {
    let mut options = fs::OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false);
    let file = options.open(path).map_err(|error| io_error("open", path, 0, error))?;
    loop {
        match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => break,
            Err(rustix::io::Errno::INTR) => {}
            Err(rustix::io::Errno::WOULDBLOCK) => {
                return Err(Error::Locked { path: path.to_path_buf() });
            }
            Err(error) => return Err(io_error("lock", path, 0, error.into())),
        }
    }
    // For humans only: see the head of the file for why failures do not matter.
    let holder = std::process::id();
    let text = format!("{holder}\n");
    let _ = file.set_len(0).and_then(|()| file.write_all_at(text.as_bytes(), 0));
    orphaned_writes::wait(path)?;
    Ok(LockFile { file, path: path.to_path_buf(), holder })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A store that was closed could not be opened again while its program started another one.
    #[test]
    fn a_descriptor_that_a_child_has_keeps_no_lock() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("LOCK");
        let held = take(&path).unwrap();
        let childs = held.file.try_clone().unwrap();
        assert!(matches!(take(&path), Err(Error::Locked { .. })));
        drop(held);
        take(&path).unwrap();
        drop(childs);
    }

    /// Forked, with all that its parent has, and ended.
    #[test]
    fn a_copy_of_the_process_does_not_release_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("LOCK");
        let mut copied = take(&path).unwrap();
        let parents = copied.file.try_clone().unwrap();
        copied.holder += 1;
        drop(copied);
        assert!(matches!(take(&path), Err(Error::Locked { .. })));
        drop(parents);
        take(&path).unwrap();
    }
}
