//! The lock file that keeps two processes from using one directory.
//!
//! The lock is an exclusive, non-blocking `flock`, or `LockFileEx` on Windows. The file is never
//! removed, because two processes could then lock different files with the same name. The kernel
//! releases the lock when the process exits for any reason, so there are no stale locks. The file
//! contains the process ID for the benefit of operators. Nothing reads it, so failing to write it
//! on a full disk is not an error.
//!
//! An operator may still remove a file named `LOCK`, taking it for stale, so its directory is
//! locked as well where the file system allows that. On Windows, the file cannot be removed.
//!
//! Writes submitted through io_uring can outlive their process, so taking the lock also waits until
//! those of a killed process have ended. See [`orphaned_writes`].
//!
//! On a network file system whose `flock` is local, the lock does not exclude other machines.

use std::fs;
use std::path::{Path, PathBuf};

use super::immutable::descriptors::is_exhaustion;
#[cfg(unix)]
use super::orphaned_writes;
use crate::platform::fork::NotInherited;
use crate::{Error, Result, io_error, platform};

/// The guard of a lock file.
#[derive(Debug)]
pub(crate) struct LockFile {
    file: NotInherited<fs::File>,
    directory: Option<NotInherited<fs::File>>,
    #[cfg_attr(windows, expect(dead_code, reason = "no write outlives its process there"))]
    path: PathBuf,
    /// The ID of the process that took the lock.
    holder: u32,
}

impl Drop for LockFile {
    fn drop(&mut self) {
        // Remove the shared `flock`s that mark this directory's files as having writes in flight. A
        // reader may keep such a file open, and the next holder of the lock would wait for it.
        #[cfg(unix)]
        orphaned_writes::release(&self.path);
        // Closing the descriptor is not enough, because a child process shares it between `fork`
        // and `exec`. A forked child that drops this guard must not release its parent's lock.
        if std::process::id() == self.holder {
            for locked in self.directory.iter().chain([&self.file]) {
                platform::unlock(locked);
            }
        }
    }
}

/// Takes the lock.
///
/// # Errors
///
/// Returns [`Error::Locked`] if the lock is held. Returns [`Error::Io`] if the file cannot be
/// opened or locked, or if a write of an earlier process does not complete.
pub(crate) fn lock(path: &Path) -> Result<LockFile> {
    let file = NotInherited::open(|| platform::open_lock_file(path));
    let file = file.map_err(|error| io_error("open", path, 0, error))?;
    if !platform::try_lock(&file).map_err(|error| io_error("lock", path, 0, error))? {
        return Err(Error::Locked { path: path.to_path_buf() });
    }
    let directory = lock_directory(path)?;

    // The process ID is only informational, so errors are ignored.
    let holder = std::process::id();
    let text = format!("{holder}\n");
    let allowed = platform::SizeLimit::default().check(text.len() as u64);
    let _ =
        file.set_len(0).and(allowed).and_then(|()| platform::write_at(&file, text.as_bytes(), 0));
    // Wait only once the lock is held, so that no live process can be starting more writes.
    #[cfg(unix)]
    orphaned_writes::wait(path)?;
    Ok(LockFile { file, directory, path: path.to_path_buf(), holder })
}

/// If the lock file is named `LOCK`, also locks its directory. Lock files with other names do not,
/// because they may be in the same directory as a `LOCK`. Returns `None` if no directory was
/// locked.
fn lock_directory(path: &Path) -> Result<Option<NotInherited<fs::File>>> {
    let Some(parent) = path.parent().filter(|_| path.ends_with("LOCK")) else { return Ok(None) };
    let open = || platform::open_above_streams(|| fs::File::open(parent));
    let directory = match NotInherited::open(open) {
        Ok(directory) => directory,
        Err(error) if is_exhaustion(&error) => return Err(io_error("open", parent, 0, error)),
        Err(_) => return Ok(None),
    };

    match platform::try_lock(&directory) {
        Ok(false) => Err(Error::Locked { path: path.to_path_buf() }),
        // NFS can lock only files that are open for writing.
        locked => Ok(locked.ok().map(|_| directory)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: a closed store could not be reopened while its process was spawning a
    /// child.
    #[test]
    fn a_descriptor_inherited_by_a_child_does_not_keep_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("LOCK");
        let held = lock(&path).unwrap();
        let childs = held.file.try_clone().unwrap();
        assert!(matches!(lock(&path), Err(Error::Locked { .. })));
        drop(held);
        lock(&path).unwrap();
        drop(childs);
    }

    #[test]
    fn removing_the_file_does_not_release_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("LOCK");
        let held = lock(&path).unwrap();

        assert_eq!(fs::remove_file(&path).is_ok(), cfg!(unix));
        assert!(matches!(lock(&path), Err(Error::Locked { .. })));

        drop(held);
        lock(&path).unwrap();
    }

    /// Simulates a forked child that drops the guard.
    #[test]
    #[cfg_attr(windows, ignore = "Windows has no fork")]
    fn a_forked_child_does_not_release_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("LOCK");
        let mut copied = lock(&path).unwrap();
        let parents = copied.file.try_clone().unwrap();
        copied.holder += 1;
        drop(copied);
        assert!(matches!(lock(&path), Err(Error::Locked { .. })));
        drop(parents);
        lock(&path).unwrap();
    }
}
