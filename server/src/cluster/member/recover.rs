//! `MEMBER RECOVER`: the server's side of `strandline cluster recover`.
//!
//! ```text
//! MEMBER RECOVER                    what a recovery would do, as JSON
//! MEMBER RECOVER CONFIRM [ID ...]   does it, if exactly these nodes do not answer
//! ```

use std::collections::BTreeSet;

use serde_json::json;
use strandline_node::cluster::{GroupRecovery, RecoveryPlan};
use strandline_node::{Node, NodeId};
use strandline_redis::error::{CommandError, Failure};
use strandline_redis::resp::Args;

use super::id;
use crate::clients::Next;

/// Plans a recovery from a lost majority, and carries it out if the lost nodes are given.
pub(crate) fn recover(node: Option<&Node>, args: Args<'_>) -> Result<Next, Failure> {
    let lost = if args.len() == 2 {
        None
    } else if args.is(2, "confirm") {
        Some((3..args.len()).map(|at| id(args.at(at))).collect::<Result<_, _>>()?)
    } else {
        return Err(CommandError::other("ERR MEMBER RECOVER [CONFIRM [ID ...]]").into());
    };

    Ok(Next::reply_later(run(node.cloned(), lost), |reply, json| reply.bulk(json.as_bytes())))
}

/// Plans a recovery, and carries it out if `lost` confirms it. Returns the plan or an error reply.
async fn run(node: Option<Node>, lost: Option<BTreeSet<NodeId>>) -> Result<String, String> {
    let node = node.ok_or("ERR this node is standalone: it has no cluster")?;
    let plan = match lost {
        Some(lost) => node.recover(&lost).await,
        None => node.plan_recovery().await,
    };
    plan.map(|plan| describe(&plan).to_string()).map_err(|error| format!("ERR {error}"))
}

fn describe(plan: &RecoveryPlan) -> serde_json::Value {
    let ids = |nodes: &BTreeSet<NodeId>| Vec::from_iter(nodes.iter().map(|node| node.0));
    let group = |group: &GroupRecovery| {
        json!({
            "group": group.group.0,
            "continues_from_node": group.seed.node().0,
            "last_index": group.last.index.0,
            "last_term": group.last.term,
            "known_committed_index": group.committed.0,
            "missing_voters": ids(&group.missing),
        })
    };
    json!({
        "silent_nodes": ids(&plan.silent),
        "forces_map": plan.forces_map,
        "groups": Vec::from_iter(plan.groups.iter().map(group)),
        "groups_without_copy": Vec::from_iter(plan.without_copy.iter().map(|group| group.0)),
    })
}
