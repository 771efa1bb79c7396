//! Finds the feed that takes the place of one whose replica is being moved away.
//!
//! Two replicas divide their feeds into different batches, and most messages have no index. The
//! follower therefore opens the second feed, and then has a mark logged, which appears at the same
//! place in both. It delivers the old feed up to the mark, and the new one from there:
//!
//! ```text
//!   old:  a b c d MARK e           delivers a b c d
//!   new:      c d MARK e f g       delivers e f g
//! ```
//!
//! Once prefixes are spread, this node's own replica of the home hands its subscribers over to the
//! feed in the same way. That needs a mark only in its own feed.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use strandline_engine::{EntryHeader, EntryKind};
use strandline_node::platform::clock::Randomness;
use strandline_node::{GroupId, Node, NodeId};
use strandline_redis::executor::OPCODE_MARK;
use strandline_redis::request::{self, Envelope};
use strandline_replication::cluster::GroupPlan;
use tokio::time::{sleep, timeout};

use super::LogMark;
use super::source::{self, AGE_MAX, Update};
use crate::core::{Core, Store};
use crate::peers::{Stream, call, until_suspected};

/// The pause before the replicas or the group are asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// An open feed whose first batches are not needed, because they precede its mark.
#[derive(Debug)]
pub(super) struct Successor {
    pub(super) stream: Stream,
    pub(super) token: u64,
    /// The number of those batches.
    pub(super) skipped: u64,
}

/// Returns whether a feed can begin on a replica. One that does not vote yet may still need a
/// snapshot, which ends its feeds.
pub(super) fn will_last(store: &Store) -> bool {
    let votes = store.group().status().cluster.is_some_and(|cluster| {
        let replica = cluster.replica;
        replica.membership.get(replica.id).is_some_and(|member| member.role.votes())
    });
    votes && store.has_data() && !store.group().is_leaving()
}

/// Returns the nodes whose feeds should take the place of that of `source`, the best one first.
fn candidates(core: &Core, own: NodeId, plan: &GroupPlan, feed: (GroupId, NodeId)) -> Vec<NodeId> {
    let (group, source) = feed;
    let with_data = plan.replicas.iter().filter(|placement| !placement.is_witness);
    let mut nodes: Vec<_> = with_data.map(|placement| placement.node()).collect();
    nodes.sort_by_key(|one| (*one != own, Some(*one) != plan.preferred_leader));

    // A feed from this node's own replica does not fail with another node. Any other follows the
    // leader, because a node that is being stopped gives up its groups first.
    if plan.placement_on(source).is_some() {
        let is_fit = |store: Arc<Store>| {
            store.is_serving() && will_last(&store) && store.group().is_readable(AGE_MAX)
        };
        let leader = || core.routing().leader(group);
        let best = core.store(group).is_some_and(is_fit).then_some(own).or_else(leader);
        nodes.retain(|one| source != own && *one != source && Some(*one) == best);
    }
    nodes
}

/// Lets the feed serve the subscribers of this node's replica of a home, if prefixes are spread.
/// The replica may then leave, and only feeds keep the events of a key in order when it returns.
pub(super) fn take_subscribers(core: &Core, group: GroupId) {
    if let Some(store) = core.store(group).filter(|store| store.is_home())
        && core.division(store.database()).is_spread()
        && !store.redis().broker.is_handed_over()
    {
        store.redis().hand_subscribers_over(Randomness::new().draw());
    }
}

/// Waits until the map takes the replica of `group` away from `source`, or there is a better one.
/// Then it opens a feed on another replica, stores it in `successor` and has its mark logged.
pub(super) async fn prepare(
    core: Weak<Core>,
    node: Node,
    group: GroupId,
    source: NodeId,
    successor: &OnceLock<Successor>,
) -> ! {
    let mut maps = node.watch_map();
    let opened = loop {
        let map = maps.borrow_and_update().clone();
        let plan = map.as_ref().and_then(|map| map.groups.get(&group));
        let found = core.upgrade().zip(plan);
        let nodes = found.map(|(core, plan)| candidates(&core, node.id(), plan, (group, source)));
        if let Some(opened) = open(&core, &node, group, nodes.unwrap_or_default()).await {
            break opened;
        }

        if let Ok(Err(_closed)) = timeout(RETRY_PAUSE, maps.changed()).await {
            std::future::pending::<()>().await;
        }
    };
    if let Some(core) = core.upgrade()
        && source == node.id()
    {
        take_subscribers(&core, group);
    }

    let mark = LogMark { group: group.0, token: opened.token };
    let source = opened.stream.peer();
    successor.set(opened).expect("a feed has one successor");

    // A second mark does no harm, because only the first one counts in both feeds.
    while call(&node, source, &mark).await != Ok(true) {
        sleep(RETRY_PAUSE).await;
    }
    std::future::pending().await
}

/// Opens a feed on the first of `candidates` that is current. One that is behind may still need a
/// snapshot, which ends its feeds.
async fn open(
    core: &Weak<Core>,
    node: &Node,
    group: GroupId,
    candidates: Vec<NodeId>,
) -> Option<Successor> {
    for source in candidates {
        let opening = async {
            let (stream, token) = source::open(core, group, source).await?;
            let Update { is_current, end, .. } = Update::decode(&stream.receive().await?)?;
            is_current.then_some(Successor { stream, token, skipped: end })
        };
        let opened = tokio::select! {
            biased;
            () = until_suspected(node, source) => None,
            opened = opening => opened,
        };
        if opened.is_some() {
            return opened;
        }
    }
    None
}

/// Logs a mark through this node's replica. Returns whether it is known to be committed.
pub(super) async fn log_mark(store: Arc<Store>, token: u64) -> bool {
    let mut entry = Vec::new();
    let envelope = Envelope { ticket: token, ..Envelope::internal(OPCODE_MARK) };
    let header = EntryHeader::of_kind(EntryKind::COMMAND);
    request::encode(&mut entry, &header, envelope, std::iter::empty::<&[u8]>());

    store.group().propose(&entry).outcome().await.is_ok()
}
