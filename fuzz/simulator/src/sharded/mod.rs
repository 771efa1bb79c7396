//! The simulation of a sharded database, for the profile `sharded`.
//!
//! Three groups on four nodes run the real replicas, Redis machines and slot managers. Slots move
//! all the time while clients use them, nodes crash, and the network fails. Crashes are aimed at
//! the parties of a move. The cluster map is a single list of versions that each node learns late;
//! the other profiles test how it is decided.
//!
//! | module | purpose |
//! |---|---|
//! | `replicas` | the Redis machines, their proposals and their replies |
//! | `moves` | starts and cancels moves, and drives the slot managers |
//! | `clients` | reads and writes registers through stale routing |
//! | `messages` | writes through scripts, and checks the messages that they publish |
//! | `checks` | a slot is open in at most one group, and no row is lost or left behind |

mod checks;
mod clients;
mod messages;
mod moves;
mod replicas;

use std::collections::BTreeMap;
use std::sync::Arc;

use strandline_disk::simulated::{Fault, Random};
use strandline_engine::{GroupId, Index};
use strandline_replication::ReplicaId;
use strandline_replication::cluster::{ClusterMap, MapChange, SlotSet};

use self::clients::Client;
use self::messages::Scripts;
use self::replicas::{Origin, Program};
use crate::driver::Scenario;
use crate::driver::replicas::{Place, Replica, ReplicaEvent, TICK};
use crate::simulation::checkers::linearizability;
use crate::simulation::workload::history::History;
use crate::world::network::Partition;
use crate::world::swarm::{FaultClass, Swarm};
use crate::world::time::{MILLISECOND, SECOND, Time};
use crate::world::violation::{CheckResult, Checker, Violation};

const NODES: [ReplicaId; 4] = [ReplicaId(1), ReplicaId(2), ReplicaId(3), ReplicaId(4)];
const GROUPS: [GroupId; 3] = [GroupId(1), GroupId(2), GroupId(3)];
/// The faults begin when the first leaders have been elected, and last until the second time.
const FAULTS: (Time, Time) = (Time(300 * MILLISECOND), Time(1800 * MILLISECOND));
/// All moves must have ended, and all leftovers must be deleted, this long after the faults.
const SETTLING_MAX: u64 = 30 * SECOND;

type World = crate::driver::World<Sharded>;

#[derive(Debug)]
pub(crate) enum Event {
    Replica(ReplicaEvent),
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
}

impl From<ReplicaEvent> for Event {
    fn from(event: ReplicaEvent) -> Self {
        Event::Replica(event)
    }
}

pub(crate) struct Sharded {
    replicas: BTreeMap<Place, Replica<Program>>,
    /// All versions of the map, and the one that each node knows.
    maps: Vec<Arc<ClusterMap>>,
    known_maps: BTreeMap<ReplicaId, Arc<ClusterMap>>,
    /// The slots that were promised to a group and have not arrived there.
    promises: Vec<(u16, GroupId)>,
    /// The open slots of each group, at the highest index that any replica has applied.
    open: BTreeMap<GroupId, (Index, SlotSet)>,
    clients: Vec<Client>,
    history: History,
    scripts: Scripts,
    /// The number of fields in the large hash, once it has been written.
    bulk_len: Option<usize>,
}

impl Scenario for Sharded {
    type Event = Event;

    const NAME: &str = "sharded";

    fn new(swarm: &Swarm, random: &mut Random) -> Self {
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
        Sharded {
            replicas,
            known_maps: NODES.map(|node| (node, map.clone())).into(),
            maps: vec![map],
            promises: Vec::new(),
            open: BTreeMap::new(),
            clients: (0..swarm.shape.clients).map(|_| Client::default()).collect(),
            history: History::default(),
            scripts: Scripts::default(),
            bulk_len: None,
        }
    }

    fn run(world: &mut World) -> CheckResult {
        world.run()
    }

    fn handle(world: &mut World, event: Event) -> CheckResult {
        world.handle(event)
    }
}

impl World {
    fn run(&mut self) -> CheckResult {
        self.start_all()?;
        self.run_until(FAULTS.0)?;
        self.write_bulk();
        (0..self.state.clients.len())
            .for_each(|client| self.queue.after(0, Event::ClientActs(client)));
        self.network.link_faults = self.link_faults();
        self.queue.after(0, Event::Operator);
        self.queue.after(100 * MILLISECOND, Event::Fault);
        self.run_until(FAULTS.1)?;

        self.repair_network();
        self.start_all()?;
        while let Some(reason) = self.unsettled() {
            if self.queue.now() > FAULTS.1.after(SETTLING_MAX) {
                return Err(Violation::new(Checker::Liveness, reason));
            }
            self.run_until(self.queue.now().after(2 * TICK))?;
        }
        self.check_final_state()?;
        self.state.scripts.check()?;
        let checked = linearizability::check(&self.state.history)?;
        self.stats.operations_checked += checked.operations;
        self.stats.registers_checked += checked.registers;
        self.stats.inconclusive += checked.inconclusive;
        Ok(())
    }

    fn handle(&mut self, event: Event) -> CheckResult {
        match event {
            Event::Replica(event) => return self.drive(event),
            Event::Proposal { to, entry, origin } => return self.propose(to, vec![entry], origin),
            Event::Manage { place, token } => return self.manage(place, token),
            Event::ClientActs(client) => return self.act(client),
            Event::Reply { origin: Origin::Manager { place, token }, reply } => {
                return self.answer_manager(place, token, reply.as_deref());
            }
            Event::Reply { origin: Origin::Client { client, token }, reply } => {
                self.answer_client(client, token, reply.as_deref());
            }
            Event::Reply { origin: Origin::Housekeeping, .. } => {}
            Event::ChangeMap(change) => self.change_map(&change),
            Event::LearnMap(node, map) => self.learn_map(node, map),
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
            self.queue.after(self.random.below(400 * MILLISECOND), ReplicaEvent::Heal(cut).into());
        } else if kills {
            self.queue.after(self.random.below(3 * MILLISECOND), Event::Crash(node));
        }
    }

    fn newest_map(&self) -> &Arc<ClusterMap> {
        self.state.maps.last().expect("there is a first version")
    }
}
