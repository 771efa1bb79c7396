//! Numbers one process's requests, so that each is executed at most once and none overtakes
//! another.
//!
//! 1. The first proposal opens the session. The index of its entry is the session's id.
//! 2. Requests get consecutive numbers, and are proposed in *attempts*, of which many can be in
//!    flight. The replicas refuse a request that arrives before its predecessor, so no order of
//!    delivery can change the order of execution.
//! 3. After a [`Setback`], the session waits for all attempts in flight, and then starts again from
//!    the first unfinished request. Each request keeps its number, so the replicas recognize one
//!    that they have already executed, and return its first reply.
//! 4. If requests are given up, their proposals may still be on their way. The session skips their
//!    numbers. Once a later request has been executed, the replicas refuse all abandoned ones.
//!
//! This module does no I/O. The proposer drives it, and keeps the unfinished requests. Both identify
//! those by their *positions*, where 0 is the oldest.

use std::collections::VecDeque;
use std::ops::Range;

use strandline_disk::canary;
use strandline_replication::Request;
use strandline_replication::group::{Completion, Failure, NodeId, Refusal};

use crate::roles::replica::format::{Label, Outcome, Reply, SessionKind, ordered_opening_entry};

/// After a setback, only this many requests may be in flight, and one more for each reply, as in
/// TCP's slow start. A full window would otherwise be sent again and again during an election, and
/// whenever the leader postpones commands.
const SLOW_START_LEN: usize = 128;

/// A replica has a *backlog* if it has yet to apply more than this many committed entries, which
/// takes it a few milliseconds. A process may have this many requests in flight even then.
pub(crate) const BACKLOG_LEN_MAX: usize = 1024;

