//! Turns the problems in successive snapshots into events, each on exactly one node.
//!
//! | condition | begun by | ended by |
//! |---|---|---|
//! | a dead node, a quorum, a zone, a limit or a setting of the cluster | the *reporter* | the same node, or the reporter if it is down |
//! | a lagging or missing replica | the group's leader | the group's leader |
//! | anything about one node | that node | that node, or the reporter if it was removed |
//!
//! The reporter is the leader of the first group that has one, and otherwise the reachable node
//! with a replica and the lowest id. During a partition each side has its own.
//!
//! A change must last for some ticks before it is reported. Ticks are counted instead of time, so a
//! process that was suspended first learns what has really happened.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::TICK;
use super::status::{Problem, Snapshot};
use crate::core::events::{Event, Record};

/// How long a node must be down or up again. The failure detector has already waited.
const HOLD_NODE: Duration = Duration::from_secs(1);
/// How long a group must lack a leader, unless elections are configured to be slower.
const HOLD_QUORUM: Duration = Duration::from_secs(5);
/// How long lag or a slow disk must be present or absent.
const HOLD_TREND: Duration = Duration::from_secs(10);
/// How long a setting must differ or agree. A quick change on one node after another raises no alert.
const HOLD_SETTING: Duration = Duration::from_secs(60);
/// Nodes that are started together may take this long to see each other.
const START_GRACE: Duration = Duration::from_secs(20);

#[derive(Debug, Default)]
pub(super) struct Watcher {
    hold_quorum: Duration,
    uptime: Duration,
    /// For each condition, how long it has differed from its last event.
    pending: BTreeMap<String, Duration>,
    /// The nodes that have been seen working since the start.
    seen: BTreeSet<u64>,
    /// For each group, the last term in which this node led it.
    terms: BTreeMap<u64, u64>,
    /// For each group, the number of repairs of this node's replica.
    repairs: BTreeMap<u64, u64>,
}

impl Watcher {
    pub(super) fn new(election_timeout: Duration) -> Self {
        Self { hold_quorum: HOLD_QUORUM.max(5 * election_timeout), ..Self::default() }
    }

    /// Takes the local snapshot of one tick and the events of the open conditions. Returns the
    /// events that this node should report.
    pub(super) fn tick(&mut self, snapshot: &Snapshot, open: &[Record]) -> Vec<Event> {
        self.uptime += TICK;
        if snapshot.has_leader {
            self.seen.extend(snapshot.nodes.iter().filter(|node| node.is_up).map(|node| node.id));
        }
        let mut due = self.new_terms(snapshot);
        let problems = snapshot.problems.iter().map(|Problem { event, .. }| event.clone());
        // A fence has no ending, because it lasts as long as the directory.
        let is_watched =
            |event: &Event| event.ending().is_some() || matches!(event, Event::NodeFenced { .. });
        let mut present: Vec<Event> = problems.filter(is_watched).collect();
        present.extend(self.new_repairs(snapshot));

        let is_open =
            |event: &Event| open.iter().any(|record| record.condition == event.condition());
        let is_present =
            |record: &Record| present.iter().any(|event| event.condition() == record.condition);
        let beginnings =
            present.iter().filter(|event| !is_open(event) && self.may_begin(event, snapshot));
        let ended = open.iter().filter(|record| !is_present(record) && may_end(record, snapshot));
        let endings = ended.filter_map(|record| record.event.ending());
        let endings =
            endings.chain(open.iter().filter_map(|record| abandoned_backup(record, snapshot)));
        let changes: Vec<Event> = beginnings.cloned().chain(endings).collect();

        let before = std::mem::take(&mut self.pending);
        for event in changes {
            let condition = event.condition().expect("it begins or ends one");
            let held = before.get(&condition).map_or(Duration::ZERO, |held| *held + TICK);
            if held >= self.hold(&event) {
                due.push(event);
            } else {
                self.pending.insert(condition, held);
            }
        }
        due
    }

