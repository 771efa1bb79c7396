//! The state and event loop of one simulation run.
//!
//! A run has three phases. In the fault phase, clients work while faults are injected. Then all
//! faults are cleared and the cluster must *settle* within a bounded time: every client completes a
//! write and every replica catches up. Finally all nodes lose power at once and must settle again,
//! which exposes writes that were acknowledged but not durable. The checks that need the complete
//! history run last.
//!
//! | module | purpose |
//! |---|---|
//! | [`cluster`] | nodes and their processes |
//! | [`workload`] | clients, their Redis commands, and active expiry |
//! | [`faults`] | the injection of faults, and scripted scenarios |
//! | [`checkers`] | the safety and liveness properties |

pub mod checkers;
pub mod cluster;
pub mod faults;
pub mod workload;

use std::collections::{BTreeMap, BTreeSet};

use strandline_disk::simulated::Random;
use strandline_engine::Index;
use strandline_replication::ReplicaId;
use strandline_replication::cluster::ControlInput;
use strandline_replication::group::{Input, NodeId, PeerMessage};

use crate::hash::Hash;
use crate::simulation::checkers::agreement::Oracle;
use crate::simulation::checkers::election::Leaders;
use crate::simulation::checkers::map::Maps;
use crate::simulation::checkers::promises::Promises;
use crate::simulation::checkers::staleness::StaleRead;
use crate::simulation::cluster::node::Node;
use crate::simulation::faults::figure8::Figure8;
use crate::simulation::faults::joint_partition::JointPartition;
use crate::simulation::faults::stale_leader::StaleLeader;
use crate::simulation::workload::client::{Client, Reply};
use crate::simulation::workload::history::History;
use crate::simulation::workload::jobs::Jobs;
use crate::simulation::workload::machine::Catalog;
use crate::simulation::workload::requests::Request;
use crate::world::network::{LinkFaults, Network};
use crate::world::stats::Stats;
use crate::world::swarm::{FaultClass, Swarm};
use crate::world::time::{EventQueue, MILLISECOND, SECOND, Time};
use crate::world::violation::{CheckResult, Checker, Violation};

/// An event scheduled in virtual time.
#[derive(Clone, Debug)]
pub(crate) enum Event {
    /// A node's timer ticks.
    Tick { node: ReplicaId, lifetime: u64 },
    /// A node does one step of background work.
    Work { node: ReplicaId, lifetime: u64 },
    /// A message arrives at a node.
    MessageArrives { from: ReplicaId, to: ReplicaId, bytes: Vec<u8> },
    /// A message or a datagram for the controller arrives at a node.
    ControlArrives { from: ReplicaId, to: ReplicaId, bytes: Vec<u8>, is_datagram: bool },
    /// A message leaves a node after the sync that it had to wait for.
    MessageDeparts { from: ReplicaId, lifetime: u64, to: ReplicaId, message: Box<PeerMessage> },
    /// A node's transport reports that it could not send a forwarded proposal.
    ForwardNotSent { node: ReplicaId, lifetime: u64, forward: u64 },
    /// A node's apply thread runs its task.
    ApplyRuns { node: ReplicaId, lifetime: u64 },
    /// The result of an apply task reaches the replica.
    ApplyReports { node: ReplicaId, lifetime: u64 },
    /// A busy node takes the next event from its inbox.
    Wake { node: ReplicaId },
    /// A durable write completes.
    WriteCompletes { node: ReplicaId, lifetime: u64, write: u64 },
    /// A lost replica gets an empty disk.
    ReplaceDisk { node: ReplicaId },
    /// A node starts a new process.
    Start { node: ReplicaId },
    /// A client starts a call or retries one.
    ClientActs { client: usize },
    /// A client's request arrives at a node.
    RequestArrives { node: ReplicaId, client: usize, token: u64, request: Request },
    /// A reply arrives at a client.
    ReplyArrives { client: usize, token: u64, reply: Reply },
    /// A client's request times out.
    RequestTimesOut { client: usize, token: u64 },
    /// A fault of this class is injected.
    FaultStarts(FaultClass),
    /// A temporary fault on this node ends.
    FaultEnds(FaultClass, ReplicaId),
    /// One partition heals.
    PartitionHeals { cut: u64 },
    /// The fault phase ends.
    FaultPhaseEnds,
    /// The figure 8 scenario is abandoned if it is still in this stage.
    Figure8TimesOut(Figure8),
    /// The figure 8 scenario advances.
    Figure8Advances,
    /// The stale leader scenario advances if it is still in this stage.
    StaleLeaderAdvances(StaleLeader),
    /// The periodic check of the run's progress.
    CheckProgress,
}

