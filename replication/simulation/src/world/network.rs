//! A simulated network that loses, delays, duplicates, reorders and corrupts messages.
//!
//! A link is one direction between two replicas. It preserves order unless reordering is enabled.
//! The fate of a message is decided when it is sent. A partition also drops messages in flight,
//! because the simulator checks [`Network::is_cut`] again on arrival. Partitions can overlap, and
//! each heals independently.
//!
//! | partition | connectivity |
//! |---|---|
//! | [`Partition::Split`] | two groups that cannot reach each other |
//! | [`Partition::Pair`] | two replicas cannot reach each other, but reach all others |
//! | [`Partition::OneWay`] | one replica can only send or only receive |
//! | [`Partition::Bridge`] | two groups, and one replica that reaches both |

use std::collections::{BTreeMap, BTreeSet};

use strandline_disk::simulated::Random;
use strandline_replication::ReplicaId;

use crate::world::swarm::{FaultClass, Swarm};
use crate::world::time::{MILLISECOND, Time};

/// The ID of a partition that cuts nothing. Real IDs start at 1.
const NO_PARTITION: u64 = 0;

/// The behaviour of every link. Probabilities are per thousand, and times are in microseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkFaults {
    /// Probability that a message is lost.
    pub loss: u32,
    /// Probability that a message arrives twice.
    pub duplicates: u32,
    /// Probability that one bit of a message is flipped.
    pub garbling: u32,
    /// Shortest delay.
    pub delay_min: u64,
    /// Longest delay.
    pub delay_max: u64,
    /// Probability that a message is delayed by up to `spike_max` more.
    pub spikes: u32,
    /// The longest extra delay.
    pub spike_max: u64,
    /// True if messages can overtake each other on a link.
    pub reorders: bool,
}

impl LinkFaults {
    /// A healthy local network.
    pub const NONE: LinkFaults = LinkFaults {
        loss: 0,
        duplicates: 0,
        garbling: 0,
        delay_min: 100,
        delay_max: 500,
        spikes: 0,
        spike_max: 0,
        reorders: false,
    };

    /// Returns faults that are mild enough for a run of a few seconds to make progress.
    pub fn mild(swarm: &Swarm) -> LinkFaults {
        LinkFaults {
            loss: swarm.chance(FaultClass::Loss, 40),
            duplicates: swarm.chance(FaultClass::Duplicates, 50),
            delay_max: 500 + swarm.scaled(FaultClass::Delay, 0, 4 * MILLISECOND),
            spikes: swarm.chance(FaultClass::Reordering, 30),
            spike_max: 400 * MILLISECOND,
            reorders: swarm.has(FaultClass::Reordering),
            ..LinkFaults::NONE
        }
    }
}

/// A message in flight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// The arrival time.
    pub at: Time,
    /// The bytes that arrive.
    pub bytes: Vec<u8>,
}

/// The shape of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Partition {
    /// Separates two groups.
    Split,
    /// Separates two replicas.
    Pair,
    /// Cuts one replica's links in one direction.
    OneWay,
    /// Separates two groups, except for one replica that reaches both.
    Bridge,
}

/// Message and partition counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Messages sent.
    pub sent: u64,
    /// Partitions created.
    pub cuts: u64,
}

/// The network between the replicas.
#[derive(Debug)]
pub struct Network {
    /// The current behaviour of the links.
    pub link_faults: LinkFaults,
    /// True if datagrams are lost, duplicated and reordered even on a healthy link.
    pub loses_datagrams: bool,
    /// Counts since the start of the run.
    pub counters: Counters,
    /// The `(from, to)` links that each active partition blocks, by partition ID.
    cuts: BTreeMap<u64, BTreeSet<(ReplicaId, ReplicaId)>>,
    /// The latest arrival time on each link, used to preserve order.
    last: BTreeMap<(ReplicaId, ReplicaId), Time>,
    random: Random,
}

impl Network {
    /// Creates a fully connected network.
    pub fn new(link_faults: LinkFaults, random: Random) -> Self {
        Self {
            link_faults,
            loses_datagrams: false,
            counters: Counters::default(),
            cuts: BTreeMap::new(),
            last: BTreeMap::new(),
            random,
        }
    }

    /// Sends a message and returns its deliveries: none, one or two.
    pub fn send(
        &mut self,
        now: Time,
        from: ReplicaId,
        to: ReplicaId,
        mut bytes: Vec<u8>,
    ) -> Vec<Delivery> {
        if self.loses(from, to) {
            return Vec::new();
        }
        if !bytes.is_empty() && self.random.chance(self.link_faults.garbling) {
            let at = self.random.index(bytes.len());
            bytes[at] ^= 1 << self.random.below(8);
        }
        let mut deliveries = Vec::with_capacity(1);
        if self.random.chance(self.link_faults.duplicates) {
            deliveries.push(Delivery { at: self.arrival(now, from, to), bytes: bytes.clone() });
        }
        deliveries.push(Delivery { at: self.arrival(now, from, to), bytes });
        deliveries
    }

