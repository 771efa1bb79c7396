//! Passes a follower's proposals to the leader, and brings their outcomes back.
//!
//! A proposal is never sent twice. If it stays unanswered, because it or its reply may have been
//! lost, the follower sends a *query*. The leader then does one of three things:
//!
//! | the proposal | the leader |
//! |---|---|
//! | has been answered | repeats the reply, if it still has it |
//! | has not arrived | refuses it, and drops it if it arrives later |
//! | is in progress, or too old to tell | says nothing |
//!
//! After a refusal, the proposer tries again as it does during an election. A query that overtakes
//! its proposal therefore costs a retry, but never executes a write twice. See [`received`] for what
//! the leader remembers.
//!
//! Only the leader of the proposal's term answers queries. Once that term has ended, the follower
//! learns the outcome from its own log, as [`proposals`](crate::group::proposals) describes.

mod received;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use strandline_disk::canary;
use strandline_disk::random::mix;
use strandline_engine::{ENTRY_HEADER_LEN, Entry, EntryHeader, Index};

use self::received::ReceivedForwards;
use crate::group::message::QUERY_LEN_MAX;
use crate::group::proposals::{Forwarded, Registry, lock};
use crate::group::{
    Completion, Effects, Failure, ForwardNumber, LogId, NodeId, PeerMessage, Proposal, Refusal,
    Tag, Waiter,
};

/// A forwarded proposal is reported as unknown after this time. If an election is going to reveal
/// its outcome, it waits this much longer.
const FORWARD_TIMEOUT_US: u64 = 60_000_000;

/// While the group reports slow work, the deadline of a proposal is postponed, but only until the
/// proposal is this old.
const POSTPONED_AGE_US_MAX: u64 = 10 * FORWARD_TIMEOUT_US;

/// After losing the leader, a follower waits this many election timeouts for its own log to reveal
/// the outcome of forwarded proposals. It waits longer if an election has begun.
const TRACE_ELECTIONS: u64 = 12;

/// A proposal is first queried at this age, and again whenever its age has doubled: at 80 ms, 160
/// ms, 320 ms and so on. A slow link thus gets only a few copies of a reply.
const QUERY_AFTER_US: u64 = 80_000;

/// A proposal or a reply of at least this many bytes gets extra time to cross the network.
const LARGE_LEN: usize = 256 << 10;

/// The extra time assumes this rate, 2 MB/s, which is below that of the slowest link that the
/// defaults support.
const TRANSIT_BYTES_PER_US: u64 = 2;

/// The most extra time, so that a leader with a hung disk is still noticed.
const TRANSIT_US_MAX: u64 = 30_000_000;

/// Returns when `len` bytes should have arrived, if the link is busy with earlier data until
/// `earlier_us`. For example, 10 MB on an idle link are due in 5 s.
fn arrival_us(len: usize, earlier_us: u64, now_us: u64) -> u64 {
    (earlier_us.max(now_us) + len as u64 / TRANSIT_BYTES_PER_US).min(now_us + TRANSIT_US_MAX)
}

/// Both sides of forwarding on one member.
#[derive(Debug, Default)]
pub(in crate::group) struct Forwarding {
    /// Holds the proposals that this node has forwarded. The applying thread shares it, and
    /// completes those whose entries it applies.
    registry: Arc<Registry>,
    /// Differs in every process lifetime, so that a late message cannot match a new request.
    /// Messages call it `incarnation`.
    nonce: u64,
    forwards_sent: u64,
    /// Receives the completions of proposals that peers forwarded.
    remote: Arc<Mutex<Vec<Completion>>>,
    pub(in crate::group) received: ReceivedForwards,
    /// The time by which each peer should have the large replies that were sent to it.
    reply_arrivals_us: BTreeMap<NodeId, u64>,
}

impl Forwarding {
    /// The numbers in `seeds` must not all be the same as in an earlier process of this node.
    pub(in crate::group) fn new(registry: Arc<Registry>, seeds: [u64; 3]) -> Self {
        let nonce = seeds.into_iter().fold(0, |nonce, seed| mix(nonce ^ seed));
        Self { registry, nonce, ..Self::default() }
    }

    /// A number that tells this process from the others of its node.
    pub(in crate::group) fn nonce(&self) -> u64 {
        self.nonce
    }

