//! A simulated machine: a disk, a clock, and at most one replica process.
//!
//! A crash ends the process and invalidates its file handles, and the simulated disk decides which
//! data survives. Each restart begins a new process *lifetime*. A replica may refuse to open on a
//! corrupt disk. The node is then *lost* until its disk is replaced.
//!
//! A process handles one event at a time. While it is busy, paused or blocked in an fsync outside
//! the WAL, its events queue up until [`Node::ready_at`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;
use std::sync::{Arc, Mutex};

use strandline_disk::simulated::{Fault, Random, SimulatedDisk};
use strandline_disk::{Disk, canary};
use strandline_engine::{DbOptions, Index, Range, Read};
use strandline_redis::executor::expiry::ActiveExpiry;
use strandline_redis::executor::machine::Shared;
use strandline_redis::session::Ticket;
use strandline_replication::cluster::{ClusterMap, ControlConfig, Controller, DirectoryId};
use strandline_replication::group::{
    Completion, Effects, GroupConfig, GroupMember, Input, NodeId, NodeList, Now, PeerMessage, Round,
};
use strandline_replication::{Error, LeaseOptions, Options, RaftReplica, ReplicaId, Result};

use crate::hash::Digest;
use crate::simulation::Event;
use crate::simulation::cluster::apply::ApplyThread;
use crate::simulation::cluster::executor::{ScriptHost, run_rounds};
use crate::simulation::faults::membership::NODES_MAX;
use crate::simulation::workload::machine::{
    ApplyEvent, ApplyLog, Catalog, RecordingMachine, TRACES,
};
use crate::simulation::workload::news::{self, Audience};
use crate::simulation::workload::operation::{read_register, register_key};
use crate::simulation::workload::redis;
use crate::simulation::workload::requests::Purpose;
use crate::world::swarm::{FaultClass, Swarm};
use crate::world::time::{Clock, Time};

/// The replica's directory on its disk.
pub(crate) const DIR: &str = "/replica";

/// Returns the id under which the simulation knows the node of `replica`: that of generation 0.
pub(crate) fn host(replica: ReplicaId) -> ReplicaId {
    ReplicaId::new(NodeId::hosting(replica), 0)
}

/// Key-value pairs sorted by key.
pub(crate) type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

/// The state of a node's process.
#[derive(Debug)]
pub(crate) enum State {
    /// The process is not running.
    Down,
    /// The process is running.
    Up(Box<GroupMember>),
    /// The process stays down until the disk is replaced.
    Lost,
}

/// The faults that have affected a node's disk.
#[derive(Clone, Debug, Default)]
pub(crate) struct Health {
    /// The disk had bit rot, a misdirected write or a wipe, so the replica may refuse its contents.
    pub(crate) is_corrupt: bool,
    /// A wipe is the only corruption of this disk.
    pub(crate) is_blank: bool,
    /// The disk's fault count when the process started.
    faults_before: u64,
    /// The disk is full now.
    pub(crate) is_full: bool,
    /// The disk has been full at some time since the process started.
    pub(crate) was_full: bool,
    /// The number of times that the process stopped with an error.
    pub(crate) stops: u32,
    /// The number of consecutive unexplained failures to open.
    pub(crate) refusals: u32,
}

impl Health {
    /// Records that data on the disk was corrupted.
    pub(crate) fn corrupt(&mut self) {
        (self.is_corrupt, self.is_blank) = (true, false);
    }
}

