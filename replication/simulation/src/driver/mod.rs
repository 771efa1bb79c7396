//! The event loop of every simulation, and the replicas that it runs on simulated nodes.
//!
//! A [`World`] has the virtual time, the network, the nodes and the counters of a run. It starts,
//! steps, connects and crashes replicas of any state machine. A [`Scenario`] adds the state
//! machine, the clients, the choice of faults and its own checks.
//!
//! A *node* here is one replica with its disk and its clock. A *host* is a machine, which has one
//! node for each of its groups. Everything runs on one thread, and all durations are in
//! microseconds of virtual time. Each run simulates one seed. A *lifetime* numbers the successive
//! processes of a node. A *pass* is a batch of inputs to a replica, which ends with `Input::Flush`
//! or a tick.
//!
//! | module | purpose |
//! |---|---|
//! | [`node`] | a disk, a clock and the process of one replica |
//! | [`options`] | the settings of a replica |
//! | `replicas` | delivers inputs to replicas, and handles their effects |
//! | `threads` | stands in for the threads that use the disk, apply entries, execute requests and compact |
//! | `lifecycle` | starts and crashes replicas, and judges their errors |
//! | `handover` | stops a replica in planned work, and checks how it leaves |
//! | `broadcasts` | checks that a missed broadcast is noticed |
//! | `clocks` | checks that a minority of wrong clocks changes no time |
//! | `election`, `promises` | the checks of Raft, which hold for every state machine |

mod broadcasts;
mod clocks;
mod election;
mod handover;
mod lifecycle;
pub mod node;
pub mod options;
mod promises;
mod replicas;
mod threads;

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::sync::Arc;

use strandline_disk::Disk;
use strandline_disk::simulated::Random;
use strandline_replication::cluster::RoundTrips;
use strandline_replication::group::{Application, Completion, Effects, GroupId, Input, NodeId};
use strandline_replication::{Conflict, Options, ReplicaId};

use self::broadcasts::Outstanding;
use self::clocks::AllowedErrors;
use self::election::Leaders;
use self::node::{Node, Process};
use self::promises::Promises;
use crate::hash::Hash;
use crate::world::RunResult;
use crate::world::network::{LinkFaults, Network};
use crate::world::stats::Stats;
use crate::world::swarm::{FaultClass, Swarm};
use crate::world::time::{EventQueue, SECOND, Time};
use crate::world::violation::{CheckResult, Checker, Violation, ensure};

/// A run with more events than this is a livelock. A typical run has 100 times fewer.
const EVENTS_MAX: u64 = 10_000_000;

/// The inbox length at which a busy process starts dropping peer messages.
const INBOX_MAX: usize = 1000;

/// The time in which the cluster must recover once the faults have ended. An election takes up to a
/// second and a client retry up to two. A snapshot or a long log takes several more.
pub const SETTLES_WITHIN: u64 = 60 * SECOND;

/// Names a replica by its group and its host. If there is only one group, the host is enough.
pub trait Address: Copy + Ord + Display {
    /// Returns the address of the replica of `group` on `host`.
    fn new(group: GroupId, host: ReplicaId) -> Self;
    /// Returns the replica's group.
    fn group(self) -> GroupId;
    /// Returns the replica's host.
    fn host(self) -> ReplicaId;
}

impl Address for ReplicaId {
    fn new(_: GroupId, host: ReplicaId) -> Self {
        host
    }

    fn group(self) -> GroupId {
        GroupId::FIRST
    }

    fn host(self) -> ReplicaId {
        self
    }
}

/// The state machine of a new process and the scenario's own state for that process, or `None` if
/// the process cannot start yet.
pub type Launch<P> = strandline_replication::Result<Option<(Box<dyn Application>, P)>>;

/// One kind of simulation. The methods with a default implementation are hooks, which the `World`
/// calls as its replicas start and step.
pub trait Scenario: Sized {
    /// The events that the scenario schedules for itself.
    type Event;
    /// How it names a replica.
    type Address: Address;
    /// The scenario's own state in each process. A crash destroys it.
    type Program;

