//! The server's backups: on a schedule, on demand, and restoring them.
//!
//! One node at a time backs up each group. `strandline_node::backup::Reporters` decides which.
//!
//! | module | work |
//! |---|---|
//! | `schedule` | with `backup-to`, one thread per group takes backups, archives the log and prunes |
//! | `job` | `BGSAVE` and `BACKUP CREATE` back up all groups now, on whichever nodes have them |
//! | `removed` | decides when the backups of a removed group expire |
//! | `restore` | restores all groups into one directory, and makes them agree on their slots |
//! | `refound` | makes the directory of a node that has lost its map look like a restored one |
//! | `salvage` | opens a directory with damaged tables, to export its intact keys |

pub(crate) mod commands;
pub(crate) mod job;
pub mod refound;
pub mod removed;
pub mod restore;
pub mod salvage;
mod schedule;
pub mod state;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use strandline_backup::schedule::SKEW_MAX_MS;
use strandline_node::backup::{
    self, Archive, Archiver, Created, Error, Progress, Reporters, Retention, Target, candidates,
};
use strandline_node::platform::clock::Instant;
use strandline_node::{GroupId, Node, NodeId};

use crate::backup::state::{Backups, SharedArchiver, Status};
use crate::core::events::{Event, Record};
use crate::peers::{self, Json, notify, requests, serve_async};
use crate::sync::lock;
use job::PollBackup;

pub(crate) use schedule::{review, stop};

/// The name of the Redis state machine in manifests.
const PROGRAM: &str = "redis";

requests! {
    /// Reports the state of a group's archive.
    struct BackupStatus { group: u64, url: String, status: Json<Status> } -> ();
}

/// Returns the status of the group that is furthest behind, or `None` without `backup-to`.
pub fn status(backups: &Backups) -> Option<Status> {
    configured_url(backups)?;
    let is_gap = |record: &Record| matches!(record.event, Event::BackupGap { .. });
    let has_gap = backups.core.events.open().iter().any(is_gap);

    let groups = groups(backups);
    let known = lock(&backups.groups);
    let all: Vec<Status> =
        groups.iter().map(|id| known.get(id).cloned().unwrap_or_default()).collect();
    Some(Status {
        last_backup_ms: all.iter().map(|status| status.last_backup_ms).min().unwrap_or(0),
        last_archive_ms: all.iter().map(|status| status.last_archive_ms).min().unwrap_or(0),
        awaits_first_backup: all.iter().any(|status| status.last_backup_ms == 0),
        has_gap,
        error: all.into_iter().find_map(|status| status.error),
    })
}

/// Registers the handler for other nodes' backup status reports and polls of backup tasks.
pub(crate) fn serve(backups: &Arc<Backups>, node: &Node) {
    peers::serve(node, backups, |backups, from, BackupStatus { group, url, status }| {
        record(backups, Some(from), GroupId(group), &url, status.0);
    });
    serve_async(node, backups, |backups, _, poll: PollBackup| async move {
        job::poll(&backups, &poll).map(Json)
    });
}

pub(crate) fn configured_url(backups: &Backups) -> Option<String> {
    backups.core.config().backup_to.clone()
}

/// Returns all groups of the cluster, or the one of a standalone server.
fn groups(backups: &Backups) -> Vec<GroupId> {
    match backups.core.node() {
        Some(node) => node.map().iter().flat_map(|map| map.groups.keys().copied()).collect(),
        None => backups.core.stores().iter().map(|store| store.id()).collect(),
    }
}

