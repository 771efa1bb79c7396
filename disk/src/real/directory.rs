//! Creates, lists and syncs directories on the real disk.
//!
//! A new directory entry survives a power cut only after its parent has been synced.
//! [`Directories::create_all`] syncs each directory that it creates before creating the next, so
//! after a crash only the deepest existing directory can have an unsynced entry. That is why it
//! also syncs the parent of the deepest directory that it finds, unless it has already done so.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use super::immutable::descriptors::with_descriptor;
use crate::sync::lock;
use crate::{Error, Result, io_error, platform};

/// The most directories that a disk remembers. Forgetting one only costs a sync.
const REMEMBERED_MAX: usize = 1024;

/// Returns the directory that contains `path`.
pub(crate) fn parent_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        // A bare name is in the working directory, and the root is its own parent.
        Some(_) => Path::new("."),
        None => path,
    }
}

/// Makes earlier changes to the entries of `dir` durable.
pub(crate) fn sync(dir: &Path) -> Result<()> {
    let open =
        || platform::open_directory(dir).map_err(|error| io_error("open directory", dir, 0, error));
    let file = with_descriptor(open)?;
    platform::fsync(&file).map_err(|error| io_error("sync directory", dir, 0, error))
}

/// Makes the name of the directory `dir` durable.
fn sync_name(dir: &Path) -> Result<()> {
    // Sources disagree on whether Windows needs a flush of the parent or of the entry itself.
    if cfg!(windows) {
        sync(dir)?;
    }
    sync(parent_of(dir))
}

/// Whether this process cannot have created an entry in a directory whose sync fails in this way. An
/// example is the read-only root of a container, in which the store is a writable mount.
fn is_unsyncable(kind: io::ErrorKind) -> bool {
    use io::ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem};
    matches!(kind, PermissionDenied | InvalidInput | ReadOnlyFilesystem)
}

/// Creates the directories of one disk, which are accessible only to their owner.
#[derive(Debug, Default)]
pub(crate) struct Directories {
    /// Those whose names this disk has synced.
    durable: Mutex<BTreeSet<PathBuf>>,
}

impl Directories {
    /// Creates `dir` in an existing directory, without a sync.
    pub(crate) fn create(&self, dir: &Path) -> Result<()> {
        self.forget(dir);
        match platform::create_private_dir(dir) {
            // Another thread or process created it first.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            created => created.map_err(|error| io_error("create directory", dir, 0, error)),
        }
    }

    /// Must be called before another directory may get the name `dir`.
    pub(crate) fn forget(&self, dir: &Path) {
        lock(&self.durable).remove(dir);
    }

    /// Durably creates `dir` and its missing parents.
    pub(crate) fn create_all(&self, dir: &Path) -> Result<()> {
        self.create_all_with(dir, sync_name)
    }

    fn create_all_with(&self, dir: &Path, sync_name: impl Fn(&Path) -> Result<()>) -> Result<()> {
        let mut missing: Vec<PathBuf> = Vec::new();
        let mut deepest = dir.to_path_buf();
        while !exists(&deepest)? {
            let parent = parent_of(&deepest).to_path_buf();
            // On Windows even the root can be missing: a drive or a network share.
            if parent == deepest {
                return Err(io_error("create directory", dir, 0, io::ErrorKind::NotFound.into()));
            }
            missing.push(std::mem::replace(&mut deepest, parent));
        }

        // `deepest` may come from an earlier call that crashed before its sync. A name that this
        // disk has synced stays durable, so a second sync would add nothing.
        let is_durable = lock(&self.durable).contains(&deepest);
        if !is_durable {
            match sync_name(&deepest) {
                // If its parent cannot be read or synced, assume that another program created it.
                Err(Error::Io { source, .. }) if is_unsyncable(source.kind()) => {}
                other => other.map(|()| self.remember(&deepest))?,
            }
        }

        for dir in missing.iter().rev() {
            self.create(dir)?;
            sync_name(dir)?;
            self.remember(dir);
        }
        if dir.is_dir() {
            return Ok(());
        }
        Err(io_error("create directory", dir, 0, io::ErrorKind::NotADirectory.into()))
    }

