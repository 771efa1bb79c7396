//! Restores the backups of replicated stores as a new cluster.

use std::ops::Deref;
use std::path::Path;

use strandline_backup::{REPLICATED, Restore};
use strandline_engine::{Engine, EngineOptions, Epochs, GroupId, Index};
use strandline_node::backup::{Layout, replaying};
use strandline_replication::cluster::ClusterVersion;

use crate::api::operating::backup::{
    Archive, Backup, Error, Point, Progress, Restored, Result, Target, disk_for_restore,
};
use crate::commit::lock;
use crate::roles::replica::handler::RequestHandler;
use crate::state::positions::SHIFT_STEP;

/// The result of [`restore`]. It dereferences to the list of the stores that were restored.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RestoredCluster {
    /// The stores that were restored, in the order of their ids.
    pub stores: Vec<Restored>,
    /// The names of the stores that the cluster had, but of which no backup had been taken. The new
    /// cluster lacks them, except that `default` always exists, and is then empty.
    pub missing: Vec<String>,
}

impl Deref for RestoredCluster {
    type Target = [Restored];

    fn deref(&self) -> &[Restored] {
        &self.stores
    }
}

impl IntoIterator for RestoredCluster {
    type Item = Restored;
    type IntoIter = std::vec::IntoIter<Restored>;

    fn into_iter(self) -> Self::IntoIter {
        self.stores.into_iter()
    }
}

impl<'a> IntoIterator for &'a RestoredCluster {
    type Item = &'a Restored;
    type IntoIter = std::slice::Iter<'a, Restored>;

    fn into_iter(self) -> Self::IntoIter {
        self.stores.iter()
    }
}

/// Restores the cluster that is backed up in `target` into the empty directory `dir`. Open the
/// directory as one founder of a new cluster, whose other founders are empty. The result
/// [names](RestoredCluster::missing) the stores that had no backup.
///
/// # Errors
///
/// As for [`backup::restore`](crate::api::operating::backup::restore). If several stores have backups, `point` must
/// be the latest state or a time, because each store has its own positions.
pub fn restore(target: &Target, dir: impl AsRef<Path>, point: &Point) -> Result<RestoredCluster> {
    restore_with(target, dir.as_ref(), point, &Progress::default())
}

/// Like [`restore`], for a caller that watches or cancels it.
#[doc(hidden)]
pub fn restore_with(
    target: &Target,
    dir: &Path,
    point: &Point,
    progress: &Progress,
) -> Result<RestoredCluster> {
    if crate::api::test_scope::is_running() {
        return Err(Error::InvalidInput(crate::api::test_scope::replication_refused().to_string()));
    }

    // Each store is a replication group with an archive of its own. The layout lists the groups
    // that the cluster had at `point`.
    let archives = target.only_store()?;
    strandline_engine::check_path(dir)?;
    let point = &without_shift(&archives, point)?;
    let layout = Layout::at(&archives, point)?;
    let is_wanted = |archive: &&Archive| {
        layout.as_ref().is_none_or(|layout| layout.groups().any(|(id, _)| id == archive.group()))
    };
    if matches!(point, Point::Index(_) | Point::Backup(_)) {
        let mut count = 0;
        for archive in archives.iter().filter(is_wanted) {
            count += usize::from(!begins_after(archive, point)?);
        }
        if count > 1 {
            let reason = "each store of this cluster has its own positions and backups; restore \
                          the latest state or a time";
            return Err(Error::InvalidInput(reason.into()));
        }
    }

    let restore = Restore::begin(disk_for_restore(dir)?, dir)?;
    let mut stores = Vec::new();
    for archive in archives.iter().filter(is_wanted) {
        // The archived log holds requests, which only the store's state machine can replay.
        let handler = RequestHandler::new();
        let replayed = handler.shared();
        let machine = |backup: &Backup| {
            if backup.program() != REPLICATED {
                return Err(backup.of_another_program(REPLICATED));
            }
            Ok(Some(replaying(Box::new(handler))))
        };
        let close = |db: &Engine, restored: &Restored| {
            let epochs = Epochs::clone(&lock(&replayed.epochs));
            db.reset_log(Index(db.applied().0 + 1))?;
            db.close_with_machine_state(state_of_copy(db, &epochs, restored))
        };
        let options = EngineOptions::default();
        match restore.group_then(archive, point, options, machine, progress, close) {
            Ok(store) => stores.push(store),
            Err(Error::NoBackup(_)) if layout.is_some() && begins_after(archive, point)? => {
                continue;
            }
            Err(error) => return Err(error),
        }
    }

    let no_cluster = || Error::NoBackup(format!("{} describes no cluster", target.url()));
    let mut layout = layout.filter(|_| !stores.is_empty()).ok_or_else(no_cluster)?;
    // The restored state has epochs, even if the backups are from an earlier cluster version.
    layout.cluster_version = layout.cluster_version.max(ClusterVersion::EPOCHS);
    let mut missing = Vec::new();
    layout.databases.retain(|name, database| {
        let is_restored = stores.iter().any(|store| database.groups.contains_key(&store.group.0));
        missing.extend((!is_restored).then(|| name.clone()));
        is_restored || database.groups.contains_key(&GroupId::FIRST.0)
    });

    // Until this last step the directory is marked as unfinished, so a crash cannot leave a cluster
    // that opens with only some of its stores.
    restore.finish(Some(&layout.encode())).map(|()| RestoredCluster { stores, missing })
}

