//! Connects a server to its cluster node, which opens and closes the replicas that the map lists.

use std::sync::{Arc, Weak};

use strandline_node::{Group, GroupId, GroupOptions, Hosted, Node};
use strandline_redis::state::machine::{RedisMachine, Shared};
use strandline_replication::cluster::{ClusterMap, DEFAULT_DATABASE};
use strandline_wal::disk::{Disk, RealDisk};

use super::ownership;
use super::server::Server;
use super::start::Result;
use super::store::Store;

/// Makes `server` a member of the cluster of `node`, and starts everything that needs the node. This
/// happens at start-up, or later after `CLUSTER MEET`.
///
/// # Errors
///
/// If the directory holds a standalone store, or none of its replicas can be opened.
pub(crate) fn attach(server: &Arc<Server>, node: Node, options: GroupOptions) -> Result<()> {
    server.set_node(node.clone());
    let disk = RealDisk::open(node.dir(), options.db.sync_method);
    let disk: Arc<dyn Disk> = Arc::new(disk.map_err(strandline_engine::Error::from)?);
    ownership::refuse_standalone_directory(&*disk, node.dir())
        .map_err(strandline_node::Error::from)?;
    let weak = Arc::downgrade(server);
    node.host_groups(options, move |id, map| host(&weak, &disk, id, map))?;
    Ok(())
}

/// Creates the state machine of a replica, and keeps its store in the server while it is open.
fn host(server: &Weak<Server>, disk: &Arc<dyn Disk>, id: GroupId, map: &ClusterMap) -> Hosted {
    let database = map.groups[&id].database.clone();
    let mut redis = Shared::default();
    let holds_users = database == DEFAULT_DATABASE;
    if let Some(server) = server.upgrade() {
        redis.broker = server.broker_of(&database);
        redis.users = server.users.new_table();
    }
    let (redis, server, disk) = (Arc::new(redis), server.clone(), disk.clone());
    let machine = Box::new(RedisMachine::new(redis.clone()));
    let on_change = move |group: Option<&Group>| {
        let Some(server) = server.upgrade() else { return };
        let Some(group) = group else { return drop(server.remove_store(id)) };
        if holds_users {
            server.users.read_from(redis.clone());
        }
        let dir = server.config().get("dir").into();
        let (redis, database) = (redis.clone(), database.clone());
        let store = Store::of_replica(group.clone(), redis, database, disk.clone(), dir);
        server.add_store(Arc::new(store));
    };
    Hosted { machine, on_change: Box::new(on_change) }
}
