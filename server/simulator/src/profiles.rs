//! The profiles, which bias the random choice of faults.
//!
//! In `default`, the seed decides everything. The other profiles force some fault classes on and
//! others off, because some bugs need a combination that is rarely chosen at random.

use Bias::{Free, Off, On, Strong};
use FaultClass::*;
use strandline_simulation::world::profile::{Bias, Profile, short_run};
use strandline_simulation::world::swarm::{FaultClass, Shape};

/// Leaves the shape unchanged.
fn unchanged(_: &mut Shape) {}

/// Reads a few keys often, so that a stale read is likely to be noticed.
fn many_reads(shape: &mut Shape) {
    shape.replicas = shape.replicas.max(3);
    shape.reads = 600;
    shape.keys = shape.keys.min(2);
    shape.think = shape.think.min(10_000);
}

/// Keeps writes in flight in a group of three or five.
fn many_writes(shape: &mut Shape) {
    shape.replicas = if shape.replicas < 4 { 3 } else { 5 };
    shape.reads = 100;
    shape.think = shape.think.clamp(10_000, 30_000);
}

/// Members return soon, and a write is likely while the map decides on their addition.
fn short_outages(shape: &mut Shape) {
    many_writes(shape);
    shape.think = 10_000;
    shape.outage = 1_000_000;
}

/// The name of the profile that simulates a sharded database.
pub const SHARDED: &str = "sharded";

/// The name of the profile that simulates spreading and gathering prefixes.
pub const SPREAD: &str = "spread";

/// The name of the profile that simulates the library's replicated store.
pub const LIBRARY: &str = "library";

/// The name of the profile in which the library has as many writes in flight as it may.
pub const WINDOW: &str = "window";

/// The name of the profile that simulates founding and joining.
pub const FORMING: &str = "forming";

/// The name of the profile that simulates a follower whose log is full.
pub const FULL_LOG: &str = "full-log";

/// The name of the profile that checks the rate of writes beside a slow disk.
pub const LIMPING: &str = "limping";

/// The name of the profile in which a node forgets the changes of the users.
pub const USERS: &str = "users";

/// The name of the profile that simulates a disk that is rolled back.
pub const ROLLBACK: &str = "rollback";

/// The optional faults of the profiles `sharded`, `spread`, `library` and `window`.
const SHORT_RUN_FAULTS: &[FaultClass] =
    &[Loss, Duplicates, Delay, Reordering, Partitions, PowerCuts, SmallLogs];