/// Returns the machine state of `db` with one epoch in place of the `replayed` ones, at its end.
/// The new cluster then begins another at its first election.
///
/// The replayed epochs lack the shift of a recovery. They would also give the position of a lost
/// commit to the entry with which a restore discards the fragments of an incomplete one.
fn state_of_copy(db: &Engine, replayed: &Epochs, restored: &Restored) -> Vec<u8> {
    let encode = |epochs: &Epochs| if epochs.is_empty() { Vec::new() } else { epochs.encode() };
    let state = db.machine_state();
    let rest = state.strip_suffix(&encode(replayed)[..]).expect("the state ends with its epochs");

    // If the epochs in the archive are damaged, the restore knows only the index.
    let position = restored.position.max(replayed.position(restored.index));
    [rest, &encode(&Epochs::of_copy(db.applied(), position))[..]].concat()
}

/// Translates the position of a store that a recovery has rebuilt, in an archive of release 0.1.
/// That knows only log indexes.
fn without_shift(archives: &[Archive], point: &Point) -> Result<Point> {
    let (Point::Index(position), [archive]) = (point, archives) else { return Ok(point.clone()) };
    let catalog = archive.catalog()?;
    let first = catalog.backups.iter().map(|backup| backup.index().0).min().unwrap_or(0);
    let last = catalog.latest().map_or(0, |latest| catalog.archived_until(latest).0.0);

    // In a longer archive the index would be ambiguous, so the restore refuses the position.
    let len = last.saturating_sub(first);
    if *position <= last
        || len >= SHIFT_STEP
        || archive.find_position(&catalog, *position)?.is_some()
    {
        return Ok(point.clone());
    }
    let index = first + position.wrapping_sub(first) % SHIFT_STEP;
    let backup = catalog.backups.iter().rfind(|backup| backup.index().0 <= index);
    let Some(backup) = backup.filter(|_| index <= last) else { return Ok(point.clone()) };

    // If the archive knows the position of that entry, the wanted one is of another commit.
    let has_no_epoch = archive.position_at(backup, Index(index))? == index;
    Ok(if has_no_epoch { Point::Index(index) } else { point.clone() })
}

/// Returns whether the first backup in `archive` was never completed, or came after `point`.
fn begins_after(archive: &Archive, point: &Point) -> Result<bool> {
    let is_later = |backup: &Backup| matches!(point, Point::Time(ms) if backup.time_ms() > *ms);
    Ok(archive.catalog()?.backups.iter().all(is_later))
}
