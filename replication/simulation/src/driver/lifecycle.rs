//! Starts and crashes replicas, and judges whether a fault explains the errors that they stop with.
//!
//! An error is *excused* if an injected fault can have caused it: a failed disk operation, a full
//! disk or corruption. The replica then restarts, or gets a new disk. Any other error is a
//! violation.
//!
//! The event loop calls these methods when a start or a crash is due, or when a step fails.
//! Scenarios call the public ones to inject faults. A *host* is a machine, with one *node* for each
//! of its replicas. A node is *lost* while it waits for a new disk, and *gone* if its machine has
//! been taken away for good.
//!
//! `self.swarm` has the fault classes and the cluster parameters that the seed has chosen. Delays
//! are in microseconds, and `chance(n)` is true with a probability of `n` in 1,000.

use std::path::Path;
use std::sync::Arc;

use strandline_disk::Disk;
use strandline_disk::simulated::{Fault, SimulatedDisk};
use strandline_replication::group::{GroupMember, Input, NodeId};
use strandline_replication::{Error, ReplicaId, Result};

use super::node::{COST, DIR, Limp, Node, Process};
use super::options::{group_config, options};
use super::{Address, DriverEvent, ProcessEvent, Scenario, World};
use crate::world::network::{LinkFaults, Partition};
use crate::world::swarm::FaultClass;
use crate::world::time::{MILLISECOND, Time};
use crate::world::violation::{CheckResult, ensure};

/// The number of error stops after which a replica on a corrupt disk is given up.
const STOPS_MAX: u32 = 5;

/// The number of times that opening a replica tries a read before treating the data as unreadable.
const READ_ATTEMPTS: u64 = 2;

/// The interval at which a node without a map looks for a node that admits it.
const ADMISSION_RETRY: u64 = 50 * MILLISECOND;

impl<S: Scenario> World<S> {
    /// Adds a node with an empty disk, which starts after a delay.
    pub fn add_node(&mut self, id: S::Address, delay: u64) {
        self.nodes.insert(id, Node::new(id, &self.swarm));
        self.start_after(id, delay);
    }

    /// Schedules a start of the node's host.
    pub fn start_after(&mut self, id: S::Address, delay: u64) {
        self.queue.after(delay, DriverEvent::Start(id.host()));
    }

    /// Starts a new process on a node that is down.
    pub(super) fn start_replica(&mut self, id: S::Address) -> CheckResult {
        if self.nodes[&id].is_up() || self.nodes[&id].is_lost {
            return Ok(());
        }
        let process = match self.open_replica(id) {
            Ok(Some(process)) => process,
            Ok(None) => {
                self.trace(|| format!("{id} waits for a node that admits it"));
                self.node(id).crash(Fault::Kill);
                self.start_after(id, ADMISSION_RETRY);
                return Ok(());
            }
            Err(error) => return self.refused_to_open(id, &error),
        };
        self.trace(|| format!("{id} starts"));
        self.broadcasts.on_subscriptions_end(id);

        // The WAL has evidence that synced writes are missing.
        if let Some(loss) = process.engine().recovery().proven_loss() {
            let is_excused =
                self.nodes[&id].health.is_corrupt || self.nodes[&id].faults() >= READ_ATTEMPTS;
            ensure!(is_excused, Opening, "replica {id} reports a loss on a healthy disk: {loss}");
        }

        let is_corrupt = process.group.replica().status().state_corruption.is_some();
        let node = self.node(id);
        node.process = Some(process);
        node.has_existed = true;
        node.spare_disk = None;
        node.health.refusals = 0;
        if is_corrupt && !node.health.is_corrupt {
            // No corruption was injected, so only repeated read errors can explain this. The leader
            // would repair the state with a snapshot, which would hide a bug unless it is checked
            // here.
            let is_excused = node.faults() >= READ_ATTEMPTS;
            ensure!(is_excused, Opening, "the state of replica {id} is corrupt on a healthy disk");
            node.health.corrupt();
        }

        let tick = self.nodes[&id].clock.duration(self.swarm.shape.tick);
        // Real nodes do not tick in step.
        let first = self.random.below(tick + 1);
        self.schedule_in(id, first, ProcessEvent::Tick);
        self.schedule_in(id, MILLISECOND, ProcessEvent::Work);
        S::started(self, id)?;
        self.step(id, Input::Flush)
    }

