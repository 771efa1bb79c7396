//! Records the proposals that a leader has admitted or refused in its term, and its replies.
//!
//! A follower sends each proposal to the leader only once. If no reply comes, it sends a *query*
//! about it. A refusal in answer to a query makes the proposer try again, so the leader must never
//! execute the original afterwards. The member consults these records for each proposal and
//! query.
//!
//! An *incarnation* lasts from one opening of a follower's replica to the next. Each numbers its
//! forwarded proposals from 1. The leader's decision about a proposal depends on what arrives
//! first, and is final:
//!
//! - If the proposal arrives first, it is admitted. A later query never refuses it.
//! - If a query for it arrives first, it is refused. The proposal is dropped if it arrives later.
//!
//! The leader keeps only the decisions for the highest numbers of an incarnation. It ignores
//! proposals and queries with lower numbers, because it cannot tell what it has decided about them.
//! To forget is therefore safe, and at worst leaves an outcome unknown. The decisions need not be
//! durable, because no node leads a term twice and a proposal is admitted only in the term that it
//! names.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use strandline_disk::canary;

use crate::group::{Failure, ForwardNumber, LogId, NodeId, PeerMessage, Refusal};

/// The most decisions that a leader remembers of one incarnation.
const DECISIONS_MAX: usize = 1 << 14;

/// The most incarnations in one term. An incarnation is never removed, because a delayed proposal
/// from it would then be admitted although it may have been refused.
const INCARNATIONS_MAX: usize = 1 << 12;

/// The most bytes of replies that a leader keeps for one follower.
const REPLIES_LEN_MAX: usize = 1 << 20;

#[derive(Debug, Default)]
pub(in crate::group) struct ReceivedForwards {
    /// The term in which this node leads.
    term: Option<u64>,
    incarnations: BTreeMap<(NodeId, u64), Incarnation>,
    replies: BTreeMap<NodeId, Replies>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Decision {
    Admitted,
    Refused,
}

#[derive(Debug, Default)]
struct Incarnation {
    /// The decisions up to this sequence number are forgotten.
    forgotten: u64,
    decisions: BTreeMap<u64, Decision>,
}

/// The latest replies to one follower.
#[derive(Debug, Default)]
struct Replies {
    /// Each reply with its id and its size in bytes, oldest first.
    queue: VecDeque<(u64, usize, PeerMessage)>,
    len: usize,
}

impl Incarnation {
    /// Records `decision` unless the proposal already has one. Returns that earlier decision, if
    /// any.
    fn decide(&mut self, sequence: u64, decision: Decision) -> Option<Decision> {
        assert!(sequence > self.forgotten, "a forgotten proposal is not decided again");
        if let Some(earlier) = self.decisions.get(&sequence) {
            return Some(*earlier);
        }

        self.decisions.insert(sequence, decision);
        if self.decisions.len() > DECISIONS_MAX
            && let Some((oldest, _)) = self.decisions.pop_first()
        {
            self.forgotten = oldest;
        }
        None
    }

    fn forget_all(&mut self) {
        if let Some((newest, _)) = self.decisions.pop_last() {
            self.forgotten = newest;
            self.decisions.clear();
        }
    }
}

impl ReceivedForwards {
    /// Sets the term in which this node leads, or `None` if it does not.
    pub(in crate::group) fn lead(&mut self, term: Option<u64>) {
        if term != self.term {
            *self = Self { term, ..Self::default() };
        }
    }

    /// Whether the proposals and queries of further incarnations are ignored. The leader must then
    /// end its term.
    pub(in crate::group) fn is_full(&self) -> bool {
        self.incarnations.len() >= INCARNATIONS_MAX
    }

    /// Returns the incarnation of a proposal, unless its decision may have been forgotten.
    fn incarnation_of(&mut self, from: NodeId, number: ForwardNumber) -> Option<&mut Incarnation> {
        if !self.incarnations.contains_key(&(from, number.incarnation)) {
            if self.is_full() {
                return None;
            }

            // A node runs one process at a time, so its earlier incarnations have probably ended.
            // Free the memory of their decisions.
            for (_, earlier) in self.incarnations.range_mut((from, 0)..=(from, u64::MAX)) {
                earlier.forget_all();
            }
        }

        let incarnation = self.incarnations.entry((from, number.incarnation)).or_default();
        (number.sequence > incarnation.forgotten).then_some(incarnation)
    }

    /// Notes a proposal for `term`, so that a later query does not refuse it. Returns false if it
    /// must be dropped without a reply.
    pub(in crate::group) fn admit(
        &mut self,
        from: NodeId,
        number: ForwardNumber,
        term: u64,
    ) -> bool {
        // The caller refuses a proposal for any other term with a reply, so no record is needed.
        if self.term != Some(term) {
            return true;
        }

        let Some(incarnation) = self.incarnation_of(from, number) else { return false };
        match incarnation.decide(number.sequence, Decision::Admitted) {
            None => true,
            Some(Decision::Admitted) => false,
            Some(Decision::Refused) => canary!("group/refused-forward-executed"),
        }
    }

