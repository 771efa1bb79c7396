//! Planned work, done with the commands that an operator uses. It must cause no errors.
//!
//! Some slot moves, spreads and membership changes are disturbed by a failure on purpose. They may
//! then cause errors, but must still complete. So may work during which the whole machine stalls.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use strandline_cli_common::interrupt;
use strandline_redis::encoding::slot::SLOT_COUNT;

use super::{Fault, Nemesis, POLL_INTERVAL, Step, Stop};
use crate::check::Anomaly;
use crate::check::serving::Impact;
use crate::history::Operation;

/// The number of slots on each side of a busy slot that move with it.
const NEIGHBOURS: u16 = 100;

impl Nemesis<'_> {
    pub(super) fn do_planned_work(&mut self, fault: Fault) -> Step {
        if fault == Fault::Members && !self.nodes.can_create() {
            return Ok(());
        }

        self.check_planned_work(fault, |this, failure| match fault {
            Fault::Restart => this.restart(),
            Fault::Members => this.replace_member(failure),
            Fault::Move => this.move_slots(failure),
            Fault::Spread => this.spread_or_gather(failure),
            _ => this.transfer(),
        })
    }

    /// Runs `work`, which records one event and injects the failure that it is given. Without a
    /// failure, no client may get an error.
    pub(super) fn check_planned_work(
        &mut self,
        fault: Fault,
        work: impl FnOnce(&mut Self, Option<Fault>) -> Step,
    ) -> Step {
        let failure = self.pick_disturbance(fault);
        if failure.is_none() {
            self.history.begin_period();
        }

        let stalls = self.stalls.count();
        self.sleep(self.pace.calm)?;
        let index = self.events.len();
        let begin = self.history.now();
        work(self, failure)?;
        self.await_health()?;
        if failure.is_some() {
            return Ok(());
        }

        let errors = self.errors_since(begin)?;
        self.history.begin_period();
        self.events[index].planned_errors = Some(errors.len());
        let Some(first) = errors.first() else { return Ok(()) };
        if self.stalls.count() != stalls {
            return Ok(());
        }

        let work = &self.events[index].description;
        let text = format!("clients got {} errors during `{work}`\n  {first}", errors.len());
        Err(Stop::Found(Anomaly::PlannedWorkFailed, text))
    }

    fn pick_disturbance(&mut self, fault: Fault) -> Option<Fault> {
        let is_passing =
            |candidate: &&Fault| matches!(candidate, Fault::Kill | Fault::Pause | Fault::Partition);
        let failures: Vec<Fault> = self.faults.iter().filter(is_passing).copied().collect();
        let is_long = matches!(fault, Fault::Move | Fault::Spread | Fault::Members);
        (is_long && !failures.is_empty() && self.random.chance(500))
            .then(|| failures[self.random.index(failures.len())])
    }

    /// Returns the operations that began after `begin` and failed.
    fn errors_since(&mut self, begin: Duration) -> Step<Vec<Operation>> {
        // Operations that are stuck have not failed yet.
        let now = self.history.now();
        let is_stuck = |operation: &Operation| operation.is_in_flight() && operation.begin <= now;
        let since = |operations: &[Operation]| {
            operations.partition_point(|operation| operation.begin < begin)
        };
        let first = since(&self.history.operations());
        while self.history.operations()[first..].iter().any(is_stuck) {
            self.sleep(POLL_INTERVAL)?;
        }

        let is_error = |operation: &&Operation| operation.outcome.error().is_some();
        Ok(self.history.operations()[first..].iter().filter(is_error).cloned().collect())
    }

    fn restart(&mut self) -> Step {
        let id = self.victims()[0];
        self.history.expect_departure(id);
        self.record(Fault::Restart, format!("restart node {id}"), Impact::on(&[id]), |this| {
            this.terminate(id)?;
            Ok(this.nodes.start(id)?)
        })
    }

    /// Stops a node with SIGTERM, and waits until it has exited.
    pub(super) fn terminate(&mut self, id: u64) -> Step {
        self.nodes.signal(id, Signal::TERM);
        let began = Instant::now();
        loop {
            interrupt::check()?;
            match self.nodes.reap(id) {
                Some(status) if status.success() => return Ok(()),
                Some(status) => return Err(self.node_failed(id, &format!("ended with {status}"))),
                None if began.elapsed() > self.pace.patience => {
                    return Err(self.node_failed(id, "does not stop after SIGTERM"));
                }
                None => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }

    fn transfer(&mut self) -> Step {
        let through = self.nodes.data_ids()[0];
        self.record(Fault::Transfer, "transfer leadership".into(), Impact::on(&[]), |this| {
            this.administer("transfer", through, None)
        })
    }

    fn move_slots(&mut self, failure: Option<Fault>) -> Step {
        let slot = self.busy_slot();
        let through = self.nodes.ids()[0];
        let mut targets = self.nodes.groups();
        targets.retain(|group| !group.owns(slot));
        if targets.is_empty() {
            return Err(Stop::Found(Anomaly::NotHealed, "no node lists several groups".into()));
        }

        let to = targets[self.random.index(targets.len())].id;
        let last = (slot + NEIGHBOURS).min(SLOT_COUNT - 1);
        let slots = format!("{}-{last}", slot.saturating_sub(NEIGHBOURS));
        let description = format!("move slots {slots} to group {to}");
        self.record(Fault::Move, description, Impact::on(&[]), |this| {
            this.administer(&format!("move {slots} --to {to}"), through, failure)
        })
    }

    /// Adds a node and removes another.
    fn replace_member(&mut self, failure: Option<Fault>) -> Step {
        let ids = self.victims();
        let old = ids[0];
        let through = *ids[1..].iter().find(|id| !self.nodes.is_witness(**id)).unwrap_or(&old);
        let new = self.nodes.create(self.nodes.is_witness(old))?;
        let (while_adding, while_removing) =
            if self.random.chance(500) { (failure, None) } else { (None, failure) };

        if failure.is_none() {
            self.history.expect_departure(old);
        }
        let description = format!("replace node {old} with node {new}");
        self.record(Fault::Members, description, Impact::on(&[old]), |this| {
            this.nodes.start(new)?;
            this.await_admission(new, while_adding)?;
            this.nodes.announce(Some(old));
            this.administer(&format!("remove {old}"), through, while_removing)?;
            this.terminate(old)?;
            Ok(this.nodes.discard(old)?)
        })
    }

    /// Runs `strandline cluster` until it succeeds, and injects `failure` meanwhile.
    pub(super) fn administer(
        &mut self,
        arguments: &str,
        through: u64,
        failure: Option<Fault>,
    ) -> Step {
        let mut command = self.nodes.administer(arguments, through)?;
        if let Some(failure) = failure {
            let delay = Duration::from_millis(self.random.below(150));
            self.sleep(delay)?;
            self.fail(failure)?;
        }

        self.wait(Anomaly::PlannedWorkFailed, |nodes| {
            let has_succeeded = command.has_succeeded();
            let reason = format!("`cluster {arguments}` is not done: {}", command.last_line());
            // A failure or an election can end the command, and it is safe to repeat.
            if has_succeeded == Some(false) {
                command =
                    nodes.administer(arguments, through).map_err(|error| error.to_string())?;
            }
            if has_succeeded == Some(true) { Ok(()) } else { Err(reason) }
        })
    }
}
