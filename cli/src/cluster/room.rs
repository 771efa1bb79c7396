//! Checks that the keys of a prefix fit on the nodes of their home before they are gathered.

use indicatif::HumanBytes;
use strandline_server::monitor::status::{GroupStatus, PrefixStatus, Snapshot};

use crate::error::{Error, Result};

/// Fails if a node would need more space than it has. The servers pace a gather by their free
/// space anyway, but would then stop halfway, with little room left for clients.
pub(super) fn check_gather(snapshot: &Snapshot, status: &PrefixStatus) -> Result<()> {
    let is_home = |group: &&GroupStatus| group.is_home && group.database == status.database;
    let Some(home) = snapshot.groups.iter().find(is_home) else { return Ok(()) };

    for member in home.members.iter().filter(|member| member.role != "witness") {
        let report = snapshot.node(member.node).and_then(|node| node.report.as_ref());
        let Some(room) = report.and_then(|report| report.room_bytes) else { continue };

        let need = arriving_bytes(snapshot, status, member.node);
        if need > room {
            let reason = format!(
                "prefix '{}' was not gathered: node {} would need about {} more disk space, and \
                 has room for {}; enlarge its disk or delete keys first",
                status.prefix,
                member.node,
                HumanBytes(need),
                HumanBytes(room)
            );
            return Err(Error::Refused { reason });
        }
    }
    Ok(())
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