/// A machine with a disk and possibly a running replica.
#[derive(Debug)]
pub(crate) struct Node {
    /// The node's ID. Its replica gets IDs of later generations when the disk is replaced.
    pub(crate) id: ReplicaId,
    /// The machine's disk.
    pub(crate) disk: Arc<SimulatedDisk>,
    /// The faults that have affected the disk.
    pub(crate) health: Health,
    /// The replica process.
    pub(crate) state: State,
    /// The controller of the running process.
    pub(crate) controller: Option<Controller>,
    /// The number of the current process lifetime, starting at 1.
    pub(crate) lifetime: u64,
    /// Value file rewrites already counted in this lifetime.
    pub(crate) rewrites: u64,
    /// The chance, in thousandths, that the store is scrubbed on a tick.
    scrub_chance: u32,
    /// True if the replica has been opened before, so an empty directory means data loss.
    pub(crate) has_existed: bool,
    /// True if the node is not an initial member and must be added to the cluster.
    pub(crate) is_joining: bool,
    /// True if the machine is permanently lost.
    pub(crate) is_gone: bool,
    /// The node's clock.
    pub(crate) clock: Clock,
    /// The time at which the process can handle its next event.
    pub(crate) ready_at: Time,
    /// The processing time per event, in microseconds.
    pub(crate) cost: u64,
    /// The minimum and maximum latency of a durable write, in microseconds.
    pub(crate) latency: (u64, u64),
    /// An extra delay for the next durable write, in microseconds.
    pub(crate) hang: u64,
    /// The replica on the disk, and its last durable entry, after the latest step.
    pub(crate) on_disk: (ReplicaId, Index),
    /// Until this time, messages to the node's controller are lost.
    pub(crate) misses_maps_until: Time,
    /// The leader that the process knows.
    pub(crate) leader: Option<ReplicaId>,
    /// The state that the Redis machine shares with readers.
    pub(crate) redis: Arc<Shared>,
    /// The position of the search for expired keys.
    pub(crate) expiry: ActiveExpiry,
    /// The time of the next search for expired keys.
    pub(crate) expiry_due: Time,
    /// The delayed apply task or its result.
    pub(crate) apply_thread: ApplyThread,
    /// The rounds that have run and have not reached the replica.
    pub(crate) rounds: VecDeque<Round>,
    /// The tickets of the clients that may be blocked on the list of jobs.
    pub(crate) consumers: VecDeque<Ticket>,
    /// The subscriber of the current process.
    pub(crate) audience: Option<Audience>,
    /// The transactions of transfers whose balances have been read.
    pub(crate) prepared: Vec<Vec<u8>>,
    /// True if the process has inputs that wait for the end of the round.
    pub(crate) needs_flush: bool,
    /// The purpose and the command hashes of each unfinished proposal, by request token.
    pub(crate) proposals: BTreeMap<u64, (Purpose, Vec<u64>)>,
    /// The completed proposals that the simulator has not read yet.
    pub(crate) completions: Arc<Mutex<Vec<Completion>>>,
    /// The registers of pending reads, by request token.
    pub(crate) reads: BTreeMap<u64, u16>,
    /// For pending bounded-staleness reads, the client ID and the lowest acceptable index.
    pub(crate) stale: BTreeMap<u64, (u64, Index)>,
    /// Events queued while the process is busy, oldest first.
    pub(crate) inbox: VecDeque<Event>,
    /// True if an event is scheduled to process the inbox.
    pub(crate) has_wake: bool,
    /// The durable writes whose completion is already scheduled.
    scheduled: BTreeSet<u64>,
    /// The state machine's reports.
    apply_log: ApplyLog,
    /// The number of registers.
    keys: u16,
    /// The source of this node's latencies and seeds.
    random: Random,
}

impl Node {
    /// Creates a stopped node with an empty disk.
    pub(crate) fn new(id: ReplicaId, swarm: &Swarm) -> Self {
        let mut random = swarm.stream(&format!("node {id}"));
        let disk = new_disk(random.next_u64());
        let spread = swarm.clock_spread();
        let rate = 1000 - spread / 2 + random.below(spread + 1);
        Self {
            id,
            disk,
            health: Health::default(),
            state: State::Down,
            controller: None,
            lifetime: 0,
            rewrites: 0,
            scrub_chance: [0, 0, 16, 1000][swarm.stream("scrub").index(4)],
            has_existed: false,
            is_joining: false,
            is_gone: false,
            clock: Clock::new(u32::try_from(rate).unwrap_or(1000)),
            ready_at: Time(0),
            cost: 20,
            latency: (50, 400),
            hang: 0,
            on_disk: (id, Index(0)),
            misses_maps_until: Time(0),
            leader: None,
            redis: Arc::default(),
            expiry: ActiveExpiry::default(),
            expiry_due: Time(0),
            apply_thread: ApplyThread::Idle,
            rounds: VecDeque::new(),
            consumers: VecDeque::new(),
            audience: None,
            prepared: Vec::new(),
            needs_flush: false,
            proposals: BTreeMap::new(),
            completions: Arc::default(),
            reads: BTreeMap::new(),
            stale: BTreeMap::new(),
            inbox: VecDeque::new(),
            has_wake: false,
            scheduled: BTreeSet::new(),
            apply_log: ApplyLog::default(),
            keys: swarm.shape.keys,
            random,
        }
    }

