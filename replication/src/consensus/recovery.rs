//! Adjustments to Raft's state for [`rejoin`](crate::recovery::rejoin). raft-rs itself assumes that
//! disks lose nothing.

use super::Consensus;
use crate::{ReplicaId, Term};

impl Consensus {
    /// Becomes a follower in `term`, if that is higher than the current term.
    pub(crate) fn raise_term(&mut self, term: Term) {
        if self.node.raft.term < term.0 {
            self.node.raft.become_follower(term.0, 0);
            self.reset_election_timeout();
        }
    }

    /// Forgets the match index of a peer whose log now ends at `last` and may differ anywhere.
    pub(crate) fn reset_progress(&mut self, id: ReplicaId, last: u64) {
        let next = last.min(self.log().last()) + 1;
        if let Some(progress) = self.node.raft.mut_prs().get_mut(id.0) {
            progress.matched = 0;
            progress.become_probe();
            progress.next_idx = next;
        }
    }
}
