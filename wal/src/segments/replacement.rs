//! Replaces a segment file that is open, for an online repair.
//!
//! The new file is normally renamed over the old one. But Windows may refuse to replace an open
//! file, and the readers of a log keep its segments open. The old file is then moved away first:
//!
//! 1. Rename `N.segment` to `N.replaced`.
//! 2. Rename `N.replacement` to `N.segment`, and make that name durable.
//! 3. Remove `N.replaced`.
//!
//! A crash between the first two steps leaves no `N.segment`, so recovery moves the old file back.

use std::path::Path;

use strandline_disk::{Disk, canary, flush_name, remove_name};

use crate::Result;
use crate::format::segment::{REPLACED, replaced};

/// Renames `new` to the name of the open segment `old`. The caller makes that name durable, and
/// then calls [`remove_replaced`].
///
/// After an error the old file has its name, or else gets it back from the next recovery.
pub(crate) fn rename_over_open(disk: &dyn Disk, new: &Path, old: &Path) -> Result<()> {
    match disk.rename(new, old) {
        Err(error) if error.is_in_use() && disk.has_windows_rules() && disk.exists(old)? => {}
        renamed => return renamed,
    }

    let aside = old.with_extension(REPLACED);
    disk.rename(old, &aside)?;
    disk.rename(new, old).inspect_err(|_| drop(disk.rename(&aside, old)))
}

/// Removes the file that [`rename_over_open`] may have moved away from `path` in `dir`.
pub(crate) fn remove_replaced(disk: &dyn Disk, dir: &Path, path: &Path) {
    if disk.has_windows_rules() {
        // If this fails, recovery removes the file.
        let _ = remove_name(disk, &path.with_extension(REPLACED), dir);
    }
}

/// Undoes or completes the replacements of segments that a crash has interrupted in `dir`, as
/// opening the log does. Until then, [`verify`](crate::verify) may find a segment missing.
///
/// # Errors
///
/// Returns any error of the disk.
pub fn settle(disk: &dyn Disk, dir: &Path) -> Result<()> {
    settle_replacements(disk, dir, &disk.list(dir)?)
}

/// Undoes or completes the replacements that a crash has interrupted. `names` is the listing of
/// `dir`. This runs on every system, because the directory may have been copied from Windows.
pub(crate) fn settle_replacements(disk: &dyn Disk, dir: &Path, names: &[String]) -> Result<()> {
    for (name, id) in names.iter().filter_map(|name| Some((name, replaced(name)?))) {
        let path = dir.join(id.file_name());
        if names.contains(&id.file_name()) {
            // A power cut must not keep the removal of the old file and undo the rename of the new.
            flush_name(disk, &path)?;
            remove_name(disk, &dir.join(name), dir)?;
        } else if !canary!("wal/replaced-segment-not-restored") {
            disk.rename(&dir.join(name), &path)?;
        }
    }
    Ok(())
}
