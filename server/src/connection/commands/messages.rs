//! Orders changes of subscriptions against published messages, on a node of a cluster.
//!
//! On a single server, a subscriber gets exactly the messages that are published after its
//! `SUBSCRIBE`. In a cluster, messages and subscriptions take time to reach other nodes. A command
//! that adds or removes subscriptions therefore takes four steps:
//!
//! 1. It takes its [turns](Turn). A turn is a place in a queue of this node, which holds back the
//!    later commands that could publish.
//! 2. It waits until the earlier messages have reached this node.
//! 3. It changes the subscriptions, and lets the later commands continue.
//! 4. Its reply is held back until the other nodes know of the change.
//!
//! Consecutive commands of a pipeline share the waits. No turn is held while the connection waits
//! for its client.

use std::time::Duration;

use strandline_disk::canary;
use strandline_node::platform::clock::Instant;
use strandline_redis::clients::NotifyFlags;
use strandline_redis::commands::{Command, Trait};
use strandline_redis::resp::{Args, Reply};
use tokio::time::timeout;

use super::encode_failure;
use crate::clients::Context;
use crate::clients::pubsub::feeds::{FeedEnds, Interest, Pending, Turn, flush_if_drained};
use crate::clients::pubsub::{add_subscriptions, remove_subscriptions};
use crate::cluster::relay;
use crate::connection::{Connection, Step};
use crate::core::CommandId;
use crate::core::routing::UNKNOWN;
use crate::proxy::encode_error;

/// After this time or a longer write timeout, the rest of a series takes new turns.
const SERIES_MAX: Duration = Duration::from_secs(1);

/// The place of a connection's requests among those of the other clients.
#[derive(Debug, Default)]
pub(in crate::connection) enum Place {
    /// They have not needed one.
    #[default]
    None,
    /// They have this number, and a turn if they include a message.
    Writing { number: u64, turn: Option<Turn> },
    /// They change subscriptions.
    Subscribing(Box<Series>),
}

/// Consecutive commands that change subscriptions.
#[derive(Debug)]
pub(in crate::connection) struct Series {
    caught_up: Instant,
    ends: FeedEnds,
    change: Option<[Turn; 2]>,
    _announcement: Turn,
}

impl Place {
    /// Returns whether the output may have confirmations that must not be sent yet.
    pub(in crate::connection) fn is_subscribing(&self) -> bool {
        matches!(self, Self::Subscribing(_))
    }

    /// Lets subscriptions pass the connection's messages, which are complete or may wait for long.
    pub(in crate::connection) fn end_writing(&mut self) {
        if let Self::Writing { .. } = self {
            *self = Self::None;
        }
    }
}

/// Returns whether a command adds or removes subscriptions that concern other nodes.
pub(in crate::connection) fn changes_subscriptions(
    connection: &Connection,
    command: &Command,
) -> bool {
    let Connection { server, state, .. } = connection;
    let removes = command.has(Trait::Unsubscribes) || command.name == "reset";
    (command.has(Trait::Subscribes) || removes && state.session.is_subscribed())
        && server.node().is_some()
        && !state.is_sentinel
}

/// Returns a turn for the current request while it waits for the users, if it subscribes.
pub(in crate::connection) fn keep_place(connection: &Connection) -> Option<Turn> {
    let command = CommandId::for_client(connection.input.args().at(0))?.command();
    let turns = &connection.server.message_feeds.turns;
    let database = connection.state.route.database();
    let take = || turns.take(database, Pending::Admission, turns.draw_number());
    command.has(Trait::Subscribes).then(take)
}

/// Takes the first two steps for the current request, which changes subscriptions.
pub(in crate::connection) async fn begin_series(connection: &mut Connection) {
    connection.gate.skip_timing();
    connection.place.end_writing();
    connection.send_what_fits();
    connection.reads.release_view();

    let Connection { server, client, state, .. } = &*connection;
    let turns = &server.message_feeds.turns;
    let number = turns.draw_number();
    let take = |kind| turns.take(state.route.database(), kind, number);
    let change = [Pending::Subscription, Pending::SubscriptionFrom(client.address.ip())].map(take);
    let _announcement = take(Pending::Announcement);

    // A node that cannot catch up continues with the messages that it has.
    let earlier_messages = turns.wait(state.route.database(), Pending::Message, number);
    let _ = timeout(server.write_timeout(), earlier_messages).await;
    if state.route.is_direct() {
        let _ = connection.make_readable().await;
    } else if state.route.is_sharded() {
        let _ = timeout(server.write_timeout(), relay::catch_up(&server.cluster)).await;
    }

    let series = Series {
        caught_up: Instant::now(),
        ends: FeedEnds::default(),
        change: Some(change),
        _announcement,
    };
    connection.place = Place::Subscribing(Box::new(series));
    connection.forget_state();
}

/// Takes the last step of a series.
pub(in crate::connection) async fn end_series(connection: &mut Connection) {
    let Place::Subscribing(series) = &mut connection.place else { return };
    series.change = None;

    let node = connection.server.node().expect("only a node of a cluster begins a series");
    if !canary!("server/subscription-confirmed-early") {
        connection.server.subscriptions.announced(node).await;
    }
    connection.place = Place::None;
    connection.forget_state();
}