/// All profiles.
pub const ALL: &[Profile] = &[
    Profile {
        name: "default",
        about: "a random selection of faults",
        others: Free,
        biases: &[],
        shape: unchanged,
    },
    Profile { name: "calm", about: "no faults", others: Off, biases: &[], shape: unchanged },
    Profile {
        name: "storm",
        about: "all faults at once",
        others: On,
        biases: &[(Free, &[Membership, Departures])],
        shape: unchanged,
    },
    Profile {
        name: SHARDED,
        about: "several groups move slots while nodes crash and the network fails",
        others: Off,
        biases: &[(On, &[Kills, Expiry]), (Strong, &[Transactions]), (Free, SHORT_RUN_FAULTS)],
        shape: |shape| short_run(shape, 4),
    },
    Profile {
        name: SPREAD,
        about: "prefixes are spread and gathered while nodes crash and the network fails",
        others: Off,
        biases: &[(On, &[Kills, Expiry]), (Strong, &[Transactions]), (Free, SHORT_RUN_FAULTS)],
        shape: |shape| short_run(shape, 3),
    },
    Profile {
        name: FORMING,
        about: "nodes found and join clusters while an operator empties, rolls back and clones them",
        others: Off,
        biases: &[(On, &[Wipes]), (Free, &[Loss, Delay, Partitions, Kills])],
        shape: unchanged,
    },
    Profile {
        name: LIBRARY,
        about: "the library's replicated store runs commands and transactions through failovers",
        others: Off,
        biases: &[
            (On, &[Kills, LostReplies]),
            (Free, SHORT_RUN_FAULTS),
            (Free, &[Blackouts, SlowApply]),
        ],
        shape: |shape| {
            short_run(shape, 3);
            shape.fault_phase = 3_000_000;
        },
    },
    Profile {
        name: WINDOW,
        about: "the processes of the library fill their windows of writes while leaders fail",
        others: Off,
        biases: &[
            (On, &[Kills, LostReplies]),
            (Free, SHORT_RUN_FAULTS),
            (Free, &[Blackouts, SlowApply, StaleLeader, Transfers]),
        ],
        shape: |shape| {
            short_run(shape, 3);
            shape.fault_phase = 1_500_000;
        },
    },
    Profile {
        name: FULL_LOG,
        about: "a follower's log stays full while the quorum needs it and the leader changes",
        others: Off,
        biases: &[(On, &[FullDisks])],
        shape: |shape| short_run(shape, 3),
    },
    Profile {
        name: "network",
        about: "only the network and the processes fail",
        others: Off,
        biases: &[
            (On, &[Partitions]),
            (
                Free,
                &[
                    Loss,
                    Duplicates,
                    Garbling,
                    Delay,
                    Reordering,
                    Chain,
                    CommitAll,
                    ModeChanges,
                    Pauses,
                    SlowNodes,
                    ClockRates,
                    LostReplies,
                    SmallMessages,
                    StaleReads,
                    SlowApply,
                    Expiry,
                    Transactions,
                ],
            ),
        ],
        shape: unchanged,
    },
    Profile {
        name: "datagrams",
        about: "only datagrams are lost, which must cause no suspicion and no failover",
        others: Off,
        biases: &[(On, &[DatagramLoss]), (Free, &[Chain, CommitAll])],
        shape: |shape| {
            shape.replicas = shape.replicas.max(3);
            shape.think = 300_000;
        },
    },
    Profile {
        name: "paxos",
        about: "nodes compete to change the cluster map, lose power and lose their disks",
        others: Off,
        biases: &[
            (Strong, &[MapChanges, Delay, PowerCuts]),
            (On, &[Reordering, Loss, Partitions]),
            (Free, &[Duplicates, BrokenOperations, Wipes]),
        ],
        shape: |shape| {
            shape.replicas = 3;
            shape.clients = 2;
            shape.think = 100_000;
        },
    },
    Profile {
        name: USERS,
        about: "a node loses its disk after a change of the users, and gets an older map",
        others: Off,
        biases: &[(Strong, &[MapChanges]), (Free, &[Delay, Reordering, Kills, Pauses, ClockRates])],
        shape: |shape| {
            shape.replicas = shape.replicas.max(3);
            shape.clients = 2;
            shape.think = 300_000;
        },
    },
    Profile {
        name: "in-sync",
        about: "members leave and rejoin the in-sync set while leaders change",
        others: Off,
        biases: &[
            (On, &[CommitAll, SlowDisks, Transfers]),
            (Free, &[Chain, Partitions, Delay, Kills, Pauses, Loss, SmallMessages, Witnesses]),
        ],
        shape: many_writes,
    },
    Profile {
        name: "rejoining",
        about: "members often rejoin the in-sync set, and the map is slow to record that",
        others: Off,
        biases: &[(On, &[CommitAll, Loss]), (Strong, &[Kills, Pauses, SlowDisks])],
        shape: short_outages,
    },
    Profile {
        name: "modes",
        about: "the route and the commit rule are switched while leaders change",
        others: Off,
        biases: &[
            (Strong, &[ModeChanges, Transfers]),
            (Free, &[Chain, Partitions, SlowDisks, Kills, Delay, Reordering, Witnesses]),
        ],
        shape: many_writes,
    },
    Profile {
        name: "crashes",
        about: "nodes lose power, alone and all at once",
        others: Free,
        biases: &[
            (Strong, &[PowerCuts, Blackouts]),
            (On, &[Kills, BrokenOperations]),
            (Off, &[Rot, StateRot, MisdirectedWrites, LostWrites, Wipes, StaleLeader]),
            (Off, &[OutdatedFiles]),
        ],
        shape: |shape| shape.replicas = shape.replicas.max(3),
    },
    Profile {
        name: "votes",
        about: "many elections, slow syncs, and power cuts soon after a vote",
        others: Off,
        biases: &[
            (Strong, &[PowerCuts, BrokenOperations, Campaigns]),
            (On, &[Partitions]),
            (Free, &[SlowSyncs, SlowDisks, Delay, Reordering, Loss]),
        ],
        shape: |shape| {
            shape.replicas = 3;
            shape.think = 100_000;
            shape.election_ticks = 10;
        },
    },
    Profile {
        name: "figure8",
        about: "short terms that leave uncommitted entries on some replicas",
        others: Off,
        biases: &[
            (Strong, &[Figure8, SmallMessages]),
            (
                Free,
                &[
                    Partitions,
                    Campaigns,
                    Kills,
                    Delay,
                    SlowDisks,
                    Loss,
                    SlowApply,
                    Expiry,
                    Transactions,
                ],
            ),
        ],
        shape: |shape| {
            shape.replicas = if shape.replicas < 5 { 3 } else { 5 };
            shape.think = shape.think.min(10_000);
            shape.reads = 100;
        },
    },
    Profile {
        name: "late-rounds",
        about: "leadership leaves a node and returns while its executor's rounds are delayed",
        others: Off,
        biases: &[
            (Strong, &[SlowApply, Transfers, Campaigns]),
            (Free, &[Delay, Expiry, Transactions]),
        ],
        shape: |shape| {
            many_writes(shape);
            shape.replicas = 3;
        },
    },
    Profile {
        name: "messages",
        about: "published messages overtake each other while leaders change",
        others: Off,
        biases: &[(Strong, &[Transactions, Delay, Reordering]), (Free, &[Transfers, Partitions])],
        shape: many_writes,
    },
    Profile {
        name: "subscribers",
        about: "nodes miss published messages while leaders return and replicas are replaced",
        others: Off,
        biases: &[
            (Strong, &[Transactions, Transfers, Partitions]),
            (Free, &[Wipes, Membership, Loss, Kills]),
        ],
        shape: |shape| {
            shape.replicas = 3;
            shape.clients = 2;
            shape.think = 100_000;
        },
    },
    Profile {
        name: "planned",
        about: "nodes hand over and restart while writes are on their way to the leader",
        others: Off,
        biases: &[(Strong, &[Restarts]), (On, &[Delay]), (Free, &[Reordering, Transactions])],
        shape: many_writes,
    },
    Profile {
        name: "stale-leader",
        about: "a paused leader resumes after a follower has lost its disk",
        others: Off,
        biases: &[
            (Strong, &[StaleLeader]),
            (Free, &[Campaigns, Kills, Delay, SlowDisks, Loss, SlowApply]),
        ],
        shape: |shape| {
            shape.replicas = if shape.replicas < 5 { 3 } else { 5 };
            shape.reads = 100;
        },
    },
    Profile {
        name: "reads",
        about: "many reads while leaders are cut off, paused and slow",
        others: Off,
        biases: &[
            (Strong, &[Partitions, Pauses, Transfers]),
            (
                Free,
                &[
                    Campaigns, SlowDisks, SlowNodes, Delay, ClockRates, ClockJumps, StaleReads,
                    SlowApply,
                ],
            ),
        ],
        shape: many_reads,
    },
    Profile {
        name: "rare-writes",
        about: "reads reach a deposed leader that has no write in progress to hold them back",
        others: Off,
        biases: &[(Strong, &[Partitions, Pauses, StaleLeader])],
        shape: |shape| {
            many_reads(shape);
            shape.keys = 1;
            shape.reads = 950;
        },
    },
    Profile {
        name: "new-leader",
        about: "many reads on new leaders that do not know the commit index yet",
        others: Off,
        biases: &[(Strong, &[Figure8]), (On, &[SlowDisks]), (Free, &[Delay, SlowApply])],
        shape: many_reads,
    },
    Profile {
        name: "leases",
        about: "lease reads under partitions, pauses, restarts and clock faults",
        others: Off,
        biases: &[
            (Strong, &[ClockJumps, Pauses]),
            (On, &[Leases, ClockRates]),
            (
                Free,
                &[
                    Partitions, LostLinks, Campaigns, Transfers, Kills, Restarts, PowerCuts,
                    SlowNodes, Delay, Loss, StaleReads, SlowApply,
                ],
            ),
        ],
        shape: many_reads,
    },
    Profile {
        name: "snapshots",
        about: "short log retention and long outages, which force snapshots",
        others: Free,
        biases: &[
            (Strong, &[SmallLogs, BigValues]),
            (On, &[Partitions, PowerCuts]),
            (Off, &[LateWork, Rot, StateRot, MisdirectedWrites, LostWrites, Wipes, StaleLeader]),
            (Off, &[OutdatedFiles]),
        ],
        shape: |shape| {
            shape.replicas = shape.replicas.max(3);
            shape.think = shape.think.min(10_000);
            shape.reads = 100;
            shape.memtable_size = 8 << 10;
        },
    },
    Profile {
        name: "corruption",
        about: "bit rot, misdirected writes and wiped disks",
        others: Free,
        biases: &[
            (Strong, &[Rot]),
            (On, &[MisdirectedWrites, PowerCuts]),
            (Free, &[Wipes]),
            (Off, &[Blackouts]),
            // Runs with membership changes would disable all corruption except wipes.
            (Off, &[Membership, Departures]),
        ],
        shape: |shape| shape.replicas = shape.replicas.max(3),
    },
    Profile {
        name: "lost-writes",
        about: "a disk loses synced writes that only a bare majority has",
        others: Off,
        biases: &[
            (Strong, &[LostWrites]),
            (Free, &[PowerCuts, Delay, SlowDisks, SmallLogs, Campaigns, Witnesses]),
        ],
        shape: many_writes,
    },
    Profile {
        name: "outdated-files",
        about: "single files are replaced by older copies, also in a cluster of one",
        others: Off,
        biases: &[
            (Strong, &[OutdatedFiles]),
            (On, &[Kills]),
            (
                Free,
                &[PowerCuts, Partitions, Campaigns, MapChanges, SmallLogs, BigValues, Witnesses],
            ),
        ],
        shape: |shape| {
            shape.replicas = if shape.keys < 3 { 1 } else { shape.replicas.max(3) };
            shape.think = shape.think.clamp(10_000, 30_000);
            shape.memtable_size = shape.memtable_size.min(32 << 10);
        },
    },
    Profile {
        name: "state",
        about: "tables and manifests are corrupt, lost or unreadable",
        others: Free,
        biases: &[
            (Strong, &[StateRot]),
            (On, &[PowerCuts]),
            (
                Off,
                &[Rot, MisdirectedWrites, LostWrites, Wipes, StaleLeader, Membership, Departures],
            ),
        ],
        shape: |shape| {
            shape.replicas = shape.replicas.max(3);
            shape.memtable_size = 8 << 10;
        },
    },
    Profile {
        name: "witnesses",
        about: "two or four data replicas and one witness",
        others: Free,
        biases: &[(On, &[Witnesses, Kills]), (Off, &[Membership, SmallLogs])],
        shape: |shape| shape.replicas = if shape.replicas < 5 { 3 } else { 5 },
    },
    Profile {
        name: "members",
        about: "frequent membership changes",
        others: Free,
        biases: &[(Strong, &[Membership, Partitions]), (On, &[Departures]), (Off, &[Rot])],
        shape: |shape| shape.replicas = shape.replicas.max(3),
    },
    Profile {
        name: "joint",
        about: "partitions between the old and the new voters of a membership change",
        others: Off,
        biases: &[(Strong, &[Membership]), (On, &[Partitions])],
        shape: |shape| {
            shape.replicas = 3;
            shape.clients = 2;
            shape.think = 300_000;
            shape.fault_phase = 5_000_000;
        },
    },
    Profile {
        name: "node-loss",
        about: "permanent node loss with membership changes and blackouts",
        others: Off,
        biases: &[
            (Strong, &[Membership, Departures, Blackouts]),
            (
                Free,
                &[
                    PowerCuts,
                    Kills,
                    Wipes,
                    StaleLeader,
                    Campaigns,
                    Pauses,
                    Partitions,
                    Delay,
                    SlowDisks,
                    SlowApply,
                ],
            ),
        ],
        shape: |shape| {
            shape.replicas = shape.replicas.clamp(2, 3);
            shape.think = 100_000;
        },
    },
    Profile {
        name: ROLLBACK,
        about: "a disk is rolled back, and helps to elect a leader that lacks committed entries",
        others: Off,
        biases: &[(Free, SHORT_RUN_FAULTS), (Free, &[Kills, Campaigns, SlowApply, Witnesses])],
        shape: |shape| short_run(shape, if shape.replicas < 5 { 3 } else { 5 }),
    },
    Profile {
        name: LIMPING,
        about: "one disk or all are slow to read, to write tables or to change their directories",
        others: Off,
        biases: &[(On, &[Limping])],
        shape: |shape| {
            short_run(shape, if shape.replicas < 5 { 3 } else { 5 });
            shape.memtable_size = 16 << 10;
        },
    },
];

