//! A temporary data directory.

use std::path::PathBuf;

use tempfile::TempDir;

/// The path of a directory that does not exist yet, inside a parent that is removed on drop.
pub(crate) struct Directory(pub(crate) PathBuf, TempDir);

impl Directory {
    pub(crate) fn new() -> Self {
        // On tmpfs, the status of a server would warn that it is not durable.
        let parent = match strandline_disk::durability_warning(&std::env::temp_dir()) {
            None => tempfile::tempdir().unwrap(),
            Some(_) => tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap(),
        };
        Self(parent.path().join("data"), parent)
    }

    /// Returns the path of a file next to the directory.
    pub(crate) fn sibling(&self, name: &str) -> PathBuf {
        self.1.path().join(name)
    }
}
