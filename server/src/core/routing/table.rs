//! [`Routing`]: which node leads the group of each slot.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use strandline_node::{GroupId, NodeId};
use strandline_replication::cluster::{ClusterMap, Database, Health, Liveness, SLOT_COUNT};

use super::Division;

/// One version of the cluster map, with this node's current knowledge of the leaders. The default is
/// the empty table of a node that does not know its cluster.
#[derive(Debug, Default)]
pub struct Routing {
    map: Option<Arc<ClusterMap>>,
    liveness: Arc<Liveness>,
    /// The databases in which some slots have no group.
    incomplete: BTreeSet<String>,
    divisions: BTreeMap<String, Division>,
    /// The groups that exist, if they are known.
    groups: Option<Vec<GroupId>>,
}

impl Routing {
    pub(crate) fn new(map: Arc<ClusterMap>, liveness: Arc<Liveness>) -> Self {
        let has_gaps = |database: &Database| database.slots.assigned().len() < SLOT_COUNT.into();
        let incomplete = map.databases.iter().filter(|(_, database)| has_gaps(database));
        let incomplete = incomplete.map(|(name, _)| name.clone()).collect();
        let groups = Some(map.groups.keys().copied().collect());
        let divisions = map.databases.iter().map(|(name, one)| (name.clone(), Division::of(one)));
        let divisions = divisions.collect();
        Self { map: Some(map), liveness, incomplete, divisions, groups }
    }

    /// Returns the table of a server that has the only group, and no other nodes.
    pub(crate) fn single(group: GroupId) -> Self {
        Self { groups: Some(vec![group]), ..Self::default() }
    }

    /// Returns all groups, or `None` while they are unknown.
    pub(crate) fn groups(&self) -> Option<&[GroupId]> {
        self.groups.as_deref()
    }

    /// Whether there is more than one node that clients can connect to.
    pub(crate) fn has_several_nodes(&self) -> bool {
        self.map.as_ref().is_some_and(|map| map.nodes.len() > 1)
    }

    /// Whether this value was built from exactly these parts.
    pub(crate) fn is_from(&self, map: &Arc<ClusterMap>, liveness: &Arc<Liveness>) -> bool {
        self.map.as_ref().is_some_and(|own| Arc::ptr_eq(own, map))
            && Arc::ptr_eq(&self.liveness, liveness)
    }

    /// The cluster map.
    pub fn map(&self) -> Option<&Arc<ClusterMap>> {
        self.map.as_ref()
    }

    /// The health of the nodes.
    pub fn liveness(&self) -> &Liveness {
        &self.liveness
    }

    /// Returns the database with this name.
    pub fn database(&self, name: &str) -> Option<&Database> {
        self.map.as_ref()?.databases.get(name)
    }

    /// Returns the way in which the keys of a database are divided.
    pub fn division(&self, database: &str) -> Division {
        self.divisions.get(database).cloned().unwrap_or_default()
    }

    /// Whether every slot of the database has a group.
    pub fn is_complete(&self, database: &str) -> bool {
        self.map.is_some() && !self.incomplete.contains(database)
    }

    /// Returns the leader of a group, unless it is unknown or the cluster considers it down.
    pub fn leader(&self, group: GroupId) -> Option<NodeId> {
        let leader = self.liveness.leaders.get(&group)?.node;
        (self.liveness.health(leader) != Health::Down).then_some(leader)
    }

    /// Returns the node under which a group's slots are listed: its leader, or else the node that
    /// led it last or should lead it.
    pub fn owner(&self, group: GroupId) -> Option<NodeId> {
        let map = self.map.as_ref()?;
        let plan = map.groups.get(&group)?;
        let last = self.liveness.leaders.get(&group).map(|leader| leader.node);
        let any = || plan.replicas.iter().find(|one| !one.is_witness).map(|one| one.node());
        last.filter(|node| map.nodes.contains_key(node)).or(plan.preferred_leader).or_else(any)
    }

    /// Returns a node's `HOST:PORT` for clients.
    pub fn address(&self, node: NodeId) -> Option<&str> {
        Some(&self.map.as_ref()?.nodes.get(&node)?.address)
    }
}
