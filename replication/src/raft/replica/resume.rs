//! Decides when a replica that a disk error has stopped tries to continue, and repairs its files.
//!
//! The replica keeps its engine, so the handles, views and feeds of its program stay valid. To its
//! peers, resuming looks like a restart in which no write was lost:
//!
//! 1. The replica becomes a follower without a leader, and drops all messages. Once its tasks have
//!    ended, the proposers learn that their entries have no known outcome.
//! 2. After the pause of a [`Backoff`], a task writes what only memory has: the entries that the WAL
//!    had accepted, the manifest, and the newest term and vote. If that fails, this step is repeated.
//! 3. Raft restarts from those files. Nothing of its earlier state is used, because the error may
//!    have interrupted it anywhere.

use std::sync::Arc;
use std::time::Duration;

use strandline_disk::{Disk, canary};
use strandline_engine::Backoff;

use crate::disk_task::Pending;
use crate::raft::core::Core;
use crate::{Error, Result};

/// The attempts of one replica to resume.
#[derive(Debug, Default)]
pub(super) struct Resumption {
    is_possible: bool,
    /// On the replica's steady clock.
    backoff: Backoff<Duration>,
    /// Whether the proposers have been told of the last error.
    has_interrupted: bool,
    repair: Option<Pending<Result<()>>>,
    is_reloading: bool,
    /// Whether a membership change was applied, of which the hard state may not know.
    has_changed_members: bool,
}

/// The next action of a stopped replica.
pub(super) enum Step {
    Wait,
    /// Call [`Resumption::repair`].
    Repair,
    /// The repair has ended. If it has succeeded, read the log again.
    Reload(Result<()>),
}

impl Resumption {
    pub(super) fn new(is_wanted: bool) -> Self {
        Self { is_possible: is_wanted && !canary!("raft/never-resumes"), ..Self::default() }
    }

    pub(super) fn is_possible(&self) -> bool {
        self.is_possible
    }

    /// A replica with another history must keep its files as they are.
    pub(super) fn note_error(&mut self, error: &Error) {
        self.is_possible &= !matches!(error, Error::Diverged(_));
    }

    /// `reason` is the error that has stopped the replica, or its last attempt.
    pub(super) fn next(&mut self, core: &Core, reason: &str) -> Step {
        // The result of a dropped task never arrives.
        self.is_possible &= core.tasks.check().and(core.apply_tracker.check()).is_ok();

        // Those tasks may hold the engine's lock, for which a step must not wait.
        if !self.is_possible || core.is_waiting() || core.apply_tracker.is_running() {
            return Step::Wait;
        }

        let now = Duration::from_micros(core.now_us());
        if let Some(repaired) = Pending::take_from(&mut self.repair) {
            self.backoff.note_attempt(now);
            self.has_interrupted = repaired.is_ok();
            return Step::Reload(repaired);
        }
        if !std::mem::replace(&mut self.has_interrupted, true) {
            let reason = reason.into();
            core.engine().interrupt(&strandline_engine::Error::Stopped { reason });
            self.is_possible = core.engine().can_resume();
        }
        if self.is_possible && self.backoff.is_due(now) { Step::Repair } else { Step::Wait }
    }

    /// Starts an attempt. `abandoned` is dropped by its task, because that may use the disk.
    pub(super) fn repair(
        &mut self,
        core: &mut Core,
        disk: &Arc<dyn Disk>,
        abandoned: impl Send + 'static,
    ) {
        let db = core.engine().clone();
        let save_hard_state = core.hard_state.resume(disk);
        self.repair = Some(core.tasks.run_exclusive(move || {
            drop(abandoned);
            // The engine goes first, because it notices a directory that has vanished.
            db.resume()?;
            save_hard_state()
        }));
    }

    pub(super) fn begin_reload(&mut self, has_changed_members: bool) {
        self.is_reloading = true;
        self.has_changed_members |= has_changed_members;
    }

    /// Notes that a log has been read. Returns whether that is the last step of an attempt.
    pub(super) fn end_attempt(&mut self) -> bool {
        self.has_interrupted &= !self.is_reloading;
        std::mem::take(&mut self.is_reloading)
    }

    pub(super) fn take_changed_members(&mut self) -> bool {
        std::mem::take(&mut self.has_changed_members)
    }
}
