//! Checks that the keys of a prefix fit on the nodes that get them, before they are gathered.

use indicatif::HumanBytes;
use strandline_cli_common::error::{Error, Result};
use strandline_replication::cluster::DEFAULT_DATABASE;
use strandline_server::monitor::status::{GroupStatus, PrefixStatus, Snapshot, quoted_prefix};

/// Fails if a node would need more space than it has. The servers pace a gather by their free
/// space anyway, but would then stop halfway, with little room left for clients.
pub(super) fn check_gather(snapshot: &Snapshot, status: &PrefixStatus) -> Result<()> {
    let is_home = |group: &&GroupStatus| group.is_home && group.database == status.database;
    let Some(home) = snapshot.groups.iter().find(is_home) else { return Ok(()) };

    // After the last gather, every node gets the home of the default database again.
    let is_apart = |one: &&PrefixStatus| one.database == status.database && one.stage.is_apart();
    let is_last = snapshot.prefixes.iter().filter(is_apart).count() == 1;
    let is_for_all = is_last && status.database == DEFAULT_DATABASE;

    for node in &snapshot.nodes {
        let Some(report) = &node.report else { continue };
        let Some(room) = report.room_bytes else { continue };
        let has_keys = report.replicas.iter().any(|replica| replica.keys > 0);
        let home_bytes = match home.member(node.id) {
            Some(member) if member.role != "witness" => 0,
            None if is_for_all && has_keys => table_bytes(snapshot, home),
            _ => continue,
        };

        let need = home_bytes + arriving_bytes(snapshot, status, node.id);
        if need > room {
            let reason = format!(
                "prefix {} was not gathered: node {} would need about {} more disk space, and \
                 has room for {}; enlarge its disk or delete keys first",
                quoted_prefix(&status.prefix),
                node.id,
                HumanBytes(need),
                HumanBytes(room)
            );
            return Err(Error::Refused { reason });
        }
    }
    Ok(())
}

/// Returns the size of a group on its leader without the log, which a new replica does not get.
fn table_bytes(snapshot: &Snapshot, group: &GroupStatus) -> u64 {
    let leader = group.leadership.leader_id.and_then(|id| snapshot.node(id)?.report.as_ref());
    let backlogs = leader.into_iter().flat_map(|report| &report.backlogs);
    let logs = backlogs.filter(|backlog| backlog.group == group.id && backlog.name == "log");
    group.stored_bytes.unwrap_or_default().saturating_sub(logs.map(|log| log.size).sum())
}

/// Estimates the space for the part of a prefix of which `node` has no copy.
fn arriving_bytes(snapshot: &Snapshot, status: &PrefixStatus, node: u64) -> u64 {
    let sizes = status.groups.iter().filter_map(|share| {
        let group = snapshot.groups.iter().find(|group| group.id == share.group)?;

        // The files are smaller than the keys and values if those can be compressed.
        let stored = group.stored_bytes.unwrap_or(share.bytes);
        group.member(node).is_none().then_some(share.bytes.min(stored))
    });
    sizes.sum()
}

/// Describes a move or a relocation that is waiting for disk space, if there is one.
pub(super) fn describe_wait(snapshot: &Snapshot) -> Option<String> {
    let reports = snapshot.nodes.iter().filter_map(|node| node.report.as_ref());
    let wait = reports.flat_map(|report| &report.room_waits).find(|wait| wait.waited_s > 0)?;
    Some(format!("waiting for disk space on node {}", wait.node))
}
