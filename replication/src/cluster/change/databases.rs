//! Creates and drops databases, and chooses the nodes of new groups.
//!
//! `ClusterMap::apply` calls `edit` on a copy of the map, and discards the copy after an error. A
//! change can be applied again to a map that already has it, and must then change nothing. Only the
//! map is edited here; the nodes create and delete their replicas when they receive it.

use std::collections::{BTreeMap, BTreeSet};

use super::{MapError, invalid};
use crate::ReplicaId;
use crate::cluster::nodes::NodeList;
use crate::cluster::{
    ClusterMap, DEFAULT_DATABASE, Database, GroupPlan, Placement, SLOT_COUNT, SlotSet,
};
use crate::ids::{GroupId, NodeId};

/// The longest name of a database, in bytes.
const NAME_LEN_MAX: usize = 64;
/// The most databases in a cluster. Each needs at least one group, with its own log and threads.
pub const DATABASES_MAX: usize = 64;

/// A change to the set of databases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DatabaseChange {
    /// Creates a database. A sharded one gets a group for each of its nodes.
    Create {
        /// The name: a letter, followed by letters, digits, `-` and `_`.
        name: String,
        /// Whether its keys are divided among groups.
        is_sharded: bool,
        /// The number of replicas of each group.
        copies: u8,
        /// The nodes that may hold it. An empty set allows all nodes.
        nodes: BTreeSet<NodeId>,
        /// Nodes that seem to be down. A new group cannot start until all its initial members run.
        avoid: BTreeSet<NodeId>,
    },
    /// Deletes a database with all its data.
    Drop {
        /// The name.
        name: String,
        /// The map's `last_group` at the time of the request. It protects a later database of the
        /// same name.
        last_group: u64,
    },
    /// Sets [`Database::is_balanced`].
    SetBalanced {
        /// The name.
        name: String,
        /// The new value.
        is_balanced: bool,
    },
    /// Sets [`Database::nodes`]. The planner then moves the replicas.
    SetNodes {
        /// The name.
        name: String,
        /// The nodes that may hold it. An empty set allows all nodes.
        nodes: BTreeSet<NodeId>,
    },
}

pub(super) fn edit(map: &mut ClusterMap, change: &DatabaseChange) -> Result<(), MapError> {
    match change {
        DatabaseChange::Create { name, is_sharded, copies, nodes, avoid } => {
            let database = Database {
                is_sharded: *is_sharded,
                is_balanced: true,
                copies: *copies,
                nodes: nodes.clone(),
                ..Database::default()
            };
            create(map, name, database, avoid)
        }
        DatabaseChange::Drop { name, .. } if name == DEFAULT_DATABASE => {
            invalid("the default database cannot be dropped; use FLUSHALL")
        }
        DatabaseChange::Drop { name, last_group } => {
            if map.groups_of(name).any(|(id, _)| id.0 <= *last_group) {
                map.databases.remove(name);
                map.groups.retain(|_, plan| plan.database != *name);
            }
            Ok(())
        }
        DatabaseChange::SetNodes { name, nodes } => set_nodes(map, name, nodes),
        DatabaseChange::SetBalanced { name, is_balanced } => {
            database_mut(map, name).map(|database| database.is_balanced = *is_balanced)
        }
    }
}

fn set_nodes(map: &mut ClusterMap, name: &str, nodes: &BTreeSet<NodeId>) -> Result<(), MapError> {
    if name == DEFAULT_DATABASE {
        return invalid("the default database is on all nodes; add or remove nodes instead");
    }
    for id in nodes {
        map.node_mut(*id)?;
    }
    database_mut(map, name)?.nodes.clone_from(nodes);

    let database = &map.databases[name];
    let usable: Vec<NodeId> = map.nodes_for(database).collect();
    if usable.len() < usize::from(database.copies)
        || !usable.iter().any(|id| map.nodes[id].can_own())
    {
        return invalid(format!(
            "these nodes cannot keep the {} copies of database {name}",
            database.copies
        ));
    }

    // The planner never moves the replica of a group's preferred leader, so a group whose preferred
    // leader is no longer allowed needs another one first.
    for plan in map.groups.values_mut().filter(|plan| plan.database == name) {
        plan.preferred_leader.take_if(|owner| !usable.contains(owner));
    }
    Ok(())
}