    /// Opens the replica in a new process. Returns `None` if the scenario does not let it start
    /// yet.
    fn open_replica(&mut self, id: S::Address) -> Result<Option<Process<S>>> {
        let mut options = options(id, &self.swarm);
        let node = self.node(id);
        assert!(!node.is_up(), "two processes must not share a disk");
        // The new lifetime cancels the events of the previous process. The faults that hit that
        // process excuse no error of this one.
        node.lifetime += 1;
        node.health.faults_before = node.disk.counters().faults;
        node.health.was_full = node.health.is_full;
        options.seed = node.random.next_u64();
        options.replaces_unusable = node.health.is_corrupt && node.random.chance(500);

        let mut disk: Arc<dyn Disk> = node.disk.mount();
        if S::HAS_RESERVE {
            disk = strandline_engine::with_reserve(disk, Path::new(DIR));
        }
        let Some((machine, program)) = S::launch(self, id, &disk, &mut options)? else {
            return Ok(None);
        };
        let config = group_config(id.host(), &self.swarm);
        let group = GroupMember::open(disk, Path::new(DIR), options, config, machine)?;
        Ok(Some(Process::new(group, program)))
    }

    /// Handles a replica that has failed to open. It is retried, or is given up if its disk is
    /// corrupt. Too many failures in a row without an injected fault are a violation.
    fn refused_to_open(&mut self, id: S::Address, error: &Error) -> CheckResult {
        self.trace(|| format!("{id} does not start: {error}"));
        let delay = 20 * MILLISECOND + self.random.below(200 * MILLISECOND);
        // Whether a snapshot could replace the damaged file. That is not certain if the membership
        // can change, because a replica without peers must refuse to open.
        let is_replaceable = !self.swarm.has(FaultClass::Membership) && is_state_file(error);
        let node = self.node(id);
        let hit_fault = node.faults() > 0;
        node.crash(Fault::Kill);

        if let Some(spare) = node.spare_disk.take() {
            node.disk = spare;
            self.start_after(id, delay);
            return Ok(());
        }
        if node.health.is_corrupt && may_report_corruption(error) && !hit_fault {
            // A corrupt table or manifest must not prevent opening. The replica should open without
            // its state, and wait for a snapshot from the leader.
            ensure!(!is_replaceable, Opening, "replica {id} does not await a snapshot: {error}");
            self.lose(id);
            return Ok(());
        }

        node.health.refusals += u32::from(!hit_fault && !node.health.is_full);
        let is_excused = self.nodes[&id].health.refusals <= self.swarm.shape.refusals_max;
        ensure!(is_excused, Opening, "replica {id} does not open on a healthy disk: {error}");
        self.start_after(id, delay);
        Ok(())
    }

    /// Handles a replica that stops with an error, which is a violation unless a fault explains it.
    pub fn stops(&mut self, id: S::Address, error: &Error) -> CheckResult {
        self.trace(|| format!("{id} stops: {error}"));
        self.stats.stops += 1;
        let node = &self.nodes[&id];
        if node.disk.is_down() {
            return self.dies(id, "while it stopped");
        }

        if let Error::Diverged(conflict) = error {
            return S::diverged(self, id, *conflict);
        }

        // No fault excuses a panic, so check for it first.
        let is_panic =
            matches!(error, Error::Engine(strandline_engine::Error::ApplyPanicked { .. }));
        ensure!(!is_panic, Panic, "on replica {id}: {error}");
        let is_corrupt = node.health.is_corrupt;
        let is_excused =
            node.health.was_full || node.faults() > 0 || is_corrupt && may_report_corruption(error);
        ensure!(is_excused, Opening, "replica {id} stopped without an injected fault: {error}");

        let fault = if self.random.chance(500) { Fault::PowerCut } else { Fault::Kill };
        let node = self.node(id);
        node.health.stops += 1;
        if is_corrupt && node.health.stops > STOPS_MAX {
            // Restarting does not help, so the operator takes the node out of service.
            node.crash(fault);
            self.lose(id);
        } else {
            self.crash(id.host(), fault);
        }
        Ok(())
    }

    /// Takes a replica with a corrupt disk out of service and schedules a disk replacement.
    pub fn lose(&mut self, id: S::Address) {
        self.trace(|| format!("{id} is lost"));
        self.node(id).lose();
        self.stats.lost_replicas += 1;
        let duration = 100 * MILLISECOND + self.random.below(3000 * MILLISECOND);
        self.queue.after(duration, DriverEvent::ReplaceDisk(id));
    }

    /// Restarts a lost replica on an empty disk.
    pub(super) fn restart_on_empty_disk(&mut self, id: S::Address) {
        let node = self.node(id);
        node.wipe();
        node.health.stops = 0;
        node.is_lost = false;
        node.is_gone = false;
        self.start_after(id, MILLISECOND);
    }

    /// Restarts a replica on an earlier copy of its disk. The checker forgets its earlier votes and
    /// acknowledgements, and from now on a term may have two leaders.
    pub fn roll_back(&mut self, id: S::Address, copy: &SimulatedDisk) {
        self.trace(|| format!("{id} is rolled back"));
        self.stats.rollbacks += 1;
        self.crash(id.host(), Fault::PowerCut);

        let node = self.node(id);
        assert!(!node.is_up(), "a running process would keep using the old disk");
        node.disk = copy.fork(node.random.next_u64());
        self.promises.entry(id.group()).or_default().forget(id.host());
    }

