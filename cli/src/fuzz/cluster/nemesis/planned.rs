//! Planned work, done with the commands that an operator uses. It must cause no errors.
//!
//! The exception is a node that is being stopped or removed: it may refuse requests and close its
//! connections. Some slot moves and membership changes are disturbed by a failure on purpose. They
//! may then cause errors, but must still complete.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use strandline_redis::encoding::slot::SLOT_COUNT;

use super::{Fault, Nemesis, POLL_INTERVAL, Step, Stop};
use crate::fuzz::cluster::check::Anomaly;
use crate::fuzz::cluster::history::{Operation, Outcome};
use crate::harness::interrupt;

/// Work that has caused errors is repeated, and fails the run if it does so this many times in a
/// row. Once can be an election that the load on the machine has caused.
const ATTEMPTS: usize = 3;
/// The number of slots on each side of a busy slot that move with it.
const NEIGHBOURS: u16 = 100;

impl Nemesis<'_> {
    pub(super) fn do_planned_work(&mut self, fault: Fault) -> Step {
        let failure = self.pick_disturbance(fault);
        let mut examples = Vec::new();
        while examples.len() < ATTEMPTS {
            let stalls = self.stalls.count();
            self.sleep(self.pace.calm)?;
            let (index, begin) = (self.events.len(), self.history.now());
            let leaving = match fault {
                Fault::Restart => Some(self.restart()?),
                Fault::Members if !self.nodes.can_create() => return Ok(()),
                Fault::Members => Some(self.replace_member(failure)?),
                Fault::Move => self.move_slots(failure).map(|()| None)?,
                _ => self.transfer().map(|()| None)?,
            };
            self.await_health()?;
            if failure.is_some() {
                return Ok(());
            }

            let errors = self.errors_since(begin, leaving)?;
            self.events[index].planned_errors = Some(errors.len());
            match errors.first().filter(|_| self.stalls.count() == stalls) {
                Some(first) => {
                    examples.push(format!("{}: {first}", self.events[index].description));
                }
                None => return Ok(()),
            }
        }

        let text =
            format!("clients got errors {ATTEMPTS} times in a row\n  {}", examples.join("\n  "));
        Err(Stop::Found(Anomaly::PlannedWorkFailed, text))
    }

    fn pick_disturbance(&mut self, fault: Fault) -> Option<Fault> {
        let is_passing = |it: &&Fault| matches!(it, Fault::Kill | Fault::Pause | Fault::Partition);
        let failures: Vec<Fault> = self.faults.iter().filter(is_passing).copied().collect();
        let is_long = matches!(fault, Fault::Move | Fault::Members);
        (is_long && !failures.is_empty() && self.random.chance(500))
            .then(|| failures[self.random.index(failures.len())])
    }

    /// Returns the operations that began after `begin` and failed.
    fn errors_since(&mut self, begin: Duration, leaving: Option<u64>) -> Step<Vec<Operation>> {
        // Operations that are stuck have not failed yet.
        let now = self.history.now();
        let is_stuck = |it: &Operation| it.is_in_flight() && it.begin <= now;
        let since = |operations: &[Operation]| operations.partition_point(|it| it.begin < begin);
        let first = since(&self.history.operations());
        while self.history.operations()[first..].iter().any(is_stuck) {
            self.sleep(POLL_INTERVAL)?;
        }

        let is_error = |operation: &&Operation| match operation.outcome {
            Outcome::Refused(_) | Outcome::Disconnected(_) => Some(operation.node) != leaving,
            ref outcome => outcome.error().is_some(),
        };
        Ok(self.history.operations()[first..].iter().filter(is_error).cloned().collect())
    }

    fn restart(&mut self) -> Step<u64> {
        let id = self.victims()[0];
        self.record(Fault::Restart, format!("restart node {id}"), |this| {
            this.nodes.signal(id, Signal::TERM);
            let began = Instant::now();
            loop {
                interrupt::check()?;
                match this.nodes.reap(id) {
                    Some(status) if status.success() => return Ok(this.nodes.start(id)?),
                    Some(status) => {
                        return Err(this.node_failed(id, &format!("ended with {status}")));
                    }
                    None if began.elapsed() > this.pace.patience => {
                        return Err(this.node_failed(id, "does not stop after SIGTERM"));
                    }
                    None => std::thread::sleep(POLL_INTERVAL),
                }
            }
        })?;
        Ok(id)
    }

    fn transfer(&mut self) -> Step {
        let through = self.nodes.data_ids()[0];
        self.record(Fault::Transfer, "transfer leadership".into(), |this| {
            this.administer("transfer", through, None)
        })
    }

    fn move_slots(&mut self, failure: Option<Fault>) -> Step {
        let (slot, through) = (self.busy_slot(), self.nodes.ids()[0]);
        let mut targets = self.nodes.groups();
        targets.retain(|group| !group.owns(slot));
        if targets.is_empty() {
            return Err(Stop::Found(Anomaly::NotHealed, "no node lists several groups".into()));
        }

        let to = targets[self.random.index(targets.len())].id;
        let last = (slot + NEIGHBOURS).min(SLOT_COUNT - 1);
        let slots = format!("{}-{last}", slot.saturating_sub(NEIGHBOURS));
        self.record(Fault::Move, format!("move slots {slots} to group {to}"), |this| {
            this.administer(&format!("move {slots} --to {to}"), through, failure)
        })
    }

    /// Adds a node and removes another, whose id it returns.
    fn replace_member(&mut self, failure: Option<Fault>) -> Step<u64> {
        let ids = self.victims();
        let old = ids[0];
        let through = *ids[1..].iter().find(|id| !self.nodes.is_witness(**id)).unwrap_or(&old);
        let new = self.nodes.create(self.nodes.is_witness(old))?;
        let (while_adding, while_removing) =
            if self.random.chance(500) { (failure, None) } else { (None, failure) };

        self.record(Fault::Members, format!("replace node {old} with node {new}"), |this| {
            this.nodes.start(new)?;
            this.await_admission(new, while_adding)?;
            this.nodes.announce(Some(old));
            this.administer(&format!("remove {old}"), through, while_removing)?;
            Ok(this.nodes.discard(old)?)
        })?;
        Ok(old)
    }

    /// Runs `strandline cluster` until it succeeds, and injects `failure` meanwhile.
    fn administer(&mut self, arguments: &str, through: u64, failure: Option<Fault>) -> Step {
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
                command = nodes.administer(arguments, through).map_err(|it| it.to_string())?;
            }
            if has_succeeded == Some(true) { Ok(()) } else { Err(reason) }
        })
    }
}
