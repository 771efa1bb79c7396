//! The Prometheus metrics of one node.
//!
//! The server keeps plain counters, and a scrape copies them. A scrape asks no other node, so it
//! also works during a partition. Each metric is listed in `docs/server/reference/metrics.md`.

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

/// Returns all metrics in the Prometheus text format.
pub(super) fn render(monitor: &Monitor, snapshot: &Snapshot) -> String {
    let mut metrics = Samples::default();
    add_node(&mut metrics, monitor, snapshot);
    add_clients(&mut metrics, monitor);
    add_cluster(&mut metrics, snapshot);
    add_replicas(&mut metrics, snapshot);
    add_backlogs(&mut metrics, snapshot);
    add_load(&mut metrics, snapshot);
    for store in &monitor.core.stores() {
        add_storage(&mut metrics, store);
    }
    metrics.render()
}

#[rustfmt::skip]
fn add_node(out: &mut Samples, monitor: &Monitor, snapshot: &Snapshot) {
    let own = snapshot.own();
    let is_ready = snapshot.readiness(monitor).iter().all(|(_, failure)| failure.is_none());
    out.with(&[("version", &own.version), ("node", &snapshot.node_id)]);
    out.gauge("build_info", 1, "Always 1. The labels give the version and the node id.");

    out.with(&[]);
    out.gauge("uptime_seconds", own.uptime_s, "Time since the server started.");
    out.gauge("ready", is_ready, "Whether /readyz succeeds.");
    out.gauge("memory_resident_bytes", own.memory_bytes, "Resident memory of the process.");
    out.gauge("memory_budget_bytes", monitor.core.config().memory_budget(), "The memory budget.");
    out.gauge("disk_size_bytes", own.disk_bytes, "Size of the file system of the data.");
    out.gauge("disk_free_bytes", own.disk_free_bytes, "Free space in that file system.");
    out.counter("slow_commands", own.slow_commands, "Commands over slowlog-log-slower-than.");
    out.gauge("connections", own.clients, "Open client connections.");
    out.gauge("connections_max", clients_at_most(monitor.core.config().maxclients),
        "maxclients, or as many as the limit on open files allows.");

    // The groups of a node share this counter.
    let store = monitor.core.stores().into_iter().next();
    out.counter("table_reopenings", store.map_or(0, |one| one.engine().stats().0.table_reopenings),
        "Reads that had to open their table again, for lack of descriptors.");

    out.add("clock_error_seconds", Value::Ratio(own.clock_ahead_ms.unwrap_or(0) as f64 / 1000.0),
        "How far this node's clock is ahead of the cluster's time, or 0 if it is right.");

    if let Some(backup) = &snapshot.backup {
        out.gauge("backup_last_success_timestamp_seconds", backup.last_backup_ms / 1000,
            "Time of the newest backup of the group that is furthest behind.");
        out.gauge("backup_archived_timestamp_seconds", backup.last_archive_ms / 1000,
            "Time before which all acknowledged writes can be restored.");
        out.gauge("backup_failed", backup.error.is_some(),
            "Whether the last attempt to back up or archive has failed.");
        out.gauge("backup_gap", backup.has_gap,
            "Whether new writes cannot be restored until the next backup is complete.");
    }

    for (peer, time_us) in &own.round_trips_us {
        out.with(&[("peer", peer)]);
        out.add("peer_round_trip_seconds", Value::Ratio(seconds(*time_us)),
            "Round trip to another node.");
    }

    let alerts = &monitor.alerts;
    for (result, count) in [("delivered", &alerts.delivered), ("dropped", &alerts.dropped)] {
        out.with(&[("result", &result)]);
        out.counter("alerts", count.load(Relaxed), "Alerts for the script and the webhook.");
    }

    for mode in Mode::ALL {
        out.with(&[("mode", &mode.name())]);
        out.gauge("mode", mode == own.mode, "Whether the node is in this mode.");
    }

    for check in CHECKS {
        out.with(&[("check", &check)]);
        out.gauge("check_failed", own.failed_checks.contains_key(check),
            "Whether a check of the machine or the settings fails.");
    }

    let limits = monitor.observed().limits.clone();
    for limit in &limits {
        out.with(&[("limit", &limit.name)]);
        out.gauge("limit_used", limit.used, "The use of something that can become full.");
        out.gauge("limit_max", limit.max, "The amount at which it refuses more.");
    }

    for of_file in own.certificates.chunk_by(|one, next| one.path == next.path) {
        let certificate = &of_file[0];
        out.with(&[("path", &certificate.path)]);
        out.gauge("certificate_expiry_timestamp_seconds", certificate.expires_s,
            "Time at which the first certificate of a file expires.");
    }

    let primary = own.primary.iter().map(|link| ("primary", link));
    for (role, link) in primary.chain(own.followers.iter().map(|link| ("replica", link))) {
        out.with(&[("role", &role), ("address", &link.address)]);
        out.gauge("replicaof_link_up", link.state == "online",
            "Whether a REPLICAOF link streams entries.");
        out.gauge("replicaof_lag_entries", link.lag_entries,
            "Entries that the replica on a REPLICAOF link lacks.");
    }
}

