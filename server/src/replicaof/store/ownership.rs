//! Keeps the directories of standalone servers and of cluster nodes apart, and converts the former.

use std::path::Path;

use strandline_disk::{Disk, remove_durably};
use strandline_engine::{Engine, Error, Result, check_store_directory, group_dir, log_dir};
use strandline_node::backup::{DatabaseLayout, Layout, prepare_founder};
use strandline_node::platform::disk;
use strandline_replication::cluster::MAP_FILE;

use crate::core::Store;
use crate::replicaof::store::state_file::{self, STATE_FILE};

/// Refuses to open a cluster node's directory as standalone. The other nodes would never see its
/// writes.
///
/// # Errors
///
/// If the directory belongs to a cluster node or cannot be read.
pub fn refuse_cluster_directory(disk: &dyn Disk, dir: &Path) -> Result<()> {
    let refused = |reason: String| Error::WrongDirectory { reason };
    match strandline_replication::identity(disk, dir) {
        // A node need not have a replica of the first group.
        Ok(None) if disk.exists(&dir.join(MAP_FILE))? => Err(refused(
            "it belongs to a node of a cluster: start it with --join, or its earlier settings"
                .into(),
        )),
        Ok(None) => Ok(()),
        Ok(Some((cluster, node))) => Err(refused(format!(
            "it belongs to node {node} of cluster {cluster}: start it with --join, or its earlier \
             settings"
        ))),
        Err(error) => Err(refused(error.to_string())),
    }
}

/// Fails unless `dir` has a store, or a new one may be created there.
pub(super) fn check_directory(disk: &dyn Disk, dir: &Path) -> Result<()> {
    // A full sync removes the old store before it installs the new one.
    let state = group_dir(dir).join(STATE_FILE);
    if disk.exists(&state)? && state_file::read(disk, &state)?.copy.is_some() {
        return Ok(());
    }
    check_store_directory(disk, dir)
}

/// Returns the layout of a directory that was restored and has not been used since.
///
/// # Errors
///
/// If the restore is unfinished, or a standalone server cannot serve its data.
pub fn check_restored(disk: &dyn Disk, dir: &Path) -> Result<Option<Layout>> {
    Engine::refuse_incomplete_restore(disk, dir)?;
    match Layout::of_restored(dir)? {
        Some(layout) if !layout.is_single() => Err(must_found_cluster(&layout)),
        layout => Ok(layout),
    }
}

fn must_found_cluster(layout: &Layout) -> Error {
    let advice = if layout.share.is_some() {
        "it has only a part of the groups, so start it with --join, beside the nodes with the other \
         parts"
    } else if layout.databases.values().any(DatabaseLayout::is_spread) {
        "some of its keys are spread over several groups, so start it with --join, beside nodes \
         with empty directories"
    } else {
        "start it with --join, beside nodes with empty directories"
    };

    let reason = format!("it was restored from a backup and must found a cluster: {advice}");
    Error::WrongDirectory { reason }
}

/// Returns whether a standalone server has written to the directory. It changes nothing.
///
/// # Errors
///
/// If the directory cannot be read.
pub fn is_standalone_with_data(dir: &Path) -> Result<bool> {
    let disk = disk::open_plain(dir)?;
    if !disk.exists(&group_dir(dir).join(STATE_FILE)).unwrap_or(false) {
        return Ok(false);
    }

    Ok(matches!(strandline_replication::identity(&*disk, dir), Ok(None))
        && !has_empty_log(&*disk, dir))
}

/// Returns whether the log is known to be empty. A corrupt one may only look so.
fn has_empty_log(disk: &dyn Disk, dir: &Path) -> bool {
    let log = strandline_wal::verify(disk, &log_dir(dir));
    log.is_ok_and(|log| log.last.0 == 0 && log.corruptions.is_empty())
}

/// Closes a standalone store, and leaves its directory as a restore would, ready to found a cluster.
/// After a crash at any step, the directory opens with all its data in either role.
pub(crate) fn convert_to_founder(store: &Store, dir: &Path) -> strandline_node::Result<()> {
    prepare_founder(store.engine(), dir)?;
    store.close()?;

    let unmark = || -> Result<()> {
        let disk = disk::open_plain(dir)?;
        Ok(remove_durably(&*disk, &group_dir(dir).join(STATE_FILE))?)
    };
    Ok(unmark()?)
}

/// Refuses to open a standalone directory with data as a cluster node. The other nodes would not
/// have that data. A standalone directory with an empty log is accepted.
///
/// # Errors
///
/// If the directory holds a standalone store with data.
pub fn refuse_standalone_directory(
    disk: &dyn Disk,
    dir: &Path,
) -> std::result::Result<(), strandline_replication::Error> {
    let path = group_dir(dir).join(STATE_FILE);
    if !disk.exists(&path).map_err(Error::from)? {
        return Ok(());
    }
    if strandline_replication::identity(disk, dir)?.is_some() {
        return Ok(disk.remove(&path).map_err(Error::from)?);
    }
    // An empty log holds nothing to lose.
    if has_empty_log(disk, dir) {
        return Ok(());
    }
    let reason =
        format!("{} marks this store as standalone: start it without --join", path.display());
    Err(strandline_replication::Error::Identity { reason })
}

#[cfg(test)]
mod tests {
    use strandline_disk::{SimulatedDisk, replace_file};
    use strandline_wal::{Options, Wal};

    use super::*;

    #[test]
    fn standalone_directory_error_says_how_to_start() {
        let (disk, dir) = (SimulatedDisk::new(1), Path::new("/node"));
        let options = Options { segment_size: 1 << 20, ..Options::default() };
        let (wal, _) = Wal::open(disk.clone(), &log_dir(dir), options).unwrap();
        replace_file(&*disk, &group_dir(dir).join(STATE_FILE), b"primary").unwrap();
        refuse_standalone_directory(&*disk, dir).unwrap();
        wal.wait(wal.append(b"record").unwrap()).unwrap();
        wal.close().unwrap();
        let refused = refuse_standalone_directory(&*disk, dir).unwrap_err().to_string();
        assert!(refused.contains("without --join"), "{refused}");
    }
}
