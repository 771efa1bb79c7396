//! A future that resolves when appended records are durable.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use crate::driver::waiters::Task;
use crate::{Lsn, Result, Wal};

/// A handle to appended records. Call [`wait`](Ticket::wait), or await it on any runtime.
///
/// Dropping a ticket does not cancel the append. The records are written with the next group that a
/// caller waits for. The write for an awaited ticket is performed as follows:
///
/// | options of the log | writer |
/// |---|---|
/// | default | a waiting thread, or a thread of the [pool](crate::pool) |
/// | with [`events`](crate::Options::events) | the event loop, with [`Wal::pump`] |
/// | without [`background`](crate::Options::background) | the caller, with [`Wal::pump`] |
///
/// The waker is called by the thread that completes the write, outside the log's lock.
///
/// ```
/// # use strandline_wal::{Options, Wal, disk::RealDisk};
/// # let dir = std::env::temp_dir().join(format!("strandline-ticket-{}", std::process::id()));
/// # let disk = std::sync::Arc::new(RealDisk::open(&dir, None)?);
/// # let (wal, _) = Wal::open(disk, &dir, Options::default())?;
/// let ticket = wal.submit(&[b"one", b"two"])?; // does not wait for the disk
/// assert_eq!(ticket.lsn().0, 2);
/// ticket.wait()?; // both records are durable
/// wal.submit(&[b"three"])?.wait()?; // or use `.await`
/// # wal.close()?;
/// # std::fs::remove_dir_all(&dir)?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[must_use = "the records are not written until a caller waits for them or for later ones"]
pub struct Ticket {
    wal: Wal,
    lsn: Lsn,
    /// Set by the first poll.
    task: Option<Arc<Task>>,
}

impl std::fmt::Debug for Ticket {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Ticket").field("lsn", &self.lsn).finish_non_exhaustive()
    }
}

impl Ticket {
    pub(super) fn new(wal: Wal, lsn: Lsn) -> Self {
        Self { wal, lsn, task: None }
    }

    /// The LSN of the last record.
    pub fn lsn(&self) -> Lsn {
        self.lsn
    }

    /// Whether all of the records are durable.
    pub fn is_durable(&self) -> bool {
        self.wal.shared.lock().waiters.acknowledged >= self.lsn
    }

    /// Blocks until the records are durable, and returns the LSN of the last one.
    ///
    /// # Errors
    ///
    /// As for [`Wal::wait`].
    pub fn wait(self) -> Result<Lsn> {
        self.wal.wait(self.lsn).map(|()| self.lsn)
    }
}

impl Future for Ticket {
    type Output = Result<Lsn>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<Lsn>> {
        let lsn = self.lsn;
        let is_durable = match &self.task {
            Some(task) => task.poll(context.waker()),
            None => {
                let task = self.task.insert(Task::new(context.waker())).clone();
                self.wal.shared.register_task(lsn, task)
            }
        };
        match is_durable {
            None => Poll::Pending,
            Some(true) => Poll::Ready(Ok(lsn)),
            Some(false) => {
                let core = &self.wal.shared.lock().core;
                Poll::Ready(Err(core.failure().unwrap_or_else(|| core.out_of_range(lsn))))
            }
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.cancel();
        }
    }
}
