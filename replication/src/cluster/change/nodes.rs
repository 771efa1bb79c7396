//! Adds nodes to the cluster map, and removes them.
//!
//! `ClusterMap::apply` calls these functions on a copy of the map, possibly more than once for one
//! request. `suspected` has the nodes that the proposer of the change does not hear.
//!
//! Only a node without replicas can leave the map. Any other is first marked as *draining*, and the
//! planner moves its replicas elsewhere. The exception is the *ordinary* group, the only group of
//! an undivided default database: a new member gets a replica of it, and a leaving member's replica
//! is not replaced.

use std::collections::BTreeSet;

use super::{MapError, invalid, replicas};
use crate::cluster::nodes::{NODES_MAX, NodeInfo};
use crate::cluster::{ClusterMap, DEFAULT_DATABASE, NodeEntry};
use crate::ids::{GroupId, NodeId};

pub(super) fn add(map: &mut ClusterMap, id: NodeId, entry: &NodeEntry) -> Result<(), MapError> {
    if let Some(known) = map.nodes.get(&id) {
        // Anything but a repetition would take the id away from the node that has it.
        if known.info(id) == entry.info(id) && known.is_proxy == entry.is_proxy {
            return Ok(());
        }
        return invalid(format!("another node already has the id {id}"));
    }

    if id.0 <= map.last_node || id > NodeId::MAX {
        return invalid(format!("node id {id} was used before; the next is {}", map.last_node + 1));
    }
    if map.nodes.len() >= NODES_MAX {
        return invalid(format!("a cluster is limited to {NODES_MAX} nodes"));
    }
    entry.check_addresses().map_err(|error| MapError::Invalid(error.to_string()))?;
    for (other, known) in &map.nodes {
        let mut taken = [&known.address, &known.peer_address].into_iter();
        let is_wanted = |address: &&String| [&entry.address, &entry.peer_address].contains(address);
        if let Some(address) = taken.find(|address| !address.is_empty() && is_wanted(address)) {
            return invalid(format!("{address} is the address of node {other}"));
        }
    }

    map.nodes.insert(id, entry.clone().named(map.cluster, id));
    map.last_node = id.0;
    super::databases::replace_missing_nodes(map, &BTreeSet::new());
    Ok(())
}

/// Records the new addresses of a node.
///
/// Unlike `add`, this accepts an address at which another node is still listed, for example when
/// two nodes have swapped theirs. That node announces its own address when it returns.
pub(super) fn relocate(
    map: &mut ClusterMap,
    id: NodeId,
    address: &str,
    peer_address: &str,
) -> Result<(), MapError> {
    if map.node_mut(id)?.peer_address != peer_address {
        map.moved.insert(id);
    }

    let entry = map.node_mut(id)?;
    entry.address = address.to_owned();
    entry.peer_address = peer_address.to_owned();
    entry.check_addresses().map_err(|error| MapError::Invalid(error.to_string()))
}

pub(super) fn remove(map: &mut ClusterMap, id: NodeId) -> Result<(), MapError> {
    if id.0 > map.last_node {
        return Err(MapError::UnknownNode(id));
    }
    if let Some(group) = map.groups.keys().find(|group| map.hosts(**group, id)) {
        return invalid(format!(
            "node {id} still holds a replica of group {group}; move or remove its replicas first"
        ));
    }
    // An empty set would allow the database on every node.
    let is_last = |nodes: &BTreeSet<NodeId>| nodes.iter().eq([&id]);
    if let Some((name, _)) = map.databases.iter().find(|(_, database)| is_last(&database.nodes)) {
        return invalid(format!("node {id} is the only node of database {name}"));
    }

    map.moved.remove(&id);
    if map.nodes.remove(&id).is_none() {
        return Ok(());
    }
    if !map.acceptors.is_empty() && map.nodes.values().all(|node| node.directory.is_none()) {
        return invalid(format!(
            "node {id} is the only node that can decide the cluster map; start another node first"
        ));
    }

    for node in map.nodes.values_mut() {
        node.replicates.take_if(|followed| *followed == id);
    }
    for database in map.databases.values_mut() {
        database.nodes.remove(&id);
    }
    Ok(())
}

