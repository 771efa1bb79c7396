//! What a leader knows of its peers, and how much it sends to one at a time.

use raft::{ProgressState, StateRole};

use super::Consensus;
use crate::{PeerState, ReplicaId};

/// Messages on their way to a peer that lacks what is not in memory any more. They are as large as they may be, and
/// the first answer of the peer would have a whole window of them read and sent in one step, without a heartbeat to anybody.
pub(super) const CATCHING_UP_MAX: usize = 16;

/// What a leader knows of a peer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Progress {
    pub(crate) id: ReplicaId,
    pub(crate) votes: bool,
    pub(crate) matched: u64,
    pub(crate) state: PeerState,
    /// Whether it has answered lately.
    pub(crate) is_active: bool,
}

impl Consensus {
    /// All members with what is known of them, by ascending id; meaningful in a leader only.
    pub(crate) fn progress(&self) -> Vec<Progress> {
        let tracker = self.node.raft.prs();
        let mut all: Vec<Progress> = tracker
            .iter()
            .map(|(id, progress)| Progress {
                id: ReplicaId(*id),
                votes: tracker.conf().voters().contains(*id),
                matched: progress.matched,
                state: match progress.state {
                    ProgressState::Probe => PeerState::Probing,
                    ProgressState::Replicate => PeerState::Replicating,
                    ProgressState::Snapshot => PeerState::Snapshotting,
                },
                is_active: progress.recent_active || self.recently_active.contains(id),
            })
            .collect();
        all.sort_by_key(|progress| progress.id);
        all
    }

    /// Before time passes.
    pub(super) fn update_peers(&mut self) {
        let in_memory = self.log().first_in_memory();
        let raft = &mut self.node.raft;
        let is_leader = raft.state == StateRole::Leader;
        if !is_leader {
            self.recently_active.clear();
        } else if raft.election_elapsed + 1 >= raft.election_timeout() {
            // The crate is about to count who has answered, and forgets it.
            let active = raft.prs().iter().filter(|(_, progress)| progress.recent_active);
            self.recently_active = active.map(|(id, _)| *id).collect();
        }
        for (_, progress) in raft.mut_prs().iter_mut() {
            let keeps_up = is_leader && progress.matched + 1 >= in_memory;
            let most = if keeps_up { usize::MAX } else { CATCHING_UP_MAX };
            progress.ins.set_cap(self.in_flight_max.min(most));
        }
    }
}
