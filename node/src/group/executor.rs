//! The thread that runs the rounds of a group's executor.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use crossbeam::channel::{self, Sender};
use strandline_engine::Db;
use strandline_replication::group::{Execution, Load, Now, Refusal, Round};

use super::{join, lock};
use crate::{Result, clock, disk_reads};

/// An executor may run an interpreter, which recurses on the thread's stack.
const STACK_LEN: usize = 16 << 20;

pub(super) struct ExecutorThread {
    execution: Arc<Execution>,
    /// It has room for one signal, so signals coalesce.
    wake: Sender<()>,
    is_closed: Arc<AtomicBool>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl ExecutorThread {
    /// Starts the thread, which passes each round to `emit`.
    pub(super) fn start(
        execution: Arc<Execution>,
        db: Db,
        emit: impl Fn(Round) + Send + 'static,
    ) -> std::io::Result<Self> {
        let (wake, signals) = channel::bounded(1);
        let is_closed = Arc::new(AtomicBool::new(false));
        let (running, has_ended) = (execution.clone(), is_closed.clone());
        let builder = std::thread::Builder::new().name("executor".into()).stack_size(STACK_LEN);
        let thread = builder.spawn(move || {
            while signals.recv().is_ok() && !has_ended.load(Ordering::Acquire) {
                while run_round(&running, &db, false, &emit) {}
            }
        })?;

        let waker = wake.clone();
        execution.set_waker(move || {
            let _ = waker.try_send(());
        });
        Ok(Self { execution, wake, is_closed, thread: Mutex::new(Some(thread)) })
    }

    /// Refuses the queued proposals, and waits for the running round.
    pub(super) fn close(&self) -> Result<()> {
        self.execution.lead(None, &Refusal::Closed);
        self.is_closed.store(true, Ordering::Release);
        let _ = self.wake.try_send(());

        // A request can hold the last handle of the group, and then closes it on this very thread.
        let thread = lock(&self.thread).take();
        let other = thread.filter(|thread| thread.thread().id() != std::thread::current().id());
        other.map_or(Ok(()), join)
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
