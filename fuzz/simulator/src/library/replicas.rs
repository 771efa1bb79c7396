//! Drives the replicas, each on its own disk.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex};

use strandline_engine::{Db, DbOptions, GroupId, Worked};
use strandline_replication::group::{
    Completion, Effects, GroupConfig, GroupReplica, Input, NodeId, NodeList, Now, PeerMessage,
    Proposal, Tag, Waiter,
};
use strandline_replication::{Error, Member, MemberRole, Options, ReplicaId};
use strandline_wal::disk::simulated::SimulatedDisk;

use super::audit::AuditedMachine;
use super::clients::Client;
use super::{Event, NODES, ProcessEvent, TICK, World, stopped};
use crate::simulation::workload::machine::lock;
use crate::world::network::Delivery;
use crate::world::swarm::FaultClass;
use crate::world::time::{Clock, MILLISECOND};
use crate::world::violation::CheckResult;

const GROUP: GroupId = GroupId(1);

pub(super) struct Node {
    pub(super) process: Option<Process>,
    /// The number of processes that the node has started.
    pub(super) life: u64,
    disk: Arc<SimulatedDisk>,
    clock: Clock,
}

/// The part of a node that a crash destroys.
pub(super) struct Process {
    pub(super) group: GroupReplica,
    pub(super) client: Client,
    completions: Arc<Mutex<Vec<Completion>>>,
    scheduled_writes: BTreeSet<u64>,
}

impl Node {
    pub(super) fn new(seed: u64) -> Node {
        let disk = SimulatedDisk::new(seed);
        disk.set_stepped(true);
        Node { process: None, life: 0, disk, clock: Clock::new(1000) }
    }
}

impl Process {
    pub(super) fn db(&self) -> &Db {
        self.group.replica().db()
    }
}

impl World {
    fn node(&mut self, id: ReplicaId) -> &mut Node {
        self.nodes.get_mut(&id).expect("the node exists")
    }

    pub(super) fn process(&mut self, id: ReplicaId) -> &mut Process {
        self.node(id).process.as_mut().expect("the node is running")
    }

    /// Starts a process on a node, unless one is running.
    pub(super) fn start(&mut self, id: ReplicaId) -> CheckResult {
        if self.nodes[&id].process.is_some() {
            return Ok(());
        }
        self.trace(|| format!("node {id} starts"));
        let nodes = NodeList::parse_peers(id.0, "1=localhost:1,2=localhost:2,3=localhost:3");
        let config = GroupConfig { nodes: nodes.expect("the list is valid"), tick_us: TICK };
        let (options, machine) = (self.options(id), AuditedMachine::new(self.audit.clone()));
        let client = Client::new(self.next_serial());

        let node = self.node(id);
        let (disk, dir) = (node.disk.mount(), Path::new("/r"));
        let group = GroupReplica::open(disk, dir, options, config, Box::new(machine));
        node.life += 1;
        node.process = Some(Process {
            group: group.map_err(|error| stopped(id, error))?,
            client,
            completions: Arc::default(),
            scheduled_writes: BTreeSet::new(),
        });

        let delay = self.random.below(TICK);
        self.schedule(id, delay, ProcessEvent::Tick);
        self.schedule(id, delay, ProcessEvent::Act);
        self.step(id, Input::Flush)
    }

    /// Sizes are small, so that a short run flushes its memtables and sends snapshots.
    fn options(&mut self, id: ReplicaId) -> Options {
        let has_small_logs = self.swarm.strength(FaultClass::SmallLogs).is_some();
        let wal = strandline_wal::Options {
            segment_size: 64 << 10,
            segment_size_min: 64 << 10,
            preallocated_segments: 1,
            group_size_max: 8 << 10,
            background: false,
            new_log_id: id.0,
            ..strandline_wal::Options::default()
        };
        let engine = strandline_engine::Options {
            memtable_size: if has_small_logs { 16 << 10 } else { 128 << 10 },
            block_cache_size: 1 << 20,
            ..strandline_engine::Options::default()
        };
        Options {
            id,
            members: NODES.into_iter().map(|id| Member { id, role: MemberRole::Voter }).collect(),
            seed: self.random.next_u64(),
            election_ticks: 6,
            heartbeat_ticks: 2,
            retention_bytes_max: if has_small_logs { 1 } else { 64 << 20 },
            db: DbOptions { group: GROUP, wal, engine, background: false, ..DbOptions::default() },
            ..Options::default()
        }
    }

