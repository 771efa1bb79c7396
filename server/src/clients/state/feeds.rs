//! Brings the changes of other nodes' groups to this node's tracking clients.
//!
//! A replica invalidates keys when it installs a change. The proxy also serves groups that have no
//! replica on its node. While it has tracking clients, it opens a stream to the leader of each such
//! group, which keeps a [`Relay`] for it.
//!
//! Such a feed starts by invalidating everything. When it ends, the node invalidates everything
//! too, and opens another. See `docs/format/peer-protocol.md` for the encoding.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strandline_node::platform::clock::Instant;
use strandline_node::platform::task;
use strandline_node::{GroupId, Node};
use strandline_redis::clients::{Broker, Relay};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::core::Core;
use crate::peers::{Purpose, Service, Stream};
use crate::sync::lock;

/// A message is sent after this long even if nothing has changed.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// A feed without a message has failed after this long. That bounds the age of a cached value.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// The interval at which the set of groups is checked, and a failed feed is opened again.
const PERIOD: Duration = Duration::from_millis(100);

/// Each message has the notices of a [`Relay`] of this group.
#[derive(Serialize, Deserialize)]
struct TrackingFeed {
    group: u64,
}

impl Purpose for TrackingFeed {
    const SERVICE: Service = Service::TrackingFeed;
}

/// The feeds of each database that has tracking clients on this node.
#[derive(Debug, Default)]
pub(crate) struct FeedRegistry(Mutex<BTreeMap<String, Weak<Feeds>>>);

/// The feeds of one database.
#[derive(Debug)]
pub(crate) struct Feeds {
    broker: Arc<Broker>,
    database: String,
    /// Whether all of them have been opened at least once.
    are_open: AtomicBool,
}

/// Returns the feeds of a database, which run until the last reference is dropped. A server that
/// is not in a cluster has none.
pub(crate) fn subscribe(
    core: &Arc<Core>,
    registry: &FeedRegistry,
    database: &str,
) -> Option<Arc<Feeds>> {
    let node = core.node()?;
    let mut all = lock(&registry.0);
    all.retain(|_, feeds| feeds.strong_count() > 0);
    if let Some(feeds) = all.get(database).and_then(Weak::upgrade) {
        return Some(feeds);
    }

    let broker = core.broker_of(database);
    let database = database.to_owned();
    let feeds = Arc::new(Feeds { broker, database, are_open: AtomicBool::new(false) });
    all.insert(feeds.database.clone(), Arc::downgrade(&feeds));
    node.spawn(supervise(Arc::downgrade(core), Arc::downgrade(&feeds)));
    Some(feeds)
}

/// Waits until the feeds have been opened, or until it is clear that this takes long.
pub(crate) async fn wait_until_open(feeds: &Feeds) {
    let began = Instant::now();
    while !feeds.are_open.load(Ordering::Acquire) && began.elapsed() < SILENCE_MAX {
        sleep(Duration::from_millis(1)).await;
    }
}

/// The task that follows one group. Dropping this ends it.
struct Follower {
    task: JoinHandle<()>,
    is_open: Arc<AtomicBool>,
}

impl Drop for Follower {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Keeps one feed for each group of the database whose data is not on this node.
async fn supervise(weak: Weak<Core>, feeds: Weak<Feeds>) {
    let mut followers = BTreeMap::<GroupId, Follower>::new();
    while let Some((core, feeds)) = weak.upgrade().zip(feeds.upgrade()) {
        let routing = core.routing();
        let groups = routing.map().into_iter().flat_map(|map| &map.groups);
        let remote: Vec<GroupId> = groups
            .filter(|(_, group)| group.database == feeds.database)
            .filter(|(id, _)| !core.store(**id).is_some_and(|store| store.has_data()))
            .map(|(id, _)| *id)
            .collect();

        // The last changes of a feed that ends may still be on their way.
        let count = followers.len();
        followers.retain(|id, _| remote.contains(id));
        if followers.len() < count {
            feeds.broker.tracking().flush();
        }
        for id in remote {
            followers.entry(id).or_insert_with(|| {
                let broker = feeds.broker.clone();
                let is_open = Arc::<AtomicBool>::default();
                let task = task::spawn(follow(weak.clone(), id, broker, is_open.clone()));
                Follower { task, is_open }
            });
        }

        let are_open = followers.values().all(|follower| follower.is_open.load(Ordering::Acquire));
        let were_open = feeds.are_open.fetch_or(are_open, Ordering::AcqRel);
        drop((core, feeds));
        sleep(if are_open || were_open { PERIOD } else { PERIOD / 20 }).await;
    }
}

async fn follow(weak: Weak<Core>, group: GroupId, broker: Arc<Broker>, is_open: Arc<AtomicBool>) {
    while weak.strong_count() > 0 {
        if let Some(stream) = open(&weak, group).await {
            while let Ok(Some(notices)) = timeout(SILENCE_MAX, stream.receive()).await {
                Relay::apply(&notices, broker.tracking());
                is_open.store(true, Ordering::Release);
            }
        }

        broker.tracking().flush();
        sleep(PERIOD).await;
    }
}

/// Opens a feed at the leader. One that is replaced remains a replica, and so a good source.
async fn open(core: &Weak<Core>, group: GroupId) -> Option<Stream> {
    let core = core.upgrade()?;
    let leader = core.routing().leader(group)?;
    let opening = core.streams.open(core.node()?, leader, TrackingFeed { group: group.0 });
    timeout(SILENCE_MAX, opening).await.ok()?
}

/// Starts to accept the feeds of other nodes.
pub(crate) fn serve(core: &Arc<Core>, node: &Node) {
    core.streams.accept(node, core, |core, stream, TrackingFeed { group }| {
        let store = core.store(GroupId(group)).filter(|store| store.has_data())?;
        let relay = store.redis().relays.open();
        let store = Arc::downgrade(&store);

        Some(async move {
            while store.upgrade().is_some_and(|one| one.has_data() && !one.group().is_closed()) {
                let ready = poll_fn(|context| relay.poll_ready(context));
                let _ = timeout(HEARTBEAT_INTERVAL, ready).await;
                stream.send(relay.take()).await?;
            }
            Some(())
        })
    });
}
