//! Drives the replicas. Each has its own disk, and all replicas of a node crash together.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;
use std::sync::{Arc, Mutex};

use strandline_disk::simulated::{Fault, SimulatedDisk};
use strandline_engine::{Db, DbOptions, GroupId, Worked};
use strandline_replication::group::{
    Completion, Effects, GroupConfig, GroupMember, Input, Machine, NodeId, NodeList, Now,
    PeerMessage, Proposal, Tag, Waiter,
};
use strandline_replication::{Error, Member, MemberRole, Options, ReplicaId};

use super::{Scenario, World};
use crate::simulation::cluster::executor::run_rounds;
use crate::simulation::workload::machine::lock;
use crate::world::network::{Delivery, LinkFaults};
use crate::world::swarm::FaultClass;
use crate::world::time::{Clock, MILLISECOND, Time};
use crate::world::violation::{CheckResult, Checker, Violation};

pub(crate) const TICK: u64 = 20 * MILLISECOND;

/// A group and the node of one of its replicas.
pub(crate) type Place = (GroupId, ReplicaId);

/// A scenario whose nodes run replicas of any state machine.
pub(crate) trait Replicated: Scenario<Event: From<ReplicaEvent>> {
    /// The state of a process beside its replica.
    type Program;

    const NODES: &[ReplicaId];
    const FAULTS_END: Time;

    fn replicas(&mut self) -> &mut BTreeMap<Place, Replica<Self::Program>>;

    fn program(world: &mut World<Self>, place: Place) -> (Box<dyn Machine>, Self::Program);

    /// Passes a tick to a running replica, and does what its program does at that time.
    fn tick(world: &mut World<Self>, place: Place) -> CheckResult;

    /// Takes the completed proposals of a step, and its reads with whether they were confirmed.
    fn stepped(
        world: &mut World<Self>,
        place: Place,
        completions: Vec<Completion>,
        reads: Vec<(u64, bool)>,
    ) -> CheckResult;
}

/// An event with a `life` belongs to that process of the replica, and is dropped after a crash.
#[derive(Debug)]
pub(crate) enum ReplicaEvent {
    Tick { place: Place, life: u64 },
    WriteCompletes { place: Place, life: u64, write: u64 },
    Message { from: ReplicaId, to: Place, bytes: Vec<u8> },
    Restart(ReplicaId),
    Heal(u64),
}

pub(crate) struct Replica<P> {
    pub(crate) process: Option<Process<P>>,
    /// The number of processes that have been started.
    pub(crate) life: u64,
    /// The nodes of the group.
    nodes: Vec<ReplicaId>,
    disk: Arc<SimulatedDisk>,
}

/// The part of a replica that a crash destroys.
pub(crate) struct Process<P> {
    pub(crate) group: GroupMember,
    pub(crate) program: P,
    completions: Arc<Mutex<Vec<Completion>>>,
    scheduled_writes: BTreeSet<u64>,
}

impl<P> Replica<P> {
    pub(crate) fn new(nodes: Vec<ReplicaId>, seed: u64) -> Self {
        let disk = SimulatedDisk::new(seed);
        disk.set_stepped(true);
        Replica { nodes, process: None, disk, life: 0 }
    }
}

impl<P> Process<P> {
    pub(crate) fn db(&self) -> &Db {
        self.group.replica().db()
    }
}

pub(crate) fn stopped(place: Place, error: impl std::fmt::Display) -> Violation {
    let reason = format!("group {} has failed on node {}: {error}", place.0, place.1);
    Violation::new(Checker::Opening, reason)
}

impl<S: Replicated> World<S> {
    pub(crate) fn replica(&mut self, place: Place) -> &mut Replica<S::Program> {
        self.state.replicas().get_mut(&place).expect("the place exists")
    }

    pub(crate) fn process(&mut self, place: Place) -> Option<&mut Process<S::Program>> {
        self.state.replicas().get_mut(&place)?.process.as_mut()
    }

    /// Returns whether the process with this `life` still runs.
    pub(crate) fn is_alive(&mut self, place: Place, life: u64) -> bool {
        self.replica(place).life == life && self.process(place).is_some()
    }

