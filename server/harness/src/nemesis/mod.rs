//! Injects one fault after another, and waits after each until the cluster has healed.
//!
//! Every fault starts from a healthy cluster, so a wiped disk is never the last copy of a write.
//! The kinds of fault are drawn like cards from a deck, so a short run tries each of them.

mod failures;
mod mistakes;
mod planned;
mod prefixes;
mod scenarios;
mod stalls;
mod storage;

use std::time::{Duration, Instant, SystemTime};

use clap::ValueEnum;
use indicatif::ProgressBar;
use rustix::process::Signal;
use strandline_cli_common::error::Error;
use strandline_cli_common::interrupt;
use strandline_disk::simulated::Random;
use strandline_redis::encoding::slot::slot_of;

use super::Pace;
use super::check::serving::{Impact, Readiness, Trial};
use super::check::{self, Anomaly};
use super::history::History;
use super::keys::{TAGS, key_name};
use super::load::below;
use super::nodes::{Administration, Nodes, Topology};
pub(super) use stalls::Stalls;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The number of log lines that are shown for a node that has failed.
const LOG_LINES: usize = 8;

/// A kind of fault or of planned work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum Fault {
    /// Kill one node, a majority or all nodes with SIGKILL.
    Kill,
    /// Stop a node with SIGSTOP.
    Pause,
    /// Cut links between nodes, in one or both directions.
    Partition,
    /// Hold every sync of a node with strace, until the node is no longer ready.
    Hang,
    /// Kill a node and delete its directory.
    Wipe,
    /// Restart a node with SIGTERM.
    Restart,
    /// Transfer leadership.
    Transfer,
    /// Move slots to another group.
    Move,
    /// Spread a prefix over more groups, or gather it.
    Spread,
    /// Add a node and remove another.
    Members,
    /// Restart a node with an empty directory, and run `cluster init` on it.
    Init,
    /// Try to remove a running node that is needed for the majority.
    Remove,
    /// Restart a node with an earlier copy of its directory.
    Rollback,
    /// Start a copy of a running node at another address.
    Clone,
    /// Restart a node with the wrong value of `cluster-enabled`.
    Misconfigure,
    // The remaining faults are in `scenarios` and `storage`.
    /// Delay all links and limit their bandwidth.
    Slow,
    /// Kill the leader while a slow link keeps a follower far behind.
    Lag,
    /// Kill the leader of nodes with a round trip of 200 ms or more.
    Distant,
    /// Write values of 15 MiB over slow links. This must cause no election.
    LargeValues,
    /// Leave a leader, and then a follower, without a majority. Both must refuse requests.
    Minority,
    /// Kill a follower. The leader's indexes and WAIT must show it.
    FollowerAway,
    /// Delete the directory of the running leader. It must stop serving.
    Unlink,
    /// Flip a bit in a table of a follower. It must replace its state.
    Corrupt,
    /// Delay the leader's syncs with strace. Another node must take over.
    DiskStall,
    /// Make the leader's syncs fail with strace. Another node must take over.
    DiskError,
    /// Require more free memory than there is. The leader must resign.
    LowMemory,
    /// Flip bits in every kind of file of running nodes. No read may return a wrong value, and a
    /// cluster must repair itself.
    BitRot,
    /// Make the syncs of a single server fail with strace, once or for good. It must lose no
    /// acknowledged write.
    FailingSync,
}

impl Fault {
    pub(super) fn applies_to(self, topology: Topology) -> bool {
        match self {
            Fault::Kill | Fault::Pause | Fault::Restart => true,
            Fault::Partition | Fault::Hang | Fault::Wipe | Fault::Members => {
                topology != Topology::Single
            }
            Fault::Transfer => topology != Topology::Single && !topology.is_sharded(),
            Fault::Move => topology.is_sharded(),
            // `Remove` relies on a replica on each of five nodes, which a spread would take away.
            Fault::Spread => matches!(topology.node_count(), 3 | 4) && !topology.is_sharded(),
            Fault::Init | Fault::Rollback | Fault::Clone | Fault::Misconfigure => {
                topology != Topology::Single
            }
            // With four nodes, the replicas could be rebuilt on the one that has none.
            Fault::Remove => matches!(topology.node_count(), 3 | 5),
            Fault::BitRot => matches!(topology, Topology::Single | Topology::Raft),
            Fault::FailingSync => topology == Topology::Single,
            _ => topology.node_count() == 3 && !topology.is_sharded(),
        }
    }

