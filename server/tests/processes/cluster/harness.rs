//! A cluster of processes with the same `join` setting, whose nodes can be killed, paused and
//! restarted.

use std::fs;
use std::path::PathBuf;

use rustix::process::Signal;
use serde_json::Value;

use crate::common::client::Client;
use crate::common::directory::Directory;
use crate::common::node::Node;
use crate::common::process::{
    PATIENCE, assert_exit, await_answer, await_true, own_port, refused_start, succeed,
};

/// Reserves ports for `count` nodes. Returns the client ports and the `join` setting.
pub(crate) fn node_list(count: usize) -> (Vec<u16>, String) {
    let ports: Vec<u16> = (0..count).map(|_| own_port()).collect();
    let entry = |port| format!("127.0.0.1:{port}@{}", own_port());
    let list = ports.iter().map(entry).collect::<Vec<_>>().join(",");
    (ports, list)
}

/// Waits until the node at `port` belongs to a cluster.
pub(crate) fn await_member(port: u16) {
    let status = || Some(Client::connect(port)?.ask("status"));
    await_answer("a cluster map", status, |json| {
        serde_json::from_str::<Value>(json).is_ok_and(|status| status["map_version"].is_u64())
    });
}

/// A running cluster. A node's index is its ID minus one.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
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
        let cluster = Self::prepare(node_list(count)).with_tls().found();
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
        let cluster = Self::prepare(node_list(count));
        for index in 0..count {
            cluster.configure(index, settings(index).as_ref());
        }
        cluster.found()
    }

    /// Writes the configuration files for the result of [`node_list`], but starts no node.
    pub(crate) fn prepare((ports, list): (Vec<u16>, String)) -> Self {
        let dir = Directory::new();
        fs::create_dir(&dir.0).unwrap();

        // These keep a loaded machine from causing elections.
        let common = format!("join = \"{list}\"\nelection-ms = 600\nstall-max-ms = 0\n");
        let mut cluster = Self { nodes: Vec::new(), ports: Vec::new(), dir, common };
        for port in ports {
            cluster.push(port);
        }
        cluster
    }

    /// Gives the prepared nodes certificates for TLS between them.
    pub(crate) fn with_tls(mut self) -> Self {
        let tls = self.dir.0.join("certificates").display().to_string();
        succeed(&format!("cluster certificates --dir {tls}"));

        let files = [("cert", "node.pem"), ("key", "node.key"), ("ca", "authority.pem")];
        let lines = files.map(|(name, file)| format!("cluster-tls-{name} = \"{tls}/{file}\"\n"));
        for index in 0..self.nodes.len() {
            self.configure(index, &lines.concat());
        }
        self.common += &lines.concat();
        self
    }

    /// Starts the prepared nodes, and waits until all of them are members.
    pub(crate) fn found(mut self) -> Self {
        for node in &mut self.nodes {
            node.restart();
        }
        if let [only] = &self.nodes[..] {
            only.init();
        }
        for port in self.ports.iter().copied() {
            await_member(port);
        }
        self
    }

    /// Prepares another node with the same `join` setting, which does not list it. Returns its index.
    pub(crate) fn prepare_another(&mut self) -> usize {
        let index = self.push(own_port());
        self.configure(index, &format!("cluster-port = {}", own_port()));
        index
    }

    fn push(&mut self, port: u16) -> usize {
        let dir = Directory::new();
        let text = format!("dir = {:?}\nlisten = \"127.0.0.1:{port}\"\n{}", dir.0, self.common);
        fs::write(dir.sibling("node.toml"), text).unwrap();

        let flags = "--config node.toml".to_owned();
        self.nodes.push(Node::new(dir, port, flags, "--write-timeout-ms 20000"));
        self.ports.push(port);
        self.nodes.len() - 1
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
        let (_, rest) = self.common.split_once(&format!(":{}@", self.ports[index])).unwrap();
        format!("127.0.0.1:{}", rest.split([',', '"']).next().unwrap())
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
        let is_started = |index: &usize| self.nodes[*index].is_started();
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
