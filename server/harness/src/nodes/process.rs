//! Runs `strandline serve` as a child process for the fuzzer, the demos and the process tests.
//!
//! The child's standard output is always drained so that it never blocks. Its standard error goes
//! to a file, whose last lines are shown if it fails to start. Dropping the handle kills the child,
//! so a server is left behind only if this process receives SIGKILL.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::{interrupt, program};

/// The usual start-up timeout. Recovery replays at most a few memtables.
pub(crate) const READY_MAX: Duration = Duration::from_secs(60);
/// How often to check for an interrupt while waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of log lines shown after a failed start.
const LOG_LINES: usize = 5;

/// A server running in a child process.
#[derive(Debug)]
pub struct ServerProcess {
    child: Child,
    /// The file with its standard error, unless the process was adopted.
    log: Option<PathBuf>,
}

impl ServerProcess {
    /// Starts a server that logs to the file `log`, and does not wait for it. `command` must end
    /// with the path of `strandline`, and `adjust` adds the flags of `serve`.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be created or the program cannot be run.
    pub fn spawn(
        mut command: Command,
        log: &Path,
        adjust: impl FnOnce(&mut Command),
    ) -> Result<ServerProcess> {
        let log_file = File::create(log).map_err(Error::path("create file", log))?;
        adjust(command.arg("serve").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log_file));

        let program = command.get_program().into();
        let child = command.spawn().map_err(|source| Error::Spawn { program, source })?;
        Ok(ServerProcess { child, log: Some(log.to_owned()) })
    }

    /// Takes over a process that was started in another way, such as a Redis.
    pub fn adopt(child: Child) -> ServerProcess {
        ServerProcess { child, log: None }
    }

    /// Waits until the server accepts connections, and returns the first address that it prints.
    ///
    /// # Errors
    ///
    /// [`Error::NotReady`] if the server exits, or is not ready within `timeout`.
    ///
    /// # Panics
    ///
    /// Panics unless this is the first call after [`spawn`](Self::spawn).
    pub fn await_ready(&mut self, timeout: Duration) -> Result<String> {
        let lines = follow(self.child.stdout.take().expect("standard output is a pipe"));
        let started = Instant::now();
        let reason = loop {
            interrupt::check()?;
            match lines.recv_timeout(POLL_INTERVAL) {
                Ok(line) => match line.strip_prefix("ready on ") {
                    Some(address) => return Ok(address.to_owned()),
                    None => break format!("its first line is `{line}`"),
                },
                Err(RecvTimeoutError::Timeout) if started.elapsed() < timeout => {}
                Err(RecvTimeoutError::Timeout) => {
                    break format!("it printed nothing for {} s", timeout.as_secs());
                }
                Err(RecvTimeoutError::Disconnected) => match self.child.wait() {
                    Ok(status) => break format!("it exited with {status}"),
                    Err(error) => break error.to_string(),
                },
            }
        };
        Err(Error::NotReady {
            reason,
            log: self.log.as_deref().map(last_lines).unwrap_or_default(),
        })
    }

    /// Returns the process ID.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Kills the server with SIGKILL and waits for it to exit.
    ///
    /// # Errors
    ///
    /// Fails if the server had already exited, because the crash would then prove nothing.
    pub(crate) fn kill(mut self) -> Result<()> {
        if let Ok(Some(status)) = self.child.try_wait() {
            return Err(Error::EarlyExit { output: status.to_string() });
        }
        self.end();
        Ok(())
    }

    /// Returns how the server has exited, if it has.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Sends a signal, unless the server has exited and its process ID may have been reused.
    pub(crate) fn signal(&mut self, signal: Signal) {
        if self.exit_status().is_none() {
            // A child that has not been waited for always exists.
            let _ = kill_process(Pid::from_child(&self.child), signal);
        }
    }

    fn end(&mut self) {
        // Both calls fail only if the child has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        self.end();
    }
}

/// Runs another subcommand to its end, with `paths` after its `words`, and returns its output.
pub(crate) fn run(words: &str, paths: &[&Path]) -> Result<Vec<u8>> {
    run_command(clean_command(program()?), words, paths)
}

/// Like [`run`], with a prepared command for `strandline`.
pub(super) fn run_command(mut command: Command, words: &str, paths: &[&Path]) -> Result<Vec<u8>> {
    let program = command.get_program().into();
    let output = command.args(words.split(' ')).args(paths).output();
    let output = output.map_err(|source| Error::Spawn { program, source })?;

    // Ctrl-C ends the child too, which is no failure of its own.
    interrupt::check()?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        return Err(Error::Refused { reason: format!("{} ({})", message.trim(), output.status) });
    }
    Ok(output.stdout)
}

/// Returns a command that inherits no `STRANDLINE_*` variable. A server would otherwise apply the
/// user's own settings, such as a password, and take `STRANDLINE_SEED` for an unknown setting.
pub fn clean_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("STRANDLINE_") {
            command.env_remove(name);
        }
    }
    command
}

/// Forwards the server's output lines to a channel from a background thread.
fn follow(stdout: ChildStdout) -> Receiver<String> {
    let (sender, receiver) = channel();
    std::thread::spawn(move || {
        for line in BufReader::new(stdout).lines() {
            let Ok(line) = line else { break };
            // The receiver is dropped once the server is ready. Keep reading so that the server
            // never blocks.
            let _ = sender.send(line);
        }
    });
    receiver
}

/// Returns the last lines of a log file, joined into one line.
fn last_lines(log: &Path) -> String {
    let Ok(text) = std::fs::read_to_string(log) else { return String::new() };
    let lines: Vec<&str> = text.lines().filter(|line| !line.trim().is_empty()).collect();
    lines[lines.len().saturating_sub(LOG_LINES)..].join(" | ")
}
