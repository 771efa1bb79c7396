//! The special states of a connection: transactions, subscriptions, `MONITOR` and tracking. The
//! commands of subscriptions and `MONITOR` are in `pubsub`, and the others are here. The
//! [connection](crate::connection) does the waiting and the delivery.

pub(crate) mod feeds;
mod invalidations;
mod ticket_guard;
pub(crate) mod tracking;
pub(crate) mod transaction;

pub(crate) use ticket_guard::TicketGuard;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use strandline_redis::clients::{Subscriber, Topic};

use crate::clients::ClientState;
use crate::clients::pubsub::feeds::Feeds;
use crate::core::Core;
use crate::core::client::Client;
use crate::core::memory::{Account, UNCOUNTED_LEN};

impl ClientState {
    /// Returns the bytes that the client's earlier commands have left in its session or its proxy.
    pub(crate) fn kept_len(&self) -> usize {
        self.session.held_len() + self.proxy.as_ref().map_or(0, |proxy| proxy.kept_len())
    }

    /// Returns whether the client may keep `len` more bytes.
    pub(crate) fn may_keep(&self, core: &Core, client: &Client, len: usize) -> bool {
        let own = self.kept_len();
        if own + len <= UNCOUNTED_LEN || client.no_evict.load(Ordering::Relaxed) {
            return true;
        }

        let memory = &core.client_memory;
        memory.may_keep(own, len) && memory.may_user_keep(self.account(), len)
    }

    /// Returns the account of the connection's user.
    pub(crate) fn account(&self) -> Account {
        Account::of(self.login.user().map_or("", |user| user.name()))
    }
}

/// A task that serves one connection on its thread. Dropping this ends it.
#[derive(Debug)]
pub(crate) struct Task(tokio::task::JoinHandle<()>);

impl Task {
    pub(crate) fn spawn(task: impl Future<Output = ()> + 'static) -> Self {
        Self(tokio::task::spawn_local(task))
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The transaction and the subscriptions of one connection.
#[derive(Debug, Default)]
pub struct Session {
    /// The commands since `MULTI`, or `None` outside a transaction.
    pub(crate) queue: Option<transaction::Queue>,
    pub(crate) watches: transaction::Watches,
    /// `None` until the first subscription or `MONITOR`.
    pub(crate) subscriber: Option<Subscriber>,
    /// The feeds that the subscriptions need, if any.
    pub(crate) feeds: Option<Arc<Feeds>>,
    pub(crate) is_monitor: bool,
    /// Brings the commands of the other nodes to a monitor on the forward port.
    pub(crate) monitor_feed: Option<Task>,
    /// Set by `CLIENT TRACKING ON`.
    pub(crate) tracker: Option<Box<tracking::Tracker>>,
    /// The tracking token of the client for which a proxy has opened this connection, or 0.
    pub(crate) proxied_token: u64,
    /// The version of the login against which the subscriptions were last checked.
    pub(crate) checked_version: u64,
}

impl Session {
    /// Returns whether the client is between `MULTI` and `EXEC`.
    pub fn in_transaction(&self) -> bool {
        self.queue.is_some()
    }

    /// Returns whether the client watches any key.
    pub(crate) fn is_watching(&self) -> bool {
        !self.watches.is_empty()
    }

    /// Returns whether the client has any subscription.
    pub fn is_subscribed(&self) -> bool {
        self.subscriber.as_ref().is_some_and(Subscriber::is_subscribed)
    }

    /// Returns the bytes that the transaction, the watches, the subscriptions and the tracker hold.
    pub(crate) fn held_len(&self) -> usize {
        self.transaction_len()
            + self.subscriber.as_ref().map_or(0, Subscriber::held_len)
            + self.tracker.as_ref().map_or(0, |tracker| tracker.held_len())
    }

    /// Returns whether the client has missed messages and must be disconnected.
    pub(crate) fn has_overflowed(&self) -> bool {
        self.subscriber.as_ref().is_some_and(Subscriber::has_overflowed)
    }

    /// Ends the transaction, the watches, the subscriptions, the tracking and `MONITOR`.
    pub fn reset(&mut self, client: &Client) {
        *self = Self::default();
        self.report(client);
    }

    /// Updates the client's line of `CLIENT LIST`.
    pub(crate) fn report(&self, client: &Client) {
        let mut activity = client.activity();
        activity.queued = self.queue.as_ref().map(transaction::Queue::len);
        activity.is_monitor = self.is_monitor;
        activity.tracking = self.tracker.as_ref().map(|tracker| tracker.options);
        activity.subscriptions = Topic::ALL
            .map(|topic| self.subscriber.as_ref().map_or(0, |one| one.names(topic).len()));
    }
}
