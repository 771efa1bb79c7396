//! Recurring background work. It runs on the process's pool, or on a simulated thread of its own.
//!
//! A job is a closure that does one *slice* of work and returns when it wants to run next: at once,
//! after a delay, or when it is woken.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use strandline_disk::pool::{self, JobClass, Next};
use tokio::sync::Notify;

use super::clock::Instant;
use super::simulation::installed;
use super::thread::{self, JoinHandle, lock};

/// Behaves like [`pool::Job`].
#[derive(Debug)]
pub(crate) enum Job {
    Real(pool::Job),
    Simulated(Arc<Signals>, Mutex<Option<JoinHandle<()>>>),
}

#[derive(Debug, Default)]
pub(crate) struct Signals {
    woken: Notify,
    is_cancelled: AtomicBool,
}

impl Signals {
    fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
        self.woken.notify_one();
    }

    fn run(&self, class: JobClass, mut slice: impl FnMut() -> Next) {
        let mut next = Next::WhenWoken;
        loop {
            match next {
                Next::Now => thread::yield_now(),
                Next::After(time) => _ = thread::wait_for(&self.woken, Some(Instant::now() + time)),
                Next::WhenWoken => _ = thread::wait_for(&self.woken, None),
            }

            // In the real pool, one thread runs all `Tick` jobs in order, so a woken job runs after
            // those that are already due. This sleep gives the same order.
            if matches!((class, next), (JobClass::Tick, Next::WhenWoken)) {
                thread::sleep(Duration::from_millis(1));
            }
            if self.is_cancelled.load(Ordering::Relaxed) {
                return;
            }
            next = slice();
        }
    }
}

impl Job {
    pub(crate) fn new(
        class: JobClass,
        slice: impl FnMut() -> Next + Send + 'static,
    ) -> strandline_disk::Result<Job> {
        if installed().is_none() {
            return pool::Job::new(class, slice).map(Job::Real);
        }

        let signals = Arc::new(Signals::default());
        let shared = signals.clone();
        let thread = thread::spawn("job", move || shared.run(class, slice));
        Ok(Job::Simulated(signals, Mutex::new(thread.ok())))
    }

    pub(crate) fn wake(&self) {
        match self {
            Job::Real(job) => job.wake(),
            Job::Simulated(signals, _) => signals.woken.notify_one(),
        }
    }

    pub(crate) fn stop(&self) {
        match self {
            Job::Real(job) => job.stop(),
            Job::Simulated(signals, thread) => {
                signals.cancel();
                let other = lock(thread).take_if(|thread| !thread.is_current());
                if let Some(thread) = other {
                    let _ = thread.join();
                }
            }
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if let Job::Simulated(signals, _) = self {
            signals.cancel();
        }
    }
}
