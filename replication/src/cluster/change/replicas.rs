//! Places replicas on nodes and removes them.

use super::MapError;
use crate::cluster::{ClusterMap, Placement};
use crate::group::{GroupId, NodeId};

pub(super) fn add(map: &mut ClusterMap, group: GroupId, node: NodeId) -> Result<(), MapError> {
    if map.plan_mut(group)?.placement_on(node).is_some() {
        return Ok(());
    }
    let entry = map.node_mut(node)?;
    if entry.is_proxy {
        return Err(MapError::Invalid(format!("node {node} is a proxy and holds no replicas")));
    }
    let is_witness = entry.is_witness;
    let replica = map.new_replica_id(node);
    map.plan_mut(group)?.replicas.push(Placement { replica, is_witness, directory: None });
    Ok(())
}

pub(super) fn remove(map: &mut ClusterMap, group: GroupId, node: NodeId) -> Result<(), MapError> {
    let plan = map.plan_mut(group)?;
    plan.replicas.retain(|placement| placement.node() != node);
    plan.preferred_leader.take_if(|preferred| *preferred == node);
    if plan.replicas.iter().all(|placement| placement.is_witness) {
        return Err(MapError::Invalid(format!(
            "node {node} holds the last copy of group {group}; add another replica first"
        )));
    }
    Ok(())
}
