//! The subscriptions and the messages that must wait for other nodes.

use strandline_redis::resp::{Args, Reply};

use super::encode_failure;
use crate::clients::Context;
use crate::clients::message_feeds::Interest;
use crate::clients::state::pubsub::{add_subscriptions, topic_of};
use crate::cluster::relay;
use crate::connection::Connection;
use crate::proxy::encode_error;

/// Executes a subscription command that needs feeds.
pub(in crate::connection) async fn subscribe(connection: &mut Connection, args: Args<'_>) {
    let Connection { server, client, state, output, .. } = connection;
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
