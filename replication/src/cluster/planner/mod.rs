//! The planner: decides the next change that repairs, drains or balances the cluster.
//!
//! The running node with the lowest id collects the nodes' reports, calls the planner, and proposes
//! each step as a change of the map.
//!
//! [`next_step`] is a pure function of the map and of what the nodes report. It keeps no state, so
//! any node can take over from another. A step is applied only to the version of the map from which
//! it was derived, so two planners that run at once cannot make conflicting decisions.
//!
//! A group's *owner* is its preferred leader. In a balanced database, each node owns the same
//! number of groups, and each group has the same amount of data. A node holds replicas in
//! proportion to the size of its disk, and a group that is still too large for a disk gets less
//! data. The planner approaches that state in this order:
//!
//! | priority | goal | module |
//! |---|---|---|
//! | 1 | record zones, and remove the nodes that have been drained | this one |
//! | 2 | give each group an owner, and delete the empty groups that are not needed | `groups` |
//! | 3 | give each group its copies, on nodes that are alive and are staying | `replicas` |
//! | 4 | create groups for new nodes, or give them those of a restored node | `groups` |
//! | 5 | empty the groups that are not needed, and even out the others | `slots` |
//! | 6 | spread the replicas over zones and nodes | `replicas` |
//!
//! There are three kinds of database:
//!
//! - A *sharded* database divides all its slots among its groups.
//! - A *spread* database divides only the slots of some key prefixes. All other keys are in its
//!   *home* group, which takes no share of those slots. The home's replicas stay on the nodes that
//!   have had it longest, whose clients may depend on a local copy.
//! - Any other database is one group. If that is the default database, it is called *ordinary*, and
//!   the operator places its replicas by adding and removing nodes.
//!
//! A group takes part in one change at a time, except that a lost replica is always replaced at
//! once. The planner only changes the map: a group's leader adds a new replica before it removes
//! the old one, and slots change hands in the groups' logs. A poor plan can therefore waste work,
//! but cannot lose data.

mod groups;
mod leaders;
mod progress;
mod replicas;
mod slots;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{ClusterMap, DEFAULT_DATABASE, Database, GroupPlan, RuleStage, SlotSet};
use crate::ReplicaId;
use crate::ids::{GroupId, NodeId};

pub use leaders::{LINKS_INTERVAL, LeaderAdvice, LeaderAdvisor};
pub use progress::{POSTPONED, progress};

/// The [cost](Scope::cost) of a replica on the largest disk.
const COST_MIN: isize = 100;
/// The highest cost. It applies to disks with at most 1 % of the size of the largest.
const COST_MAX: isize = 100 * COST_MIN;

/// The state of the cluster beyond its map.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Observations {
    /// The nodes that have just answered, with the zone that each is configured for.
    pub running: BTreeMap<NodeId, String>,
    /// The size in bytes of each node's disk, if it is known. The free space is not used,
    /// because every move changes it, and the data would never come to rest.
    pub disk_bytes: BTreeMap<NodeId, u64>,
    /// The nodes that have been down for so long that their replicas should be rebuilt.
    pub lost: BTreeSet<NodeId>,
    /// The report of each group that has a leader.
    pub groups: BTreeMap<GroupId, GroupReport>,
}

/// A leader's report about its group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupReport {
    /// The members that vote, including witnesses.
    pub voters: BTreeSet<ReplicaId>,
    /// The approximate size in bytes of each slot that is not empty.
    pub slot_bytes: Vec<(u16, u64)>,
}

/// One decision of the planner. [`MapChange::Planned`](super::MapChange::Planned) carries it out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Records the zone that a node reports.
    SetZone(NodeId, String),
    /// Removes a draining node that has no replicas left.
    RemoveNode(NodeId),
    /// Creates a group without slots.
    CreateGroup {
        /// Its database.
        database: String,
        /// The nodes of its replicas, starting with its owner.
        nodes: Vec<NodeId>,
    },
    /// Deletes a group that has no slots.
    RemoveGroup(GroupId),
    /// Gives a group an owner, and the owner a replica if it has none.
    PreferLeader(GroupId, NodeId),
    /// Lets a node take over the groups of the lost node that it replicates.
    Promote {
        /// The follower.
        node: NodeId,
        /// The lost node.
        primary: NodeId,
    },
    /// Adds a replica, removes one, or replaces one by the other.
    ChangeReplicas {
        /// The group.
        group: GroupId,
        /// The node that gets a replica.
        add: Option<NodeId>,
        /// The node that gives up its replica.
        remove: Option<NodeId>,
    },
    /// Starts a slot move.
    MoveSlots {
        /// The slots.
        slots: SlotSet,
        /// Their current group.
        from: GroupId,
        /// Their new group.
        to: GroupId,
    },
}

