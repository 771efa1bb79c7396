//! The periodic sync, and waiting for a future without a runtime.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::{Duration, Instant};

use event_listener::Event;
use strandline_disk::pool::{Job, Lane, Next};
use strandline_wal::Wal;

use crate::Result;
use crate::write::lock;

/// Syncs the WAL one interval after the first write that has not been synced.
pub(crate) struct PeriodicSync {
    job: Job,
    unsynced: Arc<Unsynced>,
}

struct Unsynced {
    exists: AtomicBool,
    since: Mutex<Instant>,
}

impl PeriodicSync {
    /// `synced` is notified after each sync.
    pub(crate) fn new(wal: Wal, interval: Duration, synced: Arc<Event>) -> Result<Self> {
        let unsynced = Arc::new(Unsynced { exists: false.into(), since: Instant::now().into() });
        let shared = Arc::clone(&unsynced);
        let job = Job::new(Lane::Commit, move || {
            let left = interval.saturating_sub(lock(&shared.since).elapsed());
            if !left.is_zero() {
                return Next::After(left);
            }

            // The flag is cleared first, so that a write either is covered by this sync or wakes
            // the job again. A failed sync stops the WAL, so the next write reports it.
            shared.exists.store(false, Ordering::SeqCst);
            let _ = wal.sync();
            synced.notify(usize::MAX);
            Next::WhenWoken
        })?;
        Ok(Self { job, unsynced })
    }

    /// Makes sure that a write that was just appended is synced within the interval.
    pub(crate) fn cover(&self) {
        let exists = &self.unsynced.exists;
        if !exists.load(Ordering::SeqCst) && !exists.swap(true, Ordering::SeqCst) {
            *lock(&self.unsynced.since) = Instant::now();
            self.job.wake();
        }
    }
}

/// Runs `future` on this thread until it finishes or `timeout` passes.
pub(crate) fn block_on<T>(timeout: Duration, future: impl Future<Output = T>) -> Option<T> {
    struct Unpark(Thread);

    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }

    let mut future = pin!(future);
    let began = Instant::now();
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Some(output);
        }
        std::thread::park_timeout(timeout.checked_sub(began.elapsed())?);
    }
}
