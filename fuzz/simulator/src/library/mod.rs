//! The simulation of the library's replicated store, for the profile `library`.
//!
//! Three nodes run real replicas with the library's state machine. As in an embedding program, each
//! process is also the only client of its replica, and numbers its requests with the library's
//! session. The processes transfer money in transactions while crashes and partitions are aimed at
//! the leader. The threads of the library, and its validation within one process, do not run here.
//!
//! | module | purpose |
//! |---|---|
//! | `replicas` | drives the replicas and carries their messages |
//! | `clients` | makes transfers, and proposes, repeats and abandons them |
//! | `audit` | checks every entry on every replica, and the outcomes that clients were told |

mod audit;
mod clients;
mod replicas;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use strandline_replication::ReplicaId;
use strandline_wal::disk::simulated::Random;

use self::audit::Audit;
use self::replicas::Node;
use crate::hash::Hash;
use crate::simulation::RunResult;
use crate::simulation::workload::machine::lock;
use crate::world::network::{LinkFaults, Network, Partition};
use crate::world::stats::Stats;
use crate::world::swarm::{FaultClass, Swarm};
use crate::world::time::{EventQueue, MILLISECOND, SECOND, Time};
use crate::world::violation::{CheckResult, Checker, Violation};

const NODES: [ReplicaId; 3] = [ReplicaId(1), ReplicaId(2), ReplicaId(3)];
const TICK: u64 = 20 * MILLISECOND;
/// The faults begin when the first leader has been elected, and last until the second time.
const FAULTS: (Time, Time) = (Time(400 * MILLISECOND), Time(3 * SECOND));
/// Every process must have committed a transaction this long after the faults.
const SETTLING_MAX: u64 = 30 * SECOND;

#[derive(Debug)]
enum Event {
    /// An event of the process with this `life`. It is dropped after a crash.
    Process {
        node: ReplicaId,
        life: u64,
        event: ProcessEvent,
    },
    Message {
        from: ReplicaId,
        to: ReplicaId,
        bytes: Vec<u8>,
    },
    Fault,
    Restart(ReplicaId),
    Heal(u64),
}

#[derive(Debug)]
enum ProcessEvent {
    Tick,
    WriteCompletes(u64),
    /// The client starts a round or its next attempt.
    Act,
    /// An attempt reaches the replica.
    Propose {
        token: u64,
        entries: Vec<Vec<u8>>,
    },
    /// The client stops waiting for an attempt.
    TimeOut {
        token: u64,
    },
}

struct World {
    swarm: Swarm,
    queue: EventQueue<Event>,
    network: Network,
    random: Random,
    nodes: BTreeMap<ReplicaId, Node>,
    audit: Arc<Mutex<Audit>>,
    /// The source of tokens, and of the serial numbers of clients and writes.
    serial: u64,
    stats: Stats,
    hash: Hash,
    is_traced: bool,
}

/// Runs one seed.
pub fn run(swarm: &Swarm, is_traced: bool) -> RunResult {
    let mut random = swarm.stream("library");
    let mut world = World {
        swarm: swarm.clone(),
        queue: EventQueue::default(),
        network: Network::new(LinkFaults::NONE, swarm.stream("network")),
        nodes: NODES.map(|id| (id, Node::new(random.next_u64()))).into(),
        random,
        audit: Arc::default(),
        serial: 0,
        stats: Stats { seeds: 1, ..Stats::default() },
        hash: Hash::default(),
        is_traced,
    };

    let violation = world.run().err();
    world.stats.simulated_us = world.queue.now().0;
    world.stats.messages = world.network.counters.sent;
    RunResult { violation, stats: world.stats, hash: world.hash.get() }
}

impl World {
    fn run(&mut self) -> CheckResult {
        NODES.into_iter().try_for_each(|node| self.start(node))?;
        self.run_until(FAULTS.0)?;
        self.network.link_faults = self.link_faults();
        self.queue.after(0, Event::Fault);
        self.run_until(FAULTS.1)?;

        self.network.link_faults = LinkFaults::NONE;
        self.network.heal_all();
        NODES.into_iter().try_for_each(|node| self.start(node))?;
        while let Some(node) = NODES.into_iter().find(|node| !self.has_settled(*node)) {
            if self.queue.now() > FAULTS.1.after(SETTLING_MAX) {
                let reason = format!("node {node} has not committed a transaction or caught up");
                return Err(Violation::new(Checker::Liveness, reason));
            }
            self.run_until(self.queue.now().after(TICK))?;
        }

        let audit = lock(&self.audit);
        let processes = self.nodes.values().filter_map(|node| node.process.as_ref());
        processes
            .map(|process| process.db().view())
            .try_for_each(|view| audit.check_outcomes(&view))
    }

