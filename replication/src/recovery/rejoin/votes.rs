//! Holds back conditional votes until an election is unanimous (rule 4 of the parent module).

use std::collections::{BTreeMap, BTreeSet};

use strandline_wal::canary;

use crate::message::{Message, VoteKind};
use crate::{ReplicaId, Term};

/// The votes that this replica has received as a candidate.
#[derive(Debug, Default)]
pub(super) struct VoteCounter {
    /// The election to which `granted` and `held` belong.
    election: Option<(VoteKind, Term)>,
    /// Every voter that has granted its vote.
    granted: BTreeSet<ReplicaId>,
    /// The votes that count only if all voters grant theirs.
    held: BTreeMap<ReplicaId, Message>,
    /// The last term in which this replica was elected.
    elected_in: Term,
    /// The last term in which all voters voted for this replica.
    unanimous_in: Option<Term>,
}

impl VoteCounter {
    /// Whether this replica was elected in `term` or later. Always true for term 0.
    pub(super) fn has_led_since(&self, term: Term) -> bool {
        term <= self.elected_in
    }

    pub(super) fn is_unanimous_in(&self, term: Term) -> bool {
        self.unanimous_in == Some(term)
    }

    pub(super) fn elected(&mut self, term: Term, is_sole_voter: bool) {
        self.elected_in = term;
        if is_sole_voter {
            self.unanimous_in = Some(term);
        }
    }

    /// Adds a granted vote, which is held back unless it `counts` by itself. Returns the votes to
    /// pass to Raft now.
    pub(super) fn add(
        &mut self,
        from: ReplicaId,
        kind: VoteKind,
        vote: Message,
        counts: bool,
        mut other_voters: impl Iterator<Item = ReplicaId>,
    ) -> Vec<(ReplicaId, Message)> {
        let term = vote.term;
        if self.election.replace((kind, term)) != Some((kind, term)) {
            self.granted.clear();
            self.held.clear();
        }
        self.granted.insert(from);
        let mut counted = Vec::new();
        if counts || canary::is_on(canary::EMPTY_DISK_VOTES) {
            counted.push((from, vote));
        } else {
            self.held.insert(from, vote);
        }
        if other_voters.all(|id| self.granted.contains(&id)) {
            if kind == VoteKind::Real {
                self.unanimous_in = Some(term);
            }
            counted.extend(std::mem::take(&mut self.held));
        }
        counted
    }
}
