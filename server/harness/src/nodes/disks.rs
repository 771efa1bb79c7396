//! Damages the files of a node, and disturbs its system calls.
//!
//! A disk hangs because strace holds every sync of its node. Unlike a frozen file system, that
//! needs no root and cannot outlive the run: the kernel releases the node when strace ends.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use strandline_disk::{RealDisk, SyncMethod};
use strandline_toolkit::error::{Error, Result};

use super::{Administration, Nodes, Sandbox, remove_dir};

/// The system calls that make a write durable, unless io_uring is used.
const SYNCS: &str = "pwritev2,fdatasync,fsync";

/// Returns the flags with which strace sees a node's syncs. It does not see those of io_uring.
pub(super) fn hanging_flags(sandbox: &Sandbox) -> &'static str {
    // Where `pwritev2` cannot be used, io_uring cannot either.
    let is_usable = RealDisk::open(sandbox.path(), Some(SyncMethod::Pwritev2)).is_ok();
    if is_usable { " --wal-sync-method pwritev2" } else { "" }
}

/// Lets the children of this process trace a command. Without that, many Linux distributions allow
/// it only to root and to the command's ancestors.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "only the child itself can give this permission")]
pub(super) fn allow_tracing(command: &mut Command) {
    use rustix::process::{PTracer, getpid, set_ptracer};
    use std::os::unix::process::CommandExt;

    let parent = getpid();
    let allow = move || {
        // This fails on a kernel that has no such restriction.
        let _ = set_ptracer(PTracer::ProcessID(parent));
        Ok(())
    };
    // SAFETY: The closure makes one system call, and neither allocates nor takes a lock.
    unsafe { command.pre_exec(allow) };
}

#[cfg(not(target_os = "linux"))]
pub(super) fn allow_tracing(_: &mut Command) {}

/// Checks that strace is installed, and may attach to a process that is started like a node.
pub(crate) fn check_tracing() -> std::result::Result<(), String> {
    // The shell ends as soon as it is traced or this process is gone, and strace ends with it.
    const UNTIL_TRACED: &str = "while grep -q '^TracerPid:.0' /proc/$$/status && kill -0 $PPID; \
                                do sleep 0.01; done";

    let mut shell = Command::new("sh");
    allow_tracing(shell.args(["-c", UNTIL_TRACED]).stderr(Stdio::null()));
    let mut shell = shell.spawn().map_err(|error| format!("cannot start sh: {error}"))?;
    let line = strace_arguments(shell.id(), "delay_enter=1");
    let traced = Command::new("strace").args(line.split(' ')).output();
    // Both calls fail only if the shell has already exited.
    let _ = shell.kill();
    let _ = shell.wait();

    let output = traced.map_err(|error| format!("cannot start strace: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    Err(format!("strace cannot attach to a node: {}", errors.lines().last().unwrap_or_default()))
}

fn strace_arguments(process: u32, effect: &str) -> String {
    format!("-fqq -o /dev/null -p {process} -e trace={SYNCS} -e inject={SYNCS}:{effect}")
}

impl Nodes<'_> {
    /// Returns whether strace sees the syncs of a node. Every third node keeps the default sync
    /// method instead, so that the run tests that too.
    pub(crate) fn can_hang(&self, id: u64) -> bool {
        self.hanging_flags.is_some() && !id.is_multiple_of(3)
    }

    /// Returns whether a tracer has attached to a running node.
    pub(crate) fn is_traced(&self, id: u64) -> bool {
        let Some(process) = &self.members[&id].process else { return false };
        let status = fs::read_to_string(format!("/proc/{}/status", process.id()));
        status.is_ok_and(|status| !status.contains("TracerPid:\t0\n"))
    }

    /// Deletes the directory of a running node.
    pub(crate) fn unlink(&self, id: u64) -> Result<()> {
        // Without the rename, the node could create files while the tree is being deleted.
        let path = self.dir(id);
        let moved = path.with_extension("removed");
        fs::rename(&path, &moved).map_err(Error::path("rename", &path))?;
        remove_dir(moved)
    }

    pub(crate) fn oldest_table(&self, id: u64) -> Option<PathBuf> {
        let entries = fs::read_dir(self.dir(id).join("groups/1/state")).ok()?;
        let paths = entries.flatten().map(|entry| entry.path());
        paths.filter(|path| path.extension().is_some_and(|kind| kind == "table")).min()
    }

    /// Flips a bit in the middle of the oldest table of a node that is down.
    pub(crate) fn flip_bit(&self, id: u64) -> Result<()> {
        let Some(path) = self.oldest_table(id) else { return Ok(()) };
        let mut bytes = fs::read(&path).map_err(Error::path("read", &path))?;
        let middle = bytes.len() / 2;
        if let Some(byte) = bytes.get_mut(middle) {
            *byte ^= 0x10;
        }
        fs::write(&path, bytes).map_err(Error::path("write", &path))
    }

    /// Starts strace, which injects `effect` into the syncs of a running node.
    pub(crate) fn trace(&mut self, id: u64, effect: &str) -> Result<Administration> {
        let pid = self.node(id).process.as_ref().expect("the node is running").id();
        self.spawn("strace".into(), strace_arguments(pid, effect).split(' '))
    }
}
