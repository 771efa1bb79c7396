//! Gives a directory its replica id, and takes a replica out of Raft.
//!
//! Raft relies on a replica to remember its votes and its acknowledged entries, and those are
//! stored in its directory. An id is therefore never used with another directory. A new directory
//! has only a random [`DirectoryId`](crate::ids::DirectoryId). It is *dormant*, and ignores all
//! messages, until it is given an id that no other directory has had. A replica that has been
//! removed is *fenced*, and ignores them too. The [`group`](crate::group) module takes both
//! decisions from the cluster map.
//!
//! ```text
//!              given an id              removed
//!   Dormant --------------> Active ----------------> Fenced
//!                            |  ^
//!           given a new id   v  |   saved, and Raft restarted
//!                          Changing
//! ```
//!
//! # Rebuilding a group
//!
//! After a group has lost its majority, its survivors take new ids, which no old member knows or
//! can reach. One of them is the *seed*. It declares its whole log committed, and appends an entry
//! that makes it the only member. That takes three durable steps:
//!
//! 1. Save the new id, a much higher term and the flag `must_seed`. From then on the replica cannot
//!    pass the entry to an old member.
//! 2. Append the entry. After a crash this is repeated, which does no harm.
//! 3. Save that the entry is committed, and clear the flag.

use strandline_engine::Index;

use super::proposal::membership_entry;
use super::reconfigure::reset_members;
use crate::raft::core::Core;
use crate::raft::membership::MembershipEntry;
use crate::raft::recovery::Next;
use crate::raft::recovery::history::SEED_TERM_GAP;
use crate::raft::storage::log::Appended;
use crate::{HardState, Member, MemberRole, Participation, ReplicaId, Result, Term};

/// The id that a replica is to take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Assignment {
    pub(crate) id: ReplicaId,
    /// Whether the replica rebuilds the group from its log.
    pub(crate) is_seed: bool,
}

/// The part of a replica's identity that is not in its hard state.
#[derive(Debug, Default)]
pub(super) struct Identity {
    pub(super) assignment: Option<Assignment>,
    pub(super) is_fenced: bool,
    has_appended_seed_entry: bool,
    /// Whether a change is being saved, and Raft has yet to restart with it.
    pub(super) is_restarting: bool,
}

impl Identity {
    pub(super) fn participation(&self, core: &Core) -> Participation {
        let state = core.hard_state.get();
        if self.assignment.is_some() || state.must_seed || self.is_restarting {
            Participation::Changing
        } else if state.is_dormant {
            Participation::Dormant
        } else if self.is_fenced {
            Participation::Fenced
        } else {
            Participation::Active
        }
    }

    /// Takes the next step toward a new id. For a seed, these are the three steps in the module's
    /// documentation.
    pub(super) fn advance(&mut self, core: &mut Core) -> Result<Next> {
        // Raft can restart only from a durable log and with an idle apply tracker. This wait also
        // makes the seed's entry durable before step 3 declares it committed.
        if !core.log().is_idle() || !core.apply_tracker.is_idle() || core.is_stalled() {
            return Ok(Next::Continue);
        }
        if let Some(assignment) = self.assignment.take() {
            self.has_appended_seed_entry = false;
            take_id(core, assignment);
            return Ok(Next::RestartRaft);
        }
        let state = core.hard_state.get();
        if !state.must_seed {
            return Ok(Next::Continue);
        }
        if !self.has_appended_seed_entry {
            let members = vec![Member { id: state.id, role: MemberRole::Voter }];
            let entry = membership_entry(core, &MembershipEntry::Forced(members));
            self.has_appended_seed_entry =
                core.consensus.log_mut().append(&[entry])? == Appended::Done;
            return Ok(Next::Continue);
        }
        let committed = Index(core.log().last());
        assert!(core.log().is_membership(committed.0), "a seed's log ends with its new membership");
        let committed_in = state.term;
        core.hard_state.save(HardState { must_seed: false, committed, committed_in, ..state });
        Ok(Next::RestartRaft)
    }
}

/// Saves a new id in the hard state.
///
/// The vote and the recovery status are reset. Under its new id the replica has neither voted nor
/// acknowledged entries, so it cannot have lost any.
fn take_id(core: &mut Core, Assignment { id, is_seed }: Assignment) {
    assert!(!core.consensus.is_leader(), "a leader steps down before it forgets its vote");

    let HardState { cluster, directory, term, open_count, .. } = core.hard_state.get();
    let term = Term(term.0 + if is_seed { SEED_TERM_GAP } else { 0 });
    let blank = HardState { must_seed: is_seed, ..HardState::default() };
    core.hard_state.save(HardState { cluster, id, directory, term, open_count, ..blank });
    core.options.id = id;
}

/// Sets the members that apply until the log records a membership. Does nothing if a membership is
/// known or a task is running.
pub(super) fn assume_members(core: &mut Core, members: &[Member]) -> Result<()> {
    let is_known = !core.apply_tracker.membership().members.is_empty();
    if is_known || !core.apply_tracker.is_idle() || core.is_waiting() {
        return Ok(());
    }
    core.apply_tracker.assume_members(members);
    reset_members(core, members)
}
