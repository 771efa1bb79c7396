//! Moves a group's membership and leadership toward the cluster map.
//!
//! An operator adds and removes replicas by changing the map. The leader compares the map with
//! Raft's membership and takes one step at a time. Only a transfer of leadership is requested from
//! the leader directly.

mod failures;
mod identity;
mod review;
mod steps;

pub(super) use self::review::Reconciler;
use super::{NodeId, Refusal};
use crate::{MemberRole, ReplicaId, Status};

/// An operator's request to the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminCommand {
    /// Transfers leadership to this node.
    Transfer(NodeId),
    /// Transfers leadership to the most up-to-date voter.
    StepDown,
}

/// Returns the voter to which a leader should hand over for `command`. `successor` is the one that it
/// would choose by itself.
pub(super) fn target(
    command: &AdminCommand,
    status: &Status,
    successor: Option<ReplicaId>,
) -> Result<ReplicaId, Refusal> {
    match command {
        AdminCommand::Transfer(to) => match status.membership.on_node(*to) {
            Some(member) if member.role == MemberRole::Voter => Ok(member.id),
            _ => Err(Refusal::Invalid(format!("node {to} is not a voter, so it cannot lead"))),
        },
        AdminCommand::StepDown => {
            successor.ok_or_else(|| Refusal::TooFewNodes("no other node is up to date".into()))
        }
    }
}
