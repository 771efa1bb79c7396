//! Converts memberships and their changes to the types of raft-rs.
//!
//! A membership takes effect when its entry is applied. `replica/reconfigure.rs` then passes it to
//! Raft through the methods here. Every ordinary change uses joint consensus.

use raft_rs::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState,
};
use strandline_disk::canary;

use super::{Consensus, raft_error};
use crate::{Member, MemberRole, Membership, MembershipChange, ReplicaId, Result};

/// Converts a membership for the start of Raft or for a snapshot. To raft-rs, a witness is a voter.
pub(super) fn conf_state(membership: &Membership) -> ConfState {
    let mut state = ConfState::default();
    for member in &membership.members {
        let list = match member.role {
            MemberRole::Voter | MemberRole::Witness => &mut state.voters,
            // A demoted voter keeps its vote until the joint phase ends.
            MemberRole::Learner if membership.outgoing.contains(&member.id) => {
                &mut state.learners_next
            }
            MemberRole::Learner => &mut state.learners,
        };
        list.push(member.id.0);
    }
    state.voters_outgoing = membership.outgoing.iter().map(|id| id.0).collect();

    // The leader appends the entry that ends the joint phase by itself.
    state.auto_leave = membership.is_joint();
    state
}

/// Changes always enter a joint membership. An empty list leaves it.
pub(super) fn conf_change(changes: &[MembershipChange]) -> ConfChangeV2 {
    let single = |change: &MembershipChange| {
        let (kind, id) = match change {
            MembershipChange::Set(Member { id, role }) if role.votes() => {
                (ConfChangeType::AddNode, id)
            }
            MembershipChange::Set(member) => (ConfChangeType::AddLearnerNode, &member.id),
            MembershipChange::Remove(id) => (ConfChangeType::RemoveNode, id),
        };
        ConfChangeSingle { change_type: kind, node_id: id.0, ..ConfChangeSingle::default() }
    };
    let mut change = ConfChangeV2::default();
    change.set_changes(changes.iter().map(single).collect::<Vec<_>>().into());
    if !changes.is_empty() {
        change.set_transition(ConfChangeTransition::Implicit);
    }
    change
}

impl Consensus {
    /// Whether this replica votes in the applied membership.
    pub(crate) fn is_voter(&self) -> bool {
        self.node.raft.promotable()
    }

    pub(crate) fn is_joint(&self) -> bool {
        !self.node.raft.prs().conf().to_conf_state().voters_outgoing.is_empty()
    }

    /// Whether these replicas form a quorum, in both halves of a joint membership.
    pub(crate) fn is_quorum(&self, ids: impl Iterator<Item = ReplicaId>) -> bool {
        self.node.raft.prs().has_quorum(&ids.map(|id| id.0).collect())
    }

    /// Whether the log may hold a membership change that is not applied.
    pub(crate) fn has_pending_change(&self) -> bool {
        self.node.raft.has_pending_conf()
    }

    /// Passes an applied membership change to Raft.
    pub(crate) fn change_membership(&mut self, changes: &[MembershipChange]) -> Result<()> {
        if canary!("raft/joint-quorum-as-one-majority") && changes.len() > 1 {
            let _ = self.force_membership(changes);
            return Ok(());
        }
        // The leader validated the change against the same membership, so this cannot fail.
        self.node.apply_conf_change(&conf_change(changes)).map_err(|error| raft_error(&error))?;
        self.reset_election_timeout();
        Ok(())
    }

    /// Corrects Raft's view of the membership directly, without a joint phase. This is for a
    /// group's initial members, and for a group that is rebuilt after it has lost its majority.
    pub(crate) fn force_membership(&mut self, changes: &[MembershipChange]) -> Result<()> {
        for change in changes {
            let mut correction = conf_change(std::slice::from_ref(change));
            correction.clear_transition();
            self.node.apply_conf_change(&correction).map_err(|error| raft_error(&error))?;
        }
        self.reset_election_timeout();
        Ok(())
    }
}
