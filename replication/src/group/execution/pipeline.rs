//! The proposals and rounds in flight, from their submission to the release of their replies.
//!
//! `Execution` keeps a [`Pipeline`] under one lock. Nothing here calls the executor, and replies are
//! only returned, so that the caller can send them after it has released that lock.

use std::collections::{BTreeMap, VecDeque};

use strandline_disk::canary;
use strandline_engine::{Index, Result};

use super::Executor;
use crate::group::leadership::RunningRound;
use crate::group::{Completion, Failure, LogId, NodeId, PeerMessage, Proposal, Refusal, Waiter};

/// No round starts while entries and replies of this many bytes wait for their commit.
pub(super) const HELD_LEN_MAX: usize = 64 << 20;

/// A proposal is parked at most this many times. After that it reads from the disk inside the
/// round, so it cannot starve if its data keeps being evicted from the cache.
pub(super) const PARKINGS_MAX: u32 = 3;

/// A proposal that waits for the executor.
#[derive(Debug)]
pub(super) struct Queued {
    pub(super) proposal: Proposal,
    /// The node that forwarded the proposal, or `None` for this one.
    pub(super) origin: Option<NodeId>,
    /// How often the proposal has left the queue to wait for a `Load`.
    pub(super) parkings: u32,
    /// The value of `Pipeline::losses` when the proposal was first queued. A change shows that some
    /// node has failed while the proposal was parked.
    pub(super) losses: Option<u64>,
    /// Counts the proposals in the order in which they were first queued.
    pub(super) ticket: u64,
}

impl Queued {
    pub(super) fn is_brief(&self, executor: &dyn Executor) -> bool {
        self.parkings < PARKINGS_MAX
            && self.proposal.entries.iter().all(|request| executor.is_brief(request))
    }
}

/// A proposal whose replies are written but not released.
#[derive(Debug)]
pub(super) struct Answered {
    pub(super) waiter: Waiter,
    /// The number of requests that were executed, counted from the first.
    pub(super) executed: u64,
    /// Whether those are all the requests of the proposal.
    pub(super) is_complete: bool,
    pub(super) has_written: bool,
    pub(super) is_forwarded: bool,
    pub(super) replies: Replies,
}

/// Where the replies to a proposal come from.
#[derive(Debug)]
pub(super) enum Replies {
    /// The executor has written them.
    Executed,
    /// The proposal was rewritten, and its entries have no outcome yet.
    Awaited,
    /// The proposal was rewritten, and this is the outcome of its entries. A new leader may have
    /// kept only a prefix of them.
    Applied(Completion),
}

impl Answered {
    /// A proposal that receives the error which has ended its round.
    pub(super) fn failed(waiter: Waiter) -> Self {
        Self {
            waiter,
            executed: 0,
            is_complete: false,
            has_written: true,
            is_forwarded: false,
            replies: Replies::Executed,
        }
    }

    /// Completes the proposal, given the outcome of its round.
    fn complete(mut self, outcome: &Outcome) {
        if let Replies::Applied(Completion { replies, executed, last, failure, .. }) = self.replies
        {
            return Waiter { replies, ..self.waiter }.complete(executed, last, failure);
        }

        let failure = match outcome {
            Ok(last) => {
                let rest = (!self.is_complete).then_some(Failure::Refused(Refusal::Deferred));
                return self.waiter.complete(self.executed, *last, rest);
            }
            // A reason such as a full disk concerns only the proposals that wrote. The others get
            // `Overwritten`, which tells their proposers to try again.
            Err(Failure::Refused(_)) if !self.has_written => Failure::Refused(Refusal::Overwritten),
            Err(failure) => failure.clone(),
        };
        self.waiter.replies.clear();
        self.waiter.fail(failure);
    }
}

/// The fate of a round: its last entry, or why it has no replies. The index is 0 if the round has
/// no entry.
pub(super) type Outcome = std::result::Result<LogId, Failure>;

/// A round that has run. The driver must pass rounds to [`accept`](super::Execution::accept) in order.
#[derive(Debug)]
pub struct Round {
    /// Counts the rounds and parts of this process, from 1.
    pub(super) serial: u64,
    /// The serial number under which the requests ran. It is lower than `serial` if parts of this
    /// round have taken serial numbers since.
    pub(super) first_serial: u64,
    /// The value of `Pipeline::generation` when the round began. The round is dropped if that has
    /// changed.
    pub(super) generation: u64,
    /// The index of the committed state that the round has read.
    pub(super) base: Index,
    /// The entries, or the error that ended the round. Only a rewritten proposal has several.
    pub(super) entries: Result<Vec<Vec<u8>>>,
    pub(super) answers: Vec<Answered>,
    /// The bytes of the entry and of the replies.
    pub(super) len: usize,
}

