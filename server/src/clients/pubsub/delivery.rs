//! Delivers the messages of subscriptions and of `MONITOR` to the socket.

use std::fmt::Write;
use std::sync::atomic::Ordering;

use strandline_node::platform::clock;
use strandline_redis::acl::Selected;
use strandline_redis::clients::Topic;
use strandline_redis::commands::{Command, Trait, table};
use strandline_redis::error::CommandError;
use strandline_redis::resp::{Args, Reply};

use crate::clients::ClientState;
use crate::clients::pubsub::topic_of;
use crate::core::Core;
use crate::core::client::Client;

/// A line of `MONITOR` is cut off at about this many bytes.
const MONITOR_LINE_LEN_MAX: usize = 1 << 20;

/// The comparisons with patterns that a connection's thread spends on a count that the leader can
/// provide as well. They take a few milliseconds.
const BRIEF_COMPARISONS_MAX: usize = 1 << 20;

impl ClientState {
    /// Moves queued messages to the output, until that has `len_max` bytes. Returns false if the
    /// connection must close, because it has missed messages, will get no more, or has lost the
    /// permission for a channel or for `MONITOR`.
    pub(crate) fn take_messages(
        &mut self,
        core: &Core,
        client: &Client,
        output: &mut Vec<u8>,
        len_max: usize,
    ) -> bool {
        self.take_invalidations(core, client, output);

        let Some(subscriber) = &self.session.subscriber else { return true };
        if subscriber.has_overflowed() {
            evict_subscriber(core, client);
            return false;
        }
        if !self.may_receive_messages(core, client) {
            return false;
        }

        let filter = self.message_filter();
        self.session.subscriber.as_mut().is_none_or(|subscriber| {
            subscriber.take_filtered(&mut Reply::new(output, self.protocol), len_max, filter);
            !subscriber.is_cut_off()
        })
    }

    /// Returns the test for the channels whose messages the user may receive, if it needs one.
    pub(crate) fn message_filter(&self) -> Option<impl Fn(&[u8]) -> bool + use<>> {
        let user = self.login.user().filter(|user| user.has_database_rule())?.clone();
        let name = self.route.database().to_owned();
        let is_sentinel = self.is_sentinel;
        Some(move |channel: &[u8]| {
            user.may_receive(Selected { name: &name, number: 0, is_sentinel }, channel)
        })
    }

    /// Returns whether the user may still use all subscribed channels, and `MONITOR` if that is on.
    /// This must hold whenever messages are taken from the queue.
    pub(crate) fn may_receive_messages(&mut self, core: &Core, client: &Client) -> bool {
        let ClientState { session, login, route, is_sentinel, .. } = self;
        let Some(subscriber) = &session.subscriber else { return true };
        login.refresh(&core.users, client);
        if !login.is_reliable(core) && !*is_sentinel && subscriber.queued_len() > 0 {
            return false;
        }
        if session.checked_version == login.changes() {
            return true;
        }

        let selected = Selected { name: route.database(), number: 0, is_sentinel: *is_sentinel };
        let has_channels = Topic::ALL.into_iter().all(|topic| {
            let mut names = subscriber.names(topic).iter();
            login.user().is_some_and(|user| {
                names.all(|name| user.may_use_channel(selected, name, topic == Topic::Pattern))
            })
        });
        let is_allowed =
            has_channels && (!session.is_monitor || login.allows_words(&["monitor"], selected));
        if is_allowed {
            session.checked_version = login.changes();
        }
        is_allowed
    }

    /// For `PUBLISH` and `SPUBLISH`, returns the number of subscribers to report. It replaces the
    /// count in the reply, which comes from the leader. If it needs much work, that count stays.
    pub(crate) fn local_receivers(
        &self,
        core: &Core,
        command: &Command,
        args: Args<'_>,
    ) -> Option<usize> {
        let count = || self.count_receivers(core, args, BRIEF_COMPARISONS_MAX).ok();
        command.has(Trait::Publishes).then(count).flatten()
    }

    /// Returns the reply to `PUBLISH` or `SPUBLISH`.
    ///
    /// # Errors
    ///
    /// If the channel is too expensive for the subscribers' patterns, or they need more than
    /// `comparisons_max` comparisons.
    pub(crate) fn count_receivers(
        &self,
        core: &Core,
        args: Args<'_>,
        comparisons_max: usize,
    ) -> Result<usize, CommandError> {
        let mut left = comparisons_max;
        let charge = |more| {
            left = left.checked_sub(more).ok_or(CommandError::NotBrief)?;
            Ok(())
        };

        let covers_all_nodes = self.is_proxied || !self.shows_shards();
        let broker = self.route.broker(core);
        broker.count_receivers(topic_of(args).0, args.at(1), covers_all_nodes, charge)
    }

    /// Sends a command to the clients that have run `MONITOR`. Administrative commands are left out
    /// and credentials are hidden, because they can contain passwords. In an unsharded database, the
    /// proxy has shown the commands of its lanes.
    pub(crate) fn show_to_monitors(&self, core: &Core, client: &Client, args: Args<'_>) {
        let broker = self.route.broker(core);
        if !broker.has_monitors()
            || self.is_proxied && !self.route.is_sharded()
            || table::find(args.at(0)).is_none_or(|command| command.flags.contains(&"admin"))
        {
            return;
        }
        let now_us = clock::now_us();
        let database = self.database;
        let seconds = now_us / 1_000_000;
        let micros = now_us % 1_000_000;
        let mut line = format!("{seconds}.{micros:06} [{database} {}]", client.address);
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

/// Reports that the client is being disconnected because its queue has overflowed.
pub(crate) fn evict_subscriber(core: &Core, client: &Client) {
    core.stats.evicted_clients.fetch_add(1, Ordering::Relaxed);
    tracing::warn!(client = client.id, "disconnected a subscriber that reads too slowly");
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
