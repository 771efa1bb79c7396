//! Backups of replicated stores, and restoring them as a new cluster.

use std::path::Path;
use std::sync::Arc;

use strandline_backup::Restore;
use strandline_disk::RealDisk;
use strandline_engine::{DbOptions, GroupId};
use strandline_node::backup::{Layout, replaying};
use strandline_node::{GroupHandle, Node};

use crate::backup::{Archive, Archiver, Backup, Error, Point, Progress, Restored, Result, Target};
use crate::replicated_log::machine::RequestMachine;

/// The program name in the backups of replicated stores.
const REPLICATED: &str = "replicated";

pub(crate) fn archiver(node: &Node, group: &GroupHandle, target: &Target) -> Result<Archiver> {
    check_default_store(node)?;
    strandline_node::backup::archiver(Some(node), group, node.dir(), REPLICATED, target)
}

/// A program that uses only named stores would take backups that cannot be restored.
fn check_default_store(node: &Node) -> Result<()> {
    let is_member = node.map().is_some_and(|map| map.hosts(GroupId::FIRST, node.id()));
    let is_missing = GroupId::stored_in(node.dir()).is_ok_and(|ids| !ids.contains(&GroupId::FIRST));
    if is_member && is_missing {
        let reason = "a restore needs a backup of every store, including the store `default`; \
                      open that store on every node, and back it up too";
        return Err(Error::InvalidInput(reason.into()));
    }
    Ok(())
}

/// Restores the cluster that is backed up in `target` into the empty directory `dir`. Open the
/// directory as one founder of a new cluster, whose other founders are empty. `target` must have a
/// backup of every store, including `default`.
///
/// # Errors
///
/// As for [`backup::restore`](crate::backup::restore).
pub fn restore(target: &Target, dir: impl AsRef<Path>, point: &Point) -> Result<Vec<Restored>> {
    let archives = target.only_store()?;
    let dir = dir.as_ref();
    let layout = Layout::at(&archives, point)?;
    let is_wanted = |archive: &&Archive| {
        layout.as_ref().is_none_or(|layout| layout.groups().any(|(id, _)| id == archive.group()))
    };

    let restore = Restore::begin(Arc::new(RealDisk::open(dir, None)?), dir)?;
    let mut restored = Vec::new();
    let progress = Progress::default();
    for archive in archives.iter().filter(is_wanted) {
        let machine = |backup: &Backup| {
            if backup.program() != REPLICATED {
                return Err(backup.of_another_program(REPLICATED));
            }
            Ok(Some(replaying(Box::new(RequestMachine::new()))))
        };
        restored.push(restore.group(archive, point, DbOptions::default(), machine, &progress)?);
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
