//! Logs the problems that a replica's status shows.

use strandline_replication::{Participation, Status};

/// The conditions that have been logged and still hold.
#[derive(Debug, Default)]
pub(super) struct ProblemLog {
    logged_corruption: bool,
    logged_no_room: bool,
    logged_snapshot_failure: Option<String>,
    logged_fence: bool,
}

impl ProblemLog {
    /// Logs each problem with the replica's state once, when it appears.
    pub(super) fn log_changes(&mut self, status: &Status) {
        match &status.state_corruption {
            Some(corruption) if !self.logged_corruption => tracing::error!(
                corruption,
                "the state is corrupt: this node serves no reads and does not lead until the leader \
                 has sent a snapshot; its log is intact, so it still acknowledges and votes; the \
                 corrupt files are kept as *.aside-1"
            ),
            None if self.logged_corruption => tracing::warn!(
                applied = status.applied.0,
                "the corrupt state has been replaced by the leader's; check the disk"
            ),
            _ => {}
        }
        self.logged_corruption = status.state_corruption.is_some();

        if status.lacks_room && !self.logged_no_room {
            tracing::error!(
                "the leader's snapshot or an ingestion does not fit on this disk beside the node's \
                 own state; free some space, and it will resume"
            );
        }
        self.logged_no_room = status.lacks_room;

        // Each attempt has its own description, and the pauses between attempts grow.
        if let Some(reason) = &status.snapshot_failure
            && self.logged_snapshot_failure.as_ref() != Some(reason)
        {
            tracing::error!(
                reason,
                "the leader's snapshot cannot be installed, and will be requested again"
            );
        }
        self.logged_snapshot_failure.clone_from(&status.snapshot_failure);

        let is_fenced = status.participation == Participation::Fenced;
        if is_fenced && !self.logged_fence {
            // This is routine: the planner moves replicas and deletes groups.
            tracing::info!(
                replica = status.id.0,
                "this replica is fenced: the cluster map no longer lists it, so it neither votes nor \
                 serves"
            );
        }
        self.logged_fence = is_fenced;
    }
}
