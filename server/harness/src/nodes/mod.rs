//! The server processes of a run, and the network between them.
//!
//! [`Nodes`] is a [`Cluster`] with the addresses, the flags and the faults of a run.

mod backups;
mod balancer;
pub(crate) mod cluster;
mod disks;
mod health;
pub(crate) mod launcher;
mod leaders;
mod mistakes;
mod network;
pub(crate) mod process;
mod sandbox;
pub(crate) mod status;
mod topology;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustix::process::Signal;
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::program;
use strandline_disk::simulated::Random;
use strandline_disk::sync::lock;

pub(super) use balancer::Balancer;
use cluster::{Cluster, Server};
pub(super) use disks::{Damage, SyncFailure, check_tracing};
use launcher::Launcher;
pub(super) use mistakes::CLONE;
pub(super) use network::{Link, Network};
use process::{READY_MAX, ServerProcess, clean_command};
pub(crate) use sandbox::Sandbox;
pub(crate) use topology::{Preset, Topology};
pub(super) use usage::{RESOURCES, Sample, watch_usage};

/// Ports are below the range for outgoing connections, which could take that of a stopped node.
const PORTS: std::ops::Range<u16> = 10_000..30_000;
const PORTS_PER_NODE: u16 = 5;
/// The number of lines that are kept of each node's log.
const LOG_LINES: usize = 200;

/// The id of a standalone server that the clients do not use, so a fault may destroy its data.
/// Only a cluster has clones, so their addresses are free.
pub(crate) const SPARE: u64 = CLONE;

#[derive(Clone, Copy, Debug)]
enum Port {
    Client,
    Proxy,
    Peer,
    Relay,
    Http,
}

/// The addresses of the nodes, and the nodes that clients are told to use.
#[derive(Debug)]
pub(crate) struct Endpoints {
    /// Each run has a loopback address of its own, so that several can run side by side.
    host: Ipv4Addr,
    first_port: u16,
    id_max: u16,
    port: Port,
    listed: Mutex<Vec<u64>>,
}

impl Endpoints {
    /// Finds free ports for the nodes with ids up to `id_max`.
    pub(crate) fn new(topology: Topology, id_max: u16) -> Result<Endpoints> {
        let [a, b, c, ..] = super::clock_seed().to_le_bytes();
        let host = Ipv4Addr::new(127, a | 1, b, c % 254 + 1);

        // Another program may listen on all addresses.
        let len = (id_max + 1) * PORTS_PER_NODE;
        let is_free = |port: u16| TcpListener::bind((host, port)).is_ok();
        let first_port = PORTS.step_by(len.into()).find(|first| (*first..first + len).all(is_free));
        let source = std::io::Error::other(format!("ports in {PORTS:?} are in use on {host}"));
        let first_port = first_port.ok_or(Error::System { what: "free ports", source })?;

        let port = if topology == Topology::Proxy { Port::Proxy } else { Port::Client };
        Ok(Endpoints { host, first_port, id_max, port, listed: Mutex::default() })
    }

    /// Returns the address for clients of a random node.
    pub(super) fn pick(&self, random: &mut Random) -> SocketAddr {
        let listed = lock(&self.listed);
        self.address(listed[random.index(listed.len())], self.port)
    }

    pub(super) fn id_of(&self, address: SocketAddr) -> u64 {
        (address.port().saturating_sub(self.first_port) / PORTS_PER_NODE).into()
    }

    fn address(&self, id: u64, port: Port) -> SocketAddr {
        let id = u16::try_from(id).ok().filter(|id| *id <= self.id_max).expect("ids are limited");
        (self.host, self.first_port + id * PORTS_PER_NODE + port as u16).into()
    }
}

/// The members of the cluster. Dropping it kills them.
pub(crate) struct Nodes<'a> {
    topology: Topology,
    sandbox: &'a Sandbox,
    endpoints: &'a Endpoints,
    launcher: Arc<Launcher>,
    /// Flags for all nodes, beyond those of the topology.
    settings: Vec<String>,
    has_relays: bool,
    has_probes: bool,
    /// The flags of the nodes whose disks can be hung, if the run has that fault.
    hanging_flags: Option<&'static str>,
    network: Network,
    /// The members, in the order of their ids.
    cluster: Cluster,
    witnesses: BTreeSet<u64>,
    last_id: u64,
}

