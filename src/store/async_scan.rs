//! Lets a scan go on without blocking the caller's thread.
//!
//! ```text
//!              +--> in memory, on the caller's thread --miss--+
//!   position --+                                              v
//!      ^---------- one batch, read by a job of `cold_reads` --+
//! ```
//!
//! The *position* is the range of keys that have not been examined. A miss pauses the scan's
//! [`Merge`], so a job starts another scan at the position, waits for the disk, and returns a batch
//! of rows with the position after them. The merge takes those rows, and then tries the caller's
//! thread again. By then the table's read-ahead has often brought the next blocks into the page
//! cache.
//!
//! Batches start small, so that a caller who wants one row causes few reads, and double up to a
//! bound. The merge's budget limits both a batch and the time for which a caller's task does not
//! yield.
//!
//! All state is in the `AsyncScan` and none in a future of the caller, so a wait can be abandoned
//! and resumed at any time.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use strandline_disk::canary;
use strandline_engine::ScanStep;

use super::Store;
use crate::Result;
use crate::keys::merge::{Batch, Merge, Row, Unread, spend};
use crate::keys::range::Bounds;

/// The budget of the largest batch, and of a task between two yields. A batch thus has at most 1
/// MiB and one more row.
const UNITS_MAX: usize = 1024;

/// The budget of the first batch.
const UNITS_MIN: usize = 16;

/// The state of a scan that is polled, besides its merge.
pub(crate) struct AsyncScan {
    store: Arc<Store>,
    /// The work that may be done before the task yields.
    budget: usize,
    job: Option<Pin<Box<dyn Future<Output = Result<Batch>> + Send>>>,
    /// The budget of the next batch.
    batch_units: usize,
}

impl AsyncScan {
    /// Takes over the waiting of `merge`, which must be new.
    pub(crate) fn new(store: Arc<Store>, merge: &mut Merge) -> Self {
        merge.never_wait();
        Self { store, budget: UNITS_MAX, job: None, batch_units: UNITS_MIN }
    }

    /// Returns the budget for the next step of `merge`, once that may be taken.
    #[inline(always)]
    pub(crate) fn poll_budget(
        &mut self,
        context: &mut Context<'_>,
        merge: &mut Merge,
    ) -> Poll<Result<&mut usize>> {
        if self.job.is_some() || self.budget == 0 {
            ready!(self.poll_resume(context, merge))?;
        }
        Poll::Ready(Ok(&mut self.budget))
    }

    /// Waits for the job, and lets the executor run other tasks if the budget is used up.
    fn poll_resume(&mut self, context: &mut Context<'_>, merge: &mut Merge) -> Poll<Result<()>> {
        if let Some(job) = &mut self.job {
            let batch = ready!(job.as_mut().poll(context));
            self.job = None;
            merge.supply(batch?);
        }
        if self.budget > 0 {
            return Poll::Ready(Ok(()));
        }

        self.budget = UNITS_MAX;
        context.waker().wake_by_ref();
        Poll::Pending
    }

    /// Gives up the rows that are being read, because the merge has been restarted.
    pub(crate) fn cancel(&mut self) {
        self.job = None;
    }

    /// Starts to read what a step has missed.
    pub(crate) fn read(&mut self, unread: Unread) {
        let units = self.batch_units;
        self.batch_units = UNITS_MAX.min(2 * units);

        let store = Arc::clone(&self.store);
        let read = move || read_batch(unread, units);
        self.job = Some(Box::pin(async move {
            let batch = store.cold_reads.run_alone(read).await;

            // If the store was closed meanwhile, its files may be gone, which is not corruption.
            store.lifecycle.check().and(batch)
        }));
    }
}

/// Reads until `budget` is used up, waiting for the disk.
fn read_batch(unread: Unread, mut budget: usize) -> Batch {
    let Unread { view, keyspace, keys, direction, reads_values } = unread;
    let mut scan = view.scan_between(keyspace, (&keys.start, keys.end.as_deref()), direction, true);
    if !reads_values {
        scan.skip_values();
    }

    let mut rows = VecDeque::new();
    loop {
        let step = scan.step(&mut budget);
        let key = scan.key().unwrap_or_default();
        match step {
            Ok(ScanStep::Found) => {
                spend(&mut budget, key, scan.value());
                let value = scan.value().cloned();
                rows.push_back(Ok(Row { key: key.to_vec(), value, value_len: scan.value_len() }));
            }
            Ok(ScanStep::Paused) => {
                let mut rest = Bounds::of_range(scan.rest());
                if canary!("library/async-scan-resumes-late") {
                    rest.pass(key, direction);
                }
                return Batch { rows, rest };
            }
            end => {
                rows.extend(end.err().map(Err));
                return Batch { rows, rest: Bounds::empty() };
            }
        }
    }
}
