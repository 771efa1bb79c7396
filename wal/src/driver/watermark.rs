//! Saves the [watermark](crate::format::watermark) in the background. No commit waits for it. The
//! watermark is a copy of the durable LSN in a separate file, by which recovery notices that the
//! disk has lost synced writes.
//!
//! A completed write starts a timer unless one is running, and the watermark is saved when the
//! timer expires. An idle log therefore has no timer. This is a separate job on the thread pool,
//! because the [worker](super::worker) can spend seconds on preallocating one segment.

use std::sync::Arc;
use std::time::Duration;

use strandline_disk::pool::{Job, JobClass, Next};

use super::{Shared, State, lock};
use crate::Result;
use crate::format::watermark::Watermark;

/// The time from a commit to the write of the watermark. It bounds the writes that a disk can lose
/// unnoticed, and limits a busy log to five more syncs per second.
const DELAY: Duration = Duration::from_millis(200);
/// The pause after a failed write of the watermark.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The saved watermark and the job that renews it. It is kept under the log's lock.
pub(super) struct WatermarkSaver {
    saved: Option<Watermark>,
    job: Option<Job>,
    /// Whether the job will run without being woken again.
    is_scheduled: bool,
}

impl WatermarkSaver {
    pub(super) fn new(saved: Option<Watermark>) -> Self {
        Self { saved, job: None, is_scheduled: false }
    }

    /// Takes the job of a closed log, so that the caller can stop it.
    pub(super) fn detach(&mut self) -> Option<Job> {
        self.job.take()
    }
}

impl State {
    /// Implements [`Wal::is_watermark_current`](crate::Wal::is_watermark_current).
    pub(crate) fn is_watermark_current(&self) -> bool {
        self.watermark.saved.is_some() && self.watermark.saved == self.core.watermark()
    }

    fn unsaved_watermark(&self) -> Option<Watermark> {
        self.core.watermark().filter(|current| Some(*current) != self.watermark.saved)
    }

    /// Starts the timer if the saved watermark has fallen behind.
    pub(super) fn schedule_watermark(&mut self) {
        if !self.watermark.is_scheduled
            && let Some(job) = &self.watermark.job
            && self.unsaved_watermark().is_some()
        {
            job.wake();
            self.watermark.is_scheduled = true;
        }
    }
}

impl Shared {
    /// Starts the job, which serves the log until it is closed.
    pub(super) fn start_watermark_job(self: &Arc<Self>) -> Result<()> {
        let log = Arc::downgrade(self);
        let mut has_waited = false;
        let job = Job::new(JobClass::Log, move || {
            let Some(shared) = log.upgrade() else { return Next::WhenWoken };
            if has_waited && shared.save_watermark().is_err() {
                return Next::After(RETRY_DELAY);
            }

            let mut state = shared.lock();
            // The first call after a wake-up only starts the timer. A later call has just saved the
            // watermark, and starts the timer again only if more has been committed meanwhile.
            has_waited = !has_waited || state.unsaved_watermark().is_some();
            state.watermark.is_scheduled = has_waited;
            if has_waited { Next::After(DELAY) } else { Next::WhenWoken }
        })?;

        let mut state = self.lock();
        state.watermark.job = Some(job);
        state.schedule_watermark();
        Ok(())
    }

    /// Writes the watermark if it has changed. A failure endangers no record. The call may be
    /// repeated then, because it writes the whole file again.
    pub(super) fn save_watermark(&self) -> Result<()> {
        // The value is read under this lock, so that two callers cannot write theirs in the wrong
        // order. Closing takes it too, so that no write follows the release of the directory.
        let _file = lock(&self.watermark_file);
        let state = self.lock();
        let Some(watermark) = state.unsaved_watermark() else { return Ok(()) };
        if let Some(old) = state.watermark.saved.filter(|old| old.log_id == watermark.log_id) {
            assert!(
                (old.sequence, old.durable) < (watermark.sequence, watermark.durable),
                "lowering the watermark would erase the evidence of lost writes"
            );
        }
        drop(state);

        watermark.write(&*self.disk, &self.dir)?;
        self.lock().watermark.saved = Some(watermark);
        Ok(())
    }
}
