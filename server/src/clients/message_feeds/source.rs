//! Answers the polls for the feeds of this node's replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use strandline_node::platform::clock::Instant;
use strandline_node::{GroupId, Node, NodeId};
use strandline_redis::clients::FeedQueue;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::{HEALTH_INTERVAL, Request, until_suspected};
use crate::core::Store;
use crate::sync::lock;

/// A poll is answered after this long even if there is nothing to report.
const POLL_WAIT: Duration = Duration::from_millis(500);
/// A feed is closed if it has not been polled for this long, which is longer than a request lasts.
const IDLE_MAX: Duration = Duration::from_secs(15);
/// A replica counts as current while its state is known to be younger than this.
pub(super) const AGE_MAX: Duration = Duration::from_secs(2);
/// How long a subscription waits for the replica to get the earlier writes.
const CATCH_UP_MAX: Duration = Duration::from_millis(250);

/// A response starts with whether the replica is current, and the number of its last batch.
const HEADER_LEN: usize = 9;

/// The response to a poll.
pub(super) struct Polled<'a> {
    pub(super) is_current: bool,
    /// The number of batches in the feed up to the end of `batches`.
    pub(super) end: u64,
    pub(super) batches: &'a [u8],
}

impl<'a> Polled<'a> {
    pub(super) fn decode(response: &'a [u8]) -> Option<Self> {
        let (&[is_current, end @ ..], batches) = response.split_first_chunk::<HEADER_LEN>()?;
        Some(Self { is_current: is_current == 1, end: u64::from_le_bytes(end), batches })
    }
}

#[derive(Debug)]
struct Source {
    group: GroupId,
    store: Weak<Store>,
    follower: NodeId,
    queue: Arc<FeedQueue>,
    polled: Instant,
}

/// The feeds that are open on this node, by their tokens.
#[derive(Debug, Default)]
pub(super) struct Sources {
    feeds: Mutex<BTreeMap<u64, Source>>,
    acknowledged: Notify,
}

impl Sources {
    /// Returns the response to a poll, or `None` if the feed cannot continue.
    pub(super) async fn poll(
        &self,
        store: Arc<Store>,
        (follower, token): (NodeId, u64),
        applied: u64,
    ) -> Option<Vec<u8>> {
        if applied == 0 && store.has_data() {
            let queue = store.redis().open_feed();
            let group = store.id();
            let store = Arc::downgrade(&store);
            let source = Source { group, store, follower, queue, polled: Instant::now() };
            lock(&self.feeds).insert(token, source);
        }
        let is_current = store.group().is_readable(AGE_MAX);
        drop(store);

        let queue = lock(&self.feeds).get_mut(&token).map(|source| {
            source.polled = Instant::now();
            source.queue.clone()
        })?;
        queue.acknowledge(applied);
        self.acknowledged.notify_waiters();

        let _ = timeout(POLL_WAIT, poll_fn(|context| queue.poll_ready(context))).await;
        let mut response = vec![0; HEADER_LEN];
        let end = queue.read(applied, &mut response)?;
        response[0] = is_current.into();
        response[1..HEADER_LEN].copy_from_slice(&end.to_le_bytes());
        Some(response)
    }

    /// Returns the number of batches in a feed. Catching up first keeps older messages from
    /// reaching a new subscriber. A replica that cannot do so at once continues with what it has.
    pub(super) async fn end(&self, token: u64) -> Option<u64> {
        let (store, queue) =
            lock(&self.feeds).get(&token).map(|one| (one.store.upgrade(), one.queue.clone()))?;
        let _ = timeout(CATCH_UP_MAX, store?.group().confirm_read()).await;
        Some(queue.end())
    }

    /// Returns whether the feed is on this node, and has no earlier message on these `channels` left
    /// to deliver.
    pub(super) async fn is_clear_of(&self, token: u64, channels: &BTreeSet<Vec<u8>>) -> bool {
        let queue = lock(&self.feeds).get(&token).map(|one| one.queue.clone());
        self.end(token).await.and(queue).is_some_and(|queue| queue.is_clear_of(channels))
    }

    /// Waits until the followers of a group have applied what is queued for them now, apart from
    /// those that have stopped or left.
    pub(super) async fn wait_for_followers(&self, node: &Node, group: Option<GroupId>) {
        let feeds: Vec<_> = lock(&self.feeds)
            .iter()
            .filter(|(_, source)| Some(source.group) == group)
            .map(|(token, source)| (*token, source.follower, source.queue.clone()))
            .collect();

        let waits = feeds.into_iter().map(|(token, follower, queue)| async move {
            let end = queue.end();
            let acknowledged = async {
                while queue.holds(end) {
                    let _ = timeout(HEALTH_INTERVAL, self.acknowledged.notified()).await;
                }
            };
            let left = async {
                let follows = Request::Follows { token };
                while follows.send(node, follower).await.is_ok_and(|answer| answer == [1]) {
                    sleep(HEALTH_INTERVAL).await;
                }
            };
            tokio::select! {
                biased;
                () = acknowledged => {}
                () = until_suspected(node, follower) => {}
                () = left => {}
            }
        });
        join_all(waits).await;
    }

    /// Closes the feeds whose followers have left. It never returns.
    pub(super) async fn close_idle(&self) {
        loop {
            sleep(IDLE_MAX / 3).await;
            lock(&self.feeds).retain(|_, source| source.polled.elapsed() < IDLE_MAX);
        }
    }
}
