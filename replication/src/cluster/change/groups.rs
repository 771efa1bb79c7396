//! Creates and removes the groups of a database, and drains nodes.

use std::collections::BTreeMap;

use super::MapError;
use crate::cluster::{ClusterMap, NODE_REPLICAS_MAX};
use crate::group::NodeId;

/// Checks that no node has more placements than it can open.
pub(super) fn check_replica_counts(map: &ClusterMap) -> Result<(), MapError> {
    let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
    for placement in map.groups.values().flat_map(|plan| &plan.replicas) {
        *counts.entry(placement.node()).or_default() += 1;
    }
    match counts.into_iter().find(|(_, count)| *count > NODE_REPLICAS_MAX) {
        Some((node, _)) => Err(MapError::Invalid(format!(
            "node {node} would hold more than {NODE_REPLICAS_MAX} replicas; add nodes, or use fewer \
             databases or copies"
        ))),
        None => Ok(()),
    }
}
