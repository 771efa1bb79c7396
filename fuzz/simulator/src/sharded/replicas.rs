//! Drives the replicas. Each has its own disk, and all replicas of a node crash together.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use strandline_engine::{Db, DbOptions, GroupId, Worked};
use strandline_redis::executor::Stop;
use strandline_redis::executor::expiry::ActiveExpiry;
use strandline_redis::executor::machine::{RedisMachine, Shared};
use strandline_redis::moves::SlotManager;
use strandline_replication::group::{
    Completion, Effects, Failure, GroupConfig, GroupReplica, Input, NodeId, NodeList, Now,
    PeerMessage, Proposal, Tag, Waiter,
};
use strandline_replication::{Error, Member, MemberRole, Options, ReplicaId};
use strandline_wal::disk::simulated::{Fault, SimulatedDisk};

use super::{Event, Place, TICK, World};
use crate::simulation::cluster::executor::run_rounds;
use crate::world::network::Delivery;
use crate::world::swarm::FaultClass;
use crate::world::time::MILLISECOND;
use crate::world::violation::{CheckResult, Checker, Violation};

/// The reply that stands for a refusal, after which a proposal has certainly had no effect.
pub(super) const REFUSED: &[u8] = b"-REFUSED";

/// The sender of a proposal. A reply is ignored unless the sender still waits under `token`.
#[derive(Clone, Copy, Debug)]
pub(super) enum Origin {
    Client { client: usize, token: u64 },
    Manager { place: Place, token: u64 },
    Housekeeping,
}

pub(super) struct Replica {
    /// The nodes of the group.
    pub(super) nodes: Vec<ReplicaId>,
    pub(super) process: Option<Process>,
    disk: Arc<SimulatedDisk>,
    life: u64,
}

/// The part of a replica that a crash destroys.
pub(super) struct Process {
    pub(super) group: GroupReplica,
    pub(super) redis: Arc<Shared>,
    /// The slot manager while the replica leads, and the token under which it waits.
    pub(super) manager: Option<(SlotManager, u64)>,
    /// The client of each read that is being confirmed, by token.
    pub(super) reads: BTreeMap<u64, usize>,
    /// The directory's count of moves when the open slots were last checked.
    pub(super) checked_moves: u64,
    expiry: ActiveExpiry,
    completions: Arc<Mutex<Vec<Completion>>>,
    origins: BTreeMap<u64, Origin>,
    scheduled_writes: BTreeSet<u64>,
}

impl Replica {
    pub(super) fn new(nodes: Vec<ReplicaId>, seed: u64) -> Replica {
        let disk = SimulatedDisk::new(seed);
        disk.set_stepped(true);
        Replica { nodes, process: None, disk, life: 0 }
    }
}

impl Process {
    pub(super) fn db(&self) -> &Db {
        self.group.replica().db()
    }
}

pub(super) fn stopped(place: Place, error: impl std::fmt::Display) -> Violation {
    let reason = format!("group {} has failed on node {}: {error}", place.0, place.1);
    Violation::new(Checker::Opening, reason)
}

impl World {
    pub(super) fn process(&mut self, place: Place) -> Option<&mut Process> {
        self.replicas.get_mut(&place)?.process.as_mut()
    }

    pub(super) fn places_on(&self, node: ReplicaId) -> Vec<Place> {
        self.replicas.keys().copied().filter(|place| place.1 == node).collect()
    }

    /// Returns a random replica of a group.
    pub(super) fn any_place(&mut self, group: GroupId) -> Place {
        let places: Vec<_> = self.replicas.keys().copied().filter(|it| it.0 == group).collect();
        self.pick(&places)
    }

    /// Opens the replicas of a node, unless they are running.
    pub(super) fn start_node(&mut self, node: ReplicaId) -> CheckResult {
        for place in self.places_on(node) {
            if self.process(place).is_none() {
                self.open_replica(place)?;
            }
        }
        Ok(())
    }

