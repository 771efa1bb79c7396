//! Sends the feeds of this node's replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use strandline_node::platform::clock::Randomness;
use strandline_node::{GroupId, Node, NodeId};
use strandline_redis::clients::FeedQueue;
use tokio::time::timeout;

use super::{AwaitFollowers, FeedEnd, NO_SOURCE};
use crate::core::{Core, Store};
use crate::peers::{Purpose, Service, Stream, serve_async, until_suspected};
use crate::sync::Watched;

/// A message is sent after this long even if there is nothing to report.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// A replica counts as current while its state is known to be younger than this.
pub(super) const AGE_MAX: Duration = Duration::from_secs(2);
/// How long a subscription waits for the replica to get the earlier writes.
pub(super) const CATCH_UP_MAX: Duration = Duration::from_millis(250);

/// A message starts with whether the replica is current, and the number of its last batch.
const HEADER_LEN: usize = 9;

/// The feed of a group. Its follower names it with a random token.
#[derive(Serialize, Deserialize)]
struct MessageFeed {
    group: u64,
    token: u64,
}

impl Purpose for MessageFeed {
    const SERVICE: Service = Service::MessageFeed;
    // Its end disconnects subscribers, so it does not end on a mere suspicion.
    const OUTLASTS_LINK: bool = true;
}

/// Opens a feed of `group` on `source`, and returns it with its token.
pub(super) async fn open(
    core: &Weak<Core>,
    group: GroupId,
    source: NodeId,
) -> Option<(Stream, u64)> {
    let (node, streams) =
        core.upgrade().map(|core| (core.node().cloned(), core.streams.clone()))?;
    let token = Randomness::new().draw();
    Some((streams.open(&node?, source, MessageFeed { group: group.0, token }).await?, token))
}

/// One message of a feed.
pub(super) struct Update<'a> {
    pub(super) is_current: bool,
    /// The number of batches in the feed up to the end of `batches`.
    pub(super) end: u64,
    pub(super) batches: &'a [u8],
}

impl<'a> Update<'a> {
    pub(super) fn decode(message: &'a [u8]) -> Option<Self> {
        let (&[is_current, end @ ..], batches) = message.split_first_chunk::<HEADER_LEN>()?;
        Some(Self { is_current: is_current == 1, end: u64::from_le_bytes(end), batches })
    }
}

#[derive(Clone, Debug)]
struct Source {
    group: GroupId,
    store: Weak<Store>,
    follower: NodeId,
    queue: Arc<FeedQueue>,
}

/// The feeds that are open on this node, by their tokens.
#[derive(Debug, Default)]
pub(super) struct Sources {
    /// An acknowledgement counts as a change too.
    feeds: Watched<BTreeMap<u64, Source>>,
}

impl Sources {
    /// Starts to accept feeds, and to answer the requests about them.
    pub(super) fn serve(self: &Arc<Self>, core: &Arc<Core>, node: &Node) {
        let sources = self.clone();
        core.streams.accept(node, core, move |core, stream, MessageFeed { group, token }| {
            let group = GroupId(group);
            let store = core.store(group).filter(|store| store.has_data())?;
            let queue = store.redis().open_feed();
            let store = Arc::downgrade(&store);
            let source = Source { group, store, follower: stream.peer(), queue };
            sources.feeds.lock().insert(token, source.clone());

            let sources = sources.clone();
            Some(async move {
                sources.send(&source, &stream).await;
                sources.feeds.update(|feeds| _ = feeds.remove(&token));
            })
        });

        serve_async(node, self, |sources, _, FeedEnd { token }| async move {
            Ok(sources.end(token, CATCH_UP_MAX).await.ok_or(NO_SOURCE)?)
        });

        let own = node.clone();
        serve_async(node, self, move |sources, _, AwaitFollowers { group }| {
            let node = own.clone();
            async move {
                sources.wait_for_followers(&node, group.map(GroupId)).await;
                Ok(())
            }
        });
    }

    /// Sends the batches of a feed until it or its stream ends.
    async fn send(&self, Source { store, queue, .. }: &Source, stream: &Stream) -> Option<()> {
        let mut end = 0;
        loop {
            let _ = timeout(HEARTBEAT_INTERVAL, poll_fn(|context| queue.poll_ready(context))).await;
            let mut message = vec![0; HEADER_LEN];
            end = queue.read(end, &mut message)?;
            message[0] = store.upgrade()?.group().is_readable(AGE_MAX).into();
            message[1..HEADER_LEN].copy_from_slice(&end.to_le_bytes());

            stream.send(message).await?;
            self.feeds.update(|_| queue.acknowledge(end));
        }
    }

    /// Returns the number of batches in a feed. Catching up first keeps older messages from
    /// reaching a new subscriber. A replica that cannot do so within `limit` continues with what it
    /// has.
    pub(super) async fn end(&self, token: u64, limit: Duration) -> Option<u64> {
        let (store, queue) =
            self.feeds.lock().get(&token).map(|one| (one.store.upgrade(), one.queue.clone()))?;
        let _ = timeout(limit, store?.group().confirm_read()).await;
        Some(queue.end())
    }

    /// Returns whether the feed is on this node, and has no message on these `channels` left
    /// to deliver.
    pub(super) fn is_clear_of(&self, token: u64, channels: &BTreeSet<Vec<u8>>) -> bool {
        let queue = self.feeds.lock().get(&token).map(|one| one.queue.clone());
        queue.is_some_and(|queue| queue.is_clear_of(channels))
    }

    /// Waits until the followers of a group have applied what is queued for them now, apart from
    /// those that have stopped or left.
    async fn wait_for_followers(&self, node: &Node, group: Option<GroupId>) {
        let feeds: Vec<_> = self
            .feeds
            .lock()
            .iter()
            .filter(|(_, source)| Some(source.group) == group)
            .map(|(token, source)| (*token, source.follower, source.queue.clone()))
            .collect();

        let waits = feeds.into_iter().map(|(token, follower, queue)| async move {
            let end = queue.end();
            let acknowledged =
                self.feeds.until(|feeds| !feeds.contains_key(&token) || !queue.holds(end));
            tokio::select! {
                biased;
                () = acknowledged => {}
                () = until_suspected(node, follower) => {}
            }
        });
        join_all(waits).await;
    }
}
