//! The cluster version, which says which formats the nodes may send to each other and store.
//!
//! It is raised in two changes of the map:
//!
//! 1. An operator raises [`Formats::required`], while all nodes run programs that support the new
//!    version. An older program refuses to save or open such a map, and cannot join the cluster.
//! 2. Once every node has reported that it has saved that map, [`Formats::active`] is raised too.
//!    Only then are the new formats used.
//!
//! One change would not be enough. A node can be downgraded just after it has reported its new
//! program, and would then receive new formats through Raft before it learns of the map.
//!
//! Versions up to [`ClusterVersion::BASELINE`] need neither an operator nor all nodes, because a
//! program that lacks them cannot connect. A cluster adopts them in one change.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use strandline_disk::canary;

use crate::cluster::{ClusterMap, MapError};
use crate::ids::NodeId;
use crate::version::ClusterVersion;

/// The cluster version in a map. The two fields differ only while it is being raised.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Formats {
    /// The version that the program of every node must support.
    pub required: ClusterVersion,
    /// The newest version whose formats may be written or sent.
    pub active: ClusterVersion,
}

impl Formats {
    /// Returns the formats of a cluster that is founded with `version`.
    pub fn of(version: ClusterVersion) -> Formats {
        Formats { required: version, active: version }
    }
}

impl ClusterMap {
    /// Requires and activates `version`, unless the cluster has it already.
    pub(in crate::cluster) fn adopt_version(&mut self, version: ClusterVersion) {
        let Formats { required, active } = self.formats;
        self.formats = Formats { required: required.max(version), active: active.max(version) };
    }

    /// Raises the required version to the newest one that a `running` node supports. Fails unless
    /// every node of the map is running and supports that version.
    pub(in crate::cluster) fn require_version(
        &mut self,
        running: &BTreeMap<NodeId, ClusterVersion>,
    ) -> Result<(), MapError> {
        let version = running.values().copied().fold(self.formats.required, Ord::max);
        if version == self.formats.active {
            return Ok(());
        }

        let obstacle = self.nodes.keys().find_map(|id| match running.get(id) {
            Some(supported) if *supported == version => None,
            Some(older) => Some(format!("node {id} supports only version {older}; upgrade it")),
            None => Some(format!("node {id} does not answer; start it or remove it")),
        });
        if let Some(obstacle) = obstacle
            && !canary!("cluster/version-raised-without-all-nodes")
        {
            let reason = format!("cannot raise the cluster version to {version}: {obstacle}");
            return Err(MapError::Invalid(reason));
        }

        self.formats.required = version;
        Ok(())
    }
}
