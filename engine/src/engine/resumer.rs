//! Lets a store without replicas continue after a disk error has stopped it.
//!
//! The job sleeps until the engine reports a failure. It then tries to resume the store after the
//! pauses of a [`Backoff`]. An attempt lasts for as long as the disk hangs, and holds up no other
//! job. A replica resumes on its own ticks instead, or its node reopens it.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use strandline_disk::pool::{JobClass, Next};
use strandline_disk::runtime::{self, Job, Runtime};

use super::Engine;
use super::backoff::Backoff;
use crate::Result;

/// An engine without jobs reports only the failures that its writers meet, so it is asked this often.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The owner of an engine, which has its own state to bring up to date when that resumes.
pub trait Resumable: Send + Sync + 'static {
    /// Returns the engine whose failures wake the [`Resumer`].
    fn engine(&self) -> &Engine;

    /// Returns whether a disk error has stopped the store, and an attempt may help.
    fn should_resume(&self) -> bool;

    /// Makes one attempt. If it fails, the store stays stopped, which its writes report.
    fn try_to_resume(&self);
}

/// The job that resumes one store.
#[derive(Debug)]
pub struct Resumer<S> {
    store: Weak<S>,
    job: Arc<Job>,
}

impl<S: Resumable> Resumer<S> {
    /// Starts the job on the [current runtime](Runtime::current). It must be [stopped](Self::stop)
    /// before the store is closed.
    ///
    /// # Errors
    ///
    /// If the first thread for background work cannot be started.
    pub fn start(store: &Arc<S>) -> Result<Self> {
        let weak = Arc::downgrade(store);
        let mut backoff = Backoff::default();
        let slice = move || {
            let Some(store) = weak.upgrade() else { return Next::WhenWoken };
            match Self::step(&store, &mut backoff, runtime::now) {
                Next::WhenWoken if !store.engine().has_jobs() => Next::After(POLL_INTERVAL),
                next => next,
            }
        };
        let job = Arc::new(Runtime::current().upkeep(JobClass::Commit, slice)?);

        if !store.engine().has_jobs() {
            job.wake();
        }

        let weak = Arc::downgrade(&job);
        store.engine().on_failure(move || {
            if let Some(job) = weak.upgrade() {
                job.wake();
            }
        });
        Ok(Self { store: Arc::downgrade(store), job })
    }

    /// Runs one slice of the job, which makes an attempt if one is due.
    pub fn step(store: &S, backoff: &mut Backoff, now: impl Fn() -> Instant) -> Next {
        if !store.should_resume() {
            return Next::WhenWoken;
        }
        let pause = backoff.pause_left(now());
        if !pause.is_zero() {
            return Next::After(pause);
        }

        store.try_to_resume();
        backoff.note_attempt(now());
        Next::Now
    }

    /// Ends the job, and makes a last attempt for the writes that were acknowledged from memory. If
    /// that fails, closing the store reports it.
    pub fn stop(&self) {
        self.job.stop();
        if let Some(store) = self.store.upgrade().filter(|store| store.should_resume()) {
            store.try_to_resume();
        }
    }
}
