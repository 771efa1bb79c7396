//! Runs `strandline serve` as a child process for the demos and the fuzzer.
//!
//! The child's standard output is always drained so that it never blocks. Its standard error goes
//! to a file, whose last lines are shown if it fails to start. Dropping the handle kills the child,
//! so a server is left behind only if this process receives SIGKILL.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use strandline_toolkit::error::{Error, Result};
use strandline_toolkit::{interrupt, program};

/// The start-up timeout. Recovery replays at most a few memtables.
const READY_MAX: Duration = Duration::from_secs(60);
/// How often to check for an interrupt while waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of log lines shown after a failed start.
const LOG_LINES: usize = 5;

/// A server running in a child process.
#[derive(Debug)]
pub(crate) struct ServerProcess {
    child: Child,
    address: SocketAddr,
}

impl ServerProcess {
    /// Starts a server on `dir` and waits until it is ready. Port 0 in `address` selects a free
    /// port. `settings` are additional flags for `serve`, and `log` is the path of its log file.
    ///
    /// # Errors
    ///
    /// Fails if the server cannot be started, exits, or is not ready within a minute.
    pub(crate) fn start(
        dir: &Path,
        address: SocketAddr,
        settings: &[String],
        log: &Path,
    ) -> Result<ServerProcess> {
        Self::start_with(dir, address, settings, log, |_| {}, |_| {})
    }

    /// Like [`start`](Self::start), but lets `adjust` change the command first. `spawned` gets the
    /// process ID before the server is ready.
    pub(crate) fn start_with(
        dir: &Path,
        address: SocketAddr,
        settings: &[String],
        log: &Path,
        adjust: impl FnOnce(&mut Command),
        spawned: impl FnOnce(u32),
    ) -> Result<ServerProcess> {
        let program = program()?;
        let log_file = File::create(log).map_err(Error::path("create file", log))?;

        let mut command = command(&program);
        adjust(&mut command);
        let mut child = command
            .arg("serve")
            .arg("--dir")
            .arg(dir)
            .arg("--listen")
            .arg(address.to_string())
            .args(settings)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(log_file)
            .spawn()
            .map_err(|source| Error::Spawn { program, source })?;
        let stdout = child.stdout.take().expect("standard output is a pipe");
        spawned(child.id());

        // From here on, an early return kills the child.
        let mut node = ServerProcess { child, address };
        let lines = follow(stdout);
        match node.wait_until_ready(&lines) {
            Ok(address) => node.address = address,
            Err(Error::NotReady { reason, .. }) => {
                return Err(Error::NotReady { reason, log: last_lines(log) });
            }
            Err(error) => return Err(error),
        }
        Ok(node)
    }

    /// Returns the address on which the server listens.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the process ID.
    pub(crate) fn id(&self) -> u32 {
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
    pub(crate) fn exit_status(&mut self) -> Option<ExitStatus> {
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

    fn wait_until_ready(&mut self, lines: &Receiver<String>) -> Result<SocketAddr> {
        let started = Instant::now();
        let not_ready = |reason: String| Error::NotReady { reason, log: String::new() };
        while started.elapsed() < READY_MAX {
            interrupt::check()?;
            match lines.recv_timeout(POLL_INTERVAL) {
                Ok(line) if line.contains("ready") => {
                    return address_in(&line).ok_or_else(|| {
                        not_ready(format!("its ready line names no address: {line}"))
                    });
                }
                Ok(_) | Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => {
                    let status = match self.child.wait() {
                        Ok(status) => status.to_string(),
                        Err(error) => error.to_string(),
                    };
                    return Err(not_ready(format!("it exited with {status}")));
                }
            }
        }
        Err(not_ready(format!("it printed nothing for {} s", READY_MAX.as_secs())))
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        self.end();
    }
}

/// Runs another subcommand to its end, with `paths` after its `words`, and returns its output.
pub(crate) fn run(words: &str, paths: &[&Path]) -> Result<Vec<u8>> {
    run_with(words, paths, |_| {})
}

/// Like [`run`], but lets `adjust` change the command first.
pub(super) fn run_with(
    words: &str,
    paths: &[&Path],
    adjust: impl FnOnce(&mut Command),
) -> Result<Vec<u8>> {
    let program = program()?;
    let mut command = command(&program);
    adjust(&mut command);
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

/// Returns a command to which the user's own settings, such as a password, do not apply.
pub(crate) fn command(program: &Path) -> Command {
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

/// Returns the first word of `line` that is a socket address.
fn address_in(line: &str) -> Option<SocketAddr> {
    let is_around = |letter: char| matches!(letter, ',' | ';' | '.' | '(' | ')' | '"');
    line.split([' ', '=', '\t']).find_map(|word| word.trim_matches(is_around).parse().ok())
}

/// Returns the last lines of a log file, joined into one line.
fn last_lines(log: &Path) -> String {
    let Ok(text) = std::fs::read_to_string(log) else { return String::new() };
    let lines: Vec<&str> = text.lines().filter(|line| !line.trim().is_empty()).collect();
    lines[lines.len().saturating_sub(LOG_LINES)..].join(" | ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_address_in_a_ready_line() {
        let expected = Some(SocketAddr::from(([127, 0, 0, 1], 6379)));
        for line in
            ["ready on 127.0.0.1:6379", "ready, addr=127.0.0.1:6379.", "(127.0.0.1:6379) ready"]
        {
            assert_eq!(address_in(line), expected, "{line}");
        }
        assert_eq!(address_in("ready [::1]:1"), Some("[::1]:1".parse().expect("an address")));
        assert_eq!(address_in("ready"), None);
    }
}
