//! Group commit without a dedicated thread: the threads that wait for a commit also perform it.
//!
//! A thread that waits for an LSN repeats these steps until that LSN is *acknowledged*, which means
//! that it is durable and the *hook*, the owner's callback from `Wal::set_hook`, has been called
//! for it:
//!
//! 1. If a group is due, submit it. The thread is then a *leader*, as in RocksDB's write groups.
//!    Several leaders can have a write in flight at once.
//! 2. If the disk completes writes asynchronously, as io_uring does, and no other thread collects
//!    the completions, wait for them. The thread is then the *reaper*.
//! 3. Otherwise park, until woken as acknowledged or as the next leader.
//!
//! The thread that sees a write complete first wakes the next leader, so that the disk stays busy.
//! It then calls the hook, and wakes exactly those threads whose records have become durable.
//! Wake-ups are the most expensive part of a commit, so none is made without a reason, and a thread
//! that is woken with its acknowledgement takes no lock.
//!
//! While there is a reaper, other threads leave the submitting to it, unless a group is full. The
//! kernel interrupts the submitting thread when a write completes, so a second submitter would be
//! woken for nothing.

use std::sync::Arc;
use std::time::Duration;

use rustix::fd::BorrowedFd;
use strandline_disk::{DurableWrite, Submitted, canary};

use super::waiters::{Waiter, WakeReason};
use super::{Shared, State};
use crate::sync::{MutexGuard, yield_now};
use crate::{Lsn, Result};

/// How often a thread yields before it parks, if the tuner has found that yielding pays.
const YIELDS_BEFORE_PARK: u32 = 3;

/// How often a thread yields during the commit delay before it checks the group again.
const YIELDS_PER_DELAY: u32 = 8;

impl Shared {
    /// Implements [`Wal::wait`](crate::Wal::wait).
    pub(crate) fn wait(&self, lsn: Lsn) -> Result<()> {
        let mut state = self.lock_now();
        state.core.want(lsn);
        if state.core.last() < lsn {
            return Err(state.core.out_of_range(lsn));
        }
        self.drive(state, Some(lsn))
    }

    /// Implements [`Wal::lead`](crate::Wal::lead).
    pub(crate) fn lead(&self) -> Result<()> {
        let state = self.lock();
        match self.drive(state, None) {
            Err(crate::Error::Closed) => Ok(()),
            result => result,
        }
    }

    /// Implements [`Wal::dismiss_leaders`](crate::Wal::dismiss_leaders).
    pub(crate) fn dismiss_leaders(&self) {
        let parked = self.lock().waiters.dismiss_leaders();
        parked.wake(WakeReason::Retry);
    }

    /// Implements [`Wal::request`](crate::Wal::request).
    pub(crate) fn request(&self, lsn: Lsn) {
        let mut state = self.lock_now();
        state.core.want(lsn);
        self.wake_next_leader(state);
    }

