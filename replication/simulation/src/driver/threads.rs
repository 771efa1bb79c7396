//! Stands in for the apply thread, the executor's thread and the store's background threads.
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

use strandline_engine::Worked;
use strandline_replication::group::{Input, Load};
use strandline_replication::{Applied, ApplyTask};

use super::node::Process;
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

impl<S: Scenario> World<S> {
    /// Decides whether a task that the next step issues is delayed.
    pub(super) fn delays_apply(&mut self) -> bool {
        let chance = self.swarm.chance(FaultClass::SlowApply, 1000);
        chance > 0 && self.has_faults && self.random.chance(chance)
    }

    fn schedule_apply(&mut self, id: S::Address, event: ProcessEvent<S::Event>) {
        let longest = self.swarm.scaled(FaultClass::SlowApply, 20 * MILLISECOND, 2 * SECOND);
        let is_long = self.has_faults && self.random.chance(LONG_DELAY_CHANCE);
        let delay = self.random.below(if is_long { longest } else { MILLISECOND });
        self.schedule_in(id, delay, event);
    }

    fn replace_apply_thread(&mut self, id: S::Address, state: ApplyThread) -> ApplyThread {
        std::mem::replace(&mut self.process_mut(id).expect("the replica runs").apply_thread, state)
    }

    /// Hands a task to the node's apply thread.
    pub(super) fn queue_apply(&mut self, id: S::Address, task: ApplyTask) {
        self.stats.delayed_applies += 1;
        let before = self.replace_apply_thread(id, ApplyThread::Queued(task));
        assert!(matches!(before, ApplyThread::Idle), "a replica has one task at a time");
        self.schedule_apply(id, ProcessEvent::ApplyRuns);
    }

    /// Runs the queued task.
    pub(super) fn run_apply(&mut self, id: S::Address) -> CheckResult {
        let ApplyThread::Queued(task) = self.replace_apply_thread(id, ApplyThread::Idle) else {
            unreachable!("a task is queued")
        };
        self.replace_apply_thread(id, ApplyThread::Done(task.run()));
        S::applied(self, id)?;
        if self.nodes[&id].disk.is_down() {
            return self.dies(id, "while it applied entries");
        }

        self.schedule_apply(id, ProcessEvent::ApplyReports);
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
        let Some(Process { group, rounds, .. }) = self.process_mut(id) else { return };
        let Some(execution) = group.execution() else { return };
        let mut emit = |round, loads: Vec<Load>| {
            rounds.push_back(round);
            for load in loads {
                load.run();
            }
        };
        while execution.run(group.replica().engine(), &|| now, false, &mut emit) {}
    }

    /// Runs one step of background work (flush, compaction or segment preallocation).
    pub(super) fn do_background_work(&mut self, id: S::Address) -> CheckResult {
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
        self.schedule_in(id, duration, ProcessEvent::Work);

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