/// Executes a subscription command that needs feeds. Returns false if the connection must close.
pub(in crate::connection) async fn change_subscriptions(
    connection: &mut Connection,
    args: Args<'_>,
    interest: &Interest,
) -> bool {
    let Connection { server, client, state, output, place, .. } = connection;
    let alone = FeedEnds::default();
    let ends = if let Place::Subscribing(series) = place { &series.ends } else { &alone };
    let feeds = server.message_feeds.followed.feeds_of(&server.core, state.route.database());
    let caught_up = feeds.catch_up(&server.core, &server.message_feeds, interest, ends).await;

    let mut reply = Reply::new(output, state.protocol);
    let context = &mut Context { core: &server.core, client, state };
    if CommandId::of(args.at(0)).command().has(Trait::Unsubscribes) {
        return remove_subscriptions(context, args, &mut reply);
    }

    match caught_up.map(|()| add_subscriptions(context, args, &mut reply)) {
        Ok(Ok(())) => state.session.feeds = Some(feeds),
        Ok(Err(failure)) => output.extend(encode_failure(server, failure)),
        Err(text) => output.extend(encode_error(text)),
    }
    connection.count_memory();
    true
}

/// Returns a step if the current request must wait for earlier changes of subscriptions.
pub(in crate::connection) fn keep_behind_subscriptions(
    connection: &mut Connection,
) -> Option<Step> {
    let command = CommandId::for_client(connection.input.args().at(0))?.command();
    if let Place::Subscribing(series) = &connection.place {
        let limit = SERIES_MAX.max(connection.server.write_timeout());
        let continues =
            changes_subscriptions(connection, command) && series.caught_up.elapsed() < limit;
        return (!continues).then_some(Step::EndSeries);
    }

    let kind = must_follow(connection, command)?;

    // The requests that were held back notice the confirmation of the users in any order.
    let turns = &connection.server.message_feeds.turns;
    if turns.is_behind(connection.state.route.database(), Pending::Admission, u64::MAX)
        && connection.server.users.are_confirmed()
    {
        return Some(Step::AwaitTurn(Pending::Admission, turns.draw_number()));
    }

    let number = take_place(connection, command);
    let turns = &connection.server.message_feeds.turns;
    let is_behind = turns.is_behind(connection.state.route.database(), kind, number);
    is_behind.then_some(Step::AwaitTurn(kind, number))
}

/// Returns what a command must not overtake. A proxy has done the waiting for its lanes.
fn must_follow(connection: &Connection, command: &Command) -> Option<Pending> {
    let Connection { server, client, state, .. } = connection;
    let publishes = command.has(Trait::Publishes);
    let may_publish = publishes || command.runs_script() || command.has(Trait::Commits);
    let is_counted_elsewhere = if state.route.is_direct() {
        !publishes && state.route.get().is_some_and(|store| !store.is_leader())
    } else {
        state.proxy.is_some()
    };
    let has_events = || command.may_write() && server.broker.flags() != NotifyFlags::default();

    if state.is_proxied {
        None
    } else if may_publish && is_counted_elsewhere {
        // Another node may count the receivers.
        Some(Pending::Announcement)
    } else if may_publish || command.name == "pubsub" || has_events() {
        Some(Pending::Subscription)
    } else {
        // Celery subscribes to a result and then pushes the task, whose worker can use any node.
        command.may_write().then(|| Pending::SubscriptionFrom(client.address.ip()))
    }
}

/// Returns the number of the connection's requests, and takes a turn if `command` is a message.
fn take_place(connection: &mut Connection, command: &Command) -> u64 {
    let Connection { server, state, place, .. } = connection;
    let turns = &server.message_feeds.turns;
    if let Place::None = place {
        *place = Place::Writing { number: turns.draw_number(), turn: None };
    }

    let Place::Writing { number, turn } = place else { unreachable!("the series has ended") };
    if command.has(Trait::Publishes) && turn.is_none() {
        *turn = Some(turns.take(state.route.database(), Pending::Message, *number));
    }
    *number
}

/// Makes later subscriptions wait for a command that joins a batch, if it is a message.
pub(in crate::connection) fn note_collected(connection: &mut Connection, command: &Command) {
    if command.has(Trait::Publishes)
        && !connection.state.is_proxied
        && connection.server.node().is_some()
    {
        take_place(connection, command);
    }
}

/// Completes the earlier requests, and waits for the turns of this kind before `number`.
pub(in crate::connection) async fn await_turn(
    connection: &mut Connection,
    kind: Pending,
    number: u64,
) {
    connection.gate.skip_timing();
    connection.commit_batch().await;
    connection.send_what_fits();
    connection.reads.release_view();

    let started = Instant::now();
    let database = connection.state.route.database();
    connection.server.message_feeds.turns.wait(database, kind, number).await;
    connection.close_if_abandoned(started).await;
    connection.forget_state();
}

/// Executes `PUBLISH` in a sharded database, and returns the reply.
pub(super) async fn publish(connection: &mut Connection, args: Args<'_>) -> Vec<u8> {
    if connection.server.shutdown.is_removed() {
        connection.leave().await;
    }

    let Connection { server, state, .. } = &*connection;
    let channel = args.at(1);
    let payload = args.at(2);
    server.message_feeds.backpressure.admit(server, channel.len() + payload.len()).await;

    match state.count_receivers(server, args, usize::MAX) {
        Ok(count) => {
            relay::publish(&server.cluster, state.route.database(), channel, payload);
            if let Some(node) = server.node()
                && !flush_if_drained(node).await
            {
                server.stats.count_error(UNKNOWN);
                return encode_error(UNKNOWN);
            }
            connection.encode_reply(|reply| reply.count(count))
        }
        Err(error) => encode_failure(server, error.into()),
    }
}
