//! Keeps subscriptions and messages in the order in which this node has received them.
//!
//! Many clients subscribe on one connection and publish on another, without waiting for the
//! confirmation. That works with Redis, which executes each command at once. Here both can take
//! round trips to other nodes. A command therefore holds a numbered [`Turn`] while it is under way,
//! and the commands that must follow it wait. They wait only for lower numbers, and never in a cycle.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use crate::sync::Watched;

/// Something that is under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pending {
    /// A message that has no reply yet.
    Message,
    /// A subscription that waits until the node has confirmed its users.
    Admission,
    /// A change of subscriptions that has not been made yet.
    Subscription,
    /// The same, by a client on this host.
    SubscriptionFrom(IpAddr),
    /// A change of subscriptions that the other nodes do not know yet.
    Announcement,
}

/// A checksum of the database's name, the kind and the number. A collision only adds waits.
type Key = (u32, Pending, u64);

fn key_of(database: &str, kind: Pending, number: u64) -> Key {
    (crc32fast::hash(database.as_bytes()), kind, number)
}

fn has_earlier(held: &BTreeSet<Key>, key: Key) -> bool {
    held.range((key.0, key.1, 0)..key).next().is_some()
}

/// The turns that the clients of a node hold.
#[derive(Debug, Default)]
pub(crate) struct Turns {
    held: Watched<BTreeSet<Key>>,
    next_number: AtomicU64,
    /// The number of those that are not for messages, which every command checks.
    subscriptions: AtomicUsize,
}

impl Turns {
    pub(crate) fn has_subscriptions(&self) -> bool {
        self.subscriptions.load(Ordering::Relaxed) > 0
    }

    /// Returns the number of a command that arrives now.
    pub(crate) fn draw_number(&self) -> u64 {
        self.next_number.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn take(self: &Arc<Self>, database: &str, kind: Pending, number: u64) -> Turn {
        let key = key_of(database, kind, number);
        let is_new = self.held.lock().insert(key);
        assert!(is_new, "a number has one turn of each kind");

        if kind != Pending::Message {
            self.subscriptions.fetch_add(1, Ordering::Relaxed);
        }
        Turn { all: self.clone(), key }
    }

    /// Returns whether a turn of this kind with a lower number is held.
    pub(crate) fn is_behind(&self, database: &str, kind: Pending, number: u64) -> bool {
        has_earlier(&self.held.lock(), key_of(database, kind, number))
    }

    /// Waits while [`is_behind`](Self::is_behind) holds.
    pub(crate) async fn wait(&self, database: &str, kind: Pending, number: u64) {
        let key = key_of(database, kind, number);
        self.held.until(|held| !has_earlier(held, key)).await;
    }
}

/// Holds back later commands until it is dropped.
#[derive(Debug)]
pub(crate) struct Turn {
    all: Arc<Turns>,
    key: Key,
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.all.held.update(|held| _ = held.remove(&self.key));
        if self.key.1 != Pending::Message {
            self.all.subscriptions.fetch_sub(1, Ordering::Relaxed);
        }
    }
}
