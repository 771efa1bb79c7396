//! Keeps writes from overtaking the subscriptions that still wait for their feeds.
//!
//! Celery subscribes to a result on one connection and sends the task on another, without waiting
//! for the confirmation. That works with Redis, which subscribes at once. Here a subscription can
//! take several round trips, so later writes from the same host wait for it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use strandline_node::platform::clock::Instant;
use tokio::sync::watch;
use tokio::time::timeout_at;

/// No write waits while a subscription from its host is older than this. A group is then probably
/// down, which must not stop the writes to the other groups.
const AGE_MAX: Duration = Duration::from_secs(1);

/// The subscriptions that this node has received and not yet confirmed.
#[derive(Debug, Default)]
pub(crate) struct PendingSubscriptions {
    /// The time of each arrival, by host and client id.
    arrivals: watch::Sender<BTreeMap<(IpAddr, u64), Instant>>,
    /// The length of `arrivals`, which every command checks.
    count: AtomicUsize,
}

/// Holds back the later writes from a client's host until it is dropped.
#[derive(Debug)]
pub(crate) struct PendingSubscription {
    all: Arc<PendingSubscriptions>,
    key: (IpAddr, u64),
}

impl PendingSubscriptions {
    pub(crate) fn is_empty(&self) -> bool {
        self.count.load(Ordering::Relaxed) == 0
    }

    /// Notes that a client has begun to subscribe. It must have no other pending subscription.
    pub(crate) fn add(self: &Arc<Self>, host: IpAddr, client: u64) -> PendingSubscription {
        let key = (host, client);
        self.arrivals.send_modify(|arrivals| _ = arrivals.insert(key, Instant::now()));
        self.count.fetch_add(1, Ordering::Relaxed);
        PendingSubscription { all: self.clone(), key }
    }

    /// Waits for the subscriptions that have arrived from `host` so far.
    pub(crate) async fn wait_for(&self, host: IpAddr) {
        let oldest = |arrivals: &BTreeMap<(IpAddr, u64), Instant>| {
            arrivals.range((host, 0)..=(host, u64::MAX)).map(|(_, time)| *time).min()
        };

        let now = Instant::now();
        let mut arrivals = self.arrivals.subscribe();
        let Some(first) = oldest(&arrivals.borrow()) else { return };
        let confirmed = arrivals.wait_for(|all| oldest(all).is_none_or(|time| time > now));
        let _ = timeout_at(first + AGE_MAX, confirmed).await;
    }
}

impl Drop for PendingSubscription {
    fn drop(&mut self) {
        self.all.arrivals.send_modify(|arrivals| _ = arrivals.remove(&self.key));
        self.all.count.fetch_sub(1, Ordering::Relaxed);
    }
}