    /// Whether a proposal that this node has sent still waits for its outcome.
    pub(in crate::group) fn has_unanswered(&self) -> bool {
        self.registry.with_forwarded(|all| !all.is_empty())
    }

    /// The time by which the large unanswered proposals of `term` should have reached the leader,
    /// or 0 if there are none. The leader cannot report that it is busy with them before then.
    pub(in crate::group) fn last_arrival_us(&self, term: u64) -> u64 {
        self.registry.with_forwarded(|all| {
            let of_term = all.values().filter(|sent| sent.term == term);
            of_term.map(|sent| sent.arrival_us).max().unwrap_or(0)
        })
    }

    /// Sends `Busy` to each peer whose large reply may still be in transit, so that it keeps
    /// waiting.
    pub(in crate::group) fn announce_replies(&mut self, now_us: u64, effects: &mut Effects) {
        self.reply_arrivals_us.retain(|_, arrival_us| now_us < *arrival_us);
        effects.messages.extend(self.reply_arrivals_us.keys().map(|to| (*to, PeerMessage::Busy)));
    }

    /// Sends a well-formed proposal to the leader of `term`. `is_traceable` says whether this
    /// replica's own log can reveal the outcome. A witness's cannot, because it applies no entries.
    pub(in crate::group) fn send(
        &mut self,
        proposal: Proposal,
        (leader, term): (NodeId, u64),
        is_traceable: bool,
        now_us: u64,
        effects: &mut Effects,
    ) {
        let Proposal { mut entries, waiter } = proposal;
        self.forwards_sent += 1;
        let number = ForwardNumber { incarnation: self.nonce, sequence: self.forwards_sent };
        let id = mix(self.nonce.wrapping_add(self.forwards_sent));

        let header = Entry::decode(Index(0), &entries[0]).expect("the header was checked").header;
        // The id replaces the entry header's random `seed`, so that this replica recognizes the
        // entry when it applies it.
        entries[0][..ENTRY_HEADER_LEN]
            .copy_from_slice(&EntryHeader { seed: id, ..header }.encode());

        let len = entries.iter().map(Vec::len).sum();
        let arrival_us =
            if len < LARGE_LEN { 0 } else { arrival_us(len, self.last_arrival_us(term), now_us) };

        let format = waiter.format;
        let sent = Forwarded {
            waiter,
            count: entries.len() as u64,
            leader,
            term,
            sequence: number.sequence,
            waiting_since_us: now_us,
            query_age_us: QUERY_AFTER_US,
            arrival_us,
            deadline_us: now_us + FORWARD_TIMEOUT_US,
            is_traceable,
            canary_entries: canary!("group/forward-resent").then(|| entries.clone()),
        };

        // Register before sending. If the applying thread saw the entry first, it would not
        // recognize it, and a later term would report the executed proposal as lost.
        self.registry.with_forwarded(|all| all.insert(id, sent));
        effects.messages.push((leader, PeerMessage::Forward { id, number, term, format, entries }));
    }

    /// Takes the fields of a [`PeerMessage::ForwardReply`].
    pub(in crate::group) fn receive_reply(
        &self,
        id: u64,
        executed: u64,
        last: LogId,
        failure: Option<Failure>,
        replies: Vec<u8>,
    ) {
        // This node's own log may have answered the proposal already, or it has timed out.
        let Some(Forwarded { waiter, count, .. }) = self.take(id) else { return };

        // A reply that contradicts itself or the proposal proves nothing about the outcome.
        if executed <= count && failure.is_none() == (executed == count) {
            Waiter { replies, ..waiter }.complete(executed, last, failure)
        } else {
            waiter.fail(Failure::Unknown)
        }
    }

    /// Removes a proposal that this node has sent. The caller must complete it.
    fn take(&self, id: u64) -> Option<Forwarded> {
        self.registry.with_forwarded(|all| all.remove(&id))
    }

    /// Refuses a proposal that has certainly not left this node.
    pub(in crate::group) fn refuse_unsent(&self, id: u64) {
        if let Some(sent) = self.take(id) {
            sent.waiter.fail(Failure::Refused(Refusal::LeaderUnreachable(sent.leader)));
        }
    }

