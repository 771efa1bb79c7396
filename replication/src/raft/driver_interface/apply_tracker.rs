//! Applies committed entries away from the thread that steps the replica.
//!
//! A command may take much longer than an election timeout, so the replica never executes entries
//! itself. It hands its driver an [`ApplyTask`], keeps stepping while some thread runs the task,
//! and learns the result from [`Event::Applied`](crate::Event::Applied).
//!
//! ```text
//!          start()               finish()                take_result()
//!   Idle ----------> Running -------------> Finished ------------------> Idle
//!          Output::apply         Event::Applied          Raft learns the applied index
//! ```
//!
//! A running task holds the store's apply lock and moves the store's applied index. The replica
//! therefore works from the [`ApplyTracker`]'s own copy of the applied index and the membership,
//! which changes only between tasks. It also postpones everything that needs the lock:
//!
//! | operation | while a task is in flight |
//! |---|---|
//! | ticks, votes, appends, commits, sending a snapshot | proceed |
//! | reads and membership changes | take effect when the result is taken |
//! | trimming the log | stops at the last reported index, which Raft may still read after |
//! | flush requests | are remembered and issued when the task finishes |
//! | truncating the log, installing a snapshot, restarting Raft | wait for the result |

use std::sync::{Arc, Weak};

use bytes::Bytes;
use strandline_engine::{Engine, Entry, Index};

use crate::raft::applied_state::machine::Shared;
use crate::raft::applied_state::terms::Terms;
use crate::raft::membership::MembershipEntry;
use crate::raft::storage::log::Log;
use crate::{Error, Member, Membership, Result};

/// Limits on one task. They keep results frequent while a long log is replayed, because reads and
/// truncations wait for a result.
const TASK_ENTRIES_MAX: u64 = 1 << 14;
const TASK_BYTES_MAX: u64 = 16 << 20;

/// A range of committed entries that the driver must apply, on any thread.
///
/// A replica has at most one task in flight. If the task or its result is dropped, for example
/// because its thread has died, the replica stops at its next step.
#[must_use = "the replica applies nothing until this task has run and its result is reported"]
pub struct ApplyTask {
    db: Engine,
    last: Index,
    unapplied_len: Option<u64>,
    only_entry: Option<Bytes>,
    ticket: Arc<()>,
}

impl ApplyTask {
    /// The total size in bytes of the unapplied entries, if that predicts how long the task takes.
    /// A driver can use it to decide whether to run the task on its own thread.
    ///
    /// It is `None` if the task may wait for the disk: an entry is no longer cached, an entry reads
    /// stored data (such as the fragments of a large command), or the engine stalls writes.
    /// Otherwise the task uses the disk only if the state machine reads.
    pub fn unapplied_len(&self) -> Option<u64> {
        self.unapplied_len
    }

    /// The task's entry, if it has just one.
    pub(crate) fn only_entry(&self) -> Option<Entry<'_>> {
        Entry::decode(self.last, self.only_entry.as_ref()?).ok()
    }

    /// Runs the state machine. Pass the result to the replica in
    /// [`Event::Applied`](crate::Event::Applied).
    ///
    /// The task ends early if the engine stalls writes; the replica then issues another one later.
    pub fn run(self) -> Applied {
        Applied { error: self.db.commit(self.last).err(), ticket: self.ticket }
    }
}

impl std::fmt::Debug for ApplyTask {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("ApplyTask").field("last", &self.last).finish_non_exhaustive()
    }
}

/// The result of an [`ApplyTask`], successful or not.
#[derive(Debug)]
#[must_use = "the replica waits for this result in Event::Applied"]
pub struct Applied {
    error: Option<strandline_engine::Error>,
    ticket: Arc<()>,
}

enum TaskState {
    Idle,
    /// The task, and then its result, holds the only strong reference to this *ticket*. The
    /// ticket's address identifies the result, and a count of 0 reveals a task that was dropped.
    Running(Weak<()>),
    Finished(Option<strandline_engine::Error>),
}

/// The effects of a finished task that the rest of the replica must act on.
#[derive(Default)]
pub(crate) struct TaskResult {
    /// Whether the applied index advanced.
    pub(crate) has_advanced: bool,
    /// The membership entries that were applied, in log order.
    pub(crate) changes: Vec<MembershipEntry>,
    pub(crate) error: Option<strandline_engine::Error>,
}

/// Issues apply tasks and holds the replica's view of the applied state.
pub(crate) struct ApplyTracker {
    db: Engine,
    shared: Shared,
    task: TaskState,
    /// Entries up to this index are committed and may be applied.
    limit: Index,
    applied: Index,
    membership: Membership,
    former: Membership,
    /// Whether the entry that records the initial members has been applied.
    has_initial_members: bool,
    /// A description of the corruption, from its detection until a snapshot replaces the state.
    corruption: Option<String>,
    /// Whether the membership was lost with a corrupt manifest.
    lacks_membership: bool,
    /// Whether the last task applied nothing. The next one waits for a tick, to avoid a busy loop.
    is_blocked: bool,
    /// Whether a tick has passed since a task could last have started.
    has_ticked: bool,
    /// Whether `request_flush` was called while a task was running.
    wants_flush: bool,
    /// Whether `request_room` was called while a task was running.
    wants_room: bool,
}