/// The numbering of one process's requests.
#[derive(Debug, Default)]
pub(crate) struct Session {
    /// The first number without a final reply, or `None` until a session has been opened.
    next: Option<Request>,
    /// The id of the previous session, or 0.
    replaced: u64,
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
    /// The most requests in flight, after a setback or a backlog.
    limit: usize,
    /// During a backlog, the number of replies after which it lowers the limit.
    backlog_replies: Option<usize>,
    setback: Option<Setback>,
    /// Whether the attempts in flight must end, so that another session can take over.
    is_retiring: bool,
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
        Self { node, owner, limit: usize::MAX, ..Self::default() }
    }

    /// Returns the last request that will not be proposed again, if the session is open.
    pub(crate) fn last_finished(&self) -> Option<Request> {
        self.next.map(|next| Request { number: next.number - 1, ..next })
    }

    /// Returns the positions that the next attempt may cover. An attempt takes a prefix of this
    /// range.
    pub(crate) fn room(&self) -> Range<usize> {
        let is_changing = self.next.is_none() || self.is_retiring;
        if self.setback.is_some() || is_changing && !self.attempts.is_empty() {
            return 0..0;
        }

        // While uncertain requests are retried, no new ones are sent. If the retry is given up, the
        // new ones are then known to have had no effect.
        let end = if self.uncertain > 0 { self.uncertain } else { usize::MAX };
        self.sent..end.min(self.limit)
    }

    /// Returns how many requests have been sent since the last setback, and have not finished.
    pub(crate) fn sent(&self) -> usize {
        self.sent
    }

    pub(crate) fn attempts_in_flight(&self) -> usize {
        self.attempts.len()
    }

    /// Ends this session if no request needs it, so that the next attempt opens another. Otherwise
    /// it admits no new request, and must be called again before the next attempt. Returns whether
    /// that attempt can begin at once.
    pub(crate) fn retire(&mut self) -> bool {
        self.is_retiring = !self.is_idle();
        if !self.is_retiring {
            self.replaced = self.next.take().map_or(self.replaced, |last| last.session);
        }
        self.attempts.is_empty()
    }

    /// Starts an attempt with the entry that opens the session, if that is needed. `token` must be
    /// new, and is the sequence number in the tag of the proposal.
    pub(crate) fn begin_opening(&mut self, token: u64) -> Option<Vec<u8>> {
        if self.next.is_some() {
            return None;
        }
        assert!(self.is_idle(), "no request still needs the previous session");
        self.is_retiring = false;

        self.attempts.push_back(Attempt { token, count: 0, done: None });
        Some(ordered_opening_entry(self.node, self.owner, self.replaced))
    }

    /// Starts an attempt with the first `count` requests of the [room](Self::room), and returns
    /// their labels.
    pub(crate) fn begin_attempt(
        &mut self,
        token: u64,
        count: usize,
    ) -> impl Iterator<Item = Label> + use<> {
        assert!((1..=self.room().len()).contains(&count), "the attempt has room");
        assert!(
            self.attempts.back().is_none_or(|newest| newest.token < token),
            "each attempt has a new token"
        );

        let next = self.next.expect("the session is open");
        let positions = self.sent..self.sent + count;
        self.sent = positions.end;
        self.attempts.push_back(Attempt { token, count, done: None });

        let owner = self.owner;
        positions.map(move |position| Label {
            kind: SessionKind::Ordered,
            request: Request { number: next.number + position as u64, ..next },
            owner,
            position: u32::try_from(position).expect("the window is bounded"),
        })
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
                // reported in order, so it is retried too, and gets its cached reply then.
                _ if self.setback.is_some() => is_uncertain = true,
                _ => {
                    finished.push(reply);
                    self.skip(1);
                    self.sent -= 1;
                    match &mut self.backlog_replies {
                        Some(left) => *left = left.saturating_sub(1),
                        None => self.limit = self.limit.saturating_add(1),
                    }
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
            self.replaced = self.next.take().map_or(self.replaced, |last| last.session);
        }

        self.sent = 0;
        self.lost = 0;
        self.limit = SLOW_START_LEN;
        self.backlog_replies = None;
        if self.uncertain > 0 && canary!("library/retry-gets-new-number") {
            self.skip(self.uncertain as u64);
        }
    }

    /// Makes the slow start after a setback begin with a single request.
    pub(crate) fn start_alone(&mut self) {
        self.limit = 1;
    }

    /// Takes the number of committed entries that this node's replica has yet to apply.
    ///
    /// Many requests in flight are of use only on a long or slow path to the majority. If the
    /// replicas commit faster than they apply, the requests just queue there, and every read waits
    /// behind them. The limit therefore stops growing during a backlog. If that outlasts all
    /// requests in flight, and so is no mere burst, the limit is lowered by its excess.
    pub(crate) fn note_backlog(&mut self, entries: usize) {
        let excess = entries.saturating_sub(BACKLOG_LEN_MAX);
        self.backlog_replies = match self.backlog_replies {
            _ if excess == 0 => None,
            None => Some(self.sent),
            Some(0) => {
                self.limit = self.limit.min(self.sent.saturating_sub(excess).max(BACKLOG_LEN_MAX));
                Some(self.sent)
            }
            left => left,
        };
    }

    /// Ends a slow start, because no request is waiting.
    pub(crate) fn end_slow_start(&mut self) {
        self.limit = usize::MAX;
        self.backlog_replies = None;
    }

    /// Abandons all attempts. Returns the number of requests at the front that may have taken
    /// effect or still can. The caller must remove those. The others have had no effect, and can be
    /// removed or proposed again.
    pub(crate) fn give_up(&mut self) -> usize {
        let in_flight = if self.attempts.is_empty() { 0 } else { self.sent };
        let unknown = std::mem::take(&mut self.uncertain).max(in_flight);

        // An abandoned proposal may still arrive, and must not take effect after a later write.
        if !canary!("library/abandoned-number-reused") {
            self.skip(unknown as u64);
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
        let reply = |outcome| Reply::plain(outcome, Index(token)).encode();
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
        drop(session.begin_attempt(2, 1));
        drop(session.begin_attempt(3, 1));

        let mut garbled = completion(2, &Ok(Outcome::Done));
        garbled.replies = garbled.replies.repeat(2);
        assert_eq!(session.finish_attempt(garbled), []);
        assert_eq!(session.give_up(), 2);
    }

    #[test]
    fn a_session_retires_only_after_its_requests_have_finished() {
        let mut session = Session::new(NodeId(1), 7);
        session.begin_opening(1).unwrap();
        session.finish_attempt(completion(1, &Ok(Outcome::Done)));
        drop(session.begin_attempt(2, 1));
        assert!(!session.retire() && session.room().is_empty());

        // Only the same session recognizes a request that may have been executed.
        session.finish_attempt(completion(2, &Err(Failure::Unknown)));
        session.resume();
        assert!(session.retire());
        assert_eq!((session.begin_opening(3), session.room()), (None, 0..1));
        drop(session.begin_attempt(3, 1));
        assert_eq!(session.finish_attempt(completion(3, &Ok(Outcome::Done))).len(), 1);

        assert!(session.retire());
        assert_eq!(session.begin_opening(4), Some(ordered_opening_entry(NodeId(1), 7, 0)));
    }

    #[test]
    fn a_lasting_backlog_lowers_the_limit_by_its_excess_but_a_burst_does_not() {
        for (is_lasting, expected) in [(false, usize::MAX), (true, 4000 + BACKLOG_LEN_MAX)] {
            let mut session = Session::new(NodeId(1), 7);
            session.begin_opening(1).unwrap();
            session.finish_attempt(completion(1, &Ok(Outcome::Done)));

            drop(session.begin_attempt(2, 10_000));
            session.note_backlog(6000);
            let mut done = completion(2, &Ok(Outcome::Done));
            done.replies = done.replies.repeat(10_000);
            assert_eq!(session.finish_attempt(done).len(), 10_000);
            if !is_lasting {
                session.note_backlog(0);
            }

            drop(session.begin_attempt(3, 10_000));
            session.note_backlog(6000);
            assert_eq!(session.room().end, expected);
        }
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
                drop(session.begin_attempt(token, 1));
            }

            let mut finish = |at: usize| session.finish_attempt(completion(at as u64, &ends[at]));

            // The outcomes arrive newest first, so nothing finishes before the last of them.
            assert_eq!([2, 1, 0].map(|at| finish(at).len()), [0, 0, finished], "{ends:?}");
            assert_eq!(session.setback().is_some(), finished < 3, "{ends:?}");
            assert_eq!(session.give_up(), unknown, "{ends:?}");
        }
    }
}
