//! The operations that are measured, and the helpers that they share.

pub mod api;
pub(crate) mod cold_reads;
pub mod embedded;
pub(crate) mod network;
pub mod writes;
mod ycsb;

use std::path::Path;

use anyhow::Result;
use tempfile::TempDir;

/// Creates a temporary directory for the store `name` inside `parent`.
pub(crate) fn store_dir(name: &str, parent: &Path) -> Result<TempDir> {
    Ok(tempfile::Builder::new().prefix(name).tempdir_in(parent)?)
}

/// Fails with `message` unless the result of a read meets `condition`.
pub(crate) fn check(condition: bool, message: &'static str) -> Result<()> {
    anyhow::ensure!(condition, message);
    Ok(())
}

/// Writes out all dirty data of the file system that holds `dir`, so that one store does not pay
/// for the writes of the previous one.
pub(crate) fn sync_file_system(dir: &Path) -> Result<()> {
    Ok(rustix::fs::syncfs(std::fs::File::open(dir)?)?)
}