#[rustfmt::skip]
fn add_clients(out: &mut Samples, monitor: &Monitor) {
    let stats = &monitor.core.stats;
    let overload = &monitor.overload;
    let counters: [(_, &AtomicU64, _); 5] = [
        ("connections_accepted", &stats.connections, "Accepted connections."),
        ("connections_rejected", &stats.rejected_connections, "Connections over maxclients."),
        ("expired_keys", &stats.expired_keys, "Keys deleted because they expired."),
        ("error_replies", &stats.errors, "Commands refused with an error."),
        ("unknown_outcomes", &stats.unknown_outcomes, "Writes answered with UNKNOWN."),
    ];

    out.with(&[]);
    for (name, counter, help) in counters {
        out.counter(name, counter.load(Relaxed), help);
    }
    out.counter("failed_logins", monitor.core.logins.failures(), "Failed logins on all ports.");
    out.counter("network_received_bytes", stats.input_bytes.sum(), "Bytes read from clients.");
    out.counter("network_sent_bytes", stats.output_bytes.sum(), "Bytes written to clients.");
    out.counter("keyspace_hits", stats.hits.sum(), "Lookups that found their key.");
    out.counter("keyspace_misses", stats.misses.sum(), "Lookups that did not find their key.");
    out.counter("cold_read_rounds", stats.cold_read_rounds.sum(),
        "Waits of reads for the disk. Reads that are in flight together count once.");
    out.counter("delayed_commands", overload.counters.delayed.load(Relaxed),
        "Commands delayed by a rate limit.");
    out.add("command_duration_seconds", Value::Durations(overload.latency.load().into()),
        "Time from reading a data command until its reply is ready.");

    let throttled = [("limit", &overload.counters.limited), ("overload", &overload.counters.shed)];
    for (reason, count) in throttled {
        out.with(&[("reason", &reason)]);
        out.counter("throttled_commands", count.load(Relaxed),
            "Commands rejected by overload control.");
    }

    for (name, stats) in stats.commands() {
        if stats.calls > 0 {
            out.with(&[("command", &name)]);
            out.counter("commands", stats.calls, "Executed commands.");
        }
    }
}

#[rustfmt::skip]
fn add_cluster(out: &mut Samples, snapshot: &Snapshot) {
    let Some(version) = snapshot.map_version else { return };
    out.with(&[]).gauge("cluster_map_version", version, "Version of the cluster map.");
    out.gauge("slot_moves", snapshot.moves.len(), "Slot moves in progress.");
    out.gauge("settings_differing", snapshot.differences.len(),
        "Settings that must be the same on all nodes, but are not.");
    for node in &snapshot.nodes {
        out.with(&[("node", &node.id)]);
        out.gauge("node_up", node.is_up, "Whether a node is alive, as this node sees it.");
    }
    for group in &snapshot.groups {
        out.with(&[("group", &group.id)]);
        out.gauge("group_has_leader", group.leadership.leader_id.is_some(),
            "Whether this node knows a leader of the group.");
        out.gauge("group_copies", group.copies(), "Replicas of the group that vote.");
        out.gauge("group_copies_wanted", group.copies_wanted, "Replicas that it should have.");
        let is_reported = |member: &&Member| member.upstream.is_some();
        for member in group.members.iter().filter(is_reported) {
            out.with(&[("group", &group.id), ("node", &member.node)]);
            out.gauge("replica_lag_entries", member.lag_entries,
                "On a leader, the entries that a replica lacks.");
            out.gauge("replica_lag_bytes", member.lag_bytes, "The size of those entries.");
        }
    }
}

