//! A bound on how far voters may lag, with back-pressure.
//!
//! With [`lag_bytes_max`](crate::Options::lag_bytes_max) set, a leader refuses proposals while a voter that
//! keeps up lags by more: it slows down to what that voter takes, instead of running away from it. Only a
//! voter that has been *in step* counts, so that neither a dead one nor one that is being brought up to
//! date stops the service:
//!
//! ```text
//!   lag <= half the bound ----> in step ----> takes nothing for two election times, or is sent a snapshot
//!                                  |                          |
//!                                  +-- lag > bound: refuse    +--> counts no more until it is in step again
//! ```
//!
//! Who takes nothing may be dead, or its disk hangs, or it is in doubt: that it answers says nothing.
//!
//! Off by default: a majority sets the pace then, and what the slowest lacks is bounded by how much of
//! the log is kept for it.

use std::collections::BTreeMap;

use crate::consensus::{Consensus, Progress};
use crate::{Options, PeerState, ReplicaId};

/// For so many election times a voter may take nothing and is still waited for.
const STALL_TIMEOUTS: u64 = 2;

/// Which voters count. See the module's documentation.
#[derive(Debug, Default)]
pub(super) struct LagLimit {
    /// Up to where the log of each voter in step goes, and for how many ticks it has lagged and taken nothing.
    in_sync: BTreeMap<ReplicaId, (u64, u64)>,
}

impl LagLimit {
    /// A tick has passed in a leader with a bound, or in somebody else.
    pub(super) fn tick(&mut self, consensus: &Consensus, options: &Options) {
        let Some(bound) = options.lag_bytes_max.filter(|_| consensus.is_leader()) else {
            self.in_sync.clear();
            return;
        };
        let stall_ticks_max = STALL_TIMEOUTS * u64::from(options.election_ticks);
        let voters: Vec<Progress> = consensus.progress().into_iter().filter(|p| p.votes).collect();
        self.in_sync.retain(|id, _| voters.iter().any(|peer| peer.id == *id));
        for Progress { id, matched, state, .. } in voters {
            let is_near = consensus.log().bytes_after(matched) <= bound / 2;
            let ticks = match self.in_sync.get(&id) {
                _ if is_near => 0,
                Some((before, ticks)) if *before == matched => ticks + 1,
                Some(_) => 0,
                None => continue,
            };
            if state == PeerState::Snapshotting || ticks > stall_ticks_max {
                self.in_sync.remove(&id);
            } else {
                self.in_sync.insert(id, (matched, ticks));
            }
        }
    }

    /// Whether the leader must wait for a voter.
    pub(super) fn is_exceeded(&self, consensus: &Consensus, bound: Option<u64>) -> bool {
        let Some(bound) = bound else { return false };
        let lags = |peer: &Progress| {
            self.in_sync.contains_key(&peer.id) && consensus.log().bytes_after(peer.matched) > bound
        };
        consensus.progress().iter().any(lags)
    }
}
