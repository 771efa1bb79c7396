//! Helpers for locks, threads and deadlines.

use std::io;
use std::pin::{Pin, pin};
use std::task::Poll;

use tokio::sync::oneshot;

use crate::platform::channel;
use crate::platform::clock::Delay;
use crate::platform::task::{Handle, Runtime};
pub(crate) use crate::platform::thread::lock;
use crate::platform::thread::{self, JoinHandle};
use crate::{Error, Result};

pub(crate) fn join<T>(thread: JoinHandle<T>) -> Result<T> {
    let name = thread.name().to_owned();
    thread.join().map_err(|_| Error::Panicked(name))
}

/// Runs `future` until it finishes or `deadline` passes. The future is polled first.
pub(crate) async fn until<T>(deadline: &mut Delay, future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(future);
    std::future::poll_fn(|context| match future.as_mut().poll(context) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => Pin::new(&mut *deadline).poll(context).map(|()| None),
    })
    .await
}

/// A thread that runs a Tokio runtime of its own.
pub(crate) struct RuntimeThread {
    pub(crate) runtime: Handle,
    /// Dropping it ends the thread.
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl RuntimeThread {
    /// Starts a thread that runs `main` and all spawned tasks, until `main` ends or it is stopped.
    pub(crate) fn start(
        name: &str,
        main: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<RuntimeThread> {
        let (stop, stopped) = oneshot::channel();
        let (report, started) = channel::bounded(1);
        let own_name = name.to_owned();

        // The new thread builds the runtime, because an async caller must never drop one.
        let run = move || match Runtime::new(&own_name) {
            Ok(runtime) => {
                runtime.block_on(async {
                    let _ = report.send(Ok(Handle::current()));
                    tokio::select! {
                        () = main => {}
                        _ = stopped => {}
                    }
                });
                // A blocking task may be a pending DNS lookup, or wait for this thread to end.
                runtime.shutdown_background();
            }
            Err(error) => _ = report.send(Err(error)),
        };

        let thread = thread::spawn(name, run)?;
        let runtime = started.recv().map_err(io::Error::other)??;
        Ok(RuntimeThread { runtime, stop, thread })
    }

    /// Cancels all tasks, and waits for the thread unless that is the caller.
    pub(crate) fn stop(self) -> Result<()> {
        drop(self.stop);
        if self.thread.is_current() { Ok(()) } else { join(self.thread) }
    }
}
