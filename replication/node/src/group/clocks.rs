//! Logs the wrong clocks of a group when they appear, and when they are corrected.

use strandline_replication::group::{GroupId, GroupMember, NodeId};

/// The nodes whose clocks this replica has last seen as wrong.
#[derive(Default)]
pub(super) struct WrongClockLog(Vec<NodeId>);

impl WrongClockLog {
    /// Logs the changes since the last call. The leader and the affected node do so, which is
    /// enough for an operator who reads either log.
    pub(super) fn update(&mut self, group: GroupId, member: &GroupMember) {
        let wrong_clocks = member.shared().time().wrong_clocks();
        let is_logged = |node| member.is_leader() || node == member.nodes().own;
        let group = group.0;

        for wrong in &wrong_clocks {
            if !self.0.contains(&wrong.node) && is_logged(wrong.node) {
                tracing::warn!(
                    group,
                    node = wrong.node.0,
                    ahead_ms = wrong.ahead_ms,
                    "the clock of a node differs from the group's time; check its time service"
                );
            }
        }
        for node in &self.0 {
            if wrong_clocks.iter().all(|wrong| wrong.node != *node) && is_logged(*node) {
                tracing::info!(group, node = node.0, "the clock of a node is no longer reported");
            }
        }
        self.0 = wrong_clocks.iter().map(|wrong| wrong.node).collect();
    }
}
