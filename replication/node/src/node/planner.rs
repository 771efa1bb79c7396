//! Runs the [planner](strandline_replication::cluster::planner) on one node of the cluster.
//!
//! The planner decides which replicas and slots to move. Every node answers requests for statistics
//! and notes how long its peers have been down. The running node with the lowest id also collects
//! the statistics and proposes the planner's steps as changes of the cluster map. One such
//! collection with its steps is a planning cycle. `Node::start_planner` starts both tasks.
//!
//! The nodes need not agree on which of them plans. Each step names the version of the map that it
//! was planned for, and applies to no other, so two planners cannot interfere.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strandline_replication::cluster::planner::{GroupReport, Observations, next_step, progress};
use strandline_replication::cluster::{ClusterMap, Health, Liveness, MapChange};
use strandline_replication::group::{GroupId, NodeId};
use strandline_replication::{Role, Term};
use tokio::time::{sleep, timeout};

use super::{Inner, Node};
use crate::group::network::services::service;
use crate::platform::clock::Instant;
use crate::platform::disk;
use crate::platform::task::JoinSet;
use crate::sync::lock;
use crate::{Error, GroupHandle, Result};

/// The pause between cycles while the map is changing.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);

/// The pause between cycles once the map has not changed for [`IDLE_AFTER`].
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
const IDLE_AFTER: Duration = Duration::from_secs(5);

/// A node that does not send its statistics within this time gets no new replicas in that cycle.
const STATISTICS_TIMEOUT: Duration = Duration::from_secs(2);

/// The most steps that are planned from one set of statistics.
const CYCLE_STEPS_MAX: usize = 64;

/// The longest name of a zone, in bytes.
const ZONE_LEN_MAX: usize = 64;

/// Checks the name of a zone.
///
/// # Errors
///
/// [`Error::InvalidInput`] if it has more than 64 bytes.
pub fn check_zone(zone: &str) -> Result<()> {
    if zone.len() > ZONE_LEN_MAX {
        let reason = format!("the name of a zone has at most {ZONE_LEN_MAX} bytes");
        return Err(Error::InvalidInput(reason));
    }
    Ok(())
}

/// The response of [`service::STATISTICS`].
#[derive(Debug, Serialize, Deserialize)]
struct Statistics {
    zone: String,
    disk_bytes: Option<u64>,
    /// The last known disk sizes of the nodes that this node suspects to be down.
    silent_disks: BTreeMap<NodeId, u64>,
    /// The id, term and report of each group that the node leads.
    groups: Vec<(u64, Term, GroupReport)>,
}

pub(super) fn start(
    node: &Node,
    zone: String,
    slot_bytes: impl Fn(GroupId) -> Vec<(u16, u64)> + Send + Sync + 'static,
) {
    let weak = node.downgrade();
    let volume = disk::VolumeGauge::new(node.dir());
    node.serve(service::STATISTICS, move |_, _| {
        let groups = Node::upgrade(&weak).map(|node| node.groups()).unwrap_or_default();
        let groups = groups.values().filter_map(|group| report(group, &slot_bytes)).collect();
        let disk_bytes = volume.read().map(|volume| volume.total);
        let silent_disks = Node::upgrade(&weak).map(|node| silent_disks(&node)).unwrap_or_default();
        let encoded =
            postcard::to_vec(&Statistics { zone: zone.clone(), disk_bytes, silent_disks, groups });
        std::future::ready(encoded.map_err(|error| error.to_string()))
    });
    node.spawn(run(node.downgrade()));
}

fn silent_disks(node: &Node) -> BTreeMap<NodeId, u64> {
    let liveness = node.liveness();
    let mut sizes = lock(&node.inner.disk_bytes).clone();
    sizes.retain(|id, _| liveness.suspected.contains(id));
    sizes
}

/// Describes the work that the planner has left for `subject`. See `Node::planner_progress`.
pub(super) async fn describe(node: &Node, subject: NodeId) -> Option<String> {
    let liveness = node.liveness();
    let mut seen = observe(node, &liveness).await;
    let Some(map) = node.map() else { return Some("this node is fenced".into()) };
    // The planner does not wait for a node whose replicas it has already rebuilt.
    let is_lost = |id: &&NodeId| !seen.running.contains_key(id) && map.replica_count(**id) == 0;
    seen.lost = map.nodes.keys().filter(is_lost).copied().collect();

    let down = map.nodes.keys().copied().filter(|id| liveness.health(*id) == Health::Down);
    progress(&map, &seen, &down.collect(), map.balancing.groups_per_node.into(), subject)
}

fn report(
    group: &GroupHandle,
    slot_bytes: impl Fn(GroupId) -> Vec<(u16, u64)>,
) -> Option<(u64, Term, GroupReport)> {
    let status = group.status().cluster.filter(|status| !status.has_stopped)?.replica;
    (status.role == Role::Leader && !group.is_closed()).then(|| {
        let voters = status.membership.voters().into_iter().collect();
        (group.id().0, status.term, GroupReport { voters, slot_bytes: slot_bytes(group.id()) })
    })
}