/// A profile without faults runs on one in this many of its turns.
const CALM_EVERY: u64 = 8;

/// Returns the profile for the run with this number, cycling through `profiles`.
///
/// A run without faults finds little and is the most expensive, because nothing slows its clients
/// down. The first profile therefore takes most of the turns of a fault-free profile.
///
/// # Panics
///
/// Panics if `profiles` is empty.
pub fn in_turn(profiles: &'static [Profile], number: u64) -> &'static Profile {
    let count = u64::try_from(profiles.len()).unwrap_or(u64::MAX);
    let turn = number / count;
    let profile = &profiles[usize::try_from(number % count).unwrap_or(0)];
    let is_calm = profile.others == Off && profile.biases.is_empty();
    if is_calm && !turn.is_multiple_of(CALM_EVERY) { &profiles[0] } else { profile }
}

/// Finds a profile by name.
pub fn named(name: &str) -> Option<&'static Profile> {
    ALL.iter().find(|profile| profile.name == name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn profiles_rotate_and_calm_runs_rarely() {
        let turns: Vec<_> =
            (0..16 * ALL.len() as u64).map(|number| in_turn(ALL, number).name).collect();
        let of = |name| turns.iter().filter(|turn| **turn == name).count();
        assert_eq!((of("calm"), of("default"), of("storm")), (2, 30, 16));
        let calm = std::slice::from_ref(named("calm").unwrap());
        assert!((0..20).all(|number| in_turn(calm, number).name == "calm"));
    }

    #[test]
    fn names_are_unique_and_each_class_is_named_once() {
        let names: BTreeSet<_> = ALL.iter().map(|profile| profile.name).collect();
        assert_eq!(names.len(), ALL.len());
        for profile in ALL {
            let classes: Vec<_> = profile.biases.iter().flat_map(|(_, classes)| *classes).collect();
            assert_eq!(BTreeSet::from_iter(&classes).len(), classes.len(), "{}", profile.name);
        }
    }
}
