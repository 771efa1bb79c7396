//! Derives from a snapshot what needs attention, and whether this node is ready for clients.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use serde::Serialize;
use strandline_engine::monitoring::{LAG_BYTES_MAX, is_low};
use strandline_replication::cluster::SLOT_COUNT;

use super::{Backlog, Member, NodeReport, NodeStatus, Snapshot, growth};
use crate::core::events::{Event, Mode, Record, Severity};
use crate::core::stores::Fault;
use crate::monitor::state::{Certificate, Limit, Monitor};

/// With this much free space, or a quarter of the disk, the reserve is not what makes a disk full.
const DISK_FREE_AMPLE: u64 = 4 << 30;

/// A condition that needs attention now. It becomes an event only if it lasts.
#[derive(Clone, Debug, Serialize)]
pub struct Problem {
    /// The event that would report it.
    #[serde(flatten)]
    pub event: Event,
    /// How urgent it is.
    pub severity: Severity,
    /// The problem in one line.
    pub description: String,
    /// The next step for an operator.
    pub advice: String,
}

impl From<Event> for Problem {
    fn from(event: Event) -> Self {
        let advice = event.advice().unwrap_or_default().to_owned();
        Problem { severity: event.severity(), description: event.to_string(), advice, event }
    }
}

/// Returns the problems, most urgent first. `open` has the events of the open conditions.
pub(in crate::monitor) fn find(snapshot: &Snapshot, open: Vec<Record>) -> Vec<Problem> {
    let mut events = Vec::new();
    for node in &snapshot.nodes {
        if !node.is_up {
            events.push(Event::NodeDown { node: node.id, address: node.address.clone() });
        }
        if let Some(report) = &node.report {
            of_node(node.id, report, snapshot.time_ms, &mut events);
            // A dead node has its own event.
            events.extend(report.unreachable.iter().filter_map(|(target, reason)| {
                let address = snapshot.node(*target).filter(|target| target.is_up)?.address.clone();
                Some(Event::PortUnreachable { node: node.id, address, reason: reason.clone() })
            }));
        }
    }

    // A cluster that is too small for its copies is the operator's choice. The summary mentions it.
    let homes = snapshot.nodes.iter().filter(|node| !node.is_proxy && !node.is_draining).count();
    for status in &snapshot.groups {
        let group = status.id;
        if status.leadership.leader_id.is_none() {
            events.push(Event::QuorumLost { group });
        }
        if status.copies() < status.copies_wanted.min(homes) {
            let copies = status.copies();
            let wanted = status.copies_wanted;
            events.push(Event::CopiesMissing { group, copies, wanted });
        }
        for member @ &Member { node, lag_bytes, .. } in &status.members {
            // A learner is expected to be behind, and a dead node has its own event.
            // One that limps is down again and again, but never for long enough to get that event.
            let is_up = snapshot.node(node).is_some_and(|node| node.is_up);
            let has_own_event = !is_up && open.iter().any(|record| {
                matches!(record.event, Event::NodeDown { node: down, .. } if down == node)
            });
            let is_behind = lag_bytes >= LAG_BYTES_MAX || is_up && member.state == "snapshot";
            if is_behind && member.role != "learner" && !has_own_event {
                events.push(Event::ReplicaLagging { group, node, lag_bytes });
            }
        }
    }
    // Only the node that takes the backups observes these.
    let is_backup = |event: &Event| {
        matches!(
            event,
            Event::BackupFailed { .. } | Event::BackupOverdue { .. } | Event::BackupGap { .. }
        )
    };
    events.extend(open.into_iter().map(|record| record.event).filter(is_backup));
    events.extend(growth::find(snapshot));
    events.extend(required_zones(snapshot));
    events.extend(disks_without_syncs(snapshot));
    events.extend(near_limits(snapshot));
    events.extend(snapshot.differences.iter().cloned());
    for (node, report) in snapshot.reports() {
        for (check, reason) in report.failed_checks.clone() {
            events.push(Event::CheckFailed { node, check, reason });
        }
    }

    events.sort_by_key(|event| (std::cmp::Reverse(event.severity()), event.is_advisory()));
    events.into_iter().map(|event| explain(event, snapshot)).collect()
}

