//! Helpers for locks, threads and deadlines.

use std::io;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::thread::JoinHandle;

use futures_timer::Delay;
pub(crate) use strandline_disk::sync::lock;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use crate::{Error, Result};

pub(crate) fn join<T>(thread: JoinHandle<T>) -> Result<T> {
    let name = thread.thread().name().unwrap_or("?").to_owned();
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
        let (report, started) = std::sync::mpsc::channel();
        let mut builder = Builder::new_current_thread();
        builder.enable_all().thread_name(format!("{name}-blocking"));

        // The new thread builds the runtime, because an async caller must never drop one.
        let run = move || match builder.build() {
            Ok(runtime) => {
                let _ = report.send(Ok(runtime.handle().clone()));
                runtime.block_on(async {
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

        let thread = std::thread::Builder::new().name(name.into()).spawn(run)?;
        let runtime = started.recv().map_err(io::Error::other)??;
        Ok(RuntimeThread { runtime, stop, thread })
    }

    /// Cancels all tasks, and waits for the thread unless that is the caller.
    pub(crate) fn stop(self) -> Result<()> {
        drop(self.stop);
        let is_caller = self.thread.thread().id() == std::thread::current().id();
        if is_caller { Ok(()) } else { join(self.thread) }
    }
}