    fn remember(&self, dir: &Path) {
        let Ok(dir) = std::path::absolute(dir) else { return };
        let mut durable = lock(&self.durable);
        if durable.len() == REMEMBERED_MAX {
            durable.clear();
        }
        durable.insert(dir);
    }
}

/// Returns whether a file or directory exists at `path`.
pub(crate) fn exists(path: &Path) -> Result<bool> {
    path.try_exists().map_err(|error| io_error("stat", path, 0, error))
}

/// Returns the names in `dir`, sorted. A name that is not UTF-8 is an [`Error::Foreign`].
pub(crate) fn list(dir: &Path) -> Result<Vec<String>> {
    let failed = |error| io_error("list", dir, 0, error);
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        names.push(entry.file_name().into_string().map_err(|name: OsString| Error::Foreign {
            path: entry.path(),
            expected: "a name in UTF-8".into(),
            found: format!("{name:?}"),
        })?);
    }
    names.sort_unstable();
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_path_has_a_directory_to_sync() {
        assert_eq!(parent_of(Path::new("a/b")), Path::new("a"));
        assert_eq!(parent_of(Path::new("a")), Path::new("."));
        assert_eq!(parent_of(Path::new("/a")), Path::new("/"));
        assert_eq!(parent_of(Path::new("/")), Path::new("/"));
    }

    #[test]
    fn a_writable_mount_in_a_read_only_parent_can_be_used() {
        let mount = tempfile::tempdir().unwrap();
        let fail_for = |name: PathBuf, kind: io::ErrorKind| {
            move |dir: &Path| {
                if dir == name {
                    Err(io_error("sync directory", dir, 0, kind.into()))
                } else {
                    Ok(())
                }
            }
        };
        let read_only = io::ErrorKind::ReadOnlyFilesystem;
        let new = mount.path().join("new");

        let create = |dir: &Path, kind| {
            Directories::default().create_all_with(dir, fail_for(dir.into(), kind))
        };
        create(mount.path(), read_only).unwrap();
        create(mount.path(), io::ErrorKind::Other).unwrap_err();
        create(&new, read_only).unwrap_err();
    }

    #[test]
    fn each_name_is_synced_once_unless_the_sync_fails_or_the_directory_is_new() {
        let temp = tempfile::tempdir().unwrap();
        let top = std::path::absolute(temp.path()).unwrap();
        let dir = top.join("groups");
        let synced_by = |directories: &Directories, fails: bool| {
            let synced = Mutex::new(Vec::new());
            let outcome = directories.create_all_with(&dir, |dir| {
                lock(&synced).push(dir.to_path_buf());
                if fails {
                    Err(io_error("sync", dir, 0, io::ErrorKind::Other.into()))
                } else {
                    Ok(())
                }
            });
            assert_eq!(outcome.is_err(), fails);
            synced.into_inner().unwrap()
        };

        let directories = Directories::default();
        assert_eq!(synced_by(&directories, false), [&*top, &*dir]);
        assert!(synced_by(&directories, false).is_empty());
        assert_eq!(synced_by(&Directories::default(), false), [&*dir], "another process");

        fs::remove_dir(&dir).unwrap();
        assert_eq!(synced_by(&directories, true), [&*dir]);
        assert_eq!(synced_by(&directories, false), [&*dir]);
    }

    /// Regression: the search for an existing parent never ended, and used up the memory.
    #[test]
    #[cfg(windows)]
    fn a_directory_on_a_missing_drive_is_not_created() {
        let mut drives = ('D'..='Y').rev().map(|letter| PathBuf::from(format!(r"{letter}:\")));
        let missing = drives.find(|drive| !drive.exists()).unwrap();
        Directories::default().create_all(&missing.join("store")).unwrap_err();
    }
}