    /// Whether a run that names no faults injects this one.
    pub(super) fn is_usual_in(self, topology: Topology) -> bool {
        // The other topologies are there to test a database of one group.
        let is_wanted = self != Fault::Spread || topology == Topology::Spread;
        self.applies_to(topology) && !self.is_scenario() && is_wanted
    }

    pub(super) fn is_scenario(self) -> bool {
        self >= Fault::Slow
    }

    /// Returns the flags that all nodes need in a run with this fault.
    pub(super) fn flags(self) -> &'static str {
        match self {
            // The slow links drop the datagrams with which the nodes would measure their distance.
            Fault::Distant => "--election-ms 1500 --write-timeout-ms 3000",
            Fault::Lag | Fault::LargeValues => "--write-timeout-ms 20000",
            Fault::Corrupt => "--retention-bytes-max 16mb --scrub-rate 1gb",
            // strace does not see the writes that go through io_uring.
            Fault::DiskStall | Fault::DiskError => "--wal-sync-method pwritev2",
            Fault::LowMemory => "--memory-left-min 1000gb",
            // The data must be in tables, and must not fit in the caches.
            Fault::BitRot => "--maxmemory 16mb --scrub-rate 1gb",
            _ => "",
        }
    }

    pub(super) fn ends_a_process(self) -> bool {
        !matches!(
            self,
            Fault::Pause
                | Fault::Partition
                | Fault::Hang
                | Fault::Transfer
                | Fault::Move
                | Fault::Spread
        )
    }

    /// Whether it needs the disk space of one more node.
    pub(super) fn needs_a_directory(self) -> bool {
        matches!(self, Fault::Members | Fault::Rollback | Fault::Clone)
    }

    pub(super) fn is_planned(self) -> bool {
        matches!(
            self,
            Fault::Restart | Fault::Transfer | Fault::Move | Fault::Spread | Fault::Members
        )
    }
}

/// A fault on the timeline.
#[derive(Debug)]
pub(super) struct Event {
    pub(super) fault: Fault,
    pub(super) description: String,
    pub(super) impact: Impact,
    pub(super) begin: Duration,
    pub(super) end: Duration,
    /// When the cluster was healthy again.
    pub(super) healed: Option<Duration>,
    /// When its node stopped being ready, if the fault waited for that.
    pub(super) withdrawn: Option<Duration>,
    /// The errors that clients got, if this was planned work that no failure disturbed.
    pub(super) planned_errors: Option<usize>,
}

/// The reason why a run ends early.
#[derive(Debug)]
pub(super) enum Stop {
    Found(Anomaly, String),
    Failed(Error),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Stop {
        match error {
            Error::NotReady { .. } | Error::EarlyExit { .. } => {
                Stop::Found(Anomaly::NodeFailed, error.to_string())
            }
            error => Stop::Failed(error),
        }
    }
}

pub(super) type Step<T = ()> = Result<T, Stop>;

pub(super) struct Nemesis<'a> {
    pub(super) nodes: Nodes<'a>,
    pub(super) history: &'a History,
    pub(super) stalls: &'a Stalls,
    pub(super) bar: &'a ProgressBar,
    pub(super) pace: Pace,
    pub(super) faults: Vec<Fault>,
    pub(super) random: Random,
    pub(super) events: Vec<Event>,
}