/// The phase of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Faults are being injected.
    Faults,
    /// Faults are cleared, and the cluster must settle by `until`.
    Settling { until: Time },
    /// After the final power cut, the cluster must settle again by `until`.
    LastSettling { until: Time },
    /// The cluster has settled twice.
    Over,
}

/// The result of one run.
#[derive(Clone, Debug)]
pub struct RunResult {
    /// The violation that ended the run, if any.
    pub violation: Option<Violation>,
    /// The run's counters.
    pub stats: Stats,
    /// A hash of all events, used to check determinism.
    pub hash: u64,
}

/// The state of a run in progress.
pub(crate) struct Simulation {
    pub(crate) swarm: Swarm,
    pub(crate) queue: EventQueue<Event>,
    pub(crate) network: Network,
    pub(crate) nodes: BTreeMap<ReplicaId, Node>,
    /// The nodes on which the operator wants replicas.
    pub(crate) wanted: BTreeSet<ReplicaId>,
    pub(crate) clients: Vec<Client>,
    pub(crate) history: History,
    pub(crate) oracle: Oracle,
    /// The times at which the highest executed index increased, with the new index.
    pub(crate) executed: Vec<(Time, Index)>,
    /// The bounded-staleness reads, in the order in which they were answered.
    pub(crate) stale: Vec<StaleRead>,
    pub(crate) leaders: Leaders,
    pub(crate) maps: Maps,
    pub(crate) promises: Promises,
    pub(crate) stats: Stats,
    pub(crate) phase: Phase,
    /// The stage of the figure 8 scenario.
    pub(crate) figure8: Figure8,
    /// The partition to start when the pending membership change takes effect.
    pub(crate) joint_partition: Option<JointPartition>,
    /// The stage of the stale leader scenario.
    pub(crate) stale_leader: StaleLeader,
    /// The last request token issued.
    pub(crate) tokens: u64,
    /// The client of each attempt that can still be answered, by token.
    pub(crate) attempts: BTreeMap<u64, usize>,
    /// The operation behind each proposed command.
    pub(crate) catalog: Catalog,
    /// The jobs that consumers have taken.
    pub(crate) jobs: Jobs,
    /// The last register value issued. Each value is written once.
    pub(crate) values: u64,
    /// The last client ID issued.
    pub(crate) names: u64,
    /// The random stream of each enabled fault class.
    pub(crate) streams: BTreeMap<FaultClass, Random>,
    /// The random stream for everything else.
    pub(crate) random: Random,
    /// The hash of all events so far.
    pub(crate) hash: Hash,
    /// True if events are printed.
    pub(crate) is_traced: bool,
}

/// The time allowed for settling. An election takes up to a second and a client retry up to two. A
/// snapshot or a long log takes several more.
const SETTLES_WITHIN: u64 = 60 * SECOND;

/// A run with more events than this is a livelock. A typical run has 100 times fewer.
const EVENTS_MAX: u64 = 10_000_000;

/// The inbox length at which a busy process starts dropping peer messages.
const INBOX_MAX: usize = 1000;

/// Runs one simulation to its end, printing its events if `is_traced` is set.
pub fn run(swarm: Swarm, is_traced: bool) -> RunResult {
    let mut simulation = Simulation::new(swarm, is_traced);
    let violation = simulation.run_to_end().err();
    simulation.finish(violation)
}

impl Simulation {
    fn new(swarm: Swarm, is_traced: bool) -> Self {
        let ids: Vec<ReplicaId> = (1..=swarm.shape.replicas).map(ReplicaId).collect();
        let clients: Vec<Client> =
            (1..).take(swarm.shape.clients).map(|id| Client::new(id, &swarm)).collect();
        let streams = swarm.classes().map(|class| (class, swarm.class_stream(class)));
        let mut simulation = Self {
            queue: EventQueue::default(),
            network: Network::new(link_faults(&swarm), swarm.stream("network")),
            nodes: ids.iter().map(|id| (*id, Node::new(*id, &swarm))).collect(),
            wanted: ids.iter().copied().collect(),
            names: u64::try_from(clients.len()).unwrap_or(u64::MAX),
            clients,
            history: History::default(),
            oracle: Oracle::default(),
            executed: Vec::new(),
            stale: Vec::new(),
            leaders: Leaders::default(),
            maps: Maps::default(),
            promises: Promises::default(),
            stats: Stats { seeds: 1, ..Stats::default() },
            phase: Phase::Faults,
            figure8: Figure8::None,
            joint_partition: None,
            stale_leader: StaleLeader::None,
            tokens: 0,
            attempts: BTreeMap::new(),
            catalog: Catalog::default(),
            jobs: Jobs::default(),
            values: 0,
            streams: streams.collect(),
            random: swarm.stream("run"),
            hash: Hash::default(),
            is_traced,

            swarm,
        };
        simulation.network.loses_datagrams =
            simulation.swarm.strength(FaultClass::DatagramLoss).is_some();
        for id in ids {
            let duration = simulation.random.below(50 * MILLISECOND);
            simulation.queue.after(duration, Event::Start { node: id });
        }
        for client in 0..simulation.clients.len() {
            let duration = simulation.random.below(500 * MILLISECOND);
            simulation.queue.after(duration, Event::ClientActs { client });
        }
        simulation.schedule_faults();
        let fault_phase = simulation.swarm.shape.fault_phase;
        simulation.queue.after(fault_phase, Event::FaultPhaseEnds);
        simulation.queue.after(200 * MILLISECOND, Event::CheckProgress);
        simulation
    }

