//! The settings of a node and of its group.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use strandline_engine::EngineOptions;
use strandline_replication::cluster::joining::ClusterSettings;
use strandline_replication::cluster::{NodeEntry, SlotSet};
use strandline_replication::group::nodes::Listed;
use strandline_replication::{LeaseOptions, Options};

use crate::transport::{Secret, Security};
use crate::{Error, Result};

/// The unit of a replica's logical time.
pub const TICK: Duration = Duration::from_millis(10);

/// A leader sends this many heartbeats per election timeout, because some may be late or lost.
const HEARTBEATS_PER_ELECTION: u32 = 5;

/// After a restart, a node does not vote for this many ticks, because it may have promised that to
/// a leader with a lease. No lease outlasts the shortest permitted election timeout of 150 ms, so
/// that is enough whatever this node's own settings are.
const QUIET_TICKS: u32 = 15;

/// The addresses of a node and of its peers, and how they authenticate each other.
#[derive(Clone, Debug, Default)]
pub struct NodeOptions {
    /// The node's addresses, role and name. A witness votes without holding data.
    pub entry: NodeEntry,
    /// Set this if the node listens on all interfaces and does not know its own host. The loopback
    /// host in `entry` is then replaced by the local address of the first connection with another
    /// machine.
    pub is_host_unknown: bool,
    /// The peer addresses of the nodes with which this one founds a cluster, or whose cluster it
    /// joins. They are called the *listed* nodes.
    pub join: Vec<String>,
    /// The client address of each listed server, by its peer address.
    pub servers: BTreeMap<String, String>,
    /// A secret or TLS is required unless all nodes have loopback addresses and run as one user.
    pub security: Security,
    /// The file from which the shared secret is loaded, in place of the one in `security`.
    pub secret_file: Option<PathBuf>,
    /// Declares that the application's clients may need passwords. Without a secret or TLS, the
    /// node then neither joins nor admits another until
    /// [`set_passwords`](crate::Joining::set_passwords) has been called.
    pub has_passwords: bool,
    /// The `HOST:PORT` on which the node listens for peers in place of its address, for example
    /// inside a container.
    pub listen: Option<String>,
    /// The settings of a new cluster. Give all founders the same ones. An existing cluster keeps
    /// its own, whose mode [`Node::set_mode`](crate::Node::set_mode) changes.
    pub settings: ClusterSettings,
    /// The slots that the node has [claimed](crate::Joining::claim_slots) in an earlier run.
    pub slots: SlotSet,
    /// Declares that the directory holds a store that is not replicated.
    pub local_data: Option<LocalData>,
    /// Makes a node without a cluster call [`Joining::init`](crate::Joining::init) by itself.
    pub must_init: bool,
}

type Convert = dyn Fn(&Path) -> Result<()> + Send + Sync;

/// The application's callback that prepares a standalone store to found a cluster.
#[derive(Clone)]
pub struct LocalData(pub(crate) Arc<Convert>);

impl LocalData {
    /// `convert` is called only if the node founds a cluster, and must call
    /// [`prepare_founder`](crate::backup::prepare_founder).
    pub fn new(convert: impl Fn(&Path) -> Result<()> + Send + Sync + 'static) -> Self {
        Self(Arc::new(convert))
    }
}

impl std::fmt::Debug for LocalData {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("LocalData").finish_non_exhaustive()
    }
}

impl NodeOptions {
    /// Creates the options of the node that peers reach at `address`, written as `HOST:PORT`.
    /// `join` lists nodes in that form, separated by commas, and is the same on all nodes.
    ///
    /// A node with an empty directory joins the cluster of a listed node. If all listed nodes
    /// answer that they have none, they found one. The cluster gives each node its id.
    ///
    /// # Errors
    ///
    /// [`Error::PeerList`] if an address is malformed or is listed twice.
    pub fn new(address: &str, join: &str) -> Result<Self> {
        let [own] = &Listed::parse_peers(address)?[..] else {
            return Err(Error::InvalidInput(format!("a node has one address, not {address}")));
        };
        let entry = NodeEntry { peer_address: own.peer_address.clone(), ..NodeEntry::default() };
        Ok(Self::of_entry(entry, &Listed::parse_peers(join)?))
    }

    /// Creates the options of a node with the addresses, role and name in `entry`. With an empty
    /// list, the node waits until it [meets](crate::Joining::meet) another.
    pub fn of_entry(entry: NodeEntry, join: &[Listed]) -> Self {
        let servers = join.iter().filter(|node| !node.address.is_empty());
        let servers = servers.map(|one| (one.peer_address.clone(), one.address.clone())).collect();
        let join = join.iter().map(|node| node.peer_address.clone()).collect();
        Self { entry, join, servers, ..Self::default() }
    }

