//! Drains nodes, and carries out the steps of the planner.
//!
//! These are edits of the cluster map, which `ClusterMap::apply` makes on a copy. To *drain* a node
//! is to mark it for removal. The planner (`cluster/planner`) then moves its replicas and slots
//! away, one `Step` at a time. `suspected` has the nodes that the proposer of the change does not
//! hear.

use std::collections::{BTreeMap, BTreeSet};

use super::{MapError, RoleChange, databases, invalid, nodes, replicas, roles, slots};
use crate::cluster::planner::Step;
use crate::cluster::{
    ClusterMap, CommitRule, DEFAULT_DATABASE, GroupPlan, MoveIntent, NODE_REPLICAS_MAX, Placement,
};
use crate::ids::{GroupId, NodeId};

/// Starts or stops draining `node`. Refuses to start if some of its data could not go elsewhere.
pub(super) fn drain(
    map: &mut ClusterMap,
    node: NodeId,
    is_draining: bool,
    suspected: &BTreeSet<NodeId>,
) -> Result<(), MapError> {
    // An earlier request may have led to the node's removal already.
    if is_draining && node.0 <= map.last_node && !map.nodes.contains_key(&node) {
        return Ok(());
    }
    let was_draining = std::mem::replace(&mut map.node_mut(node)?.is_draining, is_draining);
    if was_draining || !is_draining {
        return Ok(());
    }

    databases::replace_missing_nodes(map, suspected);
    for (name, database) in &map.databases {
        let is_ordinary = name == DEFAULT_DATABASE && !database.is_divided();
        // If the default database is one group, the planner does not replace a replica that leaves
        // it. Only the nodes that already have a replica count then.
        let can_host = |id: &NodeId| !is_ordinary || map.hosts(GroupId::FIRST, *id);
        let hosts = map.nodes_for(database).filter(can_host).filter(|id| !map.nodes[id].is_witness);
        let hosts = hosts.count();
        if hosts == 0 {
            return invalid(format!(
                "node {node} holds the last copy of database {name}, and no other node may take it; \
                 add a node first"
            ));
        }
        let groups = map.groups_of(name).filter(|(_, plan)| plan.placement_on(node).is_some());
        for (group, plan) in groups.filter(|(group, _)| database.slots.groups().contains(group)) {
            check_can_leave(node, group, plan, hosts, suspected)?;
        }
    }
    Ok(())
}

/// Checks that a group can give up its replica on `node`, with `hosts` nodes left for its data.
fn check_can_leave(
    node: NodeId,
    group: GroupId,
    plan: &GroupPlan,
    hosts: usize,
    suspected: &BTreeSet<NodeId>,
) -> Result<(), MapError> {
    let running = plan.replicas.iter().filter(|one| !suspected.contains(&one.node())).count();

    // A replica that is bound to no directory does not vote, unless it is one of the group's
    // initial members. After a recovery, the lost nodes have such replicas, and they must not count
    // toward the size of the majority.
    let is_needed = |one: &&Placement| {
        one.directory.is_some()
            || plan.founders.contains(&one.replica)
            || !suspected.contains(&one.node())
    };
    let needed = plan.replicas.iter().filter(is_needed).count();

    if running == 0 && plan.replicas.len() == 1 {
        return invalid(format!(
            "node {node} holds the last copy of the slots of group {group} and is down; start it"
        ));
    }
    if 2 * running <= needed {
        return invalid(format!(
            "group {group} has no running majority, so its data cannot leave node {node}; start \
             its nodes, or see `strandline cluster recover` (`Node::recover` in the library)"
        ));
    }
    check_min_in_sync(node, group, plan, hosts)
}

/// Checks that a group still accepts writes with the `copies` that are left without `node`.
pub(super) fn check_min_in_sync(
    node: NodeId,
    group: GroupId,
    plan: &GroupPlan,
    copies: usize,
) -> Result<(), MapError> {
    if plan.commit == CommitRule::All && copies < usize::from(plan.min_in_sync) {
        return invalid(format!(
            "without node {node}, group {group} would have fewer copies than min-in-sync and would \
             refuse writes; add a node or lower that setting first"
        ));
    }
    Ok(())
}

pub(super) fn set_balancing(
    map: &mut ClusterMap,
    groups_per_node: Option<u8>,
    rebuild_after_ms: Option<u64>,
) -> Result<(), MapError> {
    let balancing = &mut map.balancing;
    balancing.groups_per_node = groups_per_node.unwrap_or(balancing.groups_per_node);
    balancing.rebuild_after_ms = rebuild_after_ms.unwrap_or(balancing.rebuild_after_ms);

    if !(1..=NODE_REPLICAS_MAX).contains(&balancing.groups_per_node.into()) {
        return invalid(format!("groups-per-node must be from 1 to {NODE_REPLICAS_MAX}"));
    }
    Ok(())
}

/// Carries out a step of the planner. The caller has checked that the step was planned for the
/// version that is being edited, so its preconditions still hold.
pub(super) fn perform(map: &mut ClusterMap, step: &Step) -> Result<(), MapError> {
    match step {
        Step::SetZone(node, zone) => map.node_mut(*node)?.zone.clone_from(zone),
        Step::RemoveNode(node) => nodes::remove(map, *node)?,
        Step::CreateGroup { database, nodes } => {
            // The planner has chosen the nodes already, so rule out all others. The first one
            // leads.
            let avoid = map.nodes.keys().copied().filter(|id| !nodes.contains(id)).collect();
            databases::new_group(map, database, nodes[0], &avoid, &BTreeMap::new());
        }
        Step::RemoveGroup(group) => {
            let plan = map.groups.remove(group).ok_or(MapError::UnknownGroup(*group))?;
            let slots = map.databases[&plan.database].slots.slots_of(*group);
            assert!(slots.is_empty(), "only an empty group is deleted");
        }

        Step::PreferLeader(group, node) => {
            replicas::add(map, *group, *node)?;
            map.plan_mut(*group)?.preferred_leader = Some(*node);
        }
        Step::Promote { node, primary } => {
            roles::edit(map, &RoleChange::Failover { node: *node, primary: *primary })?;
        }
        Step::ChangeReplicas { group, add, remove } => {
            if let Some(node) = add {
                replicas::add(map, *group, *node)?;
            }
            if let Some(node) = remove {
                replicas::remove(map, *group, *node)?;
            }
        }
        Step::MoveSlots { slots, from, to } => {
            slots::start(map, slots, *from, *to, MoveIntent::Once)?;
        }
    }
    Ok(())
}

/// Checks that no node has more placements than it can open.
pub(super) fn check_replica_counts(map: &ClusterMap) -> Result<(), MapError> {
    let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
    for placement in map.groups.values().flat_map(|plan| &plan.replicas) {
        *counts.entry(placement.node()).or_default() += 1;
    }
    match counts.into_iter().find(|(_, count)| *count > NODE_REPLICAS_MAX) {
        Some((node, _)) => invalid(format!(
            "node {node} would hold more than {NODE_REPLICAS_MAX} replicas; add nodes, or use fewer \
             databases or copies"
        )),
        None => Ok(()),
    }
}
