//! Founds a new cluster from a restored directory.
//!
//! The node makes itself the only member of every restored group, and proposes a first map that
//! says so. Other nodes then join with empty directories and receive snapshots. Each step can be
//! repeated after a crash, because the directory stays marked as restored until a start finds the
//! map saved.

use std::path::Path;
use std::sync::Arc;

use strandline_replication::cluster::{
    ClusterMap, Controller, Database, GroupPlan, MAP_FILE, Placement,
};
use strandline_replication::{ReplicaId, found_group};
use strandline_wal::disk::Disk;

use super::layout::Layout;
use crate::{Error, GroupId, NodeList, Result};

/// Opens the controller of a restored directory with `open`, which takes the first map to propose.
pub(crate) fn open_controller(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    nodes: &NodeList,
    layout: Layout,
    founding: Option<ClusterMap>,
    open: impl Fn(Option<ClusterMap>) -> Result<Controller>,
) -> Result<Controller> {
    // Only an earlier run can have saved a map. Before that, no replica takes part in anything.
    let is_saved = disk.exists(&dir.join(MAP_FILE)).map_err(strandline_engine::Error::from)?;
    if let Some(controller) = is_saved.then(|| open(None)).transpose()?
        && controller.map().is_some()
    {
        layout.forget(dir)?;
        return Ok(controller);
    }
    open(Some(first_map(disk, dir, nodes, layout, founding)?))
}

/// Makes this node the only member of all groups, and returns the map that says so.
fn first_map(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    nodes: &NodeList,
    layout: Layout,
    founding: Option<ClusterMap>,
) -> Result<ClusterMap> {
    let refused = |rule: &str| {
        let dir = dir.display();
        Error::InvalidInput(format!("{dir} was restored from a backup, so {rule}"))
    };
    let Some(mut map) = founding.filter(|_| nodes.all().count() == 1 && !nodes.own().is_witness)
    else {
        return Err(refused(
            "it must found a new cluster: list only this node, and add the others with empty \
             directories once it runs",
        ));
    };
    if layout.cluster == Some(nodes.cluster.0) {
        return Err(refused(&format!(
            "it needs a cluster id other than {}, which nodes of the old cluster may still use",
            nodes.cluster
        )));
    }
    (map.last_group, map.users) = (layout.last_group, layout.users);
    map.groups.clear();
    map.databases.clear();
    let replica = ReplicaId::new(nodes.own, 0);
    for (name, restored) in layout.databases {
        let (is_sharded, is_balanced, copies) =
            (restored.is_sharded, restored.is_balanced, restored.copies);
        let mut database = Database { is_sharded, is_balanced, copies, ..Database::default() };
        for (id, initial_slots) in restored.groups {
            let directory = found_group(disk, dir, GroupId(id), nodes.cluster.0, replica)?;
            let plan = GroupPlan::new(vec![Placement { replica, is_witness: false, directory }]);
            database.slots.assign(&initial_slots, GroupId(id));
            let preferred_leader = is_sharded.then_some(nodes.own);
            let plan =
                GroupPlan { database: name.clone(), initial_slots, preferred_leader, ..plan };
            map.groups.insert(GroupId(id), plan.with_mode(map.default_mode));
        }
        map.databases.insert(name, database);
    }
    Ok(map)
}
