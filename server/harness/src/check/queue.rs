//! Checks job queues whose consumers block in `BLMOVE` or in `BLPOP`.
//!
//! A job is delivered at most once, and leaves a queue without a delivery only if a consumer got no
//! answer. With `BLMOVE`, the taken jobs followed by the waiting ones are all that were pushed, in
//! order.

use std::collections::{BTreeMap, HashSet};

use super::{Anomaly, Findings, Writers, check_journal, check_origins};
use crate::history::{Action, Operation, Value};

#[derive(Default)]
struct Queue<'a> {
    pushes: Writers<'a>,
    deliveries: BTreeMap<Value, &'a Operation>,
    unknown_takes: usize,
    /// Whether its consumers keep no list of the jobs that they have taken.
    is_popped: bool,
}

pub(super) fn check(operations: &[Operation], findings: &mut Findings) {
    let mut queues = BTreeMap::<u32, Queue<'_>>::new();
    for operation in operations {
        if let Action::Pop { queue, .. } = operation.action {
            queues.entry(queue).or_default().is_popped = true;
        }

        match operation.action {
            Action::Push { queue, job } => {
                queues.entry(queue).or_default().pushes.insert(job, operation);
            }
            Action::Take { queue, job } | Action::Pop { queue, job } if operation.is_done() => {
                if let Some(first) =
                    queues.entry(queue).or_default().deliveries.insert(job, operation)
                {
                    let text = format!("job {job} was delivered twice");
                    findings.add(Anomaly::DuplicatedWrite, text, &[first, operation]);
                }
            }
            Action::Take { queue, .. } | Action::Pop { queue, .. }
                if !operation.outcome.has_no_effect() =>
            {
                queues.entry(queue).or_default().unknown_takes += 1;
            }
            _ => {}
        }
    }

    for (number, queue) in &queues {
        let name = format!("queue {number}");
        for (job, take) in &queue.deliveries {
            check_origins(&name, &[*job], take, &queue.pushes, findings);
        }
    }
    for reader in operations.iter().filter(|operation| operation.is_done()) {
        if let Action::Inspect { queue, taken, waiting } = &reader.action {
            let name = format!("queue {queue}");
            let queue = queues.entry(*queue).or_default();
            if queue.is_popped {
                queue.check_popped(&name, waiting, reader, findings);
                continue;
            }

            check_journal(&name, &[&taken[..], waiting].concat(), reader, &queue.pushes, findings);
            queue.check_taken(&name, taken, reader, findings);
        }
    }
}

impl Queue<'_> {
    /// Checks that each acknowledged job was either delivered or is among the `waiting` ones.
    fn check_popped(
        &self,
        name: &str,
        waiting: &[Value],
        reader: &Operation,
        findings: &mut Findings,
    ) {
        check_origins(name, waiting, reader, &self.pushes, findings);
        for job in waiting {
            if let Some(pop) = self.deliveries.get(job).filter(|pop| pop.end < reader.begin) {
                let text = format!("job {job} was delivered, but is still in {name}");
                findings.add(Anomaly::DuplicatedWrite, text, &[pop, reader]);
            }
        }

        let known: HashSet<_> = waiting.iter().chain(self.deliveries.keys()).collect();
        let is_due = |push: &Operation| push.is_done() && push.end < reader.begin;
        let lost = self.pushes.iter().filter(|(job, push)| is_due(push) && !known.contains(job));
        let lost: BTreeMap<_, _> = lost.collect();
        if let Some(first) = lost.values().next()
            && lost.len() > self.unknown_takes
        {
            let text = format!(
                "{name} has lost {} jobs, but only {} attempts to take one had an unknown outcome",
                lost.len(),
                self.unknown_takes
            );
            findings.add(Anomaly::LostWrite, text, &[first, reader]);
        }
    }

    fn check_taken(
        &self,
        name: &str,
        taken: &[Value],
        reader: &Operation,
        findings: &mut Findings,
    ) {
        let present: HashSet<_> = taken.iter().collect();
        for (job, take) in &self.deliveries {
            if take.end < reader.begin && !present.contains(job) {
                let text = format!("job {job} was delivered, but {name} does not list it as taken");
                findings.add(Anomaly::LostWrite, text, &[take, reader]);
            }
        }

        let undelivered = taken.iter().filter(|job| !self.deliveries.contains_key(job)).count();
        if undelivered > self.unknown_takes {
            let text = format!(
                "{undelivered} jobs left {name} without a delivery, but only {} attempts to take \
                 one had an unknown outcome",
                self.unknown_takes
            );
            findings.add(Anomaly::RefusedWriteApplied, text, &[reader]);
        }
    }
}
