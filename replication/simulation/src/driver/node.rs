//! A simulated machine: a disk, a clock, and at most one replica process. A host with replicas of
//! several groups has a node for each, and they crash together.
//!
//! A crash ends the process and invalidates its file handles, and the simulated disk decides which
//! data survives. Each restart begins a new process *lifetime*. A replica may refuse to open on a
//! corrupt disk. The node is then *lost* until its disk is replaced.
//!
//! A process handles one event at a time. While it is busy or paused, its events queue up until
//! [`Node::ready_at`].
//!
//! A *pass* is a batch of inputs to the replica. It ends with a tick or with `Input::Flush`, which
//! releases the proposals and replies of the batch and has nothing to do with memtables.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};

use strandline_disk::simulated::{Fault, Random, SimulatedDisk};
use strandline_disk::{Disk, canary};
use strandline_engine::{Engine, Index};
use strandline_replication::group::{
    Completion, Effects, GroupMember, Input, Load, NodeId, Now, PeerMessage, Round,
};
use strandline_replication::{Error, RaftReplica, ReplicaId, Result, Status};

use super::threads::{ApplyThread, DiskThread};
use super::{Address, Queued, Scenario};
use crate::world::swarm::Swarm;
use crate::world::time::{Clock, SECOND, Time};

/// The replica's directory on its disk.
pub const DIR: &str = "/replica";

/// The processing time per event on a healthy node, in microseconds.
pub const COST: u64 = 20;

/// The most time that a [`Limp`] adds to one task. That time is fixed when the task starts, so it
/// would otherwise outlast the end of the fault by minutes.
const LIMP_MAX: u64 = 5 * SECOND;

/// Returns the id under which the simulation knows the node of `replica`. A replica id is a node id
/// and a generation, which changes when the disk is replaced. This id has generation 0.
pub fn host(replica: ReplicaId) -> ReplicaId {
    host_of_node(NodeId::hosting(replica))
}

/// Like [`host`], for a node id.
pub(super) fn host_of_node(node: NodeId) -> ReplicaId {
    ReplicaId::new(node, 0)
}

/// The faults that have affected a node's disk.
#[derive(Clone, Debug, Default)]
pub struct Health {
    /// The disk had bit rot, a misdirected write or a wipe, so the replica may refuse its contents.
    pub is_corrupt: bool,
    /// A wipe is the only corruption of this disk.
    pub is_blank: bool,
    /// The disk's fault count when the process started.
    pub(super) faults_before: u64,
    /// The disk is full now.
    pub(super) is_full: bool,
    /// The disk has been full at some time since the process started.
    pub(super) was_full: bool,
    /// The number of times that the process stopped with an error.
    pub stops: u32,
    /// The number of consecutive unexplained failures to open.
    pub(super) refusals: u32,
}

impl Health {
    /// Records that data on the disk was corrupted.
    pub fn corrupt(&mut self) {
        self.is_corrupt = true;
        self.is_blank = false;
    }
}

/// The microseconds that each operation of one kind takes on a disk whose WAL still syncs quickly.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limp {
    read: u64,
    /// A write outside the WAL, as that of a table.
    write: u64,
    /// A call that creates, opens, lists, renames or removes a file.
    metadata: u64,
}

impl Limp {
    /// Makes one kind of operation, chosen at random, take `time`.
    pub fn random(random: &mut Random, time: u64) -> Self {
        match random.below(3) {
            0 => Self { read: time, ..Self::default() },
            1 => Self { write: time, ..Self::default() },
            _ => Self { metadata: time, ..Self::default() },
        }
    }

    /// The time that a read takes.
    pub fn read(self) -> u64 {
        self.read
    }

    /// Returns the time that this adds to the operations between `before` and `after`.
    pub(super) fn time(self, before: DiskUse, after: DiskUse) -> u64 {
        let time = self.read * (after.reads - before.reads)
            + self.write * (after.writes - before.writes)
            + self.metadata * (after.metadata - before.metadata);
        time.min(LIMP_MAX)
    }
}

