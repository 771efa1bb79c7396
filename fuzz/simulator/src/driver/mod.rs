//! The driver of the profiles `sharded`, `library` and `forming`.
//!
//! A [`World`] has the virtual time, the network and the counters of a run. A [`Scenario`] adds
//! its own state and events. If it runs replicas, [`replicas`] starts, steps and crashes them.

pub(crate) mod replicas;

use strandline_disk::simulated::Random;
use strandline_replication::ReplicaId;

use crate::hash::Hash;
use crate::simulation::RunResult;
use crate::world::network::{LinkFaults, Network};
use crate::world::stats::Stats;
use crate::world::swarm::Swarm;
use crate::world::time::{EventQueue, Time};
use crate::world::violation::CheckResult;

/// The state of one kind of simulation.
pub(crate) trait Scenario: Sized {
    type Event;

    /// The name of the random stream.
    const NAME: &str;

    fn new(swarm: &Swarm, random: &mut Random) -> Self;

    /// Goes through the phases of a run, and checks its result.
    fn run(world: &mut World<Self>) -> CheckResult;

    fn handle(world: &mut World<Self>, event: Self::Event) -> CheckResult;
}

/// A run in progress.
pub(crate) struct World<S: Scenario> {
    pub(crate) state: S,
    pub(crate) swarm: Swarm,
    pub(crate) queue: EventQueue<S::Event>,
    pub(crate) network: Network,
    pub(crate) random: Random,
    /// The last of the numbers that serve as tokens, ids and values.
    pub(crate) serial: u64,
    pub(crate) stats: Stats,
    pub(crate) hash: Hash,
    is_traced: bool,
}

/// Runs one seed.
pub(crate) fn run<S: Scenario>(swarm: &Swarm, is_traced: bool) -> RunResult {
    let mut random = swarm.stream(S::NAME);
    let mut world = World {
        state: S::new(swarm, &mut random),
        swarm: swarm.clone(),
        queue: EventQueue::default(),
        network: Network::new(LinkFaults::NONE, swarm.stream("network")),
        random,
        serial: 0,
        stats: Stats { seeds: 1, ..Stats::default() },
        hash: Hash::default(),
        is_traced,
    };

    let violation = S::run(&mut world).err();
    world.stats.simulated_us = world.queue.now().0;
    world.stats.messages = world.network.counters.sent;
    world.stats.partitions = world.network.counters.cuts;
    RunResult { violation, stats: world.stats, hash: world.hash.get() }
}

impl<S: Scenario> World<S> {
    pub(crate) fn run_until(&mut self, end: Time) -> CheckResult {
        while self.queue.now() < end {
            let event = self.queue.take_next().expect("a node runs, or a start or a fault is due");
            self.stats.events += 1;
            self.hash = self.hash.word(self.queue.now().0);
            S::handle(self, event)?;
        }
        Ok(())
    }

    /// Sends a message that becomes `event` if it arrives.
    pub(crate) fn transmit(&mut self, from: ReplicaId, to: ReplicaId, event: S::Event) {
        let deliveries = self.network.send_intact(self.queue.now(), from, to, Vec::new());
        if let Some(delivery) = deliveries.last() {
            self.queue.at(delivery.at, event);
        }
    }

    pub(crate) fn repair_network(&mut self) {
        self.network.link_faults = LinkFaults::NONE;
        self.network.heal_all();
    }

    pub(crate) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random.index(choices.len())]
    }

    pub(crate) fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    pub(crate) fn trace(&self, text: impl FnOnce() -> String) {
        if self.is_traced {
            println!("{} {}", self.queue.now(), text());
        }
    }
}