    /// Resets the backoff of the queries to `peer`, because a connection is or was down. The
    /// frequent early queries would otherwise be lost in the outage, and the next one after it
    /// would come late.
    pub(in crate::group) fn note_outage(&self, peer: NodeId, now_us: u64) {
        self.registry.with_forwarded(|all| {
            for sent in all.values_mut().filter(|sent| sent.leader == peer) {
                sent.waiting_since_us = now_us;
                sent.query_age_us = QUERY_AFTER_US;
            }
        });
    }

    /// Shortens the deadlines of the proposals whose leader may never answer. The wait is longer if
    /// this replica's own log can still reveal the outcome.
    pub(in crate::group) fn hurry(
        &self,
        election_us: u64,
        now_us: u64,
        is_lost: impl Fn(NodeId) -> bool,
    ) {
        self.registry.with_forwarded(|all| {
            for sent in all.values_mut().filter(|sent| is_lost(sent.leader)) {
                let elections = if sent.is_traceable { TRACE_ELECTIONS } else { 2 };
                sent.deadline_us = sent.deadline_us.min(now_us + elections * election_us);
            }
        });
    }

    /// Keeps the proposals of `term` from expiring, because the group is busy with slow work. Each
    /// gets at least `TRACE_ELECTIONS` election timeouts from now, as after a
    /// [`hurry`](Self::hurry).
    pub(in crate::group) fn postpone(&self, term: u64, election_us: u64, now_us: u64) {
        let deadline_us = now_us + TRACE_ELECTIONS * election_us;
        self.registry.with_forwarded(|all| {
            for sent in all.values_mut().filter(|sent| sent.term == term) {
                if now_us < sent.waiting_since_us + POSTPONED_AGE_US_MAX {
                    sent.deadline_us = sent.deadline_us.max(deadline_us);
                }
            }
        });
    }

    /// Reports the proposals that have waited too long as unknown. `term` is this replica's.
    pub(in crate::group) fn expire(&self, term: u64, knows_leader: bool, now_us: u64) {
        // However long an election takes, the first entry of the new term settles the outcome.
        let awaits_election =
            |sent: &Forwarded| sent.is_traceable && (!knows_leader || sent.term < term);
        let is_late = |sent: &Forwarded| {
            sent.deadline_us + u64::from(awaits_election(sent)) * FORWARD_TIMEOUT_US <= now_us
        };
        for sent in self.registry.take_forwarded(is_late) {
            sent.waiter.fail(Failure::Unknown);
        }
    }

    /// Sends the query that is due for the proposals of `term`, which all have the same leader.
    pub(in crate::group) fn query(&self, term: u64, now_us: u64, effects: &mut Effects) {
        let mut leader = None;
        let mut forwards = Vec::new();
        self.registry.with_forwarded(|all| {
            for (id, sent) in all.iter_mut() {
                let age_us = now_us.saturating_sub(sent.waiting_since_us);
                let is_due = sent.term == term && age_us >= sent.query_age_us;
                if is_due && forwards.len() < QUERY_LEN_MAX {
                    sent.query_age_us = 2 * age_us;
                    leader = Some(sent.leader);
                    forwards.push((*id, sent.sequence));
                }
            }
        });

        if let Some(leader) = leader {
            let query = PeerMessage::ForwardQuery { term, incarnation: self.nonce, forwards };
            effects.messages.push((leader, query));
        }
    }

    /// Reports all proposals that this node has sent as unknown, before a shutdown.
    pub(in crate::group) fn abandon(&self) {
        for sent in self.registry.take_forwarded(|_| true) {
            sent.waiter.fail(Failure::Unknown);
        }
    }

    /// Only for the canary `group/forward-resent`, a deliberate bug: takes back the proposals that
    /// were sent to an earlier leader, which may already have appended them.
    pub(in crate::group) fn take_for_resending(&self, leader: NodeId) -> Vec<Proposal> {
        let taken = self.registry.take_forwarded(|sent| sent.leader != leader);
        let proposal = |sent: Forwarded| Proposal {
            entries: sent.canary_entries.unwrap_or_default(),
            waiter: sent.waiter,
        };
        taken.into_iter().map(proposal).collect()
    }

