//! A subscriber gets each acknowledged message once and in order, until it is disconnected.

use std::collections::BTreeSet;
use std::sync::Mutex;

use strandline_node::platform::thread::{beside, lock};

use super::{Audience, PASSWORD};
use crate::world::below;

/// Whether each message so far has been acknowledged. A message is its index.
type Published = Mutex<Vec<bool>>;

struct Subscription {
    /// The first message that was sent after the confirmation.
    first: usize,
    received: Vec<usize>,
}

pub(super) fn check(audience: &Audience) {
    let published = &Published::default();
    let listen = || {
        let mut all = Vec::new();
        while audience.continues_after(200) {
            all.extend(subscribe(audience, published));
        }
        all
    };
    let (_, (one, other)) =
        beside("publisher", || publish(audience, published), || beside("listener", listen, listen));

    let is_acknowledged = lock(published);
    for Subscription { first, mut received } in one.into_iter().flatten().chain(other) {
        let distinct: BTreeSet<_> = received.iter().collect();
        assert_eq!(distinct.len(), received.len(), "a message came twice: {received:?}");

        received.retain(|number| *number >= first && is_acknowledged[*number]);
        let due = (first..is_acknowledged.len()).filter(|number| is_acknowledged[*number]);
        let due: Vec<_> = due.take(received.len()).collect();
        assert_eq!(received, due, "a subscriber has missed a message");
    }
}

/// Publishes through one connection at a time, because only that gives the messages an order.
fn publish(audience: &Audience, published: &Published) {
    let mut connection = None;
    while audience.continues_after(200) {
        connection = connection.or_else(|| audience.log_in_anywhere(PASSWORD));
        let Some(client) = &mut connection else { continue };

        let number = lock(published).len();
        lock(published).push(false);
        let reply = client.ask(&format!("publish news {number}"));
        tracing::debug!(number, reply, "TEST: published");
        if reply.parse::<u64>().is_ok() {
            lock(published)[number] = true;
        } else {
            connection = None;
        }
    }
}

fn subscribe(audience: &Audience, published: &Published) -> Option<Subscription> {
    let mut client = audience.log_in_anywhere(PASSWORD)?;
    if client.ask("subscribe news") != "subscribe news 1" {
        return None;
    }

    let mut subscription = Subscription { first: lock(published).len(), received: Vec::new() };
    while below(50) > 0 && audience.continues_after(1) {
        let reply = client.reply();
        let Some(number) = reply.strip_prefix("message news ") else { break };
        subscription.received.push(number.parse().unwrap());
    }
    Some(subscription)
}
