//! Runs the nodes of a replicated store, and injects one fault after another.
//!
//! 1. All nodes write for a while.
//! 2. The next [`Fault`] of a shuffled list happens, and ends: every node runs again.
//! 3. If a node then needs a Raft snapshot, a second fault usually hits that transfer.
//! 4. The cluster must become *healthy*: every node is a voter, gets a write acknowledged, and
//!    answers a read. Otherwise it hangs. A node that needs one snapshot after another is slower
//!    than the load, which the others do not wait for. It must catch up once the load is throttled.
//!
//! Only a healthy cluster loses a directory, so a majority always keeps its data, as the store
//! requires. All the time, the nodes are asked to read the writes that any of them has
//! acknowledged. At the end they restart without writers, check every key, and must be equal.

use std::hash::{BuildHasher, RandomState};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use strandline_cli_common::error::{Error, Result};
use strandline_disk::random::Random;
use strandline_disk::sync::lock;

use super::{Monitor, fraction, hang};
use crate::disk::directory::remove_tree;
use crate::disk::life::{Activity, Order, Plan, Role, Stop, Task};
use crate::disk::process::Process;

/// The ports of the nodes. Those that the system hands out are higher, so no outgoing connection
/// takes the port of a node that is down.
const PORTS: Range<u16> = 10_000..32_000;
const PORT_ATTEMPTS_MAX: u64 = 1000;
/// The longest time for which a node is down or paused. It allows for several elections.
const OUTAGE_MAX: Duration = Duration::from_secs(2);
/// In this time, the other nodes usually trim the entries that a paused node lacks.
const LONG_PAUSE: Duration = Duration::from_secs(4);
/// A kill during recovery comes within this time after the start.
const RECOVERY_TIME: Duration = Duration::from_millis(300);
/// A node that needs this many snapshots in a row cannot keep up with the load.
const SNAPSHOTS_MAX: u64 = 3;
const THROTTLE_WARNING: &str = "a node needed one Raft snapshot after another until the load was \
    throttled; this machine is too slow or too busy for the full load";
/// The chance that an idle node is asked to read in a tick, in thousandths.
const READ_CHANCE: u32 = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Kill,
    /// The node is killed again while it starts.
    KillTwice,
    KillAll,
    Pause,
    /// The node then needs a snapshot, while it has writes and reads in flight.
    LongPause,
    PauseAll,
    /// The node must finish its calls and close the store, which shows that no thread hangs.
    Close,
    EmptyDirectory,
}

/// One round of faults. A short run thus has each kind.
const FAULTS: [Fault; 10] = {
    use Fault::{Close, EmptyDirectory, Kill, KillAll, KillTwice, LongPause, Pause, PauseAll};
    [Kill, Kill, KillTwice, KillAll, Pause, LongPause, LongPause, PauseAll, Close, EmptyDirectory]
};
const FAULTS_IN_SNAPSHOT: [Fault; 4] = [Fault::Kill, Fault::Kill, Fault::KillAll, Fault::Pause];
/// The power can be cut at any time, and should find a majority that is writing.
const FAULTS_WITH_WITNESS: [Fault; 2] = [Fault::Kill, Fault::Pause];

/// The reason why the faults end early.
enum Halt {
    /// A node has failed, and [`Monitor::end`] finds or has found out how.
    NodeFailed,
    Found(Stop),
    Error(Error),
}

impl From<Error> for Halt {
    fn from(error: Error) -> Halt {
        Halt::Error(error)
    }
}

type Step<T = ()> = std::result::Result<T, Halt>;

pub(super) struct Cluster<'a, 'b> {
    monitor: &'a mut Monitor<'b>,
    /// The nodes that are running or paused, in any order.
    nodes: Vec<Process>,
    task: Task,
    random: Random,
}

