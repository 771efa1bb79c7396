//! Tells a read-only process whether the writing process has changed the set of tables.
//!
//! A read-only store compares stamps when it catches up with the writer. An edit either lengthens
//! the manifest or starts one with a new number, so the number and the length are enough.

use std::path::Path;

use strandline_disk::{Disk, OpenMode};

use super::{manifest_name, read_current};
use crate::Result;

/// Changes with every edit of a manifest, and so with every flush and compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ManifestStamp {
    number: u64,
    len: u64,
}

impl ManifestStamp {
    /// Reads the stamp of the tree in `dir`.
    ///
    /// # Errors
    ///
    /// If the files cannot be read, which includes the moment at which the manifest is replaced.
    pub fn read(disk: &dyn Disk, dir: &Path) -> Result<Self> {
        let number = read_current(disk, dir)?;
        let len = disk.open(&dir.join(manifest_name(number)), OpenMode::Read)?.len()?;
        Ok(Self { number, len })
    }
}