    fn hold(&self, event: &Event) -> Duration {
        match event {
            // A `REPLICAOF` link has no failure detector, and is down while it connects.
            Event::NodeDown { node: 0, .. } | Event::ReplicaDown { .. } => HOLD_QUORUM,
            // These fail for a moment while a server starts, or during a failover.
            Event::CheckFailed { check, .. }
                if matches!(&**check, "following" | "min-in-sync" | "min-replicas-to-write") =>
            {
                HOLD_QUORUM
            }
            Event::NodeDown { .. } | Event::NodeUp { .. } => HOLD_NODE,
            Event::QuorumLost { .. } | Event::PortUnreachable { .. } => self.hold_quorum,
            Event::ReplicaLagging { .. }
            | Event::ReplicaCaughtUp { .. }
            | Event::SnapshotFailing { .. }
            | Event::CopiesMissing { .. }
            | Event::ZoneRequired { .. }
            | Event::ZoneNoLongerRequired { .. }
            | Event::BackupResumed { .. }
            | Event::BackupGapEnded { .. }
            | Event::DiskFilling { .. }
            | Event::DiskNoLongerFilling { .. }
            | Event::ExecutorBusy { .. }
            | Event::ExecutorNoLongerBusy { .. }
            | Event::SpreadResumed { .. }
            | Event::DiskLow { .. }
            | Event::DiskNoLongerLow { .. }
            | Event::LimitNoLongerNear { .. }
            | Event::CheckPassed { .. }
            | Event::ClockWrong { .. }
            | Event::ClockCorrected { .. }
            | Event::DiskSlow { .. }
            | Event::DiskRecovered { .. } => HOLD_TREND,
            Event::QuorumRestored { .. } | Event::DiskSpaceAvailable { .. } => HOLD_NODE,
            Event::SettingDiffers { .. } | Event::SettingAgrees { .. } => HOLD_SETTING,
            _ => Duration::ZERO,
        }
    }

    fn may_begin(&self, event: &Event, snapshot: &Snapshot) -> bool {
        let has_started = match event {
            Event::NodeDown { node, .. } => self.seen.contains(node),
            Event::LimitNear { node: None, .. } | Event::SettingDiffers { .. } => true,
            Event::QuorumLost { .. } | Event::ZoneRequired { .. } => !self.seen.is_empty(),
            Event::CopiesMissing { group, .. } => return leads(snapshot, *group) == Some(true),
            // A local snapshot has no other problem that another node should report.
            _ => return true,
        };
        (has_started || self.uptime >= START_GRACE) && is_reporter(snapshot)
    }

    fn new_terms(&mut self, snapshot: &Snapshot) -> Vec<Event> {
        let node = snapshot.node_id;
        let replicas = snapshot.own().replicas.iter();
        let led = replicas.filter(|replica| replica.leader == Some(node) && replica.term > 0);
        led.filter(|replica| self.terms.insert(replica.group, replica.term) != Some(replica.term))
            .map(|replica| Event::LeaderChanged { group: replica.group, node, term: replica.term })
            .collect()
    }

    /// Reports corruption that was found and repaired between two ticks. The disk needs a check.
    fn new_repairs(&mut self, snapshot: &Snapshot) -> Vec<Event> {
        let node = snapshot.node_id;
        let mut events = Vec::new();
        for replica in &snapshot.own().replicas {
            if self.repairs.insert(replica.group, replica.repairs).unwrap_or(0) < replica.repairs {
                let reason = "it is being restored from an intact copy".into();
                events.push(Event::CorruptionFound { group: replica.group, node, reason });
            }
        }
        events
    }
}

/// Returns whether this node leads a group, or `None` if the group does not exist.
fn leads(snapshot: &Snapshot, group: u64) -> Option<bool> {
    let status = snapshot.groups.iter().find(|status| status.id == group)?;
    Some(status.leadership.leader_id == Some(snapshot.node_id))
}

fn is_reporter(snapshot: &Snapshot) -> bool {
    let leader = snapshot.groups.iter().find_map(|group| group.leadership.leader_id);
    // A node loses its replicas before it is removed, but may never hear of the removal. It would
    // then take all other nodes for dead.
    let has_replica = |id: &u64| snapshot.groups.iter().any(|group| group.member(*id).is_some());
    let lowest =
        || snapshot.nodes.iter().filter(|node| node.is_up).map(|node| node.id).find(has_replica);
    leader.or_else(lowest) == Some(snapshot.node_id)
}

/// Returns whether this node should report that a condition, which it does not see, has ended.
fn may_end(record: &Record, snapshot: &Snapshot) -> bool {
    let own = snapshot.node_id;
    let is_down = |id| snapshot.node(id).is_some_and(|node| !node.is_up);
    let is_removed = |id| snapshot.map_version.is_some() && snapshot.node(id).is_none();
    match record.event {
        Event::NodeDown { .. }
        | Event::QuorumLost { .. }
        | Event::ZoneRequired { .. }
        | Event::LimitNear { node: None, .. }
        | Event::SettingDiffers { .. } => {
            let is_orphan = is_down(record.reporter) || is_removed(record.reporter);
            record.reporter == own || is_orphan && is_reporter(snapshot)
        }
        Event::ReplicaLagging { group, node, .. } => leads(snapshot, group)
            .map_or_else(|| is_reporter(snapshot), |leads| leads && !is_down(node)),
        Event::CopiesMissing { group, .. } => {
            leads(snapshot, group).unwrap_or_else(|| is_reporter(snapshot))
        }
        _ => record.reporter == own || is_removed(record.reporter) && is_reporter(snapshot),
    }
}

