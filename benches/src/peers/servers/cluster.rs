//! Starts three-node clusters on this machine for `compare cluster`, and measures their failover.
//!
//! The systems are Strandline, Valkey, etcd and the *floor*, a minimal replicator that gives a
//! lower bound on the cost of a write. `compare sustained-server` also starts its servers here.
//!
//! The same load generator drives all of them and sends all writes to the leader. A write counts
//! once it is durable on a majority. For Valkey, that takes a `WAITAOF` after each `SET`.

use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::etcd::Etcd;
use super::floor::Floor;
use super::process::free_addresses;
use super::redis::peer_command;
use super::relay::Relay;
use crate::measure::process::Process;
use crate::measure::rounds::{Contestant, Turn};
use crate::measure::tally::Tally;
use crate::peers::{Peer, strandline};
use crate::workloads::network::{self, Client};
use crate::workloads::store_dir;
use crate::workloads::writes::{Opener, Shape, Store};

const NODES: usize = 3;
const VALKEY: &str = "valkey-server";
/// The time allowed for electing the first leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// The time allowed for asking one node whether it leads.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// A new cluster gets this long to measure its links before its leader is killed.
const SETTLING_TIME: Duration = Duration::from_secs(2);
/// The interval between the writes that look for the end of a failover.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(20);

/// A Strandline cluster of three nodes.
pub const THREE_NODES: Opener =
    Opener { name: "strandline", open: |dir| open_strandline(dir, NODES) };

/// The Strandline server binary. It must be set before a cluster is opened.
pub static PROGRAM: OnceLock<PathBuf> = OnceLock::new();

/// The round trip between the nodes of a cluster. If it is set, a `Relay` in front of each node
/// delays their traffic. Otherwise they talk directly.
pub static ROUND_TRIP: OnceLock<Duration> = OnceLock::new();

/// Returns the systems to compare with, for a load with this many connections. A single Strandline
/// node is among them, to show the cost of replication.
pub fn peers(connections: usize) -> [Peer; 4] {
    let mut valkey =
        Peer::program(Opener { name: VALKEY, open: open_valkey }, "valkey-server is not installed");
    if connections == 1 {
        valkey.opener = Err("without other writers, WAITAOF takes up to a second");
    }

    let mut floor = Peer::of(Opener { name: "floor", open: open_floor });
    if ROUND_TRIP.get().is_some() {
        floor.opener = Err("it has no links that can be delayed");
    }

    [
        floor,
        valkey,
        Peer::program(Opener { name: "etcd", open: open_etcd }, "etcd is not installed"),
        Peer::of(Opener { name: "strandline-alone", open: |dir| open_strandline(dir, 1) }),
    ]
}

/// A running cluster. Dropping it ends its nodes.
struct Cluster {
    _nodes: Box<dyn Sync>,
    leader: SocketAddr,
    durable_by: String,
    /// The load generator for this cluster's protocol. It gets the leader, the load and a seed.
    run: fn(SocketAddr, Shape, u64) -> Result<Tally>,
}

/// Returns a store whose `leader` is driven by clients of type `C`.
fn cluster<C: Client>(
    nodes: impl Sync + 'static,
    leader: SocketAddr,
    durable_by: &str,
) -> Box<dyn Store> {
    let durable_by = durable_by.into();
    Box::new(Cluster { _nodes: Box::new(nodes), leader, durable_by, run: network::run::<C> })
}

