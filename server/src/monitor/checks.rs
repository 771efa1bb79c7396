//! Checks what the guides require of one node's machine and settings.
//!
//! A failed check has a name from [`CHECKS`] and a reason. The event `check-failed` knows the advice
//! for each name. Free space and mounts that drop syncs have their own events.
//!
//! Any call to a file system can hang, so the data directory and the backup target each have a
//! task of their own.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use strandline_disk::Volume;
use strandline_disk::platform::{Limits, Quota, device_of};
use strandline_engine::monitoring::is_low;
use strandline_engine::{Durability, GroupId};
use strandline_node::memory;
use strandline_node::platform::{disk, task};
use strandline_replication::cluster::MAP_FILE;
use tokio::time::sleep;

use super::state::{Failures, Monitor};
use crate::config::{Config, Deployment};
use crate::core::Core;
use crate::core::stores::admission_flags::NO_REPLICAS;

/// The names of all checks.
pub(super) const CHECKS: [&str; 18] = [
    "backup-access",
    "backup-location",
    "backup-space",
    "cluster-map",
    "diverged",
    "durability",
    "file-size",
    "following",
    "hung-disk",
    "inodes",
    "memory",
    "min-in-sync",
    "min-replicas-to-write",
    "quota",
    "read-only",
    "set-aside",
    "udp",
    "unwritable-map",
];

const INTERVAL: Duration = Duration::from_secs(1);
/// Inodes are low if less than a quarter is free, and fewer than this. The second condition keeps
/// a large shared disk quiet.
const INODES_FREE_MIN: u64 = 10_000;
/// A new file takes at least about this much space.
const BLOCK_LEN: u64 = 4096;
/// A quota is reported when this much of it is used.
const QUOTA_PERCENT_MAX: u64 = 80;
/// The largest file of a store is its reserve, with up to 1.25 GiB.
const FILE_LEN_MIN: u64 = 2 << 30;
/// The memory that the process needs beyond its budget, and that of each connection.
const MEMORY_OVERHEAD: u64 = 150 << 20;
const CONNECTION_MEMORY: u64 = 48 << 10;
/// UDP is blocked if peers are heard, but no datagram has come in this many rounds.
const UDP_ROUNDS_MAX: u32 = 10;

/// Keeps checking the data directory and the settings. It never returns.
pub(super) async fn watch_node(monitor: Arc<Monitor>) {
    let mut datagrams = 0;
    let mut silent_rounds = 0_u32;

    loop {
        let core = monitor.core.clone();
        let mount = monitor.mount;
        let measure = move || {
            let dir = core.config().dir.clone();
            let clients = core.clients.count();
            let mut failures = of_settings(&core.config(), clients, usable_memory);
            if let Some(mut limits) = disk::limits(&dir) {
                limits.is_read_only |= mount.is_some_and(|mount| mount.is_read_only_after_error());
                failures.extend(of_limits(&limits, disk::volume(&dir)));
            }
            failures.extend(of_set_aside(&dir).map(|reason| ("set-aside", reason)));
            if core.node().is_some() && has_lost_map(&dir) {
                failures.insert("cluster-map", "its file cluster-map has been deleted".into());
            }
            failures
        };
        let mut failures = task::spawn_blocking(measure).await.unwrap_or_default();

        if let Some(node) = monitor.core.node() {
            let before = std::mem::replace(&mut datagrams, node.datagram_stats().received);
            // A fenced node has closed its links, and its round trips are only the last ones.
            let is_silent =
                datagrams == before && !node.round_trips().is_empty() && node.fenced().is_none();
            silent_rounds = if is_silent { silent_rounds.saturating_add(1) } else { 0 };
        }
        if silent_rounds >= UDP_ROUNDS_MAX {
            failures.insert("udp", "its peers reach it by TCP, but not by UDP".into());
        }

        monitor.observed().node_failures = failures;
        sleep(INTERVAL).await;
    }
}

/// Keeps checking the backup target, if it is a directory. A node does so even while another one
/// takes the backups, because it may have to take over. It never returns.
pub(super) async fn watch_target(monitor: Arc<Monitor>) {
    loop {
        sleep(INTERVAL).await;
        let Some(url) = target_directory(&monitor.core.config()) else {
            monitor.observed().target_failures.clear();
            continue;
        };

        let has_backup =
            crate::backup::status(&monitor.backups).is_some_and(|all| all.last_backup_ms > 0);
        let map = monitor.core.node().and_then(|node| node.map()).filter(|_| has_backup);
        let archive = map.map(|map| format!("cluster-{}", map.cluster));
        let stores = monitor.core.stores();
        let stored: u64 = stores.iter().map(|store| store.engine().stats().0.stored_bytes()).sum();
        drop(stores);

        let dir = monitor.core.config().dir.clone();
        let measure = move || of_target(Path::new(&url), archive.as_deref(), &dir, stored);
        let failures = task::spawn_blocking(measure).await.ok().flatten();
        monitor.observed().target_failures = failures.unwrap_or_default();
    }
}

