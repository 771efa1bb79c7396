//! Canaries are deliberate bugs that the simulator must find.
//!
//! Each canary names a profile, a budget of seeds and the checkers that must catch it. A failure in
//! another checker does not count, because it may be unrelated. If a canary is missed, add a fault
//! or a scenario that exposes it instead of raising its budget.

use Checker::{
    Agreement, Durability, Election, Identity, Linearizability, Liveness, Opening, Promises,
};

use crate::runner::{self, Failure, Plan};
use crate::world::violation::Checker;

/// A deliberate bug and the conditions under which it must be found.
#[derive(Debug)]
pub struct Canary {
    /// The number that enables it in `strandline_disk::canary`.
    pub number: u8,
    /// A short description of the bug.
    pub name: &'static str,
    /// The number of seeds within which it must be found.
    pub seeds: u64,
    /// The profile to run.
    pub profile: &'static str,
    /// The checkers that count as catching it.
    pub by: &'static [Checker],
}

/// The canaries that the simulator must find. The WAL's and the engine's own tests find the others.
pub const CANARIES: &[Canary] = &[
    Canary {
        number: 1,
        name: "leader counts itself before its own sync",
        seeds: 1000,
        profile: "crashes",
        by: &[Durability, Agreement, Linearizability],
    },
    Canary {
        number: 2,
        name: "follower acknowledges before its sync",
        seeds: 500,
        profile: "crashes",
        // The in-sync checker compares a follower's disk with what it has acknowledged.
        by: &[Durability, Agreement, Linearizability, Checker::InSync],
    },
    Canary {
        number: 3,
        name: "vote not persisted",
        seeds: 2000,
        profile: "votes",
        by: &[Election, Agreement, Promises],
    },
    Canary {
        number: 4,
        name: "vote answered before its sync",
        seeds: 10_000,
        profile: "votes",
        by: &[Election, Agreement, Promises],
    },
    Canary {
        number: 5,
        name: "term not persisted",
        seeds: 100,
        profile: "votes",
        by: &[Election, Agreement, Promises],
    },
    Canary {
        number: 8,
        name: "conflicting suffix not truncated",
        seeds: 10_000,
        profile: "figure8",
        by: &[Agreement],
    },
    Canary {
        number: 9,
        name: "no check of the previous entry's term",
        seeds: 50,
        profile: "figure8",
        by: &[Agreement, Durability],
    },
    Canary {
        number: 10,
        name: "old-term entry committed by counting",
        seeds: 2000,
        profile: "figure8",
        by: &[Agreement, Durability],
    },
    Canary {
        number: 11,
        name: "applied before committed",
        seeds: 50,
        profile: "figure8",
        // The consensus crate asserts that every applied entry is committed.
        by: &[Agreement, Checker::Panic],
    },
    Canary {
        number: 12,
        name: "snapshot installed without sync",
        seeds: 500,
        profile: "snapshots",
        by: &[Agreement, Durability, Opening],
    },
    Canary {
        number: 13,
        name: "snapshot's metadata newer than its data",
        seeds: 500,
        profile: "snapshots",
        by: &[Agreement, Durability],
    },
    Canary {
        number: 14,
        name: "log trimmed beyond the slowest durable checkpoint",
        seeds: 500,
        profile: "snapshots",
        by: &[Agreement, Durability, Opening, Liveness],
    },
    Canary {
        number: 15,
        name: "stale read on a deposed leader",
        seeds: 50,
        profile: "reads",
        // A bounded-staleness read falls back to the same path when its node is not fresh.
        by: &[Linearizability, Checker::Staleness],
    },
    Canary {
        number: 16,
        name: "linearizable read before the leader's first commit of its term",
        seeds: 50,
        profile: "new-leader",
        by: &[Linearizability],
    },
    Canary {
        number: 17,
        name: "read before apply",
        seeds: 2000,
        profile: "reads",
        by: &[Linearizability],
    },
    Canary {
        number: 24,
        name: "joint quorum counted as one majority",
        seeds: 1000,
        profile: "members",
        by: &[Election, Agreement, Durability],
    },
    Canary {
        number: 25,
        name: "a node with an empty disk votes under its old identity",
        seeds: 500,
        profile: "corruption",
        by: &[Agreement, Election, Durability, Identity, Promises],
    },
    Canary {
        number: 26,
        name: "a retried request is applied twice",
        seeds: 50,
        profile: "default",
        by: &[Checker::ExactlyOnce],
    },
    Canary {
        number: 27,
        name: "the table of sessions is missing from the snapshot",
        seeds: 500,
        profile: "snapshots",
        by: &[Agreement, Checker::ExactlyOnce],
    },
    Canary {
        number: 28,
        name: "election by half the votes",
        seeds: 50,
        profile: "votes",
        by: &[Election],
    },
    Canary {
        number: 29,
        name: "lease measured by the wall clock",
        seeds: 200,
        profile: "leases",
        by: &[Linearizability],
    },
    Canary {
        number: 48,
        name: "a reply is matched to a proposal by its index alone",
        seeds: 50,
        profile: "figure8",
        by: &[Checker::Replies],
    },
    Canary {
        number: 49,
        name: "a forwarded write is sent again although its outcome is unknown",
        seeds: 200,
        profile: "network",
        by: &[Checker::ExactlyOnce],
    },
    Canary {
        number: 59,
        name: "the target opens slots without the last changed rows",
        seeds: 50,
        profile: "sharded",
        by: &[Linearizability],
    },
    Canary {
        number: 60,
        name: "the source reopens sealed slots after a timeout",
        seeds: 200,
        profile: "sharded",
        by: &[Checker::Ownership],
    },
    Canary {
        number: 61,
        name: "the ownership of a slot is checked only when a write is proposed",
        seeds: 200,
        profile: "sharded",
        by: &[Linearizability],
    },
    Canary {
        number: 62,
        name: "promised slots join a move that may have begun",
        seeds: 50,
        profile: "sharded",
        by: &[Checker::Ownership],
    },
    Canary {
        number: 67,
        name: "a watch does not notice that its key was written",
        seeds: 100,
        profile: "default",
        by: &[Checker::Transactions],
    },
    Canary {
        number: 68,
        name: "a watch that the executor does not know counts as unchanged",
        seeds: 200,
        profile: "default",
        by: &[Checker::Transactions],
    },
    Canary {
        number: 69,
        name: "a transaction ends at its first failing command",
        seeds: 50,
        profile: "default",
        by: &[Checker::Transactions],
    },
    Canary {
        number: 73,
        name: "an acceptor breaks its promise",
        seeds: 200,
        profile: "paxos",
        by: &[Checker::Map],
    },
    Canary {
        number: 74,
        name: "a proposer ignores an accepted value",
        seeds: 200,
        profile: "paxos",
        by: &[Checker::Map],
    },
    Canary {
        number: 75,
        name: "an acceptor answers without saving",
        seeds: 200,
        profile: "paxos",
        by: &[Checker::Map],
    },
    Canary {
        number: 76,
        name: "a wiped acceptor answers under its old identity",
        seeds: 200,
        profile: "paxos",
        by: &[Checker::Map],
    },
    Canary {
        number: 81,
        name: "new leader commits before the map records its term",
        seeds: 200,
        profile: "in-sync",
        by: &[Checker::InSync],
    },
    Canary {
        number: 82,
        name: "leader stops waiting for a member before its removal is decided",
        seeds: 200,
        profile: "in-sync",
        by: &[Checker::InSync],
    },
    Canary {
        number: 83,
        name: "member added to the in-sync set before it has all committed entries",
        seeds: 500,
        profile: "in-sync",
        by: &[Checker::InSync],
    },
    Canary {
        number: 84,
        name: "leader does not wait for a member whose addition is undecided",
        seeds: 200,
        profile: "in-sync",
        by: &[Checker::InSync],
    },
    Canary {
        number: 85,
        name: "late change of the in-sync set applied",
        seeds: 500,
        profile: "in-sync",
        by: &[Checker::InSync],
    },
    Canary {
        number: 86,
        name: "first in-sync set recorded before all replicas know the commit rule",
        seeds: 500,
        profile: "modes",
        by: &[Checker::InSync],
    },
    Canary {
        number: 87,
        name: "chain member acknowledges for its downstream",
        seeds: 200,
        profile: "in-sync",
        by: &[Checker::InSync],
    },
    Canary {
        number: 110,
        name: "the executor starts before an entry of its term is installed",
        seeds: 200,
        profile: "default",
        by: &[Checker::Agreement, Checker::Opening, Checker::Panic, Linearizability],
    },
    Canary {
        number: 111,
        name: "a round is appended after its term has ended",
        seeds: 1000,
        profile: "late-rounds",
        by: &[Checker::Agreement, Checker::Opening, Checker::Panic, Checker::Replies],
    },
    Canary {
        number: 112,
        name: "the executor continues after a round was refused",
        seeds: 500,
        profile: "default",
        by: &[Checker::Agreement, Checker::Opening, Checker::Panic],
    },
    Canary {
        number: 113,
        name: "a round without changes replies before earlier rounds are committed",
        seeds: 500,
        profile: "reads",
        by: &[Linearizability],
    },
    Canary {
        number: 114,
        name: "a round without changes replies without confirming the leader",
        seeds: 500,
        profile: "reads",
        by: &[Linearizability],
    },
    Canary {
        number: 115,
        name: "the overlay drops a row before its last change is installed",
        seeds: 200,
        profile: "default",
        by: &[Checker::Agreement, Checker::Transactions, Checker::Panic, Linearizability],
    },
    Canary {
        number: 116,
        name: "a request that fails keeps its rows",
        seeds: 100,
        profile: "default",
        by: &[Checker::Transactions],
    },
    Canary {
        number: 117,
        name: "a waiter is served after it has withdrawn",
        seeds: 100,
        profile: "default",
        by: &[Checker::Transactions],
    },
    Canary {
        number: 118,
        name: "a round without changes publishes before earlier rounds are committed",
        seeds: 200,
        profile: "default",
        by: &[Checker::Messages],
    },
    Canary {
        number: 119,
        name: "a waiter gets an element whose removal is in no round",
        seeds: 100,
        profile: "default",
        by: &[Checker::Transactions],
    },
    Canary {
        number: 120,
        name: "the parts of a large round include the head of the new collection",
        seeds: 500,
        profile: "default",
        by: &[Checker::Transactions],
    },
    Canary {
        number: 127,
        name: "a replica delivers a broadcast that a later message has overtaken",
        seeds: 200,
        profile: "messages",
        by: &[Checker::Messages],
    },
    Canary {
        number: 140,
        name: "a transaction of the library is applied without validation",
        seeds: 40,
        profile: "library",
        by: &[Checker::Transactions],
    },
    Canary {
        number: 141,
        name: "the proof of a transaction omits its scans",
        seeds: 40,
        profile: "library",
        by: &[Checker::Transactions],
    },
    Canary {
        number: 142,
        name: "the library repeats a request under a new number",
        seeds: 40,
        profile: "library",
        by: &[Checker::ExactlyOnce, Checker::Rejection],
    },
    Canary {
        number: 143,
        name: "a request that the library has abandoned stays valid",
        seeds: 40,
        profile: "library",
        by: &[Linearizability],
    },
    Canary {
        number: 144,
        name: "a replica of the library forgets recent deletions",
        seeds: 200,
        profile: "library",
        by: &[Checker::Transactions, Agreement],
    },
    Canary {
        number: 145,
        name: "a replica of the library trusts its memory of writes too far back",
        seeds: 200,
        profile: "library",
        by: &[Checker::Transactions, Agreement],
    },
    Canary {
        number: 146,
        name: "a replica of the library keeps its memory of writes after a snapshot",
        seeds: 200,
        profile: "library",
        by: &[Checker::Transactions, Agreement],
    },
    Canary {
        number: 147,
        name: "a replica of the library trusts reads of uncommitted writes",
        seeds: 200,
        profile: "library",
        by: &[Checker::Transactions, Agreement],
    },
    Canary {
        number: 150,
        name: "a cluster is founded although a listed node has not answered",
        seeds: 200,
        profile: "forming",
        by: &[Checker::Split],
    },
    Canary {
        number: 151,
        name: "`cluster init` ignores a listed member",
        seeds: 200,
        profile: "forming",
        by: &[Checker::Split],
    },
    Canary {
        number: 152,
        name: "a node with data joins a cluster",
        seeds: 200,
        profile: "forming",
        by: &[Durability],
    },
    Canary {
        number: 153,
        name: "a node keeps serving after it has met an older cluster",
        seeds: 200,
        profile: "forming",
        by: &[Checker::Split],
    },
    Canary {
        number: 154,
        name: "a node of a dead cluster fences its successor",
        seeds: 200,
        profile: "forming",
        by: &[Checker::Fencing],
    },
    Canary {
        number: 155,
        name: "a rolled-back directory takes part",
        seeds: 200,
        profile: "forming",
        by: &[Identity],
    },
    Canary {
        number: 156,
        name: "a second process of a running node is accepted",
        seeds: 200,
        profile: "forming",
        by: &[Identity],
    },
    Canary {
        number: 161,
        name: "a collection is deleted as a range while its slot is being copied",
        seeds: 200,
        profile: "sharded",
        by: &[Checker::Ownership],
    },
];

