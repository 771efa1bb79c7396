//! Makes changes to a directory durable under [the rules of Windows](Disk::has_windows_rules).
//!
//! Sources disagree on what Windows promises when a directory is flushed. We therefore assume that
//! [`Disk::sync_dir`] may do nothing there, and that a name becomes durable only when its file is
//! flushed under that name. Code that does both is right under either reading:
//!
//! | To make this durable | call this, and then `sync_dir` |
//! |---|---|
//! | a new file that has been synced under its name | nothing more |
//! | a rename, a hard link or an empty file | [`flush_name`] |
//! | the renames and links that a killed process may have made | [`flush_names`] |
//! | a removal | [`remove_name`] instead of [`Disk::remove`] |
//! | the removals that a killed process may have made | [`finish_removals`] |
//!
//! On any other disk, `remove_name` is `Disk::remove`, and the other functions do nothing.
//!
//! # Removals
//!
//! A removed file cannot be flushed. But a rename is atomic, so the old name is durably gone once
//! the new one is durable. A file is therefore removed by way of two *tombstone* names:
//!
//! ```text
//! NAME ─ rename ─▶ strandline-removing-0-NAME
//!      ─ flush, rename ─▶ strandline-removed-0-NAME ─ remove
//! ```
//!
//! The first shows a later process that the flush may be missing. The second is never opened, which
//! would fail if the file has been removed while it is open. Such a file keeps its name until it is
//! closed, so the rename also frees `NAME` at once. A power cut may bring a tombstone back, which
//! only takes space until the next `finish_removals`.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::real::directory::parent_of;
use crate::{Disk, OpenMode, Result, canary, io_error};

/// The prefix of a tombstone that may not have been flushed.
const REMOVING: &str = "strandline-removing-";
/// The prefix of a tombstone whose former name is durably gone.
const REMOVED: &str = "strandline-removed-";
/// The most tombstones that one name may have at a time.
const TOMBSTONES_MAX: usize = 1000;

/// With the rules of Windows, makes the name of the file at `path` durable, and the names of the
/// directories above it. Nobody else may be writing the file, because this could consume the error
/// of a failed write.
///
/// # Errors
///
/// Returns any error of the disk.
pub fn flush_name(disk: &dyn Disk, path: &Path) -> Result<()> {
    if !disk.has_windows_rules() || canary!("disk/name-not-flushed") {
        return Ok(());
    }
    flush(disk, path)
}

/// Calls [`flush_name`] for each file in `dir` whose name `is_wanted`.
///
/// # Errors
///
/// Returns any error of the disk.
pub fn flush_names(
    disk: &dyn Disk,
    dir: &Path,
    mut is_wanted: impl FnMut(&str) -> bool,
) -> Result<()> {
    if !disk.has_windows_rules() {
        return Ok(());
    }
    for name in disk.list(dir)?.iter().filter(|name| !is_tombstone(name) && is_wanted(name)) {
        match flush_name(disk, &dir.join(name)) {
            // Another process has removed it since the listing.
            Err(error) if error.is_not_found() => {}
            flushed => flushed?,
        }
    }
    Ok(())
}

/// Like [`flush_name`], but `path` may also be a directory. One of its files is then flushed.
/// Returns false if it has none, so that nothing in it can be lost.
pub(crate) fn flush_any_name(disk: &dyn Disk, path: &Path) -> Result<bool> {
    if !disk.has_windows_rules() {
        return Ok(true);
    }
    // Systems differ in the error for listing a file. A directory then fails to open instead.
    let Ok(names) = disk.list(path) else { return flush_name(disk, path).map(|()| true) };
    for name in names.iter().filter(|name| !is_tombstone(name)) {
        if flush_any_name(disk, &path.join(name))? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Removes the file at `path`. Its name is free at once, even if the file is open, and the next
/// sync of its directory makes that durable.
///
/// With the rules of Windows, a [tombstone](is_tombstone) may stay in the directory `tombstones`.
/// That must be on the same file system, and its owner must call [`finish_removals`] on it.
///
/// # Errors
///
/// Returns any error of the disk. The file may then still exist.
pub fn remove_name(disk: &dyn Disk, path: &Path, tombstones: &Path) -> Result<()> {
    if !disk.has_windows_rules() || canary!("disk/removal-not-flushed") {
        return disk.remove(path);
    }

    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if is_tombstone(&name) {
        return finish_removal(disk, path);
    }
    let tombstone = unused_name(disk, tombstones, REMOVING, &name)?;
    disk.rename(path, &tombstone)?;
    finish_removal(disk, &tombstone)
}

/// With the rules of Windows, completes the calls of [`remove_name`] that have left a tombstone in
/// `dir`, because of an error, a kill or a power cut.
///
/// # Errors
///
/// Returns any error of the disk that keeps a removal from becoming durable.
pub fn finish_removals(disk: &dyn Disk, dir: &Path) -> Result<()> {
    if !disk.has_windows_rules() {
        return Ok(());
    }
    for name in disk.list(dir)?.iter().filter(|name| is_tombstone(name)) {
        finish_removal(disk, &dir.join(name))?;
    }
    Ok(())
}

/// Returns whether this is the name of a file that [`remove_name`] has removed. Its contents mean
/// nothing, and it may be impossible to open.
pub fn is_tombstone(name: &str) -> bool {
    former_name(name, REMOVING).or(former_name(name, REMOVED)).is_some()
}

/// Returns `NAME` from a tombstone `{prefix}{number}-NAME`.
fn former_name<'a>(tombstone: &'a str, prefix: &str) -> Option<&'a str> {
    let (number, name) = tombstone.strip_prefix(prefix)?.split_once('-')?;
    number.parse().is_ok_and(|number: usize| number < TOMBSTONES_MAX).then_some(name)
}

/// Flushes a tombstone if necessary, and tries to remove it.
fn finish_removal(disk: &dyn Disk, tombstone: &Path) -> Result<()> {
    let name = tombstone.file_name().unwrap_or_default().to_string_lossy();
    let Some(former) = former_name(&name, REMOVING) else {
        let _ = disk.remove(tombstone);
        return Ok(());
    };
    match flush(disk, tombstone) {
        // Another process has flushed and removed it.
        Err(error) if error.is_not_found() => return Ok(()),
        flushed => flushed?,
    }

    // The removal is durable by now. If the rest fails, `finish_removals` tries again.
    let _ = unused_name(disk, parent_of(tombstone), REMOVED, former).and_then(|removed| {
        disk.rename(tombstone, &removed)?;
        disk.remove(&removed)
    });
    Ok(())
}

/// Chooses a tombstone for `name`. An earlier file of that name may still have one.
fn unused_name(disk: &dyn Disk, dir: &Path, prefix: &str, name: &str) -> Result<PathBuf> {
    for number in 0..TOMBSTONES_MAX {
        let path = dir.join(format!("{prefix}{number}-{name}"));
        match disk.exists(&path) {
            Ok(false) => return Ok(path),
            Ok(true) => {}
            // Windows may refuse to examine a file that was removed while it is open.
            Err(_) if prefix == REMOVED => {}
            Err(error) => return Err(error),
        }
    }
    Err(io_error("remove", &dir.join(name), 0, ErrorKind::ResourceBusy.into()))
}

fn flush(disk: &dyn Disk, path: &Path) -> Result<()> {
    // Windows refuses to flush a file that is open only for reading.
    disk.open(path, OpenMode::Write)?.sync()
}