impl<'a, 'b> Cluster<'a, 'b> {
    pub(super) fn new(monitor: &'a mut Monitor<'b>) -> Self {
        let random = Random::new(monitor.plan().workload.seed());
        Cluster { monitor, nodes: Vec::new(), task: Task::Write(None), random }
    }

    /// Injects faults for this long, or until something is found. It ends by killing all nodes.
    pub(super) fn crash(mut self, time: Duration) -> Result<()> {
        let step = self.inject_until(Instant::now() + time);
        self.finish(step)
    }

    /// Checks every key on every node.
    pub(super) fn verify(mut self) -> Result<()> {
        self.task = Task::Verify;
        let step = self.compare();
        self.finish(step)
    }

    fn finish(self, step: Step) -> Result<()> {
        let outcome = match step {
            Ok(()) | Err(Halt::NodeFailed) => Ok(None),
            Err(Halt::Found(stop)) => Ok(Some(stop)),
            Err(Halt::Error(error)) => Err(error),
        };
        self.monitor.end(self.nodes, outcome)
    }

    fn inject_until(&mut self, end: Instant) -> Step {
        let has_witness = self.monitor.plan().has_witness;
        let mut faults = Vec::new();
        self.start_missing()?;
        self.await_health(|_| false)?;

        loop {
            let left = end.saturating_duration_since(Instant::now());
            let time = self.monitor.writing_time(&mut self.random);
            self.sleep(time.min(left))?;
            if time >= left {
                self.count(Activity::KillOfAll);
                return Ok(());
            }

            if faults.is_empty() {
                faults.extend(if has_witness { &FAULTS_WITH_WITNESS[..] } else { &FAULTS });
            }
            let fault = faults.swap_remove(self.random.index(faults.len()));
            let victim = self.choose_victim(|_| true);
            self.inject(fault, victim)?;

            let is_receiving = |role: Role| role.is_receiving_snapshot;
            if !has_witness && self.random.chance(700) && !self.await_health(is_receiving)? {
                let fault = FAULTS_IN_SNAPSHOT[self.random.index(FAULTS_IN_SNAPSHOT.len())];
                let victim = self.choose_victim(is_receiving);
                self.inject(fault, victim)?;
            }
            self.await_health(|_| false)?;
        }
    }

    fn compare(&mut self) -> Step {
        self.start_missing()?;
        let digest = |node: &Process| node.life().digest;
        let is_done = |nodes: &[Process]| nodes.iter().all(|node| digest(node).is_some());
        if !self.wait(self.monitor.patience(), is_done)? {
            return Err(self.hang(|node| digest(node).is_none(), "does not finish its check"));
        }

        let first = &self.nodes[0];
        let Some(other) = self.nodes.iter().find(|node| digest(node) != digest(first)) else {
            return Ok(());
        };
        let [first, other] = [first, other].map(|node| node.plan().node + 1);
        Err(Halt::Found(Stop::wrong(format!("the replicas of nodes {first} and {other} differ"))))
    }

    /// Returns the place in `nodes` of the leader, or as often that of a node that `is_wanted`.
    fn choose_victim(&mut self, is_wanted: impl Fn(Role) -> bool) -> usize {
        let wants_leader = self.random.chance(500);
        let fits = |role: Role| if wants_leader { role.is_leader } else { is_wanted(role) };
        let first = self.random.index(self.nodes.len());
        let mut places = (first..self.nodes.len()).chain(0..first);
        places.find(|place| fits(self.nodes[*place].role())).unwrap_or(first)
    }

