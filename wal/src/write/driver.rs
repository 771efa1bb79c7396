//! Driving the log from many threads without a thread of its own.
//!
//! A thread that waits for a position looks for work first: if a group is due it submits it and, where
//! the disk completes in the background, reaps completions. Otherwise it parks. Whoever completes a
//! write wakes exactly those whose positions have become durable, and, before them, the first waiter
//! of the next group, which becomes the next leader. Waking is the dearest part of a commit: nobody is
//! woken without reason, and whoever is woken because its position is settled takes no lock any more.
//!
//! Where completions are reaped, one thread does all there is to do: it reaps, submits what is due and
//! reaps again, until its own position is settled. The kernel interrupts the thread that submitted a
//! write when it completes, so a second one that submits beside it would be woken once more for nothing.

use std::sync::Arc;
use std::time::Duration;

use crate::disk::{DurableWrite, Submitted};
use crate::sync::{MutexGuard, yield_now};
use crate::wal::{Shared, State};
use crate::write::waiters::{Reason, Sleeper};
use crate::{Lsn, Result, canary};

/// How often a thread gives way before it sleeps, where that pays.
const WAYS: u32 = 3;

/// How often a thread that lets a group gather leaves the processor to others before it looks.
const YIELDS: u32 = 8;

impl Shared {
    /// The state, with the clock as it is now: for who may begin a write. How long that takes is counted from here.
    pub(crate) fn lock_now(&self) -> MutexGuard<'_, State> {
        let now = self.disk.now();
        let mut state = self.lock();
        state.core.tick(now);
        state
    }

    /// See [`Wal::wait`](crate::Wal::wait).
    pub(crate) fn wait(&self, lsn: Lsn) -> Result<()> {
        let mut state = self.lock_now();
        state.core.want(lsn);
        if state.core.last() < lsn {
            return Err(state.core.out_of_range(lsn));
        }
        self.drive(state, Some(lsn))
    }

    /// See [`Wal::lead`](crate::Wal::lead).
    pub(crate) fn lead(&self) -> Result<()> {
        let state = self.lock();
        match self.drive(state, None) {
            Err(crate::Error::Closed) => Ok(()),
            result => result,
        }
    }

    /// See [`Wal::request`](crate::Wal::request).
    pub(crate) fn request(&self, lsn: Lsn) {
        let mut state = self.lock_now();
        state.core.want(lsn);
        self.hand_on(state);
    }

    /// Wakes whoever is to drive next, if there is something to do and nobody does it.
    pub(crate) fn hand_on<'a>(&'a self, mut state: MutexGuard<'a, State>) {
        let heir = self.heir(&mut state);
        drop(state);
        if let Some(heir) = heir {
            heir.wake(Reason::Lead);
        }
    }

    /// The same, for a thread that waited or wrote and goes. An event loop that looked meanwhile has left things to it.
    fn leave<'a>(&'a self, mut state: MutexGuard<'a, State>) {
        let heir = self.heir(&mut state);
        let is_left = state.core.can_write() || state.waiters.queued > 0;
        let has_loop = state.core.options.events;
        drop(state);
        match heir {
            Some(heir) => heir.wake(Reason::Lead),
            None if has_loop && is_left => self.queue.notify(),
            None => {}
        }
    }

    /// Submits and reaps until `lsn` is settled; until the log ends if there is none.
    fn drive<'a>(&'a self, mut state: MutexGuard<'a, State>, lsn: Option<Lsn>) -> Result<()> {
        let (mut was_heir, mut given_way) = (false, 0);
        let taken_back = state.waiters.taken_back;
        loop {
            // What was taken back since was settled before.
            let is_settled =
                |lsn| lsn <= state.waiters.settled || state.waiters.taken_back > taken_back;
            if lsn.is_some_and(is_settled) {
                self.leave(state);
                return Ok(());
            }
            if let Some(error) = state.core.failure() {
                self.hand_on(state);
                return Err(error);
            }
            let gathers = lsn.and_then(|_| state.core.gathers_until());
            if let Some(until) = gathers.filter(|_| !state.waiters.gathering) {
                state = self.gather(state, until);
                continue;
            }
            let reaped = state.waiters.reaping && !state.core.is_full_group_ready();
            let write = if reaped || gathers.is_some() { None } else { state.core.next_write() };
            if let Some(write) = write {
                // Who let the group gather may be late to see that it has gone: the next one is not his.
                state.waiters.gathering = false;
                state.tell_what_is_due();
                // There may be more that is due, and this thread may be busy with the one.
                self.hand_on(state);
                // A failure is the core's to handle; those who wait learn of it there.
                let _ = self.perform(write);
                state = self.lock();
                continue;
            }
            if state.waiters.queued > 0 && !state.waiters.reaping {
                state.waiters.reaping = true;
                drop(state);
                self.reap();
                state = self.lock();
                continue;
            }
            if lsn.is_some() && given_way < WAYS && state.core.gives_way() {
                given_way += 1;
                drop(state);
                yield_now();
                state = self.lock_now();
                continue;
            }
            let group = state.core.filling.as_ref().map(|group| group.first);
            let bed = match lsn {
                Some(lsn) => state.waiters.add(lsn, group, was_heir),
                None => state.waiters.add_leader(),
            };
            drop(state);
            match bed.park() {
                // Others have taken, or been given, what there was to do.
                Reason::Settled => return Ok(()),
                Reason::Look => state = self.lock_now(),
                Reason::Lead => {
                    was_heir = true;
                    state = self.lock_now();
                    state.waiters.heir_looks();
                }
            }
        }
    }

    /// Gives those who were just answered a moment to come back, `until` then at the most: they need the processor, and the
    /// lock. Whoever calls this looks again, and drives.
    fn gather<'a>(
        &'a self,
        mut state: MutexGuard<'a, State>,
        until: Duration,
    ) -> MutexGuard<'a, State> {
        state.waiters.gathering = true;
        state.core.gathering.begin();
        drop(state);
        let began = self.disk.now();
        let mut now = began;
        for _ in 0..YIELDS {
            yield_now();
            now = self.disk.now();
            if now >= until {
                break;
            }
        }
        let mut state = self.lock_now();
        state.waiters.gathering = false;
        if now == began {
            // The clock of a simulated disk stands still while nobody writes.
            state.core.gathering.end();
        }
        state
    }

    /// Performs or starts one write, and deals with its outcome if it is known at once.
    pub(crate) fn perform(&self, write: DurableWrite) -> Result<()> {
        let id = write.id;
        match self.queue.submit(write) {
            Submitted::Done(result) => {
                let result = self.or_retried(result);
                let reported = result.as_ref().map(|_| ()).map_err(crate::Error::duplicate);
                let mut state = self.lock_now();
                state.core.completed(id, result);
                self.settle(state);
                reported
            }
            Submitted::Queued => {
                self.lock().waiters.queued += 1;
                Ok(())
            }
        }
    }

    /// The same for who does not stay to see it done: it may be under way, and nobody else may know.
    pub(crate) fn perform_and_leave(&self, write: DurableWrite) -> Result<()> {
        let result = self.perform(write);
        self.leave(self.lock());
        result
    }

    /// Performs or starts several writes, and deals with the outcomes that are known at once: for
    /// who may not wait.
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
        self.settle(state);
    }

    /// Waits for the disk and deals with what it completed.
    fn reap(&self) {
        let completions = self.queue.complete();
        self.take(completions);
    }

    /// Deals with what the disk has completed, if it has.
    pub(crate) fn poll(&self) {
        {
            let mut state = self.lock();
            // Not so if nothing is known to be queued: a write may end, and be announced, before the thread
            // that submits it has counted it.
            if state.waiters.reaping {
                return;
            }
            state.waiters.reaping = true;
        }
        let completions = self.queue.poll();
        self.take(completions);
    }

    fn take(&self, completions: Vec<crate::disk::Completion>) {
        let ended: Vec<_> = completions
            .into_iter()
            .map(|completion| (completion.id, self.or_retried(completion.result)))
            .collect();
        let mut state = self.lock_now();
        // In one step with what follows: who saw one without the other would reap what has ended.
        state.waiters.reaping = false;
        for (id, result) in ended {
            state.waiters.queued -= 1;
            state.core.completed(id, result);
        }
        self.settle(state);
    }

    /// The outcome as it is; only a canary retries a failed sync and believes what it hears.
    fn or_retried(&self, result: Result<()>) -> Result<()> {
        if result.is_err() && canary::is_on(canary::SYNC_RETRIED_AND_BELIEVED) {
            let file = self.lock().core.active.segment.file.clone();
            return file.sync();
        }
        result
    }

    /// After completions: hands the lead on, calls the hook for what has become durable, and wakes
    /// those who waited for it.
    pub(crate) fn settle<'a>(&'a self, mut state: MutexGuard<'a, State>) {
        if state.core.failure().is_some() {
            let all = state.waiters.take_all();
            drop(state);
            all.wake(Reason::Look);
            return;
        }
        let durable = state.core.durable();
        if durable > state.waiters.settled {
            if let Some(hook) = self.hook.get() {
                state.waiters.hooks += 1;
                self.hand_on(state);
                hook(durable);
                state = self.lock_now();
                state.waiters.hooks -= 1;
            }
            state.waiters.settled = state.waiters.settled.max(durable);
        }
        let heir = self.heir(&mut state);
        let settled = state.waiters.take_settled();
        drop(state);
        if let Some(heir) = heir {
            heir.wake(Reason::Lead);
        }
        settled.wake(Reason::Settled);
    }

    /// Takes out somebody to take the lead, if there is something to do and nobody does it.
    pub(crate) fn heir(&self, state: &mut State) -> Option<Arc<Sleeper>> {
        let reaped = state.waiters.reaping && !state.core.is_full_group_ready();
        let writes = state.core.can_write() && !reaped && !state.waiters.gathering;
        let reaps = state.waiters.queued > 0
            && !state.waiters.reaping
            && !canary::is_on(canary::REAPER_NOT_REPLACED);
        if !writes && !reaps {
            return None;
        }
        let durable = state.core.durable();
        state.waiters.take_heir(durable)
    }

    /// Waits until less is pending than now.
    pub(crate) fn drain_some(&self) -> Result<()> {
        let last = self.lock().core.last();
        self.wait(last)
    }

    /// Waits until nothing is in flight.
    pub(crate) fn settle_in_flight(&self) -> Result<()> {
        self.settled().map(drop)
    }

    /// The state when all that was appended is settled and nothing is in flight: then positions may be taken back.
    pub(crate) fn at_rest(&self) -> Result<MutexGuard<'_, State>> {
        loop {
            let last = self.lock().core.last();
            self.wait(last)?;
            let state = self.settled()?;
            // A hook that is told of a position late would take it for that of a new record.
            if state.waiters.settled >= state.core.last() && state.waiters.hooks == 0 {
                return Ok(state);
            }
            drop(state);
            yield_now();
        }
    }

    /// The state when nothing is in flight.
    pub(crate) fn settled(&self) -> Result<MutexGuard<'_, State>> {
        loop {
            let mut state = self.lock_now();
            if let Some(error) = state.core.failure() {
                return Err(error);
            }
            if state.core.in_flight() == 0 {
                return Ok(state);
            }
            if state.waiters.queued > 0 && !state.waiters.reaping {
                state.waiters.reaping = true;
                drop(state);
                self.reap();
            } else {
                drop(state);
                yield_now();
            }
        }
    }
}
