//! Waits for an LSN without committing, for async tasks and for readers that follow the tail.
//!
//! A thread that waits for its record also [writes it](super::commit). A task must not block, so a
//! job on the [pool](strandline_disk::pool) waits in its place. The first task creates that job.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use strandline_disk::pool::{Job, JobClass, Next};

use super::Shared;
use super::waiters::TaskKey;
use crate::{Error, Lsn, Result};

/// A future that completes when an LSN is acknowledged, or when the log is truncated or reset. It
/// fails if the log stops first.
pub(crate) struct Watch {
    shared: Arc<Shared>,
    lsn: Lsn,
    /// The log's count of truncations and resets when the wait began. A higher count ends the wait.
    rewinds: u64,
    /// Set while the log may hold a waker for this future.
    key: Option<TaskKey>,
}

impl Watch {
    pub(crate) fn new(shared: Arc<Shared>, lsn: Lsn, rewinds: u64) -> Self {
        Self { shared, lsn, rewinds, key: None }
    }

    fn unregister(&mut self) {
        if let Some(key) = self.key.take() {
            let waker = self.shared.lock().waiters.remove_task(key);
            // A waker may own a task that uses the log, so it is dropped without the lock.
            drop(waker);
        }
    }
}

impl Future for Watch {
    type Output = Result<()>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        let watch = self.get_mut();
        watch.unregister();

        let mut state = watch.shared.lock();
        if watch.lsn <= state.waiters.acknowledged || state.waiters.rewinds > watch.rewinds {
            return Poll::Ready(Ok(()));
        }
        if let Some(reason) = state.failure_before_close.clone() {
            return Poll::Ready(Err(Error::Poisoned { reason }));
        }
        if let Some(error) = state.core.failure() {
            return Poll::Ready(Err(error));
        }

        watch.key = Some(state.waiters.add_task(watch.lsn, context.waker().clone()));
        Poll::Pending
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.unregister();
    }
}

impl Shared {
    /// Has the pool make the records up to `lsn` durable. The future may take a truncation or a
    /// reset for success, because those happen only after everything has been acknowledged.
    pub(crate) fn commit_in_background(self: &Arc<Self>, lsn: Lsn) -> Result<Watch> {
        let mut state = self.lock();
        if state.core.last() < lsn {
            return Err(state.core.out_of_range(lsn));
        }

        if state.waiters.acknowledged < lsn && state.core.failure().is_none() {
            let job = state.committer.take().map_or_else(|| self.new_committer(), Ok)?;
            state.committer.insert(job).wake();
        }
        Ok(Watch::new(self.clone(), lsn, state.waiters.rewinds))
    }

    fn new_committer(self: &Arc<Self>) -> Result<Job> {
        let log = Arc::downgrade(self);
        Job::new(JobClass::Commit, move || {
            if let Some(shared) = log.upgrade() {
                // The tasks find a failure in the state of the log.
                let _ = shared.drain();
            }
            Next::WhenWoken
        })
    }
}
