//! The subscription commands, `PUBSUB` and `MONITOR`, and the delivery of messages to the socket.

use std::fmt::Write;
use std::sync::atomic::Ordering;
use std::task::Poll;

use strandline_node::clock;
use strandline_redis::commands::{Command, Trait, describe_subscribers, table};
use strandline_redis::error::Result;
use strandline_redis::resp::{Args, Protocol, Reply};
use strandline_redis::session::{OwnedArgs, Subscriber, Topic};
use tokio::io::AsyncReadExt;

use super::Session;
use crate::commands::Context;
use crate::commands::admin::Next;
use crate::connection::{Connection, OUTPUT_LEN_MAX, State, Step};

/// A line of `MONITOR` is cut off at about this many bytes.
const MONITOR_LINE_LEN_MAX: usize = 1 << 20;

impl Context<'_> {
    fn subscriber(&mut self) -> &mut Subscriber {
        let (broker, id) = (self.state.route.broker(self.server), self.client.id);
        self.state.session.subscriber.get_or_insert_with(|| Subscriber::new(broker.clone(), id))
    }
}

/// Returns the kind of subscription that a command changes, and the command's name in lower case.
fn topic_of(args: Args<'_>) -> (Topic, Vec<u8>) {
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
) -> Result<Next> {
    let ((topic, command), subscriber) = (topic_of(args), context.subscriber());
    subscriber.check_room(args.from(1))?;
    for name in args.from(1) {
        subscriber.subscribe(topic, name);
        confirm(reply, &command, Some(name), subscriber.count(topic));
    }
    context.state.session.report(context.client);
    Ok(Next::Continue)
}

