//! The Prometheus metrics of one node.
//!
//! The server keeps plain counters, and a scrape copies them. A scrape asks no other node, so it
//! also works during a partition. Each metric is listed in `docs/server/reference/metrics.md`.

use std::ops::{Deref, DerefMut};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use strandline_engine::monitoring::metrics::{Samples, Value, seconds};

use crate::core::Store;
use crate::core::descriptors::clients_at_most;
use crate::core::events::{Event, Mode};
use crate::monitor::checks::CHECKS;
use crate::monitor::state::Monitor;
use crate::monitor::status::{Member, Snapshot};

pub(super) use strandline_engine::monitoring::metrics::CONTENT_TYPE;

/// The samples of one scrape.
#[derive(Default)]
struct Metrics(Samples);

impl Deref for Metrics {
    type Target = Samples;

    fn deref(&self) -> &Samples {
        &self.0
    }
}

impl DerefMut for Metrics {
    fn deref_mut(&mut self) -> &mut Samples {
        &mut self.0
    }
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
    metrics.0.render()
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
            self.with(&[("group", &backlog.group), ("backlog", &backlog.name), ("unit", &backlog.unit)]);
            self.gauge("backlog_size", backlog.size, "The amount of that work.");
        }
    }

    fn add_storage(&mut self, store: &Store) {
        let (hits, misses) = store.redis().cache.hits_and_misses();
        self.add_engine(("group", &store.id().0), store.engine());

        self.with(&[("group", &store.id().0)]);
        self.counter("cache_hits", hits, "Reads served from the value cache.");
        self.counter("cache_misses", misses, "Reads that missed the value cache.");
    }
}
