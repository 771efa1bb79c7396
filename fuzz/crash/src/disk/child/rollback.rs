//! Reads a stopped replica, and compares it with the writes that its own node has acknowledged.
//!
//! The parent calls this before it starts any node. It changes no file. See
//! [`lost_replicas`](crate::disk::lost_replicas) for why an honest disk has these writes.

use strandline::Db;
use strandline_engine::GroupId;

use super::store::{HEADS, Result, head_key, number_in};
use crate::disk::life::Plan;
use crate::disk::workload::{BULK_WRITERS, Call, Counts, WRITERS};

/// The staging directory of a Raft snapshot, in the directory of the group.
const INCOMING: &str = "state.incoming";

/// Returns a description of the loss if the replica lacks one of its node's writes in `synced`.
pub(in crate::disk) fn find_rollback(plan: &Plan, synced: &Counts) -> Option<String> {
    // While a snapshot is installed, only Raft knows whether the log belongs to the state.
    let staging = GroupId::FIRST.dir(&plan.store_dir()).join(INCOMING);
    let mut files = staging.read_dir().into_iter().flatten().flatten();
    if files.any(|file| !strandline_disk::is_tombstone(&file.file_name().to_string_lossy())) {
        return None;
    }

    // An error or a panic proves no rollback, and the start of the node will judge those files.
    let outcome = std::panic::catch_unwind(|| compare(plan, synced));
    outcome.ok()?.ok()?
}

fn compare(plan: &Plan, synced: &Counts) -> Result<Option<String>> {
    let db = Db::options().stale_replica(GroupId::FIRST.0).open(plan.store_dir())?;
    let heads = db.keyspace(HEADS)?;

    // Bulk writers are left out, because an ingestion also depends on files outside the log.
    for id in (BULK_WRITERS..WRITERS).filter(|id| plan.owns(*id)) {
        let writer = plan.workload.writer(id);
        let head: u64 = number_in(heads.get(head_key(&writer))?)?;

        // Single writes do not advance the head.
        let mut later = head..synced[id];
        if let Some(number) = later.find(|number| writer.write(*number).call != Call::Single) {
            return Ok(Some(format!(
                "node {} has gone back to an older state: it lacks write {} of writer {id}, but \
                 has synced and acknowledged {} of them",
                plan.node + 1,
                number + 1,
                synced[id]
            )));
        }
    }
    Ok(None)
}
