//! The commands that take more than one step: transactions, blocking commands, `WAIT`, forwarded
//! commands, and those that span several groups.
//!
//! Each module drives a connection through the few operations that the connection offers: choose a
//! store, read, propose a batch and send. The logic of the commands is in
//! [`strandline_redis::executor`], and a client's state is in its `Session`.

pub(super) mod blocking;
pub(super) mod copies;
pub(super) mod everywhere;
pub(super) mod forwarding;
mod functions;
pub(super) mod lanes;
pub(super) mod long_reads;
mod look_ahead;
pub(super) mod messages;
mod put_back;
pub(super) mod scripts;
pub(super) mod transaction;
pub(super) mod users;

use std::sync::Arc;

use strandline_engine::Error;
use strandline_node::platform::clock::Instant;
use strandline_node::platform::disk;
use strandline_redis::clients::OwnedArgs;
use strandline_redis::commands::Handler;
use strandline_redis::error::{CommandError, Failure};
use strandline_redis::executor::{Executed, Sender};
use strandline_redis::resp::{Args, Protocol, Reply};
use strandline_redis::slots::{Closed, Extent};
use strandline_redis::state::budget::{Budget, READ_REPLY_LEN_MAX, needs_more_memory};
use strandline_redis::state::reader::{Reader, Source};
use tokio::sync::oneshot;

use self::long_reads::LongReply;
use self::look_ahead::LookAhead;
use super::Connection;
use crate::connection::Server;
use crate::core::stores::with_view;
use crate::core::{CommandId, Core, Store, slow};
use crate::proxy::encode_error;

/// The result of a [`ReadJob`].
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// The concatenated replies.
    pub(super) replies: Vec<u8>,
    /// Whether [`Reader::needs_upkeep`] holds for a command.
    pub(super) needs_upkeep: bool,
    /// The first slot that was not open. The reply of its command is an error.
    pub(super) closed: Option<Closed>,
}

/// The reason why a read cannot be finished on the thread that has tried it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// It needs the disk.
    Disk,
    /// It needs more than a [brief](Budget::brief) budget.
    Work,
    /// It needs more memory than is free, so its reply must be streamed.
    Memory,
}

impl Obstacle {
    pub(super) fn of(failure: &Failure) -> Option<Self> {
        match failure {
            Failure::Store(Error::NotInMemory(_)) => Some(Self::Disk),
            Failure::Refused(CommandError::NotBrief) => Some(Self::Work),
            Failure::Refused(error) if needs_more_memory(error) => Some(Self::Memory),
            _ => None,
        }
    }
}

/// Read commands and everything that they need, so that any thread can execute them.
pub(super) struct ReadJob {
    server: Arc<Server>,
    store: Arc<Store>,
    client: u64,
    protocol: Protocol,
    seed: u64,
    is_array: bool,
    extent: Extent,
}

impl ReadJob {
    /// Prepares reads in the current store. The replies follow the header of an array if `is_array`.
    pub(super) fn new(connection: &mut Connection, is_array: bool) -> ReadJob {
        let extent = if is_array {
            Extent::Nested
        } else if connection.state.is_in_slot {
            Extent::Part
        } else {
            Extent::Alone
        };
        ReadJob {
            extent,
            server: connection.server.clone(),
            store: connection.state.route.store().clone(),
            client: connection.client.id,
            protocol: connection.state.protocol,
            seed: connection.randomness.draw(),
            is_array,
        }
    }

