//! Removes a log that is not open. The server does this when a full synchronization with a primary
//! replaces its data.

use std::path::Path;

use strandline_disk::{Disk, Lock, remove_name};

use crate::Result;
use crate::segments::LOCK_FILE;

/// Removes every file of the log in `dir`. A crash may leave some files behind, which the next call
/// removes. No log can be opened in `dir` while the returned lock is held.
///
/// # Errors
///
/// [`Error::Locked`](crate::Error::Locked) if the log is open, or an I/O error.
pub fn remove(disk: &dyn Disk, dir: &Path) -> Result<Box<dyn Lock>> {
    disk.create_dir_all(dir)?;
    let lock = disk.lock(&dir.join(LOCK_FILE))?;
    for name in disk.list(dir)? {
        if name != LOCK_FILE {
            remove_name(disk, &dir.join(&name), dir)?;
        }
    }
    disk.sync_dir(dir)?;
    Ok(lock)
}
