//! Starts, kills and restarts the server processes of a demo.

use std::net::SocketAddr;

use strandline_client::{Connection, Reply};
use tempfile::TempDir;

use super::{CONNECT_MAX, wait_for};
use crate::error::Result;
use crate::harness::process::ServerProcess;
use crate::harness::{free_addresses, info_field, join_list, temp_dir};

/// The server processes of a demo. Dropping it kills them, and then deletes their directories.
#[derive(Debug)]
pub(super) struct Nodes {
    /// The processes in node ID order. `None` means that the node is down.
    list: Vec<Option<ServerProcess>>,
    addresses: Vec<SocketAddr>,
    peers: Vec<SocketAddr>,
    /// The flags that the nodes of a cluster have.
    flags: String,
    dir: TempDir,
    /// The number of processes started so far, used to give each its own log file.
    started: usize,
}

impl Nodes {
    /// Starts `count` nodes on empty directories, and waits until all of them serve reads.
    pub(super) fn start(count: u32, flags: &str) -> Result<Nodes> {
        let count = usize::try_from(count).expect("there are few nodes");
        let mut addresses = free_addresses(2 * count)?;
        let peers = addresses.split_off(count);
        let mut nodes = Nodes {
            list: (0..count).map(|_| None).collect(),
            flags: format!("--join {} {flags}", join_list(&addresses, &peers)),
            addresses,
            peers,
            dir: temp_dir(None, "demo")?,
            started: 0,
        };

        // A node that joins a cluster under full load may take long to catch up.
        (0..count).try_for_each(|index| nodes.restart(index))?;
        nodes.wait_until_readable()?;
        Ok(nodes)
    }

    /// Starts a new node. It has the same list as the founders, although it is not in it.
    pub(super) fn add(&mut self) -> Result<()> {
        let addresses = free_addresses(2)?;
        self.addresses.push(addresses[0]);
        self.peers.push(addresses[1]);
        self.list.push(None);
        self.restart(self.list.len() - 1)
    }

    /// Returns the nodes' client addresses.
    pub(super) fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Starts the node at `index` on its directory.
    pub(super) fn restart(&mut self, index: usize) -> Result<()> {
        let mut flags = Vec::new();
        if self.list.len() > 1 {
            flags.extend(self.flags.split_whitespace().map(str::to_owned));
            flags.push(format!("--cluster-port={}", self.peers[index].port()));
        }

        self.started += 1;
        let dir = self.dir.path().join(format!("node-{}", index + 1));
        let log = self.dir.path().join(format!("log-{}", self.started));
        self.list[index] = Some(ServerProcess::start(&dir, self.addresses[index], &flags, &log)?);
        Ok(())
    }

    /// Kills a node with SIGKILL.
    pub(super) fn kill(&mut self, index: usize) -> Result<()> {
        self.list[index].take().map_or(Ok(()), ServerProcess::kill)
    }

    /// Waits for a leader and returns its index. A single node counts as the leader.
    pub(super) fn leader(&self) -> Result<usize> {
        let leads = |index: &usize| self.info(*index, "role").is_some_and(|role| role == "master");
        wait_for("no leader was elected", || (0..self.list.len()).find(leads))
    }

    /// Waits until every node serves or redirects reads. A restarted node has to catch up first.
    pub(super) fn wait_until_readable(&self) -> Result<()> {
        (1..).zip(&self.addresses).try_for_each(|(id, address)| {
            wait_for(&format!("node {id} did not serve reads"), || {
                match ask(*address, &[b"GET", b"demo"])? {
                    Reply::Error(text) => text.starts_with("MOVED").then_some(()),
                    _ => Some(()),
                }
            })
        })
    }

    /// Returns a field of a node's `INFO`.
    pub(super) fn info(&self, index: usize, name: &str) -> Option<String> {
        info_field(&ask(self.addresses[index], &[b"INFO"])?, name)
    }
}

/// Sends one command. Returns `None` if the node does not answer.
pub(super) fn ask(address: SocketAddr, command: &[&[u8]]) -> Option<Reply> {
    Connection::open(address, CONNECT_MAX).and_then(|mut connection| connection.ask(command)).ok()
}
