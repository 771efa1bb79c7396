//! Finds anomalies in a history. The checkers do no I/O.
//!
//! They report only what no correct server could have answered. An operation with an unknown
//! outcome may take effect at any time after it began, or never.

mod bank;
mod graph;
mod lists;
mod locks;
mod queue;
mod records;
pub(super) mod serving;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use super::history::{Action, Operation, Outcome, Step, Value};

/// One bug usually causes many anomalies, so only the first of each kind are kept.
const EXAMPLES_MAX: usize = 2;
/// The server counts whole milliseconds on the wall clock, which can be slewed.
const CLOCK_ERROR_MAX: Duration = Duration::from_millis(10);

/// A kind of failure, from the most to the least severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Anomaly {
    LostWrite,
    DuplicatedWrite,
    HalfApplied,
    RefusedWriteApplied,
    StaleRead,
    WrongAnswer,
    Cycle,
    LockHeldTwice,
    TwoLeaders,
    MistakeAccepted,
    NeedlessUnknown,
    WrongReadiness,
    NotHandled,
    NodeFailed,
    NotHealed,
    NotLevel,
    BackupFailed,
    PlannedWorkFailed,
}

impl Anomaly {
    pub(super) fn name(self) -> &'static str {
        match self {
            Anomaly::LostWrite => "lost write",
            Anomaly::DuplicatedWrite => "duplicated write",
            Anomaly::HalfApplied => "half-applied transaction",
            Anomaly::RefusedWriteApplied => "refused write took effect",
            Anomaly::StaleRead => "stale read",
            Anomaly::WrongAnswer => "wrong answer",
            Anomaly::Cycle => "dependency cycle",
            Anomaly::LockHeldTwice => "lock held twice",
            Anomaly::TwoLeaders => "two leaders in one term",
            Anomaly::MistakeAccepted => "mistake not caught",
            Anomaly::NeedlessUnknown => "needless UNKNOWN",
            Anomaly::WrongReadiness => "wrong readiness",
            Anomaly::NotHandled => "fault not handled",
            Anomaly::NodeFailed => "node failed",
            Anomaly::NotHealed => "cluster did not heal",
            Anomaly::NotLevel => "growth without bound",
            Anomaly::BackupFailed => "backup failed",
            Anomaly::PlannedWorkFailed => "planned work failed",
        }
    }
}

/// The occurrences of one anomaly.
#[derive(Debug, Default)]
pub(super) struct Finding {
    pub(super) count: usize,
    /// Each is a sentence, followed by one line for each operation that shows it.
    pub(super) examples: Vec<String>,
}

/// Everything that is wrong with a run.
#[derive(Debug, Default)]
pub(super) struct Findings(BTreeMap<Anomaly, Finding>);

impl Findings {
    pub(super) fn add(&mut self, anomaly: Anomaly, text: String, evidence: &[&Operation]) {
        let finding = self.0.entry(anomaly).or_default();
        finding.count += 1;
        if finding.examples.len() < EXAMPLES_MAX {
            let lines = evidence.iter().map(|operation| format!("\n  {operation}"));
            finding.examples.push(text + &lines.collect::<String>());
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Anomaly, &Finding)> {
        self.0.iter().map(|(anomaly, finding)| (*anomaly, finding))
    }
}

/// Checks operations that are ordered by their beginning.
pub(super) fn check(operations: &[Operation]) -> Findings {
    assert!(operations.is_sorted_by_key(|operation| operation.begin));
    let mut findings = Findings::default();
    lists::check(operations, &mut findings);
    bank::check(operations, &mut findings);
    queue::check(operations, &mut findings);
    locks::check(operations, &mut findings);
    records::check(operations, &mut findings);

    for operation in operations {
        let (anomaly, text) = match (&operation.action, &operation.outcome) {
            (_, Outcome::Unexpected(_)) => (Anomaly::WrongAnswer, "the reply makes no sense"),
            (Action::Count { request, count, .. }, Outcome::Done) if count < request => {
                (Anomaly::LostWrite, "a session's counter is too low")
            }
            (Action::Count { request, count, .. }, Outcome::Done) if count > request => {
                (Anomaly::DuplicatedWrite, "a session's counter is too high")
            }
            _ => continue,
        };
        findings.add(anomaly, text.into(), &[operation]);
    }
    findings
}

/// Returns whether the history has a write whose loss the checkers would notice.
pub(super) fn has_acknowledged_write(operations: &[Operation]) -> bool {
    let mut done = operations.iter().filter(|operation| operation.is_done());
    done.any(|operation| match &operation.action {
        Action::Lists { steps } => steps.iter().any(|step| !matches!(step, Step::Read { .. })),
        Action::Transfer { .. } | Action::Push { .. } | Action::Store { .. } => true,
        _ => false,
    })
}

/// The operations that tried to append to one list, by their values.
type Writers<'a> = HashMap<Value, &'a Operation>;

/// Checks that each value in a list comes from a write that may have happened, and occurs once.
/// Returns whether that is so.
fn check_origins(
    name: &str,
    values: &[Value],
    reader: &Operation,
    writers: &Writers<'_>,
    findings: &mut Findings,
) -> bool {
    let mut seen = HashSet::new();
    let mut is_good = true;
    for value in values {
        let writer = writers.get(value).copied();
        let (anomaly, problem) = match writer {
            None => (Anomaly::WrongAnswer, "which nobody wrote to it"),
            Some(writer) if writer.begin > reader.end => {
                (Anomaly::WrongAnswer, "before it was written")
            }
            Some(writer) if writer.outcome.has_no_effect() => {
                (Anomaly::RefusedWriteApplied, "whose write was refused")
            }
            Some(_) if !seen.insert(value) => (Anomaly::DuplicatedWrite, "more than once"),
            Some(_) => continue,
        };
        let evidence: Vec<_> = writer.into_iter().chain([reader]).collect();
        findings.add(anomaly, format!("{name} contains {value}, {problem}"), &evidence);
        is_good = false;
    }
    is_good
}

/// Checks a list to which values are only appended, one by each write. It must have every
/// acknowledged value once, in an order that agrees with real time.
fn check_journal(
    name: &str,
    values: &[Value],
    reader: &Operation,
    writers: &Writers<'_>,
    findings: &mut Findings,
) {
    let has_good_origins = check_origins(name, values, reader, writers, findings);

    let present: HashSet<_> = values.iter().collect();
    let is_due = |writer: &Operation| writer.is_done() && writer.end < reader.begin;
    let mut lost: Vec<_> = writers
        .iter()
        .filter(|(value, writer)| is_due(writer) && !present.contains(value))
        .collect();
    lost.sort_by_key(|(value, _)| **value);
    for (value, writer) in lost {
        findings.add(Anomaly::LostWrite, format!("{name} lacks {value}"), &[writer, reader]);
    }

    let mut newest: Option<&Operation> = None;
    for writer in values.iter().filter(|_| has_good_origins).map(|value| writers[value]) {
        match newest {
            Some(newest) if writer.is_done() && writer.end < newest.begin => {
                let text = format!("{name} has these writes in the opposite order");
                findings.add(Anomaly::Cycle, text, &[writer, newest]);
            }
            Some(newest) if newest.begin >= writer.begin => {}
            _ => newest = Some(writer),
        }
    }
}