/// Checks what keeps the node from writing or from following its primary at this moment. It does no
/// I/O, so it runs for each report.
pub(super) fn of_service(monitor: &Monitor) -> Failures {
    let mut failures = Failures::from_iter(monitor.replicaof.link_failure());
    if monitor.observed().service.is_hung {
        failures.insert("hung-disk", "its disk has completed no write for seconds".into());
    }
    if monitor.core.admission_flags() & NO_REPLICAS != 0 {
        let wanted = monitor.core.config().min_replicas_to_write;
        let reason = format!("too few replicas are connected (min-replicas-to-write is {wanted})");
        failures.insert("min-replicas-to-write", reason);
    }
    if let Some(error) = monitor.core.node().and_then(|node| node.map_save_failure()) {
        failures.insert("unwritable-map", format!("it cannot save its cluster map: {error}"));
    }
    failures.extend(of_in_sync(&monitor.core).map(|reason| ("min-in-sync", reason)));
    failures
}

/// Describes a group that this node leads, and that refuses writes because of `min-in-sync`.
fn of_in_sync(core: &Core) -> Option<String> {
    let map = core.node()?.map()?;
    core.stores().iter().find_map(|store| {
        let group = store.id();
        let plan = map.groups.get(&group).filter(|plan| plan.has_too_few_in_sync())?;

        // A new group gets no writes until it has been filled and owns slots.
        let database = map.databases.get(&plan.database)?;
        let is_used = !database.is_divided() || !database.slots.slots_of(group).is_empty();
        let in_sync = plan.in_sync.len();
        let min = plan.min_in_sync;
        (is_used && store.group().status().is_leader).then(|| {
            format!(
                "too few replicas of group {group} are in sync ({in_sync}, and min-in-sync is \
                 {min})"
            )
        })
    })
}

/// Returns the most memory that the process can use, which `ulimit -d` limits too.
fn usable_memory() -> Option<u64> {
    let limits = disk::read_to_string("/proc/self/limits").unwrap_or_default();
    let data = limits.lines().find_map(|line| line.strip_prefix("Max data size"));
    let data = data.and_then(|rest| rest.split_whitespace().next()?.parse().ok());
    memory::total().into_iter().chain(data).min()
}

fn target_directory(config: &Config) -> Option<String> {
    config.backup_to.clone().filter(|url| config.holds_data() && !url.contains("://"))
}

fn of_settings(config: &Config, clients: usize, memory: fn() -> Option<u64>) -> Failures {
    let mut failures = Failures::new();
    if config.durability == Durability::Memory && config.deployment() == Deployment::Standalone {
        failures.insert("durability", "it acknowledges writes before they are on disk".into());
    }

    // The default budget is derived from the machine, and always fits.
    let overhead = MEMORY_OVERHEAD + clients as u64 * CONNECTION_MEMORY;
    let needed = config.maxmemory.saturating_add(overhead);
    if config.maxmemory > 0
        && let Some(total) = memory().filter(|total| *total < needed)
    {
        let reason = format!(
            "with its maxmemory it can need {} MiB, but it has only {} MiB",
            needed >> 20,
            total >> 20
        );
        failures.insert("memory", reason);
    }
    failures
}

/// Describes the replicas in `dir` that wait for an operator. Nothing else deletes them.
fn of_set_aside(dir: &Path) -> Option<String> {
    let names = disk::set_aside_replicas(dir).ok()?;
    let first = names.first()?;
    let more = if names.len() > 1 { format!(" and {} more", names.len() - 1) } else { "".into() };
    Some(format!("it keeps groups/{first}{more}, which may have writes that the cluster lacks"))
}

/// Whether the map of a running node is missing from `dir`. Without `groups/`, the whole directory
/// has vanished or been replaced, and the advice to write the map again would be wrong.
fn has_lost_map(dir: &Path) -> bool {
    disk::open_plain(dir).is_ok_and(|disk| {
        matches!(disk.exists(&dir.join(MAP_FILE)), Ok(false))
            && matches!(disk.exists(&GroupId::parent_dir(dir)), Ok(true))
    })
}

/// Finds the limits that can refuse a write to a volume with free space.
fn of_limits(limits: &Limits, volume: Option<Volume>) -> Failures {
    let mut failures = Failures::new();
    if limits.is_read_only {
        failures.insert("read-only", "the file system is mounted read-only".into());
    }

    // XFS and ZFS derive the free inodes from the free space, which is then the real shortage.
    let Limits { inodes, inodes_available: free, .. } = *limits;
    let has_space = volume.is_none_or(|volume| volume.available / BLOCK_LEN > free);
    if free < (inodes / 4).min(INODES_FREE_MIN) && has_space {
        failures.insert("inodes", format!("the file system has {free} of {inodes} inodes left"));
    }

    let is_near = |quota: &&Quota| {
        quota.used.saturating_mul(100) >= quota.max.saturating_mul(QUOTA_PERCENT_MAX)
    };
    if let Some(Quota { owner, unit, used, max }) = limits.quotas.iter().find(is_near) {
        failures.insert("quota", format!("its {owner} has used {used} of a quota of {max} {unit}"));
    }

    if let Some(len) = limits.file_len_max.filter(|len| *len < FILE_LEN_MIN) {
        failures.insert("file-size", format!("its limit on file size is only {} KiB", len >> 10));
    }
    failures
}

