//! Chooses the election timeout from the round trips to the voters.
//!
//! The timeout follows the nearest majority, so that one distant voter does not delay an election
//! that the others can decide. Which voters count depends on the replica's role:
//!
//! | Role | The majority is taken from | The timeout also covers |
//! |---|---|---|
//! | leader | the voters that answer it | the target of a transfer |
//! | any other | all voters but the last leader, whose loss causes the election | its leader, or else the candidate that has its vote |
//!
//! For example, a follower has round trips of 0 (itself), 2 (its leader), 2, 2 and 250 ms. Without
//! the leader, three of the five voters answer within 2 ms. If one of those fails, it takes 250 ms.
//!
//! The timeout follows the furthest voter if there is no such majority, or if elections keep
//! failing. No choice here affects safety: leases count plain ticks, and ignore this timeout.

use crate::ReplicaId;
use crate::raft::core::Core;

/// After this many timeouts without a leader, the nearest majority is taken to be unable to elect
/// one. A near node may be running although its replica cannot vote.
const LEADERLESS_TIMEOUTS: u64 = 4;

/// Returns the election timeout that the network needs, in ticks. `needed_by` returns the timeout
/// that suits the round trip to a peer, or `None` if the peer is not heard.
pub(super) fn needed_ticks(core: &Core, needed_by: impl Fn(ReplicaId) -> Option<u64>) -> u64 {
    let consensus = &core.consensus;
    let membership = core.apply_tracker.membership();
    let furthest = membership.all_voters().filter_map(&needed_by).max().unwrap_or(0);

    let need_of = |id: &ReplicaId| {
        if *id == core.id() {
            Some(0)
        } else if consensus.is_leader() {
            needed_by(*id).filter(|_| consensus.is_active(*id))
        } else {
            needed_by(*id).filter(|_| *id != consensus.last_leader())
        }
    };
    let of_majority = |voters: &[ReplicaId]| {
        let mut needs: Vec<u64> = voters.iter().filter_map(need_of).collect();
        needs.sort_unstable();
        needs.get(voters.len() / 2).copied().unwrap_or(furthest)
    };

    // A joint membership needs a majority of each half.
    let mut nearest = of_majority(&membership.voters());
    if !membership.outgoing.is_empty() {
        nearest = nearest.max(of_majority(&membership.outgoing));
    }

    let timeout = nearest.max(core.options.election_ticks.into());
    if core.leaderless_ticks() > LEADERLESS_TIMEOUTS * timeout {
        return furthest;
    }
    nearest.max(consensus.awaited_peer().and_then(needed_by).unwrap_or(0))
}
