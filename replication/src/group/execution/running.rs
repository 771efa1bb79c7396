//! Runs one round: passes queued proposals to the executor, and collects their replies.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use strandline_disk::canary;
use strandline_disk::sync::lock;
use strandline_engine::{Engine, Result, View};

use super::executor::LoadJob;
use super::pipeline::{Answered, PARKINGS_MAX, Queued, Replies};
use super::{Execution, Executor, Progress, Round, Work, round};
use crate::group::proposals::ForwardedReply;
use crate::group::{Now, Proposal, ReplyBuffer};

/// A round takes no further proposal after this many microseconds.
const ROUND_US_MAX: u64 = 1_000;

/// A round in progress.
pub(super) struct Running<'a> {
    pub(super) execution: &'a Arc<Execution>,
    pub(super) db: &'a Engine,
    pub(super) executor: &'a mut dyn Executor,
    pub(super) round: &'a mut Round,
    pub(super) term: u64,
    pub(super) loads: Vec<Load>,
}

impl Running<'_> {
    /// Executes queued proposals until the round is full.
    pub(super) fn run(
        &mut self,
        clock: &dyn Fn() -> Now,
        began: Now,
        is_brief: bool,
    ) -> Result<()> {
        let is_quorum_full = self.execution.is_quorum_full.load(Ordering::Relaxed);
        // Ask whether the disk has room for more data. The empty payload cannot be decoded, so it
        // counts as an entry that adds data. If the disk is full, the check also starts to free
        // space.
        self.executor.set_disk_full(self.db.check_space(&[[]]).is_err() || is_quorum_full);
        self.executor.set_time_uncertainty(self.execution.time.uncertainty());
        let began_ms = self.execution.time.stamp_ms(began);
        let view = self.executor.begin_round(self.db, self.round.serial, began_ms);
        let view = Arc::new(view.inspect_err(|_| self.fail_next())?);
        self.round.base = view.index();

        let mut now = began;
        while !self.executor.is_full()
            && self.round.entries().is_empty()
            && let Some(queued) = self.next(is_brief)
        {
            self.execute(&view, queued, self.execution.time.stamp_ms(now))?;
            now = clock();
            if now.steady_us.saturating_sub(began.steady_us) >= ROUND_US_MAX {
                break;
            }
        }
        Ok(())
    }

    /// Takes the next queued proposal, unless the round has become invalid, or the caller must not
    /// block and the proposal could be slow.
    pub(super) fn next(&self, is_brief: bool) -> Option<Queued> {
        let mut pipeline = lock(&self.execution.pipeline);
        let is_current = pipeline.generation == self.round.generation;
        let next = pipeline.queue.front()?;
        let may_run = is_current && (!is_brief || next.is_brief(self.executor));
        let next = may_run.then(|| pipeline.queue.pop_front())??;

        // The library's proposals are each a round, and one process can queue many seconds of them.
        if self.execution.trigger.is_some() {
            pipeline.let_others_go_first(next.origin);
        }

        if self.execution.health.is_some() {
            pipeline.running_waiter = Some(next.proposal.waiter.duplicate());
        }
        Some(next)
    }

    /// Returns whether the proposal from [`next`](Self::next) is still this round's to complete. It
    /// is not if it has been refused meanwhile, which has also invalidated the round.
    fn reclaim(&self) -> bool {
        self.execution.health.is_none()
            || lock(&self.execution.pipeline).running_waiter.take().is_some()
    }

    /// Adds the next proposal to a round that has failed. It receives the error, so that the queue
    /// empties even if every round fails.
    fn fail_next(&mut self) {
        if let Some(Queued { proposal: Proposal { waiter, .. }, .. }) = self.next(false)
            && self.reclaim()
        {
            self.round.answers.push(Answered::failed(waiter));
        }
    }

    /// Executes or parks a proposal.
    fn execute(&mut self, view: &Arc<View>, mut queued: Queued, time_ms: u64) -> Result<()> {
        let Proposal { entries, waiter } = &mut queued.proposal;
        let must_wait = queued.parkings >= PARKINGS_MAX;
        let work = Work { requests: entries, origin: queued.origin, time_ms, must_wait };
        let reply = ReplyBuffer { bytes: &mut waiter.replies, format: waiter.format };
        let progress = self.executor.execute(view, work, reply);
        if !self.reclaim() && !canary!("group/abandoned-round-appended") {
            return Ok(());
        }

        let Progress { executed, has_written, load, entries } = match progress {
            Ok(progress) => progress,
            Err(error) => {
                // Only this proposal gets the error. Without `has_written`, the others of the
                // round are told to try again.
                for answer in &mut self.round.answers {
                    answer.has_written = false;
                }
                self.round.answers.push(Answered::failed(queued.proposal.waiter));
                return Err(error);
            }
        };
        assert!(executed > 0 || load.is_some(), "the executor makes progress");

        let mut replies = Replies::Executed;
        if !entries.is_empty() {
            assert!(self.round.answers.is_empty(), "a rewritten proposal is a round by itself");
            assert_eq!(entries.len(), queued.proposal.entries.len(), "each request has an entry");
            self.round.entries = Ok(entries);
            replies = Replies::Awaited;
        }

        let mut parked = None;
        if executed == 0 {
            queued.parkings += 1;
            let mut pipeline = lock(&self.execution.pipeline);
            pipeline.last_load += 1;
            let number = pipeline.last_load;
            pipeline.parked.insert(number, queued.ticket);
            parked = Some((queued, self.term, number));
        } else {
            self.round.answers.push(Answered {
                is_complete: executed == queued.proposal.entries.len(),
                waiter: queued.proposal.waiter,
                executed: executed as u64,
                has_written,
                is_forwarded: queued.origin.is_some(),
                replies,
            });
        }
        if let Some(job) = load {
            self.loads.push(Load {
                job,
                db: self.db.clone(),
                parked,
                execution: self.execution.clone(),
            });
        }
        Ok(())
    }
}

