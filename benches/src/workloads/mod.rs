//! The operations that are measured, and the helpers that they share.

mod disk_bound;
pub mod embedded;
pub mod log_process;
pub(crate) mod network;
pub(crate) mod raft_engine;
pub mod reopen;
pub mod writes;
mod ycsb;

use std::path::Path;

use tempfile::TempDir;

use crate::{Error, Result};

/// Creates a temporary directory for the store `name` inside `parent`.
pub(crate) fn store_dir(name: &str, parent: &Path) -> Result<TempDir> {
    let dir = tempfile::Builder::new().prefix(name).tempdir_in(parent);
    dir.map_err(Error::io("create a directory in", parent))
}

/// Writes out all dirty data of the file system that holds `dir`, so that one store does not pay
/// for the writes of the previous one.
pub(crate) fn sync_file_system(dir: &Path) -> Result<()> {
    let file = std::fs::File::open(dir).map_err(Error::io("open", dir))?;
    rustix::fs::syncfs(&file).map_err(std::io::Error::from).map_err(Error::io("sync", dir))
}
