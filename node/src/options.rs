//! The settings of a node and of its group.

use std::path::PathBuf;
use std::time::Duration;

use strandline_engine::DbOptions;
use strandline_replication::cluster::{ClusterMap, MapChange, Mode, ModeChange};
use strandline_replication::group::{ClusterId, NodeList};
use strandline_replication::{LeaseOptions, Options};

use crate::transport::{Secret, Security};
use crate::{Error, Result, TICK};

/// A leader sends this many heartbeats per election timeout, because some may be late or lost.
const HEARTBEATS_PER_ELECTION: u32 = 5;

/// After a restart, a node does not vote for this many ticks. It is the shortest election timeout,
/// which a leader with leases relies on, whatever this node's own settings are.
const QUIET_TICKS: u32 = 15;

/// Identifies a node and its peers, and says how they authenticate each other.
#[derive(Clone, Debug)]
pub struct NodeOptions {
    pub(crate) nodes: NodeList,
    secret_file: Option<PathBuf>,
    security: Security,
    pub(crate) listen: Option<String>,
    pub(crate) joins: bool,
    founding: Option<ClusterMap>,
    pub(crate) mode: Mode,
}

impl NodeOptions {
    /// Creates the options of node `id`. `peers` lists all nodes, including this one, as
    /// `ID=HOST:PORT` separated by commas. `+witness` after a node makes it vote without holding
    /// data.
    ///
    /// All initial members need the same list, and all must be running for the first election.
    ///
    /// # Errors
    ///
    /// [`Error::PeerList`] if the list is malformed or lacks `id`.
    pub fn new(id: u64, peers: &str) -> Result<Self> {
        Ok(Self::with_nodes(NodeList::parse_peers(id, peers)?))
    }

    /// Creates options from a list that is already parsed.
    pub fn with_nodes(nodes: NodeList) -> Self {
        Self {
            nodes,
            secret_file: None,
            security: Security::default(),
            listen: None,
            joins: false,
            founding: None,
            mode: Mode::default(),
        }
    }

    /// Sets the cluster id, which is 1 by default. Give each cluster its own, so that a wrong
    /// address or directory is detected.
    #[must_use]
    pub fn cluster_id(mut self, id: u64) -> Self {
        self.nodes.cluster = ClusterId(id);
        self
    }

    /// Authenticates peers with the shared secret in this file. Traffic is not encrypted. A secret
    /// or TLS is required unless all nodes have loopback addresses.
    #[must_use]
    pub fn secret_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.secret_file = Some(path.into());
        self
    }

    /// Like [`secret_file`](Self::secret_file), with a secret from elsewhere.
    #[must_use]
    pub fn secret(mut self, secret: Secret) -> Self {
        (self.secret_file, self.security.secret) = (None, Some(secret));
        self
    }

    /// Authenticates and encrypts peer connections with mutual TLS.
    #[cfg(feature = "tls")]
    #[must_use]
    pub fn tls(mut self, tls: crate::Tls) -> Self {
        self.security.tls = Some(tls);
        self
    }

    /// Listens for peers on this `HOST:PORT` in place of the node's address in the list, for
    /// example inside a container.
    #[must_use]
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.listen = Some(address.into());
        self
    }

    /// Makes a node with an empty directory wait until a running cluster adds it, in place of
    /// forming a new cluster. See [`Group::add_node`](crate::Group::add_node).
    #[must_use]
    pub fn join(mut self, joins: bool) -> Self {
        self.joins = joins;
        self
    }

    /// Proposes `map` as version 1 if the cluster is new, in place of [`ClusterMap::founding`]. All
    /// founders should be given the same map, because any of their proposals can win.
    #[must_use]
    pub fn founding(mut self, map: ClusterMap) -> Self {
        self.founding = Some(map);
        self
    }

    /// Sets the route, the commit rule and the minimum of replicas in sync of a new cluster. Give
    /// all founders the same mode. An existing cluster keeps its own, which
    /// [`Node::set_mode`](crate::Node::set_mode) changes.
    #[must_use]
    pub fn mode(mut self, mode: Mode) -> Self {
        self.mode = mode;
        self
    }

    /// The address at which peers reach this node, according to the list.
    pub fn peer_address(&self) -> &str {
        &self.nodes.own().peer_address
    }

    /// Checks the options without opening a node.
    ///
    /// # Errors
    ///
    /// [`Error::Secret`], [`Error::Unauthenticated`], or [`Error::InvalidInput`] for the mode.
    pub fn validate(&self) -> Result<()> {
        self.founding_map()?;
        self.load_security().map(drop)
    }

    /// The map to propose as version 1, unless this node joins a running cluster.
    pub(crate) fn founding_map(&self) -> Result<Option<ClusterMap>> {
        if self.joins {
            return Ok(None);
        }
        let map = self.founding.clone().unwrap_or_else(|| ClusterMap::founding(&self.nodes));
        let minimum =
            ModeChange { min_in_sync: Some(self.mode.min_in_sync), ..ModeChange::default() };
        map.apply(&MapChange::SetMode(minimum))
            .map_err(|error| Error::InvalidInput(error.to_string()))?;
        Ok(Some(map.with_mode(self.mode)))
    }

    pub(crate) fn load_security(&self) -> Result<Security> {
        let mut security = self.security.clone();
        if let Some(path) = &self.secret_file {
            security.secret = Some(Secret::load(path)?);
        }
        let is_loopback = |address: &String| {
            address.parse::<std::net::SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
        };
        let is_private = self.nodes.is_loopback() && self.listen.as_ref().is_none_or(is_loopback);
        match is_private || security.is_authenticated() {
            true => Ok(security),
            false => Err(Error::Unauthenticated),
        }
    }
}

/// The settings of a replicated group.
#[derive(Clone, Debug)]
pub struct GroupOptions {
    /// The settings of the storage engine and the log.
    pub db: DbOptions,
    /// How long a request waits for a leader and for its outcome. The default is 10 s.
    pub request_timeout: Duration,
    /// A node starts an election after one to two times this long without hearing from the leader.
    /// It should be several round trips. The default and the minimum are 150 ms.
    pub election_timeout: Duration,
    /// Lets the leader serve linearizable reads without a round trip, assuming that the rates of
    /// the nodes' clocks differ by at most this many parts per thousand. Leases need the default
    /// election timeout. They are off by default.
    pub lease_drift_per_mille: Option<u32>,
    /// How much log is kept for a lagging node before it gets a snapshot. The open groups of a node
    /// share this amount equally. The default is 1 GiB.
    pub retention_bytes_max: u64,
    /// The leader refuses writes while a live voter lags by more than this. The default is no limit.
    pub lag_bytes_max: Option<u64>,
    /// Limits the rate at which snapshots are sent. The default is 400 MiB/s.
    pub snapshot_bytes_per_second: u64,
    /// A leader transfers leadership if one disk write takes longer than this while a follower's
    /// disk makes progress. Zero turns the check off. The default is 1 s.
    pub disk_stall_max: Duration,
    /// A leader transfers leadership if the system has less free memory than this many bytes. The
    /// default is 0, off.
    pub memory_free_min: u64,
}

impl Default for GroupOptions {
    fn default() -> Self {
        Self {
            db: DbOptions::default(),
            request_timeout: Duration::from_secs(10),
            election_timeout: TICK * QUIET_TICKS,
            lease_drift_per_mille: None,
            retention_bytes_max: 1 << 30,
            lag_bytes_max: None,
            snapshot_bytes_per_second: 400 << 20,
            disk_stall_max: Duration::from_secs(1),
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
