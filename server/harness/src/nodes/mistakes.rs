//! Copies directories and starts processes in ways that an operator should not.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use strandline_cli_common::error::{Error, Result};

use super::{Nodes, remove_dir};
use crate::nodes::process::ServerProcess;

/// The id whose addresses a clone uses. No member has it.
pub(crate) const CLONE: u64 = 0;

impl Nodes<'_> {
    /// Copies the directory of a node that is down. There is one copy at a time.
    pub(crate) fn save_copy(&mut self, id: u64) -> Result<()> {
        assert!(self.server(id).process_id().is_none(), "node {id} is running");
        let path = self.dir(id);
        copy_dir(&path, &self.copy_path()).map_err(Error::path("copy", &path))
    }

    /// Replaces the directory of a node that is down with the copy.
    pub(crate) fn roll_back(&mut self, id: u64) -> Result<()> {
        self.wipe(id)?;
        let path = self.copy_path();
        fs::rename(&path, self.dir(id)).map_err(Error::path("rename", &path))
    }

    pub(crate) fn remove_copy(&self) -> Result<()> {
        remove_dir(self.copy_path())
    }

    /// Starts the copy of node `id` at the addresses of [`CLONE`].
    pub(crate) fn start_clone(&mut self, id: u64) -> Result<ServerProcess> {
        let flags = self.flags(id, CLONE);
        self.launch(CLONE, &self.copy_path(), &flags)
    }

    /// Starts a node that is down with the opposite value of `cluster-enabled`.
    pub(crate) fn start_misconfigured(&mut self, id: u64) -> Result<ServerProcess> {
        let wrong = if self.topology.is_sharded() { "no" } else { "yes" };
        let mut flags = self.flags(id, id);
        flags.push(format!("--cluster-enabled={wrong}"));
        self.launch(id, &self.dir(id), &flags)
    }

    fn copy_path(&self) -> PathBuf {
        self.sandbox.path().join("copy")
    }
}

fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());

        // The reserve is large, holds no data, and is created again at the next start.
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else if entry.file_name() != "RESERVE" {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
