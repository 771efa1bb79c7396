//! Finds the replicas that a power cut has removed or set back. This must precede the start of any
//! node, because replication then repairs the replica and hides the loss.
//!
//! A node syncs its hard state and its WAL directory before it acknowledges its first write. Both
//! stay while it lags or installs a snapshot, and a run with a witness never removes a replica. An
//! honest disk therefore has them for each node of whose writes the witness has heard.
//!
//! A node also acknowledges a write only after it has applied it, and applies only entries that it
//! has synced (invariant R6). A follower may therefore lack the writes of other nodes, but never
//! those that it has acknowledged itself.

use std::path::PathBuf;

use strandline_cli_common::error::{Error, Result};
use strandline_engine::GroupId;

use super::life::Plan;
use super::report::Finding;
use super::workload::{Counts, WRITERS};
use crate::FailureKind;

/// See `docs/format/directory.md`.
const HARD_STATE: &str = "hard-state";

/// Returns a finding that names each node that has acknowledged one of the writes `synced`, and
/// now lacks its replica.
pub(super) fn find(plan: &Plan, synced: &Counts) -> Result<Option<Finding>> {
    if plan.replicas.is_none() {
        return Ok(None);
    }

    let mut losses = Vec::new();
    let mut has_survivor = false;
    for node in 0..plan.nodes() {
        let plan = Plan { node, ..plan.clone() };
        let had_data = (0..WRITERS).any(|writer| plan.owns(writer) && synced[writer] > 0);
        match first_missing_path(&plan)? {
            Some(path) if had_data => losses.push(format!(
                "node {} has lost its replica: {} has vanished",
                node + 1,
                path.display()
            )),
            Some(_) => {}
            None => {
                has_survivor = true;
                #[cfg(feature = "replicated")]
                losses.extend(super::child::find_rollback(&plan, synced));
            }
        }
    }
    if losses.is_empty() {
        return Ok(None);
    }

    // A surviving replica may still have the writes, so their number is unknown.
    let kept = (!has_survivor).then(Counts::default);
    Ok(Some(Finding::new(FailureKind::LostWrite, losses.join("; "), synced, kept)))
}

/// Returns the outermost path that the replica of `plan` needs and lacks.
fn first_missing_path(plan: &Plan) -> Result<Option<PathBuf>> {
    let store = plan.store_dir();
    let group = GroupId::FIRST.dir(&store);
    let log = GroupId::FIRST.log_dir(&store);
    let hard_state = group.join(HARD_STATE);

    for path in [store, group, log, hard_state] {
        if !path.try_exists().map_err(Error::path("find", &path))? {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::super::life::Replicas;
    use super::super::workload::Workload;
    use super::*;

    #[test]
    fn a_node_that_has_acknowledged_nothing_needs_no_replica() {
        let temp = tempfile::tempdir().unwrap();
        let replicas = Replicas { cluster_name: String::new(), ports: vec![0; 3] };
        let plan = Plan::first(Workload::new(1, 0), temp.path());
        let plan = Plan { replicas: Some(replicas), ..plan };
        let mut synced = Counts::default();
        assert!(find(&plan, &synced).unwrap().is_none());

        synced[1] = 1;
        let message = find(&plan, &synced).unwrap().unwrap().message;
        assert!(message.starts_with("node 2 ") && !message.contains("node 3 "), "{message}");
    }
}
