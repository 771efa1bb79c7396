//! Tells which kind of store a directory holds.

use std::path::Path;

use strandline_disk::Disk;
use strandline_engine as engine;

use crate::{Error, Result};

/// Fails unless the directory holds a store.
pub(crate) fn check_exists(disk: &dyn Disk, path: &Path) -> Result<()> {
    if disk.exists(&engine::state_dir(path))? || is_of_node(disk, path)? {
        return Ok(());
    }
    Err(Error::NotFound { path: path.into() })
}

/// Returns whether a node of a cluster has used the directory. The names are those of
/// `strandline_replication`, on which the library depends only with the feature `replicated`.
pub(crate) fn is_of_node(disk: &dyn Disk, dir: &Path) -> Result<bool> {
    Ok(disk.exists(&dir.join("cluster-map"))?
        || disk.exists(&engine::group_dir(dir).join("hard-state"))?)
}
