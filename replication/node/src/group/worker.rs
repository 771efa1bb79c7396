//! A piece of a group's work that occupies a thread of the process's pool only while it is needed.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use strandline_disk::pool::{Job, Lane, Next};

use crate::{Error, Result, StorageError};

/// A worker keeps its thread for this long after its last work, so that a group in use does not go
/// through the pool for every request.
pub(super) const LINGER: Duration = Duration::from_secs(2);

/// A job of the pool whose panic is reported when the group closes.
#[derive(Debug)]
pub(super) struct Worker {
    name: &'static str,
    job: Job,
    has_panicked: Arc<AtomicBool>,
}

impl Worker {
    /// Creates a worker that sleeps until it is woken. After a panic, `run` is dropped.
    pub(super) fn new(
        name: &'static str,
        lane: Lane,
        mut run: impl FnMut() -> Next + Send + 'static,
    ) -> Result<Worker> {
        let has_panicked = Arc::new(AtomicBool::new(false));
        let flag = has_panicked.clone();
        let slice = move || {
            catch_unwind(AssertUnwindSafe(&mut run)).unwrap_or_else(|panic| {
                flag.store(true, Ordering::Release);
                resume_unwind(panic)
            })
        };

        let job = Job::new(lane, slice).map_err(StorageError::from)?;
        Ok(Worker { name, job, has_panicked })
    }

    /// Creates a worker that calls `run` on a thread of its own after each wake-up.
    pub(super) fn dedicated(
        name: &'static str,
        mut run: impl FnMut() + Send + 'static,
    ) -> Result<Worker> {
        Worker::new(name, Lane::Dedicated, move || {
            run();
            Next::WhenWoken
        })
    }

    /// Makes sure that a run starts after this call. While one is in progress, this takes no lock.
    pub(super) fn wake(&self) {
        self.job.wake();
    }

    /// Prevents further runs, and waits for the one in progress unless that is the caller.
    pub(super) fn stop(&self) -> Result<()> {
        self.job.stop();
        if self.has_panicked.load(Ordering::Acquire) {
            Err(Error::Panicked(self.name.into()))
        } else {
            Ok(())
        }
    }
}
