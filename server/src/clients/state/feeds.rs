//! Brings the changes of other nodes' groups to this node's tracking clients.
//!
//! A replica invalidates keys when it installs a change. The proxy also serves groups that have no
//! replica on its node. While it has tracking clients, it polls the leader of each such group, which
//! keeps a [`Relay`] for it and answers as soon as that has a notice.
//!
//! A feed is named by a random token and starts by invalidating everything. After any failure the
//! node invalidates everything too, and takes a new token. A lost response therefore needs no
//! sequence numbers. See `docs/format/peer-protocol.md` for the encoding.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use strandline_node::platform::clock::{Instant, Randomness};
use strandline_node::platform::task;
use strandline_node::{GroupId, Node, service};
use strandline_redis::clients::{Broker, Relay};
use strandline_redis::executor::machine::Shared;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::core::Core;
use crate::sync::lock;

/// A poll is answered after this long even if nothing has changed.
const POLL_WAIT: Duration = Duration::from_millis(500);
/// A poll without an answer has failed after this long. That bounds the age of a cached value.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// The source ends a feed that has not been polled for this long.
const IDLE_MAX: Duration = Duration::from_secs(5);
/// The interval at which the set of groups is checked, and a failed feed is opened again.
const PERIOD: Duration = Duration::from_millis(100);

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
    while !feeds.are_open.load(Ordering::Acquire) && began.elapsed() < POLL_TIMEOUT {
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
    let source = |core: Arc<Core>| Some((core.node()?.clone(), core.routing().leader(group)));
    while let Some((node, leader)) = weak.upgrade().and_then(source) {
        let request = [group.0, Randomness::new().draw()].map(u64::to_le_bytes).concat();
        // A leader that is replaced remains a replica, and so remains a good source.
        while let Some(leader) = leader
            && let poll = node.request(leader, service::INVALIDATIONS, request.clone())
            && let Ok(Ok(response)) = timeout(POLL_TIMEOUT, poll).await
        {
            Relay::apply(&response, broker.tracking());
            is_open.store(true, Ordering::Release);
        }
        broker.tracking().flush();
        drop(node);
        sleep(PERIOD).await;
    }
}

/// A feed at its source.
struct Outlet {
    redis: Arc<Shared>,
    relay: Arc<Relay>,
    polled: Instant,
}

/// Starts to answer the polls of other nodes.
pub(crate) fn serve(core: &Arc<Core>, node: &Node) {
    let core = Arc::downgrade(core);
    let outlets = Arc::new(Mutex::new(BTreeMap::new()));
    let all = outlets.clone();
    node.serve(service::INVALIDATIONS, move |_, request| {
        let relay = core.upgrade().and_then(|core| open(&core, &mut lock(&all), &request));
        async move {
            let relay = relay.ok_or("this node has no data of the group")?;
            let _ = timeout(POLL_WAIT, poll_fn(|context| relay.poll_ready(context))).await;
            Ok(relay.take())
        }
    });
    node.spawn(async move {
        loop {
            sleep(IDLE_MAX).await;
            lock(&outlets).retain(|_, outlet| outlet.polled.elapsed() < IDLE_MAX);
        }
    });
}

/// Returns the relay of the feed that a poll names, and opens that feed if it is new.
fn open(core: &Core, outlets: &mut BTreeMap<u64, Outlet>, poll: &[u8]) -> Option<Arc<Relay>> {
    let ([group, token], []) = poll.as_chunks::<8>() else { return None };
    let group = GroupId(u64::from_le_bytes(*group));
    let token = u64::from_le_bytes(*token);
    let redis = core.store(group).filter(|store| store.has_data())?.redis().clone();
    if outlets.get(&token).is_some_and(|outlet| !Arc::ptr_eq(&outlet.redis, &redis)) {
        outlets.remove(&token);
    }

    let new = || Outlet { relay: redis.relays.open(), redis, polled: Instant::now() };
    let outlet = outlets.entry(token).or_insert_with(new);
    outlet.polled = Instant::now();
    Some(outlet.relay.clone())
}
