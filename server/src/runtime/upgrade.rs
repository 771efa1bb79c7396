//! Raises the [behaviour version](strandline_redis::state::behaviour) of a cluster's groups once all
//! their members run a release that implements the new one.

use std::sync::{Arc, Weak};
use std::time::Duration;

use strandline_node::{Node, NodeId, service};
use strandline_redis::state::behaviour::NEWEST_VERSION;

use crate::runtime::server::Server;
use crate::runtime::store::Store;

/// The interval at which a leader asks the members of its group while an upgrade is outstanding.
const INTERVAL: Duration = Duration::from_secs(5);

/// Answers other nodes with this release's newest version, and upgrades the groups that it leads.
pub(crate) fn attach(server: &Arc<Server>, node: &Node) {
    node.serve(service::VERSION, |_, _| async { Ok(NEWEST_VERSION.to_le_bytes().to_vec()) });
    node.spawn(run(Arc::downgrade(server)));
}

async fn run(server: Weak<Server>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Some(server) = server.upgrade() else { return };
        let Some(node) = server.node() else { continue };
        for store in server.stores() {
            if store.redis().behaviour.can_upgrade() && store.group().status().is_leader {
                upgrade(node, &store).await;
            }
        }
    }
}

async fn upgrade(node: &Node, store: &Store) {
    let Some(cluster) = store.group().status().cluster else { return };
    let mut versions = Vec::new();
    for member in &cluster.replica.membership.members {
        let answer = node.request(NodeId::hosting(member.id), service::VERSION, Vec::new()).await;
        versions.push(answer.ok().and_then(|bytes| bytes.try_into().ok()).map(u32::from_le_bytes));
    }
    if let Some(entry) = store.redis().behaviour.upgrade_entry(versions)
        && node.propose_to(store.id(), &entry).await.is_ok()
    {
        tracing::info!(group = %store.id(), "raised the behaviour version; older releases cannot join");
    }
}
