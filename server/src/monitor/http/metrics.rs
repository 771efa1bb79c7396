//! The Prometheus metrics of one node.
//!
//! The server keeps plain counters, and a scrape copies them. A scrape asks no other node, so it
//! also works during a partition. Each metric is listed in `docs/server/reference/metrics.md`.

use std::fmt;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use strandline_engine::{Stats, ThrottleCause};

use crate::core::Store;
use crate::core::descriptors::clients_at_most;
use crate::core::events::{Event, Mode};
use crate::core::stats::histogram::{BOUNDS_US, Histogram};
use crate::monitor::checks::CHECKS;
use crate::monitor::state::Monitor;
use crate::monitor::status::{Member, Snapshot};

pub(super) use prometheus_client::encoding::prometheus_text::CONTENT_TYPE;

type Labels = Vec<(&'static str, String)>;

#[derive(Debug)]
enum Value {
    Counter(u64),
    /// A counter of seconds.
    Time(Duration),
    Gauge(u64),
    Ratio(f64),
    Durations(Box<Histogram>),
}

/// The samples of one metric.
#[derive(Debug)]
struct Family {
    name: &'static str,
    help: &'static str,
    samples: Vec<(Labels, Value)>,
}

#[derive(Debug, Default)]
struct Metrics {
    families: Vec<Family>,
    /// The labels of the samples that are added next.
    labels: Labels,
}

/// Returns all metrics in the Prometheus text format.
pub(super) fn render(monitor: &Monitor, snapshot: &Snapshot) -> String {
    let mut metrics = Metrics::default();
    metrics.add_node(monitor, snapshot);
    metrics.add_clients(monitor);
    metrics.add_cluster(snapshot);
    metrics.add_replicas(snapshot);
    metrics.add_backlogs(snapshot);
    metrics.add_load(snapshot);
    for store in &monitor.core.stores() {
        metrics.add_storage(store);
    }
    let mut registry = Registry::with_prefix("strandline");
    let mut text = String::new();
    registry.register_collector(Box::new(metrics));
    prometheus_text::encode(&mut text, &registry).expect("writing to a string cannot fail");
    text
}

impl Metrics {
    /// Sets the labels of the samples that are added next.
    fn with(&mut self, labels: &[(&'static str, &dyn fmt::Display)]) -> &mut Self {
        self.labels = labels.iter().map(|(name, value)| (*name, value.to_string())).collect();
        self
    }

    fn add(&mut self, name: &'static str, value: Value, help: &'static str) {
        let sample = (self.labels.clone(), value);
        match self.families.iter_mut().find(|family| family.name == name) {
            Some(family) => family.samples.push(sample),
            None => self.families.push(Family { name, help, samples: vec![sample] }),
        }
    }

    fn gauge(&mut self, name: &'static str, value: impl TryInto<u64>, help: &'static str) {
        self.add(name, Value::Gauge(value.try_into().unwrap_or(u64::MAX)), help);
    }

    /// Adds a counter. The encoder appends `_total` to its name.
    fn counter(&mut self, name: &'static str, value: u64, help: &'static str) {
        self.add(name, Value::Counter(value), help);
    }
}

#[rustfmt::skip]
impl Metrics {
    fn add_node(&mut self, monitor: &Monitor, snapshot: &Snapshot) {
        let own = snapshot.own();
        let is_ready = snapshot.readiness(monitor).iter().all(|(_, failure)| failure.is_none());
        self.with(&[("version", &own.version), ("node", &snapshot.node_id)]);
        self.gauge("build_info", 1, "Always 1. The labels give the version and the node id.");

        self.with(&[]);
        self.gauge("uptime_seconds", own.uptime_s, "Time since the server started.");
        self.gauge("ready", is_ready, "Whether /readyz succeeds.");
        self.gauge("memory_resident_bytes", own.memory_bytes, "Resident memory of the process.");
        self.gauge("memory_budget_bytes", monitor.core.config().memory_budget(), "The memory budget.");
        self.gauge("disk_size_bytes", own.disk_bytes, "Size of the file system of the data.");
        self.gauge("disk_free_bytes", own.disk_free_bytes, "Free space in that file system.");
        self.counter("slow_commands", own.slow_commands, "Commands over slowlog-log-slower-than.");
        self.gauge("connections", own.clients, "Open client connections.");
        self.gauge("connections_max", clients_at_most(monitor.core.config().maxclients),
            "maxclients, or as many as the limit on open files allows.");

        // The groups of a node share this counter.
        let store = monitor.core.stores().into_iter().next();
        self.counter("table_reopenings", store.map_or(0, |one| one.engine().stats().0.table_reopenings),
            "Reads that had to open their table again, for lack of descriptors.");

        self.add("clock_error_seconds", Value::Ratio(own.clock_ahead_ms.unwrap_or(0) as f64 / 1000.0),
            "How far this node's clock is ahead of the cluster's time, or 0 if it is right.");

        if let Some(backup) = &snapshot.backup {
            self.gauge("backup_last_success_timestamp_seconds", backup.last_backup_ms / 1000,
                "Time of the newest backup of the group that is furthest behind.");
            self.gauge("backup_archived_timestamp_seconds", backup.last_archive_ms / 1000,
                "Time before which all acknowledged writes can be restored.");
            self.gauge("backup_failed", backup.error.is_some(),
                "Whether the last attempt to back up or archive has failed.");
            self.gauge("backup_gap", backup.has_gap,
                "Whether new writes cannot be restored until the next backup is complete.");
        }

        for (peer, time_us) in &own.round_trips_us {
            self.with(&[("peer", peer)]);
            self.add("peer_round_trip_seconds", Value::Ratio(seconds(*time_us)),
                "Round trip to another node.");
        }

        let alerts = &monitor.alerts;
        for (result, count) in [("delivered", &alerts.delivered), ("dropped", &alerts.dropped)] {
            self.with(&[("result", &result)]);
            self.counter("alerts", count.load(Relaxed), "Alerts for the script and the webhook.");
        }

        for mode in Mode::ALL {
            self.with(&[("mode", &mode.name())]);
            self.gauge("mode", mode == own.mode, "Whether the node is in this mode.");
        }

        for check in CHECKS {
            self.with(&[("check", &check)]);
            self.gauge("check_failed", own.failed_checks.contains_key(check),
                "Whether a check of the machine or the settings fails.");
        }

        let limits = monitor.observed().limits.clone();
        for limit in &limits {
            self.with(&[("limit", &limit.name)]);
            self.gauge("limit_used", limit.used, "The use of something that can become full.");
            self.gauge("limit_max", limit.max, "The amount at which it refuses more.");
        }

        for of_file in own.certificates.chunk_by(|one, next| one.path == next.path) {
            let certificate = &of_file[0];
            self.with(&[("path", &certificate.path)]);
            self.gauge("certificate_expiry_timestamp_seconds", certificate.expires_s,
                "Time at which the first certificate of a file expires.");
        }

        let primary = own.primary.iter().map(|link| ("primary", link));
        for (role, link) in primary.chain(own.followers.iter().map(|link| ("replica", link))) {
            self.with(&[("role", &role), ("address", &link.address)]);
            self.gauge("replicaof_link_up", link.state == "online",
                "Whether a REPLICAOF link streams entries.");
            self.gauge("replicaof_lag_entries", link.lag_entries,
                "Entries that the replica on a REPLICAOF link lacks.");
        }
    }

    fn add_clients(&mut self, monitor: &Monitor) {
        let stats = &monitor.core.stats;
        let overload = &monitor.overload;
        let counters: [(_, &AtomicU64, _); 5] = [
            ("connections_accepted", &stats.connections, "Accepted connections."),
            ("connections_rejected", &stats.rejected_connections, "Connections over maxclients."),
            ("expired_keys", &stats.expired_keys, "Keys deleted because they expired."),
            ("error_replies", &stats.errors, "Commands refused with an error."),
            ("unknown_outcomes", &stats.unknown_outcomes, "Writes answered with UNKNOWN."),
        ];

        self.with(&[]);
        for (name, counter, help) in counters {
            self.counter(name, counter.load(Relaxed), help);
        }
        self.counter("failed_logins", monitor.core.logins.failures(), "Failed logins on all ports.");
        self.counter("network_received_bytes", stats.input_bytes.sum(), "Bytes read from clients.");
        self.counter("network_sent_bytes", stats.output_bytes.sum(), "Bytes written to clients.");
        self.counter("keyspace_hits", stats.hits.sum(), "Lookups that found their key.");
        self.counter("keyspace_misses", stats.misses.sum(), "Lookups that did not find their key.");
        self.counter("cold_read_rounds", stats.cold_read_rounds.sum(),
            "Waits of reads for the disk. Reads that are in flight together count once.");
        self.counter("delayed_commands", overload.counters.delayed.load(Relaxed),
            "Commands delayed by a rate limit.");
        self.add("command_duration_seconds", Value::Durations(overload.latency.load().into()),
            "Time from reading a data command until its reply is ready.");

        let throttled = [("limit", &overload.counters.limited), ("overload", &overload.counters.shed)];
        for (reason, count) in throttled {
            self.with(&[("reason", &reason)]);
            self.counter("throttled_commands", count.load(Relaxed),
                "Commands rejected by overload control.");
        }

        for (name, stats) in stats.commands() {
            if stats.calls > 0 {
                self.with(&[("command", &name)]);
                self.counter("commands", stats.calls, "Executed commands.");
            }
        }
    }

    fn add_cluster(&mut self, snapshot: &Snapshot) {
        let Some(version) = snapshot.map_version else { return };
        self.with(&[]).gauge("cluster_map_version", version, "Version of the cluster map.");
        self.gauge("slot_moves", snapshot.moves.len(), "Slot moves in progress.");
        self.gauge("settings_differing", snapshot.differences.len(),
            "Settings that must be the same on all nodes, but are not.");
        for node in &snapshot.nodes {
            self.with(&[("node", &node.id)]);
            self.gauge("node_up", node.is_up, "Whether a node is alive, as this node sees it.");
        }
        for group in &snapshot.groups {
            self.with(&[("group", &group.id)]);
            self.gauge("group_has_leader", group.leadership.leader_id.is_some(),
                "Whether this node knows a leader of the group.");
            self.gauge("group_copies", group.copies(), "Replicas of the group that vote.");
            self.gauge("group_copies_wanted", group.copies_wanted, "Replicas that it should have.");
            let is_reported = |member: &&Member| member.upstream.is_some();
            for member in group.members.iter().filter(is_reported) {
                self.with(&[("group", &group.id), ("node", &member.node)]);
                self.gauge("replica_lag_entries", member.lag_entries,
                    "On a leader, the entries that a replica lacks.");
                self.gauge("replica_lag_bytes", member.lag_bytes, "The size of those entries.");
            }
        }
    }

    fn add_replicas(&mut self, snapshot: &Snapshot) {
        for replica in &snapshot.own().replicas {
            self.with(&[("group", &replica.group)]);
            self.gauge("is_leader", replica.leader == Some(snapshot.node_id),
                "Whether this node leads the group.");
            self.gauge("raft_term", replica.term, "The term, which grows with each election.");
            self.gauge("committed_index", replica.committed, "The last committed entry.");
            self.gauge("applied_index", replica.applied, "The last entry applied on this node.");
            self.gauge("keys", replica.keys, "Keys in this node's replica.");
            self.gauge("stored_bytes", replica.stored_bytes, "Size of tables, values and log.");
            self.gauge("disk_full", replica.is_disk_full, "Whether the disk is full.");
            self.gauge("storage_failed", replica.failure.is_some(),
                "Whether an error has stopped the replica.");
            self.gauge("snapshot_failing", replica.snapshot_failure.is_some(),
                "Whether the replica cannot install the snapshot that it needs.");
            self.gauge("executor_stalled", replica.is_executor_stalled,
                "Whether one request has held up the group's writes for five seconds.");
            self.gauge("corrupt", replica.corruption.is_some(),
                "Whether the replica has corruption that is not repaired.");
            self.counter("repairs", replica.repairs, "Repairs of corrupt data.");
        }
    }

    fn add_load(&mut self, snapshot: &Snapshot) {
        let is_stalled = |event: &Event| matches!(event, Event::SpreadStalled { .. });
        self.with(&[]);
        self.gauge("spread_stalled", snapshot.problems.iter().any(|one| is_stalled(&one.event)),
            "Whether a spread or a gather needs an operator.");

        for replica in &snapshot.own().replicas {
            self.with(&[("group", &replica.group)]);
            self.gauge("group_commands_per_second", replica.load.commands_per_s,
                "Recent rate of the commands that this replica executes.");
            self.add("executor_busy_ratio", Value::Ratio(replica.load.executor_percent as f64 / 100.0),
                "Recent share of the time for which the executor runs commands.");

            for usage in &replica.prefixes {
                self.with(&[("group", &replica.group), ("prefix", &usage.prefix)]);
                self.gauge("prefix_keys", usage.keys, "Estimated keys with a prefix.");
                self.gauge("prefix_bytes", usage.bytes, "Their size before compression.");
                self.gauge("prefix_commands_per_second", usage.commands_per_s,
                    "Recent rate of the commands on those keys.");
                self.add("prefix_busy_ratio", Value::Ratio(seconds(usage.busy_us_per_s)),
                    "Execution time of those commands in each second.");
            }
        }
    }

    fn add_backlogs(&mut self, snapshot: &Snapshot) {
        for backlog in &snapshot.own().backlogs {
            self.with(&[("group", &backlog.group), ("backlog", &backlog.name)]);
            self.gauge("backlog_age_seconds", backlog.age_ms / 1000,
                "How long background work has waited.");
            self.gauge("backlog_stalled", backlog.is_stalled,
                "Whether that work is due and makes no progress.");
            self.labels.push(("unit", backlog.unit.clone()));
            self.gauge("backlog_size", backlog.size, "The amount of that work.");
        }
    }

    fn add_storage(&mut self, store: &Store) {
        let (engine, log) = store.engine().stats();
        let (hits, misses) = store.redis().cache.hits_and_misses();
        let mut syncs = Histogram::default();
        syncs.add(&log.sync_micros);

        self.with(&[("group", &store.id().0)]);
        self.add("wal_sync_duration_seconds", Value::Durations(syncs.into()),
            "Duration of a durable write to the log.");
        self.counter("wal_written_bytes", log.device_bytes, "Bytes written to the log.");
        self.counter("flush_written_bytes", engine.flushed_bytes, "Bytes written by flushes.");
        self.counter("compaction_written_bytes", engine.compaction_written_bytes,
            "Bytes written by compactions.");
        self.gauge("memtable_bytes", engine.active_bytes + engine.sealed_bytes,
            "Memory of the memtables.");
        self.counter("cache_hits", hits, "Reads served from the value cache.");
        self.counter("cache_misses", misses, "Reads that missed the value cache.");

        self.add_reads(store.id().0, &engine);
        self.add_compaction(store.id().0, &engine);
        self.add_throttle(store.id().0, &engine);
    }

    fn add_reads(&mut self, group: u64, engine: &Stats) {
        let reads = &engine.reads;
        self.with(&[("group", &group)]);
        self.counter("block_cache_hits", reads.block_cache_hits, "Blocks found in the cache.");
        self.counter("block_cache_misses", reads.block_cache_misses, "Blocks read from a file.");
        self.counter("filter_checks", reads.filter_checks, "Lookups in the filter of a table.");
        self.counter("filter_rejections", reads.filter_rejections,
            "Lookups in which the filter ruled the table out.");
        self.counter("filter_false_positives", reads.filter_false_positives,
            "Lookups that passed the filter, although the table lacked the key.");
    }

    fn add_compaction(&mut self, group: u64, engine: &Stats) {
        self.with(&[("group", &group)]);
        self.counter("written_bytes", engine.written_bytes, "Keys and values that were flushed.");
        self.gauge("compaction_debt_bytes", engine.debt_bytes,
            "Bytes that the running compactions have yet to read.");
        self.add("write_amplification", Value::Ratio(engine.write_amplification()),
            "Bytes written by flushes and compactions for each byte of keys and values.");
        self.add("space_amplification", Value::Ratio(engine.space_amplification()),
            "Estimated size of the tables, relative to their size after a full compaction.");
        self.gauge("read_amplification", engine.read_amplification(),
            "Sorted runs that a read may have to search.");

        for (number, level) in engine.levels.iter().enumerate() {
            self.with(&[("group", &group), ("level", &number)]);
            self.gauge("level_tables", level.tables, "Tables in a level.");
            self.gauge("level_bytes", level.bytes, "Size of a level.");
            self.gauge("level_target_bytes", level.target_bytes,
                "Size at which a level is merged into the next, or 0.");
        }
    }

    fn add_throttle(&mut self, group: u64, engine: &Stats) {
        let throttle = &engine.throttle;
        self.with(&[("group", &group)]);
        self.gauge("write_limit_bytes_per_second", throttle.rate.unwrap_or(0),
            "The rate to which writers are throttled, or 0 if they are not.");
        self.add("write_stalled_seconds", Value::Time(throttle.stopped),
            "Time for which writers were stopped.");

        for (cause, paused) in ThrottleCause::ALL.into_iter().zip(throttle.paused) {
            self.with(&[("group", &group), ("cause", &cause.name())]);
            self.add("write_throttled_seconds", Value::Time(paused),
                "Time for which writers were slowed down.");
        }
    }
}

impl Collector for Metrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for Family { name, help, samples } in &self.families {
            let kind = match samples[0].1 {
                Value::Counter(_) | Value::Time(_) => MetricType::Counter,
                Value::Gauge(_) | Value::Ratio(_) => MetricType::Gauge,
                Value::Durations(_) => MetricType::Histogram,
            };
            let mut family = encoder.encode_descriptor(name, help, None, kind)?;
            for (labels, value) in samples {
                if labels.is_empty() {
                    value.encode(&mut family)?
                } else {
                    value.encode(&mut family.encode_family(labels)?)?
                }
            }
        }
        Ok(())
    }
}

impl Value {
    fn encode(&self, encoder: &mut MetricEncoder<'_>) -> fmt::Result {
        match self {
            Value::Counter(count) => encoder.encode_counter::<NoLabelSet, _, u64>(count, None),
            Value::Time(time) => {
                encoder.encode_counter::<NoLabelSet, _, u64>(&time.as_secs_f64(), None)
            }
            Value::Gauge(value) => encoder.encode_gauge(value),
            Value::Ratio(value) => encoder.encode_gauge(value),
            Value::Durations(histogram) => {
                let bound = |us| if us == u64::MAX { f64::INFINITY } else { seconds(us) };
                let buckets: Vec<_> =
                    BOUNDS_US.map(bound).into_iter().zip(histogram.counts).collect();
                let sum = seconds(histogram.sum_us);
                let count = histogram.count();
                encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
            }
        }
    }
}

fn seconds(microseconds: u64) -> f64 {
    Duration::from_micros(microseconds).as_secs_f64()
}