    pub(super) fn crash(&mut self, id: ReplicaId, is_power_cut: bool) -> CheckResult {
        if self.nodes[&id].process.is_none() {
            return Ok(());
        }
        self.trace(|| format!("node {id} crashes; power cut: {is_power_cut}"));
        self.queue.after(self.random.below(300 * MILLISECOND), Event::Restart(id));
        if is_power_cut {
            self.stats.power_cuts += 1;
            self.node(id).disk.power_cut();
            self.node(id).process = None;
            return Ok(());
        }

        // After a kill, the operating system closes the node's connections.
        self.stats.kills += 1;
        self.node(id).disk.kill();
        self.node(id).process = None;
        NODES
            .into_iter()
            .try_for_each(|peer| self.step(peer, Input::Disconnected(NodeId::hosting(id))))
    }

    pub(super) fn tick(&mut self, id: ReplicaId) -> CheckResult {
        let db = self.process(id).db().clone();
        while matches!(db.work().map_err(|error| stopped(id, error))?, Worked::Done) {}
        self.schedule(id, TICK, ProcessEvent::Tick);
        self.step(id, Input::Tick)
    }

    pub(super) fn complete_write(&mut self, id: ReplicaId, write: u64) -> CheckResult {
        self.node(id).disk.complete_id(write);
        self.step(id, Input::Flush)
    }

    pub(super) fn receive(
        &mut self,
        from: ReplicaId,
        to: ReplicaId,
        bytes: Vec<u8>,
    ) -> CheckResult {
        if self.network.is_cut(from, to) {
            return Ok(());
        }
        let (_, message) = PeerMessage::decode(bytes).map_err(|error| stopped(to, error))?;
        self.step(to, Input::Received(NodeId::hosting(from), message))
    }

    pub(super) fn propose(
        &mut self,
        id: ReplicaId,
        token: u64,
        entries: Vec<Vec<u8>>,
    ) -> CheckResult {
        let tag = Tag { sequence: token, ..Tag::default() };
        let sink = self.process(id).completions.clone();
        let waiter = Waiter { tag, format: 0, replies: Vec::new(), sink };
        self.step(id, Input::Propose(vec![Proposal { entries, waiter }]))
    }

    /// Gives one input to a replica, if it is running, and handles all effects.
    fn step(&mut self, id: ReplicaId, mut input: Input) -> CheckResult {
        let time = self.queue.now();
        let Node { process: Some(process), disk, clock, .. } = self.node(id) else { return Ok(()) };
        let now = Now { steady_us: clock.steady_us(time), wall_ms: clock.wall_ms(time) };
        let mut effects = Effects::default();
        loop {
            let is_end = matches!(input, Input::Tick | Input::Flush);
            match process.group.step(input, now, &mut effects) {
                Ok(()) | Err(Error::Message { .. }) => {}
                Err(error) => return Err(stopped(id, error)),
            }
            input = match effects.apply.take() {
                Some(task) => Input::Applied(task.run()),
                None if is_end => break,
                None => Input::Flush,
            };
        }

        let completions = std::mem::take(&mut *lock(&process.completions));
        let mut writes = disk.in_flight_ids();
        writes.retain(|write| process.scheduled_writes.insert(*write));
        for write in writes {
            let delay = 50 + self.random.below(MILLISECOND);
            self.schedule(id, delay, ProcessEvent::WriteCompletes(write));
        }
        effects.messages.iter().for_each(|(to, message)| self.send(id, *to, message));
        completions.iter().try_for_each(|completion| self.complete(id, completion))
    }

    fn send(&mut self, from: ReplicaId, to: NodeId, message: &PeerMessage) {
        let (now, to, bytes) = (self.queue.now(), ReplicaId(to.0), message.encode(GROUP));
        let deliveries = match message {
            PeerMessage::Raft(_) => self.network.send(now, from, to, bytes),
            _ => self.network.send_intact(now, from, to, bytes),
        };
        for Delivery { at, bytes } in deliveries {
            self.queue.at(at, Event::Message { from, to, bytes });
        }
    }
}
