//! Stands in for the disk thread, the apply thread, the executor's thread and the store's background
//! threads.
//!
//! A disk task runs at a later event, and reports back after the time that its operations take. Any
//! operation can block, so the replica keeps stepping before and after the task takes effect.
//!
//! Normally an apply task runs as soon as the replica issues it. With [`FaultClass::SlowApply`] it
//! runs later, and its result reaches the replica later still. The replica keeps stepping
//! meanwhile, so it sees a store that is behind the commit index and then one that is ahead of the
//! last result.
//!
//! A *round* is a batch of requests that a leader executes before it logs their changes. It too
//! normally runs as soon as it can, and its result reaches the replica at once. With `SlowApply`,
//! either step can wait for a later event, so proposals pile up and rounds arrive after their term
//! has ended.

use std::collections::VecDeque;

use strandline_engine::Worked;
use strandline_replication::group::{Input, Load};
use strandline_replication::{Applied, ApplyTask, DiskDone, DiskTask, Event};

use super::node::{DiskUse, Process};
use super::{ProcessEvent, Scenario, World};
use crate::world::swarm::FaultClass;
use crate::world::time::{MILLISECOND, SECOND};
use crate::world::violation::CheckResult;

/// The probability, per thousand, that a delay is long enough to span ticks or elections.
const LONG_DELAY_CHANCE: u32 = 4;

/// The state of a process's apply thread.
pub(super) enum ApplyThread {
    /// There is no delayed task.
    Idle,
    /// The task has not run yet.
    Queued(ApplyTask),
    /// The task has run, and the replica has not received the result yet.
    Done(Applied),
}

/// On a slow disk, this many in 1,000 of the operations other than syncs block like one.
const BLOCKING_CHANCE: u32 = 50;

/// The state of a process's disk thread.
#[derive(Default)]
pub(super) struct DiskThread {
    queued: VecDeque<DiskTask>,
    /// The result of the task that has run, until the replica receives it.
    done: Option<DiskDone>,
}

impl<S: Scenario> World<S> {
    /// Returns the time that a node's disk takes for its operations since `before`.
    pub fn disk_time(&mut self, id: S::Address, before: DiskUse) -> u64 {
        let after = self.nodes[&id].disk_use();
        let syncs = after.syncs - before.syncs;
        let others = (after.operations - before.operations).saturating_sub(syncs);

        // A disk that is slow for the WAL is slow for everything else.
        let latency = self.nodes[&id].latency;
        let slow = self.swarm.scaled(FaultClass::SlowSyncs, 500, 100 * MILLISECOND);
        let slow = slow + if latency == self.swarm.shape.write_latency { 0 } else { latency.1 };

        let is_exposed = slow > 0 && self.has_faults;
        let blocked = (0..others).filter(|_| is_exposed && self.random.chance(BLOCKING_CHANCE));
        let waits = syncs + blocked.count() as u64;
        let hang = if waits > 0 { std::mem::take(&mut self.node(id).hang) } else { 0 };
        let limp = self.nodes[&id].limp.time(before, after);
        hang + limp + (0..waits).map(|_| 50 + self.random.below(slow + 100)).sum::<u64>()
    }

    /// Hands tasks to the node's disk thread.
    pub(super) fn queue_disk_tasks(&mut self, id: S::Address, tasks: Vec<DiskTask>) {
        let thread = &mut self.process_mut(id).expect("the replica runs").disk_thread;
        let was_idle = thread.queued.is_empty() && thread.done.is_none();
        thread.queued.extend(tasks);
        if was_idle {
            self.schedule_disk_task(id);
        }
    }

    /// Schedules the oldest task, if there is one. It may block before it has any effect.
    fn schedule_disk_task(&mut self, id: S::Address) {
        if self.process(id).is_some_and(|process| !process.disk_thread.queued.is_empty()) {
            let slow = self.swarm.scaled(FaultClass::SlowSyncs, 500, 100 * MILLISECOND);
            let is_blocked = self.has_faults && self.random.chance(250);
            let delay = self.random.below(50 + if is_blocked { slow } else { 0 });
            self.schedule_in(id, delay, ProcessEvent::DiskRuns);
        }
    }

