//! A witness leads when it has to: to hand on what it alone has of the log.
//!
//! It keeps no state, so it serves nobody. But the leader may have given an entry to the witness and not to the other
//! voters yet, and be lost: nobody votes for one with less, and nobody with a state has as much. Then the witness stands
//! for election, after the others have had their chances, brings their logs up to its own as any leader does
//! (Raft §5.3), whatever they end with, and hands the lead over to one of them.
//!
//! A witness that has lost its disk had acknowledged what another voter may still lack: it is given no checkpoint, behind which
//! it would have nothing of that, before the others have what the checkpoint leads up to.
//!
//! As a leader it proposes nothing but the empty entry of its term, and gives no checkpoint: whoever lacks what the log
//! does not have any more waits for one with a state.

use strandline_engine::Index;

use crate::{Replica, ReplicaId};

/// For so many election times others have tried in vain.
const PATIENCE_ELECTIONS: u64 = 2;

impl Replica {
    /// Whether this replica is no witness, or one that has to stand.
    pub(crate) fn may_stand_as_witness(&self) -> bool {
        !self.options.is_witness || self.is_leaderless(PATIENCE_ELECTIONS)
    }

    /// Whether this witness has lost what another voter may need of it: without the witness no quorum has all up to there. Who lags
    /// so far that the log does not reach back to it gets a state in any case; of whom nothing was heard that is not known.
    pub(crate) fn is_missed_as_witness(&self, witness: ReplicaId, up_to: Index) -> bool {
        let first = self.consensus.log().first();
        let lacks = |matched| matched < up_to.0 && (matched == 0 || matched + 1 >= first);
        let peers = self.consensus.progress().into_iter().filter(|peer| peer.id != witness);
        let whole = peers.filter(|peer| peer.id == self.options.id || !lacks(peer.matched));
        self.is_asking(witness) && !self.consensus.is_quorum(whole.map(|peer| peer.id))
    }

    /// A tick has passed: a witness that leads hands over.
    pub(crate) fn witness_tick(&mut self) {
        if self.options.is_witness && self.consensus.is_leader() {
            self.transfer_leadership();
        }
    }
}