    fn run_to_end(&mut self) -> CheckResult {
        while self.phase != Phase::Over {
            let Some(event) = self.queue.take_next() else {
                return Err(Violation::new(Checker::Liveness, "the event queue is empty"));
            };
            self.stats.events += 1;
            if self.stats.events > EVENTS_MAX {
                let reason = format!("the run did not end within {EVENTS_MAX} events");
                return Err(Violation::new(Checker::Liveness, reason));
            }
            self.hash = self.hash.word(self.queue.now().0);
            self.dispatch(event)?;
        }
        self.check_history()
    }

    fn dispatch(&mut self, event: Event) -> CheckResult {
        if let Event::MessageArrives { from, to, .. } | Event::ControlArrives { from, to, .. } =
            &event
            && self.network.is_cut(*from, *to)
        {
            return Ok(());
        }
        let now = self.queue.now();
        let Some(id) = self.process_of(&event) else { return self.perform(event) };
        let Some(node) = self.nodes.get_mut(&id) else { return Ok(()) };
        let is_busy = node.is_up() && (node.ready_at > now || !node.inbox.is_empty());
        if !is_busy {
            return self.perform(event);
        }
        if node.inbox.len() < INBOX_MAX
            || !matches!(event, Event::MessageArrives { .. } | Event::ControlArrives { .. })
        {
            node.inbox.push_back(event);
        }
        self.wake_when_ready(id);
        Ok(())
    }

    /// Schedules a busy or paused process to handle its inbox when it becomes ready.
    pub(crate) fn wake_when_ready(&mut self, id: ReplicaId) {
        let node = self.node(id);
        if !node.has_wake && !node.inbox.is_empty() {
            node.has_wake = true;
            let ready_at = node.ready_at;
            self.queue.at(ready_at, Event::Wake { node: id });
        }
    }

    /// Resumes a paused process early.
    pub(crate) fn wake_at(&mut self, id: ReplicaId, at: Time) {
        let node = self.node(id);
        (node.ready_at, node.has_wake) = (at, false);
        self.wake_when_ready(id);
    }

    fn on_wake(&mut self, id: ReplicaId) -> CheckResult {
        let now = self.queue.now();
        let node = self.node(id);
        node.has_wake = false;
        if !node.is_up() {
            node.inbox.clear();
        } else if node.ready_at <= now
            && let Some(event) = node.inbox.pop_front()
        {
            self.perform(event)?;
            // The last event of a round may not have reached the replica.
            if self.nodes[&id].needs_flush && self.nodes[&id].inbox.is_empty() {
                self.process(id, Input::Flush)?;
            }
        }
        self.wake_when_ready(id);
        Ok(())
    }

