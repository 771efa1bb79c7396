//! The commands that put a connection into a special state: transactions, subscriptions, `MONITOR`
//! and blocking commands. Their logic is in [`strandline_redis::executor`] and
//! [`strandline_redis::session`]; this module adds the
//! sockets and the waiting.

pub(super) mod blocking;
mod forwarding;
pub(crate) mod functions;
pub(crate) mod pubsub;
mod routed;
pub(crate) mod tracking;
pub(crate) mod transaction;

use std::sync::Arc;
use std::time::Instant;

use strandline_engine::{Error, View};
use strandline_node::disk_reads;
use strandline_redis::commands::{Handler, table};
use strandline_redis::error::{CommandError, Failure};
use strandline_redis::executor::{Executed, Sender};
use strandline_redis::resp::{Args, Protocol, Reply};
use strandline_redis::session::{OwnedArgs, Subscriber, Topic};
use strandline_redis::state::reader::{Reader, Source};
use tokio::sync::oneshot;

use super::Connection;
use crate::commands::Context;
use crate::commands::Server;
use crate::state::Store;
use crate::state::client::Client;

/// The transaction and the subscriptions of one connection.
#[derive(Debug, Default)]
pub struct Session {
    /// The commands since `MULTI`, or `None` outside a transaction.
    queue: Option<transaction::Queue>,
    watches: transaction::Watches,
    /// `None` until the first subscription or `MONITOR`.
    subscriber: Option<Subscriber>,
    is_monitor: bool,
    /// Set by `CLIENT TRACKING ON`.
    tracker: Option<Box<tracking::Tracker>>,
    /// The tracking token of the client for which a proxy has opened this connection, or 0.
    proxied_token: u64,
    /// The version of the users against which the subscriptions were last checked.
    checked_version: u64,
}

impl Session {
    /// Returns whether the client is between `MULTI` and `EXEC`.
    pub fn in_transaction(&self) -> bool {
        self.queue.is_some()
    }

    /// Returns whether the client watches any key.
    pub(super) fn is_watching(&self) -> bool {
        !self.watches.is_empty()
    }

    /// Returns whether the client has any subscription.
    pub fn is_subscribed(&self) -> bool {
        self.subscriber.as_ref().is_some_and(Subscriber::is_subscribed)
    }

    /// Returns the bytes that the transaction, the watches and the subscriptions hold.
    pub(super) fn held_len(&self) -> usize {
        self.transaction_len() + self.subscriber.as_ref().map_or(0, Subscriber::names_len)
    }

    /// Returns whether the client has missed messages and must be disconnected.
    pub(super) fn has_overflowed(&self) -> bool {
        self.subscriber.as_ref().is_some_and(Subscriber::has_overflowed)
    }

    /// Ends the transaction, the watches, the subscriptions, the tracking and `MONITOR`.
    pub fn reset(&mut self, client: &Client) {
        *self = Self::default();
        self.report(client);
    }

    /// Updates the client's line of `CLIENT LIST`.
    fn report(&self, client: &Client) {
        let mut activity = client.activity();
        activity.queued = self.queue.as_ref().map(transaction::Queue::len);
        activity.is_monitor = self.is_monitor;
        activity.tracking = self.tracker.as_ref().map(|tracker| tracker.options());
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
        if state.session.tracker.is_some() {
            let text = "ERR turn client tracking off before changing the named database";
            return Err(CommandError::other(text));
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

/// The result of [`Connection::read_together`].
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// The concatenated replies.
    pub(super) replies: Vec<u8>,
    /// Whether [`Reader::needs_upkeep`] holds for a command.
    pub(super) needs_upkeep: bool,
}

/// Read commands and everything that they need, so that any thread can execute them.
struct ReadJob {
    server: Arc<Server>,
    store: Arc<Store>,
    client: u64,
    protocol: Protocol,
    seed: u64,
    is_array: bool,
}

impl ReadJob {
    /// Returns `None` if a command needs the disk and `may_wait` is false.
    fn run(&self, commands: &[(usize, Args<'_>)], may_wait: bool) -> Option<Reads> {
        let (redis, now_ms, mut scratch) = (self.store.redis(), self.store.now_ms(), Vec::new());
        with_view(&self.store, |view| {
            let in_memory = (!may_wait).then(|| view.without_waiting());
            let source = Source::View(in_memory.as_ref().unwrap_or(view));
            let mut reads = Reads::default();
            let mut reply = Reply::new(&mut reads.replies, self.protocol);
            if self.is_array {
                reply.array(commands.len());
            }
            for (number, &(database, args)) in (0..).zip(commands) {
                let place = table::index_of(args.at(0)).expect("the command was found before");
                let Handler::Read(handler) = table::COMMANDS[place].handler else {
                    unreachable!("the caller passes only read commands")
                };
                let (database, seed) = (redis.directory.get(database), self.seed ^ number);
                let mut reader = Reader::new(source, database, now_ms, seed, &mut scratch)
                    .owning(redis.slots.ownership());

                let started = Instant::now();
                let error = match reader.execute(handler, args, &mut reply) {
                    Err(Failure::Store(Error::NotInMemory(_))) => return None,
                    result => result.err().map(|failure| into_error(&self.server, failure)),
                };
                let (sender, error) = (Sender::Client(self.client), error.as_ref());
                let (elapsed, lookups) = (started.elapsed(), reader.lookups);
                self.server.record(&Executed { place, args, sender, elapsed, lookups, error });
                error.inspect(|error| reply.error(&error.to_string()));
                reads.needs_upkeep |= reader.needs_upkeep();
            }
            Some(reads)
        })
    }
}

impl Connection {
    /// Executes read commands, each with its database, against one view. The replies follow the
    /// header of an array if `is_array`.
    pub(super) async fn read_together(
        &mut self,
        commands: &[(usize, Args<'_>)],
        is_array: bool,
    ) -> Reads {
        match self.read_job(is_array).run(commands, false) {
            Some(reads) => reads,
            None => self.read_from_disk(commands, is_array).await,
        }
    }

    /// Like [`read_together`](Self::read_together), on a thread that may wait for the disk. The
    /// other connections of this thread continue meanwhile.
    pub(super) async fn read_from_disk(
        &mut self,
        commands: &[(usize, Args<'_>)],
        is_array: bool,
    ) -> Reads {
        let copy = |(database, args): &(usize, Args<'_>)| (*database, OwnedArgs::new(args.from(0)));
        let (job, owned) = (self.read_job(is_array), commands.iter().map(copy).collect::<Vec<_>>());
        let (sender, receiver) = oneshot::channel();
        disk_reads::spawn(move || {
            let commands: Vec<_> =
                owned.iter().map(|(database, args)| (*database, args.args())).collect();
            // The client may have left.
            let _ = sender.send(job.run(&commands, true));
        });
        receiver.await.ok().flatten().expect("a read that may wait ends with a reply")
    }

    fn read_job(&mut self, is_array: bool) -> ReadJob {
        ReadJob {
            server: self.server.clone(),
            store: self.state.route.store().clone(),
            client: self.client.id,
            protocol: self.state.protocol,
            seed: self.randomness.draw(),
            is_array,
        }
    }
}

/// Returns the error that the client gets for a failed command.
pub(super) fn into_error(server: &Server, failure: Failure) -> CommandError {
    match failure {
        Failure::Refused(error) => error,
        Failure::Store(error) => CommandError::Other(server.read_failed(&error).into()),
    }
}

/// Returns the error reply for a failed command.
fn error_text(server: &Server, failure: Failure) -> String {
    into_error(server, failure).to_string()
}