/// Checks the backup `target` of a node that stores `stored` bytes in `dir`. `archive` is the name
/// that the target must contain, if the cluster has taken a backup.
fn of_target(target: &Path, archive: Option<&str>, dir: &Path, stored: u64) -> Option<Failures> {
    // The first backup creates the directory.
    let target = std::path::absolute(target).ok()?;
    let existing = target.ancestors().find(|path| path.is_dir())?;
    let limits = disk::limits(existing)?;
    let volume = disk::volume(existing);
    let name = target.display();
    let mut failures = Failures::new();

    if limits.is_denied {
        failures.insert("backup-access", format!("it may not write to the backup target {name}"));
    } else if archive.is_some_and(|archive| !target.join(archive).is_dir()) {
        let reason = format!("it does not see the cluster's backups in {name}");
        failures.insert("backup-access", reason);
    }

    // A shortage on the volume of the data is already reported.
    if device_of(existing).is_ok_and(|device| device_of(dir).is_ok_and(|own| own == device)) {
        let reason = format!("the backup target {name} is on the same volume as its data");
        failures.insert("backup-location", reason);
        return Some(failures);
    }

    if let Some(warning) = disk::mount_of(existing).and_then(|mount| mount.durability_warning()) {
        failures.insert("backup-location", format!("in the backup target {name}, {warning}"));
    }

    let low = volume.filter(|volume| is_low(volume.available, volume.total, stored));
    let low = low.map(|volume| format!("only {} MiB are left", volume.available >> 20));
    let mut others = of_limits(&limits, volume);
    if let Some(shortage) = low.or(others.remove("inodes")).or(others.remove("quota")) {
        failures.insert("backup-space", format!("in the backup target {name}, {shortage}"));
    }
    Some(failures)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::events::Event;
    use crate::fixture::config;

    fn names(failures: Failures) -> String {
        Vec::from_iter(failures.into_keys()).join(" ")
    }

    #[test]
    fn each_limit_of_a_volume_is_reported_before_it_is_reached() {
        let none = Limits::default;
        let inodes = |inodes, inodes_available| Limits { inodes, inodes_available, ..none() };
        let quota = |used, max| Limits {
            quotas: vec![Quota { owner: "user", unit: "files", used, max }],
            ..none()
        };

        for (limits, available, expected) in [
            (inodes(0, 0), 1 << 30, ""),
            (inodes(1000, 250), 1 << 30, ""),
            (inodes(1000, 249), 1 << 30, "inodes"),
            (inodes(1_000_000, 10_000), 1 << 30, ""),
            (inodes(1000, 100), 100 * 512, ""),
            (quota(799, 1000), 1 << 30, ""),
            (quota(800, 1000), 1 << 30, "quota"),
            (quota(1, 50), 1 << 30, ""),
            (Limits { is_read_only: true, ..none() }, 1 << 30, "read-only"),
            (Limits { file_len_max: Some(1 << 30), ..none() }, 1 << 30, "file-size"),
            (Limits { file_len_max: Some(1 << 40), ..none() }, 1 << 30, ""),
        ] {
            let volume = Some(Volume { total: 1 << 31, available });
            assert_eq!(names(of_limits(&limits, volume)), expected, "{limits:?}");
        }
    }

    #[test]
    fn a_memory_budget_must_leave_room_for_the_process_and_its_connections() {
        for (settings, clients, expected) in [
            ("", 100_000, ""),
            ("maxmemory=800mb", 0, ""),
            ("maxmemory=800mb", 2000, "memory"),
            ("maxmemory=1gb", 0, "memory"),
        ] {
            let failures = of_settings(&config(settings), clients, || Some(1 << 30));
            assert_eq!(names(failures), expected, "{settings}");
        }
    }

    #[test]
    fn a_target_that_lacks_the_backups_of_the_cluster_is_not_shared() {
        let dir = tempfile::tempdir().unwrap();
        let check = || names(of_target(dir.path(), Some("cluster-1"), dir.path(), 0).unwrap());
        assert_eq!(check(), "backup-access backup-location");

        std::fs::create_dir(dir.path().join("cluster-1")).unwrap();
        assert_eq!(check(), "backup-location");
    }

    #[test]
    fn each_check_has_advice_and_is_documented() {
        let guide = include_str!("../../../docs/server/monitoring.md");
        for check in CHECKS {
            let event = Event::CheckFailed { node: 1, check: check.into(), reason: String::new() };
            assert!(
                event.advice().is_some() && guide.contains(&format!("| `{check}` |")),
                "{check}"
            );
        }
    }
}