    /// Keeps a copy of a reply, in case it is lost.
    pub(super) fn keep_reply(&mut self, to: NodeId, reply: &PeerMessage) {
        let PeerMessage::ForwardReply { id, replies, .. } = reply else { return };
        let len = size_of::<PeerMessage>() + replies.len();
        if self.term.is_none() || len > REPLIES_LEN_MAX {
            return;
        }

        let kept = self.replies.entry(to).or_default();
        kept.queue.push_back((*id, len, reply.clone()));
        kept.len += len;
        while kept.len > REPLIES_LEN_MAX
            && let Some((_, len, _)) = kept.queue.pop_front()
        {
            kept.len -= len;
        }
    }

    /// Returns the replies of the node `own` to a query for these ids and sequence numbers.
    pub(in crate::group) fn answer(
        &mut self,
        own: NodeId,
        (from, incarnation): (NodeId, u64),
        term: u64,
        forwards: &[(u64, u64)],
    ) -> Vec<PeerMessage> {
        // This node may have admitted the proposals before a restart, or before it was deposed. It
        // has no record of that, so it must not refuse them.
        if self.term != Some(term) {
            return Vec::new();
        }

        let mut unanswered: BTreeSet<u64> = forwards.iter().map(|(id, _)| *id).collect();
        let mut replies = Vec::new();
        for (id, _, reply) in &self.replies.entry(from).or_default().queue {
            if unanswered.remove(id) {
                replies.push(reply.clone());
            }
        }

        for &(id, sequence) in forwards.iter().filter(|(id, _)| unanswered.contains(id)) {
            let Some(known) = self.incarnation_of(from, ForwardNumber { incarnation, sequence })
            else {
                continue;
            };
            let is_admitted = known.decide(sequence, Decision::Refused) == Some(Decision::Admitted);
            if !is_admitted || canary!("group/admitted-forward-refused") {
                replies.push(PeerMessage::ForwardReply {
                    id,
                    executed: 0,
                    last: LogId::default(),
                    failure: Some(Failure::Refused(Refusal::LeaderUnreachable(own))),
                    replies: Vec::new(),
                });
            }
        }
        replies
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: NodeId = NodeId(1);
    const FOLLOWER: NodeId = NodeId(2);
    const TERM: u64 = 3;
    const INCARNATION: u64 = 7;
    const LOST: Option<Failure> = Some(Failure::Refused(Refusal::LeaderUnreachable(LEADER)));

    fn leading() -> ReceivedForwards {
        let mut received = ReceivedForwards::default();
        received.lead(Some(TERM));
        received
    }

    fn admit(received: &mut ReceivedForwards, incarnation: u64, sequence: u64) -> bool {
        received.admit(FOLLOWER, ForwardNumber { incarnation, sequence }, TERM)
    }

    /// Queries proposals whose ids are their sequence numbers.
    fn query(
        received: &mut ReceivedForwards,
        incarnation: u64,
        sequences: &[u64],
    ) -> Vec<PeerMessage> {
        let forwards: Vec<_> = sequences.iter().map(|sequence| (*sequence, *sequence)).collect();
        received.answer(LEADER, (FOLLOWER, incarnation), TERM, &forwards)
    }

    fn reply(id: u64, failure: Option<Failure>) -> PeerMessage {
        let last = LogId::default();
        PeerMessage::ForwardReply { id, executed: 0, last, failure, replies: Vec::new() }
    }

    #[test]
    fn a_leader_repeats_its_reply_and_never_admits_what_it_has_refused() {
        let mut received = leading();
        assert!(admit(&mut received, INCARNATION, 2) && admit(&mut received, INCARNATION, 1));
        received.keep_reply(FOLLOWER, &reply(2, None));

        // Proposal 1 is in progress and gets no answer, 2 has a reply, and 3 has not arrived.
        for _ in 0..2 {
            assert_eq!(
                query(&mut received, INCARNATION, &[1, 2, 3]),
                [reply(2, None), reply(3, LOST)]
            );
            assert!(!admit(&mut received, INCARNATION, 3) && !admit(&mut received, INCARNATION, 1));
        }
    }

    #[test]
    fn a_forgotten_proposal_is_neither_admitted_nor_refused() {
        let mut received = leading();
        assert!(admit(&mut received, INCARNATION, 1));
        assert_eq!(query(&mut received, INCARNATION, &[2]), [reply(2, LOST)]);
        for sequence in (4..).take(DECISIONS_MAX) {
            assert!(admit(&mut received, INCARNATION, sequence));
        }

        assert!(!admit(&mut received, INCARNATION, 2));
        assert!(query(&mut received, INCARNATION, &[1, 2]).is_empty());
    }

    #[test]
    fn a_refusal_outlasts_restarts_of_the_follower() {
        let mut received = leading();
        assert_eq!(query(&mut received, 0, &[1]), [reply(1, LOST)]);
        for incarnation in (1..).take(INCARNATIONS_MAX - 1) {
            assert!(admit(&mut received, incarnation, 1));
        }

        assert!(received.is_full() && !admit(&mut received, u64::MAX, 1));
        assert!(!admit(&mut received, 0, 1) && admit(&mut received, 0, 2));
    }

    #[test]
    fn only_the_leader_of_the_term_answers_a_query() {
        let mut received = leading();
        assert!(admit(&mut received, INCARNATION, 1));

        for term in [None, Some(TERM + 1)] {
            received.lead(term);
            assert!(query(&mut received, INCARNATION, &[1, 2]).is_empty());
        }
    }
}