pub(super) fn add_member(map: &mut ClusterMap, node: &NodeInfo) -> Result<(), MapError> {
    let gains_capacity = !map.nodes.contains_key(&node.id) && !node.is_witness;
    add(map, node.id, &NodeEntry::unnamed(node))?;

    // The operator expects the node to get its share, even if the slots were assigned by hand.
    if let Some(database) = map.databases.get_mut(DEFAULT_DATABASE) {
        database.is_balanced |= gains_capacity && database.is_divided();
    }
    keep_member(map, node.id)
}

/// Cancels the draining of a node. If the default database is one group, the node gets a replica of
/// it.
pub(super) fn keep_member(map: &mut ClusterMap, id: NodeId) -> Result<(), MapError> {
    let entry = map.node_mut(id)?;
    entry.is_draining = false;

    let is_proxy = entry.is_proxy;
    let ordinary = ordinary_group(map).filter(|_| !is_proxy);
    ordinary.map_or(Ok(()), |group| join_group(map, group, id))
}

pub(super) fn join_group(map: &mut ClusterMap, group: GroupId, id: NodeId) -> Result<(), MapError> {
    replicas::add(map, group, id)?;
    count_copies(map, group);
    Ok(())
}

/// Removes a node that has no replicas, and otherwise starts to take its replicas away. A later
/// repetition of the change can therefore complete the removal.
pub(super) fn remove_member(
    map: &mut ClusterMap,
    id: NodeId,
    is_forced: bool,
    suspected: &BTreeSet<NodeId>,
) -> Result<(), MapError> {
    if map.replica_count(id) == 0 {
        return remove(map, id);
    }
    let ordinary = ordinary_group(map).filter(|group| map.hosts(*group, id));

    // A repetition must not fail because of the progress that the removal has made.
    if !is_forced && !map.node_mut(id)?.is_draining {
        for (group, _) in map.placements_on(id) {
            let successor = successor(map, group, suspected).filter(|_| Some(group) != ordinary);
            check_spare(map, group, id, successor, suspected)?;
        }
    }

    // Replicas of any group but the ordinary one must have somewhere to go, which `drain` checks.
    if map.replica_count(id) > usize::from(ordinary.is_some()) {
        super::groups::drain(map, id, true, suspected)?;
    }
    map.node_mut(id)?.is_draining = true;
    let Some(group) = ordinary else { return Ok(()) };

    // A removed replica id is never used again, so cancelling the removal afterwards would need a
    // new copy of the data. A running node therefore keeps its placement until the other replicas
    // have a running majority, and the planner removes it then.
    let mut next = map.clone();
    leave_group(&mut next, group, id)?;
    let staying = &next.groups[&group].replicas;
    let running = staying.iter().filter(|placement| !suspected.contains(&placement.node()));
    if suspected.contains(&id) || 2 * running.count() > staying.len() {
        *map = next;
    }
    Ok(())
}

/// Returns a running node to which the planner can move a copy of `group`.
fn successor(map: &ClusterMap, group: GroupId, suspected: &BTreeSet<NodeId>) -> Option<NodeId> {
    let plan = &map.groups[&group];
    map.nodes_for(&map.databases[&plan.database]).find(|id| {
        plan.placement_on(*id).is_none() && !suspected.contains(id) && !map.nodes[id].is_witness
    })
}

