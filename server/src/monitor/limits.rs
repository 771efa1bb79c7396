//! Measures everything that refuses new entries when it is full, so that an alert comes first.
//!
//! Tables that evict, such as those of sessions and of tracked keys, are full in normal operation,
//! and are not measured. Disks have their own events.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use strandline_node::platform::task;
use strandline_node::{GroupId, Index};
use strandline_redis::commands::functions;
use strandline_replication::cluster::nodes::NODES_MAX;
use strandline_replication::cluster::{
    ClusterMap, DATABASES_MAX, LAYOUT_LEN_MAX, NODE_REPLICAS_MAX, RULES_MAX,
};

use super::state::{Limit, Monitor};
use crate::core::Core;
use crate::core::descriptors::clients_at_most;

/// The interval at which the function libraries are measured, which reads all of them.
const FUNCTIONS_INTERVAL: Duration = Duration::from_secs(10);

/// Remembers the measurements that are expensive, each with the version that it belongs to.
#[derive(Debug, Default)]
pub(super) struct Limits {
    of_map: Option<(u64, Vec<Limit>)>,
    of_users: Option<(u64, Vec<Limit>)>,
}

impl Limits {
    /// Returns all limits that concern this node. It waits for no disk.
    pub(super) fn read(&mut self, monitor: &Monitor) -> Vec<Limit> {
        let core = &*monitor.core;
        let mut all = of_node(core);
        all.push(Limit::own(
            "function-bytes",
            monitor.observed().functions_len,
            functions::LEN_MAX,
        ));

        let measure_users = || {
            let usage = core.users.table().usage();
            usage.into_iter().map(|(name, used, max)| Limit::shared(name, used, max)).collect()
        };
        all.extend(cached(&mut self.of_users, core.users.version(), measure_users));

        if let Some((node, map)) = core.node().and_then(|node| Some((node.id(), node.map()?))) {
            let placements = map.groups.values().flat_map(|plan| &plan.replicas);
            let replicas = placements.filter(|placement| placement.node() == node).count();
            all.push(Limit::own("replicas", replicas, NODE_REPLICAS_MAX));
            all.extend(cached(&mut self.of_map, map.version, || of_map(&map)));
        }
        all
    }
}

fn cached(
    cache: &mut Option<(u64, Vec<Limit>)>,
    version: u64,
    measure: impl FnOnce() -> Vec<Limit>,
) -> Vec<Limit> {
    cache.take_if(|(known, _)| *known != version);
    cache.get_or_insert_with(|| (version, measure())).1.clone()
}

fn of_node(core: &Core) -> Vec<Limit> {
    // The tables keep to a share of the descriptors, so only clients can use up the rest.
    let clients_max = clients_at_most(core.config().maxclients);
    let mut all = vec![Limit::own("clients", core.clients.count(), clients_max)];

    let (scripts_len, scripts_len_max) = core.scripts.loaded_len();
    all.push(Limit::own("script-bytes", scripts_len, scripts_len_max));

    let names_len_max = core.config().channel_names_len_max();
    if names_len_max < usize::MAX {
        let names_len = core.brokers().iter().map(|(_, broker)| broker.names_len()).sum();
        all.push(Limit::own("channel-bytes", names_len, names_len_max));
    }
    all
}

fn of_map(map: &ClusterMap) -> Vec<Limit> {
    // The users have limits of their own.
    let len = postcard::to_vec(map).map_or(0, |bytes| bytes.len() - map.users.len());
    let mut all = vec![
        Limit::shared("cluster-map-bytes", len, LAYOUT_LEN_MAX),
        Limit::shared("nodes", map.nodes.len(), NODES_MAX),
        Limit::shared("databases", map.databases.len(), DATABASES_MAX),
    ];

    for (name, database) in &map.databases {
        let count = database.rules.list.len();
        if count > 0 {
            all.push(Limit::shared(&format!("prefixes/{name}"), count, RULES_MAX.into()));
        }
    }
    all
}

/// Keeps measuring the function libraries of the node's replicas. That reads from the disk, which
/// may hang, so it is a task of its own.
pub(super) async fn measure_functions(monitor: Arc<Monitor>) {
    let mut known: BTreeMap<GroupId, (Index, usize)> = BTreeMap::new();
    loop {
        tokio::time::sleep(FUNCTIONS_INTERVAL).await;

        let before = std::mem::take(&mut known);
        for store in monitor.core.stores() {
            let group = store.id();
            let applied = store.engine().applied();
            let len = match before.get(&group) {
                Some((measured, len)) if *measured == applied => Some(*len),
                _ if store.group().failure().is_some() || store.group().is_closed() => None,
                // A replica that cannot be read has its own event.
                _ => {
                    let measure = move || functions::stored_len(&store.view()).ok();
                    task::spawn_blocking(measure).await.ok().flatten()
                }
            };
            known.extend(len.map(|len| (group, (applied, len))));
        }
        monitor.observed().functions_len = known.values().map(|(_, len)| *len).max().unwrap_or(0);
    }
}
