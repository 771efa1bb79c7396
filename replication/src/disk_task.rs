//! Moves disk operations away from the threads that keep time.
//!
//! A replica and a controller never use the disk in a step, because a stalled device would then
//! stop their heartbeats and timeouts. They hand their driver a [`DiskTask`] instead, as they do
//! with committed entries:
//!
//! ```text
//! step --> DiskTask --> run(), on another thread --> DiskDone --> a later step --> Pending::take
//! ```
//!
//! The driver must run the tasks of one owner one at a time, and report them in the order in which
//! they were issued. A task can therefore rely on the effects of all earlier ones.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use strandline_disk::sync::lock;
pub use strandline_engine::monitoring::stage::HUNG_AFTER_US;

use crate::{Error, Result};

/// Stores the result of a task where its owner looks for it.
type Delivery = Box<dyn FnOnce() + Send>;

/// Work that may wait for the disk.
///
/// The driver runs the tasks of a replica or a controller in their order, on a thread that keeps no
/// time. If a task or its result is dropped, the owner fails at its next step.
#[must_use = "the owner waits until this task has run and its result is reported"]
pub struct DiskTask {
    work: Box<dyn FnOnce() -> Delivery + Send>,
    ticket: Ticket,
}

impl DiskTask {
    /// Does the work. Pass the result to the next step of the task's owner.
    pub fn run(self) -> DiskDone {
        DiskDone { delivery: (self.work)(), ticket: self.ticket }
    }
}

impl std::fmt::Debug for DiskTask {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("DiskTask").finish_non_exhaustive()
    }
}

/// The result of a [`DiskTask`], successful or not.
#[must_use = "the owner of the task waits for this result"]
pub struct DiskDone {
    delivery: Delivery,
    ticket: Ticket,
}

impl DiskDone {
    /// Makes the result available. That of a replica which has since been reopened has no effect.
    pub(crate) fn deliver(mut self) {
        (self.delivery)();

        self.ticket.is_delivered = true;
        let queue = &self.ticket.queue;
        queue.finished.fetch_add(1, Ordering::Relaxed);
        queue.exclusive.fetch_sub(usize::from(self.ticket.is_exclusive), Ordering::Relaxed);
    }
}

impl std::fmt::Debug for DiskDone {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("DiskDone").finish_non_exhaustive()
    }
}

/// Travels with a task and its result, and reveals that they were dropped.
struct Ticket {
    queue: Arc<Counts>,
    is_exclusive: bool,
    is_delivered: bool,
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if !self.is_delivered {
            self.queue.has_lost_task.store(true, Ordering::Relaxed);
        }
    }
}

#[derive(Debug, Default)]
struct Counts {
    /// The tasks that the driver has yet to take. Checking this saves each step a lock.
    untaken: AtomicUsize,
    /// The exclusive tasks without a result.
    exclusive: AtomicUsize,
    finished: AtomicU64,
    has_lost_task: AtomicBool,
}

/// The future result of a task. Dropping it discards the result, but does not cancel the task.
pub(crate) struct Pending<T>(Arc<Mutex<Option<T>>>);

impl<T> Pending<T> {
    /// Returns the result once, after it has been delivered.
    pub(crate) fn take(&self) -> Option<T> {
        lock(&self.0).take()
    }

    /// Returns the result of the task in `slot` if it has been delivered, and then empties `slot`.
    pub(crate) fn take_from(slot: &mut Option<Self>) -> Option<T> {
        let result = slot.as_ref()?.take()?;
        *slot = None;
        Some(result)
    }
}

impl<T> std::fmt::Debug for Pending<T> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Pending").finish_non_exhaustive()
    }
}

/// The tasks of one replica or controller. Its parts each hold a clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct DiskTasks {
    untaken: Arc<Mutex<Vec<DiskTask>>>,
    counts: Arc<Counts>,
}

impl DiskTasks {
    /// Issues a task, during which the owner goes on as usual.
    pub(crate) fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Pending<T> {
        self.issue(work, false)
    }

    /// Issues an *exclusive* task, which changes something that the owner's decisions rely on. The
    /// owner does nothing but keep time until the result has arrived.
    pub(crate) fn run_exclusive<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Pending<T> {
        self.issue(work, true)
    }

    fn issue<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
        is_exclusive: bool,
    ) -> Pending<T> {
        let slot = Arc::new(Mutex::new(None));
        let destination = Arc::clone(&slot);
        let work = Box::new(move || -> Delivery {
            let result = work();
            Box::new(move || *lock(&destination) = Some(result))
        });

        let ticket = Ticket { queue: Arc::clone(&self.counts), is_exclusive, is_delivered: false };
        lock(&self.untaken).push(DiskTask { work, ticket });
        self.counts.untaken.fetch_add(1, Ordering::Relaxed);
        self.counts.exclusive.fetch_add(usize::from(is_exclusive), Ordering::Relaxed);
        Pending(slot)
    }

    /// Moves the new tasks to the end of `tasks`, for the driver.
    pub(crate) fn hand_over(&self, tasks: &mut Vec<DiskTask>) {
        if self.counts.untaken.load(Ordering::Relaxed) > 0 {
            self.counts.untaken.store(0, Ordering::Relaxed);
            tasks.append(&mut lock(&self.untaken));
        }
    }

    /// Whether an exclusive task has no result yet.
    pub(crate) fn is_waiting(&self) -> bool {
        self.counts.exclusive.load(Ordering::Relaxed) > 0
    }

    /// The number of results so far. It shows that a slow disk makes progress.
    pub(crate) fn finished(&self) -> u64 {
        self.counts.finished.load(Ordering::Relaxed)
    }

    /// Fails if a task was dropped, because its result will never arrive.
    pub(crate) fn check(&self) -> Result<()> {
        if self.counts.has_lost_task.load(Ordering::Relaxed) {
            let reason = "the driver dropped a disk task or its result".into();
            return Err(Error::Stopped { reason });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_result_is_seen_only_after_its_delivery_and_a_dropped_task_is_noticed() {
        let tasks = DiskTasks::default();
        let (first, _second) = (tasks.run_exclusive(|| 1), tasks.run(|| 2));
        let mut issued = Vec::new();
        tasks.hand_over(&mut issued);

        let done = issued.remove(0).run();
        assert!(tasks.is_waiting() && first.take().is_none());
        done.deliver();
        assert!(!tasks.is_waiting() && first.take() == Some(1) && tasks.check().is_ok());

        drop(issued);
        assert!(tasks.check().is_err());
    }
}
