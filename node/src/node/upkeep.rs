//! The periodic work that keeps a node's identity true.
//!
//! The node records its addresses in the map, tells its peers how far its directory has come, and
//! calls the listed nodes that are not its peers. Once it is fenced, it closes its groups.

use std::sync::Weak;
use std::time::Duration;

use strandline_replication::cluster::joining::{Position, Purpose};
use strandline_replication::cluster::{ClusterMap, ControlInput, MapChange};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{Inner, Node};
use crate::NodeId;
use crate::group::network::positions;
use crate::group::network::services::service;
use crate::introduction::LOOK_TIMEOUT;

/// The interval at which positions are reported. A rollback over less time can go unnoticed.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// Unchanged positions are repeated after this many intervals, because a report can be lost.
const REPEAT_INTERVALS: u32 = 10;

/// The pause between calls to the listed nodes that are not in the map.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);

pub(super) fn start(node: &Node) {
    let weak = node.downgrade();
    node.serve(service::POSITIONS, move |peer, report| {
        if let Some(node) = Node::upgrade(&weak) {
            receive_positions(&node, peer, &report);
        }
        std::future::ready(Ok(Vec::new()))
    });

    node.spawn(report(node.downgrade()));
    node.spawn(save_positions(node.downgrade()));
    node.spawn(call_listed_nodes(node.downgrade()));
}

fn receive_positions(node: &Node, peer: NodeId, report: &[u8]) {
    if let (Ok((run, reached)), Some(map)) = (postcard::from_bytes(report), node.map()) {
        let reached: Vec<Position> = reached;
        node.inner.network.calls().positions().record(peer, run, &reached, &map);
    }
}

/// Reports the node's addresses and positions until it is fenced, and then closes its groups.
async fn report(weak: Weak<Inner>) {
    let Some(mut maps) = Node::upgrade(&weak).map(|node| node.watch_map()) else { return };
    let mut reported = Vec::new();
    for interval in (0..REPEAT_INTERVALS).cycle() {
        let Some(node) = Node::upgrade(&weak) else { return };
        let Some(map) = node.map() else { return close_groups(node) };
        announce_addresses(&node, &map);

        let positions = positions(&node, &map);
        if positions != reported || interval == 0 {
            let run = node.inner.network.calls().caller().run();
            let body = postcard::to_stdvec(&(run, &positions)).expect("a vector can grow");
            for peer in map.nodes.keys().filter(|peer| **peer != node.id()) {
                node.notify(*peer, service::POSITIONS, body.clone());
            }
            reported = positions;
        }

        drop(node);
        let _ = timeout(REPORT_INTERVAL, maps.changed()).await;
    }
}

fn announce_addresses(node: &Node, map: &ClusterMap) {
    let own = node.inner.network.calls().caller().entry().info(node.id());
    if map.nodes.get(&own.id).is_some_and(|known| known.info(own.id) != own) {
        let change = MapChange::MoveNode {
            id: own.id,
            address: own.address,
            peer_address: own.peer_address,
        };
        node.inner.network.control().step(ControlInput::Suggest(change));
    }
}

fn positions(node: &Node, map: &ClusterMap) -> Vec<Position> {
    let directory = node.inner.network.control().directory();
    let groups = node.groups();
    let logs = groups.iter().filter_map(|(id, group)| {
        let status = group.status().cluster.filter(|status| !status.has_stopped)?;
        positions::reached(*id, &status.replica)
    });
    logs.chain([Position { group: Position::MAP, directory, index: map.version }]).collect()
}

/// Closing blocks, and this thread must keep answering for the node's status.
fn close_groups(node: Node) {
    let closing = std::thread::Builder::new().name("fencing".into()).spawn(move || {
        if let Err(error) = node.close_groups() {
            tracing::warn!(%error, "the groups of the fenced node were not closed cleanly");
        }
    });
    if let Err(error) = closing {
        tracing::error!(%error, "cannot close the groups of the fenced node; stop it");
    }
}

async fn save_positions(weak: Weak<Inner>) {
    while let Some(calls) = Node::upgrade(&weak).map(|node| node.inner.network.calls().clone()) {
        if calls.positions().is_unsaved() {
            // The disk may hang. The task cannot fail, except by being cancelled at shutdown.
            let _ = tokio::task::spawn_blocking(move || calls.positions().save()).await;
        }
        sleep(REPORT_INTERVAL).await;
    }
}

/// Finds members that have moved to a listed address, and clusters that were founded beside this one.
async fn call_listed_nodes(weak: Weak<Inner>) {
    loop {
        let Some(node) = Node::upgrade(&weak) else { return };
        let Some(map) = node.map() else { return };
        let calls = node.inner.network.calls().clone();
        drop(node);

        let mut looks = JoinSet::new();
        let own = calls.caller().entry().peer_address;
        let is_peer =
            |address: &String| map.nodes.values().any(|node| node.peer_address == *address);
        for address in calls.caller().join().iter().filter(|one| **one != own && !is_peer(one)) {
            let calls = calls.clone();
            let address = address.clone();
            // Nothing may listen there any more, which is no fault.
            looks
                .spawn(async move { calls.call(&address, Purpose::Look, LOOK_TIMEOUT).await.ok() });
        }
        for answer in looks.join_all().await.into_iter().flatten() {
            calls.locate_silent_member(&answer.from);
        }
        sleep(LOOK_INTERVAL).await;
    }
}
