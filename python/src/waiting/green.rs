//! The native part of `strandline/_green.py`, which lets other greenlets run while a call waits.

use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;
use std::time::Duration;

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyDict, PyString};
use strandline::Error;
use strandline_disk::platform::fork;

use super::event_loop::Notifier;
use crate::errors::Failure;

/// `sys.modules`, and the function `waiting`.
static GLOBALS: PyOnceLock<(Py<PyDict>, Py<PyAny>)> = PyOnceLock::new();

pub(super) fn prepare(py: Python<'_>) -> PyResult<()> {
    let load = || -> PyResult<_> {
        let modules = py.import("sys")?.getattr("modules")?.cast_into::<PyDict>()?;
        Ok((modules.unbind(), py.import("strandline._green")?.getattr("waiting")?.unbind()))
    };
    GLOBALS.get_or_try_init(py, load).map(drop)
}

#[inline]
fn is_imported(name: &Bound<'_, PyString>) -> bool {
    let py = name.py();
    GLOBALS.get(py).is_some_and(|(modules, _)| modules.bind(py).contains(name).unwrap_or(false))
}

/// Returns whether any Python code may switch to another stack of its thread.
#[inline]
pub(crate) fn has_greenlets(py: Python<'_>) -> bool {
    is_imported(intern!(py, "greenlet"))
}

/// Returns whether a call that blocks its thread may hold up the greenlet that it waits for.
#[inline]
pub(crate) fn may_have_hub(py: Python<'_>) -> bool {
    has_greenlets(py)
        && (is_imported(intern!(py, "gevent")) || is_imported(intern!(py, "eventlet")))
}

/// Lets one greenlet sleep until a future wakes it.
pub(super) struct Sleeper<'py> {
    waiting: Bound<'py, PyAny>,
    number: u64,
    pub waker: Waker,
}

impl<'py> Sleeper<'py> {
    /// Returns `None` if the caller may block its thread.
    pub(super) fn new(py: Python<'py>) -> PyResult<Option<Self>> {
        static NUMBERS: AtomicU64 = AtomicU64::new(0);

        let Some((_, waiting)) = GLOBALS.get(py).filter(|_| may_have_hub(py)) else {
            return Ok(None);
        };
        let waiting = waiting.bind(py).call0()?;
        if waiting.is_none() {
            return Ok(None);
        }
        let number = NUMBERS.fetch_add(1, Ordering::Relaxed);
        let notifier = waiting.getattr(intern!(py, "notifier"))?.cast_into::<Notifier>()?;
        Ok(Some(Self { waker: notifier.get().waker(number), waiting, number }))
    }

    /// Returns once a pending future should be polled again, or after `limit`.
    pub(super) fn pause(&self, limit: Option<Duration>) -> PyResult<()> {
        let forks = fork::count();
        let arguments = (self.number, limit.map(|limit| limit.as_secs_f64()));
        self.waiting.call_method1(intern!(self.waiting.py(), "pause"), arguments)?;

        // A greenlet survives a `fork`, unlike the threads that would complete its future.
        if forks == fork::count() { Ok(()) } else { Err(Failure::from(Error::Forked).into()) }
    }
}

/// Calls `drive` with `future` on the heap. Other threads can point into a pending future, and the
/// stack of a sleeping greenlet is overwritten by the next one.
#[inline(never)]
pub(super) fn off_stack<F: Future, T>(future: F, drive: impl FnOnce(Pin<&mut F>) -> T) -> T {
    let forks = fork::count();
    let mut future = Box::pin(future);
    let output = drive(future.as_mut());

    // A thread of the parent process may have held a lock that its destructor needs.
    if forks != fork::count() {
        std::mem::forget(future);
    }
    output
}