    /// The name of the random stream.
    const NAME: &str;
    /// Whether the nodes keep a reserve of disk space, and so report a full disk to their leader.
    const HAS_RESERVE: bool = false;
    /// Whether the disks have the rules of Windows in one run of eight.
    const TRIES_WINDOWS_RULES: bool = false;

    /// Adds the nodes, goes through the phases of a run, and checks its result.
    fn run(world: &mut World<Self>) -> CheckResult;

    /// Handles one of the scenario's own events.
    fn handle(world: &mut World<Self>, event: Self::Event) -> CheckResult;

    /// Prepares a new process, before its replica is opened.
    fn launch(
        _: &mut World<Self>,
        _: Self::Address,
        _: &Arc<dyn Disk>,
        _: &mut Options,
    ) -> Launch<Self::Program> {
        Ok(None)
    }

    /// The replica has been opened, and has had no input yet.
    fn started(_: &mut World<Self>, _: Self::Address) -> CheckResult {
        Ok(())
    }

    /// A host has crashed, or a partition that [`World::strike_at`] has chosen begins.
    fn struck(_: &mut World<Self>, _description: fmt::Arguments<'_>) {}

    /// Returns the round trips that the node has measured.
    fn round_trips(_: &World<Self>, _: Self::Address) -> RoundTrips {
        RoundTrips::new()
    }

    /// The replica has handled a tick.
    fn ticked(_: &mut World<Self>, _: Self::Address) -> CheckResult {
        Ok(())
    }

    /// The state machine may have applied entries. They count even if the process now crashes.
    fn applied(_: &mut World<Self>, _: Self::Address) -> CheckResult {
        Ok(())
    }

    /// Follows `applied` unless the process has crashed, and passes the proposals that have
    /// completed.
    fn completed(_: &mut World<Self>, _: Self::Address, _: Vec<Completion>) -> CheckResult {
        Ok(())
    }

    /// A step has had these effects. Its messages have not been sent yet.
    fn stepped(_: &mut World<Self>, _: Self::Address, _: &Effects) -> CheckResult {
        Ok(())
    }

    /// The messages of that step have been sent.
    fn sent(_: &mut World<Self>, _: Self::Address, _: Effects) -> CheckResult {
        Ok(())
    }

    /// The replica has stopped because it has met another history, which only a rollback excuses.
    fn diverged(_: &mut World<Self>, _: Self::Address, conflict: Conflict) -> CheckResult {
        Err(Violation::new(Checker::Agreement, conflict.to_string()))
    }
}

/// An event in virtual time. `A` is the address of a replica, and `E` an event of the scenario.
#[expect(missing_docs, reason = "each variant explains its fields")]
pub enum DriverEvent<A, E> {
    /// An event that is handled at once.
    Scenario(E),
    /// An event that waits while the process is busy.
    Request { to: A, event: E },
    /// Like `Request`, for an event that a peer has sent. A partition or a full inbox drops it.
    Packet { from: ReplicaId, to: A, event: E },
    /// A message arrives at a replica.
    Message { from: ReplicaId, to: A, bytes: Vec<u8> },
    /// An event of the process with this lifetime. It is dropped after a crash.
    Process { id: A, lifetime: u64, event: ProcessEvent<E> },
    /// A busy process takes the next event from its inbox.
    Wake(A),
    /// A host starts its replicas that are down.
    Start(ReplicaId),
    /// A host is killed or loses power.
    Crash(ReplicaId),
    /// A lost replica gets an empty disk.
    ReplaceDisk(A),
    /// One partition heals.
    Heal(u64),
}

/// An event within one process.
pub enum ProcessEvent<E> {
    /// An event of the scenario.
    Scenario(E),
    /// The timer ticks.
    Tick,
    /// The time has come at which the replica wants an `Input::Flush`, to send what it has held
    /// back.
    FlushIsDue,
    /// The node is about to stop.
    Resign,
    /// The replica starts its shutdown.
    Stop,
    /// The connection to this peer closes.
    Disconnected(NodeId),
    /// The connection from this peer closes.
    Interrupted(NodeId),
    /// The store does one step of background work.
    Work,
    /// This durable write completes.
    WriteCompletes(u64),
    /// The transport reports that it could not send this forwarded proposal.
    ForwardNotSent(u64),
    /// The apply thread runs its task.
    ApplyRuns,
    /// The result of an apply task reaches the replica.
    ApplyReports,
    /// The disk thread runs its oldest task.
    DiskRuns,
    /// The result of that task reaches the replica.
    DiskReports,
    /// The oldest load of the executor has read its data.
    LoadRuns,
}

impl<A, E> From<E> for DriverEvent<A, E> {
    fn from(event: E) -> Self {
        DriverEvent::Scenario(event)
    }
}

type Queued<S> = DriverEvent<<S as Scenario>::Address, <S as Scenario>::Event>;

/// A run in progress.
pub struct World<S: Scenario> {
    /// The scenario's own state.
    pub state: S,
    /// The enabled faults and the cluster parameters of this run.
    pub swarm: Swarm,
    /// The virtual time and the future events.
    pub queue: EventQueue<Queued<S>>,
    /// The links between the hosts.
    pub network: Network,
    /// Every node that was ever added.
    pub nodes: BTreeMap<S::Address, Node<S>>,
    /// True until the fault phase ends.
    pub has_faults: bool,
    /// The random stream of each enabled fault class.
    pub streams: BTreeMap<FaultClass, Random>,
    /// The random stream for everything else.
    pub random: Random,
    /// The last of the numbers that serve as tokens, ids and values.
    pub serial: u64,
    /// The counters of this run.
    pub stats: Stats,
    /// The hash of all events so far.
    pub hash: Hash,
    leaders: BTreeMap<GroupId, Leaders>,
    promises: BTreeMap<GroupId, Promises>,
    broadcasts: Outstanding<S::Address>,
    allowed_errors: BTreeMap<GroupId, AllowedErrors>,
    is_traced: bool,
}

/// Runs one seed, and prints its events if `is_traced` is set.
pub fn run<S: Scenario>(state: S, swarm: &Swarm, is_traced: bool) -> RunResult {
    let mut world = World {
        state,
        swarm: swarm.clone(),
        queue: EventQueue::default(),
        network: Network::new(LinkFaults::NONE, swarm.stream("network")),
        nodes: BTreeMap::new(),
        has_faults: true,
        streams: swarm.classes().map(|class| (class, swarm.stream(class.name()))).collect(),
        random: swarm.stream(S::NAME),
        serial: 0,
        stats: Stats { seeds: 1, ..Stats::default() },
        hash: Hash::default(),
        leaders: BTreeMap::new(),
        promises: BTreeMap::new(),
        broadcasts: Outstanding::new(),
        allowed_errors: BTreeMap::new(),
        is_traced,
    };
    let violation = S::run(&mut world).err();

    world.stats.simulated_us = world.queue.now().0;
    world.stats.messages = world.network.counters.sent;
    world.stats.partitions = world.network.counters.cuts;
    let disks = world.nodes.values().map(|node| node.disk.event_hash());
    let counts = world.stats.all().into_iter().map(|(_, count)| count);
    let hash = disks.chain(counts).fold(world.hash, Hash::word);
    RunResult { violation, stats: world.stats, hash: hash.get() }
}

impl<S: Scenario> World<S> {
    /// Handles the next event.
    pub fn run_event(&mut self) -> CheckResult {
        let event = self.queue.take_next().expect("a node runs, or a start or a fault is due");
        self.stats.events += 1;
        ensure!(self.stats.events <= EVENTS_MAX, Liveness, "the run takes too many events");
        self.hash = self.hash.word(self.queue.now().0);
        self.dispatch(event)
    }