    /// Reads the clocks, which are exact on all nodes.
    pub(crate) fn now(&self) -> Now {
        let (clock, time) = (Clock::new(1000), self.queue.now());
        Now { steady_us: clock.steady_us(time), wall_ms: clock.wall_ms(time) }
    }

    pub(crate) fn has_faults(&self) -> bool {
        self.queue.now() < S::FAULTS_END
    }

    pub(crate) fn link_faults(&self) -> LinkFaults {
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

    pub(crate) fn drive(&mut self, event: ReplicaEvent) -> CheckResult {
        match event {
            ReplicaEvent::Tick { place, life } if self.is_alive(place, life) => {
                let db = self.process(place).expect("it is alive").db();
                while matches!(db.work().map_err(|error| stopped(place, error))?, Worked::Done) {}
                self.queue.after(TICK, ReplicaEvent::Tick { place, life }.into());
                S::tick(self, place)
            }
            ReplicaEvent::WriteCompletes { place, life, write } if self.is_alive(place, life) => {
                self.replica(place).disk.complete_id(write);
                self.step(place, Input::Flush)
            }
            ReplicaEvent::Message { from, to, bytes } if !self.network.is_cut(from, to.1) => {
                let (_, message) =
                    PeerMessage::decode(bytes).map_err(|error| stopped(to, error))?;
                self.step(to, Input::Received(NodeId::hosting(from), message))
            }
            ReplicaEvent::Restart(node) => self.start_node(node),
            ReplicaEvent::Heal(cut) => {
                self.network.heal(cut);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Opens the replicas that are not running.
    pub(crate) fn start_all(&mut self) -> CheckResult {
        S::NODES.iter().try_for_each(|node| self.start_node(*node))
    }

    fn start_node(&mut self, node: ReplicaId) -> CheckResult {
        let replicas = self.state.replicas().iter();
        let down = replicas.filter(|(place, replica)| place.1 == node && replica.process.is_none());
        let places: Vec<Place> = down.map(|(place, _)| *place).collect();
        places.into_iter().try_for_each(|place| self.open_replica(place))
    }

    fn open_replica(&mut self, place: Place) -> CheckResult {
        self.trace(|| format!("{place:?} starts"));
        let options = self.options(place);
        let list: Vec<_> = S::NODES.iter().map(|id| format!("{0}=localhost:{0}", id.0)).collect();
        let nodes = NodeList::parse_peers(place.1.0, &list.join(",")).expect("the list is valid");
        let config = GroupConfig { nodes, tick_us: TICK };

        self.replica(place).life += 1;
        let (machine, program) = S::program(self, place);
        let replica = self.replica(place);
        let group =
            GroupMember::open(replica.disk.mount(), Path::new("/r"), options, config, machine);
        replica.process = Some(Process {
            group: group.map_err(|error| stopped(place, error))?,
            program,
            completions: Arc::default(),
            scheduled_writes: BTreeSet::new(),
        });

        let tick = ReplicaEvent::Tick { place, life: replica.life };
        self.queue.after(self.random.below(TICK), tick.into());
        self.step(place, Input::Flush)
    }

    /// Sizes are small, so that a short run flushes its memtables and sends snapshots.
    fn options(&mut self, place: Place) -> Options {
        let has_small_logs = self.swarm.strength(FaultClass::SmallLogs).is_some();
        let wal = strandline_wal::Options {
            segment_size: 64 << 10,
            segment_size_min: 64 << 10,
            preallocated_segments: 1,
            group_size_max: 8 << 10,
            background: false,
            new_log_id: 1000 * place.0.0 + place.1.0,
            ..strandline_wal::Options::default()
        };
        let engine = strandline_engine::Options {
            memtable_size: if has_small_logs { 16 << 10 } else { 128 << 10 },
            block_cache_size: 1 << 20,
            ..strandline_engine::Options::default()
        };
        let voter = |id: &ReplicaId| Member { id: *id, role: MemberRole::Voter };
        Options {
            id: place.1,
            members: self.replica(place).nodes.iter().map(voter).collect(),
            seed: self.random.next_u64(),
            election_ticks: 6,
            heartbeat_ticks: 2,
            retention_bytes_max: if has_small_logs { 1 } else { 64 << 20 },
            db: DbOptions {
                group: place.0,
                wal,
                engine,
                background: false,
                ..DbOptions::default()
            },
            ..Options::default()
        }
    }

    /// Ends the processes of a node, which restarts soon afterwards.
    pub(crate) fn crash_node(&mut self, node: ReplicaId, fault: Fault) -> CheckResult {
        self.trace(|| format!("node {node} crashes: {fault:?}"));
        let is_cut = fault == Fault::PowerCut;
        *if is_cut { &mut self.stats.power_cuts } else { &mut self.stats.kills } += 1;

        let mut peers = Vec::new();
        for (place, replica) in self.state.replicas() {
            if place.1 == node && replica.process.is_some() {
                if is_cut {
                    replica.disk.power_cut()
                } else {
                    replica.disk.kill()
                }
                replica.process = None;
            }
            // After a kill, the operating system closes the node's connections.
            if !is_cut && replica.nodes.contains(&node) {
                peers.push(*place);
            }
        }

        self.queue.after(self.random.below(300 * MILLISECOND), ReplicaEvent::Restart(node).into());
        let disconnected = || Input::Disconnected(NodeId::hosting(node));
        peers.into_iter().try_for_each(|place| self.step(place, disconnected()))
    }

    /// Proposes entries to a running replica.
    pub(crate) fn submit(&mut self, place: Place, tag: Tag, entries: Vec<Vec<u8>>) -> CheckResult {
        let sink = self.process(place).expect("the replica runs").completions.clone();
        let waiter = Waiter { tag, format: 0, replies: Vec::new(), sink };
        self.step(place, Input::Propose(vec![Proposal { entries, waiter }]))
    }

    /// Gives one input to a replica, if it is running, ends the round, and handles all effects.
    pub(crate) fn step(&mut self, place: Place, mut input: Input) -> CheckResult {
        let now = self.now();
        let Some(process) = self.process(place) else { return Ok(()) };
        let (mut effects, mut rounds) = (Effects::default(), VecDeque::new());
        loop {
            let is_end = matches!(input, Input::Tick | Input::Flush);
            match process.group.step(input, now, &mut effects) {
                Ok(()) | Err(Error::Message { .. }) => {}
                Err(error) => return Err(stopped(place, error)),
            }
            run_rounds(&process.group, now, &mut rounds);

            let applied = effects.apply.take().map(|task| Input::Applied(task.run()));
            input = match applied.or_else(|| rounds.pop_front().map(Input::Round)) {
                Some(input) => input,
                None if is_end => break,
                None => Input::Flush,
            };
        }

        let completions = std::mem::take(&mut *lock(&process.completions));
        let reads = effects.results.iter().map(|(token, result)| (*token, result.is_ok()));
        S::stepped(self, place, completions, reads.collect())?;
        effects.messages.iter().for_each(|(to, message)| self.send(place, *to, message));
        self.schedule_writes(place);
        Ok(())
    }

    fn send(&mut self, (group, from): Place, to: NodeId, message: &PeerMessage) {
        let (now, to, bytes) = (self.queue.now(), ReplicaId(to.0), message.encode(group));
        let deliveries = match message {
            PeerMessage::Raft(_) => self.network.send(now, from, to, bytes),
            _ => self.network.send_intact(now, from, to, bytes),
        };
        for Delivery { at, bytes } in deliveries {
            self.queue.at(at, ReplicaEvent::Message { from, to: (group, to), bytes }.into());
        }
    }

    fn schedule_writes(&mut self, place: Place) {
        let Some(Replica { process: Some(process), disk, life, .. }) =
            self.state.replicas().get_mut(&place)
        else {
            return;
        };
        for write in disk.in_flight_ids() {
            if process.scheduled_writes.insert(write) {
                let event = ReplicaEvent::WriteCompletes { place, life: *life, write };
                self.queue.after(50 + self.random.below(MILLISECOND), event.into());
            }
        }
    }
}
