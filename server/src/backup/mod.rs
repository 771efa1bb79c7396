//! The server's backups: on a schedule, on demand, and restoring them.
//!
//! One node is responsible for each group: the live node with the oldest copy. The choice is
//! stable, which keeps uploads small, and it needs no agreement, because two nodes that back up the
//! same group at once do no harm. The next node stands in while the responsible one reports no
//! progress, and stops only when that one has archived again.
//!
//! | module | work |
//! |---|---|
//! | `schedule` | with `backup-to`, one thread per group takes backups, archives the log and prunes |
//! | `job` | `BGSAVE` and `BACKUP CREATE` back up all groups now, on whichever nodes have them |
//! | `restore` | restores all groups into one directory, and makes them agree on their slots |

pub(crate) mod job;
pub mod restore;
mod schedule;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use serde::{Deserialize, Serialize};
use strandline_node::backup::{self, Archiver, Created, Error, Progress, Target};
use strandline_node::{GroupId, Node, NodeId, service};
use strandline_replication::cluster::Health;

use crate::state::Server;
use crate::state::backups::{Reporters, SharedArchiver, Status, lock};
use crate::state::events::Event;
use job::Poll;

pub(crate) use schedule::{review, stop};

/// The name of the Redis state machine in manifests.
const PROGRAM: &str = "redis";

/// A message for the backup service of another node.
#[derive(Debug, Serialize, Deserialize)]
enum Message {
    Status { group: u64, url: String, status: Status },
    Poll(Poll),
}

impl Message {
    fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a message is plain data")
    }
}

/// Returns the status of the group that is furthest behind, or `None` without `backup-to`.
pub fn status(server: &Server) -> Option<Status> {
    configured_url(server)?;
    let (groups, known) = (groups(server), lock(&server.backups.groups));
    let all: Vec<Status> =
        groups.iter().map(|id| known.get(id).cloned().unwrap_or_default()).collect();
    Some(Status {
        last_backup_ms: all.iter().map(|it| it.last_backup_ms).min().unwrap_or(0),
        last_archive_ms: all.iter().map(|it| it.last_archive_ms).min().unwrap_or(0),
        error: all.into_iter().find_map(|it| it.error),
    })
}

/// Enables the backups of a server that has just been created.
pub(crate) fn start(server: &Arc<Server>) {
    let _ = server.backups.server.set(Arc::downgrade(server));
}

/// Registers the handler for other nodes' backup status reports and polls of backup tasks.
pub(crate) fn serve(server: &Arc<Server>, node: &Node) {
    let server = Arc::downgrade(server);
    node.serve(service::BACKUP, move |from, bytes| {
        let answer = match (server.upgrade(), serde_json::from_slice(&bytes)) {
            (Some(server), Ok(Message::Status { group, url, status })) => {
                record(&server, Some(from), GroupId(group), &url, status);
                Ok(Vec::new())
            }
            (Some(server), Ok(Message::Poll(poll))) => job::poll(&server, &poll)
                .map(|state| serde_json::to_vec(&state).expect("a state is plain data")),
            (None, _) => Err("the node is shutting down".into()),
            (_, Err(error)) => Err(format!("the request is malformed: {error}")),
        };
        std::future::ready(answer)
    });
}

pub(crate) fn configured_url(server: &Server) -> Option<String> {
    server.config().backup_to.clone()
}

/// Returns all groups of the cluster, or the one of a standalone server.
fn groups(server: &Server) -> Vec<GroupId> {
    match server.standalone() {
        Some(store) => vec![store.id()],
        None => {
            let map = server.node().and_then(|node| node.map());
            map.iter().flat_map(|map| map.groups.keys().copied()).collect()
        }
    }
}

/// Returns the nodes that can back up a group, starting with the responsible one.
fn candidates(node: &Node, group: GroupId) -> Vec<NodeId> {
    let (map, liveness) = (node.map(), node.liveness());
    let plan = map.as_ref().and_then(|map| map.groups.get(&group));
    let copies = plan.iter().flat_map(|plan| &plan.replicas).filter(|it| !it.is_witness);

    // A node that has lost its disk keeps its place in the plan, but gets a new generation. It can
    // archive nothing until it is rebuilt, and its log then cannot continue the archive.
    let mut copies: Vec<_> = copies.collect();
    copies.sort_by_key(|it| it.replica.generation());
    copies
        .into_iter()
        .map(|it| it.node())
        .filter(|id| liveness.health(*id) != Health::Down)
        .collect()
}

