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

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use strandline_engine::{EntryHeader, EntryKind};
use strandline_node::clock::Randomness;
use strandline_node::{GroupId, Node, NodeId};
use strandline_redis::executor::OPCODE_MARK;
use strandline_redis::request::{self, Envelope};
use tokio::time::sleep;

use super::source::Polled;
use super::{Request, until_suspected};
use crate::core::Store;

/// The pause before the replicas or the group are asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// An open feed whose first batches are not needed, because they precede its mark.
#[derive(Clone, Copy, Debug)]
pub(super) struct Successor {
    pub(super) source: NodeId,
    pub(super) token: u64,
    /// The number of those batches.
    pub(super) skipped: u64,
}

/// Waits until the map takes the replica of `group` away from `source`. Then it opens a feed on
/// another replica, stores it in `successor` and has its mark logged.
pub(super) async fn prepare(
    node: Node,
    group: GroupId,
    source: NodeId,
    successor: &OnceLock<Successor>,
) -> Infallible {
    let mut maps = node.watch_map();
    let opened = loop {
        let map = maps.borrow_and_update().clone();
        let plan = map.as_ref().and_then(|map| map.groups.get(&group));
        let Some(plan) = plan.filter(|plan| plan.placement_on(source).is_none()) else {
            if maps.changed().await.is_err() {
                return std::future::pending().await;
            }
            continue;
        };

        let with_data = plan.replicas.iter().filter(|placement| !placement.is_witness);
        let mut candidates: Vec<_> = with_data.map(|placement| placement.node()).collect();
        candidates.sort_by_key(|one| (*one != node.id(), Some(*one) != plan.preferred_leader));
        if let Some(opened) = open(&node, group, candidates).await {
            break opened;
        }
        sleep(RETRY_PAUSE).await;
    };
    successor.set(opened).expect("a feed has one successor");

    // A second mark does no harm, because only the first one counts in both feeds.
    let mark = Request::Mark { group: group.0, token: opened.token };
    while mark.send(&node, opened.source).await.is_err() {
        sleep(RETRY_PAUSE).await;
    }
    std::future::pending().await
}

/// Opens a feed on the first of `candidates` that is current. One that is behind may still need a
/// snapshot, which ends its feeds.
async fn open(node: &Node, group: GroupId, candidates: Vec<NodeId>) -> Option<Successor> {
    for source in candidates {
        let token = Randomness::new().draw();
        let response = tokio::select! {
            biased;
            () = until_suspected(node, source) => continue,
            response = Request::Poll { group: group.0, token, applied: 0 }.send(node, source) => {
                response.unwrap_or_default()
            }
        };
        if let Some(Polled { is_current: true, end, .. }) = Polled::decode(&response) {
            return Some(Successor { source, token, skipped: end });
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
