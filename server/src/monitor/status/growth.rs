//! Finds out when a cluster should grow and how, and which spreads do not come to an end.

use strandline_replication::cluster::RuleStage;

use super::{GroupStatus, NodeReport, PrefixStatus, PrefixUsage, Snapshot};
use crate::core::events::Event;

/// A disk is filling if less than a quarter is free. The reserve takes up to an eighth, and moving
/// data needs some of the rest.
const FREE_DIVISOR: u64 = 4;
/// The free space must also be less than this many times the node's data, which keeps a small store
/// on a large shared disk quiet.
const STORED_FACTOR: u64 = 4;
/// An executor is busy from this share of its time in commands. It needs much of the rest for
/// decoding requests and for building entries.
const EXECUTOR_PERCENT_MAX: u64 = 60;

/// A trial is taken for abandoned after ten times its default length.
const TRIAL_S_MAX: u64 = 600;
/// `cluster spread` would have reacted to a finding or have taken its next step within this time.
const REACTION_S_MAX: u64 = 10;
/// The planner would have started a move within this time.
const PLANNER_S_MAX: u64 = 60;
/// Compaction usually frees the space for the next piece within this time.
const ROOM_WAIT_S_MAX: u64 = 10;

/// The default of `cluster-copies`. Only the nodes beyond that number add room.
const COPIES: usize = 3;

/// Returns the events that call for growth, or for the operator of a spread.
pub(super) fn find(snapshot: &Snapshot) -> Vec<Event> {
    let mut events = Vec::new();
    for (node, report) in snapshot.reports() {
        if let Some(percent) = filled_percent(report) {
            let step = if is_filled_by_others(report) {
                "delete other files there, which take most of it".into()
            } else {
                step_for_room(snapshot)
            };
            events.push(Event::DiskFilling { node, percent, step });
        }

        for replica in &report.replicas {
            let percent = replica.load.executor_percent;
            let group = snapshot.groups.iter().find(|group| group.id == replica.group);
            if let Some(group) = group
                && percent >= EXECUTOR_PERCENT_MAX
            {
                let step = step_for_load(snapshot, group, report);
                events.push(Event::ExecutorBusy { group: group.id, node, percent, step });
            }
        }

        for wait in report.room_waits.iter().filter(|wait| wait.waited_s >= ROOM_WAIT_S_MAX) {
            let reason = format!(
                "its keys wait for space on node {}; enlarge that disk or delete keys, or cancel \
                 a gather with `strandline cluster spread PREFIX`",
                wait.node
            );
            events.push(Event::SpreadStalled { group: wait.group, reason });
        }
    }

    events.extend(snapshot.prefixes.iter().filter_map(|prefix| stall_of(snapshot, prefix)));
    events
}

fn filled_percent(report: &NodeReport) -> Option<u64> {
    let stored: u64 = report.replicas.iter().map(|replica| replica.stored_bytes).sum();
    let free = report.disk_free_bytes;
    let is_filling = free < (report.disk_bytes / FREE_DIVISOR).min(STORED_FACTOR * stored);
    is_filling.then(|| 100 - free * 100 / report.disk_bytes)
}

/// Returns whether the node's data is less than a tenth of what is on its disk. Deleting or moving
/// keys would then gain little.
pub(super) fn is_filled_by_others(report: &NodeReport) -> bool {
    let stored: u64 = report.replicas.iter().map(|replica| replica.stored_bytes).sum();
    stored < report.disk_bytes.saturating_sub(report.disk_free_bytes) / 10
}

/// Returns the next step that gives the nodes more disk space.
pub(super) fn step_for_room(snapshot: &Snapshot) -> String {
    let largest = snapshot.largest_prefixes.iter().find(|usage| usage.command.is_some());
    let spread = spread_step(largest);
    if snapshot.cluster_id.is_none() {
        return format!("restart it with --join, add nodes and {spread}");
    }

    // A node without a replica of the home cannot know its size.
    let is_at_home = |group: &&GroupStatus| group.is_home;
    let at_home: u64 =
        snapshot.groups.iter().filter(is_at_home).filter_map(size_of(snapshot)).sum();
    let total: u64 = snapshot.groups.iter().filter_map(size_of(snapshot)).sum();
    let holders = snapshot.nodes.iter().filter(|node| !node.is_proxy && !node.is_draining).count();
    let copies = snapshot.groups.iter().filter(|group| !group.is_home);
    let copies = copies.map(|group| group.copies_wanted).max().unwrap_or(COPIES);

    match (2 * at_home > total, holders > copies) {
        (false, _) => "add nodes".to_owned(),
        (true, false) => format!("add nodes and {spread}"),
        (true, true) => spread,
    }
}

/// Returns a function that gives the size of a group's largest known replica.
fn size_of(snapshot: &Snapshot) -> impl Fn(&GroupStatus) -> Option<u64> {
    |group| snapshot.replicas_of(group.id).map(|replica| replica.stored_bytes).max()
}

