//! The request by which a node learns whether it reaches the leaders and keeps up with them.
//!
//! It also rescues the blocked clients of a replica that cannot apply the log. The leader stops
//! serving them, and sends the replies that it has already committed for them.
//! `docs/format/peer-protocol.md` has the encoding.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strandline_node::{GroupId, Index, Node, NodeId};
use strandline_redis::clients::Delivery;
use strandline_replication::cluster::Health;

use crate::core::routing::Routing;
use crate::core::{Core, Store};
use crate::monitor::state::Monitor;
use crate::peers::{self, call_within, requests};

/// How long to wait for an answer. A write would time out soon after.
const ANSWER_MAX: Duration = Duration::from_millis(750);

requests! {
    /// Has the tickets of the blocked clients that the sender cannot serve, by group.
    struct CheckReadiness { stranded: BTreeMap<u64, Vec<u64>> } -> Answer;
}

/// The answers of one check.
pub(super) type Answers = BTreeMap<NodeId, Answer>;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Answer {
    /// The commit index of each group that the node leads.
    pub(super) committed: BTreeMap<u64, u64>,
    /// The groups that fail on the node, unless clients should not go there anyway.
    pub(super) failing: Option<BTreeSet<u64>>,
    replies: Vec<Rescued>,
}

/// The committed reply to a blocked client.
#[derive(Debug, Serialize, Deserialize)]
struct Rescued {
    group: u64,
    ticket: u64,
    position: usize,
    index: u64,
    reply: Vec<u8>,
}

/// Returns whether a replica leads its group. One whose thread hangs misses its replacement.
pub(super) fn leads(store: &Store, routing: &Routing) -> bool {
    let heard = routing.liveness().leaders.get(&store.id());
    store.is_leader() && heard.is_none_or(|leader| leader.term.0 <= store.term())
}

/// Answers the requests of other nodes from now on.
pub(in crate::monitor) fn serve(monitor: &Arc<Monitor>, node: &Node) {
    peers::serve(node, monitor, answer);
}

fn answer(monitor: &Arc<Monitor>, from: NodeId, request: CheckReadiness) -> Answer {
    let core = &monitor.core;
    let routing = core.routing();
    let service = monitor.observed().service.clone();
    let is_alternative = !service.is_hung && is_alternative(monitor, &routing);
    let failing = service.failing.filter(|_| is_alternative);
    let mut answer = Answer { failing, ..Answer::default() };

    for store in core.stores().iter().filter(|store| leads(store, &routing)) {
        let group = store.id().0;
        let Some(cluster) = store.group().status().cluster else { continue };
        answer.committed.insert(group, cluster.replica.committed.0);

        let Some(tickets) = request.stranded.get(&group) else { continue };
        store.group().forget_clients(from);
        for (ticket, delivery) in store.redis().waiters.recent(tickets) {
            let Delivery { position, reply, index } = delivery;
            answer.replies.push(Rescued { group, ticket, position, index: index.0, reply });
        }
    }
    answer
}

/// Returns whether the clients of another node could use this one instead.
fn is_alternative(monitor: &Monitor, routing: &Routing) -> bool {
    let core = &monitor.core;
    let own = core.node().and_then(|node| routing.map()?.nodes.get(&node.id()));
    let is_stopped = |store: &Arc<Store>| store.group().failure().is_some();

    own.is_some_and(|own| !own.is_witness && !own.is_proxy && !own.is_draining)
        && monitor.cluster.has_caught_up.load(Ordering::Relaxed)
        && !core.shutdown.is_asked()
        && !core.stores().iter().any(is_stopped)
}

/// Asks all other nodes that are not down, and hands the rescued replies to the `stranded` clients.
pub(super) async fn ask(core: &Core, stranded: BTreeMap<GroupId, Vec<u64>>) -> Answers {
    let Some(node) = core.node() else { return Answers::new() };
    let routing = core.routing();
    let peers = routing.map().into_iter().flat_map(|map| map.nodes.keys().copied());
    let peers = peers.filter(|id| *id != node.id());
    let peers = peers.filter(|id| routing.liveness().health(*id) != Health::Down);

    let ask = |peer| {
        let led = stranded.iter().filter(|(group, _)| routing.leader(**group) == Some(peer));
        let stranded = led.map(|(group, tickets)| (group.0, tickets.clone())).collect();
        let request = CheckReadiness { stranded };

        async move {
            let mut answer = call_within(node, peer, &request, ANSWER_MAX).await?;
            for rescued in answer.replies.drain(..) {
                deliver(core, rescued);
            }
            Some(answer)
        }
    };
    peers::Answers::gather(peers.collect(), ask).await.received.into_iter().collect()
}

fn deliver(core: &Core, Rescued { group, ticket, position, index, reply }: Rescued) {
    if let Some(store) = core.store(GroupId(group)) {
        let delivery = Delivery { position, reply, index: Index(index) };
        store.redis().waiters.deliver_early(ticket, delivery);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_and_answers_have_a_fixed_encoding() {
        let request = CheckReadiness { stranded: [(1, vec![2, 3])].into() };
        assert_eq!(postcard::to_vec(&request).unwrap(), [1, 1, 2, 2, 3]);

        let replies = vec![Rescued { group: 1, ticket: 2, position: 0, index: 8, reply: vec![7] }];
        let answer = Answer { committed: [(1, 9)].into(), failing: Some([4].into()), replies };
        let expected = [1, 1, 9, 1, 1, 4, 1, 1, 2, 0, 8, 1, 7];
        assert_eq!(postcard::to_vec(&answer).unwrap(), expected);
    }
}
