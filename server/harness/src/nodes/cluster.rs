//! Starts, forms, stops and restarts real servers, for the fuzzer, the demos and the process tests.
//!
//! A [`Server`] keeps its addresses, its directory and its flags from one process to the next. A
//! [`Cluster`] is a list of servers that find each other through the setting `join`. The owner
//! chooses the addresses and all settings, and passes those on as flags or in a configuration file.

use std::borrow::BorrowMut;
use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::interrupt;
use strandline_client::{Connection, Options};

use super::launcher::Launcher;
use super::process::ServerProcess;
use super::remove_dir;

/// How often a new server is asked whether it has joined.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A server, which is running or down. Dropping it kills its process.
pub struct Server {
    /// The host in its addresses.
    pub host: IpAddr,
    /// Its port for clients.
    pub port: u16,
    /// The port that its peers call, which may be that of a relay.
    pub peer_port: u16,
    /// The flags of its next start. They must agree with its addresses and its data directory.
    pub flags: Vec<OsString>,
    /// The node to which the launcher attributes its logs and its connections.
    pub(super) id: u64,
    data: PathBuf,
    launcher: Arc<Launcher>,
    /// `None` while the server is down.
    process: Option<ServerProcess>,
}

impl Server {
    /// Returns a server with the data directory `data`, which is down and has no flags yet.
    pub fn new(launcher: Arc<Launcher>, data: PathBuf, client: SocketAddr, peer_port: u16) -> Self {
        Server {
            host: client.ip(),
            port: client.port(),
            peer_port,
            flags: Vec::new(),
            id: 0,
            data,
            launcher,
            process: None,
        }
    }

    /// Starts the server unless it is running, and waits until it accepts connections.
    ///
    /// # Errors
    ///
    /// [`Error::NotReady`] if it exits, or is not ready within the launcher's timeout.
    pub fn start(&mut self) -> Result<()> {
        self.start_with(|_| {})
    }

    /// Like [`start`](Self::start), but lets `adjust` change the command of this one process.
    pub fn start_with(&mut self, adjust: impl FnOnce(&mut Command)) -> Result<()> {
        if self.process.is_none() {
            let add_flags = |command: &mut Command| adjust(command.args(&self.flags));
            let process = self.launcher.launch(self.id, self.launcher.command()?, add_flags)?;
            self.process = Some(process);
        }
        Ok(())
    }

    /// Takes over a process that was started in another way, such as under strace.
    pub fn adopt(&mut self, process: ServerProcess) {
        self.process = Some(process);
    }

    /// Returns the process ID, unless the server is down.
    pub fn process_id(&self) -> Option<u32> {
        self.process.as_ref().map(ServerProcess::id)
    }

    /// Kills the server with SIGKILL, if it still runs.
    pub fn stop(&mut self) {
        self.process = None;
    }

    /// Like [`stop`](Self::stop), but fails if the server had exited by itself.
    pub(super) fn crash(&mut self) -> Result<()> {
        self.process.take().map_or(Ok(()), ServerProcess::kill)
    }

    pub(super) fn signal(&mut self, signal: Signal) {
        if let Some(process) = &mut self.process {
            process.signal(signal);
        }
    }

    /// Returns how the server has exited, if it has. From then on it counts as down.
    pub fn reap(&mut self) -> Option<ExitStatus> {
        self.process.as_mut()?.exit_status().inspect(|_| self.process = None)
    }

    /// Deletes the data directory.
    ///
    /// # Panics
    ///
    /// Panics if the server is running.
    pub fn remove_data(&self) -> Result<()> {
        assert!(self.process.is_none(), "the server of {} is running", self.data.display());
        remove_dir(self.data.clone())
    }

    /// Founds a cluster on a server that waits for one, with `strandline cluster init`.
    pub fn init(&self) -> Result<()> {
        self.launcher.run(&format!("cluster init --node {}", self.client_address()), &[])
    }

    /// Waits until the server belongs to a cluster.
    ///
    /// # Errors
    ///
    /// [`Error::NotReady`] with its last status, if it has not joined within `timeout`.
    pub fn await_member(&self, timeout: Duration) -> Result<()> {
        let began = Instant::now();
        loop {
            let status = self.status().unwrap_or_default();
            if status["map_version"].is_u64() {
                return Ok(());
            }

            if began.elapsed() >= timeout {
                let address = self.client_address();
                let reason = format!("{address} joined no cluster within {} s", timeout.as_secs());
                return Err(Error::NotReady { reason, log: status.to_string() });
            }
            interrupt::check()?;
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn status(&self) -> Option<Value> {
        let address = self.client_address().to_string();
        let mut connection = Connection::connect(&address, &Options::default()).ok()?;
        serde_json::from_slice(connection.ask(&[b"STATUS"]).ok()?.bytes()?).ok()
    }

    fn client_address(&self) -> SocketAddr {
        SocketAddr::new(self.host, self.port)
    }
}

/// The servers of a cluster, sharded or not. `N` is a [`Server`], or a type that contains one.
pub struct Cluster<N = Server> {
    /// Founders get their node IDs in this order.
    pub nodes: Vec<N>,
}

impl<N: BorrowMut<Server>> Cluster<N> {
    /// Returns the value of `join` that lists all present servers, each as `HOST:PORT@PEERPORT`.
    pub fn join_list(&self) -> String {
        let entry = |server: &Server| format!("{}@{}", server.client_address(), server.peer_port);
        self.servers().map(entry).collect::<Vec<_>>().join(",")
    }

    /// Creates certificates in `dir`, and returns the settings that turn on TLS between the nodes.
    /// The certificate names `host`, if there is one.
    ///
    /// # Panics
    ///
    /// Panics if the cluster has no server.
    pub fn create_certificates(
        &self,
        dir: &Path,
        host: Option<&str>,
    ) -> Result<[(&'static str, PathBuf); 3]> {
        let host = host.map(|host| format!(" --host {host}")).unwrap_or_default();
        let server = self.servers().next().expect("the cluster has a server");
        server.launcher.run(&format!("cluster certificates{host} --dir"), &[dir])?;

        Ok([
            ("cluster-tls-cert", dir.join("node.pem")),
            ("cluster-tls-key", dir.join("node.key")),
            ("cluster-tls-ca", dir.join("authority.pem")),
        ])
    }

    /// Starts each server that is down, and waits until it accepts connections.
    pub fn start(&mut self) -> Result<()> {
        for node in &mut self.nodes {
            node.borrow_mut().start()?;
        }
        Ok(())
    }

    /// Waits until the started servers have formed a cluster, for at most `timeout` each.
    pub fn form(&self, timeout: Duration) -> Result<()> {
        // Several founders form a cluster by themselves, but a single one must be told to.
        if let [only] = &self.nodes[..] {
            only.borrow().init()?;
        }

        for server in self.servers() {
            server.await_member(timeout)?;
        }
        Ok(())
    }

    fn servers(&self) -> impl Iterator<Item = &Server> {
        self.nodes.iter().map(N::borrow)
    }
}