    fn open_replica(&mut self, place: Place) -> CheckResult {
        self.trace(|| format!("{place:?} starts"));
        let options = self.options(place);
        let list = "1=localhost:1,2=localhost:2,3=localhost:3,4=localhost:4";
        let nodes = NodeList::parse_peers(place.1.0, list).expect("the list is valid");
        let config = GroupConfig { nodes, tick_us: TICK };
        // The hashes of the clients have two rows, which are thus deleted as a range.
        let mut redis = Shared::sharded(place.0);
        redis.limits.single_deletions = 1;
        let redis = Arc::new(redis);
        redis.cache.set_len_max(1 << 20);
        let machine = Box::new(RedisMachine::new(redis.clone()));
        let replica = self.replicas.get_mut(&place).expect("the place exists");
        let group =
            GroupReplica::open(replica.disk.mount(), Path::new("/r"), options, config, machine);
        replica.life += 1;
        replica.process = Some(Process {
            group: group.map_err(|error| stopped(place, error))?,
            redis,
            manager: None,
            reads: BTreeMap::new(),
            checked_moves: 0,
            expiry: ActiveExpiry::default(),
            completions: Arc::default(),
            origins: BTreeMap::new(),
            scheduled_writes: BTreeSet::new(),
        });
        self.queue.after(self.random.below(TICK), Event::Tick { place, life: replica.life });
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
            members: self.replicas[&place].nodes.iter().map(voter).collect(),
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

    pub(super) fn crash_node(&mut self, node: ReplicaId, fault: Fault) -> CheckResult {
        self.trace(|| format!("node {node} crashes: {fault:?}"));
        let is_cut = fault == Fault::PowerCut;
        *if is_cut { &mut self.stats.power_cuts } else { &mut self.stats.kills } += 1;
        for (_, replica) in self.replicas.iter_mut().filter(|(place, _)| place.1 == node) {
            if replica.process.is_none() {
                continue;
            }
            if is_cut {
                replica.disk.power_cut()
            } else {
                replica.disk.kill()
            }
            replica.process = None;
        }
        self.queue.after(self.random.below(300 * MILLISECOND), Event::Restart(node));
        // After a kill, the operating system closes the node's connections.
        let peers = self.replicas.iter().filter(|(_, it)| !is_cut && it.nodes.contains(&node));
        for place in peers.map(|(place, _)| *place).collect::<Vec<_>>() {
            self.step(place, Input::Disconnected(NodeId::hosting(node)))?;
        }
        Ok(())
    }

    pub(super) fn tick(&mut self, place: Place, life: u64) -> CheckResult {
        let (now_ms, is_current) = (self.wall_ms(place.1), self.replicas[&place].life == life);
        let Some(process) = self.process(place).filter(|_| is_current) else { return Ok(()) };
        let db = process.db().clone();
        while matches!(db.work().map_err(|error| stopped(place, error))?, Worked::Done) {}
        let mut requests = Vec::new();
        if process.group.is_leader() {
            let due = process.expiry.search(&db, &process.redis, now_ms, false);
            let due = due.map_err(|error| stopped(place, error))?;
            requests.extend(due.into_iter().filter_map(|due| due.request));
        }
        self.queue.after(TICK, Event::Tick { place, life });
        self.step(place, Input::Tick)?;
        self.follow_leadership(place);
        requests
            .into_iter()
            .try_for_each(|request| self.propose(place, vec![request], Origin::Housekeeping))
    }

    pub(super) fn complete_write(&mut self, place: Place, life: u64, write: u64) -> CheckResult {
        let replica = &self.replicas[&place];
        if replica.life != life || replica.process.is_none() {
            return Ok(());
        }
        replica.disk.complete_id(write);
        self.step(place, Input::Flush)
    }

    pub(super) fn receive(&mut self, from: ReplicaId, to: Place, bytes: Vec<u8>) -> CheckResult {
        if self.network.is_cut(from, to.1) {
            return Ok(());
        }
        let (_, message) = PeerMessage::decode(bytes).map_err(|error| stopped(to, error))?;
        self.step(to, Input::Received(NodeId::hosting(from), message))
    }

    pub(super) fn propose(
        &mut self,
        place: Place,
        entries: Vec<Vec<u8>>,
        origin: Origin,
    ) -> CheckResult {
        let tag = Tag { client: self.next_serial(), ..Tag::default() };
        let Some(process) = self.process(place) else {
            self.send_reply(place.1, origin, Some(REFUSED.to_vec()));
            return Ok(());
        };
        process.origins.insert(tag.client, origin);
        let waiter =
            Waiter { tag, format: 0, replies: Vec::new(), sink: process.completions.clone() };
        self.step(place, Input::Propose(vec![Proposal { entries, waiter }]))
    }

    /// Schedules an event at another node, unless the network loses it.
    pub(super) fn send_event(&mut self, from: ReplicaId, to: ReplicaId, event: Event) {
        if from == to {
            return self.queue.after(50, event);
        }
        if let Some(delivery) = self.network.send_intact(self.queue.now(), from, to, vec![]).pop() {
            self.queue.at(delivery.at, event);
        }
    }

    fn send_reply(&mut self, from: ReplicaId, origin: Origin, reply: Option<Vec<u8>>) {
        match origin {
            Origin::Client { .. } => self.send_event(from, from, Event::Reply { origin, reply }),
            Origin::Manager { place, .. } => {
                self.send_event(from, place.1, Event::Reply { origin, reply });
            }
            Origin::Housekeeping => {}
        }
    }

    /// Gives one input to a replica, ends the round, and handles all effects.
    pub(super) fn step(&mut self, place: Place, mut input: Input) -> CheckResult {
        let steady_us = self.clocks[&place.1].steady_us(self.queue.now());
        let now = Now { steady_us, wall_ms: self.wall_ms(place.1) };
        let Some(process) = self.process(place) else { return Ok(()) };
        let (mut effects, mut rounds) = (Effects::default(), VecDeque::new());
        let restores = process.redis.restores.load(Ordering::Relaxed);
        loop {
            let is_end = matches!(input, Input::Tick | Input::Flush);
            match process.group.step(input, now, &mut effects) {
                Ok(()) | Err(Error::Message { .. }) => {}
                Err(error) => return Err(stopped(place, error)),
            }
            run_rounds(&process.group, now, &mut rounds);
            input = match effects.apply.take() {
                Some(task) => Input::Applied(task.run()),
                None if !rounds.is_empty() => {
                    Input::Round(rounds.pop_front().expect("there is one"))
                }
                None if is_end => break,
                None => Input::Flush,
            };
        }
        let restores = process.redis.restores.load(Ordering::Relaxed) - restores;
        self.stats.snapshots += restores;
        self.check_open_slots(place)?;
        self.deliver_completions(place);
        for (token, result) in effects.results {
            self.finish_read(place, token, result.is_ok())?;
        }
        effects.messages.iter().for_each(|(to, message)| self.send(place, *to, message));
        self.schedule_writes(place);
        Ok(())
    }

    fn deliver_completions(&mut self, place: Place) {
        let Some(process) = self.process(place) else { return };
        let done = std::mem::take(&mut *process.completions.lock().expect("nothing has panicked"));
        let with_origin = |one: Completion| Some((process.origins.remove(&one.tag.client)?, one));
        for (origin, mut completion) in done.into_iter().filter_map(with_origin).collect::<Vec<_>>()
        {
            self.hash = self.hash.bytes(&completion.replies);
            let is_client = matches!(origin, Origin::Client { .. });
            let reply = match completion.failure {
                // The only reason to stop these requests is a slot that is not open.
                _ if is_client && Stop::take(&mut completion.replies).is_some() => {
                    Some(REFUSED.to_vec())
                }
                None => Some(completion.replies),
                Some(Failure::Refused(_)) => Some(REFUSED.to_vec()),
                Some(Failure::Unknown) => None,
            };
            self.send_reply(place.1, origin, reply);
        }
    }

    fn send(&mut self, (group, from): Place, to: NodeId, message: &PeerMessage) {
        let (now, to, bytes) = (self.queue.now(), ReplicaId(to.0), message.encode(group));
        let deliveries = match message {
            PeerMessage::Raft(_) => self.network.send(now, from, to, bytes),
            _ => self.network.send_intact(now, from, to, bytes),
        };
        for Delivery { at, bytes } in deliveries {
            self.queue.at(at, Event::Message { from, to: (group, to), bytes });
        }
    }

    fn schedule_writes(&mut self, place: Place) {
        let Some(Replica { process: Some(process), disk, life, .. }) =
            self.replicas.get_mut(&place)
        else {
            return;
        };
        for write in disk.in_flight_ids() {
            if process.scheduled_writes.insert(write) {
                let event = Event::WriteCompletes { place, life: *life, write };
                self.queue.after(50 + self.random.below(MILLISECOND), event);
            }
        }
    }
}
