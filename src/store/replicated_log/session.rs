//! Numbers one process's requests, so that each is executed at most once and none overtakes
//! another. This is the client's side of a session, as in section 6.3 of the Raft dissertation.
//!
//! 1. The first proposal opens the session. The index of its entry is the session's id.
//! 2. Requests get consecutive numbers, and are proposed in *attempts*, of which several can be in
//!    flight. The [request handler](super::handler) refuses a request that arrives before its
//!    predecessor, so no order of delivery can change the order of execution.
//! 3. After a [`Setback`], the session waits for all attempts in flight, and then starts again from
//!    the first unfinished request. Each request keeps its number, so the request handler
//!    recognizes one that it has already executed, and returns the cached reply.
//! 4. If requests are given up, their proposals may still be on their way. The request handler
//!    accepts only numbers within `SESSION_WINDOW` of the highest one that it has seen. The session
//!    therefore skips `2 * SESSION_WINDOW` numbers. Once a later request has been executed, all
//!    abandoned ones are too old to be accepted.
//!
//! This module does no I/O. The [proposer](super::proposer) drives it, and keeps the unfinished
//! requests. Both identify those by their *positions*, where 0 is the oldest.

use std::collections::VecDeque;
use std::ops::Range;

use strandline_disk::canary;
use strandline_engine::EntryHeader;
use strandline_replication::Request;
use strandline_replication::group::{Completion, Failure, NodeId, Refusal, SESSION_WINDOW};

use super::format::{FOLLOWING_REQUEST, Outcome, REQUEST, Reply, opening_entry, request_prefix};

/// An attempt of any size starts while fewer than this many requests are in flight.
const OVERLAP_MAX: usize = 4;

/// The numbering of one process's requests.
#[derive(Debug)]
pub(crate) struct Session {
    /// The first number without a final reply, or `None` until a session has been opened.
    next: Option<Request>,
    node: NodeId,
    /// A random number that tells this session from another one with the same id.
    owner: u32,
    /// The attempts in flight, oldest first.
    attempts: VecDeque<Attempt>,
    /// The position after the last request of the newest attempt.
    sent: usize,
    /// The requests before this position were in an attempt that has ended without a known outcome.
    uncertain: usize,
    /// The requests before this position were in an attempt whose leader has failed or stalled.
    lost: usize,
    setback: Option<Setback>,
}

#[derive(Debug)]
struct Attempt {
    token: u64,
    count: usize,
    /// Its outcome, if that has arrived before the outcome of an older attempt.
    done: Option<Completion>,
}

/// The reason why requests have to be proposed again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Setback {
    /// An attempt has failed.
    Failed(Failure),
    /// A request has reached the log before the one that it follows, or the leader could not run it
    /// yet.
    Overtaken,
    /// The first request is a user-defined command, and the leader has registered no `Machine`.
    NoMachine,
    /// The session was evicted or lost. [Uncertain](Session::uncertain) requests must be given up,
    /// because a new session would not recognize them.
    Forgotten,
}

impl Session {
    /// Creates a session that is not open yet. `owner` must be random.
    pub(crate) fn new(node: NodeId, owner: u32) -> Self {
        Self {
            next: None,
            node,
            owner,
            attempts: VecDeque::new(),
            sent: 0,
            uncertain: 0,
            lost: 0,
            setback: None,
        }
    }

    /// Returns the last request that will not be proposed again, if the session is open.
    pub(crate) fn last_finished(&self) -> Option<Request> {
        self.next.map(|next| Request { number: next.number - 1, ..next })
    }

    /// Returns the positions that the next attempt may cover. An attempt takes a prefix of this
    /// range.
    pub(crate) fn room(&self) -> Range<usize> {
        let is_opening = self.next.is_none() && !self.attempts.is_empty();
        if is_opening || self.setback.is_some() {
            return 0..0;
        }

        // While uncertain requests are retried, no new ones are sent. If the retry is given up, the
        // new ones are then known to have had no effect. Otherwise the limit is the number of
        // requests for which the replicas cache replies.
        self.sent..if self.uncertain > 0 { self.uncertain } else { SESSION_WINDOW as usize }
    }

    /// Returns whether an attempt with `count` requests should start now, or wait for more.
    ///
    /// Requests that share an attempt take less processor time. But with only one attempt in
    /// flight, the leader, the network and the followers take turns, and most requests wait for two
    /// round trips. So an attempt also starts once it has as many requests as are in flight. With
    /// 32 writers, two attempts of 16 then overlap, and neither is smaller than it would have been.
    pub(crate) fn is_worth_attempt(&self, count: usize) -> bool {
        self.sent < OVERLAP_MAX || count >= self.sent
    }

    /// Starts an attempt with the entry that opens the session, unless that is open. `token` must be
    /// new, and is the sequence number in the tag of the proposal.
    pub(crate) fn begin_opening(&mut self, token: u64) -> Option<Vec<u8>> {
        if self.next.is_some() {
            return None;
        }
        assert!(self.attempts.is_empty(), "one session is opened at a time");
        self.attempts.push_back(Attempt { token, count: 0, done: None });
        Some(opening_entry(self.node, self.owner))
    }

