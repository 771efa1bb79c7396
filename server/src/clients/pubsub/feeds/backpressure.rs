//! Slows publishers down to the rate at which the other nodes receive their messages.
//!
//! A full queue between two nodes would drop messages, and the receiver would have to disconnect
//! all its subscribers. A [`Window`] therefore counts the bytes that were published: one for each
//! group on its leader, and one on each node for the messages that it sends without a group. The
//! publisher that finds a window full has a *probe* sent to each receiver, behind the messages.
//! When the probes are answered, the window is empty again.
//!
//! Nobody waits for a node that is suspected. It may miss messages, and notices that later.

use std::time::Duration;

use futures_util::future::join_all;
use strandline_node::{GroupId, Node, NodeId};
use strandline_redis::clients::Window;
use strandline_replication::cluster::Health;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{sleep, timeout};

use super::{AwaitFollowers, Drain};
use crate::core::{Core, Store};
use crate::peers::{ANSWER_MAX, Answers, call, call_behind, call_within, until_suspected};

/// How long a probe is waited for. It is within the limit of the request that has caused it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(8);
/// The most publishers of one node that have a request to a leader in progress.
const ASKING_MAX: usize = 64;
/// The pause before the next attempt of a publisher that cannot reach the leader.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The state of the publishers that wait on one node.
#[derive(Debug)]
pub(crate) struct Backpressure {
    /// The messages of `PUBLISH` in sharded databases.
    direct: Window,
    /// Held while probes are on their way, so that one round serves all who wait.
    probing: Mutex<()>,
    asking: Semaphore,
}

impl Default for Backpressure {
    fn default() -> Self {
        let asking = Semaphore::new(ASKING_MAX);
        Self { direct: Window::default(), probing: Mutex::default(), asking }
    }
}

impl Backpressure {
    /// Waits until this node may send a message of `len` bytes to all others, and counts it.
    pub(crate) async fn admit(&self, core: &Core, len: usize) {
        let Some(node) = core.node() else { return };
        while !self.direct.has_room_for(len) {
            self.drain(node, &self.direct, None).await;
        }
        self.direct.add(len);
    }

    /// Waits until another attempt is worthwhile, after the leader has found its window full.
    pub(crate) async fn wait_for_leader(&self, core: &Core, store: &Store) {
        let _turn = self.asking.acquire().await.expect("it is never closed");
        if let Some((node, leader)) = core.node().zip(store.group().status().leader) {
            let request = Drain { group: store.id().0 };
            tokio::select! {
                biased;
                answer = call(node, leader, &request) => if answer.is_ok() { return },
                () = until_suspected(node, leader) => {}
            }
        }
        sleep(RETRY_PAUSE).await;
    }

    /// Empties the window of a group, or that of this node, unless it has room already.
    pub(super) async fn drain(&self, node: &Node, window: &Window, group: Option<GroupId>) {
        let _probing = self.probing.lock().await;
        if window.has_room_for(usize::MAX) {
            return;
        }

        let end = window.end();
        let _ = timeout(PROBE_TIMEOUT, probe(node, group)).await;
        window.confirm(end);
    }
}

/// Waits until the other nodes have received the messages without a group, if this node is about to
/// be removed. They will then close its links, and would never learn of a message that was on its
/// way. Returns false if one may have been lost.
pub(crate) async fn flush_if_drained(node: &Node) -> bool {
    let Some(map) = node.map() else { return true };
    let is_draining = map.nodes.get(&node.id()).is_none_or(|own| own.is_draining);
    if !is_draining || map.groups.values().any(|plan| plan.placement_on(node.id()).is_some()) {
        return true;
    }

    let liveness = node.liveness();
    let is_running = |peer: &NodeId| *peer != node.id() && liveness.health(*peer) != Health::Down;
    let peers = map.nodes.keys().copied().filter(is_running).collect();
    let ask = |peer| call_within(node, peer, &AwaitFollowers { group: None }, ANSWER_MAX);
    let answers = Answers::gather(peers, ask).await;
    answers.silent.is_none() && !answers.received.is_empty()
}

/// Waits until the running nodes have received the messages of a group, or those without a group.
async fn probe(node: &Node, group: Option<GroupId>) {
    let Some(map) = node.map() else { return };
    let plan = group.and_then(|group| map.groups.get(&group));

    // A broadcast goes to the replicas on the group's connections. In a sharded database, messages
    // also go to all nodes on the connections that belong to no group.
    let replicas = plan.into_iter().flat_map(|plan| &plan.replicas);
    let is_sharded = plan.is_none_or(|plan| map.databases[&plan.database].is_sharded);
    let all = map.nodes.keys().filter(|_| is_sharded).map(|peer| (*peer, None));
    let paths = replicas.map(|replica| (replica.node(), group)).chain(all);

    let probes = paths.map(|(peer, group)| async move {
        let request = AwaitFollowers { group: group.map(|group| group.0) };
        let answered = async {
            let Some(group) = group else { return call(node, peer, &request).await };
            call_behind(node, group, peer, &request).await
        };
        tokio::select! {
            biased;
            () = until_suspected(node, peer) => {}
            _ = answered => {}
        }
    });
    join_all(probes).await;
}
