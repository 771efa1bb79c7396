//! The counts of the faults that a program has injected, and the ways in which it can fail.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::target::AimedCrash;

/// A broken promise of the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The promise that was broken.
    pub kind: FailureKind,
    /// The expected and the actual result.
    pub message: String,
    /// The aimed crash after which it happened, if any.
    pub crash: Option<Box<AimedCrash>>,
}

impl Failure {
    pub(crate) fn new(kind: FailureKind, message: String) -> Failure {
        Failure { kind, message, crash: None }
    }
}

/// The promises that a program checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureKind {
    /// The store recovered without an acknowledged write.
    LostWrite,
    /// The store recovered to an earlier commit than it had acknowledged, with the same keys.
    LostCommit,
    /// A read, a recovered state, a checkpoint or the change feed differs from the model.
    WrongAnswer,
    /// A call failed although no fault explains it.
    UnexpectedError,
    /// The store panicked.
    Panic,
    /// A call never returned.
    Hang,
}

impl fmt::Display for FailureKind {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            FailureKind::LostWrite => "lost write",
            FailureKind::LostCommit => "lost commit",
            FailureKind::WrongAnswer => "wrong answer",
            FailureKind::UnexpectedError => "unexpected error",
            FailureKind::Panic => "panic",
            FailureKind::Hang => "hang",
        })
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: {}", self.kind, self.message)
    }
}

/// The reason why a step ended early.
#[derive(Debug)]
pub(crate) enum Stop {
    /// The store returned an error, which a fault may explain.
    Error(strandline::Error),
    Failure(Failure),
}

pub(crate) type Result<T = ()> = std::result::Result<T, Stop>;

impl From<strandline::Error> for Stop {
    fn from(error: strandline::Error) -> Self {
        Stop::Error(error)
    }
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Stop::Failure(failure)
    }
}

/// Handles the result of a call during which no fault is injected, so that no error is acceptable.
pub(crate) trait OrFail<T> {
    /// Turns any error into a failure that names the `action`.
    fn or_fail(self, action: &str) -> Result<T>;
}

impl<T, E: fmt::Display> OrFail<T> for std::result::Result<T, E> {
    fn or_fail(self, action: &str) -> Result<T> {
        self.map_err(|error| {
            Failure::new(FailureKind::UnexpectedError, format!("cannot {action}: {error}")).into()
        })
    }
}

/// Fails with a wrong answer unless `holds`.
pub(crate) fn ensure(holds: bool, message: impl FnOnce() -> String) -> Result {
    if holds {
        return Ok(());
    }
    Err(Failure::new(FailureKind::WrongAnswer, message()).into())
}

/// Counts of what programs have done. Faults count only if they took effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Programs on a file system without hard links.
    pub without_hard_links: u64,
    /// Programs with a limit on the rate of compaction.
    pub paced: u64,
    /// Steps that were executed.
    pub steps: u64,
    /// Programs on a disk with the rules of Windows.
    pub with_windows_rules: u64,
    /// Commits that the store acknowledged.
    pub commits: u64,
    /// Point reads and scans that were compared with the model.
    pub reads: u64,
    /// Recovered stores and checkpoints whose whole contents were compared with the model.
    pub recoveries: u64,
    /// Power cuts.
    pub power_cuts: u64,
    /// Power cuts after which only a part of the unsynced sectors had reached the disk.
    pub torn_power_cuts: u64,
    /// Killed processes.
    pub kills: u64,
    /// Power cuts and kills that interrupted a recovery.
    pub crashes_in_recovery: u64,
    /// Syncs, writes and reads that the disk failed.
    pub io_errors: u64,
    /// Calls that the store refused because the disk was full.
    pub refused_when_full: u64,
    /// Flipped bits, bad sectors and misdirected writes.
    pub corruptions: u64,
    /// Programs in which the store reported such corruption.
    pub corruptions_reported: u64,
    /// Stores that were backed up and restored.
    pub backups: u64,
    /// Corrupt logs that were repaired.
    pub repairs: u64,
    /// Crashes of copies of the disk. Their power cuts and recoveries are not in the counts above.
    pub aimed_crashes: u64,
    /// Those of them that were a kill, followed by a power cut.
    pub aimed_kills: u64,
    /// The sum of the hashes of all disk operations, which is equal for equal runs.
    pub fingerprint: u64,
}

impl std::ops::AddAssign for Tally {
    fn add_assign(&mut self, other: Tally) {
        self.without_hard_links += other.without_hard_links;
        self.paced += other.paced;
        self.steps += other.steps;
        self.commits += other.commits;
        self.reads += other.reads;
        self.with_windows_rules += other.with_windows_rules;
        self.recoveries += other.recoveries;
        self.power_cuts += other.power_cuts;
        self.torn_power_cuts += other.torn_power_cuts;
        self.kills += other.kills;
        self.crashes_in_recovery += other.crashes_in_recovery;
        self.io_errors += other.io_errors;
        self.refused_when_full += other.refused_when_full;
        self.corruptions += other.corruptions;
        self.corruptions_reported += other.corruptions_reported;
        self.backups += other.backups;
        self.repairs += other.repairs;
        self.aimed_crashes += other.aimed_crashes;
        self.aimed_kills += other.aimed_kills;
        self.fingerprint = self.fingerprint.wrapping_add(other.fingerprint);
    }
}