impl<'a> Nodes<'a> {
    /// Starts the founders of a cluster.
    pub(crate) fn found(
        preset: &Preset,
        sandbox: &'a Sandbox,
        endpoints: &'a Endpoints,
    ) -> Result<Self> {
        let topology = preset.topology;
        let network = Network::default();
        let words = preset.flags.iter().copied().flat_map(str::split_whitespace);
        let mut nodes = Nodes {
            topology,
            sandbox,
            endpoints,
            launcher: Arc::new(launcher(preset, sandbox).within(sandbox, &network)),
            settings: words.map(str::to_owned).collect(),
            has_relays: preset.has_relays,
            has_probes: preset.has_probes,
            hanging_flags: preset.has_hanging_disks.then(|| disks::hanging_flags(sandbox)),
            network,
            cluster: Cluster { nodes: Vec::new() },
            witnesses: BTreeSet::new(),
            last_id: 0,
        };
        let has_witness = matches!(topology, Topology::PrimaryBackup | Topology::Witness);
        for id in 1..=preset.node_count {
            nodes.create(has_witness && id == preset.node_count)?;
        }

        if topology == Topology::Tls {
            // Peers trust the authority, so the certificate need not name their hosts.
            let files = nodes.cluster.create_certificates(sandbox.path(), Some("other.invalid"))?;
            nodes.settings.extend(files.map(|(name, file)| format!("--{name}={}", file.display())));
        }

        for id in nodes.ids() {
            nodes.configure(id);
        }
        nodes.cluster.start()?;
        nodes.announce(None);
        Ok(nodes)
    }

    /// Waits until the founders have formed their cluster, for at most `timeout` each.
    pub(crate) fn form(&self, timeout: Duration) -> Result<()> {
        if self.topology == Topology::Single { Ok(()) } else { self.cluster.form(timeout) }
    }

    /// Prepares a node that joins once it is started, and returns the id that it will be given.
    pub(crate) fn create(&mut self, is_witness: bool) -> Result<u64> {
        self.last_id += 1;
        let id = self.last_id;
        if self.has_relays {
            let [relay, peer] =
                [Port::Relay, Port::Peer].map(|port| self.endpoints.address(id, port));
            let relayed = self.network.relay(id, relay, peer);
            relayed.map_err(|source| Error::System { what: "a port for a relay", source })?;
        }

        self.witnesses.extend(is_witness.then_some(id));
        self.add_server(id);
        Ok(id)
    }

    /// Prepares the server [`SPARE`], which exists until it is discarded.
    pub(super) fn create_spare(&mut self) -> Result<()> {
        assert_eq!(self.topology, Topology::Single, "it would join the cluster");
        self.add_server(SPARE);
        let dir = self.dir(SPARE);
        std::fs::create_dir(&dir).map_err(Error::path("create", &dir))
    }

    fn add_server(&mut self, id: u64) {
        let advertised = if self.has_relays { Port::Relay } else { Port::Peer };
        let peer_port = self.endpoints.address(id, advertised).port();
        let mut server =
            Server::new(self.launcher.clone(), self.dir(id), self.address(id), peer_port);
        server.id = id;

        self.cluster.nodes.retain(|server| server.id != id);
        self.cluster.nodes.push(server);
        self.cluster.nodes.sort_by_key(|server| server.id);
    }

    pub(super) fn can_create(&self) -> bool {
        self.last_id < u64::from(self.endpoints.id_max)
    }

    /// Starts a node on its directory, unless it is running.
    pub(crate) fn start(&mut self, id: u64) -> Result<()> {
        self.configure(id);
        self.server_mut(id).start()
    }

    /// Sets the flags for the next start of a node, which depend on the present members.
    fn configure(&mut self, id: u64) {
        let dir = self.dir(id);
        let mut flags = self.all_flags(id, &dir, &self.flags(id, id));
        flags.extend(["--pidfile".into(), dir.with_extension("pid").into()]);
        self.server_mut(id).flags = flags;
    }

