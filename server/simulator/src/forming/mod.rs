//! The simulation of founding and joining a cluster, for the profile `forming`.
//!
//! There are four machines. Their setting `join` lists the first three, so the fourth is not in its
//! own list. They follow the real rules of [`joining`](strandline_replication::cluster::joining),
//! and run the real *controllers*, which agree on the cluster map by Paxos. They have no Raft
//! replicas: a *write* is a change of the cluster map, which needs a majority as a log entry does.
//!
//! A node is *waiting* until it has founded or joined a cluster, and is then a *member*. A member
//! that finds evidence that its directory is wrong is *fenced*, and stops taking part. In some runs
//! the fourth machine starts as a *stranger*: a member of an unrelated cluster, one of whose former
//! nodes had an address that is now in the list.
//!
//! A simulated operator makes mistakes for a while, and afterwards does only what the nodes ask
//! for. The module `cluster::joining` of the replication crate describes the protocol.
//!
//! | module | purpose |
//! |---|---|
//! | `machine` | directories and processes |
//! | `calls` | what waiting nodes and members do in calls, as the `node` crate does it |
//! | `links` | drives the controllers, and carries their messages |
//! | `operator` | faults, mistakes and repairs |
//! | `outsiders` | the mistakes of unrelated clusters, which must fence nobody |
//! | `audit` | what has really happened, and the checks against it |

mod audit;
mod calls;
mod links;
mod machine;
mod operator;
mod outsiders;

use std::collections::BTreeMap;

use easy_ext::ext;
use strandline_replication::ReplicaId;
use strandline_simulation::driver::Scenario;
use strandline_simulation::world::network::LinkFaults;
use strandline_simulation::world::swarm::FaultClass;
use strandline_simulation::world::time::{MILLISECOND, SECOND, Time};
use strandline_simulation::world::violation::{CheckResult, Checker, Violation};

use self::audit::Audit;
use self::calls::NodeCalls;
use self::links::{Link, NodeLinks, Payload};
use self::machine::{Directory, Machine, MachineLifecycle, Process};
use self::operator::OperatorActions;

/// A machine, which keeps its address whichever node runs on it.
type Host = ReplicaId;

const HOSTS: [Host; 4] = [ReplicaId(1), ReplicaId(2), ReplicaId(3), ReplicaId(4)];
const LISTED: [Host; 3] = [HOSTS[0], HOSTS[1], HOSTS[2]];
const UNLISTED: Host = HOSTS[3];

const TICK: u64 = 50 * MILLISECOND;
const FAULTS_END: Time = Time(12 * SECOND);

/// The operator looks at the nodes at this interval once the faults have ended.
const REPAIR_INTERVAL: u64 = 8 * SECOND;
const REPAIRS_MAX: u32 = 5;

type World = strandline_simulation::driver::World<Forming>;

#[derive(Debug)]
pub(crate) enum Event {
    /// An event of the process with this `run_id`. It is dropped if that has ended.
    Process {
        host: Host,
        run_id: u64,
        event: ProcessEvent,
    },
    /// A call reaches whichever process runs on `to`.
    Call {
        call: calls::Sent,
        to: Host,
        bytes: Vec<u8>,
    },
    Start(Host),
    Fault,
}

#[derive(Debug)]
pub(crate) enum ProcessEvent {
    Tick,
    /// The process makes its next calls.
    Round,
    Answer {
        call: calls::Sent,
        from: Host,
        bytes: Vec<u8>,
    },
    Message {
        from: Host,
        run_id: u64,
        payload: Payload,
    },
}

#[derive(Default)]
pub(crate) struct Forming {
    machines: BTreeMap<Host, Machine>,
    /// The open links, by their sender and receiver.
    links: BTreeMap<(Host, Host), Link>,
    audit: Audit,
}

impl Scenario for Forming {
    type Event = Event;
    type Address = Host;
    type Program = ();

    const NAME: &str = "forming";

    fn run(world: &mut World) -> CheckResult {
        world.state.machines =
            HOSTS.map(|host| (host, Machine::new(Directory::empty(host.0)))).into();
        // The first directories have the numbers of their hosts as ids.
        world.serial = UNLISTED.0;
        world.network.link_faults = LinkFaults {
            loss: world.swarm.chance(FaultClass::Loss, 200),
            delay_max: 500 + world.swarm.scaled(FaultClass::Delay, 0, 30 * MILLISECOND),
            spikes: world.swarm.chance(FaultClass::Delay, 50),
            spike_max: 600 * MILLISECOND,
            reorders: true,
            ..LinkFaults::NONE
        };
        world.install()?;
        world.run_until(FAULTS_END)?;

        world.end_faults();
        for _ in 0..REPAIRS_MAX {
            for host in HOSTS {
                world.start(host)?;
            }
            world.state.audit.begin_calm(world.queue.now());
            world.run_until(world.queue.now().after(REPAIR_INTERVAL))?;

            if world.is_one_cluster() {
                return Ok(());
            }
            world.repair()?;
        }

        let nodes = HOSTS.map(|host| world.state.machines[&host].describe()).join("; ");
        Err(Violation::new(Checker::Liveness, format!("the nodes are not one cluster: {nodes}")))
    }

    fn handle(world: &mut World, event: Event) -> CheckResult {
        match event {
            Event::Process { host, run_id, event } if world.is_running(host, run_id) => match event
            {
                ProcessEvent::Tick => world.tick(host),
                ProcessEvent::Round => world.round(host),
                ProcessEvent::Answer { call, from, bytes } => world.on_answer(call, from, &bytes),
                ProcessEvent::Message { from, run_id, payload } => {
                    world.on_message((from, run_id), host, payload)
                }
            },
            Event::Process { .. } => Ok(()),
            Event::Call { call, to, bytes } => world.on_call(call, to, &bytes),
            Event::Start(host) => world.start(host),
            Event::Fault if world.queue.now() < FAULTS_END => world.strike(),
            Event::Fault => Ok(()),
        }
    }
}

#[ext(FormingRun)]
impl World {
    /// Whether all machines run different members of one cluster, and all of them take writes.
    fn is_one_cluster(&self) -> bool {
        let serving = HOSTS.iter().filter_map(|host| self.place(*host));
        let mut places: Vec<_> = serving.filter(|place| place.has_leader).collect();
        places.sort_by_key(|place| place.node);
        places.dedup_by_key(|place| place.node);

        places.len() == HOSTS.len() && places.iter().all(|one| one.cluster == places[0].cluster)
    }

    fn is_running(&self, host: Host, run_id: u64) -> bool {
        self.state.machines[&host].process.as_ref().is_some_and(|process| process.run_id == run_id)
    }

    fn machine(&mut self, host: Host) -> &mut Machine {
        self.state.machines.get_mut(&host).expect("every host has a machine")
    }

    fn process_on(&mut self, host: Host) -> &mut Process {
        self.machine(host).process.as_mut().expect("the process runs")
    }

    /// Schedules an event for the current process of `host`.
    fn schedule(&mut self, host: Host, delay: u64, event: ProcessEvent) {
        let run_id = self.process_on(host).run_id;
        self.queue.after(delay, Event::Process { host, run_id, event });
    }
}

fn address(host: Host) -> String {
    format!("host:{}", host.0)
}

fn host_at(peer_address: &str) -> Host {
    let mut hosts = HOSTS.into_iter();
    hosts.find(|host| address(*host) == peer_address).expect("nodes announce their own addresses")
}
