//! Profiles bias the random choice of faults.
//!
//! In `default`, the seed decides everything. The other profiles force some fault classes on and
//! others off, because some bugs need a combination that is rarely chosen at random.

use crate::world::swarm::{FaultClass, Shape};

/// How a profile treats a class of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bias {
    /// The seed decides whether the class is enabled.
    Free,
    /// The class is disabled.
    Off,
    /// The class is enabled with any strength.
    On,
    /// The class is enabled with a strength of at least 700 out of 1000.
    Strong,
}

/// A named bias on the faults and the cluster shape.
#[derive(Debug)]
pub struct Profile {
    /// The name used on the command line.
    pub name: &'static str,
    /// A one-line description.
    pub about: &'static str,
    /// The bias of the classes that are not listed in `biases`.
    others: Bias,
    biases: &'static [(FaultClass, Bias)],
    shape: fn(&mut Shape),
}

impl Profile {
    /// Returns the bias for a class.
    pub fn bias(&self, class: FaultClass) -> Bias {
        let found = self.biases.iter().find(|(other, _)| *other == class);
        found.map_or(self.others, |(_, bias)| *bias)
    }

    /// Adjusts the randomly generated shape.
    pub fn shape(&self, shape: &mut Shape) {
        (self.shape)(shape);
    }
}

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

/// The name of the profile that runs the [`sharded`](crate::sharded) simulation.
pub const SHARDED: &str = "sharded";

/// The name of the profile that runs the [`library`](crate::library) simulation.
pub const LIBRARY: &str = "library";

/// The name of the profile that runs the [`forming`](crate::forming) simulation.
pub const FORMING: &str = "forming";

/// The faults of the profiles `sharded` and `library`.
const CRASHES_AND_LINKS: &[(FaultClass, Bias)] = &[
    (FaultClass::Loss, Bias::Free),
    (FaultClass::Duplicates, Bias::Free),
    (FaultClass::Delay, Bias::Free),
    (FaultClass::Reordering, Bias::Free),
    (FaultClass::Partitions, Bias::Free),
    (FaultClass::Kills, Bias::On),
    (FaultClass::PowerCuts, Bias::Free),
    (FaultClass::SmallLogs, Bias::Free),
];

