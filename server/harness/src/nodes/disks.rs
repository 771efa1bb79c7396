//! Damages the files of a node, and disturbs its system calls.
//!
//! A disk hangs because strace holds every sync of its node. Unlike a frozen file system, that
//! needs no root and cannot outlive the run: the kernel releases the node when strace ends.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::program;
use strandline_disk::simulated::Random;
use strandline_disk::{RealDisk, SyncMethod};

use super::{Administration, Nodes, Sandbox, clean_command, remove_dir};

/// The system calls that make a write durable, unless io_uring is used.
const SYNCS: &str = "pwritev2,fdatasync,fsync";
/// A flipped bit is within this many bytes from the start of its file.
const FLIP_OFFSET_MAX: u64 = 1 << 20;

/// A kind of damage to a file.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Damage {
    FlippedBit,
    CutInHalf,
}

impl Damage {
    /// Changes a file in place, so that a node that has opened it sees the damage.
    fn apply(self, path: &Path, random: &mut Random) -> io::Result<()> {
        let file = File::options().read(true).write(true).open(path)?;
        if let Damage::CutInHalf = self {
            return file.set_len(file.metadata()?.len() / 2);
        }

        let mut bytes = Vec::new();
        (&file).take(FLIP_OFFSET_MAX).read_to_end(&mut bytes)?;
        // The zeros at the end are preallocated space.
        let Some(last) = bytes.iter().rposition(|byte| *byte != 0) else { return Ok(()) };
        let offset = random.index(last + 1);
        file.write_all_at(&[bytes[offset] ^ (1 << random.below(8))], offset as u64)
    }
}

/// The syncs of a process that fail with `EIO`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SyncFailure {
    /// The call that fails. strace counts from 1, for each thread and each system call.
    pub(crate) call: u64,
    /// Whether all later calls fail too.
    pub(crate) is_lasting: bool,
    /// The sync method, unless the server chooses it.
    pub(crate) method: Option<SyncMethod>,
    /// Whether the kernel seems to forbid io_uring, as it does in many containers.
    pub(crate) forbids_io_uring: bool,
}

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
        let Some(pid) = self.server(id).process_id() else { return false };
        let status = fs::read_to_string(format!("/proc/{pid}/status"));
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

    /// Returns the files of a node's first group that match a pattern such as `log/*.segment`.
    pub(crate) fn files(&self, id: u64, pattern: &str) -> Vec<PathBuf> {
        let (folder, name) = pattern.split_once('/').unwrap_or(("", pattern));
        let matches = |found: &str| match name.split_once('*') {
            Some((start, end)) => found.starts_with(start) && found.ends_with(end),
            None => found == name,
        };

        let entries = fs::read_dir(self.dir(id).join("groups/1").join(folder));
        let entries = entries.into_iter().flatten().flatten();
        let found = entries.filter(|entry| matches(&entry.file_name().to_string_lossy()));
        found.map(|entry| entry.path()).collect()
    }

    pub(crate) fn oldest_table(&self, id: u64) -> Option<PathBuf> {
        self.files(id, "state/*.table").into_iter().min()
    }

    /// Damages each of the [`files`](Self::files) of a node, which may be running.
    pub(crate) fn damage(
        &self,
        id: u64,
        pattern: &str,
        damage: Damage,
        random: &mut Random,
    ) -> Result<()> {
        for path in self.files(id, pattern) {
            match damage.apply(&path, random) {
                // A compaction has just removed it.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                result => result.map_err(Error::path("damage", &path))?,
            }
        }
        Ok(())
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

    /// Returns whether the nodes' file system supports a sync method.
    pub(crate) fn supports(&self, method: SyncMethod) -> bool {
        RealDisk::open(self.sandbox.path(), Some(method)).is_ok()
    }

    /// Starts a node under strace, so that the syncs of its start-up can fail too.
    pub(crate) fn start_failing(&mut self, id: u64, failure: SyncFailure) -> Result<()> {
        let calls = format!("{SYNCS},io_uring_enter");
        let onwards = if failure.is_lasting { "+" } else { "" };

        // With `-D`, the child is the server itself, so its lock is free once it has been killed.
        let mut strace = clean_command("strace");
        strace.args(["-Dfqq", "--seccomp-bpf", "-o"]).arg(self.trace_path());
        strace.arg(format!("-etrace={calls},io_uring_setup"));
        strace.arg(format!("-einject={calls}:error=EIO:when={}{onwards}", failure.call));
        strace.args(failure.forbids_io_uring.then_some("-einject=io_uring_setup:error=EPERM"));
        strace.arg(program()?);

        let mut flags = self.flags(id, id);
        flags.extend(failure.method.map(|method| format!("--wal-sync-method={method}")));
        // The previous strace may still be writing to its file, if there is one.
        let _ = fs::remove_file(self.trace_path());
        let process = self.launch_with(strace, id, &self.dir(id), &flags)?;
        self.server_mut(id).adopt(process);
        Ok(())
    }

    /// Counts the syncs that have failed since [`start_failing`](Self::start_failing).
    pub(crate) fn failed_syncs(&self) -> Result<usize> {
        let path = self.trace_path();
        let trace = fs::read_to_string(&path).map_err(Error::path("read", &path))?;
        Ok(trace.lines().filter(|line| line.contains("EIO") && line.contains("(INJECTED)")).count())
    }

    fn trace_path(&self) -> PathBuf {
        self.sandbox.path().join("trace")
    }

    /// Starts strace, which injects `effect` into the syncs of a running node.
    pub(crate) fn trace(&mut self, id: u64, effect: &str) -> Result<Administration> {
        let pid = self.server(id).process_id().expect("the node is running");
        self.spawn("strace".into(), strace_arguments(pid, effect).split(' '))
    }
}
