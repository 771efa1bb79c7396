//! The file in which a node without the setting `join` remembers its name, and what it was told before
//! it had a cluster. See `docs/format/directory.md`.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use strandline_disk::{Disk, remove_durably, replace_file};
use strandline_node::GroupId;
use strandline_node::platform::disk;
use strandline_replication::cluster::{MAP_FILE, SlotSet};

use crate::replicaof::store::state::random_id;

/// The name of the file in the node's directory.
pub const MEMBERSHIP_FILE: &str = "membership.json";
const VERSION: u32 = 2;

/// The contents of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Membership {
    pub(crate) version: u32,
    /// The 40 hexadecimal digits of `CLUSTER MYID`.
    pub(crate) name: String,
    /// The slots that the node claims when it founds or joins a cluster.
    pub(crate) slots: SlotSet,
    /// The value of `CLUSTER SET-CONFIG-EPOCH`, which is shown until then.
    pub(crate) epoch: u64,
    /// Whether `CLUSTER RESET` has asked for the files of the former cluster to be deleted.
    pub(crate) is_resetting: bool,
}

impl Membership {
    /// Creates the state of a new node.
    pub(crate) fn new() -> Self {
        let name = format!("{:032x}{:08x}", random_id(), random_id() as u32);
        let slots = SlotSet::default();
        Self { version: VERSION, name, slots, epoch: 0, is_resetting: false }
    }
}

/// The file, and the lock that keeps a second process out of a directory that has no replica yet.
#[derive(Debug)]
pub(crate) struct MembershipFile {
    dir: PathBuf,
    disk: Arc<dyn Disk>,
    lock: Option<File>,
}

impl MembershipFile {
    /// Reads the file in `dir`, or creates it. Finishes a `CLUSTER RESET`.
    pub(crate) fn open(dir: &Path) -> io::Result<(Self, Membership)> {
        let disk = disk::open_plain(dir).map_err(io::Error::other)?;
        disk.create_dir_all(dir).map_err(io::Error::other)?;
        // Lock the directory itself. A lock file in it would block the opening of the cluster map,
        // which waits until no other file in its directory is locked.
        let lock = disk::open_directory(dir)?;
        lock.as_ref().map_or(Ok(()), File::try_lock).map_err(|_| {
            io::Error::other("another process uses the directory; give each node its own --dir")
        })?;
        let file = Self { dir: dir.to_owned(), disk, lock };
        let mut membership = match disk::read(dir.join(MEMBERSHIP_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Membership::new(),
            bytes => decode(&bytes?)?,
        };
        if std::mem::take(&mut membership.is_resetting) {
            unless_missing(disk::remove_dir_all(&GroupId::parent_dir(dir)))?;
            // The groups were in the same directory, so this makes their removal durable too.
            remove_durably(&*file.disk, &dir.join(MAP_FILE)).map_err(disk::to_io)?;
        }
        file.save(&membership)?;
        Ok((file, membership))
    }

    /// Lets another server use the directory.
    pub(super) fn unlock(&self) {
        // Closing the file releases the lock too.
        let _ = self.lock.as_ref().map(File::unlock);
    }

    /// Replaces the file durably.
    pub(super) fn save(&self, membership: &Membership) -> io::Result<()> {
        let path = self.dir.join(MEMBERSHIP_FILE);
        let bytes = serde_json::to_vec(membership)?;
        replace_file(&*self.disk, &path, &bytes).map_err(io::Error::other)
    }
}

/// Checks the file in `dir` without changing it. A node starts without one.
///
/// # Errors
///
/// If the file cannot be read. The kind is `InvalidData` if it is damaged, and `Unsupported` if it has
/// another version.
pub fn check_membership_file(dir: &Path) -> io::Result<()> {
    unless_missing(disk::read(dir.join(MEMBERSHIP_FILE)).and_then(|bytes| decode(&bytes).map(drop)))
}

fn decode(bytes: &[u8]) -> io::Result<Membership> {
    let damaged = |error: serde_json::Error| {
        io::Error::new(io::ErrorKind::InvalidData, format!("{MEMBERSHIP_FILE} is damaged: {error}"))
    };

    // Another version can have other fields.
    let file: serde_json::Value = serde_json::from_slice(bytes).map_err(damaged)?;
    let version = u32::deserialize(&file["version"]).map_err(damaged)?;
    if version != VERSION {
        let reason = format!(
            "{MEMBERSHIP_FILE} has the unknown version {version}; use the program that wrote it"
        );
        return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
    }
    Membership::deserialize(file).map_err(damaged)
}

fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    result
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_documented_file_is_read_and_other_versions_are_refused() {
        let page = include_str!("../../../../docs/format/directory.md");
        let text = page.split("```json\n").nth(1).unwrap().split("```").next().unwrap();
        let membership = decode(text.as_bytes()).unwrap();
        assert_eq!(membership.slots.len(), 5461);
        assert!(decode(text.replace("\"version\": 2", "\"version\": 3").as_bytes()).is_err());
    }

    #[test]
    fn a_directory_keeps_its_name_and_admits_one_process() {
        let dir = tempfile::tempdir().unwrap();
        let (file, first) = MembershipFile::open(dir.path()).unwrap();
        assert!(MembershipFile::open(dir.path()).is_err());
        drop(file);
        assert_eq!(MembershipFile::open(dir.path()).unwrap().1, first);
    }
}
