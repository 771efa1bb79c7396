//! Delivers the messages of subscriptions and of `MONITOR` to the socket.

use std::fmt::Write;
use std::sync::atomic::Ordering;

use strandline_node::clock;
use strandline_redis::commands::{Command, Trait, table};
use strandline_redis::resp::{Args, Reply};
use strandline_redis::session::{OwnedArgs, Topic};
use tokio::io::AsyncReadExt;

use crate::commands::State;
use crate::commands::session::pubsub::topic_of;
use crate::connection::{Connection, OUTPUT_LEN_MAX, Step};

/// A line of `MONITOR` is cut off at about this many bytes.
const MONITOR_LINE_LEN_MAX: usize = 1 << 20;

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
        self.input.make_room();
        let len = tokio::select! {
            biased;
            len = self.stream.read_buf(self.input.buffer()) => len?,
            () = self.state.session.message_ready() => return Ok(true),
            () = invalidated => return Ok(true),
        };
        self.count_input(len);
        Ok(len > 0)
    }

    /// Moves queued messages to the output. Returns false if the connection must close, because it
    /// has missed messages, will get no more, or has lost the permission for a channel or for
    /// `MONITOR`.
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
        !subscriber.is_cut_off()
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
        let args = self.input.args();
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
