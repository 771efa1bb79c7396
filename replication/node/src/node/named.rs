//! Finds or creates the group behind a name, for [`Node::named_group`].
//!
//! A named group is the only group of an unsharded database in the cluster map. It starts with a
//! replica on every node, so that any node can serve it.

use std::collections::BTreeSet;
use std::time::Duration;

use strandline_replication::cluster::{ChangeError, ClusterMap, DatabaseChange, MapChange};
use strandline_replication::group::GroupId;

use super::Node;
use crate::platform::clock::Delay;
use crate::sync::until;
use crate::{Error, Result};

/// Returns the group called `name`, once the map has placed it on this node.
pub(super) async fn find_or_create(node: &Node, name: &str, timeout: Duration) -> Result<GroupId> {
    // The timer cannot represent a deadline centuries away.
    let mut deadline = Delay::new(timeout.min(Duration::from_secs(365 * 24 * 3600)));
    loop {
        let map = node.current_map()?;
        if map.databases.get(name).is_some_and(|database| database.is_sharded) {
            return Err(Error::InvalidInput(format!(
                "{name} is a sharded database, not one group"
            )));
        }

        // Another node may create the group at the same time, so decide again from each new map.
        let change = match map.groups_of(name).next() {
            Some((group, _)) if map.hosts(group, node.id()) => return Ok(group),
            Some((group, _)) => MapChange::JoinGroup(group, node.id()),
            None => create(&map, name),
        };
        until(&mut deadline, node.change_map(change)).await.ok_or(ChangeError::Unknown)??;
    }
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
