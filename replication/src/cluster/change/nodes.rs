//! Adds and removes nodes.

use std::collections::BTreeSet;

use super::{MapError, replicas};
use crate::cluster::nodes::{self, NodeInfo};
use crate::cluster::{ClusterMap, DEFAULT_DATABASE, NodeEntry};
use crate::ids::{GroupId, NodeId};

pub(super) fn add(map: &mut ClusterMap, id: NodeId, entry: &NodeEntry) -> Result<(), MapError> {
    match map.nodes.get_mut(&id) {
        Some(known) if known.is_witness != entry.is_witness => {
            return Err(MapError::Invalid(format!(
                "node {id} is already a member, and cannot change to or from a witness"
            )));
        }
        Some(known) if entry.is_proxy && !known.is_proxy => {
            return Err(MapError::Invalid(format!(
                "node {id} is already a member, and cannot become a proxy"
            )));
        }
        Some(known) => {
            known.has_moved |=
                (&known.address, &known.peer_address) != (&entry.address, &entry.peer_address);
            known.address.clone_from(&entry.address);
            known.peer_address.clone_from(&entry.peer_address);
        }
        None if id.0 <= map.last_node => {
            return Err(MapError::Invalid(format!(
                "node id {id} was used before; a node that was removed needs a new id, and the \
                 next is {}",
                map.last_node + 1
            )));
        }
        None => {
            let mut entry = entry.clone();
            if entry.name.is_empty() {
                entry.name = NodeEntry::default_name(map.cluster, id);
            }
            map.nodes.insert(id, entry);
            map.last_node = id.0;
            super::databases::replace_missing_nodes(map, &BTreeSet::new());
        }
    }
    // The rules of a configured list also apply here: valid ids and addresses, and no duplicates.
    let list: Vec<String> = map.nodes.iter().map(|(id, node)| node.info(*id).to_string()).collect();
    nodes::check_list(&list.join(",")).map_err(|error| MapError::Invalid(error.to_string()))
}

pub(super) fn remove(map: &mut ClusterMap, id: NodeId) -> Result<(), MapError> {
    if id.0 > map.last_node {
        return Err(MapError::UnknownNode(id));
    }
    if let Some(group) = map.groups.keys().find(|group| map.hosts(**group, id)) {
        return Err(MapError::Invalid(format!(
            "node {id} still holds a replica of group {group}; move or remove its replicas first"
        )));
    }
    // An empty set would allow the database on every node.
    let is_last = |nodes: &BTreeSet<NodeId>| nodes.iter().eq([&id]);
    if let Some((name, _)) = map.databases.iter().find(|(_, database)| is_last(&database.nodes)) {
        return Err(MapError::Invalid(format!("node {id} is the only node of database {name}")));
    }
    if map.nodes.remove(&id).is_none() {
        return Ok(());
    }
    if !map.acceptors.is_empty() && map.nodes.values().all(|node| node.directory.is_none()) {
        return Err(MapError::Invalid(format!(
            "node {id} is the only node that can decide the cluster map; start another node first"
        )));
    }
    for node in map.nodes.values_mut() {
        node.replicates.take_if(|followed| *followed == id);
    }
    for database in map.databases.values_mut() {
        database.nodes.remove(&id);
    }
    Ok(())
}

pub(super) fn unnamed_entry(node: &NodeInfo) -> NodeEntry {
    let NodeInfo { address, peer_address, is_witness, .. } = node.clone();
    NodeEntry { address, peer_address, is_witness, ..NodeEntry::default() }
}

pub(super) fn add_member(map: &mut ClusterMap, node: &NodeInfo) -> Result<(), MapError> {
    let gains_capacity = !map.nodes.contains_key(&node.id) && !node.is_witness;
    add(map, node.id, &unnamed_entry(node))?;
    map.node_mut(node.id)?.is_draining = false;
    // The operator expects the node to get its share, even if the slots were assigned by hand.
    if let Some(database) = map.databases.get_mut(DEFAULT_DATABASE) {
        database.is_balanced |= gains_capacity && database.is_sharded;
    }
    if let Some(group) = ordinary_group(map).filter(|_| !map.nodes[&node.id].is_proxy) {
        join_group(map, group, node.id)?;
    }
    Ok(())
}

pub(super) fn join_group(map: &mut ClusterMap, group: GroupId, id: NodeId) -> Result<(), MapError> {
    replicas::add(map, group, id)?;
    count_copies(map, group);
    Ok(())
}

