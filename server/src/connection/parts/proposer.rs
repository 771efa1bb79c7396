//! Hands one batch at a time to a group, within the limit on writes in flight.

use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use strandline_node::platform::clock::Instant;
use strandline_node::{Completion, Failure, GroupHandle, LogId, Refusal, Tag, Waiter};
use strandline_redis::executor::REPORTS_WRITTEN;
use strandline_redis::resp::Protocol;
use strandline_replication::group::Deadline;
use tokio::time::Sleep;

use crate::connection::batch::Batch;
use crate::connection::event_loop::Slot;
use crate::connection::mailbox::Mailbox;
use crate::core::{Core, PERMIT_LEN};

/// A waiting batch is looked at this many times within its timeout, and at least [`TURNS_MIN`] times.
/// A busy thread thus gets enough turns to flush and apply the batch before it times out.
const TURNS: u32 = 16;
const TURNS_MIN: u32 = 6;

/// Returns the completion of a proposal of which nothing is known to have been executed.
pub(in crate::connection) fn failed(failure: Failure) -> Completion {
    let tag = Tag::default();
    let last = LogId::default();
    Completion { tag, replies: Vec::new(), executed: 0, last, failure: Some(failure) }
}

/// The path of a connection's batches to the executor, and of their completions back.
pub(in crate::connection) struct Proposer {
    core: Arc<Core>,
    mailbox: Arc<Mailbox>,
    slot: Rc<Slot>,
    client: u64,
    /// The number of the last batch.
    batch_number: u64,
    /// Ends each wait for a batch. It is kept between batches, because postponing a timer is free.
    /// A new one that is the runtime's earliest costs two system calls.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Proposer {
    pub(crate) fn new(core: Arc<Core>, mailbox: Arc<Mailbox>, slot: Rc<Slot>, client: u64) -> Self {
        Self { core, mailbox, slot, client, batch_number: 0, timer: None }
    }

    /// Proposes `batch` once, and waits until `timeout` after `began` for its outcome.
    pub(in crate::connection) async fn propose(
        &mut self,
        group: &GroupHandle,
        batch: &mut Batch,
        protocol: Protocol,
        began: Instant,
        timeout: Duration,
    ) -> Completion {
        let len: usize = batch.requests().iter().map(|request| request.len()).sum();
        // A batch larger than the in-flight limit takes all permits.
        let cost =
            u32::try_from(len.div_ceil(PERMIT_LEN)).unwrap_or(u32::MAX).min(self.core.permits);
        // Waiting for permits may use half the timeout. A write that gets none is safely refused.
        if !self.acquire_permits(cost, began + timeout / 2).await {
            return failed(Failure::Refused(Refusal::Overloaded));
        }

        self.submit(group, batch, protocol, cost);
        self.finished(group, began, timeout).await.unwrap_or_else(|| {
            group.report_timeout();
            failed(Failure::Unknown)
        })
    }

    /// Hands the batch to the group. The event loop returns the `cost` permits when the completion
    /// arrives, even if this connection has stopped waiting.
    fn submit(&mut self, group: &GroupHandle, batch: &mut Batch, protocol: Protocol, cost: u32) {
        self.batch_number += 1;
        self.slot.expect(self.batch_number);
        let waiter = Waiter {
            tag: Tag { client: self.client, sequence: self.batch_number, cost },
            format: protocol.format() | REPORTS_WRITTEN,
            replies: batch.take_buffer(),
            sink: self.mailbox.clone(),
        };
        if group.submit(&batch.requests(), waiter) {
            self.mailbox.note_submission();
        }
    }

    /// Waits for the submitted batch. Returns `None` if it misses its [`Deadline`].
    async fn finished(
        &mut self,
        group: &GroupHandle,
        began: Instant,
        timeout: Duration,
    ) -> Option<Completion> {
        let end = began + timeout;
        let part = end.saturating_duration_since(Instant::now()) / TURNS;
        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(end)));
        for turn in 1_u32.. {
            timer.as_mut().reset(Instant::now() + part.max(Duration::from_millis(1)));
            tokio::select! {
                biased;
                run = self.slot.finished() => return Some(run),
                () = timer.as_mut() => {}
            }

            // A long stall caused by another connection counts as only one turn.
            let deadline = Deadline::new(timeout, self.core.excused_delays());
            if deadline.left(began.elapsed(), &group.delays()).is_none() && turn >= TURNS_MIN {
                break;
            }
            // The thread that polls the log may be busy too.
            group.drive();
        }
        None
    }

    /// Takes in-flight permits. Returns false if they are not free before `deadline`. Timed-out
    /// writes keep their permits until they complete, so a hung disk cannot cause unbounded
    /// buffering.
    async fn acquire_permits(&self, cost: u32, deadline: Instant) -> bool {
        let in_flight = &self.core.in_flight;
        let permits = match in_flight.try_acquire_many(cost) {
            Ok(permits) => Ok(permits),
            Err(_) => match tokio::time::timeout_at(deadline, in_flight.acquire_many(cost)).await {
                Ok(permits) if Instant::now() < deadline => permits,
                // Permits that arrive this late leave no time for the write.
                _ => return false,
            },
        };
        // The semaphore is never closed.
        if let Ok(permits) = permits {
            permits.forget();
        }
        true
    }
}