    /// Checks the options without opening a node.
    ///
    /// # Errors
    ///
    /// [`Error::Secret`], [`Error::Unauthenticated`], or [`Error::InvalidInput`] for the mode.
    pub fn validate(&self) -> Result<()> {
        self.entry.check_addresses()?;
        if self.settings.mode.min_in_sync == 0 {
            return Err(Error::InvalidInput("min-in-sync must be at least 1".into()));
        }
        self.load_security().map(drop)
    }

    pub(crate) fn load_security(&self) -> Result<Security> {
        let mut security = self.security.clone();
        if let Some(path) = &self.secret_file {
            security.secret = Some(Secret::load(path)?);
        }

        let mut addresses = self.join.iter().chain([&self.entry.peer_address]).chain(&self.listen);
        if addresses.all(|address| security.allows(address)) {
            Ok(security)
        } else {
            Err(Error::Unauthenticated)
        }
    }
}

/// The settings of a replicated group.
#[derive(Clone, Debug)]
pub struct GroupOptions {
    /// The settings of the storage engine and the log.
    pub db: EngineOptions,
    /// How long a request waits for a leader and for its outcome. The default is 10 s.
    pub request_timeout: Duration,
    /// A node starts an election after one to two times this long without hearing from the leader.
    /// On a slow network, the timeout grows to four times the measured round trip. The default and
    /// the minimum are 150 ms.
    pub election_timeout: Duration,
    /// Lets the leader serve linearizable reads without a round trip, assuming that the rates of
    /// the nodes' clocks differ by at most this many parts per thousand. Leases need the default
    /// election timeout. They are off by default.
    pub lease_drift_per_mille: Option<u32>,
    /// How much log is kept for a lagging node before it gets a snapshot. The open groups of a node
    /// share this amount equally. The default is 1 GiB.
    pub retention_bytes_max: u64,
    /// The leader refuses writes while a live voter lags by more than this. The default is no
    /// limit.
    pub lag_bytes_max: Option<u64>,
    /// Limits the rate at which snapshots are sent. The default is 400 MiB/s.
    pub snapshot_bytes_per_second: u64,
    /// A leader transfers leadership if a write waits longer than this for its disk, and a
    /// follower's disk is clearly faster. Zero turns the check off. The default is 1 s.
    pub disk_stall_max: Duration,
    /// A leader transfers leadership if the system has less free memory than this many bytes. The
    /// default is 0, off.
    pub memory_free_min: u64,
}

impl Default for GroupOptions {
    fn default() -> Self {
        Self {
            db: EngineOptions::default(),
            request_timeout: Duration::from_secs(10),
            election_timeout: TICK * QUIET_TICKS,
            lease_drift_per_mille: None,
            retention_bytes_max: 1 << 30,
            lag_bytes_max: None,
            snapshot_bytes_per_second: 400 << 20,
            disk_stall_max: Duration::from_micros(
                strandline_replication::group::GroupConfig::DISK_STALL_US_MAX,
            ),
            memory_free_min: 0,
        }
    }
}

impl GroupOptions {
    /// Converts the settings to ticks. The caller fills in the replica's identity.
    pub(crate) fn replica_options(&self) -> Result<Options> {
        let ticks = self.election_timeout.as_micros() / TICK.as_micros();
        let election_ticks = u32::try_from(ticks).unwrap_or(u32::MAX);
        if election_ticks < QUIET_TICKS {
            return Err(Error::InvalidInput("election_timeout must be at least 150 ms".into()));
        }
        let tick_us = u64::from(TICK.subsec_micros());
        let per_tick =
            |rate: u64| u32::try_from(rate.div_ceil(1_000_000 / tick_us)).unwrap_or(u32::MAX);
        let lease = |drift_per_mille| LeaseOptions { tick_us, drift_per_mille };
        Ok(Options {
            db: self.db.clone(),
            election_ticks,
            heartbeat_ticks: election_ticks / HEARTBEATS_PER_ELECTION,
            lease: self.lease_drift_per_mille.map(lease),
            quiet_ticks: QUIET_TICKS,
            retention_bytes_max: self.retention_bytes_max,
            lag_bytes_max: self.lag_bytes_max,
            snapshot_bytes_per_tick: per_tick(self.snapshot_bytes_per_second).max(1),
            ..Options::default()
        })
    }
}