/// Returns the archiver in `slot`, after opening it if there is none.
fn open_archiver<'a>(
    backups: &Arc<Backups>,
    slot: &'a mut Option<Archiver>,
    group: GroupId,
    url: &str,
) -> backup::Result<&'a mut Archiver> {
    if let Some(archiver) = slot {
        return Ok(archiver);
    }

    let absent = || Error::Unavailable(format!("this node has no replica of group {group}"));
    let store = backups.core.store(group).ok_or_else(absent)?;
    let dir = backups.core.config().dir.clone();
    let node = backups.core.node();
    let key = backups.core.config().backup_key()?;
    let target = Target::open(url)?.with_key(key);
    let core = backups.core.clone();
    let login = Box::new(move || {
        let login = core.config().login();
        let is_required = login.password.is_some() || !core.users.is_open_without_requirepass();
        (is_required && !core.users.overrides_requirepass()).then_some(login)
    });
    let mut archiver = backup::archiver(node, store.group(), &dir, PROGRAM, &target, login)?;
    // A node that takes over may never have seen the target with its volume mounted.
    if lock(&backups.used_url).as_deref() == Some(url) {
        archiver.archive().note_backup()?;
    }

    let backups = Arc::downgrade(backups);
    let url = url.to_owned();
    archiver.on_archived(move || {
        if let Some(backups) = backups.upgrade()
            && configured_url(&backups).as_ref() == Some(&url)
        {
            lock(&backups.archived).insert(group, Instant::now());
        }
    });
    Ok(slot.insert(archiver))
}

/// Checks that this node sees a backup of each group that is about as new as the time given with
/// it. A restore needs all groups in one place.
fn check_complete(
    archive: &Archive,
    groups: impl IntoIterator<Item = (GroupId, u64)>,
) -> backup::Result<()> {
    for (group, time_ms) in groups.into_iter().filter(|(group, _)| *group != archive.group()) {
        if archive.newest_of_group(group)?.is_none_or(|newest_ms| newest_ms + SKEW_MAX_MS < time_ms)
        {
            return Err(Error::NoBackup(format!(
                "{} lacks the backup that was taken of group {group}, so it cannot be restored; \
                 all nodes must share the target",
                archive.store_url()
            )));
        }
    }
    Ok(())
}

/// Takes a backup with the `archiver` in `shared`. If `url` is the configured target, also reports
/// it and applies the retention.
fn back_up(
    backups: &Backups,
    shared: &SharedArchiver,
    archiver: &mut Archiver,
    url: &str,
    progress: &Progress,
) -> backup::Result<Created> {
    shared.is_backing_up.store(true, Ordering::Relaxed);
    if archiver.times_ms().is_none() {
        announce(backups, archiver.archive().group(), url);
    }

    if configured_url(backups).as_deref() == Some(url) {
        archiver.record_retention(backups.core.config().backup_retention());
    }
    let created = archiver.backup(progress).inspect(|created| {
        if backups.core.node().is_none() && archiver.has_rival() {
            tracing::warn!(
                url = archiver.archive().store_url(),
                "the earlier archive holds another history, such as that of a copy of this \
                 server's directory; this server has begun a new one"
            );
        }
        if configured_url(backups).as_deref() == Some(url) {
            let group = archiver.archive().group().0;
            let name = created.backup.name();
            let problem = lock(&backups.incomplete).clone();
            if problem.is_none() {
                backups.core.events.emit(Event::BackupCompleted { group, name });
            }
            publish(backups, archiver, url, problem);
            prune(backups, archiver);
        }
    });
    shared.is_backing_up.store(false, Ordering::Relaxed);
    created
}

/// Deletes the expired and the extra backups.
fn prune(backups: &Backups, archiver: &Archiver) {
    let archive = archiver.archive();
    let group = archive.group().0;
    let pruned = retention_of(backups, archive).and_then(|retention| {
        archive.prune(retention, false, &Progress::default())?;
        prune_removed_groups(backups, archive, retention)
    });
    match pruned {
        // The next backup prunes again.
        Ok(()) | Err(Error::Busy { .. }) => {}
        Err(error) => tracing::warn!(group, %error, "old backups were not pruned"),
    }
}

/// Returns the retention by which an archive is pruned. A restart can shorten the configured period
/// by accident, so the backups keep the period with which they were taken.
fn retention_of(backups: &Backups, archive: &Archive) -> backup::Result<Retention> {
    let configured = backups.core.config().backup_retention();
    let retention = configured.or_longer_recorded(&archive.catalog()?);
    if retention != configured {
        tracing::warn!(
            group = archive.group().0,
            period_s = retention.period().as_secs(),
            "earlier backups were taken with a longer period than backup-every * backup-keep, \
             which applies until they expire; to delete them sooner, use `strandline backup prune`"
        );
    }
    Ok(retention)
}