/// A machine with a disk and possibly a running replica.
pub struct Node<S: Scenario> {
    /// The node's ID. Its replica gets IDs of later generations when the disk is replaced.
    pub id: ReplicaId,
    /// The machine's disk.
    pub disk: Arc<SimulatedDisk>,
    /// An undamaged copy of the disk, which the operator puts back if the next start is refused.
    pub spare_disk: Option<Arc<SimulatedDisk>>,
    /// The faults that have affected the disk.
    pub health: Health,
    /// The replica process.
    pub process: Option<Process<S>>,
    /// The number of the current process lifetime, starting at 1.
    pub lifetime: u64,
    /// The chance, in thousandths, that the store is scrubbed on a tick.
    scrub_chance: u32,
    /// True if the replica has been opened before, so an empty directory means data loss.
    pub has_existed: bool,
    /// True if the process stays down until the disk is replaced.
    pub is_lost: bool,
    /// True if the machine is permanently lost.
    pub is_gone: bool,
    /// The node's clock.
    pub clock: Clock,
    /// The time at which the process can handle its next event.
    pub ready_at: Time,
    /// True if an event is scheduled to process the inbox.
    pub(super) has_wake: bool,
    /// The processing time per event, in microseconds.
    pub cost: u64,
    /// The minimum and maximum latency of a durable write, in microseconds.
    pub latency: (u64, u64),
    /// An extra delay for the next durable write, in microseconds.
    pub hang: u64,
    /// The operations outside the WAL that are slow.
    pub limp: Limp,
    /// After the latest step: the replica id that is stored on the disk, and the higher of the
    /// durable and the applied index.
    pub on_disk: (ReplicaId, Index),
    /// The source of this node's latencies and seeds.
    pub random: Random,
}

/// The part of a node that a crash destroys.
pub struct Process<S: Scenario> {
    /// The replica.
    pub group: GroupMember,
    /// The scenario's state in this process.
    pub program: S::Program,
    /// The leader that the process knows.
    pub leader: Option<ReplicaId>,
    /// True if the process has inputs that wait for the end of the pass.
    pub needs_flush: bool,
    /// True if an event is scheduled for the time at which the replica wants a flush.
    pub(super) has_timer: bool,
    /// When the replica was told to stop, on the node's steady clock.
    pub(super) stopping_since_us: Option<u64>,
    /// Events queued while the process is busy, oldest first.
    pub(super) inbox: VecDeque<Queued<S>>,
    /// The delayed apply task or its result.
    pub(super) apply_thread: ApplyThread,
    pub(super) disk_thread: DiskThread,
    /// For each peer, the number of messages that have arrived, and when each later one will.
    pub(super) links: BTreeMap<NodeId, (usize, VecDeque<Time>)>,
    /// The executor's rounds that have run, but whose results have not reached the replica.
    pub(super) rounds: VecDeque<Round>,
    /// The loads that wait for slow reads. The disk serves one at a time.
    pub(super) loads: VecDeque<Load>,
    /// The completed proposals that the simulator has not read yet.
    pub(super) completions: Arc<Mutex<Vec<Completion>>>,
    /// The durable writes whose completion is already scheduled.
    pub(super) scheduled: BTreeSet<u64>,
    /// The value file rewrites that are already counted.
    pub(super) rewrites: u64,
}

impl<S: Scenario> Process<S> {
    pub(super) fn new(group: GroupMember, program: S::Program) -> Self {
        Self {
            group,
            program,
            leader: None,
            needs_flush: false,
            has_timer: false,
            stopping_since_us: None,
            inbox: VecDeque::new(),
            apply_thread: ApplyThread::Idle,
            disk_thread: DiskThread::default(),
            links: BTreeMap::new(),
            rounds: VecDeque::new(),
            loads: VecDeque::new(),
            completions: Arc::default(),
            scheduled: BTreeSet::new(),
            rewrites: 0,
        }
    }

    /// Returns the replica's engine.
    pub fn engine(&self) -> &Engine {
        self.group.replica().engine()
    }

    /// Returns true if the pass must end, because no further input is queued for it.
    pub(super) fn must_flush(&self) -> bool {
        self.needs_flush && self.inbox.is_empty()
    }
}

