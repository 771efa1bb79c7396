//! Periodic health checks of a cluster node, run outside the Raft thread.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use strandline_replication::{MemberRole, PeerStatus};

use crate::runtime::server::Server;
use crate::runtime::store::Store;
use strandline_node::ClusterStatus;

/// The delay before a node reopens after an error has stopped its replica.
const REOPENED_AFTER: Duration = Duration::from_secs(5);

/// The state that is kept between checks.
#[derive(Debug, Default)]
pub struct Watch {
    /// The time when the replica was first seen stopped.
    stopped: Option<Instant>,
    /// Whether the loss of the data directory has been logged.
    logged_missing_directory: bool,
    /// Whether a node lags by more log than a witness retains.
    is_short: bool,
}

impl Watch {
    /// Requests a restart if the replica has stopped, and warns once about a node that lags by more
    /// log than a witness retains.
    pub fn check(&mut self, server: &Server, store: &Store, cluster: &ClusterStatus) {
        if cluster.has_stopped
            && self.stopped.get_or_insert_with(Instant::now).elapsed() > REOPENED_AFTER
        {
            self.reopen(server, store);
        }
        let kept_max = server.live.retention_bytes_max.load(Ordering::Relaxed);
        let lagging = lagging(&cluster.replica.peers, kept_max);
        if let Some(peer) = lagging.filter(|_| !self.is_short) {
            tracing::warn!(
                node = %peer.id,
                "this node lags by more log than a witness retains (retention-bytes-max): until \
                 it catches up, the oldest of those entries are only on the leader's disk"
            );
        }
        self.is_short = lagging.is_some();
    }

    /// Requests a restart, unless the node's files are gone. A restart would then create a new
    /// replica, and a cluster that has lost all its directories would silently continue empty.
    fn reopen(&mut self, server: &Server, store: &Store) {
        let (disk, dir) = store.location();
        if !matches!(strandline_replication::identity(&**disk, dir), Ok(None)) {
            server.shutdown.ask_restart();
        } else if !std::mem::replace(&mut self.logged_missing_directory, true) {
            tracing::error!(
                dir = %dir.display(),
                "the data directory is missing or empty, so this node stays stopped; it reopens \
                 when the directory is back, or else replace the node"
            );
        }
    }
}

/// Returns a node that lags by more than `kept_max` bytes, if the cluster has a witness.
fn lagging(peers: &[PeerStatus], kept_max: u64) -> Option<&PeerStatus> {
    let has_witness = peers.iter().any(|peer| peer.role == MemberRole::Witness);
    let lags = |peer: &&PeerStatus| peer.role == MemberRole::Voter && peer.lag_bytes > kept_max;
    peers.iter().find(lags).filter(|_| has_witness)
}
