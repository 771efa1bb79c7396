//! Settles a forwarded proposal when it, or its reply, was lost with a connection.
//!
//! The proposal cannot simply be sent again, because the leader would execute both copies. The
//! follower therefore sends a *query* for each proposal that stays unanswered. The leader repeats
//! the reply if it has one, refuses the proposal if it never arrived, and otherwise says nothing.
//! After a refusal, the proposer tries again as it does during an election.
//!
//! This relies on the transport: a query never overtakes a proposal, even across connections. The
//! leader remembers only the latest ids, so the query also names an earlier proposal that was
//! answered. As long as the leader remembers that *anchor*, it remembers all that came after it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use strandline_replication::group::{Failure, LogId, NodeId, PeerMessage, Refusal};

/// A proposal is queried at this age, and whenever its age has doubled. A slow link thus gets only
/// a few copies of a reply.
const QUERY_TICKS: u64 = 8;

/// The most ids that a leader remembers of one follower, and that one query has.
const IDS_MAX: usize = 1 << 14;

/// The most bytes of replies that a leader keeps for one follower.
const REPLIES_LEN_MAX: usize = 1 << 20;

/// The proposals that this node has forwarded to its latest leader.
#[derive(Debug, Default)]
pub(super) struct SentForwards {
    leader: NodeId,
    term: u64,
    /// A proposal that the leader has received before all unanswered ones, or 0.
    anchor: u64,
    /// Each id with its age in ticks, oldest first.
    unanswered: VecDeque<(u64, u64)>,
}

impl SentForwards {
    /// Notes a message for a peer.
    pub(super) fn observe_sent(&mut self, to: NodeId, message: &PeerMessage) {
        let PeerMessage::Forward { id, term, .. } = *message else { return };

        // The log of the new term settles what was sent in an earlier one.
        if (to, term) != (self.leader, self.term) {
            *self = Self { leader: to, term, ..Self::default() };
        }
        self.unanswered.push_back((id, 0));
    }

    /// Notes a message from a peer.
    pub(super) fn observe_received(&mut self, message: &PeerMessage) {
        let PeerMessage::ForwardReply { id, failure, .. } = message else { return };
        let Some(position) = self.unanswered.iter().position(|(sent, _)| sent == id) else {
            return;
        };

        self.unanswered.remove(position);
        let was_lost = matches!(failure, Some(Failure::Refused(Refusal::LeaderUnreachable(_))));
        if position == 0 && !was_lost {
            self.anchor = *id;
        }
    }

    /// Starts the queries from the beginning, because a connection with `peer` is or was down.
    pub(super) fn note_outage(&mut self, peer: NodeId) {
        if peer == self.leader {
            self.unanswered.iter_mut().for_each(|(_, age)| *age = 0);
        }
    }

    /// Forgets the proposals that no longer wait, and returns the query that is due.
    pub(super) fn tick(&mut self, waits: impl Fn(u64) -> bool) -> Option<(NodeId, PeerMessage)> {
        self.unanswered.retain_mut(|(id, age)| {
            *age += 1;
            waits(*id)
        });

        let is_due = |age: u64| age >= QUERY_TICKS && age.is_power_of_two();
        let due = self.unanswered.iter().filter(|(_, age)| is_due(*age));
        let ids: Vec<u64> = due.map(|(id, _)| *id).take(IDS_MAX).collect();
        let Self { leader, term, anchor, .. } = *self;
        (!ids.is_empty()).then_some((leader, PeerMessage::ForwardQuery { term, anchor, ids }))
    }
}

/// The proposals that the followers have forwarded since this node became the leader.
#[derive(Debug, Default)]
pub(super) struct ReceivedForwards(BTreeMap<NodeId, History>);

/// The latest proposals of one follower and the latest replies to it, oldest first.
#[derive(Debug, Default)]
struct History {
    ids: VecDeque<u64>,
    has_forgotten_ids: bool,
    /// Each reply with its id and its size in bytes.
    replies: VecDeque<(u64, usize, PeerMessage)>,
    replies_len: usize,
}

impl ReceivedForwards {
    /// Notes a message from a peer.
    pub(super) fn observe_received(&mut self, from: NodeId, message: &PeerMessage) {
        let PeerMessage::Forward { id, .. } = message else { return };
        let history = self.0.entry(from).or_default();
        if history.ids.len() == IDS_MAX {
            history.ids.pop_front();
            history.has_forgotten_ids = true;
        }
        history.ids.push_back(*id);
    }

