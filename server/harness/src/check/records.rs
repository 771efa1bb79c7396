//! Checks records, which are replaced as a whole and may expire.
//!
//! A read must return a version that was written to its record, and that no acknowledged write had
//! replaced when the read began. An expiring record must exist for its time to live, and no longer.

use std::collections::HashMap;

use super::{Anomaly, CLOCK_ERROR_MAX, Findings};
use crate::history::{Action, Operation, Record, Value};
use crate::load::TIME_TO_LIVE;

pub(super) fn check(operations: &[Operation], findings: &mut Findings) {
    let mut writes = HashMap::<Record, Vec<(Value, &Operation)>>::new();
    for operation in operations {
        if let Action::Store { record, version } = operation.action {
            writes.entry(record).or_default().push((version, operation));
        }
    }

    for reader in operations.iter().filter(|operation| operation.is_done()) {
        if let Action::Fetch { record, version } = reader.action {
            let writes = writes.get(&record).map_or(&[][..], Vec::as_slice);
            check_read(record, version, reader, writes, findings);
        }
    }
}

fn check_read(
    record: Record,
    version: Option<Value>,
    reader: &Operation,
    writes: &[(Value, &Operation)],
    findings: &mut Findings,
) {
    let expires = matches!(record, Record::Expiring(_));
    let newest = writes
        .iter()
        .map(|(_, writer)| *writer)
        .rfind(|writer| writer.is_done() && writer.end < reader.begin);
    let Some(version) = version else {
        let is_due = |writer: &&Operation| {
            !expires || reader.end + CLOCK_ERROR_MAX < writer.begin + TIME_TO_LIVE
        };
        if let Some(newest) = newest.filter(is_due) {
            findings.add(Anomaly::LostWrite, format!("{record} is missing"), &[newest, reader]);
        }
        return;
    };

    // A version is written again if the first attempt fails. Any attempt can explain the read.
    let attempts =
        writes.iter().filter(|(written, writer)| *written == version && writer.begin <= reader.end);
    let problems = attempts.map(|&(_, writer)| match newest {
        _ if writer.outcome.has_no_effect() => {
            Some((Anomaly::RefusedWriteApplied, "has a version that was refused", writer))
        }
        _ if !writer.is_done() => None,
        Some(newest) if writer.end < newest.begin => {
            Some((Anomaly::LostWrite, "has an old version", newest))
        }
        _ if expires && writer.end + TIME_TO_LIVE + CLOCK_ERROR_MAX < reader.begin => {
            Some((Anomaly::WrongAnswer, "has not expired", writer))
        }
        _ => None,
    });
    let Some(problems) = problems.collect::<Option<Vec<_>>>() else { return };

    match problems.last() {
        Some(&(anomaly, problem, writer)) => {
            findings.add(anomaly, format!("{record} {problem}"), &[writer, reader]);
        }
        None => {
            let text = format!("{record} has a version that nobody wrote to it");
            findings.add(Anomaly::WrongAnswer, text, &[reader]);
        }
    }
}