#[rustfmt::skip]
fn add_replicas(out: &mut Samples, snapshot: &Snapshot) {
    for replica in &snapshot.own().replicas {
        out.with(&[("group", &replica.group)]);
        out.gauge("is_leader", replica.leader == Some(snapshot.node_id),
            "Whether this node leads the group.");
        out.gauge("raft_term", replica.term, "The term, which grows with each election.");
        out.gauge("committed_index", replica.committed, "The last committed entry.");
        out.gauge("applied_index", replica.applied, "The last entry applied on this node.");
        out.gauge("keys", replica.keys, "Keys in this node's replica.");
        out.gauge("stored_bytes", replica.stored_bytes, "Size of tables, values and log.");
        out.gauge("disk_full", replica.is_disk_full, "Whether the disk is full.");
        out.gauge("storage_failed", replica.failure.is_some(),
            "Whether an error has stopped the replica.");
        out.gauge("snapshot_failing", replica.snapshot_failure.is_some(),
            "Whether the replica cannot install the snapshot that it needs.");
        out.gauge("executor_stalled", replica.is_executor_stalled,
            "Whether one request has held up the group's writes for five seconds.");
        out.gauge("corrupt", replica.corruption.is_some(),
            "Whether the replica has corruption that is not repaired.");
        out.counter("repairs", replica.repairs, "Repairs of corrupt data.");
    }
}

#[rustfmt::skip]
fn add_load(out: &mut Samples, snapshot: &Snapshot) {
    let is_stalled = |event: &Event| matches!(event, Event::SpreadStalled { .. });
    out.with(&[]);
    out.gauge("spread_stalled", snapshot.problems.iter().any(|one| is_stalled(&one.event)),
        "Whether a spread or a gather needs an operator.");

    for replica in &snapshot.own().replicas {
        out.with(&[("group", &replica.group)]);
        out.gauge("group_commands_per_second", replica.load.commands_per_s,
            "Recent rate of the commands that this replica executes.");
        out.add("executor_busy_ratio", Value::Ratio(replica.load.executor_percent as f64 / 100.0),
            "Recent share of the time for which the executor runs commands.");

        for usage in &replica.prefixes {
            out.with(&[("group", &replica.group), ("prefix", &usage.prefix)]);
            out.gauge("prefix_keys", usage.keys, "Estimated keys with a prefix.");
            out.gauge("prefix_bytes", usage.bytes, "Their size before compression.");
            out.gauge("prefix_commands_per_second", usage.commands_per_s,
                "Recent rate of the commands on those keys.");
            out.add("prefix_busy_ratio", Value::Ratio(seconds(usage.busy_us_per_s)),
                "Execution time of those commands in each second.");
        }
    }
}

#[rustfmt::skip]
fn add_backlogs(out: &mut Samples, snapshot: &Snapshot) {
    for backlog in &snapshot.own().backlogs {
        out.with(&[("group", &backlog.group), ("backlog", &backlog.name)]);
        out.gauge("backlog_age_seconds", backlog.age_ms / 1000,
            "How long background work has waited.");
        out.gauge("backlog_stalled", backlog.is_stalled,
            "Whether that work is due and makes no progress.");
        out.with(&[("group", &backlog.group), ("backlog", &backlog.name), ("unit", &backlog.unit)]);
        out.gauge("backlog_size", backlog.size, "The amount of that work.");
    }
}

fn add_storage(out: &mut Samples, store: &Store) {
    let (hits, misses) = store.redis().cache.hits_and_misses();
    out.add_engine(("group", &store.id().0), store.engine());

    out.with(&[("group", &store.id().0)]);
    out.counter("cache_hits", hits, "Reads served from the value cache.");
    out.counter("cache_misses", misses, "Reads that missed the value cache.");
}