impl ApplyTracker {
    pub(crate) fn new(db: Engine, shared: Shared) -> Self {
        let mut apply_tracker = Self {
            limit: db.applied(),
            db,
            shared,
            task: TaskState::Idle,
            applied: Index(0),
            membership: Membership::default(),
            former: Membership::default(),
            has_initial_members: false,
            corruption: None,
            lacks_membership: false,
            is_blocked: false,
            has_ticked: false,
            wants_flush: false,
            wants_room: false,
        };
        apply_tracker.reload();
        apply_tracker
    }

    /// The applied index as of the last result. The store may be further ahead.
    pub(crate) fn applied(&self) -> Index {
        self.applied
    }

    /// The last entry that is applied, or that is committed and durable and may thus be applied.
    pub(crate) fn committed(&self) -> Index {
        self.limit.max(self.applied)
    }

    /// The index up to which the log may be trimmed: flushed to tables, and reported as applied.
    pub(crate) fn flushed(&self) -> Index {
        self.db.flushed().min(self.applied)
    }

    /// The membership at the applied index.
    pub(crate) fn membership(&self) -> &Membership {
        &self.membership
    }

    /// The membership before the last change, while an election may still need a voter that the
    /// change removed. Empty at other times.
    pub(crate) fn former(&self) -> &Membership {
        &self.former
    }

    /// Sets the membership that applies until the log records one. The apply tracker must be idle.
    pub(crate) fn assume_members(&mut self, members: &[Member]) {
        self.shared.lock().membership = Membership::new(members);
        self.reload();
    }

    /// Whether the entry that records the initial members has been applied.
    pub(crate) fn has_initial_members(&self) -> bool {
        self.has_initial_members
    }

    /// Whether the state is corrupt. Nothing is read from it or applied to it until it is replaced.
    pub(crate) fn is_corrupt(&self) -> bool {
        self.corruption.is_some()
    }

    pub(crate) fn corruption(&self) -> Option<&str> {
        self.corruption.as_deref()
    }

    /// Whether [`membership`](ApplyTracker::membership) is only a guess, because the manifest is
    /// lost.
    pub(crate) fn lacks_membership(&self) -> bool {
        self.lacks_membership
    }

    pub(crate) fn mark_corrupt(&mut self, description: String, lacks_membership: bool) {
        self.corruption = Some(description);
        self.lacks_membership = lacks_membership;
    }

    pub(crate) fn clear_corruption(&mut self) {
        self.corruption = None;
        self.lacks_membership = false;
    }

    /// The terms of the applied entries. The apply tracker must be idle.
    pub(crate) fn terms(&self) -> Terms {
        assert!(self.is_idle(), "a task is changing the terms");
        self.shared.lock().terms.clone()
    }

    /// Whether no task is in flight and the last result has been taken.
    pub(crate) fn is_idle(&self) -> bool {
        matches!(self.task, TaskState::Idle)
    }

    /// Whether a task has been issued and has not been reported.
    pub(crate) fn is_running(&self) -> bool {
        matches!(self.task, TaskState::Running(_))
    }

    /// Drops the result of the last task, because Raft will restart from the state itself. Returns
    /// whether the members have changed since a result was last taken.
    pub(crate) fn forget_result(&mut self) -> bool {
        assert!(!self.is_running(), "a task is changing the state");
        self.task = TaskState::Idle;
        self.is_blocked = false;
        self.reload();

        let mut shared = self.shared.lock();
        let has_changes = !std::mem::take(&mut shared.applied_changes).is_empty();
        std::mem::take(&mut shared.has_retired_former) || has_changes
    }

    /// Copies the applied index and membership from the store, after a task or a snapshot has
    /// changed them. The apply tracker must be idle.
    pub(crate) fn reload(&mut self) {
        assert!(self.is_idle(), "a task is changing the state");
        let shared = self.shared.lock();
        self.applied = self.db.applied();
        self.membership.clone_from(&shared.membership);
        self.former.clone_from(&shared.former);
        self.has_initial_members = shared.has_initial_members;
    }

    /// Allows entries up to `committed` to be applied.
    pub(crate) fn commit(&mut self, committed: Index) {
        self.limit = self.limit.max(committed);
    }

    /// Sets the limit after Raft was restarted, which may lower it.
    pub(crate) fn reset_limit(&mut self, committed: Index) {
        self.limit = committed;
    }

    pub(crate) fn tick(&mut self) {
        self.has_ticked = true;
    }