/// The result of searching for one canary.
#[derive(Clone, Debug)]
pub struct Search {
    /// The first failure reported by one of the expected checkers.
    pub caught: Option<Failure>,
    /// The number of seeds run.
    pub seeds: u64,
    /// All other failures.
    pub others: Vec<Failure>,
}

/// Seeds per batch. It is small because the search stops after the first batch with a catch.
const BATCH_SIZE: u64 = 4;

/// Runs seeds until the canary is caught or its budget is spent. The caller enables the canary.
///
/// # Panics
///
/// Panics if the canary's profile does not exist.
pub fn search(canary: &Canary, from: u64, threads: usize) -> Search {
    let profile = crate::world::profiles::named(canary.profile).expect("the table names profiles");
    let mut search = Search { caught: None, seeds: 0, others: Vec::new() };
    while search.caught.is_none() && search.seeds < canary.seeds {
        let plan = Plan {
            from: from.wrapping_add(search.seeds),
            seeds: BATCH_SIZE.min(canary.seeds - search.seeds),
            time: None,
            twice_every: 0,
            threads,
            failures_max: usize::MAX,
        };
        let report = runner::run_many(plan, std::slice::from_ref(profile), &|_| ());
        search.seeds += plan.seeds;
        for failure in report.failures {
            let is_right = canary.by.contains(&failure.violation.checker);
            match is_right && search.caught.is_none() {
                true => search.caught = Some(failure),
                false => search.others.push(failure),
            }
        }
    }
    search
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_names_a_profile_and_a_checker() {
        for canary in CANARIES {
            assert!(crate::world::profiles::named(canary.profile).is_some(), "{}", canary.name);
            assert!(!canary.by.is_empty());
        }
        assert!(CANARIES.windows(2).all(|pair| pair[0].number < pair[1].number));
    }
}