/// Waits until one of the nodes at `addresses` is the leader, and returns it.
fn find_leader<C: Client>(addresses: &[SocketAddr]) -> Result<SocketAddr> {
    let start = Instant::now();
    let mut last_error = String::new();
    while start.elapsed() < ELECTION_TIMEOUT {
        for &address in addresses {
            let query = async { network::connect::<C>(address).await?.check_leader().await };
            match network::block_on(QUERY_TIMEOUT, query) {
                Ok(true) => return Ok(address),
                Ok(false) => {}
                Err(error) => last_error = error.to_string(),
            }
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    bail!("there is no leader: {last_error}")
}

impl Store for Cluster {
    fn durable_by(&self) -> String {
        self.durable_by.clone()
    }

    fn own_load(&self, shape: Shape, slice: u64) -> Option<Result<Tally>> {
        Some((self.run)(self.leader, shape, slice))
    }
}

/// The addresses of one node.
#[derive(Clone, Copy)]
struct Ports {
    client: SocketAddr,
    /// The address on which it listens for the other nodes.
    peer: SocketAddr,
    /// The address to which the other nodes send: that of its relay if it has one, or else `peer`.
    advertised: SocketAddr,
}

/// Chooses the addresses of `count` nodes, and starts their relays if `ROUND_TRIP` is set.
fn connect_nodes(count: usize) -> Result<(Vec<Ports>, Vec<Relay>)> {
    let mut all = Vec::new();
    let mut relays = Vec::new();
    for &[client, peer, relay] in free_addresses(3 * count)?.as_chunks().0 {
        let mut advertised = peer;
        if let Some(round_trip) = ROUND_TRIP.get() {
            relays.push(Relay::start(relay, peer, *round_trip / 2)?);
            advertised = relay;
        }
        all.push(Ports { client, peer, advertised });
    }
    Ok((all, relays))
}

/// The running processes of a server or a cluster.
pub(crate) struct Nodes {
    processes: Vec<Process>,
    _relays: Vec<Relay>,
    addresses: Vec<SocketAddr>,
    leader: SocketAddr,
}

impl Nodes {
    /// Starts a single server or a cluster, and waits until it takes writes.
    pub(crate) fn strandline(program: &Path, dir: &Path, count: usize) -> Result<Nodes> {
        let (ports, relays) = connect_nodes(count)?;
        let entry = |node: &Ports| format!("{}@{}", node.client, node.advertised.port());
        let members: Vec<String> = ports.iter().map(entry).collect();

        let mut processes = Vec::new();
        for (id, Ports { client, peer, .. }) in (1..).zip(&ports) {
            let mut command = Command::new(program);
            command.arg("serve").arg("--dir").arg(dir.join(format!("node-{id}")));
            command.args(["--listen", &client.to_string()]);
            if count > 1 {
                command.args(["--join", &members.join(","), "--peer-listen", &peer.to_string()]);
            }
            processes.push(Process::start(command, &dir.join(format!("output-{id}")))?);
        }

        Nodes::elect::<Resp>(processes, relays, &ports)
    }

    /// Waits until the processes of a cluster have a leader.
    fn elect<C: Client>(
        processes: Vec<Process>,
        relays: Vec<Relay>,
        ports: &[Ports],
    ) -> Result<Nodes> {
        let addresses: Vec<_> = ports.iter().map(|node| node.client).collect();
        let leader = find_leader::<C>(&addresses)?;
        Ok(Nodes { processes, _relays: relays, addresses, leader })
    }

    /// Kills the leader, and returns the time until another node acknowledges a write.
    fn fail_over<C: Client>(mut self) -> Result<Duration> {
        std::thread::sleep(SETTLING_TIME);
        let leader = find_leader::<C>(&self.addresses)?;
        let at = self.addresses.iter().position(|node| *node == leader).expect("it is one of them");
        self.addresses.remove(at);

        let began = Instant::now();
        drop(self.processes.remove(at));

        // No attempt waits for another, because a write to the dead leader may get no answer.
        network::block_on(ELECTION_TIMEOUT, async {
            let mut attempts = JoinSet::new();
            for &node in self.addresses.iter().cycle() {
                attempts.spawn_local(async move {
                    network::connect::<C>(node).await?.put(b"key", b"value").await?;
                    anyhow::Ok(began.elapsed())
                });
                tokio::time::sleep(ATTEMPT_INTERVAL).await;

                let ended = std::iter::from_fn(|| attempts.try_join_next());
                if let Some(time) = ended.flatten().flatten().min() {
                    return Ok(time);
                }
            }
            bail!("there is no other node")
        })
    }

    /// Starts Kvrocks, and waits until it takes writes.
    pub(crate) fn kvrocks(dir: &Path) -> Result<Nodes> {
        let addresses = free_addresses(1)?;
        let command = peer_command("kvrocks", dir, addresses[0].port());
        let process = Process::start(command, &dir.join("output"))?;

        let leader = find_leader::<Resp>(&addresses)?;
        Ok(Nodes { processes: vec![process], _relays: Vec::new(), addresses, leader })
    }

    /// Returns the node that was elected first.
    pub(crate) fn leader(&self) -> SocketAddr {
        self.leader
    }

    /// Returns the highest term of any node, or `None` for a single server.
    pub(crate) fn term(&self) -> Result<Option<u64>> {
        if self.addresses.len() == 1 {
            return Ok(None);
        }

        let mut highest = 0;
        for &address in &self.addresses {
            let query = async { network::connect::<Resp>(address).await?.term().await };
            let term = network::block_on(QUERY_TIMEOUT, query);
            highest = highest.max(term.with_context(|| format!("cannot ask {address}"))?);
        }
        Ok(Some(highest))
    }
}

/// Measures how many milliseconds writes stop after the leader of a new cluster is killed.
pub struct Failover<'a> {
    name: &'static str,
    run: fn(&Path) -> Result<Duration>,
    parent: &'a Path,
}

impl<'a> Failover<'a> {
    /// Returns the contestants for Strandline and etcd, whose data is under `parent`.
    pub fn contestants(parent: &'a Path) -> [Self; 2] {
        let ours = |dir: &Path| Nodes::strandline(program(), dir, NODES)?.fail_over::<Resp>();
        let theirs = |dir: &Path| start_etcd(dir)?.fail_over::<Etcd>();
        [Self { name: "strandline", run: ours, parent }, Self { name: "etcd", run: theirs, parent }]
    }
}

impl Contestant for Failover<'_> {
    fn name(&self) -> &'static str {
        self.name
    }

    fn turn(&mut self) -> Result<Turn> {
        let dir = store_dir(self.name, self.parent)?;
        let time = (self.run)(dir.path())?;
        Ok(Turn { counted: Some(time.as_secs_f64() * 1e3), ..Turn::default() })
    }
}

