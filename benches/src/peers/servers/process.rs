//! Runs servers as child processes, which are killed when their handles are dropped.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use tempfile::TempDir;

use crate::measure::process::Process;
use crate::workloads::store_dir;

/// The time allowed for a server to answer its first PING.
const READY_WITHIN: Duration = Duration::from_secs(60);
const PING_INTERVAL: Duration = Duration::from_millis(20);
/// The number of characters of output shown if a server fails to start.
const OUTPUT_SHOWN: usize = 500;

/// A running server that speaks the Redis protocol.
#[derive(Debug)]
pub(super) struct Server {
    process: Process,
    address: SocketAddr,
    /// Declared after `process`, so that it is removed after the process has exited.
    dir: TempDir,
}

impl Server {
    /// Starts a server and waits until it answers PING. `command` builds the command line from a
    /// directory and a port.
    ///
    /// # Errors
    ///
    /// Fails if the server cannot be started or does not answer.
    pub(super) fn start(
        name: &'static str,
        parent: &Path,
        command: impl FnOnce(&Path, u16) -> Command,
    ) -> Result<Server> {
        let dir = store_dir(name, parent)?;
        let address = free_addresses(1)?[0];
        let log = dir.path().join("output");
        let process = Process::start(command(dir.path(), address.port()), &log)?;
        let mut server = Server { process, address, dir };
        let started = Instant::now();
        loop {
            if ping(address).is_ok() {
                return Ok(server);
            }
            let gone = server.process.0.try_wait()?.is_some();
            if gone || started.elapsed() > READY_WITHIN {
                let output = std::fs::read_to_string(&log).unwrap_or_default();
                let skipped = output.chars().count().saturating_sub(OUTPUT_SHOWN);
                let output: String = output.chars().skip(skipped).collect();
                bail!("{name} did not become ready: {}", output.trim());
            }
            std::thread::sleep(PING_INTERVAL);
        }
    }

    /// Returns the address that the server listens on.
    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the server's directory.
    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }
}

/// Returns `count` distinct loopback addresses that are currently unused.
pub(super) fn free_addresses(count: usize) -> Result<Vec<SocketAddr>> {
    let listeners = (0..count).map(|_| TcpListener::bind(("127.0.0.1", 0)));
    let listeners: Vec<_> = listeners.collect::<Result<_, _>>()?;
    Ok(listeners.iter().map(TcpListener::local_addr).collect::<Result<_, _>>()?)
}

/// Sends one PING and checks the reply.
fn ping(address: SocketAddr) -> std::io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(1))?;
    stream.set_read_timeout(Some(Duration::from_secs(1)))?;
    stream.write_all(b"*1\r\n$4\r\nPING\r\n")?;
    let mut answer = [0; 7];
    stream.read_exact(&mut answer)?;
    match &answer {
        b"+PONG\r\n" => Ok(()),
        _ => Err(std::io::ErrorKind::InvalidData.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_exits_is_reported_with_its_output() {
        let dir = tempfile::tempdir().unwrap();
        let error = Server::start("dying", dir.path(), |_, _| {
            let mut command = Command::new("sh");
            command.args(["-c", "echo no space left; exit 3"]);
            command
        })
        .unwrap_err();
        assert!(error.to_string().contains("no space left"), "{error}");
    }

    #[test]
    fn a_program_that_is_missing_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let error =
            Server::start("missing", dir.path(), |_, _| Command::new("no-such-program-here"))
                .unwrap_err();
        assert!(error.to_string().contains("no-such-program-here"), "{error}");
    }
}