    /// Starts a new process. A node that has no map and is not a new founder joins with the map
    /// `offered`. Without one, it stays down.
    ///
    /// # Errors
    ///
    /// Returns the replica's error, in which case the node stays down.
    pub(crate) fn open(
        &mut self,
        swarm: &Swarm,
        catalog: Catalog,
        offered: Option<Arc<ClusterMap>>,
    ) -> Result<()> {
        assert!(matches!(self.state, State::Down), "the node is already running");
        self.lifetime += 1;
        self.rewrites = 0;
        self.apply_log = ApplyLog::default();
        self.health.faults_before = self.disk.counters().faults;
        self.health.was_full = self.health.is_full;
        let mut options = options(self.id, swarm);
        options.seed = self.random.next_u64();
        options.replaces_unusable = self.health.is_corrupt && self.random.chance(500);
        let mut redis = Shared::default();
        redis.limits = news::LIMITS;
        self.audience = Some(Audience::new(&redis));
        self.redis = Arc::new(redis);
        self.redis.host.get_or_init(|| Box::new(ScriptHost::default()));
        self.redis.cache.set_len_max([0, 1 << 20][self.random.index(2)]);
        let machine = RecordingMachine::new(self.redis.clone(), catalog, self.apply_log.clone());
        let (disk, config) = (self.disk.mount(), group_config(self.id, swarm));
        let Some(controller) = self.open_controller(disk.clone(), swarm, offered)? else {
            self.crash(Fault::Kill);
            return Ok(());
        };
        let group = GroupMember::open(disk, Path::new(DIR), options, config, Box::new(machine))?;
        self.controller = Some(controller);
        self.has_existed = true;
        self.health.refusals = 0;
        self.state = State::Up(Box::new(group));
        Ok(())
    }

    fn open_controller(
        &mut self,
        disk: Arc<dyn Disk>,
        swarm: &Swarm,
        offered: Option<Arc<ClusterMap>>,
    ) -> Result<Option<Controller>> {
        let dir = Path::new(DIR);
        let seed = self.random.next_u64();
        let config = ControlConfig { tick_us: swarm.shape.tick, seed };
        if let Some(controller) = Controller::open(disk.clone(), dir, config.clone())? {
            return Ok(Some(controller));
        }

        // A founder that has run before may have made promises, so it needs a new directory id.
        let (directory, map) = match offered {
            _ if !self.is_joining && !self.has_existed => {
                (DirectoryId(self.id.0), first_map(swarm))
            }
            Some(map) => (DirectoryId(seed), Arc::unwrap_or_clone(map)),
            None => return Ok(None),
        };
        Controller::create(disk, dir, config, NodeId::hosting(self.id), directory, map).map(Some)
    }

    /// Returns the time on the clock that the process uses for leases, in microseconds.
    pub(crate) fn now_us(&self, now: Time) -> u64 {
        match canary::is_on(canary::LEASE_BY_WALL_CLOCK) {
            true => self.clock.wall_ms(now) * 1000,
            false => self.clock.steady_us(now),
        }
    }

    /// Delivers an input, and ends the round unless more input is queued. Apply tasks run at once,
    /// unless `delays_apply` is set. Does nothing if the process is down.
    ///
    /// # Errors
    ///
    /// Returns the replica's error.
    pub(crate) fn step(
        &mut self,
        mut input: Input,
        now: Time,
        delays_apply: bool,
        effects: &mut Effects,
    ) -> Result<()> {
        let now = Now { steady_us: self.now_us(now), wall_ms: self.clock.wall_ms(now) };
        let State::Up(group) = &mut self.state else { return Ok(()) };
        let mut result = Ok(());
        loop {
            // The server ends every round. To save time, skip those with nothing left to do.
            self.needs_flush = match &input {
                Input::Tick | Input::Flush => false,
                // A message can confirm a round without changes, and release a reply to a peer.
                Input::Received(_, PeerMessage::Raft(_))
                | Input::Replica(_)
                | Input::Applied(_) => self.needs_flush || group.has_pending_proposals(),
                _ => true,
            };
            let stepped = group.step(input, now, effects);
            let replica = group.replica();
            self.on_disk =
                (replica.hard_state().id, replica.db().durable().max(replica.db().applied()));
            match stepped {
                Ok(()) => {}
                Err(error @ Error::Message { .. }) => result = Err(error),
                Err(error) => return Err(error),
            }
            input = match effects.apply.take_if(|_| !delays_apply) {
                Some(task) => Input::Applied(task.run()),
                None if self.needs_flush && self.inbox.is_empty() => Input::Flush,
                None => return result,
            };
        }
    }

