//! Brings the keyspace events and the messages of all groups to the subscribers on `forward-port`,
//! and keeps publishers from outrunning the other nodes.
//!
//! While a node has such subscribers in a database, it follows one replica of each of its groups:
//! its own if it has one, and otherwise the leader's. Every replica sees the same events in the
//! same order, so a change of leader does not concern a feed.
//!
//! ```text
//!   replica --> queue of the feed ---stream----> follower --> broker --> subscribers
//!               (`source`)                       (`follower`)
//! ```
//!
//! Before its replica is moved away, a feed is replaced by that of another one (`successor`). When
//! a feed fails, the subscribers that depend on it are disconnected. That is the difference from
//! the feeds of tracking clients, which start again with empty caches. See
//! `docs/format/peer-protocol.md` for the encoding.

mod backpressure;
mod follower;
mod order;
mod source;
mod successor;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use strandline_node::{GroupId, Node};
use tokio::time::{sleep, timeout};

use self::backpressure::Backpressure;
pub(crate) use self::backpressure::flush_if_drained;
use self::follower::Followed;
pub(crate) use self::follower::{FeedEnds, Feeds, Interest};
use self::order::Turns;
pub(crate) use self::order::{Pending, Turn};
use self::source::Sources;
use crate::core::Core;
use crate::peers::{HEALTH_INTERVAL, call, requests, serve, serve_async, until_suspected};
use crate::proxy::AwaitMessages;

/// The longest time for which a node that cannot open a feed holds up a move.
const OPENING_MAX: Duration = Duration::from_secs(10);

const NO_SOURCE: &str = "this node has no such feed or replica";

requests! {
    /// Asks for the number of batches in a feed, once its replica has all earlier writes.
    struct FeedEnd { token: u64 } -> u64;
    /// Waits until the followers of the node's feeds of this group, if any, have caught up.
    struct AwaitFollowers { group: Option<u64> } -> ();
    /// Waits until the window of this group has room.
    struct Drain { group: u64 } -> ();
    /// Logs a mark with this token in the group, and asks whether it is known to be committed.
    struct LogMark { group: u64, token: u64 } -> bool;
    /// Asks whether the node follows this group, or has no subscribers that need it.
    struct IsFollowing { group: u64 } -> bool;
}

/// Waits until the running nodes have opened the feed of a group that is about to get its first
/// spread keys. A feed that begins after those have arrived disconnects all subscribers.
pub(crate) async fn wait_until_followed(node: &Node, group: GroupId) {
    let Some(map) = node.map() else { return };
    let waits = map.nodes.keys().map(|peer| async move {
        let asking = async {
            while call(node, *peer, &IsFollowing { group: group.0 }).await != Ok(true) {
                sleep(HEALTH_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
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
    pub(crate) turns: Arc<Turns>,
    sources: Arc<Sources>,
    pub(crate) backpressure: Backpressure,
}

impl MessageFeeds {
    /// Starts to answer the other nodes.
    pub(crate) fn serve(self: &Arc<Self>, core: &Arc<Core>, node: &Node) {
        self.sources.serve(core, node);

        let feeds = self.clone();
        serve(node, core, move |core, _, IsFollowing { group }| {
            feeds.followed.is_ready_for(core, GroupId(group))
        });

        // The waits do not hold `core`, which they would keep from being dropped.
        serve_async(node, core, |core, _, LogMark { group, token }| {
            let store = core.store(GroupId(group));
            async move { Ok(successor::log_mark(store.ok_or(NO_SOURCE)?, token).await) }
        });

        let feeds = self.clone();
        serve_async(node, core, move |core, _, AwaitMessages { group }| {
            let group = GroupId(group);
            let found = core.node().cloned().zip(feeds.followed.progress_of(&core, group));
            let sources = feeds.sources.clone();
            let limit = core.write_timeout();
            async move {
                if let Some((node, open)) = found {
                    follower::await_delivery(&node, &sources, open, group, limit).await;
                }
                Ok(())
            }
        });

        let feeds = self.clone();
        serve_async(node, core, move |core, _, Drain { group }| {
            let redis = core.store(GroupId(group)).map(|store| store.redis().clone());
            let found = core.node().cloned().zip(redis);
            let feeds = feeds.clone();
            async move {
                let (node, redis) = found.ok_or(NO_SOURCE)?;
                let window = redis.window.as_ref().ok_or(NO_SOURCE)?;
                feeds.backpressure.drain(&node, window, Some(GroupId(group))).await;
                Ok(())
            }
        });
    }
}
