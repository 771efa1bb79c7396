//! What the consensus is told of lost disks, which the crate knows nothing of: see `rejoin`.

use super::Consensus;
use crate::{ReplicaId, Term};

impl Consensus {
    /// Takes up a term that this replica may have promised, and gives no vote in it. Returns both as they are now.
    pub(crate) fn adopt_term(&mut self, term: Term) -> (Term, ReplicaId) {
        self.raise_term(term);
        let raft = &mut self.node.raft;
        if raft.term == term.0 && raft.vote == 0 {
            raft.vote = self.id;
        }
        (Term(raft.term), ReplicaId(raft.vote))
    }

    /// Takes up a later term, in which this replica has not voted.
    pub(crate) fn raise_term(&mut self, term: Term) {
        if self.node.raft.term < term.0 {
            self.node.raft.become_follower(term.0, 0);
            self.reset_election_timeout();
        }
    }

    /// A peer's log ends there, and may hold anything: what this leader knew of it is no longer so.
    pub(crate) fn reset_progress(&mut self, id: ReplicaId, last: u64) {
        let next = last.min(self.log().last()) + 1;
        if let Some(progress) = self.node.raft.mut_prs().get_mut(id.0) {
            progress.matched = 0;
            progress.become_probe();
            progress.next_idx = next;
        }
    }
}