/// Returns the most urgent step that can start now. Call it again with the resulting map, until it
/// returns `None`. A balanced database gets `groups_per_node` groups for each node.
///
/// ```
/// use strandline_replication::cluster::planner::{Observations, Step, next_step};
/// use strandline_replication::cluster::{ClusterMap, MapChange};
/// use strandline_replication::group::{NodeInfo, NodeList};
///
/// let map = ClusterMap::founding_sharded(&NodeList::parse_peers(1, "1=a:1,2=b:1,3=c:1")?, 3);
/// let map = map.apply(&MapChange::add_node(&NodeInfo::parse_peer("4=d:1")?))?.expect("it is new");
/// let running = map.nodes.keys().map(|node| (*node, String::new())).collect();
/// let step = next_step(&map, &Observations { running, ..Observations::default() }, 1);
/// assert!(matches!(step, Some(Step::CreateGroup { nodes, .. }) if nodes[0].0 == 4));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub fn next_step(map: &ClusterMap, seen: &Observations, groups_per_node: usize) -> Option<Step> {
    let cluster = Cluster::new(map, seen, groups_per_node);
    let scopes: Vec<Scope<'_>> =
        map.databases.iter().map(|(name, database)| Scope::new(&cluster, name, database)).collect();
    let goals: [fn(&Scope<'_>) -> Option<Step>; 6] = [
        groups::tidy,
        replicas::repair,
        groups::create,
        groups::balance_owners,
        slots::balance,
        replicas::balance,
    ];
    cluster.update_nodes().or_else(|| goals.iter().find_map(|goal| scopes.iter().find_map(goal)))
}

/// The inputs of the planner.
struct Cluster<'a> {
    map: &'a ClusterMap,
    seen: &'a Observations,
    groups_per_node: usize,
    /// The replicas of all databases on each node, including those that are leaving.
    replica_counts: BTreeMap<NodeId, usize>,
}

impl<'a> Cluster<'a> {
    fn new(map: &'a ClusterMap, seen: &'a Observations, groups_per_node: usize) -> Self {
        let mut replica_counts: BTreeMap<NodeId, usize> =
            map.nodes.keys().map(|id| (*id, 0)).collect();
        for plan in map.groups.values() {
            let leaving = plan.leaving.keys().map(|replica| NodeId::hosting(*replica));
            for node in holders(plan).chain(leaving).collect::<BTreeSet<_>>() {
                *replica_counts.entry(node).or_default() += 1;
            }
        }
        Cluster { map, seen, groups_per_node, replica_counts }
    }

    fn update_nodes(&self) -> Option<Step> {
        self.map.nodes.iter().find_map(|(id, node)| match self.seen.running.get(id) {
            _ if node.is_draining && self.replica_counts[id] == 0 => Some(Step::RemoveNode(*id)),
            Some(zone) if *zone != node.zone => Some(Step::SetZone(*id, zone.clone())),
            _ => None,
        })
    }

    fn is_running(&self, node: NodeId) -> bool {
        self.seen.running.contains_key(&node)
    }

    /// Whether the node's replicas cannot be expected to work again. An operator who removes a node
    /// that is down does not want to wait for it.
    fn is_lost(&self, node: NodeId) -> bool {
        let is_given_up = self.seen.lost.contains(&node) || self.map.nodes[&node].is_draining;
        is_given_up && !self.is_running(node)
    }

    /// Whether the group has a leader, and Raft's voters are the replicas that the map wants.
    fn is_settled(&self, group: GroupId) -> bool {
        let plan = &self.map.groups[&group];
        let report = self.seen.groups.get(&group);
        plan.leaving.is_empty()
            && report.is_some_and(|report| {
                report.voters.len() == plan.replicas.len()
                    && report.voters.iter().all(|voter| plan.wants(*voter))
            })
    }
}

/// One database, with the facts about it that several goals need.
struct Scope<'a> {
    cluster: &'a Cluster<'a>,
    name: &'a str,
    database: &'a Database,
    /// The home, if the database is spread. It is not one of `groups`.
    home: Option<GroupId>,
    groups: BTreeMap<GroupId, &'a GroupPlan>,
    /// The nodes that may hold its replicas and are not lost.
    nodes: BTreeSet<NodeId>,
    /// The size of the largest disk that may hold its data, or 0 if none is known.
    disk_bytes_max: u64,
    /// The number of groups that each node owns, for those of `nodes` that can own any.
    owners: BTreeMap<NodeId, usize>,
    /// The groups that have slots.
    occupied: BTreeSet<GroupId>,
    /// The groups that are to be emptied and deleted.
    surplus: BTreeSet<GroupId>,
}