impl Nemesis<'_> {
    /// Injects faults until the time is up or the history has an anomaly.
    pub(super) fn attack(&mut self, time: Duration) -> Step {
        // Even a short run must spread, inject faults while a prefix is apart, and gather.
        let mut deck =
            Vec::from_iter(self.faults.contains(&Fault::Spread).then_some(Fault::Spread));
        let mut checked = 0;
        while self.history.now() < time {
            if self.faults.is_empty() {
                return self.sleep(time.saturating_sub(self.history.now()));
            }
            if deck.is_empty() {
                deck.clone_from(&self.faults);
            }
            match deck.swap_remove(self.random.index(deck.len())) {
                fault if fault.is_planned() => self.do_planned_work(fault)?,
                fault => {
                    self.sleep(self.pace.calm)?;
                    self.fail(fault)?;
                    self.await_health()?;
                }
            }

            // Checking only after some growth keeps the total effort linear.
            let operations = self.history.operations();
            if operations.len() > checked + checked / 2 {
                checked = operations.len();
                if !check::check(&operations).is_empty() {
                    return Ok(());
                }
            }
        }
        self.gather_all()
    }

    /// Waits until all replicas work, and all nodes accept writes and are ready.
    pub(super) fn await_health(&mut self) -> Step {
        // The first answer can describe the cluster as it was before the fault.
        for _ in 0..2 {
            self.wait(Anomaly::NotHealed, |nodes| nodes.check_health())?;
        }
        self.wait(Anomaly::WrongReadiness, |nodes| {
            for id in nodes.data_ids() {
                nodes.check_ready(id)?;
            }
            Ok(())
        })?;

        let now = self.history.now();
        for event in self.events.iter_mut().rev().take_while(|event| event.healed.is_none()) {
            event.healed = Some(now);
        }
        Ok(())
    }

    /// Waits until the node that the latest fault has hit stops being ready, or shows that it still
    /// serves.
    fn await_withdrawal(&mut self, id: u64) -> Step {
        let mut trials = Vec::new();
        let readiness = loop {
            self.sleep(POLL_INTERVAL)?;
            let time = self.history.now();
            let write = self.nodes.check_ready(id).ok().map(|()| self.nodes.check_serving(id));
            trials.push(Trial { time, write });
            if let Some(readiness) = Readiness::of(&trials) {
                break readiness;
            }
        };

        let event = self.events.last_mut().expect("a fault is in progress");
        match readiness {
            Readiness::Withdrawn(time) => event.withdrawn = Some(time),
            Readiness::Serving => {}
            Readiness::Misleading(problem) => {
                let text = format!("after `{}`, node {id} {problem}", event.description);
                return Err(Stop::Found(Anomaly::WrongReadiness, text));
            }
        }
        Ok(())
    }

    /// Waits until a node that has just started has joined, and injects `failure` meanwhile.
    fn await_admission(&mut self, id: u64, failure: Option<Fault>) -> Step {
        if let Some(failure) = failure {
            let delay = Duration::from_millis(self.random.below(500));
            self.sleep(delay)?;
            self.fail(failure)?;
        }
        self.wait(Anomaly::PlannedWorkFailed, |nodes| nodes.check_joined(id))
    }

    /// Waits until the replicas of an idle cluster have the same data.
    pub(super) fn await_agreement(&mut self) -> Step {
        self.wait(Anomaly::NotHealed, |nodes| nodes.check_digests())
    }

    /// Waits until all writes are archived, and replaces the cluster with one node that is restored
    /// from the backups.
    pub(super) fn restore_backup(&mut self) -> Step {
        let next_second = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() + 1;
        self.wait(Anomaly::BackupFailed, |nodes| nodes.check_archived(next_second))?;

        let (id, mut command) = self.nodes.restore()?;
        if !self.await_exit(Anomaly::BackupFailed, &mut command)? {
            return Err(Stop::Found(Anomaly::BackupFailed, command.last_line()));
        }

        self.nodes.start(id)?;
        let mut command = self.nodes.administer("init", id)?;
        if !self.await_exit(Anomaly::BackupFailed, &mut command)? {
            return Err(Stop::Found(Anomaly::BackupFailed, command.last_line()));
        }
        Ok(())
    }

    /// Waits for the end of a command, and returns whether it has succeeded.
    fn await_exit(&mut self, anomaly: Anomaly, command: &mut Administration) -> Step<bool> {
        self.wait(anomaly, |_| {
            let has_succeeded = command.has_succeeded();
            has_succeeded.ok_or_else(|| format!("a command is not done: {}", command.last_line()))
        })
    }

    /// Undoes a fault that a finding has cut short, as far as that is possible.
    pub(super) fn repair(&mut self) {
        self.nodes.network().heal(true);
        for id in self.nodes.ids() {
            self.nodes.signal(id, Signal::CONT);
            self.nodes.reap(id);
            // There already is a finding, and the other nodes may be enough to read the data.
            let _ = self.nodes.start(id);
        }
    }

    /// Polls a condition, which returns the reason while it does not hold.
    fn wait<T>(
        &mut self,
        anomaly: Anomaly,
        mut condition: impl FnMut(&mut Nodes<'_>) -> Result<T, String>,
    ) -> Step<T> {
        let began = Instant::now();
        loop {
            self.sleep(POLL_INTERVAL)?;
            match condition(&mut self.nodes) {
                Ok(found) => return Ok(found),
                Err(reason) if began.elapsed() > self.pace.patience => {
                    let text = format!("after {} s, {reason}", self.pace.patience.as_secs());
                    return Err(Stop::Found(anomaly, text));
                }
                Err(_) => {}
            }
        }
    }

    /// Sleeps, but stops for Ctrl-C and for a node that exits by itself.
    pub(super) fn sleep(&mut self, time: Duration) -> Step {
        let until = Instant::now() + time;
        while let Some(left) = until.checked_duration_since(Instant::now()) {
            std::thread::sleep(left.min(POLL_INTERVAL));
            interrupt::check()?;
            self.bar.set_position(self.history.now().as_secs());
            for id in self.nodes.ids() {
                if let Some(status) = self.nodes.reap(id) {
                    return Err(self.node_failed(id, &format!("exited with {status}")));
                }
            }
        }
        Ok(())
    }

    fn node_failed(&self, id: u64, how: &str) -> Stop {
        let log = self.nodes.log(id);
        let last = log[log.len().saturating_sub(LOG_LINES)..].join("\n  ");
        Stop::Found(Anomaly::NodeFailed, format!("node {id} {how}; its log ends with:\n  {last}"))
    }

    /// Puts `work` on the timeline.
    fn record(
        &mut self,
        fault: Fault,
        description: String,
        impact: Impact,
        work: impl FnOnce(&mut Self) -> Step,
    ) -> Step {
        self.bar.set_message(description.clone());
        let index = self.events.len();
        let begin = self.history.now();
        self.events.push(Event {
            fault,
            description,
            impact,
            begin,
            end: begin,
            healed: None,
            withdrawn: None,
            planned_errors: None,
        });

        let result = work(self);
        self.events[index].end = self.history.now();
        result
    }

    /// Returns all nodes in a random order. The first usually leads a group that clients use.
    fn victims(&mut self) -> Vec<u64> {
        let mut ids = self.nodes.ids();
        for at in 1..ids.len() {
            ids.swap(at, self.random.index(at + 1));
        }

        let slot = self.busy_slot();
        let prefers_leader = self.random.chance(750);
        let groups = self.nodes.groups();
        // The slots of a spread prefix are others, and clients use most of its groups.
        let any = || groups.get(usize::from(slot) % groups.len().max(1));
        let group = groups.iter().find(|group| group.owns(slot) && self.nodes.is_sharded());
        let group = group.or_else(any);
        let leader = group.and_then(|group| group.leader_id).filter(|_| prefers_leader);
        ids.sort_by_key(|id| Some(*id) != leader);
        ids
    }

    fn busy_slot(&mut self) -> u16 {
        slot_of(key_name(below(&mut self.random, TAGS), "").as_bytes())
    }
}