    /// Executes the commands on a thread on which they do not meet `obstacle`. Long replies are
    /// returned as a stream.
    pub(super) async fn run_elsewhere(
        connection: &mut Connection,
        commands: &[(usize, Args<'_>)],
        is_array: bool,
        obstacle: Obstacle,
    ) -> (Reads, Option<LongReply>) {
        let mut outcome = Err(obstacle);
        if obstacle == Obstacle::Disk {
            outcome = Self::run_on_disk_thread(connection, commands, is_array).await;
        }

        if matches!(outcome, Err(Obstacle::Work)) {
            let job = ReadJob::new(connection, is_array);
            let owned = copy_commands(commands);
            let run = move |switch: &_| job.run_copied(&owned, &Budget::stopped_by(switch));
            outcome = slow::run(run).await;
        }

        match outcome {
            Ok(reads) => (reads, None),
            Err(_) => Box::pin(long_reads::begin(connection, commands, is_array)).await,
        }
    }

    /// Executes the commands on a thread that may wait for the disk. That thread first loads what
    /// they and the later reads of the pipeline need. The other connections of this thread continue
    /// meanwhile.
    async fn run_on_disk_thread(
        connection: &mut Connection,
        commands: &[(usize, Args<'_>)],
        is_array: bool,
    ) -> Result<Reads, Obstacle> {
        let job = ReadJob::new(connection, is_array);
        let look_ahead = LookAhead::new(connection, commands);
        let owned = copy_commands(commands);

        let (sender, receiver) = oneshot::channel();
        disk::spawn_read(move || {
            job.server.stats.cold_read_rounds.add(look_ahead.load());
            // The client may have left.
            let _ = sender.send(job.run_copied(&owned, &Budget::brief()));
        });
        receiver.await.expect("a read does not panic")
    }

    fn run_copied(&self, owned: &[(usize, OwnedArgs)], budget: &Budget) -> Result<Reads, Obstacle> {
        let commands: Vec<_> =
            owned.iter().map(|(database, args)| (*database, args.args())).collect();
        self.run(&commands, true, budget)
    }

    /// Fails if a command needs the disk and `may_wait` is false, if `budget` is a brief one that
    /// is not enough for all commands, or if they need more memory than is free.
    pub(super) fn run(
        &self,
        commands: &[(usize, Args<'_>)],
        may_wait: bool,
        budget: &Budget,
    ) -> Result<Reads, Obstacle> {
        let redis = self.store.redis();
        let time = self.store.expiry_time();
        let mut scratch = Vec::new();
        let grant = self.server.client_memory.grant(READ_REPLY_LEN_MAX);
        with_view(&self.store, |view| {
            let in_memory = (!may_wait).then(|| view.without_waiting());
            let source = Source::View(in_memory.as_ref().unwrap_or(view));
            let mut reads = Reads::default();
            let mut reply = Reply::new(&mut reads.replies, self.protocol);
            reply.set_limit(grant.len);
            if self.is_array {
                reply.array(commands.len());
            }
            for (number, &(selected, args)) in (0..).zip(commands) {
                let id = CommandId::of(args.at(0));
                let Handler::Read(handler) = id.command().handler else {
                    unreachable!("the caller passes only read commands")
                };
                let database = redis.directory.get(selected);
                let seed = self.seed ^ number;
                let mut reader = Reader::new(source, database, 0, seed, &mut scratch)
                    .at(time)
                    .remembering(self.store.seen_keys())
                    .owning(redis.slots.ownership())
                    .covering(self.extent)
                    .within(budget);
                reader.block_keys = redis.directory.block_keys();
                budget.limit_for_reply(grant.len);

                let started = Instant::now();
                let failure = reader.execute(handler, args, &mut reply).err();
                if let Some(obstacle) = failure.as_ref().and_then(Obstacle::of) {
                    return Err(obstacle);
                }
                if !may_wait && self.store.could_revive(reader.expired_ms()) {
                    return Err(Obstacle::Disk);
                }
                self.store.keep_expired(reader.expired_ms());

                let error = failure.map(|failure| self.server.error_of(failure));
                let sender = Sender::Client(self.client);
                let error = error.as_ref();
                let elapsed = started.elapsed();
                let lookups = reader.lookups;
                let place = id.index();
                let database = selected;
                let executed = Executed { place, args, database, sender, elapsed, lookups, error };
                self.server.record_read(&executed, Some(&self.store));
                if let Some(error) = error {
                    reply.error(&error.to_string());
                }
                if let Some(CommandError::Closed(closed)) = error {
                    reads.closed.get_or_insert(*closed);
                }
                if let Some(block) = reader.conflict() {
                    redis.host().note_conflict(block, args, sender);
                }
                reads.needs_upkeep |= reader.needs_upkeep();
            }
            Ok(reads)
        })
    }
}

fn copy_commands(commands: &[(usize, Args<'_>)]) -> Vec<(usize, OwnedArgs)> {
    commands.iter().map(|(database, args)| (*database, OwnedArgs::new(args.from(0)))).collect()
}

/// Returns the encoded reply to a failed command.
fn encode_failure(core: &Core, failure: Failure) -> Vec<u8> {
    encode_error(&core.error_of(failure).to_string())
}
