//! Atomic replacement of a small file: after a crash it has either the old or the new contents.
//!
//! The new contents are written to a temporary file in the same directory. That file is synced
//! *before* the rename, because otherwise the new name could survive a power cut without the data.
//! The directory is synced *after* the rename, because otherwise a power cut could undo a
//! replacement that was reported as done.
//!
//! **A reader must [flush the name](crate::flush_name) and sync the directory before relying on the
//! file.** If a process was killed between the rename and the sync, the new name exists only in the
//! cache, and a power cut would bring the old contents back.
//!
//! An error may leave the temporary file behind, and the next replacement removes it. The caller
//! must not run two replacements of one file concurrently. It must also close the old file first,
//! because Windows may refuse to replace an open file.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use super::real::directory::parent_of;
use super::windows_names::{finish_removals, flush_any_name, remove_name};
use super::{Disk, OpenMode};
use crate::{Result, canary};

/// The suffix of the temporary file.
pub(super) const TEMPORARY_SUFFIX: &str = ".tmp";

/// Creates or replaces the file at `path`, atomically and durably.
///
/// # Errors
///
/// Returns any error of the disk. The file then has either its old or its new contents.
pub fn replace_file(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> Result<()> {
    let temporary = temporary_of(path);
    // A crash or an error may have left the temporary file, and `Create` fails if it exists.
    if_present(disk.remove(&temporary))?;
    let file = disk.open(&temporary, OpenMode::Create)?;
    file.write_at(bytes, 0)?;
    // Without this sync, a power cut could keep the rename and lose the contents.
    file.sync()?;
    if canary!("disk/no-directory-sync-after-rename") {
        return disk.rename(&temporary, path);
    }
    rename_durably(disk, &temporary, path)
}

/// Renames a file or directory within its directory, so that no power cut undoes it.
///
/// # Errors
///
/// Returns any error of the disk. The file or directory then has either of the two names.
///
/// # Panics
///
/// If the paths are in different directories.
pub fn rename_durably(disk: &dyn Disk, from: &Path, to: &Path) -> Result<()> {
    assert_eq!(parent_of(from), parent_of(to), "only one directory is synced");
    disk.rename(from, to)?;
    flush_any_name(disk, to)?;
    disk.sync_dir(parent_of(to))
}

/// Removes the file at `path`, if there is one, so that no power cut brings it back.
///
/// # Errors
///
/// Returns any error of the disk. The file may then still exist.
pub fn remove_durably(disk: &dyn Disk, path: &Path) -> Result<()> {
    // Sync even if the file is already missing. A killed process may have removed it without
    // syncing the directory, and a power cut would then bring it back.
    let dir = parent_of(path);
    if_present(remove_name(disk, path, dir))?;
    finish_removals(disk, dir)?;
    disk.sync_dir(dir)
}

fn if_present(removed: Result<()>) -> Result<()> {
    match removed {
        Err(error) if error.is_not_found() => Ok(()),
        other => other,
    }
}

fn temporary_of(path: &Path) -> PathBuf {
    let mut name: OsString = path.as_os_str().to_owned();
    name.push(TEMPORARY_SUFFIX);
    PathBuf::from(name)
}