async fn run(node: Weak<Inner>) {
    // The time at which this node first saw each node that is down.
    let mut down_since: BTreeMap<NodeId, Instant> = BTreeMap::new();
    let mut version = 0;
    let mut changed = Instant::now();
    let mut planned = Instant::now();
    loop {
        sleep(BUSY_INTERVAL).await;
        let Some(node) = Node::upgrade(&node) else { return };
        let (Some(map), liveness) = (node.map(), node.liveness()) else { continue };

        down_since.retain(|node, _| liveness.health(*node) == Health::Down);
        for (node, _) in liveness.nodes.iter().filter(|(_, health)| **health == Health::Down) {
            down_since.entry(*node).or_insert_with(Instant::now);
        }
        if std::mem::replace(&mut version, map.version) != map.version {
            changed = Instant::now();
        }

        let is_due = changed.elapsed() < IDLE_AFTER || planned.elapsed() >= IDLE_INTERVAL;
        if is_due && planning_node(&map, &liveness) == Some(node.id()) {
            planned = Instant::now();
            let mut seen = observe(&node, &liveness).await;
            // A node that has been down for this long is lost, and its replicas are rebuilt
            // elsewhere. Zero turns that off.
            let patience = Duration::from_millis(map.balancing.rebuild_after_ms);
            let is_lost = |since: &Instant| !patience.is_zero() && since.elapsed() >= patience;
            let lost = down_since.iter().filter(|(_, since)| is_lost(since));
            seen.lost.extend(lost.map(|(id, _)| *id));
            apply_steps(&node, &seen).await;
        }
    }
}

async fn apply_steps(node: &Node, seen: &Observations) {
    for _ in 0..CYCLE_STEPS_MAX {
        let Some(map) = node.map().filter(|map| !awaits_choice(node, map)) else { return };
        let groups_per_node = map.balancing.groups_per_node.into();
        let Some(step) = next_step(&map, seen, groups_per_node) else { return };

        tracing::info!(version = map.version, "the planner proposes to {step}");
        let change = MapChange::Planned { version: map.version, step };
        if let Err(error) = node.change_map(change).await {
            tracing::warn!(%error, "the planner cannot change the cluster map");
            return sleep(IDLE_INTERVAL).await;
        }
    }
}

/// Whether an operator has yet to choose between two histories of a group. The planner then does
/// nothing, because the fenced node's history cannot continue once its replica has been replaced or
/// its slots have moved. Removing that node chooses the other history.
fn awaits_choice(node: &Node, map: &ClusterMap) -> bool {
    node.diverged().keys().any(|id| map.nodes.get(id).is_some_and(|fenced| !fenced.is_draining))
}

/// The node that should run the planner: the one with the lowest id that is not down. Draining
/// nodes come last, because such a node would stop in the middle of its own removal.
fn planning_node(map: &ClusterMap, liveness: &Liveness) -> Option<NodeId> {
    let alive = map.nodes.iter().filter(|(id, _)| liveness.health(**id) != Health::Down);
    alive.min_by_key(|(id, node)| (node.is_draining, **id)).map(|(id, _)| *id)
}

/// Asks all nodes that seem to be running for their statistics.
async fn observe(node: &Node, liveness: &Liveness) -> Observations {
    let mut requests = JoinSet::new();
    for (peer, _) in liveness.nodes.iter().filter(|(_, health)| **health != Health::Down) {
        let node = node.clone();
        let peer = *peer;
        requests.spawn(async move {
            let request = node.request(peer, service::STATISTICS, Vec::new());
            let response = timeout(STATISTICS_TIMEOUT, request).await.ok()?.ok()?;
            Some((peer, postcard::from_bytes::<Statistics>(&response).ok()?))
        });
    }
    let mut seen = Observations::default();
    let mut reports = Vec::new();
    for (peer, statistics) in requests.join_all().await.into_iter().flatten() {
        if statistics.zone.len() <= ZONE_LEN_MAX {
            seen.running.insert(peer, statistics.zone);
            seen.disk_bytes.extend(statistics.disk_bytes.map(|bytes| (peer, bytes)));
            for (id, bytes) in statistics.silent_disks {
                seen.disk_bytes.entry(id).or_insert(bytes);
            }
            reports.extend(statistics.groups);
        }
    }

    // Fill in the remembered disk sizes, so that a node's silence does not change the plan.
    let mut known = lock(&node.inner.disk_bytes);
    known.append(&mut seen.disk_bytes);
    known.retain(|id, _| liveness.nodes.contains_key(id));
    seen.disk_bytes.clone_from(&known);

    // The report of a deposed leader is overwritten by its successor's.
    reports.sort_by_key(|(_, term, _)| *term);
    seen.groups.extend(reports.into_iter().map(|(id, _, report)| (GroupId(id), report)));
    seen
}

#[cfg(test)]
mod tests {
    use strandline_replication::ReplicaId;

    use super::*;

    #[test]
    fn statistics_have_a_fixed_encoding() {
        let report = GroupReport { voters: [ReplicaId(3)].into(), slot_bytes: vec![(4, 300)] };
        let statistics = Statistics {
            zone: "a".into(),
            disk_bytes: Some(9),
            silent_disks: BTreeMap::new(),
            groups: vec![(2, Term(5), report)],
        };
        let expected = [1, b'a', 1, 9, 0, 1, 2, 5, 1, 3, 1, 4, 0xac, 2];
        assert_eq!(postcard::to_vec(&statistics).unwrap(), expected);
    }
}
