//! Swarm testing: each seed enables a random subset of the fault classes.
//!
//! Unless the profile overrides it, a class is enabled with a probability between 0.3 and 0.7 and
//! gets a strength from 1 to 1000. One run may have only slow disks and elections, and another
//! everything at once. Each class has its own random stream, so the minimizer can disable one class
//! without changing the schedule of the others.
//!
//! Each run simulates one seed, and a `Swarm` is its configuration. The *minimizer* repeats a
//! failed run with fewer classes, to find those that the failure needs.

use std::collections::{BTreeMap, BTreeSet};

use strandline_disk::simulated::Random;
use strandline_replication::ReplicaId;

use crate::hash::Hash;
use crate::world::profile::{Bias, Profile};

/// The position of a class that no longer exists. Skipping it keeps the meaning of recorded seeds.
const REMOVED_CLASS: u64 = 35;

/// The number of the random stream for the cluster's shape. It is above those of all classes.
const SHAPE_STREAM: u64 = 1000;

macro_rules! classes {
    ($($(#[$doc:meta])* $class:ident $name:literal,)*) => {
        /// A class of faults, or a configuration that varies between runs.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum FaultClass {
            $($(#[$doc])* $class,)*
        }

        impl FaultClass {
            /// All classes. A class's position seeds its strength, so add new ones at the end.
            pub const ALL: &'static [FaultClass] = &[$(FaultClass::$class,)*];

            /// Returns the name used on the command line.
            pub fn name(self) -> &'static str {
                match self {
                    $(FaultClass::$class => $name,)*
                }
            }
        }
    };
}

classes! {
    /// Up to 30% of messages are lost.
    Loss "loss",
    /// Messages arrive twice.
    Duplicates "duplicates",
    /// One bit of a message is flipped.
    Garbling "garbling",
    /// Messages are delayed, occasionally by seconds.
    Delay "delay",
    /// Messages overtake each other.
    Reordering "reordering",
    /// The network is partitioned.
    Partitions "partitions",
    /// A process is killed, as by `kill -9`.
    Kills "kills",
    /// A node loses power.
    PowerCuts "power-cuts",
    /// All nodes lose power at once.
    Blackouts "blackouts",
    /// A node restarts cleanly, usually after a handover.
    Restarts "restarts",
    /// A node is killed or loses power in the middle of a disk operation.
    BrokenOperations "broken-operations",
    /// A disk operation returns an error, often followed by a power cut.
    FailedOperations "failed-operations",
    /// A disk is full for a while.
    FullDisks "full-disks",
    /// A disk is slow for a while, with latencies of up to seconds.
    SlowDisks "slow-disks",
    /// A durable write hangs for seconds.
    HangingWrites "hanging-writes",
    /// Disk operations outside the WAL are slow, including unsynced writes, creations and renames.
    SlowSyncs "slow-syncs",
    /// Bit rot or an unreadable sector affects a random file.
    Rot "rot",
    /// A durable write lands at the wrong offset.
    MisdirectedWrites "misdirected-writes",
    /// A disk is replaced by an empty one.
    Wipes "wipes",
    /// Clocks run at different rates.
    ClockRates "clock-rates",
    /// Wall clocks jump forward or back by up to an hour, and may be corrected later.
    ClockJumps "clock-jumps",
    /// A process is paused, possibly for longer than an election timeout.
    Pauses "pauses",
    /// A node is slow but alive, and low on memory if it is very slow.
    SlowNodes "slow-nodes",
    /// Replies to clients are lost.
    LostReplies "lost-replies",
    /// Flushes and compactions are delayed.
    LateWork "late-work",
    /// Messages carry few entries, and few messages are in flight.
    SmallMessages "small-messages",
    /// Little of the log is retained for lagging members.
    SmallLogs "small-logs",
    /// Values are padded to up to 4,000 bytes.
    BigValues "big-values",
    /// Leadership is transferred.
    Transfers "transfers",
    /// Replicas start elections at random times.
    Campaigns "campaigns",
    /// The scripted leader changes of figure 8 of the Raft paper.
    Figure8 "figure8",
    /// Members are added and removed.
    Membership "membership",
    /// Some reads are served by any replica, with bounded staleness.
    StaleReads "stale-reads",
    /// Leaders serve reads under a lease that allows for clock drift.
    Leases "leases",
    /// A replica is wrongly notified that its connection to the leader is lost.
    LostLinks "lost-links",
    /// Tables and manifests are corrupted, deleted or unreadable.
    StateRot "state-rot",
    /// A paused leader resumes after a follower has lost its disk.
    StaleLeader "stale-leader",
    /// The last of three or five replicas is a witness. Has no effect with membership changes or
    /// short log retention.
    Witnesses "witnesses",
    /// Members and removed nodes are permanently lost.
    Departures "departures",
    /// Short values are also stored in value files, which are garbage collected eagerly.
    ValueFiles "value-files",
    /// Entries are applied late, occasionally by seconds, while the replica keeps stepping.
    SlowApply "slow-apply",
    /// Some writes are pipelined with commands on keys that expire, and leaders run active expiry.
    Expiry "expiry",
    /// Some writes are pipelined with transactions that move money between accounts.
    Transactions "transactions",
    /// Of all datagrams, 30% are lost, and others are duplicated and reordered.
    DatagramLoss "datagram-loss",
    /// Several nodes propose changes of the cluster map at once.
    MapChanges "map-changes",
    /// The cluster starts with the route `chain`.
    Chain "chain",
    /// The cluster starts with the commit rule `all`.
    CommitAll "commit-all",
    /// The route and the commit rule are switched, and a node may learn of it late.
    ModeChanges "mode-changes",
    /// A disk loses the last synced writes of its log in a power cut.
    LostWrites "lost-writes",
    /// One file of a node, or its whole log, is replaced by an older copy of itself.
    OutdatedFiles "outdated-files",
    /// The reads, the writes of tables or the metadata calls are slow, on one disk or on all.
    Limping "limping",
}

impl FaultClass {
    /// Finds a class by name.
    pub fn named(name: &str) -> Option<FaultClass> {
        FaultClass::ALL.iter().copied().find(|class| class.name() == name)
    }
}

/// The configuration of one run: its enabled fault classes and its cluster shape.
#[derive(Clone, Debug)]
pub struct Swarm {
    /// The seed from which all randomness is derived.
    pub seed: u64,
    /// The profile's name.
    pub profile: &'static str,
    /// The strength of each enabled class, from 1 to 1000.
    strengths: BTreeMap<FaultClass, u32>,
    /// The cluster and client parameters.
    pub shape: Shape,
}

/// Cluster and client parameters. Times are in microseconds.
#[derive(Clone, Debug)]
pub struct Shape {
    /// The number of initial replicas.
    pub replicas: u64,
    /// The length of a tick.
    pub tick: u64,
    /// The election timeout in ticks.
    pub election_ticks: u32,
    /// The heartbeat interval in ticks.
    pub heartbeat_ticks: u32,
    /// The number of clients.
    pub clients: usize,
    /// The number of keys that the clients read and write.
    pub keys: u16,
    /// The maximum think time between two operations of a client.
    pub think: u64,
    /// Reads per thousand operations.
    pub reads: u32,
    /// Compare-and-swaps per thousand writes.
    pub swaps: u32,
    /// Clients that use sessions, per thousand.
    pub sessions: u32,
    /// The length of the fault phase.
    pub fault_phase: u64,
    /// The shortest time for which a crashed node stays down.
    pub downtime_min: u64,
    /// The longest random time that is added to `downtime_min` for an ordinary crash.
    pub downtime: u64,
    /// Replaces `downtime` for one crash in ten during the fault phase.
    pub outage: u64,
    /// The minimum and maximum latency of a durable write on a healthy disk.
    pub write_latency: (u64, u64),
    /// The number of unexplained failures to open that are tolerated in a row. In a run with disk
    /// faults, the first few can be the late result of an injected I/O error.
    pub refusals_max: u32,
    /// Size of a memtable in bytes.
    pub memtable_size: usize,
}

impl Swarm {
    /// Generates the configuration for a seed and a profile.
    pub fn generate(seed: u64, profile: &Profile) -> Swarm {
        let mut strengths = BTreeMap::new();
        let numbers = (0_u64..).filter(|number| *number != REMOVED_CLASS);
        for (number, class) in numbers.zip(FaultClass::ALL) {
            let mut random = stream(seed, number);
            let chance = match profile.bias(*class) {
                Bias::Free => 300 + u32::try_from(random.below(401)).unwrap_or(400),
                Bias::Off => 0,
                Bias::On | Bias::Strong => 1000,
            };
            let is_on = random.chance(chance);
            let mut strength = 1 + u32::try_from(random.below(1000)).unwrap_or(999);
            if profile.bias(*class) == Bias::Strong {
                strength = 700 + strength * 3 / 10;
            }
            if is_on {
                strengths.insert(*class, strength);
            }
        }
        let mut shape = Shape::generate(&mut stream(seed, SHAPE_STREAM));
        (profile.shape)(&mut shape);
        Swarm { seed, profile: profile.name, strengths, shape }
    }

    /// Returns the same configuration with some classes disabled.
    #[must_use]
    pub fn without(&self, classes: &BTreeSet<FaultClass>) -> Swarm {
        let mut fewer = self.clone();
        fewer.strengths.retain(|class, _| !classes.contains(class));
        fewer
    }

    /// Returns the strength of a class, from 1 to 1000, or `None` if it is disabled.
    pub fn strength(&self, class: FaultClass) -> Option<u64> {
        self.strengths.get(&class).map(|strength| u64::from(*strength))
    }

    /// Returns true if the class is enabled.
    pub fn has(&self, class: FaultClass) -> bool {
        self.strengths.contains_key(&class)
    }

    /// Returns `least + (most - least) * strength / 1000`, or 0 if the class is disabled. For the
    /// range from 10 to 300, a strength of 500 gives 155.
    pub fn scaled(&self, class: FaultClass, least: u64, most: u64) -> u64 {
        assert!(least <= most, "the range is empty");
        self.strength(class).map_or(0, |strength| least + (most - least) * strength / 1000)
    }

    /// Maps the strength of a class onto a probability of up to `most` per thousand. Returns 0 if
    /// the class is disabled.
    pub fn chance(&self, class: FaultClass, most: u32) -> u32 {
        u32::try_from(self.scaled(class, 1, u64::from(most))).unwrap_or(most)
    }

    /// Returns true if this replica is a witness, which votes but keeps no state.
    pub fn is_witness(&self, id: ReplicaId) -> bool {
        let may_be = !self.has(FaultClass::Membership) && !self.has(FaultClass::SmallLogs);
        let is_odd = [3, 5].contains(&self.shape.replicas);
        self.has(FaultClass::Witnesses) && may_be && is_odd && id == ReplicaId(self.shape.replicas)
    }

    /// Returns the difference between the fastest and the slowest possible clock rate, in parts per
    /// thousand. With a spread of 300, the rates range from 850 to 1150, where 1000 is true time.
    pub fn clock_spread(&self) -> u64 {
        self.scaled(FaultClass::ClockRates, 10, 300)
    }

    /// Returns the tightest valid bound on the drift between two clocks, in parts per thousand:
    /// `1000 * spread / fastest rate`, rounded up, plus 1. With a spread of 300, the fastest rate
    /// is 1150 and the bound is 262.
    pub fn drift_per_mille(&self) -> u32 {
        let spread = self.clock_spread();
        let fastest = 1000 - spread / 2 + spread;
        // Add one to allow for rounding to whole microseconds.
        u32::try_from((1000 * spread).div_ceil(fastest) + 1).unwrap_or(u32::MAX)
    }

    /// Returns the staleness bound for local reads, in microseconds on the replica's clock.
    pub fn age_max(&self) -> u64 {
        let bounds = [20_000, 100_000, 400_000, 2_000_000];
        bounds[self.stream("age").index(bounds.len())]
    }

    /// Returns the enabled classes.
    pub fn classes(&self) -> impl Iterator<Item = FaultClass> + '_ {
        self.strengths.keys().copied()
    }

    /// Returns an independent random stream for one named part of the run.
    pub fn stream(&self, part: &str) -> Random {
        Random::new(Hash::default().word(self.seed).bytes(part.as_bytes()).get())
    }
}

impl Shape {
    /// Returns how long replicas wait for a leader before they repair their log tail from a node
    /// that cannot lead.
    pub fn tail_repair_timeout(&self) -> u64 {
        20 * u64::from(self.election_ticks) * self.tick
    }

    fn generate(random: &mut Random) -> Shape {
        let sizes = [1, 2, 3, 3, 3, 3, 3, 3, 3, 3, 5, 5, 5, 4];
        let ticks = [5_000, 10_000, 10_000, 20_000];
        let thinks = [1_000, 10_000, 30_000, 100_000];
        let memtables = [8 << 10, 32 << 10, 128 << 10, 1 << 20];
        Shape {
            replicas: sizes[random.index(sizes.len())],
            tick: ticks[random.index(ticks.len())],
            election_ticks: 10 + 10 * u32::try_from(random.below(2)).unwrap_or(0),
            heartbeat_ticks: 1 + u32::try_from(random.below(3)).unwrap_or(0),
            clients: 2 + random.index(5),
            keys: 1 + u16::try_from(random.below(6)).unwrap_or(0),
            think: thinks[random.index(thinks.len())],
            reads: 100 + 100 * u32::try_from(random.below(6)).unwrap_or(0),
            swaps: 100 * u32::try_from(random.below(5)).unwrap_or(0),
            sessions: 250 * u32::try_from(random.below(5)).unwrap_or(0),
            fault_phase: 4_000_000 + random.below(12_000_000),
            downtime_min: 5_000,
            downtime: 600_000,
            outage: 8_000_000,
            write_latency: (50, 400),
            refusals_max: 3,
            memtable_size: memtables[random.index(memtables.len())],
        }
    }
}

fn stream(seed: u64, number: u64) -> Random {
    Random::new(Hash::default().word(seed).word(number).get())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn uniform(others: Bias) -> Profile {
        Profile { name: "", about: "", others, biases: &[], shape: |_| () }
    }

    #[test]
    fn each_class_is_on_in_about_half_of_the_runs() {
        let profile = &uniform(Bias::Free);
        let mut counts: BTreeMap<FaultClass, u32> = BTreeMap::new();
        for seed in 0..1000 {
            let swarm = Swarm::generate(seed, profile);
            for class in swarm.classes() {
                *counts.entry(class).or_default() += 1;
                assert!((1..=1000).contains(&swarm.strength(class).unwrap()));
            }
        }
        for class in FaultClass::ALL {
            if profile.bias(*class) == Bias::Free {
                assert!((400..600).contains(&counts[class]), "{class:?}: {}", counts[class]);
            }
        }
    }

    #[test]
    fn switching_a_class_off_leaves_the_others() {
        let all = Swarm::generate(7, &uniform(Bias::On));
        let fewer = all.without(&BTreeSet::from([FaultClass::Loss, FaultClass::Kills]));
        assert_eq!(fewer.strength(FaultClass::Loss), None);
        assert_eq!(fewer.scaled(FaultClass::Loss, 5, 10), 0);
        for class in fewer.classes() {
            assert_eq!(all.strength(class), fewer.strength(class));
        }
        assert_eq!(all.classes().count(), fewer.classes().count() + 2);
        assert_eq!(FaultClass::named("power-cuts"), Some(FaultClass::PowerCuts));
    }
}
