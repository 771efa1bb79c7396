//! The threads for async writes and for the periodic sync. Each stops when its handle is dropped.

use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use strandline_engine as engine;

use super::writer::{Write, Writer};
use crate::{Error, Position, Result};

/// The number of async writes that can be queued, and that one round of the thread takes.
const QUEUE_LEN: usize = 1024;

/// A thread that is joined on drop. Declare it after the sender whose drop stops it.
struct Joined(Option<JoinHandle<()>>);

impl Joined {
    fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> Result<Self> {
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

type Job = (Write, async_channel::Sender<Result<Position>>);

/// Commits writes on behalf of futures. Even an append can block, on backpressure or on a new WAL
/// segment, so none of a write runs on the executor.
pub(super) struct AsyncQueue {
    jobs: async_channel::Sender<Job>,
    _thread: Joined,
}

impl AsyncQueue {
    pub(super) fn start(writer: Arc<Writer>) -> Result<Self> {
        let (jobs, queue) = async_channel::bounded::<Job>(QUEUE_LEN);
        let _thread = Joined::spawn("strandline-async", move || {
            while let Ok(first) = queue.recv_blocking() {
                // Append everything that is queued before waiting, so that it shares one fsync.
                let others = std::iter::from_fn(|| queue.try_recv().ok());
                let round = std::iter::once(first).chain(others).take(QUEUE_LEN);
                let appended: Vec<_> =
                    round.map(|(write, reply)| (writer.append(&write), reply)).collect();
                for (appended, reply) in appended {
                    // The future may have been dropped.
                    let _ = reply.try_send(appended.and_then(|it| writer.finish(it)));
                }
            }
        })?;
        Ok(Self { jobs, _thread })
    }

    pub(super) async fn commit(&self, write: Write) -> Result<Position> {
        let (reply, result) = async_channel::bounded(1);
        self.jobs.send((write, reply)).await.map_err(|_| thread_panicked())?;
        result.recv().await.map_err(|_| thread_panicked())?
    }
}

fn thread_panicked() -> Error {
    let reason = "the thread for async writes panicked; reopen the store".into();
    engine::Error::Stopped { reason }.into()
}

/// Syncs the WAL at a fixed interval if it has writes that are not durable.
pub(super) struct PeriodicSync {
    _stop: mpsc::Sender<()>,
    _thread: Joined,
}

impl PeriodicSync {
    pub(super) fn start(engine: engine::Db, interval: Duration) -> Result<Self> {
        let (_stop, stopped) = mpsc::channel();
        let _thread = Joined::spawn("strandline-sync", move || {
            while stopped.recv_timeout(interval) == Err(mpsc::RecvTimeoutError::Timeout) {
                if engine.durable() < engine.applied() {
                    // A failed sync stops the WAL, so the next write reports it.
                    let _ = engine.log().sync();
                }
            }
        })?;
        Ok(Self { _stop, _thread })
    }
}
