//! Tells a copy of a store's directory from one that was only moved.
//!
//! | The directory | Verdict |
//! |---|---|
//! | has the same inode and creation time | the same directory, perhaps renamed |
//! | is another one, and the original is still in its place on this host | a copy |
//! | is another one, and the original is gone from this host | moved to another file system |
//! | is another one, on another host | a copy, because the original cannot be seen from here |
//!
//! A clone of a whole disk looks like the same directory. It is noticed only once the two have
//! different logs.

use std::fs::Metadata;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::to_ms;

/// Where a directory is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Place {
    pub(super) host: String,
    pub(super) path: String,
    /// 0 if the system does not tell.
    pub(super) inode: u64,
    /// 0 if the file system does not record it.
    pub(super) created_ms: u64,
}

impl Place {
    /// Returns the place of `dir`, or `None` if it is not on a real disk.
    pub(super) fn of(dir: &Path) -> Option<Place> {
        let metadata = dir.metadata().ok()?;
        Some(Place {
            host: host_name(),
            path: dir.canonicalize().ok()?.to_string_lossy().into_owned(),
            inode: inode(&metadata),
            created_ms: metadata.created().map_or(0, to_ms),
        })
    }

    /// Returns whether this directory is a copy of the one that was at `earlier`. `has_store` tells
    /// whether a directory on this host holds the same store.
    pub(super) fn is_copy_of(&self, earlier: &Place, has_store: impl Fn(PathBuf) -> bool) -> bool {
        if (self.inode, self.created_ms) == (earlier.inode, earlier.created_ms) {
            return false;
        }
        if self.host != earlier.host {
            return true;
        }
        // After a move, the old path may be a symbolic link to the new one.
        let original = Place::of(Path::new(&earlier.path));
        original.is_some_and(|original| original != *self && has_store(original.path.into()))
    }
}

#[cfg(unix)]
fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

#[cfg(not(unix))]
fn host_name() -> String {
    std::env::var("COMPUTERNAME").unwrap_or_default()
}

#[cfg(unix)]
fn inode(metadata: &Metadata) -> u64 {
    std::os::unix::fs::MetadataExt::ino(metadata)
}

#[cfg(not(unix))]
fn inode(_: &Metadata) -> u64 {
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn on_another_host_only_the_same_volume_is_not_a_copy() {
        let dir = tempfile::tempdir().unwrap();
        let here = Place::of(dir.path()).unwrap();

        // A container gets a new host name each time, but keeps its volume.
        let container = Place { host: format!("not {}", here.host), ..here.clone() };
        assert!(!here.is_copy_of(&container, |_| true));

        let production = Place { inode: here.inode + 1, ..container };
        assert!(here.is_copy_of(&production, |_| false));
    }
}
