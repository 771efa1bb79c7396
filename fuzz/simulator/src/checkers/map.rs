//! Checks that a version of the cluster map never has two values, including across restarts.

use std::collections::BTreeMap;
use std::sync::Arc;

use strandline_replication::cluster::ClusterMap;
use strandline_replication::group::NodeId;

use crate::checkers::violation::{CheckResult, Checker, Violation};

/// Every version that any node has adopted.
#[derive(Debug, Default)]
pub struct Maps {
    versions: BTreeMap<u64, (NodeId, Arc<ClusterMap>)>,
}

impl Maps {
    /// Records that `node` has adopted `map`.
    ///
    /// # Errors
    ///
    /// Fails if any node has adopted another value under the same version.
    pub fn adopted(&mut self, node: NodeId, map: &Arc<ClusterMap>) -> CheckResult {
        let (first, other) = self.versions.entry(map.version).or_insert((node, map.clone()));
        if other == map {
            return Ok(());
        }
        let reason = format!(
            "version {} of the map has two values: node {first} has {other:?}, and node {node} has \
             {map:?}",
            map.version
        );
        Err(Violation::new(Checker::Map, reason))
    }

    /// Returns the highest version that any node has adopted.
    pub fn newest(&self) -> Option<&Arc<ClusterMap>> {
        self.versions.values().next_back().map(|(_, map)| map)
    }
}
