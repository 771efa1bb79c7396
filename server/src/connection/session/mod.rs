//! The commands that put a connection into a special state: transactions, subscriptions, `MONITOR`
//! and blocking commands. Their logic is in [`strandline_redis::session`]; this module adds the
//! sockets and the waiting.

mod blocking;
mod forwarding;
pub(crate) mod pubsub;
mod routed;
mod scripts;
pub(crate) mod transaction;

use strandline_engine::View;
use strandline_redis::commands::{Handler, table};
use strandline_redis::error::{CommandError, Failure};
use strandline_redis::resp::{Args, Reply};
use strandline_redis::session::{Subscriber, Topic};
use strandline_redis::state::reader::{Reader, Source};

use super::client::Client;
use super::{Connection, Context};
use crate::runtime::server::Server;
use crate::runtime::store::Store;

/// The transaction and the subscriptions of one connection.
#[derive(Debug, Default)]
pub struct Session {
    /// The commands since `MULTI`, or `None` outside a transaction.
    queue: Option<transaction::Queue>,
    watches: transaction::Watches,
    /// `None` until the first subscription or `MONITOR`.
    subscriber: Option<Subscriber>,
    is_monitor: bool,
    /// The version of the users against which the subscriptions were last checked.
    checked_version: u64,
}

impl Session {
    /// Returns whether the client is between `MULTI` and `EXEC`.
    pub fn in_transaction(&self) -> bool {
        self.queue.is_some()
    }

    /// Returns whether the client has any subscription.
    pub fn is_subscribed(&self) -> bool {
        self.subscriber.as_ref().is_some_and(Subscriber::is_subscribed)
    }

    /// Returns whether the client has missed messages and must be disconnected.
    pub(super) fn has_overflowed(&self) -> bool {
        self.subscriber.as_ref().is_some_and(Subscriber::has_overflowed)
    }

    /// Ends the transaction, the watches, the subscriptions and `MONITOR`.
    pub fn reset(&mut self, client: &Client) {
        *self = Self::default();
        self.report(client);
    }

    /// Updates the client's line of `CLIENT LIST`.
    fn report(&self, client: &Client) {
        let mut activity = client.activity();
        activity.queued = self.queue.as_ref().map(transaction::Queue::len);
        activity.is_monitor = self.is_monitor;
        activity.subscriptions = Topic::ALL
            .map(|topic| self.subscriber.as_ref().map_or(0, |one| one.names(topic).len()));
    }
}

impl Context<'_> {
    /// Switches the connection to the named database.
    pub(crate) fn select_named(&mut self, name: &str) -> Result<(), CommandError> {
        let state = &mut *self.state;
        if state.route.database() == name {
            return Ok(());
        }
        if state.session.is_subscribed() || state.session.is_monitor {
            return Err(CommandError::other("ERR a subscriber cannot change its named database"));
        }
        state.route.select(self.server, name)?;
        (state.session.subscriber, state.database) = (None, 0);
        Ok(())
    }
}

/// Runs `action` with a view that matches the directory of databases, repeating it if necessary.
pub(crate) fn with_view<T>(store: &Store, mut action: impl FnMut(&View) -> T) -> T {
    let directory = &store.redis().directory;
    loop {
        let moves = directory.moves();
        store.wait_for_moves();
        let result = action(&store.view());
        if store.is_unmoved(moves) {
            return result;
        }
    }
}

impl Connection {
    /// Executes read commands, each with its database, against one view. Returns their concatenated
    /// replies, after the header of an array if `is_array`.
    fn read_together(&mut self, commands: &[(usize, Args<'_>)], is_array: bool) -> Vec<u8> {
        let (server, store) = (&*self.server, self.state.route.store());
        let now_ms = store.now_ms();
        with_view(store, |view| {
            let mut bytes = Vec::new();
            let mut reply = Reply::new(&mut bytes, self.state.protocol);
            if is_array {
                reply.array(commands.len());
            }
            for (database, args) in commands {
                let Some(Handler::Read(handler)) = table::find(args.at(0)).map(|row| row.handler)
                else {
                    unreachable!("the caller passes only read commands")
                };
                let (source, seed) = (Source::View(view), self.randomness.draw());
                let database = store.redis().directory.get(*database);
                let mut reader = Reader::new(source, database, now_ms, seed, &mut self.scratch)
                    .owning(store.redis().slots.ownership());
                let readable = store.redis().consistency.check_readable().map_err(Failure::from);
                match readable.and_then(|()| reader.execute(handler, *args, &mut reply)) {
                    Ok(()) => server.stats.count_lookups(reader.lookups),
                    Err(failure) => reply.error(&error_text(server, failure)),
                }
            }
            bytes
        })
    }
}

/// Returns the error reply for a failed command.
fn error_text(server: &Server, failure: Failure) -> String {
    match failure {
        Failure::Refused(error) => error.to_string(),
        Failure::Store(error) => server.read_failed(&error),
    }
}
