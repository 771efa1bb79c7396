//! The state of a server's backups. The module [`backup`](crate::backup) describes how they are
//! taken.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strandline_engine::Index;
use strandline_node::backup::{Archiver, GapMonitor, Progress};
use strandline_node::platform::channel::Sender;
use strandline_node::platform::clock::Instant;
use strandline_node::platform::thread::JoinHandle;
use strandline_node::{GroupId, NodeId};

use crate::core::{Core, Store};
use crate::sync::lock;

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
    /// Whether there is a group for which no node has reported a backup.
    #[serde(skip)]
    pub awaits_first_backup: bool,
    /// Whether the later writes of some group cannot be restored until it has a new backup.
    #[serde(skip)]
    pub has_gap: bool,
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

/// The nodes that archive one group, as far as their reports show. Other nodes stand in for one
/// that is up but does not archive, for example because it is still catching up.
#[derive(Debug)]
pub(crate) struct Reporters {
    /// When any node was last known to be at work, or else when this one began to listen.
    heard: Instant,
    /// The archived time that each node has reported last, and when that has changed.
    archived: BTreeMap<NodeId, (u64, Instant)>,
    /// Whether an alert has been raised for the silence since `heard`.
    has_alerted: bool,
}

impl Reporters {
    /// The silence after which the next node stands in. It is three intervals of the log archive.
    const SILENCE_MAX: Duration = Duration::from_secs(30);
    /// The silence after which the second and the third node have failed to stand in.
    const ALERT_AFTER: Duration = Duration::from_secs(75);

    pub(crate) fn new(now: Instant) -> Self {
        Reporters { heard: now, archived: BTreeMap::new(), has_alerted: false }
    }

    /// Notes a report. A node that is behind repeats its archived time, which does not count as
    /// work. One that reports no time is taking a backup, and an error has its own alert.
    /// Returns whether the node has archived since its last report.
    pub(crate) fn note(&mut self, node: NodeId, report: &Status, now: Instant) -> bool {
        let time_ms = report.last_archive_ms;
        let known = self.archived.get(&node);
        let has_archived = time_ms != 0 && known.is_none_or(|(known_ms, _)| *known_ms != time_ms);
        if has_archived {
            self.archived.insert(node, (time_ms, now));
        }
        if has_archived || time_ms == 0 || report.error.is_some() {
            self.heard = now;
            self.has_alerted = false;
        }
        has_archived
    }

    /// Returns `true` once for each silence that shows that no node backs up the group.
    pub(crate) fn take_alert(&mut self, now: Instant) -> bool {
        now - self.heard >= Self::ALERT_AFTER && !std::mem::replace(&mut self.has_alerted, true)
    }

    /// Returns whether this node must archive the group. `preferred` has the live nodes that come
    /// before it, and `started` is the time since which it has been archiving, if it is.
    pub(crate) fn is_due(
        &self,
        preferred: &[NodeId],
        started: Option<Instant>,
        now: Instant,
    ) -> bool {
        match started {
            Some(started) => {
                let mut reports = preferred.iter().filter_map(|node| self.archived.get(node));
                reports.all(|(_, changed)| *changed < started)
            }
            None => now - self.heard >= Self::SILENCE_MAX * preferred.len() as u32,
        }
    }

    /// Returns the one of `nodes` that has archived the group last.
    pub(crate) fn latest_among(&self, nodes: &[NodeId]) -> Option<NodeId> {
        let known = self.archived.iter().filter(|(node, _)| nodes.contains(node));
        known.max_by_key(|(_, (_, changed))| *changed).map(|(node, _)| *node)
    }
}

/// The age of the newest backup. The wall clock is read only when a backup is first seen.
#[derive(Debug, Default)]
pub(crate) struct Age(Option<(u64, Duration, Instant)>);

impl Age {
    /// A backup may seem to be this far in the future, because it has the time of the leader.
    const AHEAD_MAX_MS: u64 = 2000;

    /// Returns the age of a backup that this node has begun at `started`.
    pub(crate) fn since(time_ms: u64, started: Instant) -> Age {
        Age(Some((time_ms, Duration::ZERO, started)))
    }

    /// Returns the age of the backup with this time, or `None` if the clock has been set back
    /// since.
    pub(crate) fn age(&mut self, time_ms: u64, now_ms: u64) -> Option<Duration> {
        if self.0.is_none_or(|(known_ms, ..)| known_ms != time_ms) {
            let age = Duration::from_millis(now_ms.saturating_sub(time_ms));
            let is_past = time_ms <= now_ms + Self::AHEAD_MAX_MS;
            self.0 = is_past.then(|| (time_ms, age, Instant::now()));
        }
        self.0.map(|(_, age, seen)| age + seen.elapsed())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_age_of_a_backup_does_not_follow_a_clock_that_jumps() {
        const DAY_MS: u64 = 86_400_000;
        let mut age = Age::default();
        let day = Duration::from_millis(DAY_MS);
        for now_ms in [11 * DAY_MS, 400 * DAY_MS, 0] {
            assert!((day..2 * day).contains(&age.age(10 * DAY_MS, now_ms).unwrap()));
        }
        assert_eq!(age.age(400 * DAY_MS, 11 * DAY_MS), None);
    }

    #[test]
    fn each_long_silence_raises_one_alert() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut reporters = Reporters::new(start);
        assert_eq!([70, 80, 90].map(|now| reporters.take_alert(at(now))), [false, true, false]);

        reporters.note(NodeId(1), &Status::default(), at(100));
        assert_eq!([170, 180].map(|now| reporters.take_alert(at(now))), [false, true]);
    }

    #[test]
    fn a_node_stands_in_until_a_preferred_one_has_archived() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let report = |last_archive_ms| Status { last_archive_ms, ..Status::default() };
        let (nodes, mut reporters) = ([NodeId(1), NodeId(2)], Reporters::new(start));
        let due = |reporters: &Reporters, now| {
            [0, 1, 2].map(|rank| reporters.is_due(&nodes[..rank], None, at(now)))
        };
        assert_eq!(due(&reporters, 0), [true, false, false]);

        // Node 1 archives, takes a long backup, and then falls behind.
        reporters.note(nodes[0], &report(5), at(10));
        reporters.note(nodes[0], &report(0), at(20));
        reporters.note(nodes[0], &report(5), at(40));
        assert_eq!(due(&reporters, 49), [true, false, false]);
        assert_eq!(due(&reporters, 50), [true, true, false]);
        assert_eq!(due(&reporters, 80), [true, true, true]);

        // Node 2 stands in, also while node 1 takes the backup that starts its timeline.
        reporters.note(nodes[1], &report(6), at(51));
        reporters.note(nodes[0], &report(0), at(55));
        assert!(reporters.is_due(&nodes[..1], Some(at(50)), at(56)));
        assert_eq!(reporters.latest_among(&nodes), Some(nodes[1]));

        reporters.note(nodes[0], &report(7), at(60));
        assert!(!reporters.is_due(&nodes[..1], Some(at(50)), at(60)));
        assert_eq!(due(&reporters, 60), [true, false, false]);
    }
}
