//! Waits for a store without the global interpreter lock, and without making Ctrl-C wait too.
//!
//! Python runs its signal handlers only when native code returns or asks it to. A call of a
//! replicated store can wait long for other nodes, so it runs on another thread while the caller
//! checks for signals. The change feed waits in short intervals for the same reason.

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

/// Runs the function that the user has passed to `transact`, and marks this thread meanwhile.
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
    /// Runs `work`, on a new thread if it may wait for other nodes. If a signal handler raises an
    /// exception, this returns at once, but that thread still finishes the work.
    pub(crate) fn run<T: Send + 'static>(
        self,
        py: Python<'_>,
        work: impl FnOnce() -> strandline::Result<T> + Send + 'static,
    ) -> Result<T> {
        // A retried transaction may hold a *key lock*, which makes conflicting writes of other
        // threads wait. A call from its body must stay on this thread, or it would wait for that
        // lock.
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
                    // The thread has panicked, so the work may or may not have taken effect.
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
