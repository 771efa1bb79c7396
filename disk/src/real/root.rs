//! Binds a real disk to the directory that it was opened in.
//!
//! A store keeps creating and removing files by name for as long as it runs. If its path came to
//! mean another directory, it would remove the tables of another store. That can happen in three
//! ways:
//!
//! | change | protection |
//! |---|---|
//! | the process changes its working directory | relative paths start at the original one |
//! | a symbolic link in the path gets a new target | links are resolved once |
//! | the directory is moved, and another takes its name | its identity is checked before each use |
//!
//! The identity is checked only while a lock that was taken through the disk is held, that is,
//! while a store is open. Other users, such as a backup target, may see their directory replaced.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use crate::platform::{self, Identity};
use crate::{Error, Result};

/// The directory of a disk.
#[derive(Debug)]
pub(super) struct Root {
    /// The path as the caller wrote it.
    given: PathBuf,
    /// The same directory as an absolute path without symbolic links.
    resolved: PathBuf,
    /// The working directory at the time of opening.
    working_dir: PathBuf,
    /// The identity that the directory must keep. Only the lock guards hold strong references, so
    /// the check ends when the last lock is released.
    bound: Mutex<Weak<Identity>>,
}

impl Root {
    pub(super) fn new(dir: &Path) -> Self {
        // Without a working directory, every relative path fails by itself.
        let working_dir = std::env::current_dir().unwrap_or_default();
        let resolved = platform::canonicalize(dir).unwrap_or_else(|_| working_dir.join(dir));
        Self { given: dir.to_path_buf(), resolved, working_dir, bound: Mutex::default() }
    }

    /// Returns the absolute path that `path` meant when the disk was opened.
    ///
    /// # Errors
    ///
    /// [`Error::Vanished`] if `path` is inside the directory and another has taken its place.
    pub(super) fn resolve(&self, path: &Path) -> Result<PathBuf> {
        let resolved = match path.strip_prefix(&self.given) {
            Ok(rest) if rest.as_os_str().is_empty() => self.resolved.clone(),
            Ok(rest) => self.resolved.join(rest),
            Err(_) => self.working_dir.join(path),
        };

        // If the directory is simply gone, the operation fails with its own error.
        if let Some(expected) = self.binding()
            && resolved.starts_with(&self.resolved)
            && self.identity().is_some_and(|found| found != *expected)
        {
            return Err(Error::Vanished { path: resolved });
        }
        Ok(resolved)
    }

    /// Makes [`resolve`](Root::resolve) check the directory until the result is dropped.
    pub(super) fn bind(&self) -> Option<Arc<Identity>> {
        let mut bound = self.bound.lock().unwrap_or_else(PoisonError::into_inner);
        let identity = bound.upgrade().or_else(|| self.identity().map(Arc::new))?;
        *bound = Arc::downgrade(&identity);
        Some(identity)
    }

    /// Returns whether [`resolve`](Root::resolve) checks the directory at present.
    pub(super) fn is_bound(&self) -> bool {
        self.binding().is_some()
    }

    fn binding(&self) -> Option<Arc<Identity>> {
        self.bound.lock().unwrap_or_else(PoisonError::into_inner).upgrade()
    }

    fn identity(&self) -> Option<Identity> {
        platform::identity_at(&self.resolved).ok()
    }
}

#[cfg(test)]
mod tests {
    use crate::Error;
    use crate::{Disk, RealDisk};

    #[test]
    #[cfg(unix)] // On Windows, creating a symbolic link needs a privilege.
    fn a_disk_keeps_its_directory_when_a_symbolic_link_changes() {
        use crate::{OpenMode, SyncMethod};

        let parent = tempfile::tempdir().unwrap();
        let [first, second, link] =
            ["first", "second", "link"].map(|name| parent.path().join(name));
        std::fs::create_dir(&first).unwrap();
        std::fs::create_dir(&second).unwrap();
        std::os::unix::fs::symlink(&first, &link).unwrap();
        let disk = RealDisk::open(&link, Some(SyncMethod::PortableFsync)).unwrap();

        std::fs::remove_file(&link).unwrap();
        std::os::unix::fs::symlink(&second, &link).unwrap();
        disk.open(&link.join("table"), OpenMode::Create).unwrap();

        assert!(first.join("table").exists());
        assert!(!second.join("table").exists());
    }

    #[test]
    #[cfg_attr(windows, ignore = "NTFS cannot rename a directory with an open file")]
    fn a_locked_disk_does_not_touch_a_directory_that_took_its_name() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("store");
        let disk = RealDisk::open(&dir, None).unwrap();
        let lock = disk.lock(&dir.join("LOCK")).unwrap();

        std::fs::rename(&dir, parent.path().join("moved")).unwrap();
        std::fs::create_dir(&dir).unwrap();
        std::fs::write(dir.join("table"), "of another store").unwrap();
        assert!(matches!(disk.remove(&dir.join("table")), Err(Error::Vanished { .. })));

        drop(lock);
        disk.remove(&dir.join("table")).unwrap();
    }
}