    /// Releases the lock, and wakes the next leader if there is work that no thread is doing.
    pub(crate) fn wake_next_leader<'a>(&'a self, mut state: MutexGuard<'a, State>) {
        let next_leader = self.next_leader(&mut state);
        drop(state);
        if let Some(next_leader) = next_leader {
            next_leader.wake(WakeReason::Lead);
        }
    }

    /// Hands the remaining work over when a thread stops driving the log. If no thread waits, the
    /// event loop is woken, because it may have left the work to this thread.
    fn leave<'a>(&'a self, mut state: MutexGuard<'a, State>) {
        let next_leader = self.next_leader(&mut state);
        let has_work =
            state.core.can_write() || state.core.lacks_segment() || state.waiters.queued > 0;
        let has_loop = state.core.options().events;
        drop(state);
        match next_leader {
            Some(next_leader) => next_leader.wake(WakeReason::Lead),
            None if has_loop && has_work => self.queue.notify(),
            None => {}
        }
    }

    /// Submits and reaps until `lsn` is acknowledged. If `lsn` is `None`, it continues until the
    /// log stops or the thread is dismissed.
    fn drive<'a>(&'a self, mut state: MutexGuard<'a, State>, lsn: Option<Lsn>) -> Result<()> {
        let mut was_woken_to_lead = false;
        let mut yielded = 0;
        let rewinds = state.waiters.rewinds;
        let dismissals = state.waiters.dismissals;
        loop {
            // A truncation or reset lowers `acknowledged`, possibly before this thread has seen it
            // pass `lsn`. It happens only after everything has been acknowledged, so it counts as
            // success. Otherwise the thread would wait for an LSN that no longer exists.
            let is_acknowledged =
                |lsn| lsn <= state.waiters.acknowledged || state.waiters.rewinds > rewinds;
            if lsn.is_some_and(is_acknowledged) {
                self.leave(state);
                return Ok(());
            }
            if let Some(error) = state.core.failure() {
                self.wake_next_leader(state);
                return Err(error);
            }

            // A write has failed, and the pool has no segment for its rewrite.
            if state.core.lacks_segment() {
                drop(state);
                self.supply_segment();
                state = self.lock_now();
                continue;
            }

            // The *commit delay* holds a group back briefly, so that writers that were just
            // acknowledged can join it. One thread waits it out and then submits the group.
            let delay = lsn.and_then(|_| state.core.delay_until());
            if let Some(until) = delay
                && !state.waiters.is_delaying
            {
                state = self.delay_commit(state, until);
                continue;
            }

            let reaper_submits = state.waiters.is_reaping && !state.core.has_full_group();
            let write =
                if reaper_submits || delay.is_some() { None } else { state.core.next_write() };
            if let Some(write) = write {
                // The delaying thread may not have noticed yet that its group is gone. It must not
                // hold back the next group.
                state.waiters.is_delaying = false;
                state.notify_worker_if_due();
                // Another write may be due while this thread is blocked in the first.
                self.wake_next_leader(state);
                // The core handles a failure and reports it to the waiters.
                let _ = self.perform(write);
                state = self.lock();
                continue;
            }

            // Step 2: become the reaper.
            if state.waiters.queued > 0 && !state.waiters.is_reaping {
                state.waiters.is_reaping = true;
                drop(state);
                self.reap();
                state = self.lock();
                continue;
            }

            // Step 3: park. If the write completes during a few yields first, no wake-up is needed.
            if lsn.is_some() && yielded < YIELDS_BEFORE_PARK && state.core.yields() {
                yielded += 1;
                drop(state);
                yield_now();
                state = self.lock_now();
                continue;
            }

            let group = state.core.filling_group();
            let handle = match lsn {
                Some(lsn) => state.waiters.add(lsn, group, was_woken_to_lead),
                None if state.waiters.dismissals > dismissals => return Ok(()),
                None => state.waiters.add_leader(),
            };
            drop(state);
            match handle.park() {
                // The waking thread has already passed on any remaining work.
                WakeReason::Acknowledged => return Ok(()),
                WakeReason::Retry => state = self.lock_now(),
                WakeReason::Lead => {
                    was_woken_to_lead = true;
                    state = self.lock_now();
                    state.waiters.leader_resumed();
                }
            }
        }
    }

    /// Waits out part of the commit delay, at most `until`. Yielding lets the threads that were
    /// just acknowledged run and take the lock. The caller then checks the state again.
    fn delay_commit<'a>(
        &'a self,
        mut state: MutexGuard<'a, State>,
        until: Duration,
    ) -> MutexGuard<'a, State> {
        state.waiters.is_delaying = true;
        state.core.begin_delay();
        drop(state);
        let began = self.disk.now();
        let mut now = began;
        for _ in 0..YIELDS_PER_DELAY {
            yield_now();
            now = self.disk.now();
            if now >= until {
                break;
            }
        }
        let mut state = self.lock_now();
        state.waiters.is_delaying = false;
        if now == began {
            // The clock of a simulated disk does not advance without I/O.
            state.core.end_delay();
        }
        state
    }

    /// Performs or starts one write, and processes its result if that is known at once.
    pub(crate) fn perform(&self, write: DurableWrite) -> Result<()> {
        let id = write.id;
        match self.queue.submit(write) {
            Submitted::Done(result) => {
                let result = self.or_retried(result);
                let reported = result.as_ref().map(|_| ()).map_err(crate::Error::duplicate);
                let mut state = self.lock_now();
                state.core.completed(id, result);
                self.acknowledge(state);
                reported
            }
            Submitted::Queued => {
                self.lock().waiters.queued += 1;
                Ok(())
            }
        }
    }

    /// Like [`perform`](Self::perform), for a caller that does not wait for the write. Another
    /// thread must then reap it.
    pub(crate) fn perform_and_leave(&self, write: DurableWrite) -> Result<()> {
        let result = self.perform(write);
        self.leave(self.lock());
        result
    }

    /// Performs or starts several writes, and processes the results that are known at once.
    pub(crate) fn perform_all(&self, writes: Vec<DurableWrite>) {
        let ids: Vec<u64> = writes.iter().map(|write| write.id).collect();
        let mut queued = 0;
        let mut ended = Vec::new();
        for (id, submitted) in ids.into_iter().zip(self.queue.submit_all(writes)) {
            match submitted {
                Submitted::Done(result) => ended.push((id, self.or_retried(result))),
                Submitted::Queued => queued += 1,
            }
        }
        let mut state = self.lock_now();
        state.waiters.queued += queued;
        if ended.is_empty() {
            return;
        }
        for (id, result) in ended {
            state.core.completed(id, result);
        }
        self.acknowledge(state);
    }

    /// Waits for completions and processes them.
    fn reap(&self) {
        let completions = self.queue.complete();
        self.process(completions);
    }

    /// Processes the completions that are available, without waiting.
    pub(crate) fn poll(&self) {
        {
            let mut state = self.lock();
            // Poll even if nothing is known to be queued. A write can complete before the
            // submitting thread has counted it.
            if state.waiters.is_reaping {
                return;
            }
            state.waiters.is_reaping = true;
        }
        let completions = self.queue.poll();
        self.process(completions);
    }

    /// Passes the reaper's completions to the core, and gives up the role of reaper.
    fn process(&self, completions: Vec<strandline_disk::Completion>) {
        let ended: Vec<_> = completions
            .into_iter()
            .map(|completion| (completion.id, self.or_retried(completion.result)))
            .collect();
        let mut state = self.lock_now();
        // Update `is_reaping` and `queued` without releasing the lock in between. Otherwise another
        // thread could become the reaper and wait for ever for a write that is already reaped.
        state.waiters.is_reaping = false;
        for (id, result) in ended {
            state.waiters.queued -= 1;
            state.core.completed(id, result);
        }
        self.acknowledge(state);
    }

    /// Returns `result` unchanged. Only a canary retries a failed sync and trusts the answer.
    fn or_retried(&self, result: Result<()>) -> Result<()> {
        if result.is_err() && canary!("wal/sync-retried-and-believed") {
            let file = self.lock().core.segments().active().segment.file.clone();
            return file.sync();
        }
        result
    }

    /// Follows up on completed writes: wakes the next leader, calls the hook, and wakes the threads
    /// whose records are durable.
    pub(crate) fn acknowledge<'a>(&'a self, mut state: MutexGuard<'a, State>) {
        if state.core.failure().is_some() {
            let all = state.waiters.take_all();
            drop(state);
            all.wake(WakeReason::Retry);
            return;
        }

        state.schedule_watermark();
        let durable = state.core.durable();
        if durable > state.waiters.acknowledged {
            if let Some(budget) = self.disk.io_budget() {
                let bytes = state.core.counters().payload_bytes;
                budget.note_commit(bytes - std::mem::replace(&mut state.reported_bytes, bytes));
                budget.note_operation(state.core.last_sync_time());
            }
            if let Some(hook) = self.hook.get() {
                state.waiters.hooks += 1;
                self.wake_next_leader(state);
                hook(durable);
                state = self.lock_now();
                state.waiters.hooks -= 1;
                assert!(durable <= state.core.durable(), "a truncation waits for running hooks");
            }
            // This follows the hook, so that no waiter returns before the hook has seen its record.
            // Another thread may have acknowledged more while the lock was released.
            state.waiters.acknowledged = state.waiters.acknowledged.max(durable);
        }

        let next_leader = self.next_leader(&mut state);
        let acknowledged = state.waiters.take_acknowledged();
        drop(state);
        if let Some(next_leader) = next_leader {
            next_leader.wake(WakeReason::Lead);
        }
        acknowledged.wake(WakeReason::Acknowledged);
    }

    /// Chooses the next leader, if there is work that no thread is doing. The caller must wake it.
    pub(crate) fn next_leader(&self, state: &mut State) -> Option<Arc<Waiter>> {
        let reaper_submits = state.waiters.is_reaping && !state.core.has_full_group();
        let writes = state.core.can_write() && !reaper_submits && !state.waiters.is_delaying;
        let reaps = state.waiters.queued > 0
            && !state.waiters.is_reaping
            && !canary!("wal/reaper-not-replaced");
        if !writes && !reaps && !state.core.lacks_segment() {
            return None;
        }
        let durable = state.core.durable();
        state.waiters.take_next_leader(durable)
    }

    /// Waits until all records appended so far are durable.
    pub(crate) fn drain(&self) -> Result<()> {
        let last = self.lock().core.last();
        self.wait(last)
    }

    /// Waits until no write is in flight.
    pub(crate) fn wait_for_writes(&self) -> Result<()> {
        self.lock_idle().map(drop)
    }

    /// Locks the state once all records are acknowledged and no write or hook is running. Only then
    /// may LSNs be reassigned.
    pub(crate) fn lock_quiescent(&self) -> Result<MutexGuard<'_, State>> {
        loop {
            let last = self.lock().core.last();
            self.wait(last)?;
            let state = self.lock_idle()?;
            // A hook that is still running could mistake its LSN for that of a new record.
            if state.waiters.acknowledged >= state.core.last() && state.waiters.hooks == 0 {
                return Ok(state);
            }
            drop(state);
            yield_now();
        }
    }

    /// Locks the state once no write is in flight.
    pub(crate) fn lock_idle(&self) -> Result<MutexGuard<'_, State>> {
        loop {
            let mut state = self.lock_now();
            if let Some(error) = state.core.failure() {
                return Err(error);
            }
            if !state.core.has_writes_in_flight() {
                return Ok(state);
            }
            if state.waiters.queued > 0 && !state.waiters.is_reaping {
                state.waiters.is_reaping = true;
                drop(state);
                self.reap();
            } else {
                drop(state);
                yield_now();
            }
        }
    }
}

