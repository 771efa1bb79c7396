//! Damages the files of a node, and disturbs its system calls.

use std::fs;
use std::path::PathBuf;

use super::{Administration, Nodes, remove_dir};
use crate::error::{Error, Result};

impl Nodes<'_> {
    /// Deletes the directory of a running node.
    pub(in crate::fuzz::cluster) fn unlink(&self, id: u64) -> Result<()> {
        // Without the rename, the node could create files while the tree is being deleted.
        let path = self.dir(id);
        let moved = path.with_extension("removed");
        fs::rename(&path, &moved).map_err(Error::path("rename", &path))?;
        remove_dir(moved)
    }

    pub(in crate::fuzz::cluster) fn oldest_table(&self, id: u64) -> Option<PathBuf> {
        let entries = fs::read_dir(self.dir(id).join("groups/1/state")).ok()?;
        let paths = entries.flatten().map(|entry| entry.path());
        paths.filter(|path| path.extension().is_some_and(|kind| kind == "table")).min()
    }

    /// Flips a bit in the middle of the oldest table of a node that is down.
    pub(in crate::fuzz::cluster) fn flip_bit(&self, id: u64) -> Result<()> {
        let Some(path) = self.oldest_table(id) else { return Ok(()) };
        let mut bytes = fs::read(&path).map_err(Error::path("read", &path))?;
        let middle = bytes.len() / 2;
        if let Some(byte) = bytes.get_mut(middle) {
            *byte ^= 0x10;
        }
        fs::write(&path, bytes).map_err(Error::path("write", &path))
    }

    /// Starts strace, which injects `effect` into these system calls of a running node.
    pub(in crate::fuzz::cluster) fn trace(
        &mut self,
        id: u64,
        calls: &str,
        effect: &str,
    ) -> Result<Administration> {
        let pid = self.node(id).process.as_ref().expect("the node is running").id();
        let line =
            format!("-fqq -o /dev/null -p {pid} -e trace={calls} -e inject={calls}:{effect}");
        self.spawn("strace".into(), line.split(' '))
    }
}
