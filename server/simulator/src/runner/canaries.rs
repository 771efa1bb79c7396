//! Canaries are deliberate bugs that the simulator must find.
//!
//! Each canary names a profile, a budget of seeds and the checkers that must catch it. A failure in
//! another checker does not count, because it may be unrelated. If a canary is missed, add a fault
//! or a scenario that exposes it instead of raising its budget.

use Checker::*;
use strandline_simulation::world::violation::Checker;

use crate::runner::{self, Failure, Plan};

/// A deliberate bug and the conditions under which it must be found.
#[derive(Debug)]
pub struct Canary {
    /// The name that the code gives it with `canary!`.
    pub name: &'static str,
    /// The number of seeds within which it must be found.
    pub seeds: u64,
    /// The profile to run.
    pub profile: &'static str,
    /// The checkers that count as catching it.
    pub by: &'static [Checker],
}

const fn canary(name: &'static str) -> Canary {
    Canary { name, seeds: 0, profile: "", by: &[] }
}

impl Canary {
    const fn within(self, seeds: u64, profile: &'static str) -> Self {
        Self { seeds, profile, ..self }
    }

    const fn by(self, by: &'static [Checker]) -> Self {
        Self { by, ..self }
    }
}

/// The canaries that the simulator must find. The WAL's and the engine's own tests find the others.
pub const CANARIES: &[Canary] = &[
    canary("raft/leader-counts-unsynced").within(1000, "crashes").by(&[
        Durability,
        Agreement,
        Linearizability,
    ]),
    // The in-sync checker compares a follower's disk with what it has acknowledged.
    canary("raft/follower-acknowledges-unsynced").within(500, "crashes").by(&[
        Durability,
        Agreement,
        Linearizability,
        InSync,
    ]),
    canary("raft/vote-not-persisted").within(2000, "votes").by(&[Election, Agreement, Promises]),
    canary("raft/vote-answered-before-sync")
        .within(10_000, "votes")
        .by(&[Election, Agreement, Promises]),
    canary("raft/term-not-persisted").within(100, "votes").by(&[Election, Agreement, Promises]),
    canary("raft/conflict-not-truncated").within(10_000, "figure8").by(&[Agreement]),
    canary("raft/previous-term-not-checked").within(50, "figure8").by(&[Agreement, Durability]),
    canary("raft/old-term-committed-by-counting")
        .within(2000, "figure8")
        .by(&[Agreement, Durability]),
    // The consensus crate asserts that every applied entry is committed.
    canary("raft/applied-before-committed").within(50, "figure8").by(&[Agreement, Panic]),
    canary("engine/snapshot-not-synced")
        .within(500, "snapshots")
        .by(&[Agreement, Durability, Opening]),
    canary("engine/snapshot-newer-than-data").within(500, "snapshots").by(&[Agreement, Durability]),
    canary("raft/log-trimmed-too-far")
        .within(500, "snapshots")
        .by(&[Agreement, Durability, Opening, Liveness]),
    // A bounded-staleness read falls back to the same path when its node is not fresh.
    canary("raft/stale-read-on-deposed-leader")
        .within(50, "reads")
        .by(&[Linearizability, Staleness]),
    canary("raft/read-before-first-commit").within(50, "new-leader").by(&[Linearizability]),
    canary("raft/read-before-apply").within(2000, "reads").by(&[Linearizability]),
    canary("raft/joint-quorum-as-one-majority")
        .within(1000, "joint")
        .by(&[Election, Agreement, Durability]),
    canary("cluster/empty-disk-votes")
        .within(500, "corruption")
        .by(&[Agreement, Election, Durability, Identity, Promises]),
    canary("group/retry-applied-twice").within(50, "default").by(&[ExactlyOnce]),
    canary("group/sessions-not-in-snapshot").within(500, "snapshots").by(&[Agreement, ExactlyOnce]),
    canary("raft/election-by-half").within(50, "votes").by(&[Election]),
    canary("simulation/lease-by-wall-clock").within(200, "leases").by(&[Linearizability]),
    canary("group/leader-trusts-own-clock").within(50, "leases").by(&[Time]),
    canary("group/own-clock-stamps-entries").within(50, "leases").by(&[Time]),
    canary("group/first-time-not-checked").within(500, "default").by(&[Time]),
    canary("group/reply-matched-by-index").within(50, "figure8").by(&[Replies]),
    canary("group/forward-resent").within(200, "network").by(&[ExactlyOnce]),
    canary("redis/opened-before-tail").within(50, "sharded").by(&[Linearizability]),
    canary("redis/unsealed-on-timeout").within(200, "sharded").by(&[Ownership]),
    canary("redis/ownership-not-checked-at-apply").within(200, "sharded").by(&[Linearizability]),
    canary("cluster/running-move-extended").within(50, "sharded").by(&[Ownership]),
    canary("redis/watch-misses-write").within(100, "default").by(&[Transactions]),
    canary("redis/unknown-watch-holds").within(200, "default").by(&[Transactions]),
    canary("redis/transaction-half-applied").within(50, "default").by(&[Transactions]),
    canary("redis/transaction-half-applied").within(50, "sharded").by(&[Transactions]),
    canary("cluster/promise-broken").within(200, "paxos").by(&[Map]),
    canary("cluster/accepted-value-ignored").within(200, "paxos").by(&[Map]),
    canary("cluster/acceptor-not-saved").within(200, "paxos").by(&[Map]),
    canary("cluster/wiped-acceptor-answers").within(200, "paxos").by(&[Map]),
    canary("group/commit-before-term-recorded").within(200, "in-sync").by(&[InSync]),
    canary("group/removed-before-decision").within(200, "in-sync").by(&[InSync]),
    canary("group/added-before-synced").within(500, "in-sync").by(&[InSync]),
    canary("group/undecided-member-not-awaited").within(200, "rejoining").by(&[InSync]),
    canary("cluster/late-in-sync-change-applied").within(500, "in-sync").by(&[InSync]),
    canary("group/commit-rule-not-confirmed").within(500, "modes").by(&[InSync]),
    canary("group/relay-acknowledges-for-downstream").within(200, "in-sync").by(&[InSync]),
    canary("raft/full-followers-ignored").within(20, "full-log").by(&[Liveness]),
    canary("group/executor-starts-early").within(200, "default").by(&[
        Agreement,
        Opening,
        Panic,
        Linearizability,
    ]),
    canary("group/round-appended-in-later-term")
        .within(1000, "late-rounds")
        .by(&[Agreement, Opening, Panic, Replies]),
    canary("group/round-kept-after-refusal")
        .within(500, "default")
        .by(&[Agreement, Opening, Panic]),
    canary("group/reply-before-earlier-commit").within(500, "reads").by(&[Linearizability]),
    canary("group/reply-without-confirmation").within(500, "rare-writes").by(&[Linearizability]),
    canary("redis/overlay-drops-row-early").within(200, "default").by(&[
        Agreement,
        Transactions,
        Panic,
        Linearizability,
    ]),
    canary("redis/failed-request-not-undone").within(100, "default").by(&[Transactions]),
    canary("redis/cancelled-waiter-served").within(100, "default").by(&[Transactions]),
    canary("group/broadcast-before-commit").within(200, "default").by(&[Messages]),
    canary("redis/waiter-served-outside-round").within(100, "default").by(&[Transactions]),
    canary("redis/head-in-part").within(500, "default").by(&[Transactions]),
    canary("redis/late-attempt-executed").within(50, "sharded").by(&[ExactlyOnce]),
    canary("group/late-broadcast-delivered").within(200, "messages").by(&[Messages]),
    canary("library/proof-not-checked").within(40, "library").by(&[Transactions]),
    canary("library/proof-omits-scans").within(40, "library").by(&[Transactions]),
    canary("library/retry-gets-new-number").within(40, "library").by(&[ExactlyOnce, Rejection]),
    canary("library/recent-deletions-ignored")
        .within(200, "library")
        .by(&[Transactions, Agreement]),
    canary("library/recent-writes-trusted-too-far")
        .within(200, "library")
        .by(&[Transactions, Agreement]),
    canary("library/recent-writes-outlive-snapshot")
        .within(200, "library")
        .by(&[Transactions, Agreement]),
    canary("library/pending-reads-trusted").within(200, "library").by(&[Transactions, Agreement]),
    canary("library/gap-in-session-ignored").within(40, "window").by(&[Replies, Linearizability]),
    canary("library/abandoned-number-reused").within(40, "window").by(&[
        Replies,
        Rejection,
        Linearizability,
    ]),
    canary("library/span-covers-other-entries").within(40, "window").by(&[Replies]),
    canary("library/stored-reply-ignored").within(40, "window").by(&[Replies]),
    canary("library/spans-not-saved").within(40, "window").by(&[Agreement, Replies]),
    canary("library/deadline-ignored").within(40, "library").by(&[Transactions]),
    canary("cluster/founded-without-all-nodes").within(200, "forming").by(&[Split]),
    canary("cluster/founded-beside-a-cluster").within(200, "forming").by(&[Split]),
    canary("cluster/node-with-data-joins").within(200, "forming").by(&[Durability]),
    canary("cluster/younger-cluster-serves").within(200, "forming").by(&[Split]),
    canary("cluster/dead-cluster-fences").within(200, "forming").by(&[Fencing]),
    canary("cluster/rollback-ignored").within(200, "forming").by(&[Identity]),
    canary("cluster/clone-is-linked").within(200, "forming").by(&[Identity]),
    canary("redis/range-deleted-during-move").within(200, "sharded").by(&[Ownership]),
    canary("redis/relocation-without-fallback").within(20, "spread").by(&[Spreading]),
    canary("redis/id-kept-across-slots").within(20, "spread").by(&[Spreading]),
    canary("redis/released-before-relocation").within(20, "spread").by(&[Spreading]),
    canary("redis/home-trusts-planner").within(20, "spread").by(&[Spreading]),
    canary("redis/joined-while-away").within(20, "spread").by(&[Spreading]),
    canary("redis/old-rule-kept").within(20, "spread").by(&[Spreading]),
    canary("redis/rule-removed-with-keys").within(20, "spread").by(&[Spreading]),
    canary("redis/late-rules-followed").within(20, "spread").by(&[Spreading]),
    canary("redis/flushed-head-moved").within(50, "sharded").by(&[Durability]),
    canary("cluster/users-acknowledged-early").within(200, "paxos").by(&[Map]),
    canary("cluster/users-lease-without-majority").within(200, "paxos").by(&[Map]),
    canary("cluster/users-lease-from-before-start").within(50, "users").by(&[Map]),
    canary("group/round-overtakes-fragments").within(50, "default").by(&[
        Opening,
        Agreement,
        Transactions,
        Linearizability,
    ]),
    canary("engine/fragments-not-discarded").within(200, "default").by(&[Agreement]),
    canary("group/refused-forward-executed").within(100, "messages").by(&[ExactlyOnce, Rejection]),
    canary("group/admitted-forward-refused").within(100, "messages").by(&[ExactlyOnce, Rejection]),
    canary("group/broadcast-gap-ignored").within(50, "messages").by(&[Messages]),
    canary("group/broadcast-numbers-restart-in-new-term")
        .within(200, "subscribers")
        .by(&[Messages]),
    canary("group/closed-with-forwards").within(100, "planned").by(&[Handover]),
    canary("group/closed-as-leader").within(50, "planned").by(&[Handover]),
    canary("library/unfollowed-request-not-awaited").within(200, "library").by(&[Transactions]),
    canary("library/repeated-request-followed").within(400, "library").by(&[Transactions]),
    canary("library/command-reads-conflicting-write").within(100, "library").by(&[Transactions]),
    canary("group/slow-store-keeps-leading").within(20, "limping").by(&[Liveness]),
    canary("group/slow-stores-take-turns").within(100, "limping").by(&[Liveness]),
    canary("raft/stalled-entries-kept").within(20, "full-log").by(&[Liveness]),
    canary("raft/stalled-follower-silent").within(20, "full-log").by(&[Liveness]),
    canary("raft/stalled-follower-ignores-snapshot").within(20, "full-log").by(&[Liveness]),
    canary("cluster/founded-with-two-stores").within(200, "forming").by(&[Split]),
    canary("cluster/init-ignores-data").within(1000, "forming").by(&[Split]),
    canary("cluster/failed-call-ignored").within(200, "forming").by(&[Split]),
    canary("cluster/dead-cluster-captures-node").within(1000, "forming").by(&[Split]),
    canary("cluster/stranger-captures-node").within(200, "forming").by(&[Split]),
    canary("cluster/stalled-process-displaced").within(200, "forming").by(&[Identity]),
    canary("cluster/relayed-call-counts").within(20, "forming").by(&[Fencing]),
    canary("cluster/call-back-unchecked").within(20, "forming").by(&[Fencing]),
    canary("cluster/copied-list-fences").within(20, "forming").by(&[Fencing]),
    canary("cluster/stranger-fences").within(20, "forming").by(&[Fencing]),
    canary("library/command-misses-pending-writes").within(100, "library").by(&[Transactions]),
    canary("wal/watermark-file-ignored").within(50, "lost-writes").by(&[
        Agreement,
        Durability,
        Linearizability,
    ]),
    canary("group/executor-triggered-early").within(200, "library").by(&[Transactions]),
    canary("raft/other-history-followed").within(100, "rollback").by(&[Linearizability]),
    canary("raft/second-leader-unnoticed")
        .within(200, "rollback")
        .by(&[Linearizability, Durability]),
    canary("raft/commit-point-not-recorded").within(200, "rollback").by(&[Durability]),
    canary("raft/log-term-not-compared").within(50, "outdated-files").by(&[Promises]),
    canary("raft/commit-point-not-compared").within(50, "outdated-files").by(&[Durability]),
    canary("cluster/outdated-map-accepted").within(50, "outdated-files").by(&[Map]),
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
    let profile = crate::profiles::named(canary.profile).expect("the table names profiles");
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
            assert!(crate::profiles::named(canary.profile).is_some(), "{}", canary.name);
            assert!(!canary.by.is_empty());
        }

        let rows: std::collections::BTreeSet<_> =
            CANARIES.iter().map(|canary| (canary.name, canary.profile)).collect();
        assert_eq!(rows.len(), CANARIES.len(), "a row is repeated");
    }
}
