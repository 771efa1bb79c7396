//! Backups of a group, and the parts of a restore that concern the cluster.
//!
//! Any node with a copy of the data can take the backups. Prefer the same one each time, because
//! the tables differ between replicas and another node may have to upload all of its own.

mod source;

use std::path::Path;
use std::sync::Arc;

use strandline_backup::RESTORED_FILE;
use strandline_disk::{RealDisk, SyncMethod, replace_file};
use strandline_engine::{Db, Index, StateMachine};
use strandline_replication::group::GroupMachine;

use crate::Machine;

pub use strandline_backup::{
    Archive, Archiver, Backup, Catalog, Created, Error, Point, Progress, Pruned, Restored, Result,
    Target, Verified,
};

#[doc(hidden)]
pub use crate::node::layout::{DatabaseLayout, Layout};
#[doc(hidden)]
pub use source::archiver;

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