/// Adds nodes to the allowed set of each database that has too few usable nodes left for its
/// copies. It prefers nodes that are running, and then those with the fewest replicas.
pub(super) fn replace_missing_nodes(map: &mut ClusterMap, suspected: &BTreeSet<NodeId>) {
    let loads = loads(map);
    let names: Vec<String> = map.databases.keys().cloned().collect();
    for name in names {
        let database = &map.databases[&name];
        let usable = map.nodes_for(database).count();
        // A database without any node left is not moved to nodes that nobody has chosen for it.
        if database.nodes.is_empty() || usable == 0 {
            continue;
        }

        let anywhere = Database::default();
        let others = map.nodes_for(&anywhere).filter(|id| !database.nodes.contains(id));
        let mut others: Vec<NodeId> = others.filter(|id| !map.nodes[id].is_witness).collect();
        others.sort_by_key(|id| (suspected.contains(id), loads[id]));
        others.truncate(usize::from(database.copies).saturating_sub(usable));
        map.databases.entry(name).and_modify(|database| database.nodes.extend(others));
    }
}

pub(super) fn database_mut<'a>(
    map: &'a mut ClusterMap,
    name: &str,
) -> Result<&'a mut Database, MapError> {
    map.databases.get_mut(name).ok_or_else(|| MapError::UnknownDatabase(name.to_owned()))
}

fn create(
    map: &mut ClusterMap,
    name: &str,
    database: Database,
    avoid: &BTreeSet<NodeId>,
) -> Result<(), MapError> {
    let settings = |one: &Database| (one.is_sharded, one.copies, one.nodes.clone());
    match map.databases.get(name) {
        Some(known) if settings(known) == settings(&database) => return Ok(()),
        Some(_) => return invalid(format!("database {name} already exists")),
        None => {}
    }

    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    if !name.starts_with(|first: char| first.is_ascii_alphabetic())
        || name.len() > NAME_LEN_MAX
        || !name.bytes().all(is_allowed)
    {
        return invalid(format!(
            "a database name starts with a letter, and has at most {NAME_LEN_MAX} letters, digits, \
             hyphens and underscores"
        ));
    }
    if map.databases.len() >= DATABASES_MAX {
        return invalid(format!("a cluster is limited to {DATABASES_MAX} databases"));
    }
    for id in &database.nodes {
        map.node_mut(*id)?;
    }

    let available: Vec<NodeId> =
        map.nodes_for(&database).filter(|id| !avoid.contains(id)).collect();
    let mut leaders = available.clone();
    leaders.retain(|id| map.nodes[id].can_own());
    if leaders.is_empty() || !(1..=available.len()).contains(&usize::from(database.copies)) {
        return invalid(format!(
            "cannot keep {} copies: {} of the allowed nodes are running and can hold a replica",
            database.copies,
            if leaders.is_empty() { 0 } else { available.len() }
        ));
    }

    if !database.is_sharded {
        // Choose the node with the fewest replicas. If all have equally many, as when every node
        // has a copy of everything, choose the one that leads the fewest groups.
        let led = |id| map.groups.values().filter(|plan| plan.preferred_leader == Some(id)).count();
        leaders.sort_by_key(|id| (map.placements_on(*id).count(), led(*id)));
        leaders.truncate(1);
    }

    map.databases.insert(name.to_owned(), database);
    divide_slots(map, name, &leaders, avoid);
    Ok(())
}

