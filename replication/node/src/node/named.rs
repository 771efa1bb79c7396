//! Finds or creates the group behind a name, for [`Node::named_group`].
//!
//! A named group is the only group of an unsharded database in the cluster map. It starts with a
//! replica on every node, so that any node can serve it.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_timer::Delay;
use strandline_replication::cluster::{ChangeError, ClusterMap, DatabaseChange, MapChange};
use strandline_replication::group::{GroupId, NodeId};

use super::Node;
use crate::sync::until;
use crate::{Error, Result};

/// Returns the group called `name`, once the map has placed it on this node.
pub(super) async fn find_or_create(node: &Node, name: &str, timeout: Duration) -> Result<GroupId> {
    // The timer cannot represent a deadline centuries away.
    let mut deadline = Delay::new(timeout.min(Duration::from_secs(365 * 24 * 3600)));
    loop {
        let map = node.current_map()?;
        let change = match find(&map, name, node.id())? {
            Some((group, true)) => return Ok(group),
            Some((group, false)) => MapChange::JoinGroup(group, node.id()),
            None => create(&map, name),
        };
        until(&mut deadline, node.change_map(change)).await.ok_or(ChangeError::Unknown)??;
    }
}

/// The group called `name`, and whether `node` hosts it.
fn find(map: &ClusterMap, name: &str, node: NodeId) -> Result<Option<(GroupId, bool)>> {
    if map.databases.get(name).is_some_and(|database| database.is_sharded) {
        return Err(Error::InvalidInput(format!("{name} is a sharded database, not one group")));
    }
    Ok(map.groups_of(name).next().map(|(group, _)| (group, map.hosts(group, node))))
}

fn create(map: &ClusterMap, name: &str) -> MapChange {
    let usable = map.nodes.values().filter(|node| !node.is_proxy && !node.is_draining);
    MapChange::Database(DatabaseChange::Create {
        name: name.to_owned(),
        is_sharded: false,
        copies: u8::try_from(usable.count()).unwrap_or(u8::MAX),
        nodes: BTreeSet::new(),
        avoid: BTreeSet::new(),
    })
}