    /// Injects a fault, and returns when all nodes have been started or continued again.
    fn inject(&mut self, fault: Fault, victim: usize) -> Step {
        if self.nodes.iter().any(|node| node.role().is_receiving_snapshot) {
            self.count(Activity::FaultInSnapshot);
        }

        match fault {
            Fault::Kill => drop(self.kill(victim)?),
            Fault::KillTwice => {
                self.kill(victim)?;
                self.start_missing()?;
                self.sleep_up_to(RECOVERY_TIME)?;
                self.kill(self.nodes.len() - 1)?;
            }
            Fault::KillAll => {
                self.count(Activity::KillOfAll);
                let nodes = std::mem::take(&mut self.nodes);
                self.end(nodes)?;
                return self.start_missing();
            }
            Fault::Pause => return self.pause(victim..victim + 1, Duration::ZERO),
            Fault::LongPause => return self.pause(victim..victim + 1, LONG_PAUSE),
            Fault::PauseAll => {
                self.count(Activity::PauseOfAll);
                return self.pause(0..self.nodes.len(), Duration::ZERO);
            }
            Fault::Close => self.close(victim)?,
            Fault::EmptyDirectory => {
                let dir = self.kill(victim)?.store_dir();
                remove_tree(&dir).map_err(Error::path("remove", &dir))?;
                self.count(Activity::EmptyDirectory);
            }
        }

        self.sleep_up_to(OUTAGE_MAX)?;
        self.start_missing()
    }

    fn start_missing(&mut self) -> Step {
        for index in 0..self.monitor.plan().nodes() {
            if self.nodes.iter().all(|node| node.plan().node != index) {
                self.nodes.push(self.monitor.start(self.task, index, self.random.next_u64())?);
            }
        }
        Ok(())
    }

    fn end(&mut self, nodes: Vec<Process>) -> Step {
        self.monitor.end(nodes, Ok(None))?;
        if self.monitor.has_finding() { Err(Halt::NodeFailed) } else { Ok(()) }
    }

    /// Returns the plan of the killed node.
    fn kill(&mut self, victim: usize) -> Step<Plan> {
        let node = self.nodes.swap_remove(victim);
        let plan = node.plan().clone();
        if node.role().is_leader {
            self.count(Activity::LeaderKill);
        }
        self.end(vec![node]).map(|()| plan)
    }

    fn close(&mut self, victim: usize) -> Step {
        self.nodes[victim].order(&Order::Close);
        if !self.wait(self.monitor.patience(), |nodes| nodes[victim].has_ended())? {
            let index = self.nodes[victim].plan().node;
            let what = "does not finish its calls and close the store";
            return Err(self.hang(|node| node.plan().node == index, what));
        }

        self.count(Activity::Close);
        let node = self.nodes.swap_remove(victim);
        self.end(vec![node])
    }

    /// Pauses these nodes at once, and after `time_min` lets them continue one after another.
    fn pause(&mut self, victims: Range<usize>, time_min: Duration) -> Step {
        for victim in victims.clone() {
            self.nodes[victim].set_paused(true);
            self.count(Activity::Pause);
            if self.nodes[victim].role().is_leader {
                self.count(Activity::LeaderPause);
            }
        }
        lock(self.monitor.ledger()).interrupt_load();
        self.sleep(time_min)?;

        for victim in victims.clone() {
            self.sleep_up_to(OUTAGE_MAX / victims.len() as u32)?;

            // A leader that was replaced may get this read before it has heard of its successor.
            let acknowledged = lock(self.monitor.ledger()).acknowledged;
            self.nodes[victim].order(&Order::Read(Box::new(acknowledged)));
            self.nodes[victim].set_paused(false);
        }
        Ok(())
    }