pub(super) fn remove_member(
    map: &mut ClusterMap,
    id: NodeId,
    suspected: &BTreeSet<NodeId>,
) -> Result<(), MapError> {
    if map.replica_count(id) == 0 {
        return remove(map, id);
    }
    let ordinary = ordinary_group(map).filter(|group| map.hosts(*group, id));
    if map.replica_count(id) > usize::from(ordinary.is_some()) {
        super::groups::drain(map, id, true, suspected)?;
    }
    ordinary.map_or(Ok(()), |group| leave_group(map, group, id))
}

pub(super) fn leave_group(
    map: &mut ClusterMap,
    group: GroupId,
    id: NodeId,
) -> Result<(), MapError> {
    if id.0 > map.last_node {
        return Err(MapError::UnknownNode(id));
    }
    let copies = map.plan_mut(group)?.data_replicas().count();
    replicas::remove(map, group, id)?;
    let left = map.groups[&group].data_replicas().count();
    if left < copies {
        super::groups::check_min_in_sync(id, group, &map.groups[&group], left)?;
    }
    count_copies(map, group);
    Ok(())
}

/// The only group of the default database, unless that is sharded.
fn ordinary_group(map: &ClusterMap) -> Option<GroupId> {
    map.databases.get(DEFAULT_DATABASE).filter(|database| !database.is_sharded)?.slots.owner(0)
}

fn count_copies(map: &mut ClusterMap, group: GroupId) {
    let copies = u8::try_from(map.groups[&group].replicas.len()).unwrap_or(u8::MAX);
    let name = map.groups[&group].database.clone();
    map.databases.entry(name).and_modify(|database| database.copies = copies);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::nodes::NodeList;
    use crate::cluster::{CommitRule, MapChange, Mode};

    fn three() -> ClusterMap {
        ClusterMap::founding(&NodeList::parse_peers(1, "1=a:1,2=b:1,3=c:1+witness").unwrap())
    }

    fn add(node: &str) -> MapChange {
        MapChange::AddMember(NodeInfo::parse_peer(node).unwrap())
    }

    #[test]
    fn a_member_is_removed_only_after_its_replica_has_left() {
        let map = three().apply(&add("4=d:1")).unwrap().unwrap();
        let (group, remove) = (GroupId::FIRST, MapChange::RemoveMember(NodeId(4)));
        let replica = map.groups[&group].placement_on(NodeId(4)).unwrap().replica;
        assert_eq!(map.apply(&add("4=d:1")), Ok(None));

        let map = map.apply(&remove).unwrap().unwrap();
        assert!(map.nodes.contains_key(&NodeId(4)) && map.apply(&remove) == Ok(None));
        let map = map.apply(&MapChange::ReplicaLeft { group, replica }).unwrap().unwrap();
        let map = map.apply(&remove).unwrap().unwrap();
        assert!(!map.nodes.contains_key(&NodeId(4)) && map.apply(&remove) == Ok(None));
        assert!(map.apply(&add("4=d:1")).unwrap_err().to_string().contains("the next is 5"));
    }

    #[test]
    fn a_member_that_min_in_sync_needs_is_not_removed() {
        let map =
            three().with_mode(Mode { commit: CommitRule::All, min_in_sync: 2, ..Mode::default() });
        let refused = map.apply(&MapChange::RemoveMember(NodeId(2))).unwrap_err();
        assert!(refused.to_string().contains("min-in-sync"), "{refused}");
        assert!(map.apply(&MapChange::RemoveMember(NodeId(3))).is_ok(), "a witness does not count");
    }

    #[test]
    fn contradictory_changes_are_refused() {
        let two = three().apply(&MapChange::RemoveMember(NodeId(2))).unwrap().unwrap();
        for (change, expected) in [
            (add("4=a:1"), "a:1 is named twice"),
            (add("3=c:1"), "cannot change to or from a witness"),
            (MapChange::RemoveMember(NodeId(4)), "does not belong to this cluster"),
            (MapChange::RemoveMember(NodeId(1)), "holds the last copy"),
            (MapChange::RemoveNode(NodeId(2)), "still holds a replica"),
        ] {
            let found = two.apply(&change).unwrap_err().to_string();
            assert!(found.contains(expected), "{change:?}: {found}");
        }
    }
}
