//! The subscription commands, `PUBSUB` and `MONITOR`.

use std::task::Poll;

use strandline_redis::clients::{
    OwnedArgs, Subscriber, Supply, Topic, check_channel, listed_len, subscribed_len,
};
use strandline_redis::commands::{describe_subscribers, table};
use strandline_redis::error::{CommandError, Failure};
use strandline_redis::resp::{Args, Reply};
use strandline_redis::state::budget::Budget;
use strandline_replication::cluster::DEFAULT_DATABASE;

use crate::clients::pubsub::feeds::Interest;
use crate::clients::state::Session;
use crate::clients::{Context, Next, Result, coded_error, error};
use crate::core::memory::NO_ROOM;
use crate::core::slow;

impl Context<'_> {
    /// Returns what must serve the client's subscriptions. Feeds do on `forward-port`,
    /// unless one replica on this node gets all messages of the database. That of a named database
    /// can be moved away, which only a feed outlasts. So can the home of spread prefixes.
    fn supply(&self) -> Supply {
        let route = &self.state.route;
        match self.state.session.subscriber.as_ref().filter(|one| one.is_subscribed()) {
            Some(subscriber) => subscriber.supply(),
            None if self.state.is_sentinel => Supply::Node,
            None => {
                let has_all =
                    route.is_direct() && route.get().is_some_and(|store| store.has_data());
                let is_enough = has_all && route.database() == DEFAULT_DATABASE;
                let needs_feeds = route.needs_proxy()
                    || route.broker(self.core).is_handed_over()
                    || self.state.is_forward_port && !is_enough;
                if needs_feeds { Supply::Feeds } else { Supply::Replicas }
            }
        }
    }

    /// Refuses subscriptions that would slow all publishers, or that other nodes could not count.
    fn check_subscriptions(&self, topic: Topic, args: Args<'_>) -> Result<()> {
        let broker = self.state.route.broker(self.core);
        if topic == Topic::Pattern {
            for channel in args.from(1) {
                check_channel(channel)?;
            }
            broker.check_patterns(args.from(1))?;
        }

        let new = args.from(1).filter(|name| broker.subscribers(topic, name) == 0);
        let all = self.core.brokers();
        let lengths = all.iter().map(|(_, one)| one.names_len()).chain(new.map(listed_len));
        if lengths.sum::<usize>() > self.core.config().channel_names_len_max() {
            let reason = "the clients of this node subscribe to too many different channels";
            return Err(error(reason));
        }
        Ok(())
    }

    /// Returns the names that a subscription command concerns.
    fn names_of(&mut self, args: Args<'_>) -> Vec<Vec<u8>> {
        match args.len() {
            1 => self.subscriber().names(topic_of(args).0).iter().cloned().collect(),
            _ => args.from(1).map(<[u8]>::to_vec).collect(),
        }
    }

    /// Returns the wait for the feeds that a subscription command needs, if there are any.
    fn wait_for_feeds(&mut self, args: Args<'_>) -> Option<Next> {
        let supply = self.subscriber().supply();
        let is_handed_over = || self.state.route.broker(self.core).is_handed_over();
        let uses_feeds = supply == Supply::Feeds || supply == Supply::Replicas && is_handed_over();
        if !uses_feeds {
            return None;
        }

        let names = self.names_of(args);
        let interest = Interest::of(self.state.route.is_sharded(), topic_of(args).0, &names)?;
        Some(Next::Subscribe(OwnedArgs::new(args.from(0)), Box::new(interest)))
    }

    fn subscriber(&mut self) -> &mut Subscriber {
        let broker = self.state.route.broker(self.core);
        let id = self.client.id;
        self.state.session.subscriber.get_or_insert_with(|| Subscriber::new(broker.clone(), id))
    }
}

/// Returns the kind of subscription that a command changes, and the command's name in lower case.
pub(crate) fn topic_of(args: Args<'_>) -> (Topic, Vec<u8>) {
    let name = table::own_name(args.at(0)).as_bytes().to_vec();
    let topic = match &name[..] {
        b"psubscribe" | b"punsubscribe" => Topic::Pattern,
        b"ssubscribe" | b"sunsubscribe" | b"spublish" => Topic::Shard,
        _ => Topic::Channel,
    };
    (topic, name)
}

fn confirm(reply: &mut Reply<'_>, command: &[u8], name: Option<&[u8]>, count: usize) {
    reply.push(3);
    reply.bulk(command);
    reply.bulk_or_null(name);
    reply.count(count);
}

