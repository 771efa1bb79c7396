//! The simulation of the library's replicated store, for the profile `library`.
//!
//! Three nodes run real replicas with the library's state machine. As in an embedding program, each
//! process is also the only client of its replica, and numbers its requests with the library's
//! session. The processes transfer money in transactions while crashes and partitions are aimed at
//! the leader. The threads of the library, and its validation within one process, do not run here.
//!
//! | module | purpose |
//! |---|---|
//! | `clients` | makes transfers, and proposes, repeats and abandons them |
//! | `audit` | checks every entry on every replica, and the outcomes that clients were told |

mod audit;
mod clients;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use strandline_disk::simulated::{Fault, Random};
use strandline_engine::GroupId;
use strandline_replication::ReplicaId;
use strandline_replication::group::{Completion, Input, Machine, Tag};

use self::audit::{Audit, AuditedMachine};
use self::clients::Client;
use crate::driver::Scenario;
use crate::driver::replicas::{Place, Process, Replica, ReplicaEvent, Replicated, TICK};
use crate::simulation::workload::machine::lock;
use crate::world::network::Partition;
use crate::world::swarm::{FaultClass, Swarm};
use crate::world::time::{MILLISECOND, SECOND, Time};
use crate::world::violation::{CheckResult, Checker, Violation};

const GROUP: GroupId = GroupId(1);
const NODES: [ReplicaId; 3] = [ReplicaId(1), ReplicaId(2), ReplicaId(3)];
/// The faults begin when the first leader has been elected, and last until the second time.
const FAULTS: (Time, Time) = (Time(400 * MILLISECOND), Time(3 * SECOND));
/// Every process must have committed a transaction this long after the faults.
const SETTLING_MAX: u64 = 30 * SECOND;

type World = crate::driver::World<Library>;

#[derive(Debug)]
pub(crate) enum Event {
    Replica(ReplicaEvent),
    /// An event of the client in the process with this `life`. It is dropped after a crash.
    Client {
        node: ReplicaId,
        life: u64,
        event: ClientEvent,
    },
    Fault,
}

#[derive(Debug)]
pub(crate) enum ClientEvent {
    /// The client makes requests, or repeats them.
    Act,
    /// An attempt reaches the replica.
    Propose { token: u64, entries: Vec<Vec<u8>> },
    /// The client stops waiting for an attempt.
    TimeOut { token: u64 },
}

impl From<ReplicaEvent> for Event {
    fn from(event: ReplicaEvent) -> Self {
        Event::Replica(event)
    }
}

pub(crate) struct Library {
    replicas: BTreeMap<Place, Replica<Client>>,
    audit: Arc<Mutex<Audit>>,
}

impl Scenario for Library {
    type Event = Event;

    const NAME: &str = "library";

    fn new(_: &Swarm, random: &mut Random) -> Self {
        let replicas = NODES.map(|id| ((GROUP, id), Replica::new(NODES.into(), random.next_u64())));
        Library { replicas: replicas.into(), audit: Arc::default() }
    }

    fn run(world: &mut World) -> CheckResult {
        world.start_all()?;
        world.run_until(FAULTS.0)?;
        world.network.link_faults = world.link_faults();
        world.queue.after(0, Event::Fault);
        world.run_until(FAULTS.1)?;

        world.repair_network();
        world.start_all()?;
        while let Some(node) = NODES.into_iter().find(|node| !world.has_settled(*node)) {
            if world.queue.now() > FAULTS.1.after(SETTLING_MAX) {
                let reason = format!("node {node} has not committed a transaction or caught up");
                return Err(Violation::new(Checker::Liveness, reason));
            }
            world.run_until(world.queue.now().after(TICK))?;
        }

        let audit = lock(&world.state.audit);
        let mut processes = NODES.into_iter().filter_map(|node| world.running(node));
        processes.try_for_each(|process| audit.check_outcomes(&process.db().view()))
    }

