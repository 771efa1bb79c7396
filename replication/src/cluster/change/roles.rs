//! The changes behind Redis Cluster's commands `MEET`, `ADDSLOTS`, `REPLICATE` and `FAILOVER`.
//!
//! A Redis master corresponds to the preferred leader of a group, which is that node's *own* group.
//!
//! A *follower* here is a Redis replica: a node that keeps a copy of its primary's own groups
//! because of `CLUSTER REPLICATE`. The word does not mean the role in Raft. `ClusterMap::apply` may
//! apply a change twice, so each must have no effect the second time.

use std::collections::BTreeSet;

use super::databases::{database_mut, give_slots, loads, new_group};
use super::{MapError, invalid, nodes, replicas};
use crate::cluster::{ClusterMap, DEFAULT_DATABASE, NodeEntry, SlotSet};
use crate::ids::{GroupId, NodeId};

/// A change to the role that a node has in a sharded database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RoleChange {
    /// Adds a node, unless one with its name is listed. The node gets a replica of each
    /// group of the default database that has too few.
    Join {
        /// The node.
        entry: NodeEntry,
        /// The unassigned slots of the default database that it claims.
        slots: SlotSet,
        /// Nodes that seem to be down, and therefore cannot found a group.
        avoid: BTreeSet<NodeId>,
    },
    /// Gives unassigned slots to a node's own group, which is created if necessary.
    AddSlots {
        /// The database.
        database: String,
        /// The node.
        node: NodeId,
        /// The slots. The set may be empty.
        slots: SlotSet,
        /// Nodes that seem to be down, and therefore cannot found a group.
        avoid: BTreeSet<NodeId>,
    },
    /// Makes a node without slots keep a replica of another node's own group.
    Replicate {
        /// The follower.
        node: NodeId,
        /// The node that it follows.
        primary: NodeId,
    },
    /// Swaps the roles of a node and the node that it follows.
    Failover {
        /// The follower.
        node: NodeId,
        /// The node that it follows.
        primary: NodeId,
    },
}

pub(super) fn edit(map: &mut ClusterMap, change: &RoleChange) -> Result<(), MapError> {
    match change {
        RoleChange::Join { entry, slots, avoid } => join(map, entry, slots, avoid),
        RoleChange::AddSlots { database, node, slots, avoid } => {
            add_slots(map, database, *node, slots, avoid)
        }
        RoleChange::Replicate { node, primary } => replicate(map, *node, *primary),
        RoleChange::Failover { node, primary } => fail_over(map, *node, *primary),
    }
}

fn join(
    map: &mut ClusterMap,
    entry: &NodeEntry,
    slots: &SlotSet,
    avoid: &BTreeSet<NodeId>,
) -> Result<(), MapError> {
    if map.node_named(&entry.name).is_some() {
        return Ok(());
    }

    let id = NodeId(map.last_node + 1);
    nodes::add(map, id, entry)?;
    let database = &map.databases[DEFAULT_DATABASE];
    if map.nodes_for(database).any(|other| other == id) {
        let groups = map.groups_of(DEFAULT_DATABASE);
        let short = groups.filter(|(_, plan)| plan.replicas.len() < usize::from(database.copies));
        for group in short.map(|(group, _)| group).collect::<Vec<_>>() {
            replicas::add(map, group, id)?;
        }
    }
    if slots.is_empty() { Ok(()) } else { add_slots(map, DEFAULT_DATABASE, id, slots, avoid) }
}

fn add_slots(
    map: &mut ClusterMap,
    name: &str,
    node: NodeId,
    slots: &SlotSet,
    avoid: &BTreeSet<NodeId>,
) -> Result<(), MapError> {
    let entry = map.node_mut(node)?.clone();
    let database = database_mut(map, name)?.clone();
    if !entry.can_own() {
        return invalid(format!("node {node} is a witness or a replica, and cannot own slots"));
    }
    if !database.is_sharded || !map.nodes_for(&database).any(|id| id == node) {
        return invalid(format!("node {node} cannot own slots of database {name}"));
    }
    let own = map.own_group(name, node);
    // A slot that the group got earlier may have moved on since, which a repetition must not undo.
    let new = own.map_or(slots.clone(), |own| slots.difference(&map.groups[&own].initial_slots));
    if let Some(slot) = new.intersection(&database.slots.assigned()).iter().next() {
        return invalid(format!("Slot {slot} is already busy"));
    }
    let group = own.unwrap_or_else(|| new_group(map, name, node, avoid, &loads(map)));
    give_slots(map, group, &new);
    Ok(())
}