/// Returns the ending of a backup problem that no later backup will end, because the group has been
/// removed or its backups have been turned off.
fn abandoned_backup(record: &Record, snapshot: &Snapshot) -> Option<Event> {
    let (group, ending) = match record.event {
        Event::BackupFailed { group, .. } | Event::BackupOverdue { group, .. } => {
            (group, Event::BackupResumed { group })
        }
        Event::BackupGap { group, .. } => (group, Event::BackupGapEnded { group }),
        _ => return None,
    };

    let is_removed = snapshot.map_version.is_some() && leads(snapshot, group).is_none();
    let is_turned_off = snapshot.backup.is_none() && may_end(record, snapshot);
    (is_removed && is_reporter(snapshot) || is_turned_off).then_some(ending)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::events::Events;
    use crate::monitor::state::{Certificate, Limit};
    use crate::monitor::status::*;

    /// Five nodes that share their events at once.
    struct Cluster {
        watchers: Vec<Watcher>,
        events: Events,
    }

    impl Cluster {
        fn new() -> Self {
            let watchers = (0..5).map(|_| Watcher::new(Duration::ZERO)).collect();
            Self { watchers, events: Events::default() }
        }

        /// Returns "REPORTER TYPE" for each event in `seconds` with this leader and these dead
        /// nodes.
        fn run(&mut self, seconds: u32, leader_id: Option<u64>, down: &[u64]) -> Vec<String> {
            let mut reported = Vec::new();
            for _ in 0..seconds * 4 {
                // All nodes decide at once, so a duplicate would not be filtered by the bus.
                let open = self.events.open();
                for (watcher, id) in self.watchers.iter_mut().zip(1..) {
                    if !down.contains(&id) {
                        self.events.set_reporter(id);
                        for event in watcher.tick(&snapshot(id, leader_id, down), &open) {
                            reported.push(format!("{id} {}", event.name()));
                            self.events.emit(event);
                        }
                    }
                }
            }
            reported
        }
    }

    fn snapshot(node_id: u64, leader_id: Option<u64>, down: &[u64]) -> Snapshot {
        let node = |id| NodeStatus {
            id,
            is_up: !down.contains(&id),
            report: (id == node_id).then(NodeReport::default),
            ..NodeStatus::default()
        };
        let leadership = Leadership { leader_id, ..Leadership::default() };
        let members = (1..=4).map(|node| Member { node, ..Member::default() }).collect();
        let dead = down.iter().map(|node| Event::NodeDown { node: *node, address: String::new() });
        let lost = leader_id.is_none().then_some(Event::QuorumLost { group: 1 });
        Snapshot {
            node_id,
            map_version: Some(1),
            has_leader: leader_id.is_some(),
            nodes: (1..=5).map(node).collect(),
            groups: vec![GroupStatus { id: 1, leadership, members, ..GroupStatus::default() }],
            problems: dead.chain(lost).map(Problem::from).collect(),
            ..Snapshot::default()
        }
    }

    #[test]
    fn each_change_is_reported_once_while_leaders_come_and_go() {
        let mut cluster = Cluster::new();
        for (seconds, leader, down, expected) in [
            (10, None, &[4, 5][..], ""),
            (5, Some(3), &[], ""),
            (1, None, &[3], ""),
            (5, Some(2), &[3], "2 node-down"),
            (5, Some(4), &[3], ""),
            (5, Some(4), &[2, 3], "4 node-down"),
            (9, None, &[2, 3, 4], "1 node-down, 1 quorum-lost"),
            (5, Some(5), &[2, 4], "5 node-up, 1 quorum-restored"),
            (5, Some(2), &[], "1 node-up, 4 node-up"),
        ] {
            let mut reported = cluster.run(seconds, leader, down);
            let mut expected: Vec<_> = expected.split_terminator(", ").collect();
            reported.sort();
            expected.sort_unstable();
            assert_eq!(reported, expected, "leader {leader:?}, down {down:?}");
        }
        assert_eq!(cluster.events.open(), []);
    }

    #[test]
    fn each_lasting_problem_of_a_node_begins_and_ends_once() {
        type Fault = fn(&mut NodeReport, &mut Member);
        let faults: [(Fault, _); 16] = [
            (
                |own, _| own.failed_checks = [("inodes".into(), "x".into())].into(),
                "check-failed check-passed",
            ),
            (
                |own, _| own.limits.push(Limit::own("clients", 8, 10)),
                "limit-near limit-no-longer-near",
            ),
            (
                |own, _| own.limits.push(Limit::shared("nodes", 8, 10)),
                "limit-near limit-no-longer-near",
            ),
            (
                |own, _| own.backlogs.push(Backlog { is_stalled: true, ..Backlog::default() }),
                "backlog-stalled backlog-resumed",
            ),
            (
                |own, _| {
                    let (address, state) = ("far:7".into(), "offline".into());
                    own.followers.push(Link { address, state, lag_entries: 0 });
                },
                "replica-down replica-up",
            ),
            (|own, _| own.disk_bytes = 1 << 30, "disk-low disk-no-longer-low"),
            (|own, _| own.durability_warning = Some("x".into()), "disk-not-durable disk-durable"),
            (|own, _| own.clock_ahead_ms = Some(-5000), "clock-wrong clock-corrected"),
            (|own, _| own.slow_sync_ms = Some(900), "disk-slow disk-recovered"),
            (|own, _| own.replicas[0].is_disk_full = true, "disk-full disk-space-available"),
            (
                |own, _| own.replicas[0].failure = Some("EIO".into()),
                "storage-failed storage-recovered",
            ),
            (
                |own, _| own.replicas[0].corruption = Some("x".into()),
                "corruption-found corruption-repaired",
            ),
            (
                |own, _| own.replicas[0].snapshot_failure = Some("x".into()),
                "snapshot-failing snapshot-no-longer-failing",
            ),
            (|own, _| own.replicas[0].repairs = 1, "corruption-found corruption-repaired"),
            (
                |own, _| own.certificates[0].expires_s = 60,
                "certificate-expiring certificate-renewed",
            ),
            (|_, member| member.lag_bytes = 1 << 30, "replica-lagging replica-caught-up"),
        ];
        for (fault, expected) in faults {
            let (mut watcher, events, mut names) = (Watcher::default(), Events::default(), vec![]);
            events.set_reporter(1);
            for tick in 0..120 {
                let mut own = NodeReport::default();
                own.replicas.push(ReplicaReport::default());
                own.certificates.push(Certificate {
                    path: "a.pem".into(),
                    expires_s: 1 << 40,
                    position: None,
                });
                let mut member = Member { node: 2, ..Member::default() };
                if tick < 60 {
                    fault(&mut own, &mut member);
                }
                let mut snapshot = snapshot(1, Some(1), &[]);
                snapshot.nodes[0].report = Some(own);
                snapshot.groups[0].members = vec![member];
                snapshot.problems = problems::find(&snapshot, Vec::new());
                for event in watcher.tick(&snapshot, &events.open()) {
                    names.push(event.name());
                    events.emit(event);
                }
            }
            assert_eq!(names.join(" "), expected);
        }
    }

    #[test]
    fn a_fenced_node_says_so_once() {
        let mut watcher = Watcher::default();
        let events = Events::default();
        let fenced = Event::NodeFenced { node: 1, cause: "it was cloned".into() };
        let snapshot = Snapshot { problems: vec![fenced.clone().into()], ..snapshot(1, None, &[]) };

        assert_eq!(watcher.tick(&snapshot, &events.open()), std::slice::from_ref(&fenced));
        events.emit_change(fenced);
        assert_eq!(watcher.tick(&snapshot, &events.open()), []);
    }

    #[test]
    fn a_node_without_replicas_that_hears_nobody_reports_nothing() {
        assert_eq!(Cluster::new().run(60, None, &[1, 2, 3, 4]), [""; 0]);
    }

    #[test]
    fn a_backup_problem_ends_with_its_group_or_with_the_backups() {
        // Only group 1 exists, and node 1 leads it. Node 5 is down, node 6 has been removed, and
        // the others take no backups.
        for (group, reporter, expected) in [
            (1, 5, None),
            (7, 5, Some("1 backup-resumed")),
            (1, 2, Some("2 backup-resumed")),
            (1, 6, Some("1 backup-resumed")),
        ] {
            let mut cluster = Cluster::new();
            cluster.events.set_reporter(reporter);
            cluster.events.emit(Event::BackupOverdue { group, age_s: 600 });
            assert_eq!(cluster.run(11, Some(1), &[5]), Vec::from_iter(expected));
        }
    }

    #[test]
    fn a_node_that_never_starts_is_reported_after_the_grace_period() {
        let mut cluster = Cluster::new();
        assert_eq!(cluster.run(19, Some(1), &[5]), [""; 0]);
        assert_eq!(cluster.run(5, Some(1), &[5]), ["1 node-down"]);
    }
}
