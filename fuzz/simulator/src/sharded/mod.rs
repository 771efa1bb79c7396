//! The simulation of a sharded database, for the profile `sharded`.
//!
//! Three groups on four nodes run the real replicas, Redis machines and slot managers. Slots move
//! all the time while clients use them, nodes crash, and the network fails. Crashes are aimed at
//! the parties of a move. The cluster map is a single list of versions that each node learns late;
//! the other profiles test how it is decided.
//!
//! | module | purpose |
//! |---|---|
//! | `replicas` | drives the replicas and carries their messages and proposals |
//! | `moves` | starts and cancels moves, and drives the slot managers |
//! | `clients` | reads and writes registers through stale routing |
//! | `checks` | a slot is open in at most one group, and no row is lost or left behind |

mod checks;
mod clients;
mod moves;
mod replicas;

use std::collections::BTreeMap;
use std::sync::Arc;

use strandline_engine::{GroupId, Index};
use strandline_replication::ReplicaId;
use strandline_replication::cluster::{ClusterMap, MapChange, SlotSet};
use strandline_wal::disk::simulated::{Fault, Random};

use self::clients::Client;
use self::replicas::{Origin, Replica};
use crate::hash::Hash;
use crate::simulation::RunResult;
use crate::simulation::checkers::linearizability;
use crate::simulation::workload::history::History;
use crate::world::network::{LinkFaults, Network, Partition};
use crate::world::stats::Stats;
use crate::world::swarm::{FaultClass, Swarm};
use crate::world::time::{Clock, EventQueue, MILLISECOND, SECOND, Time};
use crate::world::violation::{CheckResult, Checker, Violation};

const NODES: [ReplicaId; 4] = [ReplicaId(1), ReplicaId(2), ReplicaId(3), ReplicaId(4)];
const GROUPS: [GroupId; 3] = [GroupId(1), GroupId(2), GroupId(3)];
const TICK: u64 = 20 * MILLISECOND;
/// The faults begin when the first leaders have been elected, and last until the second time.
const FAULTS: (Time, Time) = (Time(300 * MILLISECOND), Time(1800 * MILLISECOND));
/// All moves must have ended, and all leftovers must be deleted, this long after the faults.
const SETTLING_MAX: u64 = 30 * SECOND;

/// A group and the node of one of its replicas.
type Place = (GroupId, ReplicaId);

/// Events for a replica carry the `life` of its process, and are dropped after a crash.
#[derive(Debug)]
enum Event {
    Tick {
        place: Place,
        life: u64,
    },
    WriteCompletes {
        place: Place,
        life: u64,
        write: u64,
    },
    Message {
        from: ReplicaId,
        to: Place,
        bytes: Vec<u8>,
    },
    Proposal {
        to: Place,
        entry: Vec<u8>,
        origin: Origin,
    },
    /// The reply to a proposal, or `None` after a timeout or an unknown outcome.
    Reply {
        origin: Origin,
        reply: Option<Vec<u8>>,
    },
    /// Asks a slot manager for its next action, if it is still waiting under this token.
    Manage {
        place: Place,
        token: u64,
    },
    ClientActs(usize),
    ChangeMap(MapChange),
    LearnMap(ReplicaId, Arc<ClusterMap>),
    Operator,
    Fault,
    Crash(ReplicaId),
    Restart(ReplicaId),
    Heal(u64),
}

struct World {
    swarm: Swarm,
    queue: EventQueue<Event>,
    network: Network,
    random: Random,
    clocks: BTreeMap<ReplicaId, Clock>,
    replicas: BTreeMap<Place, Replica>,
    /// All versions of the map, and the one that each node knows.
    maps: Vec<Arc<ClusterMap>>,
    known_maps: BTreeMap<ReplicaId, Arc<ClusterMap>>,
    /// The slots that were promised to a group and have not arrived there.
    promises: Vec<(u16, GroupId)>,
    /// The open slots of each group, at the highest index that any replica has applied.
    open: BTreeMap<GroupId, (Index, SlotSet)>,
    clients: Vec<Client>,
    history: History,
    /// The number of fields in the large hash, once it has been written.
    bulk_len: Option<usize>,
    /// The source of request tokens and register values.
    serial: u64,
    stats: Stats,
    hash: Hash,
    is_traced: bool,
}

/// Runs one seed.
pub fn run(swarm: &Swarm, is_traced: bool) -> RunResult {
    let mut world = World::new(swarm.clone(), is_traced);
    let violation = world.run().err();
    world.stats.simulated_us = world.queue.now().0;
    world.stats.messages = world.network.counters.sent;
    RunResult { violation, stats: world.stats, hash: world.hash.get() }
}

