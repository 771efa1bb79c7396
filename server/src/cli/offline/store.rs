//! Finds and locks a stopped store for `verify` and `repair`.
//!
//! Opening creates and writes nothing. A shared lock keeps servers out until the store is dropped.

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

/// The name of the log's lock file.
const LOCK_FILE: &str = "LOCK";

/// The argument that selects a store.
#[derive(Debug, Args)]
pub(crate) struct StoreArgs {
    /// The data directory.
    pub(crate) dir: PathBuf,
}

impl StoreArgs {
    /// Returns a shell command that runs `subcommand` on the same store.
    pub(crate) fn command(&self, subcommand: &str) -> String {
        format!("strandline {subcommand} {}", quoted(&self.dir))
    }
}

/// A store that no server has open.
#[derive(Debug)]
pub(crate) struct OfflineStore {
    /// The data directory.
    pub(crate) dir: PathBuf,
    /// The directory of the log.
    pub(crate) log: PathBuf,
    pub(crate) disk: Arc<dyn Disk>,
    lock: Option<fs::File>,
}

impl OfflineStore {
    /// Finds and locks the store. Fails if there is none or a server has it open.
    pub(crate) fn open(args: &StoreArgs) -> Result<OfflineStore> {
        let dir = args.dir.clone();
        let log = find_log(&dir)?;
        Ok(OfflineStore { disk: reading_disk(&dir)?, lock: lock(&log)?, dir, log })
    }

    /// Releases the shared lock, because repairing the log takes an exclusive one.
    pub(crate) fn release_log(&mut self) {
        self.lock = None;
    }

    /// Locks the log again. Returns false if a server has opened the store in the meantime.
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

/// Returns the log directory of the store in `dir`.
fn find_log(dir: &Path) -> Result<PathBuf> {
    let log = log_dir(dir);
    if log.is_dir() || state_dir(dir).is_dir() {
        return Ok(log);
    }
    // Report a missing or unreadable directory as such, not as one without a store.
    let found = fs::read_dir(dir).and_then(|_| log.try_exists());
    let path = dir.to_path_buf();
    found.map_err(|source| Error::Path { operation: "look for a store in", path, source })?;
    let reason = format!(
        "{} holds no store: name the directory that was given to `strandline serve --dir`",
        dir.display()
    );
    Err(Error::Refused { reason })
}

/// Takes a shared lock on the log. A copied directory may lack the lock file. No server has it open
/// in that case, so the file is not created.
fn lock(log: &Path) -> Result<Option<fs::File>> {
    let path = log.join(LOCK_FILE);
    let failed = |operation| {
        let path = path.clone();
        move |source| Error::Path { operation, path, source }
    };
    let file = match fs::File::open(&path) {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed("open")(error)),
    };
    match rustix::fs::flock(&file, FlockOperation::NonBlockingLockShared) {
        Ok(()) => Ok(Some(file)),
        Err(rustix::io::Errno::WOULDBLOCK) => {
            Err(Error::Log(strandline_wal::Error::Locked { path }))
        }
        Err(error) => Err(failed("lock")(error.into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_quoted_for_the_shell() {
        let command = |dir: &str| StoreArgs { dir: dir.into() }.command("repair");
        assert_eq!(command("/srv/tide"), "strandline repair /srv/tide");
        assert_eq!(command("it's mine"), r"strandline repair 'it'\''s mine'");
    }
}