    /// Notes a message for a peer.
    pub(super) fn observe_sent(&mut self, to: NodeId, message: &PeerMessage) {
        let PeerMessage::ForwardReply { id, replies, .. } = message else { return };
        let len = size_of::<PeerMessage>() + replies.len();
        if len > REPLIES_LEN_MAX {
            return;
        }

        let history = self.0.entry(to).or_default();
        history.replies.push_back((*id, len, message.clone()));
        history.replies_len += len;
        while history.replies_len > REPLIES_LEN_MAX
            && let Some((_, len, _)) = history.replies.pop_front()
        {
            history.replies_len -= len;
        }
    }

    /// Returns the replies to a query. This node, `own`, must lead in the term of the query. It
    /// could otherwise have received the proposals before a restart.
    pub(super) fn answer(
        &mut self,
        own: NodeId,
        from: NodeId,
        anchor: u64,
        ids: &[u64],
    ) -> Vec<PeerMessage> {
        let history = self.0.entry(from).or_default();
        let mut ids: BTreeSet<u64> = ids.iter().copied().collect();
        let kept = history.replies.iter().filter(|(id, ..)| ids.contains(id));
        let mut replies: Vec<PeerMessage> = kept.map(|(.., reply)| reply.clone()).collect();

        if !history.has_forgotten_ids || history.ids.contains(&anchor) {
            history.ids.iter().for_each(|received| _ = ids.remove(received));
            replies.extend(ids.into_iter().map(|id| PeerMessage::ForwardReply {
                id,
                executed: 0,
                last: LogId::default(),
                failure: Some(Failure::Refused(Refusal::LeaderUnreachable(own))),
                replies: Vec::new(),
            }));
        }
        replies
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: NodeId = NodeId(1);
    const FOLLOWER: NodeId = NodeId(2);
    const LOST: Option<Failure> = Some(Failure::Refused(Refusal::LeaderUnreachable(LEADER)));

    fn forward(id: u64) -> PeerMessage {
        PeerMessage::Forward { id, term: 1, format: 0, entries: Vec::new() }
    }

    fn reply(id: u64, failure: Option<Failure>) -> PeerMessage {
        let last = LogId::default();
        PeerMessage::ForwardReply { id, executed: 0, last, failure, replies: Vec::new() }
    }

    #[test]
    fn the_anchor_of_a_query_has_arrived_before_every_unanswered_proposal() {
        let mut sent = SentForwards::default();
        (1..=5).for_each(|id| sent.observe_sent(LEADER, &forward(id)));
        for answer in [reply(1, None), reply(2, LOST), reply(4, None)] {
            sent.observe_received(&answer);
        }

        let queries: Vec<_> = (0..3 * QUERY_TICKS).filter_map(|_| sent.tick(|id| id < 5)).collect();
        let query = PeerMessage::ForwardQuery { term: 1, anchor: 1, ids: vec![3] };
        assert_eq!(queries, [(LEADER, query.clone()), (LEADER, query)]);

        // An outage must not use up the early queries.
        (0..QUERY_TICKS).for_each(|_| _ = sent.tick(|id| id < 5));
        sent.note_outage(LEADER);
        assert!((0..QUERY_TICKS).any(|_| sent.tick(|id| id < 5).is_some()));
    }

    #[test]
    fn a_leader_repeats_its_reply_and_refuses_only_what_certainly_never_arrived() {
        let mut received = ReceivedForwards::default();
        [1, 2, 3].into_iter().for_each(|id| received.observe_received(FOLLOWER, &forward(id)));
        received.observe_sent(FOLLOWER, &reply(2, None));
        let replies = received.answer(LEADER, FOLLOWER, 0, &[2, 3, 4]);
        assert_eq!(replies, [reply(2, None), reply(4, LOST)]);

        // The leader forgets the first two.
        (5..).take(IDS_MAX - 1).for_each(|id| received.observe_received(FOLLOWER, &forward(id)));
        assert_eq!(received.answer(LEADER, FOLLOWER, 1, &[2, 4]), [reply(2, None)]);
        assert_eq!(received.answer(LEADER, FOLLOWER, 3, &[4, 5]), [reply(4, LOST)]);
    }
}
