//! The statistics, the health and the metrics of a store.

use std::collections::BTreeMap;
use std::time::Duration;

use pyo3::exceptions::PyBaseException;
use pyo3::prelude::*;
use strandline::{Error, ProblemKind, Severity};

use super::Fields;
use crate::arguments::timestamp;
use crate::errors::{Failure, Result, message};
use crate::store::Store;

fn milliseconds(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the name of a variant as Python writes it, such as `value_garbage`.
fn snake_case(variant: impl std::fmt::Debug) -> String {
    let mut name = String::new();
    for letter in format!("{variant:?}").chars().take_while(|letter| letter.is_alphanumeric()) {
        if letter.is_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_lowercase());
    }
    name
}

#[pyfunction]
pub(crate) fn statistics<'py>(py: Python<'py>, store: &Store) -> Result<Fields<'py>> {
    let db = store.0.reader(py)?;
    let all = py.detach(|| db.statistics())?;
    let by_cause = all.throttled_by_cause.iter();
    let by_cause = by_cause.map(|(cause, span)| (snake_case(cause), milliseconds(*span)));

    let fields = fields!(py, all;
        table_bytes, tables_per_level, bytes_per_level, target_bytes_per_level, debt_bytes,
        wal_bytes, memtable_bytes, cache_bytes, syncs, wal_written_bytes, wal_preallocated_bytes,
        flushes, flush_written_bytes, compactions, compaction_written_bytes, written_bytes,
        write_amplification, space_amplification, read_amplification, cache_hits, cache_misses,
        filter_checks, filter_rejections, filter_false_positives, table_reopenings, throttle_rate,
        is_stalled, durability_warning, commits, conflicts, retries, unknown_outcomes,
        failed_commits;
        has_suspect_tail = u8::from(all.has_suspect_tail),
        clock_set_back_ms = milliseconds(all.clock_set_back),
        sync_time_ms = milliseconds(all.sync_time),
        wal_wait_ms = milliseconds(all.wal_wait),
        throttle_cause = all.throttle_cause.map(snake_case),
        throttled_ms = milliseconds(all.throttled),
        throttled_by_cause_ms = by_cause.collect::<BTreeMap<_, _>>(),
        stalled_ms = milliseconds(all.stalled),
        commit_time_ms = milliseconds(all.commit_time),
        commit_p50_us = all.commit_p50.as_micros(),
        commit_p99_us = all.commit_p99.as_micros(),
        last_backup = all.last_backup.map(timestamp),
        archived_until = all.archived_until.map(timestamp)
    );
    if let Some(position) = all.recovered_position {
        fields.set_item("recovered_position", position.0)?;
    }
    Ok(fields)
}

#[pyfunction]
pub(crate) fn corruption(py: Python<'_>, store: &Store) -> Result<Vec<Py<PyBaseException>>> {
    let exception = |error: Error| PyErr::from(Failure::from(error)).into_value(py);
    Ok(store.0.reader(py)?.corruption().into_iter().map(exception).collect())
}

/// The kind, the severity, the node, the description and the remedy.
type Problem = (String, String, Option<u64>, String, String);

/// Returns whether all is well, and the problems.
#[pyfunction]
pub(crate) fn health(py: Python<'_>, store: &Store) -> Result<(bool, Vec<Problem>)> {
    let health = match store.0.reader(py) {
        Ok(db) => db.health(),
        // There is no handle of the library to ask.
        Err(Failure::Store(error)) => {
            let kind = ProblemKind::Stopped.to_string();
            let severity = Severity::Critical.to_string();
            let remedy = match error {
                Error::Forked => "Ask the process that has opened the store.".into(),
                _ => "Open the store again.".into(),
            };
            return Ok((false, vec![(kind, severity, None, message(error), remedy)]));
        }
        Err(other) => return Err(other),
    };

    let problems = health.problems.iter().map(|one| {
        let description = message(&one.description);
        (one.kind.to_string(), one.severity.to_string(), one.node, description, message(one.remedy))
    });
    Ok((health.is_ok(), problems.collect()))
}

#[pyfunction]
pub(crate) fn metrics(py: Python<'_>, stores: Vec<(String, Py<Store>)>) -> Result<String> {
    let open = stores.iter().map(|(name, store)| Ok((name.as_str(), store.get().0.reader(py)?)));
    let open = open.collect::<Result<Vec<_>>>()?;
    let named: Vec<_> = open.iter().map(|(name, db)| (*name, &**db)).collect();
    Ok(py.detach(|| strandline::metrics(&named))?)
}