impl Round {
    /// The entries that the round adds to the log.
    pub fn entries(&self) -> &[Vec<u8>] {
        self.entries.as_deref().unwrap_or_default()
    }

    /// The bytes of those entries.
    pub fn entries_len(&self) -> usize {
        self.entries().iter().map(Vec::len).sum()
    }
}

/// An accepted round whose replies are not released yet.
#[derive(Debug)]
pub(super) struct Held {
    pub(super) serial: u64,
    /// The first round whose replies this one holds. `accept` merges earlier unconfirmed rounds
    /// into a round that has an entry.
    pub(super) first_serial: u64,
    pub(super) has_entry: bool,
    /// `None` until the round is settled.
    pub(super) outcome: Option<Outcome>,
    pub(super) answers: Vec<Answered>,
    /// The bytes that the round counts in `Pipeline::held_len`.
    pub(super) len: usize,
}

impl Held {
    pub(super) fn is_unconfirmed(&self) -> bool {
        !self.has_entry && self.outcome.is_none()
    }
}

/// Replies that are ready to be sent. They are sent only after the pipeline has been unlocked,
/// because a sink may lock it again.
pub(super) type Released = Vec<(Vec<Answered>, Outcome)>;

/// The state of all proposals and rounds between `submit` and the release of their replies.
#[derive(Debug, Default)]
pub(super) struct Pipeline {
    /// The term in which this node leads, or `None` if it does not.
    pub(super) term: Option<u64>,
    /// The term of the last entry that is installed.
    pub(super) installed_term: u64,
    /// Increases whenever the executor's uncommitted state becomes invalid, because a round has
    /// failed or the leadership has changed. Rounds of an older generation are not appended.
    pub(super) generation: u64,
    /// The reason for the last increase. The proposals of the dropped rounds receive it.
    pub(super) refusal: Option<Refusal>,
    /// The first round that was dropped since the executor was restarted.
    pub(super) first_dropped: Option<u64>,
    /// The term and the generation in which the executor was last restarted. If either is outdated,
    /// the executor must be restarted before its next round.
    pub(super) started: Option<(u64, u64)>,
    pub(super) queue: VecDeque<Queued>,
    pub(super) last_ticket: u64,
    /// The tickets of the parked proposals, by the numbers of their loads.
    pub(super) parked: BTreeMap<u64, u64>,
    pub(super) last_load: u64,
    /// The round whose parts are being written.
    pub(super) open: Option<Round>,
    /// The nodes that the executor must be told to forget before its next round.
    pub(super) lost_nodes: Vec<NodeId>,
    /// Counts the suspected failures of any node, which are the calls of `Execution::forget`.
    pub(super) losses: u64,
    pub(super) executor_has_work: bool,
    pub(super) executor_holds_memory: bool,
    pub(super) last_serial: u64,
    /// The last round that was released without a failure.
    pub(super) installed_serial: u64,
    pub(super) running: Option<RunningRound>,
    /// A duplicate of the waiter of the proposal that is being executed, if the executor can stall.
    /// The thread that takes it completes the proposal.
    pub(super) running_waiter: Option<Waiter>,
    pub(super) held: VecDeque<Held>,
    /// The bytes of all rounds that have run and are not released.
    pub(super) held_len: usize,
    /// The executor's limit for `held_len`, once a round has run.
    pub(super) held_len_max: Option<usize>,
    /// Whether a round has a broadcast that was neither sent nor dropped.
    pub(super) has_broadcast: bool,
    /// The broadcasts that the driver has yet to send to the followers.
    pub(super) outbox: Vec<PeerMessage>,
    /// Whether a slow entry is being installed, and when that was first noticed.
    pub(super) is_installing: bool,
    pub(super) installing_since_us: Option<u64>,
}

impl Pipeline {
    /// Returns the term if a round can start and has something to do.
    pub(super) fn runnable_term(&self) -> Option<u64> {
        let term = self.term?;
        let has_work = !self.queue.is_empty()
            || !self.lost_nodes.is_empty()
            || self.executor_has_work
            || self.open.is_some();
        // A restart reads the committed state, which is complete only when no entry of an earlier
        // term and no round of this executor can still be installed.
        let is_settled = self.installed_term >= term && self.held_len == 0;
        let can_start = self.started == Some((term, self.generation))
            || is_settled
            || canary!("group/executor-starts-early");
        let has_room =
            self.held_len < self.held_len_max.unwrap_or(HELD_LEN_MAX) && !self.has_broadcast;
        (has_work && can_start && has_room).then_some(term)
    }

