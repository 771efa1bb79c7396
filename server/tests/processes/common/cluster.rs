//! A cluster of the harness whose nodes have configuration files, with shorthands that panic on
//! errors.

use std::fs;
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;

use rustix::process::Signal;
use serde_json::Value;
use strandline_harness as harness;

use super::client::Client;
use super::directory::Directory;
use super::node::Node;
use super::process::{PATIENCE, assert_exit, await_answer, await_true, own_port, refused_start};

const CONFIG_FLAG: &str = "--config node.toml";

/// A running cluster. A node's index is its ID minus one.
pub(crate) struct Cluster {
    servers: harness::Cluster<Node>,
    pub(crate) ports: Vec<u16>,
    /// A directory for the certificates and for the files of a test.
    pub(crate) dir: Directory,
    /// The lines that the configuration files of all nodes have.
    common: String,
}

impl Cluster {
    /// Creates and starts a cluster, and waits for a leader.
    pub(crate) fn start(count: usize) -> Self {
        Self::start_with(count, |_| "")
    }

    /// Like `start`, with TLS between the nodes.
    pub(crate) fn start_with_tls(count: usize) -> Self {
        let cluster = Self::prepare(count).with_tls().found();
        cluster.leader();
        cluster
    }

    /// Like `start`, with extra lines for each node's configuration file.
    pub(crate) fn start_with<S: AsRef<str>>(count: usize, settings: impl Fn(usize) -> S) -> Self {
        let cluster = Self::launch(count, settings);
        cluster.leader();
        cluster
    }

    /// Like `start_with`, without waiting for a leader.
    pub(crate) fn launch<S: AsRef<str>>(count: usize, settings: impl Fn(usize) -> S) -> Self {
        let cluster = Self::prepare(count);
        for index in 0..count {
            cluster.configure(index, settings(index).as_ref());
        }
        cluster.found()
    }

    /// Writes the configuration files, but starts no node.
    pub(crate) fn prepare(count: usize) -> Self {
        Self::prepare_at((0..count).map(|_| (own_port(), own_port())))
    }

    /// Like `prepare`, with the client port and the peer port of each node.
    pub(crate) fn prepare_at(ports: impl Iterator<Item = (u16, u16)>) -> Self {
        let dir = Directory::new();
        fs::create_dir(&dir.0).unwrap();
        let nodes: Vec<Node> = ports.map(|(port, peer_port)| new_node(port, peer_port)).collect();
        let ports = nodes.iter().map(|node| node.port).collect();
        let servers = harness::Cluster { nodes };

        // These keep a loaded machine from causing elections.
        let list = servers.join_list();
        let common = format!("join = \"{list}\"\nelection-ms = 600\nstall-max-ms = 0\n");
        let cluster = Self { servers, ports, dir, common };
        for index in 0..cluster.nodes.len() {
            cluster.configure(index, &cluster.common);
        }
        cluster
    }

    /// Gives the prepared nodes certificates for TLS between them.
    pub(crate) fn with_tls(mut self) -> Self {
        let files = self.create_certificates(&self.dir.0.join("certificates"), None).unwrap();
        let lines = files.map(|(name, file)| format!("{name} = {file:?}\n")).concat();
        for index in 0..self.nodes.len() {
            self.configure(index, &lines);
        }
        self.common += &lines;
        self
    }

    /// Starts the prepared nodes, and waits until all of them are members.
    pub(crate) fn found(mut self) -> Self {
        self.servers.start().unwrap();
        self.servers.form(PATIENCE).unwrap();
        self
    }

    /// Prepares another node with the same `join` setting, which does not list it. Returns its index.
    pub(crate) fn prepare_another(&mut self) -> usize {
        let [port, peer_port] = [own_port(), own_port()];
        self.nodes.push(new_node(port, peer_port));
        self.ports.push(port);

        let index = self.nodes.len() - 1;
        self.configure(index, &format!("{}cluster-port = {peer_port}", self.common));
        index
    }

    /// Makes a node refuse requests as early as those of users do, from its next start.
    pub(crate) fn use_default_write_timeout(&mut self, index: usize) {
        // The default would grow with the long election timeout of the tests.
        let flags = format!("{CONFIG_FLAG} --write-timeout-ms 900");
        self.nodes[index].flags = flags.split(' ').map(Into::into).collect();
    }

    /// Adds lines to a node's configuration file, in place of earlier lines for the same settings.
    pub(crate) fn configure(&self, index: usize, lines: &str) {
        let name = |line: &str| line.split(' ').next().map(str::to_owned);
        let old = fs::read_to_string(self.settings(index)).unwrap();
        let kept = old.lines().filter(|line| lines.lines().all(|new| name(new) != name(line)));

        let text: String = kept.chain(lines.lines()).flat_map(|line| [line, "\n"]).collect();
        fs::write(self.settings(index), text).unwrap();
    }

    pub(crate) fn restart(&mut self, index: usize) {
        self.nodes[index].restart();
    }

    /// Returns the path of a node's configuration file.
    pub(crate) fn settings(&self, index: usize) -> PathBuf {
        self.nodes[index].dir.sibling("node.toml")
    }

    /// Returns the peer address of a node in the list, by which other nodes name it while they wait.
    pub(crate) fn peer_address(&self, index: usize) -> String {
        format!("127.0.0.1:{}", self.nodes[index].peer_port)
    }

    /// Returns the path of a node's data directory.
    pub(crate) fn data(&self, index: usize) -> PathBuf {
        self.nodes[index].dir.0.clone()
    }

