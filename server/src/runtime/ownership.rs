//! Whose a store's directory is: one that stands alone, or a cluster's node. Files beside the log say so, and each opens as what it
//! is only.

use std::path::Path;

use strandline_engine::{Error, Result, group_dir, log_dir};
use strandline_wal::disk::Disk;

use crate::replicaof::state_file::STATE_FILE;

/// A replica's directory is never opened alone: what it would acknowledge, the others would not have.
///
/// # Errors
///
/// If it is one, or that cannot be told.
pub fn refuse_cluster_directory(disk: &dyn Disk, dir: &Path) -> Result<()> {
    let refused = |reason: String| Error::Malformed { what: "directory", offset: 0, reason };
    match strandline_replication::identity(disk, dir) {
        Ok(None) => Ok(()),
        Ok(Some((cluster, node))) => Err(refused(format!(
            "it is of node {node} of cluster {cluster}: start it with --node-id, --cluster and --cluster-id, \
             or the file of settings that has them"
        ))),
        Err(error) => Err(refused(error.to_string())),
    }
}

/// A store that stood alone and holds something never becomes a cluster's node: the others would not have it. What is left of one
/// that was only tried out goes once the directory is a node's.
///
/// # Errors
///
/// If it is one.
pub fn refuse_standalone_directory(
    disk: &dyn Disk,
    dir: &Path,
) -> std::result::Result<(), strandline_replication::Error> {
    let path = group_dir(dir).join(STATE_FILE);
    let is_node = strandline_replication::identity(disk, dir)?.is_some();
    if !disk.exists(&path).map_err(Error::from)? {
        return Ok(());
    }
    if is_node {
        return Ok(disk.remove(&path).map_err(Error::from)?);
    }
    // Who has only tried it out has nothing to lose.
    if strandline_wal::verify(disk, &log_dir(dir)).is_ok_and(|log| log.last.0 == 0) {
        return Ok(());
    }
    let reason = format!(
        "{} says that this store stood alone: start it without --cluster and --node-id; a cluster begins with empty \
         directories, and its data is copied there by clients",
        path.display()
    );
    Err(strandline_replication::Error::Identity { reason })
}

#[cfg(test)]
mod tests {
    use strandline_wal::disk::{SimulatedDisk, replace_file};
    use strandline_wal::{Options, Wal};

    use super::*;

    #[test]
    fn a_store_that_stood_alone_is_told_how_to_start() {
        let (disk, dir) = (SimulatedDisk::new(1), Path::new("/node"));
        let options = Options { segment_size: 1 << 20, ..Options::default() };
        let (wal, _) = Wal::open(disk.clone(), &log_dir(dir), options).unwrap();
        replace_file(&*disk, &group_dir(dir).join(STATE_FILE), b"primary").unwrap();
        refuse_standalone_directory(&*disk, dir).unwrap();
        wal.wait(wal.append(b"record").unwrap()).unwrap();
        wal.close().unwrap();
        let refused = refuse_standalone_directory(&*disk, dir).unwrap_err().to_string();
        assert!(refused.contains("without --cluster"), "{refused}");
    }
}
