//! Integration with service managers: readiness notification, the PID file and `daemonize`.
//!
//! `daemonize` does not fork. The command starts a second copy of itself and waits until that copy
//! is ready or has failed, so its exit code and error message are those of the real start-up.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use rustix::net::{SendFlags, SocketAddrUnix};
use strandline_cli_common::error::{EXIT_CANNOT, Error, Result};
use strandline_cli_common::{out, program};
use strandline_server::config::Config;

/// The environment variable that marks the background copy of the process.
const DETACHED: &str = "_STRANDLINE_DETACHED";
/// The environment variable in which systemd passes its notification socket.
const NOTIFY_SOCKET: &str = "NOTIFY_SOCKET";

/// Sends a state such as `READY=1` to the service manager, if there is one. See sd_notify(3).
pub(super) fn notify(state: &str) {
    let Some(name) = std::env::var_os(NOTIFY_SOCKET) else { return };
    let send = || -> io::Result<usize> {
        let address = match name.as_encoded_bytes().strip_prefix(b"@") {
            #[cfg(target_os = "linux")]
            Some(name) => SocketAddrUnix::new_abstract_name(name)?,
            _ => SocketAddrUnix::new(name.as_os_str())?,
        };
        let socket = UnixDatagram::unbound()?;
        Ok(rustix::net::sendto(socket, state.as_bytes(), SendFlags::empty(), &address)?)
    };
    if let Err(error) = send() {
        tracing::warn!(%error, "cannot notify the service manager");
    }
}

/// Returns whether this process should start a background copy and exit. It must not exit under
/// systemd or as PID 1 of a container, where that would end the service.
pub(super) fn should_detach(config: &Config) -> bool {
    let is_set = |name| std::env::var_os(name).is_some();
    let is_supervised = is_set(NOTIFY_SOCKET) || std::process::id() == 1;
    config.daemonize && !is_set(DETACHED) && !is_supervised
}

/// Starts the background copy, relays its ready lines, and returns the exit code for this process.
pub(super) fn detach() -> Result<ExitCode> {
    let program = program()?;
    let failed = |source| Error::Spawn { program: program.clone(), source };
    let mut command = Command::new(&program);
    command.args(std::env::args_os().skip(1)).env(DETACHED, "1");
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().map_err(failed)?;
    // The pipe closes when the child is ready or has exited.
    let pipe = child.stdout.take().expect("standard output is a pipe");
    let ready_lines = io::read_to_string(pipe).map_err(failed)?;
    if !ready_lines.is_empty() {
        out!("{ready_lines}");
        return Ok(ExitCode::SUCCESS);
    }
    let code = child.wait().map_err(failed)?.code().and_then(|code| u8::try_from(code).ok());
    Ok(ExitCode::from(code.filter(|code| *code != 0).unwrap_or(EXIT_CANNOT)))
}

/// In the background copy, leaves the terminal's session and releases the waiting parent.
pub(super) fn finish_detaching() {
    if std::env::var_os(DETACHED).is_none() {
        return;
    }
    let redirect = || -> io::Result<()> {
        let null = fs::File::options().write(true).open("/dev/null")?;
        // This fails only in a process group leader, which a spawned child is not.
        let _ = rustix::process::setsid();
        rustix::stdio::dup2_stderr(&null)?;
        Ok(rustix::stdio::dup2_stdout(&null)?)
    };
    if let Err(error) = redirect() {
        tracing::error!(%error, "cannot detach from the terminal");
    }
}

/// The PID file and the Unix socket, which are removed on drop.
pub(super) struct RuntimeFiles(Vec<PathBuf>);

impl RuntimeFiles {
    /// Writes the PID file. Call this after the store is locked, so that a second server that fails
    /// to start leaves the first one's files alone.
    pub(super) fn create(config: &Config) -> Self {
        let mut paths: Vec<_> = config.unixsocket.iter().cloned().collect();
        if let Some(path) = &config.pidfile {
            match write_pid(path) {
                Ok(()) => paths.push(path.to_owned()),
                // As in Redis, this is not fatal. A stock redis.conf puts the PID file in a
                // directory that may not exist.
                Err(error) => tracing::warn!(%error, "cannot write {}", path.display()),
            }
        }
        Self(paths)
    }
}

impl Drop for RuntimeFiles {
    fn drop(&mut self) {
        for path in &self.0 {
            // A leftover file is replaced at the next start.
            let _ = fs::remove_file(path);
        }
    }
}

fn write_pid(path: &Path) -> io::Result<()> {
    let mut options = fs::File::options();
    let mut file = options.write(true).create(true).truncate(true).mode(0o644).open(path)?;
    file.write_all(format!("{}\n", std::process::id()).as_bytes())
}
