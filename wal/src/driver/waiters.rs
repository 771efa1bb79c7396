//! The threads and tasks that wait for records to become durable. The module `commit` registers and
//! wakes them under the log's lock. The log has no commit thread, so one of the waiting threads,
//! the *leader*, submits each write.
//!
//! A thread is woken for one of two reasons. If its record is acknowledged, it returns without
//! taking the lock. If the log has stopped, or the thread is to become the next leader and submit a
//! write, it checks the state again. Only one leader is woken at a time.
//!
//! The first thread that waits for a group has its own [`Waiter`] and can be woken alone to lead.
//! The other threads of the group park on one [`SharedWaiter`] and are woken by one system call.
//! With separate calls, the kernel preempts the waking thread in between, which costs half a
//! context switch per acknowledgement. In this example, 31, 13 and 22 threads wait for three
//! groups:
//!
//! ```text
//! group 7 (durable)        group 8 (in flight)      group 9 (filling)
//! own      30 shared       own      12 shared       own      21 shared
//! `--- woken together      `--- current leader      `--- next leader
//! ```
//!
//! Invariant: until a shared waiter is acknowledged, the first thread of its group is either parked
//! in `positions` or driving the log, so a leader is always available. The lists are in LSN order.
//! The thread that removes an entry from a list wakes it exactly once, after releasing the lock.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::Waker;

use strandline_disk::canary;

use crate::Lsn;
use crate::sync::{AtomicU8, AtomicU32, Ordering, Thread, current, futex, park, thread_local};

/// The reason why a thread was woken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WakeReason {
    /// The thread must check the state again.
    Retry,
    /// The thread must check the state again and drive the log, unless another thread was faster.
    Lead,
    /// Its record is durable, and the hook has been called for it.
    Acknowledged,
}

const ASLEEP: u8 = 0;
const RETRY: u8 = 1;
const LEAD: u8 = 2;
const ACKNOWLEDGED: u8 = 3;

fn signal_of(reason: WakeReason) -> u8 {
    match reason {
        WakeReason::Retry => RETRY,
        WakeReason::Lead => LEAD,
        WakeReason::Acknowledged => ACKNOWLEDGED,
    }
}

/// One thread that can be parked and woken individually.
pub(crate) struct Waiter {
    thread: Thread,
    /// Set before the thread is unparked, and cleared by the thread.
    signal: AtomicU8,
}

impl Waiter {
    fn new() -> Arc<Self> {
        Arc::new(Self { thread: current(), signal: AtomicU8::new(ASLEEP) })
    }

    /// The waiter of the calling thread.
    pub(crate) fn of_this_thread() -> Arc<Self> {
        thread_local! {
            static WAITER: RefCell<Arc<Waiter>> = RefCell::new(Waiter::new());
        }
        // The thread-local value may already be destroyed if the thread is exiting.
        WAITER.try_with(|waiter| waiter.borrow().clone()).unwrap_or_else(|_| Waiter::new())
    }

    /// Wakes the thread. Only the caller that removed it from its list may do so.
    pub(crate) fn wake(&self, reason: WakeReason) {
        // A swap, unlike a store, is ordered after the waiter's last swap.
        self.signal.swap(signal_of(reason), Ordering::AcqRel);
        self.thread.unpark();
    }

    /// Parks until woken.
    pub(crate) fn park(&self) -> WakeReason {
        loop {
            match self.signal.swap(ASLEEP, Ordering::AcqRel) {
                RETRY => return WakeReason::Retry,
                LEAD => return WakeReason::Lead,
                ACKNOWLEDGED => return WakeReason::Acknowledged,
                _ => park(),
            }
        }
    }
}

/// A futex on which the remaining threads of a group park. They are always woken together.
#[derive(Default)]
pub(crate) struct SharedWaiter(AtomicU32);

impl SharedWaiter {
    /// Wakes all of the threads.
    fn wake(&self, reason: WakeReason) {
        self.0.store(u32::from(signal_of(reason)), Ordering::Release);
        futex::wake_all(&self.0);
    }

    /// Parks until the group is woken.
    fn park(&self) -> WakeReason {
        loop {
            match u8::try_from(self.0.load(Ordering::Acquire)) {
                Ok(ACKNOWLEDGED) => return WakeReason::Acknowledged,
                Ok(RETRY) => return WakeReason::Retry,
                // The call may return spuriously, so the loop checks the value again.
                _ => futex::wait(&self.0, u32::from(ASLEEP)),
            }
        }
    }
}