/// Describes the problems of a snapshot again, after the names of keys have been removed from it.
pub(super) fn without_key_names(snapshot: &Snapshot) -> Vec<Problem> {
    let events = snapshot.problems.iter().map(|problem| problem.event.clone());
    let (advisory, urgent): (Vec<_>, Vec<_>) =
        events.filter(|event| !event.may_name_keys()).partition(Event::is_advisory);
    let events = urgent.into_iter().chain(growth::find(snapshot)).chain(advisory);
    events.map(|event| explain(event, snapshot)).collect()
}

/// Finds the limits that are nearly reached. One of the whole cluster is listed only once.
fn near_limits(snapshot: &Snapshot) -> Vec<Event> {
    let mut events = Vec::new();
    for (id, report) in snapshot.reports() {
        for Limit { name: limit, used, max, is_shared } in report.limits.iter().cloned() {
            if !is_shared || id == snapshot.node_id {
                let node = (!is_shared || id == 0).then_some(id);
                events.push(Event::LimitNear { node, limit, used, max });
            }
        }
    }
    events
}

/// Finds the nodes whose mounts drop syncs. A proxy has no data to lose.
fn disks_without_syncs(snapshot: &Snapshot) -> impl Iterator<Item = Event> {
    snapshot.nodes.iter().filter(|node| !node.is_proxy).filter_map(|node| {
        let reason = node.report.as_ref()?.durability_warning.clone()?;
        Some(Event::DiskNotDurable { node: node.id, reason })
    })
}

/// Finds the zones without which a group or the acceptors of the map would have no majority.
fn required_zones(snapshot: &Snapshot) -> Vec<Event> {
    let holders = snapshot.nodes.iter().filter(|node| !node.is_proxy && !node.zone.is_empty());
    let zones: BTreeSet<&str> = holders.map(|node| node.zone.as_str()).collect();
    // Nobody expects a cluster to survive the loss of its only zone.
    if zones.len() < 2 {
        return Vec::new();
    }

    let mut events = Vec::new();
    for zone in zones {
        let is_inside = |id: &&u64| snapshot.node(**id).is_some_and(|node| node.zone == zone);
        let needs_zone =
            |voters: &[u64]| 2 * voters.iter().filter(is_inside).count() >= voters.len();
        let groups = snapshot.groups.iter().filter(|group| {
            needs_zone(&group.members.iter().map(|member| member.node).collect::<Vec<_>>())
        });

        let needed_by = match groups.collect::<Vec<_>>()[..] {
            [] if needs_zone(&snapshot.acceptors) => "the cluster map".to_owned(),
            [] => continue,
            [group] => format!("group {}", group.id),
            ref several => format!("{} groups", several.len()),
        };
        events.push(Event::ZoneRequired { zone: zone.to_owned(), needed_by });
    }
    events
}

