//! A cluster of processes with the same `join` setting, whose nodes can be killed, paused and
//! restarted.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::common::client::Client;
use crate::common::directory::Directory;
use crate::common::process::{
    PATIENCE, assert_exit, await_answer, await_true, binary, clean_command, own_port, run_line,
    serve, succeed,
};

/// A write timeout long enough for a loaded machine.
const WRITE_TIMEOUT_MS: &str = "20000";

/// Returns the error message of a `serve` that must fail.
#[track_caller]
pub(crate) fn refused_start(arguments: &str) -> String {
    let mut command = binary();
    command.arg("serve").args(arguments.split(' ')).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();

    // A server that does start would never exit.
    let mut ready = String::new();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut ready).unwrap();
    if !ready.is_empty() {
        child.kill().unwrap();
    }

    let output = child.wait_with_output().unwrap();
    assert!(matches!(output.status.code(), Some(2 | 3)), "{ready} {output:?}");
    String::from_utf8(output.stderr).unwrap()
}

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
    pub(crate) dir: Directory,
    pub(crate) ports: Vec<u16>,
    children: Vec<Option<Child>>,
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
        Self::form(count, &["--tls"], |_| "")
    }

    /// Like `start`, with extra lines for each node's configuration file.
    pub(crate) fn start_with(count: usize, settings: impl Fn(usize) -> &'static str) -> Self {
        Self::form(count, &[], settings)
    }

    fn form(count: usize, options: &[&str], settings: impl Fn(usize) -> &'static str) -> Self {
        let cluster = Self::launch(count, options, settings);
        cluster.leader();
        cluster
    }

    /// Starts a cluster without waiting for a leader. The only option is `--tls`.
    pub(crate) fn launch(
        count: usize,
        options: &[&str],
        settings: impl Fn(usize) -> &'static str,
    ) -> Self {
        Self::launch_nodes(node_list(count), options, settings)
    }

    /// Like `launch`, for the result of [`node_list`].
    pub(crate) fn launch_nodes(
        nodes: (Vec<u16>, String),
        options: &[&str],
        settings: impl Fn(usize) -> &'static str,
    ) -> Self {
        let mut cluster = Self::prepare(nodes, options, settings);
        (0..cluster.ports.len()).for_each(|index| cluster.restart(index));

        if cluster.ports.len() == 1 {
            cluster.run(0, "init");
        }
        cluster.ports.iter().copied().for_each(await_member);
        cluster
    }

    /// Writes the configuration files, but starts no node.
    pub(crate) fn prepare(
        (ports, list): (Vec<u16>, String),
        options: &[&str],
        settings: impl Fn(usize) -> &'static str,
    ) -> Self {
        let dir = Directory::new();
        fs::create_dir(&dir.0).unwrap();

        // These keep a loaded machine from causing elections.
        let mut common = format!("join = \"{list}\"\nelection-ms = 600\nstall-max-ms = 0\n");
        if !options.is_empty() {
            assert_eq!(options, ["--tls"]);
            let tls = dir.0.join("certificates").display().to_string();
            succeed(&format!("cluster certificates --dir {tls}"));
            for (name, file) in [("cert", "node.pem"), ("key", "node.key"), ("ca", "authority.pem")]
            {
                common += &format!("cluster-tls-{name} = \"{tls}/{file}\"\n");
            }
        }

        let mut cluster = Self { dir, ports: Vec::new(), children: Vec::new(), common };
        for (index, port) in ports.into_iter().enumerate() {
            cluster.push(port);
            cluster.configure(index, settings(index));
        }
        cluster
    }

    /// Prepares another node with the same `join` setting, which does not list it. Returns its index.
    pub(crate) fn prepare_another(&mut self) -> usize {
        let index = self.push(own_port());
        self.configure(index, &format!("cluster-port = {}", own_port()));
        index
    }

    fn push(&mut self, port: u16) -> usize {
        let index = self.ports.len();
        self.ports.push(port);
        self.children.push(None);

        let (dir, common) = (self.data(index), &self.common);
        let text = format!("dir = {dir:?}\nlisten = \"127.0.0.1:{port}\"\n{common}");
        fs::write(self.settings(index), text).unwrap();
        index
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
        let settings = self.settings(index);
        self.children[index] = Some(serve(|command| {
            command
                .arg("--config")
                .arg(settings)
                .env("STRANDLINE_WRITE_TIMEOUT_MS", WRITE_TIMEOUT_MS);
        }));
    }

    /// Assigns new ports to the given stopped nodes, in every node's configuration file.
    pub(crate) fn renumber(&mut self, indexes: &[usize]) {
        for index in indexes {
            let settings = fs::read_to_string(self.settings(*index)).unwrap();
            let begins = format!("127.0.0.1:{}@", self.ports[*index]);
            let (_, peer) = settings.split_once(&begins).unwrap();
            let peer: String = peer.chars().take_while(char::is_ascii_digit).collect();
            let (own, others) = (self.ports[*index].to_string(), [own_port(), own_port()]);
            for any in 0..self.ports.len() {
                let file = self.settings(any);
                let text = fs::read_to_string(&file).unwrap();
                let text = text.replace(&peer, &others[1].to_string());
                fs::write(&file, text.replace(&own, &others[0].to_string())).unwrap();
            }
            self.ports[*index] = others[0];
        }
    }

    /// Returns the path of a node's configuration file.
    pub(crate) fn settings(&self, index: usize) -> PathBuf {
        self.dir.0.join(format!("node-{}.toml", index + 1))
    }

    /// Returns the peer address of a node in the list, by which other nodes name it while they wait.
    pub(crate) fn peer_address(&self, index: usize) -> String {
        let (_, rest) = self.common.split_once(&format!(":{}@", self.ports[index])).unwrap();
        format!("127.0.0.1:{}", rest.split([',', '"']).next().unwrap())
    }

    /// Returns the path of a node's data directory.
    pub(crate) fn data(&self, index: usize) -> PathBuf {
        self.dir.0.join(format!("node-{}", index + 1))
    }

    /// Kills a node, and starts it with an empty directory.
    pub(crate) fn wipe(&mut self, index: usize) {
        self.kill(index);
        fs::remove_dir_all(self.data(index)).unwrap();
        self.restart(index);
    }

    /// Returns the error message of a node that must not start.
    #[track_caller]
    pub(crate) fn refused_start(&self, index: usize) -> String {
        refused_start(&format!("--config {}", self.settings(index).display()))
    }

    /// Runs `strandline cluster ...` through a node, and returns its exit code and output.
    pub(crate) fn admin(&self, index: usize, words: &str) -> (i32, String) {
        run_line(&format!("cluster {words} --node 127.0.0.1:{}", self.ports[index]))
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
        if let Some(mut child) = self.children[index].take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Sends a signal such as `-STOP` or `-CONT` to a node.
    pub(crate) fn signal(&self, index: usize, name: &str) {
        let child = self.children[index].as_ref().unwrap();
        let sent = clean_command("kill").args([name, &child.id().to_string()]).status().unwrap();
        assert!(sent.success());
    }

    pub(crate) fn client(&self, index: usize) -> Client {
        Client::connect(self.ports[index]).unwrap()
    }

    /// Connects to a node, or returns `None` if it is down.
    pub(crate) fn try_client(&self, index: usize) -> Option<Client> {
        Client::connect(self.ports[index])
    }

    /// Waits until all running nodes have finished recovery and agree on a leader. Before that, an
    /// election may need every node.
    pub(crate) fn leader(&self) -> usize {
        let running = |index: &usize| self.children[*index].is_some();
        let indexes: Vec<usize> = (0..self.ports.len()).filter(running).collect();
        let is_sure = |index: &usize| {
            let info = self.try_client(*index).map(|mut client| client.ask("info replication"));
            info.is_some_and(|info| info.contains("recovery_status:normal"))
        };
        await_true("the end of recovery", || indexes.iter().all(is_sure));
        self.leader_among(&indexes)
    }

    /// Waits until the given nodes agree that one of them is the leader, and returns it.
    pub(crate) fn leader_among(&self, indexes: &[usize]) -> usize {
        let began = Instant::now();
        loop {
            let views: Vec<Option<usize>> =
                indexes.iter().map(|index| self.leader_seen_by(*index)).collect();
            if let Some(Some(leader)) = views.first()
                && indexes.contains(leader)
                && views.iter().all(|other| other == &Some(*leader))
            {
                return *leader;
            }
            assert!(began.elapsed() < PATIENCE, "no leader: {views:?}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Returns the leader according to one node.
    fn leader_seen_by(&self, index: usize) -> Option<usize> {
        let text = Client::connect(self.ports[index])?.ask("info replication");
        let id = text.lines().find_map(|line| line.strip_prefix("leader_id:"))?;
        id.trim().parse::<usize>().ok()?.checked_sub(1)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        (0..self.children.len()).for_each(|index| self.kill(index));
    }
}
