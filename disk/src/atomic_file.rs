//! Atomic replacement of a small file: after a crash it has either the old or the new contents.
//!
//! The new contents are written to a temporary file in the same directory. That file is synced
//! *before* the rename, because otherwise the new name could survive a power cut without the data.
//! The directory is synced *after* the rename, because otherwise a power cut could undo a
//! replacement that was reported as done.
//!
//! **A reader must sync the directory before relying on the file.** If a process was killed between
//! the rename and the sync, the new name exists only in the cache, and a power cut would bring the
//! old contents back.
//!
//! An error may leave the temporary file behind, and the next replacement removes it. The caller
//! must not run two replacements of one file concurrently.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use super::real::directory::parent_of;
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
    match disk.remove(&temporary) {
        Err(error) if error.is_not_found() => {}
        other => other?,
    }
    let file = disk.open(&temporary, OpenMode::Create)?;
    file.write_at(bytes, 0)?;
    file.sync()?;
    disk.rename(&temporary, path)?;
    if !canary::is_on(canary::NO_DIRECTORY_SYNC_AFTER_RENAME) {
        disk.sync_dir(parent_of(path))?;
    }
    Ok(())
}

fn temporary_of(path: &Path) -> PathBuf {
    let mut name: OsString = path.as_os_str().to_owned();
    name.push(TEMPORARY_SUFFIX);
    PathBuf::from(name)
}