    /// Handles events for as long as the condition holds.
    pub fn run_while(&mut self, condition: impl Fn(&Self) -> bool) -> CheckResult {
        while condition(self) {
            self.run_event()?;
        }
        Ok(())
    }

    /// Handles events until the time `end`.
    pub fn run_until(&mut self, end: Time) -> CheckResult {
        self.run_while(|world| world.queue.now() < end)
    }

    /// Ends the faults, and runs until `unsettled` gives no further reason to wait.
    pub fn settle(&mut self, unsettled: impl Fn(&Self) -> Option<String>) -> CheckResult {
        self.end_faults();
        // Half of the usual time is enough for the scenarios that use this method, because their
        // logs and timeouts are short.
        let deadline = self.queue.now().after(SETTLES_WITHIN / 2);
        loop {
            self.run_until(self.queue.now().after(self.swarm.shape.tick))?;
            let Some(reason) = unsettled(self) else { return Ok(()) };
            if self.queue.now() > deadline {
                return Err(Violation::new(Checker::Liveness, reason));
            }
        }
    }

    /// Handles an event, or leaves it in the inbox of a busy process.
    fn dispatch(&mut self, event: Queued<S>) -> CheckResult {
        let (id, sender) = match &event {
            DriverEvent::Packet { from, to, .. } | DriverEvent::Message { from, to, .. } => {
                (*to, Some(*from))
            }
            // In a real node these happen on other threads, so a busy process does not delay them.
            DriverEvent::Process {
                event: ProcessEvent::ApplyRuns | ProcessEvent::DiskRuns,
                ..
            } => return self.perform(event),
            DriverEvent::Request { to: id, .. } | DriverEvent::Process { id, .. } => (*id, None),
            _ => return self.perform(event),
        };
        // A partition also drops the messages that were in flight when it began.
        if sender.is_some_and(|from| self.network.is_cut(from, id.host())) {
            return Ok(());
        }

        let is_blocked = self.nodes[&id].ready_at > self.queue.now();
        // Even a process that is ready must take older events first, or a link would lose its
        // order.
        let busy = self.process_mut(id).filter(|process| is_blocked || !process.inbox.is_empty());
        let Some(process) = busy else { return self.perform(event) };
        // Only peers repeat what is lost. Dropping a tick would stop the timer for ever.
        if process.inbox.len() < INBOX_MAX || sender.is_none() {
            process.inbox.push_back(event);
        }
        self.wake_when_ready(id);
        Ok(())
    }