    /// Returns the flags of the member `id`, for a process at the addresses of `place`.
    fn flags(&self, id: u64, place: u64) -> Vec<String> {
        let address = |port| self.endpoints.address(place, port);
        let mut flags = self.topology.flags().to_owned();

        if self.topology != Topology::Single {
            let list = self.cluster.join_list();
            flags += &format!(" --join {list} --peer-listen {}", address(Port::Peer));
        }
        if self.is_witness(id) {
            flags += " --witness yes";
        }
        if self.has_probes {
            flags += &format!(" --http {}", address(Port::Http));
        }
        if self.has_probes && self.topology != Topology::Single && !self.is_witness(id) {
            flags += &format!(" --forward-port {}", address(Port::Proxy).port());
        }
        flags.extend(self.hanging_flags.filter(|_| self.can_hang(id)));
        flags.split_whitespace().map(str::to_owned).chain(self.settings.iter().cloned()).collect()
    }

    /// Adds a directory and the client address of `place` to `flags`.
    fn all_flags(&self, place: u64, dir: &Path, flags: &[String]) -> Vec<OsString> {
        let listen = self.address(place).to_string();
        let mut all = vec!["--dir".into(), dir.into(), "--listen".into(), listen.into()];
        all.extend(flags.iter().map(OsString::from));
        all
    }

    /// Starts a process at the client address of `place`, which belongs to no member.
    fn launch(&self, place: u64, dir: &Path, flags: &[String]) -> Result<ServerProcess> {
        self.launch_with(self.launcher.command()?, place, dir, flags)
    }

    /// Like [`launch`](Self::launch), with a command that ends with the path of this program.
    fn launch_with(
        &self,
        command: Command,
        place: u64,
        dir: &Path,
        flags: &[String],
    ) -> Result<ServerProcess> {
        self.launcher.launch(place, command, |command| {
            command.args(self.all_flags(place, dir, flags));
        })
    }

    /// Kills a node with SIGKILL. Fails if it had exited by itself.
    pub(crate) fn kill(&mut self, id: u64) -> Result<()> {
        self.server_mut(id).crash()
    }

    pub(super) fn signal(&mut self, id: u64, signal: Signal) {
        self.server_mut(id).signal(signal);
    }

    /// Returns how a node has exited, if it has. From then on it counts as down.
    pub(super) fn reap(&mut self, id: u64) -> Option<ExitStatus> {
        self.server_mut(id).reap()
    }

    /// Deletes the directory of a node that is down.
    pub(super) fn wipe(&mut self, id: u64) -> Result<()> {
        self.server(id).remove_data()
    }

    /// Disposes of a node that has been removed from the cluster.
    pub(super) fn discard(&mut self, id: u64) -> Result<()> {
        self.server_mut(id).stop();
        self.wipe(id)?;
        self.cluster.nodes.retain(|server| server.id != id);
        Ok(())
    }

    /// Tells the clients to use all data nodes, except one that is about to leave.
    pub(super) fn announce(&self, except: Option<u64>) {
        let mut ids = self.data_ids();
        ids.retain(|id| Some(*id) != except);
        *lock(&self.endpoints.listed) = ids;
    }

    /// Starts `strandline cluster` with these arguments, connected to the node `through`.
    pub(crate) fn administer(&self, arguments: &str, through: u64) -> Result<Administration> {
        let node = self.endpoints.address(through, Port::Client);
        self.spawn(program()?, format!("cluster {arguments} --node {node}").split(' '))
    }

    fn spawn(
        &self,
        program: PathBuf,
        arguments: impl IntoIterator<Item: AsRef<OsStr>>,
    ) -> Result<Administration> {
        let path = self.sandbox.path().join("administration");
        let output = File::create(&path).map_err(Error::path("create", &path))?;
        let errors = output.try_clone().map_err(Error::path("create", &path))?;

        let mut command = clean_command(&program);
        self.launcher.confine(&mut command);
        command.args(arguments);
        command.stdin(Stdio::null()).stdout(output).stderr(errors);
        let child = command.spawn().map_err(|source| Error::Spawn { program, source })?;
        Ok(Administration { child, output: path })
    }

    pub(super) fn network(&self) -> &Network {
        &self.network
    }

    pub(crate) fn ids(&self) -> Vec<u64> {
        self.cluster.nodes.iter().map(|server| server.id).collect()
    }