    /// Starts an attempt with the first `count` requests of the [room](Self::room). Returns the start
    /// of each entry, to which the caller appends the request's body.
    pub(crate) fn begin_attempt(&mut self, token: u64, count: usize) -> Vec<Vec<u8>> {
        assert!((1..=self.room().len()).contains(&count), "the attempt has room");
        assert!(
            self.attempts.back().is_none_or(|newest| newest.token < token),
            "each attempt has a new token"
        );

        let next = self.next.expect("the session is open");
        let positions = self.sent..self.sent + count;
        assert!(positions.end as u64 <= SESSION_WINDOW, "the replicas can cache every reply");
        self.sent = positions.end;
        self.attempts.push_back(Attempt { token, count, done: None });

        let prefix = |position: usize| {
            // The oldest request waits for no predecessor. That has finished, or its number was
            // skipped and will never arrive.
            let kind = if position == 0 { REQUEST } else { FOLLOWING_REQUEST };
            let request = Request { number: next.number + position as u64, ..next };
            request_prefix(EntryHeader::of_kind(kind), request, self.owner)
        };
        positions.map(prefix).collect()
    }

    /// Takes the outcome of an attempt, unless that has ended before. Returns the final replies to
    /// the first requests, which the caller removes.
    pub(crate) fn finish_attempt(&mut self, done: Completion) -> Vec<Reply> {
        let token = done.tag.sequence;
        if let Some(attempt) = self.attempts.iter_mut().find(|attempt| attempt.token == token) {
            attempt.done.get_or_insert(done);
        }

        // Replies carry no numbers, so attempts are handled in the order in which they began.
        let mut finished = Vec::new();
        while let Some(done) = self.attempts.front_mut().and_then(|oldest| oldest.done.take()) {
            let count = self.attempts.pop_front().expect("it has the outcome").count;
            if self.next.is_some() {
                self.take_replies(&done, count, &mut finished);
            } else if done.failure.is_none() {
                self.next = Some(Request { session: done.last.index.0, number: 1 });
            }

            if let Some(failure) = done.failure {
                self.setback.get_or_insert(Setback::Failed(failure));
            }
        }
        finished
    }

    /// Handles the replies to what was the oldest attempt, which had `count` requests.
    fn take_replies(&mut self, done: &Completion, count: usize, finished: &mut Vec<Reply>) {
        let mut is_uncertain = done.failure == Some(Failure::Unknown);
        let replies = Reply::decode_all(&done.replies).ok().filter(|all| all.len() <= count);
        let replies = replies.unwrap_or_else(|| {
            // Garbled replies say no more than those of a lost session.
            self.setback = Some(Setback::Forgotten);
            is_uncertain = true;
            Vec::new()
        });

        for reply in replies {
            match reply.outcome {
                Outcome::Expired => self.setback = Some(Setback::Forgotten),
                Outcome::Early => _ = self.setback.get_or_insert(Setback::Overtaken),
                Outcome::NoMachine => _ = self.setback.get_or_insert(Setback::NoMachine),
                // This request was executed, but an earlier one has no outcome yet. Outcomes are
                // reported in order, so it is retried too, and gets its cached reply then. The
                // earlier one may also have expired: after a forced recovery, another session can
                // have the same id. If that session has used only number 1, our request 1 collides
                // with it and gets `Expired`, while our request 2 is executed.
                _ if self.setback.is_some() => is_uncertain = true,
                _ => {
                    finished.push(reply);
                    self.skip(1);
                    self.sent -= 1;
                    self.uncertain = self.uncertain.saturating_sub(1);
                }
            }
        }

        let later: usize = self.attempts.iter().map(|attempt| attempt.count).sum();
        if is_uncertain {
            self.uncertain = self.uncertain.max(self.sent - later);
        }

        // An outcome stays unknown if the leader never answers, and this node's log cannot tell.
        if let Some(Failure::Unknown | Failure::Refused(Refusal::LeaderLost | Refusal::Stalled)) =
            done.failure
        {
            self.lost = self.sent - later;
        }
    }

    /// Returns how many of the first requests have been lost with a leader since the last setback.
    pub(crate) fn lost(&self) -> usize {
        self.lost
    }

    /// Returns the setback, once no attempt is in flight. The caller must then
    /// [resume](Self::resume) or [give up](Self::give_up).
    pub(crate) fn setback(&self) -> Option<&Setback> {
        self.setback.as_ref().filter(|_| self.attempts.is_empty())
    }

    /// Returns how many of the first requests may have been executed by attempts that have ended.
    pub(crate) fn uncertain(&self) -> usize {
        self.uncertain
    }