/// Creates a group for each of the `leaders`, and divides all slots evenly among them.
fn divide_slots(map: &mut ClusterMap, name: &str, leaders: &[NodeId], avoid: &BTreeSet<NodeId>) {
    // Group `at` starts at slot round(SLOT_COUNT * at / leaders): 0, 5461 and 10923 for three.
    let bound = |at: usize| {
        let slot = (usize::from(SLOT_COUNT) * at + leaders.len() / 2) / leaders.len();
        u16::try_from(slot).expect("it is at most SLOT_COUNT")
    };
    // For several groups, ignore the loads. Each group's other replicas then go to the nodes that
    // come after its leader by id, which gives every node the same number.
    let loads = if leaders.len() == 1 { loads(map) } else { BTreeMap::new() };
    for (at, leader) in leaders.iter().enumerate() {
        let group = new_group(map, name, *leader, avoid, &loads);
        give_slots(map, group, &SlotSet::range(bound(at)..=bound(at + 1) - 1));
    }
}

/// Makes `group` the first owner of `slots`.
pub(super) fn give_slots(map: &mut ClusterMap, group: GroupId, slots: &SlotSet) {
    let plan = map.groups.get_mut(&group).expect("the caller found the group");
    plan.initial_slots = plan.initial_slots.union(slots);
    map.databases
        .get_mut(&plan.database)
        .expect("a group has a database")
        .slots
        .assign(slots, group);
}

/// Returns the number of replicas on each node.
pub(super) fn loads(map: &ClusterMap) -> BTreeMap<NodeId, usize> {
    map.nodes.keys().map(|id| (*id, map.placements_on(*id).count())).collect()
}

/// Creates a group without slots that `leader` should lead. The nodes for its other replicas are
/// chosen by these criteria, in this order:
///
/// 1. The node is not a witness.
/// 2. It replicates `leader` because of `CLUSTER REPLICATE`.
/// 3. Its zone has the fewest replicas of the group.
/// 4. It has the lowest load in `loads`.
/// 5. It is the next after `leader` by id, wrapping around.
pub(super) fn new_group(
    map: &mut ClusterMap,
    name: &str,
    leader: NodeId,
    avoid: &BTreeSet<NodeId>,
    loads: &BTreeMap<NodeId, usize>,
) -> GroupId {
    let database = &map.databases[name];
    let mut chosen = vec![leader];
    while chosen.len() < usize::from(database.copies) {
        let others =
            map.nodes_for(database).filter(|id| !chosen.contains(id) && !avoid.contains(id));
        let best = others.min_by_key(|id| {
            let node = &map.nodes[id];
            let in_zone = chosen.iter().filter(|other| map.nodes[*other].zone == node.zone).count();
            let load = loads.get(id);
            (node.is_witness, node.replicates != Some(leader), in_zone, load, *id < leader, *id)
        });
        let Some(best) = best else { break };
        chosen.push(best);
    }

    let placement = |id: &NodeId| Placement {
        replica: ReplicaId::new(*id, 0),
        is_witness: map.nodes[id].is_witness,
        directory: None,
    };
    let mut plan = GroupPlan::new(chosen.iter().map(placement).collect());
    plan.database = name.to_owned();
    plan.preferred_leader = Some(leader);
    let mode = map.groups_of(name).next().map_or(map.default_mode, |(_, sibling)| sibling.mode());

    map.last_group += 1;
    let id = GroupId(map.last_group);
    map.groups.insert(id, plan.with_mode(mode));
    id
}

impl ClusterMap {
    /// Like [`founding`](Self::founding), but the default database is sharded and keeps `copies`
    /// replicas of each slot. Each node that holds data leads a group with an even share of slots.
    pub fn founding_sharded(nodes: &NodeList, copies: u8) -> ClusterMap {
        let mut map = Self::founding_without_slots(nodes, copies);
        let leaders: Vec<NodeId> =
            nodes.all().filter(|node| !node.is_witness).map(|node| node.id).collect();
        divide_slots(&mut map, DEFAULT_DATABASE, &leaders, &BTreeSet::new());
        for database in map.databases.values_mut() {
            database.is_balanced = true;
        }
        map
    }

