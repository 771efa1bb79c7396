//! Remembers why a follower's attempts to install a snapshot have failed, and spaces them out.
//!
//! The next snapshot of the same sender will probably fail in the same way. After each failure, its
//! offers are therefore declined for 1, 2, 4 and up to 1,024 election timeouts. Another sender is
//! tried at once, because the fault may have been in the first one's files.
//!
//! A transfer that stalls or is withdrawn needs no such pause, because the next one resumes it. That
//! is an ordinary result of a failover, so only a repetition is reported.

use std::fmt::Display;

use strandline_disk::canary;
use strandline_engine::{Error as EngineError, Index};

use crate::ReplicaId;
use crate::raft::core::Core;

/// The most election timeouts for which the offers of a sender are declined.
const DECLINE_TIMEOUTS_MAX: u64 = 1024;

/// Where the cause of a failure probably is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// Only another build could read the snapshot.
    Build,
    /// The snapshot is corrupt.
    Content,
    /// An operation on this node's files has failed.
    Disk,
    /// The chunks do not arrive, or the sender cannot supply them.
    Stall,
}

impl Cause {
    pub(super) fn of(error: &EngineError) -> Cause {
        use strandline_wal::Error::{Corruption, FormatVersion};
        match error {
            EngineError::NeedsZstd { .. } | EngineError::Wal(FormatVersion { .. }) => Cause::Build,
            EngineError::Malformed { .. } | EngineError::Wal(Corruption { .. }) => Cause::Content,
            _ => Cause::Disk,
        }
    }

    fn advice(self) -> &'static str {
        match self {
            Cause::Build => "give this node the same build as the leader",
            Cause::Content => "check the disks of this node and of the leader",
            Cause::Disk => "check this node's disk, file system and permissions",
            Cause::Stall => "check the network and the leader's disk",
        }
    }
}

/// The failures since the replica last made progress.
#[derive(Debug, Default)]
pub(super) struct Failures {
    count: u64,
    /// The applied index at the time of the failures.
    applied: Index,
    description: Option<String>,
    pause: Option<Pause>,
}

/// The time for which the offers of one sender are declined.
#[derive(Debug)]
struct Pause {
    sender: ReplicaId,
    /// Its whole length, in election timeouts.
    timeouts: u64,
    ticks_left: u64,
}

impl Failures {
    /// Records that a snapshot from `sender` could not be installed.
    pub(super) fn note(
        &mut self,
        core: &Core,
        sender: ReplicaId,
        cause: Cause,
        error: &dyn Display,
    ) {
        self.forget_after_progress(core);
        self.count += 1;
        if cause != Cause::Stall || self.count > 1 {
            let advice = cause.advice();
            self.description = Some(format!("attempt {} failed: {error}; {advice}", self.count));
        }
        if cause == Cause::Stall {
            return;
        }

        let timeouts = match &self.pause {
            Some(last) if last.sender == sender => DECLINE_TIMEOUTS_MAX.min(2 * last.timeouts),
            _ => 1,
        };
        let ticks_left = timeouts * u64::from(core.options.election_ticks);
        self.pause = Some(Pause { sender, timeouts, ticks_left });
    }

    pub(super) fn tick(&mut self, core: &Core) {
        self.forget_after_progress(core);
        if let Some(pause) = &mut self.pause {
            pause.ticks_left = pause.ticks_left.saturating_sub(1);
        }
    }

    /// A replica that applies entries again has caught up in some other way.
    fn forget_after_progress(&mut self, core: &Core) {
        let applied = core.apply_tracker.applied();
        if applied != self.applied {
            *self = Self { applied, ..Self::default() };
        }
    }

    /// Whether an offer of `sender` must be declined now.
    pub(super) fn declines(&self, sender: ReplicaId) -> bool {
        self.pause.as_ref().is_some_and(|pause| pause.sender == sender && pause.ticks_left > 0)
            && !canary!("raft/failed-snapshot-retried-at-once")
    }

    /// The last error, and what to do about it.
    pub(super) fn description(&self) -> Option<String> {
        self.description.clone()
    }
}
