//! The id of a replication group, and the directories that hold the group's files.

use std::path::{Path, PathBuf};
use std::{fmt, io};

/// Identifies a replication group within a cluster: one log and one state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(pub u64);

impl GroupId {
    /// The group that every cluster has. A store that is not replicated also uses this id.
    pub const FIRST: GroupId = GroupId(1);

    /// Returns this group's directory, `groups/ID`, inside the store directory `dir`.
    pub fn dir(self, dir: &Path) -> PathBuf {
        Self::parent_dir(dir).join(self.to_string())
    }

    /// Returns the directory of this group's WAL inside the store directory `dir`.
    pub fn log_dir(self, dir: &Path) -> PathBuf {
        self.dir(dir).join("log")
    }

    /// Returns the directory of this group's tables and manifest inside the store directory `dir`.
    pub fn state_dir(self, dir: &Path) -> PathBuf {
        self.dir(dir).join("state")
    }

    /// Returns the directory that holds the directories of all groups of the store in `dir`.
    pub fn parent_dir(dir: &Path) -> PathBuf {
        dir.join("groups")
    }

    /// Lists the groups that have a directory in the store directory `dir`, in order.
    ///
    /// # Errors
    ///
    /// If the directory exists and cannot be read.
    pub fn stored_in(dir: &Path) -> io::Result<Vec<GroupId>> {
        let entries = match std::fs::read_dir(Self::parent_dir(dir)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?.collect::<io::Result<Vec<_>>>()?,
        };
        let numbers = entries.iter().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let mut groups: Vec<GroupId> = numbers.map(GroupId).collect();
        groups.sort_unstable();
        Ok(groups)
    }
}

impl fmt::Display for GroupId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(out)
    }
}