/// Checks that without the node `id`, `group` keeps a running majority and two running copies of
/// its data. `successor` is a node that can take over the replica, in which case nothing is lost.
pub(super) fn check_spare(
    map: &ClusterMap,
    group: GroupId,
    id: NodeId,
    successor: Option<NodeId>,
    suspected: &BTreeSet<NodeId>,
) -> Result<(), MapError> {
    let plan = map.groups.get(&group).ok_or(MapError::UnknownGroup(group))?;

    // A node that is down contributes nothing that the group could lose.
    let leaving = plan.placement_on(id).filter(|_| !suspected.contains(&id));
    let Some(leaving) = leaving else { return Ok(()) };
    if successor.is_some() {
        return Ok(());
    }

    let staying = || plan.replicas.iter().filter(|placement| placement.node() != id);
    let running = || staying().filter(|placement| !suspected.contains(&placement.node()));
    let running_copies = running().filter(|placement| !placement.is_witness).count();
    let loss = if staying().all(|placement| placement.is_witness) {
        // The last copy is never removed, not even by force. The caller reports that.
        return Ok(());
    } else if 2 * running().count() <= staying().count() {
        "no running majority"
    } else if running_copies < 2 && !leaving.is_witness {
        "no spare copy"
    } else {
        return Ok(());
    };

    let down = staying().find(|placement| suspected.contains(&placement.node()));
    let remedy = match down {
        Some(down) => format!("start or remove node {}, which is down,", down.node()),
        None => "add a node".to_owned(),
    };
    invalid(format!(
        "without node {id}, group {group} would have {loss}; {remedy} first, or force the removal"
    ))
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

/// The only group of the default database, unless that is sharded or spread.
fn ordinary_group(map: &ClusterMap) -> Option<GroupId> {
    map.databases.get(DEFAULT_DATABASE).filter(|database| !database.is_spread())?.home()
}

/// Sets the wanted number of copies of the group's database to the group's number of placements,
/// unless the database is spread.
fn count_copies(map: &mut ClusterMap, group: GroupId) {
    let copies = u8::try_from(map.groups[&group].replicas.len()).unwrap_or(u8::MAX);
    let database = map.databases.get_mut(&map.groups[&group].database);
    if let Some(database) = database.filter(|database| !database.is_spread()) {
        database.copies = copies;
    }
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

    fn removal(id: u64, is_forced: bool) -> MapChange {
        MapChange::RemoveMember { node: NodeId(id), is_forced }
    }

    #[test]
    fn a_removal_that_costs_the_spare_copy_or_the_majority_must_be_forced() {
        let four = three().apply(&add("4=d:1")).unwrap().unwrap();
        for (map, down, expected) in
            [(three(), &[][..], "no spare copy"), (four, &[3, 4], "no running majority")]
        {
            let suspected = down.iter().copied().map(NodeId).collect();
            let refused = map.apply_avoiding(&removal(2, false), &suspected).unwrap_err();
            assert!(refused.to_string().contains(expected), "{refused}");

            let leaving = map.apply_avoiding(&removal(2, true), &suspected).unwrap().unwrap();
            assert!(leaving.nodes[&NodeId(2)].is_draining);
        }
    }

    #[test]
    fn a_removal_that_cannot_proceed_is_cancelled_without_rebuilding_the_replica() {
        let (map, down) = (three(), BTreeSet::from([NodeId(3)]));
        let pending = map.apply_avoiding(&removal(2, true), &down).unwrap().unwrap();
        let kept = pending.apply(&MapChange::KeepMember(NodeId(2))).unwrap().unwrap();
        assert_eq!(kept.groups, map.groups);
    }

    #[test]
    fn a_dead_node_leaves_although_another_is_down() {
        let down = BTreeSet::from([NodeId(2), NodeId(3)]);
        let map = three().apply_avoiding(&removal(2, false), &down).unwrap().unwrap();
        assert!(map.groups.values().all(|plan| plan.placement_on(NodeId(2)).is_none()));
    }

    #[test]
    fn a_member_is_removed_only_after_its_replica_has_left() {
        let map = three().apply(&add("4=d:1")).unwrap().unwrap();
        let (group, remove) = (GroupId::FIRST, removal(4, false));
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
        let refused = map.apply(&removal(2, true)).unwrap_err();
        assert!(refused.to_string().contains("min-in-sync"), "{refused}");
        assert!(map.apply(&removal(3, false)).is_ok(), "a witness does not count");
    }

    #[test]
    fn contradictory_changes_are_refused() {
        let two = three().apply(&removal(2, true)).unwrap().unwrap();
        for (change, expected) in [
            (add("4=a:1"), "a:1 is the address of node 1"),
            (add("3=c:1"), "already has the id 3"),
            (add("1=e:1"), "already has the id 1"),
            (removal(4, false), "does not belong to this cluster"),
            (removal(1, true), "holds the last copy"),
            (MapChange::RemoveNode(NodeId(2)), "still holds a replica"),
        ] {
            let found = two.apply(&change).unwrap_err().to_string();
            assert!(found.contains(expected), "{change:?}: {found}");
        }
    }
}