fn replicate(map: &mut ClusterMap, node: NodeId, primary: NodeId) -> Result<(), MapError> {
    let own = map.node_mut(node)?.clone();
    let other = map.node_mut(primary)?.clone();
    let slots = &map.databases[DEFAULT_DATABASE].slots;
    if node == primary {
        return invalid("Can't replicate myself");
    }
    if other.replicates.is_some() {
        return invalid("I can only replicate a master, not a replica.");
    }
    if [&own, &other].iter().any(|entry| entry.is_witness || entry.is_proxy) {
        return invalid(
            "a witness or a proxy holds no data, so it cannot replicate or be replicated",
        );
    }
    if map.own_groups(DEFAULT_DATABASE, node).any(|group| !slots.slots_of(group).is_empty()) {
        return invalid("To set a master the node must be empty and without assigned slots.");
    }
    follow(map, node, primary);
    for group in map.own_groups(DEFAULT_DATABASE, primary).collect::<Vec<_>>() {
        replicas::add(map, group, node)?;
    }
    Ok(())
}

fn fail_over(map: &mut ClusterMap, node: NodeId, primary: NodeId) -> Result<(), MapError> {
    if map.node_mut(node)?.replicates.take_if(|followed| *followed == primary).is_none() {
        return Ok(());
    }
    follow(map, primary, node);
    for group in map.own_groups(DEFAULT_DATABASE, primary).collect::<Vec<_>>() {
        replicas::add(map, group, node)?;
        map.plan_mut(group)?.preferred_leader = Some(node);
    }
    Ok(())
}

/// Makes `node` and its followers follow `primary`.
fn follow(map: &mut ClusterMap, node: NodeId, primary: NodeId) {
    for (id, entry) in &mut map.nodes {
        if *id == node || entry.replicates == Some(node) {
            entry.replicates = Some(primary);
        }
    }
}

impl ClusterMap {
    /// Returns the node that Redis Cluster clients know by `name`.
    pub fn node_named(&self, name: &str) -> Option<NodeId> {
        self.nodes.iter().find(|(_, node)| node.name == name).map(|(id, _)| *id)
    }

    /// Returns the groups of `database` whose preferred leader is `node`.
    pub fn own_groups(&self, database: &str, node: NodeId) -> impl Iterator<Item = GroupId> {
        let groups = self.groups_of(database);
        groups.filter(move |(_, plan)| plan.preferred_leader == Some(node)).map(|(id, _)| id)
    }

    /// Returns the group of `database` that receives the slots that are given to `node`.
    pub fn own_group(&self, database: &str, node: NodeId) -> Option<GroupId> {
        self.own_groups(database, node).next()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::MapChange;
    use crate::cluster::nodes::numbered;

    /// Applies a change, and checks that repeating it has no effect.
    fn apply(map: &ClusterMap, change: RoleChange) -> Result<ClusterMap, MapError> {
        let change = MapChange::Role(change);
        let next = map.apply(&change)?.expect("the change is new");
        assert_eq!(next.apply(&change), Ok(None));
        Ok(next)
    }

    fn join(host: &str, slots: SlotSet) -> RoleChange {
        let (name, peer_address) = (host.to_owned(), format!("{host}:1"));
        let entry = NodeEntry { name, peer_address, ..NodeEntry::default() };
        RoleChange::Join { entry, slots, avoid: BTreeSet::new() }
    }

    fn founded(slots: SlotSet) -> ClusterMap {
        let map = ClusterMap::founding_without_slots(&numbered(1), 3);
        let (database, avoid) = (DEFAULT_DATABASE.to_owned(), BTreeSet::new());
        apply(&map, RoleChange::AddSlots { database, node: NodeId(1), slots, avoid }).unwrap()
    }

    #[test]
    fn three_nodes_that_join_keep_three_copies_of_every_slot() {
        let map = founded(SlotSet::range(0..=99));
        let busy = apply(&map, join("b", SlotSet::range(99..=199))).unwrap_err();
        assert_eq!(busy.to_string(), "Slot 99 is already busy");
        let map = apply(&map, join("b", SlotSet::range(100..=199))).unwrap();
        let map = apply(&map, join("c", SlotSet::range(200..=16383))).unwrap();
        let map = apply(&map, join("d", SlotSet::default())).unwrap();
        assert_eq!(map.groups.values().map(|plan| plan.replicas.len()).collect::<Vec<_>>(), [3; 3]);
        assert_eq!(map.placements_on(NodeId(4)).count(), 0);
    }

    #[test]
    fn failover_swaps_a_replica_with_its_primary() {
        let map = apply(&founded(SlotSet::all()), join("b", SlotSet::default())).unwrap();
        let (node, primary) = (NodeId(2), NodeId(1));
        assert!(apply(&map, RoleChange::Replicate { node: primary, primary: node }).is_err());
        let map = apply(&map, RoleChange::Replicate { node, primary }).unwrap();
        let map = apply(&map, RoleChange::Failover { node, primary }).unwrap();
        assert_eq!(map.own_group(DEFAULT_DATABASE, node), Some(GroupId::FIRST));
        assert_eq!(
            (map.nodes[&node].replicates, map.nodes[&primary].replicates),
            (None, Some(node))
        );
    }
}