/// Describes a problem, with what the rest of the snapshot says about its cause and its cure.
fn explain(event: Event, snapshot: &Snapshot) -> Problem {
    let mut problem = Problem::from(event);
    let mut reports = snapshot.reports();

    match problem.event {
        Event::NodeDown { node, .. } => {
            if let Some(reason) = reports.find_map(|(_, report)| report.mismatches.get(&node)) {
                problem.description += &format!(", or is running with other settings: {reason}");
                problem.advice =
                    "Correct the setting, and restart the node that had it wrong.".into();
            } else if node != 0 {
                problem.advice = format!(
                    "See its log and restart it, or start another and run `strandline cluster \
                     remove {node}`."
                );
            }
        }
        Event::QuorumLost { .. } if snapshot.nodes.len() == 1 && snapshot.cluster_id.is_some() => {
            problem.advice = "See the node's log. If it cannot open the group, stop it and see \
                              `strandline repair DIR`. If the group has lost entries, see \
                              `strandline cluster recover`."
                .into();
        }
        // This is the summary on a node that its settings cut off from the others.
        Event::QuorumLost { .. } => {
            let own = snapshot.report_of(snapshot.node_id);
            if let Some((node, reason)) = own.and_then(|own| own.mismatches.first_key_value()) {
                problem.description += &format!("; node {node} has other settings: {reason}");
            }
        }
        // Deletions need a majority that can store them.
        Event::DiskFull { .. } | Event::DiskLow { .. }
            if snapshot.nodes.iter().any(|node| !node.is_up) =>
        {
            problem.advice = "Start the nodes that are down, or enlarge this disk. A majority \
                              must be running and have space, or no write can commit."
                .into();
        }
        Event::DiskFull { node } | Event::DiskLow { node, .. }
            if snapshot.report_of(node).is_some_and(growth::is_filled_by_others) =>
        {
            problem.advice = "Other files take most of that disk. Delete some of them, or enlarge \
                              it. No restart is needed."
                .into();
        }
        Event::CheckFailed { node, ref check, .. } if check == "hung-disk" => {
            if let Some(group) = hung_group(snapshot, node) {
                problem.description.insert_str(0, &format!("group {group} cannot commit writes; "));
            }
        }
        Event::DiskLow { .. } => {
            problem.advice += &format!(" To grow, {}.", growth::step_for_room(snapshot));
        }
        _ => {}
    }

    if let Event::DiskFull { node } = problem.event
        && let Some(report) = snapshot.report_of(node)
    {
        explain_full_disk(&mut problem, node, report);
    }
    problem
}

/// Returns a replicated group of `node` that has no majority without the voters whose disks hang.
fn hung_group(snapshot: &Snapshot, node: u64) -> Option<u64> {
    let hangs = |report: &NodeReport| report.failed_checks.contains_key("hung-disk");
    let group = snapshot.groups.iter().find(|group| {
        let voters = || group.members.iter().filter(|member| member.role != "learner");
        let hung = voters().filter(|voter| snapshot.report_of(voter.node).is_some_and(hangs));
        let count = voters().count();
        count > 1 && 2 * hung.count() >= count && voters().any(|voter| voter.node == node)
    })?;
    Some(group.id)
}

/// Corrects the advice for a disk that refuses writes for another reason than a lack of space.
fn explain_full_disk(problem: &mut Problem, node: u64, report: &NodeReport) {
    let failure = |check| report.failed_checks.get_key_value(check);
    let is_ample = report.disk_free_bytes > (report.disk_bytes / 4).min(DISK_FREE_AMPLE);

    if let Some((check, reason)) = failure("inodes").or(failure("quota")) {
        let cause = Event::CheckFailed { node, check: check.clone(), reason: reason.clone() };
        problem.description += &format!(": {reason}");
        problem.advice = cause.advice().unwrap_or_default().into();
    } else if is_ample {
        // Not every system tells a process its quota.
        problem.advice = format!(
            "The file system shows {} MiB free, so look for a quota first. Otherwise: {}",
            report.disk_free_bytes >> 20,
            problem.advice
        );
    }
}

