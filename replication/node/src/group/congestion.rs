//! Notices that the writes of a group are waiting for a full link.
//!
//! Such a write is slow but not lost, so its proposer should keep waiting. While writes are pending,
//! a replica marks the ends of the queues to its peers. The link is full if the frames before a mark
//! are slow to leave, whichever group they belong to. The marks move on only when the group has made
//! progress, so other traffic cannot hide a hung disk. A dead peer's queue ends with its connection.

use std::time::Duration;

use strandline_replication::group::NodeId;
use strandline_replication::{Index, PeerState, PeerStatus, Role, Status, Term};

use crate::platform::clock::Instant;
use crate::transport::Peers;

/// A link counts as full once a frame has been queued for this long.
const FULL_AFTER: Duration = Duration::from_millis(100);

/// Watches the links of one replica.
#[derive(Default)]
pub(super) struct Congestion(Option<Marks>);

struct Marks {
    set_at: Instant,
    term: Term,
    committed: Index,
    last: Index,
    /// See [`lag_behind_commit`].
    lag: u64,
    ends: Vec<(NodeId, usize)>,
}

impl Congestion {
    /// Returns the peers whose proposers must keep waiting, like those of this node. There are none
    /// unless a link is full. Call it on every tick.
    pub(super) fn check(
        &mut self,
        status: &Status,
        has_forwarded: bool,
        peers: &Peers,
    ) -> Vec<NodeId> {
        let is_pending = has_forwarded || status.committed < status.last;
        let Some(leader) = status.leader.filter(|_| is_pending) else {
            self.0 = None;
            return Vec::new();
        };

        let is_leader = status.role == Role::Leader;
        if let Some(marks) = self.0.as_ref().filter(|marks| marks.term == status.term) {
            // A leader does not wait for the link to a peer that its quorum can do without.
            let is_waiting = !(is_leader && status.committed >= marks.last)
                && marks.ends.iter().any(|(node, end)| peers.is_sending(*node, *end));
            if is_waiting && marks.set_at.elapsed() >= FULL_AFTER {
                return marks.ends.iter().map(|(node, _)| *node).collect();
            }

            // A new leader commits nothing until its quorum has caught up. It sets its first marks
            // before it knows what a peer lacks, and thus before it has queued those entries.
            let is_probed = |peer: &PeerStatus| peer.is_active && peer.state == PeerState::Probing;
            let is_catching_up =
                status.peers.iter().any(is_probed) || lag_behind_commit(status) < marks.lag;
            let has_progressed = status.committed > marks.committed
                || if is_leader { is_catching_up } else { status.last > marks.last };
            if is_waiting || !has_progressed {
                return Vec::new();
            }
        }

        let others = status.peers.iter().map(|peer| peer.id).chain((!is_leader).then_some(leader));
        let ends = others.map(NodeId::hosting).map(|node| (node, peers.queue_end(node))).collect();
        let Status { term, committed, last, .. } = *status;
        let lag = lag_behind_commit(status);
        self.0 = Some(Marks { set_at: Instant::now(), term, committed, last, lag, ends });
        Vec::new()
    }
}

/// The number of committed entries that the peers lack, added up.
fn lag_behind_commit(status: &Status) -> u64 {
    status.peers.iter().map(|peer| status.committed.0.saturating_sub(peer.matched.0)).sum()
}