    /// Runs all rounds that can run.
    pub(crate) fn run_executor(&mut self, now: Time) {
        let now = Now { steady_us: self.now_us(now), wall_ms: self.clock.wall_ms(now) };
        if let State::Up(group) = &self.state {
            run_rounds(group, now, &mut self.rounds);
        }
    }

    /// Runs a step of the scrub on some ticks, in place of the store's background job.
    pub(crate) fn scrub(&mut self) {
        if self.scrub_chance > 0
            && self.random.chance(self.scrub_chance)
            && let Some(replica) = self.replica()
        {
            replica.db().scrub(64 << 10);
        }
    }

    /// Returns the number of reads that the process has answered under a lease.
    pub(crate) fn lease_reads(&self) -> u64 {
        self.replica().map_or(0, RaftReplica::lease_reads)
    }

    /// Returns the replica if it is running.
    pub(crate) fn replica(&self) -> Option<&RaftReplica> {
        self.group().map(GroupMember::replica)
    }

    /// Returns the node's member of the group if it is running.
    pub(crate) fn group(&self) -> Option<&GroupMember> {
        match &self.state {
            State::Up(group) => Some(group),
            State::Down | State::Lost => None,
        }
    }

    /// Returns true if the process is running.
    pub(crate) fn is_up(&self) -> bool {
        self.replica().is_some()
    }

    /// Ends the process, if any, and applies a power cut or a kill to the disk.
    pub(crate) fn crash(&mut self, fault: Fault) {
        if self.disk.restart().is_none() {
            match fault {
                Fault::PowerCut => self.disk.power_cut(),
                _ => self.disk.kill(),
            }
        }
        self.forget();
    }

    /// Shuts the process down cleanly.
    ///
    /// # Errors
    ///
    /// Returns the replica's error. The process has ended either way.
    pub(crate) fn close(&mut self) -> Result<()> {
        self.apply_thread = ApplyThread::Idle;
        let closed = match std::mem::replace(&mut self.state, State::Down) {
            State::Up(group) => group.close(),
            State::Down | State::Lost => Ok(()),
        };
        self.disk.kill();
        self.forget();
        closed
    }

    fn forget(&mut self) {
        if !matches!(self.state, State::Lost) {
            self.state = State::Down;
        }
        self.controller = None;
        self.leader = None;
        self.expiry = ActiveExpiry::default();
        self.apply_thread = ApplyThread::Idle;
        self.needs_flush = false;
        self.rounds.clear();
        self.consumers.clear();
        self.audience = None;
        self.proposals.clear();
        self.completions = Arc::default();
        self.reads.clear();
        self.stale.clear();
        self.scheduled.clear();
        self.inbox.clear();
        self.hang = 0;
        self.ready_at = Time(0);
    }

    /// Cuts the power and swaps in an empty disk.
    pub(crate) fn wipe(&mut self) {
        self.crash(Fault::PowerCut);
        self.disk = new_disk(self.random.next_u64());
        self.health.is_corrupt = true;
        self.health.is_blank = true;
    }

    /// Swaps in an empty disk for a node that was lost.
    pub(crate) fn replace(&mut self) {
        self.state = State::Down;
        self.wipe();
        self.health.stops = 0;
        self.is_gone = false;
    }

    /// Stops the node until its disk is replaced.
    pub(crate) fn lose(&mut self) {
        self.forget();
        self.state = State::Lost;
    }

    /// Returns the state machine's actions since the last call.
    pub(crate) fn apply_events(&self) -> Vec<ApplyEvent> {
        self.apply_log.take()
    }

    /// Returns the ID and latency of each durable write submitted since the last call.
    pub(crate) fn new_writes(&mut self) -> Vec<(u64, u64)> {
        let mut new = Vec::new();
        for id in self.disk.in_flight_ids() {
            if self.scheduled.insert(id) {
                let (least, most) = self.latency;
                let duration = least + self.random.below(most - least + 1);
                new.push((id, duration + std::mem::take(&mut self.hang)));
            }
        }
        new
    }