    /// Handles an injected crash that fired in the middle of a disk operation.
    pub fn dies(&mut self, id: S::Address, when: &str) -> CheckResult {
        self.trace(|| format!("{id} goes down {when}"));
        self.crash(id.host(), Fault::Kill);
        Ok(())
    }

    /// Crashes the processes of a host and schedules their restart.
    pub fn crash(&mut self, host: ReplicaId, fault: Fault) {
        self.trace(|| format!("{host} crashes: {fault:?}"));
        let verb = if matches!(fault, Fault::PowerCut) { "loses power" } else { "is killed" };
        S::struck(self, format_args!("node {host} {verb}"));

        match fault {
            Fault::PowerCut => self.stats.power_cuts += 1,
            _ => self.stats.kills += 1,
        }
        for id in self.replicas_on(host) {
            let status = self.nodes[&id].status();
            self.stats.states_replaced += status.map_or(0, |status| status.states_replaced);
            self.node(id).crash(fault);
        }

        let is_long = self.has_faults && self.random.chance(100);
        let most = if is_long { self.swarm.shape.outage } else { self.swarm.shape.downtime };
        let downtime = self.swarm.shape.downtime_min + self.random.below(most);
        self.queue.after(downtime, DriverEvent::Start(host));
    }

    /// Partitions the network, preferably at `host`, or crashes that host within 3 ms. Scenarios
    /// with short runs call this to choose the time and the target of a fault themselves.
    pub fn strike_at(&mut self, host: ReplicaId) {
        let kills = self.swarm.has(FaultClass::Kills);
        if self.swarm.has(FaultClass::Partitions) && (!kills || self.random.chance(400)) {
            let shapes = [Partition::Split, Partition::Pair, Partition::OneWay, Partition::Bridge];
            let shape = self.pick(&shapes);
            let hosts: Vec<_> = (1..=self.swarm.shape.replicas).map(ReplicaId).collect();
            let cut = self.network.cut(shape, &hosts, Some(host));
            self.trace(|| format!("a partition begins at {host}: {shape:?}"));

            let duration = self.random.below(500 * MILLISECOND);
            self.queue.after(duration, DriverEvent::Heal(cut));
            let ms = duration / MILLISECOND;
            S::struck(self, format_args!("the network is partitioned at node {host} for {ms} ms"));
        } else if kills {
            self.queue.after(self.random.below(3 * MILLISECOND), DriverEvent::Crash(host));
        }
    }

    /// Kills a running host or cuts its power, unless the faults have ended.
    pub(super) fn crash_host(&mut self, host: ReplicaId) -> CheckResult {
        // The running replicas, which this crash ends.
        let mut lost = self.replicas_on(host);
        lost.retain(|id| self.nodes[id].is_up());
        if !self.has_faults || lost.is_empty() {
            return Ok(());
        }
        if self.swarm.has(FaultClass::PowerCuts) && self.random.chance(500) {
            self.crash(host, Fault::PowerCut);
            return Ok(());
        }

        // After a kill, the operating system closes the host's connections.
        self.crash(host, Fault::Kill);
        let peers: Vec<_> = lost.iter().flat_map(|id| self.replicas_of(id.group())).collect();
        let disconnected = || Input::Disconnected(NodeId::hosting(host));
        for peer in peers {
            self.step(peer, disconnected())?;
        }
        Ok(())
    }

    /// Ends the fault phase: heals the network, clears disk faults and restarts stopped nodes.
    pub fn end_faults(&mut self) {
        self.trace(|| "the fault phase ends".to_owned());
        self.has_faults = false;
        self.network.heal_all();
        self.network.link_faults = LinkFaults::NONE;

        let latency = self.swarm.shape.write_latency;
        for id in self.ids() {
            let node = self.node(id);
            node.disk.clear_faults();
            node.set_full(false);
            node.latency = latency;
            node.hang = 0;
            node.limp = Limp::default();
            node.cost = COST;
            self.wake_at(id, Time(0));
            self.start_after(id, MILLISECOND);
        }
    }
}

/// Returns true if the error can be the replica's response to a corrupt or foreign disk.
fn may_report_corruption(error: &Error) -> bool {
    matches!(error, Error::Identity { .. } | Error::Corruption { .. } | Error::Outdated { .. })
        || matches!(error, Error::Wal(_) | Error::Engine(_))
}

/// Returns true if the error reports a corrupt or unreadable file in the state directory.
fn is_state_file(error: &Error) -> bool {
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
