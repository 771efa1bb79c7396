//! The simulation of one group with a controller on each node, for most profiles.
//!
//! A run has three phases. In the fault phase, clients work while faults are injected. Then all
//! faults are cleared and the cluster must *settle* within a bounded time: every client completes a
//! write and every replica catches up. Finally all nodes lose power at once and must settle again,
//! which exposes writes that were acknowledged but not durable. The checks that need the complete
//! history run last.
//!
//! | module | purpose |
//! |---|---|
//! | `replicas` | compares what the replicas do and store with the oracle |
//! | `control` | drives the controllers |
//! | `settling` | the phases after the faults |
//! | [`workload`] | clients, their Redis commands, and active expiry |
//! | [`faults`] | the injection of faults, and scripted scenarios |
//! | [`checkers`] | the safety and liveness properties |

pub mod checkers;
mod control;
pub mod faults;
mod replicas;
mod settling;
pub mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use strandline_disk::Disk;
use strandline_engine::Index;
use strandline_replication::DiskTask;
use strandline_replication::cluster::ControlInput;
use strandline_replication::cluster::RoundTrips;
use strandline_replication::group::{Completion, Effects};
use strandline_replication::{Options, ReplicaId};
use strandline_simulation::driver::{Launch, Scenario, World};
use strandline_simulation::world::network::LinkFaults;
use strandline_simulation::world::swarm::{FaultClass, Swarm};
use strandline_simulation::world::time::{MILLISECOND, SECOND, Time};
use strandline_simulation::world::violation::CheckResult;

use self::checkers::agreement::Oracle;
use self::checkers::map::Maps;
use self::checkers::staleness::StaleRead;
use self::control::Controllers;
use self::faults::figure8::{Figure8, Figure8Script};
use self::faults::joint_partition::JointPartition;
use self::faults::nemesis::Nemesis;
use self::faults::outdated_files::{OlderCopies, OutdatedFileFaults};
use self::faults::stale_admission::{StaleAdmission, StaleAdmissionScript};
use self::faults::stale_leader::{StaleLeader, StaleLeaderScript};
use self::replicas::{Local, ReplicaChecks};
use self::settling::Settling;
use self::workload::client::{Client, Reply, Request};
use self::workload::expiry::ExpiryWorkload;
use self::workload::history::History;
use self::workload::machine::Catalog;
use self::workload::requests::ClientRequests;
use crate::redis::{RedisProposals, Server, Serving, Workloads};

type Simulation = World<OneGroup>;

/// An event scheduled in virtual time.
pub(crate) enum Event {
    /// A message, a datagram or the result of a save arrives at a controller.
    ControlArrives(ReplicaId, ControlInput),
    /// The disk thread of a controller saves its file.
    ControllerSaves(ReplicaId, DiskTask),
    /// A client starts a call or retries one.
    ClientActs { client: usize },
    /// A client's request arrives at a node.
    RequestArrives { node: ReplicaId, client: usize, token: u64, request: Request },
    /// A reply arrives at a client, or its request times out.
    ReplyArrives { client: usize, token: u64, reply: Reply },
    /// A fault of this class is injected.
    FaultStarts(FaultClass),
    /// A temporary fault on this node ends.
    FaultEnds(FaultClass, ReplicaId),
    /// The fault phase ends.
    FaultPhaseEnds,
    /// The figure 8 scenario is abandoned if it is still in this stage.
    Figure8TimesOut(Figure8),
    /// The figure 8 scenario advances.
    Figure8Advances,
    /// The stale admission scenario enters this stage.
    StaleAdmissionAdvances(StaleAdmission),
    /// The stale leader scenario advances if it is still in this stage.
    StaleLeaderAdvances(StaleLeader),
    /// The periodic check of the run's progress.
    CheckProgress,
}

/// The state of a run in progress.
#[derive(Default)]
pub(crate) struct OneGroup {
    /// The nodes on which the operator wants replicas.
    wanted: BTreeSet<ReplicaId>,
    clients: Vec<Client>,
    history: History,
    oracle: Oracle,
    /// The times at which the highest executed index increased, with the new index.
    executed: Vec<(Time, Index)>,
    /// The bounded-staleness reads, in the order in which they were answered.
    stale: Vec<StaleRead>,
    maps: Maps,
    /// The number of times that the cluster has settled.
    settlings: u8,
    /// The time by which it must settle next, once the faults have ended.
    deadline: Time,
    /// The stage of the figure 8 scenario.
    figure8: Figure8,
    /// The partition to start when the pending membership change takes effect.
    joint_partition: Option<JointPartition>,
    /// The stage of the stale leader scenario.
    stale_leader: StaleLeader,
    older_copies: OlderCopies,
    /// Until these times, messages to the controllers of these nodes are lost.
    misses_maps_until: BTreeMap<ReplicaId, Time>,
    /// The time of each node's next search for expired keys.
    expiry_due: BTreeMap<ReplicaId, Time>,
    /// The client of each attempt that can still be answered, by token.
    attempts: BTreeMap<u64, usize>,
    /// The operation behind each proposed command.
    catalog: Catalog,
    workloads: Workloads<ReplicaId>,
    /// The last register value issued. Each value is written once.
    values: u64,
    /// The last client ID issued.
    names: u64,
}

