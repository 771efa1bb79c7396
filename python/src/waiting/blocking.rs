//! Blocks the caller without holding up other threads, and without making Ctrl-C wait.
//!
//! A future is polled with the GIL, which is released only if it is pending. Python runs its signal
//! handlers only when native code returns or asks it to, so the thread sleeps in short intervals.

use std::cell::Cell;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use pyo3::prelude::*;

use super::green::{Sleeper, may_have_hub, off_stack};
use crate::errors::Result;

/// How often a waiting thread lets Python handle its signals.
pub(crate) const SIGNAL_INTERVAL: Duration = Duration::from_millis(50);

/// How long a future that keeps working may hold the GIL. It is Python's own default.
const SWITCH_INTERVAL: Duration = Duration::from_millis(5);

struct Signal {
    thread: Thread,
    is_raised: AtomicBool,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_raised.store(true, Ordering::Release);
        self.thread.unpark();
    }
}

/// Lets one thread sleep until a future wakes it.
struct Parker {
    signal: Arc<Signal>,
    waker: Waker,
    last_release: Cell<Instant>,
}

impl Parker {
    fn new() -> Self {
        let signal = Arc::new(Signal { thread: thread::current(), is_raised: false.into() });
        Self { waker: Arc::clone(&signal).into(), signal, last_release: Instant::now().into() }
    }

    fn with<T>(mut work: impl FnMut(&Parker) -> T) -> T {
        thread_local! {
            static PARKER: Parker = Parker::new();
        }
        PARKER.try_with(&mut work).unwrap_or_else(|_| work(&Parker::new()))
    }

    /// Returns once a pending future should be polled again, or after `limit`.
    #[cold]
    fn pause(&self, py: Python<'_>, limit: Duration) -> PyResult<()> {
        // A long scan wakes itself, to let others run.
        let is_woken = self.signal.is_raised.swap(false, Ordering::Acquire);
        if is_woken && self.last_release.get().elapsed() < SWITCH_INTERVAL {
            return Ok(());
        }

        py.detach(|| thread::park_timeout(if is_woken { Duration::ZERO } else { limit }));
        self.signal.is_raised.swap(false, Ordering::Acquire);
        self.last_release.set(Instant::now());
        py.check_signals()
    }
}

/// Calls `poll` until it is ready, or for at most `timeout`. No other thread may point into what it
/// keeps on the stack; see [`off_stack`].
#[inline]
fn poll_within<T>(
    py: Python<'_>,
    timeout: Option<Duration>,
    mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
) -> PyResult<Option<T>> {
    let limit = timeout.map(|timeout| (Instant::now(), timeout));
    Parker::with(|parker| {
        let mut sleeper: Option<Sleeper<'_>> = None;
        loop {
            let waker = sleeper.as_ref().map_or(&parker.waker, |sleeper| &sleeper.waker);
            if let Poll::Ready(output) = poll(&mut Context::from_waker(waker)) {
                return Ok(Some(output));
            }

            let left = limit.map(|(began, timeout)| timeout.saturating_sub(began.elapsed()));
            if left == Some(Duration::ZERO) {
                return Ok(None);
            }
            if let Some(sleeper) = &sleeper {
                sleeper.pause(left)?;
                continue;
            }

            // A new sleeper must poll before it pauses, so that the future gets its waker.
            sleeper = Sleeper::new(py)?;
            if sleeper.is_none() {
                parker.pause(py, left.map_or(SIGNAL_INTERVAL, |left| left.min(SIGNAL_INTERVAL)))?;
            }
        }
    })
}

/// Like [`poll_within`], without a timeout.
#[inline]
pub(crate) fn poll_until<T>(
    py: Python<'_>,
    poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
) -> PyResult<T> {
    Ok(poll_within(py, None, poll)?.expect("only a timeout ends the wait without an output"))
}

/// Returns the output of `future`. If a signal handler raises an exception, the future is dropped.
#[inline]
pub(crate) fn block_on<T>(py: Python<'_>, future: impl Future<Output = T>) -> PyResult<T> {
    if may_have_hub(py) {
        return off_stack(future, |mut future| {
            poll_until(py, |context| future.as_mut().poll(context))
        });
    }
    let mut future = pin!(future);
    poll_until(py, |context| future.as_mut().poll(context))
}

/// Like [`block_on`], for a future that can fail itself.
#[inline]
pub(crate) fn wait<T>(py: Python<'_>, future: impl Future<Output = Result<T>>) -> Result<T> {
    block_on(py, future)?
}

/// Like [`wait`], for a future whose polls can block. Returns `None` after `timeout`.
pub(crate) fn wait_without_gil<T: Send>(
    py: Python<'_>,
    timeout: Duration,
    future: impl Future<Output = Result<T>> + Send,
) -> Result<Option<T>> {
    let output = off_stack(future, |mut future| {
        poll_within(py, Some(timeout), |context| {
            let waker = context.waker();
            py.detach(|| future.as_mut().poll(&mut Context::from_waker(waker)))
        })
    });
    output?.transpose()
}
