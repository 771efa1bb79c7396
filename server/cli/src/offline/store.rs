//! Finds and locks a stopped store for `verify` and `repair`.
//!
//! Opening creates and writes nothing. A shared lock keeps servers out until the store is dropped.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use rustix::fs::FlockOperation;
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::{out, outln};
use strandline_disk::Disk;
use strandline_engine::GroupId;
use strandline_replication::cluster::check_cluster_version;
use strandline_server::config::quoted;

use super::inspect::reading_disk;

/// The name of the log's lock file.
const LOCK_FILE: &str = "LOCK";

/// The argument that selects a store.
#[derive(Clone, Debug, Args)]
pub(crate) struct StoreArgs {
    /// The data directory.
    pub(crate) dir: PathBuf,
    /// Only this group of a cluster node. The default is every group in the directory.
    #[arg(long, value_name = "ID")]
    pub(crate) group: Option<u64>,
}

impl StoreArgs {
    /// Returns one selection for each group that this one covers. The group stays unnamed if the
    /// directory holds only the first.
    pub(crate) fn each_group(&self) -> Result<Vec<StoreArgs>> {
        let stored = GroupId::stored_in(&self.dir);
        let stored = stored.map_err(Error::path("look for a store in", &self.dir))?;
        if self.group.is_some() || stored.iter().all(|group| *group == GroupId::FIRST) {
            return Ok(vec![self.clone()]);
        }
        Ok(stored.iter().map(|group| StoreArgs { group: Some(group.0), ..self.clone() }).collect())
    }

    /// The selected group.
    pub(crate) fn group(&self) -> GroupId {
        self.group.map_or(GroupId::FIRST, GroupId)
    }

    /// Prints the findings for the selected group, as text under a heading or as one line of JSON.
    pub(crate) fn print(&self, as_json: bool, text: &str, mut json: serde_json::Value) {
        json["group"] = self.group().0.into();
        match (as_json, self.group) {
            (true, _) => outln!("{json}"),
            (false, Some(group)) => out!("group {group}:\n{text}"),
            (false, None) => out!("{text}"),
        }
    }

    /// Returns a shell command that runs `subcommand` on the same store.
    pub(crate) fn command(&self, subcommand: &str) -> String {
        let group = self.group.map_or(String::new(), |group| format!(" --group {group}"));
        format!("strandline {subcommand} {}{group}", quoted(&self.dir))
    }
}

/// One group of a store that no server has open.
#[derive(Debug)]
pub(crate) struct OfflineStore {
    /// The data directory.
    pub(crate) dir: PathBuf,
    pub(crate) group: GroupId,
    /// The directory of the log.
    pub(crate) log: PathBuf,
    pub(crate) disk: Arc<dyn Disk>,
    lock: Option<fs::File>,
}

impl OfflineStore {
    /// Finds and locks the store. Fails if there is none or a server has it open.
    pub(crate) fn open(args: &StoreArgs) -> Result<OfflineStore> {
        let dir = args.dir.clone();
        let group = args.group();
        let log = find_log(&dir, group)?;
        let disk = reading_disk(&dir)?;

        // An older program could take a newer format for corruption, and repair it away.
        check_cluster_version(&*disk, &dir)
            .map_err(|error| Error::Refused { reason: error.to_string() })?;
        Ok(OfflineStore { disk, lock: lock(&log)?, dir, group, log })
    }

    /// The path of a file in the group's directory.
    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.group.dir(&self.dir).join(name)
    }

    /// The directory of the tables and the manifest.
    pub(crate) fn state(&self) -> PathBuf {
        self.group.state_dir(&self.dir)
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

/// Returns the log directory of a group of the store in `dir`.
fn find_log(dir: &Path, group: GroupId) -> Result<PathBuf> {
    let log = group.log_dir(dir);
    if log.is_dir() || group.state_dir(dir).is_dir() {
        return Ok(log);
    }
    // Report a missing or unreadable directory as such, not as one without a store.
    let found = fs::read_dir(dir).and_then(|_| log.try_exists());
    found.map_err(Error::path("look for a store in", dir))?;
    if GroupId::stored_in(dir).is_ok_and(|stored| !stored.is_empty() && !stored.contains(&group)) {
        let reason = format!("{} holds no replica of group {group}", dir.display());
        return Err(Error::Refused { reason });
    }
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
    let file = match fs::File::open(&path) {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(Error::path("open", &path)(error)),
    };
    match rustix::fs::flock(&file, FlockOperation::NonBlockingLockShared) {
        Ok(()) => Ok(Some(file)),
        Err(rustix::io::Errno::WOULDBLOCK) => {
            Err(Error::Log(strandline_wal::Error::Locked { path }))
        }
        Err(error) => Err(Error::path("lock", &path)(error.into())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_quoted_for_the_shell() {
        let command = |dir: &str| StoreArgs { dir: dir.into(), group: None }.command("repair");
        assert_eq!(command("/srv/tide"), "strandline repair /srv/tide");
        assert_eq!(command("it's mine"), r"strandline repair 'it'\''s mine'");
    }
}
