//! Says whether all is well with a store. `upkeep::monitor` finds the problems.

use std::fmt;

use crate::Error;

/// The problems of a store, as one node sees them. See [`Db::health`](crate::Db::health).
///
/// It is displayed as one line for each problem, or as `all is well`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Health {
    /// The problems, most severe first.
    pub problems: Vec<Problem>,
}

/// A condition that needs attention now. Its texts contain no key and no value.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Problem {
    /// The kind of problem.
    pub kind: ProblemKind,
    /// How urgent it is.
    pub severity: Severity,
    /// The id of the node that has the problem, if this node has learned of it from its cluster.
    pub node: Option<u64>,
    /// The problem in one line.
    pub description: String,
    /// The next step for an operator.
    pub remedy: &'static str,
}

/// How urgent a [`Problem`] is. It is displayed in lower case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Severity {
    /// All is well for now, but an operator should know this.
    Notice,
    /// The store works, but it is slower or less safe than it should be.
    Warning,
    /// Requests fail, or data is damaged.
    Critical,
}

/// The kinds of [`Problem`]. Each is displayed as a fixed name, such as `node-down`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ProblemKind {
    /// This handle serves nothing: the store is closed or belongs to the parent process, or its
    /// node was removed or fenced.
    Stopped,
    /// An error of the disk has stopped writes.
    StorageFailed,
    /// A file is [corrupt](crate::Db::corruption).
    Corruption,
    /// The disk has no room for more data.
    DiskFull,
    /// Less than a tenth of the disk is free, and less than 256 MiB or the size of the store.
    DiskLow,
    /// Most syncs take 250 ms or more, one has taken 3 seconds, or requests wait for a slow disk. It
    /// is critical once the disk has completed nothing for 5 seconds.
    DiskSlow,
    /// The store is on a mount that is [known to drop
    /// syncs](crate::Statistics::durability_warning).
    DiskNotDurable,
    /// Flushes or compactions have stopped the writers, have limited them to less than 1 MiB/s, or
    /// have slowed them and made no progress for 5 seconds.
    WritesStalled,
    /// Requests have waited for 5 seconds, or have just failed, and no critical problem explains
    /// that. A failure counts for 15 seconds, unless a request of its kind succeeds.
    RequestsFailing,
    /// This node cannot reach another one, because its process has no free file descriptor.
    OutOfDescriptors,
    /// A clock differs by a second or more from the store's time, or was set back in the last
    /// minute.
    ClockWrong,
    /// This node knows no leader. After 5 seconds that is critical.
    NoLeader,
    /// This node does not hear another member of the store.
    NodeDown,
    /// A node is copying a snapshot, or lacks 16 MiB or 5 seconds of the log. Only the leader knows
    /// that of other nodes.
    NodeBehind,
    /// A node cannot run the commands of the store's machine.
    NodeImpaired,
    /// A node has stopped with [`Error::Diverged`].
    Diverged,
    /// A TLS certificate of this node expires within 14 days.
    CertificateExpiring,
    /// The last attempt of the scheduled backups has failed.
    BackupFailing,
    /// The scheduled backups have no backup yet, the next one is overdue by half an interval and a
    /// minute, or commits have waited 45 seconds to be archived. The node that uploads also reports
    /// a target that has not answered for 3 seconds, plus one for each MiB that is being written.
    BackupLate,
}

impl Health {
    /// Returns whether all is well, which means that no problem is more than a
    /// [notice](Severity::Notice).
    ///
    /// Alert an operator if not. Take a node out of service only for a
    /// [critical](Severity::Critical) problem, because all nodes can have the same warning.
    pub fn is_ok(&self) -> bool {
        self.problems.iter().all(|problem| problem.severity == Severity::Notice)
    }
}

impl Problem {
    pub(crate) fn new(
        kind: ProblemKind,
        severity: Severity,
        description: impl Into<String>,
        remedy: &'static str,
    ) -> Self {
        Self { kind, severity, node: None, description: description.into(), remedy }
    }

    pub(crate) fn warning(
        kind: ProblemKind,
        text: impl Into<String>,
        remedy: &'static str,
    ) -> Self {
        Self::new(kind, Severity::Warning, text, remedy)
    }

    pub(crate) fn critical(
        kind: ProblemKind,
        text: impl Into<String>,
        remedy: &'static str,
    ) -> Self {
        Self::new(kind, Severity::Critical, text, remedy)
    }

    /// Describes the error with which all requests fail.
    pub(crate) fn of_stop(error: &Error) -> Self {
        let (kind, remedy) = match error {
            Error::Closed | Error::Forked => (ProblemKind::Stopped, "Open the store again."),
            Error::Diverged(_) => (ProblemKind::Diverged, "Choose one of the two histories."),
            _ => (ProblemKind::Stopped, "Use another node, and replace this one."),
        };
        Self::critical(kind, error.to_string(), remedy)
    }

    #[cfg(feature = "replicated")]
    pub(crate) fn on(self, node: u64) -> Self {
        Self { node: Some(node), ..self }
    }

    /// Returns whether one of `others` differs from this problem at most in its texts.
    pub(crate) fn is_among(&self, others: &[Problem]) -> bool {
        let identity = |problem: &Problem| (problem.kind, problem.severity, problem.node);
        others.iter().any(|other| identity(other) == identity(self))
    }
}

impl fmt::Display for Health {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let well = self.is_ok().then(|| "all is well".to_owned());
        let lines = well.into_iter().chain(self.problems.iter().map(Problem::to_string));
        out.write_str(&Vec::from_iter(lines).join("\n"))
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} {}: {}. {}", self.severity, self.kind, self.description, self.remedy)
    }
}

impl fmt::Display for Severity {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(match self {
            Self::Notice => "notice",
            Self::Warning => "warning",
            Self::Critical => "critical",
        })
    }
}

impl fmt::Display for ProblemKind {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(match self {
            Self::Stopped => "stopped",
            Self::StorageFailed => "storage-failed",
            Self::Corruption => "corruption",
            Self::DiskFull => "disk-full",
            Self::DiskLow => "disk-low",
            Self::DiskSlow => "disk-slow",
            Self::DiskNotDurable => "disk-not-durable",
            Self::WritesStalled => "writes-stalled",
            Self::RequestsFailing => "requests-failing",
            Self::OutOfDescriptors => "out-of-descriptors",
            Self::ClockWrong => "clock-wrong",
            Self::NoLeader => "no-leader",
            Self::NodeDown => "node-down",
            Self::NodeBehind => "node-behind",
            Self::NodeImpaired => "node-impaired",
            Self::Diverged => "diverged",
            Self::CertificateExpiring => "certificate-expiring",
            Self::BackupFailing => "backup-failing",
            Self::BackupLate => "backup-late",
        })
    }
}