impl<S: Scenario> Node<S> {
    /// Creates a stopped node with an empty disk. In one run of eight, no disk has hard links.
    pub(super) fn new(id: S::Address, swarm: &Swarm) -> Self {
        let mut random = swarm.stream(&format!("node {id}"));
        let disk = new_disk(random.next_u64(), !swarm.stream("hard links").chance(125));
        let spread = swarm.clock_spread();
        disk.set_windows_rules(S::TRIES_WINDOWS_RULES && swarm.stream("windows").chance(125));
        // 1000 is true time. The rates are spread evenly around it.
        let rate = 1000 - spread / 2 + random.below(spread + 1);
        Self {
            id: id.host(),
            disk,
            spare_disk: None,
            health: Health::default(),
            process: None,
            lifetime: 0,
            scrub_chance: [0, 0, 16, 1000][swarm.stream("scrub").index(4)],
            has_existed: false,
            is_lost: false,
            is_gone: false,
            clock: Clock::new(u32::try_from(rate).unwrap_or(1000)),
            ready_at: Time(0),
            has_wake: false,
            cost: COST,
            latency: swarm.shape.write_latency,
            hang: 0,
            limp: Limp::default(),
            on_disk: (id.host(), Index(0)),
            random,
        }
    }

    /// Reads the clocks of the process.
    pub fn now(&self, time: Time) -> Now {
        let wall_ms = self.clock.wall_ms(time);
        let is_buggy = canary!("simulation/lease-by-wall-clock");
        let steady_us = if is_buggy { wall_ms * 1000 } else { self.clock.steady_us(time) };
        Now { steady_us, wall_ms }
    }

    /// Returns the group's time as the replica knows it, or else the node's own wall clock.
    pub fn group_time_ms(&self, time: Time) -> u64 {
        let Now { steady_us, wall_ms } = self.now(time);
        let known = |process: &Process<S>| process.group.shared().time().at(steady_us);
        self.process.as_ref().and_then(known).unwrap_or(wall_ms)
    }

    /// Delivers an input, and ends the pass unless more input is queued. Apply tasks run at once,
    /// unless `delays_apply` is set. Does nothing if the process is down.
    ///
    /// # Errors
    ///
    /// Returns the replica's error.
    pub(super) fn step(
        &mut self,
        mut input: Input,
        now: Time,
        delays_apply: bool,
        effects: &mut Effects,
    ) -> Result<()> {
        let now = self.now(now);
        let Some(process) = &mut self.process else { return Ok(()) };
        let mut result = Ok(());
        loop {
            // A real node ends every pass with a flush. To save time, the simulation skips the
            // flush after inputs that leave nothing for it to do.
            process.needs_flush = match &input {
                Input::Tick | Input::Flush => false,
                // These need a flush only while proposals are pending. For example, a message can
                // confirm the leadership for a round that changed nothing, which releases the reply
                // to a forwarded request.
                Input::Received(_, PeerMessage::Raft(_))
                | Input::Replica(_)
                | Input::Applied(_) => process.needs_flush || process.group.has_pending_proposals(),
                _ => true,
            };
            let stepped = process.group.step(input, now, effects);
            let durable = process.engine().durable().max(process.engine().applied());
            self.on_disk = (process.group.replica().hard_state().id, durable);

            match stepped {
                Ok(()) => {}
                // An invalid message does not stop the replica, so its pass must still be finished.
                Err(error @ Error::Message { .. }) => result = Err(error),
                Err(error) => return Err(error),
            }
            input = match effects.apply.take_if(|_| !delays_apply) {
                Some(task) => Input::Applied(task.run()),
                None if process.must_flush() => Input::Flush,
                None => return result,
            };
        }
    }

    /// Runs a step of the scrub on some ticks, in place of the store's background job.
    pub(super) fn scrub(&mut self) {
        if self.scrub_chance > 0
            && self.random.chance(self.scrub_chance)
            && let Some(process) = &self.process
        {
            process.engine().scrub(64 << 10);
        }
    }