fn of_node(node: u64, report: &NodeReport, now_ms: u64, events: &mut Vec<Event>) {
    let has_other_cause =
        ["diverged", "following"].iter().any(|check| report.failed_checks.contains_key(*check));
    if let Some(primary) = report.primary.as_ref().filter(|link| link.state == "offline")
        && !has_other_cause
    {
        events.push(Event::NodeDown { node: 0, address: primary.address.clone() });
    }
    let dead = report.followers.iter().filter(|link| link.state == "offline");
    events.extend(dead.map(|link| Event::ReplicaDown { address: link.address.clone() }));

    if report.replicas.iter().any(|replica| replica.is_disk_full) {
        events.push(Event::DiskFull { node });
    }
    let stored_bytes: u64 = report.replicas.iter().map(|replica| replica.stored_bytes).sum();
    if is_low(report.disk_free_bytes, report.disk_bytes, stored_bytes) {
        events.push(Event::DiskLow { node, free_bytes: report.disk_free_bytes });
    }
    events.extend(report.clock_ahead_ms.map(|ahead_ms| Event::ClockWrong { node, ahead_ms }));
    events.extend(report.slow_sync_ms.map(|sync_ms| Event::DiskSlow { node, sync_ms }));

    for replica in &report.replicas {
        let group = replica.group;
        let failure = replica.failure.clone();
        let corruption = replica.corruption.clone();
        events.extend(failure.map(|reason| Event::StorageFailed { group, node, reason }));
        events
            .extend(replica.is_executor_stalled.then_some(Event::ExecutorStalled { group, node }));
        events.extend(corruption.map(|reason| Event::CorruptionFound { group, node, reason }));
        if let Some(reason) = replica.snapshot_failure.clone() {
            events.push(Event::SnapshotFailing { group, node, reason });
        }
    }

    for Backlog { group, name, .. } in report.backlogs.iter().filter(|one| one.is_stalled) {
        events.push(Event::BacklogStalled { group: *group, node, backlog: name.clone() });
    }

    if report.mode == Mode::Shedding {
        let cause = report.mode_cause.clone();
        events.push(Event::ModeChanged { node, mode: report.mode, previous: Mode::Normal, cause });
    }

    for certificate in report.certificates.iter().filter(|one| one.is_due(now_ms)) {
        let days_left = certificate.days_left(now_ms);
        let Certificate { path, position, .. } = certificate.clone();
        events.push(Event::CertificateExpiring { node, path, position, days_left });
    }
}

/// Returns one sentence that says whether all is well.
pub(super) fn summary(snapshot: &Snapshot) -> String {
    let problem = snapshot.problems.iter().find(|problem| !problem.event.is_advisory());
    let problem = problem.map(|problem| &problem.description);
    if let Some(description) = snapshot.absence.as_ref().or(problem) {
        let (first, rest) = description.split_at(1);
        return format!("{}{rest}.", first.to_uppercase());
    }
    if let Some(NodeStatus { id, .. }) = snapshot.nodes.iter().find(|node| node.is_draining) {
        return format!(
            "Node {id} is being removed; `strandline cluster remove {id} --cancel` keeps it."
        );
    }
    if let Some(sentence) =
        shortfall(snapshot).or_else(|| broken_link(snapshot)).or_else(|| transition(snapshot))
    {
        return sentence;
    }

    if snapshot.backup.as_ref().is_some_and(|backup| backup.awaits_first_backup) {
        return "No complete backup has been reported yet.".into();
    }

    // Operators must be able to restart and to add nodes while they follow this advice.
    if let Some(Problem { description, .. }) = snapshot.problems.first() {
        return format!("All is well for now, but {description}.");
    }
    for NodeStatus { id, report, .. } in &snapshot.nodes {
        if let Some(NodeReport { tls_stage: Some(stage), .. }) = report {
            return format!(
                "All is well for now, but node {id} accepts peers without TLS: its \
                 cluster-tls-stage is {stage}."
            );
        }
    }

    let holders = || snapshot.nodes.iter().filter(|node| !node.is_proxy);
    if holders().any(|node| !node.zone.is_empty())
        && let Some(NodeStatus { id, .. }) = holders().find(|node| node.zone.is_empty())
    {
        return format!(
            "All is well for now, but node {id} has no zone, although others have one."
        );
    }

    let nodes = snapshot.nodes.len();
    match (&snapshot.groups[..], snapshot.first_group.leader_id, &snapshot.own().primary) {
        (.., Some(primary)) => format!("All is well: this server follows {}.", primary.address),
        ([_], Some(0), _) => "All is well: the server accepts reads and writes.".into(),
        ([_], Some(leader), _) if nodes > 1 => {
            format!("All is well: {nodes} nodes are up, and node {leader} leads.")
        }
        (_, _, _) if nodes == 1 => "All is well: the only node is up.".into(),
        _ => format!("All is well: {nodes} nodes are up, and every group has a leader."),
    }
}

