//! The state of a server's backups. [`backup`](crate::backup) takes them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::thread::JoinHandle;
use std::time::Instant;

use serde::{Deserialize, Serialize};
use strandline_node::GroupId;
use strandline_node::backup::Progress;

use super::{Server, Store};

/// The state of a server's backups.
#[derive(Debug, Default)]
pub struct Backups {
    /// The server that owns this, for the threads that commands start.
    pub(crate) server: OnceLock<Weak<Server>>,
    pub(crate) workers: Mutex<BTreeMap<GroupId, Worker>>,
    /// The status of each group in the configured target, as the responsible nodes report it.
    pub(crate) groups: Mutex<BTreeMap<GroupId, Status>>,
    pub(crate) jobs: Jobs,
}

/// The state of the backups in the configured target. Times are Unix times in milliseconds, and 0
/// means "never" or "not known yet".
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The time of the newest backup.
    pub last_backup_ms: u64,
    /// All writes that were acknowledged before this time can be restored.
    pub last_archive_ms: u64,
    /// The reason why the last attempt failed, if it did.
    pub error: Option<String>,
}

impl Backups {
    /// Whether `BGSAVE` or `BACKUP CREATE` is running on this node.
    pub fn is_job_running(&self) -> bool {
        self.jobs.is_running()
    }

    /// Discards the status, because `backup-to` has changed.
    pub(crate) fn forget_status(&self) {
        lock(&self.groups).clear();
    }
}

#[derive(Debug, Default)]
pub(crate) struct Jobs {
    pub(crate) jobs: Mutex<VecDeque<(u64, JobState)>>,
    /// By job and group.
    pub(crate) tasks: Mutex<BTreeMap<(u64, u64), Arc<Task>>>,
}

/// The reply to `BACKUP STATUS`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct JobState {
    /// Whether the job has ended, with or without an error.
    pub is_finished: bool,
    /// The reason why it failed.
    pub error: Option<String>,
    /// The progress of each group.
    pub groups: Vec<TaskState>,
}

/// The progress of one group's backup.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TaskState {
    /// The bytes that have been copied.
    pub done_bytes: u64,
    /// The bytes that have to be copied.
    pub total_bytes: u64,
    /// The result, once the backup is complete.
    pub backup: Option<Summary>,
    pub(crate) is_finished: bool,
    pub(crate) error: Option<String>,
}

/// A completed backup of one group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Summary {
    /// The group's id.
    pub group: u64,
    /// The location of the group's archive.
    pub url: String,
    /// The backup's name in that archive.
    pub name: String,
    /// The last log index that it contains.
    pub index: u64,
    /// The digest of its contents.
    pub digest: String,
    /// The size of all its tables.
    pub table_bytes: u64,
    /// The size of the files that earlier backups did not have.
    pub uploaded_bytes: u64,
}

#[derive(Debug)]
pub(crate) struct Task {
    pub(crate) progress: Progress,
    pub(crate) state: Mutex<TaskState>,
    /// The time of the last poll, and whether it allowed the task to finish.
    pub(crate) polled: Mutex<(Instant, bool)>,
}

impl Jobs {
    pub(crate) fn is_running(&self) -> bool {
        lock(&self.jobs).iter().any(|(_, job)| !job.is_finished)
    }

    pub(crate) fn cancel(&self) {
        lock(&self.tasks).values().for_each(|task| task.progress.cancel());
    }

    pub(crate) fn update(&self, id: u64, change: impl FnOnce(&mut JobState)) {
        if let Some((_, job)) = lock(&self.jobs).iter_mut().find(|(known, _)| *known == id) {
            change(job);
        }
    }
}

/// The thread that backs up one group. Dropping this makes it archive the log once more and end.
#[derive(Debug)]
pub(crate) struct Worker {
    pub(crate) url: String,
    pub(crate) store: Weak<Store>,
    pub(crate) started_ms: u64,
    pub(crate) progress: Arc<Progress>,
    pub(crate) thread: Option<JoinHandle<()>>,
    pub(crate) _stop: Sender<()>,
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.progress.cancel();
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