/// Returns the next step that takes load off the executor of `group`, on the node with `report`.
fn step_for_load(snapshot: &Snapshot, group: &GroupStatus, report: &NodeReport) -> String {
    let candidates = snapshot.largest_prefixes.iter().filter(|usage| {
        usage.database == group.database && usage.command.is_some() && usage.busy_us_per_s > 0
    });
    let spread = spread_step(candidates.max_by_key(|usage| usage.busy_us_per_s));

    // The connections and the log need about as many cores as the executors.
    let groups_per_node = usize::from(snapshot.groups_per_node.unwrap_or(1));
    let wanted = (report.cores / 2).max(2);
    let more_groups = format!("run `strandline cluster set --groups-per-node {wanted}`");
    let has_cores = wanted > groups_per_node;

    if snapshot.cluster_id.is_none() {
        format!("restart it with --join, {more_groups} and {spread}")
    } else if !group.is_home {
        if has_cores { more_groups + ", or add nodes" } else { "add nodes".to_owned() }
    } else if snapshot.nodes.len() == 1 && has_cores {
        format!("{more_groups} and {spread}")
    } else {
        spread
    }
}

fn spread_step(candidate: Option<&PrefixUsage>) -> String {
    match candidate.and_then(|usage| usage.command.as_ref()) {
        Some(command) => format!("run `{command}`"),
        None => "spread a prefix, which `strandline cluster spread` lists".to_owned(),
    }
}

/// Returns the event for a prefix that has stayed in a passing stage for too long.
fn stall_of(snapshot: &Snapshot, status: &PrefixStatus) -> Option<Event> {
    let is_home = |group: &&GroupStatus| group.is_home && group.database == status.database;
    let group = snapshot.groups.iter().find(is_home)?.id;
    let home = status.home.as_ref()?;
    let is_moving = snapshot.moves.iter().any(|one| one.database == status.database);

    let (state, limit_s) = match status.stage {
        RuleStage::Relocating if home.obstacle.is_some() => {
            ("has stopped at a large collection", REACTION_S_MAX)
        }
        stage if stage.is_on_trial() && status.conflicts > 0 => {
            ("was left on trial, and requests would break", REACTION_S_MAX)
        }
        RuleStage::Relocating if home.percent == 100 => ("was left on trial", TRIAL_S_MAX),
        RuleStage::Trial => ("was left on trial", TRIAL_S_MAX),
        RuleStage::Returning if !is_moving => ("is not being gathered", PLANNER_S_MAX),
        _ => return None,
    };

    let prefix = super::quoted_prefix(&status.prefix);
    let reason = format!("prefix {prefix} {state}; {}", status.advice.as_ref()?);
    (home.unchanged_s >= limit_s).then_some(Event::SpreadStalled { group, reason })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::monitor::status::{LoadReport, NodeStatus, ReplicaReport};

    /// Returns a cluster whose first node has little space and a busy executor.
    fn snapshot(nodes: u64, is_home: bool) -> Snapshot {
        let load = LoadReport { executor_percent: 70, ..LoadReport::default() };
        let replicas = vec![ReplicaReport { stored_bytes: 70, load, ..ReplicaReport::default() }];
        let report = NodeReport {
            disk_bytes: 100,
            disk_free_bytes: 22,
            cores: 8,
            replicas,
            ..<_>::default()
        };
        let node =
            |id| NodeStatus { id, report: (id == 0).then(|| report.clone()), ..<_>::default() };

        let command = Some("S".to_owned());
        Snapshot {
            cluster_id: (nodes > 0).then_some(1),
            nodes: (0..nodes.max(1)).map(node).collect(),
            groups: vec![GroupStatus { is_home, copies_wanted: 3, ..GroupStatus::default() }],
            largest_prefixes: vec![PrefixUsage { command, busy_us_per_s: 1, ..<_>::default() }],
            ..Snapshot::default()
        }
    }

    #[test]
    fn a_prefix_that_stays_in_a_passing_stage_is_reported() {
        use RuleStage::{Apart, Relocating, Returning, Trial};

        for (stage, conflicts, has_obstacle, unchanged_s, expected) in [
            (Trial, 0, false, 70, false),
            (Trial, 0, false, 600, true),
            (Trial, 1, false, 10, true),
            (Relocating, 0, true, 10, true),
            (Returning, 0, false, 60, true),
            (Apart, 0, false, 9999, false),
        ] {
            let home = serde_json::json!({
                "block": 1, "version": 1, "stage": stage, "percent": 50, "is_swapped": false,
                "obstacle": has_obstacle.then_some(("big", 7)), "keys": 0, "bytes": 0,
                "unchanged_s": unchanged_s, "copies_large": false,
            });
            let status = serde_json::json!({
                "database": "", "prefix": "s:", "until": "", "splits": false, "stage": stage,
                "is_known_everywhere": true, "home": home, "conflicts": conflicts, "groups": [],
                "advice": "go on",
            });

            let stall = stall_of(&snapshot(3, true), &serde_json::from_value(status).unwrap());
            assert_eq!(stall.is_some(), expected, "{stage:?} for {unchanged_s} s");
        }
    }

    #[test]
    fn the_next_step_fits_the_cluster() {
        let groups = "run `strandline cluster set --groups-per-node 4`";
        for (nodes, is_home, for_room, for_load) in [
            (
                0,
                true,
                "restart it with --join, add nodes and run `S`",
                "restart it with --join, G and run `S`",
            ),
            (1, true, "add nodes and run `S`", "G and run `S`"),
            (3, true, "add nodes and run `S`", "run `S`"),
            (5, true, "run `S`", "run `S`"),
            (5, false, "add nodes", "G, or add nodes"),
        ] {
            let expected = [
                Event::DiskFilling { node: 0, percent: 78, step: for_room.into() },
                Event::ExecutorBusy {
                    group: 0,
                    node: 0,
                    percent: 70,
                    step: for_load.replace('G', groups),
                },
            ];
            assert_eq!(find(&snapshot(nodes, is_home)), expected);
        }
    }
}