    /// Sends a message that may be lost or delayed, but is never duplicated or corrupted. Messages
    /// outside Raft rely on the transport for that.
    pub fn send_intact(
        &mut self,
        now: Time,
        from: ReplicaId,
        to: ReplicaId,
        bytes: Vec<u8>,
    ) -> Vec<Delivery> {
        if self.loses(from, to) {
            return Vec::new();
        }
        vec![Delivery { at: self.arrival(now, from, to), bytes }]
    }

    /// Sends a datagram. It suffers the faults of the link, and possibly more.
    pub fn send_datagram(
        &mut self,
        now: Time,
        from: ReplicaId,
        to: ReplicaId,
        bytes: Vec<u8>,
    ) -> Vec<Delivery> {
        let mut faults = LinkFaults { reorders: true, ..self.link_faults.clone() };
        if self.loses_datagrams {
            faults.loss = 300;
            faults.duplicates = 200;
            faults.spikes = 200;
            faults.spike_max = 400_000;
        }
        let usual = std::mem::replace(&mut self.link_faults, faults);
        let deliveries = self.send(now, from, to, bytes);
        self.link_faults = usual;
        deliveries
    }

    /// Counts a message and decides whether it is lost.
    fn loses(&mut self, from: ReplicaId, to: ReplicaId) -> bool {
        self.counters.sent += 1;
        self.is_cut(from, to) || self.random.chance(self.link_faults.loss)
    }

    fn arrival(&mut self, now: Time, from: ReplicaId, to: ReplicaId) -> Time {
        let link_faults = &self.link_faults;
        let between = link_faults.delay_max.saturating_sub(link_faults.delay_min);
        let mut delay = link_faults.delay_min + self.random.below(between + 1);
        if self.random.chance(link_faults.spikes) {
            delay += self.random.below(link_faults.spike_max + 1);
        }
        let mut at = now.after(delay);
        if !link_faults.reorders {
            let last = self.last.entry((from, to)).or_default();
            at = at.max(*last);
            *last = at;
        }
        at
    }

    /// Returns true if a partition blocks this link.
    pub fn is_cut(&self, from: ReplicaId, to: ReplicaId) -> bool {
        self.cuts.values().any(|links| links.contains(&(from, to)))
    }

    /// Adds a random partition of the given shape and returns its ID for [`Network::heal`].
    /// `favoured`, usually the leader, is more likely to be cut off than the other replicas.
    ///
    /// With fewer than two replicas, nothing is cut, and the result is 0, which no partition has.
    pub fn cut(
        &mut self,
        cut: Partition,
        replicas: &[ReplicaId],
        favoured: Option<ReplicaId>,
    ) -> u64 {
        if replicas.len() < 2 {
            return NO_PARTITION;
        }

        // Shuffle the replicas. Each shape below gives the first one the special role.
        let mut order = replicas.to_vec();
        for at in (1..order.len()).rev() {
            order.swap(at, self.random.index(at + 1));
        }
        if let Some(at) = favoured.and_then(|id| order.iter().position(|other| *other == id))
            && self.random.chance(500)
        {
            order.swap(0, at);
        }

        match cut {
            Partition::Split => {
                let (left, right) = order.split_at(1 + self.random.index(order.len() - 1));
                self.cut_between(left, right)
            }
            Partition::Pair => self.cut_between(&order[..1], &order[1..2]),
            Partition::OneWay => {
                let outward = self.random.chance(500);
                let link = |other: &ReplicaId| {
                    if outward { (order[0], *other) } else { (*other, order[0]) }
                };
                self.cut_links(order[1..].iter().map(link).collect())
            }
            Partition::Bridge => {
                let sides = &order[1..];
                let (left, right) = sides.split_at(sides.len() / 2);
                self.cut_between(left, right)
            }
        }
    }

    /// Separates `some` from the other replicas and returns the partition's ID.
    pub fn cut_off(&mut self, some: &[ReplicaId], replicas: &[ReplicaId]) -> u64 {
        let others: Vec<ReplicaId> =
            replicas.iter().copied().filter(|other| !some.contains(other)).collect();
        self.cut_between(some, &others)
    }

    /// Separates two groups in both directions, and returns the ID of the partition.
    pub fn cut_between(&mut self, left: &[ReplicaId], right: &[ReplicaId]) -> u64 {
        let pairs = left.iter().flat_map(|one| right.iter().map(move |other| (*one, *other)));
        self.cut_links(pairs.flat_map(|(one, other)| [(one, other), (other, one)]).collect())
    }

