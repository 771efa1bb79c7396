//! Syncs several files and directories at the same time.
//!
//! A sync mostly waits for the device, which serves many at once. A batch suits files whose order
//! of becoming durable does not matter, such as those of a store that is marked as incomplete.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::{Disk, File, Result, parallel_map};

/// Files and directories that become durable in [`finish`](SyncBatch::finish), in any order.
#[derive(Debug, Default)]
#[must_use = "nothing is durable before `finish`"]
pub struct SyncBatch(Vec<Unsynced>);

#[derive(Debug)]
enum Unsynced {
    File(Arc<dyn File>),
    Dir(PathBuf),
}

impl SyncBatch {
    /// Adds the contents of a file. It stays open, so that its sync reports any failed write-back.
    pub fn add_file(&mut self, file: Arc<dyn File>) {
        self.0.push(Unsynced::File(file));
    }

    /// Adds the entries that a directory has when the batch is finished.
    pub fn add_dir(&mut self, dir: &Path) {
        self.0.push(Unsynced::Dir(dir.into()));
    }

    /// Syncs all files and directories, which must be on `disk`.
    ///
    /// # Errors
    ///
    /// Returns any error of the disk. Any part of the batch may then be durable.
    pub fn finish(self, disk: &dyn Disk) -> Result<()> {
        let sync = |unsynced: &Unsynced| match unsynced {
            Unsynced::File(file) => file.sync(),
            Unsynced::Dir(dir) => disk.sync_dir(dir),
        };
        parallel_map(&self.0, disk.readers_max(), sync).into_iter().collect()
    }
}