    fn perform(&mut self, event: Queued<S>) -> CheckResult {
        match event {
            DriverEvent::Scenario(event)
            | DriverEvent::Request { event, .. }
            | DriverEvent::Packet { event, .. } => S::handle(self, event)?,
            DriverEvent::Message { from, to, bytes } => self.receive_message(from, to, bytes)?,
            DriverEvent::Process { id, lifetime, event } => {
                if self.nodes[&id].lifetime == lifetime && self.nodes[&id].is_up() {
                    self.perform_in_process(id, event)?;
                }
            }
            DriverEvent::Wake(id) => self.on_wake(id)?,
            DriverEvent::Start(host) => {
                for id in self.replicas_on(host) {
                    self.start_replica(id)?;
                }
            }
            DriverEvent::Crash(host) => self.crash_host(host)?,
            DriverEvent::ReplaceDisk(id) => self.restart_on_empty_disk(id),
            DriverEvent::Heal(cut) => self.network.heal(cut),
        }
        Ok(())
    }

    fn perform_in_process(&mut self, id: S::Address, event: ProcessEvent<S::Event>) -> CheckResult {
        match event {
            ProcessEvent::Scenario(event) => S::handle(self, event),
            ProcessEvent::Tick => self.on_tick(id),
            ProcessEvent::FlushIsDue => self.on_flush_due(id),
            ProcessEvent::Resign => self.step(id, Input::Resign),
            ProcessEvent::Stop => self.begin_stop(id),
            ProcessEvent::Disconnected(peer) => self.step(id, Input::Disconnected(peer)),
            ProcessEvent::Interrupted(peer) => self.step(id, Input::Interrupted(peer)),

            ProcessEvent::Work => self.do_background_work(id),
            ProcessEvent::WriteCompletes(write) => self.on_write_complete(id, write),
            ProcessEvent::ForwardNotSent(forward) => self.step(id, Input::NotSent(forward)),
            ProcessEvent::ApplyRuns => self.run_apply(id),
            ProcessEvent::ApplyReports => self.report_apply(id),
            ProcessEvent::DiskRuns => self.run_disk_task(id),
            ProcessEvent::DiskReports => self.report_disk_task(id),
            ProcessEvent::LoadRuns => self.run_load(id),
        }
    }