/// All profiles.
pub const ALL: &[Profile] = &[
    Profile {
        name: "default",
        about: "a random selection of faults",
        others: Bias::Free,
        biases: &[],
        shape: unchanged,
    },
    Profile { name: "calm", about: "no faults", others: Bias::Off, biases: &[], shape: unchanged },
    Profile {
        name: "storm",
        about: "all faults at once",
        others: Bias::On,
        biases: &[(FaultClass::Membership, Bias::Free), (FaultClass::Departures, Bias::Free)],
        shape: unchanged,
    },
    Profile {
        name: SHARDED,
        about: "several groups move slots while nodes crash and the network fails",
        others: Bias::Off,
        biases: CRASHES_AND_LINKS,
        shape: unchanged,
    },
    Profile {
        name: FORMING,
        about: "nodes found and join clusters while an operator empties, rolls back and clones them",
        others: Bias::Off,
        biases: &[
            (FaultClass::Loss, Bias::Free),
            (FaultClass::Delay, Bias::Free),
            (FaultClass::Partitions, Bias::Free),
            (FaultClass::Kills, Bias::Free),
            (FaultClass::Wipes, Bias::On),
        ],
        shape: unchanged,
    },
    Profile {
        name: LIBRARY,
        about: "the library's replicated store runs transactions while its leaders are killed",
        others: Bias::Off,
        biases: CRASHES_AND_LINKS,
        shape: unchanged,
    },
    Profile {
        name: "network",
        about: "only the network and the processes fail",
        others: Bias::Off,
        biases: &[
            (FaultClass::Loss, Bias::Free),
            (FaultClass::Duplicates, Bias::Free),
            (FaultClass::Garbling, Bias::Free),
            (FaultClass::Delay, Bias::Free),
            (FaultClass::Reordering, Bias::Free),
            (FaultClass::Partitions, Bias::On),
            (FaultClass::Chain, Bias::Free),
            (FaultClass::CommitAll, Bias::Free),
            (FaultClass::ModeChanges, Bias::Free),
            (FaultClass::Pauses, Bias::Free),
            (FaultClass::SlowNodes, Bias::Free),
            (FaultClass::ClockRates, Bias::Free),
            (FaultClass::LostReplies, Bias::Free),
            (FaultClass::SmallMessages, Bias::Free),
            (FaultClass::StaleReads, Bias::Free),
            (FaultClass::SlowApply, Bias::Free),
            (FaultClass::Expiry, Bias::Free),
            (FaultClass::Transactions, Bias::Free),
        ],
        shape: unchanged,
    },
    Profile {
        name: "datagrams",
        about: "only datagrams are lost, which must cause no suspicion and no failover",
        others: Bias::Off,
        biases: &[
            (FaultClass::DatagramLoss, Bias::On),
            (FaultClass::Chain, Bias::Free),
            (FaultClass::CommitAll, Bias::Free),
        ],
        shape: |shape| (shape.replicas, shape.think) = (shape.replicas.max(3), 300_000),
    },
    Profile {
        name: "paxos",
        about: "nodes compete to change the cluster map, lose power and lose their disks",
        others: Bias::Off,
        biases: &[
            (FaultClass::MapChanges, Bias::Strong),
            (FaultClass::Delay, Bias::Strong),
            (FaultClass::Reordering, Bias::On),
            (FaultClass::Loss, Bias::On),
            (FaultClass::Duplicates, Bias::Free),
            (FaultClass::Partitions, Bias::On),
            (FaultClass::PowerCuts, Bias::Strong),
            (FaultClass::BrokenOperations, Bias::Free),
            (FaultClass::Wipes, Bias::Free),
        ],
        shape: |shape| (shape.replicas, shape.clients, shape.think) = (3, 2, 100_000),
    },
    Profile {
        name: "in-sync",
        about: "members leave and rejoin the in-sync set while leaders change",
        others: Bias::Off,
        biases: &[
            (FaultClass::CommitAll, Bias::On),
            (FaultClass::Chain, Bias::Free),
            (FaultClass::Partitions, Bias::Free),
            (FaultClass::Delay, Bias::Free),
            (FaultClass::SlowDisks, Bias::On),
            (FaultClass::Transfers, Bias::On),
            (FaultClass::Kills, Bias::Free),
            (FaultClass::Pauses, Bias::Free),
            (FaultClass::Loss, Bias::Free),
            (FaultClass::SmallMessages, Bias::Free),
            (FaultClass::Witnesses, Bias::Free),
        ],
        shape: many_writes,
    },
    Profile {
        name: "modes",
        about: "the route and the commit rule are switched while leaders change",
        others: Bias::Off,
        biases: &[
            (FaultClass::ModeChanges, Bias::Strong),
            (FaultClass::Transfers, Bias::Strong),
            (FaultClass::Chain, Bias::Free),
            (FaultClass::Partitions, Bias::Free),
            (FaultClass::SlowDisks, Bias::Free),
            (FaultClass::Kills, Bias::Free),
            (FaultClass::Delay, Bias::Free),
            (FaultClass::Reordering, Bias::Free),
            (FaultClass::Witnesses, Bias::Free),
        ],
        shape: many_writes,
    },
    Profile {
        name: "crashes",
        about: "nodes lose power, alone and all at once",
        others: Bias::Free,
        biases: &[
            (FaultClass::PowerCuts, Bias::Strong),
            (FaultClass::Blackouts, Bias::Strong),
            (FaultClass::Kills, Bias::On),
            (FaultClass::BrokenOperations, Bias::On),
            (FaultClass::Rot, Bias::Off),
            (FaultClass::StateRot, Bias::Off),
            (FaultClass::MisdirectedWrites, Bias::Off),
            (FaultClass::Wipes, Bias::Off),
            (FaultClass::StaleLeader, Bias::Off),
        ],
        shape: |shape| shape.replicas = shape.replicas.max(3),
    },
    Profile {
        name: "votes",
        about: "many elections, slow syncs, and power cuts soon after a vote",
        others: Bias::Off,
        biases: &[
            (FaultClass::PowerCuts, Bias::Strong),
            (FaultClass::BrokenOperations, Bias::Strong),
            (FaultClass::Campaigns, Bias::Strong),
            (FaultClass::Partitions, Bias::On),
            (FaultClass::SlowSyncs, Bias::Free),
            (FaultClass::SlowDisks, Bias::Free),
            (FaultClass::Delay, Bias::Free),
            (FaultClass::Reordering, Bias::Free),
            (FaultClass::Loss, Bias::Free),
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
        others: Bias::Off,
        biases: &[
            (FaultClass::Figure8, Bias::Strong),
            (FaultClass::Partitions, Bias::Free),
            (FaultClass::Campaigns, Bias::Free),
            (FaultClass::Kills, Bias::Free),
            (FaultClass::Delay, Bias::Free),
            (FaultClass::SlowDisks, Bias::Free),
            (FaultClass::Loss, Bias::Free),
            (FaultClass::SmallMessages, Bias::Strong),
            (FaultClass::SlowApply, Bias::Free),
            (FaultClass::Expiry, Bias::Free),
            (FaultClass::Transactions, Bias::Free),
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
        others: Bias::Off,
        biases: &[
            (FaultClass::SlowApply, Bias::Strong),
            (FaultClass::Transfers, Bias::Strong),
            (FaultClass::Campaigns, Bias::Strong),
            (FaultClass::Delay, Bias::Free),
            (FaultClass::Expiry, Bias::Free),
            (FaultClass::Transactions, Bias::Free),
        ],
        shape: |shape| {
            many_writes(shape);
            shape.replicas = 3;
        },
    },
    Profile {
        name: "messages",
        about: "published messages overtake each other while leaders change",
        others: Bias::Off,
        biases: &[
            (FaultClass::Transactions, Bias::Strong),
            (FaultClass::Delay, Bias::Strong),
            (FaultClass::Reordering, Bias::Strong),
            (FaultClass::Transfers, Bias::Free),
            (FaultClass::Partitions, Bias::Free),
        ],
        shape: many_writes,
    },
    Profile {
        name: "stale-leader",
        about: "a paused leader resumes after a follower has lost its disk",
        others: Bias::Off,
        biases: &[
            (FaultClass::StaleLeader, Bias::Strong),
            (FaultClass::Campaigns, Bias::Free),
            (FaultClass::Kills, Bias::Free),
            (FaultClass::Delay, Bias::Free),
            (FaultClass::SlowDisks, Bias::Free),
            (FaultClass::Loss, Bias::Free),
            (FaultClass::SlowApply, Bias::Free),
        ],
        shape: |shape| {
            shape.replicas = if shape.replicas < 5 { 3 } else { 5 };
            shape.reads = 100;
        },
    },
    Profile {
        name: "reads",
        about: "many reads while leaders are cut off, paused and slow",
        others: Bias::Off,
        biases: &[
            (FaultClass::Partitions, Bias::Strong),
            (FaultClass::Pauses, Bias::Strong),
            (FaultClass::Transfers, Bias::Strong),
            (FaultClass::Campaigns, Bias::Free),
            (FaultClass::SlowDisks, Bias::Free),
            (FaultClass::SlowNodes, Bias::Free),
            (FaultClass::Delay, Bias::Free),
            (FaultClass::ClockRates, Bias::Free),
            (FaultClass::ClockJumps, Bias::Free),
            (FaultClass::StaleReads, Bias::Free),
            (FaultClass::SlowApply, Bias::Free),
        ],
        shape: many_reads,
    },
    Profile {
        name: "new-leader",
        about: "many reads on new leaders that do not know the commit index yet",
        others: Bias::Off,
        biases: &[
            (FaultClass::Figure8, Bias::Strong),
            (FaultClass::SlowDisks, Bias::On),
            (FaultClass::Delay, Bias::Free),
            (FaultClass::SlowApply, Bias::Free),
        ],
        shape: many_reads,
    },
    Profile {
        name: "leases",
        about: "lease reads under partitions, pauses, restarts and clock faults",
        others: Bias::Off,
        biases: &[
            (FaultClass::Leases, Bias::On),
            (FaultClass::ClockRates, Bias::On),
            (FaultClass::ClockJumps, Bias::Strong),
            (FaultClass::Partitions, Bias::Free),
            (FaultClass::Pauses, Bias::Strong),
            (FaultClass::LostLinks, Bias::Free),
            (FaultClass::Campaigns, Bias::Free),
            (FaultClass::Transfers, Bias::Free),
            (FaultClass::Kills, Bias::Free),
            (FaultClass::Restarts, Bias::Free),
            (FaultClass::PowerCuts, Bias::Free),
            (FaultClass::SlowNodes, Bias::Free),
            (FaultClass::Delay, Bias::Free),
            (FaultClass::Loss, Bias::Free),
            (FaultClass::StaleReads, Bias::Free),
            (FaultClass::SlowApply, Bias::Free),
        ],
        shape: many_reads,
    },
    Profile {
        name: "snapshots",
        about: "short log retention and long outages, which force snapshots",
        others: Bias::Free,
        biases: &[
            (FaultClass::SmallLogs, Bias::Strong),
            (FaultClass::BigValues, Bias::Strong),
            (FaultClass::Partitions, Bias::On),
            (FaultClass::PowerCuts, Bias::On),
            (FaultClass::LateWork, Bias::Off),
            (FaultClass::Rot, Bias::Off),
            (FaultClass::StateRot, Bias::Off),
            (FaultClass::MisdirectedWrites, Bias::Off),
            (FaultClass::Wipes, Bias::Off),
            (FaultClass::StaleLeader, Bias::Off),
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
        others: Bias::Free,
        biases: &[
            (FaultClass::Rot, Bias::Strong),
            (FaultClass::MisdirectedWrites, Bias::On),
            (FaultClass::Wipes, Bias::Free),
            (FaultClass::PowerCuts, Bias::On),
            (FaultClass::Blackouts, Bias::Off),
            // Runs with membership changes would disable all corruption except wipes.
            (FaultClass::Membership, Bias::Off),
            (FaultClass::Departures, Bias::Off),
        ],
        shape: |shape| shape.replicas = shape.replicas.max(3),
    },
    Profile {
        name: "state",
        about: "tables and manifests are corrupt, lost or unreadable",
        others: Bias::Free,
        biases: &[
            (FaultClass::StateRot, Bias::Strong),
            (FaultClass::PowerCuts, Bias::On),
            (FaultClass::Rot, Bias::Off),
            (FaultClass::MisdirectedWrites, Bias::Off),
            (FaultClass::Wipes, Bias::Off),
            (FaultClass::StaleLeader, Bias::Off),
            (FaultClass::Membership, Bias::Off),
            (FaultClass::Departures, Bias::Off),
        ],
        shape: |shape| {
            shape.replicas = shape.replicas.max(3);
            shape.memtable_size = 8 << 10;
        },
    },
    Profile {
        name: "witnesses",
        about: "two or four data replicas and one witness",
        others: Bias::Free,
        biases: &[
            (FaultClass::Witnesses, Bias::On),
            (FaultClass::Kills, Bias::On),
            (FaultClass::Membership, Bias::Off),
            (FaultClass::SmallLogs, Bias::Off),
        ],
        shape: |shape| shape.replicas = if shape.replicas < 5 { 3 } else { 5 },
    },
    Profile {
        name: "members",
        about: "frequent membership changes",
        others: Bias::Free,
        biases: &[
            (FaultClass::Membership, Bias::Strong),
            (FaultClass::Partitions, Bias::Strong),
            (FaultClass::Departures, Bias::On),
            (FaultClass::Rot, Bias::Off),
        ],
        shape: |shape| shape.replicas = shape.replicas.max(3),
    },
    Profile {
        name: "node-loss",
        about: "permanent node loss with membership changes and blackouts",
        others: Bias::Off,
        biases: &[
            (FaultClass::Membership, Bias::Strong),
            (FaultClass::Departures, Bias::Strong),
            (FaultClass::Blackouts, Bias::Strong),
            (FaultClass::PowerCuts, Bias::Free),
            (FaultClass::Kills, Bias::Free),
            (FaultClass::Wipes, Bias::Free),
            (FaultClass::StaleLeader, Bias::Free),
            (FaultClass::Campaigns, Bias::Free),
            (FaultClass::Pauses, Bias::Free),
            (FaultClass::Partitions, Bias::Free),
            (FaultClass::Delay, Bias::Free),
            (FaultClass::SlowDisks, Bias::Free),
            (FaultClass::SlowApply, Bias::Free),
        ],
        shape: |shape| {
            shape.replicas = shape.replicas.clamp(2, 3);
            shape.think = 100_000;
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
    let is_calm = profile.others == Bias::Off && profile.biases.is_empty();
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
            let classes: BTreeSet<_> = profile.biases.iter().map(|(class, _)| class).collect();
            assert_eq!(classes.len(), profile.biases.len(), "{}", profile.name);
        }
    }
}