/// The place where a thread parks.
pub(crate) enum WaitHandle {
    Own(Arc<Waiter>),
    Shared(Arc<SharedWaiter>),
}

impl WaitHandle {
    /// Parks until woken.
    pub(crate) fn park(&self) -> WakeReason {
        match self {
            WaitHandle::Own(waiter) => waiter.park(),
            WaitHandle::Shared(waiter) => waiter.park(),
        }
    }
}

/// The shared waiter of one group.
struct GroupWaiters {
    /// The first LSN of the group.
    group: Lsn,
    /// The highest LSN that one of its threads waits for.
    upto: Lsn,
    /// `None` while only the first thread waits.
    waiter: Option<Arc<SharedWaiter>>,
}

/// The LSN that a task waits for, and a number that tells it from other such tasks.
pub(crate) type TaskKey = (Lsn, u64);

/// Waiters that have been removed from their lists and must be woken.
#[derive(Default)]
pub(crate) struct WakeList {
    waiters: Vec<Arc<Waiter>>,
    shared: Vec<Arc<SharedWaiter>>,
    tasks: Vec<Waker>,
}

impl WakeList {
    /// Wakes them all, starting with the individual threads, which may have to lead.
    pub(crate) fn wake(self, reason: WakeReason) {
        for waiter in &self.waiters {
            waiter.wake(reason);
        }
        for waiter in &self.shared {
            waiter.wake(reason);
        }
        for task in self.tasks {
            task.wake();
        }
    }
}

/// The waiters of one log, and the roles that its threads currently have.
#[derive(Default)]
pub(crate) struct Waiters {
    /// Threads with their own waiter, in LSN order.
    positions: VecDeque<(Lsn, Arc<Waiter>)>,
    /// The remaining threads of each group, in LSN order.
    shared: VecDeque<GroupWaiters>,
    /// The tasks that [watch](super::watch) an LSN. They never lead.
    tasks: BTreeMap<TaskKey, Waker>,
    tasks_added: u64,
    /// Threads parked in [`Wal::lead`](crate::Wal::lead).
    leaders: Vec<Arc<Waiter>>,
    /// How often the threads in [`Wal::lead`](crate::Wal::lead) have been asked to return.
    pub(crate) dismissals: u64,
    /// Threads that were woken to lead and have not taken the lock yet.
    woken_leaders: usize,
    /// All records up to this LSN are durable, and the hook has been called for them.
    pub(crate) acknowledged: Lsn,
    /// Calls of the hook that have not returned yet.
    pub(crate) hooks: u32,
    /// How often a truncation or a reset has moved `acknowledged`.
    pub(crate) rewinds: u64,
    /// The number of writes that the disk is performing asynchronously. It is briefly negative if a
    /// write is reaped before the submitting thread has counted it.
    pub(crate) queued: i64,
    /// Whether a thread is waiting for the disk's completions.
    pub(crate) is_reaping: bool,
    /// Whether a thread is waiting out the commit delay, after which it will lead.
    pub(crate) is_delaying: bool,
}

impl Waiters {
    /// Starts without waiters, for a log that is durable up to `acknowledged`.
    pub(crate) fn new(acknowledged: Lsn) -> Self {
        Self { acknowledged, ..Self::default() }
    }

    /// Lowers `acknowledged` after a truncation. Returns all waiting tasks, to be woken.
    pub(crate) fn rewind_to_at_most(&mut self, last: Lsn) -> WakeList {
        self.rewind_to(self.acknowledged.min(last))
    }

    /// Sets `acknowledged` after a reset. Returns all waiting tasks, to be woken.
    pub(crate) fn rewind_to(&mut self, last: Lsn) -> WakeList {
        assert_eq!(self.hooks, 0, "a running hook would acknowledge a reassigned LSN");
        self.acknowledged = last;
        self.rewinds += 1;
        WakeList { tasks: self.take_tasks(Lsn(u64::MAX)), ..WakeList::default() }
    }

    /// Registers a task as waiting for `lsn`.
    pub(crate) fn add_task(&mut self, lsn: Lsn, waker: Waker) -> TaskKey {
        self.tasks_added += 1;
        let key = (lsn, self.tasks_added);
        self.tasks.insert(key, waker);
        key
    }