/// Describes what a cluster lacks because it has not been completed: slots or nodes.
fn shortfall(snapshot: &Snapshot) -> Option<String> {
    if snapshot.groups.is_empty() {
        return Some("No slots are assigned yet.".into());
    }

    let mut assigned = BTreeMap::<&str, usize>::new();
    for group in &snapshot.groups {
        let Some(ranges) = &group.slots else { continue };
        let count: usize = ranges.iter().map(|[first, last]| usize::from(last - first) + 1).sum();
        *assigned.entry(&group.database).or_default() += count;
    }
    if let Some((name, count)) = assigned.iter().find(|(_, count)| **count < SLOT_COUNT.into()) {
        return Some(format!(
            "Only {count} of {SLOT_COUNT} slots of database {name} are assigned."
        ));
    }

    let group = snapshot.groups.iter().find(|group| group.copies() < group.copies_wanted)?;
    Some(format!(
        "Every group has a leader, but there are too few nodes: group {} has {} of {} copies.",
        group.id,
        group.copies(),
        group.copies_wanted
    ))
}

/// Describes two running nodes of which one does not hear the other. Without a third node between
/// them, their groups have no majority.
fn broken_link(snapshot: &Snapshot) -> Option<String> {
    let is_heard =
        |id: &&u64| snapshot.reports().any(|(_, report)| report.round_trips_us.contains_key(id));

    snapshot.reports().find_map(|(id, report)| {
        let peer = report.unheard.iter().find(is_heard)?;
        Some(format!(
            "Node {id} does not hear node {peer}, although others do; check the network between them."
        ))
    })
}

/// Describes a passing state in which the cluster may not survive the failure of one more node.
/// Operators wait for "All is well" before they stop the next one.
fn transition(snapshot: &Snapshot) -> Option<String> {
    for NodeStatus { id, report, .. } in &snapshot.nodes {
        let Some(report) = report else {
            return Some(format!(
                "Node {id} is up but has not answered; if this lasts, check its disk and its load."
            ));
        };
        if let Some(reason) = &report.unready {
            let name = if *id == 0 { "This server".into() } else { format!("Node {id}") };
            return Some(format!("{name} is not ready, and says: {reason}."));
        }
        if report.is_checking_addresses {
            return Some(format!("Node {id} is checking the addresses that it gives to clients."));
        }
        if let Some(replica) = report.replicas.iter().find(|replica| replica.is_recovering_tail) {
            let group = replica.group;
            return Some(format!("Node {id} is recovering the end of the log of group {group}."));
        }
    }

    // A node can be up and yet be cut off from a leader. Without a report from the leader, the
    // state of all members is unknown.
    for group in &snapshot.groups {
        let is_away =
            |member: &&Member| member.state != "online" || member.is_in_sync == Some(false);
        if let Some(Member { node, .. }) = group.members.iter().find(is_away) {
            let group = group.id;
            return Some(format!("The leader of group {group} has not confirmed node {node}."));
        }
    }

    let group = snapshot.groups.iter().find(|group| group.is_changing_members)?;
    Some(format!("Group {} is changing its members.", group.id))
}

