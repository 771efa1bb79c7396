//! Decides whether a node takes its users from the first group or from the cluster map.

use strandline_node::{GroupId, Node, NodeId};
use strandline_replication::cluster::{ClusterMap, DEFAULT_DATABASE, MapChange};

use crate::state::Server;

/// Returns whether a node has the users in its replica of the first group. A sharded cluster keeps
/// them in the map instead. An unsharded one has a copy there for witnesses and proxies.
pub(crate) fn stores_users(server: &Server, map: &ClusterMap, node: NodeId) -> bool {
    !server.is_sharded(DEFAULT_DATABASE)
        && map.hosts(GroupId::FIRST, node)
        && map.nodes.get(&node).is_some_and(|entry| !entry.is_witness)
}

/// Makes the server use the users in `map`, unless it stores them itself.
pub(crate) fn take_users(server: &Server, node: &Node, map: &ClusterMap) {
    let is_stored = stores_users(server, map, node.id());
    server.users.follow_map(map.version, (!is_stored).then_some(&map.users));
}

/// Returns the change that updates the copy in the map, if this node leads the first group.
pub(crate) fn users_for_map(server: &Server, map: &ClusterMap) -> Option<MapChange> {
    let is_needed = map.nodes.keys().any(|node| !stores_users(server, map, *node));
    let store =
        server.main_store().filter(|_| is_needed && !server.is_sharded(DEFAULT_DATABASE))?;
    // A new leader may not have applied the latest changes yet.
    let status = store.group().status().cluster?.replica;
    let is_current = status.last_term == status.term && status.applied >= status.committed;
    let mut after = Vec::new();
    store.redis().users.table().encode(&mut after);
    (store.is_leader() && store.has_data() && is_current && after != map.users)
        .then(|| MapChange::SetUsers { before: map.users.clone(), after })
}