    fn handle(world: &mut World, event: Event) -> CheckResult {
        match event {
            Event::Replica(event) => world.drive(event)?,
            Event::Client { node, life, event } if world.is_alive((GROUP, node), life) => {
                match event {
                    ClientEvent::Act => world.act(node)?,
                    ClientEvent::Propose { token, entries } => {
                        let tag = Tag { sequence: token, ..Tag::default() };
                        world.submit((GROUP, node), tag, entries)?;
                    }
                    ClientEvent::TimeOut { token } => world.time_out(node, token)?,
                }
            }
            Event::Fault if world.has_faults() => world.strike()?,
            Event::Client { .. } | Event::Fault => {}
        }
        lock(&world.state.audit).verdict()
    }
}

impl Replicated for Library {
    type Program = Client;

    const NODES: &[ReplicaId] = &NODES;
    const FAULTS_END: Time = FAULTS.1;

    fn replicas(&mut self) -> &mut BTreeMap<Place, Replica<Client>> {
        &mut self.replicas
    }

    fn program(world: &mut World, (_, node): Place) -> (Box<dyn Machine>, Client) {
        let delay = world.random.below(TICK);
        world.schedule(node, delay, ClientEvent::Act);
        (Box::new(AuditedMachine::new(world.state.audit.clone())), Client::new(world.next_serial()))
    }

    fn tick(world: &mut World, place: Place) -> CheckResult {
        world.step(place, Input::Tick)
    }

    fn stepped(
        world: &mut World,
        (_, node): Place,
        completions: Vec<Completion>,
        _: Vec<(u64, bool)>,
    ) -> CheckResult {
        completions.into_iter().try_for_each(|completion| world.complete(node, completion))
    }
}

impl World {
    fn running(&self, node: ReplicaId) -> Option<&Process<Client>> {
        self.state.replicas[&(GROUP, node)].process.as_ref()
    }

    fn client(&mut self, node: ReplicaId) -> &mut Client {
        &mut self.process((GROUP, node)).expect("the node runs").program
    }

    fn has_settled(&self, node: ReplicaId) -> bool {
        let acknowledged = lock(&self.state.audit).last_acknowledged();
        self.running(node).is_some_and(|process| {
            process.program.has_finished() && process.db().applied() >= acknowledged
        })
    }

    /// Crashes or isolates a node, usually the leader.
    fn strike(&mut self) -> CheckResult {
        self.queue.after(100 * MILLISECOND + self.random.below(800 * MILLISECOND), Event::Fault);
        let leads = |node: &ReplicaId| self.running(*node).is_some_and(|one| one.group.is_leader());
        let leader = NODES.into_iter().find(leads);
        let any = self.pick(&NODES);
        let node = leader.filter(|_| self.random.chance(800)).unwrap_or(any);

        let is_on = |class| self.swarm.strength(class).is_some();
        let [cuts, kills, power_cuts] =
            [FaultClass::Partitions, FaultClass::Kills, FaultClass::PowerCuts].map(is_on);
        if cuts && self.random.chance(400) {
            let shape = self.pick(&[Partition::Split, Partition::Pair, Partition::OneWay]);
            let cut = self.network.cut(shape, &NODES, Some(node));
            self.trace(|| format!("a partition begins at node {node}: {shape:?}"));
            self.queue.after(self.random.below(500 * MILLISECOND), ReplicaEvent::Heal(cut).into());
        } else if kills && self.running(node).is_some() {
            let is_power_cut = power_cuts && self.random.chance(500);
            self.crash_node(node, if is_power_cut { Fault::PowerCut } else { Fault::Kill })?;
        }
        Ok(())
    }

    /// Schedules an event for the current client of `node`.
    fn schedule(&mut self, node: ReplicaId, delay: u64, event: ClientEvent) {
        let life = self.replica((GROUP, node)).life;
        self.queue.after(delay, Event::Client { node, life, event });
    }
}
