//! Backpressure that bounds how far voters may lag.
//!
//! With [`lag_bytes_max`](crate::Options::lag_bytes_max) set, a leader rejects proposals while a
//! voter that is *tracked* lags by more than the limit. Voters that are not tracked are ignored, so
//! neither a dead voter nor one that is catching up stops writes.
//!
//! ```text
//!                lag <= half the limit
//!   not tracked ------------------------> tracked (lag > limit: reject proposals)
//!               <------------------------
//!    no progress for two election timeouts, or needs a snapshot
//! ```
//!
//! Progress means a rising match index. Answering heartbeats is not enough, because a voter also
//! does that while its disk hangs or while it is recovering.
//!
//! Without a limit, no proposal is rejected for a voter's lag. A [group](crate::group) still slows
//! its writers for a slow voter, and one that falls behind the retained log gets a snapshot.

use std::collections::BTreeMap;

use crate::raft::consensus::{Consensus, Progress};
use crate::{Options, PeerState, ReplicaId};

/// A voter stays tracked for this many election timeouts without progress.
const STALL_TIMEOUTS: u64 = 2;

/// The voters for which the leader waits.
#[derive(Debug, Default)]
pub(super) struct LagLimit {
    /// The match index of each tracked voter, and the ticks for which it has lagged without
    /// progress.
    tracked: BTreeMap<ReplicaId, (u64, u64)>,
}

impl LagLimit {
    /// Updates the set of tracked voters. It is empty unless this replica leads and has a limit.
    pub(super) fn tick(&mut self, consensus: &Consensus, options: &Options) {
        let Some(bound) = options.lag_bytes_max.filter(|_| consensus.is_leader()) else {
            self.tracked.clear();
            return;
        };
        let stall_ticks_max = STALL_TIMEOUTS * consensus.election_ticks();
        let voters: Vec<Progress> = consensus.progress().into_iter().filter(|p| p.votes).collect();
        self.tracked.retain(|id, _| voters.iter().any(|peer| peer.id == *id));
        for Progress { id, matched, state, .. } in voters {
            let is_near = consensus.log().bytes_after(matched) <= bound / 2;

            // Count the ticks without progress. A voter enters the set only when it lags by at most
            // half the limit, so that it does not block writes as soon as it has entered.
            let ticks = match self.tracked.get(&id) {
                _ if is_near => 0,
                Some((before, ticks)) if *before == matched => ticks + 1,
                Some(_) => 0,
                None => continue,
            };
            if state == PeerState::Snapshotting || ticks > stall_ticks_max {
                self.tracked.remove(&id);
            } else {
                self.tracked.insert(id, (matched, ticks));
            }
        }
    }

    /// Whether the leader must wait for a voter.
    pub(super) fn is_exceeded(&self, consensus: &Consensus, bound: Option<u64>) -> bool {
        let Some(bound) = bound else { return false };
        let lags = |peer: &Progress| {
            self.tracked.contains_key(&peer.id) && consensus.log().bytes_after(peer.matched) > bound
        };
        consensus.progress().iter().any(lags)
    }
}