    pub(super) fn run_disk_task(&mut self, id: S::Address) -> CheckResult {
        self.stats.disk_tasks += 1;
        let before = self.nodes[&id].disk_use();
        let thread = &mut self.process_mut(id).expect("the replica runs").disk_thread;
        thread.done = Some(thread.queued.pop_front().expect("a task is queued").run());

        // The task may have installed a snapshot.
        S::applied(self, id)?;
        if self.nodes[&id].disk.is_down() {
            return self.dies(id, "in a disk task");
        }

        let duration = self.disk_time(id, before);
        self.schedule_in(id, duration, ProcessEvent::DiskReports);
        self.schedule_writes(id);
        self.take_completions(id)
    }

    pub(super) fn report_disk_task(&mut self, id: S::Address) -> CheckResult {
        let done = self.process_mut(id).expect("the replica runs").disk_thread.done.take();
        self.schedule_disk_task(id);
        self.step(id, Input::Replica(Event::DiskDone(done.expect("the task has run"))))
    }

    /// Decides whether a task that the next step issues is delayed.
    pub(super) fn delays_apply(&mut self) -> bool {
        let chance = self.swarm.chance(FaultClass::SlowApply, 1000);
        chance > 0 && self.has_faults && self.random.chance(chance)
    }

    fn schedule_apply(&mut self, id: S::Address, after: u64, event: ProcessEvent<S::Event>) {
        let longest = self.swarm.scaled(FaultClass::SlowApply, 20 * MILLISECOND, 2 * SECOND);
        let is_long = self.has_faults && self.random.chance(LONG_DELAY_CHANCE);
        let delay = self.random.below(if is_long && longest > 0 { longest } else { MILLISECOND });
        self.schedule_in(id, after + delay, event);
    }

    fn replace_apply_thread(&mut self, id: S::Address, state: ApplyThread) -> ApplyThread {
        std::mem::replace(&mut self.process_mut(id).expect("the replica runs").apply_thread, state)
    }

    /// Hands a task to the node's apply thread.
    pub(super) fn queue_apply(&mut self, id: S::Address, task: ApplyTask) {
        self.stats.delayed_applies += 1;
        let before = self.replace_apply_thread(id, ApplyThread::Queued(task));
        assert!(matches!(before, ApplyThread::Idle), "a replica has one task at a time");
        self.schedule_apply(id, 0, ProcessEvent::ApplyRuns);
    }

    /// Runs the queued task.
    pub(super) fn run_apply(&mut self, id: S::Address) -> CheckResult {
        let ApplyThread::Queued(task) = self.replace_apply_thread(id, ApplyThread::Idle) else {
            unreachable!("a task is queued")
        };
        let before = self.nodes[&id].disk_use();
        self.replace_apply_thread(id, ApplyThread::Done(task.run()));
        S::applied(self, id)?;
        if self.nodes[&id].disk.is_down() {
            return self.dies(id, "while it applied entries");
        }

        let blocked = self.disk_time(id, before);
        self.schedule_apply(id, blocked, ProcessEvent::ApplyReports);
        self.schedule_writes(id);
        self.take_completions(id)
    }

    /// Passes the task's result to the replica.
    pub(super) fn report_apply(&mut self, id: S::Address) -> CheckResult {
        let ApplyThread::Done(applied) = self.replace_apply_thread(id, ApplyThread::Idle) else {
            unreachable!("the task has run")
        };
        self.step(id, Input::Applied(applied))
    }