/// A read from the disk that a request needs. The driver runs it on a thread that may block.
pub struct Load {
    job: LoadJob,
    db: Engine,
    /// The proposal that waits for it, its term, and the number of this load.
    parked: Option<(Queued, u64, u64)>,
    execution: Arc<Execution>,
}

impl Load {
    /// Reads the data, and queues the parked proposal again.
    pub fn run(self) {
        (self.job)(&self.db);
        if let Some((queued, term, number)) = self.parked {
            lock(&self.execution.pipeline).parked.remove(&number);
            self.execution.enqueue(queued, term);
            self.execution.wake();
        }
    }
}

impl std::fmt::Debug for Load {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Load").field("parked", &self.parked).finish_non_exhaustive()
    }
}

/// Ends a round, and returns its entry if it has one.
pub(super) fn end_round(
    executor: &mut dyn Executor,
    answers: &[Answered],
    time_ms: u64,
    is_short_of_space: bool,
) -> Vec<Vec<u8>> {
    // The entry carries the replies to forwarded writes, so a follower can answer even if the
    // leader dies. Long ones are omitted when space is short.
    let forwarded = answers.iter().filter(|answer| answer.is_forwarded && answer.has_written);
    let replies = forwarded.map(|Answered { waiter, executed, .. }| ForwardedReply {
        id: waiter.tag.sequence,
        executed: *executed,
        replies: Some(&waiter.replies),
    });
    let replies = replies.collect::<Vec<_>>().into_iter();
    let mut entry = round::begin_entry(time_ms, replies, is_short_of_space);
    if executor.end_round(&mut entry) { vec![entry] } else { Vec::new() }
}

/// A brief round runs on a connection's thread, which must not wait for the reserve's ballast.
pub(super) fn is_disk_low(db: &Engine) -> bool {
    let _keeps_time = strandline_disk::blocking::forbid();
    db.reserve().is_some_and(|reserve| reserve.is_low())
}