/// Returns the archiver in `slot`, after opening it if there is none.
fn open_archiver<'a>(
    server: &Server,
    slot: &'a mut Option<Archiver>,
    group: GroupId,
    url: &str,
) -> backup::Result<&'a mut Archiver> {
    if let Some(archiver) = slot {
        return Ok(archiver);
    }

    let absent = || Error::Unavailable(format!("this node has no replica of group {group}"));
    let store = server.store(group).ok_or_else(absent)?;
    let dir = server.config().dir.clone();
    let node = server.node();
    Ok(slot.insert(backup::archiver(node, store.group(), &dir, PROGRAM, &Target::open(url)?)?))
}

/// Takes a backup with the `archiver` in `shared`. If `url` is the configured target, also reports
/// it and applies the retention.
fn back_up(
    server: &Server,
    shared: &SharedArchiver,
    archiver: &mut Archiver,
    url: &str,
    progress: &Progress,
) -> backup::Result<Created> {
    shared.is_backing_up.store(true, Ordering::Relaxed);
    let created = archiver.backup(progress).inspect(|created| {
        if configured_url(server).as_deref() == Some(url) {
            let (group, name) = (archiver.archive().group().0, created.backup.name());
            server.events.emit(Event::BackupCompleted { group, name });
            publish(server, archiver, url, None);
            prune(server, shared, archiver);
        }
    });
    shared.is_backing_up.store(false, Ordering::Relaxed);
    created
}

/// Deletes the expired backups.
///
/// If slots have moved, a restore needs one moment that all archives cover. The previous backup is
/// therefore kept until the other groups have been archived up to the newest.
fn prune(server: &Server, shared: &SharedArchiver, archiver: &Archiver) {
    let keep = server.config().backup_keep;
    let needs_spare = keep == 1 && !have_others_caught_up(server, archiver);
    shared.has_spare_backup.store(needs_spare, Ordering::Relaxed);

    let (archive, group) = (archiver.archive(), archiver.archive().group().0);
    match archive.prune(keep + usize::from(needs_spare), false, &Progress::default()) {
        // The next backup prunes again.
        Ok(_) | Err(Error::Busy { .. }) => {}
        Err(error) => tracing::warn!(group, %error, "old backups were not pruned"),
    }
}

/// Returns whether all other groups are archived up to the newest backup of `archiver`.
fn have_others_caught_up(server: &Server, archiver: &Archiver) -> bool {
    let Some((backup_ms, _)) = archiver.times_ms() else { return false };
    let (groups, known) = (groups(server), lock(&server.backups.groups));
    let mut others = groups.iter().filter(|group| **group != archiver.archive().group());
    others.all(|group| known.get(group).is_some_and(|it| it.last_archive_ms >= backup_ms))
}

/// Tells this node and all others how far a group is backed up.
fn publish(server: &Server, archiver: &Archiver, url: &str, error: Option<String>) {
    let (last_backup_ms, last_archive_ms) = archiver.times_ms().unwrap_or_default();
    let status = Status { last_backup_ms, last_archive_ms, error };
    publish_status(server, archiver.archive().group(), url, status);
}

fn publish_status(server: &Server, group: GroupId, url: &str, status: Status) {
    // The archived time stays this node's own, because it tells the others who is at work.
    let last_archive_ms = status.last_archive_ms;
    let merged = record(server, server.node().map(Node::id), group, url, status);
    let status = Status { last_archive_ms, ..merged };

    let Some((node, map)) = server.node().and_then(|node| node.map().map(|map| (node, map))) else {
        return;
    };
    let message = Message::Status { group: group.0, url: url.into(), status }.encode();
    for peer in map.nodes.keys().filter(|peer| **peer != node.id()) {
        node.notify(*peer, service::BACKUP, message.clone());
    }
}

/// Merges a report into the status of a group, and returns the result. `from` is `None` on a
/// standalone server.
fn record(
    server: &Server,
    from: Option<NodeId>,
    group: GroupId,
    url: &str,
    report: Status,
) -> Status {
    if configured_url(server).as_deref() != Some(url) {
        return report;
    }

    if let Some(from) = from {
        let (now, mut reporters) = (Instant::now(), lock(&server.backups.reporters));
        reporters.entry(group).or_insert_with(|| Reporters::new(now)).note(from, &report, now);
    }

    let mut groups = lock(&server.backups.groups);
    let status = groups.entry(group).or_default();
    status.last_backup_ms = status.last_backup_ms.max(report.last_backup_ms);
    status.last_archive_ms = status.last_archive_ms.max(report.last_archive_ms);
    status.error = report.error;
    status.clone()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden::assert_json;
    use crate::state::backups::TaskState;

    #[test]
    fn the_golden_messages_are_read_and_written() {
        let golden = include_str!("../../testdata/format/v5/backup-service.txt");
        assert_json::<Message>(golden, "request");
        assert_json::<TaskState>(golden, "poll-reply");
    }
}
