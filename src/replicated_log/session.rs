//! Numbers one process's requests, so that each is executed at most once and none overtakes another.
//!
//! Requests are proposed in *rounds*. A round is repeated with the same numbers until each request
//! has a final reply, and the [applier](super::machine) recognizes a repeated number.
//!
//! If a round is given up, its proposal may still be on its way. The session then skips a whole
//! window of numbers, so that the first later request to be executed makes the old ones expire.
//!
//! This module does no I/O. The [proposer](super::proposer) and the simulator drive it.

use strandline_disk::canary;
use strandline_engine as engine;
use strandline_engine::EntryHeader;
use strandline_replication::Request;
use strandline_replication::group::{Completion, Failure, SESSION_WINDOW};

use super::format::{OPEN_SESSION, Outcome, Reply, request_prefix};

/// The numbering of one process's requests.
#[derive(Debug)]
pub struct Session {
    /// The first number without a final reply, or `None` until a session has been opened.
    next: Option<Request>,
    owner: u32,
    /// Whether an attempt of this round has ended without a known outcome.
    may_be_executed: bool,
}

impl Session {
    /// Creates a session that is not open yet. `owner` must be random.
    pub fn new(owner: u32) -> Self {
        Self { next: None, owner, may_be_executed: false }
    }

    /// Returns the entry that must be proposed before any request, unless the session is open.
    pub fn opening_entry(&self) -> Option<Vec<u8>> {
        self.next.is_none().then(|| EntryHeader::of_kind(OPEN_SESSION).encode().to_vec())
    }

    /// Takes the outcome of proposing the [opening entry](Self::opening_entry).
    pub fn finish_opening(&mut self, done: &Completion) {
        if done.failure.is_none() {
            self.next = Some(Request { session: done.last.index.0, number: 1 });
        }
    }

    /// Starts a round of at most [`SESSION_WINDOW`] requests.
    pub fn begin_round(&mut self) {
        self.may_be_executed = false;
    }

    /// Returns whether an unfinished request of this round may have been executed, or may still be.
    pub fn may_be_executed(&self) -> bool {
        self.may_be_executed
    }

    /// Returns the start of the entry for the unfinished request at `position` in the round. The
    /// caller appends the request's body.
    pub fn entry_prefix(&self, position: u64, seed: u64) -> Vec<u8> {
        assert!(position < SESSION_WINDOW, "the group recognizes a retry only within its window");
        let next = self.next.expect("the session is open");
        let header = EntryHeader { seed, ..EntryHeader::of_kind(OPEN_SESSION) };
        request_prefix(header, Request { number: next.number + position, ..next }, self.owner)
    }

    /// Takes the outcome of an attempt, and returns the final replies to its first requests. The
    /// flag tells that the session was evicted or lost, and may have executed further requests. The
    /// caller must then give up the round.
    ///
    /// # Errors
    ///
    /// If a reply is malformed.
    pub fn finish_attempt(&mut self, done: &Completion) -> engine::Result<(Vec<Reply>, bool)> {
        let is_uncertain = done.failure == Some(Failure::Unknown);
        self.may_be_executed |= is_uncertain;

        let mut finished = Vec::new();
        let mut replies = Reply::decode_all(&done.replies)?.into_iter();
        while let Some(reply) = replies.next() {
            if reply.outcome == Outcome::Expired {
                // Only what the session certainly never executed can be sent in a new one. After a
                // forced recovery, another session can have the same id. The numbers that it has
                // used are then refused, but the later ones are executed.
                self.may_be_executed |= replies.any(|later| later.outcome != Outcome::Expired);
                self.next = None;
                return Ok((finished, self.may_be_executed));
            }
            finished.push(reply);
            self.skip(1);
        }

        if is_uncertain && canary::is_on(canary::RETRY_GETS_NEW_NUMBER) {
            self.skip(SESSION_WINDOW);
        }
        Ok((finished, false))
    }

    /// Abandons the unfinished requests of the round. Returns whether they may take effect.
    pub fn give_up(&mut self) -> bool {
        if self.may_be_executed {
            let is_faulty = canary::is_on(canary::ABANDONED_REQUEST_STAYS_VALID);
            self.skip(if is_faulty { SESSION_WINDOW / 8 } else { 2 * SESSION_WINDOW });
        }
        self.may_be_executed
    }

    fn skip(&mut self, count: u64) {
        if let Some(next) = &mut self.next {
            next.number += count;
        }
    }
}
