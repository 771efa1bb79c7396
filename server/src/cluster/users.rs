//! Decides whether a node takes its users from the first group or from the cluster map.

use std::sync::Arc;
use std::time::Duration;

use strandline_node::{GroupId, Node, NodeId};
use strandline_replication::cluster::{ClusterMap, DEFAULT_DATABASE, MapChange};

use crate::core::{Core, Store};

/// The longest wait for the first group to confirm a read.
const CONFIRM_MAX: Duration = Duration::from_millis(500);

/// Returns whether a node has the users in its replica of the first group. A sharded cluster keeps
/// them in the map instead. An unsharded one has a copy there for witnesses, proxies and nodes that
/// are catching up.
pub(crate) fn stores_users(core: &Core, map: &ClusterMap, node: NodeId) -> bool {
    !core.is_sharded(DEFAULT_DATABASE)
        && map.hosts(GroupId::FIRST, node)
        && map.nodes.get(&node).is_some_and(|entry| !entry.is_witness)
}

/// Passes the users in `map` to the server.
pub(crate) fn take_users(core: &Core, node: &Node, map: &ClusterMap) {
    core.users.follow_map(map.version, &map.users, stores_users(core, map, node.id()));
}

/// Returns the store whose state machine holds the users, if this node has it.
pub(crate) fn user_store(core: &Core) -> Option<Arc<Store>> {
    core.main_store().filter(|_| !core.is_sharded(DEFAULT_DATABASE))
}

/// Ends the catch-up of this node's users if its replica of the first group is current.
pub(crate) async fn catch_up(core: &Core) {
    if let Some(store) = user_store(core)
        && store.catch_up(CONFIRM_MAX).await
    {
        core.users.note_confirmed(store.redis());
    }
}

/// Returns the change that updates the copy in the map, if this node leads the first group.
pub(crate) async fn users_for_map(core: &Core, map: &ClusterMap) -> Option<MapChange> {
    let store = user_store(core).filter(|store| store.is_leader() && store.has_data())?;
    copy_for_map(&store, map).await
}

/// Returns the change that copies the users of `store` to `map`, unless they are the same.
pub(crate) async fn copy_for_map(store: &Store, map: &ClusterMap) -> Option<MapChange> {
    let change = || {
        let mut after = Vec::new();
        store.redis().users.table().encode(&mut after);
        (after != map.users).then(|| MapChange::SetUsers { before: map.users.clone(), after })
    };
    change()?;

    // A new leader may not have applied the latest changes yet, and a deposed one never will.
    store.catch_up(CONFIRM_MAX).await.then(change).flatten()
}
