//! Streams the replies of reads that need more memory than is free.
//!
//! Such a read gets a thread, and runs twice on one view with the same time and seed:
//!
//! 1. The first run discards the reply. It finds the errors, which could not be reported once a
//!    part of the reply has been sent, and measures the memory. Only one read at a time does this.
//! 2. The second run hands the reply to the connection in pieces, and waits while the client does
//!    not take them. If the store fails now, the connection is closed.

use std::sync::Arc;

use strandline_engine::View;
use strandline_node::platform::clock::Instant;
use strandline_node::platform::thread;
use strandline_redis::clients::OwnedArgs;
use strandline_redis::commands::Handler;
use strandline_redis::encoding::databases::Database;
use strandline_redis::error::{CommandError, Result};
use strandline_redis::executor::{Executed, Sender};
use strandline_redis::resp::{Args, Reply, Spill};
use strandline_redis::slots::Ownership;
use strandline_redis::state::budget::Budget;
use strandline_redis::state::kill_switch::KillSwitch;
use strandline_redis::state::reader::{Reader, Source};
use strandline_redis::state::time::ExpiryTime;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use super::{ReadJob, Reads, copy_commands};
use crate::connection::Connection;
use crate::connection::memory::MEMORY_PAUSE;
use crate::core::memory::NO_ROOM;
use crate::core::{CommandId, slow};
use crate::proxy::encode_error;

/// The memory of a stream's thread, of its iterators and of the pieces on their way.
const STREAM_LEN: usize = 4 << 20;

/// The replies of a read whose second run has begun. Dropping this ends the run.
#[derive(Debug)]
pub(in crate::connection) struct LongReply {
    /// An empty piece follows the last one, unless the run fails.
    pieces: mpsc::Receiver<Vec<u8>>,
    /// About how many bytes the replies have.
    len: usize,
    /// About how many bytes the run holds.
    held_len: usize,
    /// Keeps the next read back until `held_len` has been counted.
    turn: Option<OwnedSemaphorePermit>,
}