impl<'a> Scope<'a> {
    fn new(cluster: &'a Cluster<'a>, name: &'a str, database: &'a Database) -> Self {
        let map = cluster.map;
        let home = database.home().filter(|_| database.is_spread());
        let groups: BTreeMap<GroupId, &GroupPlan> =
            map.groups_of(name).filter(|(id, _)| Some(*id) != home).collect();
        let nodes: BTreeSet<NodeId> =
            map.nodes_for(database).filter(|node| !cluster.is_lost(*node)).collect();
        let can_own = |id: &&NodeId| map.nodes[id].can_own();
        let mut owners: BTreeMap<_, _> = nodes.iter().filter(can_own).map(|id| (*id, 0)).collect();
        for owner in groups.values().filter_map(|plan| plan.preferred_leader) {
            owners.entry(owner).and_modify(|count| *count += 1);
        }
        let mut occupied = database.slots.groups();
        occupied.retain(|id| Some(*id) != home);
        let with_data = nodes.iter().filter(|id| !map.nodes[*id].is_witness);
        let disks = with_data.filter_map(|id| cluster.seen.disk_bytes.get(id));
        let disk_bytes_max = disks.copied().max().unwrap_or(0);

        let surplus = BTreeSet::new();
        let scope = Scope {
            cluster,
            name,
            database,
            home,
            groups,
            nodes,
            disk_bytes_max,
            owners,
            occupied,
            surplus,
        };
        Scope { surplus: groups::surplus(&scope), ..scope }
    }

    /// The relative cost of a replica on `node`, which is higher on a smaller disk.
    ///
    /// ```text
    /// cost = clamp(100 * largest disk / this node's disk, COST_MIN, COST_MAX)
    /// ```
    ///
    /// For example, 1 TB beside a largest disk of 4 TB costs 400. A disk of unknown size costs
    /// `COST_MIN`, and so does a witness, which stores no data.
    fn cost(&self, node: NodeId) -> isize {
        let Cluster { map, seen, .. } = self.cluster;
        let disk_bytes = seen.disk_bytes.get(&node).filter(|_| !map.nodes[&node].is_witness);
        let cost =
            disk_bytes.and_then(|own| self.disk_bytes_max.saturating_mul(100).checked_div(*own));
        isize::try_from(cost.unwrap_or(0)).unwrap_or(COST_MAX).clamp(COST_MIN, COST_MAX)
    }

    /// Whether this is the default database and has only one group. The operator places its
    /// replicas.
    fn is_ordinary(&self) -> bool {
        self.name == DEFAULT_DATABASE && !self.database.is_divided()
    }

    /// Whether the planner decides which groups exist and which slots they have.
    fn is_balanced(&self) -> bool {
        let is_apart = |rule: &super::Rule| rule.stage == RuleStage::Apart;
        let has_slots = self.database.is_sharded || self.database.rules.list.iter().any(is_apart);
        has_slots && self.database.is_balanced
    }

    /// Returns its groups and its home.
    fn all_groups(&self) -> impl Iterator<Item = (GroupId, &'a GroupPlan)> + Clone {
        let map = self.cluster.map;
        let ids = self.home.into_iter().chain(self.groups.keys().copied());
        ids.map(move |id| (id, &map.groups[&id]))
    }

    /// Whether `CLUSTER REPLICATE` applies to this database.
    fn has_followers(&self) -> bool {
        self.name == DEFAULT_DATABASE
    }

    fn is_moving(&self, group: GroupId) -> bool {
        self.database.moves.iter().any(|moving| moving.from == group || moving.to == group)
    }

    /// Whether the group can take part in a new change.
    fn is_idle(&self, group: GroupId) -> bool {
        self.cluster.is_settled(group) && !self.is_moving(group)
    }
}

/// The nodes that should have a replica of the group.
fn holders(plan: &GroupPlan) -> impl Iterator<Item = NodeId> + Clone + '_ {
    plan.replicas.iter().map(|placement| placement.node())
}

impl fmt::Display for Step {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::SetZone(node, zone) => write!(out, "put node {node} in zone {zone:?}"),
            Step::RemoveNode(node) => write!(out, "remove node {node}, which has been drained"),
            Step::CreateGroup { database, nodes } => {
                let nodes: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
                write!(out, "create a group of database {database} on nodes {}", nodes.join(", "))
            }
            Step::RemoveGroup(group) => write!(out, "delete group {group}, which has no slots"),
            Step::PreferLeader(group, node) => write!(out, "let node {node} lead group {group}"),
            Step::Promote { node, primary } => {
                write!(out, "let node {node} take over the slots of node {primary}")
            }
            Step::ChangeReplicas { group, add, remove } => {
                let verb = match (add, remove) {
                    (Some(_), Some(_)) => "move",
                    (Some(_), None) => "add",
                    (None, _) => "remove",
                };
                write!(out, "{verb} a replica of group {group}")?;
                if let Some(node) = &remove {
                    write!(out, " from node {node}")?;
                }
                if let Some(node) = &add {
                    write!(out, " to node {node}")?;
                }
                Ok(())
            }
            Step::MoveSlots { slots, from, to } => {
                write!(out, "move {} slots from group {from} to group {to}", slots.len())
            }
        }
    }
}
