//! The figures of `INFO` that can be added up over the nodes of a cluster.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use strandline_node::platform::disk;
use strandline_redis::clients::Topic;

use super::CommandStats;
use crate::core::Core;
use crate::core::client::Activity;

/// Values by the names of their fields in `INFO`.
pub(crate) type Figures = BTreeMap<String, u64>;

/// The name of a field, and the function that measures it on this node.
type Figure = (&'static str, fn(&Core) -> u64);

/// The numbers of connections.
pub(crate) const CLIENTS: &[Figure] = &[
    ("connected_clients", |core| core.clients.count() as u64),
    ("maxclients", |core| core.config().maxclients as u64),
    ("blocked_clients", |core| count_clients(core, |activity| activity.waiter.is_some())),
    ("tracking_clients", |core| count_clients(core, |activity| activity.tracking.is_some())),
    ("proxy_lanes", |core| core.clients.lanes().len() as u64),
    ("blocked_lanes", count_blocked_lanes),
];

/// Amounts of memory, in bytes.
pub(crate) const MEMORY: &[Figure] = &[
    ("used_memory", |_| resident_bytes()),
    ("used_memory_rss", |_| resident_bytes()),
    ("used_memory_peak", |_| peak_resident_bytes().max(resident_bytes())),
    ("used_memory_engine", |core| engine_bytes(core).unwrap_or(0)),
    ("maxmemory", |core| core.config().memory_budget()),
];

/// The counters of the section `stats`.
pub(crate) const COUNTERS: &[Figure] = &[
    ("total_commands_processed", |core| core.stats.calls()),
    ("total_connections_received", |core| load(&core.stats.connections)),
    ("rejected_connections", |core| load(&core.stats.rejected_connections)),
    ("acl_access_denied_auth", |core| core.logins.failures()),
    ("total_net_input_bytes", |core| core.stats.input_bytes.sum()),
    ("total_net_output_bytes", |core| core.stats.output_bytes.sum()),
    ("expired_keys", |core| load(&core.stats.expired_keys)),
    ("keyspace_hits", |core| core.stats.hits.sum()),
    ("keyspace_misses", |core| core.stats.misses.sum()),
    ("cold_read_rounds", |core| core.stats.cold_read_rounds.sum()),
    ("total_error_replies", |core| load(&core.stats.errors)),
    ("unknown_outcomes", |core| load(&core.stats.unknown_outcomes)),
    ("evicted_clients", |core| load(&core.stats.evicted_clients)),
    ("instantaneous_ops_per_sec", |core| load(&core.stats.calls_per_second)),
    ("tracking_total_keys", |core| core.broker.tracking().counts().keys as u64),
    ("tracking_total_items", |core| core.broker.tracking().counts().items as u64),
    ("tracking_total_prefixes", |core| core.broker.tracking().counts().prefixes as u64),
    ("pubsub_channels", |core| core.broker.name_count(Topic::Channel) as u64),
    ("pubsub_patterns", |core| core.broker.name_count(Topic::Pattern) as u64),
    ("pubsubshard_channels", |core| core.broker.name_count(Topic::Shard) as u64),
];

/// The number of nodes that run a backup on demand.
pub(crate) const BACKUP_JOBS: &[Figure] =
    &[("backup_jobs", |core| core.stats.is_backing_up.load(Ordering::Relaxed).into())];

/// The start of the names of the figures that count the errors with one code.
const ERROR_PREFIX: &str = "errorstat_";

/// Returns all figures of this node.
pub(crate) fn all(core: &Core) -> Figures {
    let figures = [CLIENTS, MEMORY, COUNTERS, BACKUP_JOBS].into_iter().flatten();
    let mut all: Figures =
        figures.map(|(name, measure)| ((*name).to_owned(), measure(core))).collect();

    for (name, stats) in core.stats.commands() {
        let counts = COMMAND_FIELDS.iter().zip(of_command(name, &stats, None));
        let used = counts.filter(|(_, count)| *count > 0);
        all.extend(used.map(|(field, count)| (command_figure(name, field), count)));
    }

    all.extend(errors(core, None));
    subtract_forwarded(core, &mut all);
    all
}

/// Takes the calls that were forwarded to this node out of `figures`. The nodes of their clients
/// have counted them too, so a sum would have them twice.
pub(crate) fn subtract_forwarded(core: &Core, figures: &mut Figures) {
    for (name, stats) in core.stats.commands().filter(|(_, stats)| stats.forwarded > 0) {
        for name in [&command_figure(name, "calls"), "total_commands_processed"] {
            if let Some(calls) = figures.get_mut(name) {
                *calls = calls.saturating_sub(stats.forwarded);
            }
        }
    }
}

/// Returns the numbers of errors by their fields: those of this node plus those in `others`.
pub(crate) fn errors(core: &Core, others: Option<&Figures>) -> Figures {
    let mut all = others.cloned().unwrap_or_default();
    all.retain(|name, _| name.starts_with(ERROR_PREFIX));

    for (code, count) in core.stats.error_codes().iter() {
        *all.entry(format!("{ERROR_PREFIX}{code}")).or_default() += count;
    }
    all
}

/// The names of the results of [`of_command`].
const COMMAND_FIELDS: [&str; 4] = ["calls", "nanoseconds", "rejected", "failed"];

fn command_figure(command: &str, field: &str) -> String {
    format!("cmdstat_{command}_{field}")
}

/// Returns the calls, nanoseconds, rejections and failures of a command: those in `stats` plus
/// those in `others`.
pub(crate) fn of_command(name: &str, stats: &CommandStats, others: Option<&Figures>) -> [u64; 4] {
    let mut counts = [stats.calls, stats.nanoseconds, stats.rejected, stats.failed];
    for (count, field) in counts.iter_mut().zip(COMMAND_FIELDS) {
        let other = others.and_then(|others| others.get(&command_figure(name, field)));
        *count = count.saturating_add(other.copied().unwrap_or(0));
    }
    counts
}

/// Returns the names and the values of `figures`: those of this node plus those in `others`.
pub(crate) fn added_up(
    figures: &[Figure],
    core: &Core,
    others: Option<&Figures>,
) -> Vec<(&'static str, u64)> {
    let of_others = |name: &str| others.and_then(|others| others.get(name)).copied().unwrap_or(0);
    let sum = |(name, measure): &Figure| (*name, measure(core).saturating_add(of_others(name)));
    figures.iter().map(sum).collect()
}

fn load(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}

fn count_clients(core: &Core, is_counted: fn(&Activity) -> bool) -> u64 {
    core.clients.all().iter().filter(|client| is_counted(&client.activity())).count() as u64
}

fn count_blocked_lanes(core: &Core) -> u64 {
    core.clients.lanes().iter().filter(|lane| lane.activity().waiter.is_some()).count() as u64
}

fn engine_bytes(core: &Core) -> Option<u64> {
    // All stores share one budget.
    Some(core.stores().first()?.engine().memory_budget()?.usage().total() as u64)
}

/// Returns the resident memory of the process, or 0 if the system does not report it.
pub(crate) fn resident_bytes() -> u64 {
    let Ok(text) = disk::read_to_string("/proc/self/statm") else { return 0 };
    let pages: u64 = text.split(' ').nth(1).and_then(|pages| pages.parse().ok()).unwrap_or(0);
    pages * u64::try_from(rustix::param::page_size()).unwrap_or(0)
}

/// Returns the highest resident memory so far, or 0 if the system does not report it.
fn peak_resident_bytes() -> u64 {
    let text = disk::read_to_string("/proc/self/status").unwrap_or_default();
    let kib = text.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
    kib.and_then(|kib| kib.trim().parse::<u64>().ok()).unwrap_or(0) * 1024
}