impl Snapshot {
    /// Returns each readiness check of this node, with the reason if it fails.
    ///
    /// Overload does not fail a check, and neither does a full disk until the node falls behind.
    /// They usually affect all nodes at once, and taking every node out of service would also stop
    /// the requests that still succeed.
    pub fn readiness(&self, monitor: &Monitor) -> [(&'static str, Option<&'static str>); 7] {
        let own = self.own();
        let fails = |is_failing: bool, reason| is_failing.then_some(reason);
        let is_broken = own.replicas.iter().any(|replica| {
            // A standalone server has no other copy, so it keeps serving its intact files.
            replica.failure.is_some() || replica.corruption.is_some() && self.cluster_id.is_some()
        });
        let is_stalled = own.replicas.iter().any(|replica| replica.is_executor_stalled);
        let service = monitor.observed().service.clone();
        let has = |fault: Fault| fails(service.reason() == Some(fault), fault.text());
        let is_unknown = self.cluster_id.is_some() && service.failing.is_none();
        let is_copying = own.primary.as_ref().is_some_and(|link| link.state != "online")
            || !own.replicas.is_empty()
                // The proxy serves the clients of a node that gets the home of spread prefixes.
                && !monitor.core.has_had_rules()
                && own.replicas.iter().all(|replica| replica.is_catching_up);
        let is_behind =
            self.cluster_id.is_some() && !monitor.cluster.has_caught_up.load(Ordering::Relaxed);
        let shutdown = &monitor.core.shutdown;
        let is_leaving = own.mode == Mode::Draining || shutdown.is_asked() || shutdown.is_removed();
        let is_outside = is_leaving || self.absence.is_some();
        let outside = fails(is_outside, "this node is not a member, or is leaving");
        let copying = fails(is_copying, "this node is copying its data or has lost its primary");

        [
            ("storage", fails(is_broken, Fault::Stopped.text()).or(has(Fault::Stopped))),
            ("disk", has(Fault::HungDisk).or(has(Fault::FullDisk))),
            ("executor", fails(is_stalled, "one request is holding up the writes of a group")),
            ("leader", fails(is_unknown, Fault::NoLeader.text()).or(has(Fault::NoLeader))),
            ("data", copying.or(has(Fault::Behind))),
            ("start", fails(is_behind, "this node has not caught up since it started")),
            ("membership", outside.or(has(Fault::Unconfirmed))),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::monitor::status::{GroupStatus, ReplicaReport};

    #[test]
    fn deleting_keys_is_not_advised_while_deletions_may_lack_a_majority() {
        let nodes = vec![NodeStatus { id: 3, is_up: false, ..NodeStatus::default() }];
        let snapshot = Snapshot { nodes, ..Snapshot::default() };

        let advice = explain(Event::DiskFull { node: 2 }, &snapshot).advice;
        assert!(advice.starts_with("Start the nodes") && !advice.contains("keys"), "{advice}");
    }

    #[test]
    fn a_full_disk_with_free_space_gets_the_advice_for_its_cause() {
        for (check, disk_free_bytes, stored_bytes, expected) in [
            ("inodes", 90, 5, "Delete other files"),
            ("quota", 90, 5, "Raise the quota"),
            ("udp", 90, 5, "The file system shows"),
            ("udp", 1, 50, "Delete keys"),
            ("udp", 1, 5, "Other files take most"),
        ] {
            let replicas = vec![ReplicaReport { stored_bytes, ..ReplicaReport::default() }];
            let failed_checks = [(check.to_owned(), String::new())].into();
            let report = NodeReport {
                failed_checks,
                replicas,
                disk_bytes: 100,
                disk_free_bytes,
                ..<_>::default()
            };
            let nodes = vec![NodeStatus { is_up: true, report: Some(report), ..<_>::default() }];
            let snapshot = Snapshot { nodes, ..Snapshot::default() };

            let advice = explain(Event::DiskFull { node: 0 }, &snapshot).advice;
            assert!(advice.starts_with(expected), "{advice}");
        }
    }

    #[test]
    fn a_node_whose_disk_drops_syncs_is_named_to_every_user_but_holds_up_nobody() {
        let durability_warning = Some("it is in memory".into());
        let report = Some(NodeReport { durability_warning, ..NodeReport::default() });
        let mut snapshot = Snapshot {
            node_id: 2,
            nodes: vec![NodeStatus { id: 2, is_up: true, report, ..NodeStatus::default() }],
            groups: vec![GroupStatus::default()],
            ..Snapshot::default()
        };
        snapshot.groups[0].leadership.leader_id = Some(2);
        snapshot.problems = find(&snapshot, Vec::new());

        let expected =
            "All is well for now, but the disk of node 2 is not durable: it is in memory.";
        assert_eq!(summary(&snapshot), expected);
        assert_eq!(snapshot.shown_to(None).summary, expected);
    }

    #[test]
    fn a_group_cannot_commit_while_most_of_its_disks_hang() {
        for (hung, expected) in [(1, "Node 1 is at risk"), (2, "Group 0 cannot commit writes; ")] {
            let mut snapshot = Snapshot { groups: vec![GroupStatus::default()], ..<_>::default() };
            snapshot.groups[0].leadership.leader_id = Some(3);
            for id in 1..=3 {
                let failure = (id <= hung).then(|| ("hung-disk".to_owned(), String::new()));
                let failed_checks = failure.into_iter().collect();
                let report = Some(NodeReport { failed_checks, ..NodeReport::default() });
                snapshot.nodes.push(NodeStatus { id, is_up: true, report, ..<_>::default() });
                snapshot.groups[0].members.push(Member { node: id, ..Member::default() });
            }
            snapshot.problems = find(&snapshot, Vec::new());

            assert!(summary(&snapshot).starts_with(expected), "{}", summary(&snapshot));
        }
    }

    /// Regression: each short absence of a limping follower restarted the wait for the alert.
    #[test]
    fn a_follower_still_lags_while_it_is_briefly_down() {
        let members = vec![Member { node: 3, lag_bytes: LAG_BYTES_MAX, ..Member::default() }];
        let snapshot = Snapshot {
            nodes: vec![NodeStatus { id: 3, is_up: false, ..NodeStatus::default() }],
            groups: vec![GroupStatus { members, ..GroupStatus::default() }],
            ..Snapshot::default()
        };

        let mut events = find(&snapshot, Vec::new()).into_iter().map(|problem| problem.event);
        assert!(events.any(|event| matches!(event, Event::ReplicaLagging { node: 3, .. })));
    }

    #[test]
    fn all_is_well_only_if_every_replica_is_at_work() {
        let replicas = vec![ReplicaReport::default()];
        let report = Some(NodeReport { replicas, ..NodeReport::default() });
        let members = vec![Member { state: "online".into(), ..Member::default() }];
        let healthy = Snapshot {
            nodes: vec![NodeStatus { report, ..NodeStatus::default() }],
            groups: vec![GroupStatus { members, ..GroupStatus::default() }],
            ..Snapshot::default()
        };
        assert!(summary(&healthy).starts_with("All is well"));

        let mut silent = healthy.clone();
        silent.nodes.push(NodeStatus { id: 2, is_up: true, ..NodeStatus::default() });
        assert!(summary(&silent).starts_with("Node 2 is up but has not answered; if this lasts"));

        let changes: [fn(&mut Snapshot); 8] = [
            |it| it.nodes[0].report.as_mut().unwrap().unready = Some("it hangs".into()),
            |it| it.nodes[0].report.as_mut().unwrap().is_checking_addresses = true,
            |it| it.nodes.push(NodeStatus { id: 1, ..NodeStatus::default() }),
            |it| it.nodes[0].report.as_mut().unwrap().replicas[0].is_recovering_tail = true,
            |it| it.groups[0].members[0].state = "offline".into(),
            |it| it.groups[0].members[0].state = "unknown".into(),
            |it| it.groups[0].members[0].is_in_sync = Some(false),
            |it| it.groups[0].is_changing_members = true,
        ];
        for (number, change) in changes.into_iter().enumerate() {
            let mut snapshot = healthy.clone();
            change(&mut snapshot);
            assert!(!summary(&snapshot).starts_with("All is well"), "change {number}");
        }
    }
}
