//! Measures the network between the nodes, so that each group can choose a well-connected leader.
//! Once in each `LINKS_INTERVAL`, a node does this:
//!
//! 1. It records its own round-trip times to its peers.
//! 2. It asks the nodes with which it shares a group for theirs.
//! 3. It passes all of them to each group's [`LeaderAdvisor`], and passes the resulting advice to
//!    the group's replica.
//!
//! `Node::start_planner` starts this task on every node. The advice says which nodes are suitable
//! leaders. This module transfers no leadership itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};

use strandline_replication::cluster::planner::{LINKS_INTERVAL, LeaderAdvice, LeaderAdvisor};
use strandline_replication::cluster::{ClusterMap, RoundTrips};
use strandline_replication::group::{GroupId, NodeId};
use tokio::time::{sleep, timeout};

use super::{Inner, Node};
use crate::group::network::services::service;
use crate::platform::task::JoinSet;
use crate::sync::lock;

/// With this many unacknowledged bytes, the round trip to a peer may include a queue on the link.
const QUEUED_BYTES_MIN: u64 = 64 << 10;

/// The longest response that is decoded. It suffices for the largest cluster.
const RESPONSE_LEN_MAX: usize = 16 << 10;

pub(super) fn start(node: &Node) {
    let reported = Arc::new(Mutex::new(RoundTrips::new()));
    node.spawn(run(node.downgrade(), reported.clone()));

    node.serve(service::LINKS, move |_, _| {
        let encoded = postcard::to_vec(&*lock(&reported));
        std::future::ready(encoded.map_err(|error| error.to_string()))
    });
}

async fn run(node: Weak<Inner>, reported: Arc<Mutex<RoundTrips>>) {
    let mut groups: BTreeMap<GroupId, (LeaderAdvisor, LeaderAdvice)> = BTreeMap::new();
    loop {
        sleep(LINKS_INTERVAL).await;
        let Some(node) = Node::upgrade(&node) else { return };
        let Some(map) = node.map() else { continue };

        let own = measure(&node, &lock(&reported));
        lock(&reported).clone_from(&own);
        let mut links = ask_peers(&node, &map, &own).await;
        links.insert(node.id(), own);

        let hosted = node.groups();
        groups.retain(|id, _| hosted.contains_key(id));
        for group in hosted.values() {
            let Some(plan) = map.groups.get(&group.id()) else { continue };
            let (advisor, last) = groups.entry(group.id()).or_default();
            let advice = advisor.review(node.id(), plan, &links);

            // Repeat any advice but the default, because a replica that was reopened has forgotten
            // it. Most groups always have the default, and need not be woken.
            if advice != *last || advice != LeaderAdvice::default() {
                group.advise(advice.clone());
            }
            *last = advice;
        }
    }
}

/// Returns this node's round-trip times. While a peer has `QUEUED_BYTES_MIN` outstanding, its time
/// may not rise above the one in `before`. A leader that saturates its links would otherwise seem
/// distant and be replaced, although its successor would have the same load.
fn measure(node: &Node, before: &RoundTrips) -> RoundTrips {
    let mut queued: BTreeMap<NodeId, u64> = BTreeMap::new();
    for status in node.groups().values().filter_map(|group| group.status().cluster) {
        for peer in &status.replica.peers {
            *queued.entry(NodeId::hosting(peer.id)).or_default() += peer.lag_bytes;
        }
    }

    let mut round_trips = RoundTrips::clone(&node.round_trips());
    for (peer, time) in &mut round_trips {
        if queued.get(peer).is_some_and(|bytes| *bytes >= QUEUED_BYTES_MIN)
            && let Some(earlier) = before.get(peer)
        {
            *time = (*time).min(*earlier);
        }
    }
    round_trips
}

/// Asks peers for their round-trip times. It asks those that share a group with this node and have
/// a round-trip time in `heard`.
async fn ask_peers(
    node: &Node,
    map: &ClusterMap,
    heard: &RoundTrips,
) -> BTreeMap<NodeId, RoundTrips> {
    let placements = map.placements_on(node.id()).flat_map(|(id, _)| &map.groups[&id].replicas);
    let peers: BTreeSet<NodeId> = placements.map(|placement| placement.node()).collect();

    let mut requests = JoinSet::new();
    for peer in peers.into_iter().filter(|peer| heard.contains_key(peer)) {
        let node = node.clone();
        requests.spawn(async move {
            let request = node.request(peer, service::LINKS, Vec::new());
            let response = timeout(LINKS_INTERVAL, request).await.ok()?.ok();
            let response = response.filter(|bytes| bytes.len() <= RESPONSE_LEN_MAX)?;
            Some((peer, postcard::from_bytes::<RoundTrips>(&response).ok()?))
        });
    }
    requests.join_all().await.into_iter().flatten().collect()
}
