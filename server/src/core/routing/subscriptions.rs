//! Tells every node about the subscriptions on the others.
//!
//! Each node opens a stream to every other one. It gets that node's client ports, all its
//! subscriptions, and from then on their changes. `PUBLISH` and `PUBSUB` therefore count all
//! subscribers without a round trip. A subscription is confirmed only when it is
//! [announced](Subscriptions::announced).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strandline_node::{Node, NodeId};
use strandline_redis::clients::{Broker, Topic};
use tokio::time::{sleep, timeout};

use super::peers::own_ports;
use crate::core::Core;
use crate::peers::{ANSWER_MAX, Answers, Bytes, Purpose, Service, Stream, encode, while_up};
use crate::sync::{Watched, lock};

/// The pause before a stream that has failed is opened again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// A stream starts again if this many bytes of changes wait for it.
const BACKLOG_LEN_MAX: usize = 16 << 20;
/// A message of the first subscriptions takes no further one once it has this many bytes.
const MESSAGE_LEN: usize = 1 << 20;

/// The first message has the ports, and each later one a series of [`Count`]s.
#[derive(Serialize, Deserialize)]
struct SubscriptionFeed;

impl Purpose for SubscriptionFeed {
    const SERVICE: Service = Service::SubscriptionFeed;
}

/// A database, a [`Topic`], a name, and the number of its subscribers on the sending node.
type Count<'a> = (&'a str, u8, Bytes, usize);

fn encode_count(database: &str, topic: Topic, name: &[u8], count: usize) -> Vec<u8> {
    let count: Count<'_> = (database, topic as u8, Bytes(name.to_vec()), count);
    encode(&count)
}

/// The changes that one other node has yet to apply.
#[derive(Debug, Default)]
struct Backlog {
    unsent: Vec<u8>,
    /// The numbers of the changes since the stream began, and of those that the node has applied.
    changes: u64,
    applied: u64,
    /// Whether the stream has ended, or a client has waited for it in vain since its last progress.
    is_stalled: bool,
}

/// The other nodes that follow this node's subscriptions.
#[derive(Debug, Default)]
pub(crate) struct Subscriptions(Mutex<BTreeMap<NodeId, Weak<Watched<Backlog>>>>);

impl Subscriptions {
    /// Announces the changes in the `broker` of a database from now on.
    pub(crate) fn watch(self: &Arc<Self>, database: &str, broker: &Broker) {
        let all = self.clone();
        let database = database.to_owned();
        broker.on_change(move |topic, name, count| {
            for backlog in lock(&all.0).values().filter_map(Weak::upgrade) {
                backlog.update(|backlog| {
                    backlog.changes += 1;
                    if backlog.unsent.len() < BACKLOG_LEN_MAX {
                        backlog.unsent.extend(encode_count(&database, topic, name, count));
                    }
                });
            }
        });
    }

    /// Waits until the other nodes know of all changes so far, apart from those that do not answer.
    pub(crate) async fn announced(&self, node: &Node) {
        let peers = lock(&self.0).keys().copied().collect();
        let wait_for = |peer| async move {
            let backlog = lock(&self.0).get(&peer)?.upgrade()?;
            let wanted = backlog.lock().changes;
            let applied = backlog.until(|backlog| backlog.applied >= wanted || backlog.is_stalled);

            let in_time = async { timeout(ANSWER_MAX, applied).await.ok() };
            if while_up(node, peer, Duration::ZERO, in_time).await.is_none() {
                backlog.update(|backlog| backlog.is_stalled = true);
            }
            Some(())
        };
        Answers::gather(peers, wait_for).await;
    }
}

/// Starts to announce this node's subscriptions, and to follow those of the others.
pub(crate) fn attach(core: &Arc<Core>, node: &Node) {
    core.streams.accept(node, core, |core, stream, SubscriptionFeed| {
        // The backlog begins before the subscriptions are read. A change that is in both does no
        // harm, because it is a count and not a difference.
        let backlog = Arc::new(Watched::new(Backlog::default()));
        lock(&core.subscriptions.0).insert(stream.peer(), Arc::downgrade(&backlog));
        let first = first_messages(core);

        Some(async move {
            announce(&stream, first, &backlog).await;
            backlog.update(|backlog| backlog.is_stalled = true);
        })
    });
    node.spawn(follow_all(Arc::downgrade(core), node.clone()));
}