    /// Completes a durable write if it is still in flight.
    pub(crate) fn complete(&mut self, write: u64) -> bool {
        self.scheduled.remove(&write);
        self.disk.complete_id(write)
    }

    /// Returns true if a disk fault has hit this process. An armed fault that never fired does not
    /// count.
    pub(crate) fn hit_fault(&self) -> bool {
        self.health.was_full || self.disk.counters().faults > self.health.faults_before
    }

    /// Returns the number of file and directory syncs outside the WAL.
    pub(crate) fn syncs(&self) -> u64 {
        let counters = self.disk.counters();
        counters.syncs + counters.directory_syncs
    }

    /// Reads the current value of a register, or 0 if it does not exist.
    ///
    /// # Errors
    ///
    /// Fails if the process is down, the read fails or the value is malformed.
    pub(crate) fn register(&self, key: u16) -> Result<u64> {
        let Some(replica) = self.replica() else {
            return Err(Error::Stopped { reason: "the node is down".into() });
        };
        match redis::get(replica.db(), &self.redis, None, &register_key(key))? {
            None => Ok(0),
            Some(bytes) => read_register(&bytes).ok_or_else(|| {
                let reason = format!("register {key} has {} bytes", bytes.len());
                Error::Stopped { reason }
            }),
        }
    }

    /// Returns the applied index and the digest of the registers and traces.
    ///
    /// # Errors
    ///
    /// Returns the store's read error.
    pub(crate) fn digest(&self) -> strandline_engine::Result<(Index, Digest)> {
        let mut digest = Digest::default();
        let index = self.visit(|key, value| digest.add(&key, value))?;
        Ok((index, digest))
    }

    /// Returns the applied index and all registers and traces.
    ///
    /// # Errors
    ///
    /// Returns the store's read error.
    pub(crate) fn pairs(&self) -> strandline_engine::Result<(Index, Pairs)> {
        let mut pairs = Vec::new();
        let index = self.visit(|key, value| pairs.push((key, value.to_vec())))?;
        Ok((index, pairs))
    }

    /// Visits the registers and traces in key order, and returns the applied index.
    fn visit(&self, mut visitor: impl FnMut(Vec<u8>, &[u8])) -> strandline_engine::Result<Index> {
        let Some(db) = self.replica().map(RaftReplica::db) else { return Ok(Index(0)) };
        let view = db.view();
        for key in (0..self.keys).map(register_key) {
            if let Some(value) = redis::get(db, &self.redis, Some(&view), &key)? {
                visitor(key, &value);
            }
        }
        if let Some(traces) = db.keyspace(TRACES) {
            for pair in view.range(traces, Range::all()) {
                let (key, value) = pair?;
                visitor(key, &value);
            }
        }
        Ok(view.index())
    }
}

fn new_disk(seed: u64) -> Arc<SimulatedDisk> {
    let disk = SimulatedDisk::new(seed);
    disk.set_stepped(true);
    disk
}

/// Returns true if the error can be the replica's response to a corrupt or foreign disk.
pub(crate) fn is_detection(error: &Error) -> bool {
    matches!(error, Error::Identity { .. } | Error::Corruption { .. })
        || matches!(error, Error::Wal(_) | Error::Engine(_))
}

/// Returns true if the error reports a corrupt or unreadable file in the state directory.
pub(crate) fn is_state_file(error: &Error) -> bool {
    use strandline_wal::Error as Corruption;
    let Error::Engine(strandline_engine::Error::Wal(error)) = error else { return false };
    match error {
        Corruption::Io { path, .. } | Corruption::Corruption { path, .. } => {
            let is_state = path.parent().is_some_and(|dir| dir.ends_with("state"));
            is_state && (error.is_unreadable() || matches!(error, Corruption::Corruption { .. }))
        }
        _ => false,
    }
}

/// Returns the group's settings. The list of nodes names every node that the run can create.
fn group_config(id: ReplicaId, swarm: &Swarm) -> GroupConfig {
    let count = match swarm.strength(FaultClass::Membership) {
        Some(_) => u64::try_from(NODES_MAX).expect("the number is small"),
        None => swarm.shape.replicas,
    };
    GroupConfig { nodes: node_list(id, count, swarm), tick_us: swarm.shape.tick }
}

