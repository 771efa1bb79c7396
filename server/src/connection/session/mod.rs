//! Executes transactions, blocking commands and routed commands, and delivers messages and
//! invalidations. Their logic is in [`strandline_redis::executor`] and
//! [`strandline_redis::session`], and their state in [`commands::session`](crate::commands::session).
//! This module adds the sockets and the waiting.

pub(super) mod blocking;
mod forwarding;
mod functions;
mod pubsub;
mod routed;
mod tracking;
mod transaction;

use std::sync::Arc;
use std::time::Instant;

use strandline_engine::Error;
use strandline_node::disk_reads;
use strandline_redis::commands::{Handler, table};
use strandline_redis::error::{CommandError, Failure};
use strandline_redis::executor::{Executed, Sender};
use strandline_redis::resp::{Args, Protocol, Reply};
use strandline_redis::session::OwnedArgs;
use strandline_redis::state::reader::{Reader, Source};
use tokio::sync::oneshot;

use super::Connection;
use crate::state::stores::with_view;
use crate::state::{Server, Store};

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
