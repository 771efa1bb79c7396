//! A subscriber gets each acknowledged message once, and those of one connection in order.
//!
//! Only a failure can make it miss one, and it must then be disconnected. The node that has sent the
//! message reveals the loss when it is reachable again. Until then, later messages from other nodes
//! can arrive. If that node stops first, the loss can go unnoticed.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

use strandline_node::platform::thread::{beside, lock};

use super::faults::Outage;
use super::{Audience, PASSWORD};
use crate::world::{below, now};

/// The longest time for which an acknowledged message is on its way in a healthy cluster.
const FLIGHT_MAX: Duration = Duration::from_millis(50);
/// The longest time that a healthy cluster needs to reveal a loss.
const NOTICE_MAX: Duration = Duration::from_millis(500);

/// When each message so far has been acknowledged, if it has. A message is its index.
type Published = Mutex<Vec<Option<Duration>>>;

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

    for subscription in one.into_iter().flatten().chain(other) {
        subscription.check(&lock(published), &lock(&audience.outages));
    }
}

impl Subscription {
    fn check(self, acknowledged: &[Option<Duration>], outages: &[Outage]) {
        let Self { first, mut received } = self;
        let distinct: BTreeSet<_> = received.iter().collect();
        assert_eq!(distinct.len(), received.len(), "a message came twice: {received:?}");

        // The publisher takes another connection after each message that is not acknowledged.
        received.retain(|number| *number >= first && acknowledged[*number].is_some());
        for (position, &number) in received.iter().enumerate() {
            for earlier in (first..number).rev().take_while(|one| acknowledged[*one].is_some()) {
                let is_late = received[position..].contains(&earlier);
                assert!(!is_late, "message {earlier} came out of order: {received:?}");
            }
        }

        let Some(&last) = received.iter().max() else { return };
        for missed in (first..last).filter(|number| !received.contains(number)) {
            let Some(time) = acknowledged[missed] else { continue };
            assert!(
                acknowledged[last] < loss_revealed_by(time, outages),
                "a subscriber has missed message {missed} of {time:?}: {received:?}"
            );
        }
    }
}

/// Returns when the loss of a message that was acknowledged at `time` must have been revealed, or
/// `None` if it must not be lost.
fn loss_revealed_by(time: Duration, outages: &[Outage]) -> Option<Duration> {
    let mut deadline = None;
    for outage in outages.iter().filter(|outage| outage.time.end >= time) {
        if outage.time.start > deadline.unwrap_or(time + FLIGHT_MAX) {
            break;
        }
        if outage.has_stopped_node && outage.time.start + FLIGHT_MAX >= time {
            return Some(Duration::MAX);
        }
        deadline = Some(outage.time.end + NOTICE_MAX);
    }
    deadline
}

/// Publishes through one connection at a time, because only that gives the messages an order.
fn publish(audience: &Audience, published: &Published) {
    let mut connection = None;
    while audience.continues_after(200) {
        connection = connection.or_else(|| audience.log_in_anywhere(PASSWORD));
        let Some(client) = &mut connection else { continue };

        let number = lock(published).len();
        lock(published).push(None);
        let reply = client.ask(&format!("publish news {number}"));
        tracing::debug!(number, reply, "TEST: published");
        if reply.parse::<u64>().is_ok() {
            lock(published)[number] = Some(now());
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
