//! The server's backups: on a schedule, on demand, and restoring them.
//!
//! One node is responsible for each group: the live node with the oldest copy. The choice is
//! stable, which keeps uploads small, and it needs no agreement, because two nodes that back up the
//! same group at once do no harm.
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

use serde::{Deserialize, Serialize};
use strandline_node::backup::{self, Archiver, Created, Error, Progress, Target};
use strandline_node::{GroupId, Node, NodeId, service};
use strandline_replication::cluster::Health;

use crate::state::Server;
use crate::state::backups::{Status, lock};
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
    node.serve(service::BACKUP, move |_, bytes| {
        let answer = match (server.upgrade(), serde_json::from_slice(&bytes)) {
            (Some(server), Ok(Message::Status { group, url, status })) => {
                record(&server, GroupId(group), &url, status);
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

fn open_archiver(server: &Server, group: GroupId, url: &str) -> backup::Result<Archiver> {
    let absent = || Error::Unavailable(format!("this node has no replica of group {group}"));
    let store = server.store(group).ok_or_else(absent)?;
    let dir = server.config().dir.clone();
    let node = server.node();
    backup::archiver(node, store.group(), &dir, PROGRAM, &Target::open(url)?)
}

/// Takes a backup. If `url` is the configured target, also reports it and applies the retention.
fn back_up(
    server: &Server,
    archiver: &mut Archiver,
    url: &str,
    progress: &Progress,
) -> backup::Result<Created> {
    let created = archiver.backup(progress)?;
    if configured_url(server).as_deref() == Some(url) {
        let archive = archiver.archive();
        let (group, name) = (archive.group().0, created.backup.name());
        server.events.emit(Event::BackupCompleted { group, name });
        publish(server, archiver, url, None);
        let keep = server.config().backup_keep;
        match archive.prune(keep, false, &Progress::default()) {
            // The next backup prunes again.
            Ok(_) | Err(Error::Busy { .. }) => {}
            Err(error) => tracing::warn!(group, %error, "old backups were not pruned"),
        }
    }
    Ok(created)
}

/// Tells this node and all others how far a group is backed up.
fn publish(server: &Server, archiver: &Archiver, url: &str, error: Option<String>) {
    let (last_backup_ms, last_archive_ms) = archiver.times_ms().unwrap_or_default();
    let status = Status { last_backup_ms, last_archive_ms, error };
    publish_status(server, archiver.archive().group(), url, status);
}

fn publish_status(server: &Server, group: GroupId, url: &str, status: Status) {
    let status = record(server, group, url, status);
    let Some((node, map)) = server.node().and_then(|node| node.map().map(|map| (node, map))) else {
        return;
    };
    let message = Message::Status { group: group.0, url: url.into(), status }.encode();
    for peer in map.nodes.keys().filter(|peer| **peer != node.id()) {
        node.notify(*peer, service::BACKUP, message.clone());
    }
}

/// Merges a report into the status of a group, and returns the result.
fn record(server: &Server, group: GroupId, url: &str, report: Status) -> Status {
    if configured_url(server).as_deref() != Some(url) {
        return report;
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
    use serde_json::json;

    use super::*;

    #[test]
    fn messages_have_a_fixed_form() {
        let status = json!({"last_backup_ms": 1, "last_archive_ms": 2, "error": null});
        let messages = json!([
            {"Status": {"group": 1, "url": "u", "status": status}},
            {"Poll": {"job": 7, "group": 1, "url": "u", "may_finish": true}},
        ]);
        assert_eq!(json!(Vec::<Message>::deserialize(&messages).unwrap()), messages);
    }
}
