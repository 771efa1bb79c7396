//! The settings of a node.

use std::path::PathBuf;
use std::time::Duration;

use strandline_node::{self as node, GroupOptions};

use super::{Mode, Secret};
use crate::{Options, Result};

/// Identifies a node and its peers, and says how they talk to each other. The settings are checked
/// when the node is opened.
#[derive(Clone, Debug)]
#[must_use]
pub struct NodeOptions {
    node: Result<node::NodeOptions>,
    group: GroupOptions,
}

impl NodeOptions {
    /// Creates the options of node `id`. `peers` lists all nodes, including this one, as
    /// `ID=HOST:PORT` separated by commas. `+witness` after a node makes it vote without holding
    /// data.
    ///
    /// All initial members need the same list, and all must be running for the first election.
    pub fn new(id: u64, peers: &str) -> Self {
        let node = node::NodeOptions::new(id, peers).map_err(Into::into);
        Self { node, group: GroupOptions::default() }
    }

    fn with(self, change: impl FnOnce(node::NodeOptions) -> node::NodeOptions) -> Self {
        Self { node: self.node.map(change), ..self }
    }

    /// Sets the cluster id, which is 1 by default. Give each cluster its own, so that a wrong
    /// address or directory is detected.
    pub fn cluster_id(self, id: u64) -> Self {
        self.with(|node| node.cluster_id(id))
    }

    /// Authenticates peers with the shared secret in this file. Traffic is not encrypted. A secret
    /// or TLS is required unless all nodes have loopback addresses.
    pub fn secret_file(self, path: impl Into<PathBuf>) -> Self {
        self.with(|node| node.secret_file(path))
    }

    /// Like [`secret_file`](Self::secret_file), with a secret from elsewhere.
    pub fn secret(self, secret: Secret) -> Self {
        self.with(|node| node.secret(secret))
    }

    /// Authenticates and encrypts peer connections with mutual TLS.
    #[cfg(feature = "tls")]
    pub fn tls(self, tls: super::Tls) -> Self {
        self.with(|node| node.tls(tls))
    }

    /// Listens for peers on this `HOST:PORT` in place of the node's address in the list, for
    /// example inside a container.
    pub fn listen(self, address: impl Into<String>) -> Self {
        self.with(|node| node.listen(address))
    }

    /// Makes a node with an empty directory wait until a running cluster adds it, in place of
    /// forming a new cluster. See [`Group::add_node`](super::Group::add_node).
    pub fn join(self, joins: bool) -> Self {
        self.with(|node| node.join(joins))
    }

    /// Sets the replication mode of a new cluster. Give all founders the same mode. An existing
    /// cluster keeps its own, which [`Node::set_mode`](super::Node::set_mode) changes.
    pub fn mode(self, mode: Mode) -> Self {
        self.with(|node| node.mode(mode))
    }

    /// Sets how long a request waits for a leader and for its outcome. A write can wait as long
    /// again for earlier ones. The default is 10 s, and the maximum is one day.
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.group.request_timeout = timeout.min(Duration::from_secs(24 * 3600));
        self
    }

    /// Starts an election after one to two times this long without hearing from the leader. It
    /// should be several round trips. The default and the minimum are 150 ms.
    pub fn election_timeout(mut self, timeout: Duration) -> Self {
        self.group.election_timeout = timeout;
        self
    }

    /// Lets the leader serve reads without a round trip, assuming that the rates of the nodes'
    /// clocks differ by at most this many parts per thousand. It needs the default election
    /// timeout.
    pub fn lease_reads(mut self, drift_per_mille: u32) -> Self {
        self.group.lease_drift_per_mille = Some(drift_per_mille);
        self
    }

    /// Sets how many bytes of log are kept for a lagging node before it gets a snapshot. The stores
    /// of a node share this amount. The default is 1 GiB.
    pub fn retention_bytes(mut self, bytes: u64) -> Self {
        self.group.retention_bytes_max = bytes;
        self
    }

    /// Limits the rate at which snapshots are sent. The default is 400 MiB/s.
    pub fn snapshot_bytes_per_second(mut self, bytes: u64) -> Self {
        self.group.snapshot_bytes_per_second = bytes;
        self
    }

    pub(super) fn of_node(&self) -> Result<node::NodeOptions> {
        self.node.clone()
    }

    pub(super) fn of_group(&self, options: &Options) -> GroupOptions {
        GroupOptions { db: options.engine.clone(), ..self.group.clone() }
    }
}
