//! Three-node clusters of Strandline and of etcd, as processes on this machine.
//!
//! The same load generator drives both and sends all writes to the leader. With their default
//! settings, both acknowledge a write once it is durable on a majority.

use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::etcd::Etcd;
use super::process::{Process, free_addresses};
use crate::measure::tally::Tally;
use crate::peers::{Peer, strandline};
use crate::workloads::network::{self, Client};
use crate::workloads::writes::{Opener, Shape, Store};
use crate::{Error, Result, StoreError};

const NODES: usize = 3;
/// The time allowed for electing the first leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// The time allowed for asking one node whether it leads.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// A Strandline cluster of three nodes.
pub const THREE_NODES: Opener =
    Opener { name: "strandline", open: |dir| open_strandline(dir, NODES) };

/// The Strandline server binary. It must be set before a cluster is opened.
pub static PROGRAM: OnceLock<PathBuf> = OnceLock::new();

/// Returns etcd, and a single Strandline node that shows the cost of replication.
pub fn peers() -> [Peer; 2] {
    [
        Peer::program(Opener { name: "etcd", open: open_etcd }, "etcd is not installed"),
        Peer::of(Opener { name: "strandline-alone", open: |dir| open_strandline(dir, 1) }),
    ]
}

/// A running cluster. Dropping it kills its nodes.
struct Cluster {
    name: &'static str,
    _nodes: Vec<Process>,
    leader: SocketAddr,
    durable_by: String,
    run: fn(SocketAddr, Shape, u64) -> Result<Tally, StoreError>,
}

impl Cluster {
    /// Waits until one of the nodes at `addresses` is the leader.
    fn ready<C: Client>(
        name: &'static str,
        nodes: Vec<Process>,
        addresses: &[SocketAddr],
        durable_by: String,
    ) -> Result<Box<dyn Store>> {
        let start = Instant::now();
        let mut last_error = String::new();
        while start.elapsed() < ELECTION_TIMEOUT {
            for &leader in addresses {
                let query = async { network::connect::<C>(leader).await?.check_leader().await };
                match network::block_on(QUERY_TIMEOUT, query) {
                    Ok(true) => {
                        let run = network::run::<C>;
                        return Ok(Box::new(Cluster {
                            name,
                            _nodes: nodes,
                            leader,
                            durable_by,
                            run,
                        }));
                    }
                    Ok(false) => {}
                    Err(error) => last_error = error.to_string(),
                }
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        Err(Error::NotReady { name, output: format!("no leader: {last_error}") })
    }
}

impl Store for Cluster {
    fn durable_by(&self) -> String {
        self.durable_by.clone()
    }

    fn own_load(&self, shape: Shape, slice: u64) -> Option<Result<Tally>> {
        Some((self.run)(self.leader, shape, slice).map_err(Error::store(self.name, "write")))
    }
}

fn open_strandline(dir: &Path, count: usize) -> Result<Box<dyn Store>> {
    let program = PROGRAM.get().expect("the suite sets the program first");
    let addresses = free_addresses(2 * count)?;
    let (clients, peers) = addresses.split_at(count);
    let entry = |(client, peer): (&SocketAddr, &SocketAddr)| format!("{client}@{}", peer.port());
    let members: Vec<String> = clients.iter().zip(peers).map(entry).collect();
    let mut nodes = Vec::new();
    for (id, client) in (1..).zip(clients) {
        let mut command = Command::new(program);
        command.arg("serve").arg("--dir").arg(dir.join(format!("node-{id}")));
        command.args(["--listen", &client.to_string()]);
        if count > 1 {
            command.args(["--join", &members.join(",")]);
        }
        nodes.push(Process::start(command, &dir.join(format!("output-{id}")))?);
    }
    Cluster::ready::<Resp>("strandline", nodes, clients, strandline::durable_by(dir)?)
}

fn open_etcd(dir: &Path) -> Result<Box<dyn Store>> {
    let addresses = free_addresses(2 * NODES)?;
    let (clients, peers) = addresses.split_at(NODES);
    let members: Vec<String> =
        (1..).zip(peers).map(|(id, peer)| format!("n{id}=http://{peer}")).collect();
    let mut nodes = Vec::new();
    for (id, (client, peer)) in (1..).zip(clients.iter().zip(peers)) {
        let mut command = Command::new("etcd");
        // etcd also reads settings from the environment, so pass on only PATH.
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.args(["--name", &format!("n{id}"), "--log-level", "error", "--data-dir"]);
        command.arg(dir.join(format!("n{id}")));
        for (kind, address) in [("client", client), ("peer", peer)] {
            command.args([format!("--listen-{kind}-urls"), format!("http://{address}")]);
        }
        command.args(["--advertise-client-urls", &format!("http://{client}")]);
        command.args(["--initial-advertise-peer-urls", &format!("http://{peer}")]);
        command.args(["--initial-cluster", &members.join(","), "--initial-cluster-state", "new"]);
        nodes.push(Process::start(command, &dir.join(format!("output-{id}")))?);
    }
    Cluster::ready::<Etcd>("etcd", nodes, clients, "fdatasync".into())
}

/// A connection that speaks the Redis protocol.
struct Resp {
    stream: BufReader<TcpStream>,
    request: Vec<u8>,
    line: String,
}

impl Resp {
    async fn send(&mut self, arguments: &[&[u8]]) -> std::io::Result<()> {
        self.request.clear();
        write!(self.request, "*{}\r\n", arguments.len())?;
        for argument in arguments {
            write!(self.request, "${}\r\n", argument.len())?;
            self.request.extend_from_slice(argument);
            self.request.extend_from_slice(b"\r\n");
        }
        self.stream.write_all(&self.request).await
    }

    async fn read_line(&mut self) -> Result<&str, StoreError> {
        self.line.clear();
        if self.stream.read_line(&mut self.line).await? == 0 {
            return Err("the server closed the connection".into());
        }
        match self.line.strip_prefix('-') {
            Some(error) => Err(error.trim_end().into()),
            None => Ok(self.line.trim_end()),
        }
    }
}

impl Client for Resp {
    async fn new(stream: TcpStream) -> Result<Self, StoreError> {
        Ok(Resp { stream: BufReader::new(stream), request: Vec::new(), line: String::new() })
    }

    async fn check_leader(mut self) -> Result<bool, StoreError> {
        self.put(b"ready", b"yes").await?;
        self.send(&[b"ROLE"]).await?;
        // Skip the array's length and the length of its first element.
        self.read_line().await?;
        self.read_line().await?;
        Ok(self.read_line().await? == "master")
    }

    async fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        self.send(&[b"SET", key, value]).await?;
        match self.read_line().await? {
            "+OK" => Ok(()),
            other => Err(format!("unexpected reply: {other}").into()),
        }
    }
}
