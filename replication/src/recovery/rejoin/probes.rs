//! Bounds the terms in which a replica that lost its hard state can have voted or acknowledged.
//!
//! This is rule 2 of the parent module. An answer is *reliable* if its sender is not
//! `RecoveringAll` itself. The *newest* answer is the one with the highest term, and a leader's is
//! preferred among equals. It must report a membership. Its term is the bound if the applicable
//! condition holds:
//!
//! - **The newest answer is from a leader, and this replica votes in none of its memberships.** A
//!   majority of the leader's applied voters (of both halves, if joint) have answered reliably.
//!   None of them knows a later term, so no later leader can have made this replica a voter.
//! - **Otherwise,** in every *relevant* membership all other voters have answered. A candidate that
//!   still holds a vote from before the loss is one of them, and reports its term. In addition, one
//!   of the following is true:
//!   - In every relevant membership at least half of the voters (of one half, if joint) have
//!     answered reliably. They intersect every quorum that this replica was part of.
//!   - The newest answer is from a leader that all voters elected. That leader's answer alone would
//!     not suffice, because a majority may have elected another leader since.
//!
//! The relevant memberships are the three in the newest answer and, transitively, those in the
//! reliable answer of any replica that votes in a relevant membership. There is no bound while such
//! an answer reports no membership. No change can be missed, because a quorum of the preceding
//! voters has it in its log.

use std::collections::BTreeMap;

use strandline_engine::Index;
use strandline_wal::canary;

use crate::{Membership, ReplicaId, Term};

/// A [`Body::ProbeAnswer`](crate::Body::ProbeAnswer) with the term of its message.
#[derive(Clone, Debug)]
pub(crate) struct ProbeAnswer {
    pub(crate) term: Term,
    pub(crate) last: Index,
    /// The applied, latest and former memberships.
    pub(crate) groups: [Membership; 3],
    pub(crate) is_leader: bool,
    pub(crate) has_led: bool,
    pub(crate) is_unanimous: bool,
    pub(crate) knows_votes: bool,
}

impl ProbeAnswer {
    /// False if the sender has just joined, or is applying committed changes after a restart.
    fn reports_membership(&self) -> bool {
        !self.groups[1].members.is_empty()
    }
}

/// The latest answer from each peer.
#[derive(Debug, Default)]
pub(super) struct ProbeAnswers(BTreeMap<ReplicaId, ProbeAnswer>);

impl ProbeAnswers {
    pub(super) fn insert(&mut self, from: ReplicaId, answer: ProbeAnswer) {
        self.0.insert(from, answer);
    }

    pub(super) fn contains(&self, id: ReplicaId) -> bool {
        self.0.contains_key(&id)
    }

    pub(super) fn highest_term(&self) -> Term {
        self.0.values().map(|answer| answer.term).max().unwrap_or_default()
    }

    /// Every replica that any answer names. Some may appear twice.
    pub(super) fn named_members(&self) -> impl Iterator<Item = ReplicaId> {
        self.0.values().flat_map(|answer| &answer.groups).flat_map(|group| {
            group.members.iter().map(|member| member.id).chain(group.outgoing.iter().copied())
        })
    }

    /// An upper bound on the terms in which replica `own` has voted or acknowledged, if enough
    /// peers have answered.
    pub(super) fn term_bound(&self, own: ReplicaId) -> Option<Term> {
        let rank =
            |answer: &&ProbeAnswer| (answer.term, answer.is_leader, answer.reports_membership());
        let newest =
            self.0.values().max_by_key(rank).filter(|answer| answer.reports_membership())?;
        let trusts_leader = newest.is_leader && canary::is_on(canary::LEADER_BELIEVED_ALONE);
        if newest.is_leader && !newest.groups.iter().any(|group| group.votes(own)) {
            let [applied, ..] = &newest.groups;
            let is_majority = |voters: &[ReplicaId]| self.count_reliable(voters) > voters.len() / 2;
            let is_confirmed = is_majority(&applied.voters())
                && (!applied.is_joint() || is_majority(&applied.outgoing));
            return (is_confirmed || trusts_leader).then_some(newest.term);
        }
        let is_unanimous = newest.is_leader && newest.is_unanimous;
        let is_half =
            |voters: &[ReplicaId]| self.count_reliable(voters) >= voters.len().div_ceil(2);
        let is_covered = |membership: &Membership| {
            let have_all_answered =
                membership.all_voters().all(|id| id == own || self.contains(id));
            // A joint quorum contains a majority of each half, so intersecting one half is enough.
            let intersects_quorums = is_half(&membership.voters())
                || membership.is_joint() && is_half(&membership.outgoing);
            have_all_answered && (is_unanimous || intersects_quorums)
                || is_unanimous && trusts_leader
        };
        self.relevant_memberships(newest)?.into_iter().all(is_covered).then_some(newest.term)
    }