/// Returns the map on which the founders have agreed. Each first directory has the id of its node.
fn first_map(swarm: &Swarm) -> ClusterMap {
    let count = swarm.shape.replicas;
    ClusterMap::founding(&node_list(ReplicaId(1), count, swarm))
        .with_mode(swarm.mode())
        .with_directories((1..=count).map(|id| (NodeId(id), DirectoryId(id))))
}

/// Returns the list of the first `count` nodes, as node `id` knows it.
fn node_list(id: ReplicaId, count: u64, swarm: &Swarm) -> NodeList {
    let describe = |number| {
        let role = if swarm.is_witness(ReplicaId(number)) { "+witness" } else { "" };
        format!("{number}=localhost:{number}{role}")
    };
    let list = (1..=count).map(describe).collect::<Vec<_>>().join(",");
    NodeList::parse_peers(NodeId::hosting(id).0, &list).expect("the list is valid")
}

/// Returns the engine options for this run.
fn engine_options(swarm: &Swarm) -> strandline_engine::Options {
    let mut options = strandline_engine::Options {
        memtable_size: swarm.shape.memtable_size,
        block_cache_size: 1 << 20,
        block_size: 1 << 10,
        table_size: 64 << 10,
        level_1_size: 256 << 10,
        ..strandline_engine::Options::default()
    };
    if let Some(strength) = swarm.strength(FaultClass::ValueFiles) {
        options.large_value_len_min = [1, 8, 100][swarm.stream("value files").index(3)];
        options.garbage_percent_max = 50 - u32::try_from(strength / 21).unwrap_or(0);
        options.level_0_trigger = 2;
    }
    options
}

/// Returns the replica options for this run. Sizes are small so that a short run fills segments and
/// tables.
fn options(id: ReplicaId, swarm: &Swarm) -> Options {
    let shape = &swarm.shape;
    // Large segments would keep a short log from being trimmed.
    let grows_segments =
        swarm.strength(FaultClass::SmallLogs).is_none() && swarm.stream("segments").chance(300);
    let db = DbOptions {
        wal: strandline_wal::Options {
            segment_size: if grows_segments { 256 << 10 } else { 64 << 10 },
            segment_size_min: 64 << 10,
            preallocated_segments: 1,
            group_size_max: 8 << 10,
            pending_size_max: 64 << 10,
            background: false,
            new_log_id: 1000 + id.0,
            ..strandline_wal::Options::default()
        },
        engine: engine_options(swarm),
        background: false,
        ..DbOptions::default()
    };
    let has_leases = swarm.strength(FaultClass::Leases).is_some();
    let drift_per_mille = swarm.drift_per_mille();
    let is_small = swarm.strength(FaultClass::SmallMessages).is_some();
    let in_flight = 5 - swarm.scaled(FaultClass::SmallMessages, 1, 4);
    let mut random = swarm.stream("options");
    let mut pick = |choices: [u32; 4]| choices[random.index(4)];
    let message_len_max = pick([16 << 10, 16 << 10, 64 << 10, 1 << 20]);
    let snapshot_bytes_per_tick = pick([4 << 20, 256 << 10, 32 << 10, 8 << 10]);
    let lag_bytes_max = pick([0, 0, 256 << 10, 16 << 10]);
    Options {
        id,
        starts_dormant: true,
        is_witness: swarm.is_witness(id),
        election_ticks: shape.election_ticks,
        heartbeat_ticks: shape.heartbeat_ticks,
        lease: has_leases.then_some(LeaseOptions { tick_us: shape.tick, drift_per_mille }),
        quiet_ticks: if has_leases { shape.election_ticks } else { 0 },
        db,
        in_flight_messages_max: if is_small { u32::try_from(in_flight).unwrap_or(1) } else { 64 },
        message_len_max: if is_small { 1 } else { message_len_max },
        uncommitted_len_max: if is_small { 8 << 10 } else { 1 << 20 },
        retention_bytes_max: match swarm.strength(FaultClass::SmallLogs) {
            Some(strength) => (256 << 10) - strength * 190 * 1024 / 1000,
            None => 64 << 20,
        },
        snapshot_bytes_per_tick,
        lag_bytes_max: (lag_bytes_max > 0).then_some(u64::from(lag_bytes_max)),
        ..Options::default()
    }
}
