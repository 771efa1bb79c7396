//! Backups of a group, and restoring them as a new cluster.
//!
//! Any node with a copy of the data can take the backups. Prefer the same one each time, because
//! the tables differ between replicas and another node may have to upload all of its own.

mod source;

use std::path::Path;
use std::sync::Arc;

use strandline_backup::{RESTORED_FILE, Restore};
use strandline_disk::{RealDisk, SyncMethod, replace_file};
use strandline_engine::{Db, Index, StateMachine};
use strandline_replication::group::GroupMachine;

use crate::{GroupHandle, GroupId, GroupOptions, Machine, Node};

pub use strandline_backup::{
    Archive, Archiver, Backup, Catalog, Created, Error, Point, Progress, Pruned, Restored, Result,
    Target, Verified,
};

#[doc(hidden)]
pub use crate::node::layout::{DatabaseLayout, Layout};
#[doc(hidden)]
pub use source::archiver;

/// The program name in the backups of a library user's groups.
const REPLICATED: &str = "replicated";

impl Node {
    /// Returns an archiver that backs up one of this node's groups to `target`. See the
    /// [module](crate::backup).
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] on a witness, or if the node is fenced.
    pub fn archiver(&self, group: &GroupHandle, target: &Target) -> Result<Archiver> {
        archiver(Some(self), group, self.dir(), REPLICATED, target)
    }
}

/// Restores the cluster that is backed up in `target` into the empty directory `dir`. Open the
/// directory as one founder of a new cluster, whose other founders are empty.
///
/// `options` must be those of the groups, and `machine` must return each group's state machine.
///
/// # Errors
///
/// If `dir` is not empty, no backup covers `point`, an object is corrupt or missing, or the target
/// or the disk fails. A directory with an unfinished restore cannot be opened, but can be restored
/// into again.
pub fn restore(
    target: &Target,
    dir: impl AsRef<Path>,
    point: &Point,
    options: &GroupOptions,
    mut machine: impl FnMut(GroupId) -> Box<dyn Machine>,
) -> Result<Vec<Restored>> {
    let archives = target.only_store()?;
    let dir = dir.as_ref();
    let layout = Layout::at(&archives, point)?;
    let is_wanted = |archive: &&Archive| {
        layout.as_ref().is_none_or(|layout| layout.groups().any(|(id, _)| id == archive.group()))
    };

    let restore = Restore::begin(Arc::new(RealDisk::open(dir, options.db.sync_method)?), dir)?;
    let mut restored = Vec::new();
    let progress = Progress::default();
    for archive in archives.iter().filter(is_wanted) {
        let machine = |backup: &Backup| {
            if backup.program() != REPLICATED {
                return Err(backup.of_another_program(REPLICATED));
            }
            Ok(Some(replaying(machine(archive.group()))))
        };
        restored.push(restore.group(archive, point, options.db.clone(), machine, &progress)?);
    }

    let missing = || Error::NoBackup(format!("{} describes no cluster", target.url()));
    let layout = layout.ok_or_else(missing)?;
    if let Some((id, _)) =
        layout.groups().find(|(id, _)| restored.iter().all(|done| done.group != *id))
    {
        return Err(Error::NoBackup(format!("{} has no backup of group {id}", target.url())));
    }

    restore.finish(Some(&layout.encode())).map(|()| restored)
}

/// Leaves the directory `dir` of the standalone store `db` as a restore would, ready to found a
/// cluster. The caller closes the store. Until the cluster is founded, it can be opened as before.
///
/// # Errors
///
/// If the disk fails.
pub fn prepare_founder(db: &Db, dir: &Path) -> strandline_engine::Result<()> {
    // A group is founded from tables alone, because these entries have no terms.
    db.flush()?;
    db.reset_log(Index(db.applied().0 + 1))?;

    let disk = RealDisk::open(dir, Some(SyncMethod::PortableFsync))?;
    Ok(replace_file(&disk, &dir.join(RESTORED_FILE), &Layout::standalone().encode())?)
}

/// Wraps a machine so that it can replay a group's entries outside of any group.
#[doc(hidden)]
pub fn replaying(machine: Box<dyn Machine>) -> Box<dyn StateMachine> {
    Box::new(GroupMachine::new(machine, Arc::default()))
}
