//! Checks that a version of the cluster map never has two values, and that acceptors keep their
//! promises, including across restarts. Also checks that no node has a lease on users that an
//! acknowledged change has replaced.

use std::collections::BTreeMap;
use std::sync::Arc;

use strandline_replication::cluster::paxos::Ballot;
use strandline_replication::cluster::{ClusterMap, Controller, DirectoryId};
use strandline_replication::group::NodeId;
use strandline_simulation::world::violation::{CheckResult, Checker, Violation};

/// Every version that any node has adopted.
#[derive(Debug, Default)]
pub struct Maps {
    versions: BTreeMap<u64, (NodeId, Arc<ClusterMap>)>,
    /// The version that each directory knew last, and its promise for the next one.
    promises: BTreeMap<DirectoryId, (u64, Ballot)>,
    /// The newest version whose users have been acknowledged.
    acknowledged: u64,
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

    /// Records the state of a node's acceptor.
    ///
    /// # Errors
    ///
    /// Fails if the acceptor has gone back on its version or its promise, or has made a promise
    /// although its map does not name its directory.
    pub fn observe(&mut self, node: NodeId, controller: &Controller) -> CheckResult {
        let map = controller.map();
        let (directory, now) = (controller.directory(), (map.version, controller.promised()));
        let before = self.promises.insert(directory, now).unwrap_or_default();
        let reason = if now < before {
            format!("the acceptor of node {node} has gone back from {before:?} to {now:?}")
        } else if now.1 != Ballot::default() && map.acceptors.get(&node) != Some(&directory) {
            format!("node {node} has promised {now:?}, but its directory is not an acceptor")
        } else {
            return Ok(());
        };
        Err(Violation::new(Checker::Map, reason))
    }

    /// Records that the users of `version` have been acknowledged.
    pub fn acknowledge_users(&mut self, version: u64) {
        self.acknowledged = self.acknowledged.max(version);
    }

    /// Checks the `map` of a node that has a lease.
    ///
    /// # Errors
    ///
    /// Fails if it lacks an acknowledged change, unless a recovery has overruled the acceptors.
    pub fn check_lease(&self, node: NodeId, map: &ClusterMap) -> CheckResult {
        let version = self.acknowledged;
        let is_stale = map.version < version && self.versions[&version].1.users != map.users;
        if !is_stale || self.newest().is_some_and(|newest| !newest.recoveries_ms.is_empty()) {
            return Ok(());
        }

        let reason = format!(
            "node {node} has a lease on the users of map {}, but those of map {version} have been \
             acknowledged",
            map.version
        );
        Err(Violation::new(Checker::Map, reason))
    }

    /// Returns the highest version that any node has adopted.
    pub fn newest(&self) -> Option<&Arc<ClusterMap>> {
        self.versions.values().next_back().map(|(_, map)| map)
    }
}
