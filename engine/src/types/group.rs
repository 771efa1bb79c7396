//! The id of a replication group, and the directories that hold the group's files.

use std::fmt;
use std::path::{Path, PathBuf};

/// Identifies a replication group within a cluster: one log and one state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(pub u64);

impl GroupId {
    /// The group that every cluster has. A store that is not replicated also uses this id.
    pub const FIRST: GroupId = GroupId(1);

    /// Returns this group's directory, `groups/ID`, inside the store directory `dir`.
    pub fn dir(self, dir: &Path) -> PathBuf {
        dir.join("groups").join(self.to_string())
    }

    pub(crate) fn log_dir(self, dir: &Path) -> PathBuf {
        self.dir(dir).join("log")
    }

    pub(crate) fn state_dir(self, dir: &Path) -> PathBuf {
        self.dir(dir).join("state")
    }
}

impl fmt::Display for GroupId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(out)
    }
}
