//! A cluster of processes created with `cluster init`, whose nodes can be killed, paused and
//! restarted.

use std::fs::OpenOptions;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Child, Output};
use std::time::{Duration, Instant};

use crate::common::directory::Directory;
use crate::common::process::{Client, PATIENCE, await_answer, clean_command, own_port, serve};

/// A write timeout long enough for a loaded machine.
const WRITE_TIMEOUT_MS: &str = "20000";

/// Runs the binary to completion.
pub(crate) fn strandline(args: &[&str]) -> Output {
    clean_command(env!("CARGO_BIN_EXE_strandline")).args(args).output().unwrap()
}

/// Reserves ports for `count` nodes. Returns the client ports and the `cluster` setting.
pub(crate) fn node_list(count: usize) -> (Vec<u16>, String) {
    let ports: Vec<u16> = (0..2 * count).map(|_| own_port()).collect();
    let (clients, peers) = ports.split_at(count);
    let nodes: Vec<String> = (clients.iter().zip(peers).zip(1..))
        .map(|((client, peer), id)| format!("{id}=127.0.0.1:{client}@{peer}"))
        .collect();
    (clients.to_vec(), nodes.join(","))
}

/// A running cluster. A node's index is its ID minus one.
pub(crate) struct Cluster {
    pub(crate) dir: Directory,
    pub(crate) ports: Vec<u16>,
    children: Vec<Option<Child>>,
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

    /// Starts a cluster with these options of `cluster init`, without waiting for a leader.
    pub(crate) fn launch(
        count: usize,
        options: &[&str],
        settings: impl Fn(usize) -> &'static str,
    ) -> Self {
        Self::launch_nodes(node_list(count), options, settings)
    }

    /// Like `launch`, for the result of [`node_list`].
    pub(crate) fn launch_nodes(
        (ports, list): (Vec<u16>, String),
        options: &[&str],
        settings: impl Fn(usize) -> &'static str,
    ) -> Self {
        let (dir, count) = (Directory::new(), ports.len());
        let mut args = vec!["cluster", "init", &list, "--dir", dir.0.to_str().unwrap()];
        args.extend(options);
        let made = strandline(&args);
        assert!(made.status.success(), "{made:?}");
        let children = (0..count).map(|_| None).collect();
        let mut cluster = Self { dir, ports, children };
        for index in 0..count {
            let mut file = OpenOptions::new().append(true).open(cluster.settings(index)).unwrap();
            writeln!(file, "{}", settings(index)).unwrap();
            // These keep a loaded machine from causing elections.
            for (name, value) in [("election-ms", 600), ("stall-max-ms", 0)] {
                if !settings(index).contains(name) {
                    writeln!(file, "{name} = {value}").unwrap();
                }
            }
        }
        (0..count).for_each(|index| cluster.restart(index));
        cluster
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
            let settings = std::fs::read_to_string(self.settings(*index)).unwrap();
            let begins = format!("127.0.0.1:{}@", self.ports[*index]);
            let (_, peer) = settings.split_once(&begins).unwrap();
            let peer: String = peer.chars().take_while(char::is_ascii_digit).collect();
            let (own, others) = (self.ports[*index].to_string(), [own_port(), own_port()]);
            for any in 0..self.ports.len() {
                let file = self.settings(any);
                let text = std::fs::read_to_string(&file).unwrap();
                let text = text.replace(&peer, &others[1].to_string());
                std::fs::write(&file, text.replace(&own, &others[0].to_string())).unwrap();
            }
            self.ports[*index] = others[0];
        }
    }

    /// Returns the path of a node's configuration file.
    pub(crate) fn settings(&self, index: usize) -> PathBuf {
        self.dir.0.join(format!("node-{}.toml", index + 1))
    }

    /// Kills a node with SIGKILL.
    pub(crate) fn kill(&mut self, index: usize) {
        if let Some(mut child) = self.children[index].take() {
            child.kill().unwrap();
            child.wait().unwrap();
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
        let began = Instant::now();
        let is_sure = |index: &usize| {
            let client = self.try_client(*index);
            client.is_some_and(|mut client| {
                client.ask("info replication").contains("recovery_status:normal")
            })
        };
        while !indexes.iter().all(is_sure) {
            assert!(began.elapsed() < PATIENCE, "a node is still recovering");
            std::thread::sleep(Duration::from_millis(20));
        }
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
        for index in 0..self.children.len() {
            if let Some(child) = &mut self.children[index] {
                let _ = child.kill();
                let _ = child.wait();
            }
        }
    }
}

impl Client {
    /// Repeats a command until the reply equals `expected`.
    pub(crate) fn await_answer(&mut self, line: &str, expected: &str) {
        await_answer(line, || Some(self.ask(line)), |answer| answer == expected);
    }

    /// Repeats a command until the reply contains `word`.
    pub(crate) fn await_word(&mut self, line: &str, word: &str) {
        await_answer(line, || Some(self.ask(line)), |answer| answer.contains(word));
    }
}
