//! Runs the disk tasks of a replica or of the controller, so that their own threads keep time.

use strandline_replication::{DiskDone, DiskTask};

use super::worker::Worker;
use crate::Result;
use crate::platform::channel::{self, Sender};
use crate::platform::disk;

/// Runs tasks one at a time and in their order. It holds a thread only while it has one.
///
/// The queue needs no limit of its own, because each part of an owner bounds its unfinished tasks.
#[derive(Debug)]
pub(in crate::group) struct DiskWorker {
    tasks: Sender<DiskTask>,
    worker: Worker,
}

impl DiskWorker {
    /// Creates a worker that passes each result to `report`.
    pub(in crate::group) fn new(report: impl Fn(DiskDone) + Send + 'static) -> Result<Self> {
        let (tasks, queue) = channel::unbounded::<DiskTask>();
        let worker = Worker::dedicated("disk", move || {
            while let Ok(task) = queue.try_recv() {
                report(disk::blocking(|| task.run()));
            }
        })?;
        Ok(Self { tasks, worker })
    }

    pub(in crate::group) fn submit(&self, task: DiskTask) {
        // If the worker has panicked, dropping the task stops its owner.
        let _ = self.tasks.send(task);
        self.worker.wake();
    }

    /// Waits for the tasks that are running, and drops any others.
    pub(in crate::group) fn stop(&self) -> Result<()> {
        self.worker.stop()
    }
}
