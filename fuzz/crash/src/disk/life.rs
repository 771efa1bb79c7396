//! What the parent and a child tell each other.
//!
//! A *life* is one child process, from its start to its end. The parent writes a [`Plan`] to the
//! child's standard input, and later one [`Order`] per line. The child writes one [`Event`] per
//! line to its standard output.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::workload::{Counts, Workload};
use crate::FailureKind;

/// The entries of a run's directory that a child creates.
pub(super) const STORE: &str = "store";
pub(super) const COPY: &str = "copy";
pub(super) const BACKUP: &str = "backup";

/// What a child is to do.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Plan {
    pub workload: Workload,
    /// The directory of the run.
    pub dir: PathBuf,
    /// Decides the options of the store, and which threads run.
    pub seed: u64,
    /// The writes that the store must have.
    pub promised: Counts,
    /// The writes that earlier children have checked after a crash.
    pub checked: Counts,
    pub task: Task,
    /// Whether the power may be cut, so that synced writes should be in flight at all times.
    pub has_witness: bool,
    pub canary: Option<String>,
    /// The cluster of a replicated store.
    pub replicas: Option<Replicas>,
    /// The child's index among the replicas.
    pub node: usize,
}

/// The nodes of a replicated store, which all listen on 127.0.0.1.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Replicas {
    /// Keeps the nodes apart from those of another run that gets one of their ports.
    pub cluster_name: String,
    pub ports: Vec<u16>,
}

impl Plan {
    /// Returns the plan from which those of a run's lives are derived.
    pub(super) fn first(workload: Workload, dir: &Path) -> Plan {
        Plan {
            workload,
            dir: dir.to_owned(),
            seed: 0,
            promised: Counts::default(),
            checked: Counts::default(),
            task: Task::Verify,
            has_witness: false,
            canary: None,
            replicas: None,
            node: 0,
        }
    }

    pub(super) fn nodes(&self) -> usize {
        self.replicas.as_ref().map_or(1, |replicas| replicas.ports.len())
    }

    /// Returns the directory of the store, or of this replica, which is `store/1` for the first.
    pub(super) fn store_dir(&self) -> PathBuf {
        let store = self.dir.join(STORE);
        if self.replicas.is_some() { store.join((self.node + 1).to_string()) } else { store }
    }

    /// Returns whether a writer belongs to this child. The replicas divide the writers among them.
    pub(super) fn owns(&self, writer: usize) -> bool {
        writer % self.nodes() == self.node
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Task {
    /// Check every key, and close the store. A replica stays open, because the others need it.
    Verify,
    /// Check the recent writes, and continue. The store is not closed before the job is done.
    Write(Option<Job>),
    /// Check the recent writes, and then add data as fast as possible, with unsynced bulk writes.
    Fill,
}

/// A check of every key beside the writers, which takes longer as the store grows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Job {
    Snapshot,
    Checkpoint,
    Backup,
}

/// Work and faults that are counted for the report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Activity {
    Ingestion,
    Compaction,
    Checkpoint,
    Backup,
    FullCheck,
    Read,
    Burst,
    /// A read that was compared with the writes that all nodes had acknowledged.
    CurrentRead,
    /// A commit in a replica's change feed that was compared with the earlier ones.
    FollowedCommit,
    SnapshotTransfer,
    LeaderKill,
    KillOfAll,
    Pause,
    LeaderPause,
    PauseOfAll,
    Close,
    EmptyDirectory,
    FaultInSnapshot,
}

/// A request from the parent to a running child.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Order {
    Close,
    /// Check that a new snapshot has these writes, and answer with [`Activity::CurrentRead`].
    Read(Box<Counts>),
    /// Make only a few small writes from now on, or resume the full load.
    Throttle(bool),
}

/// A replica's own view of its place in the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Role {
    pub is_leader: bool,
    pub is_receiving_snapshot: bool,
    /// Whether every node is a voter, and none is being replaced.
    pub has_all_voters: bool,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Event {
    /// The store is about to be opened.
    Opening,
    /// The store is open, and has these writes.
    Recovered(Box<Counts>),
    /// The writes since [`Plan::checked`] are right.
    Checked,
    /// A writer's writes up to `count` are acknowledged. If the last one `is_synced`, they must all
    /// survive a power cut.
    Acknowledged {
        writer: usize,
        count: u64,
        is_synced: bool,
    },
    /// An activity has been completed this many times.
    Done(Activity, u64),
    Role(Role),
    /// A replica has checked every key, and this is the hash of its state.
    Digest(u64),
    /// The last event of a child that has closed the store.
    Closed,
    /// The last event of a child that cannot continue.
    Stopped(Stop),
}

impl Event {
    /// Acknowledgements are frequent, so they are three numbers. The other events are JSON.
    pub(super) fn encode(&self) -> String {
        match self {
            Event::Acknowledged { writer, count, is_synced } => {
                format!("{writer} {count} {}\n", u8::from(*is_synced))
            }
            event => serde_json::to_string(event).expect("an event is plain data") + "\n",
        }
    }

    pub(super) fn decode(line: &str) -> Option<Event> {
        if !line.starts_with(|first: char| first.is_ascii_digit()) {
            return serde_json::from_str(line).ok();
        }
        let (writer, rest) = line.split_once(' ')?;
        let (count, is_synced) = rest.split_once(' ')?;
        let is_synced = is_synced == "1";
        Some(Event::Acknowledged {
            writer: writer.parse().ok()?,
            count: count.parse().ok()?,
            is_synced,
        })
    }
}

/// The reason why a life ends early.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Stop {
    /// The store is at fault, unless the disk has failed.
    Finding(FailureKind, String),
    /// Something else keeps the run from continuing, such as a full disk.
    Obstacle(String),
}

impl Stop {
    pub(super) fn wrong(message: String) -> Stop {
        Stop::Finding(FailureKind::WrongAnswer, message)
    }

    /// Says what was being done when this happened.
    pub(super) fn during(self, action: &str) -> Stop {
        match self {
            Stop::Finding(kind, message) => Stop::Finding(kind, format!("{action}: {message}")),
            obstacle => obstacle,
        }
    }

    /// Tells the limits of the machine from the faults of the store. Some errors, such as those of
    /// a backup's target, have their cause only as text.
    pub(super) fn unexpected(message: String) -> Stop {
        if message.contains("No space left on device") || message.contains("quota exceeded") {
            return Stop::disk_full();
        }
        let limits = [
            "Too many open files",
            "Cannot allocate memory",
            "Permission denied",
            "Address already in use",
        ];
        if limits.iter().any(|limit| message.contains(limit)) {
            return Stop::Obstacle(message);
        }
        Stop::Finding(FailureKind::UnexpectedError, message)
    }

    fn disk_full() -> Stop {
        Stop::Obstacle("the disk has filled up; free some space, or lower --mib".into())
    }
}

impl From<strandline::Error> for Stop {
    fn from(error: strandline::Error) -> Stop {
        match error {
            strandline::Error::DiskFull(_) => Stop::disk_full(),
            strandline::Error::Locked(_) => Stop::Obstacle(error.to_string()),
            _ => Stop::unexpected(error.to_string()),
        }
    }
}

impl From<strandline_backup::Error> for Stop {
    fn from(error: strandline_backup::Error) -> Stop {
        match error {
            strandline_backup::Error::Store(error) => strandline::Error::from(error).into(),
            strandline_backup::Error::DiskFull { .. } => Stop::disk_full(),
            _ => Stop::unexpected(error.to_string()),
        }
    }
}
