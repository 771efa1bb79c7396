//! Starts, kills and restarts the server processes of a demo.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use strandline_client::{Connection, Reply};
use tempfile::TempDir;

use crate::error::{Error, Result};
use crate::harness::process::ServerProcess;
use crate::harness::{free_addresses, interrupt, join_list};

/// How long to wait for an election.
const ELECTION_MAX: Duration = Duration::from_secs(30);
/// The timeout for connecting to a node.
const ANSWER_MAX: Duration = Duration::from_secs(2);

/// The server processes of a demo.
#[derive(Debug)]
pub(super) struct Nodes {
    /// The processes in node ID order. `None` means that the node is down.
    list: Vec<Option<ServerProcess>>,
    addresses: Vec<SocketAddr>,
    /// The flags that all nodes have. Empty for a single node.
    flags: Vec<String>,
    dir: PathBuf,
    /// The number of processes started so far, used to give each its own log file.
    started: usize,
}

impl Nodes {
    /// Starts `count` nodes on empty directories and waits for a leader.
    pub(super) fn start(temp: &TempDir, count: u32) -> Result<Nodes> {
        Self::start_with(temp, count, &[])
    }

    /// Like [`start`](Self::start), with settings for the nodes of a cluster.
    pub(super) fn start_with(
        temp: &TempDir,
        count: u32,
        settings: &[(&'static str, &str)],
    ) -> Result<Nodes> {
        let count = usize::try_from(count).expect("there are few nodes");
        let addresses = free_addresses(2 * count)?;
        let (clients, peers) = addresses.split_at(count);

        let mut flags = Vec::new();
        if count > 1 {
            flags.extend(["--join".to_owned(), join_list(clients, peers)]);
            flags.extend(settings.iter().map(|(name, value)| format!("--{name}={value}")));
        }

        let mut nodes = Nodes {
            list: (0..count).map(|_| None).collect(),
            addresses: clients.to_vec(),
            flags,
            dir: temp.path().to_path_buf(),
            started: 0,
        };
        for index in 0..count {
            nodes.restart(index)?;
        }
        nodes.leader()?;
        Ok(nodes)
    }

    /// Returns the nodes' client addresses.
    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        self.addresses.clone()
    }

    /// Starts the node at `index` on its directory.
    pub(super) fn restart(&mut self, index: usize) -> Result<()> {
        let dir = self.dir.join(format!("node-{}", index + 1));
        self.started += 1;
        let log = self.dir.join(format!("log-{}", self.started));
        let node = ServerProcess::start(&dir, self.addresses[index], &self.flags, &log)?;
        self.list[index] = Some(node);
        Ok(())
    }

    /// Kills a node with SIGKILL.
    pub(super) fn kill(&mut self, index: usize) -> Result<()> {
        self.list[index].take().map_or(Ok(()), ServerProcess::kill)
    }

    /// Waits for a leader and returns its index. A single node counts as the leader.
    pub(super) fn leader(&self) -> Result<usize> {
        let began = Instant::now();
        while began.elapsed() < ELECTION_MAX {
            interrupt::check()?;
            let leads = |index: &usize| self.list[*index].is_some() && self.leads(*index);
            if let Some(leader) = (0..self.list.len()).find(leads) {
                return Ok(leader);
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        let reason = format!("no leader was elected within {} s", ELECTION_MAX.as_secs());
        Err(Error::NotReady { reason, log: String::new() })
    }

    /// Waits until a node serves reads. A restarted node has to catch up first.
    pub(super) fn wait_until_readable(&self, index: usize) -> Result<()> {
        let began = Instant::now();
        while began.elapsed() < ELECTION_MAX {
            interrupt::check()?;
            let answer = Connection::open(self.addresses[index], ANSWER_MAX)
                .and_then(|mut connection| connection.ask(&[b"GET", b"demo"]));
            if matches!(answer, Ok(Reply::Null)) {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        let reason = format!("node {} does not serve reads", index + 1);
        Err(Error::NotReady { reason, log: String::new() })
    }

    /// Returns a field of a node's `INFO`.
    pub(super) fn info(&self, index: usize, name: &str) -> Option<String> {
        let answer = Connection::open(self.addresses[index], ANSWER_MAX)
            .and_then(|mut connection| connection.ask(&[b"INFO"]));
        let Ok(Reply::Bulk(text)) = answer else { return None };
        let value = |line: &str| Some(line.strip_prefix(name)?.strip_prefix(':')?.to_owned());
        String::from_utf8_lossy(&text).lines().find_map(value)
    }

    fn leads(&self, index: usize) -> bool {
        self.info(index, "role").is_some_and(|role| role == "master")
    }
}