    /// Like [`founding_sharded`](Self::founding_sharded), but there are no groups yet, and the
    /// operator assigns the slots.
    pub fn founding_without_slots(nodes: &NodeList, copies: u8) -> ClusterMap {
        let database = Database { is_sharded: true, copies, ..Database::default() };
        ClusterMap {
            databases: [(DEFAULT_DATABASE.to_owned(), database)].into(),
            groups: Default::default(),
            last_group: 0,
            ..Self::founding(nodes)
        }
    }

    /// Returns the nodes on which new replicas of `database` may be placed, including witnesses.
    pub fn nodes_for<'a>(&'a self, database: &'a Database) -> impl Iterator<Item = NodeId> + 'a {
        let usable = self.nodes.iter().filter(|(_, node)| !node.is_proxy && !node.is_draining);
        let ids = usable.map(|(id, _)| *id);
        ids.filter(|id| database.nodes.is_empty() || database.nodes.contains(id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::MapChange;
    use crate::cluster::nodes::numbered;

    fn create(name: &str, copies: u8, nodes: &[u64]) -> MapChange {
        let nodes = nodes.iter().map(|id| NodeId(*id)).collect();
        let (name, avoid) = (name.to_owned(), BTreeSet::new());
        MapChange::Database(DatabaseChange::Create {
            name,
            is_sharded: false,
            copies,
            nodes,
            avoid,
        })
    }

    #[test]
    fn founders_share_the_slots_and_the_replicas_evenly() {
        for count in 1..=9 {
            let map = ClusterMap::founding_sharded(&numbered(count), 3);
            assert_eq!(map.databases[DEFAULT_DATABASE].slots.assigned(), SlotSet::all());
            for (id, plan) in &map.groups {
                let share = usize::from(SLOT_COUNT) / map.groups.len();
                assert!(plan.initial_slots.len().abs_diff(share) <= 1);
                assert_eq!(plan.replicas.len() as u64, count.min(3));
                assert_eq!(plan.preferred_leader, Some(NodeId(id.0)));
            }
            let loads = || map.nodes.keys().map(|id| map.placements_on(*id).count());
            assert_eq!(loads().min(), loads().max(), "{count} nodes");
        }
    }

    #[test]
    fn nodes_with_equal_loads_take_turns_at_leading_new_databases() {
        let mut map = ClusterMap::founding(&numbered(3));
        let leaders = ["orders", "stock", "users"].map(|name| {
            map = map.apply(&create(name, 3, &[])).unwrap().unwrap();
            map.groups_of(name).next().unwrap().1.preferred_leader.unwrap().0
        });
        assert_eq!(leaders, [1, 2, 3]);
    }

    #[test]
    fn database_is_created_on_its_own_nodes_or_refused() {
        let map = ClusterMap::founding(&numbered(4));
        let next = map.apply(&create("orders", 2, &[3, 4])).unwrap().unwrap();
        let (_, plan) = next.groups_of("orders").next().unwrap();
        assert_eq!(plan.replicas.iter().map(|one| one.node().0).collect::<Vec<_>>(), [3, 4]);
        assert_eq!(next.apply(&create("orders", 2, &[3, 4])), Ok(None));
        for refused in [
            create("orders", 3, &[]),
            create("7up", 1, &[]),
            create("a@b", 1, &[]),
            create("few", 3, &[1, 2]),
            create("none", 0, &[]),
            create("far", 1, &[9]),
        ] {
            assert!(next.apply(&refused).is_err(), "{refused:?}");
        }
    }

    #[test]
    fn delayed_drop_spares_a_later_database_of_the_same_name() {
        let apply = |map: &ClusterMap, change| map.apply(change).unwrap().unwrap();
        let create = create("orders", 3, &[]);
        let first = apply(&ClusterMap::founding(&numbered(3)), &create);
        let (name, last_group) = ("orders".to_owned(), first.last_group);
        let drop = MapChange::Database(DatabaseChange::Drop { name, last_group });
        let dropped = apply(&first, &drop);
        assert_eq!((dropped.databases.len(), dropped.groups.len()), (1, 1));
        assert_eq!(apply(&dropped, &create).apply(&drop), Ok(None));
    }
}