    /// Returns whether no attempt is in flight, and no request is uncertain.
    pub(crate) fn is_idle(&self) -> bool {
        self.attempts.is_empty() && self.uncertain == 0
    }

    /// Makes the next attempt start with the first unfinished request. If no request is uncertain,
    /// the caller may remove any of them before that.
    pub(crate) fn resume(&mut self) {
        assert!(self.attempts.is_empty(), "no attempt can still use the numbers");
        if self.setback.take() == Some(Setback::Forgotten) {
            assert_eq!(
                self.uncertain, 0,
                "a new session repeats nothing that may have taken effect"
            );
            self.next = None;
        }

        self.sent = 0;
        self.lost = 0;
        if self.uncertain > 0 && canary!("library/retry-gets-new-number") {
            self.skip(SESSION_WINDOW);
        }
    }

    /// Abandons all attempts. Returns the number of requests at the front that may have taken
    /// effect or still can. The caller must remove those. The others have had no effect, and can be
    /// removed or proposed again.
    pub(crate) fn give_up(&mut self) -> usize {
        let in_flight = if self.attempts.is_empty() { 0 } else { self.sent };
        let unknown = std::mem::take(&mut self.uncertain).max(in_flight);
        if unknown > 0 {
            // An abandoned proposal may still arrive, and must not take effect after a later write.
            let is_faulty = canary!("library/abandoned-request-stays-valid");
            self.skip(if is_faulty { SESSION_WINDOW / 8 } else { 2 * SESSION_WINDOW });
        }

        self.attempts.clear();
        self.resume();
        unknown
    }

    fn skip(&mut self, count: u64) {
        if let Some(next) = &mut self.next {
            next.number += count;
        }
    }
}

#[cfg(test)]
mod tests {
    use strandline_engine::Index;
    use strandline_replication::group::Tag;

    use super::*;

    /// The outcome of an attempt with one request.
    fn completion(token: u64, end: &Result<Outcome, Failure>) -> Completion {
        let reply = |outcome| Reply { outcome, index: Index(token), detail: Vec::new() }.encode();
        Completion {
            tag: Tag { sequence: token, ..Tag::default() },
            replies: end.clone().map(reply).unwrap_or_default(),
            executed: end.is_ok().into(),
            last: Default::default(),
            failure: end.clone().err(),
        }
    }

    /// Regression: a surplus reply acknowledged the next write, or caused a panic.
    #[test]
    fn more_replies_than_requests_acknowledge_nothing() {
        let mut session = Session::new(NodeId(1), 7);
        session.begin_opening(1).unwrap();
        session.finish_attempt(completion(1, &Ok(Outcome::Done)));
        session.begin_attempt(2, 1);
        session.begin_attempt(3, 1);

        let mut garbled = completion(2, &Ok(Outcome::Done));
        garbled.replies = garbled.replies.repeat(2);
        assert_eq!(session.finish_attempt(garbled), []);
        assert_eq!(session.give_up(), 2);
    }

    #[test]
    fn under_load_an_attempt_starts_once_it_is_as_large_as_those_in_flight() {
        let mut session = Session::new(NodeId(1), 7);
        session.begin_opening(1).unwrap();
        session.finish_attempt(completion(1, &Ok(Outcome::Done)));
        assert!(session.is_worth_attempt(1));

        session.begin_attempt(2, 16);
        assert!(!session.is_worth_attempt(15));
        assert!(session.is_worth_attempt(16));
        assert_eq!(session.room(), 16..SESSION_WINDOW as usize);
    }

    #[test]
    fn attempts_overlap_and_only_what_may_have_been_executed_is_unknown() {
        use Outcome::{Done, Early, Expired};
        let refused = || Err(Failure::Refused(Refusal::DiskFull));

        // Each case has the outcomes of three attempts with one request each, the number of
        // requests that finish, and the number that may have taken effect without finishing.
        for (ends, finished, unknown) in [
            ([Ok(Done), Ok(Done), Ok(Done)], 3, 0),
            ([Ok(Done), refused(), Ok(Early)], 1, 0),
            ([Ok(Done), Ok(Expired), Ok(Expired)], 1, 0),
            ([Err(Failure::Unknown), Ok(Done), refused()], 0, 2),
            ([Ok(Expired), Ok(Expired), Ok(Done)], 0, 3),
        ] {
            let mut session = Session::new(NodeId(1), 7);
            session.begin_opening(9).unwrap();
            session.finish_attempt(completion(9, &Ok(Done)));
            for token in 0..3 {
                session.begin_attempt(token, 1);
            }

            let mut finish = |at: usize| session.finish_attempt(completion(at as u64, &ends[at]));

            // The outcomes arrive newest first, so nothing finishes before the last of them.
            assert_eq!([2, 1, 0].map(|at| finish(at).len()), [0, 0, finished], "{ends:?}");
            assert_eq!(session.setback().is_some(), finished < 3, "{ends:?}");
            assert_eq!(session.give_up(), unknown, "{ends:?}");
        }
    }
}
