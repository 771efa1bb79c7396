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
use strandline_replication::{ReplicaId, found_group, stored_replica};
use strandline_wal::disk::Disk;

use super::layout::Layout;
use crate::{Error, GroupId, NodeList, Result};

/// Refuses to found a cluster alone in a directory whose replicas have run before. Such a node has
/// lost its map, and would silently return to version 1 without asking any peer.
pub(crate) fn refuse_second_founding(
    disk: &dyn Disk,
    dir: &Path,
    founding: Option<&ClusterMap>,
) -> Result<()> {
    let exists = |path: &Path| disk.exists(path).map_err(strandline_engine::Error::from);
    let path = dir.join(MAP_FILE);
    if founding.is_none_or(|map| map.nodes.len() > 1) || exists(&path)? {
        return Ok(());
    }

    // A sole founder saves the first map before it opens any log. A replica that was only prepared
    // has no log yet, and a standalone store has no replica.
    for group in GroupId::stored_in(dir).map_err(Error::System)? {
        if exists(&group.log_dir(dir))? && stored_replica(disk, dir, group)?.is_some() {
            let reason = "it is missing; if the cluster has other nodes, start this one as a \
                          joining node, and otherwise restore a backup";
            let error = strandline_replication::Error::Corruption { path, reason: reason.into() };
            return Err(error.into());
        }
    }
    Ok(())
}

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
