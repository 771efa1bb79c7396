//! Runs a group's background jobs, which hold a thread of the process's pool only while they work.
//!
//! A `Worker` wraps one job, and remembers whether it has panicked. `ExecutorThread` is the worker
//! that runs the *rounds* of a group's executor. A round executes a batch of requests on the
//! leader, and yields their changes for the log.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use strandline_disk::pool::{JobClass, Next};
use strandline_engine::Engine;
use strandline_replication::group::{Execution, Load, Now, Refusal, Round};

use crate::platform::channel::{self, Sender};
use crate::platform::job::Job;
use crate::platform::{clock, disk, thread};
use crate::{Error, Result, StorageError};

/// A worker keeps its thread for this long after its last work, so that a group in use does not go
/// through the pool for every request.
pub(super) const LINGER: Duration = Duration::from_secs(2);

/// Closing waits this long for a round that runs the program's code, which may never return.
const CLOSE_WAIT: Duration = Duration::from_secs(5);
const CLOSE_POLL: Duration = Duration::from_millis(1);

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
        class: JobClass,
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

        let job = Job::new(class, slice).map_err(StorageError::from)?;
        Ok(Worker { name, job, has_panicked })
    }

    /// Creates a worker that calls `run` on a thread of its own after each wake-up.
    pub(super) fn dedicated(
        name: &'static str,
        mut run: impl FnMut() + Send + 'static,
    ) -> Result<Worker> {
        Worker::new(name, JobClass::Dedicated, move || {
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

/// The worker that runs the rounds of a group's executor.
pub(super) struct ExecutorThread {
    execution: Arc<Execution>,
    /// It has room for one signal, so signals coalesce.
    wake: Sender<()>,
    is_closed: Arc<AtomicBool>,
    worker: Arc<Worker>,
}

impl ExecutorThread {
    /// Starts the worker, which passes each round to `emit`.
    pub(super) fn start(
        execution: Arc<Execution>,
        db: Engine,
        emit: impl Fn(Round) + Send + 'static,
    ) -> Result<Self> {
        let (wake, signals) = channel::bounded(1);
        let is_closed = Arc::new(AtomicBool::new(false));
        let running = execution.clone();
        let has_ended = is_closed.clone();
        let worker = Arc::new(Worker::dedicated("executor", move || {
            let is_open = || !has_ended.load(Ordering::Acquire);
            while is_open() && signals.recv_timeout(LINGER).is_ok() && is_open() {
                while run_round(&running, &db, false, &emit) {}
            }
        })?);

        let signal = wake.clone();
        let woken = Arc::downgrade(&worker);
        execution.set_waker(move || {
            let _ = signal.try_send(());
            if let Some(worker) = woken.upgrade() {
                worker.wake();
            }
        });
        Ok(Self { execution, wake, is_closed, worker })
    }

    /// Refuses the queued proposals, and waits for the running round, unless that may be hung.
    pub(super) fn close(&self) -> Result<()> {
        self.execution.lead(None, &Refusal::Closed);
        // Set the flag before the signal, or the worker could wait for another `LINGER`.
        self.is_closed.store(true, Ordering::Release);
        let _ = self.wake.try_send(());

        // The result of the round is dropped in any case, so a hung one can be left behind. Dropping
        // the worker cancels it without waiting.
        if self.execution.health().is_some() && !self.wait_for_round() {
            return Ok(());
        }

        // A request can hold the last handle of the group. Dropping it then calls this function on
        // the executor's own thread, in which case `stop` does not wait.
        self.worker.stop()
    }

    /// Returns false if a round has stalled, or is still running after `CLOSE_WAIT`.
    fn wait_for_round(&self) -> bool {
        let deadline = clock::Instant::now() + CLOSE_WAIT;
        while self.execution.is_running()
            && !self.execution.is_stalled()
            && clock::Instant::now() < deadline
        {
            thread::sleep(CLOSE_POLL);
        }
        !self.execution.is_running()
    }
}

/// Runs one round on this thread, and returns whether there was one. With `is_brief`, it takes only
/// short requests that never wait for the disk. See [`Execution::run`].
pub(super) fn run_round(
    execution: &Arc<Execution>,
    db: &Engine,
    is_brief: bool,
    emit: impl FnOnce(Round),
) -> bool {
    let now = || Now { steady_us: clock::steady_us(), wall_ms: clock::now_ms() };
    execution.run(db, &now, is_brief, |round, loads: Vec<Load>| {
        // Each load reads data that a request needs from the disk, and then queues that request
        // again. Other threads run the loads, so that the executor does not wait for them.
        for load in loads {
            disk::spawn_read(|| load.run());
        }
        emit(round);
    })
}
