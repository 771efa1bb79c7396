//! The worker that runs the rounds of a group's executor.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crossbeam::channel::{self, Sender};
use strandline_engine::Db;
use strandline_replication::group::{Execution, Load, Now, Refusal, Round};

use super::worker::{LINGER, Worker};
use crate::{Result, clock, disk_reads};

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
        db: Db,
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
        let woken = worker.clone();
        execution.set_waker(move || {
            let _ = signal.try_send(());
            woken.wake();
        });
        Ok(Self { execution, wake, is_closed, worker })
    }

    /// Refuses the queued proposals, and waits for the running round.
    pub(super) fn close(&self) -> Result<()> {
        self.execution.lead(None, &Refusal::Closed);
        self.is_closed.store(true, Ordering::Release);
        let _ = self.wake.try_send(());

        // A request can hold the last handle of the group, and then closes it in that very round.
        self.worker.stop()
    }
}

/// Runs one round on this thread, and returns whether there was one. See [`Execution::run`].
pub(super) fn run_round(
    execution: &Arc<Execution>,
    db: &Db,
    is_brief: bool,
    emit: impl FnOnce(Round),
) -> bool {
    let now = || Now { steady_us: clock::steady_us(), wall_ms: clock::now_ms() };
    execution.run(db, &now, is_brief, |round, loads: Vec<Load>| {
        loads.into_iter().for_each(|load| disk_reads::spawn(|| load.run()));
        emit(round);
    })
}
