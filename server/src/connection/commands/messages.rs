//! The subscriptions and the messages that must wait for other nodes.

use strandline_redis::commands::Trait;
use strandline_redis::resp::{Args, Reply};

use super::encode_failure;
use crate::clients::Context;
use crate::clients::message_feeds::Interest;
use crate::clients::state::pubsub::{add_subscriptions, topic_of};
use crate::cluster::relay;
use crate::connection::{Connection, Step};
use crate::core::CommandId;
use crate::proxy::encode_error;

/// Executes a subscription command that needs feeds.
pub(in crate::connection) async fn subscribe(connection: &mut Connection, args: Args<'_>) {
    let Connection { server, client, state, output, subscribing, .. } = connection;
    subscribing
        .get_or_insert_with(|| server.message_feeds.pending.add(client.address.ip(), client.id));

    let interest = Interest::of(state.route.is_sharded(), topic_of(args).0, args);
    let interest = interest.expect("the handler has found that the command needs feeds");

    let database = state.route.database();
    let feeds = server.message_feeds.followed.feeds_of(&server.core, database);
    if let Err(text) = feeds.catch_up(&server.core, &server.message_feeds, &interest).await {
        return output.extend(encode_error(text));
    }

    let mut reply = Reply::new(output, state.protocol);
    match add_subscriptions(&mut Context { core: &server.core, client, state }, args, &mut reply) {
        Ok(()) => state.session.feeds = Some(feeds),
        Err(failure) => output.extend(encode_failure(server, failure)),
    }
    connection.count_memory();
}

/// Returns a step if the current request is a write that could overtake a pending subscription.
pub(in crate::connection) fn keep_behind_subscriptions(
    connection: &mut Connection,
) -> Option<Step> {
    let command = CommandId::for_client(connection.input.args().at(0))?.command();
    if !command.has(Trait::Subscribes) && !command.has(Trait::Unsubscribes) {
        connection.subscribing = None;
    }

    // A proxy has done the waiting for its lanes.
    let is_exempt = connection.has_awaited_subscriptions || connection.state.is_proxied;
    let writes = command.may_write() || command.has(Trait::Publishes) || command.name == "exec";
    (writes && !is_exempt).then_some(Step::AwaitSubscriptions)
}

/// Completes the earlier requests, and waits for the subscriptions from the client's host.
pub(in crate::connection) async fn await_subscriptions(connection: &mut Connection) {
    connection.gate.skip_timing();
    connection.commit_batch().await;
    connection.reads.release_view();
    connection.server.message_feeds.pending.wait_for(connection.client.address.ip()).await;
    connection.has_awaited_subscriptions = true;
    connection.forget_state();
}

/// Executes `PUBLISH` in a sharded database, and returns the reply.
pub(super) async fn publish(connection: &Connection, args: Args<'_>) -> Vec<u8> {
    let Connection { server, state, .. } = connection;
    let channel = args.at(1);
    let payload = args.at(2);
    server.message_feeds.backpressure.admit(server, channel.len() + payload.len()).await;

    match state.count_receivers(server, args, usize::MAX) {
        Ok(count) => {
            relay::publish(&server.cluster, state.route.database(), channel, payload);
            connection.encode_reply(|reply| reply.count(count))
        }
        Err(error) => encode_failure(server, error.into()),
    }
}
