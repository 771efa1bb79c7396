//! Waits for a store without the global interpreter lock, and without making Ctrl-C wait too.

use std::cell::Cell;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use pyo3::prelude::*;

use crate::{Failure, Result};

/// How often a waiting thread lets Python handle its signals.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(50);

thread_local! {
    /// Whether this thread is running the body of `transact`.
    static IS_IN_BODY: Cell<bool> = const { Cell::new(false) };
}

pub(crate) fn is_in_body() -> bool {
    IS_IN_BODY.get()
}

pub(crate) fn run_body<T>(body: impl FnOnce() -> T) -> T {
    IS_IN_BODY.set(true);
    let output = body();
    IS_IN_BODY.set(false);
    output
}

/// Whether the calls of a store may wait for other nodes.
#[derive(Clone, Copy)]
pub(crate) struct Waiting {
    pub uses_network: bool,
}

impl Waiting {
    /// Runs `work`. If it may wait for other nodes, it gets its own thread, which finishes it alone
    /// after a signal handler has raised an exception.
    pub(crate) fn run<T: Send + 'static>(
        self,
        py: Python<'_>,
        work: impl FnOnce() -> strandline::Result<T> + Send + 'static,
    ) -> Result<T> {
        // The body of a transaction may have a turn, for which another thread would wait.
        if !self.uses_network || is_in_body() {
            return Ok(py.detach(work)?);
        }

        let (reply, outcome) = mpsc::sync_channel(1);
        let thread = std::thread::Builder::new().spawn(move || drop(reply.send(work())));
        thread.map_err(PyErr::from)?;

        py.detach(move || {
            loop {
                match outcome.recv_timeout(SIGNAL_INTERVAL) {
                    Ok(outcome) => return Ok(outcome?),
                    Err(RecvTimeoutError::Timeout) => Python::attach(|py| py.check_signals())?,
                    Err(_) => return Err(Failure::Store(strandline::Error::Unknown)),
                }
            }
        })
    }
}

/// Calls `poll` with short timeouts until it returns something or `timeout` has passed.
pub(crate) fn poll_until<T: Send>(
    py: Python<'_>,
    timeout: Duration,
    mut poll: impl FnMut(Duration) -> strandline::Result<Option<T>> + Send,
) -> Result<Option<T>> {
    let began = std::time::Instant::now();
    loop {
        let left = timeout.saturating_sub(began.elapsed());
        let found = py.detach(|| poll(left.min(SIGNAL_INTERVAL)))?;
        if found.is_some() || left <= SIGNAL_INTERVAL {
            return Ok(found);
        }
        py.check_signals()?;
    }
}