/// Deletes the expired backups of the removed groups, if `own` is the archive of the cluster's
/// first group. One group is enough, and this reads the manifests of all.
fn prune_removed_groups(
    backups: &Backups,
    own: &Archive,
    retention: Retention,
) -> backup::Result<()> {
    let groups = groups(backups);
    if backups.core.node().is_none() || groups.first() != Some(&own.group()) {
        return Ok(());
    }
    let archives = own.of_all_groups()?;
    if archives.iter().all(|archive| groups.contains(&archive.group())) {
        return Ok(());
    }

    let counts = removed::backups_to_keep(&archives, retention, false)?;
    for archive in archives.iter().filter(|archive| !groups.contains(&archive.group())) {
        if let Some(count) = counts.get(&archive.group()) {
            removed::prune(archive, *count, false, &Progress::default())?;
        }
    }
    Ok(())
}

/// Tells this node and all others how far a group is backed up.
fn publish(backups: &Backups, archiver: &Archiver, url: &str, error: Option<String>) {
    let (last_backup_ms, last_archive_ms) = archiver.times_ms().unwrap_or_default();
    let status = Status { last_backup_ms, last_archive_ms, error, ..Status::default() };
    publish_status(backups, archiver.archive().group(), url, status);
}

/// Tells all nodes that a backup is running.
fn announce(backups: &Backups, group: GroupId, url: &str) {
    publish_error(backups, group, url, known_error(backups, group));
}

fn known_error(backups: &Backups, group: GroupId) -> Option<String> {
    lock(&backups.groups).get(&group)?.error.clone()
}

/// Tells all nodes whether the last attempt has failed, and nothing about its progress.
fn publish_error(backups: &Backups, group: GroupId, url: &str, error: Option<String>) {
    publish_status(backups, group, url, Status { error, ..Status::default() });
}

fn publish_status(backups: &Backups, group: GroupId, url: &str, status: Status) {
    // The archived time stays this node's own, because it tells the others who is at work.
    let last_archive_ms = status.last_archive_ms;
    let merged = record(backups, backups.core.node().map(Node::id), group, url, status);
    let status = Status { last_archive_ms, ..merged };

    let Some(node) = backups.core.node() else { return };
    let Some(map) = node.map() else { return };
    let message = BackupStatus { group: group.0, url: url.into(), status: Json(status) };
    for peer in map.nodes.keys().filter(|peer| **peer != node.id()) {
        notify(node, *peer, &message);
    }
}

/// Merges a report into the status of a group, and returns the result. `from` is `None` on a
/// standalone server.
fn record(
    backups: &Backups,
    from: Option<NodeId>,
    group: GroupId,
    url: &str,
    report: Status,
) -> Status {
    if configured_url(backups).as_deref() != Some(url) {
        return report;
    }

    if let Some(from) = from {
        if report.last_archive_ms != 0 {
            *lock(&backups.used_url) = Some(url.into());
        }
        let now = Instant::now();
        let mut reporters = lock(&backups.reporters);
        if reporters.entry(group).or_insert_with(|| Reporters::new(now)).note(from, &report, now) {
            lock(&backups.archived).insert(group, now);
        }
    }

    let mut groups = lock(&backups.groups);
    let status = groups.entry(group).or_default();
    status.merge(report, backups.core.now_ms());
    status.clone()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::state::TaskState;
    use crate::fixture::assert_json;

    #[test]
    fn a_target_must_have_a_recent_backup_of_every_group() {
        let dir = tempfile::tempdir().unwrap();
        let archive =
            Target::open(dir.path().to_str().unwrap()).unwrap().archive("cluster-1", GroupId(1));
        let check =
            |time_ms| check_complete(&archive, [(GroupId(1), 7), (GroupId(2), time_ms)]).is_ok();
        assert!(!check(0));

        let backups = dir.path().join("cluster-1/group-2/backups");
        std::fs::create_dir_all(&backups).unwrap();
        std::fs::write(backups.join("0000001000000-5.json"), "").unwrap();
        assert_eq!([1_000_000, 2_000_000].map(check), [true, false]);
    }

    #[test]
    fn the_golden_messages_are_read_and_written() {
        let golden = include_str!("../../testdata/format/v18/backup-service.txt");
        assert_json::<Status>(golden, "status");
        assert_json::<TaskState>(golden, "poll-reply");
    }
}