fn program() -> &'static Path {
    PROGRAM.get().expect("the suite sets the program first")
}

fn open_strandline(dir: &Path, count: usize) -> Result<Box<dyn Store>> {
    let nodes = Nodes::strandline(program(), dir, count)?;
    let leader = nodes.leader;
    Ok(cluster::<Resp>(nodes, leader, &strandline::durable_by(dir)?))
}

fn open_floor(dir: &Path) -> Result<Box<dyn Store>> {
    let floor = Floor::start(dir)?;
    let Floor { address, durable_by, .. } = floor;
    Ok(cluster::<Resp>(floor, address, durable_by))
}

fn open_valkey(dir: &Path) -> Result<Box<dyn Store>> {
    // Valkey has one port for clients and replicas, but only the replicas go through the relay.
    let (ports, relays) = connect_nodes(NODES)?;
    let addresses: Vec<_> = ports.iter().map(|node| node.peer).collect();
    let mut nodes = Vec::new();
    for (id, address) in (1..).zip(&addresses) {
        let own = dir.join(format!("node-{id}"));
        std::fs::create_dir(&own)?;

        let mut command = peer_command(VALKEY, &own, address.port());
        command.args(["--repl-diskless-sync-delay", "0"]);
        if id > 1 {
            command.args(["--replicaof", "127.0.0.1", &ports[0].advertised.port().to_string()]);
        }
        nodes.push(Process::start(command, &dir.join(format!("output-{id}")))?);
    }

    // The first write waits for both replicas, so that no turn includes a full synchronization.
    let primary = find_leader::<Resp<2>>(&addresses[..1])?;
    Ok(cluster::<Resp<1>>((nodes, relays), primary, "fdatasync"))
}

fn open_etcd(dir: &Path) -> Result<Box<dyn Store>> {
    let nodes = start_etcd(dir)?;
    let leader = nodes.leader;
    Ok(cluster::<Etcd>(nodes, leader, "fdatasync"))
}

fn start_etcd(dir: &Path) -> Result<Nodes> {
    let (ports, relays) = connect_nodes(NODES)?;
    let members: Vec<String> =
        (1..).zip(&ports).map(|(id, node)| format!("n{id}=http://{}", node.advertised)).collect();
    let mut nodes = Vec::new();
    for (id, Ports { client, peer, advertised }) in (1..).zip(&ports) {
        let mut command = Command::new("etcd");
        // etcd also reads settings from the environment, so pass on only PATH.
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.args(["--name", &format!("n{id}"), "--log-level", "error", "--data-dir"]);
        command.arg(dir.join(format!("n{id}")));
        for (kind, address) in [("client", client), ("peer", peer)] {
            command.args([format!("--listen-{kind}-urls"), format!("http://{address}")]);
        }
        command.args(["--advertise-client-urls", &format!("http://{client}")]);
        command.args(["--initial-advertise-peer-urls", &format!("http://{advertised}")]);
        command.args(["--initial-cluster", &members.join(","), "--initial-cluster-state", "new"]);
        nodes.push(Process::start(command, &dir.join(format!("output-{id}")))?);
    }

    Nodes::elect::<Etcd>(nodes, relays, &ports)
}

