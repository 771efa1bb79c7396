//! Connects a server to its cluster node, which opens and closes the replicas that the map lists.

use std::sync::{Arc, Weak};
use std::time::Duration;

use strandline_disk::Disk;
use strandline_node::platform::disk;
use strandline_node::{GroupHandle, GroupId, Hosted, Node};
use strandline_redis::clients::Window;
use strandline_redis::executor::machine::{RedisMachine, Shared};
use strandline_replication::cluster::{ClusterMap, DEFAULT_DATABASE};

use super::start;
use crate::cluster::{credentials, relay, users};
use crate::config::protection::Protections;
use crate::connection::Server;
use crate::core::Store;
use crate::error::{Error, Result};
use crate::replicaof::store::ownership;

/// The interval at which the feeds of spread keys are reviewed while the map does not change.
const REVIEW_INTERVAL: Duration = Duration::from_millis(500);

/// The interval at which a server without a cluster checks whether it should stop.
const SHUTDOWN_INTERVAL: Duration = Duration::from_millis(50);

/// Tells the node the passwords, and attaches it if it has belonged to a cluster before this start.
pub(super) fn begin(server: &Arc<Server>) -> Result<()> {
    let forming = server.cluster.forming().expect("the server is a cluster node");
    forming.joining.set_passwords(credentials::password_source(&server.core));
    forming.joining.wait(Duration::ZERO).map_or(Ok(()), |node| attach(server, node))
}

/// Waits until the node has a cluster, and attaches it. After an error, the server stops.
pub(super) fn attach_when_joined(server: &Arc<Server>) -> Result<()> {
    let forming = server.cluster.forming().expect("the server is a cluster node");
    while !server.shutdown.is_asked() {
        let attached = match forming.joining.wait(SHUTDOWN_INTERVAL) {
            Err(strandline_node::Error::Waiting(_)) => continue,
            joined => joined.map_err(Into::into).and_then(|node| attach(server, node)),
        };
        return attached.inspect_err(|_| server.shutdown.ask());
    }
    Ok(())
}

/// Makes `server` a member of the cluster of `node`, and starts everything that needs the node.
///
/// # Errors
///
/// If the directory holds a standalone store or an outdated map, or none of its replicas can be
/// opened.
fn attach(server: &Arc<Server>, node: Node) -> Result<()> {
    // This comes first, because a client could otherwise create a database.
    if let Some(map) = node.map() {
        let disk = disk::open_plain(node.dir()).map_err(strandline_engine::Error::from)?;
        strandline_node::check_forgotten_groups(&*disk, node.dir(), &map)
            .map_err(strandline_node::Error::from)?;
    }

    server.set_node(node.clone());
    if let Some(map) = node.map() {
        users::take(server, &map);
        server.follow_cluster_settings();
    }
    if !server.needs_password() && Protections::of(&server.users.table()).needs_users(node.id().0) {
        return Err(Error::UsersMissing);
    }

    server.streams.attach(&node);
    crate::backup::serve(&server.backups, &node);
    let config = server.config().clone();

    let options = start::group_options(&config);
    if config.cluster_enabled != server.is_sharded(DEFAULT_DATABASE) {
        let reason = if config.cluster_enabled {
            "this cluster was created without sharding; create a new cluster and copy the keys \
             with `strandline import`, or add a sharded database with DATABASE CREATE"
        } else {
            "this cluster is sharded; set it to yes"
        };
        return Err(config.invalid("cluster-enabled", reason).into());
    }
    let disk = disk::open(node.dir(), options.db.sync_method);
    let disk = disk.map_err(strandline_engine::Error::from)?;
    ownership::refuse_standalone_directory(&*disk, node.dir())
        .map_err(strandline_node::Error::from)?;
    let weak = Arc::downgrade(server);
    let hosted = node.host_groups(options, move |id, map| host(&weak, &disk, id, map));
    // A fenced node stays up without its groups, so that its status can name the cause.
    if node.fenced().is_none() {
        hosted?;
    }
    users::attach(&server.core, &node);
    relay::listen(&server.cluster, &node);
    crate::cluster::lifecycle::watch(&server.cluster, &node);
    crate::clients::state::feeds::serve(&server.core, &node);
    server.message_feeds.serve(&server.core, &node);
    crate::core::routing::peers::attach(&server.core, &node);
    crate::core::routing::subscriptions::attach(&server.core, &node);
    server.tunnels.attach(&server.core, &node);
    crate::fanout::attach(&server.backups, &node);
    crate::sentinel::attach(&server.core, &node);
    crate::cluster::moves::start(&server.cluster, &node);
    crate::cluster::moves::start_planner(&server.core, &node)?;

    // This lets clients in, so it comes last.
    node.spawn(follow_map(Arc::downgrade(server), node.clone()));
    Ok(())
}

