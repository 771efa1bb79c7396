//! Removing a log that is not open, from both of its directories.

use std::path::Path;
use std::sync::Arc;

use crate::disk::{Disk, Lock};
use crate::mark::{MARK_FILE, log_in};
use crate::spare::{LOST_AND_FOUND, SpareDirectory, pair};
use crate::wal::LOCK_FILE;
use crate::{Error, Result};

/// Removes a log that is not open: all that is in `dir`, and of its spare directory what is the log's. A crash on the way
/// leaves a part of it, and the next call removes that. Nobody opens a log in `dir` while the lock that this returns is held.
///
/// # Errors
///
/// [`Error::Locked`] if the log is open, [`Error::SpareAbsent`] or [`Error::Foreign`] if the spare directory is not this
/// log's, [`Error::Corruption`] if a corrupt mark hides whose it is, and then nothing is removed; or what the disk refuses.
pub fn remove(
    disk: Arc<dyn Disk>,
    dir: &Path,
    spare: Option<&SpareDirectory>,
) -> Result<Box<dyn Lock>> {
    disk.create_dir_all(dir)?;
    let lock = disk.lock(&dir.join(LOCK_FILE))?;
    if let Some(spare) = spare {
        let _lock = spare.lock()?;
        match pair(disk.clone(), dir, spare, false) {
            Ok(_) => {}
            // Nothing stands there any more, after a crash on the way.
            Err(Error::SpareAbsent { .. }) if !log_in(&*spare.disk, &spare.dir)?.0 => {}
            // Disks may have been swapped since: another log's newest writes may stand there.
            Err(error) => return Err(error),
        }
        spare.remove_segments(&*spare.disk)?;
        // The mark goes last: it says whose the segments are.
        remove_files(&*spare.disk, &spare.dir, |name| name == MARK_FILE)?;
    }
    remove_files(&*disk, dir, |name| name != LOCK_FILE && name != LOST_AND_FOUND)?;
    Ok(lock)
}

/// Removes the files in `dir` that `goes` names, durably.
pub(crate) fn remove_files(disk: &dyn Disk, dir: &Path, goes: impl Fn(&str) -> bool) -> Result<()> {
    for name in disk.list(dir)? {
        if goes(&name) {
            disk.remove(&dir.join(&name))?;
        }
    }
    disk.sync_dir(dir)
}