    /// Returns the replica if it is running.
    pub fn replica(&self) -> Option<&RaftReplica> {
        Some(self.process.as_ref()?.group.replica())
    }

    /// Returns the status of the replica if it is running.
    pub fn status(&self) -> Option<Status> {
        self.replica().map(RaftReplica::status)
    }

    /// Returns true if the process is running.
    pub fn is_up(&self) -> bool {
        self.process.is_some()
    }

    /// Returns true if the replica has detected injected corruption in its state.
    pub fn has_corrupt_state(&self) -> bool {
        let knows = self.replica().is_some_and(|replica| replica.engine().corruption().is_some());
        knows && self.health.is_corrupt && !self.disk.is_down()
    }

    /// Returns true if an operation of this process may have failed.
    pub fn has_seen_disk_errors(&self) -> bool {
        self.health.was_full || self.faults() > 0
    }

    /// Fills the disk, or frees it again.
    pub fn set_full(&mut self, is_full: bool) {
        self.disk.set_full(is_full);
        self.health.is_full = is_full;
        self.health.was_full |= is_full;
    }

    /// Ends the process, if any, and applies a power cut or a kill to the disk.
    pub fn crash(&mut self, fault: Fault) {
        // A crash that was injected into a disk operation takes the place of `fault`. Either way
        // the disk crashes before the process is dropped, so that no destructor can write to it.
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
    pub fn close(&mut self) -> Result<()> {
        let Some(process) = self.process.take() else { return Ok(()) };
        drop((process.apply_thread, process.disk_thread, process.loads));
        let closed = process.group.close();
        self.disk.kill();
        self.forget();
        closed
    }

    fn forget(&mut self) {
        self.process = None;
        self.hang = 0;
        self.ready_at = Time(0);
    }

    /// Cuts the power and swaps in an empty disk.
    pub fn wipe(&mut self) {
        let has_windows_rules = self.disk.has_windows_rules();
        self.crash(Fault::PowerCut);
        self.disk = new_disk(self.random.next_u64(), self.disk.has_hard_links());
        self.health.is_corrupt = true;
        self.health.is_blank = true;
        self.disk.set_windows_rules(has_windows_rules);
    }

    /// Stops the node until its disk is replaced.
    pub fn lose(&mut self) {
        self.forget();
        self.is_lost = true;
    }

    /// Returns the ID and latency of each durable write submitted since the last call.
    pub(super) fn new_writes(&mut self) -> Vec<(u64, u64)> {
        let mut new = Vec::new();
        for id in self.disk.in_flight_ids() {
            if self.process.as_mut().is_some_and(|process| process.scheduled.insert(id)) {
                let (least, most) = self.latency;
                let duration = least + self.random.below(most - least + 1);
                new.push((id, duration + std::mem::take(&mut self.hang)));
            }
        }
        new
    }

    /// Returns the number of disk faults that have hit this process. An armed fault that never
    /// fired does not count.
    pub(super) fn faults(&self) -> u64 {
        self.disk.counters().faults.saturating_sub(self.health.faults_before)
    }

    /// Counts the disk's operations so far.
    pub fn disk_use(&self) -> DiskUse {
        let counters = self.disk.counters();
        let syncs = counters.syncs + counters.directory_syncs;
        let of_data = counters.reads + counters.writes + counters.durable_writes + syncs;
        DiskUse {
            operations: self.disk.operations(),
            syncs,
            reads: counters.reads,
            writes: counters.writes,
            metadata: counters.operations - of_data,
        }
    }
}

/// The number of operations that a disk has seen, and of the syncs outside the WAL among them.
#[derive(Clone, Copy, Debug)]
pub struct DiskUse {
    pub(super) operations: u64,
    pub(super) syncs: u64,
    reads: u64,
    writes: u64,
    metadata: u64,
}

fn new_disk(seed: u64, has_hard_links: bool) -> Arc<SimulatedDisk> {
    let disk = SimulatedDisk::new(seed);
    disk.set_hard_links(has_hard_links);
    // Durable writes stay in flight until an event of the simulation completes them.
    disk.set_stepped(true);
    disk
}