    /// Kills a node, and starts it with an empty directory.
    pub(crate) fn wipe(&mut self, index: usize) {
        self.nodes[index].wipe();
    }

    /// Returns the error message of a node that must not start.
    #[track_caller]
    pub(crate) fn refused_start(&self, index: usize) -> String {
        refused_start(&format!("--config {}", self.settings(index).display()))
    }

    /// Runs `strandline cluster ...` through a node, and returns its exit code and output.
    pub(crate) fn admin(&self, index: usize, words: &str) -> (i32, String) {
        self.nodes[index].admin(&format!("cluster {words}"))
    }

    /// Like `admin`, for a command that must succeed.
    #[track_caller]
    pub(crate) fn run(&self, index: usize, words: &str) -> String {
        assert_exit(self.admin(index, words), 0, "")
    }

    /// Waits until a node says that all is well.
    #[track_caller]
    pub(crate) fn await_well(&self, index: usize) {
        self.run(index, &format!("status --wait --seconds {}", PATIENCE.as_secs()));
    }

    /// Waits until a node's summary contains `words`, and returns its status.
    pub(crate) fn await_summary(&self, index: usize, words: &str) -> Value {
        let status = || Some(self.try_client(index)?.ask("status"));
        let has_words = |json: &str| {
            let status: Value = serde_json::from_str(json).unwrap_or_default();
            status["summary"].as_str().is_some_and(|summary| summary.contains(words))
        };
        serde_json::from_str(&await_answer(words, status, has_words)).unwrap()
    }

    pub(crate) fn status(&self, index: usize) -> Value {
        self.await_summary(index, "")
    }

    /// Repeats a command on new connections until the reply equals `expected`.
    pub(crate) fn await_answer(&self, index: usize, line: &str, expected: &str) {
        await_answer(line, || Some(self.try_client(index)?.ask(line)), |reply| reply == expected);
    }

    /// Kills a node with SIGKILL.
    pub(crate) fn kill(&mut self, index: usize) {
        self.nodes[index].kill();
    }

    pub(crate) fn signal(&self, index: usize, signal: Signal) {
        self.nodes[index].signal(signal);
    }

    pub(crate) fn client(&self, index: usize) -> Client {
        self.nodes[index].client()
    }

    /// Connects to a node, or returns `None` if it is down.
    pub(crate) fn try_client(&self, index: usize) -> Option<Client> {
        self.nodes[index].try_client()
    }

    /// Waits until all running nodes have finished recovery and agree on a leader. Before that, an
    /// election may need every node.
    pub(crate) fn leader(&self) -> usize {
        let is_started = |index: &usize| self.nodes[*index].process_id().is_some();
        let indexes: Vec<usize> = (0..self.nodes.len()).filter(is_started).collect();
        for index in &indexes {
            self.nodes[*index].await_word("info replication", "recovery_status:normal");
        }
        self.leader_among(&indexes)
    }

    /// Waits until the given nodes agree that one of them is the leader, and returns it.
    pub(crate) fn leader_among(&self, indexes: &[usize]) -> usize {
        let mut leader = None;
        await_true("a leader", || {
            let mut views = indexes.iter().map(|index| self.leader_seen_by(*index));
            leader = views.next().flatten().filter(|leader| indexes.contains(leader));
            leader.is_some() && views.all(|view| view == leader)
        });
        leader.unwrap()
    }

    /// Returns the leader according to one node.
    fn leader_seen_by(&self, index: usize) -> Option<usize> {
        let text = self.try_client(index)?.ask("info replication");
        let id = text.lines().find_map(|line| line.strip_prefix("leader_id:"))?;
        id.trim().parse::<usize>().ok()?.checked_sub(1)
    }
}

impl Deref for Cluster {
    type Target = harness::Cluster<Node>;

    fn deref(&self) -> &Self::Target {
        &self.servers
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.servers
    }
}

/// Returns a node whose configuration file has only its directory and its client address.
fn new_node(port: u16, peer_port: u16) -> Node {
    let dir = Directory::new();
    let text = format!("dir = {:?}\nlisten = \"127.0.0.1:{port}\"\n", dir.0);
    fs::write(dir.sibling("node.toml"), text).unwrap();
    Node::new(dir, port, peer_port, CONFIG_FLAG, "--write-timeout-ms 20000")
}

/// Forms a cluster as `redis-cli --cluster create` does. The keys `b`, `c` and `a` belong to the
/// first, second and third node.
pub(crate) fn three_nodes() -> [Node; 3] {
    three_nodes_with(["", "", ""])
}

/// Like [`three_nodes`], with flags for each node.
pub(crate) fn three_nodes_with(flags: [&str; 3]) -> [Node; 3] {
    let mut flags = flags.into_iter();
    let nodes = ["0 5460", "5461 10922", "10923 16383"].map(|slots| {
        let node = Node::sharded(flags.next().unwrap());
        node.run(&format!("cluster addslotsrange {slots}"));
        node
    });
    for node in &nodes[1..] {
        assert_eq!(node.meet(&nodes[0]), "OK");
    }
    for (node, key) in nodes.iter().zip(["b", "c", "a"]) {
        node.client().await_answer(&format!("del {key}"), "0");
    }
    for node in &nodes {
        node.client().await_word("cluster info", "cluster_state:ok");
        node.client().await_word("cluster info", "cluster_size:3");
    }
    nodes
}