/// Begins the commands, each with its database. The result has no `replies`, unless they are an
/// error for lack of a thread.
pub(in crate::connection) async fn begin(
    connection: &mut Connection,
    commands: &[(usize, Args<'_>)],
    is_array: bool,
) -> (Reads, Option<LongReply>) {
    // Like a pause, this wait is backpressure, and no reason to shed load.
    connection.gate.skip_timing();
    connection.count_memory();
    let memory = connection.server.client_memory.clone();
    let turn = memory.reply_turn().await;
    let stream = loop {
        match memory.try_stream() {
            Some(stream) => break stream,
            None => tokio::time::sleep(MEMORY_PAUSE).await,
        }
    };

    let job = ReadJob::new(connection, is_array);
    let commands = copy_commands(commands);
    let switch = KillSwitch::default();
    let watched = switch.clone();
    let (sender, receiver) = oneshot::channel();
    // If no thread can be started, the sender is dropped.
    let _ = thread::spawn("long-read", move || {
        let _stream = stream;
        run(&job, &commands, &watched, turn, sender);
    });

    match slow::watch(switch, receiver).await {
        Ok((reads, reply)) => (reads, Some(reply)),
        Err(_) => (Reads { replies: encode_error(NO_ROOM), ..Reads::default() }, None),
    }
}

/// Runs the commands twice, and reports the outcome of the first run to `measured`.
///
/// `switch` stops only the first run. The second does no more work, but waits for the client.
fn run(
    job: &ReadJob,
    commands: &[(usize, OwnedArgs)],
    switch: &KillSwitch,
    turn: OwnedSemaphorePermit,
    measured: oneshot::Sender<(Reads, LongReply)>,
) {
    let state = State::take(job, commands);
    let memory = &job.server.request_memory;
    let measure = || {
        let budget = Budget::stopped_by(switch).holding_at_most(memory.limit());
        state.measure(&budget.metered_by(Some(slow::meter(memory, switch))))
    };

    // The first run can fill the whole block cache. The allocator reuses that memory only when its
    // thread allocates again or ends, and this one will mostly wait for the client.
    let (measurement, ()) = thread::beside("long-read", measure, || ());
    let Some(Measurement { reads, errors, len, held_len }) = measurement else { return };

    let (sender, pieces) = mpsc::channel(1);
    if measured.send((reads, LongReply { pieces, len, held_len, turn: Some(turn) })).is_err() {
        return;
    }

    let spilled = sender.clone();
    let mut spill = Spill::to(move |piece| thread::block_on(spilled.send(piece)).is_ok());
    match state.write(&errors, &mut spill) {
        // The client may have left.
        Ok(last) if last.is_empty() => drop(thread::block_on(sender.send(last))),
        Ok(last) => {
            drop(thread::block_on(sender.send(last)).and(thread::block_on(sender.send(Vec::new()))))
        }
        Err(failure) => {
            let error = job.server.error_of(failure);
            tracing::debug!(client = job.client, %error, "a long reply has ended early");
        }
    }
}

/// The result of the first run.
#[derive(Default)]
struct Measurement {
    reads: Reads,
    /// The error of each command.
    errors: Vec<Option<CommandError>>,
    len: usize,
    held_len: usize,
}

/// Everything that both runs must have in common to give the same replies.
struct State<'a> {
    job: &'a ReadJob,
    commands: Vec<(Database, Args<'a>)>,
    view: View,
    ownership: Option<Arc<Ownership>>,
    time: ExpiryTime,
}

impl<'a> State<'a> {
    fn take(job: &'a ReadJob, commands: &'a [(usize, OwnedArgs)]) -> Self {
        let redis = job.store.redis();
        let resolve =
            |(number, args): &'a (usize, OwnedArgs)| (redis.directory.get(*number), args.args());
        loop {
            let moves = redis.directory.moves();
            job.store.wait_for_moves();
            let state = State {
                job,
                view: job.store.view(),
                commands: commands.iter().map(resolve).collect(),
                ownership: redis.slots.ownership(),
                time: job.store.expiry_time(),
            };
            if job.store.is_unmoved(moves) {
                return state;
            }
        }
    }

    /// Executes the command at position `at`, and passes its reader and its result to `finish`.
    fn execute<T>(
        &self,
        at: usize,
        budget: &Budget,
        reply: &mut Reply<'_>,
        finish: impl FnOnce(&Reader<'_>, Result) -> T,
    ) -> T {
        let (database, args) = self.commands[at];
        let Handler::Read(handler) = CommandId::of(args.at(0)).command().handler else {
            unreachable!("the caller passes only read commands")
        };

        let seed = self.job.seed ^ at as u64;
        let mut scratch = Vec::new();
        let source = Source::View(&self.view);
        let mut reader = Reader::new(source, database, 0, seed, &mut scratch)
            .at(self.time)
            .remembering(self.job.store.seen_keys())
            .owning(self.ownership.clone())
            .covering(self.job.extent)
            .within(budget);
        budget.release_bytes();
        let result = reader.execute(handler, args, reply);
        finish(&reader, result)
    }

    fn measure(&self, budget: &Budget) -> Measurement {
        let server = &self.job.server;
        let mut found = Measurement::default();
        let mut out = Vec::new();
        let mut spill = Spill::default();
        let mut reply = Reply::spilling(&mut out, self.job.protocol, &mut spill);

        for (at, &(selected, args)) in self.commands.iter().enumerate() {
            let id = CommandId::of(args.at(0));
            budget.begin_command(0, id.command().collects());

            let started = Instant::now();
            let (result, lookups) = self.execute(at, budget, &mut reply, |reader, result| {
                found.reads.needs_upkeep |= reader.needs_upkeep();
                self.job.store.keep_expired(reader.expired_ms());
                if result.is_ok() {
                    found.held_len = found.held_len.max(budget.held_len());
                }
                (result, reader.lookups)
            });

            let error = result.err().map(|failure| server.error_of(failure));
            if let Some(CommandError::Closed(closed)) = &error {
                found.reads.closed.get_or_insert(*closed);
            }
            let place = id.index();
            let sender = Sender::Client(self.job.client);
            let elapsed = started.elapsed();
            let database = self.job.store.redis().directory.number_of(selected.epoch).unwrap_or(0);
            let executed =
                Executed { place, args, database, sender, elapsed, lookups, error: error.as_ref() };
            server.record_read(&executed, Some(&self.job.store));
            found.errors.push(error);
        }

        if found.errors.iter().any(Option::is_none) {
            found.len = spill.discarded_len() + out.len();
            found.held_len = found.held_len.max(spill.longest_len());
        }
        found.held_len += STREAM_LEN;
        found
    }

    /// Writes the replies to `spill`, and returns their end.
    fn write(&self, errors: &[Option<CommandError>], spill: &mut Spill) -> Result<Vec<u8>> {
        let mut out = Vec::new();
        let mut reply = Reply::spilling(&mut out, self.job.protocol, spill);
        if self.job.is_array {
            reply.array(self.commands.len());
        }

        let budget = Budget::stopped_by(&KillSwitch::default());
        for (at, error) in errors.iter().enumerate() {
            match error {
                Some(error) => reply.error(&error.to_string()),
                None => self.execute(at, &budget, &mut reply, |_, result| result)?,
            }
        }
        Ok(out)
    }
}

impl LongReply {
    /// Counts `len` bytes against the client, and lets the next long read begin.
    fn count(&mut self, connection: &mut Connection, len: usize) {
        connection.holdings.streamed_len = len;
        connection.count_memory();
        self.turn = None;
    }

    /// Sends the earlier replies and then these. If that fails, it closes the connection and never
    /// returns.
    pub(in crate::connection) async fn send(mut self, connection: &mut Connection) {
        self.count(connection, self.held_len);
        let mut is_sound = connection.check_output_limit(self.len).is_ok();
        while is_sound {
            match self.pieces.recv().await {
                Some(piece) if piece.is_empty() => return self.count(connection, 0),
                // A client must not have the whole reply while its memory is still counted, or its
                // next request could be refused. The last byte therefore waits for the next piece.
                Some(mut piece) => {
                    let last = piece.pop();
                    is_sound = connection.send_piece(&piece).await.is_ok();
                    connection.output.extend(last);
                }
                None => is_sound = false,
            }
        }
        connection.close().await;
    }

    /// Returns the replies as a whole, or an error if there is no memory for that.
    pub(in crate::connection) async fn collect(mut self, connection: &mut Connection) -> Vec<u8> {
        // The caller copies them to the output.
        if !connection.server.client_memory.may_buffer(2 * self.len) {
            connection.server.stats.count_error(NO_ROOM);
            return encode_error(NO_ROOM);
        }

        self.count(connection, self.held_len + self.len);
        let mut replies = Vec::with_capacity(self.len);
        loop {
            match self.pieces.recv().await {
                Some(piece) if piece.is_empty() => break,
                Some(piece) => replies.extend_from_slice(&piece),
                None => break replies = encode_error("ERR the store cannot be read"),
            }
        }
        connection.holdings.streamed_len = 0;
        replies
    }
}
