//! The directory and the process group of a run, which disappear however the run ends.
//!
//! Destructors clean up after an error or Ctrl-C. For SIGKILL there is a shell that waits for the
//! end of a pipe from this process, and then kills the process group and removes the directory. All
//! children join that group, which also keeps a terminal's Ctrl-C from reaching them.

use std::ffi::OsStr;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::temp_dir;
use tempfile::TempDir;

/// Only SIGKILL is certain to end a node. Any other signal goes to its strace first, and is lost if
/// that dies before it has passed the signal on. The shell therefore stays outside the group.
///
/// A dying process may still create a file, so the shell waits for the group to be empty. The wait
/// is bounded, because zombies count as members, and some containers never reap them.
const CLEAN_UP: &str = r#"
    read -r line
    for second in 1 2 3 4 5 6 7 8 9 10; do kill -s KILL -- "-$2" || break; sleep 1; done
    rm -rf -- "$1"
"#;

#[derive(Debug)]
pub(crate) struct Sandbox {
    // Fields are dropped in this order, so the cleaner lives for as long as the directory.
    dir: TempDir,
    _cleaner: Shell,
    /// Keeps the process group in existence while no node runs.
    group_leader: Shell,
}

impl Sandbox {
    /// Creates a directory in `parent`, with `purpose` in its name.
    pub(crate) fn create(parent: &Path, purpose: &str) -> Result<Sandbox> {
        let group_leader = Shell::start("read -r line", &[])?;
        let group = group_leader.0.id().to_string();

        let dir = temp_dir(Some(parent), purpose)?;
        let cleaner = Shell::start(CLEAN_UP, &[dir.path().as_ref(), group.as_ref()])?;
        Ok(Sandbox { dir, _cleaner: cleaner, group_leader })
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the process group that all children must join.
    pub(super) fn group(&self) -> i32 {
        self.group_leader.0.id().cast_signed()
    }
}

/// A shell in a new process group, whose input ends when this process does. Dropping it kills it.
#[derive(Debug)]
struct Shell(Child);

impl Shell {
    fn start(script: &str, arguments: &[&OsStr]) -> Result<Shell> {
        Command::new("sh")
            .args(["-c", script, "sh"])
            .args(arguments)
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map(Shell)
            .map_err(|source| Error::Spawn { program: "sh".into(), source })
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        // Both calls fail only if the shell has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use rustix::process::Signal;

    use super::*;

    #[test]
    fn the_children_of_a_dead_run_get_the_signal_that_a_tracer_cannot_lose() {
        let mut sandbox = Sandbox::create(&std::env::temp_dir(), "test").unwrap();
        let mut command = Command::new("sleep");
        command.arg("120").process_group(sandbox.group());
        let mut child = command.spawn().unwrap();

        drop(sandbox._cleaner.0.stdin.take());
        assert_eq!(child.wait().unwrap().signal(), Some(Signal::KILL.as_raw()));

        sandbox.group_leader.0.wait().unwrap();
        sandbox._cleaner.0.wait().unwrap();
        assert!(!sandbox.path().exists());
    }
}
