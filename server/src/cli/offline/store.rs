//! A store that is not running, for the verbs that verify and repair one: its disk and its locks.
//!
//! Nothing is created or written by opening it. Shared locks keep nodes out as long as it is held.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use rustix::fs::FlockOperation;
use strandline_engine::{log_dir, state_dir};
use strandline_wal::disk::Disk;

use super::inspect::reading_disk;
use crate::cli::error::{Error, Result};
use crate::cli::shell::quoted;

/// The file that a log is locked by.
const LOCK_FILE: &str = "LOCK";

/// Which store.
#[derive(Debug, Args)]
pub(crate) struct StoreArgs {
    /// Its directory.
    pub(crate) dir: PathBuf,
}

impl StoreArgs {
    /// The command line of a verb for the same store, to be pasted into a shell.
    pub(crate) fn command(&self, verb: &str) -> String {
        format!("strandline {verb} {}", quoted(&self.dir))
    }
}

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct StoreAtRest {
    /// Its directory.
    pub(crate) dir: PathBuf,
    /// The directory of its log.
    pub(crate) log: PathBuf,
    /// The disk.
    pub(crate) disk: Arc<dyn Disk>,
    /// Keeps nodes out of the log.
    lock: Option<fs::File>,
}

impl StoreAtRest {
    /// Finds the store and locks it.
    ///
    /// # Errors
    ///
    /// If there is none, or if a node has it open.
    pub(crate) fn open(args: &StoreArgs) -> Result<StoreAtRest> {
        let dir = args.dir.clone();
        let log = find_log(&dir)?;
        let disk = reading_disk(&dir)?;
        let lock = lock(&log)?;
        Ok(StoreAtRest { dir, log, disk, lock })
    }

    /// Lets go of the log, for whoever repairs it takes its lock alone.
    pub(crate) fn release_log(&mut self) {
        self.lock = None;
    }

    /// Locks the log again; whether no node has opened the store meanwhile.
    ///
    /// # Errors
    ///
    /// If the lock file cannot be opened.
    pub(crate) fn lock_again(&mut self) -> Result<bool> {
        match lock(&self.log) {
            Ok(lock) => {
                self.lock = lock;
                Ok(true)
            }
            Err(Error::Log(strandline_wal::Error::Locked { .. })) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

/// The log of the store in `dir`.
fn find_log(dir: &Path) -> Result<PathBuf> {
    let log = log_dir(dir);
    if log.is_dir() || state_dir(dir).is_dir() {
        return Ok(log);
    }
    // A directory that is not there, or that this user may not look into, says nothing of a store.
    let found = fs::read_dir(dir).and_then(|_| log.try_exists());
    let path = dir.to_path_buf();
    found.map_err(|source| Error::Path { operation: "look for a store in", path, source })?;
    let reason = format!(
        "{} holds no store: name the directory that was given to `strandline serve --dir`",
        dir.display()
    );
    Err(Error::Refused { reason })
}

/// Keeps nodes out as long as the result lives. A copy of a directory may have no lock file; then
/// nobody has it open, and nothing is created.
fn lock(log: &Path) -> Result<Option<fs::File>> {
    let path = log.join(LOCK_FILE);
    let refused = |operation| {
        let path = path.clone();
        move |source| Error::Path { operation, path, source }
    };
    let file = match fs::File::open(&path) {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(refused("open")(error)),
    };
    match rustix::fs::flock(&file, FlockOperation::NonBlockingLockShared) {
        Ok(()) => Ok(Some(file)),
        Err(rustix::io::Errno::WOULDBLOCK) => {
            Err(Error::Log(strandline_wal::Error::Locked { path }))
        }
        Err(error) => Err(refused("lock")(error.into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_can_be_pasted() {
        let command = |dir: &str| StoreArgs { dir: dir.into() }.command("repair");
        assert_eq!(command("/srv/tide"), "strandline repair /srv/tide");
        assert_eq!(command("it's mine"), r"strandline repair 'it'\''s mine'");
    }
}