    pub(super) fn data_ids(&self) -> Vec<u64> {
        self.ids().into_iter().filter(|id| !self.is_witness(*id)).collect()
    }

    /// Returns the address of a node for clients.
    pub(crate) fn address(&self, id: u64) -> SocketAddr {
        self.endpoints.address(id, Port::Client)
    }

    /// Returns the addresses of all data nodes for clients.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.data_ids().into_iter().map(|id| self.address(id)).collect()
    }

    pub(super) fn is_sharded(&self) -> bool {
        self.topology.is_sharded()
    }

    pub(super) fn is_witness(&self, id: u64) -> bool {
        self.witnesses.contains(&id)
    }

    /// Returns the last lines that a node has logged, in all of its processes.
    pub(super) fn log(&self, id: u64) -> Vec<String> {
        let own = self.logged("").filter(|(node, _)| *node == id);
        let mut lines: Vec<String> = own.map(|(_, line)| line).collect();
        lines.split_off(lines.len().saturating_sub(LOG_LINES))
    }

    /// Returns whether the process that was started last has logged anything.
    pub(super) fn has_newest_logged(&self) -> bool {
        let newest = self.launcher.logs().pop();
        newest.is_some_and(|(_, log)| log.metadata().is_ok_and(|file| file.len() > 0))
    }

    /// Returns the lines of all logs that contain `words`, each with its node.
    pub(super) fn logged(&self, words: &str) -> impl Iterator<Item = (u64, String)> {
        self.launcher.logs().into_iter().flat_map(move |(node, log)| {
            let text = std::fs::read_to_string(log).unwrap_or_default();
            let lines = text.lines().filter(|line| line.contains(words));
            lines.map(|line| (node, line.to_owned())).collect::<Vec<_>>()
        })
    }

    /// Returns the nodes of an unsharded cluster that have led each group in each term, from their
    /// logs.
    pub(super) fn leaders(&self) -> BTreeMap<(u64, u64), BTreeSet<u64>> {
        leaders::from_logs(self.logged("new role"))
    }

    /// Describes each term in which several nodes have led. The groups of a sharded cluster have
    /// terms of their own, and are not checked.
    pub(crate) fn terms_with_two_leaders(&self) -> Vec<String> {
        if self.topology.is_sharded() {
            return Vec::new();
        }
        leaders::shared_terms(&self.leaders())
    }

    fn server(&self, id: u64) -> &Server {
        self.cluster.nodes.iter().find(|server| server.id == id).expect("the node is a member")
    }

    fn server_mut(&mut self, id: u64) -> &mut Server {
        self.cluster.nodes.iter_mut().find(|server| server.id == id).expect("the node is a member")
    }

    fn dir(&self, id: u64) -> PathBuf {
        self.sandbox.path().join(format!("node-{id}"))
    }
}

/// Returns a launcher for this program, whose servers have the canary and the disks of `preset`.
fn launcher(preset: &Preset, sandbox: &Sandbox) -> Launcher {
    let has_hanging_disks = preset.has_hanging_disks;
    let canary = preset.canary.clone();
    Launcher::new(program, sandbox.path(), READY_MAX, move |command| {
        if has_hanging_disks {
            disks::allow_tracing(command);
        }
        command.envs(canary.iter().map(|name| (crate::CANARY_VARIABLE, name)));
    })
}

fn remove_dir(path: PathBuf) -> Result<()> {
    std::fs::remove_dir_all(&path).map_err(Error::path("remove", &path))
}

/// A running command. Dropping it kills the command.
pub(crate) struct Administration {
    child: Child,
    output: PathBuf,
}

impl Administration {
    /// Returns whether the command has succeeded, once it has ended.
    pub(crate) fn has_succeeded(&mut self) -> Option<bool> {
        self.child.try_wait().ok().flatten().map(|status| status.success())
    }

    pub(crate) fn last_line(&self) -> String {
        let text = std::fs::read_to_string(&self.output).unwrap_or_default();
        text.lines().last().unwrap_or("it has printed nothing").to_owned()
    }
}

impl Drop for Administration {
    fn drop(&mut self) {
        // Both calls fail only if the child has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
