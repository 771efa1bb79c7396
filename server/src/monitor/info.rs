//! `INFO`: server statistics, under the field names that Redis clients and tools expect.
//!
//! A field that is not measured is omitted, because a constant would keep an alert silent for ever.
//! The remaining constants are either true, such as `evicted_keys:0`, or describe no condition.

use std::fmt::Write;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_disk::text::escaped;
use strandline_engine::{LevelStats, Stats, ThrottleCause};
use strandline_node::NodeId;
use strandline_node::platform::{clock, disk};
use strandline_redis::encoding::databases::DATABASE_COUNT;
use strandline_redis::resp::{Args, Reply};
use strandline_wal::Space;

use crate::backup::state::Backups;
use crate::clients::commands::connection::REDIS_VERSION;
use crate::clients::{Audience, Context, Next, Result};
use crate::cluster::roles;
use crate::core::routing::peers;
use crate::core::stats::figures::{self, BACKUP_JOBS, CLIENTS, COUNTERS, MEMORY};
use crate::core::{Core, Store};
use crate::monitor::state::Monitor;
use crate::monitor::status::Snapshot;

/// Writes one section.
type Section = fn(&Monitor, Audience<'_>, &mut String) -> std::fmt::Result;

/// The sections in output order. The flag marks the sections shown by default.
const SECTIONS: &[(&str, bool, Section)] = &[
    ("Server", true, server),
    ("Clients", true, clients),
    ("Memory", true, memory),
    ("Persistence", true, persistence),
    ("Stats", true, stats),
    ("Replication", true, |monitor, audience, out| roles::info(&monitor.replicaof, audience, out)),
    ("CPU", true, cpu),
    ("Modules", true, |_, _, _| Ok(())),
    ("Commandstats", false, commandstats),
    ("Errorstats", true, errorstats),
    ("Strandline", true, strandline),
    ("Storage", true, storage),
    ("Cluster", true, cluster),
    ("Sentinel", true, |_, audience, out| crate::sentinel::info(audience, out)),
    ("Keyspace", true, keyspace),
];

/// The sections for which the forward port asks the other nodes.
const SECTIONS_OF_ALL_NODES: [&str; 7] =
    ["clients", "memory", "persistence", "stats", "commandstats", "errorstats", "keyspace"];

/// `INFO [section ...]`
pub(crate) fn info(
    monitor: &Monitor,
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    let covers_all_nodes = |section: &&str| is_asked(args, section, true);
    let lacks_keys = context.state.route.needs_proxy()
        && covers_all_nodes(&"keyspace")
        && !has_all_groups(context.core, context.state.route.database());
    if lacks_keys
        || context.state.is_forward_port && SECTIONS_OF_ALL_NODES.iter().any(covers_all_nodes)
    {
        return Ok(Next::Cluster(strandline_redis::clients::OwnedArgs::new(args.from(0))));
    }
    reply.verbatim(&info_text(monitor, Audience::of(context), args));
    Ok(Next::Continue)
}

/// Returns whether this node has the data of every group of a database.
fn has_all_groups(core: &Core, database: &str) -> bool {
    let routing = core.routing();
    let mut groups = routing.map().into_iter().flat_map(|map| map.groups_of(database));
    groups.all(|(id, _)| core.store(id).is_some_and(|store| store.has_data()))
}

/// `INFO` with the keys of all groups. On `forward-port`, the figures of the other nodes are added
/// to those of this one too.
pub(crate) async fn info_of_all_nodes(
    monitor: &Monitor,
    context: &Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) {
    let database = context.state.route.database();
    let (keys, others) = peers::totals(context.core, database).await;

    let others = context.state.is_forward_port.then_some(&others);
    let audience = Audience { others, keys: Some(&keys), ..Audience::of(context) };
    reply.verbatim(&info_text(monitor, audience, args));
}

/// `STATUS`: asks the other nodes for their state, and replies with that of the cluster as JSON.
pub(crate) fn status(monitor: &Arc<Monitor>, context: &Context<'_>) -> Next {
    let monitor = monitor.clone();
    let is_tls = context.state.route.is_tls();
    let login = &context.state.login;
    let user = login.user().filter(|_| login.is_reliable(context.core)).cloned();

    let json = async move {
        let mut status = Snapshot::gather(&monitor).await.shown_to(user.as_deref());
        for node in &mut status.nodes {
            node.address = monitor.core.peers.address(NodeId(node.id), &node.address, is_tls);
        }
        Ok(status.json())
    };
    Next::reply_later(json, |reply, json| reply.bulk(json.as_bytes()))
}

fn is_asked(args: Args<'_>, section: &str, is_default: bool) -> bool {
    let asked = |word: &str| (1..args.len()).any(|at| args.is(at, word));
    let defaults = args.len() == 1 || asked("default");
    asked("all") || asked("everything") || asked(section) || defaults && is_default
}

/// Returns the reply to `INFO`.
pub(crate) fn info_text(monitor: &Monitor, audience: Audience<'_>, args: Args<'_>) -> String {
    let asked = SECTIONS.iter().filter(|(title, is_default, _)| is_asked(args, title, *is_default));
    let asked = asked.filter(|(title, ..)| crate::sentinel::shows_section(audience, title));
    let sections = asked.map(|(title, _, write)| {
        let mut text = format!("# {title}\r\n");
        write(monitor, audience, &mut text).expect("writing to a string cannot fail");
        // A value that may contain a whole line end must have been escaped by its section.
        text.split("\r\n").map(escaped).collect::<Vec<_>>().join("\r\n")
    });
    sections.collect::<Vec<_>>().join("\r\n")
}

fn server(_: &Monitor, audience: Audience<'_>, out: &mut String) -> std::fmt::Result {
    let core = audience.core;

    // Tools take a change of these for a restart, so the forward ports give those of the cluster.
    let (run_id, uptime_s) = match core.routing().map().filter(|_| audience.is_forwarded) {
        Some(map) => {
            let age_ms = clock::now_ms().saturating_sub(map.founded_ms);
            (format!("{:040x}", map.cluster.0), age_ms / 1000)
        }
        None => (core.run_id.clone(), core.started.elapsed().as_secs()),
    };

    let port = if audience.is_forwarded {
        core.config().forward_port
    } else if audience.is_sentinel {
        core.config().sentinel_port
    } else {
        core.addresses().first().map_or(0, |address| address.port())
    };
    write!(out, "redis_version:{REDIS_VERSION}\r\n")?;
    write!(out, "redis_git_sha1:00000000\r\nredis_git_dirty:0\r\nredis_build_id:0\r\n")?;
    let mode = if audience.sees_shards() { "cluster" } else { "standalone" };
    let mode = if audience.is_sentinel { "sentinel" } else { mode };
    write!(out, "redis_mode:{mode}\r\n")?;
    write!(out, "strandline_version:{}\r\n", env!("CARGO_PKG_VERSION"))?;
    write!(out, "os:{} {}\r\n", std::env::consts::OS, std::env::consts::ARCH)?;
    write!(out, "arch_bits:{}\r\nmultiplexing_api:epoll\r\n", usize::BITS)?;
    write!(out, "process_id:{}\r\nprocess_supervised:no\r\n", std::process::id())?;
    write!(out, "run_id:{run_id}\r\ntcp_port:{port}\r\n")?;
    write!(out, "server_time_usec:{}\r\n", clock::now_us())?;
    write!(out, "uptime_in_seconds:{uptime_s}\r\nuptime_in_days:{}\r\n", uptime_s / 86400)?;
    write!(out, "hz:10\r\nconfigured_hz:10\r\nlru_clock:0\r\nexecutable:\r\nconfig_file:\r\n")?;
    let zone = core.config().zone.clone();
    if !zone.is_empty() {
        write!(out, "availability_zone:{}\r\n", escaped(&zone))?;
    }
    write!(out, "io_threads_active:1\r\n")
}

fn clients(_: &Monitor, audience: Audience<'_>, out: &mut String) -> std::fmt::Result {
    for (name, value) in figures::added_up(CLIENTS, audience.core, audience.others) {
        write!(out, "{name}:{value}\r\n")?;
    }
    let clients = audience.core.clients.all();
    let unsent = clients.iter().map(|client| client.unsent_len.load(Ordering::Relaxed));
    write!(out, "client_recent_max_output_buffer:{}\r\n", unsent.max().unwrap_or(0))
}

fn memory(_: &Monitor, audience: Audience<'_>, out: &mut String) -> std::fmt::Result {
    write!(out, "number_of_cached_scripts:{}\r\n", audience.core.scripts.cached_count())?;
    for (name, bytes) in figures::added_up(MEMORY, audience.core, audience.others) {
        write!(out, "{name}:{bytes}\r\n{name}_human:{}M\r\n", bytes >> 20)?;
    }
    write!(out, "mem_clients_normal:{}\r\n", audience.core.client_memory.held_len())?;
    write!(out, "maxmemory_policy:noeviction\r\n")?;
    write!(out, "active_defrag_running:0\r\nlazyfree_pending_objects:0\r\n")
}

fn persistence(monitor: &Monitor, audience: Audience<'_>, out: &mut String) -> std::fmt::Result {
    let core = audience.core;
    let is_failing = |store: &Store| store.group().failure().is_some() || store.is_disk_full();
    let status = if core.stores().iter().any(|store| is_failing(store)) { "err" } else { "ok" };
    write!(out, "loading:0\r\nasync_loading:0\r\nrdb_changes_since_last_save:0\r\n")?;
    backups(&monitor.backups, audience, out)?;
    write!(out, "aof_enabled:1\r\naof_rewrite_in_progress:0\r\naof_rewrite_scheduled:0\r\n")?;
    write!(out, "aof_last_rewrite_time_sec:-1\r\naof_current_rewrite_time_sec:-1\r\n")?;
    write!(out, "aof_last_bgrewrite_status:ok\r\naof_last_write_status:{status}\r\n")?;
    scrubbing(core, out)?;
    described_store(core).map_or(Ok(()), |store| log(&store.engine().stats().1, out))
}

/// Returns the store for the fields that describe only one. A node may have only spread keys.
fn described_store(core: &Core) -> Option<Arc<Store>> {
    core.main_store().or_else(|| core.stores().into_iter().find(|store| store.is_spread()))
}

/// Describes the scrubbing of all groups, and the corruption that is known in their files.
fn scrubbing(core: &Core, out: &mut String) -> std::fmt::Result {
    let stores = core.stores();
    let dbs = || stores.iter().map(|store| store.engine());

    let bytes: u64 = dbs().map(|db| db.stats().0.scrubbed_bytes).sum();
    let passes = dbs().map(|db| db.scrub_passes()).min().unwrap_or(0);
    write!(out, "scrubbed_bytes:{bytes}\r\nscrub_passes:{passes}\r\n")?;

    // Clients split a value that contains commas into fields.
    let as_value = |text: String| escaped(&text).replace(',', ";");
    let first = dbs().flat_map(|db| db.findings()).next();
    let first = first.map_or("none".into(), |error| as_value(error.to_string()));
    write!(out, "corruption:{first}\r\n")
}

/// Describes the backups in `backup-to`, partly in the fields that Redis has for RDB files.
fn backups(backups: &Backups, audience: Audience<'_>, out: &mut String) -> std::fmt::Result {
    let status = crate::backup::status(backups);
    write!(out, "backup_enabled:{}\r\n", u8::from(status.is_some()))?;
    let crate::backup::state::Status { last_backup_ms, last_archive_ms, error, has_gap, .. } =
        status.unwrap_or_default();
    let result = if error.is_some() { "err" } else { "ok" };
    let error = escaped(&error.unwrap_or_default()).into_owned();
    write!(out, "backup_archived_time:{}\r\n", last_archive_ms / 1000)?;
    write!(out, "backup_gap:{}\r\n", u8::from(has_gap))?;
    write!(out, "backup_last_error:{error}\r\n")?;

    let jobs = figures::added_up(BACKUP_JOBS, audience.core, audience.others);
    let is_running = jobs.iter().any(|(_, count)| *count > 0);
    write!(out, "rdb_bgsave_in_progress:{}\r\n", u8::from(is_running))?;
    write!(out, "rdb_last_save_time:{}\r\n", last_backup_ms / 1000)?;
    write!(out, "rdb_last_bgsave_status:{result}\r\n")
}

/// Writes the log's counters. Sizes are in bytes and times in microseconds.
fn log(log: &strandline_wal::Stats, out: &mut String) -> std::fmt::Result {
    let sync_method = log.sync_method.map_or("none", strandline_disk::SyncMethod::name);
    let space = if log.space == Space::Full { "full" } else { "ok" };
    write!(out, "wal_sync_method:{sync_method}\r\nlog_space:{space}\r\n")?;
    write!(out, "log_preallocated_segments:{}\r\n", log.preallocated_segments)?;
    write!(out, "log_segments:{}\r\nlog_depth:{}\r\n", log.segments_in_use, log.depth)?;
    write!(out, "log_depth_max_seen:{}\r\nlog_pending:{}\r\n", log.depth_max, log.pending_bytes)?;
    write!(out, "log_syncs:{}\r\nlog_groups:{}\r\n", log.syncs, log.groups)?;
    write!(out, "log_groups_idle:{}\r\n", log.submitted_idle)?;
    write!(out, "log_groups_size:{}\r\n", log.submitted_size)?;
    write!(out, "log_groups_age:{}\r\nlog_rewrites:{}\r\n", log.submitted_age, log.rewrites)?;
    write!(out, "log_payload:{}\r\nlog_written:{}\r\n", log.payload_bytes, log.device_bytes)?;
    for (name, values) in [("sync_us", &log.sync_micros), ("group_bytes", &log.group_bytes)] {
        for (part, percent) in [("p50", 50.0), ("p99", 99.0), ("p99_9", 99.9)] {
            write!(out, "log_{name}_{part}:{}\r\n", values.percentile(percent))?;
        }
        write!(out, "log_{name}_max:{}\r\n", values.max())?;
    }
    Ok(())
}

fn stats(monitor: &Monitor, audience: Audience<'_>, out: &mut String) -> std::fmt::Result {
    let core = audience.core;
    for (name, value) in figures::added_up(COUNTERS, core, audience.others) {
        write!(out, "{name}:{value}\r\n")?;
    }
    write!(out, "evicted_keys:0\r\n")?;
    monitor.replicaof.write_stats(&core.stats, out)?;
    write!(out, "latest_fork_usec:0\r\n")
}

/// Writes the user and system CPU time in seconds.
fn cpu(_: &Monitor, _: Audience<'_>, out: &mut String) -> std::fmt::Result {
    /// The unit of CPU times in `/proc`.
    const TICKS_PER_SECOND: u32 = 100;
    let text = disk::read_to_string("/proc/self/stat").unwrap_or_default();
    let fields = text.rsplit_once(") ").map_or("", |(_, rest)| rest);
    let seconds = |at: usize| {
        let ticks: u32 = fields.split(' ').nth(at).and_then(|text| text.parse().ok()).unwrap_or(0);
        f64::from(ticks) / f64::from(TICKS_PER_SECOND)
    };
    write!(out, "used_cpu_sys:{:.6}\r\nused_cpu_user:{:.6}\r\n", seconds(12), seconds(11))?;
    write!(out, "used_cpu_sys_children:0.000000\r\nused_cpu_user_children:0.000000\r\n")
}

fn commandstats(_: &Monitor, audience: Audience<'_>, out: &mut String) -> std::fmt::Result {
    for (name, stats) in audience.core.stats.commands() {
        let [calls, nanoseconds, rejected, failed] =
            figures::of_command(name, &stats, audience.others);
        if calls == 0 && rejected == 0 {
            continue;
        }
        let each = nanoseconds / calls.max(1);
        write!(
            out,
            "cmdstat_{}:calls={calls},usec={},usec_per_call={}.{:02},rejected_calls={rejected},\
             failed_calls={failed}\r\n",
            name,
            nanoseconds / 1000,
            each / 1000,
            each % 1000 / 10,
        )?;
    }
    Ok(())
}

fn errorstats(_: &Monitor, audience: Audience<'_>, out: &mut String) -> std::fmt::Result {
    let errors = figures::errors(audience.core, audience.others);
    for (field, count) in &errors {
        write!(out, "{field}:count={count}\r\n")?;
    }
    Ok(())
}

/// Writes the fields that have no Redis equivalent.
fn strandline(monitor: &Monitor, audience: Audience<'_>, out: &mut String) -> std::fmt::Result {
    let core = audience.core;
    let (mode, cause) = monitor.mode();
    let counters = &monitor.overload.counters;
    write!(out, "service_mode:{}\r\nservice_mode_cause:{}\r\n", mode.name(), escaped(&cause))?;
    for (name, counter) in
        [("delayed", &counters.delayed), ("limited", &counters.limited), ("shed", &counters.shed)]
    {
        write!(out, "{name}_commands:{}\r\n", counter.load(Ordering::Relaxed))?;
    }
    let Some(store) = described_store(core) else { return Ok(()) };
    let engine = store.engine().stats().0;
    let stores = core.stores();
    let stopped = stores.iter().find_map(|store| store.group().failure());
    let stopped = escaped(&stopped.unwrap_or_default()).into_owned();
    let all: Vec<_> = stores.iter().map(|store| store.engine().stats()).collect();
    let stored_bytes: u64 = all.iter().map(|(engine, _)| engine.stored_bytes()).sum();
    let is_full = all.iter().any(|(_, wal)| wal.space == Space::Full);

    write!(out, "durability:{:?}\r\n", store.group().durability())?;
    write!(out, "applied_index:{}\r\n", store.engine().applied())?;
    write!(out, "durable_index:{}\r\n", store.engine().durable())?;
    let values = engine.values;
    write!(out, "stored_bytes:{stored_bytes}\r\n")?;
    write!(out, "value_files:{}\r\nvalue_file_bytes:{}\r\n", values.files, values.bytes)?;
    write!(out, "value_live_bytes:{}\r\n", values.live_bytes)?;
    write!(out, "value_garbage_bytes:{}\r\n", values.garbage_bytes)?;
    write!(out, "value_file_rewrites:{}\r\n", engine.rewrites)?;
    let caches = stores.iter().map(|store| store.redis().cache.hits_and_misses());
    let (hits, misses) = caches.fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
    write!(out, "cache_hits:{hits}\r\ncache_misses:{misses}\r\n")?;
    write!(out, "log_full:{}\r\nstopped:{stopped}\r\n", u8::from(is_full))
}

/// Writes what explains the speed of the storage engine: sums over the node's groups, and then a
/// line for each group.
fn storage(_: &Monitor, audience: Audience<'_>, out: &mut String) -> std::fmt::Result {
    let stores = audience.core.stores();
    let all: Vec<Stats> = stores.iter().map(|store| store.engine().stats().0).collect();
    let sum = |figure: fn(&Stats) -> u64| all.iter().map(figure).sum::<u64>();

    for (at, cause) in ThrottleCause::ALL.into_iter().enumerate() {
        let paused: Duration = all.iter().map(|engine| engine.throttle.paused[at]).sum();
        write!(out, "throttled_ms_{}:{}\r\n", cause.name(), paused.as_millis())?;
    }
    let stalled: Duration = all.iter().map(|engine| engine.throttle.stopped).sum();
    write!(out, "stalled_ms:{}\r\n", stalled.as_millis())?;

    for (name, value) in [
        ("compaction_debt_bytes", sum(|engine| engine.debt_bytes)),
        ("written_bytes", sum(|engine| engine.written_bytes)),
        ("flush_written_bytes", sum(|engine| engine.flushed_bytes)),
        ("compaction_written_bytes", sum(|engine| engine.compaction_written_bytes)),
        ("block_cache_hits", sum(|engine| engine.reads.block_cache_hits)),
        ("block_cache_misses", sum(|engine| engine.reads.block_cache_misses)),
        // The groups of a node share this counter.
        ("table_reopenings", all.first().map_or(0, |engine| engine.table_reopenings)),
        ("filter_checks", sum(|engine| engine.reads.filter_checks)),
        ("filter_rejections", sum(|engine| engine.reads.filter_rejections)),
        ("filter_false_positives", sum(|engine| engine.reads.filter_false_positives)),
    ] {
        write!(out, "{name}:{value}\r\n")?;
    }

    levels(&all, out)?;
    for (store, engine) in stores.iter().zip(&all) {
        write!(
            out,
            "storage_group{}:throttle_cause={},throttle_rate={},debt_bytes={},\
             write_amplification={:.2},space_amplification={:.2},read_amplification={}\r\n",
            store.id().0,
            engine.throttle.cause.map_or("none", ThrottleCause::name),
            engine.throttle.rate.unwrap_or(0),
            engine.debt_bytes,
            engine.write_amplification(),
            engine.space_amplification(),
            engine.read_amplification(),
        )?;
    }
    Ok(())
}

/// Writes a line for each level that has a table in any group.
fn levels(all: &[Stats], out: &mut String) -> std::fmt::Result {
    for number in 0..all.iter().map(|engine| engine.levels.len()).max().unwrap_or(0) {
        let parts = || all.iter().filter_map(|engine| engine.levels.get(number));
        let sum = |figure: fn(&LevelStats) -> u64| parts().map(figure).sum::<u64>();

        let tables = sum(|level| level.tables as u64);
        if tables > 0 {
            let bytes = sum(|level| level.bytes);
            let target = sum(|level| level.target_bytes);
            write!(out, "level{number}:tables={tables},bytes={bytes},target_bytes={target}\r\n")?;
        }
    }
    Ok(())
}

fn cluster(_: &Monitor, audience: Audience<'_>, out: &mut String) -> std::fmt::Result {
    write!(out, "cluster_enabled:{}\r\n", u8::from(audience.sees_shards()))?;

    // An import keeps each of its transactions within one slot of these rules.
    let routing = audience.core.routing();
    for rule in routing.database(audience.database).into_iter().flat_map(|one| &one.rules.list) {
        let [prefix, until] = [&rule.prefix, &rule.until].map(hex::encode);
        write!(out, "spread_block{}:prefix_hex={prefix},until_hex={until}\r\n", rule.block)?;
    }
    Ok(())
}

fn keyspace(_: &Monitor, audience: Audience<'_>, out: &mut String) -> std::fmt::Result {
    let mut stores = audience.core.serving(audience.database);
    let mut spread = audience.core.stores();
    spread.retain(|store| store.database() == audience.database && store.is_spread());
    stores.append(&mut spread);

    for number in 0..DATABASE_COUNT {
        let parts = stores.iter().map(|store| store.redis().directory.get(number));
        let own = parts.fold((0, 0), |sum, part| (sum.0 + part.keys, sum.1 + part.expires));
        let (keys, expires) = audience.keys.map_or(own, |whole| whole[number]);
        if keys > 0 {
            write!(out, "db{number}:keys={keys},expires={expires},avg_ttl=0\r\n")?;
        }
    }
    Ok(())
}