    /// Lets the executor of a node run, if it has one, and passes its rounds to the replica.
    pub(super) fn run_executor(&mut self, id: S::Address) -> CheckResult {
        let Some(process) = self.process(id) else { return Ok(()) };
        let is_runnable = process.group.execution().is_some_and(|queue| queue.is_runnable());
        if is_runnable && !self.delays_apply() {
            self.run_rounds(id);
            if self.nodes[&id].disk.is_down() {
                return self.dies(id, "while it executed requests");
            }
        }

        let process = self.process(id).expect("the replica runs");
        // Hold a late round back until its node leads again. That is the most dangerous time for it
        // to arrive, because a bug could then append it in the wrong term.
        let is_held = self.has_faults && !process.group.is_leader();
        if process.rounds.is_empty() || self.delays_apply() || is_held {
            return Ok(());
        }
        let round = self.process_mut(id).and_then(|process| process.rounds.pop_front());
        self.step(id, Input::Round(round.expect("there is a round")))
    }

    /// Runs all rounds that can run.
    fn run_rounds(&mut self, id: S::Address) {
        let now = self.nodes[&id].now(self.queue.now());
        let read_time = self.nodes[&id].limp.read();
        let Some(Process { group, rounds, loads, .. }) = self.process_mut(id) else { return };
        let was_idle = loads.is_empty();
        let Some(execution) = group.execution() else { return };
        let mut emit = |round, new: Vec<Load>| {
            rounds.push_back(round);
            for load in new {
                if read_time > 0 { loads.push_back(load) } else { load.run() }
            }
        };
        while execution.run(group.replica().engine(), &|| now, false, &mut emit) {}

        if was_idle && !loads.is_empty() {
            self.schedule_in(id, read_time, ProcessEvent::LoadRuns);
        }
    }

    /// Runs the oldest load, which has waited for a slow read.
    pub(super) fn run_load(&mut self, id: S::Address) -> CheckResult {
        let read_time = self.nodes[&id].limp.read();
        let loads = &mut self.process_mut(id).expect("the replica runs").loads;
        loads.pop_front().expect("a load is queued").run();
        if !loads.is_empty() {
            self.schedule_in(id, read_time, ProcessEvent::LoadRuns);
        }

        if self.nodes[&id].disk.is_down() {
            return self.dies(id, "in a load");
        }
        self.step(id, Input::Flush)
    }

    /// Runs one step of background work (flush, compaction or segment preallocation).
    pub(super) fn do_background_work(&mut self, id: S::Address) -> CheckResult {
        let before = self.nodes[&id].disk_use();
        let process = self.process_mut(id).expect("the replica runs");
        let worked = process.engine().work();
        let mut duration = 30 * MILLISECOND;
        if matches!(worked, Ok(Worked::Done)) {
            let rewrites = process.engine().stats().0.rewrites;
            let counted = std::mem::replace(&mut process.rewrites, rewrites);
            self.stats.rewrites += rewrites - counted;
            duration = 2 * MILLISECOND;
        }

        // After the fault phase, `LateWork` adds at most 50 ms instead of 1 s. The clients ignore
        // throttling and repeat requests that time out, so they could otherwise keep an engine
        // overloaded for ever.
        let latest = if self.has_faults { 1000 * MILLISECOND } else { 50 * MILLISECOND };
        let late = self.swarm.scaled(FaultClass::LateWork, 50 * MILLISECOND, latest);
        let duration = duration + self.random.below(late + duration);
        let blocked = if self.has_faults { self.disk_time(id, before) } else { 0 };
        self.schedule_in(id, duration + blocked, ProcessEvent::Work);

        let node = &self.nodes[&id];
        // An error stops the replica unless it can recover while running. It can wait for space on
        // a full disk, and for a snapshot if its state is corrupt.
        let may_be_full = node.health.was_full || node.faults() > 0;
        match worked {
            Err(error) if !(error.is_full() && may_be_full || node.has_corrupt_state()) => {
                self.stops(id, &error.into())
            }
            _ if self.nodes[&id].disk.is_down() => self.dies(id, "in background work"),
            _ => {
                self.schedule_writes(id);
                Ok(())
            }
        }
    }
}
