//! Notices when a node has caught up after its start, and when it has been removed.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use strandline_node::platform::clock::Instant;
use strandline_node::{GroupHandle, Node};
use strandline_replication::cluster::{CommitRule, GroupPlan};
use strandline_replication::{Participation, RecoveryStatus};

use crate::cluster::state::ClusterState;
use crate::core::routing::peers;

/// The interval at which a starting node checks its replicas.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A replica has caught up if it reaches the leader's commit index within this time. After a longer
/// wait, the leader may be far ahead again.
const LAG_MAX: Duration = Duration::from_secs(1);

/// Starts to watch for both events.
pub(crate) fn watch(cluster: &Arc<ClusterState>, node: &Node) {
    node.spawn(await_catch_up(Arc::downgrade(cluster), node.clone()));
    node.spawn(await_removal(Arc::downgrade(cluster), node.clone()));
}

/// Makes the node ready once each of its replicas could take the place of another in a majority.
///
/// Replicas that it gets later do not count. Rebalancing would otherwise make all nodes unready.
async fn await_catch_up(cluster: Weak<ClusterState>, node: Node) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(map) = node.map() else { continue };
        let Some(alive) = cluster.upgrade() else { return };

        let own = node.id();
        let placed = map.groups.iter().filter(|(_, plan)| plan.placement_on(own).is_some());
        let groups: Option<Vec<_>> =
            placed.map(|(id, plan)| Some((alive.core.store(*id)?.group().clone(), plan))).collect();
        drop(alive);

        let Some(groups) = groups else { continue };
        let checks = groups.iter().map(|(group, plan)| has_caught_up(&node, group, plan));
        let are_current = join_all(checks).await.into_iter().all(|is_current| is_current);

        // The map may have changed while the node was down.
        if are_current && node.map().is_some_and(|newest| newest.version == map.version) {
            let Some(cluster) = cluster.upgrade() else { return };
            return cluster.has_caught_up.store(true, Ordering::Relaxed);
        }
    }
}

async fn has_caught_up(node: &Node, group: &GroupHandle, plan: &GroupPlan) -> bool {
    let Some(status) = group.status().cluster.map(|cluster| cluster.replica) else { return false };
    let needs_in_sync_set = plan.commit == CommitRule::All && !group.is_witness();
    let votes =
        plan.placement_on(node.id()).is_some_and(|placement| placement.replica == status.id)
            && status.participation == Participation::Active
            && status.recovery_status != RecoveryStatus::RecoveringTail
            && status.membership.get(status.id).is_some_and(|member| member.role.votes());
    if !votes || needs_in_sync_set && !plan.in_sync.contains(&status.id) {
        return false;
    }

    let began = Instant::now();
    if !group.is_witness() {
        return group.confirm_read().await.is_ok() && began.elapsed() <= LAG_MAX;
    }

    // A witness cannot confirm reads.
    let Some(wanted) = peers::committed_by_leader(node, group).await else { return false };
    while group.status().durable < wanted && began.elapsed() <= LAG_MAX {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
    began.elapsed() <= LAG_MAX
}

/// Disconnects the subscribers and the clients of the proxy when the node leaves the map.
async fn await_removal(cluster: Weak<ClusterState>, node: Node) {
    let mut maps = node.watch_map();
    for is_member in [true, false] {
        let is_reached = maps.wait_for(|map| {
            map.as_ref().is_some_and(|map| map.nodes.contains_key(&node.id()) == is_member)
        });
        if is_reached.await.is_err() {
            return;
        }
    }

    let Some(cluster) = cluster.upgrade() else { return };
    cluster.core.shutdown.note_removal();
    for (_, broker) in &cluster.core.brokers() {
        broker.cut_off();
    }
}
