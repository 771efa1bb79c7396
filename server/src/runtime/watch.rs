//! Periodic health checks of a cluster node, run outside the Raft thread.

use strandline_node::ClusterStatus;
use strandline_replication::{MemberRole, PeerStatus};

/// The state that is kept between checks.
#[derive(Debug, Default)]
pub struct Watch {
    /// Whether a node lags by more log than a witness retains.
    is_short: bool,
}

impl Watch {
    /// Warns once about a node that lags by more log than a witness retains.
    pub fn check(&mut self, cluster: &ClusterStatus, kept_max: u64) {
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
}

/// Returns a node that lags by more than `kept_max` bytes, if the cluster has a witness.
fn lagging(peers: &[PeerStatus], kept_max: u64) -> Option<&PeerStatus> {
    let has_witness = peers.iter().any(|peer| peer.role == MemberRole::Witness);
    let lags = |peer: &&PeerStatus| peer.role == MemberRole::Voter && peer.lag_bytes > kept_max;
    peers.iter().find(lags).filter(|_| has_witness)
}
