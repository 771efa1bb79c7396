//! Stands in for the apply thread, and checks the actions of the state machine.
//!
//! Normally a task runs as soon as the replica issues it. With [`FaultClass::SlowApply`] it runs
//! later, and its result reaches the replica later still. The replica keeps stepping meanwhile, so
//! it sees a store that is behind the commit index and then one that is ahead of the last result.

use strandline_replication::group::Input;
use strandline_replication::{Applied, ApplyTask, ReplicaId};

use crate::simulation::workload::machine::ApplyEvent;
use crate::simulation::{Event, Phase, Simulation};
use crate::world::swarm::FaultClass;
use crate::world::time::{MILLISECOND, SECOND};
use crate::world::violation::CheckResult;

/// The probability, per thousand, that a delay is long enough to span ticks or elections.
const LONG_DELAY_CHANCE: u32 = 4;

/// The state of a process's apply thread.
#[derive(Debug, Default)]
pub(crate) enum ApplyThread {
    /// There is no delayed task.
    #[default]
    Idle,
    /// The task has not run yet.
    Queued(ApplyTask),
    /// The task has run, and the replica has not received the result yet.
    Done(Applied),
}

impl Simulation {
    /// Decides whether a task that the next step issues is delayed.
    pub(crate) fn delays_apply(&mut self) -> bool {
        let chance = self.swarm.chance(FaultClass::SlowApply, 1000);
        chance > 0 && self.phase == Phase::Faults && self.random.chance(chance)
    }

    fn apply_delay(&mut self) -> u64 {
        let most = match self.phase == Phase::Faults && self.random.chance(LONG_DELAY_CHANCE) {
            true => self.swarm.scaled(FaultClass::SlowApply, 20 * MILLISECOND, 2 * SECOND),
            false => MILLISECOND,
        };
        self.random.below(most)
    }

    /// Hands a task to the node's apply thread.
    pub(crate) fn queue_apply(&mut self, id: ReplicaId, task: ApplyTask) {
        self.stats.delayed_applies += 1;
        let delay = self.apply_delay();
        let node = self.node(id);
        assert!(matches!(node.apply_thread, ApplyThread::Idle), "a replica has one task at a time");
        node.apply_thread = ApplyThread::Queued(task);
        let lifetime = node.lifetime;
        self.queue.after(delay, Event::ApplyRuns { node: id, lifetime });
    }

    /// Runs the queued task, unless its process has ended.
    pub(crate) fn run_apply(&mut self, id: ReplicaId, lifetime: u64) -> CheckResult {
        let Some(ApplyThread::Queued(task)) = self.take_apply_thread(id, lifetime) else {
            return Ok(());
        };
        self.node(id).apply_thread = ApplyThread::Done(task.run());
        self.read_apply_events(id)?;
        if self.nodes[&id].disk.is_down() {
            return self.dies(id, "while it applied entries");
        }
        let delay = self.apply_delay();
        self.queue.after(delay, Event::ApplyReports { node: id, lifetime });
        self.schedule_writes(id);
        self.read_completions(id)
    }

    /// Passes the task's result to the replica, unless its process has ended.
    pub(crate) fn report_apply(&mut self, id: ReplicaId, lifetime: u64) -> CheckResult {
        match self.take_apply_thread(id, lifetime) {
            Some(ApplyThread::Done(applied)) => self.process(id, Input::Applied(applied)),
            _ => Ok(()),
        }
    }

    fn take_apply_thread(&mut self, id: ReplicaId, lifetime: u64) -> Option<ApplyThread> {
        let node = self.node(id);
        (node.lifetime == lifetime).then(|| std::mem::take(&mut node.apply_thread))
    }

    /// Checks the state machine's actions against the oracle.
    pub(crate) fn read_apply_events(&mut self, id: ReplicaId) -> CheckResult {
        let events = self.nodes[&id].apply_events();
        if events.is_empty() {
            return Ok(());
        }
        let who = format!("replica {id}");
        for event in events {
            self.oracle.note(&who, &event)?;
            match event {
                ApplyEvent::Applied { record, .. } => self.hash = self.hash.word(record.reply),
                ApplyEvent::Executed { chain, .. } => self.hash = self.hash.word(chain),
                ApplyEvent::Restored { .. } => self.stats.snapshots += 1,
                ApplyEvent::Skipped { .. } => {}
            }
        }
        let (now, last) = (self.queue.now(), self.oracle.last());
        if self.executed.last().is_none_or(|(_, index)| *index < last) {
            self.executed.push((now, last));
            self.check_in_sync()?;
        }
        Ok(())
    }
}
