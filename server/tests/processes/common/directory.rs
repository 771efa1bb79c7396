//! A temporary data directory.

use std::path::PathBuf;

use tempfile::TempDir;

/// The path of a directory that does not exist yet, inside a parent that is removed on drop.
pub(crate) struct Directory(pub(crate) PathBuf, TempDir);

impl Directory {
    pub(crate) fn new() -> Self {
        let parent = tempfile::tempdir().unwrap();
        Self(parent.path().join("data"), parent)
    }

    /// Returns the path of a file next to the directory.
    pub(crate) fn sibling(&self, name: &str) -> PathBuf {
        self.1.path().join(name)
    }
}