    fn count_reliable(&self, voters: &[ReplicaId]) -> usize {
        voters.iter().filter(|id| self.0.get(id).is_some_and(|answer| answer.knows_votes)).count()
    }

    /// The newest answer alone is not enough, because its sender may still be catching up. Not
    /// every answer may count either. A removed replica can report an old membership forever, and
    /// so can a `RecoveringAll` replica that is waiting for this one.
    fn relevant_memberships<'a>(&'a self, newest: &'a ProbeAnswer) -> Option<Vec<&'a Membership>> {
        let mut relevant: Vec<&Membership> = newest.groups.iter().collect();
        let mut unused: Vec<_> = self.0.iter().filter(|(_, answer)| answer.knows_votes).collect();
        loop {
            let votes = |id: ReplicaId| relevant.iter().any(|group| group.votes(id));
            let (added, rest): (Vec<_>, Vec<_>) =
                unused.into_iter().partition(|(id, _)| votes(**id));
            if added.is_empty() {
                return Some(relevant);
            }
            if !added.iter().all(|(_, answer)| answer.reports_membership()) {
                return None;
            }
            relevant.extend(added.iter().flat_map(|(_, answer)| &answer.groups));
            unused = rest;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Member, MemberRole};

    /// The applied and latest memberships, with no former one.
    fn groups(applied: &[u64], latest: &[u64]) -> [Membership; 3] {
        let voter = |id: &u64| Member { id: ReplicaId(*id), role: MemberRole::Voter };
        [applied, latest, &[]]
            .map(|ids| Membership::new(&ids.iter().map(voter).collect::<Vec<_>>()))
    }

    /// A reliable answer from a follower.
    fn answer(term: u64, groups: [Membership; 3]) -> ProbeAnswer {
        ProbeAnswer {
            term: Term(term),
            last: Index(9),
            groups,
            is_leader: false,
            has_led: false,
            is_unanimous: false,
            knows_votes: true,
        }
    }

    /// Adds an answer and returns the bound for replica 1.
    fn add(answers: &mut ProbeAnswers, from: u64, answer: ProbeAnswer) -> Option<Term> {
        answers.insert(ReplicaId(from), answer);
        answers.term_bound(ReplicaId(1))
    }

    /// The change that makes replica 1 a voter is in the leader's log but not applied. Replica 1
    /// may already have voted for a replica that has not answered.
    #[test]
    fn a_future_voter_waits_for_all_voters() {
        let mut answers = ProbeAnswers::default();
        let answer = |term, is_leader| ProbeAnswer {
            is_leader,
            has_led: is_leader,
            ..answer(term, groups(&[2, 3, 4, 5], &[1, 2, 3, 4, 5]))
        };
        for id in [2, 3, 4] {
            assert_eq!(add(&mut answers, id, answer(2, id == 2)), None, "5 has not answered");
        }
        assert_eq!(add(&mut answers, 5, answer(3, false)), Some(Term(3)));
    }

    /// A new member reports no voters, which must not mean that all voters have answered.
    #[test]
    fn an_answer_without_a_membership_gives_no_bound() {
        let mut answers = ProbeAnswers::default();
        let mut add = |id, term, ids: &[u64]| add(&mut answers, id, answer(term, groups(ids, ids)));
        assert_eq!(add(4, 5, &[]), None);
        assert_eq!(add(2, 5, &[1, 2, 3]), None, "3 may know a later term");
        assert_eq!(add(3, 5, &[1, 2, 3]), Some(Term(5)));
        assert_eq!(add(4, 6, &[]), None, "term 6 has an unknown leader or candidate");
    }

    /// A restarted voter reports no membership until it has applied the committed changes again.
    #[test]
    fn a_voter_that_reports_no_membership_is_waited_for() {
        let mut answers = ProbeAnswers::default();
        let reporting = || answer(5, groups(&[1, 2, 3], &[1, 2, 3]));
        add(&mut answers, 2, answer(5, Default::default()));
        assert_eq!(add(&mut answers, 3, reporting()), None);
        assert_eq!(add(&mut answers, 2, reporting()), Some(Term(5)));
    }

    /// The newest answer comes from a replica that is catching up and reports an old membership.
    #[test]
    fn memberships_are_followed_transitively() {
        let mut answers = ProbeAnswers::default();
        let current = || groups(&[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5]);
        let outdated = ProbeAnswer { knows_votes: false, ..answer(5, groups(&[1, 2], &[1, 2])) };
        add(&mut answers, 2, answer(5, groups(&[1, 2], &[1, 2, 3])));
        add(&mut answers, 3, answer(5, current()));
        assert_eq!(add(&mut answers, 6, outdated), None, "4 and 5 may know a later term");
        add(&mut answers, 4, answer(5, current()));
        assert_eq!(add(&mut answers, 5, answer(6, current())), Some(Term(6)));
    }
}
