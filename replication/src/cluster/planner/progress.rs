//! Describes the work that is left after a node has joined or begun to leave.
//!
//! The text is for an operator who waits until the planner has finished moving replicas and slots.
//! To *spread a prefix* is to divide the keys with that prefix among several groups.

use std::collections::BTreeSet;

use super::{Cluster, Observations, Scope, groups, holders, next_step, slots};
use crate::cluster::{ClusterMap, SlotMove, SlotSet};
use crate::ids::NodeId;

/// The most tasks that one description names.
const TASKS_MAX: usize = 3;

/// The text with which a description ends if the only work left is to spread a prefix, and that
/// waits for a node that is down.
pub const POSTPONED: &str = "which is down; start it or remove it";

/// Describes in one line what `node` holds and what the cluster is waiting for. Returns `None` once
/// the node has been removed, or is running in a cluster that has nothing left to do.
///
/// A new node does not wait for the other nodes that are `down`, which may never return, unless
/// they keep a prefix from being spread.
pub fn progress(
    map: &ClusterMap,
    seen: &Observations,
    down: &BTreeSet<NodeId>,
    groups_per_node: usize,
    node: NodeId,
) -> Option<String> {
    let entry = map.nodes.get(&node)?;
    let cluster = Cluster::new(map, seen, groups_per_node);
    let is_awaited = |id: &NodeId| *id == node || entry.is_draining || !down.contains(id);

    let mut tasks = Vec::new();
    let needed = map.groups.values().flat_map(holders).chain([node]).filter(is_awaited);
    let mut silent = needed.filter(|id| !cluster.is_running(*id) && !map.nodes[id].is_draining);
    tasks.extend(silent.next().map(|id| format!("node {id} does not answer")));
    tasks.extend(map.moves().map(|SlotMove { slots, from, to, .. }| {
        format!("moving {} slots from group {from} to group {to}", slots.len())
    }));
    for (id, plan) in map.groups.iter().filter(|(id, _)| !cluster.is_settled(**id)) {
        let voters = seen.groups.get(id).map(|report| &report.voters);

        // The outer `None` means that no leader has reported. The inner value is a wanted replica
        // that does not vote yet.
        let new = voters.map(|voters| {
            plan.replicas.iter().find(|placement| !voters.contains(&placement.replica))
        });
        tasks.push(match new {
            None => format!("group {id} has no leader"),
            Some(Some(placement)) if !is_awaited(&placement.node()) => continue,
            Some(Some(placement)) => format!("copying group {id} to node {}", placement.node()),
            Some(None) => format!("removing a replica of group {id}"),
        });
    }
    if tasks.is_empty() {
        tasks.push(match next_step(map, seen, groups_per_node) {
            Some(step) => format!("about to {step}"),
            None if entry.is_draining => "no other node can take them at present".into(),
            None => format!("waiting for node {}, {POSTPONED}", spread_blocker(&cluster, down)?),
        });
    }
    let more = tasks.len().saturating_sub(TASKS_MAX);
    tasks.truncate(TASKS_MAX);
    tasks.extend((more > 0).then(|| format!("and {more} more")));
    let divided = map.databases.iter().filter(|(_, database)| database.is_divided());
    let owned = divided.flat_map(|(name, database)| {
        map.own_groups(name, node).map(|group| database.slots.slots_of(group))
    });
    let slots: usize = owned.map(|slots: SlotSet| slots.len()).sum();
    let replicas = cluster.replica_counts[&node];
    Some(format!("node {node}: slots {slots}, replicas {replicas}; {}", tasks.join(", ")))
}

/// Returns a node that is `down`, if the planner could spread a prefix further once those nodes are
/// back.
fn spread_blocker(cluster: &Cluster<'_>, down: &BTreeSet<NodeId>) -> Option<NodeId> {
    let nodes = cluster.map.nodes.iter();
    let awaited =
        nodes.filter(|(id, node)| down.contains(id) && !node.is_proxy && !cluster.is_lost(**id));
    let (&blocker, _) = awaited.clone().next()?;

    // Assume that they have returned, and have received the replicas that wait for them.
    let mut map = cluster.map.clone();
    let mut seen = cluster.seen.clone();
    seen.running.extend(awaited.map(|(id, node)| (*id, node.zone.clone())));
    for (id, plan) in &mut map.groups {
        plan.leaving.clear();
        seen.groups.entry(*id).or_default().voters =
            plan.replicas.iter().map(|placement| placement.replica).collect();
    }

    let healed = Cluster::new(&map, &seen, cluster.groups_per_node);
    let mut spread = map.databases.iter().filter(|(_, database)| database.is_spread());
    let has_work = spread.any(|(name, database)| {
        let scope = Scope::new(&healed, name, database);
        groups::create(&scope).or_else(|| slots::balance(&scope)).is_some()
    });
    has_work.then_some(blocker)
}
