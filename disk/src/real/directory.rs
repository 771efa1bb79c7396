//! Creates, lists and syncs directories on the real disk.
//!
//! A new directory entry survives a power cut only after its parent has been synced. [`create_all`]
//! syncs each directory that it creates before creating the next, so after a crash only the deepest
//! existing directory can have an unsynced entry. That is why it also syncs the parent of the
//! deepest directory that it finds.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::immutable::descriptors::with_descriptor;
use crate::{Error, Result, io_error, platform};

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

/// Durably creates `dir` and its missing parents, accessible only to their owner.
pub(crate) fn create_all(dir: &Path) -> Result<()> {
    create_all_with(dir, sync_name)
}

fn create_all_with(dir: &Path, sync_name: impl Fn(&Path) -> Result<()>) -> Result<()> {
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

    match sync_name(&deepest) {
        // `deepest` may come from an earlier call that crashed before its sync. If its parent
        // cannot be read or synced, assume that another program created it.
        Err(Error::Io { source, .. }) if is_unsyncable(source.kind()) => {}
        other => other?,
    }

    for dir in missing.iter().rev() {
        match platform::create_private_dir(dir) {
            Ok(()) => {}
            // Another thread or process created it first.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(io_error("create directory", dir, 0, error)),
        }
        sync_name(dir)?;
    }
    if dir.is_dir() {
        return Ok(());
    }
    Err(io_error("create directory", dir, 0, io::ErrorKind::NotADirectory.into()))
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

        create_all_with(mount.path(), fail_for(mount.path().into(), read_only)).unwrap();
        create_all_with(mount.path(), fail_for(mount.path().into(), io::ErrorKind::Other))
            .unwrap_err();
        create_all_with(&new, fail_for(new.clone(), read_only)).unwrap_err();
    }

    /// Regression: the search for an existing parent never ended, and used up the memory.
    #[test]
    #[cfg(windows)]
    fn a_directory_on_a_missing_drive_is_not_created() {
        let mut drives = ('D'..='Y').rev().map(|letter| PathBuf::from(format!(r"{letter}:\")));
        let missing = drives.find(|drive| !drive.exists()).unwrap();
        create_all(&missing.join("store")).unwrap_err();
    }
}
