//! Adds and removes nodes.

use super::MapError;
use crate::cluster::{ClusterMap, NodeEntry};
use crate::group::{NodeId, nodes};

pub(super) fn add(map: &mut ClusterMap, id: NodeId, entry: &NodeEntry) -> Result<(), MapError> {
    match map.nodes.get_mut(&id) {
        Some(known) if known.is_witness != entry.is_witness => {
            return Err(MapError::Invalid(format!(
                "node {id} is already a member, and cannot change to or from a witness"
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
    let is_last = |nodes: &std::collections::BTreeSet<NodeId>| nodes.iter().eq([&id]);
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
