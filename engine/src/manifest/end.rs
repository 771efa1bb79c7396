//! Tells a read-only process whether the writing process has changed the set of tables.
//!
//! A read-only store checks where the manifest ends when it catches up with the writer. An edit
//! either lengthens the manifest or starts one with a new number, so the number and the length are
//! enough.

use std::path::Path;

use strandline_disk::{Disk, OpenMode};

use super::{manifest_name, read_current};
use crate::Result;

/// Where the current manifest ends. It moves with every edit, such as a flush or a compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ManifestEnd {
    number: u64,
    len: u64,
}

impl ManifestEnd {
    /// Finds the end of the manifest in `dir`.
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