    fn perform(&mut self, event: Event) -> CheckResult {
        match event {
            Event::Wake { node } => self.on_wake(node),
            Event::Tick { node, lifetime } => self.ticks(node, lifetime),
            Event::Work { node, lifetime } => self.do_background_work(node, lifetime),
            Event::MessageArrives { from, to, bytes } => self.on_message(from, to, bytes),
            Event::ControlArrives { from, to, bytes, is_datagram } => {
                let input =
                    if is_datagram { ControlInput::Datagram } else { ControlInput::Received };
                self.control(to, input(NodeId::hosting(from), bytes))
            }
            Event::MessageDeparts { from, lifetime, to, message } => {
                if self.nodes[&from].lifetime == lifetime && self.nodes[&from].is_up() {
                    return self.send(from, to, &message);
                }
                Ok(())
            }
            Event::ForwardNotSent { node, lifetime, forward } => {
                if self.nodes[&node].lifetime == lifetime {
                    return self.process(node, Input::NotSent(forward));
                }
                Ok(())
            }
            Event::ApplyRuns { node, lifetime } => self.run_apply(node, lifetime),
            Event::ApplyReports { node, lifetime } => self.report_apply(node, lifetime),
            Event::WriteCompletes { node, lifetime, write } => {
                self.on_write_complete(node, lifetime, write)
            }
            Event::Start { node } => self.start_node(node),
            Event::ReplaceDisk { node } => {
                self.restart_on_empty_disk(node);
                Ok(())
            }
            Event::ClientActs { client } => self.on_client_ready(client),
            Event::RequestArrives { node, client, token, request } => {
                self.on_request(node, client, token, request)
            }
            Event::ReplyArrives { client, token, reply } => self.on_reply(client, token, reply),
            Event::RequestTimesOut { client, token } => self.on_timeout(client, token),
            Event::FaultStarts(class) => self.inject_fault(class),
            Event::FaultEnds(class, node) => {
                self.end_fault(class, node);
                Ok(())
            }
            Event::PartitionHeals { cut } => {
                self.network.heal(cut);
                Ok(())
            }
            Event::FaultPhaseEnds => self.end_fault_phase(SETTLES_WITHIN),
            Event::Figure8TimesOut(figure8) => {
                self.on_figure8_timeout(figure8);
                Ok(())
            }
            Event::Figure8Advances => self.advance_figure8(),
            Event::StaleLeaderAdvances(stage) => {
                self.advance_stale_leader(stage);
                Ok(())
            }
            Event::CheckProgress => self.check_progress(SETTLES_WITHIN),
        }
    }

    /// Returns the node whose process handles this event, if the event must wait for that process.
    fn process_of(&self, event: &Event) -> Option<ReplicaId> {
        match event {
            Event::Tick { node, .. }
            | Event::Work { node, .. }
            | Event::WriteCompletes { node, .. }
            | Event::ForwardNotSent { node, .. }
            | Event::ApplyReports { node, .. }
            | Event::RequestArrives { node, .. }
            | Event::ControlArrives { to: node, .. }
            | Event::MessageArrives { to: node, .. } => Some(*node),
            _ => None,
        }
    }

    fn finish(mut self, violation: Option<Violation>) -> RunResult {
        self.stats.simulated_us = self.queue.now().0;
        self.stats.messages = self.network.counters.sent;
        self.stats.partitions = self.network.counters.cuts;
        self.stats.elections = u64::try_from(self.leaders.count()).unwrap_or(u64::MAX);
        let mut hash = self.hash;
        for node in self.nodes.values() {
            hash = hash.word(node.disk.event_hash());
        }
        for (name, count) in self.stats.all() {
            hash = hash.bytes(name.as_bytes()).word(count);
        }
        RunResult { violation, stats: self.stats, hash: hash.get() }
    }

    /// Prints a line of the trace, if tracing is enabled.
    pub(crate) fn trace(&self, what: impl FnOnce() -> String) {
        if self.is_traced {
            println!("{} {}", self.queue.now(), what());
        }
    }

    /// Returns a node, which must exist.
    pub(crate) fn node(&mut self, id: ReplicaId) -> &mut Node {
        self.nodes.get_mut(&id).expect("nodes are never removed from the map")
    }

    /// Returns the nodes whose process is running.
    pub(crate) fn running(&self) -> Vec<ReplicaId> {
        self.nodes.values().filter(|node| node.is_up()).map(|node| node.id).collect()
    }
}

/// Returns the link behaviour for this run.
fn link_faults(swarm: &Swarm) -> LinkFaults {
    let mut link_faults = LinkFaults {
        loss: swarm.chance(FaultClass::Loss, 300),
        duplicates: swarm.chance(FaultClass::Duplicates, 200),
        garbling: swarm.chance(FaultClass::Garbling, 50),
        reorders: swarm.strength(FaultClass::Reordering).is_some(),
        ..LinkFaults::NONE
    };
    if swarm.strength(FaultClass::Delay).is_some() {
        link_faults.delay_max = swarm.scaled(FaultClass::Delay, MILLISECOND, 60 * MILLISECOND);
        link_faults.spikes = swarm.chance(FaultClass::Delay, 30);
        link_faults.spike_max = swarm.scaled(FaultClass::Delay, 50 * MILLISECOND, 3 * SECOND);
    }
    if link_faults.reorders {
        link_faults.delay_max = link_faults.delay_max.max(3 * MILLISECOND);
    }
    link_faults
}