    /// Schedules an event for the current process of a replica.
    pub fn schedule_in(&mut self, id: S::Address, delay: u64, event: ProcessEvent<S::Event>) {
        let lifetime = self.nodes[&id].lifetime;
        self.queue.after(delay, DriverEvent::Process { id, lifetime, event });
    }

    /// Schedules a busy or paused process to handle its inbox when it becomes ready.
    fn wake_when_ready(&mut self, id: S::Address) {
        let has_events = self.process(id).is_some_and(|process| !process.inbox.is_empty());
        if has_events && !std::mem::replace(&mut self.node(id).has_wake, true) {
            self.queue.at(self.nodes[&id].ready_at, DriverEvent::Wake(id));
        }
    }

    /// Resumes a paused process early.
    pub fn wake_at(&mut self, id: S::Address, at: Time) {
        let node = self.node(id);
        node.ready_at = at;
        node.has_wake = false;
        self.wake_when_ready(id);
    }

    fn on_wake(&mut self, id: S::Address) -> CheckResult {
        self.node(id).has_wake = false;
        if self.is_ready(id)
            && let Some(event) = self.process_mut(id).and_then(|process| process.inbox.pop_front())
        {
            self.perform(event)?;
            // A step ends its pass only if the inbox is empty. If the last event in the inbox
            // caused no step, the pass is still open and must be ended here.
            if self.process(id).is_some_and(Process::must_flush) {
                self.step(id, Input::Flush)?;
            }
        }
        self.wake_when_ready(id);
        Ok(())
    }

    /// Returns false while a process is busy or paused.
    pub fn is_ready(&self, id: S::Address) -> bool {
        self.nodes[&id].ready_at <= self.queue.now()
    }

    /// Sends a message that becomes `event` if it arrives.
    pub fn transmit(&mut self, from: ReplicaId, to: ReplicaId, event: S::Event) {
        let deliveries = self.network.send_intact(self.queue.now(), from, to, Vec::new());
        if let Some(delivery) = deliveries.last() {
            self.queue.at(delivery.at, event);
        }
    }

    /// Returns a node, which must exist.
    pub fn node(&mut self, id: S::Address) -> &mut Node<S> {
        self.nodes.get_mut(&id).expect("nodes are never removed from the map")
    }

    /// Returns the process of a replica, if it is running.
    pub fn process(&self, id: S::Address) -> Option<&Process<S>> {
        self.nodes[&id].process.as_ref()
    }

    /// Like [`process`](Self::process), for changing it.
    pub fn process_mut(&mut self, id: S::Address) -> Option<&mut Process<S>> {
        self.node(id).process.as_mut()
    }

    /// Returns all nodes.
    pub fn ids(&self) -> Vec<S::Address> {
        self.nodes.keys().copied().collect()
    }

    /// Returns the nodes whose process is running.
    pub fn running(&self) -> Vec<S::Address> {
        self.nodes.keys().copied().filter(|id| self.nodes[id].is_up()).collect()
    }

    fn replicas_on(&self, host: ReplicaId) -> Vec<S::Address> {
        self.nodes.keys().copied().filter(|id| id.host() == host).collect()
    }

    /// Returns the nodes of one group.
    pub fn replicas_of(&self, group: GroupId) -> Vec<S::Address> {
        self.nodes.keys().copied().filter(|id| id.group() == group).collect()
    }

    /// Returns the random stream of a fault class, which must be enabled.
    pub fn stream(&mut self, class: FaultClass) -> &mut Random {
        self.streams.get_mut(&class).expect("every enabled class has a random stream")
    }

    /// Returns one of `choices` at random.
    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random.index(choices.len())]
    }

    /// Returns a number that is new in this run.
    pub fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    /// Prints a line of the trace, if tracing is enabled.
    pub fn trace(&self, text: impl FnOnce() -> String) {
        if self.is_traced {
            println!("{} {}", self.queue.now(), text());
        }
    }
}
