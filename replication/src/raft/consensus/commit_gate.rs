//! Holds a leader's commit index back until certain members have the entries.
//!
//! The commit rule `all` uses this to wait for every member of the in-sync set.
//!
//! raft-rs commits an entry as soon as a majority has it, and has no hook to change that. The
//! commit index is therefore lowered again after each call into raft-rs, before any message or
//! `Ready` reveals it. For example, if a majority has entry 9 but a member of the gate has only
//! entry 7, the index goes back to 7. To Raft this looks like late acknowledgements, which are
//! always safe. Flow control still sees the real ones.

use std::collections::BTreeSet;

use raft_rs::StateRole;

use super::Consensus;
use crate::{ReplicaId, Term};

/// The members that must have an entry on disk, in addition to a majority, before it is committed.
/// The default has term 0, so no leader commits anything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CommitGate {
    /// The term in which `members` applies. A leader of any other term commits nothing.
    pub term: Term,
    /// The members to wait for, which may include the leader.
    pub members: BTreeSet<ReplicaId>,
}

/// The current gate, and the commit index that has passed it.
#[derive(Debug, Default)]
pub(super) struct GateState {
    gate: Option<CommitGate>,
    /// The commit index after the last call into raft-rs. It may have been revealed.
    passed: u64,
    /// Whether the gate has changed since the commit index was last computed.
    has_changed: bool,
}

impl Consensus {
    pub(crate) fn commit_gate(&self) -> Option<&CommitGate> {
        self.gate.gate.as_ref()
    }

    /// Replaces the gate. A stricter one applies at once, and a weaker one after
    /// [`recompute_commit`](Self::recompute_commit).
    pub(crate) fn set_commit_gate(&mut self, gate: Option<CommitGate>) {
        if gate != self.gate.gate {
            // raft-rs would announce a commit for every acknowledgement that the gate holds back.
            self.node.raft.skip_bcast_commit(gate.is_some());
            self.gate.gate = gate;
            self.gate.has_changed = true;
        }
    }

    /// Commits the entries that a changed gate lets through. Returns whether this replica leads and
    /// the gate had changed.
    pub(crate) fn recompute_commit(&mut self) -> bool {
        if !std::mem::take(&mut self.gate.has_changed) || !self.is_leader() {
            return false;
        }
        if self.node.raft.maybe_commit() && self.gate.gate.is_none() {
            self.node.raft.bcast_append();
        }
        // `maybe_commit` ignores the gate. This calls `enforce_commit_gate`, which lowers the index
        // again if necessary.
        self.reset_election_timeout();
        true
    }

    /// Takes back the part of a rise of the commit index that the gate does not allow.
    pub(super) fn enforce_commit_gate(&mut self) {
        let raft = &mut self.node.raft;
        let before = self.gate.passed;
        let wanted = raft.raft_log.committed;
        assert!(wanted >= before, "the commit index has fallen from {before} to {wanted}");
        self.gate.passed = wanted;
        let is_rising = raft.state == StateRole::Leader && wanted > before;

        // Only a leader decides what is committed. A follower's index has passed its leader's gate.
        let Some(gate) = &self.gate.gate else { return };
        if !is_rising {
            return;
        }

        let matched = |id: &ReplicaId| raft.prs().get(id.0).map_or(0, |member| member.matched);
        let held_by_all = if gate.term.0 == raft.term {
            gate.members.iter().map(matched).min().unwrap_or(wanted)
        } else {
            // The members were chosen for another term, and may have changed since.
            0
        };

        // Lowering the index is safe only because nothing has revealed the rise yet. It therefore
        // never falls below what has passed, and the messages that are not sent yet are corrected.
        let allowed = held_by_all.clamp(before, wanted);
        raft.raft_log.committed = allowed;
        self.gate.passed = allowed;
        for message in &mut raft.msgs {
            message.commit = message.commit.min(allowed);
        }

        // raft-rs announces no commit while there is a gate, so the followers are told here.
        if allowed > before {
            raft.bcast_append();
        }
    }
}