fn first_messages(core: &Core) -> Vec<Vec<u8>> {
    let mut messages = vec![encode(&own_ports(core))];
    let mut message = Vec::new();
    for (database, broker) in core.brokers() {
        for (topic, counts) in Topic::ALL.into_iter().zip(broker.counts()) {
            for (name, count) in counts {
                message.extend(encode_count(&database, topic, &name, count));
                if message.len() >= MESSAGE_LEN {
                    messages.push(std::mem::take(&mut message));
                }
            }
        }
    }

    messages.push(message);
    messages
}

/// Sends the `first` messages and then the changes, until the stream ends.
async fn announce(stream: &Stream, first: Vec<Vec<u8>>, backlog: &Watched<Backlog>) -> Option<()> {
    for message in first {
        stream.send(message).await?;
    }

    loop {
        stream.while_open(backlog.until(|backlog| !backlog.unsent.is_empty())).await?;
        let (message, changes) = {
            let mut backlog = backlog.lock();
            (std::mem::take(&mut backlog.unsent), backlog.changes)
        };
        if message.len() >= BACKLOG_LEN_MAX {
            return None;
        }

        stream.send(message).await?;
        backlog.update(|backlog| {
            backlog.applied = changes;
            backlog.is_stalled = false;
        });
    }
}

/// Follows each node from when it enters the map. Node ids are never used again.
async fn follow_all(core: Weak<Core>, node: Node) {
    let mut maps = node.watch_map();
    let mut followed = BTreeSet::from([node.id()]);
    loop {
        let map = maps.borrow_and_update().clone();
        for peer in map.iter().flat_map(|map| map.nodes.keys()) {
            if followed.insert(*peer) {
                node.spawn(follow(core.clone(), node.clone(), *peer));
            }
        }
        if maps.changed().await.is_err() {
            return;
        }
    }
}

/// Keeps what this node knows about `peer` up to date, until the peer leaves the cluster.
async fn follow(core: Weak<Core>, node: Node, peer: NodeId) {
    while node.map().is_some_and(|map| map.nodes.contains_key(&peer))
        && let Some(streams) = core.upgrade().map(|core| core.streams.clone())
    {
        // A broker exists only while it is used, and must not forget the peer's subscriptions.
        let mut brokers = BTreeMap::new();
        if let Some(stream) = streams.open(&node, peer, SubscriptionFeed).await {
            apply(&core, &stream, &mut brokers).await;
        }

        // No message reaches the subscribers of a node that cannot be reached.
        for broker in brokers.into_values() {
            broker.forget_remote(peer.0);
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Applies the messages of a stream until it ends, and keeps the `brokers` that have its counts.
async fn apply(
    core: &Weak<Core>,
    stream: &Stream,
    brokers: &mut BTreeMap<String, Arc<Broker>>,
) -> Option<()> {
    let ports = postcard::from_bytes(&stream.receive().await?).ok()?;
    core.upgrade()?.peers.set_ports(stream.peer(), ports);

    loop {
        let message = stream.receive().await?;
        let core = core.upgrade()?;

        let mut rest = &message[..];
        while !rest.is_empty() {
            let ((database, topic, Bytes(name), count), after): (Count<'_>, _) =
                postcard::take_from_bytes(rest).ok()?;
            rest = after;

            let topic = *Topic::ALL.get(usize::from(topic))?;
            let broker = brokers.entry(database.into()).or_insert_with(|| core.broker_of(database));
            if !broker.set_remote(stream.peer().0, topic, name, count) {
                brokers.remove(database);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_has_a_fixed_encoding() {
        assert_eq!(encode_count("d", Topic::Shard, b"c", 3), b"\x01d\x02\x01c\x03");
    }
}