    /// Removes a task, unless it has been woken.
    pub(crate) fn remove_task(&mut self, key: TaskKey) -> Option<Waker> {
        self.tasks.remove(&key)
    }

    /// Removes the tasks that wait for `lsn` or less.
    fn take_tasks(&mut self, lsn: Lsn) -> Vec<Waker> {
        let mut tasks = Vec::new();
        while let Some(task) = self.tasks.first_entry().filter(|task| task.key().0 <= lsn) {
            tasks.push(task.remove());
        }
        tasks
    }

    /// Registers the calling thread as available to lead.
    pub(crate) fn add_leader(&mut self) -> WaitHandle {
        let waiter = Waiter::of_this_thread();
        self.leaders.push(waiter.clone());
        WaitHandle::Own(waiter)
    }

    /// Asks the threads in [`Wal::lead`](crate::Wal::lead) to return, and removes the parked ones.
    pub(crate) fn dismiss_leaders(&mut self) -> WakeList {
        self.dismissals += 1;
        WakeList { waiters: std::mem::take(&mut self.leaders), ..WakeList::default() }
    }

    /// Registers the calling thread as waiting for `lsn`. `group` is the first LSN of the group
    /// being filled, if any.
    ///
    /// A thread that was woken to lead and found no work keeps its own waiter. It may be the first
    /// thread of its group, on which the others depend.
    pub(crate) fn add(
        &mut self,
        lsn: Lsn,
        group: Option<Lsn>,
        was_woken_to_lead: bool,
    ) -> WaitHandle {
        let shares = !was_woken_to_lead || canary!("wal/leader-parks-on-shared-waiter");
        if let Some(group) = group.filter(|group| *group <= lsn && shares) {
            match self.shared.back_mut().filter(|last| last.group == group) {
                Some(last) => {
                    last.upto = last.upto.max(lsn);
                    return WaitHandle::Shared(last.waiter.get_or_insert_default().clone());
                }
                None => self.shared.push_back(GroupWaiters { group, upto: lsn, waiter: None }),
            }
        }
        let waiter = Waiter::of_this_thread();
        // The position is at or near the end.
        let before = self.positions.iter().rposition(|(other, _)| *other <= lsn);
        self.positions.insert(before.map_or(0, |at| at + 1), (lsn, waiter.clone()));
        WaitHandle::Own(waiter)
    }

    /// Removes all waiters.
    pub(crate) fn take_all(&mut self) -> WakeList {
        let waiting = self.positions.drain(..).map(|(_, waiter)| waiter);
        WakeList {
            waiters: waiting.chain(self.leaders.drain(..)).collect(),
            shared: self.shared.drain(..).filter_map(|entry| entry.waiter).collect(),
            tasks: self.take_tasks(Lsn(u64::MAX)),
        }
    }

    /// Removes the waiters whose records are acknowledged.
    pub(crate) fn take_acknowledged(&mut self) -> WakeList {
        // A fast path for event loops, which come here on every iteration and have no waiters.
        if self.positions.is_empty() && self.shared.is_empty() && self.tasks.is_empty() {
            return WakeList::default();
        }
        let acknowledged = self.acknowledged;
        let count = self.positions.partition_point(|(lsn, _)| *lsn <= acknowledged);
        let shared = self.shared.partition_point(|entry| entry.upto <= acknowledged);
        WakeList {
            waiters: self.positions.drain(..count).map(|(_, waiter)| waiter).collect(),
            shared: self.shared.drain(..shared).filter_map(|entry| entry.waiter).collect(),
            tasks: self.take_tasks(acknowledged),
        }
    }

    /// Records that a thread that was woken to lead has taken the lock.
    pub(crate) fn leader_resumed(&mut self) {
        self.woken_leaders -= 1;
    }

