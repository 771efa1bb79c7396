//! Restores the backups of replicated stores as a new cluster.

use std::path::Path;
use std::sync::Arc;

use strandline_backup::Restore;
use strandline_disk::RealDisk;
use strandline_engine::EngineOptions;
use strandline_node::backup::{Layout, replaying};

use crate::backup::{
    Archive, Backup, Error, Point, Progress, REPLICATED, Restored, Result, Target,
};
use crate::store::replicated_log::handler::RequestHandler;

/// Restores the cluster that is backed up in `target` into the empty directory `dir`. Open the
/// directory as one founder of a new cluster, whose other founders are empty. `target` must have a
/// backup of every store, including `default`.
///
/// # Errors
///
/// As for [`backup::restore`](crate::backup::restore).
pub fn restore(target: &Target, dir: impl AsRef<Path>, point: &Point) -> Result<Vec<Restored>> {
    if crate::testing::is_running() {
        return Err(Error::InvalidInput(crate::testing::replication_refused().to_string()));
    }

    // Each store is a replication group with an archive of its own. The layout lists the groups
    // that the cluster had at `point`.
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
        // The archived log holds requests, which only the store's state machine can replay.
        let machine = |backup: &Backup| {
            if backup.program() != REPLICATED {
                return Err(backup.of_another_program(REPLICATED));
            }
            Ok(Some(replaying(Box::new(RequestHandler::new()))))
        };
        restored.push(restore.group(
            archive,
            point,
            EngineOptions::default(),
            machine,
            &progress,
        )?);
    }

    let missing = || Error::NoBackup(format!("{} describes no cluster", target.url()));
    let layout = layout.ok_or_else(missing)?;
    if let Some((id, _)) =
        layout.groups().find(|(id, _)| restored.iter().all(|done| done.group != *id))
    {
        return Err(Error::NoBackup(format!("{} has no backup of group {id}", target.url())));
    }

    // Until this last step the directory is marked as unfinished, so a crash cannot leave a cluster
    // that opens with only some of its stores.
    restore.finish(Some(&layout.encode())).map(|()| restored)
}