/// Keeps the server's users, settings, hints and subscribers in step with the map.
async fn follow_map(server: Weak<Server>, node: Node) {
    let mut maps = node.watch_map();
    let mut known = node.map();
    let mut applied_version = 0;
    let mut feeds = Vec::new();
    let recording = Arc::new(tokio::sync::Mutex::new(()));
    maps.mark_changed();
    loop {
        let _ = tokio::time::timeout(REVIEW_INTERVAL, maps.changed()).await;
        let Some(server) = server.upgrade() else { return };
        let Some(map) = node.map() else { continue };
        if let Some(before) = known.replace(map.clone()) {
            server.cluster.hints().observe(&before, &map);
            for name in before.databases.keys().filter(|name| !map.databases.contains_key(*name)) {
                server.broker_of(name).cut_off();
            }
        }
        server.note_rules(&map);
        feeds.splice(.., server.message_feeds.followed.for_spread_keys(&server.core));

        if map.version > applied_version && users::take(&server, &map) {
            server.follow_cluster_settings();
            node.set_users_applied(map.version);
            applied_version = map.version;
        }

        // That needs a majority, so it must not hold up this task.
        if users::protection_change(&server, &node, &map, &server.users.table()).is_some()
            && let Ok(turn) = recording.clone().try_lock_owned()
        {
            let core = Arc::downgrade(&server.core);
            let recorder = node.clone();
            node.spawn(async move {
                users::record_protection(&core, &recorder).await;
                drop(turn);
            });
        }
    }
}

/// Creates the state machine of a replica, and keeps its store in the server while it is open.
fn host(server: &Weak<Server>, disk: &Arc<dyn Disk>, id: GroupId, map: &ClusterMap) -> Hosted {
    let database = map.groups[&id].database.clone();
    let is_sharded = map.databases[&database].is_sharded;
    let is_home = map.databases[&database].home() == Some(id);
    let mut redis = if is_home {
        Shared::default()
    } else if is_sharded {
        Shared::sharded(id)
    } else {
        Shared::for_prefixes(id)
    };
    redis.is_replicated = true;
    redis.window = Some(Window::default());
    if let Some(server) = server.upgrade() {
        server.note_rules(map);
        redis.broker = server.broker_of(&database);
        super::host::attach(&server, &redis, &database, id);
    }

    let redis = Arc::new(redis);
    let server = server.clone();
    let disk = disk.clone();
    let machine = Box::new(RedisMachine::new(redis.clone()));

    let on_change = move |group: Option<&GroupHandle>| {
        let Some(server) = server.upgrade() else { return };
        let Some(group) = group else {
            server.remove_store(id);
            redis.flush_caches();
            return redis.end_subscriptions();
        };

        let subscribed = redis.clone();
        group.on_missed_broadcast(move || subscribed.end_subscriptions());

        let dir = server.config().dir.clone();
        let redis = redis.clone();
        let database = database.clone();
        let role = server.role.clone();
        let store = Store::new(group.clone(), redis, database, role, disk.clone(), dir);
        let store = Arc::new(store);
        if is_sharded {
            relay::attach(&server.cluster, &store);
        }
        server.add_store(store);
    };

    Hosted { machine, on_change: Box::new(on_change) }
}