    /// Waits until the cluster is healthy. Returns false if a node's role `interrupts` that.
    fn await_health(&mut self, interrupts: impl Fn(Role) -> bool) -> Step<bool> {
        let mut before = vec![(0, 0); self.nodes.len()];
        for node in &self.nodes {
            let life = node.life();
            before[node.plan().node] = (life.acknowledgements, life.reads);
        }
        let is_healthy = |node: &Process| {
            let (writes, reads) = before[node.plan().node];
            let life = node.life();
            life.acknowledgements > writes && life.reads > reads && life.role.has_all_voters
        };

        let mut was_interrupted = false;
        let mut is_done = |nodes: &[Process]| {
            was_interrupted = nodes.iter().any(|node| interrupts(node.role()));
            was_interrupted || nodes.iter().all(is_healthy)
        };

        let ledger = Arc::clone(self.monitor.ledger());
        let snapshots = || lock(&ledger).activities.get(&Activity::SnapshotTransfer).copied();
        let first = snapshots().unwrap_or(0);
        let is_outrun = || snapshots() >= Some(first + SNAPSHOTS_MAX);
        let mut is_in_time =
            self.wait(self.monitor.patience(), |nodes| is_done(nodes) || is_outrun())?;
        if is_outrun() {
            self.set_throttled(true);
            is_in_time = self.wait(self.monitor.patience(), &mut is_done)?;
            self.set_throttled(false);
        }
        if is_in_time {
            return Ok(!was_interrupted);
        }

        let what = "does not write and read in a complete cluster, although all nodes are running";
        Err(self.hang(|node| !is_healthy(node), what))
    }

    fn set_throttled(&mut self, is_on: bool) {
        for node in &mut self.nodes {
            node.order(&Order::Throttle(is_on));
        }

        let warnings = &mut self.monitor.report.warnings;
        if !warnings.iter().any(|warning| warning == THROTTLE_WARNING) {
            warnings.push(THROTTLE_WARNING.into());
        }
    }

    fn hang(&self, hangs: impl Fn(&Process) -> bool, what: &str) -> Halt {
        let node = self.nodes.iter().find(|node| hangs(node)).unwrap_or(&self.nodes[0]);
        Halt::Found(hang(format!("node {} {what}", node.plan().node + 1)))
    }

    fn count(&self, activity: Activity) {
        lock(self.monitor.ledger()).count(activity, 1);
    }

    fn sleep_up_to(&mut self, time: Duration) -> Step {
        let time = time.mul_f64(fraction(&mut self.random));
        self.sleep(time)
    }

    fn sleep(&mut self, time: Duration) -> Step {
        self.wait(time, |_| false).map(drop)
    }

    /// Asks the nodes to read until `is_done`. Returns false if `time` passes first.
    fn wait(&mut self, time: Duration, mut is_done: impl FnMut(&[Process]) -> bool) -> Step<bool> {
        let has_failed = |node: &Process| node.has_ended() && !node.life().is_closed;
        let ledger = Arc::clone(self.monitor.ledger());
        // The number of ticks varies, and must not change which faults a seed gives.
        let mut random = Random::new(self.random.next_u64());

        let is_in_time = self.monitor.wait(time, || {
            for node in &mut self.nodes {
                if self.task != Task::Verify && node.takes_read() && random.chance(READ_CHANCE) {
                    let acknowledged = lock(&ledger).acknowledged;
                    node.order(&Order::Read(Box::new(acknowledged)));
                }
            }
            self.nodes.iter().any(has_failed) || is_done(&self.nodes)
        })?;
        if self.nodes.iter().any(has_failed) { Err(Halt::NodeFailed) } else { Ok(is_in_time) }
    }
}

/// Returns `count` ports of 127.0.0.1 that are unused for both TCP and UDP.
pub(in crate::disk) fn free_ports(count: usize) -> Result<Vec<u16>> {
    // Runs with the same seed must not choose the same ports.
    let random = RandomState::new();
    let bind = |attempt| {
        let port = PORTS.start + (random.hash_one(attempt) % PORTS.len() as u64) as u16;
        let address = (Ipv4Addr::LOCALHOST, port);
        Some((port, TcpListener::bind(address).and(UdpSocket::bind(address)).ok()?))
    };

    let bound: Vec<_> = (0..PORT_ATTEMPTS_MAX).filter_map(bind).take(count).collect();
    if bound.len() < count {
        let reason = "cannot listen on 127.0.0.1; check that the loopback interface is up".into();
        return Err(Error::Refused { reason });
    }
    Ok(bound.into_iter().map(|(port, _)| port).collect())
}