/// A connection that speaks the Redis protocol. Unless `REPLICAS` is 0, each write also waits with
/// `WAITAOF` until the primary and that many replicas have synced it.
pub(crate) struct Resp<const REPLICAS: u8 = 0> {
    stream: BufReader<TcpStream>,
    request: Vec<u8>,
    line: String,
}

impl<const REPLICAS: u8> Resp<REPLICAS> {
    /// Sends a command, and fails unless the reply is `OK`.
    pub(crate) async fn execute(&mut self, command: &[&[u8]]) -> Result<()> {
        self.send(&[command]).await?;
        self.expect(&["+OK"]).await
    }

    /// Returns the term of a node of a Strandline cluster.
    async fn term(mut self) -> Result<u64> {
        self.send(&[&[b"INFO", b"replication"]]).await?;
        let mut info = vec![0; self.read_line().await?.trim_start_matches('$').parse()?];
        self.stream.read_exact(&mut info).await?;

        let info = String::from_utf8(info)?;
        let term = info.lines().find_map(|line| line.strip_prefix("term:"));
        Ok(term.context("INFO has no term")?.parse()?)
    }

    /// Sends commands with one system call.
    async fn send(&mut self, commands: &[&[&[u8]]]) -> std::io::Result<()> {
        self.request.clear();
        for arguments in commands {
            write!(self.request, "*{}\r\n", arguments.len())?;
            for argument in *arguments {
                write!(self.request, "${}\r\n", argument.len())?;
                self.request.extend_from_slice(argument);
                self.request.extend_from_slice(b"\r\n");
            }
        }
        self.stream.write_all(&self.request).await
    }

    /// Reads one line, and fails unless it is one of `expected`.
    async fn expect(&mut self, expected: &[&str]) -> Result<()> {
        match self.read_line().await? {
            line if expected.contains(&line) => Ok(()),
            other => bail!("unexpected reply: {other}"),
        }
    }

    async fn read_line(&mut self) -> Result<&str> {
        self.line.clear();
        if self.stream.read_line(&mut self.line).await? == 0 {
            bail!("the server closed the connection");
        }
        match self.line.strip_prefix('-') {
            Some(error) => bail!("{}", error.trim_end()),
            None => Ok(self.line.trim_end()),
        }
    }
}

impl<const REPLICAS: u8> Client for Resp<REPLICAS> {
    async fn new(stream: TcpStream) -> Result<Self> {
        Ok(Resp { stream: BufReader::new(stream), request: Vec::new(), line: String::new() })
    }

    async fn check_leader(mut self) -> Result<bool> {
        self.put(b"ready", b"yes").await?;
        self.send(&[&[b"ROLE"]]).await?;
        // Skip the array's length and the length of its first element.
        self.read_line().await?;
        self.read_line().await?;
        Ok(self.read_line().await? == "master")
    }

    async fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let set: &[&[u8]] = &[b"SET", key, value];
        if REPLICAS == 0 {
            return self.execute(set).await;
        }

        // `WAITAOF` takes the number of local syncs, the number of replicas and a timeout (0 for
        // none). After the `OK` of `SET`, it replies with the two numbers that were reached.
        self.send(&[set, &[b"WAITAOF", b"1", &[b'0' + REPLICAS], b"0"]]).await?;
        for expected in [&["+OK"][..], &["*2"], &[":1"], &[":1", ":2"]] {
            self.expect(expected).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_floor_and_valkey_take_writes_at_their_peak_and_at_a_fixed_rate() {
        for peer in &peers(64)[..2] {
            let Ok(opener) = peer.opener else {
                println!("skipped: {} is not installed", peer.name);
                continue;
            };
            let dir = tempfile::tempdir().unwrap();
            let store = (opener.open)(dir.path()).unwrap();

            let duration = Duration::from_millis(100);
            let count = |rate| {
                let shape = Shape { threads: 64, value_len: 256, duration, rate };
                store.own_load(shape, 0).unwrap().unwrap().latencies.len()
            };
            count(None);
            // In 100 ms, 100 writes are due. The 20 of the warm-up count too if they are sent late.
            assert!(count(Some(1000)) <= 120);
        }
    }
}