    fn has_settled(&self, node: ReplicaId) -> bool {
        let acknowledged = lock(&self.audit).last_acknowledged();
        let process = self.nodes[&node].process.as_ref();
        process.is_some_and(|it| it.client.has_finished() && it.db().applied() >= acknowledged)
    }

    fn run_until(&mut self, end: Time) -> CheckResult {
        while self.queue.now() < end {
            let event = self.queue.take_next().expect("a node is running or about to restart");
            self.stats.events += 1;
            self.hash = self.hash.word(self.queue.now().0);
            self.handle(event)?;
            lock(&self.audit).verdict()?;
        }
        Ok(())
    }

    fn handle(&mut self, event: Event) -> CheckResult {
        match event {
            Event::Process { node, life, event } => {
                let current = &self.nodes[&node];
                if current.life != life || current.process.is_none() {
                    return Ok(());
                }
                match event {
                    ProcessEvent::Tick => self.tick(node),
                    ProcessEvent::WriteCompletes(write) => self.complete_write(node, write),
                    ProcessEvent::Act => self.act(node),
                    ProcessEvent::Propose { token, entries } => self.propose(node, token, entries),
                    ProcessEvent::TimeOut { token } => self.time_out(node, token),
                }
            }
            Event::Message { from, to, bytes } => self.receive(from, to, bytes),
            Event::Fault if self.has_faults() => self.strike(),
            Event::Fault => Ok(()),
            Event::Restart(node) => self.start(node),
            Event::Heal(cut) => {
                self.network.heal(cut);
                Ok(())
            }
        }
    }

    /// Crashes or isolates a node, usually the leader.
    fn strike(&mut self) -> CheckResult {
        self.queue.after(100 * MILLISECOND + self.random.below(800 * MILLISECOND), Event::Fault);
        let leads = |node: &Node| node.process.as_ref().is_some_and(|it| it.group.is_leader());
        let leader = NODES.into_iter().find(|node| leads(&self.nodes[node]));
        let any = NODES[self.random.index(NODES.len())];
        let node = leader.filter(|_| self.random.chance(800)).unwrap_or(any);

        let is_on = |class| self.swarm.strength(class).is_some();
        let [cuts, kills, power_cuts] =
            [FaultClass::Partitions, FaultClass::Kills, FaultClass::PowerCuts].map(is_on);
        if cuts && self.random.chance(400) {
            let shapes = [Partition::Split, Partition::Pair, Partition::OneWay];
            let shape = shapes[self.random.index(shapes.len())];
            let cut = self.network.cut(shape, &NODES, Some(node));
            self.trace(|| format!("a partition begins at node {node}: {shape:?}"));
            self.stats.partitions += 1;
            self.queue.after(self.random.below(500 * MILLISECOND), Event::Heal(cut));
        } else if kills {
            let is_power_cut = power_cuts && self.random.chance(500);
            self.crash(node, is_power_cut)?;
        }
        Ok(())
    }

    fn link_faults(&self) -> LinkFaults {
        LinkFaults {
            loss: self.swarm.chance(FaultClass::Loss, 40),
            duplicates: self.swarm.chance(FaultClass::Duplicates, 50),
            delay_max: 500 + self.swarm.scaled(FaultClass::Delay, 0, 4 * MILLISECOND),
            spikes: self.swarm.chance(FaultClass::Reordering, 30),
            spike_max: 400 * MILLISECOND,
            reorders: self.swarm.strength(FaultClass::Reordering).is_some(),
            ..LinkFaults::NONE
        }
    }

    /// Schedules an event for the current process of `node`.
    fn schedule(&mut self, node: ReplicaId, delay: u64, event: ProcessEvent) {
        self.queue.after(delay, Event::Process { node, life: self.nodes[&node].life, event });
    }

    fn has_faults(&self) -> bool {
        self.queue.now() < FAULTS.1
    }

    fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    fn trace(&self, text: impl FnOnce() -> String) {
        if self.is_traced {
            println!("{} {}", self.queue.now(), text());
        }
    }
}

fn stopped(node: ReplicaId, error: impl std::fmt::Display) -> Violation {
    Violation::new(Checker::Opening, format!("node {node} has failed: {error}"))
}