    /// Returns the waiter through which the outcome of a peer's proposal gets back to it.
    /// `format` is the encoding of the replies.
    pub(in crate::group) fn waiter(&self, from: NodeId, id: u64, format: u8) -> Waiter {
        let tag = Tag { client: from.0, sequence: id, cost: 0 };
        Waiter { tag, format, replies: Vec::new(), sink: self.remote.clone() }
    }

    /// Whether a peer's proposal has an outcome that has not been sent.
    pub(in crate::group) fn has_completions(&self) -> bool {
        !lock(&self.remote).is_empty()
    }

    /// Removes the outcomes of the peers' proposals, and returns the replies to send.
    pub(in crate::group) fn take_replies(&mut self, now_us: u64) -> Vec<(NodeId, PeerMessage)> {
        let completions = std::mem::take(&mut *lock(&self.remote));
        let mut messages = Vec::with_capacity(completions.len());
        for Completion { tag, replies, executed, last, failure } in completions {
            let to = NodeId(tag.client);
            if replies.len() >= LARGE_LEN {
                let last_us = self.reply_arrivals_us.entry(to).or_default();
                *last_us = arrival_us(replies.len(), *last_us, now_us);
            }

            let id = tag.sequence;
            let reply = PeerMessage::ForwardReply { id, executed, last, failure, replies };
            self.received.keep_reply(to, &reply);
            messages.push((to, reply));
        }
        messages
    }
}

#[cfg(test)]
mod tests {
    use strandline_engine::EntryKind;

    use super::*;

    const LEADER: NodeId = NodeId(1);

    /// Returns the milliseconds in `range` at which a tick sends a query.
    fn query_times(forwarding: &Forwarding, term: u64, range: std::ops::Range<u64>) -> Vec<u64> {
        let mut times = Vec::new();
        for ms in range.step_by(10) {
            let mut effects = Effects::default();
            forwarding.query(term, 1000 * ms, &mut effects);
            if !effects.messages.is_empty() {
                times.push(ms);
            }
        }
        times
    }

    #[test]
    fn a_busy_group_postpones_the_deadline_but_not_for_ever() {
        let mut forwarding = Forwarding::new(Arc::default(), [1, 2, 3]);
        let entries = vec![EntryHeader::of_kind(EntryKind::COMMAND).encode().to_vec()];
        let proposal = Proposal { entries, waiter: forwarding.waiter(LEADER, 0, 0) };
        forwarding.send(proposal, (LEADER, 1), true, 0, &mut Effects::default());

        let waits = [FORWARD_TIMEOUT_US, POSTPONED_AGE_US_MAX].map(|now_us| {
            forwarding.postpone(1, 100_000, now_us);
            forwarding.expire(1, true, now_us);
            forwarding.has_unanswered()
        });
        assert_eq!(waits, [true, false]);
    }

    #[test]
    fn the_interval_between_queries_doubles_and_an_outage_resets_it() {
        let mut forwarding = Forwarding::new(Arc::default(), [1, 2, 3]);
        let entries = vec![EntryHeader::of_kind(EntryKind::COMMAND).encode().to_vec()];
        let proposal = Proposal { entries, waiter: forwarding.waiter(LEADER, 0, 0) };
        forwarding.send(proposal, (LEADER, 1), true, 0, &mut Effects::default());
        assert_eq!(query_times(&forwarding, 1, 0..700), [80, 160, 320, 640]);

        forwarding.note_outage(LEADER, 700_000);
        assert_eq!(query_times(&forwarding, 1, 700..900), [780, 860]);
        assert!(query_times(&forwarding, 2, 900..2000).is_empty(), "the term has ended");
    }

    #[test]
    fn a_large_reply_is_announced_for_a_limited_time() {
        for (len, expected) in [(LARGE_LEN - 1, [0, 0]), (2_000_000, [1, 0])] {
            let mut forwarding = Forwarding::new(Arc::default(), [1, 2, 3]);
            let waiter = Waiter { replies: vec![0; len], ..forwarding.waiter(NodeId(2), 0, 0) };
            waiter.complete(1, LogId::default(), None);
            assert_eq!(forwarding.take_replies(0).len(), 1);

            let counts = [999_999, 1_000_000].map(|now_us| {
                let mut effects = Effects::default();
                forwarding.announce_replies(now_us, &mut effects);
                effects.messages.len()
            });
            assert_eq!(counts, expected);
        }
    }
}
