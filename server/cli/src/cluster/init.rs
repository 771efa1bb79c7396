//! `strandline cluster init`: founds a cluster of one on a node that waits to form a cluster.
//!
//! Nodes with the same `join` setting found their cluster without this command. It is needed if the
//! list names only one node, or if the others do not exist yet. They join when they start.

use std::time::{Duration, Instant};

use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::outln;
use strandline_server::monitor::status::Snapshot;

use super::Target;
use super::query::is_transient;

/// How long to wait for the first election. The node may have to convert its data first.
const FOUNDING_MAX: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns whether the node belongs to a cluster afterwards.
pub(super) fn run(target: &Target) -> Result<bool> {
    let before = target.cluster_snapshot()?;
    target.order_plain("MEMBER INIT")?;

    let was_member = before.cluster_id.is_some();
    let after = match if was_member { Ok(before) } else { await_leader(target) } {
        // The password of a restored directory applies only once the node has a cluster.
        Err(Error::UnexpectedReply { reply, .. }) if reply.starts_with("NOAUTH") => {
            print_protected(target);
            return Ok(true);
        }
        after => after?,
    };
    let Snapshot { node_id, cluster_id, summary, .. } = &after;

    // The node may have been admitted to an existing cluster just before the request.
    let is_founder = !was_member && cluster_id.is_some() && after.nodes.len() == 1;
    if target.json {
        let result = serde_json::json!({
            "founded": is_founder,
            "cluster_id": cluster_id,
            "node_id": node_id,
        });
        outln!("{result}");
        return Ok(cluster_id.is_some());
    }

    let node = &target.node;
    match cluster_id {
        Some(id) if is_founder => outln!(
            "{node} has founded cluster {id}; an empty node joins it if its join setting names \
             this node"
        ),
        Some(id) if was_member => {
            outln!("{node} already is node {node_id} of cluster {id}; nothing was changed");
        }
        Some(id) => outln!("{node} is node {node_id} of cluster {id}"),
        None => outln!("{node} has not founded a cluster yet. {summary}"),
    }
    Ok(cluster_id.is_some())
}

/// Prints the result for a node that no longer shows its cluster to this user.
fn print_protected(target: &Target) {
    if target.json {
        outln!("{}", serde_json::json!({ "founded": null, "cluster_id": null, "node_id": null }));
    } else {
        outln!("{} belongs to a cluster, and now asks for its password", target.node);
    }
}

/// Returns the node's snapshot once it knows a leader, or when the time is up.
fn await_leader(target: &Target) -> Result<Snapshot> {
    let began = Instant::now();
    loop {
        let is_late = began.elapsed() > FOUNDING_MAX;
        match target.snapshot() {
            Ok(snapshot) if snapshot.has_leader || is_late => return Ok(snapshot),
            Err(error) if !is_transient(&error) || is_late => return Err(error),
            _ => std::thread::sleep(POLL_INTERVAL),
        }
    }
}