/// `UNSUBSCRIBE [channel ...]`, `PUNSUBSCRIBE` and `SUNSUBSCRIBE`
pub(crate) fn unsubscribe(
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result<Next> {
    let ((topic, command), subscriber) = (topic_of(args), context.subscriber());
    let names: Vec<Vec<u8>> = match args.len() {
        1 => subscriber.names(topic).iter().cloned().collect(),
        _ => args.from(1).map(<[u8]>::to_vec).collect(),
    };
    let mut counts = Vec::new();
    for name in &names {
        subscriber.unsubscribe(topic, name);
        counts.push(subscriber.count(topic));
    }
    // After the confirmation, the client would mistake a message for the reply to a command.
    subscriber.take(reply, usize::MAX);
    if names.is_empty() {
        confirm(reply, &command, None, subscriber.count(topic));
    }
    for (name, count) in names.iter().zip(counts) {
        confirm(reply, &command, Some(name), count);
    }
    context.state.session.report(context.client);
    Ok(Next::Continue)
}

/// `PUBSUB subcommand ...`, which covers all nodes unless the client sees a Redis Cluster.
pub(crate) fn pubsub(
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result<Next> {
    let broker = context.state.route.broker(context.server);
    describe_subscribers(broker, context.covers_all_nodes(), args, reply).map(|()| Next::Continue)
}

/// `MONITOR`
pub(crate) fn monitor(
    context: &mut Context<'_>,
    _: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result<Next> {
    context.subscriber().set_monitor(true);
    context.state.session.is_monitor = true;
    context.state.session.report(context.client);
    reply.ok();
    Ok(Next::Continue)
}

impl State {
    /// Returns whether the client expects only messages. RESP2 cannot tell them from replies.
    pub fn is_listening(&self) -> bool {
        self.session.is_subscribed() && self.protocol == Protocol::Resp2
    }

    /// Returns the error reply if the client's subscriptions rule out `command`.
    pub(in crate::connection) fn refused_while_listening(
        &self,
        command: &Command,
    ) -> Option<String> {
        let name = command.name;
        let allowed = [Trait::Subscribes, Trait::Unsubscribes, Trait::WhileSubscribed];
        let is_allowed = || allowed.into_iter().any(|one| command.has(one));
        (self.is_listening() && !is_allowed()).then(|| {
            format!(
                "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / \
                 RESET are allowed in this context"
            )
        })
    }
}

impl Session {
    /// Returns the bytes of the messages that wait, or `None` if the client expects none.
    pub(in crate::connection) fn queued_len(&self) -> Option<usize> {
        let subscriber = self.subscriber.as_ref();
        subscriber.filter(|one| one.is_subscribed() || self.is_monitor).map(Subscriber::queued_len)
    }

    /// Waits until a message is queued for the client.
    pub(super) async fn message_ready(&self) {
        std::future::poll_fn(|context| {
            self.subscriber.as_ref().map_or(Poll::Pending, |one| one.poll_ready(context))
        })
        .await;
    }
}

impl Connection {
    /// Waits for input or for a message. Returns false if the client has closed the connection.
    pub(in crate::connection) async fn receive_or_message(&mut self) -> std::io::Result<bool> {
        let invalidated = self.invalidation_ready();
        if self.state.session.subscriber.is_none() {
            return tokio::select! {
                biased;
                len = self.receive() => Ok(len? > 0),
                () = invalidated => Ok(true),
            };
        }
        self.make_room();
        let len = tokio::select! {
            biased;
            len = self.stream.read_buf(&mut self.input) => len?,
            () = self.state.session.message_ready() => return Ok(true),
            () = invalidated => return Ok(true),
        };
        self.count_input(len);
        Ok(len > 0)
    }

    /// Moves queued messages to the output. Returns false if the connection must close, because it
    /// has missed messages or has lost the permission for a channel or for `MONITOR`.
    pub(in crate::connection) fn take_messages(&mut self) -> bool {
        self.take_invalidations();
        let State { session, login, protocol, .. } = &mut self.state;
        let Some(subscriber) = &mut session.subscriber else { return true };
        if subscriber.has_overflowed() {
            self.evict_subscriber();
            return false;
        }
        login.refresh(&self.server.users, &self.client);
        if std::mem::replace(&mut session.checked_version, login.version()) != login.version() {
            let is_allowed = |topic| {
                let mut names = subscriber.names(topic).iter();
                login.user().is_some_and(|user| {
                    names.all(|name| user.may_use_channel(name, topic == Topic::Pattern))
                })
            };
            if subscriber.is_subscribed() && !Topic::ALL.into_iter().all(is_allowed) {
                return false;
            }
            let monitor = table::find(b"monitor").expect("MONITOR is in the table");
            let args = OwnedArgs::new([&b"monitor"[..]]);
            if session.is_monitor && login.check(monitor, args.args(), 0).is_err() {
                return false;
            }
        }
        subscriber.take(&mut Reply::new(&mut self.output, *protocol), OUTPUT_LEN_MAX);
        true
    }

    /// Reports that the client is being disconnected because its queue has overflowed.
    pub(in crate::connection) fn evict_subscriber(&self) {
        self.server.stats.evicted_clients.fetch_add(1, Ordering::Relaxed);
        tracing::warn!(client = self.client.id, "disconnected a subscriber that reads too slowly");
    }

    /// For `PUBLISH` and `SPUBLISH`, returns the number of subscribers to report. It replaces the
    /// count in the reply, which may come from the leader and count its own.
    pub(in crate::connection) fn local_receivers(
        &self,
        command: &Command,
        args: Args<'_>,
    ) -> Option<usize> {
        let broker = self.state.route.broker(&self.server);
        command
            .has(Trait::Publishes)
            .then(|| broker.reach(topic_of(args).0, args.at(1)) + self.remote_receivers(args))
    }

    /// Returns the subscribers on other nodes that the reply of `PUBLISH` or `SPUBLISH` counts.
    pub(in crate::connection) fn remote_receivers(&self, args: Args<'_>) -> usize {
        if self.state.shows_shards() {
            return 0;
        }
        self.state.route.broker(&self.server).remote_reach(topic_of(args).0, args.at(1))
    }

    /// Executes the current `PUBLISH` or `SPUBLISH` on a `REPLICAOF` replica. As in Redis, the
    /// message reaches only the replica's own subscribers.
    pub(in crate::connection) fn publish_locally(&mut self) -> Step {
        let args = self.parser.args(&self.input[self.taken..]);
        let broker = self.state.route.broker(&self.server);
        let count = broker.publish(topic_of(args).0, args.at(1), args.at(2));
        self.respond(|reply| reply.count(count))
    }

    /// Sends a command to the clients that have run `MONITOR`. Administrative commands are left out
    /// and credentials are hidden, because they can contain passwords.
    pub(in crate::connection) fn show_to_monitors(&self, args: Args<'_>) {
        let broker = self.state.route.broker(&self.server);
        if !broker.has_monitors()
            || table::find(args.at(0)).is_none_or(|command| command.flags.contains(&"admin"))
        {
            return;
        }
        let (now_us, database) = (clock::now_us(), self.state.database);
        let (seconds, micros) = (now_us / 1_000_000, now_us % 1_000_000);
        let mut line = format!("{seconds}.{micros:06} [{database} {}]", self.client.address);
        for (at, argument) in args.from(0).enumerate() {
            let follows_auth = || (at.saturating_sub(2)..at).any(|before| args.is(before, "auth"));
            let is_secret = at > 0 && args.is(0, "auth") || args.is(0, "hello") && follows_auth();
            let shown = if is_secret { b"(redacted)" } else { argument };
            push_quoted(&mut line, &shown[..shown.len().min(MONITOR_LINE_LEN_MAX)]);
            if line.len() > MONITOR_LINE_LEN_MAX {
                line.push_str(" ...");
                break;
            }
        }
        broker.send_to_monitors(&line);
    }
}

/// Appends a space and a string in the quoting of `redis-cli`.
fn push_quoted(line: &mut String, bytes: &[u8]) {
    line.push_str(" \"");
    for byte in bytes {
        match byte {
            b'\'' => line.push('\''),
            0x07 => line.push_str("\\a"),
            0x08 => line.push_str("\\b"),
            _ => write!(line, "{}", byte.escape_ascii()).expect("a string accepts any text"),
        }
    }
    line.push('"');
}
