//! The directory and the process group of a run, which disappear however the run ends.
//!
//! Destructors clean up after an error or Ctrl-C. For SIGKILL there is a shell that waits for the
//! end of a pipe from this process, and then ends its process group and removes the directory. All
//! children join that group, which also keeps a terminal's Ctrl-C from reaching them.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use strandline_toolkit::error::{Error, Result};
use strandline_toolkit::temp_dir;
use tempfile::TempDir;

/// SIGKILL would end the shell too. The servers do not handle SIGUSR1, so it kills them, and a
/// paused one as soon as it continues. The kernel sends SIGHUP to an orphaned group.
const CLEAN_UP: &str =
    r#"trap '' USR1 HUP; read -r line; kill -s USR1 0; kill -s CONT 0; sleep 1; rm -rf -- "$1""#;

#[derive(Debug)]
pub(crate) struct Sandbox {
    dir: TempDir,
    shell: Child,
}

impl Sandbox {
    /// Creates a directory in `parent`, with `purpose` in its name.
    pub(crate) fn create(parent: &Path, purpose: &str) -> Result<Sandbox> {
        let dir = temp_dir(Some(parent), purpose)?;
        let shell = Command::new("sh")
            .args(["-c", CLEAN_UP, "sh"])
            .arg(dir.path())
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map_err(|source| Error::Spawn { program: "sh".into(), source })?;
        Ok(Sandbox { dir, shell })
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Makes a command join the process group.
    pub(super) fn adopt(&self, command: &mut Command) {
        command.process_group(self.shell.id().cast_signed());
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        // Both calls fail only if the shell has already exited.
        let _ = self.shell.kill();
        let _ = self.shell.wait();
    }
}