/// Committing for event loops.
impl Shared {
    /// Implements [`Wal::completion_fd`](crate::Wal::completion_fd).
    pub(crate) fn completion_fd(&self) -> Option<BorrowedFd<'_>> {
        let has_loop = self.lock().core.options().events;
        has_loop.then(|| self.queue.completion_fd()).flatten()
    }

    /// Implements [`Wal::pump`](crate::Wal::pump).
    pub(crate) fn pump(&self) -> Result<()> {
        self.poll();
        self.submit_due()
    }

    /// Implements [`Wal::submit_due`](crate::Wal::submit_due).
    pub(crate) fn submit_due(&self) -> Result<()> {
        loop {
            let mut state = self.lock_now();
            if let Some(error) = state.core.failure() {
                return Err(error);
            }
            if state.core.lacks_segment() {
                // An event loop must not wait for the disk, so the worker creates the segment.
                if state.core.options().events && state.worker.is_running() {
                    state.loop_awaits_segment = true;
                } else {
                    drop(state);
                    self.supply_segment();
                    continue;
                }
            }
            let last = state.core.last();
            state.core.want(last);
            let writes: Vec<_> = std::iter::from_fn(|| state.core.next_write()).collect();
            state.notify_worker_if_due();
            if writes.is_empty() {
                // Waiting threads must not depend on this thread being called again.
                self.wake_next_leader(state);
                return Ok(());
            }
            drop(state);
            self.perform_all(writes);
        }
    }
}