    /// Returns the next task, if there is work and no task is in flight.
    pub(crate) fn start(&mut self, log: &Log) -> Option<ApplyTask> {
        if !self.is_idle() || self.is_corrupt() {
            return None;
        }
        let has_ticked = std::mem::take(&mut self.has_ticked);
        let has_entries = self.applied < self.limit;
        if !has_entries && !has_ticked {
            return None;
        }
        // A stalled engine gets a task on every tick, even an empty one. The task restarts flushes
        // that were abandoned on a full disk, and reports flushes that keep failing.
        let is_stalled = self.db.stalled();
        let is_due =
            if is_stalled { has_ticked } else { has_entries && (has_ticked || !self.is_blocked) };
        if !is_due {
            return None;
        }

        assert!(
            self.limit.0 <= log.last() || !has_entries,
            "entry {} would be applied, but the log ends at {}",
            self.limit,
            log.last()
        );

        // The task reads from the WAL, and the sizes come from Raft's cache.
        let next = self.applied.0 + 1;
        let is_in_memory = !is_stalled
            && next >= log.first_in_memory()
            && self.db.log().is_in_memory(strandline_wal::Lsn(next));
        let is_predictable = is_in_memory && !log.has_slow_entry_after(self.applied.0);
        let unapplied_len = is_predictable.then(|| log.bytes_after(self.applied.0));
        let ticket = Arc::new(());
        self.task = TaskState::Running(Arc::downgrade(&ticket));
        let last = self.task_end(log);
        let only_entry = (last.0 == next).then(|| log.cached_payload(next)).flatten();
        Some(ApplyTask { db: self.db.clone(), last, unapplied_len, only_entry, ticket })
    }

    /// The last entry of the next task. The number of entries is halved until they fit into
    /// `TASK_BYTES_MAX`, but a single entry is taken however large it is.
    fn task_end(&self, log: &Log) -> Index {
        let applied = self.applied.0;
        let unapplied = log.bytes_after(applied);
        let mut count = self.limit.0.saturating_sub(applied).min(TASK_ENTRIES_MAX);
        let len = |count| unapplied.saturating_sub(log.bytes_after(applied + count));
        while count > 1 && len(count) > TASK_BYTES_MAX {
            count /= 2;
        }
        Index(applied + count)
    }

    /// Accepts the result of the running task. The result of another replica's task is ignored,
    /// since it can arrive after the driver has reopened the replica.
    pub(crate) fn finish(&mut self, result: Applied) {
        let TaskState::Running(ticket) = &self.task else { return };
        if ticket.as_ptr() != Arc::as_ptr(&result.ticket) {
            return;
        }
        self.task = TaskState::Finished(result.error);
        if std::mem::take(&mut self.wants_flush) {
            self.db.poll_flush();
        }
        if std::mem::take(&mut self.wants_room) {
            self.db.request_room();
        }
    }

    /// Fails if the running task was dropped, because its result will never arrive.
    pub(crate) fn check(&self) -> Result<()> {
        match &self.task {
            TaskState::Running(ticket) if ticket.strong_count() == 0 => Err(Error::Stopped {
                reason: "the driver dropped an apply task or its result".into(),
            }),
            _ => Ok(()),
        }
    }

    /// Whether the finished task has applied a membership entry, or has ended the need for the
    /// [former](Self::former) voters.
    pub(crate) fn has_changed_members(&self) -> bool {
        matches!(self.task, TaskState::Finished(_)) && {
            let shared = self.shared.lock();
            !shared.applied_changes.is_empty() || shared.has_retired_former
        }
    }

    /// Takes the result of the finished task and updates the view of the applied state.
    pub(crate) fn take_result(&mut self) -> Option<TaskResult> {
        let TaskState::Finished(error) = &mut self.task else { return None };
        let mut result = TaskResult { error: error.take(), ..TaskResult::default() };
        self.task = TaskState::Idle;
        result.has_advanced = self.db.applied() > self.applied;
        self.is_blocked = !result.has_advanced && self.applied < self.limit;
        if result.has_advanced {
            let mut shared = self.shared.lock();
            result.changes = std::mem::take(&mut shared.applied_changes);
            shared.has_retired_former = false;
            drop(shared);
            self.reload();
        }
        Some(result)
    }

    /// Starts a flush of the memtable, now or when the running task finishes. It does nothing
    /// while one is pending, so the caller must ask again if that does not suffice.
    pub(crate) fn request_flush(&mut self) {
        match self.task {
            TaskState::Running(_) => self.wants_flush = true,
            _ => self.db.poll_flush(),
        }
    }

    /// Asks the store to free space for a full log, now or when the running task finishes.
    pub(crate) fn request_room(&mut self) {
        match self.task {
            TaskState::Running(_) => self.wants_room = true,
            _ => self.db.request_room(),
        }
    }
}
