//! Runs a call that has no future on another thread, so that Ctrl-C can end the wait for it.
//!
//! The thread finishes an interrupted call, and then ends. Otherwise it is kept for the next call.

use std::cell::Cell;
use std::sync::{Mutex, mpsc};
use std::thread;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use strandline::Error;
use strandline_disk::platform::fork;
use strandline_disk::sync::lock;

use super::blocking::{SIGNAL_INTERVAL, block_on};
use super::green::{self, may_have_hub};
use crate::errors::Result;

/// For how many signal intervals an interrupted call waits for its cancelled work to end.
const CANCEL_INTERVALS_MAX: usize = 40;

const SIGINT: i32 = 2;

/// The worker that has no call.
static IDLE: Mutex<Option<Worker>> = Mutex::new(None);

/// The native function behind `signal.signal`.
static SET_HANDLER: PyOnceLock<Py<PyAny>> = PyOnceLock::new();

/// A thread that ends once this is dropped and its call has returned.
struct Worker {
    calls: mpsc::Sender<Box<dyn FnOnce() + Send>>,
    /// The value of [`fork::count`] in the process that has the thread.
    forks: u64,
}

impl Worker {
    fn take() -> std::io::Result<Self> {
        let idle = lock(&IDLE).take();
        match idle {
            Some(idle) if idle.forks == fork::count() => return Ok(idle),
            // The thread of the parent process may have held a lock of the channel.
            inherited => std::mem::forget(inherited),
        }

        let (calls, received) = mpsc::channel::<Box<dyn FnOnce() + Send>>();
        thread::Builder::new().name("strandline-call".into()).spawn(move || {
            for call in received {
                call();
            }
        })?;
        Ok(Self { calls, forks: fork::count() })
    }
}

pub(crate) fn prepare(py: Python<'_>) -> PyResult<()> {
    green::prepare(py)?;
    let load = || py.import("_signal")?.getattr("signal").map(Bound::unbind);
    SET_HANDLER.get_or_try_init(py, load).map(drop)
}

/// Returns whether Ctrl-C can reach this thread. Python runs its handlers only on the main one.
pub(crate) fn handles_signals(py: Python<'_>) -> bool {
    thread_local! {
        /// The answer, and the [`fork::count`] for which it holds. The thread that forks becomes
        /// the main thread of the child.
        static KNOWN: Cell<Option<(bool, u64)>> = const { Cell::new(None) };
    }
    if let Some((is_main, _)) = KNOWN.get().filter(|(_, forks)| *forks == fork::count()) {
        return is_main;
    }

    // `threading` gives wrong answers once gevent has patched it, so the interpreter is asked. It
    // refuses any handler on another thread with `ValueError`, and this one with `TypeError`.
    let refusal = SET_HANDLER.get(py).and_then(|set| set.call1(py, (SIGINT, py.None())).err());
    let is_main = !refusal.is_some_and(|error| error.is_instance_of::<PyValueError>(py));
    KNOWN.set(Some((is_main, fork::count())));
    is_main
}

/// Runs `work` without the GIL: on another thread if Ctrl-C or a greenlet may need this one, and
/// else here.
pub(crate) fn interruptibly<T: Send + 'static>(
    py: Python<'_>,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    if handles_signals(py) || may_have_hub(py) { in_thread(py, work) } else { py.detach(work) }
}

/// Runs `work` on another thread, which finishes it even if the call is interrupted.
pub(crate) fn in_thread<T: Send + 'static>(
    py: Python<'_>,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    in_thread_or_cancel(py, work, || false)
}

/// Like [`in_thread`], but after an interruption it calls `cancel`, which returns whether the work
/// will end soon. That is repeated for a while, because the work may not have begun yet.
pub(crate) fn in_thread_or_cancel<T: Send + 'static>(
    py: Python<'_>,
    work: impl FnOnce() -> Result<T> + Send + 'static,
    cancel: impl Fn() -> bool + Sync,
) -> Result<T> {
    // The simulated disk of a crash test does not reach a new thread on every system. And a store
    // must still close when the process cannot start any more threads.
    let Some(Ok(worker)) = (!strandline::testing::is_running()).then(Worker::take) else {
        return py.detach(work);
    };

    let (reply, outcome) = async_channel::bounded(1);
    let call = move || drop(reply.try_send(work()));
    worker.calls.send(Box::new(call)).expect("an idle worker waits for calls");

    let received = block_on(py, outcome.recv()).inspect_err(|_| {
        py.detach(|| {
            for _ in 0..CANCEL_INTERVALS_MAX {
                if outcome.is_closed() || !cancel() {
                    break;
                }
                thread::sleep(SIGNAL_INTERVAL);
            }
        });
    })?;

    // Without a reply the thread has panicked, so the work may or may not have taken effect.
    let output = received.map_err(|_| Error::Unknown)?;
    lock(&IDLE).get_or_insert(worker);
    output
}