impl World {
    fn new(swarm: Swarm, is_traced: bool) -> World {
        let mut random = swarm.stream("sharded");
        let mut replicas = BTreeMap::new();
        for (at, group) in GROUPS.into_iter().enumerate() {
            // A group with one replica is cheap, and is unavailable whenever its node is down.
            let count = if random.chance(600) { 3 } else { 1 };
            let nodes: Vec<_> = NODES.into_iter().cycle().skip(at).take(count).collect();
            for node in &nodes {
                replicas.insert((group, *node), Replica::new(nodes.clone(), random.next_u64()));
            }
        }
        let map = Arc::new(moves::first_map());
        World {
            queue: EventQueue::default(),
            network: Network::new(LinkFaults::NONE, swarm.stream("network")),
            random,
            clocks: NODES.map(|node| (node, Clock::new(1000))).into(),
            replicas,
            known_maps: NODES.map(|node| (node, map.clone())).into(),
            maps: vec![map],
            promises: Vec::new(),
            open: BTreeMap::new(),
            clients: (0..swarm.shape.clients).map(|_| Client::default()).collect(),
            history: History::default(),
            bulk_len: None,
            serial: 0,
            stats: Stats { seeds: 1, ..Stats::default() },
            hash: Hash::default(),
            is_traced,
            swarm,
        }
    }

    fn run(&mut self) -> CheckResult {
        NODES.into_iter().try_for_each(|node| self.start_node(node))?;
        self.run_until(FAULTS.0)?;
        self.write_bulk();
        (0..self.clients.len()).for_each(|client| self.queue.after(0, Event::ClientActs(client)));
        self.network.link_faults = self.link_faults();
        self.queue.after(0, Event::Operator);
        self.queue.after(100 * MILLISECOND, Event::Fault);
        self.run_until(FAULTS.1)?;

        self.network.link_faults = LinkFaults::NONE;
        self.network.heal_all();
        NODES.into_iter().try_for_each(|node| self.start_node(node))?;
        while let Some(reason) = self.unsettled() {
            if self.queue.now() > FAULTS.1.after(SETTLING_MAX) {
                return Err(Violation::new(Checker::Liveness, reason));
            }
            self.run_until(self.queue.now().after(2 * TICK))?;
        }
        self.check_final_state()?;
        let checked = linearizability::check(&self.history)?;
        self.stats.operations_checked += checked.operations;
        self.stats.registers_checked += checked.registers;
        self.stats.inconclusive += checked.inconclusive;
        Ok(())
    }

    fn run_until(&mut self, end: Time) -> CheckResult {
        while self.queue.now() < end {
            let event = self.queue.take_next().expect("a node is running or about to restart");
            self.stats.events += 1;
            self.hash = self.hash.word(self.queue.now().0);
            self.handle(event)?;
        }
        Ok(())
    }

    fn handle(&mut self, event: Event) -> CheckResult {
        match event {
            Event::Tick { place, life } => return self.tick(place, life),
            Event::WriteCompletes { place, life, write } => {
                return self.complete_write(place, life, write);
            }
            Event::Message { from, to, bytes } => return self.receive(from, to, bytes),
            Event::Proposal { to, entry, origin } => return self.propose(to, vec![entry], origin),
            Event::Manage { place, token } => return self.manage(place, token),
            Event::ClientActs(client) => return self.act(client),
            Event::Restart(node) => return self.start_node(node),
            Event::Reply { origin: Origin::Manager { place, token }, reply } => {
                return self.answer_manager(place, token, reply.as_deref());
            }
            Event::Reply { origin: Origin::Client { client, token }, reply } => {
                self.answer_client(client, token, reply.as_deref());
            }
            Event::Reply { origin: Origin::Housekeeping, .. } => {}
            Event::ChangeMap(change) => self.change_map(&change),
            Event::LearnMap(node, map) => self.learn_map(node, map),
            Event::Heal(cut) => self.network.heal(cut),
            Event::Operator | Event::Fault | Event::Crash(_) if !self.has_faults() => {}
            Event::Operator => self.operate(),
            Event::Fault => {
                let (node, pause) = (self.pick(&NODES), self.random.below(SECOND));
                self.strike(node);
                self.queue.after(pause, Event::Fault);
            }
            Event::Crash(node) => {
                let is_cut = self.swarm.strength(FaultClass::PowerCuts).is_some();
                let fault =
                    if is_cut { self.pick(&[Fault::PowerCut, Fault::Kill]) } else { Fault::Kill };
                return self.crash_node(node, fault);
            }
        }
        Ok(())
    }

    /// Crashes or isolates a node within the next few milliseconds.
    fn strike(&mut self, node: ReplicaId) {
        let is_on = |class| self.swarm.strength(class).is_some();
        let (kills, cuts) = (is_on(FaultClass::Kills), is_on(FaultClass::Partitions));
        if cuts && (!kills || self.random.chance(400)) {
            let shapes = [Partition::Split, Partition::Pair, Partition::OneWay, Partition::Bridge];
            let shape = self.pick(&shapes);
            let cut = self.network.cut(shape, &NODES, Some(node));
            self.trace(|| format!("a partition begins: {shape:?}"));
            self.stats.partitions += 1;
            self.queue.after(self.random.below(400 * MILLISECOND), Event::Heal(cut));
        } else if kills {
            self.queue.after(self.random.below(3 * MILLISECOND), Event::Crash(node));
        }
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

    fn has_faults(&self) -> bool {
        self.queue.now() < FAULTS.1
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random.index(choices.len())]
    }

    fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    fn newest_map(&self) -> &Arc<ClusterMap> {
        self.maps.last().expect("there is a first version")
    }

    fn wall_ms(&self, node: ReplicaId) -> u64 {
        self.clocks[&node].wall_ms(self.queue.now())
    }

    fn trace(&self, text: impl FnOnce() -> String) {
        if self.is_traced {
            println!("{} {}", self.queue.now(), text());
        }
    }
}
