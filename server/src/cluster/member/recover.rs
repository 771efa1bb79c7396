//! `MEMBER RECOVER`: the server's side of `strandline cluster recover`.
//!
//! ```text
//! MEMBER RECOVER                    what a recovery would do, as JSON
//! MEMBER RECOVER CONFIRM [ID ...]   does it, if exactly these nodes do not answer
//! ```
//!
//! An error has the code `ERR` if the request is wrong, and `REFUSED` if the cluster is not ready.

use std::collections::BTreeSet;

use serde_json::json;
use strandline_node::cluster::{GroupRecovery, RecoveryPlan};
use strandline_node::{Error, Node, NodeId};
use strandline_redis::resp::Args;

use super::id;
use crate::clients::{Next, Result, error};

/// Returns the nodes that are confirmed as lost, if the command has `CONFIRM`.
pub(super) fn parse(args: Args<'_>) -> Result<Option<BTreeSet<NodeId>>> {
    if args.len() > 2 && !args.is(2, "confirm") {
        return Err(error("MEMBER RECOVER [CONFIRM [ID ...]]"));
    }
    (args.len() > 2).then(|| args.from(3).map(id).collect()).transpose()
}

/// Plans a recovery from a lost majority, and carries it out if the `lost` nodes are given.
pub(super) fn recover(node: Node, lost: Option<BTreeSet<NodeId>>) -> Next {
    let json = async move {
        let plan = match lost {
            Some(lost) => node.recover(&lost).await,
            None => node.plan_recovery().await,
        };
        plan.map(|plan| describe(&plan).to_string()).map_err(|error| match error {
            Error::InvalidInput(_) => format!("ERR {error}"),
            _ => format!("REFUSED {error}"),
        })
    };
    Next::reply_later(json, |reply, json| reply.bulk(json.as_bytes()))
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
