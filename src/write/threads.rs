//! Threads that a store starts on demand, and waiting for a future without a runtime.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{JoinHandle, Thread};
use std::time::{Duration, Instant};

use event_listener::Event;
use strandline_engine as engine;

use crate::Result;
use crate::store::lock;

/// A thread that is joined on drop. Declare it after the sender whose drop stops it.
pub(crate) struct Joined(Option<JoinHandle<()>>);

impl Joined {
    pub(crate) fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> Result<Self> {
        let thread =
            std::thread::Builder::new().name(name.into()).spawn(run).map_err(|source| {
                let (operation, path) = ("thread start", name.into());
                strandline_wal::Error::Io { operation, path, offset: 0, source }
            })?;
        Ok(Self(Some(thread)))
    }
}

impl Drop for Joined {
    fn drop(&mut self) {
        // Waking a task can drop it, and with it the last handle, on the thread itself.
        let is_other =
            |thread: &JoinHandle<()>| thread.thread().id() != std::thread::current().id();
        if let Some(thread) = self.0.take().filter(is_other) {
            let _ = thread.join();
        }
    }
}

/// Syncs the WAL at a fixed interval. Its thread runs only while there are unsynced writes.
pub(super) struct PeriodicSync {
    interval: Duration,
    is_running: Arc<AtomicBool>,
    thread: Mutex<Option<(mpsc::Sender<()>, Joined)>>,
}

impl PeriodicSync {
    pub(super) fn new(interval: Duration) -> Self {
        Self { interval, is_running: Arc::default(), thread: Mutex::default() }
    }

    /// Makes sure that a write that was just appended is synced within the interval, and that
    /// `synced` is then notified.
    pub(super) fn cover(&self, engine: &engine::Db, synced: &Arc<Event>) -> Result<()> {
        if self.is_running.load(Ordering::SeqCst) {
            return Ok(());
        }
        let mut thread = lock(&self.thread);
        if self.is_running.swap(true, Ordering::SeqCst) {
            return Ok(());
        }

        let (stop, stopped) = mpsc::channel();
        let (wal, synced) = (engine.log().clone(), Arc::clone(synced));
        let (interval, is_running) = (self.interval, Arc::clone(&self.is_running));
        let started = Joined::spawn("strandline-sync", move || {
            while stopped.recv_timeout(interval) == Err(mpsc::RecvTimeoutError::Timeout) {
                // The flag is cleared before the last sync, so that a write either is covered by it
                // or starts the next thread.
                let was_idle = wal.durable() >= wal.last();
                if was_idle {
                    is_running.store(false, Ordering::SeqCst);
                }
                // A failed sync stops the WAL, so the next write reports it.
                let _ = wal.sync();
                synced.notify(usize::MAX);
                if was_idle {
                    return;
                }
            }
        });

        match started {
            Ok(started) => *thread = Some((stop, started)),
            Err(_) => {
                // The write has taken effect and cannot be refused any more.
                self.is_running.store(false, Ordering::SeqCst);
                engine.log().sync()?;
            }
        }
        Ok(())
    }
}

/// Runs `future` on this thread until it finishes or `timeout` passes.
pub(crate) fn block_on<T>(timeout: Duration, future: impl Future<Output = T>) -> Option<T> {
    struct Unpark(Thread);

    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }

    let (mut future, began) = (pin!(future), Instant::now());
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Some(output);
        }
        std::thread::park_timeout(timeout.checked_sub(began.elapsed())?);
    }
}