    /// Removes the next leader, unless one has already been woken. Prefers a dedicated thread, and
    /// otherwise takes the first thread whose record is not durable.
    pub(crate) fn take_next_leader(&mut self, durable: Lsn) -> Option<Arc<Waiter>> {
        if self.woken_leaders > 0 {
            return None;
        }
        let next_leader = self.leaders.pop().or_else(|| {
            let first = self.positions.partition_point(|(lsn, _)| *lsn <= durable);
            self.positions.remove(first).map(|(_, waiter)| waiter)
        });
        self.woken_leaders += usize::from(next_leader.is_some());
        next_leader
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own(handle: WaitHandle) -> Arc<Waiter> {
        match handle {
            WaitHandle::Own(waiter) => waiter,
            WaitHandle::Shared(_) => panic!("the first thread of a group has its own waiter"),
        }
    }

    /// Registers a waiter from a new thread.
    fn add(waiters: &mut Waiters, lsn: u64, group: Option<u64>) -> WaitHandle {
        std::thread::scope(|scope| {
            scope.spawn(|| waiters.add(Lsn(lsn), group.map(Lsn), false)).join().unwrap()
        })
    }

    #[test]
    fn acknowledged_waiters_leave_in_order_and_the_first_remaining_one_leads() {
        let mut waiters = Waiters::new(Lsn(0));
        let lsns = [3, 1, 2, 5, 4, 5];
        let threads = lsns.map(|lsn| own(add(&mut waiters, lsn, None)));
        waiters.acknowledged = Lsn(2);
        let taken = waiters.take_acknowledged().waiters;
        assert!(Arc::ptr_eq(&taken[0], &threads[1]) && Arc::ptr_eq(&taken[1], &threads[2]));
        assert_eq!(taken.len(), 2);
        let next_leader = waiters.take_next_leader(Lsn(3)).unwrap();
        assert!(Arc::ptr_eq(&next_leader, &threads[4]));
        assert!(waiters.take_next_leader(Lsn(3)).is_none(), "a leader has already been woken");
        waiters.leader_resumed();
        let leader = own(waiters.add_leader());
        assert!(Arc::ptr_eq(&waiters.take_next_leader(Lsn(3)).unwrap(), &leader));
        waiters.leader_resumed();
        assert_eq!(waiters.take_all().waiters.len(), 3);
        assert!(waiters.take_next_leader(Lsn(0)).is_none());
    }

    #[test]
    fn the_first_thread_of_a_group_may_lead_and_the_others_wake_together() {
        let mut waiters = Waiters::new(Lsn(0));
        let first = own(add(&mut waiters, 1, Some(1)));
        for lsn in [2, 3] {
            assert!(matches!(add(&mut waiters, lsn, Some(1)), WaitHandle::Shared(_)));
        }
        // A late waiter of the first group, while the second group is being filled.
        own(add(&mut waiters, 3, Some(4)));
        let second = own(add(&mut waiters, 4, Some(4)));
        assert!(Arc::ptr_eq(&waiters.take_next_leader(Lsn(0)).unwrap(), &first));
        waiters.leader_resumed();
        waiters.acknowledged = Lsn(3);
        let taken = waiters.take_acknowledged();
        assert_eq!((taken.waiters.len(), taken.shared.len()), (1, 1));
        assert!(Arc::ptr_eq(&waiters.take_next_leader(Lsn(3)).unwrap(), &second));
    }

    /// Regression: the first thread of a group was woken to lead, found another leader and parked
    /// on the shared waiter. When the other leader left, no thread could be woken alone, and the
    /// group hung.
    #[test]
    fn a_leader_that_arrives_too_late_can_be_woken_again() {
        let mut waiters = Waiters::new(Lsn(0));
        let first = own(add(&mut waiters, 1, Some(1)));
        assert!(matches!(add(&mut waiters, 2, Some(1)), WaitHandle::Shared(_)));
        assert!(Arc::ptr_eq(&waiters.take_next_leader(Lsn(0)).unwrap(), &first));
        waiters.leader_resumed();
        let second = own(waiters.add(Lsn(1), Some(Lsn(1)), true));
        assert!(Arc::ptr_eq(&waiters.take_next_leader(Lsn(0)).unwrap(), &second));
    }

    #[test]
    fn a_shared_waiter_wakes_threads_that_park_before_or_after_the_wake() {
        let waiter = SharedWaiter::default();
        std::thread::scope(|scope| {
            let waiters: Vec<_> = (0..4).map(|_| scope.spawn(|| waiter.park())).collect();
            std::thread::yield_now();
            waiter.wake(WakeReason::Acknowledged);
            for waiter in waiters {
                assert_eq!(waiter.join().unwrap(), WakeReason::Acknowledged);
            }
        });
        assert_eq!(waiter.park(), WakeReason::Acknowledged);
    }

    #[test]
    fn a_wake_is_not_lost_if_it_comes_before_the_sleep() {
        let waiter = Waiter::of_this_thread();
        waiter.wake(WakeReason::Acknowledged);
        assert_eq!(waiter.park(), WakeReason::Acknowledged);
    }
}