    fn cut_links(&mut self, links: BTreeSet<(ReplicaId, ReplicaId)>) -> u64 {
        self.counters.cuts += 1;
        self.cuts.insert(self.counters.cuts, links);
        self.counters.cuts
    }

    /// Heals one partition and leaves the others in place.
    pub fn heal(&mut self, cut: u64) {
        self.cuts.remove(&cut);
    }

    /// Returns the number of active partitions.
    pub fn cut_count(&self) -> usize {
        self.cuts.len()
    }

    /// Heals all partitions.
    pub fn heal_all(&mut self) {
        self.cuts.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(count: u64) -> Vec<ReplicaId> {
        (1..=count).map(ReplicaId).collect()
    }

    #[test]
    fn a_healthy_network_keeps_order_and_loses_nothing() {
        let mut network = Network::new(LinkFaults::NONE, Random::new(1));
        let mut last = Time(0);
        for number in 0..100 {
            let sent = network.send(Time(number), ReplicaId(1), ReplicaId(2), vec![7]);
            assert_eq!(sent.len(), 1);
            assert!(sent[0].at >= last && sent[0].at >= Time(number + 100));
            last = sent[0].at;
        }
        assert_eq!(network.counters, Counters { sent: 100, cuts: 0 });
    }

    #[test]
    fn a_faulty_network_loses_duplicates_corrupts_and_reorders() {
        let link_faults = LinkFaults {
            loss: 300,
            duplicates: 300,
            garbling: 300,
            reorders: true,
            ..LinkFaults::NONE
        };
        let mut network = Network::new(link_faults, Random::new(2));
        let send = |_| network.send(Time(0), ReplicaId(1), ReplicaId(2), vec![0; 4]);
        let fates: Vec<_> = (0..1000).map(send).collect();

        let count = |len| fates.iter().filter(|deliveries| deliveries.len() == len).count();
        let firsts: Vec<_> = fates.iter().filter_map(|deliveries| deliveries.first()).collect();
        let garbled = firsts.iter().filter(|delivery| delivery.bytes != [0; 4]).count();
        assert!((200..400).contains(&count(0)), "{} are lost", count(0));
        assert!((100..300).contains(&count(2)), "{} arrive twice", count(2));
        assert!((100..300).contains(&garbled), "{garbled} are garbled");
        assert!(firsts.windows(2).any(|pair| pair[0].at > pair[1].at));
    }

    #[test]
    fn each_partition_shape_blocks_the_expected_links() {
        let links = |network: &Network, ids: &[ReplicaId]| {
            let pairs = ids.iter().flat_map(|one| ids.iter().map(move |other| (*one, *other)));
            pairs.filter(|(one, other)| network.is_cut(*one, *other)).count()
        };
        for seed in 0..50 {
            let mut network = Network::new(LinkFaults::NONE, Random::new(seed));
            // Each direction counts as a link. Of five replicas, a bridge separates 2 from 2 (8
            // links), and a split 1 from 4 (8 links) or 2 from 3 (12 links).
            network.cut(Partition::Pair, &ids(5), None);
            assert_eq!(links(&network, &ids(5)), 2);
            network.heal_all();
            network.cut(Partition::OneWay, &ids(5), Some(ReplicaId(3)));
            assert_eq!(links(&network, &ids(5)), 4);
            network.heal_all();
            network.cut(Partition::Bridge, &ids(5), None);
            assert_eq!(links(&network, &ids(5)), 8);
            network.heal_all();
            network.cut(Partition::Split, &ids(5), None);
            assert!([8, 12].contains(&links(&network, &ids(5))));
            let one = ids(5).into_iter().find(|id| network.is_cut(*id, ReplicaId(1)));
            assert!(
                one.is_none_or(|id| network.send(Time(0), id, ReplicaId(1), vec![]).is_empty())
            );
            network.heal_all();
            assert_eq!(links(&network, &ids(5)), 0);
        }
    }

    #[test]
    fn healing_one_partition_leaves_the_others() {
        let mut network = Network::new(LinkFaults::NONE, Random::new(1));
        let [one, two, three] = [1, 2, 3].map(ReplicaId);
        let first = network.cut_off(&[one], &ids(3));
        let second = network.cut_off(&[one, two], &ids(3));
        network.heal(first);
        assert!(network.is_cut(one, three) && network.is_cut(three, two));
        assert!(!network.is_cut(one, two));
        network.heal(first);
        network.heal(second);
        assert!(!network.is_cut(one, three));
    }
}
