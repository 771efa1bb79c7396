//! Brings the keyspace events and the messages of all groups to the subscribers on `forward-port`,
//! and keeps publishers from outrunning the other nodes.
//!
//! While a node has such subscribers in a database, it follows one replica of each of its groups:
//! its own if it has one, and otherwise the leader's. Every replica sees the same events in the
//! same order, so a change of leader does not concern a feed.
//!
//! ```text
//!   replica --> queue of the feed --long poll--> follower --> broker --> subscribers
//!               (`source`)                       (`follower`)
//! ```
//!
//! Before its replica is moved away, a feed is replaced by that of another one (`successor`). When
//! a feed fails, the subscribers that depend on it are disconnected. That is the difference from
//! the feeds of tracking clients, which start again with empty caches. See
//! `docs/format/peer-protocol.md` for the encoding.

mod backpressure;
mod follower;
mod pending;
mod source;
mod successor;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use strandline_node::{GroupId, Node, NodeId, RequestError, service};
use strandline_replication::cluster::Health;
use tokio::time::{sleep, timeout};

use self::backpressure::Backpressure;
use self::follower::Followed;
pub(crate) use self::follower::{Feeds, Interest};
pub(crate) use self::pending::PendingSubscription;
use self::pending::PendingSubscriptions;
use self::source::Sources;
use crate::core::Core;

/// The interval at which a task that waits for another node looks at that node's health.
const HEALTH_INTERVAL: Duration = Duration::from_millis(50);
/// The longest time for which a node that cannot open a feed holds up a move.
const OPENING_MAX: Duration = Duration::from_secs(10);

/// A feed is named by a random token of its follower.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Request {
    /// Acknowledges `applied` batches, and waits for more. With 0, it opens the feed.
    Poll { group: u64, token: u64, applied: u64 },
    /// Asks for the number of batches in the feed, once its replica has all earlier writes.
    End { token: u64 },
    /// Asks whether the node still follows the feed.
    Follows { token: u64 },
    /// Waits until the followers of the node's feeds of this group, if any, have caught up.
    Probe { group: Option<u64> },
    /// Waits until the window of this group has room.
    Drain { group: u64 },
    /// Logs a mark with this token in the group.
    Mark { group: u64, token: u64 },
    /// Asks whether the node follows this group, or has no subscribers that need it.
    Ready { group: u64 },
}

impl Request {
    fn encode(self) -> Vec<u8> {
        postcard::to_stdvec(&self).expect("a request is plain data")
    }

    async fn send(self, node: &Node, peer: NodeId) -> Result<Vec<u8>, RequestError> {
        node.request(peer, service::MESSAGE_FEEDS, self.encode()).await
    }
}

/// Waits until `peer` does not seem to run.
async fn until_suspected(node: &Node, peer: NodeId) {
    let is_heard = || {
        let liveness = node.liveness();
        liveness.health(peer) == Health::Up && !liveness.suspected.contains(&peer)
    };
    while peer == node.id() || is_heard() {
        sleep(HEALTH_INTERVAL).await;
    }
}

/// Waits until the running nodes have opened the feed of a group that is about to get its first
/// spread keys. A feed that begins after those have arrived disconnects all subscribers.
pub(crate) async fn wait_until_followed(node: &Node, group: GroupId) {
    let Some(map) = node.map() else { return };
    let waits = map.nodes.keys().map(|peer| async move {
        let asking = async {
            let request = Request::Ready { group: group.0 };
            while !request.send(node, *peer).await.is_ok_and(|answer| answer == [1]) {
                sleep(HEALTH_INTERVAL).await;
            }
        };
        tokio::select! {
            () = asking => {}
            () = until_suspected(node, *peer) => {}
        }
    });
    let _ = timeout(OPENING_MAX, join_all(waits)).await;
}

/// A node's part in the feeds of its cluster.
#[derive(Debug, Default)]
pub(crate) struct MessageFeeds {
    pub(crate) followed: Followed,
    pub(crate) pending: Arc<PendingSubscriptions>,
    sources: Sources,
    pub(crate) backpressure: Backpressure,
}

impl MessageFeeds {
    /// Starts to answer the other nodes.
    pub(crate) fn serve(self: &Arc<Self>, core: &Arc<Core>, node: &Node) {
        let core = Arc::downgrade(core);
        let feeds = self.clone();
        node.serve(service::MESSAGE_FEEDS, move |from, request| {
            let core = core.clone();
            let feeds = feeds.clone();
            async move {
                let request = postcard::from_bytes(&request).map_err(|error| error.to_string())?;
                let core = core.upgrade().ok_or("the server has stopped")?;
                let response = feeds.answer(core, from, request).await;
                Ok(response.ok_or("this node has no such feed or replica")?)
            }
        });

        let feeds = self.clone();
        node.spawn(async move { feeds.sources.close_idle().await });
    }

    /// The waits do not hold `core`, which they would keep from being dropped.
    async fn answer(&self, core: Arc<Core>, from: NodeId, request: Request) -> Option<Vec<u8>> {
        let node = core.node()?.clone();
        let is_ready = matches!(request, Request::Ready { group }
            if self.followed.is_ready_for(&core, GroupId(group)));
        let store = match request {
            Request::Poll { group, .. }
            | Request::Drain { group }
            | Request::Mark { group, .. } => core.store(GroupId(group)),
            _ => None,
        };
        drop(core);

        match request {
            Request::Poll { token, applied, .. } => {
                self.sources.poll(store?, (from, token), applied).await
            }
            Request::End { token } => Some(self.sources.end(token).await?.to_le_bytes().to_vec()),
            Request::Follows { token } => Some(vec![self.followed.has(token).into()]),
            Request::Probe { group } => {
                self.sources.wait_for_followers(&node, group.map(GroupId)).await;
                Some(Vec::new())
            }
            Request::Drain { group } => {
                let redis = store?.redis().clone();
                self.backpressure.drain(&node, redis.window.as_ref()?, Some(GroupId(group))).await;
                Some(Vec::new())
            }
            Request::Mark { token, .. } => successor::log_mark(store?, token).await.then(Vec::new),
            Request::Ready { .. } => Some(vec![is_ready.into()]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_have_a_fixed_encoding() {
        let requests = [
            Request::Poll { group: 5, token: 6, applied: 7 },
            Request::End { token: 6 },
            Request::Follows { token: 6 },
            Request::Probe { group: Some(5) },
            Request::Drain { group: 5 },
            Request::Mark { group: 5, token: 6 },
        ];
        let expected = b"\0\x05\x06\x07\x01\x06\x02\x06\x03\x01\x05\x04\x05\x05\x05\x06";
        assert_eq!(requests.map(Request::encode).concat(), expected);
    }
}
