//! Describes the work that is left after a node has joined or begun to leave.

use std::collections::BTreeSet;

use super::{Cluster, Observations, holders, next_step};
use crate::cluster::{ClusterMap, SlotMove, SlotSet};
use crate::ids::NodeId;

/// The most tasks that one description names.
const TASKS_MAX: usize = 3;

/// Describes in one line what `node` holds and what the cluster is waiting for. Returns `None` once
/// the node has been removed, or is running in a cluster that has nothing left to do.
///
/// A new node does not wait for the other nodes that are `down`, which may never return.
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
            None => return None,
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
