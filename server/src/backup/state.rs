//! The state of a server's backups. The module [`backup`](crate::backup) describes how they are
//! taken.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock, Weak};

use serde::{Deserialize, Serialize};
use strandline_backup::schedule::Age;
use strandline_engine::Index;
use strandline_node::GroupId;
use strandline_node::backup::{Archiver, GapMonitor, Progress, Reporters};
use strandline_node::platform::channel::Sender;
use strandline_node::platform::clock::Instant;
use strandline_node::platform::thread::JoinHandle;

use crate::core::{Core, Store};
use crate::sync::lock;

pub use strandline_backup::schedule::Status;

/// The state of a server's backups.
#[derive(Debug)]
pub struct Backups {
    pub(crate) core: Arc<Core>,
    pub(crate) workers: Mutex<BTreeMap<GroupId, Worker>>,
    /// The status of each group in the configured target, as the responsible nodes report it.
    pub(crate) groups: Mutex<BTreeMap<GroupId, Status>>,
    /// The nodes that have reported on each group.
    pub(crate) reporters: Mutex<BTreeMap<GroupId, Reporters>>,
    /// When the log of each group was last archived, by any node.
    pub(crate) archived: Mutex<BTreeMap<GroupId, Instant>>,
    /// The reason why the target cannot be restored, if this node does not see all groups in it.
    pub(crate) incomplete: Mutex<Option<String>>,
    /// The last target in which a node of the cluster has reported a backup.
    pub(crate) used_url: Mutex<Option<String>>,
    /// The latest jobs, each with its id.
    pub(crate) jobs: Mutex<VecDeque<(u64, JobState)>>,
    /// The tasks of any node's jobs, by job and group.
    pub(crate) tasks: Mutex<BTreeMap<(u64, u64), Arc<Task>>>,
}

impl Backups {
    pub(crate) fn new(core: Arc<Core>) -> Self {
        Self {
            core,
            workers: Mutex::default(),
            groups: Mutex::default(),
            reporters: Mutex::default(),
            archived: Mutex::default(),
            incomplete: Mutex::default(),
            used_url: Mutex::default(),
            jobs: Mutex::default(),
            tasks: Mutex::default(),
        }
    }

    /// Discards the status, because `backup-to` has changed.
    pub(crate) fn forget_status(&self) {
        lock(&self.groups).clear();
        lock(&self.reporters).clear();
        lock(&self.archived).clear();
        lock(&self.incomplete).take();
    }
}

/// The archiver of one group and target. A requested backup borrows that of the schedule, so that
/// both write one timeline and neither prunes the backup that the other continues.
#[derive(Debug, Default)]
pub(crate) struct SharedArchiver {
    /// It is `None` until it has been opened.
    pub(crate) archiver: Mutex<Option<Archiver>>,
    /// The schedule sets this when it has opened the archiver.
    pub(crate) gaps: OnceLock<GapMonitor>,
    pub(crate) is_backing_up: AtomicBool,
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

/// The thread that backs up one group. Dropping this makes it archive the log once more and end.
#[derive(Debug)]
pub(crate) struct Worker {
    pub(crate) url: String,
    pub(crate) store: Weak<Store>,
    pub(crate) archiver: Arc<SharedArchiver>,
    pub(crate) started: Instant,
    /// When the other nodes were last told that a backup is still running, or none was running.
    pub(crate) announced: Instant,
    /// Whether the other nodes have been told that the archive makes no progress.
    pub(crate) is_stalled: bool,
    /// The gap that the archive had at the last review.
    pub(crate) gap: Option<Index>,
    pub(crate) newest: Age,
    pub(crate) progress: Arc<Progress>,
    pub(crate) thread: Option<JoinHandle<()>>,
    pub(crate) _stop: Sender<()>,
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.progress.cancel();
    }
}