impl Scenario for OneGroup {
    type Event = Event;
    type Address = ReplicaId;
    type Program = Server<Self>;

    const NAME: &str = "run";
    const TRIES_WINDOWS_RULES: bool = true;

    fn run(world: &mut Simulation) -> CheckResult {
        world.network.link_faults = link_faults(&world.swarm);
        world.network.loses_datagrams = world.swarm.has(FaultClass::DatagramLoss);
        for id in (1..=world.swarm.shape.replicas).map(ReplicaId) {
            let delay = world.random.below(50 * MILLISECOND);
            world.add_node(id, delay);
            world.state.wanted.insert(id);
        }
        for client in 0..world.swarm.shape.clients {
            world.state.names += 1;
            world.state.clients.push(Client::new(world.state.names, &world.swarm));
            world.queue.after(world.random.below(500 * MILLISECOND), Event::ClientActs { client });
        }

        world.schedule_faults();
        world.queue.after(world.swarm.shape.fault_phase, Event::FaultPhaseEnds);
        world.queue.after(200 * MILLISECOND, Event::CheckProgress);
        world.run_while(|world| world.state.settlings < 2)?;
        world.check_history()
    }

    fn handle(world: &mut Simulation, event: Event) -> CheckResult {
        match event {
            Event::ControlArrives(node, input) => world.control(node, input)?,
            Event::ControllerSaves(node, task) => world.save_map(node, task)?,
            Event::ClientActs { client } => world.on_client_ready(client),
            Event::RequestArrives { node, client, token, request } => {
                world.on_request(node, client, token, request)?;
            }
            Event::ReplyArrives { client, token, reply } => world.on_reply(client, token, reply),
            Event::FaultStarts(class) => world.inject_fault(class)?,
            Event::FaultEnds(class, node) => world.end_fault(class, node),
            Event::FaultPhaseEnds => world.end_fault_phase(),
            Event::Figure8TimesOut(figure8) => world.on_figure8_timeout(figure8),
            Event::Figure8Advances => world.advance_figure8()?,
            Event::StaleAdmissionAdvances(stage) => world.advance_stale_admission(stage),
            Event::StaleLeaderAdvances(stage) => world.advance_stale_leader(stage),
            Event::CheckProgress => world.check_progress()?,
        }
        Ok(())
    }

    fn launch(
        world: &mut Simulation,
        id: ReplicaId,
        disk: &Arc<dyn Disk>,
        options: &mut Options,
    ) -> Launch<Server<Self>> {
        options.is_only_replica = world.is_cluster_of_one();
        world.launch(id, disk)
    }

    fn started(world: &mut Simulation, id: ReplicaId) -> CheckResult {
        world.check_memory(id)?;
        world.read_apply_events(id)?;
        world.compare(id)?;
        world.start_control(id)
    }

    fn round_trips(world: &Simulation, id: ReplicaId) -> RoundTrips {
        world.process(id).map(|it| it.program.local.controller.round_trips()).unwrap_or_default()
    }

    fn ticked(world: &mut Simulation, id: ReplicaId) -> CheckResult {
        world.control(id, ControlInput::Tick)?;
        world.run_active_expiry(id)
    }

    fn applied(world: &mut Simulation, id: ReplicaId) -> CheckResult {
        world.read_apply_events(id)
    }

    fn completed(world: &mut Simulation, id: ReplicaId, all: Vec<Completion>) -> CheckResult {
        world.serve_completions(id, all)
    }

    fn stepped(world: &mut Simulation, id: ReplicaId, effects: &Effects) -> CheckResult {
        world.observe_step(id, effects)
    }

    fn sent(world: &mut Simulation, id: ReplicaId, effects: Effects) -> CheckResult {
        world.inform_controller(id, effects)
    }
}

impl Serving for OneGroup {
    /// The client's request, and the hash of its command.
    type Purpose = (Request, u64);
    type Local = Local;

    const IS_SHARDED: bool = false;

    fn workloads(&mut self) -> &mut Workloads<ReplicaId> {
        &mut self.workloads
    }

    fn answered(
        world: &mut Simulation,
        id: ReplicaId,
        (request, command): (Request, u64),
        completion: Completion,
    ) -> CheckResult {
        world.answer(id, request, command, &completion)
    }
}

/// Returns the link behaviour for this run.
fn link_faults(swarm: &Swarm) -> LinkFaults {
    let mut link_faults = LinkFaults {
        loss: swarm.chance(FaultClass::Loss, 300),
        duplicates: swarm.chance(FaultClass::Duplicates, 200),
        garbling: swarm.chance(FaultClass::Garbling, 50),
        reorders: swarm.has(FaultClass::Reordering),
        ..LinkFaults::NONE
    };
    if swarm.has(FaultClass::Delay) {
        link_faults.delay_max = swarm.scaled(FaultClass::Delay, MILLISECOND, 60 * MILLISECOND);
        link_faults.spikes = swarm.chance(FaultClass::Delay, 30);
        link_faults.spike_max = swarm.scaled(FaultClass::Delay, 50 * MILLISECOND, 3 * SECOND);
    }
    if link_faults.reorders {
        link_faults.delay_max = link_faults.delay_max.max(3 * MILLISECOND);
    }
    link_faults
}