    /// Moves the queued proposals of one node behind all others. Doing this after each proposal
    /// makes the nodes take turns. The sort is stable, so each node keeps its own order.
    pub(super) fn let_others_go_first(&mut self, origin: Option<NodeId>) {
        self.queue.make_contiguous().sort_by_key(|queued| queued.origin == origin);
    }

    /// Returns the start of the running round, unless that was abandoned.
    pub(super) fn running_since_us(&self) -> Option<u64> {
        self.running.filter(|round| !round.is_abandoned).map(|round| round.since_us)
    }

    /// Whether the next round would continue from the executor's uncommitted state.
    pub(super) fn is_executor_current(&self) -> bool {
        self.term.is_some_and(|term| self.started == Some((term, self.generation)))
    }

    /// Whether the executor holds memory that no round needs. Other groups may be waiting for it.
    pub(super) fn can_free_memory(&self) -> bool {
        self.executor_holds_memory
            && self.open.is_none()
            && (self.held_len == 0 || !self.is_executor_current())
    }

    /// Drops the round `serial` and all later ones. None of them may have been appended.
    pub(super) fn drop_from(&mut self, serial: u64, refusal: &Refusal) {
        if !canary!("group/round-kept-after-refusal") {
            self.generation += 1;
        }
        self.refusal = Some(refusal.clone());
        self.note_dropped(serial);
        for held in self.held.iter_mut().filter(|held| held.serial >= serial) {
            held.outcome = Some(Err(Failure::Refused(refusal.clone())));
        }
    }

    pub(super) fn note_dropped(&mut self, serial: u64) {
        self.first_dropped = Some(self.first_dropped.map_or(serial, |first| first.min(serial)));
    }

    /// Drops the open round if the generation has changed since it began.
    pub(super) fn drop_stale_round(&mut self) -> Released {
        let generation = self.generation;
        let Some(open) = self.open.take_if(|open| open.generation != generation) else {
            return Released::new();
        };
        self.note_dropped(open.first_serial);
        let refusal = self.refusal.clone().unwrap_or(Refusal::Overwritten);
        vec![(open.answers, Err(Failure::Refused(refusal)))]
    }

    /// Removes the settled rounds at the front of `held`, and returns their replies.
    pub(super) fn release(&mut self) -> Released {
        let mut released = self.drop_stale_round();
        while let Some(held) = self.held.pop_front_if(|held| held.outcome.is_some()) {
            let outcome = held.outcome.expect("the round is settled");
            self.held_len -= held.len;
            if outcome.is_ok() {
                self.installed_serial = held.serial;
            }

            // The next round has read the changes of the failed one, so its replies are invalid
            // too, even if it was confirmed. If it has an entry, it is left alone, because only the
            // log can tell whether that entry is committed.
            if let Err(failure) = &outcome
                && let Some(next) = self.held.front_mut().filter(|next| !next.has_entry)
            {
                next.outcome = Some(Err(failure.clone()));
            }
            released.push((held.answers, outcome));
        }
        self.assert_invariants();
        released
    }

    /// Asserts the rules on uncommitted changes of the parent module. See X2, X3, X5 and X7 in
    /// `docs/internals/invariants.md`.
    pub(super) fn assert_invariants(&self) {
        if let Some((term, _)) = self.started {
            assert!(
                term <= self.installed_term,
                "the executor has started before an entry of term {term} is installed"
            );
        }
        if self.term.is_none() {
            assert!(self.queue.is_empty(), "only a leader queues proposals");
            assert!(
                !self.held.iter().any(Held::is_unconfirmed),
                "only a leader waits for the confirmation of a round"
            );
        }
        assert!(
            self.held.front().is_none_or(|held| held.outcome.is_none()),
            "the oldest round is released as soon as it is settled"
        );

        debug_assert!(
            self.held.iter().is_sorted_by(|earlier, later| earlier.serial < later.serial),
            "rounds are held in the order in which they ran"
        );
        debug_assert!(
            self.held.iter().map(|held| held.len).sum::<usize>() <= self.held_len,
            "every held round counts toward the limit"
        );
    }
}

pub(super) fn refuse(queue: impl IntoIterator<Item = Queued>, reason: &Refusal) {
    for queued in queue {
        queued.proposal.waiter.fail(Failure::Refused(reason.clone()));
    }
}

pub(super) fn complete(released: Released) {
    for (answers, outcome) in released {
        for answer in answers {
            answer.complete(&outcome);
        }
    }
}
