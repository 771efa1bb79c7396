//! The settings of a node.

use std::path::PathBuf;
use std::time::Duration;

use strandline_node::{self as node, GroupOptions, Mode, Secret};

use crate::{Error, Options, Result};

/// How long a node waits for its cluster by default. It leaves time to start the nodes by hand.
const JOIN_TIMEOUT_DEFAULT: Duration = Duration::from_secs(300);

/// The addresses of a node and of its peers, and how they talk to each other. The settings are
/// checked when the node is opened.
#[derive(Clone, Debug)]
#[must_use]
pub struct NodeOptions {
    node: Result<node::NodeOptions>,
    group: GroupOptions,
    pub(crate) join_timeout: Duration,
}

impl NodeOptions {
    /// Creates the options of the node that its peers reach at `address`, written as `HOST:PORT`.
    /// `join` lists nodes in that form, separated by commas, and is the same on all nodes.
    ///
    /// A node with an empty directory joins the cluster of a listed node, and replaces the member that
    /// had its address, if there was one. If all listed nodes, at least two, answer that they have no
    /// cluster, they found one. One of them may bring the data of a local store, in place.
    pub fn new(address: &str, join: &str) -> Self {
        let node = node::NodeOptions::new(address, join).map_err(Into::into);
        Self { node, group: GroupOptions::default(), join_timeout: JOIN_TIMEOUT_DEFAULT }
    }

    fn with(mut self, change: impl FnOnce(&mut node::NodeOptions)) -> Self {
        if let Ok(node) = &mut self.node {
            change(node);
        }
        self
    }

    /// Makes the node vote without holding data.
    pub fn witness(self, is_witness: bool) -> Self {
        self.with(|node| node.entry.is_witness = is_witness)
    }

    /// Makes a node without a cluster found one alone, unless a listed node answers that it has one,
    /// or is running but rejects this node's credential.
    ///
    /// Pass `true` only for one start, for example from a flag of your program. A node that has lost
    /// its disk and reaches nobody would otherwise found a second, empty cluster.
    pub fn init(self, must_init: bool) -> Self {
        self.with(|node| node.must_init = must_init)
    }

    /// Sets how long opening a store waits for the node to found or join its cluster, which happens
    /// only at its first start. The default is 5 minutes.
    pub fn join_timeout(self, timeout: Duration) -> Self {
        Self { join_timeout: timeout, ..self }
    }

    /// Names the cluster. The node talks only to peers with the same name, which keeps clusters
    /// apart that share a secret or a certificate authority. By default a cluster has no name.
    pub fn cluster_name(self, name: impl Into<String>) -> Self {
        self.with(|node| node.security.cluster_name = name.into())
    }

    /// Authenticates and encrypts peer connections with the shared secret in this file. A secret or
    /// TLS is required unless all nodes have loopback addresses and run as the same user.
    pub fn secret_file(self, path: impl Into<PathBuf>) -> Self {
        self.with(|node| node.secret_file = Some(path.into()))
    }

    /// Like [`secret_file`](Self::secret_file), with a secret from elsewhere.
    pub fn secret(self, secret: Secret) -> Self {
        self.with(|node| {
            node.secret_file = None;
            node.security.secret = Some(secret);
        })
    }

    /// Authenticates and encrypts peer connections with mutual TLS. Needs the feature `tls`.
    /// A running cluster turns it on in [stages](node::TlsStage).
    #[cfg(feature = "tls")]
    pub fn tls(self, tls: node::Tls) -> Self {
        self.with(|node| node.security.tls = Some(tls))
    }

    /// Listens for peers on this `HOST:PORT` in place of the node's address, for
    /// example inside a container.
    pub fn listen(self, address: impl Into<String>) -> Self {
        self.with(|node| node.listen = Some(address.into()))
    }

    /// Sets the replication mode of a new cluster. Give all founders the same mode. An existing
    /// cluster keeps its own, which [`Node::set_mode`](crate::api::replicated::Node::set_mode) changes.
    pub fn mode(self, mode: Mode) -> Self {
        self.with(|node| node.settings.mode = mode)
    }

    /// Sets how long a request waits for a leader and for its outcome. A write can wait as long
    /// again for earlier ones, and 30 s on a full link or on slow disks. The default is 10 s, and
    /// the maximum is one day.
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.group.request_timeout = timeout.min(Duration::from_secs(24 * 3600));
        self
    }

    /// Starts an election after one to two times this long without hearing from the leader. It
    /// grows to four round trips to the nearest majority. The default and the minimum are 150 ms,
    /// and the maximum is one hour.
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

    pub(crate) fn of_node(&self) -> Result<node::NodeOptions> {
        if self.group.election_timeout > Duration::from_secs(3600) {
            return Err(Error::InvalidArgument("election_timeout must be at most one hour".into()));
        }
        self.node.clone()
    }

    pub(crate) fn of_group(&self, options: &Options) -> GroupOptions {
        GroupOptions { db: options.with_new_log_id().engine, ..self.group.clone() }
    }
}
