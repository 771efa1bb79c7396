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

const fn canary(number: u8, name: &'static str) -> Canary {
    Canary { number, name, seeds: 0, profile: "", by: &[] }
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
    canary(1, "leader counts itself before its own sync").within(1000, "crashes").by(&[
        Durability,
        Agreement,
        Linearizability,
    ]),
    // The in-sync checker compares a follower's disk with what it has acknowledged.
    canary(2, "follower acknowledges before its sync").within(500, "crashes").by(&[
        Durability,
        Agreement,
        Linearizability,
        InSync,
    ]),
    canary(3, "vote not persisted").within(2000, "votes").by(&[Election, Agreement, Promises]),
    canary(4, "vote answered before its sync")
        .within(10_000, "votes")
        .by(&[Election, Agreement, Promises]),
    canary(5, "term not persisted").within(100, "votes").by(&[Election, Agreement, Promises]),
    canary(8, "conflicting suffix not truncated").within(10_000, "figure8").by(&[Agreement]),
    canary(9, "no check of the previous entry's term")
        .within(50, "figure8")
        .by(&[Agreement, Durability]),
    canary(10, "old-term entry committed by counting")
        .within(2000, "figure8")
        .by(&[Agreement, Durability]),
    // The consensus crate asserts that every applied entry is committed.
    canary(11, "applied before committed").within(50, "figure8").by(&[Agreement, Panic]),
    canary(12, "snapshot installed without sync")
        .within(500, "snapshots")
        .by(&[Agreement, Durability, Opening]),
    canary(13, "snapshot's metadata newer than its data")
        .within(500, "snapshots")
        .by(&[Agreement, Durability]),
    canary(14, "log trimmed beyond the slowest durable checkpoint")
        .within(500, "snapshots")
        .by(&[Agreement, Durability, Opening, Liveness]),
    // A bounded-staleness read falls back to the same path when its node is not fresh.
    canary(15, "stale read on a deposed leader")
        .within(50, "reads")
        .by(&[Linearizability, Staleness]),
    canary(16, "linearizable read before the leader's first commit of its term")
        .within(50, "new-leader")
        .by(&[Linearizability]),
    canary(17, "read before apply").within(2000, "reads").by(&[Linearizability]),
    canary(24, "joint quorum counted as one majority")
        .within(1000, "joint")
        .by(&[Election, Agreement, Durability]),
    canary(25, "a node with an empty disk votes under its old identity")
        .within(500, "corruption")
        .by(&[Agreement, Election, Durability, Identity, Promises]),
    canary(26, "a retried request is applied twice").within(50, "default").by(&[ExactlyOnce]),
    canary(27, "the table of sessions is missing from the snapshot")
        .within(500, "snapshots")
        .by(&[Agreement, ExactlyOnce]),
    canary(28, "election by half the votes").within(50, "votes").by(&[Election]),
    canary(29, "lease measured by the wall clock").within(200, "leases").by(&[Linearizability]),
    canary(48, "a reply is matched to a proposal by its index alone")
        .within(50, "figure8")
        .by(&[Replies]),
    canary(49, "a forwarded write is sent again although its outcome is unknown")
        .within(200, "network")
        .by(&[ExactlyOnce]),
    canary(59, "the target opens slots without the last changed rows")
        .within(50, "sharded")
        .by(&[Linearizability]),
    canary(60, "the source reopens sealed slots after a timeout")
        .within(200, "sharded")
        .by(&[Ownership]),
    canary(61, "the ownership of a slot is checked only when a write is proposed")
        .within(200, "sharded")
        .by(&[Linearizability]),
    canary(62, "promised slots join a move that may have begun")
        .within(50, "sharded")
        .by(&[Ownership]),
    canary(67, "a watch does not notice that its key was written")
        .within(100, "default")
        .by(&[Transactions]),
    canary(68, "a watch that the executor does not know counts as unchanged")
        .within(200, "default")
        .by(&[Transactions]),
    canary(69, "a transaction ends at its first failing command")
        .within(50, "default")
        .by(&[Transactions]),
    canary(69, "a transaction on a moving slot ends at its first failing command")
        .within(50, "sharded")
        .by(&[Transactions]),
    canary(73, "an acceptor breaks its promise").within(200, "paxos").by(&[Map]),
    canary(74, "a proposer ignores an accepted value").within(200, "paxos").by(&[Map]),
    canary(75, "an acceptor answers without saving").within(200, "paxos").by(&[Map]),
    canary(76, "a wiped acceptor answers under its old identity").within(200, "paxos").by(&[Map]),
    canary(81, "new leader commits before the map records its term")
        .within(200, "in-sync")
        .by(&[InSync]),
    canary(82, "leader stops waiting for a member before its removal is decided")
        .within(200, "in-sync")
        .by(&[InSync]),
    canary(83, "member added to the in-sync set before it has all committed entries")
        .within(500, "in-sync")
        .by(&[InSync]),
    canary(84, "leader does not wait for a member whose addition is undecided")
        .within(200, "in-sync")
        .by(&[InSync]),
    canary(85, "late change of the in-sync set applied").within(500, "in-sync").by(&[InSync]),
    canary(86, "first in-sync set recorded before all replicas know the commit rule")
        .within(500, "modes")
        .by(&[InSync]),
    canary(87, "chain member acknowledges for its downstream").within(200, "in-sync").by(&[InSync]),
    canary(97, "a leader ignores the reports of full followers")
        .within(20, "full-log")
        .by(&[Liveness]),
    canary(110, "the executor starts before an entry of its term is installed")
        .within(200, "default")
        .by(&[Agreement, Opening, Panic, Linearizability]),
    canary(111, "a round is appended after its term has ended")
        .within(1000, "late-rounds")
        .by(&[Agreement, Opening, Panic, Replies]),
    canary(112, "the executor continues after a round was refused")
        .within(500, "default")
        .by(&[Agreement, Opening, Panic]),
    canary(113, "a round without changes replies before earlier rounds are committed")
        .within(500, "reads")
        .by(&[Linearizability]),
    canary(114, "a round without changes replies without confirming the leader")
        .within(500, "rare-writes")
        .by(&[Linearizability]),
    canary(115, "the overlay drops a row before its last change is installed")
        .within(200, "default")
        .by(&[Agreement, Transactions, Panic, Linearizability]),
    canary(116, "a request that fails keeps its rows").within(100, "default").by(&[Transactions]),
    canary(117, "a waiter is served after it has withdrawn")
        .within(100, "default")
        .by(&[Transactions]),
    canary(118, "a round without changes publishes before earlier rounds are committed")
        .within(200, "default")
        .by(&[Messages]),
    canary(119, "a waiter gets an element whose removal is in no round")
        .within(100, "default")
        .by(&[Transactions]),
    canary(120, "the parts of a large round include the head of the new collection")
        .within(500, "default")
        .by(&[Transactions]),
    canary(122, "a first attempt is executed after its repetition")
        .within(50, "sharded")
        .by(&[ExactlyOnce]),
    canary(127, "a replica delivers a broadcast that a later message has overtaken")
        .within(200, "messages")
        .by(&[Messages]),
    canary(140, "a transaction of the library is applied without validation")
        .within(40, "library")
        .by(&[Transactions]),
    canary(141, "the proof of a transaction omits its scans")
        .within(40, "library")
        .by(&[Transactions]),
    canary(142, "the library repeats a request under a new number")
        .within(40, "library")
        .by(&[ExactlyOnce, Rejection]),
    canary(143, "a request that the library has abandoned stays valid")
        .within(40, "library")
        .by(&[Linearizability]),
    canary(144, "a replica of the library forgets recent deletions")
        .within(200, "library")
        .by(&[Transactions, Agreement]),
    canary(145, "a replica of the library trusts its memory of writes too far back")
        .within(200, "library")
        .by(&[Transactions, Agreement]),
    canary(146, "a replica of the library keeps its memory of writes after a snapshot")
        .within(200, "library")
        .by(&[Transactions, Agreement]),
    canary(147, "a replica of the library trusts reads of uncommitted writes")
        .within(200, "library")
        .by(&[Transactions, Agreement]),
    canary(148, "a replica of the library executes a request before the one that it follows")
        .within(40, "library")
        .by(&[Linearizability]),
    canary(149, "a replica of the library applies a transaction after its deadline")
        .within(40, "library")
        .by(&[Transactions]),
    canary(150, "a cluster is founded although a listed node has not answered")
        .within(200, "forming")
        .by(&[Split]),
    canary(151, "`cluster init` ignores a listed member").within(200, "forming").by(&[Split]),
    canary(152, "a node with data joins a cluster").within(200, "forming").by(&[Durability]),
    canary(153, "a node keeps serving after it has met an older cluster")
        .within(200, "forming")
        .by(&[Split]),
    canary(154, "a node of a dead cluster fences its successor")
        .within(200, "forming")
        .by(&[Fencing]),
    canary(155, "a rolled-back directory takes part").within(200, "forming").by(&[Identity]),
    canary(156, "a second process of a running node is accepted")
        .within(200, "forming")
        .by(&[Identity]),
    canary(161, "a collection is deleted as a range while its slot is being copied")
        .within(200, "sharded")
        .by(&[Ownership]),
    canary(170, "a lookup ignores slot 0 during a relocation")
        .within(20, "spread")
        .by(&[Spreading]),
    canary(171, "a collection keeps its id in another slot").within(20, "spread").by(&[Spreading]),
    canary(172, "a block is released before its relocation has ended")
        .within(20, "spread")
        .by(&[Spreading]),
    canary(173, "the home begins any move that it is asked for")
        .within(20, "spread")
        .by(&[Spreading]),
    canary(174, "a block joins the home before its slots are back")
        .within(20, "spread")
        .by(&[Spreading]),
    canary(175, "a group keeps a rule after its slots have left")
        .within(20, "spread")
        .by(&[Spreading]),
    canary(176, "a rule is removed while its block has keys").within(20, "spread").by(&[Spreading]),
    canary(177, "the home follows rules that arrive late").within(20, "spread").by(&[Spreading]),
    canary(178, "a move sends the deletion of a flushed head")
        .within(50, "sharded")
        .by(&[Durability]),
    canary(184, "a change of the users does not wait for leases").within(200, "paxos").by(&[Map]),
    canary(185, "a minority renews a lease on the users").within(200, "paxos").by(&[Map]),
    canary(211, "a round overtakes the fragments of an earlier round").within(50, "default").by(&[
        Opening,
        Agreement,
        Transactions,
        Linearizability,
    ]),
    canary(212, "the fragments of an entry that was given up stay in the store")
        .within(200, "default")
        .by(&[Agreement]),
    canary(220, "a leader executes a forwarded write that it has refused as lost")
        .within(100, "messages")
        .by(&[ExactlyOnce, Rejection]),
    canary(221, "a leader refuses a forwarded write as lost although it is in progress")
        .within(100, "messages")
        .by(&[ExactlyOnce, Rejection]),
    canary(222, "a replica does not notice a gap in the broadcasts")
        .within(50, "messages")
        .by(&[Messages]),
    canary(223, "a stopping follower does not wait for its forwarded writes")
        .within(100, "planned")
        .by(&[Handover]),
    canary(224, "a stopping leader does not wait for a successor")
        .within(50, "planned")
        .by(&[Handover]),
    canary(227, "a command runs before a request with an unknown effect is applied")
        .within(200, "library")
        .by(&[Transactions]),
    canary(228, "a command sees the writes of a repeated request")
        .within(400, "library")
        .by(&[Transactions]),
    canary(229, "a command sees the writes of a transaction that will be refused")
        .within(100, "library")
        .by(&[Transactions]),
    canary(230, "a follower with a full log keeps its stalled entries")
        .within(20, "full-log")
        .by(&[Liveness]),
    canary(231, "a follower with a full log answers no heartbeats")
        .within(20, "full-log")
        .by(&[Liveness]),
    canary(232, "a follower with a full log ignores snapshots")
        .within(20, "full-log")
        .by(&[Liveness]),
    canary(233, "a cluster is founded although two listed nodes have data")
        .within(200, "forming")
        .by(&[Split]),
    canary(234, "`cluster init` ignores a listed node with data")
        .within(1000, "forming")
        .by(&[Split]),
    canary(235, "a running node whose call fails counts as unreachable")
        .within(200, "forming")
        .by(&[Split]),
    canary(236, "an empty node follows a dead cluster instead of its successor")
        .within(1000, "forming")
        .by(&[Split]),
    canary(237, "an empty node follows a stranger").within(200, "forming").by(&[Split]),
    canary(238, "a clone takes the place of a node that has stalled")
        .within(200, "forming")
        .by(&[Identity]),
    canary(239, "a relayed call fences a node").within(20, "forming").by(&[Fencing]),
    canary(240, "any answer confirms a caller").within(20, "forming").by(&[Fencing]),
    canary(241, "a copied list fences a node").within(20, "forming").by(&[Fencing]),
    canary(242, "a stranger fences a cluster").within(20, "forming").by(&[Fencing]),
    canary(243, "a command does not see the uncommitted writes before it")
        .within(100, "library")
        .by(&[Transactions]),
    canary(244, "a replica does not notice that its log has become shorter")
        .within(50, "lost-writes")
        .by(&[Agreement, Durability, Linearizability]),
    canary(254, "the first command of a term runs before the earlier writes are applied")
        .within(200, "library")
        .by(&[Transactions]),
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
        let key = |canary: &Canary| (canary.number, canary.profile);
        assert!(CANARIES.windows(2).all(|pair| key(&pair[0]) < key(&pair[1])));
    }
}
