//! Detects that the writes of a group are waiting for a saturated connection to a peer.
//!
//! Such a write is slow but not lost, so its proposer should wait instead of timing out. The
//! driver reports its send queues before each tick. While the replica has uncommitted or forwarded
//! writes, the check does this:
//!
//! 1. It takes a *sample*, which records the current end of the send queue to each peer.
//! 2. If frames before such an end are still queued after 100 ms, the link is *full*. It does
//!    not matter to which group those frames belong.
//! 3. When all those frames have been sent, it takes a new sample, but only if the group's log has
//!    advanced. Otherwise the traffic of other groups could keep extending the timeout of a write
//!    that is really waiting for a hung disk.
//!
//! A dead peer does not count as a full link for long, because its queue is dropped when its
//! connection closes.

use std::collections::BTreeMap;

use super::SLOW_AFTER_US;
use crate::group::{NodeId, SendQueue};
use crate::{Index, PeerState, PeerStatus, Role, Status, Term};

/// Watches the links of one replica.
#[derive(Debug, Default)]
pub(super) struct Congestion(Option<Sample>);

/// The state of the replica and of its send queues at one time.
#[derive(Debug)]
struct Sample {
    taken_us: u64,
    term: Term,
    committed: Index,
    last: Index,
    /// See [`lag_behind_commit`].
    lag: u64,
    /// For each peer, the position at which its send queue ended.
    ends: Vec<(NodeId, usize)>,
}

impl Congestion {
    /// If a link is full, returns the peers that must be told to keep their proposals waiting.
    /// Otherwise the list is empty. Call it on every tick. `has_forwarded` is whether this replica
    /// has proposals that it has forwarded to the leader and that have no outcome yet.
    pub(super) fn check(
        &mut self,
        status: &Status,
        has_forwarded: bool,
        queues: &BTreeMap<NodeId, SendQueue>,
        now_us: u64,
    ) -> Vec<NodeId> {
        let is_pending = has_forwarded || status.committed < status.last;
        let Some(leader) = status.leader.filter(|_| is_pending) else {
            self.0 = None;
            return Vec::new();
        };

        let is_leader = status.role == Role::Leader;
        let queue = |node| queues.get(&node).copied().unwrap_or_default();
        if let Some(sample) = self.0.as_ref().filter(|sample| sample.term == status.term) {
            // If a leader has committed everything that was in its log at the last sample, its
            // quorum does not need the slow peer, and that link delays no write.
            let is_waiting = !(is_leader && status.committed >= sample.last)
                && sample.ends.iter().any(|(node, end)| queue(*node).is_sending(*end));
            if is_waiting && now_us >= sample.taken_us + SLOW_AFTER_US {
                return sample.ends.iter().map(|(node, _)| *node).collect();
            }

            // A new leader commits nothing until its quorum has caught up. It takes a sample before
            // it knows what a peer lacks, and thus before it has queued those entries. A peer that
            // is still being probed, or whose lag has shrunk, therefore counts as progress.
            let is_probed = |peer: &PeerStatus| peer.is_active && peer.state == PeerState::Probing;
            let is_catching_up =
                status.peers.iter().any(is_probed) || lag_behind_commit(status) < sample.lag;
            let has_progressed = status.committed > sample.committed
                || if is_leader { is_catching_up } else { status.last > sample.last };
            if is_waiting || !has_progressed {
                return Vec::new();
            }
        }

        let others = status.peers.iter().map(|peer| peer.id).chain((!is_leader).then_some(leader));
        let ends = others.map(NodeId::hosting).map(|node| (node, queue(node).end())).collect();
        let Status { term, committed, last, .. } = *status;
        let lag = lag_behind_commit(status);
        self.0 = Some(Sample { taken_us: now_us, term, committed, last, lag, ends });
        Vec::new()
    }
}

/// The number of committed entries that the peers lack, added up.
fn lag_behind_commit(status: &Status) -> u64 {
    status.peers.iter().map(|peer| status.committed.0.saturating_sub(peer.matched.0)).sum()
}
