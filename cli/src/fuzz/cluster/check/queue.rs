//! Checks job queues whose consumers block in `BLMOVE`.
//!
//! The taken jobs followed by the waiting ones are all that were pushed, in order. A job is
//! delivered at most once, and is taken without a delivery only if a consumer got no answer.

use std::collections::{BTreeMap, HashSet};

use super::{Anomaly, Findings, Writers, check_journal, check_origins};
use crate::fuzz::cluster::history::{Action, Operation, Value};

#[derive(Default)]
struct Queue<'a> {
    pushes: Writers<'a>,
    deliveries: BTreeMap<Value, &'a Operation>,
    unknown_takes: usize,
}

pub(super) fn check(operations: &[Operation], findings: &mut Findings) {
    let mut queues = BTreeMap::<u32, Queue<'_>>::new();
    for operation in operations {
        match operation.action {
            Action::Push { queue, job } => {
                queues.entry(queue).or_default().pushes.insert(job, operation);
            }
            Action::Take { queue, job } if operation.is_done() => {
                if let Some(first) =
                    queues.entry(queue).or_default().deliveries.insert(job, operation)
                {
                    let text = format!("job {job} was delivered twice");
                    findings.add(Anomaly::DuplicatedWrite, text, &[first, operation]);
                }
            }
            Action::Take { queue, .. } if !operation.outcome.has_no_effect() => {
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
            let (name, queue) = (format!("queue {queue}"), queues.entry(*queue).or_default());
            check_journal(&name, &[&taken[..], waiting].concat(), reader, &queue.pushes, findings);
            queue.check_taken(&name, taken, reader, findings);
        }
    }
}

impl Queue<'_> {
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
