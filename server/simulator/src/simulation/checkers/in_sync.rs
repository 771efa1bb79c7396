//! Checks that every member of the in-sync set has every committed entry on disk.
//!
//! The check runs whenever a command is executed for the first time and whenever a node adopts a
//! map. It uses the newest map that any node knows. A disk that was corrupted is exempt.

use easy_ext::ext;
use strandline_replication::ReplicaId;
use strandline_replication::group::{GroupId, NodeId};
use strandline_simulation::world::violation::{CheckResult, ensure};

use crate::simulation::Simulation;

#[ext(InSyncCheck)]
pub(crate) impl Simulation {
    fn check_in_sync(&self) -> CheckResult {
        let Some(map) = self.state.maps.newest() else { return Ok(()) };
        let committed = self.state.oracle.last();
        for member in map.groups.get(&GroupId::FIRST).iter().flat_map(|plan| &plan.in_sync) {
            let node = &self.nodes[&ReplicaId(NodeId::hosting(*member).0)];
            let (replica, on_disk) = node.on_disk;
            ensure!(
                replica != *member || on_disk >= committed || node.health.is_corrupt,
                InSync,
                "replica {member} is in sync according to map {}, but has entries only up to \
                 {on_disk} on disk, and {committed} is committed",
                map.version
            );
        }
        Ok(())
    }
}
