//! The native part of `strandline/_loop.py`, which awaits the library's futures in `asyncio`.
//!
//! A task polls its [`Call`] on the thread of the event loop. The threads that wake a future must
//! not wait for the GIL, so they use the loop's [`Notifier`]: they note the number of the call, and
//! write a byte to a socket that the loop watches. Calls that end together share that byte.

use std::io::Write;
use std::net::TcpStream;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use strandline_disk::sync::lock;

use crate::errors::Result;

type Work = Pin<Box<dyn Future<Output = Result<Py<PyAny>>> + Send>>;

/// A call that does nothing until it is polled.
#[pyclass(frozen)]
pub(crate) struct Call(Mutex<Option<Work>>);

impl Call {
    /// Creates a call whose result is that of `future`.
    pub(crate) fn new<T: for<'py> IntoPyObject<'py>>(
        future: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Self {
        Self::then(future, |py, output| Ok(output.into_py_any(py)?))
    }

    /// Creates a call whose result is what `convert` makes of that of `future`.
    pub(crate) fn then<T>(
        future: impl Future<Output = Result<T>> + Send + 'static,
        convert: impl FnOnce(Python<'_>, T) -> Result<Py<PyAny>> + Send + 'static,
    ) -> Self {
        Self(Mutex::new(Some(Box::pin(async move {
            let output = future.await?;
            Python::attach(|py| convert(py, output))
        }))))
    }

    fn poll_with(this: Bound<'_, Self>, waker: &Waker) -> Result<Py<PyAny>> {
        // The work can run Python code, so it is taken out of the mutex meanwhile.
        let work = lock(&this.get().0).take();
        let mut work = work.ok_or_else(|| PyRuntimeError::new_err("the call has ended"))?;
        if let Poll::Ready(output) = work.as_mut().poll(&mut Context::from_waker(waker)) {
            return output;
        }
        *lock(&this.get().0) = Some(work);
        Ok(this.into_any().unbind())
    }
}

#[pymethods]
impl Call {
    /// Returns the result, or this call itself if it has to wait.
    fn poll(this: Bound<'_, Self>) -> Result<Py<PyAny>> {
        Self::poll_with(this, Waker::noop())
    }

    /// Like `poll`, but `notifier` reports `number` once the call should be polled again.
    fn poll_or_notify(
        this: Bound<'_, Self>,
        notifier: &Notifier,
        number: u64,
    ) -> Result<Py<PyAny>> {
        Self::poll_with(this, &notifier.waker(number))
    }

    /// Drops the future now. The traceback of a cancelled task can keep the call alive for long.
    fn close(&self) {
        let work = lock(&self.0).take();
        drop(work);
    }
}

/// Tells an event loop which of its calls can continue.
#[pyclass(frozen)]
pub(crate) struct Notifier(Arc<Woken>);

struct Woken {
    /// The library's threads take this lock too, but only briefly. A child of `fork` has new
    /// notifiers.
    numbers: Mutex<Vec<u64>>,
    /// Writes take turns. Wine refuses one that overlaps another, even if the loop has read all.
    socket: Mutex<TcpStream>,
}

impl Notifier {
    /// Returns a waker that reports `number`.
    pub(super) fn waker(&self, number: u64) -> Waker {
        Arc::new(Ticket { notifier: Arc::clone(&self.0), number }).into()
    }
}

#[pymethods]
impl Notifier {
    /// Takes over `socket`, which is one end of a `socket.socketpair`.
    #[new]
    #[allow(unsafe_code)]
    fn new(socket: &Bound<'_, PyAny>) -> PyResult<Self> {
        let detached = socket.call_method0("detach")?.extract()?;

        // SAFETY: the socket object has given up its descriptor, so nothing else owns it.
        #[cfg(unix)]
        let socket = unsafe { std::os::fd::FromRawFd::from_raw_fd(detached) };
        // SAFETY: as above.
        #[cfg(windows)]
        let socket = unsafe { std::os::windows::io::FromRawSocket::from_raw_socket(detached) };
        // The pair is a TCP connection there, which would hold a byte until the last is acknowledged.
        #[cfg(windows)]
        TcpStream::set_nodelay(&socket, true)?;
        Ok(Self(Arc::new(Woken { numbers: Mutex::default(), socket: Mutex::new(socket) })))
    }

    /// Returns the numbers that were woken since the last call. Read the socket first.
    fn take(&self) -> Vec<u64> {
        std::mem::take(&mut lock(&self.0.numbers))
    }
}

struct Ticket {
    notifier: Arc<Woken>,
    number: u64,
}

impl Wake for Ticket {
    fn wake(self: Arc<Self>) {
        let mut numbers = lock(&self.notifier.numbers);
        let is_first = numbers.is_empty();
        numbers.push(self.number);
        drop(numbers);

        // This fails only if the loop is gone, or has bytes to read already.
        if is_first {
            let _ = lock(&self.notifier.socket).write_all(&[0]);
        }
    }
}
