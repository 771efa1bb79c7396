//! Renders the health and the statistics of stores for Prometheus.
//!
//! The metrics of the engine are those that the server has too. `docs/library/operating.md` lists
//! the others.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use strandline_engine::monitoring::Histogram;
use strandline_engine::monitoring::metrics::{Label, Samples, Value};

use crate::{Db, Error, Health, Result, Statistics};

/// Returns the [health](Db::health) and the [statistics](Db::statistics) of some stores, in the
/// text format of Prometheus. Needs the feature `metrics`.
///
/// Each sample has the label `store`, with the name that you give here. Of a closed store, only the
/// health is shown. Like `health`, the call waits neither for the disk nor for another node.
///
/// ```
/// # let db = strandline::Db::temporary()?;
/// db.put("key", "value")?;
/// let text = strandline::metrics(&[("orders", &db)])?;
/// assert!(text.contains("strandline_commits_total{store=\"orders\"} 1\n"));
/// # Ok::<(), strandline::Error>(())
/// ```
///
/// # Errors
///
/// [`Error::InvalidArgument`] if two stores have the same name.
pub fn metrics(stores: &[(&str, &Db)]) -> Result<String> {
    let mut names = BTreeSet::new();
    let mut samples = Samples::default();
    for (name, db) in stores {
        if !names.insert(name) {
            return Err(Error::InvalidArgument(format!("two stores are named {name:?}")));
        }

        let store: Label<'_> = ("store", name);
        add_health(&mut samples, store, &db.health());
        let Ok(engine) = db.store().engine() else { continue };
        let statistics = Statistics::of(db.store(), &engine);
        add_commits(samples.with(&[store]), db, &statistics);
        add_sizes_and_backups(&mut samples, &statistics);
        samples.add_engine(store, &engine);
        #[cfg(feature = "replicated")]
        if let Some(status) = db.group().and_then(|group| group.status().ok()) {
            add_group(&mut samples, store, &status);
        }
    }
    Ok(samples.render())
}

fn add_health(samples: &mut Samples, store: Label<'_>, health: &Health) {
    samples.with(&[store]).gauge("healthy", health.is_ok(), "Whether all is well.");

    let mut counts = BTreeMap::<_, u64>::new();
    for problem in &health.problems {
        *counts.entry((problem.kind.to_string(), problem.severity)).or_default() += 1;
    }
    for ((kind, severity), count) in counts {
        samples.with(&[store, ("kind", &kind), ("severity", &severity)]);
        samples.gauge("problems", count, "The present problems of one kind.");
    }
}

fn add_commits(samples: &mut Samples, db: &Db, statistics: &Statistics) {
    for (name, count, help) in [
        ("commits", statistics.commits, "Writes that were committed through this node."),
        ("conflicts", statistics.conflicts, "Commits that a concurrent write has made fail."),
        ("retries", statistics.retries, "Transactions that ran again after a conflict."),
        ("unknown_outcomes", statistics.unknown_outcomes, "Commits that may have taken effect."),
        ("failed_commits", statistics.failed_commits, "Commits that failed for another reason."),
    ] {
        samples.counter(name, count, help);
    }

    let latencies = db.store().monitor().commits().latencies();
    let mut histogram = Histogram::default();
    histogram.add(&latencies.micros);
    histogram.sum_us = u64::try_from(latencies.sum.as_micros()).unwrap_or(u64::MAX);
    let help = "Duration of a commit, estimated from a sample.";
    samples.add("commit_duration_seconds", Value::Durations(histogram.into()), help);
}

fn add_sizes_and_backups(samples: &mut Samples, statistics: &Statistics) {
    samples.gauge("table_bytes", statistics.table_bytes, "Size of the tables and value files.");
    samples.gauge("wal_bytes", statistics.wal_bytes, "Size of the log.");
    samples.gauge("block_cache_bytes", statistics.cache_bytes, "Memory of the block cache.");

    for (name, time, help) in [
        ("last_backup_timestamp_seconds", statistics.last_backup, "Time of the newest backup."),
        ("archived_timestamp_seconds", statistics.archived_until, "Latest time to restore to."),
    ] {
        if let Some(since) = time.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok())
        {
            samples.gauge(name, since.as_secs(), help);
        }
    }
}

#[cfg(feature = "replicated")]
fn add_group(samples: &mut Samples, store: Label<'_>, status: &crate::api::replicated::Status) {
    samples.with(&[store]);
    samples.gauge("is_leader", status.leader == Some(status.node), "Whether this node leads.");
    samples.gauge("term", status.term, "The Raft term, which rises with every election.");
    samples.gauge("applied_position", status.applied.0, "The last commit that is applied here.");

    for node in status.voters.iter().chain(&status.learners).collect::<BTreeSet<_>>() {
        samples.with(&[store, ("node", node)]);
        samples.gauge("node_up", !status.down.contains(node), "Whether this node hears a member.");
    }
    // A node has two replicas while one replaces the other.
    for (node, bytes) in BTreeMap::from_iter(status.lag_bytes.iter().copied()) {
        samples.with(&[store, ("node", &node)]);
        samples.gauge("lag_bytes", bytes, "On the leader, the log that a member lacks.");
    }
}