/// `SUBSCRIBE channel [channel ...]`, `PSUBSCRIBE` and `SSUBSCRIBE`
pub(crate) fn subscribe(
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    let supply = context.supply();
    context.subscriber().set_supply(supply);

    if let Some(wait) = context.wait_for_feeds(args) {
        return Ok(wait);
    }
    add_subscriptions(context, args, reply).map(|()| Next::Continue)
}

/// Completes [`subscribe`], when nothing that is published from now on can be missed.
pub(crate) fn add_subscriptions(
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result<()> {
    let (topic, command) = topic_of(args);
    context.check_subscriptions(topic, args)?;

    let subscriber = context.subscriber();
    subscriber.check_room(args.from(1))?;
    let new = args.from(1).filter(|name| !subscriber.names(topic).contains(*name));
    let len = subscribed_len(new);
    if len > 0 && !context.state.may_keep(context.core, context.client, len) {
        return Err(coded_error(NO_ROOM));
    }

    let subscriber = context.subscriber();
    for name in args.from(1) {
        subscriber.subscribe(topic, name);
        confirm(reply, &command, Some(name), subscriber.count(topic));
    }
    context.state.session.report(context.client);
    Ok(())
}

/// `UNSUBSCRIBE [channel ...]`, `PUNSUBSCRIBE` and `SUNSUBSCRIBE`
pub(crate) fn unsubscribe(
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    if context.state.session.is_subscribed()
        && let Some(wait) = context.wait_for_feeds(args)
    {
        return Ok(wait);
    }
    Ok(if remove_subscriptions(context, args, reply) { Next::Continue } else { Next::Close })
}

/// Completes [`unsubscribe`], when the earlier messages have arrived. Returns false if the
/// connection must close.
pub(crate) fn remove_subscriptions(
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> bool {
    if !context.state.may_receive_messages(context.core, context.client) {
        return false;
    }

    let (topic, command) = topic_of(args);
    let names = context.names_of(args);
    let filter = context.state.message_filter();
    let subscriber = context.subscriber();
    let mut counts = Vec::new();
    for name in &names {
        subscriber.unsubscribe(topic, name);
        counts.push(subscriber.count(topic));
    }
    // After the confirmation, the client would mistake a message for the reply to a command.
    subscriber.take_filtered(reply, usize::MAX, filter);
    if names.is_empty() {
        confirm(reply, &command, None, subscriber.count(topic));
    }
    for (name, count) in names.iter().zip(counts) {
        confirm(reply, &command, Some(name), count);
    }
    if !subscriber.is_subscribed() {
        context.state.session.feeds = None;
    }
    context.state.session.report(context.client);
    true
}

/// `PUBSUB subcommand ...`, which covers all nodes unless the client sees a Redis Cluster.
pub(crate) fn pubsub(context: &mut Context<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let broker = context.state.route.broker(context.core);
    let covers_all_nodes = context.covers_all_nodes();
    match describe_subscribers(broker, covers_all_nodes, &Budget::brief(), args, reply) {
        Err(Failure::Refused(CommandError::NotBrief)) => {}
        result => return result.map(|()| Next::Continue),
    }

    let broker = broker.clone();
    let args = OwnedArgs::new(args.from(0));
    let protocol = reply.protocol();
    let described = slow::run(move |switch| {
        let mut bytes = Vec::new();
        let reply = &mut Reply::new(&mut bytes, protocol);
        let budget = Budget::stopped_by(switch);
        let result = describe_subscribers(&broker, covers_all_nodes, &budget, args.args(), reply);
        result.map(|()| bytes).map_err(|failure| failure.to_string())
    });
    Ok(Next::reply_later(described, |reply, bytes| reply.raw(&bytes)))
}

/// `MONITOR`
pub(crate) fn monitor(context: &mut Context<'_>, _: Args<'_>, reply: &mut Reply<'_>) -> Result {
    context.subscriber().set_monitor(true);
    context.state.session.is_monitor = true;
    context.state.session.report(context.client);
    reply.ok();
    Ok(Next::Continue)
}

impl Session {
    /// Returns the bytes of the messages that wait, or `None` if the client expects none.
    pub(crate) fn queued_len(&self) -> Option<usize> {
        let subscriber = self.subscriber.as_ref();
        subscriber.filter(|one| one.is_subscribed() || self.is_monitor).map(Subscriber::queued_len)
    }

    /// Waits until a message is queued for the client.
    pub(crate) async fn message_ready(&self) {
        std::future::poll_fn(|context| {
            self.subscriber.as_ref().map_or(Poll::Pending, |one| one.poll_ready(context))
        })
        .await;
    }
}
