//! What a node of a cluster looks at from outside of its replica's thread, now and then.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use strandline_replication::{MemberRole, PeerStatus};

use crate::runtime::server::Server;
use strandline_node::ClusterStatus;

/// So long after an error has stopped its replica a node opens again: not at once, for the reason may last.
const REOPENED_AFTER: Duration = Duration::from_secs(5);

/// What was seen before.
#[derive(Debug, Default)]
pub struct Watch {
    /// Since when the replica has stopped.
    stopped: Option<Instant>,
    /// Whether a node lacks more than a witness keeps.
    is_short: bool,
}

impl Watch {
    /// Has the node opened again if its replica has stopped: if that fails, it ends. Says once when a witness cannot keep
    /// what a node lacks.
    pub fn check(&mut self, server: &Server, cluster: &ClusterStatus) {
        if cluster.has_stopped
            && self.stopped.get_or_insert_with(Instant::now).elapsed() > REOPENED_AFTER
        {
            server.shutdown.ask_restart();
        }
        let kept_max = server.live.retention_bytes_max.load(Ordering::Relaxed);
        let lagging = lagging(&cluster.replica.peers, kept_max);
        if let Some(peer) = lagging.filter(|_| !self.is_short) {
            tracing::warn!(
                node = %peer.id,
                "this node lacks more of the log than a witness keeps (retention-bytes-max): until it has caught up, the \
                 oldest of that is on the leader's disk alone"
            );
        }
        self.is_short = lagging.is_some();
    }
}

/// A node that lacks more than so many bytes, if there is a witness to keep them.
fn lagging(peers: &[PeerStatus], kept_max: u64) -> Option<&PeerStatus> {
    let has_witness = peers.iter().any(|peer| peer.role == MemberRole::Witness);
    let lags = |peer: &&PeerStatus| peer.role == MemberRole::Voter && peer.lag_bytes > kept_max;
    peers.iter().find(lags).filter(|_| has_witness)
}
